//! Conversions between protobuf messages and the types of `trunkline_types`.
//!
//! A field that is missing or out of range yields [`Malformed`]. Because the message comes from a peer, that
//! error ends the call or stream, and never the process.

pub mod chunked_payload;
mod dead_letter_keys;
pub mod duration;
mod envelope;
mod log_id;
mod producer_seq;
pub mod timestamp;

pub use dead_letter_keys::{dead_letter_keys, from_dead_letter_keys};
pub use producer_seq::{from_producer_seq, producer, producer_seq, producer_seq_run};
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
pub fn number(number: u64, field: &'static str) -> Result<u64, Malformed> {
    if number <= PEER_NUMBER_MAX { Ok(number) } else { Err(Malformed(field)) }
}
