//! Follows one partition of a topic, or all, for a Consume stream without a subscription.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::{Instant, timeout};
use trunkline_api::tombstones::{TombstoneWatch, gaps};
use trunkline_api::v1;
use trunkline_delivery::dispatcher::Payload;
use trunkline_delivery::token::PrincipalTag;
use trunkline_rpc::ResponseMeter;
use trunkline_types::limits::{EXPIRED_RANGES_MAX, PARTITIONS_MAX, RESPONSE_CONTENT_BYTES_MAX};
use trunkline_types::{MessageId, PartitionCount, TopicId, TopicName};

use super::reading::{ReadHandler, ResponseLimits, entries};
use crate::calls::{is_full, unless_cut_off, validate};
use crate::error::{PopError, invalid};
use crate::shared::Shared;
use crate::stores::ReadError;
use crate::stores::memory::{CachedMessage, MemoryReservation};
use crate::stores::reader::{PartitionReader, Queued};

/// The interval at which a stream looks for added partitions in this server's cache. It is also the time for which a read
/// waits for the other partitions before it reports the failure of one.
const TICK: Duration = Duration::from_secs(1);

/// The partitions that a stream follows.
#[derive(Clone, Copy)]
enum Followed {
    /// All, including those that are added later.
    All,
    /// The one with this number. Without a number, the topic must have no other.
    One(Option<u32>),
}

/// The positions of one stream in its partitions. They advance only when a read returns, so a read can be cancelled.
pub(crate) struct TopicFollower {
    handler: Arc<ReadHandler>,
    principal: Option<PrincipalTag>,
    name: TopicName,
    /// The topic ID that the client expects, or 0.
    topic_id: u64,
    accept_batches: bool,
    followed: Followed,
    /// For each followed partition, the first ID that the client has requested. While it is 0, expired messages are not reported.
    from: Vec<MessageId>,
    /// `None` until the topic is found.
    reader: Option<PartitionReader>,
    /// The memory of the reader's queue.
    reservation: MemoryReservation,
    /// When to look for added partitions next.
    refresh_at: Instant,
    tombstones: TombstoneWatch,
}

impl TopicFollower {
    /// Validates the positions in `start`.
    pub(crate) fn new(
        handler: Arc<ReadHandler>,
        principal: Option<PrincipalTag>,
        name: TopicName,
        start: &v1::ConsumeStart,
    ) -> Result<Self, PopError> {
        let from = validate::message_id("start.from", start.from)?;
        let (followed, from) = if start.from_ids.is_empty() {
            (Followed::One(start.partition), vec![from])
        } else if start.from > 0 || start.partition.is_some() {
            return Err(invalid("start.from_ids", "cannot be set together with from or partition"));
        } else {
            validate::at_most("start.from_ids", start.from_ids.len(), PARTITIONS_MAX as usize, "IDs")?;
            let from = start.from_ids.iter().map(|id| validate::message_id("start.from_ids", *id));
            (Followed::All, from.collect::<Result<_, _>>()?)
        };
        Ok(Self {
            reservation: handler.shared.memory.reservation(principal),
            handler,
            principal,
            name,
            topic_id: start.topic_id,
            accept_batches: start.accept_batches,
            followed,
            from,
            reader: None,
            tombstones: TombstoneWatch::default(),
            refresh_at: Instant::now(),
        })
    }

    /// Frees the messages and the long polls of a stream that does not read.
    pub(crate) fn pause(&mut self) {
        self.reader.iter_mut().for_each(PartitionReader::stop);
        self.update_reservation();
    }

    fn update_reservation(&mut self) {
        self.reservation.set(self.reader.as_ref().map_or(0, PartitionReader::queued_bytes));
    }

    /// Waits up to `wait` for a message, and returns the topic ID and the next messages of any partitions. Fails with
    /// [`PopError::ConnectionFull`] if `meter` has no headroom by then.
    pub(crate) async fn read(
        &mut self,
        messages_max: u64,
        bytes_max: u64,
        wait: Duration,
        deadline: Instant,
        meter: Option<&dyn ResponseMeter>,
    ) -> Result<(TopicId, v1::PopResponse), PopError> {
        let (topics, name) = (self.handler.shared.topics.clone(), self.name.clone());
        // Messages can expire in the queue of a slow client. With several partitions, dropping it would restart their turns.
        if self.from.len() == 1 && self.reservation.bytes() > 0 && self.refresh_at <= Instant::now() {
            self.pause();
        }
        let (topic, _) = {
            let call = pin!(self.wait(messages_max, bytes_max, Instant::now() + wait, deadline));
            unless_cut_off(topics.client(), &name, wait, call, |&(_, is_empty)| is_empty).await?
        };
        self.update_reservation();
        if topics.client().is_known_deleted(topic) {
            return Err(PopError::NoTopic(name));
        }
        if is_full(meter) {
            return Err(PopError::ConnectionFull);
        }
        let batch_messages_max = if self.accept_batches { messages_max } else { 0 };
        let bytes_max = bytes_max.min(RESPONSE_CONTENT_BYTES_MAX);
        let response =
            self.take(ResponseLimits { messages_max, bytes_max, batch_messages_max, accepts_gaps: false });
        self.update_reservation();
        Ok((topic, response))
    }

