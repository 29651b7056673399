//! Batches the commits of all local dispatchers into one call per position group.
//!
//! The number of calls in flight to a group is limited. After a failed call, the batcher backs off and then
//! sends one call at a time until one succeeds. The load on a struggling group therefore does not grow with
//! the number of dispatchers.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use trunkline_ports::process::TaskGuard;
use trunkline_runtime::{Backoff, Ticks};
use trunkline_types::GroupId;
use trunkline_types::limits::COMMITS_PER_CALL_MAX;
use trunkline_wire::internal::commit_outcome::Outcome;
use trunkline_wire::internal::position_service::{COMMIT, COMMIT_ALL};
use trunkline_wire::internal::{CommitAllRequest, CommitOutcome, CommitRequest, CommitResponse};
use trunkline_wire::{Code, Message as _, Status, status};

use crate::error;
use crate::nearest::Nearest;

/// The batch interval.
const TICK: Duration = Duration::from_millis(16);
/// A batch is full when it reaches this encoded size.
const CALL_BYTES_MAX: usize = 1 << 20;
/// Maximum number of calls in flight to one group. Exceeds the number of batch intervals in the longest round
/// trip.
const CALLS_MAX: usize = 16;
/// Timeout of one call. After it, the outcome of the commits is unknown and the dispatchers retry them.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const REST_FIRST: Duration = Duration::from_millis(50);
const REST_MAX: Duration = Duration::from_secs(1);

type Answer = Result<CommitResponse, Status>;

struct Waiting {
    commit: CommitRequest,
    caller: oneshot::Sender<Answer>,
}

/// The queue and batching task of one group. Dropping it aborts the task.
struct Lane {
    queue: mpsc::Sender<Waiting>,
    _task: TaskGuard,
}

/// Batches commits per position group.
pub(super) struct Commits {
    nearest: Nearest,
    lanes: Mutex<FxHashMap<GroupId, Lane>>,
}

impl Commits {
    pub(super) fn new(nearest: Nearest) -> Self {
        Self { nearest, lanes: Mutex::default() }
    }

    /// Queues a commit and waits for its result. After a timeout or transport error, the commit may still
    /// have been applied.
    pub(super) async fn commit(&self, group: GroupId, commit: CommitRequest) -> Answer {
        let (caller, answer) = oneshot::channel();
        let queue = self.lane(group);
        queue.send(Waiting { commit, caller }).await.map_err(|_| error::no_answer())?;
        answer.await.map_err(|_| error::no_answer())?
    }

    /// Returns the queue of `group`. Starts its task on first use.
    fn lane(&self, group: GroupId) -> mpsc::Sender<Waiting> {
        let mut lanes = self.lanes.lock().unwrap_or_else(PoisonError::into_inner);
        let lane = lanes.entry(group).or_insert_with(|| {
            let (queue, waiting) = mpsc::channel(COMMITS_PER_CALL_MAX);
            let task =
                self.nearest.host().process.spawn("commits", run(self.nearest.clone(), group, waiting));
            Lane { queue, _task: task.abort_on_drop() }
        });
        lane.queue.clone()
    }
}

#[derive(Default)]
struct Batch {
    waiting: Vec<Waiting>,
    bytes: usize,
}

impl Batch {
    fn push(&mut self, waiting: Waiting) {
        self.bytes += waiting.commit.encoded_len();
        self.waiting.push(waiting);
    }

    fn is_full(&self) -> bool {
        self.waiting.len() >= COMMITS_PER_CALL_MAX || self.bytes >= CALL_BYTES_MAX
    }
}

/// Sends the commits from `queue` to `group` in batches, until the queue is closed.
async fn run(nearest: Nearest, group: GroupId, mut queue: mpsc::Receiver<Waiting>) {
    let ticks = Ticks::every(TICK);
    let mut backoff = Backoff::new(REST_FIRST, REST_MAX);
    let mut calls = FuturesUnordered::new();
    let mut batch = Batch::default();
    let (mut leaves_at, mut rests_until) = (Instant::now(), Instant::now());
    let mut calls_max = CALLS_MAX;
    loop {
        let may_leave = !batch.waiting.is_empty() && calls.len() < calls_max;
        tokio::select! {
            biased;
            Some(came_to_something) = calls.next() => {
                if came_to_something {
                    calls_max = CALLS_MAX;
                    backoff.reset();
                } else if rests_until <= Instant::now() {
                    calls_max = 1;
                    rests_until = Instant::now() + backoff.next(&nearest.host().process);
                }
            }
            () = sleep_until(leaves_at.max(rests_until)), if may_leave => {
                calls.push(call(&nearest, group, std::mem::take(&mut batch).waiting));
            }
            next = queue.recv(), if !batch.is_full() => {
                let Some(next) = next else { return };
                if batch.waiting.is_empty() {
                    leaves_at = ticks.after(Instant::now());
                }
                batch.push(next);
            }
        }
    }
}

/// Sends one batch and passes each result to its caller. Returns whether the group processed any of the
/// commits.
async fn call(nearest: &Nearest, group: GroupId, waiting: Vec<Waiting>) -> bool {
    let (commits, callers): (Vec<_>, Vec<_>) =
        waiting.into_iter().map(|Waiting { commit, caller }| (commit, caller)).unzip();
    let answers = ask(nearest, group, commits).await;
    let came_to_something = answers.iter().any(is_of_the_group);
    for (caller, answer) in callers.into_iter().zip(answers) {
        // The worker may have ended.
        let _ = caller.send(answer);
    }
    came_to_something
}

/// Returns whether the group processed the commit, even if it rejected it.
fn is_of_the_group(answer: &Answer) -> bool {
    let refused =
        |error: &Status| matches!(error.code(), Code::NotFound | Code::InvalidArgument | Code::OutOfRange);
    answer.as_ref().map_or_else(refused, |_| true)
}

/// Sends the commits to the group. Returns one result per commit, in order.
async fn ask(nearest: &Nearest, group: GroupId, commits: Vec<CommitRequest>) -> Vec<Answer> {
    let (voters, until) = (nearest.voters(group), Instant::now() + CALL_TIMEOUT);
    let (count, envelope) = (commits.len(), Some(nearest.host().envelope()));
    let request = CommitAllRequest { envelope, commits };
    match nearest.ask(&voters, COMMIT_ALL, &request, until).await {
        Ok(answer) if answer.outcomes.len() == count => answer.outcomes.into_iter().map(outcome).collect(),
        Ok(_) => vec![Err(Status::internal("malformed message: outcomes")); count],
        // Voters of version 0.1 accept only one commit per call.
        Err(error) if error.code() == Code::Unimplemented => {
            let until = Instant::now() + CALL_TIMEOUT;
            let alone = request.commits.into_iter().map(async |commit| {
                let commit = CommitRequest { envelope, ..commit };
                nearest.ask(&voters, COMMIT, &commit, until).await
            });
            join_all(alone).await
        }
        Err(error) => vec![Err(error); count],
    }
}

fn outcome(CommitOutcome { outcome }: CommitOutcome) -> Answer {
    match outcome {
        Some(Outcome::Answered(answer)) => Ok(answer),
        Some(Outcome::Refused(refusal)) => Err(status::from_message(&refusal)),
        None => Err(Status::internal("malformed message: outcome")),
    }
}
