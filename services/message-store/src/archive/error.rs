//! The reasons why an upload fails.

use thiserror::Error;
use trunkline_api::Status;

use crate::error::StoreError;

/// The reason why an upload or its commit has failed. Its task tries again later.
#[derive(Debug, Error)]
pub(super) enum UploadError {
    /// The messages cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A call to the ordering group has failed.
    #[error(transparent)]
    Group(#[from] Status),
}
