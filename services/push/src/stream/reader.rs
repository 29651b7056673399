//! Validates the requests of a PushStream, assigns the stream indexes, and forms batches.
//!
//! The chunks of a large payload are forwarded to the coordinator as they arrive, and the record is appended after the last
//! one. The record determines the message's position in the order.

use std::pin::pin;
use std::time::Duration;

use futures::future::{OptionFuture, poll_immediate};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use trunkline_api::Status;
use trunkline_api::status::{invalid, throttle_delay};
use trunkline_api::v1::{AckLevel, LargeMessage, Message, PayloadChunk, PushStreamRequest};
use trunkline_cluster::datacenter::wait_for_service;
use trunkline_cluster::topics::{LookupError, TopicInfo};
use trunkline_rpc::Receiver;
use trunkline_types::TopicName;
use trunkline_types::limits::{
    DEADLINE_MAX, PAYLOAD_IDLE_MAX, THROTTLE_NOTICE_INTERVAL, UPLOAD_CHUNKS_AHEAD,
};

use super::access::StreamAccess;
use super::submitter::{StreamBatch, Submitter};
use super::window::StreamWindow;
use crate::append::{EncodedRecord, PushTime};
use crate::context::PushContext;
use crate::coordinator::Coordinator;
use crate::error::PushError;
use crate::producers::ProducerScope;
use crate::spans::SendSpans;
use crate::upload::ClientUpload;
use crate::validate;

/// Time for a large message to reach its ack level, counted from its last chunk. It is long because replicating the
/// payload is slow.
const LARGE_ACK_TIMEOUT: Duration = DEADLINE_MAX;

/// The small messages of one request.
struct Messages {
    count: usize,
    /// Those that have been neither accepted nor rejected yet.
    rest: std::vec::IntoIter<Message>,
}

/// Reads the requests of one PushStream. A method that returns an error ends the stream.
pub(super) struct Reader<'a> {
    ctx: &'a PushContext,
    access: &'a StreamAccess<'a>,
    producers: ProducerScope<'a>,
    /// The deadline of the whole call.
    deadline: Instant,
    /// The stream waits for a rate quota only until this time. A later message might be stored without a result.
    pause_deadline: Instant,
    /// The earliest time of the next report that the stream is throttled.
    notice_at: Instant,
    window: &'a StreamWindow,
    spans: &'a SendSpans<'a>,
    submitter: Submitter<'a>,
    broken: &'a CancellationToken,
    /// The stream index of the next message.
    next: u64,
    /// The topic and the ack level stay in effect until a request changes them.
    topic: Option<TopicName>,
    level: AckLevel,
    chunks: Chunks<'a>,
    /// Whether the stream has sent a message with a relative due time.
    has_relative_delays: bool,
}

/// The destination of arriving chunks.
enum Chunks<'a> {
    /// No large message is open, so a chunk is a protocol error.
    Unexpected,
    /// The large message has been rejected, so its remaining chunks are dropped.
    Dropped,
    Uploading(Box<ActiveUpload<'a>>),
}

/// A large message whose chunks are being forwarded.
struct ActiveUpload<'a> {
    message: Message,
    coordinator: Coordinator,
    upload: ClientUpload,
    /// The batch that will carry the record after the last chunk.
    batch: StreamBatch<'a>,
    /// The upload is abandoned if no chunk arrives by this time.
    idle_deadline: Instant,
}

impl<'a> Reader<'a> {
    pub(super) fn new(
        ctx: &'a PushContext,
        access: &'a StreamAccess<'a>,
        deadline: Instant,
        window: &'a StreamWindow,
        spans: &'a SendSpans<'a>,
        submitter: Submitter<'a>,
        broken: &'a CancellationToken,
    ) -> Self {
        let (level, chunks) = (AckLevel::Unspecified, Chunks::Unexpected);
        let producers = ProducerScope::new(access.caller());
        let margin = ctx.options.stream_deadline.min(deadline.saturating_duration_since(Instant::now()) / 2);
        Self {
            ctx,
            access,
            producers,
            deadline,
            pause_deadline: deadline - margin,
            notice_at: Instant::now() + THROTTLE_NOTICE_INTERVAL,
            window,
            spans,
            submitter,
            broken,
            next: 0,
            topic: None,
            level,
            chunks,
            has_relative_delays: false,
        }
    }

    pub(super) async fn run(mut self, requests: Receiver<PushStreamRequest>) {
        let access = self.access;
        // A revocation interrupts every wait of the reader. Messages that it has not submitted yet are dropped.
        let ended = tokio::select! {
            biased;
            denied = access.revoked() => Err(denied.into()),
            ended = self.read_all(requests) => ended,
        };
        let ended = match ended {
            Err(cause) if cause.is_policy_error() => {
                Err(PushError::StreamStopped { cause: Box::new(cause), accepted: self.submitter.submitted() })
            }
            ended => {
                self.abandon_upload().await;
                ended
            }
        };
        self.submitter.end(ended).await;
    }

