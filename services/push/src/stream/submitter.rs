//! Sends the batches of a PushStream to their primaries, and keeps them in order (I8).

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;

use lru::LruCache;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trunkline_api::v1::AckLevel;
use trunkline_types::{Bucket, Lane, TopicId};

use super::access::StreamAccess;
use super::conditional::ConditionalBatch;
use super::whole::WholeBatch;
use super::window::{RECORDS_PER_MESSAGE, StreamWindow, WindowPermit};
use super::writer::{InFlightAppend, StreamEvent};
use crate::admission::destination::Destination;
use crate::admission::permit::{Admitted, Batches};
use crate::context::{PushContext, Recovery};
use crate::error::PushError;
use crate::overload::capacity::{Owner, Permit};
use crate::request::batch::Members;
use crate::request::partitions::{Part, partition_id};
use crate::request::spans::SendSpans;
use crate::stores::append::{Append, AppendContent, AppendStreamId, AppendUpdate};
use crate::stores::primary::{Primary, ReplicaSearch};
use crate::stores::results::AppendProgress;
use crate::stores::upload::ClientUpload;

/// Maximum number of primaries that are tried for one upload, not counting stores that are not replicas.
const UPLOAD_ATTEMPTS_MAX: usize = 3;
/// Maximum number of topics for which a stream remembers whether their pushes are conditional.
const TOPICS_MAX: NonZeroUsize = NonZeroUsize::new(1_024).expect("not zero");

/// The admitted small messages of one request, or one large message. Either all of them are sent, or none.
#[derive(Debug)]
pub(super) struct Submission<'a> {
    pub(super) admitted: Admitted<'a>,
    /// The stream indexes of the messages, including the invalid ones.
    indexes: Range<u64>,
    /// Acquired before the batches are sent, or before the upload of a large message starts.
    window_permit: Option<WindowPermit<'a>>,
    /// Set on a PushBatches stream. The only batch then has one stream index.
    pub(super) whole: Option<WholeBatch>,
}

impl<'a> Submission<'a> {
    pub(super) fn new(admitted: Admitted<'a>, indexes: Range<u64>) -> Self {
        Self { admitted, indexes, window_permit: None, whole: None }
    }

    fn destination(&self) -> &Destination {
        &self.admitted.destination
    }

    fn parts(&self) -> &[Part] {
        &self.admitted.batches().parts
    }

    fn is_encoded(&self) -> bool {
        self.parts().iter().flat_map(|part| &part.members).any(Members::is_encoded)
    }

    /// Returns the number of messages that this submission occupies in the stream's window.
    fn window_messages(&self) -> usize {
        let count = self.admitted.size.messages;
        if self.is_encoded() { count.div_ceil(RECORDS_PER_MESSAGE) } else { count }
    }
}

/// The primary of each bucket that a submission uses. Partitions can share a bucket.
type Route = BTreeMap<Bucket, Primary>;

/// How a stream has sent its last message to one bucket.
#[derive(Clone, Copy, Debug)]
struct LastSent {
    stream: AppendStreamId,
    lane: Lane,
    /// See [`Primaries::next_stream_number`](crate::stores::primary::Primaries::next_stream_number).
    push_stream: u64,
}

/// The queues into which a [`Submitter`] writes.
pub(super) struct Outputs<'a> {
    pub(super) events: mpsc::Sender<StreamEvent<'a>>,
    pub(super) updates: mpsc::Sender<AppendUpdate>,
    pub(super) conditional: mpsc::Sender<Box<ConditionalBatch>>,
}

