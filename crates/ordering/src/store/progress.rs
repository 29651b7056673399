//! The progress report that a store sends to each ordering group once per second.

use trunkline_types::{LogId, Sequence};

/// How much of one [origin log](crate#logs), a log of one store's accepted messages, is on this store's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogProgress {
    /// The log's ID.
    pub log: LogId,
    /// The position of the first record that is not on disk, which is 1 if none is.
    pub durable_end: Sequence,
}

/// The summary that a store sends once per second to a Raft group that assigns message IDs. It states how much of the
/// group's output ([order events](crate#events)) the store has saved. For [origin logs](crate#logs) that get no new
/// messages, it also states how many messages the store has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreProgress {
    /// The events up to and including this Raft index are durable in the store.
    pub event_index: u64,
    /// The logs whose final length is committed, and of which the store lacks records.
    pub incomplete: Vec<LogProgress>,
    /// The logs whose writer has stopped appending, and whose final length is not committed yet. Empty ones are listed
    /// too, because the leader treats an omitted log as unknown.
    pub ended: Vec<LogProgress>,
}
