//! Implements [`Storage`] on RocksDB. Each database has one thread that writes rows and, if needed, one that
//! writes chunks.

mod chunk_writer;
mod chunks;
mod disk_space;
mod integrity;
mod metrics;
mod open;
mod reader;
mod reclaim;
mod replay_limiter;
mod shared;
mod tuning;
mod write_queue;
mod writer;

use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use rocksdb::DB;
use trunkline_ports::storage::{AccessPattern, Change, Row};
use trunkline_ports::{Batch, ColumnFamily, KeyRange, Process, ScanLimit, Storage, StorageError};
use trunkline_types::limits::STORAGE_QUEUE_BYTES_MAX;

use self::chunks::ChunkStore;
use self::disk_space::DiskSpace;
pub use self::disk_space::DiskStatus;
use self::integrity::Integrity;
pub use self::metrics::ReadStats;
use self::reader::{Direction, Range, ReadFailure};
use self::shared::{Shared, closed, overflow_message};
use self::write_queue::EnqueueError;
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
///   a gap in a log. Instead, [`Storage::has_free_space`] signals early that new pushes must be rejected.
/// - Dropping the last handle, or calling [`RocksStorage::close`], writes the queued batches, waits for reads
///   in flight and closes the database. The directory can then be reopened immediately.
pub struct RocksStorage {
    shared: Arc<Shared>,
    writers: Mutex<Writers>,
}

#[derive(Debug, Default)]
struct Writers {
    chunks: Option<JoinHandle<()>>,
    rows: Option<JoinHandle<()>>,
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
        Self::start(path, open::open(path, families, options, memory)?, None, families, options, process)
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
        let (integrity, database) = Integrity::open(directory, families, options, memory)?;
        Self::start(&directory.store(), database, Some(integrity), families, options, process)
    }

    fn start(
        path: &Path,
        database: (DB, rocksdb::Options),
        integrity: Option<Integrity>,
        families: &[ColumnFamily],
        options: &Options,
        process: Process,
    ) -> Result<Arc<Self>, OpenError> {
        let disk_space = DiskSpace::new(path, options.disk_reserve);
        let chunks = ChunkStore::new(path, STORAGE_QUEUE_BYTES_MAX);
        let shared =
            Arc::new(Shared::new(database, integrity, families, chunks, disk_space, options, process));
        let failed =
            |error: std::io::Error| OpenError::Disk { path: path.to_owned(), why: error.to_string() };
        let chunks = chunk_writer::start(shared.clone()).map_err(failed)?;
        let rows = writer::start(shared.clone(), UsageHistory::new(options.forecast_after));
        let rows = rows.inspect_err(|_| shared.chunks.close()).map_err(failed)?;
        let writers = Writers { chunks, rows: Some(rows) };
        Ok(Arc::new(Self { shared, writers: Mutex::new(writers) }))
    }

    /// Adds this database's metrics to `registry`, under the prefix `storage`.
    pub fn register(&self, registry: &mut Registry) {
        self.shared.metrics.register(registry);
    }

    /// Returns the state of the disk, which is checked once per second. `None` before the first check.
    pub fn disk_status(&self) -> Option<DiskStatus> {
        self.shared.disk_space.status()
    }

    /// Returns the read counters since the database was opened.
    pub fn reads(&self) -> ReadStats {
        ReadStats::from_options(&self.shared.tuning)
    }

    /// Closes the database, even if other handles to it exist. Calls on those handles then return
    /// `StorageError::Failed`. Blocks until the queued writes are durable. Calling it again has no effect.
    pub fn close(&self) {
        let Writers { chunks, rows } =
            std::mem::take(&mut *self.writers.lock().unwrap_or_else(PoisonError::into_inner));
        self.shared.chunks.close();
        join_writer(chunks); // Joined first, because it still queues rows.
        self.shared.write_queue.close();
        join_writer(rows);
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
        let shared = self.shared.clone();
        Box::pin(async move {
            reader::read(&shared, move |shared, tier| {
                let rows = |database: &DB| reader::rows(database, family, &range, limit, direction, tier);
                shared.with_db(rows).map_err(ReadFailure::Failed)?
            })
            .await
            .inspect_err(|error| shared.read_failed(family, error))
        })
    }
}

/// Waits for a writer thread to exit.
fn join_writer(writer: Option<JoinHandle<()>>) {
    // The handler of a failed write may close the database on the writer's own thread.
    if let Some(writer) = writer.filter(|writer| writer.thread().id() != thread::current().id()) {
        // A panic of the writer has already failed the process.
        let _ = writer.join();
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
            let (Change::Put(family, ..) | Change::Delete(family, ..) | Change::DeleteRange(family, ..)) =
                change;
            self.shared.check(*family);
        }
        let error = match self.shared.put(batch) {
            Ok(completion) => {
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
        let shared = self.shared.clone();
        if family.chunks {
            return Box::pin(async move { reader::chunk(&shared, family, key).await });
        }
        Box::pin(async move {
            reader::get(&shared, family, key).await.inspect_err(|error| shared.read_failed(family, error))
        })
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
        assert_ne!(family.access, AccessPattern::ReadAtStart, "{} cannot be read backward", family.name);
        self.rows(family, Range { from, to }, limit, Direction::Descending)
    }

    fn reclaim(
        &self,
        family: ColumnFamily,
        ranges: Vec<(Bytes, Bytes)>,
    ) -> BoxFuture<'static, Result<u64, StorageError>> {
        self.shared.check(family);
        Box::pin(reclaim::reclaim(self.shared.clone(), family, ranges))
    }

    fn replay(
        &self,
        family: ColumnFamily,
        parts: Vec<KeyRange>,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.shared.check(family);
        let shared = self.shared.clone();
        Box::pin(async move {
            reader::replay(&shared, family, parts, limit)
                .await
                .inspect_err(|error| shared.read_failed(family, error))
        })
    }

    fn has_free_space(&self) -> bool {
        self.shared.disk_space.is_enough()
    }
}
