use std::collections::BTreeMap;
use std::sync::Arc;

use trunkline_api::admin_v1::NodeReport;
use trunkline_node::MapCache;
use trunkline_ports::{Batching, Identity, NodeContext, Traces};
use trunkline_rpc::Router;
use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedProcess};
use trunkline_types::Incarnation;

use super::*;

/// Nodes that run only NodeService and report their cached map as committed.
struct Fixture {
    network: SimulatedNetwork,
    file: MapFile,
    nodes: Vec<(SimulatedProcess, Arc<MapCache>)>,
    operator: SimulatedProcess,
    /// The binary with which the next node starts.
    supported: SupportedVersions,
}

impl Fixture {
    fn new() -> Self {
        let network = SimulatedNetwork::new(&Random::new(7));
        let map = MapBuilder::three_datacenters().build();
        network.apply_map(&map);
        let nodes = map.nodes.iter().map(|node| NodeEntry {
            name: node.name.clone(),
            role: node.role,
            datacenter: node.datacenter.clone(),
            address: node.address.clone(),
        });
        let file = MapFile {
            name: "test".to_owned(),
            replicas_per_datacenter: 2,
            voters_per_datacenter: 1,
            buckets: 256,
            ordering_groups: Some(4),
            position_groups: Some(4),
            store_workers: None,
            datacenters: map.datacenters.clone(),
            nodes: nodes.collect(),
            archive: [].into(),
        };
        let operator = network.process("operator", &"nyc".into());
        let mut fixture =
            Self { network, file, nodes: Vec::new(), operator, supported: SupportedVersions::RELEASE };
        for index in 0..fixture.file.nodes.len() {
            fixture.start_node(index, "test");
        }
        fixture
    }

    /// Starts or restarts the node at `index` in the map file, with node ID `index + 1`.
    fn start_node(&mut self, index: usize, cluster: &str) {
        let node = self.file.nodes[index].clone();
        let process = self.network.process(&node.name, &node.datacenter);
        let cache = Arc::new(MapCache::new(&node.name, cluster));
        let identity = Identity {
            node: NodeId(index as u64 + 1),
            incarnation: Incarnation { counter: 1, random: 1 },
            role: node.role,
            datacenter: node.datacenter.clone(),
            address: node.address.clone(),
            name: node.name.clone(),
            supported: self.supported,
        };
        let ctx = NodeContext {
            identity: Arc::new(identity),
            process: process.process(),
            network: self.network.network(&process),
            traces: Traces::default(),
            data_access: trunkline_rpc::DataAccessLog::default(),
            batching: Batching::default(),
            load: trunkline_ports::Load::default(),
            map: cache.watch(),
        };
        let committed = cache.clone();
        let status = move |_, _: GetStatusRequest| {
            let report = NodeReport { map_committed: committed.get().version, ..Default::default() };
            async move { Ok(report) }
        };
        let idle =
            trunkline_node::Node::new(ctx, cache.clone(), None, String::new(), Arc::new(BTreeMap::new));
        let router = idle.routes().merge(Router::new().unary(node_service::GET_STATUS, status));
        self.network.listen(&process, &node.address, router);
        if index < self.nodes.len() {
            self.nodes[index] = (process, cache);
        } else {
            self.nodes.push((process, cache));
        }
    }

    fn bootstrapper(&self) -> Bootstrapper {
        Bootstrapper {
            network: self.network.network(&self.operator),
            process: self.operator.process(),
            deadline: Instant::now() + Duration::from_secs(20),
        }
    }

    async fn init(&self) -> Result<ClusterMap, String> {
        self.bootstrapper().init(&self.file).await.map_err(|error| error.to_string())
    }

