//! The read path. A read runs inline if its data is in memory, and otherwise on a bounded pool of blocking
//! threads.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rocksdb::{DB, ErrorKind, ReadOptions, ReadTier};
use tokio::sync::OwnedSemaphorePermit;
use trunkline_ports::storage::Row;
use trunkline_ports::{ColumnFamily, KeyRange, ScanLimit, StorageError};
use trunkline_types::limits::PAYLOAD_CHUNK_BYTES;

use super::shared::{Shared, closed};
use crate::error;

/// Limits of an inline read, which keep it to a fraction of a millisecond on the async runtime.
const INLINE_BYTES_MAX: usize = 256 << 10;
const INLINE_ROWS_MAX: usize = 1_024;
const INLINE_SKIPPED_MAX: u64 = 1_024;

/// The storage tiers that a read may access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccessTier {
    /// Only memtables and caches, within the inline limits.
    Memory,
    Disk,
}

/// The reason why a read has no result.
#[derive(Debug)]
pub(super) enum ReadFailure {
    /// The read needs the disk or exceeds the inline limits.
    NeedsDisk,
    Failed(StorageError),
}

impl From<rocksdb::Error> for ReadFailure {
    fn from(error: rocksdb::Error) -> Self {
        match error.kind() {
            ErrorKind::Incomplete => Self::NeedsDisk,
            _ => Self::Failed(error::from_read_error(&error)),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Direction {
    Ascending,
    Descending,
}

/// The keys from `from` (inclusive) to `to` (exclusive).
#[derive(Clone, Debug)]
pub(super) struct Range {
    pub(super) from: Bytes,
    pub(super) to: Bytes,
}

impl Range {
    pub(super) fn is_empty(&self) -> bool {
        self.from >= self.to
    }

    /// Returns whether both bounds share their first `prefix` bytes. Returns false if `prefix` is 0.
    fn is_within(&self, prefix: u8) -> bool {
        let begin = |key: &Bytes| key.get(..usize::from(prefix)).map(<[u8]>::to_vec);
        prefix > 0 && begin(&self.from).is_some() && begin(&self.from) == begin(&self.to)
    }
}

/// Runs `read_fn` inline on memory, and again on the pool with disk access if that is not enough.
pub(super) async fn read<T, F>(shared: &Arc<Shared>, read_fn: F) -> Result<T, StorageError>
where
    T: Send + 'static,
    F: Fn(&Shared, AccessTier) -> Result<T, ReadFailure> + Send + 'static,
{
    if let Some(result) = inline_result(shared, read_fn(shared, AccessTier::Memory)) {
        return result;
    }
    let permit = shared.reads.clone().acquire_owned().await.map_err(|_| closed())?;
    run_blocking(permit, shared.clone(), move |shared| read_fn(shared, AccessTier::Disk)).await
}

/// Like [`read`], for a single value.
pub(super) async fn get(
    shared: &Arc<Shared>,
    family: ColumnFamily,
    key: Bytes,
) -> Result<Option<Bytes>, StorageError> {
    let found = value(shared, family, &key, AccessTier::Memory);
    if let Some(result) = inline_result(shared, found) {
        return result;
    }
    let permit = shared.reads.clone().acquire_owned().await.map_err(|_| closed())?;
    let read_fn = move |shared: &Shared| value(shared, family, &key, AccessTier::Disk);
    run_blocking(permit, shared.clone(), read_fn).await
}

/// Reads a chunk, which always needs the disk. The buffer is allocated before moving to the pool, because
/// allocators cache memory per thread and the pool has many threads.
pub(super) async fn chunk(
    shared: &Arc<Shared>,
    family: ColumnFamily,
    key: Bytes,
) -> Result<Option<Bytes>, StorageError> {
    shared.metrics.disk_reads.inc();
    let permit = shared.reads.clone().acquire_owned().await.map_err(|_| closed())?;
    let buffer = BytesMut::with_capacity(PAYLOAD_CHUNK_BYTES as usize);
    let read_fn = move |shared: &Shared| match value(shared, family, &key, AccessTier::Disk)? {
        Some(row) => shared.chunks.read(&key, &row, buffer).map(Some).map_err(ReadFailure::Failed),
        None => Ok(None),
    };
    run_blocking(permit, shared.clone(), read_fn).await
}

/// Counts an inline attempt and returns its result, or `None` if the read must go to disk.
fn inline_result<T>(shared: &Shared, attempt: Result<T, ReadFailure>) -> Option<Result<T, StorageError>> {
    match attempt {
        Ok(result) => {
            shared.metrics.memory_reads.inc();
            Some(Ok(result))
        }
        Err(ReadFailure::Failed(error)) => Some(Err(error)),
        Err(ReadFailure::NeedsDisk) => {
            shared.metrics.disk_reads.inc();
            None
        }
    }
}

/// Reads old rows from disk without an inline attempt. Replays have their own FIFO queue, separate from other
/// reads, and are rate-limited.
pub(super) async fn replay(
    shared: &Arc<Shared>,
    family: ColumnFamily,
    runs: Vec<KeyRange>,
    limit: ScanLimit,
) -> Result<Vec<Row>, StorageError> {
    shared.metrics.replays.inc();
    let permit = shared.replays.clone().acquire_owned().await.map_err(|_| closed())?;
    let bytes = limit.bytes.min(shared.replay_limiter.acquire().await);
    run_blocking(permit, shared.clone(), move |shared| {
        let rows = parts(shared, family, &runs, ScanLimit { bytes, ..limit })?;
        shared.replay_limiter.charge(rows.iter().map(|(key, value)| key.len() + value.len()).sum());
        Ok(rows)
    })
    .await
}

async fn run_blocking<T, F>(
    permit: OwnedSemaphorePermit,
    shared: Arc<Shared>,
    read_fn: F,
) -> Result<T, StorageError>
where
    T: Send + 'static,
    F: FnOnce(&Shared) -> Result<T, ReadFailure> + Send + 'static,
{
    #[allow(clippy::disallowed_methods, reason = "this is the adapter, and the semaphore bounds it")]
    let job = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        read_fn(&shared)
    });
    match job.await {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(ReadFailure::Failed(error))) => Err(error),
        Ok(Err(ReadFailure::NeedsDisk)) => {
            Err(StorageError::Failed("a read from disk was incomplete".into()))
        }
        Err(_) => Err(StorageError::Failed("a read from disk was interrupted".into())),
    }
}

