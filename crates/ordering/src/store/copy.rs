//! A group's index as copied from another store. A store needs a copy if the group no longer
//! retains the events that it has missed.

use std::collections::BTreeMap;

use trunkline_types::{IntervalSet, MessageId, NodeId, ProducerId, Sequence, TopicId};

use super::log::LogNo;

/// How far one origin log is ordered, according to the store from which a [`CopiedIndex`] was copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopiedLog {
    /// The log's local number in this store.
    pub log: LogNo,
    /// The group's number for the log, or `None` if the log is closed.
    pub number: Option<u32>,
    /// The log's first unordered sequence.
    pub ordered: Sequence,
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
    /// The ID of the topic's first message. It is 1 unless the topic is restored.
    pub first_id: MessageId,
    /// The event index at which the topic was deleted, or 0 if it exists.
    pub deleted_at: u64,
    /// The topic's next message ID.
    pub next: MessageId,
    /// The first message ID that has not been trimmed.
    pub trimmed: MessageId,
}

/// The ordering state of some buckets, copied from another store. A store needs such a copy if it has missed order
/// events that the ordering group no longer retains.
///
/// The rows that map message IDs to records are not included, because the caller writes those directly to disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopiedIndex {
    /// The origin logs of those buckets that are not yet closed in this store.
    pub logs: Vec<CopiedLog>,
    /// The topics of those buckets.
    pub topics: Vec<CopiedTopic>,
    /// For each node, the counter below which its incarnations have ended.
    pub incarnations_ended: Vec<(NodeId, u32)>,
    /// The events up to this Raft index are durable in every datacenter.
    pub durable_everywhere: u64,
    /// The copy reflects the events up to and including this Raft index.
    pub event_index: u64,
    /// The producer sequence numbers that have message IDs, for each topic and producer.
    pub producers: BTreeMap<(TopicId, ProducerId), IntervalSet>,
}
