//! Conversions between protobuf messages and the types of `trunkline_types`.
//!
//! A field that is missing or out of range yields [`Malformed`]. Because the message comes from a peer, that
//! error ends the call or stream, and never the process.

pub mod chunked_payload;
pub mod duration;
mod envelope;
mod letter_names;
mod log_name;
mod produced;
pub mod timestamp;

pub use letter_names::{from_letter_names, letter_names};
pub use produced::{from_produced, produced, produced_run, producer};
use thiserror::Error;
use trunkline_types::limits::PEER_NUMBER_MAX;

/// The error for a peer's message with a missing or invalid field. Contains the name of the field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("malformed message: {0}")]
pub struct Malformed(pub &'static str);

impl From<Malformed> for tonic::Status {
    fn from(malformed: Malformed) -> Self {
        Self::invalid_argument(malformed.to_string())
    }
}

/// Checks a counter received from a peer, so that later arithmetic on it cannot overflow.
///
/// # Errors
/// [`Malformed`] with the name `field` if the number exceeds [`PEER_NUMBER_MAX`].
pub fn number(number: u64, what: &'static str) -> Result<u64, Malformed> {
    if number <= PEER_NUMBER_MAX { Ok(number) } else { Err(Malformed(what)) }
}
