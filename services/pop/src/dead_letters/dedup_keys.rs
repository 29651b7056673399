//! The producer IDs and sequence numbers that deduplicate dead letters and their redrives. A key is never used for two
//! messages, because the second would be dropped as a duplicate.

use std::collections::BTreeMap;

use trunkline_types::limits::PRODUCER_RANGES_MAX;
use trunkline_types::{MessageId, ProducerId, ProducerSeq, TopicId, TopicName};

/// The number of keys per producer ID. An allocated key may never be pushed, which leaves a gap. Even if
/// every other key is skipped, the producer stays within its limit of sequence ranges.
const KEYS_PER_PRODUCER: u64 = 2 * PRODUCER_RANGES_MAX as u64;
/// Maximum number of tracked dead letter topics. An evicted topic gets a new producer ID with its next dead
/// letter.
const TOPICS_MAX: usize = 10_000;

/// Returns the key of the redrive of message `id` in the dead letter topic `topic`. Every server computes the same key.
pub(super) fn redrive_key(topic: TopicId, id: MessageId) -> ProducerSeq {
    // Message IDs are below 2^49, so the block number leaves the first three bytes free for a fixed prefix.
    let prefix = u128::from(u32::from_be_bytes(*b"\0rdv")) << 104;
    let producer = prefix | u128::from(id.0 / KEYS_PER_PRODUCER) << 64 | u128::from(topic.0);
    ProducerSeq { producer: ProducerId(producer.to_be_bytes()), sequence: id.0 % KEYS_PER_PRODUCER + 1 }
}

/// Returns the key of the copy that replaces the copy `skipped`, which its subscription has skipped.
pub(super) fn repeated_redrive_key(skipped: MessageId) -> ProducerSeq {
    let prefix = u128::from(u32::from_be_bytes(*b"\0rdr")) << 104;
    let producer = prefix | u128::from(skipped.0 / KEYS_PER_PRODUCER);
    ProducerSeq { producer: ProducerId(producer.to_be_bytes()), sequence: skipped.0 % KEYS_PER_PRODUCER + 1 }
}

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
    fn redrive_keys_are_distinct_and_stable() {
        let key = |topic, id| redrive_key(TopicId(topic), MessageId(id));
        // A change of these values would let every dead letter be redriven again after an upgrade.
        let producer = ProducerId(*b"rdv\0\0\0\0\x01\0\0\0\0\0\0\0\x07");
        assert_eq!(key(7, 2_048), ProducerSeq { producer, sequence: 1 });
        assert_eq!(key(7, 4_095), ProducerSeq { producer, sequence: 2_048 });
        for other in [key(7, 2_047), key(7, 4_096), key(8, 2_048), key(7, (1 << 48) + 2_048)] {
            assert_ne!(other.producer, producer);
        }
    }

    #[test]
    fn evicted_topic_gets_new_producer() {
        assert_eq!(allocate((0..=TOPICS_MAX).chain([0])).last(), Some(&(10_002, 1)));
    }
}
