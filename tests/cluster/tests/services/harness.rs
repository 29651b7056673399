//! The cluster of these tests. A test chooses its leaders and its maps, and can intercept every node's calls.
//!
//! An idle cluster takes a few milliseconds of CPU time per simulated second, so shorten a long timeout if you can.

pub(crate) mod appends;
pub(crate) mod groups;
pub(crate) mod node;
pub(crate) mod topics;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::subscriber::DefaultGuard;
use trunkline_api::method::Unary;
use trunkline_api::{Message, Status};
use trunkline_rpc::{CallOptions, Network, Peer, TrafficClass};
use trunkline_test_cluster::cluster::Cluster;
use trunkline_test_cluster::services::Options;
use trunkline_test_cluster::{History, World, log_capture};
use trunkline_testkit::{
    MemoryCluster, MemoryStorage, RecordedTraces, SimulatedNetwork, SimulatedNode, fixture, process,
};
use trunkline_types::access::AccessPolicy;
use trunkline_types::{ClusterMap, Role};

use self::groups::OrderingGroups;
use self::node::{Hooks, TestNode};

/// The timeout of everything that is expected to succeed.
pub(crate) const LONG: Duration = Duration::from_secs(30);

/// A cluster whose groups commit at once, without Raft. Dropping it fails the test if a node has panicked.
pub(crate) struct Harness {
    pub(crate) map: ClusterMap,
    pub(crate) network: SimulatedNetwork,
    pub(crate) consensus: MemoryCluster,
    pub(crate) groups: OrderingGroups,
    /// The spans of the service under test.
    pub(crate) traces: RecordedTraces,
    /// The latest incarnation of each node that was started, by name.
    pub(crate) nodes: BTreeMap<String, TestNode>,
    pub(crate) machines: Cluster,
    /// A node without a service in the first datacenter, from which tests make internal calls.
    pub(crate) peer: SimulatedNode,
    hooks: Arc<Hooks>,
    history: History,
    _logs: DefaultGuard,
}

impl Harness {
    /// Creates a cluster for tests of the service `tested`, and starts no node. An fsync takes no time.
    pub(crate) async fn new(tested: Role, map: ClusterMap, options: Options) -> Self {
        let (world, consensus) = (World::new(7, History::default()), MemoryCluster::new(&map));
        let traces = RecordedTraces::default();
        let hooks = Arc::new(Hooks::new(tested, traces.clone()));
        let options = Options { memory_consensus: Some(consensus.clone()), manual_maps: true, ..options };
        let mut machines = Cluster::new(&world, &map, hooks.clone(), options);
        map.nodes.iter().for_each(|node| machines.replace_disk(&node.name, MemoryStorage::new()));
        let peer = fixture::node(Role::Push, &map.datacenters[0].name, 2);
        Self {
            _logs: log_capture::install(Instant::now(), &world.history, &world.log_events),
            peer: SimulatedNode::start(&world.network, &map, &peer, 1),
            groups: OrderingGroups::observe(&map, &consensus).await,
            nodes: BTreeMap::new(),
            network: world.network,
            history: world.history,
            map,
            consensus,
            traces,
            machines,
            hooks,
        }
    }

    /// Starts all nodes with one of `roles`, and waits until they are ready.
    pub(crate) async fn start_roles(&mut self, roles: &[Role]) {
        for role in roles {
            let names = self.machines.names().filter(|name| self.machines.node(name).role == *role);
            for name in Vec::from_iter(names.map(str::to_owned)) {
                self.start(&name).await;
            }
        }
        self.machines.wait_until_ready().await;
        // A voter that has just started delays changes until the leases of its previous run have expired.
        sleep(Duration::from_secs(1)).await;
    }

    /// Starts or restarts a node, and waits until it listens or exits.
    pub(crate) async fn start(&mut self, name: &str) {
        self.launch(name);
        tokio::task::yield_now().await;
        let node = &self.nodes[name];
        until(&format!("{name} has started"), || node.has_started() || !node.process.is_alive()).await;
    }

    /// Like [`Self::start`], but does not wait.
    pub(crate) fn launch(&mut self, name: &str) {
        if self.machines.is_running(name) {
            self.machines.crash(name);
        }
        self.machines.start_node(name);
        let node = self.hooks.attach(self.machines.running(name).clone());
        self.nodes.insert(name.to_owned(), node);
    }

    /// Returns the nodes with `role` that were started, ordered by name.
    pub(crate) fn nodes_of(&self, role: Role) -> impl Iterator<Item = &TestNode> {
        self.nodes.values().filter(move |node| node.ctx.identity.role == role)
    }

    /// Replaces the access policy of all nodes except the voters.
    pub(crate) fn set_policy(&self, policy: &AccessPolicy) {
        let nodes = self.nodes.values().filter(|node| node.ctx.identity.role != Role::MessageId);
        nodes.for_each(|node| node.set_policy(policy.clone()));
    }

    /// Makes the voter of `datacenter` the leader of all ordering groups. There are no elections.
    pub(crate) fn move_leaders(&self, datacenter: &str) {
        let leader = fixture::node(Role::MessageId, &datacenter.into(), 1).id;
        self.groups.ids().for_each(|group| self.consensus.set_leader(group, Some(leader)));
    }

    /// Returns the true time in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.peer.ctx.process.wall_clock_ms()
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &TestNode> {
        self.nodes_of(Role::MessageId)
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        self.network.end();
        if std::thread::panicking() {
            eprintln!("{}", self.history.tail());
        } else {
            assert_eq!(process::take_panics(), Vec::<String>::new());
        }
    }
}

/// Makes a unary call to the node at `address`.
pub(crate) async fn call<Q: Message, A: Message + Default>(
    network: &Network,
    address: &str,
    method: Unary<Q, A>,
    request: &Q,
    timeout: Duration,
) -> Result<A, Status> {
    let options = CallOptions::until(Instant::now() + timeout);
    network.call(&Peer::new(address, TrafficClass::Calls), method, request, options).await
}

/// Checks `condition` every millisecond until it is true. Panics after [`LONG`].
pub(crate) async fn until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + LONG;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        sleep(Duration::from_millis(1)).await;
    }
}
