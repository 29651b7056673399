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

use super::reader::{Reader, Stop, Taken};
use crate::admission::Room;
use crate::coordinator::Coordinator;
use crate::error;
use crate::handle::{Encoded, bounded};
use crate::lanes::all_of;
use crate::push::{Refusal, refusal};
use crate::upload::Upload;
use crate::validate;

/// Maximum number of coordinators that are tried for one upload.
const ATTEMPTS_MAX: usize = 3;
/// Time for a large message to reach its ack level, counted from its last chunk. It is long because
/// replicating the payload is slow.
pub(super) const LEVEL_WITHIN: Duration = DEADLINE_MAX;

/// The state of the large message to which arriving chunks belong.
#[derive(Debug)]
pub(super) enum Incoming {
    /// The message has already been rejected, so its remaining chunks are dropped.
    Answered,
    Uploading(Box<Uploading>),
}

/// A large message whose chunks are being forwarded.
#[derive(Debug)]
pub(super) struct Uploading {
    name: TopicName,
    message: Message,
    coordinator: Coordinator,
    upload: Upload,
    /// The batch that will carry the record after the last chunk.
    run: Taken,
    /// The upload is abandoned if no chunk arrives by this time.
    idle_at: Instant,
}

impl Incoming {
    pub(super) fn idle_at(&self) -> Option<Instant> {
        match self {
            Self::Answered => None,
            Self::Uploading(uploading) => Some(uploading.idle_at),
        }
    }
}

impl Reader<'_> {
    /// Starts a large message. Validation errors are reported before any chunk is read.
    pub(super) async fn begin_large(
        &mut self,
        name: TopicName,
        large: LargeMessage,
        mut run: Taken,
    ) -> Result<(), Stop> {
        self.incoming = Some(Incoming::Answered);
        let checked = validate::large(&large, self.server.options.inline_bytes_max.bytes())
            .and_then(|()| validate::large_of_topic(large.payload_bytes, run.topic.message_bytes_max));
        let message = match checked {
            Ok(()) => large.message.unwrap_or_default(),
            Err(why) => return self.refuse_all(1, &why).await,
        };
        // Only a few chunks are in memory at a time, so only their size is reserved.
        run.bytes = self.server.options.chunk_bytes.as_usize() * UPLOAD_CHUNKS_AHEAD as usize;
        run.first = self.next;
        run.places.push(self.places.take(run.bytes).await);
        let begun = self.upload(&name, run.topic.id, large.payload_bytes, run.until).await;
        let (coordinator, upload) = match begun {
            Ok(begun) => begun,
            Err(why) => return self.refuse_all(1, &why).await,
        };
        self.next += 1;
        let idle_at = Instant::now() + PAYLOAD_IDLE_MAX;
        let uploading = Uploading { name, message, coordinator, upload, run, idle_at };
        self.incoming = Some(Incoming::Uploading(Box::new(uploading)));
        Ok(())
    }

    /// Opens an upload at the bucket's coordinator, failing over to another store if that cannot reorder the
    /// stream.
    async fn upload(
        &mut self,
        name: &TopicName,
        topic: TopicId,
        bytes: u64,
        until: Instant,
    ) -> Result<(Coordinator, Upload), Status> {
        let (server, chunk_bytes) = (self.server, self.server.options.chunk_bytes());
        let mut coordinator = server.coordinators.of(topic.bucket(), until).await?;
        for _ in 0..ATTEMPTS_MAX {
            let address = &coordinator.link.address;
            let why = match Upload::begin(&server.host, address, topic, bytes, chunk_bytes).await {
                Ok(upload) => return Ok((coordinator, upload)),
                Err(why) => why,
            };
            // Fail over only if this stream has not sent anything to the bucket yet.
            let instead = match refusal(&why) {
                Refusal::StoreUnfit => server.coordinators.instead_of(coordinator.link.node, topic.bucket()),
                Refusal::TopicEnded => {
                    server.topics.forget(name, topic);
                    None
                }
                Refusal::StoreGone | Refusal::Final => None,
            };
            match instead {
                Some(other) if !self.writers.contains_key(&topic.bucket()) => coordinator = other,
                Some(_) => {
                    self.broken.cancel();
                    return Err(why);
                }
                None => return Err(why),
            }
        }
        Err(error::no_coordinator(topic.bucket()))
    }

    /// Forwards the next chunk of the current large message.
    pub(super) async fn chunk(&mut self, chunk: PayloadChunk) -> Result<(), Stop> {
        match self.incoming.take() {
            None => Err(Err(invalid("chunk", "belongs to no message"))),
            Some(Incoming::Answered) => {
                self.incoming = Some(Incoming::Answered);
                Ok(())
            }
            Some(Incoming::Uploading(mut uploading)) => {
                if let Err(why) = uploading.upload.send(chunk).await {
                    self.incoming = Some(Incoming::Answered);
                    return self.refuse(uploading.run.first, 1, &why).await;
                }
                if uploading.upload.is_sent() {
                    return self.finish(*uploading).await;
                }
                uploading.idle_at = Instant::now() + PAYLOAD_IDLE_MAX;
                self.incoming = Some(Incoming::Uploading(uploading));
                Ok(())
            }
        }
    }

    /// Rejects the current large message, if any, because its remaining chunks will not arrive.
    pub(super) async fn abandon(&mut self, why: &Status) -> Result<(), Stop> {
        match self.incoming.take() {
            Some(Incoming::Uploading(uploading)) => {
                self.incoming = Some(Incoming::Answered);
                self.refuse(uploading.run.first, 1, why).await
            }
            _ => Ok(()),
        }
    }

    /// Completes the upload after the last chunk, and appends the record.
    async fn finish(&mut self, uploading: Uploading) -> Result<(), Stop> {
        let Uploading { name, message, coordinator, mut upload, mut run, .. } = uploading;
        let payload = match upload.finish().await {
            Ok(payload) => payload,
            Err(why) => return self.refuse(run.first, 1, &why).await,
        };
        run.since = Instant::now();
        run.until = bounded(self.deadline).min(run.since + LEVEL_WITHIN);
        let now = self.server.host.process.wall_clock_ms();
        run.records.push(self.server.encode_with(message, Some(payload), now));
        run.upload = Some(Box::new(upload));
        self.bring(&name, run, coordinator, Lane::LARGE).await
    }

    /// Waits until the messages that this stream, or a producer of `records`, sent to the bucket in the other
    /// lane have an ID.
    pub(super) async fn in_lane(
        &mut self,
        lane: Lane,
        coordinator: &Coordinator,
        room: &Arc<Room>,
        topic: TopicId,
        records: &[Encoded],
        until: Instant,
    ) -> Result<(), Status> {
        let server = self.server;
        let before = self.writers.get(&topic.bucket()).map(|(_, before)| *before);
        let waiting = async {
            if let Some(before) = before.filter(|before| *before != lane) {
                let all = all_of(topic.bucket(), before);
                server.ordered(coordinator, all, room, until).await?;
            }
            server.in_lane(lane, coordinator, topic, records, room, until).await
        };
        tokio::select! {
            biased;
            () = self.broken.cancelled() => Err(error::refused_in_order()),
            ordered = waiting => ordered,
        }
    }

    /// Awaits `next`. Returns `None` if the idle deadline of an upload passes first.
    pub(super) async fn in_time<T>(idle_at: Option<Instant>, next: impl Future<Output = T>) -> Option<T> {
        match idle_at {
            Some(idle_at) => timeout_at(idle_at, next).await.ok(),
            None => Some(next.await),
        }
    }
}
