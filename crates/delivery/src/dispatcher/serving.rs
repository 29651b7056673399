//! Builds the responses to waiting Pops.
//!
//! A response first contains the messages that the client holds and has not acknowledged, then pending
//! messages, and then new ones. A message is skipped while another recipient holds its key.

use std::mem;

use trunkline_types::limits::{DEAD_LETTERS_AT_ONCE, DELIVERY_WINDOW_MAX};

use super::Dispatcher;
use super::effect::{Dead, Effect, Handed, Pop, PopRefusal};
use super::keys::Holder;
use super::outstanding::Client;
use super::shelf::Payload;
use super::tale::{Attempt, Tale};
use super::token::{DeliveryToken, NoticeToken};

/// How long before the end of a Pop's wait a store is asked to confirm that there is no message, so that the
/// empty response is on time.
const CHECK_LEAD_MS: u64 = 50;
/// The delay of a dead letter while the maximum number of others are in flight.
const MOVE_LATER_MS: u64 = 1_000;

/// The reason why a Pop cannot receive a message now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blocked {
    /// The dispatcher has read no message for it.
    Nothing,
    /// The delivery window is full, so only redeliveries are possible.
    Window,
    /// The client holds a message that must be delivered alone, or must finish its messages before it receives one.
    Isolation,
    /// The message with this ID was evicted and must be read again.
    Missing(u64),
    /// Further deliveries need a successful commit.
    Uncommitted,
    /// In ack mode IMMEDIATE, the reservation of the next message is not committed yet.
    Unreserved,
}

/// A Pop that has no response yet.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) pop: Pop,
    /// Whether its client holds unacknowledged messages that must be redelivered first.
    own: bool,
    /// The number of reads that had started when the Pop arrived.
    begun: u64,
    /// When to ask a store to confirm that there is no message.
    check_at_ms: u64,
    blocked: Blocked,
}

impl Waiting {
    pub(super) fn new(now_ms: u64, begun: u64, pop: Pop, own: bool) -> Self {
        let check_at_ms = pop.wait_until_ms.saturating_sub(CHECK_LEAD_MS).max(now_ms);
        Self { pop, own, begun, check_at_ms, blocked: Blocked::Nothing }
    }
}

