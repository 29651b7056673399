//! The queue of batches that wait for the writer thread, in call order.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;
use trunkline_ports::{Batch, StorageError};
use trunkline_types::MutexExt as _;

/// The estimated overhead of one change, in addition to its key and value.
const CHANGE_BYTES: usize = 32;

/// One call of `write`: its batch, and the channel for its result.
#[derive(Debug)]
pub(super) struct WriteJob {
    pub(super) batch: Batch,
    pub(super) bytes: usize,
    pub(super) done: oneshot::Sender<Result<(), StorageError>>,
}

/// The channel on which the caller of `write` receives the result.
pub(super) type WriteCompletion = oneshot::Receiver<Result<(), StorageError>>;

impl WriteJob {
    pub(super) fn new(batch: Batch) -> (Self, WriteCompletion) {
        let (done, completion) = oneshot::channel();
        let bytes = size(&batch);
        (Self { batch, bytes, done }, completion)
    }
}

/// The result of waiting for queued jobs.
pub(super) enum Dequeued {
    /// The queued jobs up to the size limit, and at least one.
    Group(Vec<WriteJob>),
    /// The timeout passed with an empty queue.
    Idle,
    /// The queue is closed and empty.
    End,
}

/// The reason why a job was not queued.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum EnqueueError {
    /// The database was closed or has failed.
    Closed,
    /// The queue is over its limit. See `STORAGE_QUEUE_BYTES_MAX`.
    Overflow,
}

/// The queue between `write` and the writer thread.
///
/// `write` must enqueue immediately to preserve call order, and it cannot wait because it is not async.
/// Backpressure is therefore up to the callers, which limit their writes in flight: a primary counts the
/// bytes of its appends, and Raft awaits each append. The limit here is a last resort. Exceeding it fails the
/// database, because rejecting one batch and accepting the next would break the order guarantee.
#[derive(Debug)]
pub(super) struct WriteQueue {
    bytes_max: usize,
    state: Mutex<State>,
    arrived: Condvar,
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<WriteJob>,
    bytes: usize,
    closed: bool,
}

impl WriteQueue {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, state: Mutex::default(), arrived: Condvar::new() }
    }

    pub(super) fn put(&self, job: WriteJob) -> Result<(), EnqueueError> {
        let mut state = self.state.locked();
        if state.closed {
            return Err(EnqueueError::Closed);
        }
        if state.bytes + job.bytes > self.bytes_max && !state.waiting.is_empty() {
            return Err(EnqueueError::Overflow);
        }
        // A notification is a system call, and the writer waits only while the queue is empty.
        let was_empty = state.waiting.is_empty();
        state.bytes += job.bytes;
        state.waiting.push_back(job);
        drop(state);
        if was_empty {
            self.arrived.notify_one();
        }
        Ok(())
    }

    /// Waits up to `timeout` for jobs, and takes as many as fit in `bytes_max`.
    pub(super) fn take(&self, bytes_max: usize, timeout: Duration) -> Dequeued {
        let state = self.state.locked();
        let (mut state, _) = self
            .arrived
            .wait_timeout_while(state, timeout, |state| state.waiting.is_empty() && !state.closed)
            .unwrap_or_else(PoisonError::into_inner);
        if state.waiting.is_empty() {
            return if state.closed { Dequeued::End } else { Dequeued::Idle };
        }
        let mut group = Vec::new();
        let mut bytes = 0;
        while let Some(job) = state.waiting.front() {
            if !group.is_empty() && bytes + job.bytes > bytes_max {
                break;
            }
            bytes += job.bytes;
            group.extend(state.waiting.pop_front());
        }
        state.bytes -= bytes;
        Dequeued::Group(group)
    }

    /// Rejects further jobs. Those already queued can still be taken.
    pub(super) fn close(&self) {
        self.state.locked().closed = true;
        self.arrived.notify_all();
    }

    /// Rejects further jobs and returns those that are queued.
    pub(super) fn abandon(&self) -> Vec<WriteJob> {
        let mut state = self.state.locked();
        state.closed = true;
        state.bytes = 0;
        let jobs = state.waiting.drain(..).collect();
        drop(state);
        self.arrived.notify_all();
        jobs
    }

    pub(super) fn bytes(&self) -> usize {
        self.state.locked().bytes
    }
}

/// Returns the approximate size of a batch in the write-ahead log.
fn size(batch: &Batch) -> usize {
    batch.changes.iter().map(|change| change.bytes() + CHANGE_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_ports::ColumnFamily;

    const FAMILY: ColumnFamily = ColumnFamily::new("rows");
    const NOW: Duration = Duration::ZERO;

    fn batch(key: &'static str, bytes: usize) -> Batch {
        let mut batch = Batch::new();
        batch.put(FAMILY, key, vec![0; bytes]);
        batch
    }

    fn put(queue: &WriteQueue, batch: Batch) -> Result<WriteCompletion, EnqueueError> {
        let (job, completion) = WriteJob::new(batch);
        queue.put(job).map(|()| completion)
    }

    fn keys(taken: Dequeued) -> Vec<Batch> {
        match taken {
            Dequeued::Group(jobs) => jobs.into_iter().map(|job| job.batch).collect(),
            Dequeued::Idle | Dequeued::End => Vec::new(),
        }
    }

    #[test]
    fn group_keeps_call_order() {
        let queue = WriteQueue::new(usize::MAX);
        let batches = [batch("b", 1), batch("a", 1), batch("c", 1)];
        let _completions: Vec<_> = batches.iter().map(|batch| put(&queue, batch.clone()).unwrap()).collect();
        assert_eq!(keys(queue.take(usize::MAX, NOW)), batches);
        assert!(matches!(queue.take(usize::MAX, NOW), Dequeued::Idle));
        assert_eq!(queue.bytes(), 0);
    }

    #[test]
    fn group_respects_size_limit() {
        let queue = WriteQueue::new(usize::MAX);
        let batches = [batch("a", 5_000), batch("b", 100), batch("c", 100), batch("d", 900)];
        let _completions: Vec<_> = batches.iter().map(|batch| put(&queue, batch.clone()).unwrap()).collect();
        assert_eq!(keys(queue.take(1_000, NOW)), batches[..1]);
        assert_eq!(keys(queue.take(1_000, NOW)), batches[1..3]);
        assert_eq!(keys(queue.take(1_000, NOW)), batches[3..]);
    }

    #[test]
    fn closed_queue_still_drains() {
        let queue = WriteQueue::new(usize::MAX);
        let _completion = put(&queue, batch("a", 1)).unwrap();
        queue.close();
        assert_eq!(put(&queue, batch("b", 1)).unwrap_err(), EnqueueError::Closed);
        assert_eq!(keys(queue.take(usize::MAX, NOW)), [batch("a", 1)]);
        assert!(matches!(queue.take(usize::MAX, NOW), Dequeued::End));
    }

    #[test]
    fn only_nonempty_queue_overflows() {
        let queue = WriteQueue::new(100);
        let _completion = put(&queue, batch("a", 500)).unwrap();
        assert_eq!(put(&queue, batch("b", 1)).unwrap_err(), EnqueueError::Overflow);
        assert_eq!(keys(queue.take(usize::MAX, NOW)), [batch("a", 500)]);
        assert!(put(&queue, batch("b", 1)).is_ok());
    }
}
