//! The state that a database's handle, threads and readers share.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use rocksdb::properties::CUR_SIZE_ALL_MEM_TABLES;
use rocksdb::{DB, ErrorKind};
use tokio::sync::Semaphore;
use trunkline_ports::{ColumnFamily, Pacer, StorageError};
use trunkline_rpc::Process;
use trunkline_types::MutexExt as _;
use trunkline_types::limits::APPEND_QUEUE_BYTES_MAX;

use super::disk_space::{CHECK_INTERVAL, DiskSpace, DiskUsage};
use super::integrity::Integrity;
use super::log::{Log, WriteError};
use super::metrics::Metrics;
use super::open::Recovered;
use super::replay_limiter::ReplayLimiter;
use super::segments::{SegmentTable, handle, tag};
use super::write_queue::WriteQueue;
use crate::ballast::Ballast;
use crate::error::is_corruption;
use crate::options::Options;
use crate::segment::SegmentFolder;

/// Maximum bytes of writes that are queued for one store's disk. This is a last resort, because backpressure
/// normally keeps the queue far smaller.
///
/// If a write exceeds the limit, the store treats its disk as failed. Rejecting only that write would be unsafe:
/// later writes could succeed, and the rejected records would be a gap in their origin log.
const STORAGE_QUEUE_BYTES_MAX: usize = 1024 << 20;
const _: () = assert!(APPEND_QUEUE_BYTES_MAX * 4 <= STORAGE_QUEUE_BYTES_MAX);
/// Writes leave this much space free, for small files such as the cluster map and RocksDB's MANIFEST.
const FREE_BYTES_MIN: u64 = 256 << 10;
/// The cleaner may be this far ahead of its rate limit or behind it, so that it does not sleep for very short times.
pub(super) const PACE_SLACK: Duration = Duration::from_millis(20);

/// Background work must end, because the database has failed or is closing.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stopped;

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
            _ => Self::Failed(crate::error::from_read_error(&error)),
        }
    }
}

impl From<StorageError> for ReadFailure {
    fn from(error: StorageError) -> Self {
        Self::Failed(error)
    }
}

impl From<ReadFailure> for StorageError {
    fn from(failure: ReadFailure) -> Self {
        match failure {
            ReadFailure::NeedsDisk => Self::Failed("a read from disk was incomplete".into()),
            ReadFailure::Failed(error) => error,
        }
    }
}

/// Returns the failure message for a write queue that has overflowed.
pub(super) fn overflow_message() -> String {
    format!("more than {STORAGE_QUEUE_BYTES_MAX} bytes wait for the disk")
}

pub(super) struct Shared {
    /// `None` once closed. Reads and writes hold the read lock while they run, so that closing waits for
    /// them.
    database: RwLock<Option<DB>>,
    pub(super) families: Vec<ColumnFamily>,
    pub(super) write_queue: WriteQueue,
    /// `None` for a database without payloads. Each write to RocksDB's own log also holds this lock.
    log: Mutex<Option<Log>>,
    pub(super) folder: SegmentFolder,
    pub(super) segments: SegmentTable,
    /// The size at which a log segment is sealed.
    segment_bytes: AtomicU64,
    /// [`Log::preallocated_bytes`], for readers that must not wait for a commit.
    pub(super) preallocated_bytes: AtomicU64,
    /// Whether reads of payloads bypass the page cache.
    pub(super) direct_reads: bool,
    pub(super) disk_space: DiskSpace,
    /// `None` for a database outside a node's data directory.
    ballast: Option<Ballast>,
    /// Asks the cleaner to rewrite every segment that has a noticeable amount of garbage.
    pub(super) is_sweep_requested: AtomicBool,
    /// The argument of the latest `Storage::relax_reclaiming`.
    pub(super) relaxed_below_percent: AtomicU8,
    pub(super) erasure: Erasure,
    pub(super) metrics: Metrics,
    /// Limits the concurrent disk reads.
    pub(super) reads: Arc<Semaphore>,
    /// Limits the concurrent replays, separately from `reads`.
    pub(super) replays: Arc<Semaphore>,
    /// Limits the bytes per second of replays.
    pub(super) replay_limiter: ReplayLimiter,
    /// Limits the bytes per second that the cleaner reads and writes.
    pub(super) reclaim_pacer: Pacer,
    /// The database's options, which hold its statistics counters.
    pub(super) tuning: rocksdb::Options,
    /// `None` for a database outside a node's data directory.
    pub(super) integrity: Option<Integrity>,
    failed: OnceLock<String>,
    is_stopped: Mutex<bool>,
    stopped: Condvar,
    process: Process,
}

