//! Per-group counters that are exported as metrics.

use std::sync::atomic::{AtomicU64, Ordering};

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
pub(crate) struct Counters {
    proposals: AtomicU64,
    committed: AtomicU64,
    raft_bytes: AtomicU64,
    snapshots: AtomicU64,
    leader_changes: AtomicU64,
    early_commits: AtomicU64,
}

impl Counters {
    pub(crate) fn record_proposal(&self) {
        self.proposals.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts an applied entry. `leader_bytes` is its encoded size if this voter proposed it as leader,
    /// otherwise `None`.
    pub(crate) fn record_applied(&self, leader_bytes: Option<usize>) {
        self.committed.fetch_add(1, Ordering::Relaxed);
        self.raft_bytes.fetch_add(leader_bytes.map_or(0, |bytes| bytes as u64), Ordering::Relaxed);
    }

    pub(crate) fn record_snapshot(&self) {
        self.snapshots.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_leader_change(&self) {
        self.leader_changes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_early_commit(&self) {
        self.early_commits.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn stats(&self) -> GroupStats {
        GroupStats {
            proposals: self.proposals.load(Ordering::Relaxed),
            committed: self.committed.load(Ordering::Relaxed),
            raft_bytes: self.raft_bytes.load(Ordering::Relaxed),
            snapshots: self.snapshots.load(Ordering::Relaxed),
            leader_changes: self.leader_changes.load(Ordering::Relaxed),
            early_commits: self.early_commits.load(Ordering::Relaxed),
        }
    }
}
