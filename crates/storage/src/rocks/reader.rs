//! The read path. A read runs inline if its data is in memory, and otherwise on a bounded pool of blocking
//! threads.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{DB, ReadOptions, ReadTier};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use trunkline_ports::storage::Row;
use trunkline_ports::{ColumnFamily, KeyRange, ScanLimit, StorageError};

use super::segments::handle;
use super::shared::{ReadFailure, Shared, closed};
use crate::segment::{Location, is_damage};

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
    /// The disk, without adding to the block cache.
    Bulk,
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
    /// Returns a range that contains every key of up to 255 bytes.
    pub(super) fn all() -> Self {
        Self { from: Bytes::new(), to: Bytes::from_static(&[0xff; 256]) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.from >= self.to
    }

    /// Returns whether both bounds share their first `prefix` bytes. Returns false if `prefix` is 0.
    fn is_within(&self, prefix: u8) -> bool {
        let begin = |key: &Bytes| key.get(..usize::from(prefix)).map(<[u8]>::to_vec);
        prefix > 0 && begin(&self.from).is_some() && begin(&self.from) == begin(&self.to)
    }
}

/// Returns the lowest key above `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Runs `lookup` inline on memory, and again on the pool with disk access if that is not enough. Payloads always
/// need the disk.
pub(super) async fn read(
    shared: Arc<Shared>,
    family: ColumnFamily,
    lookup: impl Fn(&DB, AccessTier) -> Result<Vec<Row>, ReadFailure> + Send + 'static,
) -> Result<Vec<Row>, StorageError> {
    if !family.has_payloads {
        match shared.try_read(|database| lookup(database, AccessTier::Memory)) {
            Ok(rows) => {
                shared.metrics.memory_reads.inc();
                return Ok(rows);
            }
            Err(ReadFailure::Failed(error)) => return Err(error),
            Err(ReadFailure::NeedsDisk) => {}
        }
    }
    shared.metrics.disk_reads.inc();
    let permit = shared.reads.clone().acquire_owned().await.map_err(|_| closed())?;
    run_blocking(permit, move || from_disk(&shared, family, |database| lookup(database, AccessTier::Disk)))
        .await
}

/// Reads old rows from disk without an inline attempt. Replays have their own FIFO queue, separate from other
/// reads, and are rate-limited.
pub(super) async fn replay(
    shared: Arc<Shared>,
    family: ColumnFamily,
    ranges: Vec<KeyRange>,
    limit: ScanLimit,
) -> Result<Vec<Row>, StorageError> {
    shared.metrics.replays.inc();
    let limiter = &shared.replay_limiter;
    // This wait holds no permit, so it does not delay the replays that restore redundancy.
    let turn_bytes = if family.yields_early { limiter.wait_for_turn().await } else { usize::MAX };
    let permit = shared.replays.clone().acquire_owned().await.map_err(|_| closed())?;
    let limit = ScanLimit { bytes: limit.bytes.min(turn_bytes).min(limiter.acquire().await), ..limit };
    let (on_pool, queued_at) = (shared.clone(), Instant::now());
    let read = move || {
        let started_at = Instant::now();
        let rows = from_disk(&on_pool, family, |database| {
            parts(database, family, &ranges, limit, AccessTier::Bulk)
        })?;
        let bytes: usize = rows.iter().map(|(key, value)| key.len() + value.len()).sum();
        on_pool.replay_limiter.charge(bytes);
        Ok((rows, bytes, started_at.elapsed()))
    };
    let (rows, bytes, took) = run_blocking(permit, read).await?;
    if family.yields_early {
        limiter.charge_turn(bytes);
        limiter.record_wait(queued_at.elapsed().saturating_sub(took));
    }
    Ok(rows)
}

/// Takes the turn of a [`replay`] that reads nothing from this disk, and returns the number of bytes that it may read.
pub(super) async fn admit_replay(shared: Arc<Shared>) -> Result<usize, StorageError> {
    let limiter = &shared.replay_limiter;
    if !limiter.has_recent_write() {
        return Ok(usize::MAX);
    }
    let turn_bytes = limiter.wait_for_turn().await;
    let permit = shared.replays.clone().acquire_owned().await.map_err(|_| closed())?;
    let bytes = turn_bytes.min(limiter.acquire().await);
    // The move to the pool and back shows whether cores are free.
    let queued_at = Instant::now();
    run_blocking(permit, || Ok(())).await?;
    limiter.record_wait(queued_at.elapsed());
    Ok(bytes)
}

pub(super) async fn run_blocking<T: Send + 'static>(
    permit: OwnedSemaphorePermit,
    read: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    #[allow(clippy::disallowed_methods, reason = "this is the adapter, and the semaphore bounds it")]
    let job = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        read()
    });
    job.await.unwrap_or_else(|_| Err(StorageError::Failed("a read from disk was interrupted".into())))
}

