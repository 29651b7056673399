//! The Raft entries of an ordering group and their encoding.
//!
//! An entry is a format version byte followed by postcard data. Assignments have their own compact encoding,
//! in the `assignment` module. A single message costs about 12 bytes, and a message in a long run less than
//! one. Entries contain no message IDs, because those are computed when the entry is applied.

mod assignment;
mod trim;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use trunkline_types::{Bucket, Incarnation, Lane, LogId, NodeId, Ordinal, ProducerId, TopicId};

use super::commit_time::EntryTime;
use super::retention::Retention;
pub use trim::{Trim, TrimPart};

/// The format version, which is the first byte of every encoded entry.
pub const FORMAT: u8 = 4;

/// A Raft log entry of an ordering group. Add new variants at the end, because a variant's index is its tag
/// on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// Creates a topic unless one with that name exists.
    CreateTopic {
        /// The topic's name.
        name: String,
        /// The encoded topic options. This crate only compares them bytewise.
        options: Vec<u8>,
        /// The retention settings from those options.
        retention: Retention,
    },
    /// Deletes a topic.
    DeleteTopic {
        /// The topic's ID. With a name, a late retry could delete a newer topic of the same name.
        topic: TopicId,
    },
    /// Assigns message IDs to records.
    Assign(#[serde(with = "assignment")] Assignment),
    /// Records that a node's older incarnations have ended, so that their logs can be closed.
    EndIncarnations {
        /// The node that has restarted.
        #[serde(with = "node_number")]
        node: NodeId,
        /// All incarnations with a lower counter have ended.
        counter: u32,
    },
    /// Closes logs that have ended and whose records are all ordered and durable on every replica.
    CloseLogs {
        /// The number and exclusive end of each log.
        logs: Vec<(u32, u64)>,
    },
    /// Drops the deduplication state of expired producers.
    ForgetProducers {
        /// The topic of the producers.
        topic: TopicId,
        /// Each producer's number and the Raft index of its last push. A producer that has pushed since then
        /// is kept.
        producers: Vec<(u32, u64)>,
    },
    /// Replaces a topic's options, as a compare-and-swap.
    ConfigureTopic {
        /// The topic to update.
        topic: TopicId,
        /// The expected [`Topic::config_index`](super::Topic::config_index). The update is rejected if the
        /// topic's differs.
        config_index: u64,
        /// The new encoded options.
        options: Vec<u8>,
        /// The retention settings from the new options.
        retention: Retention,
    },
    /// Removes expired messages and advances the group's time.
    Trim(Trim),
    /// Fences a replaced store. Assignments proposed under an older map are rejected from now on, because
    /// they may rely on that store's reports.
    Fence {
        /// The replaced store, or `EXPANSION_FENCE` if datacenters were added.
        #[serde(with = "node_number")]
        store: NodeId,
        /// The lowest map version under which assignments are still accepted.
        map_version: u64,
    },
}

/// Lists records that are durable in two datacenters, in the order in which they get message IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The map version under which the leader counted the reports. The whole assignment is rejected if this
    /// is below the group's fence.
    pub map_version: u64,
    /// The group's new time, or `None` to keep the time of the previous entry.
    pub time: Option<EntryTime>,
    /// Events up to and including this Raft index are durable in two datacenters and are dropped from the
    /// history. 0 drops nothing.
    pub events_trim: u64,
    /// The records to order, grouped by origin log.
    pub logs: Vec<LogPart>,
}

/// The part of an assignment that covers consecutive records of one origin log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPart {
    /// The origin log.
    pub log: LogReference,
    /// The sequence at which `runs` starts. Records that are already ordered are skipped. A part that would
    /// leave a gap is rejected.
    pub from: u64,
    /// The records. Empty if the part only opens the log.
    pub runs: Vec<PartRun>,
}

/// Refers to an origin log in an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogReference {
    /// The number that the group assigned when it opened the log, starting at 1.
    Number(u32),
    /// The full ID, for a log that has no number yet. Applying it opens the log.
    Id {
        /// The log's ID.
        log_id: LogId,
        /// The preceding log. It is `None` exactly if this is the incarnation's first log for the bucket and
        /// lane.
        predecessor: Option<Predecessor>,
    },
}