    async fn read_all(&mut self, mut requests: Receiver<PushStreamRequest>) -> Result<(), PushError> {
        let ctx = self.ctx;
        let mut removed = pin!(wait_for_service(&ctx.node, false));
        loop {
            let idle_timer = match &self.chunks {
                Chunks::Uploading(active) => Some(sleep_until(active.idle_deadline)),
                Chunks::Unexpected | Chunks::Dropped => None,
            };
            tokio::select! {
                biased;
                () = self.broken.cancelled() => return Err(PushError::OrderNotKept { accepted: self.next }),
                () = self.ctx.admission.draining() => return Err(PushError::StreamDrained { accepted: self.next }),
                () = &mut removed => return Err(PushError::StreamDrained { accepted: self.next }),
                request = requests.next() => match request.map_err(PushError::ClientStream)? {
                    Some(request) => self.on_request(request).await?,
                    None => return Ok(()),
                },
                Some(()) = OptionFuture::from(idle_timer) => self.abandon_upload().await,
            }
        }
    }

    async fn on_request(&mut self, mut request: PushStreamRequest) -> Result<(), PushError> {
        let count = request.messages.len() + usize::from(request.large.is_some());
        if let Some(chunk) = request.chunk {
            if count > 0 {
                return Err(PushError::Invalid(invalid(
                    "chunk",
                    "cannot be in the same request as messages or large",
                )));
            }
            return self.on_chunk(chunk).await;
        }
        let name = self.apply_settings(&request).map_err(PushError::Invalid)?;
        self.access.caller().trace.set_names(name.as_str(), "");
        self.access.check(&name)?;
        if count > 0 {
            self.abandon_upload().await;
            self.chunks = if request.large.is_some() { Chunks::Dropped } else { Chunks::Unexpected };
        }
        validate::batch(&request.messages).map_err(PushError::Invalid)?;
        self.spans.start(&name, self.next, &mut request.messages);
        if let Some(message) = request.large.as_mut().and_then(|large| large.message.as_mut()) {
            self.spans.start(&name, self.next + request.messages.len() as u64, std::slice::from_mut(message));
        }
        let mut messages = Messages { count: request.messages.len(), rest: request.messages.into_iter() };
        let large = request.large.as_ref();
        while !self.take_messages(&name, request.require_topic, &mut messages, large).await? {}
        Ok(())
    }

    /// Waits for the caller's rate quota, and takes as many of `messages` and `large` as it admits. Returns whether that
    /// was all of them.
    async fn take_messages(
        &mut self,
        name: &TopicName,
        require_topic: bool,
        messages: &mut Messages,
        large: Option<&LargeMessage>,
    ) -> Result<bool, PushError> {
        let count = messages.rest.len() + usize::from(large.is_some());
        if count > 0 {
            self.wait_for_rate().await?;
        }
        let since = Instant::now();
        let deadline = self.deadline.min(since + self.ctx.options.stream_deadline);
        let topic = match self
            .ctx
            .topics
            .for_push(name, self.access.caller(), require_topic, deadline)
            .await
            .map_err(PushError::from)
        {
            Ok(topic) => topic,
            // The topic must be created, and that has a rate of its own.
            Err(PushError::Topic(LookupError::OverQuota(error)))
                if let Some(delay) = throttle_delay(&error) =>
            {
                let is_in_time = self.pause(sleep(delay.min(THROTTLE_NOTICE_INTERVAL))).await?;
                return if is_in_time { Ok(false) } else { Err(LookupError::OverQuota(error).into()) };
            }
            Err(error) if error.is_policy_error() => return Err(error),
            Err(error) => {
                self.reject_next(count, &error).await;
                return Ok(true);
            }
        };
        let requested_level = self.level;
        let new_batch = |first| StreamBatch {
            name: name.clone(),
            topic,
            requested_level,
            first,
            since,
            deadline,
            records: Vec::new(),
            charged_bytes: Vec::new(),
            permit: None,
            bytes: 0,
        };
        self.on_small_messages(messages, new_batch).await?;
        if !messages.rest.as_slice().is_empty() {
            return Ok(false);
        }
        let Some(large) = large else { return Ok(true) };
        match self.begin_upload(large.clone(), new_batch(self.next)).await {
            Ok(()) => {}
            Err(PushError::OverQuota(_)) => return Ok(false),
            Err(error) if error.is_policy_error() => return Err(error),
            Err(error) => self.reject_next(1, &error).await,
        }
        Ok(true)
    }

