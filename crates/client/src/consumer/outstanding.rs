//! The deliveries of a consumer, from their arrival until the application settles them. This module performs no I/O.
//!
//! A delivery is first *buffered*, and then *started*, when the application receives it. These rules decide which
//! deliveries start (see `DeliveryTerms` in the API reference):
//!
//! - The first in the [order of the server](Rank) starts first, unless another message of its key has started and is not
//!   settled.
//! - A message that keeps failing starts after those that have arrived before it.
//! - If a message is not acknowledged, the buffered messages of its key are released. No others can be on their way,
//!   because the stream has `one_batch_per_key`.
//! - A message whose TTL has passed is released.
//! - The whole buffer is released when any of its deliveries may have ended, or has waited for a tenth of its processing
//!   time. Releasing only some would change the order of the messages. A release uses up no attempt.
//! - The first buffered delivery is extended every [`PROBE_INTERVAL`]. A rejection reveals a seek or a failover.
//! - A redelivery of a started or acknowledged message does not start again. Its token replaces the earlier one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_api::convert::{duration, timestamp};
use trunkline_api::status::{from_message, reason, reason_of, retry_after};
use trunkline_api::v1::{
    self, ConsumeExtension, ConsumeNack, ConsumeRequest, ConsumeResponse, DeliveryTerms, ExpiredRange,
};
use trunkline_api::{Code, Status, check};
use trunkline_types::limits::{
    ACK_DEADLINE_DEFAULT, ACK_DEADLINE_MAX, ACK_DEADLINE_MIN, EXPIRED_RANGES_MAX, IN_ORDER_ATTEMPTS_MAX,
    TOKENS_MAX,
};
use trunkline_types::{PartitionedId, hash64};

use super::outcomes::{AckReply, Outcomes, PendingAck};
use crate::batch::single_tokens;
use crate::options::ConsumeOptions;

/// The number of renewals per ack deadline period.
const RENEWALS_PER_DEADLINE: u32 = 3;
/// A delivery starts only while this fraction of the ack deadline is left, which covers its way from the server and that
/// of the next renewal.
const DEADLINE_MARGIN_DIVISOR: u32 = 4;
/// A delivery may wait in the buffer for this fraction of its processing time.
const BUFFER_TIME_DIVISOR: u32 = 10;
/// The time between the extensions that check whether the buffered deliveries have ended.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a rejected ack is sent again, if the server suggests none.
const ACK_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The place of a delivery in the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The value of [`Outstanding::round`] at its arrival.
    round: u64,
    /// `Delivery.order`.
    order: u64,
    id: PartitionedId,
}

/// Identifies a started delivery.
#[derive(Debug)]
pub(super) struct Started {
    id: PartitionedId,
    generation_id: u64,
    /// The token with which the delivery started.
    pub(super) token: Bytes,
    bytes: u64,
}

/// The way in which the application has settled a delivery.
#[derive(Debug)]
pub(super) enum Outcome {
    Ack(AckReply),
    Nack { delay: Option<prost_types::Duration>, error: String },
    Release,
}

/// The next thing to return to the application.
#[derive(Debug)]
pub(super) enum Next {
    Message(Box<v1::Delivery>, Started),
    Expired(ExpiredRange),
}

/// The state of a delivery's deadline extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Renewal {
    Idle,
    /// An extension up to this time is unanswered.
    Sent(Instant),
    /// The delivery has ended. The message may come again.
    Expired,
    /// The delivery has reached a limit on its processing time. If the message comes again, it starts again.
    AtLimit,
    /// The message was acknowledged before its delivery, which therefore never ends.
    Unnecessary,
}

/// A buffered or started delivery.
#[derive(Debug)]
struct Held {
    rank: Rank,
    token: Bytes,
    /// The hash of the message's key, if the key must be processed in order.
    key: Option<u64>,
    received_at: Instant,
    /// The ack deadline that the server has confirmed.
    ends_at: Instant,
    renewal: Renewal,
    /// The token with which the delivery has started, if it has.
    started_as: Option<Bytes>,
}