/// Reads one value.
fn value(
    shared: &Shared,
    family: ColumnFamily,
    key: &[u8],
    tier: AccessTier,
) -> Result<Option<Bytes>, ReadFailure> {
    shared
        .with_db(|database| {
            let handle = database.cf_handle(family.name).expect("every column family is open");
            let value = database.get_pinned_cf_opt(&handle, key, &options(tier))?;
            Ok(value.map(|value| Bytes::copy_from_slice(&value)))
        })
        .map_err(ReadFailure::Failed)?
}

pub(super) fn rows(
    database: &DB,
    family: ColumnFamily,
    range: &Range,
    limit: ScanLimit,
    direction: Direction,
    tier: AccessTier,
) -> Result<Vec<Row>, ReadFailure> {
    let handle = database.cf_handle(family.name).expect("every column family is open");
    let mut options = options(tier);
    // Bloom filters cover prefixes, so a range within one prefix can skip the tables without it.
    options.set_total_order_seek(!range.is_within(family.prefix));
    options.set_iterate_lower_bound(range.from.as_ref());
    options.set_iterate_upper_bound(range.to.as_ref());
    let mut cursor = database.raw_iterator_cf_opt(&handle, options);
    if matches!(direction, Direction::Descending) && tier == AccessTier::Memory {
        // On an empty range, a backward seek walks through all earlier deleted ranges, while a forward seek
        // stops at the bound. Check forward first, but only in memory, because on disk it would cost another
        // read.
        cursor.seek_to_first();
        if !cursor.valid() && cursor.status().is_ok() {
            return Ok(Vec::new());
        }
    }
    match direction {
        Direction::Ascending => cursor.seek_to_first(),
        Direction::Descending => cursor.seek_to_last(),
    }
    let mut collector = RowCollector::new(limit, tier);
    while let Some((key, value)) = cursor.item() {
        if !collector.add(key, value)? {
            return Ok(collector.rows);
        }
        match direction {
            Direction::Ascending => cursor.next(),
            Direction::Descending => cursor.prev(),
        }
    }
    // A failed iterator is indistinguishable from an exhausted one without this check.
    cursor.status()?;
    Ok(collector.rows)
}

