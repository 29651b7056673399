//! The encoding of a batch of messages, which is Apache Kafka's
//! [record batch](https://kafka.apache.org/documentation/#recordbatch), version 2.
//!
//! A batch has this form from the producer or push server to the disk and the pop server. Numbers are big-endian.
//!
//! ```text
//! offset  bytes  field
//!      0      8  base offset, ignored
//!      8      4  length of the rest
//!     12      4  leader epoch, ignored
//!     16      1  version
//!     17      4  CRC-32C of the rest
//!     21      2  attributes: the compression in bits 0 to 2, "log append time" in bit 3, and "transactional" in bit 4
//!     23      4  offset of the last record
//!     27      8  base timestamp
//!     35      8  highest timestamp
//!     43     14  Kafka's producer ID, epoch and sequence, ignored
//!     57      4  number of records
//!     61         the records, compressed together
//! ```

mod compression;
mod records;
mod rewrite;
mod selection;
mod stopped;
#[cfg(test)]
mod tests;

use bytes::{BufMut as _, Bytes};
use thiserror::Error;
use trunkline_types::limits::{DECOMPRESSED_BYTES_MAX, ENCODED_BATCH_RECORDS_MAX};

pub use self::records::{Record, Records, ShownTimestamp};
pub use self::selection::{control_batch, empty_batch, header_timestamp_ms};
pub use self::stopped::StoppedBatches;
use crate::v1::{Compression, Message};

/// The size of a batch's header.
pub const HEADER_BYTES: usize = 61;

const LENGTH_AT: usize = 8;
const EPOCH_AT: usize = 12;
const VERSION_AT: usize = 16;
const CRC_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;
const LAST_OFFSET_AT: usize = 23;
const BASE_TIMESTAMP_AT: usize = 27;
const HIGHEST_TIMESTAMP_AT: usize = 35;
const COUNT_AT: usize = 57;

const VERSION: u8 = 2;
const COMPRESSION_BITS: u16 = 0b111;
/// The records have no timestamps of their own. Kafka's clients show the batch's highest timestamp for each of them.
const LOG_APPEND_TIME: u16 = 0b1000;
const TRANSACTIONAL: u16 = 0b1_0000;

/// The reason why bytes are not a valid batch, as the rest of a sentence that starts with the name of their field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BatchError {
    /// The bytes do not follow the format. Holds the part that is wrong.
    #[error("is not a record batch of version 2: invalid {0}")]
    Malformed(&'static str),
    /// The batch was damaged after it was encoded.
    #[error("does not match its CRC")]
    Corrupt,
    /// The batch uses a feature of the format that Trunkline lacks.
    #[error("uses {0}, which is not supported")]
    Unsupported(&'static str),
    /// The batch has no records, or too many.
    #[error("has {0} records, 1 to {max} are allowed", max = ENCODED_BATCH_RECORDS_MAX)]
    Count(u32),
    /// Decompression was stopped at its limit.
    #[error("has more than {max} bytes after decompression", max = DECOMPRESSED_BYTES_MAX)]
    TooLarge,
}

/// An encoded batch with a valid header and CRC. Its records are checked when it is [opened](Self::open). Clones share
/// the bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordBatch {
    bytes: Bytes,
    compression: Compression,
}

impl RecordBatch {
    /// Checks the header and the CRC of exactly one batch. Neither copies nor decompresses it.
    ///
    /// # Errors
    /// Any [`BatchError`] except `TooLarge`.
    pub fn parse(bytes: Bytes) -> Result<Self, BatchError> {
        if bytes.len() < HEADER_BYTES || bytes[VERSION_AT] != VERSION {
            return Err(BatchError::Malformed("header"));
        }
        let number = |at| u32::from_be_bytes(field(&bytes, at));
        if number(LENGTH_AT) as usize != bytes.len() - EPOCH_AT {
            return Err(BatchError::Malformed("length"));
        }
        if number(CRC_AT) != crc_fast::crc32_iscsi(&bytes[ATTRIBUTES_AT..]) {
            return Err(BatchError::Corrupt);
        }
        let count = number(COUNT_AT);
        if !(1..=ENCODED_BATCH_RECORDS_MAX).contains(&count) {
            return Err(BatchError::Count(count));
        }
        if number(LAST_OFFSET_AT) != count - 1 {
            return Err(BatchError::Malformed("last offset"));
        }
        let attributes = attributes(&bytes);
        if attributes & !(COMPRESSION_BITS | LOG_APPEND_TIME | TRANSACTIONAL) != 0 {
            return Err(BatchError::Unsupported("control records or another attribute"));
        }
        Ok(Self { compression: compression::from_bits(attributes & COMPRESSION_BITS)?, bytes })
    }

