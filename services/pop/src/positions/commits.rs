//! Batches the commits of all local dispatchers into one call per position group.
//!
//! A commit waits briefly for each call in flight to its group and then, on a busy server, for the next batching tick.
//! An urgent commit that follows a pause waits for no tick, and the time since the previous call counts toward its wait.
//! A commit that [lingers](Urgency::Linger) waits longer, unless another one causes a call.
//!
//! The number of calls in flight to a group is limited. After a failed call, the batcher backs off and then
//! sends one call at a time until one succeeds. The load on a struggling group therefore does not grow with
//! the number of dispatchers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use trunkline_api::{Code, Message as _, Status, status};
use trunkline_cluster::peers::PeerSelector;
use trunkline_ports::FlushSchedule;
use trunkline_rpc::Backoff;
use trunkline_rpc::process::TaskGuard;
use trunkline_types::limits::COMMITS_PER_CALL_MAX;
use trunkline_types::{GroupId, MutexExt as _};
use trunkline_wire::internal::commit_outcome::Outcome;
use trunkline_wire::internal::position_service::COMMIT_ALL;
use trunkline_wire::internal::{CommitAllRequest, CommitOutcome, CommitRequest, CommitResponse};

use crate::error::PopError;
use crate::linger;

/// A batch is full when it reaches this encoded size.
const CALL_BYTES_MAX: usize = 1 << 20;
/// Maximum number of calls in flight to one group.
const CALLS_MAX: usize = 32;
/// The time for which each call in flight delays a new batch. Ticks can be 1 ms apart, and [`CALLS_MAX`] calls must still
/// last longer than a commit across the WAN. With this spacing, they last about 500 ms.
const SPACING_PER_CALL: Duration = Duration::from_millis(1);
/// Timeout of one call. After it, the outcome of the commits is unknown and the dispatchers retry them.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

type CommitReply = Result<CommitResponse, Status>;

/// How soon a commit is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// A client waits for it.
    Urgent,
    Background,
    /// It becomes a background commit at this time.
    Linger(Instant),
}

impl Urgency {
    /// Returns the end of the linger, if there is one.
    pub(crate) fn linger_end(self) -> Option<Instant> {
        if let Self::Linger(end) = self { Some(end) } else { None }
    }
}

struct PendingCommit {
    commit: CommitRequest,
    urgency: Urgency,
    caller: oneshot::Sender<CommitReply>,
}

/// The queue and batching task of one group. Dropping it aborts the task.
struct GroupQueue {
    queue: Arc<linger::Sender<PendingCommit>>,
    _task: TaskGuard,
}

/// Batches commits per position group.
pub(super) struct CommitBatcher {
    peers: PeerSelector,
    queues: Mutex<FxHashMap<GroupId, GroupQueue>>,
}

impl CommitBatcher {
    pub(super) fn new(peers: PeerSelector) -> Self {
        Self { peers, queues: Mutex::default() }
    }

    /// Queues a commit and waits for its result. After a timeout or transport error, the commit may still
    /// have been applied.
    pub(super) async fn commit(
        &self,
        group: GroupId,
        commit: CommitRequest,
        urgency: Urgency,
    ) -> CommitReply {
        let (caller, result) = oneshot::channel();
        let queue = self.queue_for(group);
        queue.send(PendingCommit { commit, urgency, caller }, urgency.linger_end().is_some()).await?;
        result.await.map_err(|_| PopError::NoReplicaReachable)?
    }

    /// Returns the queue of `group`. Starts its task on first use.
    fn queue_for(&self, group: GroupId) -> Arc<linger::Sender<PendingCommit>> {
        let mut queues = self.queues.locked();
        let entry = queues.entry(group).or_insert_with(|| {
            let (queue, waiting) = linger::queue(COMMITS_PER_CALL_MAX);
            let task = self.peers.ctx().process.spawn("commits", run(self.peers.clone(), group, waiting));
            GroupQueue { queue: Arc::new(queue), _task: task.abort_on_drop() }
        });
        entry.queue.clone()
    }
}

#[derive(Default)]
struct Batch {
    waiting: Vec<PendingCommit>,
    bytes: usize,
    is_urgent: bool,
    /// Whether all commits linger, and there is at least one.
    lingers: bool,
}

impl Batch {
    fn push(&mut self, waiting: PendingCommit) {
        self.bytes += waiting.commit.encoded_len();
        self.is_urgent |= waiting.urgency == Urgency::Urgent;
        self.lingers = waiting.urgency.linger_end().is_some() && (self.lingers || self.waiting.is_empty());
        self.waiting.push(waiting);
    }

