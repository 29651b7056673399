//! Deduplication state: the exact set of producer sequence numbers that have an ID, per topic and producer. This
//! is the only place that decides whether a record is a duplicate.
//!
//! **Invariant** (I6): the set is exact and not a high-water mark, because a late record with a lower
//! producer sequence number is not a duplicate. Only a committed entry removes a producer.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::time::Duration;

use minicbor::{Decode, Encode};
use trunkline_types::limits::{
    GENERATED_PRODUCER_KEPT_MIN, PRODUCER_KEPT_MIN, PRODUCER_SEQUENCE_MAX, RETENTION_AGE_MAX,
};
use trunkline_types::{IntervalSet, ProducerId, ProducerOwner, ProducerSeq, TopicId, hash64};

use super::assignment::ProducerReference;
use crate::limits::PRODUCERS_PER_TOPIC_CROWDED;

/// Like `PRODUCERS_PER_TOPIC_CROWDED`, for the sum over the partitions of one ordering group. It is far below
/// `PRODUCERS_PER_PRINCIPAL_DEFAULT`, because a store has the partitions of several groups.
const PRODUCERS_PER_GROUP_CROWDED: usize = 10_000;
/// How long the deduplication state of a Kafka producer is kept, at least, above either of these numbers. By
/// default, Kafka's clients retry a batch for up to five minutes.
const KAFKA_PRODUCER_KEPT_MIN: Duration = Duration::from_secs(15 * 60);
/// Set in the numbers of transactional producers. Each transaction can have a new producer, which would exhaust a counter
/// within months. These numbers are therefore reused, and no assignment refers to them.
const REUSED_NUMBER: u32 = 1 << 31;

/// The deduplication state of one producer in one topic: the sequence numbers that it has used, and when it last
/// pushed.
// The order of the fields is part of the format on disk.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Producer {
    /// The producer's ID.
    #[n(0)]
    pub id: ProducerId,
    /// The producer sequence numbers that have a message ID.
    #[n(1)]
    pub sequences: IntervalSet,
    /// The producer's last push, from which its expiry is measured.
    #[n(2)]
    pub last: LastPush,
}

/// The time at which the Raft group that assigns message IDs last processed a push of a producer, even a duplicate. The
/// producer's deduplication state expires relative to this time.
// The order of the fields is part of the format on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LastPush {
    /// The entry's Raft index.
    #[n(0)]
    pub index: u64,
    /// The entry's [retention time](crate#time), a clock of elapsed time, in milliseconds.
    #[n(1)]
    pub retention_ms: u64,
}

/// The producers of one topic.
// The order of the fields is part of the format on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct TopicProducers {
    /// The last producer number assigned below `REUSED_NUMBER`. Those are never reused.
    #[n(0)]
    pub(super) last_number: u32,
    #[n(1)]
    pub(super) by_number: BTreeMap<u32, Producer>,
    #[cbor(skip)]
    numbers: BTreeMap<ProducerId, u32>,
    #[cbor(skip)]
    counts: OwnerCounts,
}

/// The number of producers of each principal that has any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct OwnerCounts(BTreeMap<Option<ProducerOwner>, usize>);

impl OwnerCounts {
    fn of_owner(&self, id: &ProducerId) -> usize {
        self.0.get(&id.owner()).copied().unwrap_or(0)
    }

    fn add(&mut self, id: &ProducerId) {
        *self.0.entry(id.owner()).or_default() += 1;
    }

    fn remove(&mut self, id: &ProducerId) {
        if let Some(count) = self.0.remove(&id.owner()).filter(|count| *count > 1) {
            self.0.insert(id.owner(), count - 1);
        }
    }
}

/// The producer sequence numbers that each producer has used in each topic of a Raft group. The group uses them to
/// recognize duplicate pushes. Delayed messages count for the topic to which they will be released.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducerTable {
    topics: BTreeMap<TopicId, TopicProducers>,
    /// The sums over all topics.
    counts: OwnerCounts,
}

impl ProducerTable {
    /// Returns the short number that stands for `producer` in Raft entries about `topic`, or `None` if the group
    /// has no state for that producer.
    pub fn number(&self, topic: TopicId, producer: &ProducerId) -> Option<u32> {
        self.topics.get(&topic.base())?.numbers.get(producer).copied()
    }

