//! A simulated cluster of three datacenters, with real pop servers and position groups, and fake stores and
//! message-id nodes.

mod appends;
mod calls;
mod stores;
mod topics;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_ports::{CallOptions, Network, Peer, Receiver, Sender, TrafficClass};
use trunkline_runtime::metadata::Feed;
use trunkline_runtime::{Service, Shutdown};
use trunkline_testkit::fixture::node;
use trunkline_testkit::{MapBuilder, MemoryCluster, Random, SimulatedNetwork, SimulatedNode};
use trunkline_types::{ClusterMap, GroupId, Node, NodeId, Role, TopicId, TopicName, checksum, hash64};
use trunkline_wire::internal::{ChunkedPayload, Record};
use trunkline_wire::method::Unary;
use trunkline_wire::{Message, Status, v1};

use crate::Options;

/// The chunk size of large payloads, in bytes.
pub(super) const CHUNK: usize = 10;

fn chunked(payload: &[u8]) -> ChunkedPayload {
    let chunks = payload.chunks(CHUNK).map(checksum).collect();
    let (bytes, chunk_bytes) = (payload.len() as u64, u32::try_from(CHUNK).unwrap());
    ChunkedPayload { bytes, chunk_bytes, checksum: checksum(payload), chunks }
}

/// The topics, injected faults and request counters of the fake nodes.
#[derive(Default)]
struct BackendState {
    ids: BTreeMap<String, TopicId>,
    records: BTreeMap<TopicId, Vec<Record>>,
    deleted: BTreeSet<TopicId>,
    /// The commit time of each message, by topic.
    times: BTreeMap<TopicId, Vec<u64>>,
    /// The current commit time.
    commit_time_ms: u64,
    /// Lagging stores, each with the highest ID that it can serve. They still know of the higher IDs.
    lagging: BTreeMap<String, u64>,
    /// The (store, message ID) pairs whose record is corrupt.
    corrupt: BTreeSet<(String, u64)>,
    /// The message ID that all stores report as lost.
    declared_lost: Option<u64>,
    /// The number of reads, by store.
    reads: BTreeMap<String, u64>,
    /// The number of topic lookups by name at voters.
    finds: u64,
    /// The payloads of large messages.
    payloads: BTreeMap<(TopicId, u64), Vec<u8>>,
    /// The uploaded payloads. Upload IDs start at 1.
    uploads: Vec<Vec<u8>>,
    /// Stores that fail, each with the number of chunks that it sends first.
    chunks_before_failure: BTreeMap<String, u32>,
    /// The traceparents of reads that had one.
    traced_reads: Vec<String>,
    /// Whether appends with a producer ID are rejected with `PRODUCER_LIMIT`.
    at_producer_limit: bool,
    rejects_appends: bool,
    /// The lowest unexpired ID of each trimmed topic.
    earliest: BTreeMap<TopicId, u64>,
}

/// The shared state behind all fake stores and message-id nodes.
#[derive(Clone)]
pub(super) struct FakeBackend {
    data: Arc<Mutex<BackendState>>,
    changed: watch::Sender<u64>,
    /// Shared by all message-id nodes. `changed` serves as the Raft index of every ordering group.
    feed: Feed,
}

impl FakeBackend {
    fn with<T>(&self, action: impl FnOnce(&mut BackendState) -> T) -> T {
        action(&mut self.data.lock().unwrap())
    }
}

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
    pub(super) backend: FakeBackend,
    pub(super) nodes: BTreeMap<String, SimulatedNode>,
    pub(super) pops: BTreeMap<String, PopServer>,
    pub(super) caller: Network,
    options: Options,
    starts: u64,
    _positions: Vec<Service>,
}

impl TestCluster {
    pub(super) async fn new() -> Self {
        Self::with(Options::default()).await
    }

    pub(super) async fn with(options: Options) -> Self {
        let map = MapBuilder::three_datacenters().build();
        let network = SimulatedNetwork::new(&Random::new(7));
        network.apply_map(&map);
        let caller_process = network.process("caller", &"nyc".into());
        // Latency from the client to the pop server is irrelevant in these tests.
        let caller = network.network(&caller_process);
        let mut cluster = Self {
            backend: FakeBackend {
                data: Arc::default(),
                changed: watch::Sender::new(0),
                feed: Feed::default(),
            },
            memory: MemoryCluster::new(&map),
            nodes: BTreeMap::new(),
            pops: BTreeMap::new(),
            starts: 0,
            _positions: Vec::new(),
            map,
            network,
            caller,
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
            Role::MessageStore => started.listen(self.backend.store(&started.ctx)),
            Role::MessageId => started.listen(self.backend.voter(&started.ctx)),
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
        let started = SimulatedNode::start(&self.network, &self.map, &Node { id, ..server }, 0);
        let (shutdown, mut metrics) = (Shutdown::new(), Registry::default());
        let service = crate::start(started.ctx.clone(), self.options.clone(), shutdown.clone(), &mut metrics)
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

    /// Returns the names of the topic's stores in `datacenter`, by rank.
    pub(super) fn stores(&self, datacenter: &str, topic: &str) -> Vec<String> {
        let bucket = TopicName::new(topic).unwrap().bucket(self.map.buckets);
        let ranked = trunkline_placement::replicas_in(&self.map, bucket, &datacenter.into());
        ranked.into_iter().map(|node| node.name.clone()).collect()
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
