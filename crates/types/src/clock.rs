//! Bounds on the true time, for decisions that must not depend on one wall clock.
//!
//! A node learns the time from other nodes, and cannot know how long each report took. It therefore keeps a
//! [`TimeRange`]. A check whether a time has passed uses the start of the range, and a timestamp that must not be too
//! early uses [`TimeRange::estimate_ms`].

use std::time::Duration;

use crate::limits::{CLOCK_JUMP_MAX, CLOCK_SKEW_MAX, PEER_NUMBER_MAX};

/// A monotonic clock is assumed to gain or lose at most one part in this many.
const DRIFT_DIVISOR: u32 = 10_000;
/// A node does not use its own wall clock if that may be behind by more than this many milliseconds.
const OWN_CLOCK_LAG_MS_MAX: u64 = 250;

/// The inclusive bounds of the current time, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeRange {
    /// This time has certainly been reached.
    pub earliest_ms: u64,
    /// It is certainly not later than this.
    pub latest_ms: u64,
}

impl TimeRange {
    /// Returns the range that contains only `ms`.
    pub fn exactly(ms: u64) -> Self {
        Self { earliest_ms: ms, latest_ms: ms }
    }

    /// Combines the known `clocks` of a group with `voters` members. Returns `None` unless they are a majority.
    ///
    /// A majority of the clocks has reached the start of the result, and a majority has not passed its end. The result
    /// thus contains the true time if a minority is wrong, by any amount.
    pub fn agreed(clocks: &[Self], voters: usize) -> Option<Self> {
        let (mut starts, mut ends): (Vec<u64>, Vec<u64>) =
            clocks.iter().map(|clock| (clock.earliest_ms, clock.latest_ms)).unzip();
        starts.sort_unstable();
        ends.sort_unstable();
        Some(Self { earliest_ms: *starts.iter().nth_back(voters / 2)?, latest_ms: *ends.get(voters / 2)? })
    }

    /// Returns the range at the arrival of a report that took at most `delay`.
    #[must_use]
    pub fn delayed_by(self, delay: Duration) -> Self {
        let delay_ms = u64::try_from(delay.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        Self { latest_ms: self.latest_ms.saturating_add(delay_ms), ..self }
    }

    /// Raises both bounds to at least `ms`.
    #[must_use]
    pub fn at_least(self, ms: u64) -> Self {
        Self { earliest_ms: self.earliest_ms.max(ms), latest_ms: self.latest_ms.max(ms) }
    }

    /// Returns whether the bounds are at most [`CLOCK_SKEW_MAX`] apart. They are not if only two clocks are known, and
    /// those disagree.
    pub fn is_precise(self) -> bool {
        Duration::from_millis(self.latest_ms.saturating_sub(self.earliest_ms)) <= CLOCK_SKEW_MAX
    }

    /// Returns this node's wall clock `own_ms` if the range confirms it, and otherwise the end of the range. The result
    /// is therefore exact if the clock is correct, and late rather than early if it is not.
    pub fn estimate_ms(self, own_ms: u64) -> u64 {
        let from_ms = self.earliest_ms.max(self.latest_ms.saturating_sub(OWN_CLOCK_LAG_MS_MAX));
        if (from_ms..=self.latest_ms).contains(&own_ms) { own_ms } else { self.latest_ms }
    }
}

/// Returns the time that has certainly passed if a monotonic clock has advanced by `step` between two readings. A step
/// above [`CLOCK_JUMP_MAX`] may be a jump of that clock, so it does not count.
pub fn certainly_elapsed(step: Duration) -> Duration {
    if step > CLOCK_JUMP_MAX { Duration::ZERO } else { step }
}

/// Keeps a [`TimeRange`] current with the monotonic clock, between reports and while there are none.
///
/// Every `at` parameter is the caller's monotonic time, measured from any fixed instant. Call [`Self::update`] at least
/// once per [`CLOCK_JUMP_MAX`], or the start of the range falls behind.
#[derive(Clone, Copy, Debug, Default)]
pub struct TimeTracker(Option<Bounds>);

/// A range in full precision, as times since the Unix epoch, and the monotonic time at which it holds.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    start: Duration,
    end: Duration,
    at: Duration,
}

impl Bounds {
    fn advanced_to(self, at: Duration) -> Self {
        let step = at.saturating_sub(self.at);
        let drift = step / DRIFT_DIVISOR;
        Self {
            start: self.start + certainly_elapsed(step).saturating_sub(drift),
            end: self.end + step + drift,
            at: self.at + step,
        }
    }

