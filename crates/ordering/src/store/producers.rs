//! A store's view of producers: the producer sequence numbers that are *sequenced* (order events show that
//! they have a message ID), and those that this coordinator has appended since.
//!
//! The ordering group decides which records are duplicates. The store uses this view to enforce the producer
//! limits and to flag known duplicates early.

use std::collections::{BTreeMap, BTreeSet};

use thiserror::Error;
use trunkline_types::limits::{PRODUCER_RANGES_MAX, PRODUCERS_PER_STORE_MAX, PRODUCERS_PER_TOPIC_MAX};
use trunkline_types::{Bucket, IntervalSet, ProducerId, ProducerSeq, TopicId};

/// The producer sequence numbers of one producer in one topic.
#[derive(Clone, Debug, Default)]
struct ProducerSequences {
    /// The producer sequence numbers that have a message ID, according to staged events.
    sequenced: IntervalSet,
    /// The producer sequence numbers that this process has appended and that have no message ID yet.
    appended: IntervalSet,
}

/// A store's view of the producer sequence numbers that each producer has used in each topic. The store uses it to
/// enforce the limits on producers and to recognize duplicates early. The Raft group that assigns message IDs makes the
/// final decision on duplicates.
///
/// Delayed messages count for the topic to which they will be released, so a [delay log](crate#delays) has no producers
/// of its own.
#[derive(Clone, Debug, Default)]
pub struct ProducerTracker {
    topics: BTreeMap<TopicId, BTreeMap<ProducerId, ProducerSequences>>,
    count: usize,
}

/// The limit on deduplication state that a push would exceed. The store rejects such a push. It cannot make room by
/// forgetting other pushes, because their duplicates would then go undetected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ProducerLimitError {
    /// The producer sequence numbers used so far already form the maximum number of disjoint ranges.
    #[error(
        "the producer's sequence numbers in this topic have reached the limit of {PRODUCER_RANGES_MAX} ranges: fill a \
         gap between them, or use a new producer ID"
    )]
    Ranges,
    /// The topic has reached this limit of producers.
    #[error("the topic has reached its limit of {0} producers")]
    Topic(usize),
    /// The store has reached this limit of producers.
    #[error("the store has reached its limit of {0} producers")]
    Store(usize),
}

impl ProducerTracker {
    fn get(&self, topic: TopicId, producer: &ProducerId) -> Option<&ProducerSequences> {
        self.topics.get(&topic.base())?.get(producer)
    }

    fn get_or_insert(&mut self, topic: TopicId, producer: ProducerId) -> &mut ProducerSequences {
        let producers = self.topics.entry(topic.base()).or_default();
        let before = producers.len();
        producers.entry(producer).or_default();
        self.count += producers.len() - before;
        producers.get_mut(&producer).expect("the entry was just inserted")
    }

    /// Returns the number of producers whose sequence numbers the store tracks. A producer counts once for each topic.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Checks that a push stays within the limits on deduplication state. `key` holds its producer ID and producer
    /// sequence number. The limits are on producers per topic, producers per store, and gaps between the numbers that
    /// one producer has used.
    ///
    /// # Errors
    /// Returns the [`ProducerLimitError`] for the limit that the record would exceed.
    pub fn check(&self, topic: TopicId, key: &ProducerSeq) -> Result<(), ProducerLimitError> {
        let Some(state) = self.get(topic, &key.producer) else {
            let topic_count = self.topics.get(&topic.base()).map_or(0, BTreeMap::len);
            // Generated producer IDs get half of each limit, so that they cannot crowd out explicitly
            // configured producers.
            let divisor = if key.producer.is_generated() { 2 } else { 1 };
            let (in_topic, in_store) = (PRODUCERS_PER_TOPIC_MAX / divisor, PRODUCERS_PER_STORE_MAX / divisor);
            return match () {
                () if topic_count >= in_topic => Err(ProducerLimitError::Topic(in_topic)),
                () if self.count >= in_store => Err(ProducerLimitError::Store(in_store)),
                () => Ok(()),
            };
        };
        let ranges = state.sequenced.range_count() + state.appended.range_count();
        let touches_a_range = [&state.sequenced, &state.appended].iter().any(|set| {
            set.contains(key.sequence) || set.contains(key.sequence - 1) || set.contains(key.sequence + 1)
        });
        if ranges < PRODUCER_RANGES_MAX || touches_a_range { Ok(()) } else { Err(ProducerLimitError::Ranges) }
    }

