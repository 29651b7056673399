//! Chunks of large payloads pass by the database: each lies in a plain file, and a row says where. So it is written once, not
//! to the log and to a table as well, and no row waits behind it.
//!
//! One thread writes them, those that wait together with one fsync for each file. A chunk's row goes to the `intake` when the
//! chunk is on disk, and nowhere if it was deleted meanwhile. A payload's file goes once the deletion of its rows is on disk;
//! what a crash leaves in between goes at the next start.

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

/// Behind the key of a chunk in the key of its row. A row without it has the chunk itself: so version 0.1 wrote them.
const PLACE: u8 = 0;
/// Batches whose chunks share an fsync.
const TOGETHER_MAX: usize = 32;

pub(super) fn place_key(chunk: &[u8]) -> Bytes {
    [chunk, &[PLACE]].concat().into()
}

fn payload_of(key: &[u8]) -> u64 {
    let (number, _) = key.split_first_chunk().expect("the key of a chunk begins with its payload's number");
    u64::from_be_bytes(*number)
}

/// Whether a batch has chunks to be written.
pub(super) fn has_some(batch: &Batch) -> bool {
    chunks(batch).next().is_some()
}

fn chunks(batch: &Batch) -> impl Iterator<Item = &Bytes> {
    batch.changes.iter().filter_map(|change| match change {
        Change::Put(space, key, _) if space.chunks => Some(key),
        _ => None,
    })
}

/// Payloads that a batch deletes.
pub(super) fn deleted(batch: &Batch) -> Vec<u64> {
    let payload = |change: &Change| match change {
        Change::DeleteRange(space, from, _) if space.chunks => Some(payload_of(from)),
        _ => None,
    };
    batch.changes.iter().filter_map(payload).collect()
}

/// A batch with chunks, on its way.
#[derive(Debug)]
struct Coming {
    job: Job,
    /// Its payload was deleted since.
    is_void: bool,
}

impl Coming {
    fn batch(&self) -> Batch {
        if self.is_void { Batch::new() } else { self.job.batch.clone() }
    }
}

#[derive(Debug, Default)]
struct State {
    /// Each stays until its chunks are on disk.
    coming: VecDeque<Coming>,
    /// Payloads that may have no rows any more: then their files go.
    gone: Vec<u64>,
    /// Chunks were written last: then it is the turn of those.
    has_written: bool,
    shut: bool,
}

/// What the thread does next.
enum Next {
    Write(Vec<Batch>),
    LookFor(u64),
    End,
}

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

    /// `put` hands on a batch that deletes payloads: what is still coming of them will have no rows.
    pub(super) fn delete<T>(&self, job: Job, put: impl FnOnce(Job) -> T) -> T {
        let mut state = self.lock();
        for coming in &mut state.coming {
            coming.is_void |= chunks(&coming.job.batch).any(|key| job.deleted.contains(&payload_of(key)));
        }
        put(job)
    }

    /// The deletion of their rows is on disk.
    pub(super) fn are_gone(&self, mut payloads: Vec<u64>) {
        if !payloads.is_empty() {
            self.lock().gone.append(&mut payloads);
            self.arrived.notify_one();
        }
    }

    /// Nothing more comes in; what waits is still written.
    pub(super) fn shut(&self) {
        self.lock().shut = true;
        self.arrived.notify_all();
    }

    /// Nothing more comes in, and what waits is given back.
    pub(super) fn abandon(&self) -> impl Iterator<Item = Job> + use<> {
        self.shut();
        std::mem::take(&mut self.lock().coming).into_iter().map(|coming| coming.job)
    }

    /// The chunk that a row speaks of, into this room.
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

    /// Writes the chunks of these batches. What is left of them says where they are.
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

    /// The chunks of as many that are coming, from the first on, are on disk. `put` hands on their rows, or nothing where they
    /// were deleted: that is answered when the deletion is on disk.
    fn written(&self, batches: Vec<Batch>, put: impl Fn(Job) -> Result<(), Refused>) -> Result<(), Refused> {
        let mut state = self.lock();
        state.has_written = true;
        for rows in batches {
            // Otherwise the store has failed meanwhile, and whoever waited knows.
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

/// Where there is a space of chunks.
pub(super) fn start(shared: Arc<Shared>) -> std::io::Result<Option<JoinHandle<()>>> {
    let Some(space) = shared.spaces.iter().copied().find(|space| space.chunks) else { return Ok(None) };
    shared.chunks.files.open()?;
    // Listed before anything is written: what is written has no rows at first.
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
                    tracing::debug!(payload, %error, "the file of a payload stays until the next start");
                }
            }
            Next::End => return,
        }
    }
}

/// `is_marked`: the store says that there are chunks, which the version before does not find.
fn write(shared: &Shared, mut batches: Vec<Batch>, is_marked: &mut bool) -> Result<(), String> {
    if !std::mem::replace(is_marked, true) {
        let marked = shared.with(open::mark_chunks).map_err(|error| error.to_string())?;
        marked.map_err(|error| shared.write_failed(&error))?;
    }
    let bytes: usize = batches.iter().map(size).sum();
    shared.chunks.write(&mut batches).map_err(|error| format!("a chunk cannot be written: {error}"))?;
    shared.metrics.bytes.inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
    let handed_on = shared.chunks.written(batches, |job| shared.intake.put(job));
    // Where the store is closed, whoever waits hears so.
    if handed_on == Err(Refused::Overrun) { Err(overrun()) } else { Ok(()) }
}

/// Removes the file of a payload of which there are no rows.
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