    fn voters(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.file.nodes.len()).filter(|index| self.file.nodes[*index].role == Role::MessageId)
    }

    fn clusters(&self) -> Vec<ClusterId> {
        self.voters().map(|index| self.nodes[index].1.get().cluster).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn init_is_idempotent() {
    let fixture = Fixture::new();
    let map = fixture.init().await.expect("a cluster");
    assert_eq!((map.version, map.nodes.len()), (1, 12));
    assert_eq!(fixture.clusters(), [map.cluster; 3]);
    assert_eq!(fixture.init().await, Ok(map));
}

#[tokio::test(start_paused = true)]
async fn new_cluster_gets_the_newest_feature_version_that_all_nodes_support() {
    let (old, new) = (SupportedVersions::PREVIOUS, SupportedVersions::RELEASE);
    let only_new = SupportedVersions { min: new.max, ..new };
    for (binary, upgraded, expected) in
        [(new, 12, Some(new.max)), (new, 11, Some(old.max)), (only_new, 11, None)]
    {
        let mut fixture = Fixture::new();
        for index in 0..fixture.nodes.len() {
            fixture.supported = if index < upgraded { binary } else { old };
            fixture.nodes[index].0.crash();
            fixture.start_node(index, "test");
        }
        let result = fixture.init().await;
        assert_eq!(result.as_ref().ok().map(|map| map.features), expected.map(FeatureState::finalized));
        assert!(result.err().is_none_or(|error| error.contains("too new")));
    }
}

#[tokio::test(start_paused = true)]
async fn init_rejects_changes() {
    type Change = fn(&mut MapFile, usize);
    let changes: [(Change, &str); 9] = [
        (
            |file, store| {
                let mut new = file.nodes[store].clone();
                (new.name, new.address) = ("nyc-new".to_owned(), "new:1".to_owned());
                file.nodes.push(new);
            },
            "(nyc-new is not a member)",
        ),
        (|file, store| file.nodes.push(file.nodes[store].clone()), "lists 3 message-store nodes in nyc"),
        (|file, store| drop(file.nodes.remove(store)), "lists 1 message-store nodes in nyc"),
        (|file, store| file.nodes[store].address = "other:1".to_owned(), "but the file does not"),
        (|file, store| file.nodes[store].name = "other".to_owned(), "but the file does not"),
        (|file, _| file.buckets = 512, "buckets is 256"),
        (|file, _| file.ordering_groups = Some(2), "ordering-groups is 4"),
        (|file, _| drop(file.datacenters.pop()), "the file lacks sea"),
        (|file, _| file.datacenters[0].round_trip_ms.extend([("sea".into(), 999)]), "cannot change to 999"),
    ];
    for (change, expected) in changes {
        let mut fixture = Fixture::new();
        fixture.init().await.expect("a cluster");
        let store = fixture.file.nodes.iter().position(|node| node.role == Role::MessageStore);
        change(&mut fixture.file, store.expect("a store"));
        let error = fixture.init().await.expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn omitted_group_counts_match_existing_cluster() {
    let mut fixture = Fixture::new();
    let map = fixture.init().await.expect("a cluster");
    (fixture.file.ordering_groups, fixture.file.position_groups) = (None, None);
    assert_ne!(fixture.file.map(&[]).ordering_groups, map.ordering_groups, "the default differs");
    assert_eq!(fixture.init().await, Ok(map));
}

#[tokio::test(start_paused = true)]
async fn file_may_name_a_replaced_node() {
    let fixture = Fixture::new();
    let map = fixture.init().await.expect("a cluster");
    let old = map.nodes_of(Role::MessageStore).next().expect("a store");
    let new = Node { id: NodeId(77), name: "new".to_owned(), address: "new:1".to_owned(), ..old.clone() };
    let replaced = map.replace(old.id, new).expect("valid").expect("a new map");
    assert_eq!(check_differences(&fixture.file, &replaced), Ok(()), "the file predates the replacement");
}

#[tokio::test(start_paused = true)]
async fn init_resumes_after_interruption() {
    let fixture = Fixture::new();
    let ids: Vec<NodeId> = (1..=12).map(NodeId).collect();
    let given = fixture.file.map(&ids);
    let first = fixture.voters().next().expect("message-id nodes");
    fixture.nodes[first].1.offer(given.clone()).await.expect("taken");
    assert_eq!(fixture.init().await, Ok(given.clone()));
    assert_eq!(fixture.clusters(), [given.cluster; 3]);
}

#[tokio::test(start_paused = true)]
async fn init_names_unreachable_node() {
    let mut fixture = Fixture::new();
    fixture.nodes[5].0.crash();
    let error = fixture.init().await.expect_err("one is missing");
    assert!(error.starts_with(&fixture.file.nodes[5].name), "{error}");
    assert_eq!(fixture.clusters(), [ClusterId(0); 3], "nothing was begun");
    fixture.start_node(5, "test");
    fixture.init().await.expect("a cluster");
}

#[tokio::test(start_paused = true)]
async fn init_rejects_mismatched_node() {
    let mut fixture = Fixture::new();
    fixture.start_node(4, "other");
    let error = fixture.init().await.expect_err("another cluster");
    assert!(error.contains("its cluster is \"other\", not \"test\""), "{error}");
    let mut fixture = Fixture::new();
    fixture.file.nodes[4].datacenter = "sea".into();
    let error = fixture.init().await.expect_err("another datacenter");
    assert!(error.contains("its datacenter is"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn init_rejects_foreign_node() {
    let fixture = Fixture::new();
    let foreign_ids: Vec<NodeId> = (101..=112).map(NodeId).collect();
    let foreign_map = fixture.file.map(&foreign_ids);
    let first = fixture.voters().next().expect("message-id nodes");
    fixture.nodes[first].1.offer(foreign_map.clone()).await.expect("taken");
    let error = fixture.init().await.expect_err("the others are not named in its map");
    assert!(error.contains("does not list this node"), "{error}");
    assert!(fixture.clusters().contains(&ClusterId(0)), "the others joined nothing");
}

#[tokio::test(start_paused = true)]
async fn if_missing_accepts_an_outdated_file() {
    let mut fixture = Fixture::new();
    let map = fixture.bootstrapper().init_if_missing(&fixture.file).await.expect("a new cluster");
    assert_eq!(fixture.clusters(), [map.cluster; 3]);
    let first = fixture.voters().next().expect("message-id nodes");
    fixture.nodes[first].0.crash();
    fixture.file.replicas_per_datacenter = 1;
    assert_eq!(fixture.bootstrapper().init_if_missing(&fixture.file).await, Ok(map));
    fixture.file.name = "other".to_owned();
    let error = fixture.bootstrapper().init_if_missing(&fixture.file).await.expect_err("another cluster");
    assert!(error.to_string().contains("belong to cluster \"test\""), "{error}");
}

#[test]
fn unauthenticated_call_names_the_operator_certificate() {
    let error = failure("a", "a:1", &Status::unauthenticated("present a token")).to_string();
    assert!(error.contains("--cert certs/operator/tls.crt") && !error.contains("token"), "{error}");
}
