//! The writing half of a stream. It turns outcomes into results and sends them to the client.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::OptionFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use trunkline_api::Status;
use trunkline_api::gateway_v1::{BatchResult, PushBatchesResponse};
use trunkline_api::v1::{PushResult, PushStreamResponse, PushStreamResult};
use trunkline_ports::Span;
use trunkline_rpc::Caller;
use trunkline_types::{NodeId, PartitionCount, TopicId, TopicName};

use super::responses::Responses;
use super::whole::WholeBatch;
use super::window::WindowPermit;
use crate::admission::payer::Payer;
use crate::context::PushContext;
use crate::error::{PushError, Rejection};
use crate::request::batch::Members;
use crate::request::spans::SendSpans;
use crate::request::tombstones::CopyResults;
use crate::stores::append::AppendUpdate;
use crate::stores::progress::MessageResult;
use crate::stores::results::{AppendProgress, Outcomes, RangeResult};
use crate::stores::upload::ClientUpload;

/// Maximum number of results in one response.
const RESULTS_MAX: usize = 1_000;

/// An event for the writer.
pub(super) enum StreamEvent<'a> {
    /// The batches from this number on are about to be sent. This event precedes their first outcome.
    Sent(u64, Box<InFlightAppend<'a>>),
    /// The message with this stream index was rejected without being sent to a store. `count` is that of `PushResult`.
    Rejected { index: u64, count: u32, error: PushError },
    /// The rate quota has admitted the `announced_batches` with this stream index.
    Admitted(u64),
    /// Tombstones are about to be sent with copies. Holds the stream index of each copy's tombstone.
    Copied(Vec<u64>),
    /// The reader waits for a rate quota.
    Throttled,
    /// No more messages follow. The stream ends with this result once all messages in flight have completed.
    Ended(Result<(), PushError>),
}

/// Batches of one partition that were sent together, and in which at least one message has no result yet.
pub(super) struct InFlightAppend<'a> {
    /// The topic's name, and the partition's ID.
    pub(super) topic: (TopicName, TopicId),
    /// The number of the topic's partitions.
    pub(super) partitions: PartitionCount,
    pub(super) primary: NodeId,
    pub(super) progress: AppendProgress,
    /// The members of each batch.
    pub(super) members: Vec<Members>,
    /// Merges the results, on a PushBatches stream.
    pub(super) whole: Option<WholeBatch>,
    pub(super) since: Instant,
    /// Shared by all parts of the request.
    pub(super) _permit: Option<Arc<WindowPermit<'a>>>,
    pub(super) _span: Option<Span>,
    /// The upload of a large payload. The store keeps the chunks while it is open.
    pub(super) _upload: Option<Box<ClientUpload>>,
}