    /// Returns the deduplication state of the producer to which the group gave this number in `topic`, or `None` if
    /// there is no such producer.
    pub fn get(&self, topic: TopicId, number: u32) -> Option<&Producer> {
        self.topics.get(&topic.base())?.by_number.get(&number)
    }

    /// Returns a topic's producers, each with the short number that stands for it in Raft entries, in ascending
    /// order of that number.
    pub fn in_topic(&self, topic: TopicId) -> impl Iterator<Item = (u32, &Producer)> + '_ {
        self.topics
            .get(&topic)
            .into_iter()
            .flat_map(|table| table.by_number.iter().map(|(&number, producer)| (number, producer)))
    }

    /// Returns the producers that sort after `last` by (topic, producer number), in that order.
    pub(super) fn after(
        &self,
        last: (TopicId, u32),
    ) -> impl Iterator<Item = ((TopicId, u32), &Producer)> + '_ {
        let topics = self.topics.range(last.0..);
        topics.flat_map(move |(&topic, table)| {
            let from = if topic == last.0 { Bound::Excluded(last.1) } else { Bound::Unbounded };
            let producers = table.by_number.range((from, Bound::Unbounded));
            producers.map(move |(&number, producer)| ((topic, number), producer))
        })
    }

    /// Returns `true` if a message with the producer ID and producer sequence number in `key` already has a message
    /// ID in `topic`.
    pub fn has_id(&self, topic: TopicId, key: &ProducerSeq) -> bool {
        let producer = self.number(topic, &key.producer).and_then(|number| self.get(topic, number));
        producer.is_some_and(|state| state.sequences.contains(key.sequence))
    }

    /// Returns the referenced producer's ID, or `None` if its number was never assigned or has been
    /// forgotten.
    pub(super) fn resolve(&self, topic: TopicId, producer: ProducerReference) -> Option<ProducerId> {
        match producer {
            ProducerReference::Id(id) => Some(id),
            ProducerReference::Number(number) => self.get(topic, number).map(|state| state.id),
        }
    }

    /// Splits `count` consecutive producer sequence numbers, starting at `first`, into new and duplicate pieces, and
    /// records the new ones. Returns at most `pieces_max` (length, is new) pairs, in order.
    pub(super) fn deduplicate(
        &mut self,
        topic: TopicId,
        first: ProducerSeq,
        count: u64,
        pieces_max: usize,
        now: LastPush,
    ) -> Vec<(u64, bool)> {
        let Some(state) = self.touch(topic, first.producer, now) else { return Vec::new() };
        let mut pieces = pieces(&state.sequences, first.sequence..first.sequence + count);
        pieces.truncate(pieces_max);
        let mut at = first.sequence;
        for &(count, is_new) in &pieces {
            if is_new {
                state.sequences.insert(at..at + count);
            }
            at += count;
        }
        pieces
    }

    /// Adds restored producer sequence numbers, given as a start and an exclusive end. Ignores an invalid range.
    /// Returns `true` if any number is new.
    pub(super) fn merge(
        &mut self,
        topic: TopicId,
        producer: ProducerId,
        (from, to): (u64, u64),
        now: LastPush,
    ) -> bool {
        from < to
            && is_valid_range(ProducerSeq { producer, sequence: from }, to - from)
            && self.touch(topic, producer, now).is_some_and(|state| state.sequences.insert(from..to) > 0)
    }

    /// Returns a producer's state with its last push set to `now`. Adds the producer if it is new, or returns `None`
    /// if the topic has run out of producer numbers.
    fn touch(&mut self, topic: TopicId, id: ProducerId, now: LastPush) -> Option<&mut Producer> {
        let table = self.topics.entry(topic.base()).or_default();
        if table.last_number >= REUSED_NUMBER - 1 && !table.numbers.contains_key(&id) {
            return None;
        }
        let number = *table.numbers.entry(id).or_insert_with(|| {
            table.counts.add(&id);
            self.counts.add(&id);
            if id.is_transactional() {
                let mut number = (hash64(&id.0) >> 32) as u32 | REUSED_NUMBER;
                while table.by_number.contains_key(&number) {
                    number = number.wrapping_add(1) | REUSED_NUMBER;
                }
                return number;
            }
            table.last_number += 1;
            table.last_number
        });
        let new = || Producer { id, sequences: IntervalSet::new(), last: now };
        let state = table.by_number.entry(number).or_insert_with(new);
        state.last = now;
        Some(state)
    }

    /// Returns `true` if `producer` may be forgotten at retention time `retention_ms`, in a `topic` that retains messages
    /// for `age_ms`.
    ///
    /// A generated producer ID expires regardless of `age_ms`, because it exists only to make retries idempotent. That of a
    /// Kafka producer expires sooner while its principal has many producers in the topic or in the group.
    pub(super) fn is_expired(
        &self,
        topic: TopicId,
        producer: &Producer,
        retention_ms: u64,
        age_ms: u64,
    ) -> bool {
        let kept = if producer.id.is_kafka() && self.is_crowded(topic, &producer.id) {
            KAFKA_PRODUCER_KEPT_MIN
        } else if producer.id.is_generated() {
            GENERATED_PRODUCER_KEPT_MIN
        } else {
            Duration::from_millis(age_ms).clamp(PRODUCER_KEPT_MIN, RETENTION_AGE_MAX)
        };
        Duration::from_millis(retention_ms.saturating_sub(producer.last.retention_ms)) >= kept
    }

    /// Returns whether the principal of `id` has many producers in `topic` or in the group.
    pub(super) fn is_crowded(&self, topic: TopicId, id: &ProducerId) -> bool {
        let in_topic = self.topics.get(&topic).map_or(0, |table| table.counts.of_owner(id));
        in_topic > PRODUCERS_PER_TOPIC_CROWDED || self.counts.of_owner(id) > PRODUCERS_PER_GROUP_CROWDED
    }

    /// Removes a producer and returns its ID, if it has expired and its last push was at `index`.
    pub(super) fn forget(
        &mut self,
        topic: TopicId,
        number: u32,
        index: u64,
        retention_ms: u64,
        age_ms: u64,
    ) -> Option<ProducerId> {
        let state = self.topics.get(&topic)?.by_number.get(&number)?;
        if state.last.index != index || !self.is_expired(topic, state, retention_ms, age_ms) {
            return None;
        }
        let id = state.id;
        self.remove(topic, id)
    }

    /// Removes a producer and returns its ID, if the topic has it.
    pub(super) fn remove(&mut self, topic: TopicId, id: ProducerId) -> Option<ProducerId> {
        let table = self.topics.get_mut(&topic)?;
        table.by_number.remove(&table.numbers.remove(&id)?);
        table.counts.remove(&id);
        self.counts.remove(&id);
        Some(id)
    }

    /// Frees a producer's sequence numbers from `from` on, and returns whether the topic has that producer. Only the last range
    /// below stays, because each abort can leave a gap.
    pub(super) fn rewind(&mut self, topic: TopicId, id: ProducerId, from: u64) -> bool {
        let table = self.topics.get_mut(&topic);
        let Some(state) = table.and_then(|table| table.by_number.get_mut(table.numbers.get(&id)?)) else {
            return false;
        };
        let last = state.sequences.iter().rfind(|range| range.start < from);
        state.sequences = last.map(|range| range.start..range.end.min(from)).into_iter().collect();
        if state.sequences.is_empty() {
            self.remove(topic, id);
        }
        true
    }

    /// Removes all producers of a deleted topic.
    pub(super) fn delete(&mut self, topic: TopicId) {
        for id in self.topics.remove(&topic).unwrap_or_default().numbers.keys() {
            self.counts.remove(id);
        }
    }

    pub(super) fn topics(&self) -> impl Iterator<Item = (TopicId, &TopicProducers)> + '_ {
        self.topics.iter().map(|(&topic, table)| (topic, table))
    }

    /// Restores one topic's producers from a snapshot.
    pub(super) fn restore(&mut self, topic: TopicId, last_number: u32, by_number: BTreeMap<u32, Producer>) {
        let numbers = by_number.iter().map(|(&number, producer)| (producer.id, number)).collect();
        let mut counts = OwnerCounts::default();
        for producer in by_number.values() {
            counts.add(&producer.id);
            self.counts.add(&producer.id);
        }
        self.topics.insert(topic, TopicProducers { last_number, by_number, numbers, counts });
    }
}

