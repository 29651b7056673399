//! The run-length encoding in which stores and groups describe records without their payloads.

use trunkline_types::{MessageId, ProducerSeq, TopicId};

/// A description of consecutive messages (records) in a store's [origin log](crate#logs), without their payloads. It
/// has all that is needed to give them IDs.
///
/// The records belong to one topic. They have either no producer, or one producer and consecutive producer sequence
/// numbers. They can belong to several [batches](crate#logs), unless `batch_continues` is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The topic of the records.
    pub topic: TopicId,
    /// The number of records.
    pub count: u64,
    /// The first record's producer ID and producer sequence number, if the records have them.
    pub producer_seq: Option<ProducerSeq>,
    /// Whether the next run has further records of the same batch. It is set on all runs of a batch except the last.
    pub batch_continues: bool,
    /// For conditional records (I13): they are discarded if another origin log has got this ID or a higher one in the topic. 0 for
    /// other records.
    pub seen_below: MessageId,
}

impl Run {
    /// Returns a run of one record that ends its batch. `producer_seq` is the record's producer ID and producer
    /// sequence number, if it has them.
    pub fn single(topic: TopicId, producer_seq: Option<ProducerSeq>) -> Self {
        Self { topic, count: 1, producer_seq, batch_continues: false, seen_below: MessageId(0) }
    }

    /// Returns the producer ID and producer sequence number that the next record must have to extend this run, or
    /// `None` if the run's records have no producer.
    pub fn next_producer_seq(&self) -> Option<ProducerSeq> {
        self.producer_seq.map(|first| first.plus(self.count))
    }

    /// Returns `true` if the messages of `other`, which directly follow those of `self` in the log, can be merged into
    /// one run with them: they have the same topic, producer and `seen_below`, and the next producer sequence numbers. A run with
    /// `batch_continues` is never merged, so that it stays within one batch.
    pub fn continues_with(&self, other: &Self) -> bool {
        !self.batch_continues
            && !other.batch_continues
            && self.topic == other.topic
            && self.seen_below == other.seen_below
            && self.next_producer_seq() == other.producer_seq
    }

    /// Returns the description of the same consecutive messages without the first `count`. `count` must be less than
    /// `self.count`.
    #[must_use]
    pub fn skip(self, count: u64) -> Self {
        let producer_seq = self.producer_seq.map(|producer_seq| producer_seq.plus(count));
        Self { count: self.count - count, producer_seq, ..self }
    }

    /// Returns the description of the first `count` messages, where `count` is 1 to `self.count`. If that cuts the run,
    /// the result counts as the end of a batch.
    #[must_use]
    pub fn take(self, count: u64) -> Self {
        Self { count, batch_continues: self.batch_continues && count == self.count, ..self }
    }

    /// Returns the description of the last message, as the end of a batch.
    #[must_use]
    pub fn last(self) -> Self {
        Self { batch_continues: false, ..self.skip(self.count - 1) }
    }
}
