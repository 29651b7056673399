//! The two times of an ordering group. The leader proposes both, and entries carry them.
//!
//! - **Retention time** decides when messages and producers expire. It counts the time that passes on the
//!   leaders' monotonic clocks, so no wall clock affects it. It does not advance while all voters are down,
//!   and it advances by at most [`CLOCK_JUMP_MAX`] in one step, in case a monotonic clock jumps too.
//! - **Commit time** is the wall-clock time at which messages got their IDs. It is used to seek and to report
//!   lag. It follows the voters' clocks, except that it does not follow a backward jump at once, because a
//!   seek would skip messages that are dated too early.
//!
//! Every `at` parameter is the caller's monotonic time, measured from any fixed instant.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use trunkline_types::NodeId;
use trunkline_types::limits::{
    CLOCK_JUMP_ACCEPTED_AFTER, CLOCK_JUMP_MAX, CLOCK_SKEW_MAX, COMMIT_TIME_STEP, DEFAULT_FAILURE_TIMEOUT,
    STANDBY_INTERVAL, TIME_CHECKPOINT_INTERVAL,
};

/// How long a voter's clock reading is used. A voter sends one at least once per [`STANDBY_INTERVAL`].
const READING_AGE_MAX: Duration = STANDBY_INTERVAL.saturating_add(DEFAULT_FAILURE_TIMEOUT);

/// The timestamps that the leader of an ordering group puts into a Raft entry.
///
/// There are two:
/// - *Commit time* is wall-clock time. It dates the messages that get their IDs.
/// - *Retention time* counts elapsed time, so no wall clock affects it. It decides when messages expire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryTime {
    /// Commit time, in milliseconds since the Unix epoch. It goes back when clocks that were ahead are
    /// corrected.
    pub commit_ms: u64,
    /// Retention time, in milliseconds since an arbitrary start. It never goes back.
    pub retention_ms: u64,
    /// The milliseconds by which `commit_ms` is ahead because the voters' wall clocks have jumped forward. It returns
    /// to 0 when the leader accepts the jump as correct, or when the clocks are corrected.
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
    fn is_recent(self, at: Duration) -> bool {
        at.saturating_sub(self.at) <= READING_AGE_MAX
    }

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
    readings: BTreeMap<NodeId, Reading>,
}

impl VoterClocks {
    /// Records a voter's wall clock, in milliseconds since the Unix epoch. `at` is the caller's monotonic time when
    /// it received the reading.
    pub fn record(&mut self, voter: NodeId, clock_ms: u64, at: Duration) {
        self.readings.retain(|_, reading| reading.is_recent(at));
        self.readings.insert(voter, Reading { ms: clock_ms, at });
    }

