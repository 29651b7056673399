//! Per-group counters that are exported as metrics.

use std::sync::Mutex;

use trunkline_types::MutexExt as _;

/// Statistics of one Raft group on this voter, counted since the group was started here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupStats {
    /// Number of entries proposed through this voter, whether or not they were committed.
    pub proposals: u64,
    /// Number of normal entries applied on this voter. Blank and membership entries are not counted.
    pub committed: u64,
    /// Encoded size, in bytes, of the entries that this voter committed as leader. Each entry is counted
    /// once, regardless of the number of followers.
    pub raft_bytes: u64,
    /// Number of snapshots taken on this voter.
    pub snapshots: u64,
    /// Number of terms in which this voter has seen a leader.
    pub leader_changes: u64,
    /// Number of times that this voter has advanced its commit index as a follower, ahead of the leader's message.
    pub early_commits: u64,
}

/// The live counters behind [`GroupStats`].
#[derive(Debug, Default)]
pub(crate) struct Counters(Mutex<GroupStats>);

impl Counters {
    pub(crate) fn record_proposal(&self) {
        self.0.locked().proposals += 1;
    }

    /// Counts an applied entry. `leader_bytes` is its encoded size if this voter proposed it as leader,
    /// otherwise `None`.
    pub(crate) fn record_applied(&self, leader_bytes: Option<usize>) {
        let mut stats = self.0.locked();
        stats.committed += 1;
        stats.raft_bytes += leader_bytes.map_or(0, |bytes| bytes as u64);
    }

    pub(crate) fn record_snapshot(&self) {
        self.0.locked().snapshots += 1;
    }

    pub(crate) fn record_leader_change(&self) {
        self.0.locked().leader_changes += 1;
    }

    pub(crate) fn record_early_commit(&self) {
        self.0.locked().early_commits += 1;
    }

    pub(crate) fn stats(&self) -> GroupStats {
        *self.0.locked()
    }
}
