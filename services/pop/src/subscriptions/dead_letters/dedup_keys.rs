//! The producer IDs and sequence numbers that deduplicate dead letters and their redrives. A key is never used for two
//! messages, because the second would be dropped as a duplicate.

use std::collections::BTreeMap;

use trunkline_api::v1;
use trunkline_types::limits::PRODUCER_RANGES_MAX;
use trunkline_types::{ClusterId, MessageId, ProducerId, ProducerSeq, TopicId, TopicName, hash64};
use trunkline_wire::convert::StoredMessage;

/// The number of keys per producer ID. An allocated key may never be pushed, which leaves a gap. Even if
/// every other key is skipped, the producer stays within its limit of sequence ranges.
const KEYS_PER_PRODUCER: u64 = 2 * PRODUCER_RANGES_MAX as u64;
/// Maximum number of tracked dead letter topics. An evicted topic gets a new producer ID with its next dead
/// letter.
const TOPICS_MAX: usize = 10_000;

/// Records in a dead letter that it is pushed to `topic`. Topic IDs repeat in other clusters, into which a restore can
/// bring both the dead letter and the keys of its redrives.
pub(super) fn with_origin(
    mut dead_letter: StoredMessage,
    cluster: ClusterId,
    topic: TopicId,
) -> StoredMessage {
    dead_letter.properties.provenance.get_or_insert_default().origin = cluster.0 ^ topic.0;
    dead_letter
}

/// Returns the key of the redrive of a dead letter that was read from `topic`. Every server computes the same key, also
/// after a restore of that topic. Only a message that a client has pushed has no origin.
pub(super) fn redrive_key(topic: TopicId, dead_letter: &v1::DeadLetter) -> ProducerSeq {
    let received = dead_letter.message.as_ref();
    let origin =
        received.and_then(|received| received.provenance.as_ref()).map(|provenance| provenance.origin);
    let id = MessageId(received.map_or(0, |received| received.message_id));
    key_in_origin(origin.filter(|origin| *origin != 0).unwrap_or(topic.0), id)
}

fn key_in_origin(origin: u64, id: MessageId) -> ProducerSeq {
    // Message IDs are below 2^49, so the block number leaves the first three bytes free for a fixed prefix.
    let prefix = u128::from(u32::from_be_bytes(*b"\0rdv")) << 104;
    let producer = prefix | u128::from(id.0 / KEYS_PER_PRODUCER) << 64 | u128::from(origin);
    ProducerSeq { producer: ProducerId(producer.to_be_bytes()), sequence: id.0 % KEYS_PER_PRODUCER + 1 }
}

/// Returns the key of the copy that replaces the copy `skipped`, which its subscription has skipped.
pub(super) fn repeated_redrive_key(skipped: MessageId) -> ProducerSeq {
    let prefix = u128::from(u32::from_be_bytes(*b"\0rdr")) << 104;
    let producer = prefix | u128::from(skipped.0 / KEYS_PER_PRODUCER);
    ProducerSeq { producer: ProducerId(producer.to_be_bytes()), sequence: skipped.0 % KEYS_PER_PRODUCER + 1 }
}

/// Returns the key of the copy that replaces a copy with an unknown ID. `first` is the key of the first redrive.
///
/// The subscription reads no ID below `passed_end`. That bound changes if it misses the new copy too, and so does the key.
pub(super) fn forced_redrive_key(first: ProducerSeq, passed_end: MessageId) -> ProducerSeq {
    let prefix = u128::from(u32::from_be_bytes(*b"rdr\x01")) << 96;
    let hash = hash64(&[&first.producer.0[..], &passed_end.0.to_be_bytes()[..]].concat());
    ProducerSeq { producer: ProducerId((prefix | u128::from(hash)).to_be_bytes()), ..first }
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
        let key = |topic, id| key_in_origin(topic, MessageId(id));
        // A change of these values would let every dead letter be redriven again after an upgrade.
        let producer = ProducerId(*b"rdv\0\0\0\0\x01\0\0\0\0\0\0\0\x07");
        assert_eq!(key(7, 2_048), ProducerSeq { producer, sequence: 1 });
        assert!(producer.is_redrive() && repeated_redrive_key(MessageId(1)).producer.is_redrive());
        assert_eq!(key(7, 4_095), ProducerSeq { producer, sequence: 2_048 });
        for other in [key(7, 2_047), key(7, 4_096), key(8, 2_048), key(7, (1 << 48) + 2_048)] {
            assert_ne!(other.producer, producer);
        }
    }

    #[test]
    fn redrive_key_survives_a_restore_and_differs_between_clusters() {
        let pushed_to = |cluster, topic| {
            let provenance = with_origin(StoredMessage::default(), ClusterId(cluster), TopicId(topic))
                .properties
                .provenance;
            let message = Some(v1::ReceivedMessage { message_id: 3, provenance, ..Default::default() });
            v1::DeadLetter { message, ..Default::default() }
        };
        let key = redrive_key(TopicId(7), &pushed_to(100, 7));
        assert_eq!(redrive_key(TopicId(8), &pushed_to(100, 7)), key, "restored as topic 8");
        assert_ne!(redrive_key(TopicId(8), &pushed_to(100, 8)), key, "the ID was issued again");
        assert_ne!(redrive_key(TopicId(7), &pushed_to(200, 7)), key, "another cluster");
    }

    #[test]
    fn evicted_topic_gets_new_producer() {
        assert_eq!(allocate((0..=TOPICS_MAX).chain([0])).last(), Some(&(10_002, 1)));
    }
}
