//! The group as a participant of transactions (ADR 46): the transactions that it admits, and the partitions that they hold back.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use minicbor::{Decode, Encode};
use trunkline_types::limits::{TRANSACTION_PARTITIONS_MAX, TRANSACTION_RANGES_MAX};
use trunkline_types::transactions::{Advance, Outdated, Slots, TransactionNumber, TransactionalProducer};
use trunkline_types::{MessageId, ProducerId, ProducerOwner, ProducerSeq, TopicId};

use super::event::OrderEvent;
use super::producers::ProducerTable;
use super::topics::Topic;
use crate::limits::ENTRY_EVENT_RUNS_MAX;

/// The records of an open transaction in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenRecords<'a> {
    /// The transaction.
    pub number: TransactionNumber,
    /// Its producer.
    pub producer: &'a TransactionalProducer,
    /// The partition.
    pub topic: TopicId,
    /// The ID of the first record, which may have expired.
    pub first: MessageId,
    /// The [retention time](crate#time) at which that ID was assigned, in milliseconds.
    pub since_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
struct Writes {
    #[n(0)]
    partitions: BTreeMap<TopicId, PartitionWrites>,
    /// Where this epoch has deduplication state, also from earlier transactions. What does not fit expires by its age.
    #[n(1)]
    producers: BTreeMap<TopicId, ProducerId>,
    /// A limit has discarded a batch. All later ones are discarded too, because they would overtake its retry.
    #[n(2)]
    is_full: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct PartitionWrites {
    #[n(0)]
    since_ms: u64,
    #[n(1)]
    first: MessageId,
    #[n(2)]
    ids: Vec<Range<MessageId>>,
    #[n(3)]
    producer: ProducerId,
    #[n(4)]
    lowest_sequence: u64,
}

/// The transactions that may write to the partitions of one Raft group.
// The order of the fields, here and in the nested types, is part of the format on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TransactionTable {
    #[n(0)]
    slots: Slots<Writes>,
    /// The aborted records that have no event yet, because the events of one entry are limited.
    #[n(1)]
    aborting: Vec<(TopicId, PartitionWrites)>,
    /// The partition and first ID of the writes in `slots` and `aborting`, except in deleted partitions.
    #[n(2)]
    open: BTreeSet<(TopicId, MessageId)>,
    /// The number of ID ranges in `slots`, for each principal that has any.
    #[n(3)]
    ranges: BTreeMap<Option<ProducerOwner>, usize>,
}

impl TransactionTable {
    /// Returns whether `advance` has had its full effect. Until then it must be proposed again, because a large abort takes
    /// several entries.
    pub fn is_applied(&self, advance: &Advance) -> bool {
        self.slots.is_applied(advance) && self.aborting.is_empty()
    }

    /// Returns the next entry that aborts a transaction with records whose number was issued before the Raft index `index`.
    pub(super) fn abort_older(&self, index: u64) -> Option<Advance> {
        let mut older = self.slots.iter().take_while(|(number, _)| number.index() < index);
        let found = older.find(|(_, slot)| !slot.writes.partitions.is_empty());
        // Any entry continues a large abort.
        found
            .map(|(_, slot)| slot.abort(index))
            .or_else(|| (!self.aborting.is_empty()).then(Advance::default))
    }

    /// Returns whether this transaction has reached a limit, so that all its further writes are discarded.
    pub fn is_full(&self, number: TransactionNumber) -> bool {
        self.slots.get(number).is_some_and(|slot| slot.writes.is_full)
    }

