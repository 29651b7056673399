//! A topic's retention settings, and the index that finds the messages above a given age.
//!
//! [`AgeIndex`] samples which IDs had been assigned at certain retention times. A message is at least as old
//! as the first sample that includes it, so its age is never overestimated.

use std::collections::VecDeque;

use minicbor::{Decode, Encode};
use trunkline_types::MessageId;

/// For messages within the retention age, samples are at most that age divided by this number apart.
const RETENTION_DIVISOR: u64 = 64;
/// Samples are also at most their own age divided by this number apart, so that a lowered retention takes
/// effect at once.
const SAMPLE_AGE_DIVISOR: u64 = 16;
/// The spacing of the newest samples, unless [`RETENTION_DIVISOR`] requires less.
const SPACING_MS: u64 = 1_000;
/// The number of samples at which an [`AgeIndex`] first drops those that are closer together than their age requires.
/// It does so again whenever their number is a multiple of [`THINNED_EVERY`].
const THINNED_FROM: usize = 256;
const THINNED_EVERY: usize = 32;
/// Enough for ten years of a topic that is never idle. The oldest samples are dropped beyond it.
const SAMPLES_MAX: usize = 1_024;

/// A topic's retention settings. The oldest messages are removed once they are older than `age_ms`, or once the
/// topic is larger than `bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Retention {
    /// The maximum age of a message in milliseconds, measured in [retention time](crate#time).
    #[n(0)]
    pub age_ms: u64,
    /// The total size in bytes of the newest messages that are kept. 0 means no limit.
    #[n(1)]
    pub bytes: u64,
    /// Unacknowledged messages are kept up to this age in milliseconds, even if they exceed the other two
    /// limits. 0 disables this.
    #[n(2)]
    pub until_acknowledged_ms: u64,
    /// Whether `bytes` also removes the messages that `until_acknowledged_ms` protects.
    #[n(3)]
    pub is_size_strict: bool,
    /// The settings for compaction, or `None` if the topic is not compacted.
    #[n(4)]
    pub compaction: Option<CompactionPolicy>,
}

impl Retention {
    /// Returns the age in milliseconds at which a message is removed even if a subscription has not acknowledged
    /// it.
    pub fn max_age_ms(&self) -> u64 {
        self.age_ms.max(self.until_acknowledged_ms)
    }
}

impl Default for Retention {
    /// Returns settings that keep messages forever.
    fn default() -> Self {
        Self { age_ms: u64::MAX, bytes: 0, until_acknowledged_ms: 0, is_size_strict: false, compaction: None }
    }
}

/// A sparse index from retention time to the message IDs that a topic had assigned by then.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct AgeIndex {
    /// (retention time, ID) pairs, ascending in both. All lower IDs were assigned at or before that time.
    #[n(0)]
    samples: VecDeque<(u64, MessageId)>,
}

impl AgeIndex {
    /// Adds a sample if one is due. The IDs below `id` were assigned at or before `at_ms`, and `id` is
    /// assigned at `now_ms`. `kept_ms` is the topic's retention age.
    pub(super) fn record(&mut self, at_ms: u64, id: MessageId, now_ms: u64, kept_ms: u64) {
        let spacing_ms = (kept_ms / RETENTION_DIVISOR).min(SPACING_MS);
        // Always sample before an idle period. Otherwise the messages before it would appear as young as
        // those after it.
        let idle_follows = now_ms >= at_ms.saturating_add(spacing_ms);
        let is_due = |(last, _): &(u64, MessageId)| {
            at_ms > *last && (idle_follows || at_ms >= last.saturating_add(spacing_ms))
        };
        if id <= MessageId::FIRST || !self.samples.back().is_none_or(is_due) {
            return;
        }
        self.samples.push_back((at_ms, id));
        if self.samples.len() >= THINNED_FROM && self.samples.len().is_multiple_of(THINNED_EVERY) {
            self.thin_out(at_ms, kept_ms);
        }
    }

    /// Drops samples so that their spacing grows with their age.
    fn thin_out(&mut self, now_ms: u64, kept_ms: u64) {
        let before = std::mem::take(&mut self.samples);
        let mut kept: VecDeque<(u64, MessageId)> = VecDeque::with_capacity(before.len() + THINNED_EVERY);
        for (at, sample) in before.iter().enumerate().rev() {
            // A sample is dropped if its neighbors are close enough without it.
            let earlier = at.checked_sub(1).map(|at| before[at].0);
            let is_needed = match (earlier, kept.front()) {
                (Some(earlier), Some((later, _))) => {
                    let age_ms = now_ms - later;
                    let limit_ms = if age_ms < kept_ms { kept_ms / RETENTION_DIVISOR } else { u64::MAX };
                    later - earlier > limit_ms.min(age_ms / SAMPLE_AGE_DIVISOR)
                }
                _ => true,
            };
            if is_needed && kept.len() < SAMPLES_MAX - 1 {
                kept.push_front(*sample);
            }
        }
        self.samples = kept;
    }