/// Tracks the messages in flight on one stream and sends their results.
pub(super) struct Writer<'a> {
    ctx: &'a PushContext,
    caller: &'a Caller,
    spans: &'a SendSpans<'a>,
    events: mpsc::Receiver<StreamEvent<'a>>,
    outcomes: Outcomes<'a>,
    broken: &'a CancellationToken,
    /// By the number of their first batch.
    in_flight: BTreeMap<u64, Box<InFlightAppend<'a>>>,
    /// The times of their next [`AppendProgress::check`], and their numbers.
    checks: BTreeSet<(Instant, u64)>,
    results: Vec<PushStreamResult>,
    /// The values of `BatchResult.push_time_ms` for `results`, by their indexes.
    push_times_ms: BTreeMap<u64, u64>,
    copy_results: CopyResults,
    /// Whether the next response reports that the stream is throttled.
    is_throttled: bool,
    ended: Option<Result<(), PushError>>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        ctx: &'a PushContext,
        caller: &'a Caller,
        spans: &'a SendSpans<'a>,
        events: mpsc::Receiver<StreamEvent<'a>>,
        updates: mpsc::Receiver<AppendUpdate>,
        broken: &'a CancellationToken,
    ) -> Self {
        Self {
            ctx,
            caller,
            spans,
            events,
            outcomes: Outcomes::new(&ctx.replicas, caller, updates),
            broken,
            in_flight: BTreeMap::new(),
            checks: BTreeSet::new(),
            results: Vec::new(),
            push_times_ms: BTreeMap::new(),
            copy_results: CopyResults::default(),
            is_throttled: false,
            ended: None,
        }
    }

    pub(super) async fn run(mut self, responses: Responses) -> Result<(), PushError> {
        loop {
            self.wait().await;
            self.drain_queued();
            self.spans.finish(self.results.iter().filter_map(|one| Some((one.index, one.result.as_ref()?))));
            // All messages in flight can time out at once, so there may be more results than fit in one response.
            while !self.results.is_empty() || self.is_throttled {
                self.respond(&responses).await?;
            }
            if self.in_flight.is_empty()
                && let Some(ended) = self.ended.take()
            {
                return ended;
            }
        }
    }

    /// Sends one response, with the oldest results.
    async fn respond(&mut self, responses: &Responses) -> Result<(), PushError> {
        let (count, throttled) =
            (self.results.len().min(RESULTS_MAX), std::mem::take(&mut self.is_throttled));
        let sent = match responses {
            Responses::PushStream(responder) => {
                let response =
                    PushStreamResponse { results: self.results.drain(..count).collect(), throttled };
                responder.send(&response).await
            }
            Responses::PushBatches(responder) => {
                let response = responder.prepare(self.take_batch_results(count));
                responder.send_prepared(response).await
            }
        };
        sent.map_err(|_| PushError::ClientStream(Status::cancelled("the caller is gone")))
    }

    fn take_batch_results(&mut self, count: usize) -> PushBatchesResponse {
        let convert = |PushStreamResult { index, result }: PushStreamResult| {
            let push_time_ms = self.push_times_ms.remove(&index).unwrap_or(0);
            BatchResult { index, result, push_time_ms }
        };
        let results = self.results.drain(..count).map(convert).collect();
        let debt = self.ctx.stream_quotas.check(self.caller).err();
        PushBatchesResponse { results, throttle: debt.and_then(|debt| debt.retry_after.try_into().ok()) }
    }

    /// Waits for one event. Stream events take priority, so that a message is registered before its first
    /// outcome is handled.
    async fn wait(&mut self) {
        let next_check = self.checks.first().map(|&(at, _)| at);
        tokio::select! {
            biased;
            Some(event) = self.events.recv() => self.on_event(event),
            Some(update) = self.outcomes.next() => self.step(&update),
            Some(()) = OptionFuture::from(next_check.map(sleep_until)) => self.check_due(),
            else => {}
        }
    }

    /// Handles the events that are already queued, so that their results share a response.
    fn drain_queued(&mut self) {
        while self.results.len() < RESULTS_MAX {
            if let Ok(event) = self.events.try_recv() {
                self.on_event(event);
            } else if let Some(update) = self.outcomes.next_queued() {
                self.step(&update);
            } else {
                return;
            }
        }
    }

    fn on_event(&mut self, event: StreamEvent<'a>) {
        match event {
            StreamEvent::Sent(first, sent) => {
                self.checks.insert((sent.progress.check_at(), first));
                self.in_flight.insert(first, sent);
            }
            StreamEvent::Rejected { index, count, error } => {
                let result = PushResult::from(for_stream(MessageResult::failed(error), self.broken));
                self.results.push(PushStreamResult { index, result: Some(PushResult { count, ..result }) });
            }
            StreamEvent::Admitted(index) => {
                self.results.push(PushStreamResult { index, result: Some(PushResult::default()) });
            }
            StreamEvent::Copied(originals) => self.copy_results.register(&originals),
            StreamEvent::Throttled => self.is_throttled = true,
            StreamEvent::Ended(result) => self.ended = Some(result),
        }
    }

    fn step(&mut self, update: &AppendUpdate) {
        let Some((&first, sent)) = self.in_flight.range_mut(..=update.batch).next_back() else { return };
        let mut done = Vec::new();
        self.outcomes.apply(&mut sent.progress, update, &mut done);
        if sent.progress.has_lost_primary {
            self.broken.cancel();
        }
        self.complete(first, done);
    }

    /// Completes the messages that must not wait any longer.
    fn check_due(&mut self) {
        let now = Instant::now();
        while let Some((at, first)) = self.checks.first().copied().filter(|(at, _)| *at <= now) {
            let sent = self.in_flight.get_mut(&first).expect("an append is in flight until its last result");
            let mut done = Vec::new();
            sent.progress.check(
                self.ctx.topics.client().is_cut_off(&sent.topic.0),
                &self.ctx.primaries,
                &mut done,
            );
            self.checks.remove(&(at, first));
            self.checks.insert((sent.progress.check_at(), first));
            self.complete(first, done);
        }
    }

    /// Queues final results of the append `first`, and removes it after its last one.
    fn complete(&mut self, first: u64, done: Vec<RangeResult>) {
        let sent = self.in_flight.get_mut(&first).expect("an append is in flight until its last result");
        let ((name, topic), partitions) = (&sent.topic, sent.partitions);
        let mut queue = |result: MessageResult, members: &Members, offsets| {
            for (index, result) in result.expand(members, offsets, topic.partition(), partitions) {
                let Some((index, result)) = self.copy_results.combine(index, result) else { continue };
                self.results.push(PushStreamResult { index, result: Some(result) });
            }
        };
        for (position, offsets, result) in done {
            let members = &sent.members[position];
            self.ctx.metrics.record_result(sent.progress.level, &result, offsets.len(), sent.since);
            Payer::of_stream(self.ctx, self.caller).settle(&result, members, offsets.clone());
            // The submitter detects a lost store from the link's state.
            if let Some(error) = &result.error
                && self.ctx.recover(error, name, *topic, sent.primary).changes_primary()
            {
                self.broken.cancel();
            }
            // After the discard of a stranded batch, the primary rejects the rest of the stream.
            let stops =
                |error: &PushError| error.is_transient() || (error.is_conflict() && sent.progress.has_expiry);
            if sent.whole.is_none() && result.error.as_ref().is_some_and(stops) {
                self.broken.cancel();
            }
            let result = for_stream(result, self.broken);
            match &mut sent.whole {
                None => queue(result, members, offsets),
                Some(whole) => whole.record(offsets.start, result),
            }
        }
        if sent.progress.is_done() {
            if let Some(whole) = &mut sent.whole {
                let members = &sent.members[0];
                queue(whole.take_result(), members, members.offsets());
                if let Some(push_time_ms) = whole.push_time_ms {
                    self.push_times_ms.insert(members.index(0), push_time_ms);
                }
            }
            self.checks.remove(&(sent.progress.check_at(), first));
            self.in_flight.remove(&first);
        }
    }
}

/// Returns the result for the client. Cancels `broken` if the bucket has moved to another store, because the old one
/// rejects the rest of this stream, even after it has become a replica again.
fn for_stream(mut result: MessageResult, broken: &CancellationToken) -> MessageResult {
    if let Some(PushError::Rejected(Rejection::NotReplica, _)) = result.error {
        result.error = Some(PushError::RejectedToKeepOrder);
        broken.cancel();
    }
    result
}
