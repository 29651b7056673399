//! What the handle, the writer and the readers of one store share.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use rocksdb::DB;
use tokio::sync::Semaphore;
use trunkline_ports::{Batch, Process, Space, StorageError};
use trunkline_types::limits::STORAGE_QUEUE_BYTES_MAX;

use super::chunks::{self, Chunks};
use super::intake::{Answer, Intake, Job, Refused};
use super::integrity::Integrity;
use super::metrics::Metrics;
use super::quota::Quota;
use super::room::Room;
use crate::options::Options;

/// Why a store fails whose queue is full.
pub(super) fn overrun() -> String {
    format!("more than {STORAGE_QUEUE_BYTES_MAX} bytes wait for the disk")
}

pub(super) struct Shared {
    /// `None` once closed. Whoever reads or writes holds the lock for that long, so that closing waits for them.
    database: RwLock<Option<DB>>,
    pub(super) spaces: Vec<Space>,
    pub(super) intake: Intake,
    pub(super) chunks: Chunks,
    pub(super) room: Room,
    pub(super) metrics: Metrics,
    /// Reads that may be at the disk at a time.
    pub(super) reads: Arc<Semaphore>,
    /// The same of replays, beside them.
    pub(super) replays: Arc<Semaphore>,
    /// What these may read.
    pub(super) quota: Quota,
    /// Of the database, for its counters.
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
        spaces: &[Space],
        chunks: Chunks,
        room: Room,
        options: &Options,
        process: Process,
    ) -> Self {
        let permits = |number: u32| Arc::new(Semaphore::new(usize::try_from(number).unwrap_or(usize::MAX)));
        Self {
            database: RwLock::new(Some(database)),
            spaces: spaces.to_vec(),
            intake: Intake::new(STORAGE_QUEUE_BYTES_MAX),
            chunks,
            room,
            metrics: Metrics::default(),
            reads: permits(options.parallel_reads),
            replays: permits(options.parallel_replays),
            quota: Quota::new(options.replayed_per_second),
            tuning,
            integrity,
            failed: OnceLock::new(),
            process,
        }
    }

    /// A space that was not named at open is a mistake of the caller's code.
    pub(super) fn check(&self, space: Space) {
        assert!(
            self.spaces.contains(&space),
            "space {:?} was not named when the store was opened",
            space.name
        );
    }

    /// Takes a batch to be written, in call order.
    pub(super) fn put(&self, batch: Batch) -> Result<Answer, Refused> {
        let deleted = chunks::deleted(&batch);
        let (job, answer) = Job::new(batch, deleted);
        if chunks::has_some(&job.batch) {
            self.chunks.put(job)?;
        } else if job.deleted.is_empty() {
            self.intake.put(job)?;
        } else {
            self.chunks.delete(job, |job| self.intake.put(job))?;
        }
        Ok(answer)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failed.get().is_some()
    }

    pub(super) fn with<T>(&self, act: impl FnOnce(&DB) -> T) -> Result<T, StorageError> {
        if self.has_failed() {
            return Err(self.why_not());
        }
        let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
        database.as_ref().map(act).ok_or_else(closed)
    }

    /// Closes the database when nobody uses it any more, which reads and the writer's last group end soon. What gives room
    /// back is cut short.
    pub(super) fn shut(&self) {
        if let Some(database) = self.database.read().unwrap_or_else(PoisonError::into_inner).as_ref() {
            database.cancel_all_background_work(false);
        }
        drop(self.database.write().unwrap_or_else(PoisonError::into_inner).take());
    }

    /// What is on disk is unknown: nobody is answered anything else from now on, and the process ends. It is told
    /// first, so that nobody acts on the answers.
    pub(super) fn fail(&self, why: &str) {
        if self.failed.set(why.to_owned()).is_ok() {
            self.process.fail(why);
        }
        for job in self.intake.abandon().into_iter().chain(self.chunks.abandon()) {
            // Who no longer waits need not know.
            let _ = job.done.send(Err(self.why_not()));
        }
    }

    /// Stops the node if a read found corruption that the caller cannot repair. Only payloads can be repaired.
    pub(super) fn read_failed(&self, space: Space, error: &StorageError) {
        if let (StorageError::Corrupt(why), Some(integrity), false) = (error, &self.integrity, space.blobs) {
            integrity.report_corruption(why, &self.process);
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

    /// Why calls are refused.
    pub(super) fn why_not(&self) -> StorageError {
        self.failed.get().map_or_else(closed, |why| StorageError::Failed(why.clone()))
    }
}

pub(super) fn closed() -> StorageError {
    StorageError::Failed("the store is closed".into())
}
