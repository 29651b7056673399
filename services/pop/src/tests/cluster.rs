//! A simulated cluster of three datacenters, with real pop servers and position groups, and fake stores and
//! message-id nodes.

mod calls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::time::Instant;
use trunkline_api::method::Unary;
use trunkline_api::{Message, Status, v1};
use trunkline_rpc::{Authentication, CallOptions, Network, Peer, Receiver, Sender, TrafficClass};
use trunkline_runtime::{Service, Shutdown};
use trunkline_testkit::fakes::{AppendBehavior, FakeStore, FakeTopics, FakeWebhooks};
use trunkline_testkit::fixture::node;
use trunkline_testkit::{
    MapBuilder, MemoryCluster, Random, RecordedTraces, SimulatedNetwork, SimulatedNode, SimulatedProcess,
};
use trunkline_types::access::AccessPolicy;
use trunkline_types::{ClusterMap, GroupId, Node, NodeId, Role, TopicName, hash64};

use crate::Options;

/// The client's end of a Consume stream.
pub(super) struct ConsumeClient {
    pub(super) sender: Sender<v1::ConsumeRequest>,
    pub(super) receiver: Receiver<v1::ConsumeResponse>,
}

pub(super) struct PopServer {
    pub(super) node: SimulatedNode,
    pub(super) shutdown: Shutdown,
    pub(super) service: Service,
    pub(super) metrics: Registry,
}

/// The simulated cluster, and a client of it.
pub(super) struct TestCluster {
    pub(super) map: ClusterMap,
    pub(super) network: SimulatedNetwork,
    pub(super) memory: MemoryCluster,
    pub(super) topics: FakeTopics,
    pub(super) endpoints: FakeWebhooks,
    stores: BTreeMap<String, FakeStore>,
    pub(super) nodes: BTreeMap<String, SimulatedNode>,
    pub(super) pops: BTreeMap<String, PopServer>,
    pub(super) caller: Network,
    pub(super) traces: RecordedTraces,
    caller_process: SimulatedProcess,
    options: Options,
    starts: u64,
    _positions: Vec<Service>,
}

impl TestCluster {
    pub(super) async fn new() -> Self {
        Self::with(Options::default()).await
    }

    pub(super) async fn with(options: Options) -> Self {
        Self::with_map(MapBuilder::three_datacenters().build(), options).await
    }

    pub(super) async fn with_map(map: ClusterMap, options: Options) -> Self {
        let network = SimulatedNetwork::new(&Random::new(7));
        network.apply_map(&map);
        let caller_process = network.process("caller", &"nyc".into());
        // Latency from the client to the pop server is irrelevant in these tests.
        let caller = network.network(&caller_process);
        let mut cluster = Self {
            topics: FakeTopics::new(&map),
            endpoints: FakeWebhooks::default(),
            stores: BTreeMap::new(),
            memory: MemoryCluster::new(&map),
            nodes: BTreeMap::new(),
            pops: BTreeMap::new(),
            traces: RecordedTraces::default(),
            starts: 0,
            _positions: Vec::new(),
            map,
            network,
            caller,
            caller_process,
            options,
        };
        for node in cluster.map.nodes.clone() {
            cluster.start_node(&node).await;
        }
        for datacenter in ["nyc", "mci", "sea"] {
            cluster.start_pop(datacenter).await;
        }
        let ready = |cluster: &Self| cluster._positions.iter().all(|service| (service.ready)());
        while !ready(&cluster) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // A voter that has just started delays changes until the leases of its previous run have expired.
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster
    }

    async fn start_node(&mut self, node: &Node) {
        let started = SimulatedNode::start(&self.network, &self.map, node, 1);
        match node.role {
            Role::MessageStore => {
                self.stores.insert(node.name.clone(), FakeStore::start(started.clone(), &self.topics));
            }
            Role::MessageId => started.listen(self.topics.voter(&started.ctx)),
            _ => {
                let consensus = Arc::new(self.memory.consensus(node.id));
                let mut metrics = Registry::default();
                let ctx = started.ctx.clone();
                let service =
                    trunkline_subscription_position::start(ctx, consensus, &mut metrics).await.unwrap();
                started.listen(service.internal.clone());
                self._positions.push(service);
            }
        }
        self.nodes.insert(node.name.clone(), started);
    }

