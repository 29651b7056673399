//! Handles acks, nacks, releases and deadline extensions.
//!
//! A token of this dispatcher is valid unless the message has since been delivered to another client. A token
//! of another dispatcher is valid unless this dispatcher has delivered the message.

use std::ops::Range;

use trunkline_types::FencingToken;
use trunkline_types::limits::{DELIVERY_WINDOW_MAX, HANDED_OUT_MAX};

use super::Dispatcher;
use super::effect::{AckRefusal, Effect, Expired};
use super::ledger::{Deliveries, WaitingAck};
use super::outstanding::{Client, Standing};
use super::shelf::Payload;
use super::tale::Tale;
use super::token::{DeliveryToken, NoticeToken, Token};
use crate::position::{AckMode, Counts};

/// The result of validating a delivery token.
enum Judgment {
    /// The token can settle its message. `is_with_client` is set if the client still holds the message under
    /// this exact token.
    Valid {
        is_with_client: bool,
    },
    /// The message is already acknowledged, by this client as far as the dispatcher knows.
    Already,
    Refuse,
}

impl<M: Payload> Dispatcher<M> {
    pub(super) fn ack(
        &mut self,
        now_ms: u64,
        ack: u64,
        tokens: &[Token],
        deadline_ms: u64,
        effects: &mut Vec<Effect<M>>,
    ) {
        if self.ended {
            effects.push(Effect::AckRefused { ack, why: AckRefusal::Elsewhere });
            return;
        }
        let mut ids = Vec::with_capacity(tokens.len());
        let mut refused = Refused::default();
        for (index, token) in tokens.iter().enumerate() {
            let id = self.accept_one(token, now_ms);
            match id {
                Ok(id) => ids.push(id),
                Err(id) => refused.note(index, id),
            }
        }
        let waiting = WaitingAck { number: ack, deadline_ms, expired: refused.0 };
        self.ledger.answer_when_committed(waiting, &ids, effects);
    }

    pub(super) fn nack(
        &mut self,
        now_ms: u64,
        ack: u64,
        tokens: &[(Token, Option<u64>)],
        effects: &mut Vec<Effect<M>>,
    ) {
        self.answer_each(ack, tokens, effects, |this, token, delay_ms| {
            if let Some(id) = this.returned(token)? {
                let counts = this.outstanding.nack(id, now_ms, *delay_ms, &this.policy);
                this.ledger.count(counts.map(|counts| (id, counts)), now_ms);
            }
            Ok(())
        });
    }

    pub(super) fn release_deliveries(&mut self, ack: u64, tokens: &[Token], effects: &mut Vec<Effect<M>>) {
        let tokens: Vec<_> = tokens.iter().map(|&token| (token, ())).collect();
        self.answer_each(ack, &tokens, effects, |this, token, ()| {
            if let Some(id) = this.returned(token)? {
                this.outstanding.release_delivery(id);
            }
            Ok(())
        });
    }

    /// Validates the token of a nack or release. Returns the ID if the client still holds that message. If
    /// the token is invalid, the error is its ID.
    fn returned(&mut self, token: &Token) -> Result<Option<u64>, u64> {
        match token {
            Token::Notice(notice) if self.is_mine(notice) => {
                self.notices.take_back(notice.range());
                Ok(None)
            }
            Token::Notice(notice) => Err(notice.from),
            Token::Delivery(token) => match self.judge(token) {
                Judgment::Valid { is_with_client } => {
                    self.outstanding.record_progress(token.id);
                    // A message that the client no longer holds is already waiting for redelivery.
                    Ok(is_with_client.then_some(token.id))
                }
                Judgment::Already | Judgment::Refuse => Err(token.id),
            },
        }
    }

    /// Sets a new ack deadline for each token. See `Outstanding::extend`.
    pub(super) fn extend(&mut self, ack: u64, tokens: &[(Token, u64)], effects: &mut Vec<Effect<M>>) {
        self.answer_each(ack, tokens, effects, |this, token, due_ms| match token {
            Token::Notice(notice) if this.is_mine(notice) => Ok(()),
            Token::Notice(notice) => Err(notice.from),
            Token::Delivery(token) => {
                let is_own = token.token == this.token && !matches!(this.judge(token), Judgment::Refuse);
                let extended = is_own && this.outstanding.extend(token.id, token.attempt, *due_ms);
                if extended { Ok(()) } else { Err(token.id) }
            }
        });
    }

    /// Calls `act` for each token and responds at once. `act` returns the message ID as an error if the token
    /// is invalid.
    fn answer_each<T>(
        &mut self,
        ack: u64,
        tokens: &[(Token, T)],
        effects: &mut Vec<Effect<M>>,
        act: impl Fn(&mut Self, &Token, &T) -> Result<(), u64>,
    ) {
        if self.ended {
            effects.push(Effect::AckRefused { ack, why: AckRefusal::Elsewhere });
            return;
        }
        let mut refused = Refused::default();
        for (index, (token, how)) in tokens.iter().enumerate() {
            if let Err(id) = act(self, token, how) {
                refused.note(index, id);
            }
        }
        effects.push(match refused.0 {
            None => Effect::Acked { ack },
            Some(expired) => Effect::AckRefused { ack, why: AckRefusal::Expired(expired) },
        });
    }

    /// Acknowledges the tokens of a Pop. Invalid tokens are ignored.
    pub(super) fn accept(&mut self, tokens: &[Token], now_ms: u64) {
        for token in tokens {
            let _ = self.accept_one(token, now_ms);
        }
    }

