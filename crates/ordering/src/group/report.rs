//! The messages that a store sends to the leader of an ordering group.
//!
//! A *report session* is a stream of [`Report`]s. The first lists all records that are durable in the store
//! and not yet ordered, and the later ones list only changes. Once per second, the store also sends a
//! [`StoreProgress`], and a digest with which the leader detects a lost report. After a loss or a leader
//! change, the store starts a new session.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use trunkline_types::transactions::TransactionNumber;
use trunkline_types::{
    Incarnation, LogId, LogPrefix, MessageId, NodeId, ProducerSeq, Sequence, TopicId, hash64,
};

/// The sender of a report: a store, and which start (incarnation) of that store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportSource {
    /// The store's node ID.
    pub store: NodeId,
    /// The store's incarnation.
    pub incarnation: Incarnation,
}

/// A store's notice to the Raft leader that messages are on its disk and need IDs.
///
/// Reports form a *session*. Its first report lists all such messages, and later ones list only changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of the session. A higher number replaces the store's earlier session.
    pub session: u64,
    /// Whether this report starts the session and thus replaces everything that the store reported before.
    pub first: bool,
    /// The logs that have changed since the session's previous report.
    pub logs: Vec<LogReport>,
}

/// The part of a store's [`Report`] that states how much of one [origin log](crate#logs) is on its disk, and the topics
/// and producers of the messages there that need IDs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogReport {
    /// The log's ID.
    pub log: LogId,
    /// The log that the writer used before this one, unless this is its first for the bucket and [lane](crate#logs)
    /// since it started.
    pub predecessor: Option<Predecessor>,
    /// The log position of the first record in `runs`.
    pub from: Sequence,
    /// The position of the first record that is not on the store's disk. It replaces the previous value. 0 removes the
    /// log from the session.
    pub durable_end: Sequence,
    /// The topics and producers of consecutive records. They may end before `durable_end`.
    pub runs: Vec<Run>,
    /// The dependencies of the batches that start in `runs`, in log order.
    pub dependencies: Vec<Dependency>,
}

/// Records of another [origin log](crate#logs) that must get their IDs before a batch. The batch's primary sets it, so that
/// the batch does not overtake earlier pushes to its partition in the same datacenter (I8).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dependency {
    /// The log position of the batch's first record.
    pub batch: Sequence,
    /// The records that get their IDs first.
    pub awaited: LogPrefix,
}

/// The summary that a store sends once per second to the leader of a Raft group that assigns message IDs. The leader
/// uses it to decide when messages may expire, and when the length of an [origin log](crate#logs) is final.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreProgress {
    /// The store has saved the [order events](crate#events) up to and including this Raft index. The other fields are
    /// as of this index.
    pub event_index: u64,
    /// The logs whose writer has stopped appending and whose final length is not committed yet. Each has the position
    /// of its first record that is not on the store's disk.
    pub ended: BTreeMap<LogId, Sequence>,
    /// The logs whose final length is committed, and of which the store lacks records. Each has a position as in `ended`.
    pub incomplete: BTreeMap<LogId, Sequence>,
    /// Updates for some topics. Earlier values stay valid for the topics that are not listed.
    pub topics: Vec<(TopicId, TopicProgress)>,
}

/// A store's report on one topic: how far it can read the topic, and which messages exceed the topic's size limit.
/// The leader uses it to decide which messages to remove.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicProgress {
    /// The store can serve all messages below this ID, except expired ones.
    pub readable_end: MessageId,
    /// The IDs below this one exceed the topic's retention size.
    pub excess_below: MessageId,
    /// The retention size from which the store computed `excess_below`. 0 means no limit.
    pub bytes_limit: u64,
}