    /// Encodes the payloads, keys, attributes, headers and timestamps of `messages`, without compression.
    ///
    /// If no message has a timestamp, the batch carries `push_time_ms` for Kafka's clients, in milliseconds since the
    /// Unix epoch.
    ///
    /// # Panics
    /// If there are no messages or more than [`ENCODED_BATCH_RECORDS_MAX`], or if they have 4 GiB.
    pub fn encode<'a, I>(messages: I, push_time_ms: u64) -> Self
    where
        I: IntoIterator<Item = &'a Message>,
        I::IntoIter: Clone,
    {
        let messages = messages.into_iter();
        let base = messages.clone().next().map_or(records::NO_TIMESTAMP, records::timestamp_of);
        // The capacity is exact, because growing would copy the payloads, and caches count only the length.
        let (mut count, mut capacity, mut highest) = (0_u32, HEADER_BYTES, records::NO_TIMESTAMP);
        for message in messages.clone() {
            capacity += records::encoded_bytes(message, i64::from(count), base);
            count += 1;
            highest = highest.max(records::timestamp_of(message));
        }
        assert!((1..=ENCODED_BATCH_RECORDS_MAX).contains(&count), "a batch cannot have {count} records");
        let has_timestamps = highest != records::NO_TIMESTAMP;

        let mut bytes = Vec::<u8>::with_capacity(capacity);
        bytes.put_bytes(0, EPOCH_AT);
        bytes.put_i32(-1);
        bytes.put_u8(VERSION);
        bytes.put_u32(0);
        bytes.put_u16(if has_timestamps { 0 } else { LOG_APPEND_TIME });
        bytes.put_u32(count - 1);
        bytes.put_i64(base);
        bytes.put_i64(if has_timestamps { highest } else { push_time_ms.cast_signed() });
        // Kafka's three producer fields are -1.
        bytes.put_bytes(0xff, 14);
        bytes.put_u32(count);
        for (offset, message) in (0..).zip(messages) {
            records::write(message, offset, base, &mut bytes);
        }
        Self::seal(bytes, Compression::Unspecified)
    }

    /// Compresses the batch. Returns it unchanged if it is compressed already, or would not become smaller.
    #[must_use]
    pub fn compress(self, compression: Compression) -> Self {
        if self.compression != Compression::Unspecified || compression == Compression::Unspecified {
            return self;
        }
        let (header, records) = self.bytes.split_at(HEADER_BYTES);
        let compressed = compression::compress(compression, None, records);
        if compressed.len() >= records.len() {
            return self;
        }
        Self::seal([header, &compressed[..]].concat(), compression)
    }

    /// Sets the compression, the length and the CRC in the header of `bytes`, whose compression bits must be 0 or
    /// those of `compression`.
    fn seal(mut bytes: Vec<u8>, compression: Compression) -> Self {
        let attributes = attributes(&bytes) | compression::to_bits(compression);
        bytes[ATTRIBUTES_AT..LAST_OFFSET_AT].copy_from_slice(&attributes.to_be_bytes());
        let length = u32::try_from(bytes.len() - EPOCH_AT).expect("a batch is smaller than 4 GiB");
        bytes[LENGTH_AT..EPOCH_AT].copy_from_slice(&length.to_be_bytes());
        let crc = crc_fast::crc32_iscsi(&bytes[ATTRIBUTES_AT..]);
        bytes[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&crc.to_be_bytes());
        Self { bytes: bytes.into(), compression }
    }

    /// Decompresses the records if necessary, and checks their structure. Does not copy an uncompressed batch.
    ///
    /// # Errors
    /// [`BatchError::TooLarge`] after [`DECOMPRESSED_BYTES_MAX`] bytes, whichever size the compressed data declares.
    /// Otherwise `Malformed` or `Unsupported`.
    pub fn open(&self) -> Result<Records, BatchError> {
        let data = compression::decompress(self.compression, self.bytes.slice(HEADER_BYTES..))?;
        let has_timestamps = attributes(&self.bytes) & LOG_APPEND_TIME == 0;
        let base = i64::from_be_bytes(field(&self.bytes, BASE_TIMESTAMP_AT));
        let highest = i64::from_be_bytes(field(&self.bytes, HIGHEST_TIMESTAMP_AT));
        Records::new(data, self.count(), has_timestamps.then_some(base), highest)
            .ok_or(BatchError::Malformed("record"))
    }

    /// Returns the number of records, which is at least 1.
    pub fn count(&self) -> u32 {
        u32::from_be_bytes(field(&self.bytes, COUNT_AT))
    }

    /// Returns the algorithm with which the records are compressed.
    pub fn compression(&self) -> Compression {
        self.compression
    }

    /// Returns the encoded batch, including its header.
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Like [`Self::as_bytes`], but consumes the batch.
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }
}

fn attributes(header: &[u8]) -> u16 {
    u16::from_be_bytes(field(header, ATTRIBUTES_AT))
}

fn field<const N: usize>(header: &[u8], at: usize) -> [u8; N] {
    *header[at..].first_chunk().expect("the header is complete")
}

// The header fields with which a Kafka producer describes its batch.

const PRODUCER_ID_AT: usize = 43;
const PRODUCER_EPOCH_AT: usize = 51;
const SEQUENCE_AT: usize = 53;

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
