//! An in-memory consensus port. Each group has one log, and an entry is applied to all members immediately.
//!
//! Use it to test services that depend on consensus. `crates/consensus` has its own tests, which use real
//! Raft.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_ports::{Committed, Consensus, ConsensusError, Group, Leadership, ProposeError, StateMachine};
use trunkline_types::{ClusterMap, DatacenterName, GroupId, NodeId};

/// The logs of all groups, shared by all nodes. Cheap to clone.
///
/// A group gets its voters and its leader when the highest-ranked voter starts it. That voter becomes the
/// leader.
#[derive(Clone)]
pub struct MemoryCluster {
    map: Arc<ClusterMap>,
    logs: Arc<Mutex<BTreeMap<GroupId, Log>>>,
}

impl fmt::Debug for MemoryCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemoryCluster")
    }
}

#[derive(Default)]
struct Log {
    entries: Vec<Bytes>,
    voters: Vec<NodeId>,
    term: u64,
    leader: Option<NodeId>,
    members: BTreeMap<NodeId, Member>,
}

struct Member {
    machine: Box<dyn StateMachine>,
    applied: watch::Sender<u64>,
    leadership: watch::Sender<Leadership>,
    preferred_datacenter: Option<DatacenterName>,
}

impl MemoryCluster {
    /// Creates a cluster whose voters are placed according to `map`.
    pub fn new(map: &ClusterMap) -> Self {
        Self { map: Arc::new(map.clone()), logs: Arc::default() }
    }

    /// Returns the consensus port of `node`.
    pub fn consensus(&self, node: NodeId) -> MemoryConsensus {
        MemoryConsensus { cluster: self.clone(), node }
    }

    /// Makes `node` believe that `group` has no leader. Other members are unaffected.
    pub fn hide_leader(&self, group: GroupId, node: NodeId) {
        if let Some(member) = self.logs().get(&group).and_then(|log| log.members.get(&node)) {
            member.leadership.send_modify(|leadership| leadership.leader = None);
        }
    }

    /// Starts a new term with the given leader. With `None`, proposals fail with `NoQuorum`.
    pub fn set_leader(&self, group: GroupId, leader: Option<NodeId>) {
        let mut logs = self.logs();
        let log = logs.entry(group).or_default();
        log.term += 1;
        log.leader = leader;
        log.publish_leadership();
    }

    /// Removes `node` from all groups. If it starts a group again, it replays the log.
    pub fn stop(&self, node: NodeId) {
        for log in self.logs().values_mut() {
            log.members.remove(&node);
        }
    }

    /// Commits an entry directly, without a proposal. Returns the result of applying it.
    pub fn commit(&self, group: GroupId, entry: Bytes) -> Bytes {
        self.logs().entry(group).or_default().commit(entry).result
    }

    /// Makes every member of `group` replace its state with a snapshot of itself, as if it had fallen behind.
    pub fn install_snapshot(&self, group: GroupId) {
        for member in self.logs().entry(group).or_default().members.values_mut() {
            let (index, snapshot) = (*member.applied.borrow(), member.machine.snapshot());
            member.machine.restore(index, &snapshot).expect("the member has just taken the snapshot");
        }
    }

    /// Returns the number of entries that `group` has committed.
    pub fn committed(&self, group: GroupId) -> u64 {
        self.logs().get(&group).map_or(0, |log| log.entries.len() as u64)
    }

    /// Returns the value that `node` last passed to [`Group::prefer_datacenter`]. It does not move the leader.
    pub fn preferred_datacenter(&self, group: GroupId, node: NodeId) -> Option<DatacenterName> {
        self.logs().get(&group)?.members.get(&node)?.preferred_datacenter.clone()
    }

    fn ranked_voters(&self, group: GroupId) -> Vec<NodeId> {
        trunkline_placement::voters(&self.map, group).into_iter().map(|node| node.id).collect()
    }

    fn logs(&self) -> MutexGuard<'_, BTreeMap<GroupId, Log>> {
        self.logs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Log {
    fn transfer_leadership(&mut self, leader: NodeId) {
        self.term += 1;
        self.leader = Some(leader);
        self.publish_leadership();
    }

    fn publish_leadership(&self) {
        for (node, member) in &self.members {
            let is_here = self.leader == Some(*node);
            member.leadership.send_replace(Leadership {
                term: self.term,
                leader: self.leader,
                is_leader: is_here,
            });
        }
    }

    /// Applies an entry to all members. Returns the leader's result, or the first member's if the leader is
    /// not running.
    fn commit(&mut self, entry: Bytes) -> Committed {
        self.entries.push(entry.clone());
        let index = self.entries.len() as u64;
        let mut result = None;
        for (node, member) in &mut self.members {
            let member_result = member.machine.apply(index, &entry);
            member.machine.applied(index);
            member.applied.send_replace(index);
            if result.is_none() || self.leader == Some(*node) {
                result = Some(member_result);
            }
        }
        Committed { index, result: result.unwrap_or_default() }
    }
}

/// One node's [`Consensus`].
#[derive(Clone, Debug)]
pub struct MemoryConsensus {
    cluster: MemoryCluster,
    node: NodeId,
}

impl Consensus for MemoryConsensus {
    fn start(
        &self,
        group: GroupId,
        mut machine: Box<dyn StateMachine>,
    ) -> BoxFuture<'static, Result<Arc<dyn Group>, ConsensusError>> {
        let (cluster, node) = (self.cluster.clone(), self.node);
        async move {
            let mut logs = cluster.logs();
            let log = logs.entry(group).or_default();
            for (index, entry) in (1..).zip(&log.entries) {
                machine.apply(index, entry);
                machine.applied(index);
            }
            let applied = watch::Sender::new(log.entries.len() as u64);
            let leadership = watch::Sender::new(Leadership::default());
            log.members.insert(node, Member { machine, applied, leadership, preferred_datacenter: None });
            let ranked = cluster.ranked_voters(group);
            if log.voters.is_empty() && ranked.first() == Some(&node) {
                (log.voters, log.term, log.leader) = (ranked, log.term + 1, Some(node));
            }
            log.publish_leadership();
            drop(logs);
            let group: Arc<dyn Group> = Arc::new(MemoryGroup { cluster, node, group });
            Ok(group)
        }
        .boxed()
    }