/// Reads the rows of each part in turn, with one iterator.
fn parts(
    shared: &Shared,
    family: ColumnFamily,
    parts: &[KeyRange],
    limit: ScanLimit,
) -> Result<Vec<Row>, ReadFailure> {
    shared
        .with_db(|database| {
            let handle = database.cf_handle(family.name).expect("every column family is open");
            let mut options = options(AccessTier::Disk);
            options.fill_cache(false);
            let mut cursor = database.raw_iterator_cf_opt(&handle, options);
            let mut collector = RowCollector::new(limit, AccessTier::Disk);
            for part in parts {
                cursor.seek(&part.from);
                for row in 1..=part.rows {
                    let Some((key, value)) = cursor.item().filter(|(key, _)| *key < &part.to[..]) else {
                        break;
                    };
                    if !collector.add(key, value)? {
                        return Ok(collector.rows);
                    }
                    // Do not advance past the last row, because the next one may be unrelated and large.
                    if row < part.rows {
                        cursor.next();
                    }
                }
                cursor.status()?;
            }
            Ok(collector.rows)
        })
        .map_err(ReadFailure::Failed)?
}

fn options(tier: AccessTier) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    options.set_verify_checksums(true);
    if tier == AccessTier::Memory {
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(INLINE_SKIPPED_MAX);
    }
    options
}

/// Collects the rows of one scan within its limits.
struct RowCollector {
    rows: Vec<Row>,
    bytes: usize,
    limit: ScanLimit,
    tier: AccessTier,
}

impl RowCollector {
    fn new(limit: ScanLimit, tier: AccessTier) -> Self {
        Self { rows: Vec::new(), bytes: 0, limit, tier }
    }

    /// Adds a row unless it exceeds the byte limit. Returns whether the scan should continue.
    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<bool, ReadFailure> {
        let bytes = self.bytes.saturating_add(key.len() + value.len());
        if !self.rows.is_empty() && bytes > self.limit.bytes {
            return Ok(false);
        }
        self.bytes = bytes;
        self.rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        if self.rows.len() >= self.limit.rows {
            return Ok(false);
        }
        if self.tier == AccessTier::Memory && (bytes > INLINE_BYTES_MAX || self.rows.len() > INLINE_ROWS_MAX)
        {
            return Err(ReadFailure::NeedsDisk);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use rocksdb::perf::{PerfContext, PerfStatsLevel, set_perf_stats};

    use super::*;
    use crate::memory::SharedMemory;
    use crate::options::Options;
    use crate::rocks::open::open;

    const FAMILY: ColumnFamily = ColumnFamily::new("rows").with_prefix(4);
    const NEIGHBORS: u32 = 500;

    fn keys_of(neighbor: u32) -> Range {
        let key = |index: u32| Bytes::from([neighbor.to_be_bytes(), index.to_be_bytes()].concat());
        Range { from: key(0), to: key(9) }
    }

    #[test]
    fn empty_backward_scan_skips_tombstones() {
        let directory = tempfile::tempdir().unwrap();
        let options = Options::small();
        let (database, _) =
            open(directory.path(), &[FAMILY], &options, &SharedMemory::new(&options)).unwrap();
        let handle = database.cf_handle(FAMILY.name).unwrap();
        for neighbor in 0..NEIGHBORS {
            let Range { from, to } = keys_of(neighbor);
            database.put_cf(&handle, &from, "row").unwrap();
            database.delete_range_cf(&handle, from, to).unwrap();
        }
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut perf = PerfContext::default();
        perf.reset();
        let limit = ScanLimit::rows(1);
        let found =
            rows(&database, FAMILY, &keys_of(NEIGHBORS), limit, Direction::Descending, AccessTier::Memory);
        let report = perf.report(false);
        let skipped = report.split(", ").find_map(|count| count.strip_prefix("prev_on_memtable_count = "));
        let skipped: u32 = skipped.expect("RocksDB counts it").parse().unwrap();
        assert!(found.unwrap().is_empty());
        assert!(skipped < 10, "{skipped} deleted rows were visited");
    }
}