    fn is_full(&self) -> bool {
        self.waiting.len() >= COMMITS_PER_CALL_MAX || self.bytes >= CALL_BYTES_MAX
    }
}

/// Sends the commits from `queue` to `group` in batches, until the queue is closed.
async fn run(peers: PeerSelector, group: GroupId, mut queue: linger::Receiver<PendingCommit>) {
    let batching = &peers.ctx().batching;
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    let mut calls = FuturesUnordered::new();
    let mut batch = Batch::default();
    let (mut send_at, mut backoff_until) = (Instant::now(), Instant::now());
    let (mut sent_at, mut urgent_calls) = (Instant::now(), FlushSchedule::default());
    let mut calls_max = CALLS_MAX;
    loop {
        let may_send = !batch.waiting.is_empty() && calls.len() < calls_max;
        tokio::select! {
            biased;
            Some(processed) = calls.next() => {
                if processed {
                    calls_max = CALLS_MAX;
                    backoff.reset();
                } else if backoff_until <= Instant::now() {
                    calls_max = 1;
                    backoff_until = Instant::now() + backoff.next(&peers.ctx().process);
                }
            }
            next = queue.recv(batch.lingers), if !batch.is_full() => {
                let Some(next) = next else { return };
                batching.record_traffic(1);
                let now = Instant::now();
                let spacing = SPACING_PER_CALL * u32::try_from(calls.len()).unwrap_or(u32::MAX);
                let (urgency, was_urgent, lingered) = (next.urgency, batch.is_urgent, batch.lingers);
                batch.push(next);
                // A full batch must not hold up the commits behind it.
                let linger_end = urgency.linger_end().filter(|_| !batch.is_full());
                let due = batching.flush_at(linger_end.unwrap_or(now).max(now + spacing));
                if urgency == Urgency::Urgent && !was_urgent && urgent_calls.follows_pause(batching, now) {
                    send_at = sent_at + spacing;
                } else if batch.waiting.len() == 1 {
                    send_at = due;
                } else if lingered {
                    send_at = send_at.min(due);
                }
            }
            () = wait_until(send_at.max(backoff_until)), if may_send => {
                sent_at = Instant::now();
                if batch.is_urgent {
                    urgent_calls.record_flush(sent_at);
                }
                calls.push(send_batch(&peers, group, std::mem::take(&mut batch).waiting));
            }
        }
    }
}

/// Like [`sleep_until`], but returns at once if `at` has passed. A timer would round up to the next millisecond.
async fn wait_until(at: Instant) {
    if at > Instant::now() {
        sleep_until(at).await;
    }
}

/// Sends one batch and passes each result to its caller. Returns whether the group processed any of the
/// commits.
async fn send_batch(peers: &PeerSelector, group: GroupId, waiting: Vec<PendingCommit>) -> bool {
    let (commits, callers): (Vec<_>, Vec<_>) =
        waiting.into_iter().map(|PendingCommit { commit, caller, .. }| (commit, caller)).unzip();
    let results = call_group(peers, group, commits).await;
    let processed = results.iter().any(was_processed);
    for (caller, result) in callers.into_iter().zip(results) {
        // The worker may have ended.
        let _ = caller.send(result);
    }
    processed
}

/// Returns whether the group processed the commit, even if it rejected it.
fn was_processed(result: &CommitReply) -> bool {
    let is_rejection =
        |error: &Status| matches!(error.code(), Code::NotFound | Code::InvalidArgument | Code::OutOfRange);
    result.as_ref().map_or_else(is_rejection, |_| true)
}

/// Sends the commits to the group. Returns one result per commit, in order.
async fn call_group(peers: &PeerSelector, group: GroupId, commits: Vec<CommitRequest>) -> Vec<CommitReply> {
    let (voters, deadline) = (peers.voters(group), Instant::now() + CALL_TIMEOUT);
    let (count, envelope) = (commits.len(), Some(peers.ctx().envelope()));
    let request = CommitAllRequest { envelope, commits };
    match peers.call(&voters, COMMIT_ALL, &request, deadline).await {
        Ok(result) if result.outcomes.len() == count => result.outcomes.into_iter().map(outcome).collect(),
        Ok(_) => vec![Err(PopError::MalformedResponse("outcomes").into()); count],
        Err(error) => vec![Err(error); count],
    }
}

fn outcome(CommitOutcome { outcome }: CommitOutcome) -> CommitReply {
    match outcome {
        Some(Outcome::Response(result)) => Ok(result),
        Some(Outcome::Rejected(rejection)) => Err(status::from_message(&rejection)),
        None => Err(PopError::MalformedResponse("outcome").into()),
    }
}
