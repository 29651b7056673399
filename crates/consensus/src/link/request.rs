//! The requests that a link carries.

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

/// A queued request.
pub(crate) struct Request {
    pub(crate) frame: RaftFrame,
    /// The channel for the response. `None` for a notification, which gets no response.
    pub(crate) reply: Option<oneshot::Sender<LinkResult>>,
    /// Whether this is a notification of the commit index that no caller waits for.
    pub(crate) is_background: bool,
}

impl Request {
    /// Returns whether this is an append with entries.
    pub(crate) fn has_entries(&self) -> bool {
        matches!(&self.frame.body, Some(Body::Append(append)) if !append.runs.is_empty())
    }

    /// Fails the request with [`LinkError::NotSent`].
    pub(crate) fn reject(self) {
        if let Some(reply) = self.reply {
            drop(reply.send(Err(LinkError::NotSent)));
        }
    }
}

/// The frame ID of a notification. The IDs of all other requests are higher.
pub(crate) const NO_RESPONSE_ID: u64 = 0;
