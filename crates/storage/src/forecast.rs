//! Forecasts when a disk will be full from samples of its usage. The caller supplies the samples and their
//! times.
//!
//! Usage fluctuates, because the write-ahead log is truncated, compactions delete their inputs, and retention
//! frees space periodically. Only the minimum of each interval is therefore kept, and growth is the
//! least-squares slope of those minima. Intervals double in length as the history grows, which bounds their
//! number.

use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of intervals. It is even because intervals are merged in pairs.
const INTERVALS_MAX: usize = 24;
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The time span that the history covers. A whole day includes both busy and quiet hours.
const WINDOW: Duration = Duration::from_secs(24 * 3_600);
pub(crate) const DAY_SECONDS: f64 = 86_400.0;
/// A disk that lasts longer than this counts as not filling up.
const HORIZON_DAYS: f64 = 365.0;
/// Until the history covers [`WINDOW`], a forecast reaches at most this many times as far as the history. A short burst
/// of writes, also by another program, would otherwise look like lasting growth.
const EXTRAPOLATION_MAX: f64 = 20.0;

/// The time until a disk is full.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Forecast {
    /// The history is too short for a forecast, or too short for one that reaches this far.
    Unknown,
    /// The disk will not be full within a year.
    Steady,
    /// The disk will be full in this many days at the current growth.
    Days(f64),
}

