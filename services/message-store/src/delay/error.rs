//! The errors of a scheduler.

use thiserror::Error;
use trunkline_api::Status;
use trunkline_ports::StorageError;

use crate::error::{StoreError, WorkerStopped};

/// The reason why a step of a scheduler has failed. The scheduler tries again.
#[derive(Debug, Error)]
pub(super) enum DelayError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Stopped(#[from] WorkerStopped),
    /// A call to a voter has failed, or the primary has rejected a copy.
    #[error(transparent)]
    Rejected(#[from] Status),
    #[error("the leader of the ordering group is not known")]
    NoLeader,
    #[error("the copy with release number {0} got no ID")]
    NotOrdered(u64),
}
