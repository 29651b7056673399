//! The reading half of a PushStream. It validates requests and sends their records to coordinators.

use std::collections::BTreeMap;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use trunkline_ports::{Receiver, Span};
use trunkline_types::{Bucket, Lane, NodeId, TopicName};
use trunkline_wire::Status;
use trunkline_wire::status::invalid;
use trunkline_wire::v1::{AckLevel, Message, PushStreamRequest};

use super::large::IncomingPayload;
use super::{ReaderEvent, StreamWindow, WindowPermit};
use crate::coordinator::Coordinator;
use crate::error;
use crate::handle::{EncodedRecord, Server, cap_deadline};
use crate::link::{AppendBatch, AppendUpdate};
use crate::progress::{self, AppendStreamId, MessageProgress};
use crate::push::outgoing;
use crate::topics::TopicInfo;
use crate::trace;
use crate::upload::Upload;
use crate::validate;

/// The status with which the stream ends after the reader has stopped.
pub(super) type StreamEnd = Result<(), Status>;

/// Reads the requests of one PushStream.
pub(super) struct Reader<'a> {
    pub(super) server: &'a Server,
    pub(super) deadline: Instant,
    pub(super) window: StreamWindow,
    events: mpsc::Sender<ReaderEvent>,
    reply: mpsc::Sender<AppendUpdate>,
    /// Cancelled when the stream's order can no longer be guaranteed.
    pub(super) broken: CancellationToken,
    /// The index of the next message.
    pub(super) next: u64,
    /// The topic of the latest request that named one.
    topic: Option<TopicName>,
    level: AckLevel,
    /// For each bucket used so far, the Append stream and the lane of its last message.
    pub(super) bucket_streams: BTreeMap<Bucket, (AppendStreamId, Lane)>,
    /// The large message to which arriving chunks belong.
    pub(super) incoming: Option<IncomingPayload>,
}

/// Consecutive valid messages of one request, which are sent to the coordinator together.
#[derive(Debug)]
pub(super) struct StreamBatch {
    pub(super) topic: TopicInfo,
    level: AckLevel,
    /// The stream index of the first message.
    pub(super) first: u64,
    pub(super) since: Instant,
    pub(super) deadline: Instant,
    pub(super) records: Vec<EncodedRecord>,
    pub(super) permits: Vec<WindowPermit>,
    pub(super) bytes: usize,
    /// The upload of a large payload. If it is set, the batch has a single record.
    pub(super) upload: Option<Box<Upload>>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(
        server: &'a Server,
        deadline: Instant,
        window: StreamWindow,
        events: mpsc::Sender<ReaderEvent>,
        reply: mpsc::Sender<AppendUpdate>,
        broken: CancellationToken,
    ) -> Self {
        Self {
            server,
            deadline,
            window,
            events,
            reply,
            broken,
            next: 0,
            topic: None,
            level: AckLevel::Unspecified,
            bucket_streams: BTreeMap::new(),
            incoming: None,
        }
    }

    pub(super) async fn run(mut self, mut requests: Receiver<PushStreamRequest>) {
        let broken = self.broken.clone();
        let ended = loop {
            let idle_deadline = self.incoming.as_ref().and_then(IncomingPayload::idle_deadline);
            let request = tokio::select! {
                biased;
                () = broken.cancelled() => break Err(error::order_not_kept(self.next)),
                () = self.server.admission.draining() => break Err(error::stream_drained(self.next)),
                request = Self::with_idle_timeout(idle_deadline, requests.next()) => request,
            };
            let handled = match request {
                Some(Ok(Some(request))) => self.on_request(request).await,
                Some(Ok(None)) => break Ok(()),
                Some(Err(status)) => break Err(status),
                None => self.abandon(&error::payload_not_sent()).await,
            };
            if let Err(stop) = handled {
                break stop;
            }
        };
        // An unfinished large message also needs a result.
        let _ = self.abandon(&error::payload_not_sent()).await;
        let _ = self.events.send(ReaderEvent::Ended(ended)).await;
    }