/// The content of a delivery that has not started.
#[derive(Debug)]
struct Buffered {
    delivery: Box<v1::Delivery>,
    bytes: u64,
    /// How long the delivery may wait in the buffer.
    wait_max: Duration,
    /// The rest of the message's TTL at its arrival.
    ttl: Option<Duration>,
}

/// The state of one consumer. See the [module documentation](self).
#[derive(Debug)]
pub(super) struct Outstanding {
    options: ConsumeOptions,
    /// The deliveries by message. A started one is missing if it belongs to an earlier generation, or has ended at
    /// the limit on its processing time.
    held: BTreeMap<PartitionedId, Held>,
    /// The IDs in `held`, by token.
    ids: BTreeMap<Bytes, PartitionedId>,
    buffer: BTreeMap<Rank, Buffered>,
    /// The keys of the started deliveries in `held`.
    busy_keys: BTreeSet<u64>,
    expired: VecDeque<ExpiredRange>,
    /// The number of started deliveries that are not settled.
    started: u64,
    /// The number of deliveries that have ever started.
    started_total: u64,
    /// The size of the buffered and started messages.
    bytes: u64,
    /// The current limit on buffered and started messages. It shrinks when messages have waited too long in the buffer.
    window: u64,
    /// The terms and the ack deadline of the latest deliveries.
    terms: DeliveryTerms,
    ack_deadline: Duration,
    /// Increases when later deliveries must not overtake the buffered ones: for a new dispatcher, which has its own order,
    /// and for a message that keeps failing, which would otherwise always be first.
    round: u64,
    renew_at: Option<Instant>,
    probed_at: Option<Instant>,
    pub(super) outcomes: Outcomes,
}

impl Outstanding {
    pub(super) fn new(options: ConsumeOptions) -> Self {
        Self {
            options,
            held: BTreeMap::new(),
            ids: BTreeMap::new(),
            buffer: BTreeMap::new(),
            busy_keys: BTreeSet::new(),
            expired: VecDeque::new(),
            started: 0,
            started_total: 0,
            bytes: 0,
            window: options.messages_max.into(),
            terms: DeliveryTerms::default(),
            ack_deadline: ACK_DEADLINE_DEFAULT,
            round: 0,
            renew_at: None,
            probed_at: None,
            outcomes: Outcomes::default(),
        }
    }

    /// Returns whether the application has a delivery that it has not settled.
    pub(super) fn has_started(&self) -> bool {
        self.started > 0
    }

    pub(super) fn window(&self) -> u64 {
        self.window
    }

    /// Doubles the window, because the application has to wait for a message.
    pub(super) fn widen(&mut self) {
        self.window = (2 * self.window).min(self.options.messages_max.into());
    }

    /// Returns the further messages and bytes that the consumer may hold. The bytes are negative after a message that has
    /// exceeded the limit.
    pub(super) fn room(&self) -> (u64, i64) {
        let buffered = self.buffer.len() as u64;
        let wanted = self.options.total_max.unwrap_or(u64::MAX).saturating_sub(self.started_total + buffered);
        let messages = self.window.saturating_sub(self.started + buffered).min(wanted);
        (messages, self.options.bytes_max.cast_signed() - self.bytes.cast_signed())
    }

    /// Applies a response that has arrived at `now`.
    pub(super) fn receive(&mut self, response: ConsumeResponse, now: Instant) {
        if let Some(deadline) = response.ack_deadline.and_then(duration::to_std) {
            self.ack_deadline = deadline.clamp(ACK_DEADLINE_MIN, ACK_DEADLINE_MAX);
            let at = now + self.ack_deadline / RENEWALS_PER_DEADLINE;
            self.renew_at = Some(self.renew_at().map_or(at, |planned| planned.min(at)));
        }
        if let Some(terms) = response.terms {
            self.adopt(terms);
        }
        for delivery in response.deliveries {
            self.add(delivery, now);
        }
        for range in response.expired {
            // The server reports a range again until it is acknowledged.
            if self.expired.len() < EXPIRED_RANGES_MAX && !self.expired.contains(&range) {
                self.expired.push_back(range);
            }
        }
        for token in response.acked.iter().flat_map(single_tokens) {
            self.outcomes.complete_ack(&token, Ok(()));
        }
        for token in &response.extended {
            self.on_extension_result(token, Renewal::Idle, true);
        }
        for error in response.errors {
            self.on_error(&error.token, from_message(&error.status.unwrap_or_default()), now);
        }
    }

