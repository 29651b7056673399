//! The Read call: reads one partition of a topic from a message ID or a time, without a subscription.

use std::pin::pin;
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use trunkline_api::{Message as _, v1};
use trunkline_cluster::respond_by;
use trunkline_delivery::dispatcher::{BatchSize, Payload};
use trunkline_delivery::token::PrincipalTag;
use trunkline_rpc::Caller;
use trunkline_rpc::data_access::Amount;
use trunkline_types::limits::{ENCODED_BATCH_RECORDS_MAX, RESPONSE_CONTENT_BYTES_MAX};
use trunkline_types::{MessageId, TopicId, TopicName};

use crate::calls::access::Allowance;
use crate::calls::amounts::received_amount;
use crate::calls::egress::{Cleared, Egress, Grant, Payloads};
use crate::calls::unless_cut_off;
use crate::calls::validate::{self, ReadStart};
use crate::error::PopError;
use crate::partitions::starts::MessageTime;
use crate::shared::Shared;
use crate::stores::memory::CachedMessage;
use crate::stores::sizes::message_sizes;
use crate::stores::{ReadBatch, ReadError, ReadRange};

/// Stores limit a read by the size of its batches, which includes their framing. A read asks for this many more bytes per
/// message, and the result is cut by its content.
const RECORD_OVERHEAD_BYTES: u64 = 128;
/// A Read counts toward a byte rate with at least the bytes that were decompressed for it, divided by this number.
const DECOMPRESSED_BYTES_DIVISOR: u64 = 16;
/// The maximum number of reads with only aborted or redriven IDs that one Read makes before it returns without a message.
const SKIPPED_READS_MAX: u32 = 64;

/// The limits of one response.
#[derive(Clone, Copy)]
pub(crate) struct ResponseLimits {
    pub(crate) messages_max: u64,
    pub(crate) bytes_max: u64,
    /// The most messages that one entry may stand for. Only the first entry may exceed `messages_max`.
    pub(crate) batch_messages_max: u64,
    /// Whether an entry may stand for messages whose IDs have gaps.
    pub(crate) accepts_gaps: bool,
}

/// The response to a Read, and the work that it has caused.
struct ReadResult {
    response: v1::ReadResponse,
    /// See [`ReadBatch::decompressed_bytes`].
    decompressed_bytes: u64,
}

impl Payloads for ReadResult {
    fn sizes(&self) -> impl Iterator<Item = u64> {
        self.response.messages.iter().flat_map(message_sizes)
    }

    fn amounts(&self) -> impl Iterator<Item = Amount> {
        self.response.messages.iter().map(received_amount)
    }

    fn charged_bytes_min(&self) -> u64 {
        self.decompressed_bytes / DECOMPRESSED_BYTES_DIVISOR
    }
}

/// Handler of the Read call.
pub(crate) struct ReadHandler {
    pub(crate) shared: Arc<Shared>,
}

impl ReadHandler {
    /// Like [`Self::read`], and applies the permissions and the rate quota of `caller`.
    pub(crate) async fn read_as(
        &self,
        caller: &Caller,
        mut request: v1::ReadRequest,
        deadline: Instant,
    ) -> Result<Cleared<v1::ReadResponse>, PopError> {
        let (topic, _, messages_max, ..) = validate::read(&request)?;
        // In a Read, 0 stands for the highest limit.
        request.max_messages = u32::try_from(messages_max).unwrap_or(u32::MAX);
        let read = |allowance: Allowance| async move {
            allowance.limit(&mut request.max_messages, &mut request.max_bytes);
            // A batch may exceed the caller's own limit, but not one that its quota has set.
            let allows_overrun = u64::from(request.max_messages) == messages_max;
            self.read_with(&request, caller.principal_tag(), allows_overrun, deadline).await
        };
        let result = Egress::new(&self.shared.access, caller, &topic, Grant::Consume).call(read).await?;
        Ok(result.map(|result| result.response))
    }

    /// Validates and serves a Read. Waits up to the request's `wait` for the first message. Not even a whole batch exceeds
    /// `max_messages`.
    pub(crate) async fn read(
        &self,
        request: &v1::ReadRequest,
        principal: Option<PrincipalTag>,
        deadline: Instant,
    ) -> Result<v1::ReadResponse, PopError> {
        self.read_with(request, principal, false, deadline).await.map(|result| result.response)
    }

