//! The writer thread, which performs group commit: it writes all queued batches with one fsync and completes
//! them in order.
//!
//! The next group accumulates during the fsync, so groups grow with the load and no timer is needed.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rocksdb::{DB, WriteBatch, WriteOptions};
use tokio::time::Instant;
use trunkline_ports::StorageError;
use trunkline_ports::storage::Change;
use trunkline_types::limits::GROUP_COMMIT_BYTES_MAX;

use super::integrity::Integrity;
use super::log::WriteError;
use super::open::last_write;
use super::segments::handle;
use super::shared::{FailOnPanic, Shared, closed};
use super::write_queue::{Dequeued, WriteJob};
use super::{disk_space, wal};
use crate::forecast::UsageHistory;
use crate::preallocation::CommitSizes;

/// The room in a [`WriteBatch`] for its header and for the position of the log.
const BATCH_OVERHEAD_BYTES: usize = 128;
/// The room for the kind, the column family and the sizes of a row.
const ROW_OVERHEAD_BYTES: usize = 8;
/// The room for the key and the location of a payload.
const LOCATION_ROW_BYTES: usize = 40;

/// The writer thread's state for the preallocation of log files.
struct Preallocation {
    commits: CommitSizes,
    wal: wal::Preallocator,
}

/// Starts the writer thread of the database in `path`. It also samples the disk usage into `history`.
pub(super) fn start(
    shared: Arc<Shared>,
    path: &Path,
    history: UsageHistory,
) -> std::io::Result<JoinHandle<()>> {
    let preallocation = Preallocation { commits: CommitSizes::default(), wal: wal::Preallocator::new(path) };
    thread::Builder::new().name("storage-writer".into()).spawn(move || run(&shared, preallocation, history))
}

fn run(shared: &Shared, mut preallocation: Preallocation, mut history: UsageHistory) {
    let _guard = FailOnPanic(shared);
    let started = Instant::now();
    let mut checked_at = started;
    check_disk(shared, &mut history, Duration::ZERO);
    loop {
        let record_in = shared.integrity.as_ref().and_then(Integrity::record_if_due);
        match shared.write_queue.take(GROUP_COMMIT_BYTES_MAX, record_in.unwrap_or(disk_space::CHECK_INTERVAL))
        {
            Dequeued::Group(mut jobs) => {
                let bytes: u64 = jobs.iter().map(|job| job.bytes as u64).sum();
                let on_wait = || check_disk(shared, &mut history, started.elapsed());
                if shared.wait_for_space(bytes, on_wait).is_err() {
                    jobs.extend(shared.write_queue.abandon());
                    return complete(jobs, &Err(closed()));
                }
                if let Err(error) = commit(shared, &mut preallocation, &jobs, bytes) {
                    return complete(jobs, &Err(error));
                }
                if jobs.iter().flat_map(|job| &job.batch.changes).any(limits_replays) {
                    shared.replay_limiter.record_write(bytes);
                }
                complete(jobs, &Ok(()));
            }
            Dequeued::Idle => {}
            Dequeued::End => return shared.integrity.iter().for_each(Integrity::record),
        }
        if checked_at.elapsed() >= disk_space::CHECK_INTERVAL {
            check_disk(shared, &mut history, started.elapsed());
            shared.metrics.set_read_stats(shared.metrics.read_stats(&shared.tuning));
            checked_at = Instant::now();
        }
        shared.metrics.waiting.set(i64::try_from(shared.write_queue.bytes()).unwrap_or(i64::MAX));
    }
}

/// Runs the periodic checks: measures the age of deleted data, records the MANIFEST size, samples the disk usage and
/// sizes the ballast.
fn check_disk(shared: &Shared, history: &mut UsageHistory, at: Duration) {
    shared.metrics.set_erasure(shared.erasure.age(shared.now_ms()), shared.erasure.deadline);
    if let Some(integrity) = &shared.integrity {
        integrity.record_manifest();
    }
    if let Some(disk) = shared.disk_space.refresh() {
        history.record(at, disk.used);
        shared.metrics.set_disk_usage(disk, history);
        shared.disk_space.publish(disk, history.forecast(disk.above_reserve));
        shared.update_ballast(disk);
    }
}

