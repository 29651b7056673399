//! The header fields with which a Kafka producer describes its batch.

use super::{COMPRESSION_BITS, COUNT_AT, HEADER_BYTES, VERSION, VERSION_AT, attributes, compression, field};
use crate::v1::Compression;

const PRODUCER_ID_AT: usize = 43;
const PRODUCER_EPOCH_AT: usize = 51;
const SEQUENCE_AT: usize = 53;
const TRANSACTIONAL: u16 = 0b1_0000;

/// Fields of a batch's header, which have not been validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The number of records.
    pub count: u32,
    /// `None` if the algorithm is unknown.
    pub compression: Option<Compression>,
    /// Whether the batch belongs to a transaction.
    pub is_transactional: bool,
    /// Kafka's producer ID. Negative unless the producer is idempotent.
    pub producer_id: i64,
    /// The epoch of that ID.
    pub producer_epoch: i16,
    /// The sequence number of the first record, from 0.
    pub sequence: i32,
}

impl Summary {
    /// Reads only the header, and so does not check the CRC. Returns `None` unless `batch` starts with one of version 2.
    pub fn of(batch: &[u8]) -> Option<Self> {
        (batch.len() >= HEADER_BYTES && batch[VERSION_AT] == VERSION).then(|| Self {
            count: u32::from_be_bytes(field(batch, COUNT_AT)),
            compression: compression::from_bits(attributes(batch) & COMPRESSION_BITS).ok(),
            is_transactional: attributes(batch) & TRANSACTIONAL != 0,
            producer_id: i64::from_be_bytes(field(batch, PRODUCER_ID_AT)),
            producer_epoch: i16::from_be_bytes(field(batch, PRODUCER_EPOCH_AT)),
            sequence: i32::from_be_bytes(field(batch, SEQUENCE_AT)),
        })
    }
}
