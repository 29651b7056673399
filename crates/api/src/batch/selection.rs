//! The parts of a batch that a reader by offset or by time needs.

use bytes::Bytes;

use super::records::NO_TIMESTAMP;
use super::{
    ATTRIBUTES_AT, BASE_TIMESTAMP_AT, COMPRESSION_BITS, COUNT_AT, HEADER_BYTES, HIGHEST_TIMESTAMP_AT,
    LAST_OFFSET_AT, LOG_APPEND_TIME, RecordBatch, Records, ShownTimestamp, TRANSACTIONAL, VERSION,
    VERSION_AT, attributes,
};
use crate::v1::{Compression, Message};

const CONTROL: u16 = 0b10_0000;
const PRODUCER_AT: usize = 43;
/// A smaller part of a compacted batch is not compressed, because a batch can have thousands of parts.
const COMPRESSED_PART_BYTES_MIN: usize = 1 << 10;

/// Returns the highest timestamp in the header of an encoded batch, in milliseconds since the Unix epoch, or `None` if it
/// has none. Does not verify the batch.
pub fn header_timestamp_ms(batch: &[u8]) -> Option<u64> {
    i64::from_be_bytes(*batch.get(HIGHEST_TIMESTAMP_AT..)?.first_chunk()?).try_into().ok()
}

/// Returns a batch without records that ends `last_offset_delta` after its base offset. Kafka's clients skip these offsets,
/// as they do after compaction. It is not a valid [`RecordBatch`].
pub fn empty_batch(last_offset_delta: i32) -> Bytes {
    // The timestamps and the producer are -1.
    let mut bytes = vec![0xff_u8; HEADER_BYTES];
    bytes[VERSION_AT] = VERSION;
    bytes[ATTRIBUTES_AT..LAST_OFFSET_AT].fill(0);
    bytes[LAST_OFFSET_AT..][..4].copy_from_slice(&last_offset_delta.to_be_bytes());
    bytes[COUNT_AT..].fill(0);
    RecordBatch::seal(bytes, Compression::Unspecified).into_bytes()
}

/// Returns a commit marker (KIP-98) that names no producer. Kafka's clients move their position past it, and show no record.
/// It is not a valid [`RecordBatch`].
pub fn control_batch() -> Bytes {
    // The key has a version and the type. The value has a version and the coordinator's epoch.
    let (key, payload) = (Bytes::from_static(&[0, 0, 0, 1]), Bytes::from_static(&[0; 6]));
    let marker = Message { binary_key: Some(key), payload, ..Message::default() };
    RecordBatch::encode([&marker], 0).with_header(TRANSACTIONAL | CONTROL, NO_TIMESTAMP).into_bytes()
}

impl RecordBatch {
    /// Returns the timestamp that Kafka's clients show for the record at `offset`, in milliseconds since the Unix epoch.
    /// `records` must come from [`Self::open`].
    ///
    /// # Panics
    /// If `offset` is not below [`Self::count`].
    pub fn shown_timestamp_ms(&self, records: &Records, offset: u32) -> Option<u64> {
        if attributes(&self.bytes) & LOG_APPEND_TIME == 0 {
            return records.get(offset).timestamp_ms;
        }
        header_timestamp_ms(&self.bytes)
    }

    /// Returns a batch of the records at `offsets`, with the same timestamps and compression, and without a producer.
    /// `records` must come from [`Self::open`].
    ///
    /// # Panics
    /// If there is no offset, or one is not below [`Self::count`].
    #[must_use]
    pub fn select(&self, records: &Records, offsets: impl IntoIterator<Item = u32>) -> Self {
        let (mut bytes, mut count, mut highest) = (self.bytes[..HEADER_BYTES].to_vec(), 0_u32, None);
        for offset in offsets {
            records.copy_record(offset, count, None, &mut bytes);
            highest = highest.max(self.shown_timestamp_ms(records, offset));
            count += 1;
        }
        Self::seal_copy(bytes, count, count.saturating_sub(1), highest.map_or(-1, u64::cast_signed))
            .compress(self.compression)
    }

