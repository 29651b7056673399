//! The inputs of the catalog: order events, and copies.
//!
//! A copy is a group's index as copied from another store. A store needs a copy if the group no longer
//! retains the events that it has missed.

use std::collections::BTreeMap;

use thiserror::Error;
use trunkline_types::archive::{ArchiveState, ArchivedObject};
use trunkline_types::compaction::Compaction;
use trunkline_types::{IntervalSet, LogId, MessageId, NodeId, ProducerId, Sequence, TopicId};

use super::log::LogNo;
use super::topic::TransactionBounds;
use crate::group::{self, OrderEvent};

/// How far message IDs are assigned in one [origin log](crate#logs), according to the store from which a
/// [`CopiedIndex`] was copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopiedLog {
    /// The log's local number in this store.
    pub log: LogNo,
    /// The number by which the Raft group refers to the log, or `None` if the log's length is final.
    pub number: Option<u32>,
    /// The position of the first record that has neither got an ID nor been discarded.
    pub first_unordered: Sequence,
    /// The end of a closed log, if a recovery has lost its ordered records from there on.
    pub cut_at: Option<Sequence>,
}

/// One topic's metadata and range of message IDs, according to the store from which a [`CopiedIndex`] was copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopiedTopic {
    /// The topic's ID.
    pub topic: TopicId,
    /// The topic's name.
    pub name: String,
    /// The encoded topic options.
    pub options: Vec<u8>,
    /// The Raft index of the entry that deleted the topic, or 0 if the topic exists.
    pub deleted_at: u64,
    /// The topic's next message ID.
    pub next: MessageId,
    /// The first ID that has not been trimmed.
    pub trimmed: MessageId,
    /// The topic's latest compaction.
    pub compaction: Option<Compaction>,
    /// The state of the topic's archive, unless it has never changed.
    pub archive: Option<ArchiveState>,
    /// The topic's open and aborted transactions. The caller must write the aborted ranges first.
    pub transactions: TransactionBounds,
}

/// The topics, logs and producers of some [buckets](crate#logs) (shards of topics), copied from another store.
///
/// A store normally learns this state from [order events](crate#events), the stream of results that a Raft group sends.
/// It needs a copy if the group no longer retains the events that it has missed. The rows that map message IDs to
/// stored messages are not included, because the caller writes those directly to disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopiedIndex {
    /// The [origin logs](crate#logs) of those buckets whose length is not yet final in this store.
    pub logs: Vec<CopiedLog>,
    /// The topics of those buckets.
    pub topics: Vec<CopiedTopic>,
    /// Each store that has restarted, with its number of starts. The logs of its earlier starts get no new records.
    pub incarnations_ended: Vec<(NodeId, u32)>,
    /// The events up to this Raft index are durable in every datacenter.
    pub durable_everywhere: u64,
    /// The copy reflects the events up to and including this Raft index.
    pub event_index: u64,
    /// The producer sequence numbers that have message IDs, for each topic and producer.
    pub producers: BTreeMap<(TopicId, ProducerId), IntervalSet>,
    /// The rows of archived objects that this store may lack, in ID order for each topic.
    pub objects: BTreeMap<TopicId, Vec<ArchivedObject>>,
}

/// The events of one Raft entry, owned by the store that has received them.
pub type EntryEvents = group::EntryEvents<Vec<OrderEvent>>;

/// The error for a result of a Raft entry (an [order event](crate#events)) that does not follow from those that the
/// store has applied, for example because it leaves a gap in a topic's IDs. The event was not applied, but the events
/// before it were.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InconsistentEvent {
    /// The event refers to a log number that no `LogOpened` event has defined.
    #[error("an order event refers to log number {0}, which was not opened")]
    UnknownNumber(u32),
    /// The event's records do not start at the log's first unordered sequence.
    #[error("an order event orders log {log} from {from}, but this store has it ordered up to {ordered}")]
    LogGap {
        /// The log's ID.
        log: LogId,
        /// The event's first sequence.
        from: Sequence,
        /// The first unordered sequence in this store.
        ordered: Sequence,
    },
    /// The event's IDs do not start at the topic's next ID.
    #[error("an order event assigns ID {first} in topic {topic}, but this store expects {next}")]
    TopicGap {
        /// The topic's ID.
        topic: TopicId,
        /// The event's first message ID.
        first: MessageId,
        /// The topic's next message ID in this store.
        next: MessageId,
    },
}
