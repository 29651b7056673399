//! The client of the message stores.
//!
//! A read goes to the local replicas first, in rank order. It goes to another datacenter if no local replica
//! can serve it, or if an ordered message stays unreadable locally. `lag` tracks such lagging stores. `times`
//! maps between message IDs and commit times.

mod late;
mod times;

use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tokio::time::Instant;
use tracing::warn;
use trunkline_types::limits::SILENCE_MAX;
use trunkline_types::{TopicId, checksum};
use trunkline_wire::convert::timestamp;
use trunkline_wire::internal::store_service::READ;
use trunkline_wire::internal::{ChunkedPayload, ReadRequest, ReadResponse, Record, RecordBody};
use trunkline_wire::{Code, Message, Status, v1};

use crate::error;
use crate::metrics::Metrics;
use crate::nearest::{Candidate, Nearest};
use crate::read_link::{Answer, Ask, ReadLinks};
use crate::trace;
use late::Late;

/// A message ID above all real ones, and far from overflowing. A read from it returns only the topic's
/// bounds.
const BEYOND: u64 = 1 << 62;
/// Minimum pause after a long poll that returned early without messages.
const PAUSE: Duration = Duration::from_millis(100);

/// The parameters of a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) topic: TopicId,
    /// The first message ID to read.
    pub(crate) from: u64,
    pub(crate) messages_max: u64,
    pub(crate) bytes_max: u64,
    /// How long to wait for a first message.
    pub(crate) wait: Duration,
}

/// The result of a read: zero or more consecutive messages, and the topic's bounds.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// The ID of the first message in `messages`.
    pub(crate) first_id: u64,
    pub(crate) messages: Vec<v1::ReceivedMessage>,
    /// The highest ID up to which the store can serve every message.
    pub(crate) watermark: u64,
    /// The lowest ID that has not expired.
    pub(crate) earliest: u64,
    /// Whether message `first_id` was declared lost. `messages` is then empty.
    pub(crate) lost: bool,
}

impl Batch {
    /// Returns the first ID at or after `from` that this batch does not report as expired or lost.
    pub(crate) fn first_kept(&self, from: u64) -> u64 {
        if self.lost { self.first_id + 1 } else { from.max(self.earliest) }
    }

    /// Returns whether the batch has neither messages nor expired or lost IDs for a reader at `from`.
    pub(crate) fn is_empty(&self, from: u64) -> bool {
        self.messages.is_empty() && self.first_kept(from) == from
    }
}

/// The reason that no store could serve a read.
#[derive(Debug, Error)]
pub(crate) enum ReadError {
    #[error("the topic is deleted")]
    Deleted,
    #[error("message {0} is corrupt on every replica")]
    Damaged(u64),
    /// No store served the read. Holds the last error, if there was one.
    #[error("no store could be read")]
    Unreachable(#[source] Option<Status>),
}

/// The outcome of a read from one store.
enum Said {
    Batch(Batch),
    /// There is no message yet.
    Nothing(Batch),
    /// The store has lacked an ordered message for too long. Another store may have it.
    Late(Batch),
    UnknownTopic,
    Deleted,
    /// The first record is corrupt.
    Damaged,
}

/// Reads from the stores, with failover between replicas.
pub(crate) struct Stores {
    nearest: Nearest,
    links: ReadLinks,
    late: Late,
    metrics: Metrics,
}

impl Stores {
    pub(crate) fn new(nearest: Nearest, metrics: Metrics) -> Arc<Self> {
        let links = ReadLinks::new(nearest.host().clone());
        Arc::new(Self { nearest, links, late: Late::default(), metrics })
    }

    /// Reads messages from `range.from` on, and waits up to `range.wait` for the first one. Returns an empty
    /// batch if none arrives.
    pub(crate) async fn read(&self, span: Span) -> Result<Batch, ReadError> {
        let until = Instant::now() + span.wait;
        let (mut damaged, mut failed, mut nothing) = (0, None, None);
        let candidates = self.candidates(span.topic);
        for (index, candidate) in candidates.iter().enumerate() {
            // Only the nearest responding store is long-polled. The others are only checked for messages that
            // it lacks.
            let waits = nothing.is_none() && damaged == 0;
            let said = self.read_at(candidate, span, if waits { until } else { Instant::now() }).await;
            match said {
                Ok(Said::Batch(batch)) => {
                    self.count_elsewhere(candidate);
                    return Ok(batch);
                }
                Ok(Said::Nothing(batch)) => {
                    nothing.get_or_insert(batch);
                    if waits {
                        break;
                    }
                }
                Ok(Said::Late(batch)) => drop(nothing.get_or_insert(batch)),
                Ok(Said::UnknownTopic) => {
                    // If no local store knows the topic yet, it was just created and counts as empty.
                    if !candidates[index + 1..].iter().any(|other| other.is_local) {
                        nothing.get_or_insert(Batch { first_id: span.from, ..Batch::default() });
                    }
                }
                Ok(Said::Deleted) => return Err(ReadError::Deleted),
                Ok(Said::Damaged) => damaged += 1,
                Err(error) => failed = Some(error),
            }
        }
        match nothing {
            Some(batch) if damaged == 0 => {
                self.pace(until).await;
                Ok(batch)
            }
            _ if damaged == candidates.len() && damaged > 0 => Err(ReadError::Damaged(span.from)),
            _ => Err(ReadError::Unreachable(failed)),
        }
    }

