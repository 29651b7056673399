//! One `Consume` stream, with a queue of outgoing requests so that sending never blocks receiving.

use std::collections::VecDeque;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};
use trunkline_api::Status;
use trunkline_api::v1::{ConsumeRequest, ConsumeResponse, pop_service};
use trunkline_rpc::{Receiver, Sender, StreamClosed, TrafficClass};

use crate::client::Client;

pub(super) struct ConsumeStream {
    sender: Sender<ConsumeRequest>,
    receiver: Receiver<ConsumeResponse>,
    sending: Option<BoxFuture<'static, Result<(), StreamClosed>>>,
    /// Only renewals wait here, and a delivery has at most one that is unanswered.
    queued: VecDeque<ConsumeRequest>,
}

impl ConsumeStream {
    pub(super) async fn open(client: &Client, endpoint: usize, deadline: Instant) -> Result<Self, Status> {
        let peer = client.inner.peer(endpoint, TrafficClass::Records);
        let opening = client.inner.network.open(&peer, pop_service::CONSUME, client.call_options(None));
        let opened = timeout_at(deadline, opening).await;
        let (sender, receiver) =
            opened.unwrap_or_else(|_| Err(Status::unavailable("timed out opening the stream")))?;
        Ok(Self { sender, receiver, sending: None, queued: VecDeque::new() })
    }

    /// Returns whether no request is being sent, so that the next one is sent immediately.
    pub(super) fn is_send_idle(&self) -> bool {
        self.sending.is_none()
    }

    pub(super) fn send(&mut self, request: ConsumeRequest) {
        self.queued.push_back(request);
        self.send_next();
    }

    fn send_next(&mut self) {
        if self.sending.is_none()
            && let Some(request) = self.queued.pop_front()
        {
            let sender = self.sender.clone();
            self.sending = Some(Box::pin(async move { sender.send(&request).await }));
        }
    }

    /// Returns the next response, and sends queued requests while waiting. Returns an empty response when the
    /// last queued request has been sent. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<ConsumeResponse, Status> {
        loop {
            tokio::select! {
                biased;
                response = self.receiver.next() => {
                    return response?.ok_or_else(|| Status::unavailable("the server closed the stream"));
                }
                sent = send_completed(&mut self.sending) => {
                    self.sending = None;
                    if sent.is_err() {
                        return self.receive_after_send_failure().await;
                    }
                    self.send_next();
                    if self.is_send_idle() {
                        // Wake the caller, which may have more requests to send.
                        return Ok(ConsumeResponse::default());
                    }
                }
            }
        }
    }

    /// Closes the sending half and waits until the server ends the stream. Dropping the stream instead would reset it, and
    /// requests in flight would be lost. After `stop`, the server releases the deliveries that are discarded here.
    pub(super) async fn close(mut self, deadline: Instant) {
        drop(self.sender);
        while let Ok(Ok(Some(_))) = timeout_at(deadline, self.receiver.next()).await {}
    }

    /// Waits up to 5 s for the server's next response or final status after a send has failed, because the
    /// status explains the failure.
    async fn receive_after_send_failure(&mut self) -> Result<ConsumeResponse, Status> {
        let until = Instant::now() + Duration::from_secs(5);
        let ended = || Status::unavailable("the server closed the stream");
        timeout_at(until, self.receiver.next()).await.map_err(|_| ended())??.ok_or_else(ended)
    }
}

/// Resolves when the current send completes. Never resolves if nothing is being sent.
async fn send_completed(
    sending: &mut Option<BoxFuture<'static, Result<(), StreamClosed>>>,
) -> Result<(), StreamClosed> {
    match sending {
        Some(sending) => sending.await,
        None => std::future::pending().await,
    }
}