    /// Waits until the reader has a result, or a check after `until` has found none. Returns the topic ID, and whether the
    /// reader's queue is empty.
    async fn wait(
        &mut self,
        messages_max: u64,
        bytes_max: u64,
        until: Instant,
        deadline: Instant,
    ) -> Result<(TopicId, bool), PopError> {
        let (topics, name) = (self.handler.shared.topics.clone(), self.name.clone());
        let deleted = |_: ReadError| {
            topics.evict(&name);
            PopError::NoTopic(name.clone())
        };
        let (started, mut is_checked) = (Instant::now(), false);
        loop {
            self.update_reservation();
            // The reader has a lowest limit, so the stream still advances.
            let queue_bytes_max = if self.reservation.is_full() { 0 } else { bytes_max };
            let reader = self.refreshed_reader(deadline).await?;
            // The queue of a single partition is dropped every tick, so a slow client would have the excess read again.
            reader.limit_messages(if reader.partition_count() == 1 { messages_max } else { u64::MAX });
            reader.limit_bytes(queue_bytes_max);
            reader.start();
            // This also starts the reads of the other partitions while the queue has a result.
            reader.advance().now_or_never().transpose().map_err(&deleted)?;
            if !reader.queue().is_empty() {
                return Ok((reader.topic(), false));
            }
            if let Some(error) = reader.failure().filter(|_| started.elapsed() >= TICK) {
                return Err(error.into());
            }
            if is_checked && reader.is_settled() {
                return Ok((reader.topic(), true));
            }
            if Instant::now() >= deadline {
                let topic = reader.topic();
                return Err(self.handler.shared.stores.timeout_error(topic));
            }
            if !is_checked && Instant::now() >= until {
                is_checked = true;
                reader.check(None);
            }
            timeout(TICK, reader.advance()).await.ok().transpose().map_err(&deleted)?;
        }
    }

    /// Returns the reader, after it has been created or has received the added partitions.
    async fn refreshed_reader(&mut self, deadline: Instant) -> Result<&mut PartitionReader, PopError> {
        let (Shared { topics, stores, .. }, name) = (&*self.handler.shared, &self.name);
        if self.reader.is_none() {
            let topic = self.handler.find_topic(name, self.topic_id, deadline).await?;
            let first = match self.followed {
                Followed::One(number) => {
                    topics.partition_id(name, topic, "partition", number, deadline).await?
                }
                Followed::All => {
                    let (field, last) =
                        ("the last index of start.from_ids", u32::try_from(self.from.len() - 1).ok());
                    topics.partition_id(name, topic, field, last, deadline).await?;
                    topic
                }
            };
            self.reader = Some(PartitionReader::new(stores.clone(), first, self.principal));
        }
        let reader = self.reader.as_mut().expect("it exists or was just created");
        if self.refresh_at <= Instant::now() {
            let topic = reader.topic();
            let count = topics.partition_count(name, topic, deadline).await?;
            let mut count = count.ok_or_else(|| PopError::NoTopic(name.clone()))?;
            if let Followed::One(number) = self.followed {
                topics.partition_id(name, topic, "partition", number, deadline).await?;
                count = PartitionCount::ONE;
            }
            // Messages that are newer than the stream must be delivered or reported as expired.
            for (from, _) in
                self.from.iter_mut().zip(reader.caught_up()).filter(|(_, is_caught_up)| *is_caught_up)
            {
                *from = MessageId::FIRST.max(*from);
            }
            let unnamed = if reader.partition_count() == 0 { MessageId(0) } else { MessageId::FIRST };
            self.from.resize(self.from.len().max(count.get() as usize), unnamed);
            for &from in &self.from[reader.partition_count()..] {
                reader.add_partition(from, None);
            }
            self.refresh_at = Instant::now() + TICK;
        }
        Ok(reader)
    }

    /// Takes the first result as far as it fits, and the next ones that fit entirely.
    fn take(&mut self, limits: ResponseLimits) -> v1::PopResponse {
        let (mut response, mut count, mut bytes) = (v1::PopResponse::default(), 0_u64, 0_u64);
        let Some(reader) = &mut self.reader else { return response };
        while let Some(Queued { index, from, batch, .. }) = reader.queue().front() {
            let messages: &[CachedMessage] = &batch.messages;
            count += messages.len() as u64;
            bytes += messages.iter().map(Payload::bytes).sum::<u64>();
            let fits = count <= limits.messages_max && bytes <= limits.bytes_max;
            if response.expired.len() >= EXPIRED_RANGES_MAX || !(fits || response.deliveries.is_empty()) {
                break;
            }
            let requested = std::mem::replace(&mut self.from[*index], *from);
            let from = if requested == MessageId(0) { batch.earliest.max(*from) } else { *from };
            let to = batch.expired_until(from);
            response.expired.extend(batch.expired_range(from));
            let (received, taken) = entries(messages, limits);
            let end = batch.trailing_gap().filter(|_| taken == messages.len() as u64).map(|gap| gap.end.0);
            let (ids, below) = (
                received.iter().map(|one| one.message_id).chain(end),
                batch.missed_tombstones_below(&mut self.tombstones),
            );
            response.expired.extend(gaps(batch.partition.get(), to.0, ids, below));
            let delivery = |message| v1::Delivery { message: Some(message), ..v1::Delivery::default() };
            response.deliveries.extend(received.into_iter().map(delivery));
            reader.take_messages(usize::try_from(taken).expect("the number of messages in memory"));
        }
        response
    }
}
