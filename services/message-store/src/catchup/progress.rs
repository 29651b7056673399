//! Logs when this store begins to catch up with other stores, how far it has come, and when it has caught up.
//!
//! A busy store always lacks the records that are in flight. It therefore counts as behind only if it has not copied,
//! within one sample interval, as many records as it lacked at the previous sample.

use std::time::Duration;

/// A store that is behind for this long is catching up.
const BEHIND_FOR: Duration = Duration::from_secs(5);
/// A store that lacks this many records when it connects to a peer is catching up, however quickly it copies them.
const BACKLOG_RECORDS_MIN: u64 = 100;
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The state of a store's replication at one instant.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    /// The number of records that are known to exist and are not durable here.
    pub(crate) missing: u64,
    /// The largest number of records that a newly connected peer has shown to be missing since the previous sample.
    pub(crate) missing_on_connect: u64,
    /// The number of records that this store has copied since it started.
    pub(crate) copied: u64,
    /// The number of ordering groups whose index is being copied.
    pub(crate) indexes_copying: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum Line {
    Behind { missing: u64 },
    CaughtUp { copied: u64, duration: Duration },
}

/// A time in which the store is behind.
#[derive(Debug)]
struct Period {
    began: Duration,
    copied_before: u64,
    logged_at: Option<Duration>,
}

/// Derives the log lines of catch-ups from one sample per second.
#[derive(Debug, Default)]
pub(crate) struct CatchUpLog {
    previous: Sample,
    period: Option<Period>,
}

impl CatchUpLog {
    /// Logs the line that is due for `sample`, if any. `now` is the time since the store started.
    pub(crate) fn update(&mut self, now: Duration, sample: Sample) {
        match self.line(now, sample) {
            Some(Line::Behind { missing }) => {
                let Sample { indexes_copying, .. } = sample;
                tracing::info!(records_missing = missing, indexes_copying, "catching up with other stores");
            }
            Some(Line::CaughtUp { copied, duration }) => {
                let duration = format!("{}s", duration.as_secs());
                tracing::info!(records_copied = copied, %duration, "caught up with other stores");
            }
            None => {}
        }
    }

    fn line(&mut self, now: Duration, sample: Sample) -> Option<Line> {
        let previous = std::mem::replace(&mut self.previous, sample);
        let is_evident = sample.missing_on_connect >= BACKLOG_RECORDS_MIN || sample.indexes_copying > 0;
        let is_slow = sample.missing > 0 && sample.copied - previous.copied < previous.missing;
        if !is_evident && !is_slow {
            let period = self.period.take().filter(|period| period.logged_at.is_some())?;
            return Some(Line::CaughtUp {
                copied: sample.copied - period.copied_before,
                duration: now - period.began,
            });
        }
        let period =
            self.period.get_or_insert(Period { began: now, copied_before: previous.copied, logged_at: None });
        let is_due = match period.logged_at {
            Some(at) => now - at >= REPEAT_INTERVAL,
            None => is_evident || now - period.began >= BEHIND_FOR,
        };
        is_due.then(|| {
            period.logged_at = Some(now);
            Line::Behind { missing: sample.missing.max(sample.missing_on_connect) }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines for one sample per second, each with its second.
    fn lines(seconds: u64, sample: impl Fn(u64) -> Sample) -> Vec<(u64, Line)> {
        let mut log = CatchUpLog::default();
        let line = |second| Some((second, log.line(Duration::from_secs(second), sample(second))?));
        (0..seconds).filter_map(line).collect()
    }

    #[test]
    fn records_in_flight_are_no_backlog() {
        assert_eq!(
            lines(100, |second| Sample { missing: 5_000, copied: second * 50_000, ..Sample::default() }),
            []
        );
    }

    #[test]
    fn quick_catch_up_after_connecting_is_logged() {
        let sample = |second| Sample {
            missing_on_connect: if second == 1 { 300 } else { 0 },
            copied: if second == 0 { 0 } else { 300 },
            ..Sample::default()
        };
        let caught_up = Line::CaughtUp { copied: 300, duration: Duration::from_secs(1) };
        assert_eq!(lines(10, sample), [(1, Line::Behind { missing: 300 }), (2, caught_up)]);
    }

    #[test]
    fn slow_catch_up_is_logged_once_per_minute() {
        let sample = |second: u64| {
            let copied = second.min(100) * 10;
            Sample { missing: 1_000 - copied, copied, ..Sample::default() }
        };
        let caught_up = Line::CaughtUp { copied: 1_000, duration: Duration::from_secs(99) };
        let expected =
            [(6, Line::Behind { missing: 940 }), (66, Line::Behind { missing: 340 }), (100, caught_up)];
        assert_eq!(lines(120, sample), expected);
    }
}
