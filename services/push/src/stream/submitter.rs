//! Sends the batches of a PushStream to their coordinators, and keeps them in order (I8).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use trunkline_api::v1::AckLevel;
use trunkline_cluster::topics::TopicInfo;
use trunkline_types::{Bucket, Lane, TopicName};

use super::access::StreamAccess;
use super::window::{StreamWindow, WindowPermit};
use super::writer::{InFlightBatch, StreamEvent};
use crate::admission::{Owner, Permit};
use crate::append::{AppendBatch, AppendOutcome, AppendStreamId, AppendUpdate, BatchContent, EncodedRecord};
use crate::context::{PushContext, Recovery};
use crate::coordinator::{Coordinator, ReplicaSearch};
use crate::error::PushError;
use crate::lanes::{await_barrier, lane_barrier};
use crate::progress::MessageProgress;
use crate::spans::SendSpans;
use crate::upload::ClientUpload;

/// Maximum number of coordinators that are tried for one upload, not counting stores that are not replicas.
const UPLOAD_ATTEMPTS_MAX: usize = 3;

/// Consecutive valid messages of one request, which are sent to the coordinator together.
#[derive(Debug)]
pub(super) struct StreamBatch<'a> {
    pub(super) name: TopicName,
    pub(super) topic: TopicInfo,
    /// The stream's ack level. `UNSPECIFIED` selects the topic's default.
    pub(super) requested_level: AckLevel,
    /// The stream index of the first message.
    pub(super) first: u64,
    /// The start of the messages' latency.
    pub(super) since: Instant,
    pub(super) deadline: Instant,
    pub(super) records: Vec<EncodedRecord>,
    /// For each message, the bytes to refund to the caller's quota if it is rejected. A large message has its entry
    /// before it has a record.
    pub(super) charged_bytes: Vec<u64>,
    /// Acquired before the batch is sent, or before the upload of a large message starts.
    pub(super) permit: Option<WindowPermit<'a>>,
    /// The bytes to reserve in the window and in admission control.
    pub(super) bytes: usize,
}

impl StreamBatch<'_> {
    /// Returns the stream indexes of the messages.
    fn indexes(&self) -> Range<u64> {
        self.first..self.first + self.charged_bytes.len() as u64
    }
}

/// How a stream has sent its last message to one bucket.
#[derive(Clone, Copy, Debug)]
struct LastSent {
    stream: AppendStreamId,
    lane: Lane,
    /// See [`Coordinators::next_stream_number`](crate::coordinator::Coordinators::next_stream_number).
    push_stream: u64,
}

/// Passes every message of a stream to the writer exactly once, either as sent or as rejected.
pub(super) struct Submitter<'a> {
    ctx: &'a PushContext,
    access: &'a StreamAccess<'a>,
    window: &'a StreamWindow,
    spans: &'a SendSpans<'a>,
    events: mpsc::Sender<StreamEvent<'a>>,
    updates: mpsc::Sender<Vec<AppendUpdate>>,
    broken: &'a CancellationToken,
    /// Has an entry for each bucket used so far.
    last_sent: BTreeMap<Bucket, LastSent>,
    /// The number of messages passed to the writer. They are passed in index order.
    submitted: u64,
}

impl<'a> Submitter<'a> {
    pub(super) fn new(
        ctx: &'a PushContext,
        access: &'a StreamAccess<'a>,
        window: &'a StreamWindow,
        spans: &'a SendSpans<'a>,
        events: mpsc::Sender<StreamEvent<'a>>,
        updates: mpsc::Sender<Vec<AppendUpdate>>,
        broken: &'a CancellationToken,
    ) -> Self {
        Self { ctx, access, window, spans, events, updates, broken, last_sent: BTreeMap::new(), submitted: 0 }
    }

    /// Returns the number of messages that have a result or will get one. No later message has been sent to a store.
    pub(super) fn submitted(&self) -> u64 {
        self.submitted
    }

    /// Waits until a batch of small messages fits into the window, and sends it to its bucket's coordinator.
    ///
    /// # Errors
    /// An error ends the stream. That includes an unreachable coordinator, because each later batch would wait for it in
    /// turn, while the client could continue in another datacenter.
    pub(super) async fn send_small(&mut self, mut batch: StreamBatch<'a>) -> Result<(), PushError> {
        if batch.records.is_empty() {
            return Ok(());
        }
        batch.permit = Some(self.window.acquire(batch.records.len(), batch.bytes).await);
        match self.ctx.coordinators.for_bucket(batch.topic.id.bucket(), batch.deadline).await {
            Ok(coordinator) => self.send(batch, &coordinator, None).await,
            Err(cause) => {
                self.ctx.stream_quotas.refund(self.access.caller(), batch.charged_bytes);
                Err(PushError::StreamStopped { cause: Box::new(cause), accepted: self.submitted })
            }
        }
    }