    /// Handles one request. An `Err` ends the stream.
    async fn on_request(&mut self, request: PushStreamRequest) -> Result<(), StreamEnd> {
        if let Some(chunk) = request.chunk {
            if !request.messages.is_empty() || request.large.is_some() {
                return Err(Err(invalid("chunk", "cannot be in the same request as messages or large")));
            }
            return self.on_chunk(chunk).await;
        }
        let name = self.apply_settings(&request).map_err(Err)?;
        if !request.messages.is_empty() || request.large.is_some() {
            self.abandon(&error::payload_not_sent()).await?;
            self.incoming = None;
        }
        validate::batch(&request.messages).map_err(Err)?;
        let since = Instant::now();
        let deadline = cap_deadline(self.deadline).min(since + self.server.options.stream_deadline);
        let topic = match self.server.topics.find_or_create(&name, deadline).await {
            Ok(topic) => topic,
            Err(status) => {
                if request.large.is_some() {
                    self.incoming = Some(IncomingPayload::Rejected);
                }
                let count = request.messages.len() + usize::from(request.large.is_some());
                return self.reject_next(count, &status).await;
            }
        };
        let level = if self.level == AckLevel::Unspecified { topic.default_level } else { self.level };
        let now = self.server.host.process.wall_clock_ms();
        // Consecutive valid messages form one batch. An invalid message ends the batch and is rejected
        // individually.
        let new_batch = |first| StreamBatch {
            topic,
            level,
            first,
            since,
            deadline,
            records: vec![],
            permits: vec![],
            bytes: 0,
            upload: None,
        };
        let mut batch = new_batch(self.next);
        for (index, message) in request.messages.into_iter().enumerate() {
            if let Err(status) = check(index, &message, topic) {
                let previous = std::mem::replace(&mut batch, new_batch(self.next + 1));
                self.send_small(&name, previous).await?;
                self.reject_next(1, &status).await?;
                continue;
            }
            let bytes = validate::size(&message);
            if !batch.permits.is_empty() && self.must_wait(bytes) {
                // Send the current batch first, because only its results free the window for this message.
                let previous = std::mem::replace(&mut batch, new_batch(self.next));
                self.send_small(&name, previous).await?;
            }
            batch.permits.push(self.window.acquire(bytes).await);
            batch.records.push(self.server.encode(message, now));
            batch.bytes += bytes;
            self.next += 1;
        }
        self.send_small(&name, batch).await?;
        match request.large {
            Some(large) => self.begin_large(name, large, new_batch(self.next)).await,
            None => Ok(()),
        }
    }

    /// Updates the stream's topic and ack level, which stay in effect until a request changes them. Returns
    /// the topic.
    fn apply_settings(&mut self, request: &PushStreamRequest) -> Result<TopicName, Status> {
        let level = validate::ack_level("ack_level", request.ack_level)?;
        if level != AckLevel::Unspecified {
            self.level = level;
        }
        if !request.topic.is_empty() {
            self.topic = Some(validate::topic(request.topic.clone())?);
        }
        self.topic.clone().ok_or_else(|| invalid("topic", "must not be empty in a stream's first request"))
    }

    fn must_wait(&self, bytes: usize) -> bool {
        self.window.messages.available_permits() == 0 || self.window.bytes.available_permits() < bytes
    }

    /// Sends a batch of small messages to its bucket's coordinator.
    async fn send_small(&mut self, name: &TopicName, batch: StreamBatch) -> Result<(), StreamEnd> {
        if batch.records.is_empty() {
            return Ok(());
        }
        match self.server.coordinators.for_bucket(batch.topic.id.bucket(), batch.deadline).await {
            Ok(coordinator) => self.send_batch(name, batch, coordinator, Lane::SMALL).await,
            Err(status) => self.reject(batch.first, batch.records.len(), &status).await,
        }
    }

