//! The error for a location that cannot be opened.

use thiserror::Error;

/// The reason why a location cannot be opened. The text has no secret.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct InvalidLocation(pub(crate) String);
