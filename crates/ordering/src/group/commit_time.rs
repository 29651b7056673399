//! The two times of an ordering group. The leader proposes both, and entries carry them.
//!
//! - **Retention time** decides when messages and producers expire. It counts the time that passes on the
//!   leaders' monotonic clocks, so no wall clock affects it. It does not advance while all voters are down,
//!   and it advances by at most [`CLOCK_JUMP_MAX`] in one step, in case a monotonic clock jumps too.
//! - **Commit time** is the wall-clock time at which messages got their IDs. It is used to seek and to report
//!   lag. A seek would skip messages that are dated too early, so commit time takes the later value if the
//!   voters' clocks leave a doubt, and does not follow a backward jump at once.
//!
//! Every `at` parameter is the caller's monotonic time, measured from any fixed instant.

use std::collections::BTreeMap;
use std::time::Duration;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use trunkline_types::NodeId;
use trunkline_types::clock::{TimeRange, TimeTracker};
use trunkline_types::limits::{CLOCK_JUMP_MAX, CLOCK_SKEW_MAX, DEFAULT_FAILURE_TIMEOUT, STANDBY_INTERVAL};

/// If the wall clocks of an ordering group's voters jump and keep the new time for this long, the group accepts the
/// new time without an operator's confirmation.
const CLOCK_JUMP_ACCEPTED_AFTER: Duration = Duration::from_secs(3_600);
/// How often an idle ordering group saves its *retention clock* in the Raft log. That clock measures the age of
/// messages, to decide when they expire.
///
/// If all voters of the group restart, the clock continues from the last saved value. Messages then expire late, by
/// the downtime plus at most this interval.
const TIME_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a voter's clock reading is used. A voter sends one at least once per [`STANDBY_INTERVAL`].
const READING_AGE_MAX: Duration = STANDBY_INTERVAL.saturating_add(DEFAULT_FAILURE_TIMEOUT);

/// The timestamps that the leader of an ordering group puts into a Raft entry.
///
/// There are two:
/// - *Commit time* is wall-clock time. It dates the messages that get their IDs.
/// - *Retention time* counts elapsed time, so no wall clock affects it. It decides when messages expire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct EntryTime {
    /// Commit time, in milliseconds since the Unix epoch. It goes back when clocks that were ahead are
    /// corrected.
    #[n(0)]
    pub commit_ms: u64,
    /// Retention time, in milliseconds since an arbitrary start. It never goes back.
    #[n(1)]
    pub retention_ms: u64,
    /// The milliseconds by which `commit_ms` may be ahead of the true time. This is normally a network delay. It is
    /// more while the known clocks disagree, and after a forward jump that the leader has not accepted yet.
    #[n(2)]
    pub ahead_ms: u64,
}

impl EntryTime {
    /// Returns the state's time after an entry that carries `next`. A late entry cannot move either time back.
    #[must_use]
    pub(super) fn advanced_to(self, next: Self) -> Self {
        if next.retention_ms >= self.retention_ms || next.commit_ms > self.commit_ms {
            Self { retention_ms: next.retention_ms.max(self.retention_ms), ..next }
        } else {
            self
        }
    }

    /// Whether this time should be committed even if the group is idle: `committed` is old, or the clocks have jumped.
    pub(super) fn needs_checkpoint(self, committed: Self) -> bool {
        let elapsed_ms = self.retention_ms.saturating_sub(committed.retention_ms);
        elapsed_ms >= ms(TIME_CHECKPOINT_INTERVAL)
            || self.commit_ms.abs_diff(committed.commit_ms.saturating_add(elapsed_ms)) > ms(CLOCK_SKEW_MAX)
            || self.ahead_ms.abs_diff(committed.ahead_ms) > ms(CLOCK_SKEW_MAX)
    }
}

/// The value of a clock in milliseconds, and the monotonic time at which it was read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Reading {
    ms: u64,
    at: Duration,
}

impl Reading {
    /// Returns the clock's expected value at a later time, assuming that it does not jump.
    fn extrapolate(self, at: Duration) -> u64 {
        self.ms.saturating_add(ms(at.saturating_sub(self.at)))
    }
}

/// The latest wall-clock readings that one member of a Raft group (a voter) has received from the other members. They
/// let the leader choose message timestamps without trusting a single clock.
///
/// Every `at` parameter is the caller's monotonic time, measured from any fixed instant.
#[derive(Clone, Debug, Default)]
pub struct VoterClocks {
    /// Each voter's clock, and when its reading arrived.
    readings: BTreeMap<NodeId, (TimeRange, Duration)>,
}

