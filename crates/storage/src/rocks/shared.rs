//! The state that a database's handle, writer threads and readers share.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use rocksdb::DB;
use tokio::sync::Semaphore;
use trunkline_ports::{Batch, ColumnFamily, Process, StorageError};
use trunkline_types::limits::STORAGE_QUEUE_BYTES_MAX;

use super::chunks::{self, ChunkStore};
use super::disk_space::DiskSpace;
use super::integrity::Integrity;
use super::metrics::Metrics;
use super::replay_limiter::ReplayLimiter;
use super::write_queue::{EnqueueError, WriteCompletion, WriteJob, WriteQueue};
use crate::options::Options;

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
    pub(super) chunks: ChunkStore,
    pub(super) disk_space: DiskSpace,
    pub(super) metrics: Metrics,
    /// Limits the concurrent disk reads.
    pub(super) reads: Arc<Semaphore>,
    /// Limits the concurrent replays, separately from `reads`.
    pub(super) replays: Arc<Semaphore>,
    /// Limits the bytes per second of replays.
    pub(super) replay_limiter: ReplayLimiter,
    /// The database's options, which hold its statistics counters.
    pub(super) tuning: rocksdb::Options,
    /// `None` for a database outside a node's data directory.
    pub(super) integrity: Option<Integrity>,
    failed: OnceLock<String>,
    process: Process,
}

impl Shared {
    pub(super) fn new(
        (database, tuning): (DB, rocksdb::Options),
        integrity: Option<Integrity>,
        families: &[ColumnFamily],
        chunks: ChunkStore,
        disk_space: DiskSpace,
        options: &Options,
        process: Process,
    ) -> Self {
        let permits = |number: u32| Arc::new(Semaphore::new(usize::try_from(number).unwrap_or(usize::MAX)));
        Self {
            database: RwLock::new(Some(database)),
            families: families.to_vec(),
            write_queue: WriteQueue::new(STORAGE_QUEUE_BYTES_MAX),
            chunks,
            disk_space,
            metrics: Metrics::default(),
            reads: permits(options.parallel_reads),
            replays: permits(options.parallel_replays),
            replay_limiter: ReplayLimiter::new(options.replay_rate_limit),
            tuning,
            integrity,
            failed: OnceLock::new(),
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

    /// Queues a batch for writing, in call order.
    pub(super) fn put(&self, batch: Batch) -> Result<WriteCompletion, EnqueueError> {
        let deleted = chunks::deleted(&batch);
        let (job, completion) = WriteJob::new(batch, deleted);
        if chunks::has_chunks(&job.batch) {
            self.chunks.put(job)?;
        } else if job.deleted.is_empty() {
            self.write_queue.put(job)?;
        } else {
            self.chunks.delete(job, |job| self.write_queue.put(job))?;
        }
        Ok(completion)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failed.get().is_some()
    }

    /// Runs `f` on the database, unless it has failed or is closed.
    pub(super) fn with_db<T>(&self, f: impl FnOnce(&DB) -> T) -> Result<T, StorageError> {
        if self.has_failed() {
            return Err(self.unavailable_error());
        }
        let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
        database.as_ref().map(f).ok_or_else(closed)
    }

    /// Closes the database once the running reads and writes have finished. Interrupts compactions that
    /// reclaim space.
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
        for job in self.write_queue.abandon().into_iter().chain(self.chunks.abandon()) {
            // The caller may have stopped waiting.
            let _ = job.done.send(Err(self.unavailable_error()));
        }
    }

    /// Stops the node if a read found corruption that the caller cannot repair. Only payloads can be repaired.
    pub(super) fn read_failed(&self, family: ColumnFamily, error: &StorageError) {
        if let (StorageError::Corrupt(message), Some(integrity), false) =
            (error, &self.integrity, family.blobs)
        {
            integrity.report_corruption(message, &self.process);
        }
    }

    /// Returns the message for a failed write, and stops the node if the cause is corruption. RocksDB rejects all
    /// writes after a compaction has read a corrupt table file.
    pub(super) fn write_failed(&self, error: &rocksdb::Error) -> String {
        if let (rocksdb::ErrorKind::Corruption, Some(integrity)) = (error.kind(), &self.integrity) {
            integrity.report_corruption(error.as_ref(), &self.process);
        }
        format!("the store cannot be written: {error}")
    }

    /// Returns the error for calls to a failed or closed database.
    pub(super) fn unavailable_error(&self) -> StorageError {
        self.failed.get().map_or_else(closed, |message| StorageError::Failed(message.clone()))
    }
}

pub(super) fn closed() -> StorageError {
    StorageError::Failed("the store is closed".into())
}

/// Fails the database if a writer thread panics, so that callers do not wait forever.
pub(super) struct FailOnPanic<'a>(pub(super) &'a Shared);

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail("a writer thread panicked");
        }
    }
}
