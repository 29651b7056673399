//! A store's view of producers: the sequence numbers that order events have sequenced, and those that this
//! coordinator has appended since.
//!
//! The ordering group decides which records are duplicates. The store uses this view to enforce the producer
//! limits and to flag known duplicates early.

use std::collections::BTreeMap;

use thiserror::Error;
use trunkline_types::limits::{PRODUCER_RANGES_MAX, PRODUCERS_PER_STORE_MAX, PRODUCERS_PER_TOPIC_MAX};
use trunkline_types::{IntervalSet, Produced, ProducerId, TopicId};

/// The sequence numbers of one producer in one topic.
#[derive(Clone, Debug, Default)]
struct Known {
    /// The sequence numbers that have a message ID, according to staged events.
    decided: IntervalSet,
    /// The sequence numbers that this process has appended and that are not sequenced yet.
    appended: IntervalSet,
}

/// The sequence numbers of all producers that this store tracks.
#[derive(Clone, Debug, Default)]
pub struct Producers {
    topics: BTreeMap<TopicId, BTreeMap<ProducerId, Known>>,
    count: usize,
}

/// The producer limit that a push would exceed. The push is rejected, because evicting state to make space
/// would break deduplication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Unfit {
    /// The producer's sequence numbers already form the maximum number of disjoint ranges.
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

impl Producers {
    fn get(&self, topic: TopicId, producer: &ProducerId) -> Option<&Known> {
        self.topics.get(&topic)?.get(producer)
    }

    fn known(&mut self, topic: TopicId, producer: ProducerId) -> &mut Known {
        let of = self.topics.entry(topic).or_default();
        let before = of.len();
        of.entry(producer).or_default();
        self.count += of.len() - before;
        of.get_mut(&producer).expect("the entry was just inserted")
    }

    /// Returns the number of tracked (topic, producer) pairs.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Checks that a record with this deduplication key stays within the producer limits.
    ///
    /// # Errors
    /// Returns the [`ProducerLimitError`] for the limit that the record would exceed.
    pub fn check(&self, topic: TopicId, of: &Produced) -> Result<(), Unfit> {
        let Some(known) = self.get(topic, &of.producer) else {
            let here = self.topics.get(&topic).map_or(0, BTreeMap::len);
            // Generated producer IDs get half of each limit, so that they cannot crowd out explicitly
            // configured producers.
            let share = if of.producer.is_drawn() { 2 } else { 1 };
            let (in_topic, in_store) = (PRODUCERS_PER_TOPIC_MAX / share, PRODUCERS_PER_STORE_MAX / share);
            return match () {
                () if here >= in_topic => Err(Unfit::Topic(in_topic)),
                () if self.count >= in_store => Err(Unfit::Store(in_store)),
                () => Ok(()),
            };
        };
        let ranges = known.decided.range_count() + known.appended.range_count();
        let is_next_to_some = [&known.decided, &known.appended].iter().any(|set| {
            set.contains(of.sequence) || set.contains(of.sequence - 1) || set.contains(of.sequence + 1)
        });
        if ranges < PRODUCER_RANGES_MAX || is_next_to_some { Ok(()) } else { Err(Unfit::Ranges) }
    }

    /// Records that this coordinator has appended a record. Returns `true` if the events already show it to
    /// be a duplicate.
    pub fn appended(&mut self, topic: TopicId, of: &Produced) -> bool {
        let known = self.known(topic, of.producer);
        let is_decided = known.decided.contains(of.sequence);
        if !is_decided {
            known.appended.insert(of.sequence..of.sequence + 1);
        }
        is_decided
    }

    /// Returns `true` if this coordinator has appended records from `producer` that are not sequenced yet.
    pub fn waits(&self, topic: TopicId, producer: &ProducerId) -> bool {
        self.get(topic, producer).is_some_and(|known| !known.appended.is_empty())
    }

    /// Records that `count` sequence numbers starting at `first` have been sequenced, as new messages or as
    /// duplicates.
    pub fn decided(&mut self, topic: TopicId, first: Produced, count: u64) {
        let known = self.known(topic, first.producer);
        let range = first.sequence..first.sequence + count;
        known.appended.remove(range.clone());
        known.decided.insert(range);
    }

    /// Returns the producer's sequence numbers that have message IDs.
    pub fn sequences(&self, topic: TopicId, producer: &ProducerId) -> Option<&IntervalSet> {
        self.get(topic, producer).map(|known| &known.decided)
    }

    /// Drops the sequenced numbers of a producer that the group has forgotten. Numbers that are only appended
    /// are kept.
    pub fn forget(&mut self, topic: TopicId, producer: &ProducerId) {
        let Some(of) = self.topics.get_mut(&topic) else { return };
        let Some(known) = of.get_mut(producer) else { return };
        known.decided = IntervalSet::new();
        if known.appended.is_empty() {
            of.remove(producer);
            self.count -= 1;
        }
        if of.is_empty() {
            self.topics.remove(&topic);
        }
    }

    /// Calls [`ProducerTracker::forget`] for all producers of a topic, and returns their IDs.
    pub fn forget_all(&mut self, topic: TopicId) -> Vec<ProducerId> {
        let of = self.topics.get(&topic);
        let all: Vec<ProducerId> = of.into_iter().flat_map(BTreeMap::keys).copied().collect();
        all.iter().for_each(|producer| self.forget(topic, producer));
        all
    }