/// Writes the jobs' changes as one record of the write-ahead log and fsyncs it. An error fails the database.
fn commit(
    shared: &Shared,
    preallocation: &mut Preallocation,
    jobs: &[WriteJob],
    bytes: u64,
) -> Result<(), StorageError> {
    let began = Instant::now();
    shared.write(|database| write(shared, database, preallocation, jobs, bytes))?;
    shared.metrics.commit.observe(began.elapsed().as_secs_f64());
    shared.metrics.group.observe(count(jobs.len()));
    shared.metrics.batches.inc_by(u64::try_from(jobs.len()).unwrap_or(u64::MAX));
    shared.metrics.bytes.inc_by(bytes);
    Ok(())
}

fn write(
    shared: &Shared,
    database: &DB,
    preallocation: &mut Preallocation,
    jobs: &[WriteJob],
    bytes: u64,
) -> Result<(), WriteError> {
    let all_changes = jobs.iter().flat_map(|job| &job.batch.changes);
    let mut rows =
        WriteBatch::with_capacity_bytes(all_changes.map(row_bytes).sum::<usize>() + BATCH_OVERHEAD_BYTES);
    let mut payload_changes = Vec::new();
    for changes in jobs.iter().flat_map(|job| job.batch.changes.chunk_by(|a, b| a.family() == b.family())) {
        if changes[0].family().has_payloads {
            payload_changes.extend(changes);
        } else {
            add(&mut rows, database, changes);
        }
    }
    if rows.is_empty() && payload_changes.is_empty() {
        // All earlier batches are already durable, which is all that an empty batch guarantees.
        return Ok(());
    }
    // The reserve is not for zeros.
    let may_preallocate = preallocation.commits.record(bytes) && shared.disk_space.is_enough();
    let mut log = shared.log();
    if let Some(log) = log.as_mut() {
        log.seal_if_full(database, &shared.segments, shared.segment_bytes())?;
        if may_preallocate {
            log.preallocate(bytes);
        }
        let now_ms = shared.now_ms();
        log.commit(database, &shared.segments, rows, &payload_changes, now_ms)?;
        shared.preallocated_bytes.store(log.preallocated_bytes(), Ordering::Relaxed);
        // The cleaner may be waiting for disk space, and would then not report these deletions.
        if payload_changes.iter().any(|change| !change.is_put()) {
            shared.erasure.add(now_ms);
        }
    } else {
        preallocation.wal.before_write(rows.size_in_bytes(), may_preallocate);
        let mut durable = WriteOptions::default();
        durable.set_sync(true);
        database.write_opt(rows, &durable)?;
    }
    if let Some(integrity) = &shared.integrity {
        integrity.synced(last_write(database, log.as_ref()));
    }
    Ok(())
}

/// Returns an estimate of the space that `change` takes in a [`WriteBatch`]. Of a payload, that has only the location.
fn row_bytes(change: &Change) -> usize {
    if change.family().has_payloads { LOCATION_ROW_BYTES } else { change.bytes() + ROW_OVERHEAD_BYTES }
}

fn limits_replays(change: &Change) -> bool {
    change.is_put() && change.family().limits_replays
}

/// Adds one or more changes of the same column family.
fn add(batch: &mut WriteBatch, database: &DB, changes: &[Change]) {
    let handle = handle(database, changes[0].family());
    for change in changes {
        match change {
            Change::Put(_, key, value) => batch.put_cf(handle, key, value),
            Change::PutParts(_, key, parts) => batch.put_cf(handle, key, parts.concat()),
            Change::Delete(_, key) => batch.delete_cf(handle, key),
            // RocksDB would fail the whole group for a range that ends before it begins.
            Change::DeleteRange(_, from, to) if from >= to => {}
            Change::DeleteRange(_, from, to) => batch.delete_range_cf(handle, from, to),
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
