//! The encoding of entries, results and snapshots: a version byte followed by a postcard value.

use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// The format version. Adding an enum variant or an extension at the end is compatible; any other change needs a new version.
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
    decode_all(body(bytes)?)
}

/// Decodes a pair, or only its first value. The second then has its default.
pub(super) fn decode_extended<T: DeserializeOwned, E: DeserializeOwned + Default>(
    bytes: &[u8],
) -> Result<(T, E), DecodeError> {
    let (value, rest) =
        postcard::take_from_bytes(body(bytes)?).map_err(|error| DecodeError::Malformed(error.to_string()))?;
    Ok((value, if rest.is_empty() { E::default() } else { decode_all(rest)? }))
}

fn body(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    match bytes.split_first() {
        Some((&VERSION, body)) => Ok(body),
        Some((&version, _)) => Err(DecodeError::Version(version)),
        None => Err(DecodeError::Malformed("empty".to_owned())),
    }
}

fn decode_all<T: DeserializeOwned>(body: &[u8]) -> Result<T, DecodeError> {
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        Ok(_) => Err(DecodeError::Malformed("trailing bytes".to_owned())),
        Err(error) => Err(DecodeError::Malformed(error.to_string())),
    }
}

/// Encodes a protobuf enum as its number.
pub(super) mod enumeration {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<T: Copy + Into<i32>, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_i32((*value).into())
    }

    pub(crate) fn deserialize<'de, T: TryFrom<i32>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        T::try_from(i32::deserialize(from)?).map_err(|_| D::Error::custom("unknown enum value"))
    }
}
