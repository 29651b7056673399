//! Builds the responses to waiting Pops.
//!
//! A response first contains the messages that the client holds and has not acknowledged, then pending
//! messages, and then new ones. A message is skipped while another recipient holds its key.

use std::mem;

use trunkline_types::limits::{DEAD_LETTERS_AT_ONCE, DELIVERY_WINDOW_MAX};

use super::Dispatcher;
use super::effect::{DeliveredMessage, Effect, ExhaustedMessage, Pop, PopRejection};
use super::history::{Attempt, DeliveryHistory};
use super::keys::KeyOwner;
use super::outstanding::Client;
use super::prefetch::Payload;
use super::token::{DeliveryToken, ExpiredRangeToken};

/// How long before the end of a Pop's wait a store is asked to confirm that there is no message, so that the
/// empty response is on time.
const CHECK_LEAD_MS: u64 = 50;
/// The delay of a dead letter while the maximum number of others are in flight.
const DEAD_LETTER_DELAY_MS: u64 = 1_000;

/// The reason why a Pop cannot receive a message now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blocked {
    /// The dispatcher has read no message for it.
    NoMessages,
    /// The delivery window is full, so only redeliveries are possible.
    WindowFull,
    /// The client holds a message that must be delivered alone, or must finish its messages before it receives one.
    Isolation,
    /// The message with this ID was evicted and must be read again.
    Evicted(u64),
    /// Further deliveries need a successful commit.
    Uncommitted,
    /// In ack mode IMMEDIATE, the reservation of the next message is not committed yet.
    Unreserved,
}

/// A Pop that has no response yet.
#[derive(Debug)]
pub(super) struct WaitingPop {
    pub(super) pop: Pop,
    /// Whether its client holds unacknowledged messages that must be redelivered first.
    has_redeliveries: bool,
    /// The number of reads that had started when the Pop arrived.
    reads_started: u64,
    /// When to ask a store to confirm that there is no message.
    check_at_ms: u64,
    blocked: Blocked,
}

impl WaitingPop {
    pub(super) fn new(now_ms: u64, reads_started: u64, pop: Pop, has_redeliveries: bool) -> Self {
        let check_at_ms = pop.wait_until_ms.saturating_sub(CHECK_LEAD_MS).max(now_ms);
        Self { pop, has_redeliveries, reads_started, check_at_ms, blocked: Blocked::NoMessages }
    }
}

/// A Pop response under construction.
struct Response<M> {
    owner: KeyOwner,
    deliveries: Vec<DeliveredMessage<M>>,
    bytes: u64,
}

impl<M: Payload> Dispatcher<M> {
    /// Responds to the waiting Pops that can receive something, oldest first. Returns the first evicted ID
    /// that one of them needs.
    pub(super) fn serve(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) -> Option<u64> {
        if self.releasing || self.waiting.is_empty() {
            return None;
        }
        let mut missing = None;
        // Once an ordinary Pop is blocked, all later ordinary Pops are blocked for the same reason.
        let mut exhausted: Option<Blocked> = None;
        let mut waiting = mem::take(&mut self.waiting);
        waiting.retain_mut(|waiting| {
            let pop = &waiting.pop;
            let is_special =
                waiting.has_redeliveries || pop.shard.is_some() || self.outstanding.has_own(&pop.into());
            if let (Some(blocked), false) = (exhausted, is_special) {
                waiting.blocked = blocked;
                return true;
            }
            match self.build_response(&waiting.pop, waiting.has_redeliveries, now_ms) {
                Ok(response) => {
                    effects.push(response);
                    false
                }
                Err(blocked) => {
                    waiting.blocked = blocked;
                    if let Blocked::Evicted(id) = blocked {
                        missing.get_or_insert(id);
                    }
                    if !is_special && blocked != Blocked::Isolation {
                        exhausted = Some(blocked);
                    }
                    true
                }
            }
        });
        self.waiting = waiting;
        missing
    }

    /// Rejects the waiting Pop of `client`, because a new one replaces it.
    pub(super) fn replace(&mut self, client: &Client, effects: &mut Vec<Effect<M>>) {
        if let Some(at) = self.waiting.iter().position(|waiting| waiting.pop.client == *client) {
            let pop = self.waiting.remove(at).expect("it was just found").pop.number;
            effects.push(Effect::PopRejected { pop, reason: PopRejection::Replaced });
        }
    }

