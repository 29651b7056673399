//! The connection to one peer: requests of all groups out, answers in, as many per message as there are.
//!
//! It is always there or on its way: dialed again, with backoff, whenever it has been silent for too long. A request
//! that was never sent says so.

mod connection;
mod pending;

use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
use trunkline_ports::Host;
use trunkline_ports::process::TaskGuard;
use trunkline_types::{GroupId, NodeId};
use trunkline_wire::internal::RaftFrame;
use trunkline_wire::internal::raft_frame::Body;

use crate::rollback::RollbackGuard;

/// Requests that wait for the connection before others are refused.
const QUEUE_MAX: usize = 4_096;

/// Why a request has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum NoAnswer {
    /// The peer has certainly not seen it.
    #[error("the peer cannot be reached")]
    NotSent,
    /// The connection ended first.
    #[error("the connection to the peer was lost")]
    Lost,
}

pub(crate) type Answer = Result<Body, NoAnswer>;

pub(crate) struct Request {
    pub(crate) frame: RaftFrame,
    pub(crate) answer: oneshot::Sender<Answer>,
}

/// From one message on a connection to the next, where all that there is to say can wait.
pub(crate) const APART: Duration = Duration::from_millis(8);

/// Between two messages on a connection where nobody waits for an answer: among many voters most are such, and if one
/// breaks, the transport notices by itself. Well below the 2 s of silence that version 0.1 takes for the end.
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Without a word for so long, such a connection has ended.
pub(crate) fn idle_timeout() -> Duration {
    IDLE_INTERVAL + trunkline_ports::process::failure_timeout()
}

/// Whether a request, and its answer, may wait for company: an append without entries, which says what is committed, or
/// only that the leader is there. The next entries are a few milliseconds away. A read that is confirmed by it waits up to twice
/// [`APART`] longer.
pub(crate) fn can_wait(body: Option<&Body>) -> bool {
    matches!(body, Some(Body::Append(append)) if append.runs.is_empty())
}

/// A handle on the connection; it ends with the last of them.
#[derive(Debug)]
pub(crate) struct Link {
    peer: NodeId,
    requests: mpsc::Sender<Request>,
    is_up: watch::Receiver<bool>,
    _task: TaskGuard,
}

impl Link {
    pub(crate) fn start(host: &Host, peer: NodeId, guard: Arc<RollbackGuard>) -> Self {
        let (requests, queue) = mpsc::channel(QUEUE_MAX);
        let (up, is_up) = watch::channel(false);
        let task = host.process.spawn("raft-link", connection::run(host.clone(), peer, guard, queue, up));
        Self { peer, requests, is_up, _task: task.abort_on_drop() }
    }

    pub(crate) fn peer(&self) -> NodeId {
        self.peer
    }

    /// Whether the peer was heard lately.
    pub(crate) fn is_up(&self) -> bool {
        *self.is_up.borrow()
    }

    /// The same, as it changes.
    pub(crate) fn watch(&self) -> watch::Receiver<bool> {
        self.is_up.clone()
    }

    /// Sends a request behind all that were submitted before. The answer's sender is dropped only with the process.
    pub(crate) fn submit(&self, group: GroupId, body: Body) -> oneshot::Receiver<Answer> {
        let (answer, receiver) = oneshot::channel();
        let frame = RaftFrame { id: 0, group: group.to_u32(), body: Some(body) };
        if let Err(refused) = self.requests.try_send(Request { frame, answer }) {
            let (mpsc::error::TrySendError::Full(request) | mpsc::error::TrySendError::Closed(request)) =
                refused;
            drop(request.answer.send(Err(NoAnswer::NotSent)));
        }
        receiver
    }
}