/// Returns `true` if the `count` producer sequence numbers starting at `first` are all valid.
pub(super) fn is_valid_range(first: ProducerSeq, count: u64) -> bool {
    let last = first.sequence.checked_add(count - 1);
    first.sequence > 0 && last.is_some_and(|last| last <= PRODUCER_SEQUENCE_MAX)
}

/// Splits `range` into (length, is missing from the set) pieces, in order.
fn pieces(seen: &IntervalSet, range: Range<u64>) -> Vec<(u64, bool)> {
    let mut pieces = Vec::new();
    let mut at = range.start;
    for gap in seen.missing(range.clone()) {
        if gap.start > at {
            pieces.push((gap.start - at, false));
        }
        pieces.push((gap.end - gap.start, true));
        at = gap.end;
    }
    if range.end > at {
        pieces.push((range.end - at, false));
    }
    pieces
}

#[cfg(test)]
mod tests {
    use trunkline_types::Bucket;

    use super::*;

    const TOPIC: TopicId = TopicId(1 << 16 | 3);
    const KEPT: u64 = PRODUCER_KEPT_MIN.as_secs() * 1_000;

    fn key(producer: u8, sequence: u64) -> ProducerSeq {
        ProducerSeq { producer: ProducerId([producer; 16]), sequence }
    }

