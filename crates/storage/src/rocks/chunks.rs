//! Stores the chunks of large payloads in plain files outside RocksDB, with a row that points to each chunk.
//!
//! A chunk is thus written once, instead of to both the write-ahead log and a table, and it does not delay
//! other rows. One thread writes the queued chunks, with one fsync per file. It then passes their rows to the
//! write queue, unless the payload was deleted in the meantime. A payload's file is removed once the deletion
//! of its rows is durable. Files orphaned by a crash are removed at the next start.

mod files;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use bytes::{Bytes, BytesMut};
use trunkline_ports::storage::Change;
use trunkline_ports::{Batch, ScanLimit, Space, StorageError};

use self::files::{Files, Unsynced};
use super::intake::{Job, Refused, size};
use super::open;
use super::reader::{self, Direction, Miss, Range, Reach};
use super::shared::{Shared, overrun};
use super::writer::Alarm;

/// Appended to a chunk's key to form the key of its location row. A row without the suffix contains the chunk
/// itself, as version 0.1 wrote it.
const PLACE: u8 = 0;
/// Maximum number of batches whose chunks share an fsync.
const TOGETHER_MAX: usize = 32;

pub(super) fn place_key(chunk: &[u8]) -> Bytes {
    [chunk, &[PLACE]].concat().into()
}

fn payload_of(key: &[u8]) -> u64 {
    let (number, _) = key.split_first_chunk().expect("the key of a chunk begins with its payload's number");
    u64::from_be_bytes(*number)
}

/// Returns whether a batch writes chunks.
pub(super) fn has_some(batch: &Batch) -> bool {
    chunks(batch).next().is_some()
}

fn chunks(batch: &Batch) -> impl Iterator<Item = &Bytes> {
    batch.changes.iter().filter_map(|change| match change {
        Change::Put(space, key, _) if space.chunks => Some(key),
        _ => None,
    })
}

/// Returns the IDs of the payloads that a batch deletes.
pub(super) fn deleted(batch: &Batch) -> Vec<u64> {
    let payload = |change: &Change| match change {
        Change::DeleteRange(space, from, _) if space.chunks => Some(payload_of(from)),
        _ => None,
    };
    batch.changes.iter().filter_map(payload).collect()
}

/// A queued batch that contains chunks.
#[derive(Debug)]
struct Coming {
    job: Job,
    /// Whether its payload was deleted after it was queued.
    is_void: bool,
}

impl Coming {
    fn batch(&self) -> Batch {
        if self.is_void { Batch::new() } else { self.job.batch.clone() }
    }
}

#[derive(Debug, Default)]
struct State {
    /// A batch stays in this queue until its chunks are durable.
    coming: VecDeque<Coming>,
    /// Payloads that may have no rows left, in which case their files are removed.
    gone: Vec<u64>,
    /// Whether the last step was a write. Writes and cleanups alternate.
    has_written: bool,
    shut: bool,
}

/// The next step of the chunk thread.
enum Next {
    Write(Vec<Batch>),
    LookFor(u64),
    End,
}

/// The queue of the chunk thread, and the files that it writes.
#[derive(Debug)]
pub(super) struct Chunks {
    files: Files,
    bytes_max: usize,
    state: Mutex<State>,
    arrived: Condvar,
}

impl Chunks {
    pub(super) fn new(database: &Path, bytes_max: usize) -> Self {
        let (state, arrived) = (Mutex::default(), Condvar::new());
        Self { files: Files::new(database), bytes_max, state, arrived }
    }

    pub(super) fn put(&self, job: Job) -> Result<(), Refused> {
        let mut state = self.lock();
        let waiting: usize = state.coming.iter().map(|coming| coming.job.bytes).sum();
        if state.shut {
            return Err(Refused::Shut);
        }
        if waiting + job.bytes > self.bytes_max && waiting > 0 {
            return Err(Refused::Overrun);
        }
        state.coming.push_back(Coming { job, is_void: false });
        drop(state);
        self.arrived.notify_one();
        Ok(())
    }

    /// Discards the queued chunks of the payloads that `job` deletes, and passes `job` to `put` under the
    /// same lock.
    pub(super) fn delete<T>(&self, job: Job, put: impl FnOnce(Job) -> T) -> T {
        let mut state = self.lock();
        for coming in &mut state.coming {
            coming.is_void |= chunks(&coming.job.batch).any(|key| job.deleted.contains(&payload_of(key)));
        }
        put(job)
    }

    /// Schedules the removal of payload files after the deletion of their rows has become durable.
    pub(super) fn are_gone(&self, mut payloads: Vec<u64>) {
        if !payloads.is_empty() {
            self.lock().gone.append(&mut payloads);
            self.arrived.notify_one();
        }
    }

    /// Rejects further batches. Those already queued are still written.
    pub(super) fn shut(&self) {
        self.lock().shut = true;
        self.arrived.notify_all();
    }

    /// Rejects further batches and returns those that are queued.
    pub(super) fn abandon(&self) -> impl Iterator<Item = Job> + use<> {
        self.shut();
        std::mem::take(&mut self.lock().coming).into_iter().map(|coming| coming.job)
    }

