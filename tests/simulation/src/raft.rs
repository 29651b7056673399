//! A cluster of bare Raft nodes, with a state machine that records every applied entry. Every run checks G21.

mod observer;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use trunkline_consensus::Options;
use trunkline_ports::{Consensus as _, Group, ProposeError, StateMachine};
use trunkline_testkit::{MapBuilder, MemoryStorage, NoHooks, PortHooks, SimulatedNode};
use trunkline_types::{ClusterMap, GroupId, MutexExt as _, Node, NodeId, Role};
use trunkline_wire::internal::map_service::CONFIRM_MAP;
use trunkline_wire::internal::{ConfirmMapRequest, ConfirmMapResponse};

use self::observer::{Observer, result_of};
use crate::simulation::World;

/// Timeout of a proposal or a read.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const PROPOSE_PAUSE: Duration = Duration::from_millis(20);
const READ_PAUSE: Duration = Duration::from_millis(170);
const FSYNC_LATENCY: Duration = Duration::from_millis(1);
/// Kept small, so that a node that was down catches up from a snapshot.
const SNAPSHOT_ENTRIES: u64 = 60;
const ENTRIES_KEPT: u64 = 20;

/// The entries that a member has applied, with their indexes, in order.
type Applied = Arc<Mutex<Vec<(u64, String)>>>;

/// A single Raft group.
pub struct RaftCluster {
    world: World,
    map: ClusterMap,
    options: Options,
    hooks: Arc<dyn PortHooks>,
    disks: BTreeMap<NodeId, (MemoryStorage, u32)>,
    running: BTreeMap<NodeId, RunningNode>,
    /// Whether every node proposes and reads continuously.
    has_load: bool,
    results: Arc<Mutex<ProposalResults>>,
    observer: Observer,
}

impl std::fmt::Debug for RaftCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.running.keys()).finish()
    }
}

struct RunningNode {
    node: SimulatedNode,
    caller: Caller,
    applied: Applied,
}

/// Makes calls on one member, and checks their results.
#[derive(Clone)]
struct Caller {
    name: String,
    group: Arc<dyn Group>,
    observer: Observer,
}

impl Caller {
    async fn propose(&self, entry: &str) -> Result<u64, ProposeError> {
        let committed =
            self.group.propose(Bytes::from(entry.to_owned()), Instant::now() + CALL_TIMEOUT).await?;
        self.observer.check_result(entry, &committed);
        Ok(committed.index)
    }

    async fn confirm(&self) -> bool {
        let applied = self.observer.last_applied();
        let Ok(index) = self.group.confirm(Instant::now() + CALL_TIMEOUT).await else { return false };
        if index < applied {
            self.observer.report(format!("{} read at index {index} after {applied} was applied", self.name));
        }
        true
    }
}

/// The results that the proposers of the load have received.
#[derive(Debug, Default)]
struct ProposalResults {
    committed: usize,
    rejected: Vec<String>,
    unknown: Vec<String>,
}

impl RaftCluster {
    /// Starts three voters and their load.
    ///
    /// # Panics
    /// Panics if a node does not start.
    pub async fn start(world: &World) -> Self {
        let map = MapBuilder::three_datacenters().build();
        let options = Options {
            snapshot_entries: SNAPSHOT_ENTRIES,
            trailing_entries: ENTRIES_KEPT,
            ..Options::default()
        };
        let mut cluster = Self::start_idle(world, map, options, Arc::new(NoHooks)).await;
        cluster.start_load();
        cluster
    }

    /// Starts the message-id nodes of `map` as voters, without load. Of the `hooks`, only that for the router applies.
    pub(crate) async fn start_idle(
        world: &World,
        map: ClusterMap,
        options: Options,
        hooks: Arc<dyn PortHooks>,
    ) -> Self {
        world.network.apply_map(&map);
        world.network.set_jitter(Duration::from_millis(3));
        let mut cluster = Self {
            world: world.clone(),
            map,
            options,
            hooks,
            disks: BTreeMap::new(),
            running: BTreeMap::new(),
            has_load: false,
            results: Arc::default(),
            observer: Observer::new(),
        };
        for node in cluster.voters() {
            cluster.start_node(&node).await;
        }
        cluster
    }

    /// Returns the voters by datacenter, each in the order of their ranks. The first is the preferred leader.
    pub fn voters(&self) -> Vec<Node> {
        trunkline_placement::voters(&self.map, GroupId::ordering(0)).into_iter().cloned().collect()
    }

