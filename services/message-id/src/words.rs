//! Batches the responses of a store session: order events of all groups, restart requests and heartbeats.
//!
//! Responses that are ready together share one message. A short linger also combines commits that leaders in
//! different datacenters make a few milliseconds apart.

use std::future::Future;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};
use trunkline_ports::Responder;
use trunkline_ports::process::failure_timeout;
use trunkline_types::limits::{STREAM_QUEUE_MAX, WORDS_BYTES_MAX};
use trunkline_wire::internal::{SessionResponse, SessionResponses, session_response::What};
use trunkline_wire::{Message as _, Status};

use crate::session::silent;

/// Minimum interval between two messages. The first response after an idle period is sent immediately.
const APART: Duration = Duration::from_millis(16);

/// Queues responses to a store, to be sent in batches. Clones share the queue.
#[derive(Clone, Debug)]
pub(crate) struct Words(mpsc::Sender<SessionResponse>);

impl Words {
    /// Returns the batcher, and the future that sends its batches. The future completes only with an error.
    pub(crate) fn to(
        responses: Responder<SessionResponses>,
    ) -> (Self, impl Future<Output = Result<(), Status>>) {
        let (words, said) = mpsc::channel(STREAM_QUEUE_MAX);
        (Self(words), send_all(said, responses))
    }

    /// Queues a response. Fails if the queue stays full for a failure timeout, which means that the store has
    /// stopped reading.
    pub(crate) async fn say(&self, what: What) -> Result<(), Status> {
        let sent =
            timeout_at(Instant::now() + failure_timeout(), self.0.send(SessionResponse { what: Some(what) }));
        sent.await.map_err(|_| silent())?.map_err(|_| silent())
    }
}

async fn send_all(
    mut said: mpsc::Receiver<SessionResponse>,
    responses: Responder<SessionResponses>,
) -> Result<(), Status> {
    let mut next_at = Instant::now();
    while let Some(first) = said.recv().await {
        if Instant::now() < next_at {
            sleep_until(next_at).await;
        }
        // Yield, so that other groups that applied entries at the same tick can add their events.
        tokio::task::yield_now().await;
        next_at = Instant::now() + APART;
        let mut message = SessionResponses::default();
        let (mut bytes, mut next) = (0, Some(first));
        while let Some(response) = next {
            bytes += response.encoded_len();
            message.responses.push(response);
            next = if bytes < WORDS_BYTES_MAX { said.try_recv().ok() } else { None };
        }
        let sent = timeout_at(Instant::now() + failure_timeout(), responses.send(&message)).await;
        sent.map_err(|_| silent())?.map_err(|_| silent())?;
    }
    Err(silent())
}