    /// Returns the ID of the topic `name`. Fails if a reader expects another one. With 0, it expects none.
    pub(crate) async fn find_topic(
        &self,
        name: &TopicName,
        expected: u64,
        deadline: Instant,
    ) -> Result<TopicId, PopError> {
        let mut topic = self.shared.topics.resolve(name, deadline).await?;
        if topic.is_some_and(|topic| expected > topic.0) {
            // IDs grow, so the reader may know of a re-creation that has not reached this datacenter yet.
            topic = Box::pin(self.shared.topics.confirm(name, deadline)).await?;
        }
        match topic {
            None => Err(PopError::NoTopic(name.clone())),
            Some(topic) if expected > 0 && expected != topic.0 => {
                Err(PopError::TopicRecreated(name.clone(), TopicId(expected)))
            }
            Some(topic) => Ok(topic),
        }
    }

    /// With `allows_overrun`, a whole batch at the start of the response may exceed `max_messages`.
    async fn read_with(
        &self,
        request: &v1::ReadRequest,
        principal: Option<PrincipalTag>,
        allows_overrun: bool,
        deadline: Instant,
    ) -> Result<ReadResult, PopError> {
        let (name, .., wait) = validate::read(request)?;
        let is_empty = |ReadResult { response, .. }: &ReadResult| {
            response.messages.is_empty() && response.expired.is_empty()
        };
        let call = pin!(self.read_stores(request, principal, allows_overrun, deadline));
        unless_cut_off(self.shared.topics.client(), &name, wait, call, is_empty).await
    }

    async fn read_stores(
        &self,
        request: &v1::ReadRequest,
        principal: Option<PrincipalTag>,
        allows_overrun: bool,
        deadline: Instant,
    ) -> Result<ReadResult, PopError> {
        let (name, mut begin, messages_max, bytes_max, wait) = validate::read(request)?;
        let batch_messages_max = match (request.accept_batches, allows_overrun) {
            (false, _) => 0,
            (true, false) => messages_max,
            (true, true) => u64::from(ENCODED_BATCH_RECORDS_MAX),
        };
        // After the wait, a store must still return the bounds of the topic.
        let until = (Instant::now() + wait).min(respond_by(deadline));
        let mut skipped = 0;
        loop {
            let topic = self.find_topic(&name, request.topic_id, deadline).await?;
            let topics = &self.shared.topics;
            let partition =
                topics.partition_id(&name, topic, "partition", request.partition, deadline).await?;
            let from = self.first_id(partition, begin, request.use_timestamps, deadline).await?;
            // Resolve a time only once, so that messages that arrive during the wait are included.
            begin = ReadStart::Id(from);
            let wait = until.saturating_duration_since(Instant::now());
            let stored_max = bytes_max + messages_max * RECORD_OVERHEAD_BYTES;
            let range = ReadRange {
                messages_max,
                overrun_max: batch_messages_max,
                bytes_max: stored_max,
                includes_redriven: request.include_redriven,
                ..ReadRange::one(partition, principal, from, wait, deadline)
            };
            let batch = self.read_range(&name, topic, range).await?;
            // A store ends its wait early if a message is ordered but has not arrived there. Keep waiting in
            // that case.
            if !batch.is_empty(from) || Instant::now() >= until {
                // A read from the earliest message (`from` = 0) reports no expired range.
                let requested = if request.from == 0 { from.max(batch.earliest) } else { from };
                let accepts_gaps = request.accept_gaps;
                let limits = ResponseLimits { messages_max, bytes_max, batch_messages_max, accepts_gaps };
                let response = response(topic, &batch, requested, limits);
                let continues = skipped < SKIPPED_READS_MAX && may_skip_gap(request, &response);
                match batch.trailing_gap().filter(|_| continues) {
                    Some(gap) => (begin, skipped) = (ReadStart::Id(gap.end), skipped + 1),
                    None => return Ok(ReadResult { response, decompressed_bytes: batch.decompressed_bytes }),
                }
            }
        }
    }

