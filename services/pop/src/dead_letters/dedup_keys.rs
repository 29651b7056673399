//! Allocates producer IDs and sequence numbers for this server's dead letters. A key is never reused, because
//! the second dead letter would be dropped as a duplicate.

use std::collections::BTreeMap;

use trunkline_types::limits::PRODUCER_RANGES_MAX;
use trunkline_types::{ProducerId, ProducerSeq, TopicName};

/// The number of keys per producer ID. An allocated key may never be pushed, which leaves a gap. Even if
/// every other key is skipped, the producer stays within its limit of sequence ranges.
const KEYS_PER_PRODUCER: u64 = 2 * PRODUCER_RANGES_MAX as u64;
/// Maximum number of tracked dead letter topics. An evicted topic gets a new producer ID with its next dead
/// letter.
const TOPICS_MAX: usize = 10_000;

/// The last deduplication key that was allocated for each dead letter topic.
#[derive(Debug, Default)]
pub(super) struct DedupKeyAllocator {
    last: BTreeMap<TopicName, ProducerSeq>,
}

impl DedupKeyAllocator {
    /// Returns the next key for a dead letter to topic `to`. `generate_id` must return an unused producer ID.
    pub(super) fn next(&mut self, to: &TopicName, generate_id: impl FnOnce() -> ProducerId) -> ProducerSeq {
        let key = match self.last.remove(to) {
            Some(last) if last.sequence < KEYS_PER_PRODUCER => last.plus(1),
            _ => ProducerSeq { producer: generate_id(), sequence: 1 },
        };
        if self.last.len() >= TOPICS_MAX {
            self.last.pop_first();
        }
        self.last.insert(to.clone(), key);
        key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Allocates one key per topic in `topics`. Returns (producer number from 1, sequence number) pairs.
    fn allocate(topics: impl IntoIterator<Item = usize>) -> Vec<(u128, u64)> {
        let (mut allocator, mut generated) = (DedupKeyAllocator::default(), 0_u128);
        let next = |topic| {
            let key = allocator.next(&TopicName::new(format!("dead-{topic}")).unwrap(), || {
                generated += 1;
                ProducerId(generated.to_be_bytes())
            });
            (u128::from_be_bytes(key.producer.0), key.sequence)
        };
        topics.into_iter().map(next).collect()
    }

    #[test]
    fn sequences_are_consecutive_per_topic() {
        assert_eq!(allocate([7, 8, 7, 7, 8]), [(1, 1), (2, 1), (1, 2), (1, 3), (2, 2)]);
    }

    #[test]
    fn producer_rotates_before_range_limit() {
        assert_eq!(allocate(vec![7; 2_050])[2_047..], [(1, 2_048), (2, 1), (2, 2)]);
    }

    #[test]
    fn evicted_topic_gets_new_producer() {
        assert_eq!(allocate((0..=TOPICS_MAX).chain([0])).last(), Some(&(10_002, 1)));
    }
}
