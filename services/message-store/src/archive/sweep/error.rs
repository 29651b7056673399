//! The reasons why the sweep of a bucket is unfinished.

use thiserror::Error;
use trunkline_ports::objects::ObjectError;

use crate::error::StoreError;
use crate::objects::locations::ReadError;
use crate::objects::marker::MarkerError;

/// The reason why a step of a sweep has failed. The bucket is swept again later.
#[derive(Debug, Error)]
pub(super) enum SweepError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Marker(#[from] MarkerError),
    #[error(transparent)]
    Request(#[from] ObjectError),
    #[error(transparent)]
    Read(#[from] ReadError),
}