impl Forecast {
    /// Returns the time of [`Forecast::Days`], and `None` for the other variants.
    pub(crate) fn time_left(self) -> Option<Duration> {
        let Self::Days(days) = self else { return None };
        Duration::try_from_secs_f64(days * DAY_SECONDS).ok()
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Interval {
    begin: Duration,
    /// The minimum usage within the interval.
    bytes: u64,
}

/// A disk's usage over about the last day.
#[derive(Debug)]
pub(crate) struct UsageHistory {
    intervals: VecDeque<Interval>,
    length: Duration,
    min_history: Duration,
}

impl UsageHistory {
    /// Creates an empty history that makes no forecast until it covers `min_history`.
    pub(crate) fn new(min_history: Duration) -> Self {
        Self { intervals: VecDeque::with_capacity(INTERVALS_MAX), length: INTERVAL_MIN, min_history }
    }

    /// Adds a sample. `at` is the time since the first sample and must not decrease.
    pub(crate) fn record(&mut self, at: Duration, bytes: u64) {
        if let Some(last) = self.intervals.back_mut()
            && at < last.begin + self.length
        {
            last.bytes = last.bytes.min(bytes);
            return;
        }
        if self.intervals.len() == INTERVALS_MAX {
            if self.covered() < WINDOW {
                self.join_pairs();
            } else {
                self.intervals.pop_front();
            }
        }
        self.intervals.push_back(Interval { begin: at, bytes });
    }

    fn join_pairs(&mut self) {
        let join = |pair: &[Interval]| Interval {
            begin: pair[0].begin,
            bytes: pair.iter().map(|interval| interval.bytes).fold(u64::MAX, u64::min),
        };
        self.intervals = self.intervals.make_contiguous().chunks(2).map(join).collect();
        self.length *= 2;
    }

    /// Returns the time covered by the completed intervals.
    fn covered(&self) -> Duration {
        match (self.intervals.front(), self.intervals.back()) {
            (Some(first), Some(last)) => last.begin - first.begin,
            _ => Duration::ZERO,
        }
    }

    /// Returns the growth in bytes per day, or `None` if the history is too short.
    #[allow(clippy::cast_precision_loss, reason = "a forecast needs no more than 52 bits")]
    pub(crate) fn growth(&self) -> Option<f64> {
        if self.covered() < self.min_history {
            return None;
        }
        // Skip the last interval, whose minimum is not final.
        let ended = self.intervals.iter().take(self.intervals.len().saturating_sub(1));
        let points = ended.map(|interval| (interval.begin.as_secs_f64(), interval.bytes as f64));
        let count = points.len() as f64;
        let (times, bytes) = points.clone().fold((0.0, 0.0), |sum, point| (sum.0 + point.0, sum.1 + point.1));
        let (time, mean) = (times / count, bytes / count);
        let (covariance, variance) = points.fold((0.0, 0.0), |(covariance, variance), (at, bytes)| {
            (covariance + (at - time) * (bytes - mean), variance + (at - time).powi(2))
        });
        (variance > 0.0).then(|| covariance / variance * DAY_SECONDS)
    }

    /// Returns when `free_bytes` more bytes will have been used.
    #[allow(clippy::cast_precision_loss, reason = "a forecast needs no more than 52 bits")]
    pub(crate) fn forecast(&self, free_bytes: u64) -> Forecast {
        let covered = self.covered();
        let reach_days = covered.as_secs_f64() * EXTRAPOLATION_MAX / DAY_SECONDS;
        match self.growth() {
            _ if free_bytes == 0 => Forecast::Days(0.0),
            None => Forecast::Unknown,
            Some(growth) if growth * HORIZON_DAYS <= free_bytes as f64 => Forecast::Steady,
            Some(growth) if covered < WINDOW && growth * reach_days < free_bytes as f64 => Forecast::Unknown,
            Some(growth) => Forecast::Days(free_bytes as f64 / growth),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;
    const HOUR: u64 = 3_600;

    /// Returns a history with one sample per second for `seconds` seconds.
    fn sampled(seconds: u64, used: impl Fn(u64) -> u64) -> UsageHistory {
        let mut history = UsageHistory::new(Duration::from_secs(HOUR));
        (0..=seconds).for_each(|second| history.record(Duration::from_secs(second), used(second)));
        history
    }

    #[track_caller]
    fn assert_days(history: &UsageHistory, free_bytes: u64, expected: f64, tolerance: f64) {
        let Forecast::Days(days) = history.forecast(free_bytes) else {
            panic!("{:?}", history.forecast(free_bytes))
        };
        assert!((days / expected - 1.0).abs() <= tolerance, "{days} days, not {expected}");
    }

    /// Usage that grows by 24 GB a day.
    fn linear(second: u64) -> u64 {
        100 * GB + second * GB / HOUR
    }

    #[test]
    fn linear_growth_is_forecast_exactly() {
        for hours in [2, 10, 24, 100] {
            assert_days(&sampled(hours * HOUR, linear), 24 * GB, 1.0, 0.001);
        }
    }

    #[test]
    fn short_history_limits_the_reach() {
        // Two minutes of 10 MB per second.
        let mut burst = UsageHistory::new(Duration::from_secs(60));
        (0..=120).for_each(|second| burst.record(Duration::from_secs(second), second * GB / 100));
        assert_eq!(burst.forecast(50 * GB), Forecast::Unknown);
        assert_days(&burst, 18 * GB, 1_800.0 / DAY_SECONDS, 0.001);

        assert_eq!(sampled(10 * HOUR, linear).forecast(240 * GB), Forecast::Unknown);
        assert_days(&sampled(30 * HOUR, linear), 7_200 * GB, 300.0, 0.001);
    }

    #[test]
    fn short_history_is_unknown() {
        assert_eq!(sampled(60, linear).forecast(240 * GB), Forecast::Unknown);
        assert_eq!(UsageHistory::new(Duration::ZERO).forecast(GB), Forecast::Unknown);
        assert_eq!(sampled(60, linear).forecast(0), Forecast::Days(0.0), "it is full");
    }

    #[test]
    fn negligible_growth_is_steady() {
        // The last grows by 86 MB a day.
        let all: [fn(u64) -> u64; 3] =
            [|_| 100 * GB, |second| 100 * GB - second * 1_000, |second| 100 * GB + second * 1_000];
        for used in all {
            assert_eq!(sampled(5 * HOUR, used).forecast(240 * GB), Forecast::Steady);
        }
    }

    /// Space is reclaimed every 10 minutes and the log is truncated every 25, with no net growth.
    #[test]
    fn fluctuation_is_not_growth() {
        let used = |second: u64| 100 * GB + (second % 600 + second % 1_500) * GB / HOUR;
        assert_eq!(sampled(24 * HOUR, used).forecast(240 * GB), Forecast::Steady);
        // Linear growth is still detected under the same fluctuation.
        assert_days(&sampled(24 * HOUR, |second| used(second) + linear(second)), 240 * GB, 10.0, 0.03);
        assert_days(&sampled(3 * HOUR, |second| used(second) + linear(second)), 24 * GB, 1.0, 0.2);
    }

    #[test]
    fn old_growth_is_forgotten() {
        let used = |second: u64| linear(second.min(50 * HOUR));
        assert_days(&sampled(50 * HOUR, used), 240 * GB, 10.0, 0.001);
        assert_eq!(sampled(80 * HOUR, used).forecast(240 * GB), Forecast::Steady);
    }

    #[test]
    fn history_size_is_bounded() {
        let history = sampled(300 * HOUR, linear);
        assert!(history.intervals.len() <= INTERVALS_MAX);
        assert!((WINDOW..WINDOW * 2).contains(&history.covered()), "{:?}", history.covered());
    }
}
