//! The source of a Consume stream's messages: a subscription's dispatcher, or direct reads of a topic.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;
use trunkline_types::limits::{CLIENT_ID_BYTES_MAX, POP_BYTES_MAX, POP_MESSAGES_MAX};
use trunkline_types::{ConsumerName, TopicName};
use trunkline_wire::status::invalid;
use trunkline_wire::{Status, v1};

use crate::errand::{AckErrand, PopErrand};
use crate::grpc::Calls;
use crate::handle::{AckCall, What};
use crate::validate;

/// How long one pop or read waits for a message.
const WAIT: Duration = Duration::from_secs(20);
/// Deadline of one pop or read, including the wait.
const PATIENCE: Duration = Duration::from_secs(30);
/// Timeout for notifying the dispatcher that the stream has ended. If that fails, the ack deadlines cause
/// redelivery later.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The topic and consumer that name a subscription.
pub(super) type Names = Arc<(TopicName, ConsumerName)>;

/// The source of a Consume stream's messages.
pub(super) enum Source {
    /// Pops from a subscription.
    Subscription {
        names: Names,
        share: Option<v1::Share>,
        /// The number of the next pop, from 1. It advances only when a response arrives, so the dispatcher
        /// can detect a lost response.
        round: u64,
        leaving: Leaving,
    },
    /// Reads a topic without a subscription. `id` is the topic ID, or 0 until it is known. `from` is the next
    /// message ID, or 0 for the earliest retained message.
    Topic { name: TopicName, id: u64, from: u64 },
}

/// The result of one pop or read.
pub(super) struct Brought {
    pub(super) response: v1::PopResponse,
    /// For a read, the topic ID and the next message ID. `None` for a pop.
    pub(super) next: Option<(u64, u64)>,
}

impl Source {
    /// Validates the stream's `start` message and creates the source that it describes.
    pub(super) fn new(calls: &Arc<Calls>, start: v1::ConsumeStart) -> Result<Self, Status> {
        let topic = validate::topic(&start.topic).map_err(|error| within_start(&error))?;
        validate::at_most("start.client_id", start.client_id.len(), CLIENT_ID_BYTES_MAX, "bytes")?;
        if start.consumer.is_empty() {
            if start.share.is_some() {
                return Err(invalid("start.share", "has no meaning without a consumer"));
            }
            let from = validate::message_id("start.from", start.from)?;
            return Ok(Self::Topic { name: topic, id: start.topic_id, from });
        }
        if start.from > 0 || start.topic_id > 0 {
            let field = if start.from > 0 { "start.from" } else { "start.topic_id" };
            return Err(invalid(field, "has no meaning with a consumer, which has a position"));
        }
        let consumer = validate::consumer(&start.consumer).map_err(|error| within_start(&error))?;
        validate::share("start.share", start.share)?;
        let random = || calls.host.process.random();
        let name = format!("{}/{:016x}{:016x}", start.client_id, random(), random()).into();
        let names = Arc::new((topic, consumer));
        let leaving =
            Leaving { calls: calls.clone(), names: names.clone(), name, stays: false, releases: false };
        Ok(Self::Subscription { names, share: start.share, round: 1, leaving })
    }

    /// Returns the subscription's names, or `None` if the stream reads without a subscription.
    pub(super) fn subscription(&self) -> Option<&Names> {
        match self {
            Self::Subscription { names, .. } => Some(names),
            Self::Topic { .. } => None,
        }
    }

    /// Keeps the deliveries outstanding when the stream ends, because the client is expected to reconnect.
    pub(super) fn stays(&mut self) {
        if let Self::Subscription { leaving, .. } = self {
            leaving.stays = true;
        }
    }

    /// Releases the stream's deliveries when it ends, instead of counting them as failed.
    pub(super) fn release_at_end(&mut self) {
        if let Self::Subscription { leaving, .. } = self {
            leaving.releases = true;
        }
    }

