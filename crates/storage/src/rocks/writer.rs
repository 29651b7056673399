//! The writer thread, which performs group commit: it writes all queued batches with one fsync and completes
//! them in order.
//!
//! The next group accumulates during the fsync, so groups grow with the load and no timer is needed.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rocksdb::{DB, WriteBatch, WriteOptions};
use tokio::time::Instant;
use trunkline_ports::storage::Change;
use trunkline_ports::{Space, StorageError};
use trunkline_types::limits::GROUP_COMMIT_BYTES_MAX;

use super::intake::{Job, Taken};
use super::metrics::Reads;
use super::room;
use super::shared::Shared;
use crate::forecast::History;

/// Starts the writer thread, which also samples the disk usage into `history`.
pub(super) fn start(shared: Arc<Shared>, history: History) -> std::io::Result<JoinHandle<()>> {
    thread::Builder::new().name("storage-writer".into()).spawn(move || run(&shared, history))
}

fn run(shared: &Shared, mut history: History) {
    let _alarm = Alarm(shared);
    let begun = Instant::now();
    let mut looked = begun;
    look(shared, &mut history, Duration::ZERO);
    loop {
        match shared.intake.take(GROUP_COMMIT_BYTES_MAX, room::CHECK_INTERVAL) {
            Taken::Group(jobs) => {
                if let Err(why) = commit(shared, &jobs) {
                    shared.fail(&why);
                    answer(jobs, &Err(StorageError::Failed(why)));
                    return;
                }
                shared.chunks.are_gone(jobs.iter().flat_map(|job| &job.deleted).copied().collect());
                shared.quota.written();
                answer(jobs, &Ok(()));
            }
            Taken::Nothing => {}
            Taken::End => return,
        }
        if looked.elapsed() >= room::CHECK_INTERVAL {
            look(shared, &mut history, begun.elapsed());
            shared.metrics.told(Reads::of(&shared.tuning));
            looked = Instant::now();
        }
        shared.metrics.waiting.set(i64::try_from(shared.intake.bytes()).unwrap_or(i64::MAX));
    }
}

/// Runs the periodic checks: records the MANIFEST size and samples the disk usage.
fn look(shared: &Shared, history: &mut History, at: Duration) {
    if let Some(integrity) = &shared.integrity {
        integrity.record_manifest();
    }
    if let Some(disk) = shared.room.look() {
        history.see(at, disk.used);
        shared.metrics.disk(disk, history);
    }
}

/// Writes the jobs' changes as one WAL record and fsyncs it. After an error, the state on disk is unknown.
fn commit(shared: &Shared, jobs: &[Job]) -> Result<(), String> {
    let began = Instant::now();
    let bytes: usize = jobs.iter().map(|job| job.bytes).sum();
    let written = shared.with(|database| write(database, jobs, bytes)).map_err(|error| error.to_string())?;
    written.map_err(|error| shared.write_failed(&error))?;
    if let Some(integrity) = &shared.integrity {
        shared.with(|database| integrity.synced(database)).map_err(|error| error.to_string())?;
    }
    shared.metrics.commit.observe(began.elapsed().as_secs_f64());
    shared.metrics.group.observe(count(jobs.len()));
    shared.metrics.batches.inc_by(u64::try_from(jobs.len()).unwrap_or(u64::MAX));
    shared.metrics.bytes.inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
    Ok(())
}

fn write(database: &DB, jobs: &[Job], bytes: usize) -> Result<(), rocksdb::Error> {
    let mut batch = WriteBatch::with_capacity_bytes(bytes);
    for change in jobs.iter().flat_map(|job| &job.batch.changes) {
        add(&mut batch, database, change);
    }
    if batch.is_empty() {
        // All earlier batches are already durable, which is all that an empty batch guarantees.
        return Ok(());
    }
    let mut durable = WriteOptions::default();
    durable.set_sync(true);
    database.write_opt(batch, &durable)
}

fn add(batch: &mut WriteBatch, database: &DB, change: &Change) {
    let family =
        |space: &Space| database.cf_handle(space.name).expect("every space was opened with the store");
    match change {
        Change::Put(space, key, value) => batch.put_cf(&family(space), key, value),
        Change::Delete(space, key) => batch.delete_cf(&family(space), key),
        // RocksDB would fail the whole group for a range that ends before it begins.
        Change::DeleteRange(_, from, to) if from >= to => {}
        Change::DeleteRange(space, from, to) => batch.delete_range_cf(&family(space), from, to),
    }
}

fn answer(jobs: Vec<Job>, outcome: &Result<(), StorageError>) {
    for job in jobs {
        // The caller may have stopped waiting.
        let _ = job.done.send(outcome.clone());
    }
}

#[allow(clippy::cast_precision_loss, reason = "a group has far fewer than 2^52 batches")]
fn count(number: usize) -> f64 {
    number as f64
}

/// Fails the database if a writer thread panics, so that callers do not wait forever.
pub(super) struct Alarm<'a>(pub(super) &'a Shared);

impl Drop for Alarm<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.fail("a writer thread panicked");
        }
    }
}
