//! The chunk thread, which writes the queued chunks and removes the files of deleted payloads.

use std::sync::Arc;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use trunkline_ports::{Batch, ColumnFamily, ScanLimit, StorageError};

use super::chunks::Next;
use super::reader::{self, AccessTier, Direction, Range, ReadFailure};
use super::shared::{FailOnPanic, Shared, overflow_message};
use super::write_queue::{EnqueueError, size};

/// Starts the chunk thread. Returns `None` if no column family stores chunks.
pub(super) fn start(shared: Arc<Shared>) -> std::io::Result<Option<JoinHandle<()>>> {
    let Some(family) = shared.families.iter().copied().find(|family| family.chunks) else { return Ok(None) };
    shared.chunks.open()?;
    thread::Builder::new().name("storage-chunks".into()).spawn(move || run(&shared, family)).map(Some)
}

fn run(shared: &Shared, family: ColumnFamily) {
    let _guard = FailOnPanic(shared);
    while !shared.has_failed() {
        match shared.chunks.next() {
            Next::Write(batches) => {
                if let Err(message) = write(shared, batches) {
                    return shared.fail(&message);
                }
            }
            Next::CleanUp(payload) => {
                if let Err(error) = remove_if_orphaned(shared, family, payload) {
                    tracing::debug!(payload, %error, "cannot remove a payload file; it remains until the next start");
                }
            }
            Next::End => return,
        }
    }
}

/// Writes one group of batches.
fn write(shared: &Shared, mut batches: Vec<Batch>) -> Result<(), String> {
    let bytes: usize = batches.iter().map(size).sum();
    shared.chunks.write(&mut batches).map_err(|error| format!("a chunk cannot be written: {error}"))?;
    shared.metrics.bytes.inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
    let forwarded = shared.chunks.forward_rows(batches, |job| shared.write_queue.put(job));
    // If the database is closed, the callers see their completion channel close.
    if forwarded == Err(EnqueueError::Overflow) { Err(overflow_message()) } else { Ok(()) }
}

/// Removes a payload's file if the payload has no rows.
fn remove_if_orphaned(shared: &Shared, family: ColumnFamily, payload: u64) -> Result<(), String> {
    if has_rows(shared, family, payload).map_err(|error| error.to_string())? {
        return Ok(());
    }
    shared.chunks.remove(payload).map_err(|error| error.to_string())
}

fn has_rows(shared: &Shared, family: ColumnFamily, payload: u64) -> Result<bool, StorageError> {
    let key = |payload: u64| Bytes::copy_from_slice(&payload.to_be_bytes());
    let range = Range { from: key(payload), to: key(payload.saturating_add(1)) };
    let (limit, direction) = (ScanLimit::rows(1), Direction::Ascending);
    let rows = shared
        .with_db(|database| reader::rows(database, family, &range, limit, direction, AccessTier::Disk))?;
    match rows {
        Ok(rows) => Ok(!rows.is_empty()),
        Err(ReadFailure::Failed(error)) => Err(error),
        Err(ReadFailure::NeedsDisk) => Ok(true),
    }
}
