//! The run-length encoding in which stores and groups describe records without their payloads.

use trunkline_types::{ProducerSeq, TopicId};

/// A description of consecutive messages (records) in a store's [origin log](crate#logs), without their payloads. It
/// has all that is needed to give them IDs.
///
/// The records belong to one topic. They have either no producer, or one producer and consecutive producer sequence
/// numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The topic of the records.
    pub topic: TopicId,
    /// The number of records.
    pub count: u64,
    /// The first record's producer ID and producer sequence number, if the records have them.
    pub producer_seq: Option<ProducerSeq>,
}

impl Run {
    /// Returns a run of one record. `producer_seq` is the record's producer ID and producer sequence number, if it
    /// has them.
    pub fn single(topic: TopicId, producer_seq: Option<ProducerSeq>) -> Self {
        Self { topic, count: 1, producer_seq }
    }

    /// Returns the producer ID and producer sequence number that the next record must have to extend this run, or
    /// `None` if the run's records have no producer.
    pub fn next_producer_seq(&self) -> Option<ProducerSeq> {
        self.producer_seq.map(|first| first.plus(self.count))
    }

    /// Returns `true` if the messages of `other`, which directly follow those of `self` in the log, can be merged into
    /// one run with them: they have the same topic and producer, and the next producer sequence numbers.
    pub fn continues_with(&self, other: &Self) -> bool {
        self.topic == other.topic && self.next_producer_seq() == other.producer_seq
    }

    /// Returns the description of the same consecutive messages without the first `count`. `count` must be less than
    /// `self.count`.
    #[must_use]
    pub fn skip(self, count: u64) -> Self {
        let producer_seq = self.producer_seq.map(|producer_seq| producer_seq.plus(count));
        Self { count: self.count - count, producer_seq, ..self }
    }
}