    /// Returns a batch whose offset deltas have gaps, as Kafka's do after compaction. It is not a valid [`RecordBatch`].
    ///
    /// `kept` has the offset of each record, its position in the log, and its timestamp. The positions must ascend, and the
    /// timestamps must [fit into one batch](ShownTimestamp::shares_batch_with). `records` must come from [`Self::open`].
    ///
    /// # Panics
    /// As [`Self::select`].
    pub fn with_gaps(&self, records: &Records, kept: &[(u32, u32, ShownTimestamp)]) -> Bytes {
        let mut bytes = Vec::with_capacity(
            HEADER_BYTES + records.uncompressed_bytes() * kept.len() / self.count() as usize,
        );
        bytes.extend_from_slice(&self.bytes[..HEADER_BYTES]);
        let (_, first, base) = kept[0];
        let (mut count, mut last_delta, mut highest) = (0_u32, 0_u32, base.ms);
        for &(offset, position, at) in kept {
            (count, last_delta, highest) = (count + 1, position - first, highest.max(at.ms));
            records.copy_record(offset, last_delta, Some(at.ms.wrapping_sub(base.ms)), &mut bytes);
        }
        let kind = if base.is_append_time { LOG_APPEND_TIME } else { 0 };
        bytes[ATTRIBUTES_AT..LAST_OFFSET_AT].copy_from_slice(&kind.to_be_bytes());
        bytes[BASE_TIMESTAMP_AT..HIGHEST_TIMESTAMP_AT].copy_from_slice(&base.ms.to_be_bytes());
        let is_small_part = count < self.count() && bytes.len() < COMPRESSED_PART_BYTES_MIN;
        let compression = if is_small_part { Compression::Unspecified } else { self.compression };
        Self::seal_copy(bytes, count, last_delta, highest).compress(compression).into_bytes()
    }

    /// Completes the header of `bytes`, which has `count` uncompressed records.
    fn seal_copy(mut bytes: Vec<u8>, count: u32, last_delta: u32, highest: i64) -> Self {
        assert!(count > 0, "a batch needs a record");
        let kept = attributes(&bytes) & !(COMPRESSION_BITS | TRANSACTIONAL);
        let mut set = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
        set(ATTRIBUTES_AT, &kept.to_be_bytes());
        set(LAST_OFFSET_AT, &last_delta.to_be_bytes());
        set(HIGHEST_TIMESTAMP_AT, &highest.to_be_bytes());
        set(PRODUCER_AT, &[0xff; COUNT_AT - PRODUCER_AT]);
        set(COUNT_AT, &count.to_be_bytes());
        Self::seal(bytes, Compression::Unspecified)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::timestamp;

    #[test]
    fn batch_with_gaps_has_the_deltas_and_a_timestamp_for_each_record() {
        let message =
            |ms: Option<u64>| Message { timestamp: ms.map(timestamp::from_ms), ..Message::default() };
        for own in [None, Some(50)] {
            let whole = RecordBatch::encode(&[message(None), message(own), message(None)], 7);
            let records = whole.open().unwrap();
            assert!(!records.has_all_timestamps());
            let dated = [message(Some(40)), message(Some(30))];
            let at = |ms| ShownTimestamp { ms, is_append_time: false };
            let consecutive = whole.with_gaps(&records, &[(1, 0, at(40)), (2, 1, at(30))]);
            assert_eq!(consecutive, RecordBatch::encode(&dated, 0).into_bytes());

            // The last record ends with its offset delta in zigzag form, a null key, an empty value and no headers.
            let mut expected = consecutive.to_vec();
            let delta_at = expected.len() - 4;
            (expected[delta_at], expected[LAST_OFFSET_AT + 3]) = (2 * 9, 9);
            let expected = RecordBatch::seal(expected, Compression::Unspecified).into_bytes();
            assert_eq!(whole.with_gaps(&records, &[(1, 5, at(40)), (2, 14, at(30))]), expected);
        }
    }

    #[test]
    fn selection_keeps_content_timestamps_and_compression() {
        for (has_timestamps, highest) in [(true, 999), (false, 7)] {
            let message = |nth: u64| Message {
                payload: format!("{nth:0200}").into(),
                timestamp: has_timestamps.then(|| timestamp::from_ms(1_000 - nth)),
                ..Message::default()
            };
            let messages = Vec::from_iter((0..100).map(message));
            let whole = RecordBatch::encode(&messages, 7).compress(Compression::Lz4);
            let part = whole.select(&whole.open().unwrap(), [1, 70, 99]);
            let part = RecordBatch::parse(part.into_bytes()).unwrap();
            let records = part.open().unwrap();
            assert_eq!(records.has_all_timestamps(), has_timestamps);
            assert_eq!([0, 1, 2].map(|offset| records.message(offset)), [1, 70, 99].map(message));
            assert_eq!(part.compression(), Compression::Lz4);
            assert_eq!(header_timestamp_ms(part.as_bytes()), Some(highest));
            assert_eq!(part.shown_timestamp_ms(&records, 0), Some(highest));
        }
    }
}