    /// Opens an upload of `bytes` at the batch's coordinator. Fails over to another store if that cannot reorder the stream.
    pub(super) async fn open_upload(
        &self,
        batch: &StreamBatch<'a>,
        bytes: u64,
        is_delayed: bool,
    ) -> Result<(Coordinator, ClientUpload), PushError> {
        let (ctx, topic, bucket) = (self.ctx, batch.topic.id, batch.topic.id.bucket());
        let mut coordinator = ctx.coordinators.for_bucket(bucket, batch.deadline).await?;
        let mut search = ReplicaSearch::new(&ctx.node, batch.deadline);
        let mut attempts_left = UPLOAD_ATTEMPTS_MAX;
        while attempts_left > 0 {
            let opening = ClientUpload::begin(
                &ctx.node,
                coordinator.link.address(),
                if is_delayed { topic.delay_log() } else { topic },
                self.access.caller(),
                bytes,
                ctx.options.chunk_bytes(),
            );
            let error = match opening.await {
                Ok(upload) => return Ok((coordinator, upload)),
                Err(error) => error,
            };
            let store = coordinator.stream.node;
            match ctx.recover(&error, &batch.name, topic, store) {
                recovery if recovery.changes_coordinator() && self.last_sent.contains_key(&bucket) => {
                    self.broken.cancel();
                    return Err(error);
                }
                Recovery::FindReplica => {
                    search.rejected(store, bucket, error).await?;
                    coordinator = ctx.coordinators.for_bucket(bucket, batch.deadline).await?;
                }
                Recovery::FailOver(other) => (coordinator, attempts_left) = (other, attempts_left - 1),
                Recovery::Retry | Recovery::None => return Err(error),
            }
        }
        Err(PushError::NoCoordinator(bucket))
    }

    /// Sends a batch to `coordinator`. With an `upload`, the batch is one large message.
    ///
    /// # Errors
    /// Rejects the batch and returns [`PushError::OrderNotKept`] if it could overtake earlier messages.
    pub(super) async fn send(
        &mut self,
        batch: StreamBatch<'a>,
        coordinator: &Coordinator,
        upload: Option<Box<ClientUpload>>,
    ) -> Result<(), PushError> {
        let (bucket, count) = (batch.topic.id.bucket(), batch.records.len());
        let level = batch.topic.effective_level(batch.requested_level);
        let lane = if upload.is_some() { Lane::LARGE } else { Lane::SMALL };
        let owner = Owner::new(self.access.caller(), batch.topic.id);
        let permit = match self.ctx.admission.acquire(owner, level, count, batch.bytes, batch.deadline).await
        {
            Ok(permit) => permit,
            Err(error) => {
                self.reject_batch(&batch, &error).await;
                return Ok(());
            }
        };
        if self.could_overtake(bucket, coordinator.stream, count) || self.broken.is_cancelled() {
            self.reject_batch(&batch, &PushError::RejectedToKeepOrder).await;
            return Err(PushError::OrderNotKept { accepted: self.submitted });
        }
        match self.await_lane_switch(lane, coordinator, &batch, &permit).await {
            Ok(()) => {
                let push_stream = match self.last_sent.get(&bucket) {
                    Some(last) => last.push_stream,
                    None => self.ctx.coordinators.next_stream_number(),
                };
                self.last_sent.insert(bucket, LastSent { stream: coordinator.stream, lane, push_stream });
                self.append(batch, level, coordinator, push_stream, permit, upload).await;
            }
            Err(error) => self.reject_batch(&batch, &error).await,
        }
        Ok(())
    }

    /// Returns whether `unsent` records on `stream` could overtake those that were sent to the bucket before.
    fn could_overtake(&self, bucket: Bucket, stream: AppendStreamId, unsent: usize) -> bool {
        self.last_sent.get(&bucket).is_some_and(|&LastSent { stream: previous, .. }| {
            previous != stream && !(previous.has_same_logs(stream) && self.window.is_idle(unsent))
        })
    }

