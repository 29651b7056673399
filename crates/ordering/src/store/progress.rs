//! The progress report that a store sends to each ordering group once per second.

use trunkline_types::{LogId, Sequence};

/// How much of one origin log is durable in this store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogProgress {
    /// The log's ID.
    pub log: LogId,
    /// The exclusive end of the durable records, or 1 if there are none.
    pub durable_end: Sequence,
}

/// The summary that a store sends to an ordering group once per second. It states up to which Raft index the store has
/// saved the group's order events. For origin logs that get no more records, it also states how many records the store
/// has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreProgress {
    /// The events up to and including this Raft index are durable in the store.
    pub event_index: u64,
    /// Closed logs of which the store is missing records.
    pub incomplete: Vec<LogProgress>,
    /// Logs that have ended but are not closed. Empty ones are listed too, because the leader treats an
    /// omitted log as unknown.
    pub ended: Vec<LogProgress>,
}