    /// Responds to the Pops whose wait or deadline is over.
    pub(super) fn time_out(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) {
        let reading = &self.reading;
        let releasing = self.releasing;
        self.waiting.retain(|waiting| {
            let pop = waiting.pop.number;
            let is_empty = match waiting.blocked {
                Blocked::NoMessages => reading.found_nothing_since(waiting.reads_started),
                Blocked::WindowFull | Blocked::Isolation => true,
                Blocked::Evicted(_) | Blocked::Uncommitted | Blocked::Unreserved => false,
            };
            let rejection = match (waiting.blocked, reading.found_corrupt_since(waiting.reads_started)) {
                (Blocked::Uncommitted | Blocked::Unreserved, _) => PopRejection::Uncommitted,
                (Blocked::NoMessages | Blocked::Evicted(_), Some(id)) => PopRejection::Corrupt(id),
                _ => PopRejection::Unreadable,
            };
            let is_late = now_ms >= waiting.pop.deadline_ms;
            if is_empty && !releasing && now_ms >= waiting.pop.wait_until_ms {
                effects.push(Effect::Deliver { pop, deliveries: Vec::new(), expired: Vec::new() });
            } else if is_late || matches!(rejection, PopRejection::Corrupt(_)) {
                effects.push(Effect::PopRejected { pop, reason: rejection });
            } else {
                return true;
            }
            false
        });
    }

    /// Returns when the next waiting Pop times out.
    pub(super) fn waiting_until(&self) -> Option<u64> {
        let until = |waiting: &WaitingPop| match waiting.blocked {
            _ if self.releasing => waiting.pop.deadline_ms,
            Blocked::NoMessages if !self.reading.found_nothing_since(waiting.reads_started) => {
                waiting.pop.deadline_ms
            }
            Blocked::NoMessages | Blocked::WindowFull | Blocked::Isolation => waiting.pop.wait_until_ms,
            Blocked::Evicted(_) | Blocked::Uncommitted | Blocked::Unreserved => waiting.pop.deadline_ms,
        };
        self.waiting.iter().map(until).min()
    }

    /// Returns when a store must confirm that there is no message for a waiting Pop.
    pub(super) fn check_at(&self) -> Option<u64> {
        let unknown = self.waiting.iter().filter(|waiting| {
            waiting.blocked == Blocked::NoMessages && !self.reading.found_nothing_since(waiting.reads_started)
        });
        unknown.map(|waiting| waiting.check_at_ms).min()
    }

    /// Returns the number of messages requested by the Pops that wait for a reservation.
    pub(super) fn reservation_demand(&self) -> u64 {
        let unreserved = self.waiting.iter().filter(|waiting| waiting.blocked == Blocked::Unreserved);
        unreserved.map(|waiting| waiting.pop.messages_max).fold(0, u64::saturating_add)
    }

    /// Builds the response to `pop`, or returns why it would be empty.
    fn build_response(
        &mut self,
        pop: &Pop,
        has_redeliveries: bool,
        now_ms: u64,
    ) -> Result<Effect<M>, Blocked> {
        let mut response = Response { owner: pop.into(), deliveries: Vec::new(), bytes: 0 };
        let stopped = self
            .add_held(pop, has_redeliveries, now_ms, &mut response)
            .and_then(|()| self.add_pending(pop, now_ms, &mut response))
            .and_then(|()| self.add_new(pop, now_ms, &mut response));
        let expired = self.report_expired_ranges(&pop.client, now_ms);
        match stopped {
            Err(Some(blocked)) if response.deliveries.is_empty() && expired.is_empty() => Err(blocked),
            _ => Ok(Effect::Deliver { pop: pop.number, deliveries: response.deliveries, expired }),
        }
    }

    fn report_expired_ranges(&mut self, client: &Client, now_ms: u64) -> Vec<ExpiredRangeToken> {
        let ranges = self.expired_ranges.take(client, now_ms + self.policy.ack_deadline_ms);
        let tokens: Vec<ExpiredRangeToken> =
            ranges.into_iter().map(|range| self.expired_range_token(range)).collect();
        if self.is_immediate() {
            tokens.iter().for_each(|token| self.acknowledge_range(token, now_ms));
        }
        tokens
    }

    /// Adds the messages that the client holds and has not acknowledged.
    ///
    /// Like the other `add_` functions, it returns `Err(None)` if the response is full, and
    /// `Err(Some(reason))` if the next message is blocked.
    fn add_held(
        &mut self,
        pop: &Pop,
        has_redeliveries: bool,
        now_ms: u64,
        response: &mut Response<M>,
    ) -> Result<(), Option<Blocked>> {
        let mut last = 0;
        while let Some(id) = self.outstanding.next_held_by(&pop.client, last).filter(|_| has_redeliveries) {
            last = id;
            if !self.outstanding.requeue_behind_key(id) {
                self.offer(id, pop, now_ms, response)?;
            }
        }
        Ok(())
    }

    fn add_pending(
        &mut self,
        pop: &Pop,
        now_ms: u64,
        response: &mut Response<M>,
    ) -> Result<(), Option<Blocked>> {
        while let Some(id) = self.outstanding.next_for(&response.owner, pop.shard) {
            self.offer(id, pop, now_ms, response)?;
        }
        Ok(())
    }

