//! Distinguishes a Kafka producer's retry from a reuse of its sequence numbers, when it writes with local acks.
//!
//! Such a batch is acknowledged before the ordering group finds that it is a duplicate, so new records with used numbers would
//! be lost. The primary therefore remembers the digests of each producer's latest batches. That needs no other datacenter.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::ops::Range;

use lru::LruCache;
use trunkline_ordering::store::Run;
use trunkline_types::{ProducerId, TopicId};
use trunkline_wire::internal::BatchDigest;

/// Kafka recognizes the retries of this many latest batches of a producer.
const BATCHES_MAX: usize = 5;
/// Each producer takes about 350 bytes.
const PRODUCERS_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// The relation of a batch to the recent ones of its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// It has the sequence numbers, keys and values of one.
    Retry,
    /// It has other records under the numbers of one.
    Reuse,
    /// It shares no number with them, or it is a retry with another number of records.
    Unknown,
}

#[derive(Debug)]
struct RecentBatch {
    numbers: Range<u64>,
    digest: BatchDigest,
}

/// The latest batches that this store has appended for each Kafka producer with local acks.
#[derive(Debug)]
pub(super) struct RecentDigests {
    by_producer: LruCache<(TopicId, ProducerId), VecDeque<RecentBatch>>,
}

impl RecentDigests {
    pub(super) fn new() -> Self {
        Self { by_producer: LruCache::sparse(PRODUCERS_MAX) }
    }

    /// Compares a batch whose only run is `run` with the recent ones.
    pub(super) fn compare(&self, run: &Run, digest: BatchDigest) -> Comparison {
        let Some((key, numbers)) = identify(run) else { return Comparison::Unknown };
        let recent = self.by_producer.peek(&key).into_iter().flatten();
        let overlapping: Vec<_> =
            recent.filter(|old| old.numbers.start < numbers.end && numbers.start < old.numbers.end).collect();
        if let Some(same) = overlapping.iter().find(|old| old.numbers == numbers) {
            return if same.digest == digest { Comparison::Retry } else { Comparison::Reuse };
        }
        // sarama can add records to a retry.
        let is_resized = overlapping
            .iter()
            .any(|old| old.numbers.start == numbers.start && old.digest.first_record == digest.first_record);
        if overlapping.is_empty() || is_resized { Comparison::Unknown } else { Comparison::Reuse }
    }

    /// Remembers an appended batch. Its numbers must have had no IDs, or it could itself be a reuse.
    pub(super) fn record(&mut self, run: &Run, digest: BatchDigest) {
        let Some((key, numbers)) = identify(run) else { return };
        let recent = self.by_producer.get_or_insert_mut(key, VecDeque::new);
        recent.retain(|old| old.numbers != numbers);
        if recent.len() == BATCHES_MAX {
            recent.pop_front();
        }
        recent.push_back(RecentBatch { numbers, digest });
    }
}

/// Returns the partition and the producer of `run`, and its sequence numbers.
fn identify(run: &Run) -> Option<((TopicId, ProducerId), Range<u64>)> {
    let first = run.producer_seq?;
    Some(((run.topic, first.producer), first.sequence..first.sequence + run.count))
}

#[cfg(test)]
mod tests {
    use trunkline_types::ProducerSeq;

    use super::*;

    fn run(numbers: Range<u64>) -> Run {
        let first = ProducerSeq { producer: ProducerId::of_kafka(7, 0), sequence: numbers.start };
        Run { count: numbers.end - numbers.start, ..Run::single(TopicId(1 << 16), Some(first)) }
    }

    #[test]
    fn only_other_records_under_a_used_number_are_a_reuse() {
        let mut recent = RecentDigests::new();
        recent.record(&run(5..8), BatchDigest { first_record: 1, all_records: 2 });
        for (numbers, first_record, all_records, expected) in [
            (5..8, 1, 2, Comparison::Retry),
            (5..8, 1, 9, Comparison::Reuse),
            (5..6, 9, 9, Comparison::Reuse),
            (7..9, 1, 2, Comparison::Reuse),
            (5..9, 1, 9, Comparison::Unknown),
            (8..9, 9, 9, Comparison::Unknown),
        ] {
            let digest = BatchDigest { first_record, all_records };
            assert_eq!(recent.compare(&run(numbers.clone()), digest), expected, "{numbers:?}");
        }
    }
}
