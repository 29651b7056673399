//! The read path. A read runs inline if its data is in memory, and otherwise on a bounded pool of blocking
//! threads.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rocksdb::{DB, ErrorKind, ReadOptions, ReadTier};
use tokio::sync::OwnedSemaphorePermit;
use trunkline_ports::storage::Row;
use trunkline_ports::{Part, ScanLimit, Space, StorageError};
use trunkline_types::limits::PAYLOAD_CHUNK_BYTES;

use super::chunks::place_key;
use super::shared::{Shared, closed};
use crate::error;

/// Limits of an inline read, which keep it to a fraction of a millisecond on the async runtime.
const INLINE_BYTES_MAX: usize = 256 << 10;
const INLINE_ROWS_MAX: usize = 1_024;
const INLINE_SKIPPED_MAX: u64 = 1_024;

/// The storage tiers that a read may access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// Only memtables and caches, within the inline limits.
    Memory,
    Disk,
}

/// The reason why a read has no result.
#[derive(Debug)]
pub(super) enum Miss {
    /// The read needs the disk or exceeds the inline limits.
    OutOfReach,
    Failed(StorageError),
}

impl From<rocksdb::Error> for Miss {
    fn from(error: rocksdb::Error) -> Self {
        match error.kind() {
            ErrorKind::Incomplete => Self::OutOfReach,
            _ => Self::Failed(error::of_read(&error)),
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
pub(super) async fn read<T, F>(shared: &Arc<Shared>, act: F) -> Result<T, StorageError>
where
    T: Send + 'static,
    F: Fn(&Shared, Reach) -> Result<T, Miss> + Send + 'static,
{
    if let Some(result) = at_once(shared, act(shared, Reach::Memory)) {
        return result;
    }
    let permit = shared.reads.clone().acquire_owned().await.map_err(|_| closed())?;
    on_the_pool(permit, shared.clone(), move |shared| act(shared, Reach::Disk)).await
}

/// Like [`read`], for a single value.
pub(super) async fn get(
    shared: &Arc<Shared>,
    space: Space,
    key: Bytes,
) -> Result<Option<Bytes>, StorageError> {
    let found = value(shared, space, &key, Reach::Memory, BytesMut::new());
    if let Some(result) = at_once(shared, found) {
        return result;
    }
    let permit = shared.reads.clone().acquire_owned().await.map_err(|_| closed())?;
    let act = move |shared: &Shared| value(shared, space, &key, Reach::Disk, BytesMut::new());
    on_the_pool(permit, shared.clone(), act).await
}

/// Reads a chunk, which always needs the disk. The buffer is allocated before moving to the pool, because
/// allocators cache memory per thread and the pool has many threads.
pub(super) async fn chunk(
    shared: &Arc<Shared>,
    space: Space,
    key: Bytes,
) -> Result<Option<Bytes>, StorageError> {
    shared.metrics.disk_reads.inc();
    let permit = shared.reads.clone().acquire_owned().await.map_err(|_| closed())?;
    let room = BytesMut::with_capacity(PAYLOAD_CHUNK_BYTES as usize);
    let act =
        move |shared: &Shared| match value(shared, space, &place_key(&key), Reach::Disk, BytesMut::new())? {
            Some(row) => shared.chunks.read(&key, &row, room).map(Some).map_err(Miss::Failed),
            None => value(shared, space, &key, Reach::Disk, room),
        };
    on_the_pool(permit, shared.clone(), act).await
}

/// Counts an inline attempt and returns its result, or `None` if the read must go to disk.
fn at_once<T>(shared: &Shared, said: Result<T, Miss>) -> Option<Result<T, StorageError>> {
    match said {
        Ok(result) => {
            shared.metrics.memory_reads.inc();
            Some(Ok(result))
        }
        Err(Miss::Failed(error)) => Some(Err(error)),
        Err(Miss::OutOfReach) => {
            shared.metrics.disk_reads.inc();
            None
        }
    }
}

/// Reads old rows from disk without an inline attempt. Replays have their own FIFO queue, separate from other
/// reads, and are rate-limited.
pub(super) async fn replay(
    shared: &Arc<Shared>,
    space: Space,
    runs: Vec<Part>,
    limit: ScanLimit,
) -> Result<Vec<Row>, StorageError> {
    shared.metrics.replays.inc();
    let permit = shared.replays.clone().acquire_owned().await.map_err(|_| closed())?;
    let bytes = limit.bytes.min(shared.quota.turn().await);
    on_the_pool(permit, shared.clone(), move |shared| {
        let rows = parts(shared, space, &runs, ScanLimit { bytes, ..limit })?;
        shared.quota.take(rows.iter().map(|(key, value)| key.len() + value.len()).sum());
        Ok(rows)
    })
    .await
}

async fn on_the_pool<T, F>(
    permit: OwnedSemaphorePermit,
    shared: Arc<Shared>,
    act: F,
) -> Result<T, StorageError>
where
    T: Send + 'static,
    F: FnOnce(&Shared) -> Result<T, Miss> + Send + 'static,
{
    #[allow(clippy::disallowed_methods, reason = "this is the adapter, and the semaphore bounds it")]
    let job = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        act(&shared)
    });
    match job.await {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(Miss::Failed(error))) => Err(error),
        Ok(Err(Miss::OutOfReach)) => Err(StorageError::Failed("a read from disk was incomplete".into())),
        Err(_) => Err(StorageError::Failed("a read from disk was interrupted".into())),
    }
}

