//! Implements [`Storage`] on RocksDB. Each database has one thread that commits writes. A database with payloads
//! keeps them in segment files, and has a second thread, the cleaner, that reclaims their space.

mod cleaner;
mod disk_space;
mod erasure;
mod integrity;
mod locations;
mod log;
mod metrics;
mod open;
mod reader;
mod replay_limiter;
mod segments;
mod shared;
mod tuning;
mod verify;
mod wal;
mod write_queue;
mod writer;

use std::fmt;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use trunkline_ports::storage::Row;
use trunkline_ports::{
    Batch, ColumnFamily, DiskFill, FreeSpace, KeyRange, Load, ScanLimit, Storage, StorageError, Verified,
};
use trunkline_rpc::Process;
use trunkline_types::MutexExt as _;

pub use self::disk_space::{DiskStatus, SegmentUsage};
use self::integrity::Integrity;
use self::locations::ScanError;
pub use self::metrics::ReadStats;
use self::open::Recovered;
use self::reader::{Direction, Range};
use self::shared::{Shared, closed, overflow_message};
use self::write_queue::{EnqueueError, WriteJob};
use crate::directory::Directory;
use crate::error::OpenError;
use crate::forecast::UsageHistory;
use crate::memory::SharedMemory;
use crate::options::Options;

/// A node's RocksDB database.
///
/// - A failed write or fsync fails the process ([`Process::fail`]). The state on disk is then unknown, so
///   nothing is retried, and every later call returns [`StorageError::Failed`].
/// - [`StorageError::Full`] is never returned, because rejecting one batch and accepting the next would leave
///   a gap in a log. Instead, [`Storage::free_space`] signals early that the caller must stop adding messages.
///   A batch for which the disk has no space waits.
/// - Dropping the last handle, or calling [`RocksStorage::close`], writes the queued batches, waits for reads
///   in flight and closes the database. The directory can then be reopened immediately.
pub struct RocksStorage {
    shared: Arc<Shared>,
    threads: Mutex<Threads>,
}

#[derive(Debug, Default)]
struct Threads {
    cleaner: Option<JoinHandle<()>>,
    writer: Option<JoinHandle<()>>,
}

impl fmt::Debug for RocksStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksStorage").field("families", &self.shared.families).finish_non_exhaustive()
    }
}

impl RocksStorage {
    /// Opens or creates the database in the directory `path`. Blocks while the write-ahead log is replayed,
    /// so call it before the runtime has other work, or on a blocking thread.
    ///
    /// # Errors
    /// Returns an [`OpenError`] if the database is locked, corrupt, of another format or inaccessible.
    ///
    /// # Panics
    /// Panics if two column families have the same name, or one is named `default`.
    pub fn open(
        path: &Path,
        families: &[ColumnFamily],
        options: &Options,
        memory: &SharedMemory,
        process: Process,
    ) -> Result<Arc<Self>, OpenError> {
        let families = open::all_families(families);
        Self::start(
            path,
            open::recover(path, &families, options, memory, 0)?,
            None,
            families,
            options,
            process,
        )
    }

    /// Opens or creates the database in a node's data directory. It works like [`RocksStorage::open`], and also
    /// protects against damage:
    ///
    /// - Opening fails with [`OpenError::LostWrites`] if the database was deleted, truncated or replaced by an
    ///   older copy.
    /// - If RocksDB later finds corruption, the data directory is marked as corrupt and the process stops. The
    ///   exception is a corrupt message payload: only that read fails, because another replica can supply the
    ///   payload.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open_in(
        directory: &Directory,
        families: &[ColumnFamily],
        options: &Options,
        memory: &SharedMemory,
        process: Process,
    ) -> Result<Arc<Self>, OpenError> {
        let families = open::all_families(families);
        let (integrity, database) = Integrity::open(directory, &families, options, memory)?;
        Self::start(&directory.store(), database, Some(integrity), families, options, process)
    }

    fn start(
        path: &Path,
        database: Recovered,
        integrity: Option<Integrity>,
        families: Vec<ColumnFamily>,
        options: &Options,
        process: Process,
    ) -> Result<Arc<Self>, OpenError> {
        let shared = Arc::new(Shared::new(path, database, integrity, families, options, process));
        let failed =
            |error: std::io::Error| OpenError::Disk { path: path.to_owned(), why: error.to_string() };
        let history = UsageHistory::new(options.forecast_after);
        let writer = writer::start(shared.clone(), path, history).map_err(failed)?;
        let mut storage =
            Self { shared, threads: Mutex::new(Threads { cleaner: None, writer: Some(writer) }) };
        if open::has_payloads(&storage.shared.families) {
            let cleaner = cleaner::start(storage.shared.clone(), options.clone()).map_err(failed)?;
            storage.threads.get_mut().unwrap_or_else(PoisonError::into_inner).cleaner = Some(cleaner);
        }
        Ok(Arc::new(storage))
    }

    /// Adds this database's metrics to `registry`, under the prefix `storage`.
    pub fn register(&self, registry: &mut Registry) {
        self.shared.metrics.register(registry);
        if open::has_payloads(&self.shared.families) {
            self.shared.metrics.register_segments(registry);
        }
    }

    /// Slows down replays and the rewriting of segments while `load` is congested.
    pub fn yield_to(&self, load: &Load) {
        self.shared.replay_limiter.yield_to(load);
        self.shared.reclaim_pacer.yield_to(load);
    }

    /// Returns the state of the disk, which is checked once per second. `None` before the first check.
    pub fn disk_status(&self) -> Option<DiskStatus> {
        self.shared.disk_space.status()
    }

    /// Returns the read counters since the database was opened.
    pub fn reads(&self) -> ReadStats {
        self.shared.metrics.read_stats(&self.shared.tuning)
    }

    /// Erases deleted and overwritten rows from the files of a database without payloads, several times per
    /// [`Options::erasure_deadline`]. Returns only after the database has failed or is closed.
    ///
    /// Each time, it first awaits `delete_rows`, in which the caller deletes the rows that it no longer needs. It then
    /// rewrites the whole database. A database with payloads erases those by itself.
    pub async fn keep_erasing_rows<F: Future<Output = ()>>(&self, delete_rows: impl Fn() -> F) {
        let Err(error) = erasure::keep_erasing_rows(&self.shared, delete_rows).await;
        tracing::debug!(%error, "stopped erasing deleted rows");
    }

    /// Closes the database, even if other handles to it exist. Calls on those handles then return
    /// `StorageError::Failed`. Blocks until the queued writes are durable. Calling it again has no effect.
    pub fn close(&self) {
        let Threads { cleaner, writer } = std::mem::take(&mut *self.threads.locked());
        self.shared.stop();
        self.shared.write_queue.close();
        join(cleaner);
        join(writer);
        self.shared.close();
    }

    fn rows(
        &self,
        family: ColumnFamily,
        range: Range,
        limit: ScanLimit,
        direction: Direction,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.shared.check(family);
        if range.is_empty() {
            return Box::pin(async { Ok(Vec::new()) });
        }
        Box::pin(reader::read(self.shared.clone(), family, move |database, tier| {
            reader::rows(database, family, &range, limit, direction, tier)
        }))
    }
}

