//! The single writer of a node's Raft log. It combines the queued writes of all groups, in order, into one
//! batch with one fsync (group commit).

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use trunkline_ports::storage::Change;
use trunkline_ports::{Batch, Batching, DiskHealth, Storage, StorageError};
use trunkline_rpc::Process;
use trunkline_types::{Incarnation, MutexExt as _};

use crate::keys;

/// Maximum number of queued writes. Groups wait when the queue is full.
const QUEUE_MAX: usize = 4_096;
/// A batch takes no more writes once it has reached this size, so that each fsync stays short.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// A disk on which one write takes this long is stuck, and not merely slow.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// A callback that runs when a write is durable.
type OnDurable = Box<dyn FnOnce() + Send>;

struct Write {
    changes: Vec<Change>,
    done: Option<OnDurable>,
}

/// A handle to the writer task. Clones share the queue.
///
/// The task ends only when its process is stopping. Pending calls then never resolve, because callers could
/// do nothing useful with an error.
#[derive(Clone)]
pub(crate) struct Writer {
    writes: mpsc::Sender<Write>,
    /// Rows that need no fsync of their own. The newest value of each key is written with a later batch.
    lazy: Arc<Mutex<BTreeMap<Bytes, Bytes>>>,
    progress: Arc<Progress>,
}

#[derive(Default)]
struct Progress {
    /// Number of batches that this incarnation has fsynced.
    synced: AtomicU64,
    /// When the write in flight began.
    writing_since: Mutex<Option<Instant>>,
    disk: DiskHealth,
}

impl Writer {
    /// Starts the writer. A failed write stops the process, because the state of the disk is unknown
    /// afterwards.
    pub(crate) fn start(
        storage: Arc<dyn Storage>,
        process: &Process,
        incarnation: Incarnation,
        batching: Batching,
        disk: DiskHealth,
    ) -> Self {
        let (writes, queue) = mpsc::channel(QUEUE_MAX);
        let lazy = Arc::new(Mutex::new(BTreeMap::new()));
        let progress = Arc::new(Progress { disk, ..Progress::default() });
        let task =
            run(storage, process.clone(), queue, lazy.clone(), incarnation, progress.clone(), batching);
        process.spawn("raft-writer", task);
        Self { writes, lazy, progress }
    }

    /// Returns the number of batches that this incarnation has fsynced. Each batch stores its own number.
    pub(crate) fn writes(&self) -> u64 {
        self.progress.synced.load(Ordering::Acquire)
    }

    /// Returns whether the write in flight has taken [`STUCK_AFTER`].
    pub(crate) fn is_stuck(&self) -> bool {
        self.progress.writing_since.locked().is_some_and(|since| since.elapsed() >= STUCK_AFTER)
    }

    /// Queues a write, and resolves once it is in the queue. `done` is called when the write is durable.
    pub(crate) async fn queue(&self, batch: Batch, done: Option<OnDurable>) {
        let write = Write { changes: batch.changes, done };
        if self.writes.send(write).await.is_err() {
            pending().await
        }
    }

    /// Writes `batch`, and resolves when it is durable.
    pub(crate) async fn write(&self, batch: Batch) {
        let (done, durable) = oneshot::channel();
        self.queue(
            batch,
            Some(Box::new(move || {
                let _sent = done.send(());
            })),
        )
        .await;
        if durable.await.is_err() {
            pending().await
        }
    }

    /// Schedules a row of the state column family to be written with a later batch. Does not trigger a write.
    pub(crate) fn write_lazily(&self, key: Bytes, value: Bytes) {
        self.lazy.locked().insert(key, value);
    }

    /// Takes back a row of [`Self::write_lazily`]. Returns `false` if a batch has taken it already.
    pub(crate) fn cancel_lazy_write(&self, key: &Bytes) -> bool {
        self.lazy.locked().remove(key).is_some()
    }
}

/// Stops the process if the writer panics, because callers would otherwise wait forever.
struct PanicGuard(Process);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail("the Raft log's writer has panicked");
        }
    }
}

