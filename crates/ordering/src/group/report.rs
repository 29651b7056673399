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

/// A store's report of the records that are durable there and not yet ordered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The report session. A higher number replaces the store's earlier session.
    pub session: u64,
    /// Whether this report starts the session and thus replaces everything that the store reported before.
    pub first: bool,
    /// The logs that have changed since the session's previous report.
    pub logs: Vec<LogReport>,
}

/// The part of a [`Report`] that covers one origin log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogReport {
    /// The log's ID.
    pub log: LogId,
    /// The preceding log, unless this is the incarnation's first for the bucket and lane.
    pub predecessor: Option<Predecessor>,
    /// The sequence at which `runs` starts.
    pub from: Sequence,
    /// The exclusive end of the store's durable records. It replaces the previous value. 0 removes the log
    /// from the session.
    pub durable_end: Sequence,
    /// The topics and producers of consecutive records. They may end before `durable_end`.
    pub runs: Vec<Run>,
}

/// The summary that a store sends to an ordering group once per second. The leader uses it to decide when messages
/// can be removed and origin logs closed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreProgress {
    /// The events up to and including this Raft index are durable in the store. The other fields are as of
    /// this index.
    pub event_index: u64,
    /// The exact, exclusive durable end of each log that has ended but is not closed.
    pub ended: BTreeMap<LogId, Sequence>,
    /// Closed logs of which the store is missing records.
    pub incomplete: BTreeSet<LogId>,
    /// Updates for some topics. Earlier values stay valid for the topics that are not listed.
    pub topics: Vec<(TopicId, TopicProgress)>,
}

/// A store's report on one topic: how far it can read the topic, and which messages exceed the topic's size limit.
/// The leader uses it to decide which messages to remove.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicProgress {
    /// The store can read all IDs below this one, except trimmed ones.
    pub readable_end: MessageId,
    /// The IDs below this one exceed the topic's retention size.
    pub excess_below: MessageId,
    /// The retention size from which the store computed `excess_below`. 0 means no limit.
    pub bytes_limit: u64,
}