    /// Pauses the stream until the caller's rate quota allows more messages. All earlier ones must have been submitted.
    async fn wait_for_rate(&mut self) -> Result<(), PushError> {
        let (ctx, caller) = (self.ctx, self.access.caller());
        if !self.pause(ctx.stream_quotas.wait(caller)).await? {
            ctx.stream_quotas.check(caller)?;
        }
        Ok(())
    }

    /// Waits for `turn`, and reports the pause to the client. Returns `false` if the pause deadline comes first.
    async fn pause(&mut self, turn: impl Future<Output = ()>) -> Result<bool, PushError> {
        let (ctx, accepted) = (self.ctx, self.next);
        let mut turn = pin!(turn);
        if poll_immediate(&mut turn).await.is_some() {
            return Ok(true);
        }
        ctx.metrics.record_quota_pause();
        loop {
            tokio::select! {
                biased;
                () = self.broken.cancelled() => return Err(PushError::OrderNotKept { accepted }),
                () = ctx.admission.draining() => return Err(PushError::StreamDrained { accepted }),
                () = wait_for_service(&ctx.node, false) => return Err(PushError::StreamDrained { accepted }),
                () = &mut turn => return Ok(true),
                () = sleep_until(self.pause_deadline) => return Ok(false),
                () = sleep_until(self.notice_at) => {
                    self.notice_at = Instant::now() + THROTTLE_NOTICE_INTERVAL;
                    self.submitter.report_throttling();
                }
            }
        }
    }

    /// Updates the stream's topic and ack level. Returns the topic.
    fn apply_settings(&mut self, request: &PushStreamRequest) -> Result<TopicName, Status> {
        let level = validate::ack_level(request.ack_level)?;
        if level != AckLevel::Unspecified {
            self.level = level;
        }
        if !request.topic.is_empty() {
            self.topic = Some(validate::topic(request.topic.clone())?);
        }
        self.topic.clone().ok_or_else(|| invalid("topic", "must not be empty in a stream's first request"))
    }

    /// Sends consecutive valid messages as one batch. An invalid message ends the batch and is rejected individually.
    ///
    /// Stops before the first message that exceeds the caller's rate quota. Fails before the first one that a storage quota
    /// has no room for.
    async fn on_small_messages(
        &mut self,
        messages: &mut Messages,
        new_batch: impl Fn(u64) -> StreamBatch<'a>,
    ) -> Result<(), PushError> {
        let mut batch = new_batch(self.next);
        self.ctx.await_commit_time(&batch.topic, messages.rest.as_slice(), batch.deadline).await;
        let now = self.push_time(&batch.topic, messages.rest.as_slice());
        while let Some(message) = messages.rest.as_slice().first() {
            let index = messages.count - messages.rest.len();
            let (checked, bytes) =
                (check(index, message, &batch.topic, now.commit_ms), validate::size(message));
            if let Err(status) = checked {
                messages.rest.next();
                self.submitter.send_small(std::mem::replace(&mut batch, new_batch(self.next + 1))).await?;
                self.reject_next(1, &PushError::Invalid(status)).await;
                continue;
            }
            if !batch.records.is_empty()
                && !self.window.has_capacity(batch.records.len() + 1, batch.bytes + bytes)
            {
                // Send the current batch first, because only its results free the window for this message.
                self.submitter.send_small(std::mem::replace(&mut batch, new_batch(self.next))).await?;
            }
            if self.ctx.stream_quotas.admit(self.access.caller(), [bytes as u64]).is_err() {
                break;
            }
            let Some(message) = messages.rest.next() else { break };
            if let Err(full) =
                self.ctx.storage.admit(&batch.name, batch.topic.id, [validate::to_store(&message, 0)])
            {
                self.ctx.stream_quotas.refund(self.access.caller(), [bytes as u64]);
                self.submitter.send_small(batch).await?;
                return Err(full.into());
            }
            batch.charged_bytes.push(bytes as u64);
            batch.records.push(EncodedRecord::new(message, None, &batch.topic, now, &mut self.producers));
            batch.bytes += bytes;
            self.next += 1;
        }
        self.submitter.send_small(batch).await
    }

