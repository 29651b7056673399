//! Stores the chunks of large payloads in plain files outside RocksDB, with a row that points to each chunk.
//!
//! A chunk is thus written once, instead of to both the write-ahead log and a table, and it does not delay
//! other rows. One thread writes the queued chunks, with one fsync per file. It then passes their rows to the
//! write queue, unless the payload was deleted in the meantime. A payload's file is removed once the deletion
//! of its rows is durable. Files orphaned by a crash are removed at the next start.

mod files;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use trunkline_ports::storage::Change;
use trunkline_ports::{Batch, StorageError};

use self::files::{ChunkFiles, Unsynced};
use super::write_queue::{EnqueueError, WriteJob};

/// Maximum number of batches whose chunks share an fsync.
const GROUP_BATCHES_MAX: usize = 32;

fn payload_of(key: &[u8]) -> u64 {
    let (number, _) = key.split_first_chunk().expect("the key of a chunk begins with its payload's number");
    u64::from_be_bytes(*number)
}

/// Returns whether a batch writes chunks.
pub(super) fn has_chunks(batch: &Batch) -> bool {
    chunks(batch).next().is_some()
}

fn chunks(batch: &Batch) -> impl Iterator<Item = &Bytes> {
    batch.changes.iter().filter_map(|change| match change {
        Change::Put(family, key, _) if family.chunks => Some(key),
        _ => None,
    })
}

/// Returns the IDs of the payloads that a batch deletes.
pub(super) fn deleted(batch: &Batch) -> Vec<u64> {
    let payload = |change: &Change| match change {
        Change::DeleteRange(family, from, _) if family.chunks => Some(payload_of(from)),
        _ => None,
    };
    batch.changes.iter().filter_map(payload).collect()
}

/// A queued batch that contains chunks.
#[derive(Debug)]
struct QueuedBatch {
    job: WriteJob,
    /// Whether its payload was deleted after it was queued.
    is_discarded: bool,
}

impl QueuedBatch {
    fn batch(&self) -> Batch {
        if self.is_discarded { Batch::new() } else { self.job.batch.clone() }
    }
}

#[derive(Debug, Default)]
struct State {
    /// A batch stays in this queue until its chunks are durable.
    queued: VecDeque<QueuedBatch>,
    /// Payloads that may have no rows left, in which case their files are removed.
    to_clean: Vec<u64>,
    /// Whether the last step was a write. Writes and cleanups alternate.
    has_written: bool,
    closed: bool,
}

/// The next step of the chunk thread.
pub(super) enum Next {
    Write(Vec<Batch>),
    CleanUp(u64),
    End,
}

/// The queue of the chunk thread, and the files that it writes.
#[derive(Debug)]
pub(super) struct ChunkStore {
    files: ChunkFiles,
    bytes_max: usize,
    state: Mutex<State>,
    arrived: Condvar,
}

impl ChunkStore {
    pub(super) fn new(database: &Path, bytes_max: usize) -> Self {
        let (state, arrived) = (Mutex::default(), Condvar::new());
        Self { files: ChunkFiles::new(database), bytes_max, state, arrived }
    }

    /// Opens the directory of chunk files, and schedules a check of each file for orphans. Call it before the first
    /// write, because a new file has no rows at first and would look orphaned.
    pub(super) fn open(&self) -> std::io::Result<()> {
        self.files.open()?;
        self.schedule_cleanup(self.files.payloads()?);
        Ok(())
    }

    /// Removes the file of a payload that has no rows.
    pub(super) fn remove(&self, payload: u64) -> std::io::Result<()> {
        self.files.remove(payload)
    }

    pub(super) fn put(&self, job: WriteJob) -> Result<(), EnqueueError> {
        let mut state = self.lock();
        let waiting: usize = state.queued.iter().map(|queued| queued.job.bytes).sum();
        if state.closed {
            return Err(EnqueueError::Closed);
        }
        if waiting + job.bytes > self.bytes_max && waiting > 0 {
            return Err(EnqueueError::Overflow);
        }
        state.queued.push_back(QueuedBatch { job, is_discarded: false });
        drop(state);
        self.arrived.notify_one();
        Ok(())
    }

    /// Discards the queued chunks of the payloads that `job` deletes, and passes `job` to `put` under the
    /// same lock.
    pub(super) fn delete<T>(&self, job: WriteJob, put: impl FnOnce(WriteJob) -> T) -> T {
        let mut state = self.lock();
        for queued in &mut state.queued {
            queued.is_discarded |=
                chunks(&queued.job.batch).any(|key| job.deleted.contains(&payload_of(key)));
        }
        put(job)
    }

    /// Schedules the removal of payload files after the deletion of their rows has become durable.
    pub(super) fn schedule_cleanup(&self, mut payloads: Vec<u64>) {
        if !payloads.is_empty() {
            self.lock().to_clean.append(&mut payloads);
            self.arrived.notify_one();
        }
    }

    /// Rejects further batches. Those already queued are still written.
    pub(super) fn close(&self) {
        self.lock().closed = true;
        self.arrived.notify_all();
    }

    /// Rejects further batches and returns those that are queued.
    pub(super) fn abandon(&self) -> impl Iterator<Item = WriteJob> + use<> {
        self.close();
        std::mem::take(&mut self.lock().queued).into_iter().map(|queued| queued.job)
    }

    /// Reads the chunk that the location `row` points to into `buffer`.
    pub(super) fn read(&self, key: &[u8], row: &[u8], buffer: BytesMut) -> Result<Bytes, StorageError> {
        self.files.read(payload_of(key), row, buffer)
    }

    /// Blocks until the chunk thread has work or must end.
    pub(super) fn next(&self) -> Next {
        let is_idle =
            |state: &mut State| state.queued.is_empty() && state.to_clean.is_empty() && !state.closed;
        let state = self.arrived.wait_while(self.lock(), is_idle);
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        let should_clean =
            !state.closed && (state.queued.is_empty() || std::mem::take(&mut state.has_written));
        match state.to_clean.pop_if(|_| should_clean) {
            Some(payload) => Next::CleanUp(payload),
            None if state.queued.is_empty() => Next::End,
            None => {
                Next::Write(state.queued.iter().take(GROUP_BATCHES_MAX).map(QueuedBatch::batch).collect())
            }
        }
    }

    /// Writes and fsyncs the chunks of `batches`, and replaces each chunk in them with its location row.
    pub(super) fn write(&self, batches: &mut [Batch]) -> std::io::Result<()> {
        let mut unsynced = Unsynced::default();
        for change in batches.iter_mut().flat_map(|batch| &mut batch.changes) {
            if let Change::Put(family, key, value) = change
                && family.chunks
            {
                let location = self.files.append(payload_of(key), value, &mut unsynced)?;
                *value = location.encode();
            }
        }
        self.files.sync(unsynced)
    }

    /// Dequeues the batches whose chunks are now durable and passes their rows to `put`. A discarded batch is
    /// passed on empty, so that it completes once the deletion is durable.
    pub(super) fn forward_rows(
        &self,
        batches: Vec<Batch>,
        put: impl Fn(WriteJob) -> Result<(), EnqueueError>,
    ) -> Result<(), EnqueueError> {
        let mut state = self.lock();
        state.has_written = true;
        for rows in batches {
            // The queue is empty only if the database has failed, and the callers were notified then.
            if let Some(QueuedBatch { job, is_discarded }) = state.queued.pop_front() {
                put(job.with_batch(if is_discarded { Batch::new() } else { rows }))?;
            }
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
