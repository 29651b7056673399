//! The steps of a repair that need the worker.

use std::sync::Arc;

use tokio::sync::oneshot;
use trunkline_ordering::store::LogNo;
use trunkline_types::{LogId, Sequence};
use trunkline_wire::internal::Record;

/// A request from a task that repairs a record or a chunk.
#[derive(Debug)]
pub(crate) enum RepairInput {
    /// Returns the addresses of the replicas to repair a record from, or `None` if the record was dropped.
    Replicas { log: LogId, seq: Sequence, reply: oneshot::Sender<Option<Vec<Arc<str>>>> },
    /// Writes a repaired record, and replies when it is durable.
    Rewrite { log: LogId, at: (LogNo, Sequence), record: Record, reply: oneshot::Sender<()> },
}
