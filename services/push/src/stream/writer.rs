//! The writing half of a PushStream. It turns outcomes into results and sends them to the client.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt as _;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use trunkline_ports::{Caller, Responder, Span};
use trunkline_types::{NodeId, TopicId, TopicName};
use trunkline_wire::Status;
use trunkline_wire::v1::{PushStreamResponse, PushStreamResult};

use super::window::WindowPermit;
use crate::append::{AppendOutcome, AppendUpdate};
use crate::context::PushContext;
use crate::error::{PushError, Recovery};
use crate::progress::{MessageProgress, MessageResult, Step};
use crate::upload::Upload;

/// Maximum number of results in one response.
const RESULTS_MAX: usize = 1_000;

/// An event for the writer. The numbers are stream indexes.
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all events are `Sent`, and a box would cost an allocation each"
)]
pub(super) enum StreamEvent<'a> {
    /// A message is about to be sent to its coordinator. This event precedes the message's first outcome.
    Sent(u64, InFlightMessage<'a>),
    /// A message was rejected without being sent to a store.
    Rejected(u64, PushError),
    /// No more messages follow. The stream ends with this result once all messages in flight have completed.
    Ended(Result<(), PushError>),
}

/// A message that was sent to its coordinator and has no result yet.
pub(super) struct InFlightMessage<'a> {
    pub(super) topic: (TopicName, TopicId),
    pub(super) coordinator: NodeId,
    pub(super) progress: MessageProgress,
    pub(super) since: Instant,
    pub(super) deadline: Instant,
    pub(super) permit: WindowPermit<'a>,
    /// The span of the message's batch, which ends with the batch's last message.
    pub(super) _span: Option<Span>,
    /// The upload of a large payload. The store keeps the chunks while it is open.
    pub(super) _upload: Option<Box<Upload>>,
}

/// Tracks the messages in flight on one PushStream and sends their results.
pub(super) struct Writer<'a> {
    ctx: &'a PushContext,
    caller: &'a Caller,
    events: mpsc::Receiver<StreamEvent<'a>>,
    updates: mpsc::Receiver<AppendUpdate>,
    broken: &'a CancellationToken,
    /// The messages in flight, by index.
    in_flight: BTreeMap<u64, InFlightMessage<'a>>,
    /// Their deadlines and indexes. The order can differ from index order, because large messages have a
    /// longer timeout.
    deadlines: BTreeSet<(Instant, u64)>,
    /// Polls of the replicas, each for the message with the returned index.
    polls: FuturesUnordered<BoxFuture<'a, (u64, Vec<AppendOutcome>)>>,
    results: Vec<PushStreamResult>,
    ended: Option<Result<(), PushError>>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        ctx: &'a PushContext,
        caller: &'a Caller,
        events: mpsc::Receiver<StreamEvent<'a>>,
        updates: mpsc::Receiver<AppendUpdate>,
        broken: &'a CancellationToken,
    ) -> Self {
        Self {
            ctx,
            caller,
            events,
            updates,
            broken,
            in_flight: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            polls: FuturesUnordered::new(),
            results: Vec::new(),
            ended: None,
        }
    }

    pub(super) async fn run(mut self, responses: Responder<PushStreamResponse>) -> Result<(), PushError> {
        loop {
            self.wait().await;
            self.drain_queued();
            // All messages in flight can time out at once, so there may be more results than fit in one response.
            while !self.results.is_empty() {
                let count = self.results.len().min(RESULTS_MAX);
                let response = PushStreamResponse { results: self.results.drain(..count).collect() };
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
            Some(update) = self.updates.recv() => self.step(update.index, update.outcome),
            Some((index, outcomes)) = self.polls.next() => {
                for outcome in outcomes {
                    self.step(index, outcome);
                }
            }
            Some(()) = OptionFuture::from(next_deadline.map(sleep_until)) => self.expire_timed_out(),
            else => {}
        }
    }

    /// Handles the events that are already queued, so that their results share a response.
    fn drain_queued(&mut self) {
        while self.results.len() < RESULTS_MAX {
            if let Ok(event) = self.events.try_recv() {
                self.on_event(event);
            } else if let Ok(update) = self.updates.try_recv() {
                self.step(update.index, update.outcome);
            } else {
                return;
            }
        }
    }

    fn on_event(&mut self, event: StreamEvent<'a>) {
        match event {
            StreamEvent::Sent(index, message) => {
                self.deadlines.insert((message.deadline, index));
                self.in_flight.insert(index, message);
            }
            StreamEvent::Rejected(index, error) => self.push_result(index, MessageResult::failed(error)),
            StreamEvent::Ended(result) => self.ended = Some(result),
        }
    }

    fn step(&mut self, index: u64, outcome: AppendOutcome) {
        let Some(message) = self.in_flight.get_mut(&index) else { return };
        if matches!(outcome, AppendOutcome::Lost) {
            self.broken.cancel();
        }
        match message.progress.step(outcome) {
            Step::Wait => {}
            Step::Done(result) => self.complete(index, result),
            Step::PollReplicas(receipt) => {
                let poll = self.ctx.replicas.poll(receipt, message.progress.level(), message.deadline);
                self.polls.push(Box::pin(async move { (index, poll.await) }));
            }
        }
    }

    /// Completes every message whose deadline has passed.
    fn expire_timed_out(&mut self) {
        let now = Instant::now();
        while let Some((_, index)) = self.deadlines.first().copied().filter(|(deadline, _)| *deadline <= now)
        {
            let result = self.in_flight.get(&index).map(|message| message.progress.timed_out());
            self.complete(index, result.unwrap_or_default());
        }
    }

    fn complete(&mut self, index: u64, result: MessageResult) {
        let Some(message) = self.in_flight.remove(&index) else { return };
        self.deadlines.remove(&(message.deadline, index));
        self.ctx.metrics.record_result(message.progress.level(), &result, message.since);
        if result.is_not_stored() {
            self.ctx.quotas.refund(self.caller, [message.permit.charged_bytes]);
        }
        let (name, topic) = &message.topic;
        match result.error.as_ref().map_or(Recovery::None, PushError::recovery) {
            Recovery::LookUpTopic => self.ctx.topics.mark_deleted(name, *topic),
            Recovery::FailOver => {
                if self.ctx.coordinators.fail_over(message.coordinator, topic.bucket()).is_some() {
                    self.broken.cancel();
                }
            }
            // The submitter detects a lost store from the link's state.
            Recovery::Retry | Recovery::None => {}
        }
        self.push_result(index, result);
    }

    fn push_result(&mut self, index: u64, result: MessageResult) {
        self.results.push(PushStreamResult { index, result: Some(result.into()) });
    }
}
