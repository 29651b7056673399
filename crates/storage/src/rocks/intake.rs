//! The queue of batches that wait for the writer thread, in call order.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;
use trunkline_ports::storage::Change;
use trunkline_ports::{Batch, StorageError};

/// The estimated overhead of one change, in addition to its key and value.
const CHANGE_BYTES: usize = 32;

/// One call of `write`: its batch, and the channel for its result.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) batch: Batch,
    pub(super) bytes: usize,
    /// The payloads whose chunks the batch deletes.
    pub(super) deleted: Vec<u64>,
    pub(super) done: oneshot::Sender<Result<(), StorageError>>,
}

/// The channel on which the caller of `write` receives the result.
pub(super) type Answer = oneshot::Receiver<Result<(), StorageError>>;

impl Job {
    pub(super) fn new(batch: Batch, deleted: Vec<u64>) -> (Self, Answer) {
        let (done, answer) = oneshot::channel();
        let bytes = size(&batch);
        (Self { batch, bytes, deleted, done }, answer)
    }

    /// Returns the job with its batch replaced.
    pub(super) fn with(self, batch: Batch) -> Self {
        Self { bytes: size(&batch), batch, ..self }
    }
}

/// The result of waiting for queued jobs.
pub(super) enum Taken {
    /// The queued jobs up to the size limit, and at least one.
    Group(Vec<Job>),
    /// The timeout passed with an empty queue.
    Nothing,
    /// The queue is closed and empty.
    End,
}

/// The reason why a job was not queued.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refused {
    /// The database was closed or has failed.
    Shut,
    /// The queue is over its limit. See [`trunkline_types::limits::STORAGE_QUEUE_BYTES_MAX`].
    Overrun,
}

/// The queue between `write` and the writer thread.
///
/// `write` must enqueue immediately to preserve call order, and it cannot wait because it is not async.
/// Backpressure is therefore up to the callers, which limit their writes in flight: a coordinator counts the
/// bytes of its appends, and Raft awaits each append. The limit here is a last resort. Exceeding it fails the
/// database, because rejecting one batch and accepting the next would break the order guarantee.
#[derive(Debug)]
pub(super) struct Intake {
    bytes_max: usize,
    state: Mutex<State>,
    arrived: Condvar,
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<Job>,
    bytes: usize,
    shut: bool,
}

impl Intake {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, state: Mutex::default(), arrived: Condvar::new() }
    }

    pub(super) fn put(&self, job: Job) -> Result<(), Refused> {
        let mut state = self.lock();
        if state.shut {
            return Err(Refused::Shut);
        }
        if state.bytes + job.bytes > self.bytes_max && !state.waiting.is_empty() {
            return Err(Refused::Overrun);
        }
        state.bytes += job.bytes;
        state.waiting.push_back(job);
        drop(state);
        self.arrived.notify_one();
        Ok(())
    }

    /// Waits up to `timeout` for jobs, and takes as many as fit in `bytes_max`.
    pub(super) fn take(&self, bytes_max: usize, patience: Duration) -> Taken {
        let state = self.lock();
        let (mut state, _) = self
            .arrived
            .wait_timeout_while(state, patience, |state| state.waiting.is_empty() && !state.shut)
            .unwrap_or_else(PoisonError::into_inner);
        if state.waiting.is_empty() {
            return if state.shut { Taken::End } else { Taken::Nothing };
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
        Taken::Group(group)
    }

    /// Rejects further jobs. Those already queued can still be taken.
    pub(super) fn shut(&self) {
        self.lock().shut = true;
        self.arrived.notify_all();
    }

    /// Rejects further jobs and returns those that are queued.
    pub(super) fn abandon(&self) -> Vec<Job> {
        let mut state = self.lock();
        state.shut = true;
        state.bytes = 0;
        let jobs = state.waiting.drain(..).collect();
        drop(state);
        self.arrived.notify_all();
        jobs
    }

    pub(super) fn bytes(&self) -> usize {
        self.lock().bytes
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the approximate size of a batch in the write-ahead log.
pub(super) fn size(batch: &Batch) -> usize {
    let changes = batch.changes.iter().map(|change| match change {
        Change::Put(_, key, value) => key.len() + value.len(),
        Change::Delete(_, key) => key.len(),
        Change::DeleteRange(_, from, to) => from.len() + to.len(),
    });
    changes.map(|bytes| bytes + CHANGE_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_ports::Space;

    const SPACE: Space = Space::new("space");
    const NOW: Duration = Duration::ZERO;

    fn batch(key: &'static str, bytes: usize) -> Batch {
        let mut batch = Batch::new();
        batch.put(SPACE, key, vec![0; bytes]);
        batch
    }

    fn put(intake: &Intake, batch: Batch) -> Result<Answer, Refused> {
        let (job, answer) = Job::new(batch, Vec::new());
        intake.put(job).map(|()| answer)
    }

    fn keys(taken: Taken) -> Vec<Batch> {
        match taken {
            Taken::Group(jobs) => jobs.into_iter().map(|job| job.batch).collect(),
            Taken::Nothing | Taken::End => Vec::new(),
        }
    }

    #[test]
    fn a_group_is_all_that_waits_in_call_order() {
        let intake = Intake::new(usize::MAX);
        let batches = [batch("b", 1), batch("a", 1), batch("c", 1)];
        let _answers: Vec<_> = batches.iter().map(|batch| put(&intake, batch.clone()).unwrap()).collect();
        assert_eq!(keys(intake.take(usize::MAX, NOW)), batches);
        assert!(matches!(intake.take(usize::MAX, NOW), Taken::Nothing));
        assert_eq!(intake.bytes(), 0);
    }

    #[test]
    fn a_group_ends_at_its_bound_but_a_larger_batch_goes_alone() {
        let intake = Intake::new(usize::MAX);
        let batches = [batch("a", 5_000), batch("b", 100), batch("c", 100), batch("d", 900)];
        let _answers: Vec<_> = batches.iter().map(|batch| put(&intake, batch.clone()).unwrap()).collect();
        assert_eq!(keys(intake.take(1_000, NOW)), batches[..1]);
        assert_eq!(keys(intake.take(1_000, NOW)), batches[1..3]);
        assert_eq!(keys(intake.take(1_000, NOW)), batches[3..]);
    }

    #[test]
    fn a_shut_intake_takes_nothing_and_still_gives_what_waits() {
        let intake = Intake::new(usize::MAX);
        let _answer = put(&intake, batch("a", 1)).unwrap();
        intake.shut();
        assert_eq!(put(&intake, batch("b", 1)).unwrap_err(), Refused::Shut);
        assert_eq!(keys(intake.take(usize::MAX, NOW)), [batch("a", 1)]);
        assert!(matches!(intake.take(usize::MAX, NOW), Taken::End));
    }

    #[test]
    fn more_than_the_bound_is_an_overrun_unless_it_would_be_alone() {
        let intake = Intake::new(100);
        let _answer = put(&intake, batch("a", 500)).unwrap();
        assert_eq!(put(&intake, batch("b", 1)).unwrap_err(), Refused::Overrun);
        assert_eq!(keys(intake.take(usize::MAX, NOW)), [batch("a", 500)]);
        assert!(put(&intake, batch("b", 1)).is_ok());
    }
}
