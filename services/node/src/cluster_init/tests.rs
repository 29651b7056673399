use std::sync::Arc;

use trunkline_ports::{Host, Identity, Traces};
use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedProcess};
use trunkline_types::Boot;
use trunkline_wire::internal::GetStatusResponse;

use super::*;
use crate::known_map::KnownMap;
use crate::node_service;

/// Nodes that run only NodeService and report their cached map as committed.
struct World {
    network: SimulatedNetwork,
    file: MapFile,
    nodes: Vec<(SimulatedProcess, Arc<KnownMap>)>,
    operator: SimulatedProcess,
}

impl World {
    fn new() -> Self {
        let network = SimulatedNetwork::new(&Random::new(7));
        let map = MapBuilder::three_datacenters().build();
        network.follow(&map);
        let nodes = map.nodes.iter().map(|node| FirstNode {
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
            ordering_groups: 4,
            position_groups: 4,
            datacenters: map.datacenters.clone(),
            nodes: nodes.collect(),
        };
        let operator = network.process("operator", &"nyc".into());
        let mut world = Self { network, file, nodes: Vec::new(), operator };
        for index in 0..world.file.nodes.len() {
            world.begin(index, "test");
        }
        world
    }

    /// Starts or restarts the node at `index` in the map file, with node ID `index + 1`.
    fn begin(&mut self, index: usize, cluster: &str) {
        let node = self.file.nodes[index].clone();
        let process = self.network.process(&node.name, &node.datacenter);
        let known = Arc::new(KnownMap::open(&node.name, None, cluster, None).expect("no map yet"));
        let identity = Identity {
            node: NodeId(index as u64 + 1),
            boot: Boot { counter: 1, random: 1 },
            role: node.role,
            datacenter: node.datacenter.clone(),
            address: node.address.clone(),
            name: node.name.clone(),
        };
        let host = Host {
            identity: Arc::new(identity),
            process: process.process(),
            network: self.network.network(&process),
            traces: Traces::default(),
            map: known.watch(),
        };
        let committed = known.clone();
        let status =
            move || GetStatusResponse { map_committed: committed.get().version, ..Default::default() };
        let router = node_service::router(&host, &known, cluster, Arc::new(status));
        self.network.listen(&process, &node.address, router);
        if index < self.nodes.len() {
            self.nodes[index] = (process, known);
        } else {
            self.nodes.push((process, known));
        }
    }

    fn founder(&self) -> Founder {
        Founder {
            network: self.network.network(&self.operator),
            process: self.operator.process(),
            deadline: Instant::now() + Duration::from_secs(20),
        }
    }

    async fn found(&self) -> Result<ClusterMap, String> {
        self.founder().init(&self.file).await.map_err(|refusal| refusal.to_string())
    }

    async fn add(&self) -> String {
        self.founder().add(&self.file).await.expect_err("refused").to_string()
    }

    fn founders(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.file.nodes.len()).filter(|index| self.file.nodes[*index].role == Role::MessageId)
    }