/// A Pop response under construction.
struct Answer<M> {
    holder: Holder,
    deliveries: Vec<Handed<M>>,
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
            let is_special = waiting.own || pop.share.is_some() || self.outstanding.has_own(&pop.into());
            if let (Some(blocked), false) = (exhausted, is_special) {
                waiting.blocked = blocked;
                return true;
            }
            match self.hand_out(&waiting.pop, waiting.own, now_ms) {
                Ok(answer) => {
                    effects.push(answer);
                    false
                }
                Err(blocked) => {
                    waiting.blocked = blocked;
                    if let Blocked::Missing(id) = blocked {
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
            effects.push(Effect::Refuse { pop, why: PopRefusal::Replaced });
        }
    }

    /// Responds to the Pops whose wait or deadline is over.
    pub(super) fn time_out(&mut self, now_ms: u64, effects: &mut Vec<Effect<M>>) {
        let reading = &self.reading;
        let releasing = self.releasing;
        self.waiting.retain(|waiting| {
            let pop = waiting.pop.number;
            let nothing = match waiting.blocked {
                Blocked::Nothing => reading.found_nothing_since(waiting.begun),
                Blocked::Window | Blocked::Isolation => true,
                Blocked::Missing(_) | Blocked::Uncommitted | Blocked::Unreserved => false,
            };
            let refusal = match (waiting.blocked, reading.found_damaged_since(waiting.begun)) {
                (Blocked::Uncommitted | Blocked::Unreserved, _) => PopRefusal::Uncommitted,
                (Blocked::Nothing | Blocked::Missing(_), Some(id)) => PopRefusal::Damaged(id),
                _ => PopRefusal::Unreadable,
            };
            let is_late = now_ms >= waiting.pop.deadline_ms;
            if nothing && !releasing && now_ms >= waiting.pop.wait_until_ms {
                effects.push(Effect::Deliver { pop, deliveries: Vec::new(), expired: Vec::new() });
            } else if is_late || matches!(refusal, PopRefusal::Damaged(_)) {
                effects.push(Effect::Refuse { pop, why: refusal });
            } else {
                return true;
            }
            false
        });
    }

    /// Returns when the next waiting Pop times out.
    pub(super) fn waiting_until(&self) -> Option<u64> {
        let until = |waiting: &Waiting| match waiting.blocked {
            _ if self.releasing => waiting.pop.deadline_ms,
            Blocked::Nothing if !self.reading.found_nothing_since(waiting.begun) => waiting.pop.deadline_ms,
            Blocked::Nothing | Blocked::Window | Blocked::Isolation => waiting.pop.wait_until_ms,
            Blocked::Missing(_) | Blocked::Uncommitted | Blocked::Unreserved => waiting.pop.deadline_ms,
        };
        self.waiting.iter().map(until).min()
    }

    /// Returns when a store must confirm that there is no message for a waiting Pop.
    pub(super) fn check_at(&self) -> Option<u64> {
        let unknown = self.waiting.iter().filter(|waiting| {
            waiting.blocked == Blocked::Nothing && !self.reading.found_nothing_since(waiting.begun)
        });
        unknown.map(|waiting| waiting.check_at_ms).min()
    }

    /// Returns the number of messages requested by the Pops that wait for a reservation.
    pub(super) fn wanted_at_once(&self) -> u64 {
        let unreserved = self.waiting.iter().filter(|waiting| waiting.blocked == Blocked::Unreserved);
        unreserved.map(|waiting| waiting.pop.messages_max).fold(0, u64::saturating_add)
    }

    /// Builds the response to `pop`, or returns why it would be empty.
    fn hand_out(&mut self, pop: &Pop, own: bool, now_ms: u64) -> Result<Effect<M>, Blocked> {
        let mut answer = Answer { holder: pop.into(), deliveries: Vec::new(), bytes: 0 };
        let stopped = self
            .hand_out_own(pop, own, now_ms, &mut answer)
            .and_then(|()| self.hand_out_pending(pop, now_ms, &mut answer))
            .and_then(|()| self.hand_out_fresh(pop, now_ms, &mut answer));
        let expired = self.tell_expired(&pop.client, now_ms);
        match stopped {
            Err(Some(blocked)) if answer.deliveries.is_empty() && expired.is_empty() => Err(blocked),
            _ => Ok(Effect::Deliver { pop: pop.number, deliveries: answer.deliveries, expired }),
        }
    }

    fn tell_expired(&mut self, client: &Client, now_ms: u64) -> Vec<NoticeToken> {
        let ranges = self.notices.take(client, now_ms + self.policy.ack_deadline_ms);
        let notices: Vec<NoticeToken> = ranges.into_iter().map(|range| self.notice(range)).collect();
        if self.is_immediate() {
            notices.iter().for_each(|notice| self.acknowledge_notice(notice, now_ms));
        }
        notices
    }

    /// Adds the messages that the client holds and has not acknowledged.
    ///
    /// Like the other `add_` functions, it returns `Err(None)` if the response is full, and
    /// `Err(Some(reason))` if the next message is blocked.
    fn hand_out_own(
        &mut self,
        pop: &Pop,
        own: bool,
        now_ms: u64,
        answer: &mut Answer<M>,
    ) -> Result<(), Option<Blocked>> {
        let mut last = 0;
        while let Some(id) = self.outstanding.next_of(&pop.client, last).filter(|_| own) {
            last = id;
            if !self.outstanding.falls_back(id) {
                self.offer(id, pop, now_ms, answer)?;
            }
        }
        Ok(())
    }

    fn hand_out_pending(
        &mut self,
        pop: &Pop,
        now_ms: u64,
        answer: &mut Answer<M>,
    ) -> Result<(), Option<Blocked>> {
        while let Some(id) = self.outstanding.next_for(&answer.holder, pop.share) {
            self.offer(id, pop, now_ms, answer)?;
        }
        Ok(())
    }

    fn hand_out_fresh(
        &mut self,
        pop: &Pop,
        now_ms: u64,
        answer: &mut Answer<M>,
    ) -> Result<(), Option<Blocked>> {
        let lowest = self.lowest();
        loop {
            let id = self.ledger.first_missing(self.shelf.next());
            // Check the window first. Nothing is read beyond it, so the absence of a message there cannot be
            // confirmed.
            if id.saturating_sub(lowest) >= DELIVERY_WINDOW_MAX {
                return Err(Some(Blocked::Window));
            }
            let is_read = id < self.shelf.ahead();
            if self.is_immediate() {
                return Err(Some(self.without_reserved(is_read)));
            }
            if !is_read {
                return Err(Some(Blocked::Nothing));
            }
            let Some(message) = self.shelf.get(id) else { return Err(Some(Blocked::Missing(id))) };
            let key = message.key();
            let is_others = pop.share.is_some_and(|share| !share.has(key));
            if is_others || !self.outstanding.is_free(key, &answer.holder) {
                self.outstanding.pass_over(id, self.tale(id, key), false);
            } else {
                self.offer(id, pop, now_ms, answer)?;
            }
            self.shelf.advance(id + 1);
        }
    }

    /// Adds one message to the response, or expires or dead-letters it instead.
    fn offer(
        &mut self,
        id: u64,
        pop: &Pop,
        now_ms: u64,
        answer: &mut Answer<M>,
    ) -> Result<(), Option<Blocked>> {
        if id < self.earliest {
            self.give_up(id);
            return Ok(());
        }
        if answer.deliveries.len() as u64 >= pop.messages_max {
            return Err(None);
        }
        if self.ledger.may_hand_out() == 0 {
            return Err(Some(Blocked::Uncommitted));
        }
        let Some(message) = self.shelf.get(id).cloned() else { return Err(Some(Blocked::Missing(id))) };
        if self.is_spent(id) {
            self.bury(id, message, now_ms);
            return Ok(());
        }
        if self.breaks_isolation(id, pop, answer) {
            return Err(Some(Blocked::Isolation));
        }
        if !answer.deliveries.is_empty() && answer.bytes + message.bytes() > pop.bytes_max {
            return Err(None);
        }
        answer.bytes += message.bytes();
        let attempt = self.give(id, message.key(), pop, now_ms);
        let token = self.token_key.sign_delivery(DeliveryToken {
            check: self.check,
            instance: self.instance,
            generation: self.generation,
            token: self.token,
            id,
            attempt: attempt.number,
            signature: 0,
        });
        let (attempt, nacks) = (attempt.told, attempt.nacks);
        answer.deliveries.push(Handed { token, attempt, nacks, message });
        self.ledger.hand_out();
        Ok(())
    }

    /// Whether delivering `id` would put a suspect into one batch with another message. A suspect is alone in its batch,
    /// so checking the first message is enough.
    fn breaks_isolation(&self, id: u64, pop: &Pop, answer: &Answer<M>) -> bool {
        let first = if self.policy.batches_by_client(&pop.client) {
            self.outstanding.of(&pop.client).next()
        } else {
            answer.deliveries.first().map(|handed| handed.token.id)
        };
        let is_suspect = |id| self.outstanding.is_suspect(id, &pop.client);
        first.is_some_and(|first| is_suspect(first) || is_suspect(id))
    }

    fn give(&mut self, id: u64, key: Option<u64>, pop: &Pop, now_ms: u64) -> Attempt {
        if self.is_immediate() {
            self.outstanding.remove(id);
            return Attempt { number: 1, told: 1, nacks: 0 };
        }
        let due_ms = now_ms + self.policy.ack_deadline_ms;
        self.outstanding.give(id, self.tale(id, key), pop, due_ms)
    }

    /// Returns the initial history of a message that this dispatcher has not delivered yet.
    fn tale(&self, id: u64, key: Option<u64>) -> Tale {
        Tale::new(key, self.counts.get(&id).copied().unwrap_or_default())
    }

    pub(super) fn is_spent(&self, id: u64) -> bool {
        let known = self.outstanding.tale(id).map(Tale::counts);
        self.policy.is_spent(known.or_else(|| self.counts.get(&id).copied()).unwrap_or_default())
    }

    /// Starts to push a message that is out of attempts to the dead-letter topic.
    fn bury(&mut self, id: u64, message: M, now_ms: u64) {
        let tale = self.tale(id, message.key());
        if self.outstanding.moving() >= DEAD_LETTERS_AT_ONCE {
            self.outstanding.postpone(id, tale, now_ms + MOVE_LATER_MS);
        } else {
            let counts = self.outstanding.begin_to_move(id, tale);
            // Commit the counts first. After that commit, no dispatcher accepts an ack for the message.
            self.ledger.count([(id, counts)], now_ms);
            self.dead.push((self.ledger.seal(), Dead { id, counts, message }));
        }
    }
}
