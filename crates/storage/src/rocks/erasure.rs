//! Erases deleted rows from a database's files (ADR 45). The cleaner erases deleted payloads.
//!
//! Times are wall-clock milliseconds since the Unix epoch, so that they outlast a restart. They only decide when files
//! are rewritten, so a wrong clock cannot destroy data.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use rocksdb::properties::TOTAL_SST_FILES_SIZE;
use rocksdb::{BottommostLevelCompaction, CompactOptions, FlushOptions, WriteOptions};
use trunkline_ports::{ColumnFamily, StorageError};

use super::disk_space::CHECK_INTERVAL;
use super::open::DEFAULT_FAMILY;
use super::reader;
use super::segments::handle;
use super::shared::{Shared, closed};

/// The key in the default column family of the time before which all deleted rows have been erased.
const ERASED_UNTIL_KEY: &[u8] = b"erased-until";
/// How often rows are erased within one deadline. The next time covers a row that was still in use, such as a snapshot
/// that was being sent.
const ROW_ERASURES_PER_DEADLINE: u32 = 4;

/// Returns whether `wait` has passed since `since_ms`. Also returns `true` if that time is in the future, because the
/// clock has then been set back, and the true age is unknown.
pub(super) fn has_passed(wait: Duration, since_ms: u64, now_ms: u64) -> bool {
    now_ms.checked_sub(since_ms).is_none_or(|age_ms| Duration::from_millis(age_ms) >= wait)
}

/// Implements [`super::RocksStorage::keep_erasing_rows`].
pub(super) async fn keep_erasing_rows<F: Future<Output = ()>>(
    shared: &Arc<Shared>,
    delete_rows: impl Fn() -> F,
) -> Result<Infallible, StorageError> {
    let interval = shared.erasure.deadline / ROW_ERASURES_PER_DEADLINE;
    let mut until_ms = run_blocking(shared, load_erased_until).await?;
    loop {
        shared.erasure.set_oldest(Some(until_ms));
        while !has_passed(interval, until_ms, shared.now_ms()) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        until_ms = shared.now_ms();
        delete_rows().await;
        run_blocking(shared, rewrite_rows).await?;
        run_blocking(shared, move |shared| save_erased_until(shared, until_ms)).await?;
    }
}

async fn run_blocking<T: Send + 'static>(
    shared: &Arc<Shared>,
    work: impl FnOnce(&Shared) -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    let shared = shared.clone();
    let permit = shared.reads.clone().acquire_owned().await.map_err(|_| closed())?;
    reader::run_blocking(permit, move || work(&shared)).await
}

/// Returns the saved time. A new database saves the current time.
fn load_erased_until(shared: &Shared) -> Result<u64, StorageError> {
    if let Some(row) = shared.read(|database| Ok(database.get(ERASED_UNTIL_KEY)?))? {
        // A malformed time makes the erasure due.
        return Ok(row.try_into().map_or(0, u64::from_be_bytes));
    }
    let now_ms = shared.now_ms();
    save_erased_until(shared, now_ms).map(|()| now_ms)
}

fn save_erased_until(shared: &Shared, until_ms: u64) -> Result<(), StorageError> {
    shared.wait_for_space(0, || {}).map_err(|_| closed())?;
    // The writer thread assumes that RocksDB's latest write is durable.
    let mut durable = WriteOptions::default();
    durable.set_sync(true);
    shared.write(|database| {
        // The writer thread must not preallocate the log meanwhile.
        let _log = shared.log();
        Ok(database.put_opt(ERASED_UNTIL_KEY, until_ms.to_be_bytes(), &durable)?)
    })
}

/// Replaces RocksDB's write-ahead log and table files with files that have only the current rows.
///
/// RocksDB does not report whether a compaction has finished. One that fails makes the next write fail, and one that a
/// shutdown interrupts is detected here.
fn rewrite_rows(shared: &Shared) -> Result<(), StorageError> {
    // A log file is deleted only when all column families are flushed.
    let families = Vec::from_iter(shared.families.iter().copied().chain([ColumnFamily::new(DEFAULT_FAMILY)]));
    let table_bytes = shared.with_db(|database| {
        let bytes =
            |family| database.property_int_value_cf(handle(database, family), TOTAL_SST_FILES_SIZE).ok()?;
        families.iter().copied().filter_map(bytes).sum::<u64>()
    })?;
    // The rows in memory are written by the flush, and again by the compaction.
    shared.wait_for_space(table_bytes + 2 * shared.flush_bytes(), || {}).map_err(|_| closed())?;
    shared.write(|database| {
        let handles = Vec::from_iter(families.iter().map(|family| handle(database, *family)));
        database.flush_cfs_opt(&handles, &FlushOptions::default())?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        for family in handles {
            database.compact_range_cf_opt(family, None::<&[u8]>, None::<&[u8]>, &options);
        }
        Ok(())
    })?;
    shared.check_running().map_err(|_| closed())
}