    fn clusters(&self) -> Vec<ClusterId> {
        self.founders().map(|index| self.nodes[index].1.get().cluster).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_map_reaches_every_message_id_node_and_repeating_changes_nothing() {
    let world = World::new();
    let map = world.found().await.expect("a cluster");
    assert_eq!((map.version, map.nodes.len()), (1, 12));
    assert_eq!(world.clusters(), [map.cluster; 3]);
    assert_eq!(world.found().await, Ok(map));
}

#[tokio::test(start_paused = true)]
async fn init_and_add_reject_changes_that_they_would_ignore() {
    type Change = fn(&mut MapFile, usize);
    let changes: [(Change, &str); 7] = [
        (|file, store| file.nodes.push(file.nodes[store].clone()), "lists 3 message-store nodes in nyc"),
        (|file, store| drop(file.nodes.remove(store)), "lists 1 message-store nodes in nyc"),
        (|file, store| file.nodes[store].address = "other:1".to_owned(), "but the file does not"),
        (|file, store| file.nodes[store].name = "other".to_owned(), "but the file does not"),
        (|file, _| file.buckets = 512, "buckets is 256"),
        (|file, _| drop(file.datacenters.pop()), "the file lacks sea"),
        (|file, _| file.datacenters[0].round_trip_ms.extend([("sea".into(), 999)]), "cannot change to 999"),
    ];
    for (change, expected) in changes {
        let mut world = World::new();
        world.found().await.expect("a cluster");
        let store = world.file.nodes.iter().position(|node| node.role == Role::MessageStore);
        change(&mut world.file, store.expect("a store"));
        for refusal in [world.found().await.expect_err(expected), world.add().await] {
            assert!(refusal.contains(expected), "{refusal}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_replacement_may_change_a_node() {
    let world = World::new();
    let map = world.found().await.expect("a cluster");
    let old = map.nodes_of(Role::MessageStore).next().expect("a store");
    let new = Node { id: NodeId(77), name: "new".to_owned(), address: "new:1".to_owned(), ..old.clone() };
    let replacing = map.replace(old.id, new).expect("valid").expect("a new map");
    let replaced = replacing.replacement_done().expect("a new map");
    assert_eq!(differences::check(&world.file, &replaced), Ok(()), "the file predates the replacement");
    assert_eq!(differences::check_identities(&replaced, &replacing), Ok(()));
    let refusal = differences::check_identities(&replaced, &map).expect_err("nothing was replaced");
    assert!(refusal.to_string().starts_with("new (new:1) is not a member"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_init_is_finished_by_the_next_one() {
    let world = World::new();
    let ids: Vec<NodeId> = (1..=12).map(NodeId).collect();
    let given = world.file.map(&ids);
    let first = world.founders().next().expect("message-id nodes");
    world.nodes[first].1.offer(given.clone()).await.expect("taken");
    assert_eq!(world.found().await, Ok(given.clone()));
    assert_eq!(world.clusters(), [given.cluster; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_does_not_answer_is_waited_for_and_named() {
    let mut world = World::new();
    world.nodes[5].0.crash();
    let refusal = world.found().await.expect_err("one is missing");
    assert!(refusal.starts_with(&world.file.nodes[5].name), "{refusal}");
    assert_eq!(world.clusters(), [ClusterId(0); 3], "nothing was begun");
    world.begin(5, "test");
    world.found().await.expect("a cluster");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_not_what_the_file_says_is_refused() {
    let mut world = World::new();
    world.begin(4, "other");
    let refusal = world.found().await.expect_err("another cluster");
    assert!(refusal.contains("its cluster is \"other\", not \"test\""), "{refusal}");
    let mut world = World::new();
    world.file.nodes[4].datacenter = "sea".into();
    let refusal = world.found().await.expect_err("another datacenter");
    assert!(refusal.contains("its datacenter is"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn a_node_of_another_cluster_is_never_taken_over() {
    let world = World::new();
    let strangers: Vec<NodeId> = (101..=112).map(NodeId).collect();
    let theirs = world.file.map(&strangers);
    let first = world.founders().next().expect("message-id nodes");
    world.nodes[first].1.offer(theirs.clone()).await.expect("taken");
    let refusal = world.found().await.expect_err("the others are not named in its map");
    assert!(refusal.contains("does not name this node"), "{refusal}");
    assert!(world.clusters().contains(&ClusterId(0)), "the others joined nothing");
}

#[tokio::test(start_paused = true)]
async fn datacenters_are_added_to_a_cluster_that_is_there_and_none_that_belongs_to_another() {
    let world = World::new();
    assert!(world.add().await.contains("do not form a cluster yet"));
    let founders: Vec<usize> = world.founders().collect();
    for (founder, first_id) in [(founders[0], 1), (founders[2], 101)] {
        let ids: Vec<NodeId> = (first_id..).map(NodeId).take(12).collect();
        world.nodes[founder].1.offer(world.file.map(&ids)).await.expect("taken");
    }
    let refusal = world.add().await;
    assert!(refusal.contains("it belongs to cluster"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn a_map_is_taken_only_if_it_is_newer_and_of_the_same_cluster() {
    let world = World::new();
    let ids: Vec<NodeId> = (1..=12).map(NodeId).collect();
    let first = world.file.map(&ids);
    let known = &world.nodes[0].1;
    let newer = ClusterMap { version: 3, ..first.clone() };
    let other = ClusterMap { version: 4, cluster: ClusterId(9), ..first.clone() };
    let renamed = ClusterMap { version: 4, name: "other".to_owned(), ..first.clone() };
    for (map, taken, version) in
        [(&first, true, 1), (&newer, true, 3), (&first, true, 3), (&other, false, 3), (&renamed, false, 3)]
    {
        assert_eq!(known.offer(map.clone()).await.is_ok(), taken);
        assert_eq!(known.get().version, version);
    }
}
