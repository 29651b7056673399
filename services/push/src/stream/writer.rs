//! The writing half of a PushStream. It turns outcomes into results and sends them to the client.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use trunkline_ports::{Responder, Span};
use trunkline_types::{NodeId, Receipt, TopicId, TopicName};
use trunkline_wire::Status;
use trunkline_wire::status::{from_message, is_not_stored};
use trunkline_wire::v1::{PushResult, PushStreamResponse, PushStreamResult};

use super::{ReaderEvent, WindowPermit};
use crate::handle::Server;
use crate::link::AppendUpdate;
use crate::progress::{AppendOutcome, MessageProgress, Step};
use crate::push::{FailureKind, classify_failure};
use crate::upload::Upload;

/// Maximum number of results in one response.
const RESULTS_MAX: usize = 1_000;

/// A message that was sent to its coordinator and has no result yet.
struct InFlightMessage {
    topic: (TopicName, TopicId),
    node: NodeId,
    progress: MessageProgress,
    since: Instant,
    deadline: Instant,
    _permit: WindowPermit,
    _span: Option<Span>,
    _upload: Option<Box<Upload>>,
}

/// A poll of the replicas for the message with the given index.
type ReplicaPoll = BoxFuture<'static, (u64, Option<Vec<AppendOutcome>>)>;

/// Tracks the messages in flight on one PushStream and sends their results.
pub(super) struct Writer<'a> {
    server: &'a Server,
    events: mpsc::Receiver<ReaderEvent>,
    updates: mpsc::Receiver<AppendUpdate>,
    broken: CancellationToken,
    /// The messages in flight, by index.
    in_flight: BTreeMap<u64, InFlightMessage>,
    /// Their deadlines and indexes. The order can differ from index order, because large messages have a
    /// longer timeout.
    deadlines: BTreeSet<(Instant, u64)>,
    polls: FuturesUnordered<ReplicaPoll>,
    results: Vec<PushStreamResult>,
    ended: Option<Result<(), Status>>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        server: &'a Server,
        events: mpsc::Receiver<ReaderEvent>,
        updates: mpsc::Receiver<AppendUpdate>,
        broken: CancellationToken,
    ) -> Self {
        Self {
            server,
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

    pub(super) async fn run(mut self, responses: Responder<PushStreamResponse>) -> Result<(), Status> {
        loop {
            self.wait().await;
            self.drain_queued();
            // All messages in flight can time out at once, so there may be more results than fit in one response.
            while !self.results.is_empty() {
                let count = self.results.len().min(RESULTS_MAX);
                let response = PushStreamResponse { results: self.results.drain(..count).collect() };
                if responses.send(&response).await.is_err() {
                    return Err(Status::cancelled("the caller is gone"));
                }
            }
            if self.in_flight.is_empty()
                && let Some(ended) = self.ended.take()
            {
                return ended;
            }
        }
    }

    /// Waits for one event. Reader events take priority, so that a message is registered before its first
    /// outcome is handled.
    async fn wait(&mut self) {
        let next_deadline = self.deadlines.first().map(|&(deadline, _)| deadline);
        tokio::select! {
            biased;
            Some(event) = self.events.recv() => self.on_event(event),
            Some(update) = self.updates.recv() => self.step(update.index, update.outcome),
            Some((index, outcomes)) = self.polls.next() => {
                for outcome in outcomes.into_iter().flatten() {
                    self.step(index, outcome);
                }
            }
            () = sleep_until_some(next_deadline) => self.expire_timed_out(),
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

    fn on_event(&mut self, event: ReaderEvent) {
        match event {
            ReaderEvent::Started { index, topic, node, progress, since, deadline, permit, span, upload } => {
                let (_permit, _span, _upload) = (permit, span, upload);
                let message =
                    InFlightMessage { topic, node, progress, since, deadline, _permit, _span, _upload };
                self.deadlines.insert((deadline, index));
                self.in_flight.insert(index, message);
            }
            ReaderEvent::Rejected { index, result } => {
                self.results.push(PushStreamResult { index, result: Some(result) })
            }
            ReaderEvent::Ended(status) => self.ended = Some(status),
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
            Step::PollReplicas(receipt) => self.poll_replicas(index, receipt),
        }
    }

    fn poll_replicas(&mut self, index: u64, receipt: Receipt) {
        let Some(message) = self.in_flight.get(&index) else { return };
        let (server, level, deadline) = (self.server.clone(), message.progress.level(), message.deadline);
        self.polls
            .push(Box::pin(async move { (index, server.poll_receipt(receipt, level, deadline).await) }));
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

    fn complete(&mut self, index: u64, result: PushResult) {
        let Some(message) = self.in_flight.remove(&index) else { return };
        self.deadlines.remove(&(message.deadline, index));
        self.server.metrics.record_result(message.progress.level(), &result, message.since);
        if let Some(error) = result.error.as_ref().map(from_message)
            && is_not_stored(&error)
        {
            self.on_rejected(&message, &error);
        }
        self.results.push(PushStreamResult { index, result: Some(result) });
    }

    /// Reacts to a "not stored" error: evicts a deleted topic from the cache, or fails over and ends the
    /// stream.
    fn on_rejected(&self, message: &InFlightMessage, status: &Status) {
        let (name, topic) = &message.topic;
        match classify_failure(status) {
            FailureKind::TopicDeleted => self.server.topics.forget(name, *topic),
            FailureKind::StoreRejected => {
                if self.server.coordinators.fail_over(message.node, topic.bucket()).is_some() {
                    self.broken.cancel();
                }
            }
            // The reader detects a lost store from the link's state.
            FailureKind::StoreUnavailable | FailureKind::Permanent => {}
        }
    }
}

async fn sleep_until_some(when: Option<Instant>) {
    match when {
        Some(when) => sleep_until(when).await,
        None => futures::future::pending().await,
    }
}