    /// Returns the records of all open transactions in existing partitions.
    pub fn open_records(&self) -> impl Iterator<Item = OpenRecords<'_>> {
        let all = self.slots.iter().flat_map(|(number, slot)| {
            slot.writes.partitions.iter().map(move |(&topic, &PartitionWrites { first, since_ms, .. })| {
                OpenRecords { number, producer: &slot.producer, topic, first, since_ms }
            })
        });
        all.filter(|records| self.open.contains(&(records.topic, records.first)))
    }

    /// Returns the first unexpired ID that an open transaction holds back, or the partition's next ID if there is none. Kafka
    /// calls it the last stable offset.
    pub fn stable_end(&self, partition: &Topic) -> MessageId {
        self.open_from(partition.id).map_or(partition.next_id, |first| first.max(partition.earliest_id))
    }

    fn open_from(&self, topic: TopicId) -> Option<MessageId> {
        self.open.range((topic, MessageId(0))..(topic, MessageId::MAX)).next().map(|(_, first)| *first)
    }

    /// Decides whether records of `producer` in this transaction may get IDs in `topic`.
    pub(super) fn admit(&mut self, number: TransactionNumber, topic: TopicId, producer: ProducerId) -> bool {
        let owner = producer.owner();
        let Some(slot) = self.slots.get_mut(number).filter(|slot| slot.producer.owner == owner) else {
            return false;
        };
        let Writes { partitions, is_full, .. } = &mut slot.writes;
        *is_full |= partitions.len() >= TRANSACTION_PARTITIONS_MAX && !partitions.contains_key(&topic);
        *is_full |= self.ranges.get(&owner).is_some_and(|ranges| *ranges >= TRANSACTION_RANGES_MAX);
        !*is_full && !topic.is_hidden()
    }

    /// Adds admitted records that have got `ids` at the retention time `now_ms`.
    ///
    /// **Invariant** (I15): the returned event must precede the one that has these IDs.
    pub(super) fn add(
        &mut self,
        number: TransactionNumber,
        topic: TopicId,
        ProducerSeq { producer, sequence }: ProducerSeq,
        ids: Range<MessageId>,
        now_ms: u64,
    ) -> Option<OrderEvent> {
        let (slot, first) = (self.slots.get_mut(number).expect("the records were admitted"), ids.start);
        let writes = slot.writes.partitions.entry(topic).or_insert_with(|| {
            self.open.insert((topic, first));
            if slot.writes.producers.len() < TRANSACTION_PARTITIONS_MAX {
                slot.writes.producers.insert(topic, producer);
            }
            PartitionWrites { since_ms: now_ms, first, ids: Vec::new(), producer, lowest_sequence: sequence }
        });
        writes.lowest_sequence = writes.lowest_sequence.min(sequence);
        match writes.ids.last_mut() {
            Some(last) if last.end == first => last.end = ids.end,
            _ => {
                writes.ids.push(ids);
                *self.ranges.entry(producer.owner()).or_default() += 1;
            }
        }
        (self.open_from(topic) == Some(first)).then_some(OrderEvent::OpenFrom {
            topic,
            first: Some(first),
            ended_ms: None,
        })
    }

    /// Ends a transaction, and admits the next. If that has another epoch, no record of the old one can follow, so its
    /// deduplication state is dropped. Under KIP-890, each transaction has its own epoch.
    ///
    /// **Invariant** (I14): no record counts as a duplicate of an aborted one, so an abort frees its sequence numbers.
    /// librdkafka reuses those of the batches whose responses it has missed.
    ///
    /// The state of an idle producer is dropped with its slot only if room is short, as when Flink takes a transactional ID
    /// for each checkpoint. Otherwise it still rejects the copies of batches that were delayed before they got a stamp.
    pub(super) fn advance(
        &mut self,
        advance: &Advance,
        producers: &mut ProducerTable,
        events: &mut Vec<OrderEvent>,
    ) -> Result<(), Outdated> {
        if let Some(ended) = self.slots.advance(advance)? {
            let (mut kept, has_new_epoch) = (ended.writes.producers, ended.producer != advance.producer);
            kept.retain(|&topic, &mut id| {
                let is_dropped = has_new_epoch || (!advance.admits && producers.is_crowded(topic, &id));
                if is_dropped && producers.remove(topic, id).is_some() {
                    events.push(OrderEvent::ProducersForgotten { topic, producers: vec![id] });
                }
                !is_dropped
            });
            if let Some(slot) = self.slots.get_mut(advance.number) {
                slot.writes.producers = kept;
            }
            let mut ranges = self.ranges.remove(&ended.producer.owner).unwrap_or(0);
            for (topic, writes) in ended.writes.partitions {
                ranges = ranges.saturating_sub(writes.ids.len());
                if ended.is_committed {
                    events.extend(self.close(topic, writes.first));
                } else {
                    if producers.rewind(topic, writes.producer, writes.lowest_sequence) {
                        events
                            .push(OrderEvent::ProducersForgotten { topic, producers: vec![writes.producer] });
                    }
                    self.aborting.push((topic, writes));
                }
            }
            self.ranges.extend((ranges > 0).then_some((ended.producer.owner, ranges)));
        }
        self.announce_aborts(events);
        Ok(())
    }

    /// **Invariant** (I15): a transaction holds a partition back until all its aborted IDs there have events.
    fn announce_aborts(&mut self, events: &mut Vec<OrderEvent>) {
        while events.len() < ENTRY_EVENT_RUNS_MAX
            && let Some((topic, mut writes)) = self.aborting.pop()
        {
            match writes.ids.pop().filter(|_| self.open.contains(&(topic, writes.first))) {
                Some(ids) => {
                    events.push(OrderEvent::Aborted { topic, ids });
                    self.aborting.push((topic, writes));
                }
                None => events.extend(self.close(topic, writes.first)),
            }
        }
    }

    /// Stops holding back `topic` from the ID `first` on. Returns an event if that lets readers continue.
    fn close(&mut self, topic: TopicId, first: MessageId) -> Option<OrderEvent> {
        let was_oldest = self.open_from(topic) == Some(first);
        self.open.remove(&(topic, first));
        was_oldest.then(|| OrderEvent::OpenFrom { topic, first: self.open_from(topic), ended_ms: None })
    }

    /// Notes that a partition is deleted. Its transactions can still commit.
    pub(super) fn delete(&mut self, topic: TopicId) {
        while let Some(first) = self.open_from(topic) {
            self.open.remove(&(topic, first));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: TopicId = TopicId(1 << 16);
    const NUMBER: TransactionNumber = TransactionNumber(1);

    /// Admits the transaction `number`, and aborts the previous one. Returns the events, and whether they are all.
    fn advance(table: &mut TransactionTable, number: u64) -> (Vec<OrderEvent>, bool) {
        let advance = Advance { number: TransactionNumber(number), admits: true, ..Advance::default() };
        let mut events = Vec::new();
        table.advance(&advance, &mut ProducerTable::default(), &mut events).unwrap();
        (events, table.is_applied(&advance))
    }

    #[test]
    fn large_abort_holds_the_partition_back_until_its_last_entry() {
        let (mut table, producer) = (TransactionTable::default(), ProducerId::of_transactional(1, 0));
        advance(&mut table, 1);
        for nth in 0..=ENTRY_EVENT_RUNS_MAX as u64 {
            let key = ProducerSeq { producer, sequence: nth + 1 };
            table.add(NUMBER, TOPIC, key, MessageId(2 * nth + 1)..MessageId(2 * nth + 2), 0);
        }
        let (events, is_applied) = advance(&mut table, 2);
        assert_eq!(
            (events.len(), is_applied, table.open_from(TOPIC)),
            (ENTRY_EVENT_RUNS_MAX, false, Some(MessageId(1)))
        );
        let last = OrderEvent::Aborted { topic: TOPIC, ids: MessageId(1)..MessageId(2) };
        assert_eq!(
            advance(&mut table, 2),
            (vec![last, OrderEvent::OpenFrom { topic: TOPIC, first: None, ended_ms: None }], true)
        );
        assert!(table.ranges.is_empty());
    }

    #[test]
    fn transaction_at_a_limit_admits_nothing_more() {
        let (mut table, producer) = (TransactionTable::default(), ProducerId::of_transactional(1, 0));
        advance(&mut table, 1);
        for counter in 1..=TRANSACTION_PARTITIONS_MAX as u64 {
            let key = ProducerSeq { producer, sequence: 1 };
            table.add(NUMBER, TopicId(counter << 16), key, MessageId(1)..MessageId(2), 0);
        }
        let topics = [TOPIC, TopicId(TOPIC.0 + 1), TOPIC];
        assert_eq!(topics.map(|topic| table.admit(NUMBER, topic, producer)), [true, false, false]);
        advance(&mut table, 2);
        for (ranges, expected) in
            [(TRANSACTION_RANGES_MAX - 1, true), (TRANSACTION_RANGES_MAX, false), (1, false)]
        {
            table.ranges.insert(None, ranges);
            assert_eq!(table.admit(TransactionNumber(2), TOPIC, producer), expected);
            assert_eq!(table.is_full(TransactionNumber(2)), !expected);
        }
    }
}
