//! Implements [`Storage`] on RocksDB. Each database has one thread that writes rows and, if needed, one that
//! writes chunks.

mod chunks;
mod intake;
mod integrity;
mod metrics;
mod open;
mod quota;
mod reader;
mod reclaim;
mod room;
mod shared;
mod tuning;
mod writer;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use rocksdb::DB;
use trunkline_ports::storage::{Change, Row, Usage};
use trunkline_ports::{Batch, Part, Process, ScanLimit, Space, Storage, StorageError};
use trunkline_types::limits::STORAGE_QUEUE_BYTES_MAX;

use self::chunks::Chunks;
use self::intake::Refused;
use self::integrity::Integrity;
pub use self::metrics::Reads;
use self::reader::{Direction, Miss, Range};
use self::room::Room;
use self::shared::{Shared, closed, overrun};
use crate::directory::Directory;
use crate::error::OpenError;
use crate::forecast::History;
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
        f.debug_struct("RocksStorage").field("spaces", &self.shared.spaces).finish_non_exhaustive()
    }
}

impl RocksStorage {
    /// Opens or creates the database in the directory `path`. Blocks while the write-ahead log is replayed,
    /// so call it before the runtime has other work, or on a blocking thread.
    ///
    /// # Errors
    /// Returns an [`OpenError`] if the database is locked, corrupt, of a newer format or inaccessible.
    ///
    /// # Panics
    /// Panics if two column families have the same name, or one is named `default`.
    pub fn open(
        path: &Path,
        spaces: &[Space],
        options: &Options,
        memory: &SharedMemory,
        process: Process,
    ) -> Result<Arc<Self>, OpenError> {
        Self::start(path, open::open(path, spaces, options, memory)?, None, spaces, options, process)
    }

    /// Opens or creates the database of a node, like [`RocksStorage::open`], with two additions:
    ///
    /// - A database that was deleted, truncated or replaced by an older copy fails with
    ///   [`OpenError::LostWrites`].
    /// - Corruption stops the process and marks the directory. The exception is a read from a column family
    ///   of payloads, because the caller repairs those from another replica.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open_in(
        directory: &Directory,
        spaces: &[Space],
        options: &Options,
        memory: &SharedMemory,
        process: Process,
    ) -> Result<Arc<Self>, OpenError> {
        let (integrity, database) = Integrity::open(directory, spaces, options, memory)?;
        Self::start(&directory.store(), database, Some(integrity), spaces, options, process)
    }

    fn start(
        path: &Path,
        database: (DB, rocksdb::Options),
        integrity: Option<Integrity>,
        spaces: &[Space],
        options: &Options,
        process: Process,
    ) -> Result<Arc<Self>, OpenError> {
        let room = Room::new(path, options.disk_reserve);
        let chunks = Chunks::new(path, STORAGE_QUEUE_BYTES_MAX);
        let shared = Arc::new(Shared::new(database, integrity, spaces, chunks, room, options, process));
        let failed =
            |error: std::io::Error| OpenError::Disk { path: path.to_owned(), why: error.to_string() };
        let chunks = chunks::start(shared.clone()).map_err(failed)?;
        let rows = writer::start(shared.clone(), History::new(options.forecast_after));
        let rows = rows.inspect_err(|_| shared.chunks.shut()).map_err(failed)?;
        let writers = Writers { chunks, rows: Some(rows) };
        Ok(Arc::new(Self { shared, writers: Mutex::new(writers) }))
    }

    /// Adds this store's metrics, under the prefix `storage`.
    pub fn register(&self, registry: &mut Registry) {
        self.shared.metrics.register(registry);
    }

    /// Returns a function that reports the current disk stats for `trunkline status`. It does not keep the
    /// database open.
    pub fn figures(&self) -> impl Fn() -> BTreeMap<String, f64> + Send + Sync + use<> {
        let metrics = self.shared.metrics.clone();
        move || metrics.figures()
    }

    /// Returns the read counters since the database was opened.
    pub fn reads(&self) -> Reads {
        Reads::of(&self.shared.tuning)
    }

    /// Closes the database even if other handles exist. Their calls return `Failed` from then on. Blocks
    /// until the queued batches are durable. Calling it again has no effect.
    pub fn close(&self) {
        let Writers { chunks, rows } =
            std::mem::take(&mut *self.writers.lock().unwrap_or_else(PoisonError::into_inner));
        self.shared.chunks.shut();
        ended(chunks); // Joined first, because it still queues rows.
        self.shared.intake.shut();
        ended(rows);
        self.shared.shut();
    }

    fn rows(
        &self,
        space: Space,
        range: Range,
        limit: ScanLimit,
        direction: Direction,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.shared.check(space);
        if range.is_empty() {
            return Box::pin(async { Ok(Vec::new()) });
        }
        let shared = self.shared.clone();
        Box::pin(async move {
            reader::read(&shared, move |shared, reach| {
                let rows = |database: &DB| reader::rows(database, space, &range, limit, direction, reach);
                shared.with(rows).map_err(Miss::Failed)?
            })
            .await
            .inspect_err(|error| shared.read_failed(space, error))
        })
    }
}

/// Waits for a writer thread to exit.
fn ended(writer: Option<JoinHandle<()>>) {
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
            let (Change::Put(space, ..) | Change::Delete(space, ..) | Change::DeleteRange(space, ..)) =
                change;
            self.shared.check(*space);
        }
        let refusal = match self.shared.put(batch) {
            Ok(answer) => {
                return Box::pin(async move { answer.await.unwrap_or_else(|_| Err(closed())) });
            }
            Err(Refused::Shut) => self.shared.why_not(),
            Err(Refused::Overrun) => {
                self.shared.fail(&overrun());
                self.shared.why_not()
            }
        };
        Box::pin(async move { Err(refusal) })
    }

    fn get(&self, space: Space, key: Bytes) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        self.shared.check(space);
        let shared = self.shared.clone();
        if space.chunks {
            return Box::pin(async move { reader::chunk(&shared, space, key).await });
        }
        Box::pin(async move {
            reader::get(&shared, space, key).await.inspect_err(|error| shared.read_failed(space, error))
        })
    }

    fn scan(
        &self,
        space: Space,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.rows(space, Range { from, to }, limit, Direction::Ascending)
    }

    fn scan_back(
        &self,
        space: Space,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        assert_ne!(space.usage, Usage::ReadAtStart, "{} cannot be read backward", space.name);
        self.rows(space, Range { from, to }, limit, Direction::Descending)
    }

    fn reclaim(
        &self,
        space: Space,
        ranges: Vec<(Bytes, Bytes)>,
    ) -> BoxFuture<'static, Result<u64, StorageError>> {
        self.shared.check(space);
        Box::pin(reclaim::reclaim(self.shared.clone(), space, ranges))
    }

    fn replay(
        &self,
        space: Space,
        parts: Vec<Part>,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.shared.check(space);
        let shared = self.shared.clone();
        Box::pin(async move {
            reader::replay(&shared, space, parts, limit)
                .await
                .inspect_err(|error| shared.read_failed(space, error))
        })
    }

    fn has_room(&self) -> bool {
        self.shared.room.is_enough()
    }
}