    /// Returns whether `self` is consistent with `other`, and narrower.
    fn improves_on(self, other: Self) -> bool {
        let width = |bounds: Self| bounds.end.saturating_sub(bounds.start);
        self.start < other.end && other.start < self.end && width(self) < width(other)
    }
}

impl TimeTracker {
    /// Advances to `at`, and takes over `report` unless the known range is narrower and overlaps it. A report that was
    /// read late, or that a wrong clock has widened, thus has no effect.
    pub fn update(&mut self, report: Option<TimeRange>, at: Duration) {
        let known = self.0.map(|known| known.advanced_to(at));
        let reported = report.map(|range| Bounds {
            start: Duration::from_millis(range.earliest_ms),
            // The bounds of a range are rounded down.
            end: Duration::from_millis(range.latest_ms.saturating_add(1)),
            at,
        });
        self.0 = known.filter(|known| reported.is_none_or(|new| known.improves_on(new))).or(reported);
    }

    /// Returns the earliest and the latest value that the tracked clock can have when the caller's monotonic clock shows `at`.
    /// Returns `None` before the first report.
    pub fn bounds_at(&self, at: Duration) -> Option<TimeRange> {
        let Bounds { start, end, .. } = self.0?.advanced_to(at);
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).min(PEER_NUMBER_MAX);
        Some(TimeRange { earliest_ms: ms(start), latest_ms: ms(end) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;
    const HOUR: u64 = 3_600_000;

    fn range(earliest_ms: u64, latest_ms: u64) -> TimeRange {
        TimeRange { earliest_ms, latest_ms }
    }

    #[test]
    fn one_wrong_clock_never_excludes_the_true_time() {
        let remote = range(NOW - 35, NOW + 35);
        for error_ms in [1, 50, 1_500, HOUR] {
            for wrong in [NOW - error_ms, NOW + error_ms].map(TimeRange::exactly) {
                let of_three = TimeRange::agreed(&[wrong, remote, remote], 3).unwrap();
                let of_two = TimeRange::agreed(&[wrong, remote], 3).unwrap();
                for agreed in [of_three, of_two] {
                    assert!((agreed.earliest_ms..=agreed.latest_ms).contains(&NOW), "{wrong:?}: {agreed:?}");
                }
                assert!(of_three.latest_ms - of_three.earliest_ms <= 70, "{wrong:?}: {of_three:?}");
                assert_eq!(of_two.is_precise(), error_ms < HOUR);
                assert_eq!(TimeRange::agreed(&[wrong], 3), None);
            }
        }
        assert_eq!(TimeRange::agreed(&[remote], 1), Some(remote));
    }

    #[test]
    fn own_clock_counts_only_if_the_range_confirms_it() {
        let (narrow, wide) = (range(NOW - 35, NOW + 35), range(NOW - HOUR, NOW));
        assert_eq!([NOW - 36, NOW, NOW + HOUR].map(|own| narrow.estimate_ms(own)), [NOW + 35, NOW, NOW + 35]);
        assert_eq!(wide.estimate_ms(NOW - HOUR), NOW);
    }

    #[test]
    fn tracker_ignores_a_late_report_and_follows_a_jump() {
        let (mut tracker, second) = (TimeTracker::default(), Duration::from_secs(1));
        assert_eq!(tracker.bounds_at(second), None);
        tracker.update(Some(range(NOW - 35, NOW + 35)), second);
        tracker.update(Some(range(NOW + 100, NOW + 170).delayed_by(second)), 2 * second);
        assert_eq!(tracker.bounds_at(2 * second), Some(range(NOW + 964, NOW + 1_036)));
        tracker.update(Some(range(NOW - HOUR, NOW - HOUR + 500)), 3 * second);
        assert_eq!(tracker.bounds_at(3 * second), Some(range(NOW - HOUR, NOW - HOUR + 501)));
    }

    #[test]
    fn jump_of_the_monotonic_clock_only_widens_the_range() {
        let mut tracker = TimeTracker::default();
        tracker.update(Some(TimeRange::exactly(NOW)), Duration::ZERO);
        tracker.update(None, Duration::from_secs(50));
        let after_jump = tracker.bounds_at(Duration::from_millis(HOUR)).unwrap();
        assert_eq!(after_jump, range(NOW + 49_995, NOW + HOUR + 361));
    }
}