    /// Sends a batch to `coordinator` in `lane`. After a lane change, first waits until the earlier messages
    /// are ordered.
    pub(super) async fn send_batch(
        &mut self,
        name: &TopicName,
        mut batch: StreamBatch,
        coordinator: Coordinator,
        lane: Lane,
    ) -> Result<(), StreamEnd> {
        let (server, count) = (self.server, batch.records.len());
        let permit = match server
            .admission
            .acquire(batch.topic.id, batch.level, count, batch.bytes, batch.deadline)
            .await
        {
            Ok(permit) => permit,
            Err(status) => return self.reject(batch.first, count, &status).await,
        };
        let bucket = batch.topic.id.bucket();
        let previous = self.bucket_streams.get(&bucket).copied();
        let may_reorder =
            previous.is_some_and(|(previous, _)| self.could_overtake(previous, coordinator.writer, count));
        if may_reorder || self.broken.is_cancelled() {
            self.reject(batch.first, count, &error::rejected_to_keep_order()).await?;
            return Err(Err(error::order_not_kept(self.next)));
        }
        let lane_switch = self.await_lane_switch(
            lane,
            &coordinator,
            &permit,
            batch.topic.id,
            &batch.records,
            batch.deadline,
        );
        if let Err(status) = lane_switch.await {
            return self.reject(batch.first, count, &status).await;
        }
        self.bucket_streams.insert(bucket, (coordinator.writer, lane));
        server.metrics.record_bytes(batch.bytes);
        let mut records = outgoing(batch.topic, batch.first, &batch.records);
        if let (Some(upload), Some(record)) = (&batch.upload, records.first_mut()) {
            record.upload = upload.id();
        }
        let address = &coordinator.link.address;
        let span = trace::append_span(&server.host, address, progress::level_name(batch.level), count);
        self.notify_started(name, &mut batch, coordinator.writer.node, span.as_ref()).await?;
        let append_batch = AppendBatch {
            records,
            barrier: None,
            level: batch.level,
            deadline: batch.deadline,
            reply: self.reply.clone(),
            permit,
            writer: coordinator.writer,
            span,
        };
        if timeout_at(batch.deadline, coordinator.link.append(append_batch)).await.is_err() {
            // The link never received the batch, so report the rejections in its place.
            for index in (batch.first..).take(count) {
                let outcome = progress::AppendOutcome::Rejected(error::timed_out_before_send(
                    "sending to the coordinator",
                ));
                let _ = self.reply.send(AppendUpdate { index, outcome }).await;
            }
        }
        Ok(())
    }

    /// Returns whether records sent on `current` could overtake those that this stream sent on `previous`.
    fn could_overtake(&self, previous: AppendStreamId, current: AppendStreamId, held: usize) -> bool {
        let same_log = previous.node == current.node && previous.incarnation == current.incarnation;
        !same_log || (previous.stream != current.stream && !self.window.is_idle(held))
    }

    /// Sends a `Started` event to the writer for each message of the batch.
    async fn notify_started(
        &mut self,
        name: &TopicName,
        batch: &mut StreamBatch,
        node: NodeId,
        span: Option<&Span>,
    ) -> Result<(), StreamEnd> {
        let cluster = self.server.host.map().cluster;
        // A batch with an upload has only one record.
        let mut upload = batch.upload.take();
        for ((index, record), permit) in (batch.first..).zip(&batch.records).zip(&batch.permits) {
            let progress = MessageProgress::new(cluster, batch.topic.id, record.checksum, batch.level);
            let (since, deadline, permit) = (batch.since, batch.deadline, permit.clone());
            let topic = (name.clone(), batch.topic.id);
            let (span, upload) = (span.cloned(), upload.take());
            let started =
                ReaderEvent::Started { index, topic, node, progress, since, deadline, permit, span, upload };
            self.send(started).await?;
        }
        Ok(())
    }

    /// Assigns indexes to the next `count` messages and rejects them.
    pub(super) async fn reject_next(&mut self, count: usize, status: &Status) -> Result<(), StreamEnd> {
        let first = self.next;
        self.next += count as u64;
        self.reject(first, count, status).await
    }

    /// Rejects `count` messages that already have indexes, starting at `first`.
    pub(super) async fn reject(
        &mut self,
        first: u64,
        count: usize,
        status: &Status,
    ) -> Result<(), StreamEnd> {
        self.server.metrics.record_rejected(self.level, count);
        for index in (first..).take(count) {
            self.send(ReaderEvent::Rejected { index, result: progress::rejected(status) }).await?;
        }
        Ok(())
    }

    async fn send(&mut self, event: ReaderEvent) -> Result<(), StreamEnd> {
        // The writer ends only together with the call.
        self.events.send(event).await.map_err(|_| Err(Status::cancelled("the stream is over")))
    }
}

fn check(index: usize, message: &Message, topic: TopicInfo) -> Result<(), Status> {
    validate::message(index, message)?;
    validate::payload_of_topic(index, message, topic.message_bytes_max)
}
