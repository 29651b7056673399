//! Runs a streaming handler as a task, and yields its responses.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::Stream;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use trunkline_api::Status;
use trunkline_api::status::{self, deadline_exceeded, reason};
use trunkline_rpc::process::TaskGuard;
use trunkline_rpc::{Process, RawMessage};

/// The output of a streaming handler: its messages, then its error if it returns one. Dropping it aborts the
/// handler.
pub(crate) struct ResponseStream {
    frames: mpsc::Receiver<RawMessage>,
    end: Option<oneshot::Receiver<Result<(), Status>>>,
    outcome: Option<Status>,
    _task: TaskGuard,
}

impl ResponseStream {
    /// Spawns the handler as its own task, so that it keeps reading requests while its responses are not
    /// consumed.
    pub(crate) fn spawn(
        handled: impl FnOnce(mpsc::Sender<RawMessage>) -> BoxFuture<'static, Result<(), Status>>,
        deadline: Option<Instant>,
        queue_max: usize,
        process: &Process,
    ) -> Self {
        let (responder, frames) = mpsc::channel(queue_max);
        let (ended, end) = oneshot::channel();
        let handled = handled(responder);
        let task = process.spawn("stream", async move {
            let outcome = match deadline {
                Some(deadline) => {
                    timeout_at(deadline, handled).await.unwrap_or_else(|_| Err(deadline_exceeded()))
                }
                None => handled.await,
            };
            let _ = ended.send(outcome);
        });
        Self { frames, end: Some(end), outcome: None, _task: task.abort_on_drop() }
    }

    /// Returns whether the handler has returned.
    fn has_ended(&mut self, context: &mut Context<'_>) -> bool {
        let Some(end) = &mut self.end else { return true };
        let Poll::Ready(outcome) = Pin::new(end).poll(context) else { return false };
        self.outcome = match outcome {
            Ok(outcome) => outcome.err(),
            Err(_) => Some(status::unavailable(reason::UNREACHABLE, "the node was stopped")),
        };
        self.end = None;
        // Messages sent before the handler returned are still delivered, but later ones are not.
        self.frames.close();
        true
    }
}

impl Stream for ResponseStream {
    type Item = Result<RawMessage, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Poll::Ready(Some(frame)) = self.frames.poll_recv(context) {
            return Poll::Ready(Some(Ok(frame)));
        }
        if !self.has_ended(context) {
            return Poll::Pending;
        }
        match self.frames.poll_recv(context) {
            Poll::Ready(Some(frame)) => Poll::Ready(Some(Ok(frame))),
            Poll::Ready(None) => Poll::Ready(self.outcome.take().map(Err)),
            Poll::Pending => Poll::Pending,
        }
    }
}
