//! The rows of large payloads. Their chunks are stored outside the logs, under a store-local payload number.
//!
//! A payload is written before its record, and the record's batch links the two. A payload that has no record
//! after a crash was therefore never acknowledged, and is deleted at the next start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use trunkline_ordering::store::LogNo;
use trunkline_ports::{Batch, Storage, StorageError};
use trunkline_wire::internal::ChunkedPayload;

use trunkline_types::Sequence;

use crate::disk::keys::{self, PayloadNo};
use crate::disk::rows;

/// The local number and the description (size and checksums) of a payload that is stored or being stored
/// here.
#[derive(Clone, Debug)]
pub(crate) struct PayloadRef {
    pub(crate) number: PayloadNo,
    pub(crate) descriptor: Arc<ChunkedPayload>,
}

/// Returns the payload of a durable record, or `None` if the record has no large payload.
pub(crate) async fn find_for_record(
    storage: &dyn Storage,
    log: LogNo,
    seq: Sequence,
) -> Result<Option<PayloadRef>, StorageError> {
    let Some(row) = storage.get(keys::PAYLOADS, keys::record_key(log, seq)).await? else { return Ok(None) };
    let (number, descriptor) = keys::decode_payload(&row).ok_or_else(|| rows::corrupt("payloads"))?;
    Ok(Some(PayloadRef { number, descriptor: Arc::new(descriptor) }))
}

/// The record and the description of payloads, by number.
pub(crate) type PayloadOwners = BTreeMap<PayloadNo, ((LogNo, Sequence), PayloadRef)>;

/// Returns the records of the payloads `numbers`. This scans the rows of all payloads, because only repairs need it.
pub(crate) async fn find_by_number(
    storage: &dyn Storage,
    numbers: BTreeSet<PayloadNo>,
) -> Result<PayloadOwners, StorageError> {
    let (mut owners, mut scanner) = (PayloadOwners::new(), rows::RowScanner::new(keys::PAYLOADS));
    while owners.len() < numbers.len()
        && let Some((key, value)) = scanner.next(storage).await?
    {
        let row = keys::decode_record_key(&key).zip(keys::decode_payload(&value));
        let (at, (number, descriptor)) = row.ok_or_else(|| rows::corrupt("payloads"))?;
        if numbers.contains(&number) {
            owners.insert(number, (at, PayloadRef { number, descriptor: Arc::new(descriptor) }));
        }
    }
    Ok(owners)
}

/// Reads one chunk. Returns `None` if it is missing, unreadable or corrupt.
pub(crate) async fn read_chunk(storage: &dyn Storage, payload_ref: &PayloadRef, index: u32) -> Option<Bytes> {
    let bytes = storage.get(keys::CHUNKS, keys::chunk_key(payload_ref.number, index)).await.ok().flatten()?;
    payload_ref.descriptor.is_valid_chunk(index, &bytes).then_some(bytes)
}

/// Deletes the chunks of a payload. If the payload has a record, the caller must delete the linking row in
/// the same batch.
pub(crate) fn drop_chunks(batch: &mut Batch, payload: PayloadNo) {
    batch.delete_range(keys::CHUNKS, keys::chunk_key(payload, 0), keys::chunks_end_key(payload));
}

/// Deletes a payload that has no record on this disk.
pub(crate) fn drop_pending(batch: &mut Batch, payload: PayloadNo) {
    drop_chunks(batch, payload);
    batch.delete(keys::META, keys::pending_payload_key(payload));
}

/// Deletes the payload of a record. `batch` must also delete the record.
pub(crate) fn drop_with_record(batch: &mut Batch, log: LogNo, seq: Sequence, payload: PayloadNo) {
    drop_chunks(batch, payload);
    batch.delete(keys::PAYLOADS, keys::record_key(log, seq));
}