    /// Advances to the next round or read position after a response has arrived.
    pub(super) fn goes_on(&mut self, next: Option<(u64, u64)>) {
        match self {
            Self::Subscription { round, .. } => *round += 1,
            Self::Topic { id, from, .. } => (*id, *from) = next.unwrap_or((*id, *from)),
        }
    }

    /// Returns a future that fetches up to `messages` messages and `bytes` bytes. It waits up to [`WAIT`] for
    /// the first message.
    pub(super) fn pop(
        &self,
        calls: Arc<Calls>,
        messages: u64,
        bytes: u64,
    ) -> BoxFuture<'static, Result<Brought, Status>> {
        let max_messages = u32::try_from(messages.min(POP_MESSAGES_MAX as u64)).unwrap_or(u32::MAX);
        let (max_bytes, wait) = (bytes.min(POP_BYTES_MAX as u64), prost_types::Duration::try_from(WAIT).ok());
        match self {
            Self::Subscription { names, share, round, leaving } => {
                let request = v1::PopRequest {
                    client_id: leaving.name.to_string(),
                    max_messages,
                    max_bytes,
                    wait,
                    share: *share,
                    ..v1::PopRequest::default()
                };
                let (names, round) = (names.clone(), *round);
                Box::pin(async move { pop(&calls, &names, &request, round).await })
            }
            Self::Topic { name, id, from } => {
                let request = v1::ReadRequest {
                    topic: name.as_str().to_owned(),
                    topic_id: *id,
                    from: *from,
                    max_messages,
                    max_bytes,
                    wait,
                    from_time: None,
                };
                Box::pin(async move { read(&calls, &request).await })
            }
        }
    }
}

async fn pop(calls: &Calls, names: &Names, request: &v1::PopRequest, round: u64) -> Result<Brought, Status> {
    let deadline = Instant::now() + PATIENCE;
    let errand =
        |key: &_| Ok(PopErrand { call: validate::pop_call(request, round, key, deadline)?, request });
    let response = calls.dispatched(&names.0, &names.1, deadline, errand).await?;
    Ok(Brought { response, next: None })
}

async fn read(calls: &Calls, request: &v1::ReadRequest) -> Result<Brought, Status> {
    let read = calls.reading.read(request, Instant::now() + PATIENCE).await?;
    let delivery = |message| v1::Delivery { message: Some(message), ..v1::Delivery::default() };
    let deliveries = read.messages.into_iter().map(delivery).collect();
    let response = v1::PopResponse { deliveries, expired: read.expired, ack_deadline: None };
    Ok(Brought { response, next: Some((read.topic_id, read.next)) })
}

/// Prefixes the field name in a validation error with `start.`.
fn within_start(error: &Status) -> Status {
    let (field, problem) = error.message().split_once(' ').unwrap_or(("", error.message()));
    invalid(format!("start.{field}"), problem)
}

/// Notifies the dispatcher on drop that the stream has ended. This also covers a handler that is cancelled
/// because its client disconnected.
pub(super) struct Leaving {
    calls: Arc<Calls>,
    names: Names,
    /// The stream's unique name, which is its client ID at the dispatcher.
    name: Arc<str>,
    /// If set, the dispatcher is not notified, because the client is expected to reconnect.
    stays: bool,
    /// If set, the deliveries are released without penalty, because the client has shut down cleanly.
    releases: bool,
}

impl Drop for Leaving {
    fn drop(&mut self) {
        if self.stays || self.calls.shutdown.is_draining() {
            return;
        }
        let (calls, names, name) = (self.calls.clone(), self.names.clone(), self.name.clone());
        let what = if self.releases { What::Stopped(name) } else { What::Left(name) };
        self.calls.host.process.spawn("consume-left", async move {
            let deadline = Instant::now() + LEAVE_TIMEOUT;
            let errand = |_: &_| Ok(AckErrand { call: AckCall { what: what.clone(), deadline } });
            if let Err(error) = calls.dispatched(&names.0, &names.1, deadline, errand).await {
                tracing::debug!(%error, "failed to report the end of a stream; its messages are redelivered at their ack deadline");
            }
        });
    }
}
