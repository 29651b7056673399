//! Frees the disk space of deleted rows.
//!
//! A deletion is only a tombstone until a compaction merges it with the data, so the deleted ranges are
//! compacted. That rewrites keys but not payloads, and a blob file is removed once it has no live payload.
//! This is enough when all data of a period expires together.
//!
//! When topics with long and short retention share blob files, a few live payloads keep whole files alive.
//! Once half of all blob bytes are garbage, the live payloads in the oldest half of the files are moved to
//! new files. About one byte is thus rewritten for each byte freed.

use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};
use trunkline_ports::{ColumnFamily, StorageError};

use super::shared::Shared;

/// Maximum number of garbage collection passes per call. The next call continues.
const PASSES_MAX: usize = 4;
/// Minimum garbage for which payloads are moved.
const GARBAGE_BYTES_MIN: u64 = 1 << 20;
/// The fraction of blob files, oldest first, that one pass rewrites.
const GC_AGE_CUTOFF: &str = "0.5";

/// Compacts `ranges`, collects blob garbage if worthwhile, and returns the bytes freed.
pub(super) async fn reclaim(
    shared: Arc<Shared>,
    family: ColumnFamily,
    ranges: Vec<(Bytes, Bytes)>,
) -> Result<u64, StorageError> {
    #[allow(clippy::disallowed_methods, reason = "this is the adapter; the caller runs one at a time")]
    let job = tokio::task::spawn_blocking(move || {
        let before = shared.with_db(|database| used(database, family))?;
        for (from, to) in &ranges {
            shared.with_db(|database| compact(database, family, Some((from, to))))?;
        }
        let mut garbage = shared.with_db(|database| garbage(database, family))?;
        for _ in 0..PASSES_MAX {
            if !is_worth_moving(garbage) {
                break;
            }
            shared.with_db(|database| move_payloads(database, family))??;
            let left = shared.with_db(|database| self::garbage(database, family))?;
            if left.0 >= garbage.0 {
                break;
            }
            garbage = left;
        }
        let after = shared.with_db(|database| used(database, family))?;
        Ok(before.saturating_sub(after))
    });
    job.await.unwrap_or_else(|_| Err(StorageError::Failed("reclaiming disk space was interrupted".into())))
}

fn compact(database: &DB, family: ColumnFamily, range: Option<(&Bytes, &Bytes)>) {
    let handle = database.cf_handle(family.name).expect("every column family is open");
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    if range.is_none() {
        // Also rewrite the files that are already at the bottom level.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    }
    database.compact_range_cf_opt(&handle, range.map(|(from, _)| from), range.map(|(_, to)| to), &options);
}

/// Moves the live payloads of the oldest blob files to new files. Blob garbage collection is enabled only
/// during this call.
fn move_payloads(database: &DB, family: ColumnFamily) -> Result<(), StorageError> {
    let handle = database.cf_handle(family.name).expect("every column family is open");
    let set = |enabled: &str| {
        let options = [
            ("enable_blob_garbage_collection", enabled),
            ("blob_garbage_collection_age_cutoff", GC_AGE_CUTOFF),
        ];
        database.set_options_cf(&handle, &options).map_err(|error| StorageError::Failed(error.to_string()))
    };
    set("true")?;
    compact(database, family, None);
    set("false")
}

/// Returns the garbage bytes and the total bytes of the blob files.
fn garbage(database: &DB, family: ColumnFamily) -> (u64, u64) {
    let get = |name| property(database, family, name);
    (get("rocksdb.live-blob-file-garbage-size"), get("rocksdb.live-blob-file-size"))
}

fn is_worth_moving((garbage, all): (u64, u64)) -> bool {
    garbage >= GARBAGE_BYTES_MIN && garbage >= all / 2
}

/// Returns the size of the column family's files, including obsolete ones that readers still hold.
fn used(database: &DB, family: ColumnFamily) -> u64 {
    let get = |name| property(database, family, name);
    get("rocksdb.total-sst-files-size") + get("rocksdb.total-blob-file-size")
}

fn property(database: &DB, family: ColumnFamily, name: &str) -> u64 {
    let handle = database.cf_handle(family.name).expect("every column family is open");
    database.property_int_value_cf(&handle, name).ok().flatten().unwrap_or(0)
}
