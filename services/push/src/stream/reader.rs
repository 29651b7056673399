//! Validates the requests of a PushStream, assigns the stream indexes, and forms batches.
//!
//! The chunks of a large payload are forwarded to the coordinator as they arrive, and the record is appended after the last
//! one. The record determines the message's position in the order.

use std::time::Duration;

use futures::future::OptionFuture;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use trunkline_cluster::topics::TopicInfo;
use trunkline_ports::Receiver;
use trunkline_types::TopicName;
use trunkline_types::limits::{DEADLINE_MAX, PAYLOAD_IDLE_MAX, UPLOAD_CHUNKS_AHEAD};
use trunkline_wire::Status;
use trunkline_wire::status::invalid;
use trunkline_wire::v1::{AckLevel, LargeMessage, Message, PayloadChunk, PushStreamRequest};

use super::submitter::{OrderBroken, StreamBatch, Submitter};
use super::window::StreamWindow;
use crate::append::EncodedRecord;
use crate::context::PushContext;
use crate::coordinator::Coordinator;
use crate::error::PushError;
use crate::upload::Upload;
use crate::validate;

/// Time for a large message to reach its ack level, counted from its last chunk. It is long because replicating the
/// payload is slow.
const LARGE_ACK_TIMEOUT: Duration = DEADLINE_MAX;

/// Reads the requests of one PushStream. A method that returns an error ends the stream.
pub(super) struct Reader<'a> {
    ctx: &'a PushContext,
    /// The deadline of the whole call.
    deadline: Instant,
    window: &'a StreamWindow,
    submitter: Submitter<'a>,
    broken: &'a CancellationToken,
    /// The stream index of the next message.
    next: u64,
    /// The topic and the ack level stay in effect until a request changes them.
    topic: Option<TopicName>,
    level: AckLevel,
    chunks: Chunks<'a>,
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
    upload: Upload,
    /// The batch that will carry the record after the last chunk.
    batch: StreamBatch<'a>,
    /// The upload is abandoned if no chunk arrives by this time.
    idle_deadline: Instant,
}

impl<'a> Reader<'a> {
    pub(super) fn new(
        ctx: &'a PushContext,
        deadline: Instant,
        window: &'a StreamWindow,
        submitter: Submitter<'a>,
        broken: &'a CancellationToken,
    ) -> Self {
        let (level, chunks) = (AckLevel::Unspecified, Chunks::Unexpected);
        Self { ctx, deadline, window, submitter, broken, next: 0, topic: None, level, chunks }
    }

    pub(super) async fn run(mut self, requests: Receiver<PushStreamRequest>) {
        let ended = self.read_all(requests).await;
        self.abandon_upload().await;
        self.submitter.end(ended).await;
    }

    async fn read_all(&mut self, mut requests: Receiver<PushStreamRequest>) -> Result<(), PushError> {
        loop {
            let idle_timer = match &self.chunks {
                Chunks::Uploading(active) => Some(sleep_until(active.idle_deadline)),
                Chunks::Unexpected | Chunks::Dropped => None,
            };
            tokio::select! {
                biased;
                () = self.broken.cancelled() => return Err(self.order_not_kept(OrderBroken)),
                () = self.ctx.admission.draining() => return Err(PushError::StreamDrained { accepted: self.next }),
                request = requests.next() => match request.map_err(PushError::ClientStream)? {
                    Some(request) => self.on_request(request).await?,
                    None => return Ok(()),
                },
                Some(()) = OptionFuture::from(idle_timer) => self.abandon_upload().await,
            }
        }
    }

