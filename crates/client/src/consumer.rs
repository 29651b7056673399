//! The streaming [`Consumer`], which yields the messages of a subscription with a handle to ack or nack each
//! one.

mod command;
mod delivery;
mod outstanding;
mod stream;
mod worker;

use tokio::sync::mpsc;
use trunkline_api::Status;
use trunkline_types::limits::{CREDIT_BYTES_MAX, CREDIT_MESSAGES_MAX};

use crate::client::Client;
use crate::options::ConsumeOptions;
use command::Command;
pub use delivery::{Acked, Delivery};
use worker::Worker;

/// The largest message credit that a server accepts.
const MESSAGES_MAX: u32 = 100_000;
const _: () = assert!(MESSAGES_MAX as u64 == CREDIT_MESSAGES_MAX);

/// An item returned by [`Consumer::next`]: a delivered message, or a notice that messages have expired.
#[derive(Debug)]
pub enum Event {
    /// A delivered message.
    Message(Delivery),
    /// A range of IDs that will never be delivered, because retention removed the messages. The next call to
    /// [`Consumer::next`] acknowledges the range; until then the server may report it again.
    Expired {
        /// The first ID of the range (inclusive).
        from: u64,
        /// The end of the range (exclusive).
        to: u64,
    },
}

/// A stream of messages from one subscription.
///
/// A background task extends each message's ack deadline until the application acks, nacks or releases it, at most
/// for [`ConsumeOptions::processing_time_max`](crate::ConsumeOptions::processing_time_max). If the
/// gRPC stream ends, the task opens a new one, in another datacenter if necessary. Deliveries from the old stream
/// remain valid where possible.
///
/// Dropping the consumer returns its prefetched messages to the server in the background. Deliveries that the
/// application holds stay valid. Call [`Consumer::close`] before the process exits.
#[derive(Debug)]
pub struct Consumer {
    events: mpsc::Receiver<Result<worker::QueuedEvent, Status>>,
    worker: mpsc::Sender<Command>,
    /// The token of the last expired range returned. The next call to `next` acknowledges it.
    expired_range_token: Option<bytes::Bytes>,
}

impl Client {
    /// Starts streaming messages from the existing subscription named `consumer` on `topic`. Errors are reported by
    /// [`Consumer::next`].
    pub fn consume(&self, topic: &str, consumer: &str, options: ConsumeOptions) -> Consumer {
        let options = ConsumeOptions {
            messages_max: options.messages_max.clamp(1, MESSAGES_MAX),
            bytes_max: options.bytes_max.clamp(1, CREDIT_BYTES_MAX),
            ..options
        };
        let (events, receiver) = mpsc::channel(options.messages_max as usize + worker::EXPIRED_RANGES_MAX);
        let (worker, commands) = mpsc::channel(worker::COMMANDS_MAX);
        let task = Worker::new(self.clone(), topic, consumer, options, events, worker.clone(), commands);
        self.inner.process.spawn("consumer", task.run());
        Consumer { events: receiver, worker, expired_range_token: None }
    }
}

impl Consumer {
    /// Returns the next message or expired range. Returns `None` after an error has been returned. This
    /// method is cancel safe.
    ///
    /// # Errors
    /// Returns only errors that a retry cannot fix, such as `NOT_SUBSCRIBED` or an invalid argument. The
    /// consumer stops afterwards.
    pub async fn next(&mut self) -> Option<Result<Event, Status>> {
        if let Some(token) = &self.expired_range_token {
            // If the worker has stopped, the range cannot be acknowledged.
            if let Ok(permit) = self.worker.reserve().await {
                permit.send(Command::AckExpiredRange(token.clone()));
            }
            self.expired_range_token = None;
        }
        let queued = self.events.recv().await?;
        Some(queued.map(|event| match event {
            worker::QueuedEvent::Message(delivery) => Event::Message(delivery.start()),
            worker::QueuedEvent::Expired { from, to, token } => {
                self.expired_range_token = Some(token);
                Event::Expired { from, to }
            }
        }))
    }

    /// Stops consuming and shuts the consumer down in two steps:
    ///
    /// 1. It returns the prefetched messages to the server, so that they do not count as failed delivery attempts.
    /// 2. It waits until the application has acked, nacked, released or dropped every [`Delivery`] that it holds,
    ///    and a server has received these outcomes.
    ///
    /// If no server is reachable, this method gives up about 10 s after the application finished its last delivery.
    /// The unacknowledged messages are then redelivered when their ack deadlines pass.
    pub async fn close(self) {
        drop(self.events);
        self.worker.closed().await;
    }
}