    fn transfer_all(&self) -> BoxFuture<'static, ()> {
        let (cluster, node) = (self.cluster.clone(), self.node);
        async move {
            for log in cluster.logs().values_mut().filter(|log| log.leader == Some(node)) {
                let mut others = log.voters.iter().filter(|voter| **voter != node);
                if let Some(next) = others.find(|voter| log.members.contains_key(voter)).copied() {
                    log.transfer_leadership(next);
                }
            }
        }
        .boxed()
    }
}

struct MemoryGroup {
    cluster: MemoryCluster,
    node: NodeId,
    group: GroupId,
}

impl MemoryGroup {
    fn with_log<T>(&self, f: impl FnOnce(&mut Log) -> T) -> T {
        f(self.cluster.logs().entry(self.group).or_default())
    }

    /// Subscribes to one of this member's watch channels. If the member has stopped, the value never changes.
    fn watch<T: Clone + Default>(
        &self,
        subscribe: impl FnOnce(&Member) -> watch::Receiver<T>,
    ) -> watch::Receiver<T> {
        self.with_log(|log| log.members.get(&self.node).map(subscribe))
            .unwrap_or_else(|| watch::channel(T::default()).1)
    }
}

impl Group for MemoryGroup {
    fn id(&self) -> GroupId {
        self.group
    }

    fn propose(
        &self,
        entry: Bytes,
        _deadline: Instant,
    ) -> BoxFuture<'static, Result<Committed, ProposeError>> {
        let group = self.group;
        let committed = self.with_log(|log| {
            if log.leader.is_none() {
                return Err(ProposeError::NoQuorum(group));
            }
            Ok(log.commit(entry))
        });
        std::future::ready(committed).boxed()
    }

    fn confirm(&self, _deadline: Instant) -> BoxFuture<'static, Result<u64, ProposeError>> {
        let group = self.group;
        let confirmed = self.with_log(|log| match log.leader {
            Some(_) => Ok(log.entries.len() as u64),
            None => Err(ProposeError::NoQuorum(group)),
        });
        std::future::ready(confirmed).boxed()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.watch(|member| member.leadership.subscribe())
    }

    fn is_current(&self) -> bool {
        self.with_log(|log| log.leader.is_some())
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.watch(|member| member.applied.subscribe())
    }

    /// Covers only the entry at `index`, which is enough because all members share one log.
    fn applied_hash(&self, index: u64) -> Option<u64> {
        let position = usize::try_from(index).ok()?.checked_sub(1)?;
        self.with_log(|log| log.entries.get(position).map(|entry| trunkline_types::hash64(entry)))
    }

    fn transfer(&self, to: NodeId) {
        let from = self.node;
        self.with_log(|log| {
            if log.leader == Some(from) && log.members.contains_key(&to) {
                log.transfer_leadership(to);
            }
        });
    }

    fn prefer_datacenter(&self, datacenter: Option<DatacenterName>) {
        self.with_log(|log| {
            if let Some(member) = log.members.get_mut(&self.node) {
                member.preferred_datacenter = datacenter;
            }
        });
    }

    fn voters(&self) -> Vec<NodeId> {
        self.with_log(|log| log.voters.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MapBuilder;

    struct Sum(u64);

    impl StateMachine for Sum {
        fn apply(&mut self, _index: u64, entry: &[u8]) -> Bytes {
            self.0 += u64::from(entry[0]);
            Bytes::from(self.0.to_string())
        }

        fn snapshot(&self) -> Bytes {
            Bytes::new()
        }

        fn restore(&mut self, _index: u64, _snapshot: &[u8]) -> Result<(), String> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn members_apply_same_log_across_restarts() {
        let cluster = MemoryCluster::new(&MapBuilder::three_datacenters().build());
        let ranked = cluster.ranked_voters(GroupId::MAP);
        let (one, two) = (ranked[0], ranked[1]);
        let second = cluster.consensus(two).start(GroupId::MAP, Box::new(Sum(0))).await.unwrap();
        let now = Instant::now();
        let five = Bytes::from_static(&[5]);
        assert_eq!(second.propose(five.clone(), now).await, Err(ProposeError::NoQuorum(GroupId::MAP)));
        let first = cluster.consensus(one).start(GroupId::MAP, Box::new(Sum(0))).await.unwrap();
        assert_eq!(second.voters(), ranked);
        assert!(first.leadership().borrow().is_leader && !second.leadership().borrow().is_leader);
        let committed = second.propose(five.clone(), now).await.unwrap();
        assert_eq!(committed, Committed { index: 1, result: "5".into() });
        cluster.stop(two);
        first.propose(five.clone(), now).await.unwrap();
        let second = cluster.consensus(two).start(GroupId::MAP, Box::new(Sum(0))).await.unwrap();
        assert_eq!(*second.applied().borrow(), 2);
        first.transfer(two);
        assert_eq!(second.propose(five, now).await.unwrap().result, "15");
        assert!(second.leadership().borrow().is_leader);
        cluster.consensus(two).transfer_all().await;
        assert!(first.leadership().borrow().is_leader);
    }
}
