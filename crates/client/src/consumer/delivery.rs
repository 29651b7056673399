//! The handle through which an application settles one delivered message.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use trunkline_api::v1::{Message, ReceivedMessage};
use trunkline_api::{Status, status};

use super::command::Command;

/// A message that was delivered to a consumer. Finish it with [`Delivery::ack`], [`Delivery::nack`] or
/// [`Delivery::release`]. Dropping it without one of these calls counts as a nack.
#[derive(Debug)]
pub struct Delivery {
    received: Box<ReceivedMessage>,
    attempt: u32,
    nacks: u32,
    /// The delivery token, or `None` once the delivery is settled.
    token: Option<Bytes>,
    /// Whether the application has received the delivery. Until then, dropping it releases it instead of
    /// nacking it.
    is_started: bool,
    worker: mpsc::Sender<Command>,
}

/// A future that resolves when an acknowledgement is committed. The acknowledgement is sent even if the
/// future is dropped.
#[derive(Debug)]
pub struct Acked(oneshot::Receiver<Result<(), Status>>);

impl Delivery {
    pub(super) fn new(delivery: trunkline_api::v1::Delivery, worker: mpsc::Sender<Command>) -> Self {
        let received = Box::new(delivery.message.unwrap_or_default());
        let (attempt, nacks, token) = (delivery.attempt, delivery.nacks, Some(delivery.token));
        Self { received, attempt, nacks, token, is_started: false, worker }
    }

    /// Marks the delivery as received by the application.
    pub(super) fn start(mut self) -> Self {
        self.is_started = true;
        self
    }

    /// Returns the ID of the message in its topic.
    pub fn id(&self) -> u64 {
        self.received.message_id
    }

    /// Returns the message. A large message arrives with an empty payload, which must be downloaded with
    /// [`Client::fetch`](crate::Client::fetch). The field `large` of [`Delivery::received`] is set in that case.
    pub fn message(&self) -> &Message {
        static EMPTY: std::sync::LazyLock<Message> = std::sync::LazyLock::new(Message::default);
        self.received.message.as_ref().unwrap_or(&EMPTY)
    }

    /// Returns the message together with its metadata: its ID, its push time, the end of its TTL and, for a large
    /// payload that must be downloaded separately, a reference to that payload.
    pub fn received(&self) -> &ReceivedMessage {
        &self.received
    }

    /// Returns the token of this delivery, for [`Fetch::for_delivery`](crate::Fetch::for_delivery).
    pub fn token(&self) -> Bytes {
        self.token.clone().unwrap_or_default()
    }

    /// Returns the number of this delivery attempt, starting at 1.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns how often the message has been nacked.
    pub fn nacks(&self) -> u32 {
        self.nacks
    }

    /// Acknowledges the message. The returned future resolves when the acknowledgement is committed.
    ///
    /// Once the acknowledgement is committed, the message is normally not delivered again. The exception is a
    /// failover between pop servers: the old server may still deliver the message until it learns that it has been
    /// replaced.
    pub fn ack(mut self) -> Acked {
        let (reply, receiver) = oneshot::channel();
        if let Some(token) = self.token.take() {
            self.send_command(Command::Ack { token, reply });
        }
        Acked(receiver)
    }

    /// Reports that processing failed. The message is delivered again, to any client, after the subscription's
    /// retry delay.
    ///
    /// The server holds back later messages with the same key in the meantime. It cannot hold back messages that it
    /// has already delivered, so nack those too if their order matters.
    pub fn nack(mut self) {
        self.nack_or_release(None);
    }

    /// Like [`Delivery::nack`], but uses `delay` instead of the subscription's retry delay.
    ///
    /// The server commits the delay in the background, normally within 200 ms. From then on it also holds across a
    /// failover between pop servers.
    pub fn nack_after(mut self, delay: Duration) {
        self.nack_or_release(Some(delay));
    }

    /// Gives the message back to the server unprocessed. It can be delivered again at once. Unlike a nack, this
    /// does not count toward the subscription's limit on delivery attempts.
    pub fn release(mut self) {
        self.is_started = false;
        self.nack_or_release(None);
    }

    fn nack_or_release(&mut self, delay: Option<Duration>) {
        if let Some(token) = self.token.take() {
            self.send_command(if self.is_started {
                Command::Nack { token, delay }
            } else {
                Command::Release(token)
            });
        }
    }

    fn send_command(&self, command: Command) {
        // The channel has capacity for one command per delivery. If the worker has stopped, the ack deadline
        // expires instead.
        let _ = self.worker.try_send(command);
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.nack_or_release(None);
    }
}

impl Future for Acked {
    type Output = Result<(), Status>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(Pin::new(&mut self.0).poll(context));
        Poll::Ready(result.unwrap_or_else(|_| {
            Err(status::unavailable(
                status::reason::UNREACHABLE,
                "the consumer stopped before the ack was confirmed",
            ))
        }))
    }
}
