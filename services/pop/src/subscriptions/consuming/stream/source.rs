//! The source of a Consume stream's messages: a subscription's dispatcher, or direct reads of a topic.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::Instant;
use trunkline_api::tombstones::TombstoneWatch;
use trunkline_api::v1;
use trunkline_delivery::dispatcher::{ClientOrigin, ClientReport, StreamCredit};
use trunkline_delivery::token::{PrincipalTag, Token};
use trunkline_rpc::{Caller, ResponseMeter};
use trunkline_types::limits::CLIENT_ID_BYTES_MAX;
use trunkline_types::{MessageId, TopicName};
use trunkline_wire::internal::PausedStream;

use super::partitions::AllPartitions;
use crate::error::{PopError, invalid};
use crate::log::reading::ReadHandler;
use crate::shared::calls::decoded::{AckOp, StreamEnd};
use crate::shared::calls::validate;
use crate::subscriptions::consuming::{DeliveryHandler, Subscriber, is_full};
use crate::subscriptions::worker::diagnosis::{encode_credit, encode_origin, origin_of};

/// How long one pop or read waits for a message.
const WAIT: Duration = Duration::from_secs(20);
/// Deadline of one pop or read, including the wait.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for notifying the dispatcher that the stream is paused or has ended. If it misses the end, the ack deadlines
/// cause redelivery later.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// The source of a Consume stream's messages.
pub(super) enum MessageSource {
    /// Pops from a subscription.
    Subscription {
        subscriber: Arc<Subscriber>,
        origin: Arc<ClientOrigin>,
        key_shard: Option<v1::KeyShard>,
        /// The number of the next pop, from 1. It advances only when a response arrives, so the dispatcher
        /// can detect a lost response.
        round: u64,
        accept_batches: bool,
        close_guard: CloseGuard,
    },
    /// Reads one partition without a subscription. `id` is the topic ID, or 0 until it is known. `from` is the next
    /// message ID, or 0 for the earliest retained message.
    Topic {
        reader: Arc<ReadHandler>,
        principal: Option<PrincipalTag>,
        name: TopicName,
        id: u64,
        partition: Option<u32>,
        from: MessageId,
        accept_batches: bool,
        tombstones: Arc<Mutex<TombstoneWatch>>,
    },
    /// Reads all partitions without a subscription. The read in flight holds the lock.
    Partitions { name: TopicName, positions: Arc<Mutex<AllPartitions>> },
}

/// The result of one pop or read.
#[derive(Default)]
pub(super) struct SourceBatch {
    pub(super) response: v1::PopResponse,
    /// For a read, the topic ID and the next message ID, which is 0 for all partitions. `None` for a pop.
    pub(super) next: Option<(u64, MessageId)>,
}

impl MessageSource {
    /// Validates the stream's `start` message and creates the source that it describes. `topic` is its
    /// validated topic name.
    pub(super) fn new(
        deliveries: &Arc<DeliveryHandler>,
        reader: &Arc<ReadHandler>,
        caller: &Caller,
        topic: TopicName,
        start: &v1::ConsumeStart,
    ) -> Result<Self, PopError> {
        validate::at_most("start.client_id", start.client_id.len(), CLIENT_ID_BYTES_MAX, "bytes")?;
        let &v1::ConsumeStart { key_shard, accept_batches, .. } = start;
        if start.consumer.is_empty() {
            if key_shard.is_some() {
                return Err(invalid("start.key_shard", "has no meaning without a consumer"));
            }
            let from = validate::message_id("start.from", start.from)?;
            let (reader, principal) = (reader.clone(), caller.principal_tag());
            if !start.from_ids.is_empty() {
                if start.from > 0 || start.partition.is_some() {
                    return Err(invalid("start.from_ids", "cannot be set together with from or partition"));
                }
                let positions = AllPartitions::new(reader, principal, topic.clone(), start)?;
                return Ok(Self::Partitions { name: topic, positions: Arc::new(Mutex::new(positions)) });
            }
            return Ok(Self::Topic {
                reader,
                principal,
                name: topic,
                id: start.topic_id,
                partition: start.partition,
                from,
                accept_batches,
                tombstones: Arc::default(),
            });
        }
        let read_fields = [
            ("start.from", start.from > 0),
            ("start.topic_id", start.topic_id > 0),
            ("start.partition", start.partition.is_some()),
            ("start.from_ids", !start.from_ids.is_empty()),
        ];
        if let Some((field, _)) = read_fields.into_iter().find(|(_, is_set)| *is_set) {
            return Err(invalid(field, "has no meaning with a consumer, which has a position"));
        }
        let consumer = validate::consumer(&start.consumer).map_err(prefix_with_start)?;
        validate::key_shard("start.key_shard", key_shard)?;
        let random = || deliveries.process.random();
        let name = format!("{}/{:016x}{:016x}", start.client_id, random(), random()).into();
        let subscriber = Arc::new(Subscriber::new((topic, consumer), caller));
        let close_guard = CloseGuard {
            deliveries: deliveries.clone(),
            subscriber: subscriber.clone(),
            name,
            end: if start.keep_deliveries { StreamEnd::Detached } else { StreamEnd::Broken },
            last_acks: Vec::new(),
        };
        let origin = origin_of(caller, &deliveries.datacenter.0);
        Ok(Self::Subscription { subscriber, origin, key_shard, round: 1, accept_batches, close_guard })
    }

