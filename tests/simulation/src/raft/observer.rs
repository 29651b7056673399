//! Checks G21 while a Raft group runs, from the writes of its disks and the entries that its members apply.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::watch;
use trunkline_api::Message as _;
use trunkline_ports::Committed;
use trunkline_ports::storage::Change;
use trunkline_types::{Node, NodeId};
use trunkline_wire::internal::{RaftMembership, RaftVoters};

use super::lock;
use crate::check::COMMITS_ARE_FINAL;
use crate::oracle::Violation;

/// The column family of the log. A key is a group ID of four bytes and an index, and a value ends with the content.
const LOG: &str = "raft-log";
/// The first byte of a stored membership entry.
const MEMBERSHIP_TAG: u8 = 2;

/// Records and checks the entries of one group, across all incarnations of its members. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Observer {
    record: Arc<Mutex<Record>>,
    violations: watch::Sender<Vec<String>>,
}

#[derive(Debug, Default)]
struct Record {
    /// The entries that have ever been durable at each index, in their stored form.
    durable: BTreeMap<u64, Vec<(NodeId, Bytes)>>,
    memberships: BTreeMap<u64, RaftMembership>,
    /// The first entry that any member has applied at each index.
    applied: BTreeMap<u64, String>,
    /// The indexes that proposals have returned.
    returned: BTreeSet<u64>,
}

impl Record {
    fn holders(&self, index: u64, entry: &str) -> BTreeSet<NodeId> {
        let copies = self.durable.get(&index).into_iter().flatten();
        copies.filter(|(_, stored)| stored.ends_with(entry.as_bytes())).map(|(node, _)| *node).collect()
    }

    /// Returns whether `holders` are a quorum of the membership at `index`, or of a later one. A leader commits with its
    /// latest membership.
    fn is_quorum(&self, index: u64, holders: &BTreeSet<NodeId>) -> bool {
        let has_majority = |voters: &RaftVoters| {
            2 * voters.nodes.iter().filter(|node| holders.contains(&NodeId(**node))).count()
                > voters.nodes.len()
        };
        let current = self.memberships.range(..index).next_back();
        let mut memberships = current.into_iter().chain(self.memberships.range(index..));
        memberships.any(|(_, membership)| membership.configurations.iter().all(has_majority))
    }
}

/// Returns the state machine's result for the entry at `index`.
pub(super) fn result_of(index: u64) -> Bytes {
    Bytes::from(index.to_string())
}

impl Observer {
    pub(super) fn new() -> Self {
        Self { record: Arc::default(), violations: watch::Sender::new(Vec::new()) }
    }

    pub(super) fn violations(&self) -> watch::Receiver<Vec<String>> {
        self.violations.subscribe()
    }

    pub(super) fn report(&self, description: String) {
        let violation = Violation { invariant: COMMITS_ARE_FINAL, description }.to_string();
        self.violations.send_modify(|violations| violations.push(violation));
    }

    /// Records a change that has become durable on the disk of `node`.
    pub(super) fn record_durable(&self, node: NodeId, change: &Change) {
        let Change::Put(family, key, value) = change else { return };
        if family.name != LOG {
            return;
        }
        let index = u64::from_be_bytes(key[4..].try_into().expect("a key ends with the index"));
        let mut record = lock(&self.record);
        record.durable.entry(index).or_default().push((node, value.clone()));
        if let Some((&MEMBERSHIP_TAG, content)) = value.split_first() {
            record.memberships.insert(index, RaftMembership::decode(content).expect("a voter encoded it"));
        }
    }

    /// Returns at how many indexes `entry` has been durable on `node`.
    pub(super) fn count_durable(&self, node: NodeId, entry: &str) -> usize {
        let record = lock(&self.record);
        record.durable.keys().filter(|index| record.holders(**index, entry).contains(&node)).count()
    }

