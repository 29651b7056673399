//! Drives one group's `CommitClock` with the voters' wall clocks, and reports clock jumps.

use std::sync::Arc;

use trunkline_ordering::group::{CommitClock, EntryTime, agreed_clock};
use trunkline_types::GroupId;

use crate::metrics::GaugeContribution;
use crate::voter::Voter;

/// The source of the commit time and the retention time that one group's leader puts into its entries.
pub(crate) struct GroupClock {
    voter: Arc<Voter>,
    group: GroupId,
    clock: CommitClock,
    /// This group's contribution to the gauge `message_id_commit_clock_stalled`.
    stalled: GaugeContribution,
    was_stalled: bool,
}

impl GroupClock {
    pub(crate) fn new(voter: Arc<Voter>, group: GroupId) -> Self {
        let stalled = GaugeContribution::new(&voter.metrics.commit_clock_stalled);
        Self { voter, group, clock: CommitClock::default(), stalled, was_stalled: false }
    }

    /// Records the times in the group's applied state.
    pub(crate) fn applied(&mut self, time: EntryTime) {
        self.clock.applied(time, self.voter.clocks.elapsed());
    }

    /// Makes the next assignment carry a time, because an earlier one may not take effect.
    pub(crate) fn forget(&mut self) {
        self.clock.forget_proposed();
    }

    /// Returns the times for an assignment, or `None` if it shares those of the previous one.
    pub(crate) fn propose(&mut self) -> Option<EntryTime> {
        self.clock.propose(self.clock_ms(), self.voter.clocks.elapsed())
    }

    /// Returns the current times and updates the gauge. The leader calls it once a second.
    pub(crate) fn now(&mut self) -> EntryTime {
        let now = self.clock.now(self.clock_ms(), self.voter.clocks.elapsed());
        self.report();
        now
    }

    /// Accepts a jump of the clocks, because an operator has confirmed them.
    pub(crate) fn confirm(&mut self) {
        if self.clock.confirm() {
            tracing::info!(group = %self.group, "an operator has confirmed the clocks");
        }
    }

    /// Resets the state that belongs to a term of leadership.
    pub(crate) fn resign(&mut self) {
        self.clock.resign();
        self.report();
    }

    fn clock_ms(&self) -> u64 {
        agreed_clock(self.voter.clocks.estimates(self.voter.ctx.process.wall_clock_ms()))
    }

    fn report(&mut self) {
        let is_stalled = self.clock.is_stalled();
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
