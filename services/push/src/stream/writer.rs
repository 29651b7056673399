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

use super::{Note, Place};
use crate::handle::Server;
use crate::link::Told;
use crate::progress::{Outcome, Progress, Step};
use crate::push::{Refusal, refusal};
use crate::upload::Upload;

/// Maximum number of results in one response.
const RESULTS_MAX: usize = 1_000;

/// A message that was sent to its coordinator and has no result yet.
struct Begun {
    topic: (TopicName, TopicId),
    node: NodeId,
    progress: Progress,
    since: Instant,
    until: Instant,
    _place: Place,
    _span: Option<Span>,
    _upload: Option<Box<Upload>>,
}

/// A poll of the replicas for the message with the given index.
type Asked = BoxFuture<'static, (u64, Option<Vec<Outcome>>)>;

/// Tracks the messages in flight on one PushStream and sends their results.
pub(super) struct Writer<'a> {
    server: &'a Server,
    noted: mpsc::Receiver<Note>,
    told: mpsc::Receiver<Told>,
    broken: CancellationToken,
    /// The messages in flight, by index.
    begun: BTreeMap<u64, Begun>,
    /// Their deadlines and indexes. The order can differ from index order, because large messages have a
    /// longer timeout.
    deadlines: BTreeSet<(Instant, u64)>,
    asking: FuturesUnordered<Asked>,
    results: Vec<PushStreamResult>,
    ended: Option<Result<(), Status>>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        server: &'a Server,
        noted: mpsc::Receiver<Note>,
        told: mpsc::Receiver<Told>,
        broken: CancellationToken,
    ) -> Self {
        Self {
            server,
            noted,
            told,
            broken,
            begun: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            asking: FuturesUnordered::new(),
            results: Vec::new(),
            ended: None,
        }
    }

    pub(super) async fn run(mut self, responses: Responder<PushStreamResponse>) -> Result<(), Status> {
        loop {
            self.wait().await;
            self.gather();
            // All messages in flight can time out at once, so there may be more results than fit in one response.
            while !self.results.is_empty() {
                let count = self.results.len().min(RESULTS_MAX);
                let response = PushStreamResponse { results: self.results.drain(..count).collect() };
                if responses.send(&response).await.is_err() {
                    return Err(Status::cancelled("the caller is gone"));
                }
            }
            if self.begun.is_empty()
                && let Some(ended) = self.ended.take()
            {
                return ended;
            }
        }
    }

    /// Waits for one event. Reader events take priority, so that a message is registered before its first
    /// outcome is handled.
    async fn wait(&mut self) {
        let overdue = self.deadlines.first().map(|&(until, _)| until);
        tokio::select! {
            biased;
            Some(note) = self.noted.recv() => self.note(note),
            Some(told) = self.told.recv() => self.step(told.index, told.outcome),
            Some((index, outcomes)) = self.asking.next() => {
                for outcome in outcomes.into_iter().flatten() {
                    self.step(index, outcome);
                }
            }
            () = at(overdue) => self.give_up(),
        }
    }

    /// Handles the events that are already queued, so that their results share a response.
    fn gather(&mut self) {
        while self.results.len() < RESULTS_MAX {
            if let Ok(note) = self.noted.try_recv() {
                self.note(note);
            } else if let Ok(told) = self.told.try_recv() {
                self.step(told.index, told.outcome);
            } else {
                return;
            }
        }
    }

    fn note(&mut self, note: Note) {
        match note {
            Note::Begun { index, topic, node, progress, since, until, place, span, upload } => {
                let (_place, _span, _upload) = (place, span, upload);
                let begun = Begun { topic, node, progress, since, until, _place, _span, _upload };
                self.deadlines.insert((until, index));
                self.begun.insert(index, begun);
            }
            Note::Refused { index, result } => {
                self.results.push(PushStreamResult { index, result: Some(result) })
            }
            Note::Ended(how) => self.ended = Some(how),
        }
    }

    fn step(&mut self, index: u64, outcome: Outcome) {
        let Some(begun) = self.begun.get_mut(&index) else { return };
        if matches!(outcome, Outcome::Lost) {
            self.broken.cancel();
        }
        match begun.progress.step(outcome) {
            Step::Wait => {}
            Step::Done(result) => self.done(index, result),
            Step::Ask(receipt) => self.ask(index, receipt),
        }
    }

    fn ask(&mut self, index: u64, receipt: Receipt) {
        let Some(begun) = self.begun.get(&index) else { return };
        let (server, level, until) = (self.server.clone(), begun.progress.level(), begun.until);
        self.asking.push(Box::pin(async move { (index, server.follow(receipt, level, until).await) }));
    }

    /// Completes every message whose deadline has passed.
    fn give_up(&mut self) {
        let now = Instant::now();
        while let Some((_, index)) = self.deadlines.first().copied().filter(|(until, _)| *until <= now) {
            let result = self.begun.get(&index).map(|begun| begun.progress.overdue());
            self.done(index, result.unwrap_or_default());
        }
    }

    fn done(&mut self, index: u64, result: PushResult) {
        let Some(begun) = self.begun.remove(&index) else { return };
        self.deadlines.remove(&(begun.until, index));
        self.server.metrics.answered(begun.progress.level(), &result, begun.since);
        if let Some(error) = result.error.as_ref().map(from_message)
            && is_not_stored(&error)
        {
            self.refused(&begun, &error);
        }
        self.results.push(PushStreamResult { index, result: Some(result) });
    }

    /// Reacts to a "not stored" error: evicts a deleted topic from the cache, or fails over and ends the
    /// stream.
    fn refused(&self, begun: &Begun, why: &Status) {
        let (name, topic) = &begun.topic;
        match refusal(why) {
            Refusal::TopicEnded => self.server.topics.forget(name, *topic),
            Refusal::StoreUnfit => {
                if self.server.coordinators.instead_of(begun.node, topic.bucket()).is_some() {
                    self.broken.cancel();
                }
            }
            // The reader detects a lost store from the link's state.
            Refusal::StoreGone | Refusal::Final => {}
        }
    }
}

async fn at(when: Option<Instant>) {
    match when {
        Some(when) => sleep_until(when).await,
        None => futures::future::pending().await,
    }
}