    /// Returns the highest index that any member has applied.
    pub(super) fn last_applied(&self) -> u64 {
        lock(&self.record).applied.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// Checks that an entry which `node` applies is durable on a quorum, and that no member has applied another one.
    pub(super) fn check_applied(&self, node: &str, index: u64, entry: &str) {
        let mut record = lock(&self.record);
        if let Some(first) = record.applied.get(&index) {
            if first != entry {
                self.report(format!(
                    "{node} applied {entry:?} at {index}, after {first:?} was applied there"
                ));
            }
            return;
        }
        let holders = record.holders(index, entry);
        if !record.is_quorum(index, &holders) {
            let count = holders.len();
            self.report(format!("{node} applied {entry:?} while its {count} durable copies were no quorum"));
        }
        record.applied.insert(index, entry.to_owned());
    }

    /// Checks that a proposal of `entry` has returned the index and the result of an entry of its own.
    pub(super) fn check_result(&self, entry: &str, Committed { index, result }: &Committed) {
        let mut record = lock(&self.record);
        if record.applied.get(index).is_none_or(|applied| applied != entry) || *result != result_of(*index) {
            self.report(format!(
                "the proposal {entry:?} returned the index {index} and the result {result:?}"
            ));
        }
        if !record.returned.insert(*index) {
            self.report(format!("two proposals of {entry:?} returned the index {index}"));
        }
    }

    /// Checks that a new `leader` has every applied entry. It must not have installed a snapshot.
    pub(super) fn check_leader(&self, leader: &Node) {
        let record = lock(&self.record);
        let mut applied = record.applied.iter();
        if let Some((_, entry)) =
            applied.find(|(at, entry)| !record.holders(**at, entry).contains(&leader.id))
        {
            self.report(format!("{} was elected without {entry:?}, which was applied", leader.name));
        }
    }

    /// Checks that the `log` of `node` consists of all entries that any member has applied up to the index `end`.
    pub(super) fn check_log(&self, node: &str, log: &[(u64, String)], end: u64) {
        let own = log.iter().filter(|(index, _)| *index <= end).map(|(index, entry)| (index, entry));
        if !own.eq(lock(&self.record).applied.range(..=end)) {
            self.report(format!("the log of {node} differs from the entries that were applied"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an observer of a group with these voter sets, in which `holders` have the entry "x" at index 1.
    fn observer(voter_sets: &[&[u64]], holders: &[u64]) -> Observer {
        let observer = Observer::new();
        let put = |node: u64, index: u64, value: Vec<u8>| {
            let key = [&[0; 4][..], &index.to_be_bytes()].concat();
            let change = Change::Put(trunkline_consensus::COLUMN_FAMILIES[0], key.into(), value.into());
            observer.record_durable(NodeId(node), &change);
        };
        let configurations = voter_sets.iter().map(|nodes| RaftVoters { nodes: nodes.to_vec() }).collect();
        let membership = RaftMembership { configurations, nodes: Vec::new() };
        put(1, 0, [vec![MEMBERSHIP_TAG], membership.encode_to_vec()].concat());
        holders.iter().for_each(|node| put(*node, 1, b"\x01x".to_vec()));
        observer
    }

    fn count(observer: &Observer) -> usize {
        observer.violations.borrow().len()
    }

    #[test]
    fn applied_entry_needs_a_durable_quorum() {
        let violations = |voter_sets: &[&[u64]], holders: &[u64]| {
            let observer = observer(voter_sets, holders);
            observer.check_applied("a", 1, "x");
            count(&observer)
        };
        assert_eq!(violations(&[&[1, 2, 3]], &[1, 2]), 0);
        assert_eq!(violations(&[&[1, 2, 3]], &[1, 4]), 1, "a learner does not count");
        assert_eq!(violations(&[&[1, 2, 3], &[1, 4, 5]], &[1, 2]), 1, "joint consensus");
        assert_eq!(violations(&[&[1, 2, 3], &[1, 4, 5]], &[1, 2, 4]), 0);
    }

    #[test]
    fn entries_and_results_must_agree() {
        let observer = observer(&[&[1]], &[1]);
        let committed = Committed { index: 1, result: result_of(1) };
        observer.check_applied("a", 1, "x");
        observer.check_result("x", &committed);
        observer.check_log("a", &[(1, "x".to_owned())], 1);
        assert_eq!(count(&observer), 0);
        observer.check_applied("b", 1, "y");
        observer.check_result("x", &committed);
        observer.check_result("x", &Committed { index: 2, result: result_of(2) });
        observer.check_log("b", &[], 1);
        assert_eq!(count(&observer), 4);
    }
}