    /// Removes all producers of a deleted topic.
    pub fn delete(&mut self, topic: TopicId) {
        self.count -= self.topics.remove(&topic).map_or(0, |of| of.len());
    }

    /// Replaces a producer's sequenced numbers with a set from disk or from an index copy, and removes them
    /// from the appended ones.
    pub fn recover(&mut self, topic: TopicId, producer: ProducerId, sequences: IntervalSet) {
        let known = self.known(topic, producer);
        sequences.iter().for_each(|range| known.appended.remove(range));
        known.decided = sequences;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: TopicId = TopicId(1 << 16);
    const OTHER: TopicId = TopicId(2 << 16);

    fn of(producer: u64, sequence: u64) -> Produced {
        Produced { producer: ProducerId(u128::from(producer).to_be_bytes()), sequence }
    }

    #[test]
    fn a_duplicate_is_known_beforehand_only_from_the_facts() {
        let mut producers = Producers::default();
        assert!(!producers.appended(TOPIC, &of(1, 2)));
        assert!(!producers.appended(TOPIC, &of(1, 2)), "either record may be sequenced first");
        producers.decided(TOPIC, of(1, 1), 2);
        for (topic, produced, duplicate) in [
            (TOPIC, of(1, 1), true),
            (TOPIC, of(1, 3), false),
            (TOPIC, of(2, 1), false),
            (OTHER, of(1, 1), false),
        ] {
            assert_eq!(producers.appended(topic, &produced), duplicate, "{topic} {produced:?}");
        }
    }

    #[test]
    fn a_producer_with_too_many_gaps_may_fill_them_and_open_no_other() {
        let mut producers = Producers::default();
        let max = PRODUCER_RANGES_MAX as u64;
        for nth in 0..max {
            let odd = of(1, 2 * nth + 1);
            assert_eq!(producers.check(TOPIC, &odd), Ok(()));
            if nth % 2 == 0 {
                producers.appended(TOPIC, &odd);
            } else {
                producers.decided(TOPIC, odd, 1);
            }
        }
        for (sequence, expected) in [
            (1, Ok(())),
            (2, Ok(())),
            (2 * max, Ok(())),
            (2 * max + 1, Err(Unfit::Ranges)),
            (9 * max, Err(Unfit::Ranges)),
        ] {
            assert_eq!(producers.check(TOPIC, &of(1, sequence)), expected, "{sequence}");
        }
        assert_eq!(producers.check(TOPIC, &of(2, 9 * max)), Ok(()), "another producer");
        producers.decided(TOPIC, of(1, 1), 2 * max);
        assert_eq!(producers.check(TOPIC, &of(1, 9 * max)), Ok(()), "the gaps are filled");
        assert_eq!(producers.sequences(TOPIC, &of(1, 1).producer).map(IntervalSet::range_count), Some(1));
    }

    #[test]
    fn a_topic_with_too_many_producers_takes_no_further_one_until_some_are_forgotten() {
        let mut producers = Producers::default();
        for nth in 0..PRODUCERS_PER_TOPIC_MAX as u64 {
            let first = of(nth, 1);
            assert_eq!(producers.check(TOPIC, &first), Ok(()));
            producers.decided(TOPIC, first, 1);
        }
        let next = of(u64::MAX, 1);
        assert_eq!(producers.check(TOPIC, &next), Err(Unfit::Topic(PRODUCERS_PER_TOPIC_MAX)));
        assert_eq!((producers.check(TOPIC, &of(7, 2)), producers.check(OTHER, &next)), (Ok(()), Ok(())));
        producers.forget(TOPIC, &of(7, 1).producer);
        assert_eq!((producers.check(TOPIC, &next), producers.count()), (Ok(()), PRODUCERS_PER_TOPIC_MAX - 1));
        producers.delete(TOPIC);
        assert_eq!(producers.count(), 0);
    }

    #[test]
    fn producers_that_clients_drew_for_themselves_leave_half_of_the_room() {
        let mut producers = Producers::default();
        let drawn = |nth: u64| {
            let mut producer = [0xff; 16];
            producer[8..].copy_from_slice(&nth.to_be_bytes());
            Produced { producer: ProducerId(producer), sequence: 1 }
        };
        let half = PRODUCERS_PER_TOPIC_MAX as u64 / 2;
        for nth in 0..half {
            assert_eq!(producers.check(TOPIC, &drawn(nth)), Ok(()));
            producers.appended(TOPIC, &drawn(nth));
        }
        assert_eq!(producers.check(TOPIC, &drawn(half)), Err(Unfit::Topic(PRODUCERS_PER_TOPIC_MAX / 2)));
        assert_eq!(producers.check(TOPIC, &of(7, 1)), Ok(()));
    }

    #[test]
    fn what_waits_to_be_decided_outlives_that_its_producer_is_forgotten() {
        let mut producers = Producers::default();
        producers.decided(TOPIC, of(1, 1), 1);
        producers.appended(TOPIC, &of(1, 5));
        producers.forget(TOPIC, &of(1, 1).producer);
        assert_eq!(producers.count(), 1);
        assert!(!producers.appended(TOPIC, &of(1, 1)));
        producers.decided(TOPIC, of(1, 5), 1);
        producers.decided(TOPIC, of(1, 1), 1);
        producers.forget(TOPIC, &of(1, 1).producer);
        assert_eq!(producers.count(), 0);
    }
}
