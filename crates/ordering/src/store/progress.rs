//! The progress report that a store sends to each ordering group once per second.

use trunkline_types::{LogId, Sequence};

/// The extent of one log's durable records in this store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogProgress {
    /// The log's ID.
    pub log: LogId,
    /// The exclusive end of the durable records, or 1 if there are none.
    pub durable_end: Sequence,
}

/// A store's progress report for one ordering group.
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