/// The previous origin log of the same incarnation, bucket and lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// The predecessor's ordinal.
    pub ordinal: u32,
    /// The predecessor's exclusive end. Unless `overtaking` is set, no record of the new log gets an ID until
    /// the predecessor is ordered up to here.
    pub end: u64,
    /// Whether the new log may be ordered before the predecessor's backlog. This happens after an outage.
    pub overtaking: bool,
}

/// A run of consecutive records in the compact form that entries use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartRun {
    /// The topic and producer of the records.
    pub kind: RunKind,
    /// The number of records, at least 1.
    pub count: u64,
}

/// The topic and producer of a [`PartRun`]. Topics are identified by their counter alone, because the log
/// determines the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunKind {
    /// The run continues the log's previous record: it has the same topic and producer, and the next sequence
    /// numbers. Records are immutable, so the meaning does not depend on when the entry is applied.
    Continuation,
    /// Records without a producer, for the topic with this counter.
    Topic(u64),
    /// Records of one producer, with consecutive sequence numbers.
    WithProducer {
        /// The counter part of the topic's ID.
        topic_counter: u64,
        /// The producer of the records.
        producer: ProducerReference,
        /// The producer's sequence number of the first record.
        sequence: u64,
    },
}

/// Refers to a producer in an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProducerReference {
    /// The number that the group assigned to the producer within the topic, starting at 1.
    Number(u32),
    /// The full ID, for a producer that has no number yet.
    Id(ProducerId),
}

/// The reason why bytes cannot be decoded as an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidEntry {
    /// The entry has this unsupported format version.
    #[error("the entry has format {0}, but this version supports only format {FORMAT}")]
    Format(u8),
    /// The bytes are corrupt. The field holds the decoder's error.
    #[error("malformed entry: {0}")]
    Malformed(String),
}

impl Entry {
    /// Encodes the entry for the Raft log.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![FORMAT]).expect("writing to memory cannot fail")
    }

    /// Decodes the result of [`Entry::encode`].
    ///
    /// # Errors
    /// Returns [`InvalidEntry`] if the format version is unsupported or the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidEntry> {
        match bytes.split_first() {
            Some((&FORMAT, entry)) => {
                postcard::from_bytes(entry).map_err(|error| InvalidEntry::Malformed(error.to_string()))
            }
            Some((&format, _)) => Err(InvalidEntry::Format(format)),
            None => Err(InvalidEntry::Malformed("empty".to_owned())),
        }
    }
}

/// Serializes a node ID as an integer instead of its default hexadecimal string.
pub(super) mod node_number {
    use super::{Deserialize as _, NodeId, Serialize as _};

    pub(in crate::group) fn serialize<S: serde::Serializer>(
        node: &NodeId,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        node.0.serialize(serializer)
    }

    pub(in crate::group) fn deserialize<'de, D: serde::Deserializer<'de>>(
        deserializer: D,
    ) -> Result<NodeId, D::Error> {
        u64::deserialize(deserializer).map(NodeId)
    }
}

/// Serializes a log ID as a tuple of integers.
pub(super) mod log_name {
    use super::{Bucket, Deserialize as _, Incarnation, Lane, LogId, NodeId, Ordinal, Serialize as _};

    pub(in crate::group) fn serialize<S: serde::Serializer>(
        log: &LogId,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        (log.bucket.0, log.node.0, log.incarnation.counter, log.incarnation.random, log.lane.0, log.ordinal.0)
            .serialize(serializer)
    }

    pub(in crate::group) fn deserialize<'de, D: serde::Deserializer<'de>>(
        deserializer: D,
    ) -> Result<LogId, D::Error> {
        let (bucket, node, counter, random, lane, ordinal) =
            <(u16, u64, u32, u64, u8, u32)>::deserialize(deserializer)?;
        let incarnation = Incarnation { counter, random };
        Ok(LogId {
            bucket: Bucket(bucket),
            node: NodeId(node),
            incarnation,
            lane: Lane(lane),
            ordinal: Ordinal(ordinal),
        })
    }
}

#[cfg(test)]
mod tests;
