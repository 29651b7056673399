//! The error for invalid messages from peers.

use thiserror::Error;
use trunkline_api::Status;
use trunkline_types::limits::PEER_NUMBER_MAX;

/// The error for a peer's message with a missing or invalid field. Contains the name of the field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("malformed message: {0}")]
pub struct Malformed(pub &'static str);

impl From<Malformed> for Status {
    fn from(malformed: Malformed) -> Self {
        Self::invalid_argument(malformed.to_string())
    }
}

/// Checks a counter received from a peer, so that later arithmetic on it cannot overflow.
///
/// # Errors
/// [`Malformed`] with the name `field` if the number exceeds [`PEER_NUMBER_MAX`].
pub fn number(number: u64, field: &'static str) -> Result<u64, Malformed> {
    if number <= PEER_NUMBER_MAX { Ok(number) } else { Err(Malformed(field)) }
}