    fn adopt(&mut self, terms: DeliveryTerms) {
        let is_new_generation = terms.generation_id != self.terms.generation_id;
        if is_new_generation {
            self.release_all();
            (self.held, self.ids, self.busy_keys) = Default::default();
            self.outcomes.forget_ids();
        } else if terms.dispatcher_id != self.terms.dispatcher_id {
            self.release_endable();
            self.round += 1;
        }
        self.terms = terms;
    }

    fn add(&mut self, delivery: v1::Delivery, now: Instant) {
        let Some(received) = &delivery.message else { return };
        let (id, token, ends_at) =
            (received.partitioned_id(), delivery.token.clone(), now + self.ack_deadline);
        if self.outcomes.ack_again(id, &token) {
            return;
        }
        let is_running = |held: &&mut Held| held.started_as.is_some() && held.renewal != Renewal::AtLimit;
        if let Some(held) = self.held.get_mut(&id).filter(is_running) {
            self.ids.remove(&std::mem::replace(&mut held.token, token.clone()));
            self.ids.insert(token, id);
            (held.ends_at, held.renewal) = (ends_at, Renewal::Idle);
            return;
        }
        self.round += u64::from(delivery.attempt > IN_ORDER_ATTEMPTS_MAX);
        // A message that is still buffered keeps its place before the later messages of its key.
        let round = self.remove(id).map_or(self.round, |earlier| earlier.rank.round);
        let (terms, message) = (self.terms, received.message.as_ref());
        let is_ordered = terms.keys_ordered && self.options.one_per_key;
        let key = message.and_then(v1::Message::key_bytes).filter(|key| is_ordered && !key.is_empty());
        let (key, bytes) = (key.map(hash64), message.map_or(0, check::size) as u64);
        let [end_ms, time_ms] =
            [received.expire_time, terms.time].map(|time| time.as_ref().and_then(timestamp::to_ms));
        let ttl = end_ms.zip(time_ms).map(|(end_ms, ms)| Duration::from_millis(end_ms.saturating_sub(ms)));
        let limit = terms.processing_time_max.and_then(duration::to_std).unwrap_or(Duration::MAX);
        let wait_max = limit.min(self.options.processing_time_max) / BUFFER_TIME_DIVISOR;
        let renewal = if terms.acknowledged { Renewal::Unnecessary } else { Renewal::Idle };
        self.ids.insert(token.clone(), id);
        let rank = Rank { round, order: delivery.order, id };
        self.held.insert(id, Held { rank, token, key, received_at: now, ends_at, renewal, started_as: None });
        self.buffer.insert(rank, Buffered { delivery: Box::new(delivery), bytes, wait_max, ttl });
        self.bytes += bytes;
    }

    fn on_error(&mut self, token: &Bytes, status: Status, now: Instant) {
        if reason_of(&status).as_deref() == Some(reason::PROCESSING_TIME_EXCEEDED) {
            tracing::debug!("a delivery ends at the subscription's processing_time_max");
            // The token is still valid, so this error must not fail an ack that is in flight.
            self.on_extension_result(token, Renewal::AtLimit, true);
        } else if matches!(status.code(), Code::Unavailable | Code::ResourceExhausted) {
            tracing::debug!(%status, "an operation on a delivery has failed");
            self.on_extension_result(token, Renewal::Idle, false);
            self.outcomes.on_retryable_error(token, now + retry_after(&status).unwrap_or(ACK_RETRY_DELAY));
        } else if !self.outcomes.resend_separately(token) {
            let has_ended = self.on_extension_result(token, Renewal::Expired, false);
            // The cause, such as a seek, has probably ended the buffered deliveries too.
            if self.outcomes.on_final_error(token, status) || has_ended {
                self.release_endable();
            }
        }
    }