    /// Waits until the messages that this stream, or a producer in the batch, sent to the bucket in the other lane have an
    /// ID.
    async fn await_lane_switch(
        &self,
        lane: Lane,
        coordinator: &Coordinator,
        batch: &StreamBatch<'a>,
        permit: &Arc<Permit>,
    ) -> Result<(), PushError> {
        let (topic, deadline) = (batch.topic.id, batch.deadline);
        let waiting = async {
            if let Some(&LastSent { lane: previous, .. }) = self.last_sent.get(&topic.bucket())
                && previous != lane
            {
                await_barrier(coordinator, lane_barrier(topic.bucket(), previous), permit, deadline).await?;
            }
            self.ctx.lanes.await_producers(lane, coordinator, topic, &batch.records, permit, deadline).await
        };
        tokio::select! {
            biased;
            () = self.broken.cancelled() => Err(PushError::RejectedToKeepOrder),
            ordered = waiting => ordered,
        }
    }

    /// Registers the messages with the writer, and then queues them on the coordinator's link.
    async fn append(
        &mut self,
        batch: StreamBatch<'a>,
        level: AckLevel,
        coordinator: &Coordinator,
        push_stream: u64,
        permit: Arc<Permit>,
        upload: Option<Box<ClientUpload>>,
    ) {
        // A message that the writer knows must also reach the link, or it would have no result before its deadline.
        let _deferred = self.access.defer_revocation().await;
        let (indexes, topic, upload_id) =
            (batch.indexes(), batch.topic.id, upload.as_ref().map(|upload| upload.id()));
        let StreamBatch {
            name, since, deadline, records, charged_bytes, permit: window_permit, bytes, ..
        } = batch;
        self.ctx.metrics.record_bytes(bytes);
        let parent = self.spans.last_traceparent(indexes.clone());
        let span = coordinator.link.append_span(&self.ctx.node, parent, level, records.len());
        let cluster = self.ctx.node.map().cluster;
        let start = |record: &EncodedRecord| {
            Some(MessageProgress::new(cluster, record.destination(topic), record.checksum(), level))
        };
        let in_flight = InFlightBatch {
            topic: (name, topic),
            coordinator: coordinator.stream.node,
            level,
            messages: records.iter().map(start).collect(),
            remaining: records.len(),
            charged_bytes,
            since,
            deadline,
            _permit: window_permit,
            _span: span.clone(),
            _upload: upload,
        };
        self.notify(StreamEvent::Sent(indexes.start, in_flight)).await;
        self.submitted = indexes.end;
        let batch = AppendBatch {
            content: BatchContent::Records { topic, records, upload: upload_id },
            first_index: indexes.start,
            level,
            deadline,
            reply: self.updates.clone(),
            permit,
            stream: coordinator.stream,
            push_stream,
            span,
        };
        if timeout_at(deadline, coordinator.link.append(batch)).await.is_err() {
            // The link never received the batch, so report the rejections in its place.
            let outcome =
                AppendOutcome::Rejected(PushError::TimedOutBeforeSend("sending to the coordinator"));
            let _ = self.updates.send(AppendUpdate::for_all(indexes, &outcome)).await;
        }
    }

    pub(super) async fn reject_batch(&mut self, batch: &StreamBatch<'a>, error: &PushError) {
        self.ctx.stream_quotas.refund(self.access.caller(), batch.charged_bytes.iter().copied());
        self.reject(batch.indexes(), batch.requested_level, error).await;
    }

    /// Rejects the messages with these stream indexes. `level` is the label for the metrics.
    pub(super) async fn reject(&mut self, indexes: Range<u64>, level: AckLevel, error: &PushError) {
        self.ctx.metrics.record_rejected(level, indexes.clone().count());
        for index in indexes {
            self.notify(StreamEvent::Rejected(index, error.clone())).await;
            self.submitted = index + 1;
        }
    }

    /// Reports to the client that the stream waits for a rate quota. A client that does not read gets no report.
    pub(super) fn report_throttling(&self) {
        let _ = self.events.try_send(StreamEvent::Throttled);
    }

    /// Ends the stream with `result`, once all messages in flight have completed.
    pub(super) async fn end(self, result: Result<(), PushError>) {
        self.notify(StreamEvent::Ended(result)).await;
    }

    async fn notify(&self, event: StreamEvent<'a>) {
        // This cannot fail, because the submitter is dropped when the writer returns.
        let _ = self.events.send(event).await;
    }
}