impl VoterClocks {
    /// Records the bounds of a voter's wall clock at the monotonic time `at`.
    pub fn record(&mut self, voter: NodeId, clock: TimeRange, at: Duration) {
        self.readings.retain(|_, (_, received_at)| at.saturating_sub(*received_at) <= READING_AGE_MAX);
        self.readings.insert(voter, (clock, at));
    }

    /// Returns the bounds of a voter's wall clock at the monotonic time `at`, or `None` unless there is a reading from
    /// the last 10 s.
    pub fn get(&self, voter: NodeId, at: Duration) -> Option<TimeRange> {
        let &(clock, received_at) = self.readings.get(&voter)?;
        let mut tracker = TimeTracker::default();
        tracker.update(Some(clock), received_at);
        tracker.bounds_at(at).filter(|_| at.saturating_sub(received_at) <= READING_AGE_MAX)
    }
}

/// Computes the timestamps that an ordering group's leader puts into Raft entries (see [`EntryTime`]), and detects
/// jumps of the wall clocks.
///
/// Every voter keeps one, so that a new leader can continue from the timestamps of the old one. Every `at`
/// parameter is the caller's monotonic time, measured from any fixed instant.
#[derive(Clone, Debug, Default)]
pub struct CommitClock {
    applied: EntryTime,
    retention: Reading,
    /// When `retention` and `reference` were last set or read.
    used_at: Duration,
    /// The last accepted lower bound of the wall-clock time. Jumps are measured against it. `None` until the voters'
    /// clocks have agreed.
    reference: Option<Reading>,
    leading: LeaderClock,
}

/// The part of [`CommitClock`] that lasts for one leadership.
#[derive(Clone, Debug, Default)]
struct LeaderClock {
    /// The highest retention time that this leader has computed.
    issued_ms: Option<u64>,
    /// Since when the clocks have differed from the reference, and by how many milliseconds they differ now.
    jump: Option<(Duration, u64)>,
    is_confirmed: bool,
}

impl CommitClock {
    /// Updates this clock after a Raft entry was applied. `time` holds the group's timestamps after that entry, and
    /// `at` is the caller's monotonic time.
    pub fn applied(&mut self, time: EntryTime, at: Duration) {
        let is_new = std::mem::replace(&mut self.applied, time) != time;
        // A leader does not restart from its own entries, because it would lose the commit latency each time.
        if is_new && self.leading.issued_ms.is_none_or(|issued_ms| time.retention_ms > issued_ms) {
            (self.retention, self.used_at) = (Reading { ms: time.retention_ms, at }, at);
            let reference_ms = time.commit_ms.saturating_sub(time.ahead_ms);
            self.reference = (reference_ms > 0).then_some(Reading { ms: reference_ms, at });
        }
    }

    /// Resets the part of this clock that only a leader uses. Call it when this voter is no longer the Raft leader.
    pub fn resign(&mut self) {
        self.leading = LeaderClock::default();
    }

    /// Returns the timestamps for a Raft entry that is proposed now, and checks whether the wall clocks have jumped.
    /// Only the leader calls it.
    ///
    /// `voters` is the time according to the voters' clocks, and `own_ms` is this node's wall clock in milliseconds
    /// since the Unix epoch. `at` is the caller's monotonic time.
    pub fn now(&mut self, voters: TimeRange, own_ms: u64, at: Duration) -> EntryTime {
        let unused = at.saturating_sub(std::mem::replace(&mut self.used_at, at));
        if unused > CLOCK_JUMP_MAX {
            // The monotonic clock may have jumped.
            self.retention.at += unused - CLOCK_JUMP_MAX;
            self.reference = None;
        }
        if voters.is_precise() {
            self.follow(voters.earliest_ms, at);
        }
        let reference_ms = self.reference.map_or(0, |reference| reference.extrapolate(at));
        let commit_ms = voters.estimate_ms(own_ms).max(reference_ms);
        let retention_ms = self.retention.extrapolate(at);
        self.leading.issued_ms = Some(retention_ms);
        EntryTime { commit_ms, retention_ms, ahead_ms: commit_ms - reference_ms }
    }

