//! The requests that a link carries, and the timing rules that both ends of a connection follow.

use std::time::Duration;

use thiserror::Error;
use tokio::sync::oneshot;
use trunkline_wire::internal::RaftFrame;
use trunkline_wire::internal::raft_frame::Body;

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
/// connection by itself.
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
