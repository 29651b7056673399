//! The parts of a batch that a reader by offset or by time needs.

use bytes::Bytes;

use super::{
    ATTRIBUTES_AT, BASE_TIMESTAMP_AT, COMPRESSION_BITS, COUNT_AT, HEADER_BYTES, HIGHEST_TIMESTAMP_AT,
    LAST_OFFSET_AT, LOG_APPEND_TIME, RecordBatch, Records, VERSION, VERSION_AT, attributes,
};
use crate::v1::Compression;

const PRODUCER_AT: usize = 43;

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
        self.seal_copy(bytes, count, count.saturating_sub(1), highest)
    }

    /// Returns a batch whose offset deltas have gaps, as Kafka's do after compaction. It is not a valid [`RecordBatch`].
    ///
    /// `kept` has the offset of each record, its new offset delta, and the timestamp that it gets if it has none, in
    /// milliseconds since the Unix epoch. The deltas must ascend. `records` must come from [`Self::open`].
    ///
    /// # Panics
    /// As [`Self::select`].
    pub fn with_gaps(&self, records: &Records, kept: impl IntoIterator<Item = (u32, u32, u64)>) -> Bytes {
        let mut bytes = Vec::with_capacity(records.uncompressed_bytes());
        bytes.extend_from_slice(&self.bytes[..HEADER_BYTES]);
        let (mut count, mut last_delta, mut base, mut highest) = (0_u32, 0_u32, None::<u64>, None);
        for (offset, delta, push_time_ms) in kept {
            let at_ms = records.get(offset).timestamp_ms.unwrap_or(push_time_ms);
            let since_base = at_ms.wrapping_sub(*base.get_or_insert(at_ms)).cast_signed();
            records.copy_record(offset, delta, Some(since_base), &mut bytes);
            (count, last_delta, highest) = (count + 1, delta, highest.max(Some(at_ms)));
        }
        bytes[ATTRIBUTES_AT..LAST_OFFSET_AT].fill(0);
        bytes[BASE_TIMESTAMP_AT..HIGHEST_TIMESTAMP_AT].copy_from_slice(&base.unwrap_or(0).to_be_bytes());
        self.seal_copy(bytes, count, last_delta, highest).into_bytes()
    }

    /// Completes the header of `bytes`, which has `count` uncompressed records, and compresses them like this batch.
    fn seal_copy(&self, mut bytes: Vec<u8>, count: u32, last_delta: u32, highest: Option<u64>) -> Self {
        assert!(count > 0, "a batch needs a record");
        let uncompressed = attributes(&bytes) & !COMPRESSION_BITS;
        let mut set = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
        set(ATTRIBUTES_AT, &uncompressed.to_be_bytes());
        set(LAST_OFFSET_AT, &last_delta.to_be_bytes());
        set(HIGHEST_TIMESTAMP_AT, &highest.map_or(-1, u64::cast_signed).to_be_bytes());
        set(PRODUCER_AT, &[0xff; COUNT_AT - PRODUCER_AT]);
        set(COUNT_AT, &count.to_be_bytes());
        Self::seal(bytes, Compression::Unspecified).compress(self.compression)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::timestamp;
    use crate::v1::Message;

    #[test]
    fn batch_with_gaps_has_the_deltas_and_a_timestamp_for_each_record() {
        let message =
            |ms: Option<u64>| Message { timestamp: ms.map(timestamp::from_ms), ..Message::default() };
        for own in [None, Some(50)] {
            let whole = RecordBatch::encode(&[message(None), message(own), message(None)], 7);
            let records = whole.open().unwrap();
            assert!(!records.has_all_timestamps());
            let dated = [message(own.or(Some(40))), message(Some(30))];
            let consecutive = whole.with_gaps(&records, [(1, 0, 40), (2, 1, 30)]);
            assert_eq!(consecutive, RecordBatch::encode(&dated, 0).into_bytes());

            // The last record ends with its offset delta in zigzag form, a null key, an empty value and no headers.
            let mut expected = consecutive.to_vec();
            let delta_at = expected.len() - 4;
            (expected[delta_at], expected[LAST_OFFSET_AT + 3]) = (2 * 9, 9);
            let expected = RecordBatch::seal(expected, Compression::Unspecified).into_bytes();
            assert_eq!(whole.with_gaps(&records, [(1, 0, 40), (2, 9, 30)]), expected);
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