impl Shared {
    pub(super) fn new(
        path: &Path,
        Recovered { database, tuning, log, segments }: Recovered,
        integrity: Option<Integrity>,
        families: Vec<ColumnFamily>,
        options: &Options,
        process: Process,
    ) -> Self {
        let permits = |number: u32| Arc::new(Semaphore::new(usize::try_from(number).unwrap_or(usize::MAX)));
        Self {
            database: RwLock::new(Some(database)),
            families,
            write_queue: WriteQueue::new(STORAGE_QUEUE_BYTES_MAX),
            log: Mutex::new(log),
            folder: SegmentFolder::new(path),
            segments,
            segment_bytes: AtomicU64::new(options.segment_size.as_u64()),
            preallocated_bytes: AtomicU64::new(0),
            direct_reads: options.direct_reads,
            disk_space: DiskSpace::new(path, options.disk_reserve),
            ballast: integrity.as_ref().map(|integrity| Ballast::new(integrity.directory())),
            is_sweep_requested: AtomicBool::new(false),
            relaxed_below_percent: AtomicU8::new(0),
            erasure: Erasure::new(options.erasure_deadline),
            metrics: Metrics::default(),
            reads: permits(options.parallel_reads),
            replays: permits(options.parallel_replays),
            replay_limiter: ReplayLimiter::new(options.replay_rate_limit),
            reclaim_pacer: Pacer::with_burst(options.reclaim_rate_limit.as_u64(), PACE_SLACK),
            tuning,
            integrity,
            failed: OnceLock::new(),
            is_stopped: Mutex::new(false),
            stopped: Condvar::new(),
            process,
        }
    }

    /// Panics if `family` was not declared when the database was opened, which is a bug in the caller.
    pub(super) fn check(&self, family: ColumnFamily) {
        assert!(
            self.families.contains(&family),
            "column family {:?} was not declared when the database was opened",
            family.name
        );
    }

    /// Returns the column family of payloads that has `tag`.
    pub(super) fn family(&self, wanted: u8) -> ColumnFamily {
        let family = self.families.iter().find(|family| family.has_payloads && tag(**family) == wanted);
        *family.expect("the tag is that of a declared column family")
    }