/// Passes every message of a stream to the writer exactly once, either as sent or as rejected.
pub(super) struct Submitter<'a> {
    ctx: &'a PushContext,
    access: &'a StreamAccess<'a>,
    window: &'a StreamWindow,
    spans: &'a SendSpans<'a>,
    outputs: Outputs<'a>,
    broken: &'a CancellationToken,
    /// Whether the last messages to each topic were conditional. It includes the topics that are not compacted, because their
    /// policy can change while messages are in flight.
    was_conditional: LruCache<TopicId, bool>,
    /// Has an entry for each bucket used so far.
    last_sent: BTreeMap<Bucket, LastSent>,
    /// The number of messages passed to the writer. They are always a prefix of the stream.
    submitted: u64,
    /// The number of the next batch, by which the writer recognizes its outcomes.
    next_batch: u64,
    /// On a PushBatches stream, an error stops only its partition.
    is_push_batches: bool,
}

impl<'a> Submitter<'a> {
    pub(super) fn new(
        ctx: &'a PushContext,
        access: &'a StreamAccess<'a>,
        window: &'a StreamWindow,
        spans: &'a SendSpans<'a>,
        outputs: Outputs<'a>,
        broken: &'a CancellationToken,
        is_push_batches: bool,
    ) -> Self {
        let (was_conditional, last_sent) = (LruCache::sparse(TOPICS_MAX), BTreeMap::new());
        Self {
            ctx,
            access,
            window,
            spans,
            outputs,
            broken,
            was_conditional,
            last_sent,
            submitted: 0,
            next_batch: 0,
            is_push_batches,
        }
    }

    /// Returns the error with which `cause` ends the stream. It has the number of messages that have a result or will get
    /// one. No later message has been sent to a store.
    pub(super) fn stopped_by(&self, cause: PushError) -> PushError {
        PushError::StreamStopped { cause: Box::new(cause), accepted: self.submitted }
    }