/// Runs `lookup`, and replaces each location in its result with the payload.
fn from_disk(
    shared: &Shared,
    family: ColumnFamily,
    lookup: impl Fn(&DB) -> Result<Vec<Row>, ReadFailure>,
) -> Result<Vec<Row>, StorageError> {
    let mut rows = shared.read(&lookup)?;
    if !family.has_payloads {
        return Ok(rows);
    }
    loop {
        let locations = rows.iter().map(|(_, row)| location(row)).collect::<Result<Vec<_>, _>>()?;
        for at in locations.iter().filter(|_| shared.direct_reads) {
            shared.folder.evict(at.segment, at.offset, at.size.into());
        }
        let error = match shared.folder.read(&locations) {
            Ok(read) => {
                shared.metrics.payload_seeks.inc_by(read.seeks);
                shared.metrics.payload_bytes.inc_by(locations.iter().map(|at| u64::from(at.size)).sum());
                return Ok(rows.into_iter().map(|(key, _)| key).zip(read.values).collect());
            }
            Err(error) if is_damage(&error) => error,
            Err(error) => return Err(StorageError::Failed(error.to_string())),
        };
        // The cleaner may have moved the payloads and deleted their segment since the lookup.
        let earlier = std::mem::replace(&mut rows, shared.read(&lookup)?);
        if rows.starts_with(&earlier) {
            // The error does not identify the corrupt payload.
            let segments = BTreeSet::from_iter(locations.iter().map(|at| at.segment));
            segments.into_iter().try_for_each(|segment| shared.mark_corrupt(segment))?;
            return Err(StorageError::Corrupt(error.to_string()));
        }
    }
}

pub(super) fn location(row: &[u8]) -> Result<Location, ReadFailure> {
    Ok(Location::decode(row)
        .ok_or_else(|| StorageError::Corrupt("the location of a payload is malformed".into()))?)
}

/// Reads the row with `key`, if there is one.
pub(super) fn row(
    database: &DB,
    family: ColumnFamily,
    key: &Bytes,
    tier: AccessTier,
) -> Result<Vec<Row>, ReadFailure> {
    let value = database.get_pinned_cf_opt(handle(database, family), key, &options(tier))?;
    Ok(value.iter().map(|value| (key.clone(), Bytes::copy_from_slice(value))).collect())
}

/// Reads the rows in `range`. In a column family of payloads, their values are locations.
pub(super) fn rows(
    database: &DB,
    family: ColumnFamily,
    range: &Range,
    limit: ScanLimit,
    direction: Direction,
    tier: AccessTier,
) -> Result<Vec<Row>, ReadFailure> {
    let mut options = options(tier);
    // Bloom filters cover prefixes, so a range within one prefix can skip the tables without it.
    options.set_total_order_seek(!range.is_within(family.prefix));
    options.set_iterate_lower_bound(range.from.as_ref());
    options.set_iterate_upper_bound(range.to.as_ref());
    let mut cursor = database.raw_iterator_cf_opt(handle(database, family), options);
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
    let mut collector = RowCollector::new(family, limit, tier);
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
pub(super) fn parts(
    database: &DB,
    family: ColumnFamily,
    parts: &[KeyRange],
    limit: ScanLimit,
    tier: AccessTier,
) -> Result<Vec<Row>, ReadFailure> {
    let Some(end) = parts.iter().map(|part| &part.to).max() else { return Ok(Vec::new()) };
    let mut options = options(tier);
    options.set_iterate_upper_bound(end.as_ref());
    let mut cursor = database.raw_iterator_cf_opt(handle(database, family), options);
    let mut collector = RowCollector::new(family, limit, tier);
    let mut previous_end = None;
    for part in parts.iter().filter(|part| part.from < part.to) {
        // A seek costs much more than a step, and would skip the same deleted rows again.
        let is_ascending = previous_end.replace(&part.to).is_some_and(|end| *end <= part.from);
        let is_in_place = is_ascending && cursor.key().is_none_or(|key| *key >= part.from[..]);
        if !is_in_place {
            cursor.seek(&part.from);
        }
        for _ in 0..part.rows {
            let Some((key, value)) = cursor.item().filter(|(key, _)| *key < &part.to[..]) else { break };
            if !collector.add(key, value)? {
                return Ok(collector.rows);
            }
            cursor.next();
        }
        cursor.status()?;
    }
    Ok(collector.rows)
}

fn options(tier: AccessTier) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    options.set_verify_checksums(true);
    options.fill_cache(tier != AccessTier::Bulk);
    if tier == AccessTier::Memory {
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(INLINE_SKIPPED_MAX);
    }
    options
}

/// Collects the rows of one scan within its limits.
struct RowCollector {
    has_payloads: bool,
    rows: Vec<Row>,
    bytes: usize,
    limit: ScanLimit,
    tier: AccessTier,
}

impl RowCollector {
    fn new(family: ColumnFamily, limit: ScanLimit, tier: AccessTier) -> Self {
        Self { has_payloads: family.has_payloads, rows: Vec::new(), bytes: 0, limit, tier }
    }

    /// Adds a row unless it exceeds the byte limit. Returns whether the scan should continue.
    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<bool, ReadFailure> {
        let size = if self.has_payloads { location(value)?.size as usize } else { value.len() };
        let bytes = self.bytes.saturating_add(key.len() + size);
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