    /// Returns the ID in `partition` at which a read starts.
    async fn first_id(
        &self,
        partition: TopicId,
        start: ReadStart,
        use_timestamps: bool,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        match start {
            ReadStart::Id(id) => Ok(id),
            ReadStart::Time(at_ms) => {
                let time = MessageTime::requested(use_timestamps);
                Box::pin(self.shared.starts.at_time(partition, at_ms, time, deadline)).await
            }
        }
    }

    /// Reads `range` from the stores. Fails if the topic `name`, whose ID is `topic`, has been deleted.
    async fn read_range(
        &self,
        name: &TopicName,
        topic: TopicId,
        range: ReadRange<'_>,
    ) -> Result<ReadBatch, PopError> {
        let Shared { topics, stores, .. } = &*self.shared;
        match timeout_at(range.deadline, stores.read(range)).await {
            Ok(Err(ReadError::Deleted)) => {
                topics.evict(name);
                Err(PopError::NoTopic(name.clone()))
            }
            Ok(Err(error)) => Err(error.into()),
            Ok(Ok(_)) if topics.client().is_known_deleted(topic) => Err(PopError::NoTopic(name.clone())),
            Ok(Ok(batch)) => Ok(batch),
            Err(_) => Err(stores.timeout_error(topic)),
        }
    }
}

/// Returns whether a Read may continue after a gap, instead of returning `response`. A reader that has passed an ID may be
/// waiting to reach the end, so it learns of a gap there at once.
fn may_skip_gap(request: &v1::ReadRequest, response: &v1::ReadResponse) -> bool {
    let is_empty = response.messages.is_empty() && response.expired.is_empty();
    is_empty && (response.next <= response.watermark || request.from == 0)
}

/// Returns the entries for the first message and as many more as fit, and the number of these messages. They end before a
/// batch that the next response could contain whole.
pub(crate) fn entries(
    mut messages: &[CachedMessage],
    limits: ResponseLimits,
) -> (Vec<v1::ReceivedMessage>, u64) {
    let ResponseLimits { messages_max, bytes_max, batch_messages_max, accepts_gaps } = limits;
    let (mut entries, mut count, mut bytes, mut encoded) = (Vec::new(), 0_u64, 0_u64, 0_u64);
    while let Some(first) = messages.first() {
        let batch = first
            .starts_batch()
            .or_else(|| first.starts_batch_with_gaps().filter(|_| accepts_gaps))
            .filter(|batch| batch.messages <= batch_messages_max && batch.bytes <= bytes_max);
        let needed = batch.unwrap_or_else(|| BatchSize { messages: 1, bytes: first.bytes() });
        if count > 0 && (count + needed.messages > messages_max || bytes + needed.bytes > bytes_max) {
            break;
        }
        let whole = batch.and_then(|_| {
            CachedMessage::whole_batch(messages.iter())
                .or_else(|| CachedMessage::whole_batch_with_gaps(messages))
        });
        let (entry, length) = whole.unwrap_or_else(|| (first.received(), 1));
        // Such a response can have more messages than there is room for their framing.
        if accepts_gaps {
            encoded += entry.encoded_len() as u64;
            if count > 0 && encoded > RESPONSE_CONTENT_BYTES_MAX {
                break;
            }
        }
        entries.push(entry);
        count += length as u64;
        bytes += messages[..length].iter().map(Payload::bytes).sum::<u64>();
        messages = &messages[length..];
    }
    (entries, count)
}

/// Builds the response. IDs from `from` on that are expired or lost are reported as an expired range.
fn response(topic: TopicId, batch: &ReadBatch, from: MessageId, limits: ResponseLimits) -> v1::ReadResponse {
    let (messages, count) = entries(&batch.messages, limits);
    let first_left_out = usize::try_from(count).ok().and_then(|count| batch.messages.get(count));
    let next = first_left_out.map_or(batch.next(from), CachedMessage::id);
    v1::ReadResponse {
        messages,
        next: next.0,
        watermark: batch.watermark.0,
        expired: Vec::from_iter(batch.expired_range(from)),
        topic_id: topic.0,
        compacted_below: batch.compacted_below.0,
        tombstones_removed_below: batch.tombstones_removed_below.0,
    }
}