    /// Notes that this store has accepted a push with the producer ID and producer sequence number in `key`. Returns
    /// `true` if the push is known to be a duplicate, because a message with that key already has an ID.
    pub fn record_appended(&mut self, topic: TopicId, key: &ProducerSeq) -> bool {
        let state = self.get_or_insert(topic, key.producer);
        let is_sequenced = state.sequenced.contains(key.sequence);
        if !is_sequenced {
            state.appended.insert(key.sequence..key.sequence + 1);
        }
        is_sequenced
    }

    /// Returns `true` if this store has accepted pushes from `producer` that have neither got a message ID nor been
    /// discarded as duplicates yet.
    pub fn has_unsequenced(&self, topic: TopicId, producer: &ProducerId) -> bool {
        self.get(topic, producer).is_some_and(|state| !state.appended.is_empty())
    }

    /// Notes that the group has ordered `count` producer sequence numbers, starting at `first`, as new messages
    /// or as duplicates. Returns `true` if any of them was not known to be sequenced.
    pub(super) fn record_sequenced(&mut self, topic: TopicId, first: ProducerSeq, count: u64) -> bool {
        let state = self.get_or_insert(topic, first.producer);
        let range = first.sequence..first.sequence + count;
        state.appended.remove(range.clone());
        state.sequenced.insert(range) > 0
    }

    /// Returns the producer sequence numbers of `producer` that have message IDs in `topic`, or `None` if the
    /// producer is not tracked.
    pub fn sequences(&self, topic: TopicId, producer: &ProducerId) -> Option<&IntervalSet> {
        self.get(topic, producer).map(|state| &state.sequenced)
    }

