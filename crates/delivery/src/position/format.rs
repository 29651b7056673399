//! The encoding of entries, results and snapshots: a version byte followed by a postcard value.

use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// The format version. Adding an enum variant at the end is compatible; any other change needs a new version.
const VERSION: u8 = 12;

/// The error returned when a position group's Raft entry, result or snapshot is malformed or has an unknown format
/// version.
///
/// A voter that cannot decode a committed entry or a snapshot stops its process, because skipping the data would
/// make its state differ from that of the other voters.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The data has this unsupported format version.
    #[error("position group data has format version {0}, but this binary needs {VERSION}")]
    Version(u8),
    /// The data is not a valid encoding.
    #[error("malformed position group data: {0}")]
    Malformed(String),
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    encode_large(value, 0)
}

/// Encodes a value into a buffer with an initial capacity of `bytes`, which avoids repeated reallocation.
pub(super) fn encode_large(value: &impl Serialize, bytes: usize) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(1 + bytes);
    encoded.push(VERSION);
    postcard::to_extend(value, encoded).expect("plain data in memory always encodes")
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let body = match bytes.split_first() {
        Some((&VERSION, body)) => body,
        Some((&version, _)) => return Err(DecodeError::Version(version)),
        None => return Err(DecodeError::Malformed("empty".to_owned())),
    };
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        Ok(_) => Err(DecodeError::Malformed("trailing bytes".to_owned())),
        Err(error) => Err(DecodeError::Malformed(error.to_string())),
    }
}