/// Waits for one of the database's threads to exit.
fn join(thread: Option<JoinHandle<()>>) {
    // The handler of a failed write may close the database on the thread that failed.
    if let Some(thread) = thread.filter(|thread| thread.thread().id() != thread::current().id()) {
        // A panic of the thread has already failed the process.
        let _ = thread.join();
    }
}

impl Drop for RocksStorage {
    fn drop(&mut self) {
        self.close();
    }
}

impl Storage for RocksStorage {
    fn write(&self, batch: Batch) -> BoxFuture<'static, Result<(), StorageError>> {
        for change in &batch.changes {
            self.shared.check(change.family());
        }
        let (job, completion) = WriteJob::new(batch);
        let error = match self.shared.write_queue.put(job) {
            Ok(()) => {
                return Box::pin(async move { completion.await.unwrap_or_else(|_| Err(closed())) });
            }
            Err(EnqueueError::Closed) => self.shared.unavailable_error(),
            Err(EnqueueError::Overflow) => {
                self.shared.fail(&overflow_message());
                self.shared.unavailable_error()
            }
        };
        Box::pin(async move { Err(error) })
    }

    fn get(
        &self,
        family: ColumnFamily,
        key: Bytes,
    ) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        self.shared.check(family);
        let rows = reader::read(self.shared.clone(), family, move |database, tier| {
            reader::row(database, family, &key, tier)
        });
        Box::pin(async move { Ok(rows.await?.pop().map(|(_, value)| value)) })
    }

    fn scan(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.rows(family, Range { from, to }, limit, Direction::Ascending)
    }

    fn scan_reverse(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.rows(family, Range { from, to }, limit, Direction::Descending)
    }

    fn verify(&self, cursor: Option<Bytes>) -> BoxFuture<'static, Result<Verified, StorageError>> {
        let shared = self.shared.clone();
        Box::pin(async move {
            let permit = shared.reads.clone().acquire_owned().await.map_err(|_| closed())?;
            let step = move || {
                verify::step(&shared, cursor.as_deref()).map_err(|error| match error {
                    ScanError::Database(error) => error,
                    error => StorageError::Failed(error.to_string()),
                })
            };
            reader::run_blocking(permit, step).await
        })
    }

    fn replay(
        &self,
        family: ColumnFamily,
        parts: Vec<KeyRange>,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.shared.check(family);
        Box::pin(reader::replay(self.shared.clone(), family, parts, limit))
    }

    fn admit_replay(&self) -> BoxFuture<'static, Result<usize, StorageError>> {
        Box::pin(reader::admit_replay(self.shared.clone()))
    }

    fn charge_replay(&self, bytes: usize) {
        self.shared.replay_limiter.charge(bytes);
        self.shared.replay_limiter.charge_turn(bytes);
    }

    fn scan_ranges(
        &self,
        family: ColumnFamily,
        ranges: Vec<KeyRange>,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.shared.check(family);
        Box::pin(reader::read(self.shared.clone(), family, move |database, tier| {
            reader::parts(database, family, &ranges, limit, tier)
        }))
    }

    fn has_free_space(&self) -> bool {
        self.shared.disk_space.is_enough()
    }

    fn free_space(&self) -> FreeSpace {
        self.shared.disk_space.free_space()
    }

    fn disk_fill(&self) -> Option<DiskFill> {
        self.shared.disk_space.fill()
    }

    fn reclaim_space(&self) {
        self.shared.is_sweep_requested.store(true, Ordering::SeqCst);
    }

    fn relax_reclaiming(&self, below_percent: u8) {
        self.shared.relaxed_below_percent.store(below_percent, Ordering::Relaxed);
    }
}