    /// Starts a large message and charges its declared size, before any of its chunks is read. Any error other than a
    /// policy error concerns only this message.
    async fn begin_upload(
        &mut self,
        large: LargeMessage,
        mut batch: StreamBatch<'a>,
    ) -> Result<(), PushError> {
        let options = &self.ctx.options;
        validate::large(&large, options.inline_bytes_max.as_u64()).map_err(PushError::Invalid)?;
        validate::large_of_topic(large.payload_bytes, batch.topic.message_bytes_max)
            .map_err(PushError::Invalid)?;
        let (quotas, caller) = (&self.ctx.stream_quotas, self.access.caller());
        let message = large.message.unwrap_or_default();
        let commit_ms = self.ctx.push_time(batch.topic.id).commit_ms;
        validate::delay_of_topic("large.message", &message, commit_ms, &batch.topic)
            .map_err(PushError::Invalid)?;
        let charged_bytes = validate::size(&message) as u64 + large.payload_bytes;
        quotas.admit(caller, [charged_bytes])?;
        let admitted = self.ctx.storage.admit(
            &batch.name,
            batch.topic.id,
            [validate::to_store(&message, large.payload_bytes)],
        );
        admitted.inspect_err(|_| quotas.refund(caller, [charged_bytes]))?;
        // Only a few chunks are in memory at a time, so only their size is reserved.
        batch.bytes = options.chunk_bytes() as usize * UPLOAD_CHUNKS_AHEAD as usize;
        batch.charged_bytes.push(charged_bytes);
        batch.permit = Some(self.window.acquire(1, batch.bytes).await);
        let opened = self.submitter.open_upload(&batch, large.payload_bytes, message.is_delayed()).await;
        let (coordinator, upload) = opened.inspect_err(|_| quotas.refund(caller, [charged_bytes]))?;
        self.next += 1;
        let idle_deadline = Instant::now() + PAYLOAD_IDLE_MAX;
        self.chunks =
            Chunks::Uploading(Box::new(ActiveUpload { message, coordinator, upload, batch, idle_deadline }));
        Ok(())
    }

    async fn on_chunk(&mut self, chunk: PayloadChunk) -> Result<(), PushError> {
        let mut active = match std::mem::replace(&mut self.chunks, Chunks::Dropped) {
            Chunks::Unexpected => return Err(PushError::Invalid(invalid("chunk", "belongs to no message"))),
            Chunks::Dropped => return Ok(()),
            Chunks::Uploading(active) => active,
        };
        self.access.check(&active.batch.name)?;
        let bytes = chunk.data.len() as u64;
        if let Err(error) = active.upload.send(chunk).await {
            self.submitter.reject_batch(&active.batch, &error).await;
            return Ok(());
        }
        // The store writes the chunk to disk, so it is not refunded if the message is abandoned later.
        active.batch.charged_bytes[0] -= bytes;
        if active.upload.is_sent() {
            self.chunks = Chunks::Unexpected;
            self.finish_upload(*active).await?;
        } else {
            active.idle_deadline = Instant::now() + PAYLOAD_IDLE_MAX;
            self.chunks = Chunks::Uploading(active);
        }
        Ok(())
    }

    /// Waits until the store has written the last chunk, and appends the record.
    async fn finish_upload(&mut self, active: ActiveUpload<'a>) -> Result<(), PushError> {
        let ActiveUpload { message, coordinator, mut upload, mut batch, .. } = active;
        let payload = match upload.finish().await {
            Ok(payload) => payload,
            Err(error) => {
                self.submitter.reject_batch(&batch, &error).await;
                return Ok(());
            }
        };
        batch.since = Instant::now();
        batch.deadline = self.deadline.min(batch.since + LARGE_ACK_TIMEOUT);
        let now = self.push_time(&batch.topic, std::slice::from_ref(&message));
        batch.records.push(EncodedRecord::new(
            message,
            Some(payload),
            &batch.topic,
            now,
            &mut self.producers,
        ));
        self.submitter.send(batch, &coordinator, Some(Box::new(upload))).await
    }

    /// Returns the time at which `messages` are pushed. After one relative due time, all later ones of the stream are
    /// relative too. They could otherwise be earlier than that one.
    fn push_time(&mut self, topic: &TopicInfo, messages: &[Message]) -> PushTime {
        let now = self.ctx.push_time(topic.id);
        self.has_relative_delays |= now.is_relative && messages.iter().any(Message::is_delayed);
        PushTime { is_relative: now.is_relative || self.has_relative_delays, ..now }
    }

    /// Rejects the open large message, if any, because its remaining chunks will not arrive.
    async fn abandon_upload(&mut self) {
        if let Chunks::Uploading(active) = &self.chunks {
            self.submitter.reject_batch(&active.batch, &PushError::PayloadNotSent).await;
            self.chunks = Chunks::Dropped;
        }
    }

    /// Assigns indexes to the next `count` messages and rejects them.
    async fn reject_next(&mut self, count: usize, error: &PushError) {
        let first = self.next;
        self.next += count as u64;
        self.submitter.reject(first..self.next, self.level, error).await;
    }
}

fn check(index: usize, message: &Message, topic: &TopicInfo, commit_ms: u64) -> Result<(), Status> {
    validate::message(index, message)?;
    validate::delay_of_topic(format_args!("messages[{index}]"), message, commit_ms, topic)?;
    validate::payload_of_topic(index, message, topic.message_bytes_max)
}
