//! Decides when old order events are dropped from the group's history.

use trunkline_types::limits::EVENT_RUNS_KEPT;

use super::sessions::Sessions;
use crate::group::replicas::Replicas;
use crate::group::state::GroupState;

/// Tracks the Raft index up to which events may be dropped, and whether that has been proposed.
#[derive(Clone, Debug)]
pub(super) struct HistoryTrimmer {
    /// The number of event runs to retain for lagging stores.
    runs_kept: usize,
    allowed: u64,
    proposed: u64,
}

impl Default for HistoryTrimmer {
    fn default() -> Self {
        Self::new(EVENT_RUNS_KEPT)
    }
}

impl HistoryTrimmer {
    pub(super) fn new(runs_kept: usize) -> Self {
        Self { runs_kept, allowed: 0, proposed: 0 }
    }

    /// Recomputes the index from the stores' progress. Events may be dropped if they are durable on every
    /// holder, or if they are durable in two datacenters and enough newer ones remain for lagging stores.
    pub(super) fn update(&mut self, state: &GroupState, replicas: &Replicas, sessions: &Sessions) {
        let index = |store| sessions.event_index(store);
        let all = replicas.buckets().map(|bucket| replicas.reached_by_all(bucket, index)).min().unwrap_or(0);
        let two = replicas.buckets().map(|bucket| replicas.reached_by_two(bucket, index)).min().unwrap_or(0);
        let allowed = all.min(two).max(state.history().trim_index_keeping(self.runs_kept, two));
        self.allowed = self.allowed.max(allowed);
    }

    /// Returns the index of a trim that is due and has not been proposed yet. The caller must propose it.
    pub(super) fn take_due(&mut self, state: &GroupState) -> Option<u64> {
        let is_due = self.allowed > self.proposed
            && state.history().oldest().is_some_and(|oldest| oldest <= self.allowed);
        is_due.then(|| {
            self.proposed = self.allowed;
            self.allowed
        })
    }

    /// Makes the last trim due again, because the proposal that carried it may have been lost.
    pub(super) fn forget_proposed(&mut self) {
        self.proposed = 0;
    }
}
