//! The operations that deliveries and consumers send to the consumer's background task.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use trunkline_api::Status;

/// An operation that the application requests from the worker.
#[derive(Debug)]
pub(super) enum Command {
    Ack {
        token: Bytes,
        reply: oneshot::Sender<Result<(), Status>>,
    },
    Nack {
        token: Bytes,
        delay: Option<Duration>,
    },
    Release(Bytes),
    /// Acknowledges an expired range.
    AckExpiredRange(Bytes),
}