async fn run(
    storage: Arc<dyn Storage>,
    process: Process,
    mut queue: mpsc::Receiver<Write>,
    lazy: Arc<Mutex<BTreeMap<Bytes, Bytes>>>,
    incarnation: Incarnation,
    progress: Arc<Progress>,
    batching: Batching,
) {
    let _panic_guard = PanicGuard(process.clone());
    while let Some(first) = queue.recv().await {
        if batching.is_busy() {
            // Yield, so that the writes of other groups that the same tick or message triggers share this fsync.
            tokio::task::yield_now().await;
        }
        let (mut batch, done) = build_batch(first, &mut queue, &lazy);
        let number = progress.synced.load(Ordering::Relaxed) + 1;
        batch.put(keys::STATE, keys::own_progress(incarnation), number.to_be_bytes().to_vec());
        let began_at = Instant::now();
        *progress.writing_since.locked() = Some(began_at);
        progress.disk.set_writing_since(Some(began_at));
        match storage.write(batch).await {
            Ok(()) => {
                *progress.writing_since.locked() = None;
                progress.disk.record_write(began_at, None);
                progress.synced.store(number, Ordering::Release);
                done.into_iter().for_each(|done| done());
            }
            Err(error) => return fail(&process, &error),
        }
    }
}

/// Combines `first` and the queued writes into one batch, up to the size limit. Lazy rows are included only
/// if the queue was drained.
fn build_batch(
    first: Write,
    queue: &mut mpsc::Receiver<Write>,
    lazy: &Mutex<BTreeMap<Bytes, Bytes>>,
) -> (Batch, Vec<OnDurable>) {
    // Take the lazy rows first. A lazy row can mark earlier writes as committed, so it must not reach the
    // disk before them, and those writes are in the queue by now.
    let lazy_rows = std::mem::take(&mut *lazy.locked());
    let mut batch = Batch { changes: first.changes };
    let mut done: Vec<OnDurable> = first.done.into_iter().collect();
    let mut bytes: usize = batch.changes.iter().map(Change::bytes).sum();
    while bytes < BATCH_BYTES_MAX {
        let Ok(next) = queue.try_recv() else {
            lazy_rows.into_iter().for_each(|(key, value)| batch.put(keys::STATE, key, value));
            return (batch, done);
        };
        bytes += next.changes.iter().map(Change::bytes).sum::<usize>();
        batch.changes.extend(next.changes);
        done.extend(next.done);
    }
    let mut lazy = lazy.locked();
    for (key, value) in lazy_rows {
        lazy.entry(key).or_insert(value);
    }
    (batch, done)
}

fn fail(process: &Process, error: &StorageError) {
    tracing::error!(%error, "the Raft log cannot be written; stopping the process");
    process.fail(&format!("the Raft log cannot be written: {error}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(size: usize) -> Write {
        let mut batch = Batch::new();
        batch.put(keys::LOG, Bytes::from_static(b"key"), vec![0; size]);
        Write { changes: batch.changes, done: None }
    }

    #[test]
    fn lazy_row_waits_for_earlier_writes() {
        let (sender, mut queue) = mpsc::channel(8);
        let lazy = Mutex::new(BTreeMap::from([(Bytes::from_static(b"committed"), Bytes::from_static(b"9"))]));
        for size in [BATCH_BYTES_MAX, 10] {
            assert!(sender.try_send(write(size)).is_ok());
        }
        let (batch, _) = build_batch(write(10), &mut queue, &lazy);
        assert_eq!(batch.changes.len(), 2, "the batch is full, and one write is still queued");
        let first = queue.try_recv().unwrap_or_else(|_| write(0));
        let (batch, _) = build_batch(first, &mut queue, &lazy);
        assert_eq!(batch.changes.len(), 2);
        assert!(
            matches!(&batch.changes[1], Change::Put(space, key, _) if *space == keys::STATE && key == "committed")
        );
        assert!(lazy.lock().unwrap().is_empty());
    }
}
