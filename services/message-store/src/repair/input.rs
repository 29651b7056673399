//! The steps of a repair that need the worker.

use std::sync::Arc;

use tokio::sync::oneshot;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{Discarded, LogNo};
use trunkline_types::{LogId, MessageId, Sequence, TopicId};

use crate::log_batch::LogBatch;

/// The ordered run from which the worker decides whether a record has expired.
#[derive(Debug)]
pub(crate) struct RunOnDisk {
    pub(crate) first: Sequence,
    pub(crate) run: OrderedRun,
    pub(crate) discarded: Option<Discarded>,
    /// If the record is discarded, the last message before it in its batch.
    pub(crate) tail_of: Option<(TopicId, MessageId)>,
}

/// A request from a task that repairs a batch or a chunk.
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
    /// Writes a repaired batch, and replies when it is durable. `order` belongs to its last record.
    Rewrite {
        log: LogId,
        log_no: LogNo,
        order: Option<Box<RunOnDisk>>,
        batch: LogBatch,
        reply: oneshot::Sender<()>,
    },
}