    /// Returns a batch without messages that has the topic's watermark and earliest ID.
    ///
    /// The values come from the nearest store that knows the topic and has all its ordered messages, or else
    /// from the least lagging local store. Both are 0 if no store knows the topic.
    pub(crate) async fn ends(&self, topic: TopicId, deadline: Instant) -> Result<Batch, Status> {
        let (mut failed, mut answered) = (None, false);
        let mut behind: Option<Batch> = None;
        for candidate in self.nearest.stores(topic.bucket()).iter() {
            if behind.is_some() && !candidate.is_local {
                break;
            }
            let until = deadline.min(Instant::now() + SILENCE_MAX);
            match self.beyond(candidate, topic, until).await {
                Ok(response) if response.unknown_topic => answered = true,
                Ok(response) => {
                    let (watermark, earliest) = (response.watermark, response.earliest);
                    let ends = Batch { watermark, earliest, ..Batch::default() };
                    if watermark >= response.indexed {
                        return Ok(ends);
                    }
                    // This store lacks records, for example after downtime or because it is new. Its sibling
                    // may have them.
                    if behind.as_ref().is_none_or(|other| other.watermark < watermark) {
                        behind = Some(ends);
                    }
                }
                Err(error) => failed = Some(error),
            }
        }
        if let Some(ends) = behind {
            return Ok(ends);
        }
        match failed {
            Some(error) if !answered && error::is_of_the_way(&error) => {
                Err(error::out_of_time("no store of the topic could be reached"))
            }
            Some(error) if !answered => Err(error),
            _ => Ok(Batch::default()),
        }
    }

    /// Returns the highest watermark among all reachable stores of the topic, or 0 if there is none.
    pub(crate) async fn watermark_highest(&self, topic: TopicId, deadline: Instant) -> u64 {
        let until = deadline.min(Instant::now() + SILENCE_MAX);
        let candidates = self.nearest.stores(topic.bucket());
        let asked = candidates.iter().map(|candidate| self.beyond(candidate, topic, until));
        let answers = futures::future::join_all(asked).await;
        answers.into_iter().flatten().map(|response| response.watermark).max().unwrap_or(0)
    }

    /// Returns the stores in the order to try them. Local stores that lag on this topic come after the other
    /// local ones.
    fn candidates(&self, topic: TopicId) -> Arc<[Candidate]> {
        let candidates = self.nearest.stores(topic.bucket());
        let is_late = |candidate: &Candidate| self.late.is_late(candidate.node, topic);
        let here = candidates.iter().take_while(|candidate| candidate.is_local).count();
        if !candidates[..here].iter().any(is_late) {
            return candidates;
        }
        let mut candidates = candidates.to_vec();
        candidates[..here].sort_by_key(is_late);
        candidates.into()
    }

    /// Reads from one store. Waits until `until` for a first message, unless the store is lagging.
    async fn read_at(&self, candidate: &Candidate, span: Span, until: Instant) -> Result<Said, Status> {
        let (store, topic) = (candidate.node, span.topic);
        // A store that was lagging first gets an immediate read, to check whether it has caught up.
        let mut may_wait = !self.late.is_late(store, topic);
        loop {
            let wait =
                if may_wait { until.saturating_duration_since(Instant::now()) } else { Duration::ZERO };
            let (answer, ended_wait) = self.ask(candidate, span, wait).await;
            self.note(candidate, answer.as_ref().err());
            let response = match answer {
                // The store detected that the first record is corrupt.
                Err(error) if error.code() == Code::DataLoss => return Ok(Said::Damaged),
                answer => answer?,
            };
            self.late.can_read(store, topic, response.watermark);
            match self.decode(span, &response, candidate) {
                Said::Nothing(batch) => {
                    // A store ends a long poll for an ordered but missing message only after the message is
                    // overdue.
                    let lacks = response.indexed >= span.from;
                    if lacks && self.late.lacks(store, topic, span.from, ended_wait) {
                        return Ok(Said::Late(batch));
                    }
                    if may_wait || Instant::now() >= until {
                        return Ok(Said::Nothing(batch));
                    }
                    may_wait = true;
                }
                said => return Ok(said),
            }
        }
    }

