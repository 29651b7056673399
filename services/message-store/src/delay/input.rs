//! The input that schedulers send to the worker.

use tokio::sync::oneshot;
use trunkline_ports::Batch;
use trunkline_types::TopicId;

/// Changes to the index of the delay log `log`. They pass through the worker, so that they cannot follow the deletion of
/// that index.
#[derive(Debug)]
pub(crate) struct IndexWrite {
    pub(crate) log: TopicId,
    /// The number of the scheduler.
    pub(crate) scheduler: u64,
    pub(crate) rows: Batch,
    /// Notified when the rows, and all earlier writes, are durable.
    pub(crate) written: Option<oneshot::Sender<()>>,
}