    /// Makes `map` the next version of the cluster map. Returns the voters that it adds, which do not run yet.
    pub(crate) fn grow(&mut self, map: ClusterMap) -> Vec<Node> {
        let is_new = |node: &&Node| self.map.member(node.id).is_none();
        let new: Vec<Node> = map.nodes_of(Role::MessageId).filter(is_new).cloned().collect();
        let (version, added) = (self.map.version + 1, new.iter().map(|node| node.id).collect());
        self.map = ClusterMap { version, cutover: version, added, ..map };
        self.world.network.apply_map(&self.map);
        self.running.values().for_each(|running| running.node.set_map(&self.map));
        new
    }

    /// Crashes a node's machine. Unsynced writes may be lost.
    pub fn crash(&mut self, node: &Node) {
        let running = self.running.remove(&node.id).expect("the node is running");
        running.node.process.crash();
        self.world.log(format_args!("{} crashes", node.name));
    }

    /// Starts a node from the data on its disk, which is empty at first.
    ///
    /// # Panics
    /// Panics if the node does not start.
    pub async fn start_node(&mut self, node: &Node) {
        let (id, observer) = (node.id, self.observer.clone());
        let (disk, starts) = self.disks.entry(id).or_insert_with(|| {
            let disk = MemoryStorage::new().with_sync_latency(FSYNC_LATENCY);
            disk.watch_disk(move |change| observer.record_durable(id, change));
            (disk, 0)
        });
        *starts += 1;
        let storage = disk.reopen();
        let started = SimulatedNode::start(&self.world.network, &self.map, node, *starts);
        storage.crash_with(&started.process, self.world.random.clone());
        self.world.log(format_args!("{} starts, {starts}", node.name));
        let (ctx, options) = (started.ctx.clone(), self.options.clone());
        let opened = trunkline_consensus::open(ctx, Arc::new(storage), options, std::future::pending());
        let (consensus, router) = opened.await.expect("the Raft log opens");
        // All nodes get a new map at once, so each can confirm it in place of group 0.
        let map = started.ctx.map.clone();
        let router = router.unary(CONFIRM_MAP, move |_, _: ConfirmMapRequest| {
            std::future::ready(Ok(ConfirmMapResponse { map_version: map.borrow().version }))
        });
        started.listen(self.hooks.router(&started.ctx.identity, router));
        let (name, applied, observer) = (node.name.clone(), Applied::default(), self.observer.clone());
        let machine = RecordingStateMachine {
            name: name.clone(),
            applied: applied.clone(),
            observer: observer.clone(),
        };
        let group = consensus.start(GroupId::ordering(0), Box::new(machine)).await.expect("the group starts");
        let running = RunningNode { node: started, caller: Caller { name, group, observer }, applied };
        if self.has_load {
            self.spawn_load(&running);
        }
        self.running.insert(id, running);
    }

    /// Makes every node propose and read continuously, also those that start later. Call it once.
    pub(crate) fn start_load(&mut self) {
        self.has_load = true;
        self.running.values().for_each(|running| self.spawn_load(running));
    }

    fn spawn_load(&self, running: &RunningNode) {
        let (caller, world, results) = (running.caller.clone(), self.world.clone(), self.results.clone());
        let ctx = &running.node.ctx;
        let starts = ctx.identity.incarnation.counter;
        ctx.process.spawn("propose", async move {
            for number in 0_u64.. {
                let entry = format!("{} {starts} {number}", caller.name);
                let result = caller.propose(&entry).await;
                lock(&results).record(&world, entry, result);
                sleep(PROPOSE_PAUSE).await;
            }
        });
        let caller = running.caller.clone();
        ctx.process.spawn("read", async move {
            loop {
                caller.confirm().await;
                sleep(READ_PAUSE).await;
            }
        });
    }

    /// Proposes `entry` on `node`, and returns whether it is known to be committed.
    pub(crate) async fn propose(&self, node: &Node, entry: String) -> bool {
        self.running[&node.id].caller.propose(&entry).await.is_ok()
    }

    /// Makes a linearizable read on `node`, and returns whether it has succeeded.
    pub(crate) async fn confirm(&self, node: &Node) -> bool {
        self.running[&node.id].caller.confirm().await
    }