/// Reads one value into `buffer`.
fn value(
    shared: &Shared,
    space: Space,
    key: &[u8],
    reach: Reach,
    mut room: BytesMut,
) -> Result<Option<Bytes>, Miss> {
    shared
        .with(|database| {
            let family = database.cf_handle(space.name).expect("every space was opened with the store");
            let value = database.get_pinned_cf_opt(&family, key, &options(reach))?;
            Ok(value.map(|value| {
                room.extend_from_slice(&value);
                room.freeze()
            }))
        })
        .map_err(Miss::Failed)?
}

pub(super) fn rows(
    database: &DB,
    space: Space,
    range: &Range,
    limit: ScanLimit,
    direction: Direction,
    reach: Reach,
) -> Result<Vec<Row>, Miss> {
    let family = database.cf_handle(space.name).expect("every space was opened with the store");
    let mut options = options(reach);
    // Bloom filters cover prefixes, so a range within one prefix can skip the tables without it.
    options.set_total_order_seek(!range.is_within(space.prefix));
    options.set_iterate_lower_bound(range.from.as_ref());
    options.set_iterate_upper_bound(range.to.as_ref());
    let mut cursor = database.raw_iterator_cf_opt(&family, options);
    if matches!(direction, Direction::Descending) && reach == Reach::Memory {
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
    let mut taken = Taken::new(limit, reach);
    while let Some((key, value)) = cursor.item() {
        if !taken.add(key, value)? {
            return Ok(taken.rows);
        }
        match direction {
            Direction::Ascending => cursor.next(),
            Direction::Descending => cursor.prev(),
        }
    }
    // A failed iterator is indistinguishable from an exhausted one without this check.
    cursor.status()?;
    Ok(taken.rows)
}

/// Reads the rows of each part in turn, with one iterator.
fn parts(shared: &Shared, space: Space, parts: &[Part], limit: ScanLimit) -> Result<Vec<Row>, Miss> {
    shared
        .with(|database| {
            let family = database.cf_handle(space.name).expect("every space was opened with the store");
            let mut options = options(Reach::Disk);
            options.fill_cache(false);
            let mut cursor = database.raw_iterator_cf_opt(&family, options);
            let mut taken = Taken::new(limit, Reach::Disk);
            for part in parts {
                cursor.seek(&part.from);
                for row in 1..=part.rows {
                    let Some((key, value)) = cursor.item().filter(|(key, _)| *key < &part.to[..]) else {
                        break;
                    };
                    if !taken.add(key, value)? {
                        return Ok(taken.rows);
                    }
                    // Do not advance past the last row, because the next one may be unrelated and large.
                    if row < part.rows {
                        cursor.next();
                    }
                }
                cursor.status()?;
            }
            Ok(taken.rows)
        })
        .map_err(Miss::Failed)?
}

fn options(reach: Reach) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    options.set_verify_checksums(true);
    if reach == Reach::Memory {
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(INLINE_SKIPPED_MAX);
    }
    options
}

/// Collects the rows of one scan within its limits.
struct Taken {
    rows: Vec<Row>,
    bytes: usize,
    limit: ScanLimit,
    reach: Reach,
}

impl Taken {
    fn new(limit: ScanLimit, reach: Reach) -> Self {
        Self { rows: Vec::new(), bytes: 0, limit, reach }
    }

    /// Adds a row unless it exceeds the byte limit. Returns whether the scan should continue.
    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<bool, Miss> {
        let bytes = self.bytes.saturating_add(key.len() + value.len());
        if !self.rows.is_empty() && bytes > self.limit.bytes {
            return Ok(false);
        }
        self.bytes = bytes;
        self.rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        if self.rows.len() >= self.limit.rows {
            return Ok(false);
        }
        if self.reach == Reach::Memory && (bytes > INLINE_BYTES_MAX || self.rows.len() > INLINE_ROWS_MAX) {
            return Err(Miss::OutOfReach);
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

    const SPACE: Space = Space::new("space").with_prefix(4);
    const NEIGHBORS: u32 = 500;

    fn keys_of(neighbor: u32) -> Range {
        let key = |place: u32| Bytes::from([neighbor.to_be_bytes(), place.to_be_bytes()].concat());
        Range { from: key(0), to: key(9) }
    }

    #[test]
    fn a_search_backwards_for_what_is_not_there_does_not_go_through_all_that_was_deleted_before_it() {
        let directory = tempfile::tempdir().unwrap();
        let options = Options::small();
        let (database, _) = open(directory.path(), &[SPACE], &options, &SharedMemory::new(&options)).unwrap();
        let family = database.cf_handle(SPACE.name).unwrap();
        for neighbor in 0..NEIGHBORS {
            let Range { from, to } = keys_of(neighbor);
            database.put_cf(&family, &from, "row").unwrap();
            database.delete_range_cf(&family, from, to).unwrap();
        }
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counted = PerfContext::default();
        counted.reset();
        let limit = ScanLimit::rows(1);
        let found = rows(&database, SPACE, &keys_of(NEIGHBORS), limit, Direction::Descending, Reach::Memory);
        let report = counted.report(false);
        let skipped = report.split(", ").find_map(|count| count.strip_prefix("prev_on_memtable_count = "));
        let skipped: u32 = skipped.expect("RocksDB counts it").parse().unwrap();
        assert!(found.unwrap().is_empty());
        assert!(skipped < 10, "{skipped} deleted rows were visited");
    }
}
