//! The writing half of a PushStream. It turns outcomes into results and sends them to the client.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt as _;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use trunkline_api::Status;
use trunkline_api::v1::{AckLevel, PushStreamResponse, PushStreamResult};
use trunkline_ports::Span;
use trunkline_rpc::{Caller, Responder};
use trunkline_types::{NodeId, TopicId, TopicName};

use super::window::WindowPermit;
use crate::append::{AppendOutcome, AppendUpdate};
use crate::context::PushContext;
use crate::error::{PushError, Rejection};
use crate::progress::{MessageProgress, MessageResult, Step};
use crate::spans::SendSpans;
use crate::upload::ClientUpload;

/// Maximum number of results in one response.
const RESULTS_MAX: usize = 1_000;

/// An event for the writer. The numbers are stream indexes.
pub(super) enum StreamEvent<'a> {
    /// The batch that starts at this index is about to be sent. This event precedes the batch's first outcome.
    Sent(u64, InFlightBatch<'a>),
    /// A message was rejected without being sent to a store.
    Rejected(u64, PushError),
    /// The reader waits for a rate quota.
    Throttled,
    /// No more messages follow. The stream ends with this result once all messages in flight have completed.
    Ended(Result<(), PushError>),
}

/// Messages that were sent to their coordinator together, and of which at least one has no result yet.
pub(super) struct InFlightBatch<'a> {
    pub(super) topic: (TopicName, TopicId),
    pub(super) coordinator: NodeId,
    pub(super) level: AckLevel,
    /// The progress of each message, or `None` once it has a result.
    pub(super) messages: Vec<Option<MessageProgress>>,
    /// The number of messages without a result.
    pub(super) remaining: usize,
    /// For each message, the bytes to refund to the caller's quota if it is not stored.
    pub(super) charged_bytes: Vec<u64>,
    pub(super) since: Instant,
    pub(super) deadline: Instant,
    pub(super) _permit: Option<WindowPermit<'a>>,
    pub(super) _span: Option<Span>,
    /// The upload of a large payload. The store keeps the chunks while it is open.
    pub(super) _upload: Option<Box<ClientUpload>>,
}

