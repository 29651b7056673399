//! Decides when each bucket is swept, and tracks whether the location is filled.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::Bucket;

/// The pause before an unfinished bucket is swept again. It doubles up to [`RETRY_DELAY_MAX`].
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);

/// The result of sweeping a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Finished,
    /// Objects were copied, and more are missing.
    Advanced,
    /// The remaining work has failed, or waits for another store.
    Stalled,
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    since: Instant,
    due_at: Instant,
    retry_delay: Duration,
}

/// The buckets of one worker, under one cutover.
#[derive(Debug)]
pub(super) struct Schedule {
    buckets: BTreeSet<Bucket>,
    interval: Duration,
    next_pass_at: Instant,
    pending: BTreeMap<Bucket, Pending>,
    /// The buckets of which the current pass has verified no sample yet.
    unsampled: BTreeSet<Bucket>,
    /// The buckets that are not known to have all their objects in the location.
    unfilled: BTreeSet<Bucket>,
}

impl Schedule {
    /// Creates a schedule whose first pass is due at `now`.
    pub(super) fn new(buckets: BTreeSet<Bucket>, interval: Duration, now: Instant) -> Self {
        let (pending, unsampled, unfilled) = (BTreeMap::new(), BTreeSet::new(), buckets.clone());
        Self { buckets, interval, next_pass_at: now, pending, unsampled, unfilled }
    }

    /// Starts a pass if one is due, and returns the buckets to sweep now.
    pub(super) fn due(&mut self, now: Instant) -> Vec<Bucket> {
        if now >= self.next_pass_at {
            self.next_pass_at = now + self.interval;
            self.unsampled.clone_from(&self.buckets);
            self.buckets.clone().into_iter().for_each(|bucket| self.request(bucket, now));
        }
        self.pending.iter().filter(|(_, pending)| pending.due_at <= now).map(|(bucket, _)| *bucket).collect()
    }

    /// Returns when [`Self::due`] must be called next.
    pub(super) fn next_due(&self) -> Instant {
        self.pending.values().map(|pending| pending.due_at).fold(self.next_pass_at, Instant::min)
    }

    /// Makes `bucket` due no later than `at`, unless it is not part of this schedule.
    pub(super) fn request(&mut self, bucket: Bucket, at: Instant) {
        if self.has(bucket) {
            let pending = self.pending.entry(bucket).or_insert(Pending {
                since: at,
                due_at: at,
                retry_delay: RETRY_DELAY,
            });
            (pending.due_at, pending.retry_delay) = (pending.due_at.min(at), RETRY_DELAY);
        }
    }

    /// Starts over, because the location may have been emptied.
    pub(super) fn restart(&mut self, now: Instant) {
        self.unfilled.clone_from(&self.buckets);
        self.next_pass_at = now;
    }

    /// Records the result of a sweep. Returns whether it has ended a pass.
    pub(super) fn record(&mut self, bucket: Bucket, outcome: Outcome, now: Instant) -> bool {
        let Some(pending) = self.pending.get_mut(&bucket) else { return false };
        match outcome {
            Outcome::Finished => {
                self.pending.remove(&bucket);
                return self.unsampled.remove(&bucket) && self.unsampled.is_empty();
            }
            Outcome::Advanced => (pending.due_at, pending.retry_delay) = (now + RETRY_DELAY, RETRY_DELAY),
            Outcome::Stalled => {
                pending.due_at = now + pending.retry_delay;
                pending.retry_delay = (pending.retry_delay * 2).min(RETRY_DELAY_MAX);
            }
        }
        false
    }

    pub(super) fn has(&self, bucket: Bucket) -> bool {
        self.buckets.contains(&bucket)
    }

    pub(super) fn needs_sample(&self, bucket: Bucket) -> bool {
        self.unsampled.contains(&bucket)
    }

    pub(super) fn set_filled(&mut self, bucket: Bucket, is_filled: bool) {
        if is_filled {
            self.unfilled.remove(&bucket);
        } else {
            self.unfilled.insert(bucket);
        }
    }

    pub(super) fn is_filled(&self, bucket: Bucket) -> bool {
        !self.unfilled.contains(&bucket)
    }

    pub(super) fn are_all_filled(&self) -> bool {
        self.unfilled.is_empty()
    }

    /// Returns for how long a sweep has been overdue or unfinished.
    pub(super) fn pending_age(&self, now: Instant) -> Duration {
        now.duration_since(
            self.pending.values().map(|pending| pending.since).fold(self.next_pass_at, Instant::min),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Bucket = Bucket(1);
    const B: Bucket = Bucket(2);
    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn stalled_bucket_is_retried_alone_with_growing_pauses() {
        let start = Instant::now();
        let (mut schedule, mut now) = (Schedule::new([A, B].into(), DAY, start), start);
        assert_eq!(schedule.due(now), [A, B]);
        assert!(!schedule.record(A, Outcome::Finished, now));
        for pause in [1, 2, 4] {
            schedule.record(B, Outcome::Stalled, now);
            assert_eq!(schedule.due(now), []);
            now += Duration::from_secs(pause);
            assert_eq!((schedule.next_due(), schedule.due(now)), (now, vec![B]));
        }
        assert_eq!(schedule.pending_age(now).as_secs(), 7);
        assert!(schedule.record(B, Outcome::Finished, now));
        assert_eq!((schedule.next_due(), schedule.pending_age(now)), (start + DAY, Duration::ZERO));
    }

    #[test]
    fn later_passes_keep_what_is_filled_but_a_restart_does_not() {
        let start = Instant::now();
        let mut schedule = Schedule::new([A].into(), DAY, start);
        assert!(!schedule.are_all_filled());
        schedule.set_filled(A, true);
        assert_eq!(schedule.due(start + DAY), [A]);
        schedule.record(A, Outcome::Finished, start + DAY);
        assert!(schedule.are_all_filled());
        schedule.restart(start + DAY);
        assert_eq!((schedule.are_all_filled(), schedule.due(start + DAY)), (false, vec![A]));
    }
}