    async fn on_request(&mut self, request: PushStreamRequest) -> Result<(), PushError> {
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
        if count > 0 {
            self.abandon_upload().await;
            self.chunks = if request.large.is_some() { Chunks::Dropped } else { Chunks::Unexpected };
        }
        validate::batch(&request.messages).map_err(PushError::Invalid)?;
        let since = Instant::now();
        let deadline = self.deadline.min(since + self.ctx.options.stream_deadline);
        let topic = match self.ctx.topics.for_push(&name, deadline).await {
            Ok(topic) => topic,
            Err(error) => {
                self.reject_next(count, &error.into()).await;
                return Ok(());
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
            permits: Vec::new(),
            bytes: 0,
        };
        let sent = self.on_small_messages(request.messages, new_batch).await;
        sent.map_err(|broken| self.order_not_kept(broken))?;
        if let Some(large) = request.large
            && let Err(error) = self.begin_upload(large, new_batch(self.next)).await
        {
            self.reject_next(1, &error).await;
        }
        Ok(())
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
    async fn on_small_messages(
        &mut self,
        messages: Vec<Message>,
        new_batch: impl Fn(u64) -> StreamBatch<'a>,
    ) -> Result<(), OrderBroken> {
        let now = self.ctx.node.process.wall_clock_ms();
        let mut batch = new_batch(self.next);
        for (index, message) in messages.into_iter().enumerate() {
            if let Err(status) = check(index, &message, batch.topic) {
                self.submitter.send_small(std::mem::replace(&mut batch, new_batch(self.next + 1))).await?;
                self.reject_next(1, &PushError::Invalid(status)).await;
                continue;
            }
            let bytes = validate::size(&message);
            if !batch.records.is_empty() && !self.window.has_capacity(bytes) {
                // Send the current batch first, because only its results free the window for this message.
                self.submitter.send_small(std::mem::replace(&mut batch, new_batch(self.next))).await?;
            }
            batch.permits.push(self.window.acquire(bytes).await);
            batch.records.push(EncodedRecord::new(message, None, now));
            batch.bytes += bytes;
            self.next += 1;
        }
        self.submitter.send_small(batch).await
    }

    /// Starts a large message, before any of its chunks is read. An error concerns only this message.
    async fn begin_upload(
        &mut self,
        large: LargeMessage,
        mut batch: StreamBatch<'a>,
    ) -> Result<(), PushError> {
        let options = &self.ctx.options;
        validate::large(&large, options.inline_bytes_max.as_u64()).map_err(PushError::Invalid)?;
        validate::large_of_topic(large.payload_bytes, batch.topic.message_bytes_max)
            .map_err(PushError::Invalid)?;
        // Only a few chunks are in memory at a time, so only their size is reserved.
        batch.bytes = options.chunk_bytes() as usize * UPLOAD_CHUNKS_AHEAD as usize;
        batch.permits.push(self.window.acquire(batch.bytes).await);
        let (coordinator, upload) = self.submitter.open_upload(&batch, large.payload_bytes).await?;
        self.next += 1;
        let (message, idle_deadline) = (large.message.unwrap_or_default(), Instant::now() + PAYLOAD_IDLE_MAX);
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
        if let Err(error) = active.upload.send(chunk).await {
            self.submitter.reject_batch(&active.batch, &error).await;
        } else if active.upload.is_sent() {
            self.chunks = Chunks::Unexpected;
            self.finish_upload(*active).await.map_err(|broken| self.order_not_kept(broken))?;
        } else {
            active.idle_deadline = Instant::now() + PAYLOAD_IDLE_MAX;
            self.chunks = Chunks::Uploading(active);
        }
        Ok(())
    }

    /// Waits until the store has written the last chunk, and appends the record.
    async fn finish_upload(&mut self, active: ActiveUpload<'a>) -> Result<(), OrderBroken> {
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
        batch.records.push(EncodedRecord::new(message, Some(payload), self.ctx.node.process.wall_clock_ms()));
        self.submitter.send(batch, &coordinator, Some(Box::new(upload))).await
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

    fn order_not_kept(&self, _: OrderBroken) -> PushError {
        PushError::OrderNotKept { accepted: self.next }
    }
}

fn check(index: usize, message: &Message, topic: TopicInfo) -> Result<(), Status> {
    validate::message(index, message)?;
    validate::payload_of_topic(index, message, topic.message_bytes_max)
}
