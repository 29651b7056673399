//! Handles a PushStream message whose payload arrives in chunks.
//!
//! Each chunk is forwarded to the coordinator as it arrives, and the record is appended after the last one.
//! The record determines the message's position in the order.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use trunkline_types::limits::{DEADLINE_MAX, PAYLOAD_IDLE_MAX, UPLOAD_CHUNKS_AHEAD};
use trunkline_types::{Lane, TopicId, TopicName};
use trunkline_wire::Status;
use trunkline_wire::status::invalid;
use trunkline_wire::v1::{LargeMessage, Message, PayloadChunk};

use super::reader::{Reader, StreamBatch, StreamEnd};
use crate::admission::Permit;
use crate::coordinator::Coordinator;
use crate::error;
use crate::handle::{EncodedRecord, cap_deadline};
use crate::lanes::lane_barrier;
use crate::push::{FailureKind, classify_failure};
use crate::upload::Upload;
use crate::validate;

/// Maximum number of coordinators that are tried for one upload.
const ATTEMPTS_MAX: usize = 3;
/// Time for a large message to reach its ack level, counted from its last chunk. It is long because
/// replicating the payload is slow.
pub(super) const ACK_LEVEL_TIMEOUT: Duration = DEADLINE_MAX;

/// The state of the large message to which arriving chunks belong.
#[derive(Debug)]
pub(super) enum IncomingPayload {
    /// The message has already been rejected, so its remaining chunks are dropped.
    Rejected,
    Uploading(Box<ActiveUpload>),
}

/// A large message whose chunks are being forwarded.
#[derive(Debug)]
pub(super) struct ActiveUpload {
    name: TopicName,
    message: Message,
    coordinator: Coordinator,
    upload: Upload,
    /// The batch that will carry the record after the last chunk.
    batch: StreamBatch,
    /// The upload is abandoned if no chunk arrives by this time.
    idle_deadline: Instant,
}

impl IncomingPayload {
    pub(super) fn idle_deadline(&self) -> Option<Instant> {
        match self {
            Self::Rejected => None,
            Self::Uploading(uploading) => Some(uploading.idle_deadline),
        }
    }
}