    /// Estimates a voter's wall clock at the monotonic time `at`, in milliseconds since the Unix epoch. Returns `None`
    /// unless it has a reading from the last 10 s.
    pub fn get(&self, voter: NodeId, at: Duration) -> Option<u64> {
        self.readings
            .get(&voter)
            .filter(|reading| reading.is_recent(at))
            .map(|reading| reading.extrapolate(at))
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
    /// When `retention` was last set or read.
    retention_used_at: Duration,
    /// The last accepted wall-clock time. Jumps are measured against it. `None` until the group has a time.
    reference: Option<Reading>,
    leading: LeaderClock,
}

/// The part of [`CommitClock`] that lasts for one leadership.
#[derive(Clone, Debug, Default)]
struct LeaderClock {
    /// The highest retention time that this leader has computed.
    issued_ms: Option<u64>,
    /// The time in the last assignment that carried one.
    proposed: Option<EntryTime>,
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
            (self.retention, self.retention_used_at) = (Reading { ms: time.retention_ms, at }, at);
            self.reference = Some(Reading { ms: time.commit_ms.saturating_sub(time.ahead_ms), at });
        }
    }

    /// Makes the next call of [`Self::propose`] return timestamps, instead of omitting them because they have barely
    /// changed. Call it when a proposal may have been lost, because that proposal may have carried the last timestamps.
    pub fn forget_proposed(&mut self) {
        self.leading.proposed = None;
    }

    /// Resets the part of this clock that only a leader uses. Call it when this voter is no longer the Raft leader.
    pub fn resign(&mut self) {
        self.leading = LeaderClock::default();
    }

    /// Returns the timestamps for a Raft entry that is proposed now, and checks whether the wall clocks have jumped.
    /// Only the leader calls it.
    ///
    /// `clock_ms` is the wall-clock time on which the voters agree (see [`agreed_clock`]), in milliseconds since the
    /// Unix epoch. `at` is the caller's monotonic time.
    pub fn now(&mut self, clock_ms: u64, at: Duration) -> EntryTime {
        let mut reference_ms = self.reference.map_or(clock_ms, |reference| reference.extrapolate(at));
        let jump_ms = clock_ms.abs_diff(reference_ms);
        let since = self.leading.jump.map_or(at, |(since, _)| since);
        let is_accepted = std::mem::take(&mut self.leading.is_confirmed)
            || jump_ms <= ms(CLOCK_SKEW_MAX)
            || at.saturating_sub(since) >= CLOCK_JUMP_ACCEPTED_AFTER;
        if is_accepted {
            self.reference = Some(Reading { ms: clock_ms, at });
            reference_ms = clock_ms;
        }
        self.leading.jump = (!is_accepted).then_some((since, jump_ms));
        let unused = at.saturating_sub(std::mem::replace(&mut self.retention_used_at, at));
        self.retention.at += unused.saturating_sub(CLOCK_JUMP_MAX);
        let (commit_ms, retention_ms) = (clock_ms.max(reference_ms), self.retention.extrapolate(at));
        self.leading.issued_ms = Some(retention_ms);
        EntryTime { commit_ms, retention_ms, ahead_ms: commit_ms - reference_ms }
    }

    /// Like [`Self::now`], but returns `None` if the timestamps differ by less than [`COMMIT_TIME_STEP`] from the last
    /// ones that this method returned.
    ///
    /// The leader uses it for the frequent entries that assign message IDs. These omit unchanged timestamps, which
    /// saves space in the Raft log.
    pub fn propose(&mut self, clock_ms: u64, at: Duration) -> Option<EntryTime> {
        let (now, step_ms) = (self.now(clock_ms, at), ms(COMMIT_TIME_STEP));
        let is_same_step = |last: EntryTime| {
            now.commit_ms.abs_diff(last.commit_ms) < step_ms
                && now.retention_ms.abs_diff(last.retention_ms) < step_ms
        };
        if self.leading.proposed.is_some_and(is_same_step) {
            return None;
        }
        self.leading.proposed = Some(now);
        Some(now)
    }

    /// Accepts a detected jump of the voters' wall clocks as correct, without the usual waiting period. Call it
    /// when an operator has confirmed that the clocks are right. Returns `false` if no jump is waiting to be
    /// accepted.
    pub fn confirm(&mut self) -> bool {
        self.leading.is_confirmed = self.leading.jump.is_some();
        self.leading.is_confirmed
    }

    /// Returns `true` if the voters' wall clocks have jumped by more than [`CLOCK_JUMP_MAX`], and the leader has not
    /// accepted the new time yet. The leader accepts it after [`CLOCK_JUMP_ACCEPTED_AFTER`], or earlier if
    /// [`Self::confirm`] is called.
    pub fn has_unaccepted_jump(&self) -> bool {
        self.leading.jump.is_some_and(|(_, jump_ms)| jump_ms > ms(CLOCK_JUMP_MAX))
    }
}

/// Combines the voters' wall clocks, in milliseconds since the Unix epoch, into one time. Returns 0 if `clocks` is
/// empty.
///
/// First takes the median, which for an even number of clocks is the lower of the two middle values. Clocks that differ
/// from the median by more than [`CLOCK_SKEW_MAX`] are ignored as wrong. The result is the highest remaining clock,
/// because network delay makes the readings of remote clocks too low.
pub fn agreed_clock(mut clocks: Vec<u64>) -> u64 {
    clocks.sort_unstable();
    let Some(&median) = clocks.get(clocks.len().saturating_sub(1) / 2) else { return 0 };
    clocks.into_iter().rfind(|clock| clock.abs_diff(median) <= ms(CLOCK_SKEW_MAX)).unwrap_or(median)
}