    pub(super) fn topic(&self) -> &TopicName {
        match self {
            Self::Subscription { subscriber, .. } => &subscriber.topic,
            Self::Topic { name, .. } | Self::Partitions { name, .. } => name,
        }
    }

    /// Returns the subscription and its principal, or `None` if the stream reads without a subscription.
    pub(super) fn subscription(&self) -> Option<&Arc<Subscriber>> {
        match self {
            Self::Subscription { subscriber, .. } => Some(subscriber),
            Self::Topic { .. } | Self::Partitions { .. } => None,
        }
    }

    /// Keeps the deliveries outstanding when the stream ends, because the client is expected to reconnect.
    pub(super) fn keep_deliveries(&mut self) {
        if let Self::Subscription { close_guard, .. } = self {
            close_guard.end = StreamEnd::Detached;
        }
    }

    /// Releases the stream's deliveries when it ends, instead of counting them as failed.
    pub(super) fn release_at_end(&mut self) {
        if let Self::Subscription { close_guard, .. } = self {
            close_guard.end = StreamEnd::Stopped;
        }
    }

    /// Handles a stream that is open but does not pop: reports that to the dispatcher in the background, or frees the
    /// messages that were read ahead.
    pub(super) fn report_pause(&self, state: v1::ClientState, credit: StreamCredit) {
        if let Self::Partitions { positions, .. } = self
            && let Ok(mut positions) = positions.try_lock()
        {
            positions.pause();
        }
        let Self::Subscription { subscriber, origin, key_shard, close_guard, .. } = self else { return };
        let op = AckOp::PauseStream(Box::new(PausedStream {
            name: close_guard.name.to_string(),
            origin: Some(encode_origin(origin)),
            credit: Some(encode_credit(credit)),
            key_shard: *key_shard,
            state: state.into(),
        }));
        let (deliveries, subscriber) = (close_guard.deliveries.clone(), subscriber.clone());
        close_guard.deliveries.process.spawn("consume-paused", async move {
            // The report is repeated, and delivery does not depend on it.
            let _ =
                deliveries.run_ack_op(&subscriber, Instant::now() + NOTIFY_TIMEOUT, |_| Ok(op.clone())).await;
        });
    }

    /// Advances to the next round or read position after a response has arrived.
    pub(super) fn advance(&mut self, next: Option<(u64, MessageId)>) {
        match self {
            Self::Subscription { round, .. } => *round += 1,
            Self::Topic { id, from, .. } => (*id, *from) = next.unwrap_or((*id, *from)),
            Self::Partitions { .. } => {}
        }
    }

