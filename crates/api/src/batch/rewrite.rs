//! The changes that a push server makes to a producer's batch. `opened` is always the result of [`RecordBatch::open`].

use trunkline_types::limits::DECOMPRESSED_BYTES_MAX;

use super::records::{NO_TIMESTAMP, with_valid_header_names};
use super::{
    ATTRIBUTES_AT, COMPRESSION_BITS, HEADER_BYTES, HIGHEST_TIMESTAMP_AT, LAST_OFFSET_AT, LOG_APPEND_TIME,
    RecordBatch, Records, attributes, compression, field,
};
use crate::v1::Compression;

impl RecordBatch {
    /// Returns the lowest and the highest timestamp that Kafka's clients show, in milliseconds since the Unix epoch, or
    /// `None` if they show none.
    pub fn timestamp_range(&self, opened: &Records) -> Option<(i64, i64)> {
        if attributes(&self.bytes) & LOG_APPEND_TIME == 0 {
            return opened.timestamp_range();
        }
        let shared = i64::from_be_bytes(field(&self.bytes, HIGHEST_TIMESTAMP_AT));
        (shared != NO_TIMESTAMP).then_some((shared, shared))
    }

    /// Makes the header's highest timestamp that of the records. Copies the batch only if it was wrong.
    #[must_use]
    pub fn with_correct_timestamp(self, opened: &Records) -> Self {
        let highest = self.timestamp_range(opened).map_or(NO_TIMESTAMP, |(_, highest)| highest);
        self.with_highest_timestamp(highest)
    }

    /// Sets the header's highest timestamp, in milliseconds since the Unix epoch. Copies the batch only if it differs.
    #[must_use]
    pub fn with_highest_timestamp(self, highest: i64) -> Self {
        if highest == i64::from_be_bytes(field(&self.bytes, HIGHEST_TIMESTAMP_AT)) {
            return self;
        }
        self.with_header(attributes(&self.bytes), highest)
    }

    /// Returns a copy whose records have no timestamps of their own. Kafka's clients show `push_time_ms` for them, in
    /// milliseconds since the Unix epoch.
    #[must_use]
    pub fn with_push_time(&self, push_time_ms: u64) -> Self {
        self.with_header(attributes(&self.bytes) | LOG_APPEND_TIME, push_time_ms.cast_signed())
    }

    /// Returns a copy for which Kafka's clients show the timestamp -1 instead of the push time. The batch must come from
    /// [`Self::encode`], and none of its messages may have a timestamp.
    #[must_use]
    pub fn without_push_time(&self) -> Self {
        self.with_header(attributes(&self.bytes) & !LOG_APPEND_TIME, NO_TIMESTAMP)
    }

    /// Returns a copy that has `algorithm`, even if that makes it larger. For `level`, see `BatchRules.compression_level`.
    #[must_use]
    pub fn with_compression(&self, opened: &Records, algorithm: Compression, level: Option<i32>) -> Self {
        let records = compression::compress(algorithm, level, opened.as_bytes());
        let mut bytes = [&self.bytes[..HEADER_BYTES], &records[..]].concat();
        let others = attributes(&bytes) & !COMPRESSION_BITS;
        bytes[ATTRIBUTES_AT..LAST_OFFSET_AT].copy_from_slice(&others.to_be_bytes());
        Self::seal(bytes, algorithm)
    }

    /// Rewrites a batch that Kafka accepts although [`Self::open`] and several of Kafka's clients do not: one with header
    /// names that are not UTF-8, or with unusual framing of Snappy. Returns the new batch and its records, or `None` if the
    /// batch has another fault.
    pub fn normalized(&self) -> Option<(Self, Records)> {
        let mut data = self.bytes.slice(HEADER_BYTES..);
        if self.compression == Compression::Snappy
            && let Some(joined) = compression::join_snappy_streams(&data)
        {
            data = joined.into();
        }
        let data = compression::decompress(self.compression, data).ok()?;
        let data = with_valid_header_names(&data).filter(|data| data.len() <= DECOMPRESSED_BYTES_MAX)?;
        let data = compression::compress(self.compression, None, &data);
        let batch = Self::seal([&self.bytes[..HEADER_BYTES], &data[..]].concat(), self.compression);
        let opened = batch.open().ok()?;
        Some((batch, opened))
    }

    pub(super) fn with_header(&self, attributes: u16, highest_timestamp: i64) -> Self {
        let mut bytes = self.bytes.to_vec();
        bytes[ATTRIBUTES_AT..LAST_OFFSET_AT].copy_from_slice(&attributes.to_be_bytes());
        bytes[HIGHEST_TIMESTAMP_AT..][..8].copy_from_slice(&highest_timestamp.to_be_bytes());
        Self::seal(bytes, self.compression)
    }
}