    /// Reads the chunk that the location `row` points to into `buffer`.
    pub(super) fn read(&self, key: &[u8], row: &[u8], room: BytesMut) -> Result<Bytes, StorageError> {
        self.files.read(payload_of(key), row, room)
    }

    fn next(&self) -> Next {
        let is_idle = |state: &mut State| state.coming.is_empty() && state.gone.is_empty() && !state.shut;
        let state = self.arrived.wait_while(self.lock(), is_idle);
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        let looks = !state.shut && (state.coming.is_empty() || std::mem::take(&mut state.has_written));
        match state.gone.pop_if(|_| looks) {
            Some(payload) => Next::LookFor(payload),
            None if state.coming.is_empty() => Next::End,
            None => Next::Write(state.coming.iter().take(TOGETHER_MAX).map(Coming::batch).collect()),
        }
    }

    /// Writes and fsyncs the chunks of `batches`, and replaces each chunk in them with its location row.
    fn write(&self, batches: &mut [Batch]) -> std::io::Result<()> {
        let mut written = Unsynced::default();
        for change in batches.iter_mut().flat_map(|batch| &mut batch.changes) {
            if let Change::Put(space, key, value) = change
                && space.chunks
            {
                let place = self.files.append(payload_of(key), value, &mut written)?;
                (*key, *value) = (place_key(key), place.encode());
            }
        }
        self.files.sync(written)
    }

    /// Dequeues the batches whose chunks are now durable and passes their rows to `put`. A discarded batch is
    /// passed on empty, so that it completes once the deletion is durable.
    fn written(&self, batches: Vec<Batch>, put: impl Fn(Job) -> Result<(), Refused>) -> Result<(), Refused> {
        let mut state = self.lock();
        state.has_written = true;
        for rows in batches {
            // The queue is empty only if the database has failed, and the callers were notified then.
            if let Some(Coming { job, is_void }) = state.coming.pop_front() {
                put(job.with(if is_void { Batch::new() } else { rows }))?;
            }
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts the chunk thread. Returns `None` if no column family stores chunks.
pub(super) fn start(shared: Arc<Shared>) -> std::io::Result<Option<JoinHandle<()>>> {
    let Some(space) = shared.spaces.iter().copied().find(|space| space.chunks) else { return Ok(None) };
    shared.chunks.files.open()?;
    // List the files before any write, because a new file has no rows at first and would look orphaned.
    shared.chunks.are_gone(shared.chunks.files.payloads()?);
    thread::Builder::new().name("storage-chunks".into()).spawn(move || run(&shared, space)).map(Some)
}

fn run(shared: &Shared, space: Space) {
    let _alarm = Alarm(shared);
    let mut is_marked = false;
    while !shared.has_failed() {
        match shared.chunks.next() {
            Next::Write(batches) => {
                if let Err(why) = write(shared, batches, &mut is_marked) {
                    return shared.fail(&why);
                }
            }
            Next::LookFor(payload) => {
                if let Err(error) = clear(shared, space, payload) {
                    tracing::debug!(payload, %error, "cannot remove a payload file; it remains until the next start");
                }
            }
            Next::End => return,
        }
    }
}

/// Writes one group of batches. Before the first one it raises the format version, because the previous
/// version cannot find chunks in files.
fn write(shared: &Shared, mut batches: Vec<Batch>, is_marked: &mut bool) -> Result<(), String> {
    if !std::mem::replace(is_marked, true) {
        let marked = shared.with(open::mark_chunks).map_err(|error| error.to_string())?;
        marked.map_err(|error| shared.write_failed(&error))?;
    }
    let bytes: usize = batches.iter().map(size).sum();
    shared.chunks.write(&mut batches).map_err(|error| format!("a chunk cannot be written: {error}"))?;
    shared.metrics.bytes.inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
    let handed_on = shared.chunks.written(batches, |job| shared.intake.put(job));
    // If the database is closed, the callers see their completion channel close.
    if handed_on == Err(Refused::Overrun) { Err(overrun()) } else { Ok(()) }
}

/// Removes a payload's file if the payload has no rows.
fn clear(shared: &Shared, space: Space, payload: u64) -> Result<(), String> {
    if has_rows(shared, space, payload).map_err(|error| error.to_string())? {
        return Ok(());
    }
    shared.chunks.files.remove(payload).map_err(|error| error.to_string())
}

fn has_rows(shared: &Shared, space: Space, payload: u64) -> Result<bool, StorageError> {
    let key = |payload: u64| Bytes::copy_from_slice(&payload.to_be_bytes());
    let range = Range { from: key(payload), to: key(payload.saturating_add(1)) };
    let (limit, direction) = (ScanLimit::rows(1), Direction::Ascending);
    let rows =
        shared.with(|database| reader::rows(database, space, &range, limit, direction, Reach::Disk))?;
    match rows {
        Ok(rows) => Ok(!rows.is_empty()),
        Err(Miss::Failed(error)) => Err(error),
        Err(Miss::OutOfReach) => Ok(true),
    }
}
