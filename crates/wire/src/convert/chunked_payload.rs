//! The description of a large payload in a record. All chunks except the last have the same size.

use trunkline_api::v1::LargePayload;
use trunkline_types::checksum;
use trunkline_types::limits::{
    ATTRIBUTES_BYTES_MAX, KEY_BYTES_MAX, PAYLOAD_BYTES_MAX, PAYLOAD_CHUNK_BYTES, PAYLOAD_INLINE_BYTES_MAX,
};

use super::malformed::Malformed;
use crate::internal::{ChunkedPayload, StoredBatch};

/// Maximum number of chunks in one payload, regardless of the chunk size.
const PAYLOAD_CHUNKS_MAX: usize = 4_096;
const _: () = assert!(PAYLOAD_BYTES_MAX.div_ceil(PAYLOAD_CHUNK_BYTES as u64) <= PAYLOAD_CHUNKS_MAX as u64);
// A record that holds the checksums of all its chunks must fit the inline limit.
const _: () =
    assert!(PAYLOAD_CHUNKS_MAX * 8 + KEY_BYTES_MAX + ATTRIBUTES_BYTES_MAX < PAYLOAD_INLINE_BYTES_MAX);

impl ChunkedPayload {
    /// Extracts and validates the description of a large payload (its size, chunk size and checksums) from the batch of
    /// its record. The chunks themselves are stored outside the batch.
    ///
    /// # Errors
    /// [`Malformed`] unless the batch has exactly one record, with a large payload that passes [`ChunkedPayload::check`].
    pub fn from_batch(batch: &StoredBatch) -> Result<Self, Malformed> {
        let only = batch.property_runs()?.pop().filter(|_| batch.count == 1);
        let payload = only.and_then(|(_, properties)| properties.large).ok_or(Malformed("record.large"))?;
        payload.check()?;
        Ok(payload)
    }

    /// Checks that the payload size and the chunk size are within their limits, and that there is one checksum per
    /// chunk.
    ///
    /// # Errors
    /// [`Malformed`] with the invalid field.
    pub fn check(&self) -> Result<(), Malformed> {
        check_sizes(self.bytes, self.chunk_bytes)?;
        if self.chunks.len() as u64 != u64::from(self.count()) {
            return Err(Malformed("large.chunks"));
        }
        Ok(())
    }

    /// Returns the number of chunks.
    pub fn count(&self) -> u32 {
        count(self.bytes, self.chunk_bytes)
    }

    /// Returns whether `bytes` have the length and the checksum of the chunk with index `chunk`.
    pub fn is_valid_chunk(&self, chunk: u32, bytes: &[u8]) -> bool {
        let expected = usize::try_from(chunk).ok().and_then(|chunk| self.chunks.get(chunk));
        bytes.len() as u64 == length(self.bytes, self.chunk_bytes, chunk)
            && expected == Some(&checksum(bytes))
    }

    /// Returns the payload's size and checksum, as the public API reports them to clients.
    pub fn to_public(&self) -> LargePayload {
        LargePayload { bytes: self.bytes, checksum: self.checksum }
    }
}

/// Returns the number of chunks in a payload of `bytes` bytes.
pub fn count(bytes: u64, chunk_bytes: u32) -> u32 {
    u32::try_from(bytes.div_ceil(u64::from(chunk_bytes.max(1)))).unwrap_or(u32::MAX)
}

/// Returns the length in bytes of the chunk with index `chunk`, when a payload of `bytes` bytes is split into
/// chunks of `chunk_bytes`. Returns 0 if the payload has no such chunk.
pub fn length(bytes: u64, chunk_bytes: u32, chunk: u32) -> u64 {
    bytes.saturating_sub(u64::from(chunk) * u64::from(chunk_bytes)).min(chunk_bytes.into())
}

/// Checks the payload size, the chunk size and the resulting number of chunks against their limits.
///
/// # Errors
/// [`Malformed`] with the invalid field.
pub fn check_sizes(bytes: u64, chunk_bytes: u32) -> Result<(), Malformed> {
    if bytes == 0 || bytes > PAYLOAD_BYTES_MAX {
        return Err(Malformed("large.bytes"));
    }
    if chunk_bytes == 0
        || chunk_bytes > PAYLOAD_CHUNK_BYTES
        || count(bytes, chunk_bytes) as usize > PAYLOAD_CHUNKS_MAX
    {
        return Err(Malformed("large.chunk_bytes"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::Compression;
    use trunkline_types::TopicId;

    use super::*;
    use crate::convert::StoredMessage;
    use crate::internal::RecordProperties;

    fn read(large: Option<ChunkedPayload>, count: usize) -> Result<ChunkedPayload, Malformed> {
        let properties = RecordProperties { large, ..RecordProperties::default() };
        let messages = vec![StoredMessage { properties, ..StoredMessage::default() }; count];
        ChunkedPayload::from_batch(&StoredBatch::encode(TopicId(1), &messages, Compression::Unspecified))
    }

    fn payload(bytes: u64, chunk_bytes: u32, chunks: usize) -> ChunkedPayload {
        ChunkedPayload { bytes, chunk_bytes, checksum: 7, chunks: vec![checksum(b"x"); chunks] }
    }

    #[test]
    fn rejects_inconsistent_descriptions() {
        for (payload, expected) in [
            (payload(100_000_000, 256 << 10, 382), Ok(())),
            (payload(10, 3, 4), Ok(())),
            (payload(9, 3, 3), Ok(())),
            (payload(9, 3, 4), Err(Malformed("large.chunks"))),
            (payload(0, 3, 0), Err(Malformed("large.bytes"))),
            (payload(100_000_001, 256 << 10, 382), Err(Malformed("large.bytes"))),
            (payload(9, 0, 0), Err(Malformed("large.chunk_bytes"))),
            (payload(9, (256 << 10) + 1, 1), Err(Malformed("large.chunk_bytes"))),
            (payload(100_000_000, 1, 0), Err(Malformed("large.chunk_bytes"))),
        ] {
            assert_eq!(payload.check(), expected, "{} by {}", payload.bytes, payload.chunk_bytes);
            assert_eq!(read(Some(payload.clone()), 1), expected.map(|()| payload));
        }
        assert_eq!(read(None, 1), Err(Malformed("record.large")));
        assert_eq!(read(Some(payload(9, 3, 3)), 2), Err(Malformed("record.large")));
    }

    #[test]
    fn validates_chunk_length_and_checksum() {
        let with_chunks = |bytes, chunks: &[&[u8]]| ChunkedPayload {
            chunks: chunks.iter().map(|chunk| checksum(chunk)).collect(),
            ..payload(bytes, 2, 0)
        };
        let three = with_chunks(5, &[b"ab", b"cd", b"e"]);
        for (chunk, bytes, expected) in
            [(0, &b"ab"[..], true), (2, b"e", true), (1, b"cx", false), (2, b"ef", false), (3, b"", false)]
        {
            assert_eq!(three.is_valid_chunk(chunk, bytes), expected, "{chunk}: {bytes:?}");
        }
        assert_eq!((three.count(), length(5, 2, 1), length(5, 2, 2), length(5, 2, 3)), (3, 2, 1, 0));
    }
}