    /// Returns an ID below which all IDs were assigned at or before `at_ms`, or 1 if no sample is that old.
    pub(super) fn assigned_by(&self, at_ms: u64) -> MessageId {
        let count = self.samples.partition_point(|(sample, _)| *sample <= at_ms);
        count.checked_sub(1).map_or(MessageId::FIRST, |last| self.samples[last].1)
    }

    /// Drops the samples that cover only IDs below `id`, which have been trimmed.
    pub(super) fn forget_below(&mut self, id: MessageId) {
        while self.samples.front().is_some_and(|(_, sample_id)| *sample_id <= id) {
            self.samples.pop_front();
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.samples.len()
    }
}

/// A topic's settings for compaction, in milliseconds of [retention time](crate#time).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CompactionPolicy {
    /// The minimum time for which a tombstone stays, counted from the first compaction that covers it. `u64::MAX` means forever.
    #[n(0)]
    pub tombstone_ms: u64,
    /// A compaction covers only messages of at least this age.
    #[n(1)]
    pub lag_min_ms: u64,
    /// Messages of this age should be compacted. `u64::MAX` means no limit.
    #[n(2)]
    pub lag_max_ms: u64,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn lookup_uses_preceding_sample() {
        let mut ages = AgeIndex::default();
        for (at, id) in [(0, 1), (1_000, 5), (1_001, 6), (1_100, 9), (2_000, 20)] {
            ages.record(at, MessageId(id), at + 1, 64 * 100);
        }
        for (by, below) in [(0, 1), (999, 1), (1_000, 5), (1_099, 5), (1_100, 9), (9_999, 20)] {
            assert_eq!(ages.assigned_by(by), MessageId(below), "by {by}");
        }
        ages.forget_below(MessageId(9));
        assert_eq!(
            (ages.assigned_by(1_999), ages.assigned_by(2_000), ages.len()),
            (MessageId(1), MessageId(20), 1)
        );
    }

    #[test]
    fn samples_cover_extended_retention() {
        let mut ages = AgeIndex::default();
        let (age, day) = (60_000, 24 * 3_600_000);
        // One ID per second for three weeks.
        for second in 1..=21 * 24 * 3_600 {
            ages.record(second * 1_000, MessageId(second), (second + 1) * 1_000, age);
        }
        let now = 21 * day;
        for old in [age, 10 * age, 100 * age, 900 * age] {
            let (estimate, exact) = (ages.assigned_by(now - old).0, (now - old) / 1_000);
            let too_long = (exact - estimate) * 1_000;
            assert!(
                estimate <= exact && too_long <= old / 16 + age / 32,
                "at age {old} ms, kept {too_long} ms too long"
            );
        }
        assert!(ages.len() <= 400, "{}", ages.len());
    }

    #[test]
    fn lowered_retention_applies_to_old_messages() {
        let (mut ages, day) = (AgeIndex::default(), 24 * 3_600);
        // One ID per second for three days, under a retention of 100 days.
        for second in 1..=3 * day {
            ages.record(second * 1_000, MessageId(second + 1), (second + 1) * 1_000, 100 * day * 1_000);
        }
        for age in [1, 20, 600, 3_600, day, 2 * day] {
            let (expired, due) = (ages.assigned_by((3 * day - age) * 1_000).0 - 1, 3 * day - age);
            assert!((due - age / 15..=due).contains(&expired), "{age} s: {expired} of {due}");
        }
        assert!(ages.len() <= 300, "{}", ages.len());
    }

    proptest! {
        /// Every ID that is reported as assigned by some time really was.
        #[test]
        fn age_is_never_overestimated(
            steps in prop::collection::vec((0u64..500, 1u64..4, 1u64..100_000), 1..400),
            by in 0u64..100_000,
        ) {
            let mut ages = AgeIndex::default();
            let (mut now, mut next, mut given) = (0, 1, Vec::new());
            for (elapsed, count, kept) in steps {
                ages.record(now, MessageId(next), now + elapsed, kept);
                now += elapsed;
                given.extend((next..next + count).map(|id| (id, now)));
                next += count;
                prop_assert!(ages.len() <= SAMPLES_MAX);
            }
            let below = ages.assigned_by(by);
            for (id, at) in given {
                prop_assert!(id >= below.0 || at <= by, "{id} was given at {at}, not by {by}");
            }
        }

        /// The bound holds for any mix of bursts and idle periods, with samples 100 ms apart.
        #[test]
        fn age_underestimate_is_bounded(
            gaps in prop::collection::vec(prop_oneof![1u64..30, 30u64..2_000], 1..200),
        ) {
            let mut ages = AgeIndex::default();
            let (mut now, mut given) = (0, Vec::new());
            for (id, gap) in (1..).zip(gaps) {
                ages.record(now, MessageId(id + 1), now + gap, 64 * 100);
                given.push((id, now));
                now += gap;
            }
            for (id, at) in given.into_iter().filter(|(_, at)| at + 200 <= now) {
                prop_assert!(id < ages.assigned_by(at + 200).0, "{id} was given at {at}");
            }
        }
    }
}
