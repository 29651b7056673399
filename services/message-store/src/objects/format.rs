//! The format of an object: encrypted *blocks*, followed by a [footer](super::encryption) with their index.
//!
//! A block has about [`BLOCK_BYTES`] of whole batches, or one chunk of a large payload. A store's row has the hash of the footer,
//! and the footer has the key that authenticates each block and its position. A reader thus verifies every byte that it uses.

mod producers;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

use aws_lc_rs::digest::{SHA256, digest};
use trunkline_types::archive::ObjectDigest;

pub(crate) use self::producers::ProducerIndex;
pub(crate) use self::reader::{Block, BlockInfo, ObjectReader};
pub(crate) use self::writer::ObjectWriter;
pub(crate) use super::encryption::DecodeError;

/// The size at which a block of batches ends. The read of one message fetches about this much.
pub(crate) const BLOCK_BYTES: usize = 256 << 10;

fn footer_digest(footer: &[u8]) -> ObjectDigest {
    ObjectDigest(*digest(&SHA256, footer).as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}
