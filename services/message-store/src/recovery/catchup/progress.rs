//! Tracks whether this store is catching up with other stores and how far it has come, for its log, its status and
//! its readiness.
//!
//! A busy store always lacks the records that are in flight. It therefore counts as behind only if it has not copied,
//! within one sample interval, as many records as it lacked at the previous sample.

use std::time::Duration;

/// A store that is behind for this long is catching up.
const BEHIND_FOR: Duration = Duration::from_secs(5);
/// A store that lacks this many records when it connects to a peer is catching up, however quickly it copies them.
const BACKLOG_RECORDS_MIN: u64 = 100;
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// A store that lacks this many records when it connects to a peer is not ready until it has caught up, unless it
/// has copied as many in the last second. One batch can have more records than this.
const FAR_BEHIND_RECORDS: u64 = 10_000;
/// A store with a complete index is ready again if it has copied no record for this long. Its sources are
/// unreachable then, or the records are lost, and waiting would not help.
const STALLED_AFTER: Duration = Duration::from_secs(10);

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
    /// The number of records whose index entries this store has copied since it started.
    pub(crate) index_entries: u64,
}

/// The work that a store has done since it fell far behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) records: u64,
    pub(crate) index_entries: u64,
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
    /// The last sample before the period.
    before: Sample,
    /// Whether the store has missed an index or many records. A store that is merely slow is not far behind.
    is_far_behind: bool,
    /// When the store last copied a record or was copying an index.
    active_at: Duration,
    logged_at: Option<Duration>,
}

/// Derives the log lines and the progress of catch-ups from one sample per second.
#[derive(Debug, Default)]
pub(crate) struct CatchUpLog {
    previous: Sample,
    records_per_second: u64,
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

    /// Returns the progress of the current catch-up, or `None` if the store is not far behind or cannot catch up.
    pub(crate) fn progress(&self, now: Duration) -> Option<Progress> {
        let period = self.period.as_ref()?;
        (period.is_far_behind && now - period.active_at < STALLED_AFTER).then(|| Progress {
            records: self.previous.copied - period.before.copied,
            index_entries: self.previous.index_entries - period.before.index_entries,
        })
    }

    /// Returns the number of records that the store has copied between the last two samples.
    pub(crate) fn records_per_second(&self) -> u64 {
        self.records_per_second
    }

    fn line(&mut self, now: Duration, sample: Sample) -> Option<Line> {
        let previous = std::mem::replace(&mut self.previous, sample);
        self.records_per_second = sample.copied - previous.copied;
        // A copy of the index may have begun or ended between the samples, and shown that records are missing.
        let is_copying = sample.indexes_copying + previous.indexes_copying > 0
            || sample.index_entries > previous.index_entries;
        let is_evident = sample.missing_on_connect >= BACKLOG_RECORDS_MIN || is_copying;
        let is_slow = sample.missing > 0 && self.records_per_second < previous.missing;
        if !is_evident && !is_slow {
            let period = self.period.take().filter(|period| period.logged_at.is_some())?;
            return Some(Line::CaughtUp {
                copied: sample.copied - period.before.copied,
                duration: now - period.began,
            });
        }
        let first =
            Period { began: now, before: previous, is_far_behind: false, active_at: now, logged_at: None };
        let period = self.period.get_or_insert(first);
        let far_behind_records = FAR_BEHIND_RECORDS.max(self.records_per_second + 1);
        period.is_far_behind |= is_copying || sample.missing_on_connect >= far_behind_records;
        if is_copying || sample.copied > previous.copied {
            period.active_at = now;
        }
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

    /// Returns the seconds in which the store is not ready.
    fn unready(seconds: u64, sample: impl Fn(u64) -> Sample) -> Vec<u64> {
        let mut log = CatchUpLog::default();
        let is_unready = |&second: &u64| {
            let now = Duration::from_secs(second);
            log.line(now, sample(second));
            log.progress(now).is_some()
        };
        (0..seconds).filter(is_unready).collect()
    }

    #[test]
    fn only_a_large_backlog_that_shrinks_makes_a_store_unready() {
        let sample = |on_connect, copied_max: u64| {
            move |second: u64| {
                let copied = (second * 10_000).min(copied_max);
                let missing_on_connect = if second == 0 { on_connect } else { 0 };
                Sample { missing: 50_000 - copied, missing_on_connect, copied, ..Sample::default() }
            }
        };
        assert_eq!(unready(60, sample(50_000, 50_000)), [0, 1, 2, 3, 4]);
        assert_eq!(unready(60, sample(50_000, 20_000)).last(), Some(&11), "cut off after 2 s");
        assert!(unready(60, sample(0, 20_000)).is_empty(), "slow under load, without an absence");
        assert_eq!(unready(60, |_| Sample { indexes_copying: 1, ..Sample::default() }).len(), 60);
    }

    #[test]
    fn backlog_of_up_to_one_second_leaves_a_store_ready() {
        for (on_connect, is_ready) in [(200_000, true), (200_001, false)] {
            let sample = |second: u64| Sample {
                missing_on_connect: if second == 2 { on_connect } else { 0 },
                copied: second * 200_000,
                ..Sample::default()
            };
            assert_eq!(unready(5, sample).is_empty(), is_ready);
        }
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