    /// Records the answer to the extension with `token`. Returns false if no such extension was unanswered.
    fn on_extension_result(&mut self, token: &Bytes, renewal: Renewal, is_extended: bool) -> bool {
        let Some(held) = self.ids.get(token).and_then(|id| self.held.get_mut(id)) else { return false };
        let Renewal::Sent(until) = held.renewal else { return false };
        held.renewal = renewal;
        if is_extended {
            held.ends_at = until;
        }
        true
    }

    /// Starts the next delivery that may start, or returns an expired range.
    pub(super) fn take_next(&mut self, now: Instant) -> Option<Next> {
        if let Some(range) = self.expired.pop_front() {
            return Some(Next::Expired(range));
        }
        loop {
            let is_free =
                |rank: &Rank| self.held[&rank.id].key.is_none_or(|key| !self.busy_keys.contains(&key));
            let rank = self.buffer.keys().copied().find(is_free)?;
            let id = rank.id;
            let (key, waited) = (self.held[&id].key, now.duration_since(self.held[&id].received_at));
            if self.is_stale(rank, now) {
                self.release_stale();
            } else if self.buffer[&rank].ttl.is_some_and(|ttl| waited >= ttl) {
                self.release(id);
                self.release_key(key);
            } else {
                let Buffered { delivery, bytes, .. } = self.buffer.remove(&rank)?;
                let token = delivery.token.clone();
                self.held.get_mut(&id)?.started_as = Some(token.clone());
                self.busy_keys.extend(key);
                (self.started, self.started_total) = (self.started + 1, self.started_total + 1);
                let generation_id = self.terms.generation_id;
                return Some(Next::Message(delivery, Started { id, generation_id, token, bytes }));
            }
        }
    }

    /// Returns whether the buffered message at `rank` has too little time left to start. That is also so if the server has
    /// not confirmed the renewals, for example because the client is cut off.
    fn is_stale(&self, rank: Rank, now: Instant) -> bool {
        let held = &self.held[&rank.id];
        held.renewal != Renewal::Unnecessary
            && (now.duration_since(held.received_at) >= self.buffer[&rank].wait_max
                || now + self.ack_deadline / DEADLINE_MARGIN_DIVISOR >= held.ends_at)
    }

    /// Queues the outcome of a started delivery.
    pub(super) fn settle(&mut self, started: Started, outcome: Outcome) {
        (self.started, self.bytes) = (self.started - 1, self.bytes - started.bytes);
        let id = Some(started.id).filter(|_| started.generation_id == self.terms.generation_id);
        // The job is done after an ack, so that also settles a later delivery of the message.
        let is_ack = matches!(outcome, Outcome::Ack(_));
        let is_settled = |held: &Held| is_ack || held.started_as.as_ref() == Some(&started.token);
        let held = id.filter(|id| self.held.get(id).is_some_and(is_settled)).and_then(|id| self.remove(id));
        let follows_extension = held.as_ref().is_some_and(|held| matches!(held.renewal, Renewal::Sent(_)));
        let (token, key) = held.map_or((started.token, None), |held| (held.token, held.key));
        match outcome {
            Outcome::Ack(reply) => {
                self.outcomes.ack(token, PendingAck { id, reply: Some(reply), follows_extension });
            }
            Outcome::Nack { delay, error } => self.outcomes.nack(ConsumeNack { token, delay, error }),
            Outcome::Release => self.outcomes.release(token),
        }
        if !is_ack {
            self.release_key(key);
        }
    }

    /// Releases the whole buffer.
    pub(super) fn release_all(&mut self) {
        self.release_where(|_| true);
    }

    /// Releases the buffered deliveries that can end. The others would be lost.
    pub(super) fn release_endable(&mut self) {
        self.release_where(|held| held.renewal != Renewal::Unnecessary);
    }

    /// Releases the buffer, and shrinks the window, so that the same messages do not keep coming and going.
    fn release_stale(&mut self) {
        self.release_endable();
        self.window = self.window.min(self.started + 1);
    }

    fn release_key(&mut self, key: Option<u64>) {
        if key.is_some() {
            self.release_where(|held| held.key == key);
        }
    }

