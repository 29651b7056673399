//! The messages that a store sends to the leader of an ordering group.
//!
//! A *report session* is a stream of [`Report`]s. The first lists all records that are durable in the store
//! and not yet ordered, and the later ones list only changes. Once per second, the store also sends a
//! [`StoreProgress`], and a digest with which the leader detects a lost report. After a loss or a leader
//! change, the store starts a new session.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_types::{Incarnation, LogId, MessageId, NodeId, Sequence, TopicId};

use super::predecessor::Predecessor;
use super::run::Run;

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
    /// The logs whose final length is committed, and of which the store lacks records.
    pub incomplete: BTreeSet<LogId>,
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
