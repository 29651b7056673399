//! A cluster of bare Raft nodes, with a state machine that records every applied entry.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_ports::{Consensus as _, Group, ProposeError, StateMachine};
use trunkline_testkit::{MapBuilder, MemoryStorage, SimulatedNode};
use trunkline_types::{ClusterMap, GroupId, Node, NodeId, Role};

use crate::simulation::World;

/// Timeout of a proposal.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
const FSYNC_LATENCY: Duration = Duration::from_millis(1);
/// Kept small, so that a node that was down catches up from a snapshot.
const SNAPSHOT_ENTRIES: u64 = 60;
const ENTRIES_KEPT: u64 = 20;

/// The entries that a member has applied, with their indexes, in order.
type Applied = Arc<Mutex<Vec<(u64, String)>>>;

/// A single Raft group with one voter in each of three datacenters.
#[derive(Debug)]
pub struct RaftCluster {
    world: World,
    map: ClusterMap,
    group: GroupId,
    disks: BTreeMap<NodeId, (MemoryStorage, u32)>,
    running: BTreeMap<NodeId, RunningNode>,
    results: Arc<Mutex<ProposalResults>>,
}

struct RunningNode {
    node: SimulatedNode,
    group: Arc<dyn Group>,
    applied: Applied,
}

impl std::fmt::Debug for RunningNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.node.fmt(f)
    }
}

/// The results that proposers have received.
#[derive(Debug, Default)]
struct ProposalResults {
    committed: BTreeMap<String, u64>,
    rejected: Vec<String>,
    unknown: Vec<String>,
}

impl RaftCluster {
    /// Starts all three voters.
    ///
    /// # Panics
    /// Panics if a node does not start.
    pub async fn start(world: &World) -> Self {
        let map = MapBuilder::three_datacenters().build();
        world.network.apply_map(&map);
        world.network.set_jitter(Duration::from_millis(3));
        let group = GroupId::ordering(0);
        let mut cluster = Self {
            world: world.clone(),
            map,
            group,
            disks: BTreeMap::new(),
            running: BTreeMap::new(),
            results: Arc::default(),
        };
        let voters = cluster.voters();
        for node in &voters {
            cluster.disks.insert(node.id, (MemoryStorage::new().with_sync_latency(FSYNC_LATENCY), 0));
            cluster.start_node(node).await;
        }
        cluster
    }

    /// Returns the voters in the map's datacenter order.
    pub fn voters(&self) -> Vec<Node> {
        self.map.nodes_of(Role::MessageId).cloned().collect()
    }

    /// Crashes a node's machine. Unsynced writes may be lost.
    pub fn crash(&mut self, node: &Node) {
        let running = self.running.remove(&node.id).expect("the node is running");
        running.node.process.crash();
        self.world.log(format_args!("{} crashes", node.name));
    }

    /// Starts a node from the data on its disk, with a task that proposes entries continuously.
    ///
    /// # Panics
    /// Panics if the node does not start.
    pub async fn start_node(&mut self, node: &Node) {
        let (disk, starts) = self.disks.get_mut(&node.id).expect("every voter has a disk");
        *starts += 1;
        let storage = disk.reopen();
        let started = SimulatedNode::start(&self.world.network, &self.map, node, *starts);
        storage.crash_with(&started.process, self.world.random.clone());
        self.world.log(format_args!("{} starts, {starts}", node.name));
        let options = trunkline_consensus::Options {
            snapshot_entries: SNAPSHOT_ENTRIES,
            trailing_entries: ENTRIES_KEPT,
            ..trunkline_consensus::Options::default()
        };
        let opened = trunkline_consensus::open(
            started.ctx.clone(),
            Arc::new(storage),
            options,
            std::future::pending(),
        );
        let (consensus, router) = opened.await.expect("the Raft log opens");
        started.listen(router);
        let applied = Applied::default();
        let machine = Box::new(RecordingStateMachine { applied: applied.clone() });
        let group = consensus.start(self.group, machine).await.expect("the group starts");
        let running = RunningNode { node: started, group, applied };
        self.propose_steadily(node, &running);
        self.running.insert(node.id, running);
    }

    fn propose_steadily(&self, node: &Node, running: &RunningNode) {
        let (group, world, results) = (running.group.clone(), self.world.clone(), self.results.clone());
        let (name, starts) = (node.name.clone(), self.disks[&node.id].1);
        running.node.ctx.process.spawn("propose", async move {
            for number in 0_u64.. {
                let entry = format!("{name} {starts} {number}");
                let result =
                    group.propose(Bytes::from(entry.clone()), Instant::now() + PROPOSE_TIMEOUT).await;
                lock(&results).record(&world, entry, result.map(|committed| committed.index));
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }

    /// Waits until every running node has applied a new marker entry, and then verifies the logs.
    ///
    /// # Panics
    /// Panics if the logs differ, if a committed entry is not at its reported index, if a rejected entry was
    /// applied, or if too few entries were committed.
    pub async fn check(&self) {
        let first = self.running.values().next().expect("a node runs");
        let mut end = Err(ProposeError::NoQuorum(self.group));
        while end.is_err() {
            end = first.group.propose(Bytes::from_static(b"end"), Instant::now() + PROPOSE_TIMEOUT).await;
        }
        let end = end.expect("left the loop").index;
        let mut logs = Vec::new();
        for running in self.running.values() {
            let mut applied = running.group.applied();
            applied.wait_for(|index| *index >= end).await.expect("the group runs");
            let log: Vec<(u64, String)> =
                lock(&running.applied).iter().filter(|(i, _)| *i <= end).cloned().collect();
            logs.push(log);
        }
        assert!(logs.windows(2).all(|pair| pair[0] == pair[1]), "two nodes have applied different logs");
        let at: BTreeMap<&String, u64> = logs[0].iter().map(|(index, entry)| (entry, *index)).collect();
        let results = lock(&self.results);
        for (entry, index) in results.committed.iter().filter(|(_, index)| **index <= end) {
            assert_eq!(at.get(entry), Some(index), "{entry:?} was committed");
        }
        for entry in &results.rejected {
            assert!(!at.contains_key(entry), "{entry:?} was reported as not proposed, but is in the log");
        }
        let (committed, rejected, unknown) =
            (results.committed.len(), results.rejected.len(), results.unknown.len());
        self.world.log(format_args!("{committed} committed, {rejected} rejected, {unknown} unknown"));
        assert!(committed > 200, "{committed} committed");
    }
}

impl ProposalResults {
    fn record(&mut self, world: &World, entry: String, result: Result<u64, ProposeError>) {
        match result {
            Ok(index) => {
                world.log(format_args!("{entry} is {index}"));
                let before = self.committed.insert(entry.clone(), index);
                assert_eq!(before, None, "{entry:?} was committed twice");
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
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A state machine that records every entry with its index.
struct RecordingStateMachine {
    applied: Applied,
}

impl StateMachine for RecordingStateMachine {
    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        let entry = String::from_utf8_lossy(entry).into_owned();
        lock(&self.applied).push((index, entry));
        Bytes::new()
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
