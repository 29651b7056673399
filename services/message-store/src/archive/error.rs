//! The reasons why an upload fails.

use thiserror::Error;
use trunkline_api::Status;
use trunkline_ports::objects::KeyError;

use crate::error::StoreError;
use crate::objects::locations::ReadError;

/// The reason why an upload or its commit has failed. Its task tries again later.
#[derive(Debug, Error)]
pub(super) enum UploadError {
    /// The local messages cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The object to rewrite cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The fields are the location and the cause.
    #[error("{0}: {1}")]
    Location(String, String),
    /// A call to the ordering group has failed.
    #[error(transparent)]
    Group(#[from] Status),
    #[error("the leader of the ordering group is not known")]
    NoLeader,
    #[error(
        "the ordering group does not permit the upload now, for example because a datacenter is unreachable"
    )]
    Refused,
    #[error("a trim, another upload or a change of the locations has overtaken the upload")]
    Overtaken,
}