    fn release_where(&mut self, matches: impl Fn(&Held) -> bool) {
        for id in Vec::from_iter(self.buffer.keys().map(|rank| rank.id).filter(|id| matches(&self.held[id])))
        {
            self.release(id);
        }
    }

    fn release(&mut self, id: PartitionedId) {
        if let Some(held) = self.remove(id) {
            self.outcomes.release(held.token);
        }
    }

    fn remove(&mut self, id: PartitionedId) -> Option<Held> {
        let held = self.held.remove(&id)?;
        self.ids.remove(&held.token);
        self.bytes -= self.buffer.remove(&held.rank).map_or(0, |buffered| buffered.bytes);
        if let Some(key) = held.key.filter(|_| held.started_as.is_some()) {
            self.busy_keys.remove(&key);
        }
        Some(held)
    }

    /// Prepares for a new stream, on which unanswered operations are sent again.
    pub(super) fn reset_for_new_stream(&mut self, now: Instant) {
        for held in self.held.values_mut().filter(|held| matches!(held.renewal, Renewal::Sent(_))) {
            held.renewal = Renewal::Idle;
        }
        self.renew_at = Some(now);
        self.outcomes.reset_for_new_stream();
    }

    /// Returns the time of the next renewal, or `None` if there is nothing to renew.
    pub(super) fn renew_at(&self) -> Option<Instant> {
        self.renew_at.filter(|_| !self.held.is_empty())
    }

    /// Returns when to call [`Self::probe`], or `None` if the first buffered delivery cannot be extended now.
    pub(super) fn probe_at(&self) -> Option<Instant> {
        let held =
            self.held.get(&self.buffer.keys().next()?.id).filter(|held| held.renewal == Renewal::Idle)?;
        Some(self.probed_at.map_or(held.received_at, |at| at.max(held.received_at)) + PROBE_INTERVAL)
    }

    /// Returns a request that extends the first buffered delivery, if that is due.
    pub(super) fn probe(&mut self, now: Instant) -> Option<ConsumeRequest> {
        if self.probe_at()? > now {
            return None;
        }
        let held = self.held.get_mut(&self.buffer.keys().next()?.id)?;
        (held.renewal, self.probed_at) = (Renewal::Sent(now + self.ack_deadline), Some(now));
        let deadline = prost_types::Duration::try_from(self.ack_deadline).ok();
        let extensions = vec![ConsumeExtension { token: held.token.clone(), deadline }];
        Some(ConsumeRequest { extensions, ..ConsumeRequest::default() })
    }

    /// Gives up the deliveries that are out of time, and returns the requests that extend the others.
    ///
    /// The requests state the deadline explicitly, because the subscription's ack deadline may have been changed to less
    /// than the renewal interval.
    pub(super) fn renew(&mut self, now: Instant) -> Vec<ConsumeRequest> {
        self.renew_at = Some(now + self.ack_deadline / RENEWALS_PER_DEADLINE);
        if self.buffer.keys().any(|&rank| self.is_stale(rank, now)) {
            self.release_stale();
        }
        let deadline = prost_types::Duration::try_from(self.ack_deadline).ok();
        let (mut extensions, mut ended) = (Vec::new(), Vec::new());
        for (&id, held) in &mut self.held {
            let is_at_limit = now.duration_since(held.received_at) >= self.options.processing_time_max;
            match held.renewal {
                Renewal::Idle | Renewal::Expired if is_at_limit => held.renewal = Renewal::AtLimit,
                Renewal::Idle => {
                    held.renewal = Renewal::Sent(now + self.ack_deadline);
                    extensions.push(ConsumeExtension { token: held.token.clone(), deadline });
                }
                Renewal::AtLimit if now >= held.ends_at => ended.push(id),
                _ => {}
            }
        }
        for id in ended {
            tracing::warn!(%id, "a message has reached processing_time_max, and is delivered again");
            let key = self.remove(id).and_then(|held| held.key);
            self.release_key(key);
        }
        let request = |extensions: &[ConsumeExtension]| ConsumeRequest {
            extensions: extensions.to_vec(),
            ..ConsumeRequest::default()
        };
        extensions.chunks(TOKENS_MAX).map(request).collect()
    }
}
