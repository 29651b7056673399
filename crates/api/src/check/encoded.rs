//! Validation of batches that their producer has encoded.

use tonic::Status;
use trunkline_types::limits::{
    DECOMPRESSED_BYTES_MAX, ENCODED_BATCH_BYTES_MAX, PAYLOAD_INLINE_BYTES_MAX, RECORD_BYTES_MAX,
    RECORD_HEADERS_MAX,
};

use super::{fields, producer};
use crate::batch::{BatchError, RecordBatch, Records, Summary};
use crate::status::{invalid, with_metadata};
use crate::v1::{EncodedBatch, Message};

/// Checks and opens a batch that its producer has encoded, and corrects its highest timestamp. `payload_bytes_max` is the
/// topic's limit on a payload.
///
/// This decompresses the batch, which takes at most [`DECOMPRESSED_BYTES_MAX`].
///
/// # Errors
/// `INVALID_ARGUMENT` with the field and the limit.
pub fn encoded_batch(batch: &EncodedBatch, payload_bytes_max: u64) -> Result<(RecordBatch, Records), Status> {
    let parsed = parse(batch, ENCODED_BATCH_BYTES_MAX, false)?;
    let records = parsed.open().map_err(malformed)?;
    record_sizes(&records, usize::try_from(payload_bytes_max).unwrap_or(usize::MAX))?;
    Ok((parsed.with_correct_timestamp(&records), records))
}

/// Like [`encoded_batch`], for a batch of the Kafka gateway. It also accepts a [`large_record`], a batch that
/// `is_transactional`, and one that can be [normalized](RecordBatch::normalized).
///
/// # Errors
/// `INVALID_ARGUMENT` with the field and the limit.
pub fn kafka_batch(
    batch: &EncodedBatch,
    is_transactional: bool,
    inline_max: u64,
) -> Result<(RecordBatch, Records), Status> {
    let parsed = parse(batch, DECOMPRESSED_BYTES_MAX, is_transactional)?;
    let (parsed, records) = match parsed.open() {
        Ok(records) => (parsed, records),
        Err(error @ BatchError::Malformed(_)) => parsed.normalized().ok_or_else(|| malformed(error))?,
        Err(error) => return Err(malformed(error)),
    };
    if let Some(message) = large_record(&records, inline_max) {
        fields(&message, "batch.records[0]")?;
    } else {
        batch_size(parsed.as_bytes(), ENCODED_BATCH_BYTES_MAX)?;
        record_sizes(&records, usize::MAX)?;
    }
    Ok((parsed.with_correct_timestamp(&records), records))
}

/// Returns the record of a batch that has exactly one, with a value of more than `inline_max` bytes. Returns `None` for
/// other batches, and if the record exceeds the limit on headers.
pub fn large_record(records: &Records, inline_max: u64) -> Option<Message> {
    let record = records.get(0);
    let is_large = records.count() == 1 && record.value?.len() as u64 > inline_max;
    (is_large && record.headers().count() <= RECORD_HEADERS_MAX).then(|| records.message(0))
}

fn parse(batch: &EncodedBatch, bytes_max: usize, is_transactional: bool) -> Result<RecordBatch, Status> {
    batch_size(&batch.records, bytes_max)?;
    let parsed = RecordBatch::parse(batch.records.clone()).map_err(malformed)?;
    // The batches of a transaction have a reserved producer ID.
    if !is_transactional {
        if Summary::of(&batch.records).is_some_and(|summary| summary.is_transactional) {
            return Err(malformed(BatchError::Unsupported("a transaction outside Kafka's API")));
        }
        let (producer_id, first, ttl) = (batch.producer_id.clone(), batch.producer_sequence, batch.ttl);
        let mut shared = Message { producer_id, producer_sequence: first, ttl, ..Message::default() };
        fields(&shared, "batch")?;
        if first > 0 {
            shared.producer_sequence = first + u64::from(parsed.count() - 1);
            producer(&shared, "batch")?;
        }
    }
    Ok(parsed)
}

fn batch_size(encoded: &[u8], max: usize) -> Result<(), Status> {
    let bytes = encoded.len();
    if bytes > max {
        let problem = format!("is {bytes} bytes long, at most {max} are allowed");
        return Err(too_large(&invalid("batch.records", problem)));
    }
    Ok(())
}

fn record_sizes(records: &Records, value_max: usize) -> Result<(), Status> {
    let value_max = value_max.min(PAYLOAD_INLINE_BYTES_MAX);
    if !records.has_headers() && records.sizes().all(|size| size <= value_max) {
        return Ok(());
    }
    for (index, record) in records.iter().enumerate() {
        let value = record.value.map_or(0, <[u8]>::len);
        for (amount, max, unit) in [
            (value, value_max, "bytes in its value"),
            (record.headers().count(), RECORD_HEADERS_MAX, "headers"),
            (record.size(), RECORD_BYTES_MAX, "bytes"),
        ] {
            if amount > max {
                let problem = format!("has {amount} {unit}, at most {max} are allowed");
                let error = invalid(format!("batch.records[{index}]"), problem);
                // A producer that splits the batch can send the value as a large record.
                return Err(if value > PAYLOAD_INLINE_BYTES_MAX { too_large(&error) } else { error });
            }
        }
    }
    Ok(())
}

fn malformed(error: BatchError) -> Status {
    let status = invalid("batch.records", error.to_string());
    match error {
        BatchError::Corrupt => with_metadata(&status, "problem", "corrupt"),
        BatchError::Count(1..) | BatchError::TooLarge => too_large(&status),
        _ => status,
    }
}

fn too_large(error: &Status) -> Status {
    with_metadata(error, "problem", "size")
}