    pub(super) fn window(&self) -> &'a StreamWindow {
        self.window
    }

    /// Waits until no message is in flight.
    pub(super) async fn wait_until_idle(&self) {
        drop(self.window.acquire(usize::MAX, 0).await);
    }

    /// Waits until `submission` fits into the window.
    async fn enter_window(&self, submission: &mut Submission<'a>) {
        let (window, messages) = (self.window, submission.window_messages());
        submission.window_permit = Some(window.acquire(messages, submission.admitted.size.bytes).await);
    }

    /// Waits until small messages fit into the window, and sends them to the primaries of their partitions.
    ///
    /// # Errors
    /// An error ends the stream. That includes an unreachable primary, because each later request would wait for it in
    /// turn, while the client could continue in another datacenter.
    pub(super) async fn send_small(&mut self, mut submission: Submission<'a>) -> Result<(), PushError> {
        if submission.parts().is_empty() {
            let level = submission.destination().requested_level;
            for (index, error) in &submission.admitted.batches().invalid {
                self.reject_range(*index..index + 1, false, level, error).await;
            }
            return Ok(());
        }
        self.enter_window(&mut submission).await;
        let route = self.route(&submission).await.map_err(|cause| self.stopped_by(cause))?;
        self.send(submission, &route, None).await
    }

    /// Appends the record of a large message at the `primary` that has its `upload`.
    ///
    /// # Errors
    /// Rejects it and returns [`PushError::OrderNotKept`] if it could overtake earlier messages.
    pub(super) async fn send_large(
        &mut self,
        submission: Submission<'a>,
        primary: Primary,
        upload: ClientUpload,
    ) -> Result<(), PushError> {
        let route = Route::from([(self.id_of(&submission, &submission.parts()[0]).bucket(), primary)]);
        self.send(submission, &route, Some(Box::new(upload))).await
    }

    fn id_of(&self, submission: &Submission<'a>, part: &Part) -> TopicId {
        partition_id(self.ctx, &submission.destination().topic, part.partition)
    }

    async fn primary(&self, bucket: Bucket, deadline: Instant) -> Result<Primary, PushError> {
        let previous = self.last_sent.get(&bucket).map(|last| last.stream);
        self.ctx.primaries.for_stream(bucket, previous, deadline).await
    }

    async fn route(&self, submission: &Submission<'a>) -> Result<Route, PushError> {
        let mut route = Route::new();
        for part in submission.parts() {
            let bucket = self.id_of(submission, part).bucket();
            route.insert(bucket, self.primary(bucket, submission.destination().deadline).await?);
        }
        Ok(route)
    }

    /// Waits until a large message fits into the window, and opens an upload of `bytes` at the partition's primary. Fails over
    /// to another store if that cannot reorder the stream.
    pub(super) async fn open_upload(
        &self,
        submission: &mut Submission<'a>,
        bytes: u64,
        is_delayed: bool,
    ) -> Result<(Primary, ClientUpload), PushError> {
        self.enter_window(submission).await;
        let (topic, destination) = (self.id_of(submission, &submission.parts()[0]), submission.destination());
        let (ctx, bucket) = (self.ctx, topic.bucket());
        let mut primary = self.primary(bucket, destination.deadline).await?;
        let mut search = ReplicaSearch::new(&ctx.node, destination.deadline);
        let mut attempts_left = UPLOAD_ATTEMPTS_MAX;
        while attempts_left > 0 {
            let opening = ClientUpload::begin(
                &ctx.node,
                &primary.link,
                if is_delayed { topic.delay_log() } else { topic },
                self.access.caller(),
                bytes,
                ctx.options.chunk_bytes(),
            );
            let error = match opening.await {
                Ok(upload) => return Ok((primary, upload)),
                Err(error) => error,
            };
            let store = primary.stream.node;
            match ctx.recover(&error, destination.name(), topic, store) {
                recovery if recovery.changes_primary() && self.last_sent.contains_key(&bucket) => {
                    self.broken.cancel();
                    return Err(error);
                }
                Recovery::FindReplica => {
                    search.rejected(store, bucket, error).await?;
                    primary = ctx.primaries.for_bucket(bucket, destination.deadline).await?;
                }
                Recovery::FailOver(other) => (primary, attempts_left) = (other, attempts_left - 1),
                Recovery::Retry | Recovery::None => return Err(error),
            }
        }
        Err(PushError::NoPrimary(bucket))
    }

    /// Sends the parts once all of them have passed every check. With an `upload`, they are one large message.
    ///
    /// # Errors
    /// Rejects them and returns [`PushError::OrderNotKept`] if they could overtake earlier messages.
    async fn send(
        &mut self,
        submission: Submission<'a>,
        route: &Route,
        upload: Option<Box<ClientUpload>>,
    ) -> Result<(), PushError> {
        let Destination { topic, deadline, .. } = *submission.destination();
        let (level, size, unsent) =
            (submission.destination().level(), submission.admitted.size, submission.window_messages());
        // An upload or a pause can have lasted until after the cut.
        self.ctx
            .check_connected(submission.destination().name(), level)
            .map_err(|cause| self.stopped_by(cause))?;
        let lane = if upload.is_some() { Lane::LARGE } else { Lane::SMALL };
        let owner = Owner::new(self.access.caller(), topic.id);
        let acquired = self.ctx.capacity.acquire(owner, level, size.messages, size.bytes, deadline).await;
        let permit = match acquired {
            Ok(permit) => permit,
            Err(error) => {
                self.reject(submission, &error).await;
                return Ok(());
            }
        };
        // Conditional batches take another path, so those on one path could overtake those on the other.
        let conditional = topic.has_conditional_pushes;
        let changes_path = self.was_conditional.put(topic.id, conditional) == Some(!conditional);
        if (changes_path && !self.window.is_idle(unsent))
            || route.iter().any(|(bucket, primary)| self.could_overtake(*bucket, primary.stream, unsent))
            || self.broken.is_cancelled()
        {
            self.reject(submission, &PushError::RejectedToKeepOrder).await;
            return Err(PushError::OrderNotKept { accepted: self.submitted });
        }
        let switched = self.await_lane_switch(lane, route, &submission, &permit).await;
        match switched {
            Ok(()) if submission.whole.as_ref().is_some_and(WholeBatch::is_stopped) => {
                self.reject(submission, &PushError::RejectedToKeepOrder).await;
            }
            Ok(()) => {
                for (bucket, primary) in route {
                    let push_stream = match self.last_sent.get(bucket) {
                        Some(last) => last.push_stream,
                        None => self.ctx.primaries.next_stream_number(),
                    };
                    self.last_sent.insert(*bucket, LastSent { stream: primary.stream, lane, push_stream });
                }
                self.append(submission, route, permit, upload).await;
            }
            Err(cause) if cause.stops_stream() => return Err(self.stopped_by(cause)),
            Err(error) => self.reject(submission, &error).await,
        }
        Ok(())
    }

    /// Returns whether a submission on `stream` could overtake the records that were sent to the bucket before. `unsent`
    /// is its [`Submission::window_messages`].
    fn could_overtake(&self, bucket: Bucket, stream: AppendStreamId, unsent: usize) -> bool {
        self.last_sent.get(&bucket).is_some_and(|&LastSent { stream: previous, .. }| {
            previous != stream && !(previous.has_same_logs(stream) && self.window.is_idle(unsent))
        })
    }

    /// Waits until `submission` cannot overtake the messages that this stream, or one of its producers, sent to its buckets
    /// in the other lane.
    async fn await_lane_switch(
        &self,
        lane: Lane,
        route: &Route,
        submission: &Submission<'a>,
        permit: &Arc<Permit>,
    ) -> Result<(), PushError> {
        let deadline = submission.destination().deadline;
        let waiting = async {
            for (bucket, primary) in route {
                if let Some(&LastSent { lane: previous, .. }) = self.last_sent.get(bucket)
                    && previous != lane
                {
                    self.ctx.lanes.await_lane(primary, (*bucket, previous), permit, deadline).await?;
                }
            }
            for part in submission.parts() {
                let topic = self.id_of(submission, part);
                let primary = &route[&topic.bucket()];
                self.ctx.lanes.await_producers(lane, primary, topic, &part.batches, permit, deadline).await?;
            }
            Ok::<(), PushError>(())
        };
        tokio::select! {
            biased;
            () = self.broken.cancelled() => Err(PushError::RejectedToKeepOrder),
            ordered = self.ctx.await_lane_switch(submission.destination().name(), waiting) => ordered,
        }
    }

    /// Registers each part with the writer, and then queues it on its primary's link, or for the sender of
    /// conditional batches.
    async fn append(
        &mut self,
        submission: Submission<'a>,
        route: &Route,
        permit: Arc<Permit>,
        mut upload: Option<Box<ClientUpload>>,
    ) {
        // A message that the writer knows must also reach the link, or it would have no result before its deadline.
        // All parts must follow the first, because the accepted messages are a prefix of the stream.
        let _deferred = self.access.defer_revocation().await;
        let ctx = self.ctx;
        let Submission { admitted, indexes, window_permit, whole } = submission;
        let (destination, Batches { parts, copied, invalid }) = admitted.into_sent(ctx, self.access.caller());
        let Destination { topic, requested_level, since, deadline, .. } = destination;
        let (level, window_permit) = (destination.level(), window_permit.map(Arc::new));
        if !copied.is_empty() {
            self.notify(StreamEvent::Copied(copied)).await;
        }
        for (index, error) in invalid {
            ctx.metrics.record_rejected(requested_level, 1);
            self.notify(StreamEvent::Rejected { index, count: 0, error }).await;
        }
        let (cluster, principal) = (ctx.node.map().cluster, self.access.caller().principal_tag());
        for part in parts {
            let (id, count) = (partition_id(ctx, &topic, part.partition), part.count());
            let (Part { batches, members, .. }, primary) = (part, &route[&id.bucket()]);
            let parent = self.spans.last_traceparent(indexes.clone(), &members);
            let span = primary.link.append_span(&ctx.node, parent, level, count);
            let (first_batch, upload_id) = (self.next_batch, upload.as_ref().map(|upload| upload.id()));
            self.next_batch += batches.len() as u64;
            let content = AppendContent::Batches { topic: id, batches, upload: upload_id, principal };
            let append = Append {
                first_batch,
                push_stream: self.last_sent[&id.bucket()].push_stream,
                rejects_following: whole.is_some(),
                conditional: topic.has_conditional_pushes,
                expires_ms: ctx.expires_ms(&topic, level, deadline),
                digest: whole.as_ref().and_then(|whole| whole.digest),
                span: span.clone(),
                ..Append::new(
                    content,
                    level,
                    deadline,
                    self.outputs.updates.clone(),
                    permit.clone(),
                    primary.stream,
                )
            };
            let in_flight = InFlightAppend {
                topic: (destination.name().clone(), id),
                partitions: topic.partitions,
                primary: primary.stream.node,
                progress: AppendProgress::new(cluster, &append),
                members,
                whole: whole.clone(),
                since,
                _permit: window_permit.clone(),
                _span: span,
                _upload: upload.take(),
            };
            self.notify(StreamEvent::Sent(first_batch, Box::new(in_flight))).await;
            if append.conditional {
                // This cannot fail, because the receiver lives as long as the stream.
                let _ = self
                    .outputs
                    .conditional
                    .send(Box::new(ConditionalBatch::new(append, id, count, since)))
                    .await;
            } else {
                primary.link.append(append).await;
            }
        }
        // The link may have rejected the batch, and the writer would learn that only after the next one is sent.
        if let Some(whole) = whole.filter(|_| Instant::now() >= deadline) {
            whole.stop();
        }
        self.submitted = indexes.end;
    }

    /// Rejects all messages of `submission`.
    pub(super) async fn reject(&mut self, submission: Submission<'a>, error: &PushError) {
        if let Some(whole) = &submission.whole {
            whole.fail(error);
        }
        let (indexes, is_encoded) = (submission.indexes.clone(), submission.is_encoded());
        let level = submission.destination().requested_level;
        // The refund must precede the results, after which the client can push again.
        drop(submission);
        self.reject_range(indexes, is_encoded, level, error).await;
    }

    /// Rejects the messages with these stream indexes. An encoded batch gets one result. `level` is the label for the
    /// metrics.
    pub(super) async fn reject_range(
        &mut self,
        indexes: Range<u64>,
        is_encoded: bool,
        level: AckLevel,
        error: &PushError,
    ) {
        let count = u32::try_from(indexes.end - indexes.start).expect("they belong to one request");
        self.ctx.metrics.record_rejected(level, count as usize);
        if error.is_transient() && !self.is_push_batches {
            self.broken.cancel();
        }
        if is_encoded {
            self.notify(StreamEvent::Rejected { index: indexes.start, count, error: error.clone() }).await;
            self.submitted = indexes.end;
            return;
        }
        for index in indexes {
            self.notify(StreamEvent::Rejected { index, count: 0, error: error.clone() }).await;
            self.submitted = index + 1;
        }
    }

    /// Reports that the rate quota has admitted the `announced_batches` with this stream index.
    pub(super) async fn report_admitted(&mut self, index: u64) {
        self.notify(StreamEvent::Admitted(index)).await;
        self.submitted = index + 1;
    }

    /// Ends the stream with `result`, once all messages in flight have completed.
    pub(super) async fn end(self, result: Result<(), PushError>) {
        self.notify(StreamEvent::Ended(result)).await;
    }

    async fn notify(&self, event: StreamEvent<'a>) {
        // This cannot fail, because the submitter is dropped when the writer returns.
        let _ = self.outputs.events.send(event).await;
    }
}
