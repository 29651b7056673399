//! The steps of a repair that need the worker.

use std::sync::Arc;

use tokio::sync::oneshot;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{Discarded, LogNo};
use trunkline_types::{LogId, Sequence};
use trunkline_wire::internal::Record;

/// The ordered run from which the worker decides whether a record has expired.
#[derive(Debug)]
pub(crate) struct RunOnDisk {
    pub(crate) first: Sequence,
    pub(crate) run: OrderedRun,
    pub(crate) discarded: Option<Discarded>,
}

/// A request from a task that repairs a record or a chunk.
#[derive(Debug)]
pub(crate) enum RepairInput {
    /// A record of this log, for which a follower may be waiting, is readable again.
    Repaired(LogNo),
    /// Returns the addresses of the replicas to repair a record from, or `None` if the record was dropped or has expired.
    Replicas {
        log: LogId,
        seq: Sequence,
        order: Option<Box<RunOnDisk>>,
        reply: oneshot::Sender<Option<Vec<Arc<str>>>>,
    },
    /// Writes a repaired record, and replies when it is durable.
    Rewrite {
        log: LogId,
        at: (LogNo, Sequence),
        order: Option<Box<RunOnDisk>>,
        record: Record,
        reply: oneshot::Sender<()>,
    },
}
