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
use trunkline_ports::{ColumnFamily, StorageError};
use trunkline_types::limits::GROUP_COMMIT_BYTES_MAX;

use super::disk_space;
use super::metrics::ReadStats;
use super::shared::{FailOnPanic, Shared};
use super::write_queue::{Dequeued, WriteJob};
use crate::forecast::UsageHistory;

/// Starts the writer thread, which also samples the disk usage into `history`.
pub(super) fn start(shared: Arc<Shared>, history: UsageHistory) -> std::io::Result<JoinHandle<()>> {
    thread::Builder::new().name("storage-writer".into()).spawn(move || run(&shared, history))
}

fn run(shared: &Shared, mut history: UsageHistory) {
    let _guard = FailOnPanic(shared);
    let started = Instant::now();
    let mut checked_at = started;
    check_disk(shared, &mut history, Duration::ZERO);
    loop {
        match shared.write_queue.take(GROUP_COMMIT_BYTES_MAX, disk_space::CHECK_INTERVAL) {
            Dequeued::Group(jobs) => {
                if let Err(message) = commit(shared, &jobs) {
                    shared.fail(&message);
                    complete(jobs, &Err(StorageError::Failed(message)));
                    return;
                }
                shared.chunks.schedule_cleanup(jobs.iter().flat_map(|job| &job.deleted).copied().collect());
                shared.replay_limiter.record_write();
                complete(jobs, &Ok(()));
            }
            Dequeued::Idle => {}
            Dequeued::End => return,
        }
        if checked_at.elapsed() >= disk_space::CHECK_INTERVAL {
            check_disk(shared, &mut history, started.elapsed());
            shared.metrics.set_read_stats(ReadStats::from_options(&shared.tuning));
            checked_at = Instant::now();
        }
        shared.metrics.waiting.set(i64::try_from(shared.write_queue.bytes()).unwrap_or(i64::MAX));
    }
}

/// Runs the periodic checks: records the MANIFEST size and samples the disk usage.
fn check_disk(shared: &Shared, history: &mut UsageHistory, at: Duration) {
    if let Some(integrity) = &shared.integrity {
        integrity.record_manifest();
    }
    if let Some(disk) = shared.disk_space.refresh() {
        history.record(at, disk.used);
        shared.metrics.set_disk_usage(disk, history);
        shared.disk_space.publish(disk, history.forecast(disk.above_reserve));
    }
}

/// Writes the jobs' changes as one WAL record and fsyncs it. After an error, the state on disk is unknown.
fn commit(shared: &Shared, jobs: &[WriteJob]) -> Result<(), String> {
    let began = Instant::now();
    let bytes: usize = jobs.iter().map(|job| job.bytes).sum();
    let written =
        shared.with_db(|database| write(database, jobs, bytes)).map_err(|error| error.to_string())?;
    written.map_err(|error| shared.write_failed(&error))?;
    if let Some(integrity) = &shared.integrity {
        shared.with_db(|database| integrity.synced(database)).map_err(|error| error.to_string())?;
    }
    shared.metrics.commit.observe(began.elapsed().as_secs_f64());
    shared.metrics.group.observe(count(jobs.len()));
    shared.metrics.batches.inc_by(u64::try_from(jobs.len()).unwrap_or(u64::MAX));
    shared.metrics.bytes.inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
    Ok(())
}

fn write(database: &DB, jobs: &[WriteJob], bytes: usize) -> Result<(), rocksdb::Error> {
    let mut batch = WriteBatch::with_capacity_bytes(bytes);
    for changes in jobs.iter().flat_map(|job| job.batch.changes.chunk_by(|a, b| family(a) == family(b))) {
        add(&mut batch, database, changes);
    }
    if batch.is_empty() {
        // All earlier batches are already durable, which is all that an empty batch guarantees.
        return Ok(());
    }
    let mut durable = WriteOptions::default();
    durable.set_sync(true);
    database.write_opt(batch, &durable)
}

fn family(change: &Change) -> &ColumnFamily {
    let (Change::Put(family, ..) | Change::Delete(family, _) | Change::DeleteRange(family, ..)) = change;
    family
}

/// Adds one or more changes of the same column family.
fn add(batch: &mut WriteBatch, database: &DB, changes: &[Change]) {
    let handle = database.cf_handle(family(&changes[0]).name).expect("every column family is open");
    for change in changes {
        match change {
            Change::Put(_, key, value) => batch.put_cf(&handle, key, value),
            Change::Delete(_, key) => batch.delete_cf(&handle, key),
            // RocksDB would fail the whole group for a range that ends before it begins.
            Change::DeleteRange(_, from, to) if from >= to => {}
            Change::DeleteRange(_, from, to) => batch.delete_range_cf(&handle, from, to),
        }
    }
}

fn complete(jobs: Vec<WriteJob>, outcome: &Result<(), StorageError>) {
    for job in jobs {
        // The caller may have stopped waiting.
        let _ = job.done.send(outcome.clone());
    }
}

#[allow(clippy::cast_precision_loss, reason = "a group has far fewer than 2^52 batches")]
fn count(number: usize) -> f64 {
    number as f64
}
