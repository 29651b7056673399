//! The streaming [`Consumer`], which yields the messages of a subscription with a handle to ack or nack each
//! one.

mod delivery;
mod downloads;
mod outcomes;
mod outstanding;
mod shared;
mod worker;

use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::status::invalid;
use trunkline_types::{ConsumerName, Partition, TopicName};

use crate::caller::Caller;
use crate::options::ConsumeOptions;
pub use delivery::{Acked, Delivery};
use downloads::Downloads;
use outcomes::PendingAck;
use outstanding::Next;
use shared::Shared;
use worker::Worker;

/// An item returned by [`Consumer::next`]: a delivered message, or a notice that messages have expired.
#[derive(Debug)]
pub enum Event {
    /// A delivered message.
    Message(Delivery),
    /// A range of IDs that will never be delivered, because retention removed the messages. The next call to
    /// [`Consumer::next`] acknowledges the range; until then the server may report it again.
    Expired {
        /// The partition of the IDs.
        partition: Partition,
        /// The first ID of the range (inclusive).
        from: u64,
        /// The end of the range (exclusive).
        to: u64,
    },
}

/// A stream of messages from one subscription, with all partitions of its topic. Its deliveries can be processed in any
/// number of tasks.
///
/// A background task prefetches messages, and extends each message's ack deadline until the application acks, nacks or
/// releases it, at most for [`ConsumeOptions::processing_time_max`]. If the gRPC stream ends, the task opens a new one,
/// in another datacenter if necessary.
///
/// - The next message of a key is returned only after the previous one is acked. After a nack, the failed message comes
///   first again. See [`ConsumeOptions::one_per_key`].
/// - A prefetched message is not returned if its TTL has passed, if its delivery may have ended, or if it has waited for
///   a tenth of its processing time. It goes back to the server, which does not count that as an attempt. The consumer
///   notices a seek within about half a second.
/// - If the server delivers a message again while the application still processes it, for example after a failover, it
///   is not returned twice.
/// - A payload above 1 MiB is downloaded when its message is next. If that fails, the message goes back to the server.
///
/// Dropping the consumer returns its prefetched messages to the server in the background. Deliveries that the
/// application holds stay valid. Call [`Consumer::close`] before the process exits.
#[derive(Debug)]
pub struct Consumer {
    shared: Arc<Shared>,
    /// Resolves when the background task has ended.
    stopped: oneshot::Receiver<()>,
    /// The token of the last expired range returned. The next call to `next` acknowledges it.
    expired_range_token: Option<Bytes>,
    downloads: Downloads,
}

fn validate(topic: &str, consumer: &str, options: &ConsumeOptions) -> Result<(), Status> {
    TopicName::new(topic).map_err(|problem| invalid("topic", problem.to_string()))?;
    ConsumerName::new(consumer).map_err(|problem| invalid("consumer", problem.to_string()))?;
    options.validate()
}

impl Consumer {
    /// See [`Client::consume`](crate::Client::consume).
    pub(crate) fn new(caller: &Caller, topic: &str, consumer: &str, options: ConsumeOptions) -> Self {
        let (shared, (running, stopped)) = (Arc::new(Shared::new(options)), oneshot::channel());
        match validate(topic, consumer, &options) {
            Ok(()) => {
                let worker = Worker::new(caller.clone(), topic, consumer, options, shared.clone(), running);
                caller.inner.process.spawn("consumer", worker.run());
            }
            Err(error) => shared.stop(Some(error)),
        }
        Self {
            shared,
            stopped,
            expired_range_token: None,
            downloads: Downloads::new(caller.clone(), topic, consumer),
        }
    }

    /// Returns the next message or expired range. Returns `None` after an error has been returned. This
    /// method is cancel safe.
    ///
    /// # Errors
    /// Returns only errors that a retry cannot fix, such as `NOT_SUBSCRIBED` or an invalid argument. The
    /// consumer stops afterwards.
    pub async fn next(&mut self) -> Option<Result<Event, Status>> {
        loop {
            if let Some(delivery) = self.downloads.finish().await {
                return Some(Ok(Event::Message(delivery)));
            }
            match self.next_event().await {
                Some(Ok(Event::Message(delivery))) => {
                    if let Some(complete) = self.downloads.start_if_needed(delivery) {
                        return Some(Ok(Event::Message(complete)));
                    }
                }
                other => return other,
            }
        }
    }

    /// Like [`Self::next`], without the download.
    async fn next_event(&mut self) -> Option<Result<Event, Status>> {
        let mut has_waited = false;
        loop {
            let polled = self.try_next(has_waited);
            // Taking a message can release others, and waiting can widen the window. Otherwise the task has nothing to send.
            if polled.is_pending() || self.shared.state().outstanding.outcomes.has_unsent() {
                self.shared.worker.notify_one();
            }
            if let Poll::Ready(event) = polled {
                return event;
            }
            has_waited = true;
            self.shared.application.notified().await;
        }
    }

    fn try_next(&mut self, has_waited: bool) -> Poll<Option<Result<Event, Status>>> {
        let mut state = self.shared.state();
        if let Some(token) = self.expired_range_token.take() {
            state.outstanding.outcomes.ack(token, PendingAck::default());
        }
        let event = match state.outstanding.take_next(Instant::now()) {
            Some(Next::Message(delivery, started)) => {
                Event::Message(Delivery::new(*delivery, started, self.shared.clone()))
            }
            Some(Next::Expired(range)) => {
                self.expired_range_token = Some(range.token);
                let partition = Partition::new(range.partition).unwrap_or_default();
                Event::Expired { partition, from: range.from, to: range.to }
            }
            None if state.is_stopped => return Poll::Ready(state.error.take().map(Err)),
            None => {
                if !has_waited {
                    state.outstanding.widen();
                }
                return Poll::Pending;
            }
        };
        Poll::Ready(Some(Ok(event)))
    }

    /// Stops consuming and shuts the consumer down in two steps:
    ///
    /// 1. It returns the prefetched messages to the server, so that they do not count as failed delivery attempts.
    /// 2. It waits until the application has acked, nacked, released or dropped every [`Delivery`] that it holds,
    ///    and a server has received these outcomes.
    ///
    /// If no server is reachable, this method gives up about 10 s after the application finished its last delivery.
    /// The unacknowledged messages are then redelivered when their ack deadlines pass.
    pub async fn close(mut self) {
        self.downloads.cancel();
        self.shared.close();
        // The task drops the sender when it ends.
        let _ = (&mut self.stopped).await;
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.downloads.cancel();
        self.shared.close();
    }
}