    /// Acknowledges one token, and returns its first ID. If the token is invalid, the error is that ID.
    fn accept_one(&mut self, token: &Token, now_ms: u64) -> Result<u64, u64> {
        match token {
            Token::Notice(notice) => {
                if !self.is_mine(notice) {
                    return Err(notice.from);
                }
                self.acknowledge_notice(notice, now_ms);
                Ok(notice.from)
            }
            Token::Delivery(token) => match self.judge(token) {
                Judgment::Valid { .. } => {
                    self.outstanding.record_progress(token.id);
                    self.acknowledge(token.id, token.token, token.attempt, now_ms);
                    Ok(token.id)
                }
                Judgment::Already => Ok(token.id),
                Judgment::Refuse => Err(token.id),
            },
        }
    }

    fn judge(&mut self, token: &DeliveryToken) -> Judgment {
        if (token.check, token.instance, token.generation) != (self.check, self.instance, self.generation)
            || self.token_key.sign_delivery(*token) != *token
        {
            return Judgment::Refuse;
        }
        let attempt = Some(token.attempt).filter(|_| token.token == self.token);
        if self.ledger.is_acknowledged(token.id) {
            let is_theirs = self.ledger.was_acknowledged_by(token);
            return if is_theirs { Judgment::Already } else { Judgment::Refuse };
        }
        if token.token > self.token {
            // A newer dispatcher may exist. If so, the next commit is rejected.
            self.ledger.hurry();
        }
        match attempt.map(|attempt| self.outstanding.standing(token.id, attempt)) {
            Some(Standing::Valid { is_with_client }) => Judgment::Valid { is_with_client },
            Some(Standing::Overtaken | Standing::Never) => Judgment::Refuse,
            None => {
                // The window of an earlier dispatcher may have started above its committed position.
                let reach = DELIVERY_WINDOW_MAX + HANDED_OUT_MAX;
                let is_near = token.id - self.ledger.lowest() < reach;
                // A message that is out of attempts may already be in the dead-letter topic.
                if is_near && !self.outstanding.was_handed_out(token.id) && !self.is_spent(token.id) {
                    Judgment::Valid { is_with_client: false }
                } else {
                    Judgment::Refuse
                }
            }
        }
    }

    /// Returns whether a dispatcher of this subscription and generation issued the token.
    fn is_mine(&self, notice: &NoticeToken) -> bool {
        *notice == self.notice(notice.range())
    }

    /// Acknowledges `id` for the client that received `attempt` from `dispatcher`.
    fn acknowledge(&mut self, id: u64, dispatcher: FencingToken, attempt: u32, now_ms: u64) {
        let since = self.outstanding.remove(id);
        let had_it_last = dispatcher == self.token && attempt >= since;
        let attempts = if had_it_last { since..=u32::MAX } else { attempt..=attempt };
        self.ledger.acknowledge_by(id, Deliveries { dispatcher, attempts }, now_ms);
        self.forget(id);
    }

    pub(super) fn acknowledge_all_of(&mut self, client: &Client, now_ms: u64) {
        let given: Vec<u64> = self.outstanding.of(client).collect();
        given.into_iter().for_each(|id| self.acknowledge(id, self.token, u32::MAX, now_ms));
        for range in self.notices.of(client) {
            self.acknowledge_notice(&self.notice(range), now_ms);
        }
    }

    pub(super) fn acknowledge_notice(&mut self, notice: &NoticeToken, now_ms: u64) {
        for id in self.outstanding.within(notice.range()) {
            self.outstanding.remove(id);
        }
        self.ledger.acknowledge(notice.range(), now_ms);
        self.notices.acknowledged(&notice.range());
    }

    pub(super) fn notice(&self, range: Range<u64>) -> NoticeToken {
        let (check, instance, generation) = (self.check, self.instance, self.generation);
        let (from, to) = (range.start, range.end);
        self.token_key.sign_notice(NoticeToken { check, instance, generation, from, to, signature: 0 })
    }

    /// Handles a Consume stream that has ended without a clean stop.
    pub(super) fn left(&mut self, client: &Client, now_ms: u64) {
        self.waiting.retain(|waiting| waiting.pop.client != *client);
        let counts = self.outstanding.leave(client, now_ms, &self.policy);
        self.ledger.count(counts, now_ms);
        self.notices.leave(client);
    }

    /// Handles a Consume stream that has ended cleanly.
    pub(super) fn stopped(&mut self, client: &Client, now_ms: u64) {
        let held: Vec<u64> = self.outstanding.of(client).collect();
        held.into_iter().for_each(|id| self.outstanding.release_delivery(id));
        self.left(client, now_ms);
    }

    pub(super) fn take_back(&mut self, deliveries: &[DeliveryToken], expired: &[NoticeToken]) {
        for token in deliveries.iter().filter(|token| token.token == self.token) {
            if self.policy.ack_mode == AckMode::Immediate {
                let key = self.shelf.get(token.id).and_then(Payload::key);
                self.outstanding.pass_over(token.id, Tale::new(key, Counts::default()), false);
            } else {
                self.outstanding.take_back(token.id, token.attempt);
            }
        }
        expired.iter().for_each(|notice| self.notices.take_back(notice.range()));
    }

    /// Acknowledges a message that is now in the dead-letter topic. None of its tokens remain valid.
    pub(super) fn moved(&mut self, id: u64, now_ms: u64) {
        self.outstanding.remove(id);
        self.outstanding.release_postponed();
        self.ledger.acknowledge_by(id, Deliveries { dispatcher: self.token, attempts: 0..=0 }, now_ms);
        self.forget(id);
    }

    fn forget(&mut self, id: u64) {
        self.shelf.remove(id);
        self.counts.remove(&id);
    }
}

/// Collects the invalid tokens of one request.
#[derive(Default)]
struct Refused(Option<Expired>);

impl Refused {
    fn note(&mut self, index: usize, id: u64) {
        self.0.get_or_insert(Expired { indexes: Vec::new(), id }).indexes.push(index);
    }
}