    /// Moves the reference to `clock_ms`, unless that is a jump that must not be accepted yet.
    fn follow(&mut self, clock_ms: u64, at: Duration) {
        let jump_ms = self.reference.map_or(0, |reference| clock_ms.abs_diff(reference.extrapolate(at)));
        let since = self.leading.jump.map_or(at, |(since, _)| since);
        let is_accepted = std::mem::take(&mut self.leading.is_confirmed)
            || jump_ms <= ms(CLOCK_SKEW_MAX)
            || at.saturating_sub(since) >= CLOCK_JUMP_ACCEPTED_AFTER;
        if is_accepted {
            self.reference = Some(Reading { ms: clock_ms, at });
        }
        self.leading.jump = (!is_accepted).then_some((since, jump_ms));
    }

    /// Accepts a detected jump of the voters' wall clocks as correct, without the usual waiting period. Call it
    /// when an operator has confirmed that the clocks are right. Returns `false` if no jump is waiting to be
    /// accepted.
    pub fn confirm(&mut self) -> bool {
        self.leading.is_confirmed = self.leading.jump.is_some();
        self.leading.is_confirmed
    }

    /// Returns `true` if the voters' wall clocks have jumped by more than [`CLOCK_JUMP_MAX`], and the leader has not
    /// accepted the new time yet. The leader accepts it after `CLOCK_JUMP_ACCEPTED_AFTER`, or earlier if
    /// [`Self::confirm`] is called.
    pub fn has_unaccepted_jump(&self) -> bool {
        self.leading.jump.is_some_and(|(_, jump_ms)| jump_ms > ms(CLOCK_JUMP_MAX))
    }
}

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
impl EntryTime {
    /// Both times at `ms`.
    pub(super) fn at(ms: u64) -> Self {
        Self { commit_ms: ms, retention_ms: ms, ahead_ms: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;
    const DAY: u64 = 24 * 3_600_000;
    const START: Duration = Duration::from_secs(1_000);

    fn after(elapsed_ms: u64) -> Duration {
        START + Duration::from_millis(elapsed_ms)
    }

    /// A voter that applied commit time `NOW` and retention time 0 at `START`.
    fn voter() -> CommitClock {
        let mut time = CommitClock::default();
        time.applied(times(NOW, 0, 0), START);
        time
    }

    fn times(commit_ms: u64, retention_ms: u64, ahead_ms: u64) -> EntryTime {
        EntryTime { commit_ms, retention_ms, ahead_ms }
    }

    /// Returns the leader's times if all clocks read `clock_ms`.
    fn tick(time: &mut CommitClock, clock_ms: u64, at: Duration) -> EntryTime {
        time.now(TimeRange::exactly(clock_ms), clock_ms, at)
    }

    #[test]
    fn disagreeing_clocks_date_late_and_leave_the_lower_bound_alone() {
        for (earliest_ms, latest_ms) in [(NOW + 10, NOW + DAY), (NOW - DAY, NOW + 10)] {
            for own_ms in [earliest_ms, latest_ms] {
                let mut time = voter();
                let now = time.now(TimeRange { earliest_ms, latest_ms }, own_ms, after(10));
                assert_eq!((now.commit_ms, now.commit_ms - now.ahead_ms), (latest_ms, NOW + 10));
                assert!(!time.has_unaccepted_jump());
            }
        }
    }

    #[test]
    fn first_agreement_is_no_jump() {
        let mut time = CommitClock::default();
        let first = time.now(TimeRange { earliest_ms: NOW, latest_ms: NOW + DAY }, NOW, START);
        let mut follower = CommitClock::default();
        follower.applied(first, START);
        assert_eq!(tick(&mut follower, NOW + 10, after(10)).ahead_ms, 0);
    }

    #[test]
    fn forward_jump_leaves_retention_time_alone() {
        let mut time = voter();
        assert_eq!(tick(&mut time, NOW + DAY + 10, after(10)), times(NOW + DAY + 10, 10, DAY));
        assert!(time.has_unaccepted_jump());
        assert_eq!(tick(&mut time, NOW + 20, after(20)), times(NOW + 20, 20, 0));
        assert!(!time.has_unaccepted_jump());
    }

    #[test]
    fn monotonic_jump_advances_retention_time_by_one_step() {
        let mut time = voter();
        let retention_ms =
            [1_000, DAY, DAY + 1_000].map(|ms| tick(&mut time, NOW + ms, after(ms)).retention_ms);
        assert_eq!(retention_ms, [1_000, 61_000, 62_000]);
        assert_eq!(tick(&mut time, NOW + DAY + 2_000, after(2 * DAY)).commit_ms, NOW + DAY + 2_000);
    }

    #[test]
    fn backward_jump_moves_neither_time() {
        for jump_ms in [30_000, DAY] {
            let mut time = voter();
            assert_eq!(tick(&mut time, NOW - jump_ms, after(10)), times(NOW + 10, 10, 0));
            assert_eq!(time.has_unaccepted_jump(), jump_ms == DAY);
        }
    }

    #[test]
    fn restarted_leader_recovers_from_a_jump() {
        let mut time = CommitClock::default();
        time.applied(times(NOW + DAY, 500, DAY), START);
        assert_eq!(tick(&mut time, NOW + 10, after(10)), times(NOW + 10, 510, 0));
        assert!(!time.has_unaccepted_jump());
    }

    #[test]
    fn jump_is_accepted_when_confirmed_or_old() {
        let hour = ms(CLOCK_JUMP_ACCEPTED_AFTER);
        for clock_ms in [NOW + DAY, NOW - DAY] {
            let mut time = voter();
            assert!(!time.confirm());
            tick(&mut time, clock_ms, START);
            let mut confirmed = time.clone();
            assert!(confirmed.confirm());
            assert_eq!(tick(&mut confirmed, clock_ms + 1, after(1)), times(clock_ms + 1, 1, 0));
            tick(&mut confirmed, clock_ms + DAY, after(2));
            assert!(confirmed.has_unaccepted_jump(), "a confirmation covers one jump");

            for elapsed_ms in (59_999..hour).step_by(60_000) {
                tick(&mut time, clock_ms + elapsed_ms, after(elapsed_ms));
            }
            assert!(time.has_unaccepted_jump());
            let accepted = tick(&mut time, clock_ms + hour, after(hour));
            assert_eq!((accepted.commit_ms, accepted.ahead_ms), (clock_ms + hour, 0));
            assert!(!time.has_unaccepted_jump());
        }
    }

    #[test]
    fn commit_latency_does_not_slow_retention_time() {
        let mut time = voter();
        let own = tick(&mut time, NOW + 100, after(100));
        time.applied(own, after(170));
        assert_eq!(tick(&mut time, NOW + 200, after(200)).retention_ms, 200);
        time.resign();
        time.applied(times(NOW + 900, 150, 0), after(900));
        assert_eq!(
            tick(&mut time, NOW + 910, after(910)).retention_ms,
            160,
            "it continues from the other leader"
        );
    }

    #[test]
    fn late_entries_move_no_time_back() {
        let state = times(NOW, 500, 0);
        assert_eq!(state.advanced_to(times(NOW - 100, 400, 0)), state);
        assert_eq!(state.advanced_to(times(NOW + 100, 400, 0)), times(NOW + 100, 500, 0));
        assert_eq!(state.advanced_to(times(NOW - DAY, 600, 0)), times(NOW - DAY, 600, 0), "a correction");
    }

    #[test]
    fn idle_groups_commit_old_or_jumped_times() {
        let due = |time: EntryTime| time.needs_checkpoint(times(NOW + DAY, 0, DAY));
        assert!(!due(times(NOW + DAY + 9_999, 9_999, DAY)));
        assert!(due(times(NOW + DAY + 10_000, 10_000, DAY)));
        assert!(due(times(NOW + 2 * DAY, 1, DAY)), "another jump");
        assert!(due(times(NOW + DAY + 1, 1, 0)), "the jump was accepted");
    }

    #[test]
    fn stale_clocks_are_dropped() {
        let mut clocks = VoterClocks::default();
        clocks.record(NodeId(1), TimeRange::exactly(NOW), START);
        clocks.record(NodeId(2), TimeRange::exactly(NOW + 7), START);
        clocks.record(NodeId(1), TimeRange::exactly(NOW + 500), after(500));
        let are_known = |at| [1, 2].map(|voter| clocks.get(NodeId(voter), at).is_some());
        let age_ms = ms(READING_AGE_MAX);
        assert_eq!(are_known(after(age_ms)), [true, true]);
        assert_eq!(are_known(after(age_ms + 1)), [true, false]);
        assert_eq!(are_known(after(2 * age_ms)), [false, false]);
        let clock = clocks.get(NodeId(2), after(1_000));
        assert_eq!(clock, Some(TimeRange { earliest_ms: NOW + 1_006, latest_ms: NOW + 1_008 }));
    }
}
