//! Decides when a leader proposes its next assignment. Each one costs an fsync on every voter, however few records it has.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_ports::{Batching, FlushSchedule};
use trunkline_types::ClusterMap;
use trunkline_types::limits::BACKGROUND_LINGER;

/// Without a WAN, each record of an assignment delays the next one by this much, unless a push waits for its ID. Below 4,000
/// records per second, those delays are over before the records have arrived.
const SPACING_PER_RECORD: Duration = Duration::from_micros(250);
const SPACING_MAX: Duration = Duration::from_millis(8);

/// The pace of the assignments of one term. `Id` identifies a proposal.
///
/// With a WAN, they follow the node's ticks, and are less frequent while no push waits for its ID. Without one, each
/// assignment waits for the completion of the previous one. Under dense traffic, such rounds would then never pause, and neither
/// would the reads and commits that follow each. A large assignment is therefore followed by a [spacing](SPACING_PER_RECORD).
#[derive(Debug)]
pub(super) struct AssignmentPace<Id> {
    batching: Batching,
    /// The policy while no push waits for its ID.
    background: Batching,
    schedule: FlushSchedule,
    /// When the waiting records are due by `schedule`.
    due: Option<Instant>,
    /// Whether a push may wait for one of those records.
    is_awaited: bool,
    /// The assignment that the next one waits for, and the end of that wait. A proposal can be lost or slow.
    previous: Option<(Id, Instant)>,
    /// The end of the spacing after the last assignment.
    spaced_until: Option<Instant>,
}

impl<Id: Copy + Eq> AssignmentPace<Id> {
    pub(super) fn new(batching: &Batching, map: &ClusterMap) -> Self {
        Self {
            batching: batching.clone(),
            background: batching.for_background_assignments(map),
            schedule: FlushSchedule::default(),
            due: None,
            is_awaited: false,
            previous: None,
            spaced_until: None,
        }
    }

    /// Notes a report of records for which a push may wait.
    pub(super) fn on_awaited_records(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.is_awaited, true) {
            self.due = self.due.map(|due| due.min(self.schedule.flush_at(&self.batching, now)));
        }
    }

    /// Returns when to assign the waiting records. Once that time has come, the caller must try to assign them.
    pub(super) fn poll(&mut self, now: Instant) -> Instant {
        let batching = if self.is_awaited { &self.batching } else { &self.background };
        let due = self.due.unwrap_or_else(|| self.schedule.flush_at(batching, now));
        let waits = [self.previous.map(|(_, until)| until), self.spaced_until.filter(|_| !self.is_awaited)];
        let at = waits.into_iter().flatten().fold(due, Instant::max);
        self.due = Some(due).filter(|_| now < at);
        at
    }

    /// Notes that no record waits any longer, or that none of them can be assigned yet.
    pub(super) fn on_nothing_to_assign(&mut self) {
        (self.due, self.is_awaited) = (None, false);
    }

    /// Notes an assignment of `records` records. `is_near` is whether the voters are so close to each other that the next one
    /// waits for it.
    pub(super) fn on_proposed(&mut self, id: Id, records: u64, is_near: bool, now: Instant) {
        let spacing = SPACING_MAX.min(SPACING_PER_RECORD * u32::try_from(records).unwrap_or(u32::MAX));
        // A timer would round a shorter wait up.
        self.spaced_until = (is_near && spacing > Duration::from_millis(1)).then_some(now + spacing);
        self.schedule.record_flush(now);
        self.previous = is_near.then_some((id, now + BACKGROUND_LINGER));
    }

    /// Notes that a proposal has been committed, or has failed.
    pub(super) fn on_completed(&mut self, id: Id) {
        self.previous.take_if(|(previous, _)| *previous == id);
    }
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::MapBuilder;
    use trunkline_types::Role;

    use super::*;

    fn map(voters_per_datacenter: u16) -> ClusterMap {
        let nodes =
            MapBuilder::three_datacenters().nodes(Role::MessageId, 3).nodes(Role::SubscriptionPosition, 3);
        nodes.voters(voters_per_datacenter).build()
    }

    #[tokio::test(start_paused = true)]
    async fn assignment_waits_for_the_previous_one_but_not_for_good() {
        let (mut pace, now) = (AssignmentPace::new(&Batching::default(), &map(1)), Instant::now());
        pace.on_proposed(2, 1, true, now);
        pace.on_completed(1);
        assert_eq!(pace.poll(now), now + BACKGROUND_LINGER);
        pace.on_completed(2);
        assert_eq!(pace.poll(now), now);
        pace.on_proposed(3, 1, false, now);
        assert_eq!(pace.poll(now), now, "across a WAN, assignments overlap");
    }

    #[tokio::test(start_paused = true)]
    async fn large_assignment_delays_the_next_unless_a_push_waits() {
        let (mut pace, now) = (AssignmentPace::new(&Batching::default(), &map(1)), Instant::now());
        for (records, delay_ms) in [(4, 0), (12, 3), (u64::MAX, 8)] {
            pace.on_proposed(1, records, true, now);
            pace.on_completed(1);
            assert_eq!(pace.poll(now), now + Duration::from_millis(delay_ms));
        }
        pace.on_awaited_records(now);
        assert_eq!(pace.poll(now), now);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_push_brings_the_assignment_forward() {
        let (batching, origin) = (Batching::default(), Instant::now());
        batching.set_dense_from(0);
        batching.set_round_trip(Duration::from_millis(70));
        let (mut pace, at) =
            (AssignmentPace::new(&batching, &map(1)), |ms| origin + Duration::from_millis(ms));
        assert_eq!(pace.poll(at(1)), at(1), "after a pause");
        pace.on_proposed(1, 1, false, at(1));
        assert_eq!(pace.poll(at(2)), at(64));
        pace.on_awaited_records(at(3));
        assert_eq!(pace.poll(at(3)), at(16));
        pace.on_nothing_to_assign();
        assert_eq!(pace.poll(at(17)), at(64));
        pace.on_awaited_records(at(30));
        assert_eq!(pace.poll(at(30)), at(30), "after a pause of the shorter interval");
    }

    #[tokio::test(start_paused = true)]
    async fn nine_voters_halve_only_the_assignments_that_no_push_waits_for() {
        let (batching, origin) = (Batching::default(), Instant::now());
        batching.set_dense_from(0);
        batching.set_round_trip(Duration::from_millis(70));
        let (mut pace, at) =
            (AssignmentPace::new(&batching, &map(3)), |ms| origin + Duration::from_millis(ms));
        pace.on_proposed(1, 1, false, at(1));
        assert_eq!(pace.poll(at(2)), at(128));
        pace.on_awaited_records(at(3));
        assert_eq!(pace.poll(at(3)), at(16));
    }
}