/// Returns the wall-clock time on which a majority of a Raft group agrees, in milliseconds since the Unix epoch.
/// `clocks` has the known clocks of its members, and `voters` is the number of members.
///
/// The time is that of [`agreed_clock`]. The result is `None` unless more than half of the members have a clock within
/// [`CLOCK_SKEW_MAX`] of it, so a member that is cut off does not trust its own clock.
pub fn majority_clock(clocks: &[u64], voters: usize) -> Option<u64> {
    let agreed = agreed_clock(clocks.to_vec());
    let agreeing = clocks.iter().filter(|clock| clock.abs_diff(agreed) <= ms(CLOCK_SKEW_MAX)).count();
    (agreeing > voters / 2).then_some(agreed)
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

    #[test]
    fn one_wrong_clock_is_outvoted() {
        assert_eq!(agreed_clock(vec![NOW + DAY, NOW, NOW + 5]), NOW + 5);
        assert_eq!(agreed_clock(vec![NOW - DAY, NOW, NOW + 5]), NOW + 5);
        assert_eq!(agreed_clock(vec![NOW + DAY, NOW]), NOW);
        assert_eq!(agreed_clock(vec![NOW - 70, NOW - 35, NOW]), NOW, "remote clocks arrive late");
    }

    #[test]
    fn majority_clock_needs_agreeing_majority() {
        assert_eq!(majority_clock(&[NOW + DAY, NOW, NOW + 5], 3), Some(NOW + 5));
        assert_eq!(majority_clock(&[NOW, NOW + 5], 3), Some(NOW + 5));
        assert_eq!(majority_clock(&[NOW - DAY, NOW], 3), None);
        assert_eq!(majority_clock(&[NOW + DAY], 3), None);
        assert_eq!(majority_clock(&[NOW], 1), Some(NOW));
    }

    #[test]
    fn forward_jump_leaves_retention_time_alone() {
        let mut time = voter();
        assert_eq!(time.now(NOW + DAY + 10, after(10)), times(NOW + DAY + 10, 10, DAY));
        assert!(time.has_unaccepted_jump());
        assert_eq!(time.now(NOW + 20, after(20)), times(NOW + 20, 20, 0));
        assert!(!time.has_unaccepted_jump());
    }

    #[test]
    fn monotonic_jump_advances_retention_time_by_one_step() {
        let mut time = voter();
        let retention_ms = [1_000, DAY, DAY + 1_000].map(|ms| time.now(NOW + ms, after(ms)).retention_ms);
        assert_eq!(retention_ms, [1_000, 61_000, 62_000]);
    }

    #[test]
    fn backward_jump_moves_neither_time() {
        for jump_ms in [30_000, DAY] {
            let mut time = voter();
            assert_eq!(time.now(NOW - jump_ms, after(10)), times(NOW + 10, 10, 0));
            assert_eq!(time.has_unaccepted_jump(), jump_ms == DAY);
        }
    }

    #[test]
    fn restarted_leader_recovers_from_a_jump() {
        let mut time = CommitClock::default();
        time.applied(times(NOW + DAY, 500, DAY), START);
        assert_eq!(time.now(NOW + 10, after(10)), times(NOW + 10, 510, 0));
        assert!(!time.has_unaccepted_jump());
    }

    #[test]
    fn jump_is_accepted_when_confirmed_or_old() {
        let hour = ms(CLOCK_JUMP_ACCEPTED_AFTER);
        for clock_ms in [NOW + DAY, NOW - DAY] {
            let mut time = voter();
            assert!(!time.confirm());
            time.now(clock_ms, START);
            let mut confirmed = time.clone();
            assert!(confirmed.confirm());
            assert_eq!(confirmed.now(clock_ms + 1, after(1)), times(clock_ms + 1, 1, 0));
            confirmed.now(clock_ms + DAY, after(2));
            assert!(confirmed.has_unaccepted_jump(), "a confirmation covers one jump");

            time.now(clock_ms + hour - 1, after(hour - 1));
            assert!(time.has_unaccepted_jump());
            let accepted = time.now(clock_ms + hour, after(hour));
            assert_eq!((accepted.commit_ms, accepted.ahead_ms), (clock_ms + hour, 0));
            assert!(!time.has_unaccepted_jump());
        }
    }

    #[test]
    fn commit_latency_does_not_slow_retention_time() {
        let mut time = voter();
        let own = time.now(NOW + 100, after(100));
        time.applied(own, after(170));
        assert_eq!(time.now(NOW + 200, after(200)).retention_ms, 200);
        time.resign();
        time.applied(times(NOW + 900, 150, 0), after(900));
        assert_eq!(time.now(NOW + 910, after(910)).retention_ms, 160, "it continues from the other leader");
    }

    #[test]
    fn entries_of_one_step_share_a_time() {
        let mut time = voter();
        let mut propose = |at| time.propose(NOW + at, after(at)).map(|time| time.retention_ms);
        assert_eq!([0, 99, 100, 199, 500].map(&mut propose), [Some(0), None, Some(100), None, Some(500)]);
        time.forget_proposed();
        assert_eq!(time.propose(NOW + 501, after(501)), Some(times(NOW + 501, 501, 0)));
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
        clocks.record(NodeId(1), NOW, START);
        clocks.record(NodeId(2), NOW + 7, START);
        clocks.record(NodeId(1), NOW + 500, after(500));
        let both = |at| [1, 2].map(|voter| clocks.get(NodeId(voter), at));
        let age_ms = ms(READING_AGE_MAX);
        assert_eq!(both(after(age_ms)), [Some(NOW + age_ms), Some(NOW + 7 + age_ms)]);
        assert_eq!(both(after(age_ms + 1)), [Some(NOW + age_ms + 1), None]);
        assert_eq!(both(after(2 * age_ms)), [None, None]);
    }
}