    pub(super) fn log(&self) -> MutexGuard<'_, Option<Log>> {
        self.log.locked()
    }

    /// Ensures that no further commit appends to `segment`.
    pub(super) fn seal(&self, segment: u32) -> Result<(), StorageError> {
        self.write(|database| {
            if let Some(log) = self.log().as_mut() {
                log.seal(database, &self.segments, segment)?;
                self.preallocated_bytes.store(log.preallocated_bytes(), Ordering::Relaxed);
            }
            Ok(())
        })
    }

    /// Records that a segment has a corrupt payload. A repair writes a new copy and leaves this one behind, so it counts as
    /// deleted data.
    pub(super) fn mark_corrupt(&self, segment: u32) -> Result<(), StorageError> {
        self.write(|database| Ok(self.segments.mark_unerased(database, segment, self.now_ms())?))
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    pub(super) fn now_ms(&self) -> u64 {
        self.process.wall_clock_ms()
    }

    pub(super) fn segment_bytes(&self) -> u64 {
        self.segment_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn set_segment_bytes(&self, bytes: u64) {
        self.segment_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Blocks until the disk has space for a write of `bytes`, because a write that fails stops the process. Releases the
    /// ballast if necessary. Calls `on_wait` once per second of waiting.
    pub(super) fn wait_for_space(&self, bytes: u64, mut on_wait: impl FnMut()) -> Result<(), Stopped> {
        let fits = || self.disk_space.charge(bytes).is_none_or(|free| free >= FREE_BYTES_MIN);
        if fits() {
            return Ok(());
        }
        self.ballast.iter().for_each(Ballast::release);
        let mut has_warned = false;
        while !fits() {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(bytes, "the disk is full, and a write is waiting for space");
            }
            on_wait();
            self.sleep(CHECK_INTERVAL)?;
        }
        Ok(())
    }

    /// Estimates the size of the table files that a flush of all memtables writes.
    pub(super) fn flush_bytes(&self) -> u64 {
        let memtable_bytes = self.with_db(|database| {
            let size = |family: &ColumnFamily| {
                database
                    .property_int_value_cf(handle(database, *family), CUR_SIZE_ALL_MEM_TABLES)
                    .ok()
                    .flatten()
            };
            self.families.iter().filter_map(size).sum::<u64>()
        });
        memtable_bytes.unwrap_or(0) / 2
    }

    /// Sizes the ballast for the writes that free space: a flush, and the copy of one segment.
    pub(super) fn update_ballast(&self, disk: DiskUsage) {
        let Some(ballast) = &self.ballast else { return };
        let segments = self.disk_space.status().and_then(|status| status.segments).unwrap_or_default();
        let copy_bytes = (segments.live_bytes.as_u64() / 32).min(self.segment_bytes());
        let flush_bytes = self.flush_bytes();
        // The ballast must not take back the space that it has just released for a flush.
        ballast.hold(flush_bytes + copy_bytes, disk.above_reserve.saturating_sub(flush_bytes));
    }

    /// Ends the background work.
    pub(super) fn stop(&self) {
        *self.is_stopped.locked() = true;
        self.stopped.notify_all();
    }

    /// Blocks for `duration`, or until [`Self::stop`] is called.
    pub(super) fn sleep(&self, duration: Duration) -> Result<(), Stopped> {
        let is_stopped = self.is_stopped.locked();
        let waited = self.stopped.wait_timeout_while(is_stopped, duration, |is_stopped| !*is_stopped);
        if *waited.unwrap_or_else(PoisonError::into_inner).0 { Err(Stopped) } else { Ok(()) }
    }

    pub(super) fn check_running(&self) -> Result<(), Stopped> {
        self.sleep(Duration::ZERO)
    }

    /// Runs a read of RocksDB. Stops the node if it finds corruption, because only payloads can be repaired.
    pub(super) fn read<T>(
        &self,
        read: impl FnOnce(&DB) -> Result<T, ReadFailure>,
    ) -> Result<T, StorageError> {
        self.try_read(read).map_err(StorageError::from)
    }

    /// Like [`Self::read`], for a read that may be restricted to memory.
    pub(super) fn try_read<T>(
        &self,
        read: impl FnOnce(&DB) -> Result<T, ReadFailure>,
    ) -> Result<T, ReadFailure> {
        let result = self.with_db(read)?;
        if let (Err(ReadFailure::Failed(StorageError::Corrupt(why))), Some(integrity)) =
            (&result, &self.integrity)
        {
            integrity.report_corruption(why, &self.process);
        }
        result
    }

    /// Runs a write, and fails the database if it fails.
    pub(super) fn write(
        &self,
        write: impl FnOnce(&DB) -> Result<(), WriteError>,
    ) -> Result<(), StorageError> {
        self.with_db(write)?.map_err(|error| {
            // RocksDB rejects all writes after a compaction has read a corrupt table file.
            if let (WriteError::Database(error), Some(integrity)) = (&error, &self.integrity)
                && error.kind() == ErrorKind::Corruption
                && is_corruption(&error.kind(), error.as_ref())
            {
                integrity.report_corruption(error.as_ref(), &self.process);
            }
            self.fail(&format!("the store cannot be written: {error}"));
            self.unavailable_error()
        })
    }

    /// Runs `f` on the database, unless it has failed or is closed.
    pub(super) fn with_db<T>(&self, f: impl FnOnce(&DB) -> T) -> Result<T, StorageError> {
        if self.failed.get().is_some() {
            return Err(self.unavailable_error());
        }
        let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
        database.as_ref().map(f).ok_or_else(closed)
    }

    /// Closes the database once the running reads and writes have finished. RocksDB first flushes the rows that
    /// are not in its own log, so the next start has nothing to replay.
    pub(super) fn close(&self) {
        if let Some(database) = self.database.read().unwrap_or_else(PoisonError::into_inner).as_ref() {
            database.cancel_all_background_work(false);
        }
        drop(self.database.write().unwrap_or_else(PoisonError::into_inner).take());
    }

    /// Fails the database permanently, because its state on disk is unknown. The process is failed before the
    /// queued writes are, so that no caller acts on their errors.
    pub(super) fn fail(&self, message: &str) {
        if self.failed.set(message.to_owned()).is_ok() {
            self.process.fail(message);
        }
        self.stop();
        for job in self.write_queue.abandon() {
            // The caller may have stopped waiting.
            let _ = job.done.send(Err(self.unavailable_error()));
        }
    }

    /// Returns the error for calls to a failed or closed database.
    pub(super) fn unavailable_error(&self) -> StorageError {
        self.failed.get().map_or_else(closed, |message| StorageError::Failed(message.clone()))
    }
}

pub(super) fn closed() -> StorageError {
    StorageError::Failed("the store is closed".into())
}

/// Fails the database if one of its threads panics, so that callers do not wait forever.
pub(super) struct FailOnPanic<'a>(pub(super) &'a Shared);

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail("a storage thread panicked");
        }
    }
}

/// A database's erasure deadline, and the time of its oldest deletion that may not be erased yet.
#[derive(Debug)]
pub(super) struct Erasure {
    pub(super) deadline: Duration,
    /// `u64::MAX` if there is no such deletion.
    oldest_ms: AtomicU64,
}

impl Erasure {
    pub(super) fn new(deadline: Duration) -> Self {
        Self { deadline, oldest_ms: AtomicU64::new(u64::MAX) }
    }

    /// Records a new deletion.
    pub(super) fn add(&self, at_ms: u64) {
        self.oldest_ms.fetch_min(at_ms, Ordering::Relaxed);
    }

    /// Replaces the time of the oldest deletion.
    pub(super) fn set_oldest(&self, at_ms: Option<u64>) {
        self.oldest_ms.store(at_ms.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Returns the age of the oldest deletion, or zero if there is none.
    pub(super) fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.oldest_ms.load(Ordering::Relaxed)))
    }
}