    fn at(index: u64, retention_ms: u64) -> LastPush {
        LastPush { index, retention_ms }
    }

    #[test]
    fn first_occurrence_is_new() {
        let mut producers = ProducerTable::default();
        // (producer, first sequence, count, expected (length, is new) pieces)
        type Row = (u8, u64, u64, &'static [(u64, bool)]);
        let rows: [Row; 8] = [
            (1, 5, 2, &[(2, true)]),
            (1, 1, 1, &[(1, true)]),
            (1, 5, 1, &[(1, false)]),
            (2, 5, 1, &[(1, true)]),
            (1, 1, 8, &[(1, false), (3, true), (2, false), (2, true)]),
            (1, 1, 8, &[(8, false)]),
            (1, PRODUCER_SEQUENCE_MAX, 1, &[(1, true)]),
            (1, 8, 2, &[(1, false), (1, true)]),
        ];
        for (producer, first, count, expected) in rows {
            assert_eq!(
                producers.deduplicate(TOPIC, key(producer, first), count, 9, at(1, 1)),
                expected,
                "{first}"
            );
        }
        let ranges = |number| producers.get(TOPIC, number).map(|known| known.sequences.range_count());
        assert_eq!((ranges(1), ranges(2), ranges(3)), (Some(2), Some(1), None));
        assert!(producers.has_id(TOPIC, &key(1, 9)) && !producers.has_id(TOPIC, &key(1, 10)));
        assert!(!producers.has_id(TopicId::new(2, Bucket(3)), &key(1, 9)), "another topic");
    }

    #[test]
    fn truncated_pieces_are_not_recorded() {
        let mut producers = ProducerTable::default();
        producers.deduplicate(TOPIC, key(1, 3), 1, 9, at(1, 1));
        assert_eq!(producers.deduplicate(TOPIC, key(1, 1), 5, 2, at(1, 1)), [(2, true), (1, false)]);
        assert!(!producers.has_id(TOPIC, &key(1, 4)));
        assert!(is_valid_range(key(1, 1), 1) && is_valid_range(key(1, PRODUCER_SEQUENCE_MAX), 1));
        for (first, count) in [(0, 1), (PRODUCER_SEQUENCE_MAX, 2), (u64::MAX, 2), (1, u64::MAX)] {
            assert!(!is_valid_range(key(1, first), count), "{first}, {count}");
        }
    }

    #[test]
    fn expired_producer_number_is_not_reused() {
        let mut producers = ProducerTable::default();
        producers.deduplicate(TOPIC, key(1, 1), 1, 9, at(4, 1_000));
        producers.deduplicate(TOPIC, key(1, 1), 1, 9, at(5, 2_000));
        for (number, index, now) in [(1, 5, 1_999 + KEPT), (1, 4, 2_000 + KEPT), (2, 5, 2_000 + KEPT)] {
            assert_eq!(producers.forget(TOPIC, number, index, now, 0), None, "{number}, {index}, {now}");
        }
        assert_eq!(
            producers.forget(TOPIC, 1, 5, 2_000 + KEPT, KEPT + 1),
            None,
            "messages are kept for longer"
        );
        assert_eq!(producers.forget(TOPIC, 1, 5, 2_000 + KEPT, 0), Some(ProducerId([1; 16])));
        assert_eq!(producers.number(TOPIC, &ProducerId([1; 16])), None);
        assert_eq!(producers.resolve(TOPIC, ProducerReference::Number(1)), None);
        assert_eq!(producers.deduplicate(TOPIC, key(1, 1), 1, 9, at(9, 9)), [(1, true)]);
        assert_eq!(producers.number(TOPIC, &ProducerId([1; 16])), Some(2));
    }

    #[test]
    fn generated_producer_expires_sooner() {
        let mut producers = ProducerTable::default();
        let generated = ProducerId([0xff; 16]);
        producers.deduplicate(TOPIC, ProducerSeq { producer: generated, sequence: 1 }, 1, 9, at(4, 1_000));
        let day = 24 * 3_600 * 1_000;
        assert_eq!(producers.forget(TOPIC, 1, 4, 999 + day, 0), None);
        assert_eq!(producers.forget(TOPIC, 1, 4, 1_000 + day, 0), Some(generated));
    }

    #[test]
    fn only_kafka_producers_of_a_crowded_topic_expire_early() {
        let mut producers = ProducerTable::default();
        let kafka = (0..).map(|id| ProducerId::of_kafka(id, 0)).take(PRODUCERS_PER_TOPIC_CROWDED);
        for producer in std::iter::once(ProducerId([0xff; 16])).chain(kafka) {
            producers.deduplicate(TOPIC, ProducerSeq { producer, sequence: 1 }, 1, 9, at(4, 0));
        }
        let kept = KAFKA_PRODUCER_KEPT_MIN.as_secs() * 1_000;
        assert_eq!(producers.forget(TOPIC, 1, 4, kept, 0), None, "a native client has generated it");
        assert_eq!(producers.forget(TOPIC, 2, 4, kept - 1, 0), None);
        assert_eq!(producers.forget(TOPIC, 2, 4, kept, 0), Some(ProducerId::of_kafka(0, 0)));
        assert_eq!(producers.forget(TOPIC, 3, 4, kept, 0), None, "there is room again");
        let (table, mut restored) = (&producers.topics[&TOPIC], ProducerTable::default());
        restored.restore(TOPIC, table.last_number, table.by_number.clone());
        assert_eq!(restored, producers);
    }

    #[test]
    fn kafka_producers_expire_early_if_many_partitions_have_a_few() {
        let mut producers = ProducerTable::default();
        for nth in 0..=PRODUCERS_PER_GROUP_CROWDED as u64 + 1 {
            let key = ProducerSeq { producer: ProducerId::of_kafka(nth.cast_signed(), 0), sequence: 1 };
            producers.deduplicate(TopicId(TOPIC.0 + ((nth % 100) << 16)), key, 1, 9, at(4, 0));
        }
        let kept = KAFKA_PRODUCER_KEPT_MIN.as_secs() * 1_000;
        assert_eq!(producers.forget(TOPIC, 1, 4, kept - 1, 0), None);
        assert_eq!(producers.forget(TOPIC, 1, 4, kept, 0), Some(ProducerId::of_kafka(0, 0)));
        producers.delete(TopicId::new(2, Bucket(3)));
        assert_eq!(producers.forget(TOPIC, 2, 4, kept, 0), None, "there is room again");
    }

    #[test]
    fn after_iterates_across_topics() {
        let mut producers = ProducerTable::default();
        let other = TopicId::new(2, Bucket(3));
        for (topic, producer) in [(TOPIC, 1), (TOPIC, 2), (other, 1)] {
            producers.deduplicate(topic, key(producer, 1), 1, 9, at(1, 1));
        }
        let after = |last| producers.after(last).map(|(key, _)| key).collect::<Vec<_>>();
        assert_eq!(after((TopicId(0), 0)), [(TOPIC, 1), (TOPIC, 2), (other, 1)]);
        assert_eq!(after((TOPIC, 1)), [(TOPIC, 2), (other, 1)]);
        assert_eq!(after((other, 1)), []);
    }
}