    pub(crate) fn set_fsync_latency(&self, node: &Node, latency: Duration) {
        // Clones share the disk.
        drop(self.disks[&node.id].0.clone().with_sync_latency(latency));
    }

    /// Returns the current term of `node` if it has won that term's election.
    pub(crate) fn term_led_by(&self, node: &Node) -> Option<u64> {
        let leadership = *self.running[&node.id].caller.group.leadership().borrow();
        (leadership.leader == Some(node.id)).then_some(leadership.term)
    }

    /// Returns the number of voters according to the log of `node`.
    pub(crate) fn voter_count(&self, node: &Node) -> usize {
        self.running[&node.id].caller.group.voters().len()
    }

    /// Returns at how many indexes `entry` has been durable on `node`.
    pub(crate) fn count_durable(&self, node: &Node, entry: &str) -> usize {
        self.observer.count_durable(node.id, entry)
    }

    /// Subscribes to the violations that the checks have found.
    pub(crate) fn violations(&self) -> watch::Receiver<Vec<String>> {
        self.observer.violations()
    }

    /// Checks that a new `leader` has every applied entry. It must not have installed a snapshot.
    pub(crate) fn check_leader(&self, leader: &Node) {
        self.observer.check_leader(leader);
    }

    /// Waits until every running node has applied a new marker entry. Then checks that each has all entries that any node
    /// has ever applied, and none that was rejected.
    pub(crate) async fn check_logs(&self) {
        let first = self.running.values().next().expect("a node runs");
        let end = loop {
            if let Ok(index) = first.caller.propose("end").await {
                break index;
            }
        };
        for RunningNode { caller, applied, .. } in self.running.values() {
            caller.group.applied().wait_for(|index| *index >= end).await.expect("the group runs");
            let (log, results) = (lock(applied), lock(&self.results));
            self.observer.check_log(&caller.name, &log, end);
            if let Some((_, entry)) = log.iter().find(|(_, entry)| results.rejected.contains(entry)) {
                self.observer.report(format!("{entry:?} was reported as not proposed, but is in the log"));
            }
        }
    }

    /// Verifies the logs of the running nodes at the end of a run.
    ///
    /// # Panics
    /// Panics if any check of the run has failed, or if too few entries were committed.
    pub async fn check(&self) {
        self.check_logs().await;
        assert_eq!(*self.violations().borrow(), Vec::<String>::new());
        let results = lock(&self.results);
        let (committed, rejected, unknown) =
            (results.committed, results.rejected.len(), results.unknown.len());
        self.world.log(format_args!("{committed} committed, {rejected} rejected, {unknown} unknown"));
        assert!(committed > 200, "{committed} committed");
    }
}

impl ProposalResults {
    fn record(&mut self, world: &World, entry: String, result: Result<u64, ProposeError>) {
        match result {
            Ok(index) => {
                world.log(format_args!("{entry} is {index}"));
                self.committed += 1;
            }
            Err(ProposeError::Unknown(_)) => {
                world.log(format_args!("{entry} is unknown"));
                self.unknown.push(entry);
            }
            Err(error) => {
                world.log(format_args!("{entry} was rejected: {error}"));
                self.rejected.push(entry);
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.locked()
}

/// A state machine that records every entry with its index.
struct RecordingStateMachine {
    name: String,
    applied: Applied,
    observer: Observer,
}

impl StateMachine for RecordingStateMachine {
    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        let entry = String::from_utf8_lossy(entry).into_owned();
        self.observer.check_applied(&self.name, index, &entry);
        lock(&self.applied).push((index, entry));
        result_of(index)
    }

    fn snapshot(&self) -> Bytes {
        let lines = lock(&self.applied)
            .iter()
            .map(|(index, entry)| format!("{index}\t{entry}\n"))
            .collect::<String>();
        Bytes::from(lines)
    }

    fn restore(&mut self, _index: u64, snapshot: &[u8]) -> Result<(), String> {
        let text = std::str::from_utf8(snapshot).map_err(|error| error.to_string())?;
        let row = |line: &str| {
            let (index, entry) = line.split_once('\t')?;
            Some((index.parse().ok()?, entry.to_owned()))
        };
        let rows: Option<Vec<(u64, String)>> = text.lines().map(row).collect();
        *lock(&self.applied) = rows.ok_or("malformed snapshot line")?;
        Ok(())
    }
}
