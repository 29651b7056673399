//! The encoding of version 1: a format number, followed by a postcard value.

use serde::Serialize;
use serde::de::DeserializeOwned;
use trunkline_types::stored::DecodeError;

/// Returns `prefix`, followed by `value`.
pub(crate) fn write(prefix: &[u8], value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, prefix.to_vec()).expect("writing to memory cannot fail")
}

/// Decodes the value that follows `format`, and returns it with the remaining bytes.
pub(crate) fn take<'a, T: DeserializeOwned>(
    format: &[u8],
    bytes: &'a [u8],
) -> Result<(T, &'a [u8]), DecodeError> {
    match (bytes.strip_prefix(format), bytes.first()) {
        (Some(body), _) => postcard::take_from_bytes(body).map_err(DecodeError::malformed),
        (None, Some(&other)) => Err(DecodeError::Format(other)),
        (None, None) => Err(DecodeError::malformed("empty")),
    }
}

/// Like [`take`], for a value that ends the data.
pub(crate) fn read<T: DeserializeOwned>(format: &[u8], bytes: &[u8]) -> Result<T, DecodeError> {
    match take(format, bytes)? {
        (value, []) => Ok(value),
        _ => Err(DecodeError::malformed("trailing bytes")),
    }
}
