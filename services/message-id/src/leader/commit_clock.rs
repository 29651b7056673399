//! Drives one group's `CommitClock` with the voters' wall clocks, and reports clock jumps.

use std::sync::Arc;

use trunkline_ordering::group::{CommitClock, EntryTime};
use trunkline_types::GroupId;

use crate::clocks::Clocks;
use crate::metrics::{GaugeContribution, Metrics};

/// The source of the commit time and the retention time that one group's leader puts into its entries.
pub(super) struct GroupClock {
    clocks: Arc<Clocks>,
    group: GroupId,
    clock: CommitClock,
    /// This group's contribution to the gauge `message_id_commit_clock_stalled`.
    stalled: GaugeContribution,
    was_stalled: bool,
}

impl GroupClock {
    pub(super) fn new(clocks: Arc<Clocks>, group: GroupId, metrics: &Metrics) -> Self {
        let stalled = GaugeContribution::new(&metrics.commit_clock_stalled);
        Self { clocks, group, clock: CommitClock::default(), stalled, was_stalled: false }
    }

    /// Records the times in the group's applied state.
    pub(super) fn applied(&mut self, time: EntryTime) {
        self.clock.applied(time, self.clocks.elapsed());
    }

    /// Returns the current times and updates the gauge. The leader calls it at least once a second.
    ///
    /// Returns `None` until this node has known the clocks of a majority, because its own clock may be wrong.
    pub(super) fn now(&mut self) -> Option<EntryTime> {
        let voters = self.clocks.range(self.group)?;
        let now = self.clock.now(voters, self.clocks.own_ms(), self.clocks.elapsed());
        self.report();
        Some(now)
    }

    /// Accepts a jump of the clocks, because an operator has confirmed them.
    pub(super) fn confirm(&mut self) {
        if self.clock.confirm() {
            tracing::info!(group = %self.group, "an operator has confirmed the clocks");
        }
    }

    /// Resets the state that belongs to a term of leadership.
    pub(super) fn resign(&mut self) {
        self.clock.resign();
        self.report();
    }

    fn report(&mut self) {
        let is_stalled = self.clock.has_unaccepted_jump();
        self.stalled.set(is_stalled.into());
        if is_stalled && !self.was_stalled {
            tracing::warn!(
                group = %self.group,
                "the voters' clocks have jumped by more than a minute, or the group was down for that long; \
                 retention ignores the jump. Correct the clocks, or run `trunkline commit-time confirm` if they are right"
            );
        }
        self.was_stalled = is_stalled;
    }
}
