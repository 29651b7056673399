//! The connection to one peer. It multiplexes the requests and responses of all groups, and batches them into
//! messages.
//!
//! A background task reconnects with backoff whenever the connection fails or times out. The error of a
//! failed request shows whether the peer can have received it.

mod connection;
mod pending;

use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
use trunkline_ports::NodeContext;
use trunkline_ports::process::TaskGuard;
use trunkline_types::{GroupId, NodeId};
use trunkline_wire::internal::RaftFrame;
use trunkline_wire::internal::raft_frame::Body;

use crate::rollback::RollbackGuard;

/// Maximum number of queued requests. Further requests fail with [`LinkError::NotSent`].
const QUEUE_MAX: usize = 4_096;

/// The reason why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum LinkError {
    /// The request was never sent, so it is safe to retry.
    #[error("the peer cannot be reached")]
    NotSent,
    /// The connection ended before the response arrived. The peer may have processed the request.
    #[error("the connection to the peer was lost")]
    Lost,
}

/// The peer's response to a request, or the reason why there is none.
pub(crate) type LinkResult = Result<Body, LinkError>;

/// A queued request and the channel for its response.
pub(crate) struct Request {
    pub(crate) frame: RaftFrame,
    pub(crate) reply: oneshot::Sender<LinkResult>,
}

/// Minimum interval between two messages on a connection if all their frames may linger (see [`can_linger`]).
pub(crate) const LINGER: Duration = Duration::from_millis(8);

/// Keepalive interval of a connection without outstanding requests.
///
/// It is long because most connections in a large cluster are idle, and the transport detects a broken
/// connection by itself. It must stay well below 2 s, the idle timeout of version 0.1.
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Returns how long an idle connection may go without a message before it is considered dead.
pub(crate) fn idle_timeout() -> Duration {
    IDLE_INTERVAL + trunkline_ports::process::failure_timeout()
}

/// Returns whether a request and its response may be delayed in order to be batched with others.
///
/// This is true of an append without entries, which is a heartbeat or only advances the commit index. Under
/// load the next entries follow within a few milliseconds. A read that such an append confirms is delayed by
/// up to twice [`LINGER`].
pub(crate) fn can_linger(body: Option<&Body>) -> bool {
    matches!(body, Some(Body::Append(append)) if append.runs.is_empty())
}

/// A handle to the connection to one peer. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct Link {
    peer: NodeId,
    requests: mpsc::Sender<Request>,
    is_up: watch::Receiver<bool>,
    _task: TaskGuard,
}

impl Link {
    /// Spawns the task that connects to `peer` and keeps reconnecting.
    pub(crate) fn start(ctx: &NodeContext, peer: NodeId, guard: Arc<RollbackGuard>) -> Self {
        let (requests, queue) = mpsc::channel(QUEUE_MAX);
        let (up, is_up) = watch::channel(false);
        let task = ctx.process.spawn("raft-link", connection::run(ctx.clone(), peer, guard, queue, up));
        Self { peer, requests, is_up, _task: task.abort_on_drop() }
    }

    pub(crate) fn peer(&self) -> NodeId {
        self.peer
    }

    /// Returns whether the connection is established and has not timed out.
    pub(crate) fn is_up(&self) -> bool {
        *self.is_up.borrow()
    }

    /// Returns a receiver that tracks [`Self::is_up`].
    pub(crate) fn watch(&self) -> watch::Receiver<bool> {
        self.is_up.clone()
    }

    /// Queues a request behind all earlier ones, and returns the receiver of its result.
    ///
    /// The sender of the result is dropped without a value only if the process ends.
    pub(crate) fn submit(&self, group: GroupId, body: Body) -> oneshot::Receiver<LinkResult> {
        let (reply, receiver) = oneshot::channel();
        let frame = RaftFrame { id: 0, group: group.to_u32(), body: Some(body) };
        if let Err(error) = self.requests.try_send(Request { frame, reply }) {
            let (mpsc::error::TrySendError::Full(request) | mpsc::error::TrySendError::Closed(request)) =
                error;
            drop(request.reply.send(Err(LinkError::NotSent)));
        }
        receiver
    }
}
