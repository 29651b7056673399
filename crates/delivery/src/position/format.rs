//! One byte of version, then postcard, then perhaps an appendix.
//!
//! The appendix has the names of dead letters. Earlier builds of this version do not read that far and do without them, so
//! both can be voters of one group (docs/adr/0016-the-name-of-a-dead-letter-is-committed.md).

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// Of entries, answers and snapshots alike. New kinds are appended to their enums; anything else takes a new version.
const VERSION: u8 = 3;

/// Bytes that this version cannot read. In a committed entry or a snapshot it ends the process: to go on without it
/// would be another state than the other voters have.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Unreadable {
    #[error("format version {0} of a position group's data is not known here (known: {VERSION})")]
    Version(u8),
    #[error("malformed data of a position group: {0}")]
    Malformed(String),
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    encode_large(value, 0)
}

/// `bytes`: about as many as it will be. What is large would be moved again and again while it grows.
pub(super) fn encode_large(value: &impl Serialize, bytes: usize) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(1 + bytes);
    encoded.push(VERSION);
    postcard::to_extend(value, encoded).expect("plain data in memory always encodes")
}

/// An empty one takes no byte.
pub(super) fn append(encoded: Vec<u8>, appendix: &BTreeMap<u64, impl Serialize>) -> Vec<u8> {
    if appendix.is_empty() {
        return encoded;
    }
    postcard::to_extend(appendix, encoded).expect("plain data in memory always encodes")
}

/// A value and its appendix.
pub(super) fn decode<T: DeserializeOwned, A: DeserializeOwned + Default>(
    bytes: &[u8],
) -> Result<(T, A), Unreadable> {
    let malformed = |error: postcard::Error| Unreadable::Malformed(error.to_string());
    match bytes.split_first() {
        Some((&VERSION, body)) => match postcard::take_from_bytes(body).map_err(malformed)? {
            (value, []) => Ok((value, A::default())),
            (value, appendix) => Ok((value, postcard::from_bytes(appendix).map_err(malformed)?)),
        },
        Some((&version, _)) => Err(Unreadable::Version(version)),
        None => Err(Unreadable::Malformed("empty".to_owned())),
    }
}