    /// Starts the pop server of `datacenter`. Each start uses the same address and a new node ID.
    pub(super) async fn start_pop(&mut self, datacenter: &str) {
        self.starts += 1;
        let server = node(Role::Pop, &datacenter.into(), 1);
        let id = NodeId(hash64(format!("{} {}", server.name, self.starts).as_bytes()));
        let mut started = SimulatedNode::start(&self.network, &self.map, &Node { id, ..server }, 0);
        started.ctx.traces = self.traces.for_node(datacenter);
        let (shutdown, mut metrics) = (Shutdown::new(), Registry::default());
        let superusers = Some(vec!["root".to_owned()]);
        let service = crate::start(
            started.ctx.clone(),
            self.options.clone(),
            superusers,
            Some(self.endpoints.ports()),
            shutdown.clone(),
            &mut metrics,
        )
        .await
        .unwrap();
        started.listen(service.internal.clone().merge(service.public.clone()));
        self.pops.insert(datacenter.to_owned(), PopServer { node: started, shutdown, service, metrics });
    }

    pub(super) async fn call<Q: Message, A: Message + Default>(
        &self,
        datacenter: &str,
        method: Unary<Q, A>,
        request: &Q,
        timeout: Duration,
    ) -> Result<A, Status> {
        let server = node(Role::Pop, &datacenter.into(), 1);
        let to = Peer::new(server.address.as_str(), TrafficClass::Calls);
        self.caller.call(&to, method, request, CallOptions::until(Instant::now() + timeout)).await
    }

    /// Makes the following calls with this identity.
    pub(super) fn act_as(&mut self, authentication: Authentication) {
        self.caller = self.network.network_as(&self.caller_process, authentication);
    }

    /// Replaces the access policy of all pop servers.
    pub(super) fn set_policy(&self, policy: &AccessPolicy) {
        self.pops.values().for_each(|server| server.node.set_policy(policy.clone()));
    }

    /// Returns the names of the topic's stores in `datacenter`, by rank.
    pub(super) fn stores(&self, datacenter: &str, topic: &str) -> Vec<String> {
        let bucket = TopicName::new(topic).unwrap().bucket(self.map.buckets);
        let ranked = trunkline_placement::replicas_in(&self.map, bucket, &datacenter.into());
        ranked.into_iter().map(|node| node.name.clone()).collect()
    }

    pub(super) fn store(&self, name: &str) -> &FakeStore {
        &self.stores[name]
    }

    /// Compacts a partition of the topic "t" at all stores, up to the last of the IDs that are `kept`.
    pub(super) fn compact(&self, partition: u32, kept: &[u64]) {
        let (topic, below) = (self.topics.partition(partition).partition_id("t"), kept[kept.len() - 1] + 1);
        self.stores.values().for_each(|store| store.compact(topic, below, kept));
    }

    /// Reports that the last [`Self::compact`] may have removed tombstones below this ID.
    pub(super) fn remove_tombstones(&self, partition: u32, below: u64) {
        let topic = self.topics.partition(partition).partition_id("t");
        self.stores.values().for_each(|store| store.remove_tombstones(topic, below));
    }

    /// Sets how all stores respond to appends.
    pub(super) fn set_append_behavior(&self, behavior: &AppendBehavior) {
        self.stores.values().for_each(|store| store.set_behavior(behavior.clone()));
    }

    /// Returns the number of reads at all stores.
    pub(super) fn reads(&self) -> usize {
        self.stores.values().map(|store| store.reads().len()).sum()
    }

    /// Returns the traceparents of the reads that had one.
    pub(super) fn traced_reads(&self) -> Vec<String> {
        self.stores.values().flat_map(FakeStore::reads).filter(|trace| !trace.is_empty()).collect()
    }

    /// Returns the number of requests that were sent to the method `path`.
    pub(super) fn request_count(&self, path: &str) -> u64 {
        let tally = self.network.delivery_counts();
        tally
            .iter()
            .filter(|((method, is_request), _)| *method == path && *is_request)
            .map(|(_, count)| count)
            .sum()
    }

    /// Returns the total number of committed entries in all position groups.
    pub(super) fn committed(&self) -> u64 {
        (0..self.map.position_groups).map(|group| self.memory.committed(GroupId::position(group))).sum()
    }

    /// Sets whether the position groups have a quorum.
    pub(super) fn set_quorum(&self, has_quorum: bool) {
        for group in (0..self.map.position_groups).map(GroupId::position) {
            let leader = self.map.nodes_of(Role::SubscriptionPosition).next().map(|node| node.id);
            self.memory.set_leader(group, leader.filter(|_| has_quorum));
        }
    }

    /// Returns the value of the first metric whose line starts with `name` at the pop server of `at`, or 0 if
    /// there is none.
    pub(super) fn metric(&self, at: &str, name: &str) -> u64 {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.pops[at].metrics).unwrap();
        let line = text.lines().find(|line| line.starts_with(name) && !line.starts_with('#'));
        line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or(0)
    }
}