    /// Returns the tracked producers of `topic`, each with its producer sequence numbers that have message IDs.
    pub fn of_topic(&self, topic: TopicId) -> impl Iterator<Item = (ProducerId, &IntervalSet)> + '_ {
        self.topics.get(&topic).into_iter().flatten().map(|(producer, state)| (*producer, &state.sequenced))
    }

    /// Drops the producer sequence numbers that have message IDs, because the group has forgotten the producer.
    /// Numbers that are still waiting for an ID are kept.
    pub(super) fn forget(&mut self, topic: TopicId, producer: &ProducerId) {
        let Some(producers) = self.topics.get_mut(&topic) else { return };
        let Some(state) = producers.get_mut(producer) else { return };
        state.sequenced = IntervalSet::new();
        if state.appended.is_empty() {
            producers.remove(producer);
            self.count -= 1;
        }
        if producers.is_empty() {
            self.topics.remove(&topic);
        }
    }

    /// Calls [`ProducerTracker::forget`] for all producers of a topic, and returns their IDs.
    pub(super) fn forget_all(&mut self, topic: TopicId) -> Vec<ProducerId> {
        let producers = self.topics.get(&topic);
        let all: Vec<ProducerId> = producers.into_iter().flat_map(BTreeMap::keys).copied().collect();
        all.iter().for_each(|producer| self.forget(topic, producer));
        all
    }

    /// Removes all producers of a deleted topic.
    pub(super) fn delete(&mut self, topic: TopicId) {
        self.count -= self.topics.remove(&topic).map_or(0, |producers| producers.len());
    }

    /// Removes all producers of the topics in `buckets`.
    pub(super) fn drop_buckets(&mut self, buckets: &BTreeSet<Bucket>) {
        self.topics.retain(|topic, _| !buckets.contains(&topic.bucket()));
        self.count = self.topics.values().map(BTreeMap::len).sum();
    }

    /// Restores the set of producer sequence numbers of `producer` that already have message IDs in `topic`.
    /// `sequences` was read from disk or copied from another store, and replaces the tracked set.
    ///
    /// Any of these numbers that this store was tracking as appended and waiting for an ID stop counting as waiting.
    pub fn recover(&mut self, topic: TopicId, producer: ProducerId, sequences: IntervalSet) {
        let state = self.get_or_insert(topic, producer);
        sequences.iter().for_each(|range| state.appended.remove(range));
        state.sequenced = sequences;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: TopicId = TopicId(1 << 16);
    const OTHER: TopicId = TopicId(2 << 16);

    fn key(producer: u64, sequence: u64) -> ProducerSeq {
        ProducerSeq { producer: ProducerId(u128::from(producer).to_be_bytes()), sequence }
    }

    #[test]
    fn only_events_reveal_duplicates() {
        let mut producers = ProducerTracker::default();
        assert!(!producers.record_appended(TOPIC, &key(1, 2)));
        assert!(!producers.record_appended(TOPIC, &key(1, 2)), "either record may be sequenced first");
        producers.record_sequenced(TOPIC, key(1, 1), 2);
        for (topic, producer_seq, duplicate) in [
            (TOPIC, key(1, 1), true),
            (TOPIC, key(1, 3), false),
            (TOPIC, key(2, 1), false),
            (OTHER, key(1, 1), false),
        ] {
            assert_eq!(
                producers.record_appended(topic, &producer_seq),
                duplicate,
                "{topic} {producer_seq:?}"
            );
        }
    }

    #[test]
    fn range_limit_allows_filling_gaps() {
        let mut producers = ProducerTracker::default();
        let max = PRODUCER_RANGES_MAX as u64;
        for nth in 0..max {
            let odd = key(1, 2 * nth + 1);
            assert_eq!(producers.check(TOPIC, &odd), Ok(()));
            if nth % 2 == 0 {
                producers.record_appended(TOPIC, &odd);
            } else {
                producers.record_sequenced(TOPIC, odd, 1);
            }
        }
        for (sequence, expected) in [
            (1, Ok(())),
            (2, Ok(())),
            (2 * max, Ok(())),
            (2 * max + 1, Err(ProducerLimitError::Ranges)),
            (9 * max, Err(ProducerLimitError::Ranges)),
        ] {
            assert_eq!(producers.check(TOPIC, &key(1, sequence)), expected, "{sequence}");
        }
        assert_eq!(producers.check(TOPIC, &key(2, 9 * max)), Ok(()), "another producer");
        producers.record_sequenced(TOPIC, key(1, 1), 2 * max);
        assert_eq!(producers.check(TOPIC, &key(1, 9 * max)), Ok(()), "the gaps are filled");
        assert_eq!(producers.sequences(TOPIC, &key(1, 1).producer).map(IntervalSet::range_count), Some(1));
    }

    #[test]
    fn topic_limit_rejects_new_producers() {
        let mut producers = ProducerTracker::default();
        for nth in 0..PRODUCERS_PER_TOPIC_MAX as u64 {
            let first = key(nth, 1);
            assert_eq!(producers.check(TOPIC, &first), Ok(()));
            producers.record_sequenced(TOPIC, first, 1);
        }
        let next = key(u64::MAX, 1);
        assert_eq!(producers.check(TOPIC, &next), Err(ProducerLimitError::Topic(PRODUCERS_PER_TOPIC_MAX)));
        assert_eq!((producers.check(TOPIC, &key(7, 2)), producers.check(OTHER, &next)), (Ok(()), Ok(())));
        producers.forget(TOPIC, &key(7, 1).producer);
        assert_eq!((producers.check(TOPIC, &next), producers.count()), (Ok(()), PRODUCERS_PER_TOPIC_MAX - 1));
        producers.delete(TOPIC);
        assert_eq!(producers.count(), 0);
    }

    #[test]
    fn generated_producers_get_half_the_limit() {
        let mut producers = ProducerTracker::default();
        let generated = |nth: u64| {
            let mut producer = [0xff; 16];
            producer[8..].copy_from_slice(&nth.to_be_bytes());
            ProducerSeq { producer: ProducerId(producer), sequence: 1 }
        };
        let half = PRODUCERS_PER_TOPIC_MAX as u64 / 2;
        for nth in 0..half {
            assert_eq!(producers.check(TOPIC, &generated(nth)), Ok(()));
            producers.record_appended(TOPIC, &generated(nth));
        }
        assert_eq!(
            producers.check(TOPIC, &generated(half)),
            Err(ProducerLimitError::Topic(PRODUCERS_PER_TOPIC_MAX / 2))
        );
        assert_eq!(producers.check(TOPIC, &key(7, 1)), Ok(()));
    }

    #[test]
    fn forget_keeps_unsequenced_records() {
        let mut producers = ProducerTracker::default();
        producers.record_sequenced(TOPIC, key(1, 1), 1);
        producers.record_appended(TOPIC, &key(1, 5));
        producers.forget(TOPIC, &key(1, 1).producer);
        assert_eq!(producers.count(), 1);
        assert!(!producers.record_appended(TOPIC, &key(1, 1)));
        producers.record_sequenced(TOPIC, key(1, 5), 1);
        producers.record_sequenced(TOPIC, key(1, 1), 1);
        producers.forget(TOPIC, &key(1, 1).producer);
        assert_eq!(producers.count(), 0);
    }
}