    /// Returns a future that fetches up to `max_messages` messages and `max_bytes` bytes.
    /// It waits up to [`WAIT`] for the first message, and fails with [`PopError::ConnectionFull`] if `meter` has
    /// no headroom by then. `credit` is only reported to the dispatcher.
    pub(super) fn pop(
        &self,
        meter: Option<Arc<dyn ResponseMeter>>,
        max_messages: u32,
        max_bytes: u64,
        delivery: Option<v1::DeliveryOptions>,
        credit: StreamCredit,
    ) -> BoxFuture<'static, Result<SourceBatch, PopError>> {
        let wait = prost_types::Duration::try_from(WAIT).ok();
        match self {
            Self::Subscription { subscriber, origin, key_shard, round, accept_batches, close_guard } => {
                let report = ClientReport {
                    origin: Some(origin.clone()),
                    credit: Some(credit),
                    ..ClientReport::default()
                };
                let request = v1::PopRequest {
                    client_id: close_guard.name.to_string(),
                    max_messages,
                    max_bytes,
                    wait,
                    key_shard: *key_shard,
                    delivery,
                    accept_batches: *accept_batches,
                    ..v1::PopRequest::default()
                };
                let (deliveries, subscriber, round) =
                    (close_guard.deliveries.clone(), subscriber.clone(), *round);
                Box::pin(async move {
                    let deadline = Instant::now() + CALL_TIMEOUT;
                    let response = deliveries
                        .pop(&subscriber, &request, report, round, deadline, meter.as_deref())
                        .await?;
                    Ok(SourceBatch { response, next: None })
                })
            }
            Self::Topic { reader, principal, name, id, partition, from, accept_batches, tombstones } => {
                let request = v1::ReadRequest {
                    topic: name.as_str().to_owned(),
                    topic_id: *id,
                    from: from.0,
                    max_messages,
                    max_bytes,
                    wait,
                    from_time: None,
                    accept_batches: *accept_batches,
                    partition: *partition,
                    accept_gaps: false,
                };
                let (reader, principal, watch) = (reader.clone(), *principal, tombstones.clone());
                Box::pin(async move { read(&reader, &request, principal, &watch, meter.as_deref()).await })
            }
            Self::Partitions { positions, .. } => {
                let positions = positions.clone();
                Box::pin(async move {
                    let (mut positions, deadline) = (positions.lock().await, Instant::now() + CALL_TIMEOUT);
                    let (topic, response) = positions
                        .read(max_messages.into(), max_bytes, WAIT, deadline, meter.as_deref())
                        .await?;
                    Ok(SourceBatch { response, next: Some((topic.0, MessageId(0))) })
                })
            }
        }
    }
}

async fn read(
    reader: &ReadHandler,
    request: &v1::ReadRequest,
    principal: Option<PrincipalTag>,
    watch: &Mutex<TombstoneWatch>,
    meter: Option<&dyn ResponseMeter>,
) -> Result<SourceBatch, PopError> {
    let mut read = reader.read(request, principal, Instant::now() + CALL_TIMEOUT).await?;
    if is_full(meter) {
        return Err(PopError::ConnectionFull);
    }
    watch.lock().await.report(request.partition.unwrap_or(0), request.from, &mut read);
    let delivery = |message| v1::Delivery { message: Some(message), ..v1::Delivery::default() };
    let deliveries = read.messages.into_iter().map(delivery).collect();
    let response = v1::PopResponse { deliveries, expired: read.expired, ..Default::default() };
    Ok(SourceBatch { response, next: Some((read.topic_id, MessageId(read.next))) })
}

/// Prefixes the field name in a validation error with `start.`.
pub(super) fn prefix_with_start(error: PopError) -> PopError {
    match error {
        PopError::Invalid { field, problem } => invalid(format!("start.{field}"), problem),
        other => other,
    }
}

/// Notifies the dispatcher on drop that the stream has ended. This also covers a handler that is cancelled
/// because its client disconnected.
pub(super) struct CloseGuard {
    deliveries: Arc<DeliveryHandler>,
    subscriber: Arc<Subscriber>,
    /// The stream's unique name, which is its client ID at the dispatcher.
    name: Arc<str>,
    end: StreamEnd,
    /// The acks that were still queued when the stream ended.
    pub(super) last_acks: Vec<Token>,
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        if self.deliveries.shutdown.is_draining() {
            return;
        }
        let (deliveries, subscriber) = (self.deliveries.clone(), self.subscriber.clone());
        let op = AckOp::EndStream {
            name: self.name.clone(),
            end: self.end,
            last_acks: std::mem::take(&mut self.last_acks),
        };
        self.deliveries.process.spawn("consume-left", async move {
            let deadline = Instant::now() + NOTIFY_TIMEOUT;
            if let Err(error) = deliveries.run_ack_op(&subscriber, deadline, |_| Ok(op.clone())).await {
                tracing::debug!(%error, "failed to report the end of a stream; its messages are redelivered at their ack deadline");
            }
        });
    }
}