impl Reader<'_> {
    /// Starts a large message. Validation errors are reported before any chunk is read.
    pub(super) async fn begin_large(
        &mut self,
        name: TopicName,
        large: LargeMessage,
        mut batch: StreamBatch,
    ) -> Result<(), StreamEnd> {
        self.incoming = Some(IncomingPayload::Rejected);
        let checked = validate::large(&large, self.server.options.inline_bytes_max.bytes())
            .and_then(|()| validate::large_of_topic(large.payload_bytes, batch.topic.message_bytes_max));
        let message = match checked {
            Ok(()) => large.message.unwrap_or_default(),
            Err(status) => return self.reject_next(1, &status).await,
        };
        // Only a few chunks are in memory at a time, so only their size is reserved.
        batch.bytes = self.server.options.chunk_bytes.as_usize() * UPLOAD_CHUNKS_AHEAD as usize;
        batch.first = self.next;
        batch.permits.push(self.window.acquire(batch.bytes).await);
        let opened = self.open_upload(&name, batch.topic.id, large.payload_bytes, batch.deadline).await;
        let (coordinator, upload) = match opened {
            Ok(opened) => opened,
            Err(status) => return self.reject_next(1, &status).await,
        };
        self.next += 1;
        let idle_deadline = Instant::now() + PAYLOAD_IDLE_MAX;
        let uploading = ActiveUpload { name, message, coordinator, upload, batch, idle_deadline };
        self.incoming = Some(IncomingPayload::Uploading(Box::new(uploading)));
        Ok(())
    }

    /// Opens an upload at the bucket's coordinator, failing over to another store if that cannot reorder the
    /// stream.
    async fn open_upload(
        &mut self,
        name: &TopicName,
        topic: TopicId,
        bytes: u64,
        deadline: Instant,
    ) -> Result<(Coordinator, Upload), Status> {
        let (server, chunk_bytes) = (self.server, self.server.options.chunk_bytes());
        let mut coordinator = server.coordinators.for_bucket(topic.bucket(), deadline).await?;
        for _ in 0..ATTEMPTS_MAX {
            let address = &coordinator.link.address;
            let status = match Upload::begin(&server.host, address, topic, bytes, chunk_bytes).await {
                Ok(upload) => return Ok((coordinator, upload)),
                Err(status) => status,
            };
            // Fail over only if this stream has not sent anything to the bucket yet.
            let fallback = match classify_failure(&status) {
                FailureKind::StoreRejected => {
                    server.coordinators.fail_over(coordinator.link.node, topic.bucket())
                }
                FailureKind::TopicDeleted => {
                    server.topics.forget(name, topic);
                    None
                }
                FailureKind::StoreUnavailable | FailureKind::Permanent => None,
            };
            match fallback {
                Some(other) if !self.bucket_streams.contains_key(&topic.bucket()) => coordinator = other,
                Some(_) => {
                    self.broken.cancel();
                    return Err(status);
                }
                None => return Err(status),
            }
        }
        Err(error::no_coordinator(topic.bucket()))
    }

    /// Forwards the next chunk of the current large message.
    pub(super) async fn on_chunk(&mut self, chunk: PayloadChunk) -> Result<(), StreamEnd> {
        match self.incoming.take() {
            None => Err(Err(invalid("chunk", "belongs to no message"))),
            Some(IncomingPayload::Rejected) => {
                self.incoming = Some(IncomingPayload::Rejected);
                Ok(())
            }
            Some(IncomingPayload::Uploading(mut uploading)) => {
                if let Err(status) = uploading.upload.send(chunk).await {
                    self.incoming = Some(IncomingPayload::Rejected);
                    return self.reject(uploading.batch.first, 1, &status).await;
                }
                if uploading.upload.is_sent() {
                    return self.finish(*uploading).await;
                }
                uploading.idle_deadline = Instant::now() + PAYLOAD_IDLE_MAX;
                self.incoming = Some(IncomingPayload::Uploading(uploading));
                Ok(())
            }
        }
    }

    /// Rejects the current large message, if any, because its remaining chunks will not arrive.
    pub(super) async fn abandon(&mut self, status: &Status) -> Result<(), StreamEnd> {
        match self.incoming.take() {
            Some(IncomingPayload::Uploading(uploading)) => {
                self.incoming = Some(IncomingPayload::Rejected);
                self.reject(uploading.batch.first, 1, status).await
            }
            _ => Ok(()),
        }
    }

    /// Completes the upload after the last chunk, and appends the record.
    async fn finish(&mut self, uploading: ActiveUpload) -> Result<(), StreamEnd> {
        let ActiveUpload { name, message, coordinator, mut upload, mut batch, .. } = uploading;
        let payload = match upload.finish().await {
            Ok(payload) => payload,
            Err(status) => return self.reject(batch.first, 1, &status).await,
        };
        batch.since = Instant::now();
        batch.deadline = cap_deadline(self.deadline).min(batch.since + ACK_LEVEL_TIMEOUT);
        let now = self.server.host.process.wall_clock_ms();
        batch.records.push(self.server.encode_with(message, Some(payload), now));
        batch.upload = Some(Box::new(upload));
        self.send_batch(&name, batch, coordinator, Lane::LARGE).await
    }

    /// Waits until the messages that this stream, or a producer of `records`, sent to the bucket in the other
    /// lane have an ID.
    pub(super) async fn await_lane_switch(
        &mut self,
        lane: Lane,
        coordinator: &Coordinator,
        permit: &Arc<Permit>,
        topic: TopicId,
        records: &[EncodedRecord],
        deadline: Instant,
    ) -> Result<(), Status> {
        let server = self.server;
        let previous_lane = self.bucket_streams.get(&topic.bucket()).map(|(_, previous_lane)| *previous_lane);
        let waiting = async {
            if let Some(previous_lane) = previous_lane.filter(|previous_lane| *previous_lane != lane) {
                let barrier = lane_barrier(topic.bucket(), previous_lane);
                server.await_barrier(coordinator, barrier, permit, deadline).await?;
            }
            server.await_lane_switch(lane, coordinator, topic, records, permit, deadline).await
        };
        tokio::select! {
            biased;
            () = self.broken.cancelled() => Err(error::rejected_to_keep_order()),
            ordered = waiting => ordered,
        }
    }

    /// Awaits `next`. Returns `None` if the idle deadline of an upload passes first.
    pub(super) async fn with_idle_timeout<T>(
        idle_deadline: Option<Instant>,
        next: impl Future<Output = T>,
    ) -> Option<T> {
        match idle_deadline {
            Some(idle_deadline) => timeout_at(idle_deadline, next).await.ok(),
            None => Some(next.await),
        }
    }
}