/// Tracks the messages in flight on one PushStream and sends their results.
pub(super) struct Writer<'a> {
    ctx: &'a PushContext,
    caller: &'a Caller,
    spans: &'a SendSpans<'a>,
    events: mpsc::Receiver<StreamEvent<'a>>,
    updates: mpsc::Receiver<Vec<AppendUpdate>>,
    broken: &'a CancellationToken,
    /// The batches in flight, by the index of their first message.
    in_flight: BTreeMap<u64, InFlightBatch<'a>>,
    /// Their deadlines and indexes. The order can differ from index order, because large messages have a
    /// longer timeout.
    deadlines: BTreeSet<(Instant, u64)>,
    /// Polls of the replicas, each for one message.
    polls: FuturesUnordered<BoxFuture<'a, Vec<AppendUpdate>>>,
    results: Vec<PushStreamResult>,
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
        updates: mpsc::Receiver<Vec<AppendUpdate>>,
        broken: &'a CancellationToken,
    ) -> Self {
        Self {
            ctx,
            caller,
            spans,
            events,
            updates,
            broken,
            in_flight: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            polls: FuturesUnordered::new(),
            results: Vec::new(),
            is_throttled: false,
            ended: None,
        }
    }

    pub(super) async fn run(mut self, responses: Responder<PushStreamResponse>) -> Result<(), PushError> {
        loop {
            self.wait().await;
            self.drain_queued();
            self.spans.finish(self.results.iter().filter_map(|one| Some((one.index, one.result.as_ref()?))));
            // All messages in flight can time out at once, so there may be more results than fit in one response.
            while !self.results.is_empty() || self.is_throttled {
                let count = self.results.len().min(RESULTS_MAX);
                let throttled = std::mem::take(&mut self.is_throttled);
                let response =
                    PushStreamResponse { results: self.results.drain(..count).collect(), throttled };
                if responses.send(&response).await.is_err() {
                    return Err(PushError::ClientStream(Status::cancelled("the caller is gone")));
                }
            }
            if self.in_flight.is_empty()
                && let Some(ended) = self.ended.take()
            {
                return ended;
            }
        }
    }

    /// Waits for one event. Stream events take priority, so that a message is registered before its first
    /// outcome is handled.
    async fn wait(&mut self) {
        let next_deadline = self.deadlines.first().map(|&(deadline, _)| deadline);
        tokio::select! {
            biased;
            Some(event) = self.events.recv() => self.on_event(event),
            Some(updates) = self.updates.recv() => self.step(updates),
            Some(updates) = self.polls.next() => self.step(updates),
            Some(()) = OptionFuture::from(next_deadline.map(sleep_until)) => self.expire_timed_out(),
            else => {}
        }
    }

    /// Handles the events that are already queued, so that their results share a response.
    fn drain_queued(&mut self) {
        while self.results.len() < RESULTS_MAX {
            if let Ok(event) = self.events.try_recv() {
                self.on_event(event);
            } else if let Ok(updates) = self.updates.try_recv() {
                self.step(updates);
            } else {
                return;
            }
        }
    }

    fn on_event(&mut self, event: StreamEvent<'a>) {
        match event {
            StreamEvent::Sent(first, batch) => {
                self.deadlines.insert((batch.deadline, first));
                self.in_flight.insert(first, batch);
            }
            StreamEvent::Rejected(index, error) => {
                self.results.push(stream_result(index, MessageResult::failed(error), self.broken));
            }
            StreamEvent::Throttled => self.is_throttled = true,
            StreamEvent::Ended(result) => self.ended = Some(result),
        }
    }

    /// Applies outcomes that all belong to the same batch.
    fn step(&mut self, updates: Vec<AppendUpdate>) {
        let found = updates.first().and_then(|update| self.in_flight.range_mut(..=update.index).next_back());
        let Some((&first, batch)) = found else { return };
        let mut results = Vec::with_capacity(updates.len());
        for AppendUpdate { index, outcome } in updates {
            let offset = usize::try_from(index - first).unwrap_or(usize::MAX);
            let Some(Some(progress)) = batch.messages.get_mut(offset) else { continue };
            if matches!(outcome, AppendOutcome::Lost) {
                self.broken.cancel();
            }
            match progress.step(outcome) {
                Step::Wait => {}
                Step::Done(result) => {
                    batch.messages[offset] = None;
                    results.push((offset, result));
                }
                Step::PollReplicas(receipt) => {
                    let poll = self.ctx.replicas.poll(self.caller, receipt, batch.level, batch.deadline);
                    self.polls.push(Box::pin(async move {
                        poll.await.into_iter().map(|outcome| AppendUpdate { index, outcome }).collect()
                    }));
                }
            }
        }
        self.complete(first, results);
    }

    /// Completes every message whose deadline has passed.
    fn expire_timed_out(&mut self) {
        let now = Instant::now();
        while let Some((_, first)) = self.deadlines.first().copied().filter(|(deadline, _)| *deadline <= now)
        {
            let messages = self.in_flight[&first].messages.iter().enumerate();
            let results =
                messages.filter_map(|(offset, progress)| Some((offset, progress.as_ref()?.timed_out())));
            self.complete(first, results.collect());
        }
    }

    /// Queues the final results of messages of the batch that starts at index `first`. Each result comes with its
    /// message's offset in the batch.
    fn complete(&mut self, first: u64, results: Vec<(usize, MessageResult)>) {
        if results.is_empty() {
            return;
        }
        let batch = self.in_flight.get_mut(&first).expect("a batch is in flight until its last result");
        batch.remaining -= results.len();
        self.ctx.metrics.record_results(batch.level, results.iter().map(|(_, result)| result), batch.since);
        let (name, topic) = &batch.topic;
        for (offset, result) in results {
            if result.is_not_stored() {
                self.ctx.stream_quotas.refund(self.caller, [batch.charged_bytes[offset]]);
            }
            // The submitter detects a lost store from the link's state.
            if let Some(error) = &result.error
                && self.ctx.recover(error, name, *topic, batch.coordinator).changes_coordinator()
            {
                self.broken.cancel();
            }
            self.results.push(stream_result(first + offset as u64, result, self.broken));
        }
        if batch.remaining == 0 {
            self.deadlines.remove(&(batch.deadline, first));
            self.in_flight.remove(&first);
        }
    }
}

/// Returns the result for the client. Cancels `broken` if the bucket has moved to another store, because the old one
/// rejects the rest of this stream, even after it has become a replica again.
fn stream_result(index: u64, mut result: MessageResult, broken: &CancellationToken) -> PushStreamResult {
    if let Some(PushError::Rejected(Rejection::NotReplica, _)) = result.error {
        result.error = Some(PushError::RejectedToKeepOrder);
        broken.cancel();
    }
    PushStreamResult { index, result: Some(result.into()) }
}
