//! Handles acks, nacks, releases and deadline extensions.
//!
//! A token of this dispatcher is valid unless the message has since been delivered to another client. A token
//! of another dispatcher is valid unless this dispatcher has delivered the message.

use std::ops::Range;

use trunkline_types::FencingToken;
use trunkline_types::limits::{DELIVERY_WINDOW_MAX, UNCOMMITTED_DELIVERIES_MAX};

use super::Dispatcher;
use super::ack_tracker::{ClientAttempts, WaitingAck};
use super::effect::{AckRejection, Effect, ExpiredTokens};
use super::history::DeliveryHistory;
use super::outstanding::{Client, TokenValidity};
use super::prefetch::Payload;
use super::token::{DeliveryToken, ExpiredRangeToken, Token};
use crate::position::{AckMode, AttemptCounts};

/// The result of validating a delivery token.
enum TokenCheck {
    /// The token can settle its message. `is_with_client` is set if the client still holds the message under
    /// this exact token.
    Valid {
        is_with_client: bool,
    },
    /// The message is already acknowledged, by this client as far as the dispatcher knows.
    AlreadyAcked,
    Invalid,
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
            effects.push(Effect::AckRejected { ack, reason: AckRejection::NotDispatcher });
            return;
        }
        let mut ids = Vec::with_capacity(tokens.len());
        let mut invalid = InvalidTokens::default();
        for (index, token) in tokens.iter().enumerate() {
            let id = self.accept_one(token, now_ms);
            match id {
                Ok(id) => ids.push(id),
                Err(id) => invalid.push(index, id),
            }
        }
        let waiting = WaitingAck { number: ack, deadline_ms, expired: invalid.0 };
        self.acks.respond_when_committed(waiting, &ids, effects);
    }

    pub(super) fn nack(
        &mut self,
        now_ms: u64,
        ack: u64,
        tokens: &[(Token, Option<u64>)],
        effects: &mut Vec<Effect<M>>,
    ) {
        self.apply_each(ack, tokens, effects, |this, token, delay_ms| {
            if let Some(id) = this.returned(token)? {
                let counts = this.outstanding.nack(id, now_ms, *delay_ms, &this.policy);
                this.acks.record_counts(counts.map(|counts| (id, counts)), now_ms);
            }
            Ok(())
        });
    }

    pub(super) fn release_deliveries(&mut self, ack: u64, tokens: &[Token], effects: &mut Vec<Effect<M>>) {
        let tokens: Vec<_> = tokens.iter().map(|&token| (token, ())).collect();
        self.apply_each(ack, &tokens, effects, |this, token, ()| {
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
            Token::ExpiredRange(range_token) if self.is_authentic(range_token) => {
                self.expired_ranges.requeue(range_token.range());
                Ok(None)
            }
            Token::ExpiredRange(range_token) => Err(range_token.from),
            Token::Delivery(token) => match self.check_token(token) {
                TokenCheck::Valid { is_with_client } => {
                    self.outstanding.record_progress(token.id);
                    // A message that the client no longer holds is already waiting for redelivery.
                    Ok(is_with_client.then_some(token.id))
                }
                TokenCheck::AlreadyAcked | TokenCheck::Invalid => Err(token.id),
            },
        }
    }

    /// Sets a new ack deadline for each token. See `Outstanding::extend`.
    pub(super) fn extend(&mut self, ack: u64, tokens: &[(Token, u64)], effects: &mut Vec<Effect<M>>) {
        self.apply_each(ack, tokens, effects, |this, token, due_ms| match token {
            Token::ExpiredRange(range_token) if this.is_authentic(range_token) => Ok(()),
            Token::ExpiredRange(range_token) => Err(range_token.from),
            Token::Delivery(token) => {
                let is_own = token.fencing_token == this.fencing_token
                    && !matches!(this.check_token(token), TokenCheck::Invalid);
                let extended = is_own && this.outstanding.extend(token.id, token.attempt, *due_ms);
                if extended { Ok(()) } else { Err(token.id) }
            }
        });
    }

    /// Calls `act` for each token and responds at once. `act` returns the message ID as an error if the token
    /// is invalid.
    fn apply_each<T>(
        &mut self,
        ack: u64,
        tokens: &[(Token, T)],
        effects: &mut Vec<Effect<M>>,
        act: impl Fn(&mut Self, &Token, &T) -> Result<(), u64>,
    ) {
        if self.ended {
            effects.push(Effect::AckRejected { ack, reason: AckRejection::NotDispatcher });
            return;
        }
        let mut invalid = InvalidTokens::default();
        for (index, (token, argument)) in tokens.iter().enumerate() {
            if let Err(id) = act(self, token, argument) {
                invalid.push(index, id);
            }
        }
        effects.push(match invalid.0 {
            None => Effect::Acked { ack },
            Some(expired) => Effect::AckRejected { ack, reason: AckRejection::Expired(expired) },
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
            Token::ExpiredRange(range_token) => {
                if !self.is_authentic(range_token) {
                    return Err(range_token.from);
                }
                self.acknowledge_range(range_token, now_ms);
                Ok(range_token.from)
            }
            Token::Delivery(token) => match self.check_token(token) {
                TokenCheck::Valid { .. } => {
                    self.outstanding.record_progress(token.id);
                    self.acknowledge(token.id, token.fencing_token, token.attempt, now_ms);
                    Ok(token.id)
                }
                TokenCheck::AlreadyAcked => Ok(token.id),
                TokenCheck::Invalid => Err(token.id),
            },
        }
    }

    fn check_token(&mut self, token: &DeliveryToken) -> TokenCheck {
        if (token.check, token.instance, token.generation) != (self.check, self.instance, self.generation)
            || self.token_key.sign_delivery(*token) != *token
        {
            return TokenCheck::Invalid;
        }
        let attempt = Some(token.attempt).filter(|_| token.fencing_token == self.fencing_token);
        if self.acks.is_acknowledged(token.id) {
            let is_same_client = self.acks.was_acknowledged_by(token);
            return if is_same_client { TokenCheck::AlreadyAcked } else { TokenCheck::Invalid };
        }
        if token.fencing_token > self.fencing_token {
            // A newer dispatcher may exist. If so, the next commit is rejected.
            self.acks.request_commit();
        }
        match attempt.map(|attempt| self.outstanding.validity(token.id, attempt)) {
            Some(TokenValidity::Valid { is_with_client }) => TokenCheck::Valid { is_with_client },
            Some(TokenValidity::Superseded | TokenValidity::Unknown) => TokenCheck::Invalid,
            None => {
                // The window of an earlier dispatcher may have started above its committed position.
                let reach = DELIVERY_WINDOW_MAX + UNCOMMITTED_DELIVERIES_MAX;
                let is_near = token.id - self.acks.lowest() < reach;
                // A message that is out of attempts may already be in the dead-letter topic.
                if is_near && !self.outstanding.was_delivered(token.id) && !self.is_out_of_attempts(token.id)
                {
                    TokenCheck::Valid { is_with_client: false }
                } else {
                    TokenCheck::Invalid
                }
            }
        }
    }

    /// Returns whether a dispatcher of this subscription and generation issued the token.
    fn is_authentic(&self, range_token: &ExpiredRangeToken) -> bool {
        *range_token == self.expired_range_token(range_token.range())
    }

    /// Acknowledges `id` for the client that received `attempt` from `dispatcher`.
    fn acknowledge(&mut self, id: u64, dispatcher: FencingToken, attempt: u32, now_ms: u64) {
        let since = self.outstanding.remove(id);
        let had_it_last = dispatcher == self.fencing_token && attempt >= since;
        let attempts = if had_it_last { since..=u32::MAX } else { attempt..=attempt };
        self.acks.acknowledge_by(id, ClientAttempts { dispatcher, attempts }, now_ms);
        self.forget(id);
    }

    pub(super) fn acknowledge_all_of(&mut self, client: &Client, now_ms: u64) {
        let held: Vec<u64> = self.outstanding.held_by(client).collect();
        held.into_iter().for_each(|id| self.acknowledge(id, self.fencing_token, u32::MAX, now_ms));
        for range in self.expired_ranges.held_by(client) {
            self.acknowledge_range(&self.expired_range_token(range), now_ms);
        }
    }

    pub(super) fn acknowledge_range(&mut self, range_token: &ExpiredRangeToken, now_ms: u64) {
        for id in self.outstanding.within(range_token.range()) {
            self.outstanding.remove(id);
        }
        self.acks.acknowledge(range_token.range(), now_ms);
        self.expired_ranges.acknowledged(&range_token.range());
    }

    pub(super) fn expired_range_token(&self, range: Range<u64>) -> ExpiredRangeToken {
        let (check, instance, generation) = (self.check, self.instance, self.generation);
        let (from, to) = (range.start, range.end);
        self.token_key.sign_range(ExpiredRangeToken { check, instance, generation, from, to, signature: 0 })
    }

    /// Handles a Consume stream that has ended without a clean stop.
    pub(super) fn on_disconnect(&mut self, client: &Client, now_ms: u64) {
        self.waiting.retain(|waiting| waiting.pop.client != *client);
        let counts = self.outstanding.disconnect(client, now_ms, &self.policy);
        self.acks.record_counts(counts, now_ms);
        self.expired_ranges.requeue_all(client);
    }

    /// Handles a Consume stream that has ended cleanly.
    pub(super) fn on_stop(&mut self, client: &Client, now_ms: u64) {
        let held: Vec<u64> = self.outstanding.held_by(client).collect();
        held.into_iter().for_each(|id| self.outstanding.release_delivery(id));
        self.on_disconnect(client, now_ms);
    }

    pub(super) fn undo_deliveries(&mut self, deliveries: &[DeliveryToken], expired: &[ExpiredRangeToken]) {
        for token in deliveries.iter().filter(|token| token.fencing_token == self.fencing_token) {
            if self.policy.ack_mode == AckMode::Immediate {
                let key = self.buffer.get(token.id).and_then(Payload::key);
                self.outstanding.defer(token.id, DeliveryHistory::new(key, AttemptCounts::default()), false);
            } else {
                self.outstanding.undo_delivery(token.id, token.attempt);
            }
        }
        expired.iter().for_each(|range_token| self.expired_ranges.requeue(range_token.range()));
    }

    /// Acknowledges a message that is now in the dead-letter topic. None of its tokens remain valid.
    pub(super) fn on_dead_lettered(&mut self, id: u64, now_ms: u64) {
        self.outstanding.remove(id);
        self.outstanding.resume_postponed();
        self.acks.acknowledge_by(
            id,
            ClientAttempts { dispatcher: self.fencing_token, attempts: 0..=0 },
            now_ms,
        );
        self.forget(id);
    }

    fn forget(&mut self, id: u64) {
        self.buffer.remove(id);
        self.counts.remove(&id);
    }
}

/// Collects the invalid tokens of one request.
#[derive(Default)]
struct InvalidTokens(Option<ExpiredTokens>);

impl InvalidTokens {
    fn push(&mut self, index: usize, id: u64) {
        self.0.get_or_insert(ExpiredTokens { indexes: Vec::new(), id }).indexes.push(index);
    }
}