/// A description of consecutive messages (records) in a store's [origin log](crate#logs), without their payloads. It
/// has all that is needed to give them IDs.
///
/// The records belong to one topic. They have either no producer, or one producer and consecutive producer sequence
/// numbers. They can belong to several [batches](crate#logs), unless `batch_continues` is set.
// The order of the fields is part of the format on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The topic of the records.
    pub topic: TopicId,
    /// The number of records.
    pub count: u64,
    /// The first record's producer ID and producer sequence number, if the records have them.
    pub producer_seq: Option<ProducerSeq>,
    /// Whether the next run has further records of the same batch. It is set on all runs of a batch except the last.
    pub batch_continues: bool,
    /// For conditional records (I13): they are discarded if another origin log has got this ID or a higher one in the
    /// topic. The records of a transactional producer have their [transaction](Self::transaction) here. 0 for other records.
    pub seen_below: MessageId,
}

impl Run {
    /// Returns a run of one record that ends its batch. `producer_seq` is the record's producer ID and producer
    /// sequence number, if it has them.
    pub fn single(topic: TopicId, producer_seq: Option<ProducerSeq>) -> Self {
        Self { topic, count: 1, producer_seq, batch_continues: false, seen_below: MessageId(0) }
    }

    /// Returns the transaction to which the records belong, if their producer is transactional.
    pub fn transaction(&self) -> Option<TransactionNumber> {
        self.producer_seq?.producer.is_transactional().then_some(TransactionNumber(self.seen_below.0))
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

/// A link from a store's log of accepted messages ([origin log](crate#logs)) to the log that the store wrote just
/// before. Both logs have the same bucket and the same *lane*: a store keeps separate logs, called lanes, for small and
/// for large payloads.
///
/// The messages of the earlier log normally get their IDs first. That keeps a producer's messages in order when the
/// store switches logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Predecessor {
    /// The earlier log's ordinal, which numbers the writer's logs for this bucket and lane, starting at 1.
    #[n(0)]
    pub ordinal: u32,
    /// The position after the earlier log's last record. Unless `overtaking` is set, no record of the new log gets an
    /// ID until the earlier log is ordered up to here.
    #[n(1)]
    pub end: Sequence,
    /// Whether the new log's records may get their IDs first. A store sets it after an outage, so that new messages do
    /// not wait until the earlier log has been replicated.
    #[n(2)]
    pub overtaking: bool,
}

/// Returns a checksum (XXH3-64) of how much of each [origin log](crate#logs) a store has on disk.
///
/// A store reports only changes to the Raft leader. Both sides compute this checksum over the resulting state, and a
/// difference shows that a report was lost.
///
/// `logs` pairs each log's ID with the position of its first record that is not on disk. It must be sorted by log ID.
/// The checksum covers these fields of each pair, in big-endian order: bucket (2 bytes), node (8), incarnation counter
/// (4), incarnation random (8), lane (1), ordinal (4) and sequence (8).
pub fn digest(logs: impl IntoIterator<Item = (LogId, Sequence)>) -> u64 {
    let mut bytes = Vec::new();
    for (log, durable_end) in logs {
        bytes.extend(log.bucket.0.to_be_bytes());
        bytes.extend(log.node.0.to_be_bytes());
        bytes.extend(log.incarnation.counter.to_be_bytes());
        bytes.extend(log.incarnation.random.to_be_bytes());
        bytes.extend(log.lane.0.to_be_bytes());
        bytes.extend(log.ordinal.0.to_be_bytes());
        bytes.extend(durable_end.0.to_be_bytes());
    }
    hash64(&bytes)
}

#[cfg(test)]
mod tests {
    use trunkline_types::{Bucket, Lane, Ordinal};

    use super::*;

    #[test]
    fn golden_digest() {
        let incarnation = Incarnation { counter: 3, random: 4 };
        let log =
            LogId { bucket: Bucket(1), node: NodeId(2), incarnation, lane: Lane(0), ordinal: Ordinal(5) };
        assert_eq!(digest([]), hash64(b""));
        assert_eq!(
            digest([(log, Sequence(7))]),
            hash64(&[
                0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 5, 0, 0, 0, 0,
                0, 0, 0, 7
            ])
        );
        assert_ne!(digest([(log, Sequence(7))]), digest([(log, Sequence(8))]));
    }
}