    fn add_new(&mut self, pop: &Pop, now_ms: u64, response: &mut Response<M>) -> Result<(), Option<Blocked>> {
        let lowest = self.lowest();
        loop {
            let id = self.acks.first_missing(self.buffer.next());
            // Check the window first. Nothing is read beyond it, so the absence of a message there cannot be
            // confirmed.
            if id.saturating_sub(lowest) >= DELIVERY_WINDOW_MAX {
                return Err(Some(Blocked::WindowFull));
            }
            let is_read = id < self.buffer.ahead();
            if self.is_immediate() {
                return Err(Some(self.blocked_on_reservation(is_read)));
            }
            if !is_read {
                return Err(Some(Blocked::NoMessages));
            }
            let Some(message) = self.buffer.get(id) else { return Err(Some(Blocked::Evicted(id))) };
            let key = message.key();
            let is_other_shard = pop.shard.is_some_and(|shard| !shard.contains(key));
            if is_other_shard || !self.outstanding.is_free(key, &response.owner) {
                self.outstanding.defer(id, self.initial_history(id, key), false);
            } else {
                self.offer(id, pop, now_ms, response)?;
            }
            self.buffer.advance(id + 1);
        }
    }

    /// Adds one message to the response, or expires or dead-letters it instead.
    fn offer(
        &mut self,
        id: u64,
        pop: &Pop,
        now_ms: u64,
        response: &mut Response<M>,
    ) -> Result<(), Option<Blocked>> {
        if id < self.earliest {
            self.report_expired(id);
            return Ok(());
        }
        if response.deliveries.len() as u64 >= pop.messages_max {
            return Err(None);
        }
        if self.acks.deliveries_allowed() == 0 {
            return Err(Some(Blocked::Uncommitted));
        }
        let Some(message) = self.buffer.get(id).cloned() else { return Err(Some(Blocked::Evicted(id))) };
        if self.is_out_of_attempts(id) {
            self.dead_letter(id, message, now_ms);
            return Ok(());
        }
        if self.breaks_isolation(id, pop, response) {
            return Err(Some(Blocked::Isolation));
        }
        if !response.deliveries.is_empty() && response.bytes + message.bytes() > pop.bytes_max {
            return Err(None);
        }
        response.bytes += message.bytes();
        let attempt = self.record_delivery(id, message.key(), pop, now_ms);
        let token = self.token_key.sign_delivery(DeliveryToken {
            check: self.check,
            instance: self.instance,
            generation: self.generation,
            fencing_token: self.fencing_token,
            id,
            attempt: attempt.number,
            signature: 0,
        });
        let (attempt, nacks) = (attempt.reported, attempt.nacks);
        response.deliveries.push(DeliveredMessage { token, attempt, nacks, message });
        self.acks.record_delivery();
        Ok(())
    }

    /// Whether delivering `id` would put a suspect into one batch with another message. A suspect is alone in its batch,
    /// so checking the first message is enough.
    fn breaks_isolation(&self, id: u64, pop: &Pop, response: &Response<M>) -> bool {
        let first = if self.policy.batches_by_client(&pop.client) {
            self.outstanding.held_by(&pop.client).next()
        } else {
            response.deliveries.first().map(|delivery| delivery.token.id)
        };
        let is_suspect = |id| self.outstanding.is_suspect(id, &pop.client);
        first.is_some_and(|first| is_suspect(first) || is_suspect(id))
    }

    fn record_delivery(&mut self, id: u64, key: Option<u64>, pop: &Pop, now_ms: u64) -> Attempt {
        if self.is_immediate() {
            self.outstanding.remove(id);
            return Attempt { number: 1, reported: 1, nacks: 0 };
        }
        let due_ms = now_ms + self.policy.ack_deadline_ms;
        self.outstanding.deliver(id, self.initial_history(id, key), pop, due_ms)
    }

    /// Returns the initial history of a message that this dispatcher has not delivered yet.
    fn initial_history(&self, id: u64, key: Option<u64>) -> DeliveryHistory {
        DeliveryHistory::new(key, self.counts.get(&id).copied().unwrap_or_default())
    }

    pub(super) fn is_out_of_attempts(&self, id: u64) -> bool {
        let known = self.outstanding.history(id).map(DeliveryHistory::counts);
        self.policy.is_out_of_attempts(known.or_else(|| self.counts.get(&id).copied()).unwrap_or_default())
    }

    /// Starts to push a message that is out of attempts to the dead-letter topic.
    fn dead_letter(&mut self, id: u64, message: M, now_ms: u64) {
        let history = self.initial_history(id, message.key());
        if self.outstanding.dead_lettering() >= DEAD_LETTERS_AT_ONCE {
            self.outstanding.postpone(id, history, now_ms + DEAD_LETTER_DELAY_MS);
        } else {
            let counts = self.outstanding.start_dead_lettering(id, history);
            // Commit the counts first. After that commit, no dispatcher accepts an ack for the message.
            self.acks.record_counts([(id, counts)], now_ms);
            self.dead_letters
                .push((self.acks.request_commit_number(), ExhaustedMessage { id, counts, message }));
        }
    }
}
