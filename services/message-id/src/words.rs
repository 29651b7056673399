//! What a session tells its store: facts of all groups, requests to begin anew, heartbeats. What is said at the same
//! time goes in one message, and so does what leaders in several datacenters decide within a few milliseconds.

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

/// From one message to the next, at least. The first after a pause leaves at once.
const APART: Duration = Duration::from_millis(16);

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Words(mpsc::Sender<SessionResponse>);

impl Words {
    /// What is said by it is sent for as long as the future runs, which ends with an error only.
    pub(crate) fn to(
        responses: Responder<SessionResponses>,
    ) -> (Self, impl Future<Output = Result<(), Status>>) {
        let (words, said) = mpsc::channel(STREAM_QUEUE_MAX);
        (Self(words), send_all(said, responses))
    }

    /// A store that does not read for too long is gone.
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
        // Lets the other groups, which are told of their entries by the same tick, have their say.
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