    /// Sends a read that waits up to `wait` for a first message. Also returns whether the store itself ended
    /// the long poll.
    async fn ask(&self, to: &Candidate, span: Span, wait: Duration) -> (Answer, bool) {
        let ask = |waits, until| {
            let ask = Ask {
                topic: span.topic,
                from: span.from,
                messages_max: u32::try_from(span.messages_max).unwrap_or(u32::MAX),
                bytes_max: span.bytes_max,
                waits,
                traceparent: trace::current(),
            };
            self.links.ask(to.node, &to.peer, ask, until)
        };
        if !wait.is_zero() {
            let answer = ask(true, Instant::now() + wait).await;
            if answer.as_ref().err().is_none_or(|error| error.code() != Code::DeadlineExceeded) {
                return (answer, true);
            }
        }
        // There was no wait, or it timed out. An immediate read returns the store's current bounds.
        (ask(false, Instant::now() + SILENCE_MAX).await, false)
    }

    /// Reads past the end of the topic, which returns its bounds and no messages.
    async fn beyond(&self, to: &Candidate, topic: TopicId, until: Instant) -> Result<ReadResponse, Status> {
        let host = self.nearest.host();
        let request = ReadRequest {
            envelope: Some(host.envelope()),
            topic_id: topic.0,
            from: BEYOND,
            max_messages: 1,
            max_bytes: 1,
        };
        let answer = host.network.call(&to.peer, READ, &request, trace::until(until)).await;
        self.note(to, answer.as_ref().err());
        answer
    }

    /// Ranks store `to` last if `error` shows that it is unreachable.
    fn note(&self, to: &Candidate, failed: Option<&Status>) {
        if failed.is_some_and(error::is_silence) {
            self.nearest.avoid(to.node);
        }
    }

    /// Verifies and decodes a store's response, up to the limits of `range` or the first corrupt record.
    fn decode(&self, span: Span, response: &ReadResponse, from: &Candidate) -> Said {
        if response.topic_deleted {
            return Said::Deleted;
        }
        if response.unknown_topic {
            return Said::UnknownTopic;
        }
        let (watermark, earliest) = (response.watermark, response.earliest);
        let first_id = response.first_id;
        // A shared response may exceed this caller's limits.
        let most = usize::try_from(span.messages_max).unwrap_or(usize::MAX);
        let (mut messages, mut bytes) = (Vec::with_capacity(response.records.len().min(most)), 0);
        for (id, record) in (first_id..).zip(&response.records).take(most) {
            bytes += record.body.len() as u64;
            if bytes > span.bytes_max && !messages.is_empty() {
                break;
            }
            let Some(message) = message(id, record) else {
                self.metrics.damaged.inc();
                warn!(topic = %span.topic, id, store = %from.node, "corrupt record, trying another replica");
                if messages.is_empty() {
                    return Said::Damaged;
                }
                break;
            };
            messages.push(message);
        }
        let batch = Batch { first_id, messages, watermark, earliest, lost: response.lost };
        if batch.is_empty(span.from) { Said::Nothing(batch) } else { Said::Batch(batch) }
    }

    fn count_elsewhere(&self, candidate: &Candidate) {
        if !candidate.is_local {
            self.metrics.reads_elsewhere.inc();
        }
    }

    /// Sleeps briefly, so that early empty responses do not cause a busy loop.
    async fn pace(&self, until: Instant) {
        tokio::time::sleep_until(until.min(Instant::now() + PAUSE)).await;
    }
}

/// Decodes a record. Returns `None` if it is corrupt.
fn message(id: u64, record: &Record) -> Option<v1::ReceivedMessage> {
    if checksum(&record.body) != record.checksum {
        return None;
    }
    let body = RecordBody::decode(record.body.clone()).ok()?;
    let message = v1::Message {
        payload: body.payload,
        key: body.key,
        attributes: body.attributes,
        ..v1::Message::default()
    };
    let push_time = timestamp::from_ms(body.push_time_ms);
    let large = body.large.as_ref().map(ChunkedPayload::public);
    Some(v1::ReceivedMessage { message_id: id, message: Some(message), push_time: Some(push_time), large })
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Deleted => trunkline_wire::status::not_found("the topic is deleted"),
            ReadError::Damaged(id) => error::damaged(id),
            ReadError::Unreachable(Some(status)) if status.code() == Code::ResourceExhausted => status,
            ReadError::Unreachable(_) => error::out_of_time("no store could be read"),
        }
    }
}
