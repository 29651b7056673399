//! Validates the tokens of acks, nacks, releases and deadline extensions, and applies them to the ledger.
//!
//! A token of this dispatcher is valid unless the message has since been delivered to another client. A token
//! of another dispatcher is valid unless this dispatcher has delivered the message.

use trunkline_types::MessageId;
use trunkline_types::limits::THROTTLE_NOTICE_INTERVAL;

use super::client::Client;
use super::effect::{AckRejection, Effect, ExpiredTokens, Nack};
use super::ledger::{Ledger, OrderedAck, TokenValidity, WaitingAck};
use super::messages::MessageState;
use super::payload::Payload;
use super::prefetch::Prefetcher;
use super::skips::Skips;
use crate::position::RetryDelay;
use crate::token::{DeliveryToken, ExpiredRangeToken, Token};

/// The ack deadlines of a throttled client start this far in the future, so that they outlast its next notice.
const THROTTLE_GRACE_MS: u64 = 2 * THROTTLE_NOTICE_INTERVAL.as_secs() * 1_000;
/// They restart at most this often, however many downloads the client has.
const RESTART_INTERVAL_MS: u64 = 1_000;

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

/// Applies the tokens of one request. A method for a single token returns its message ID as the error if the token is
/// invalid.
pub(super) struct Settlement<'a, M> {
    ledger: &'a mut Ledger,
    prefetcher: &'a mut Prefetcher<M>,
    skips: &'a Skips,
    now_ms: u64,
}

impl<'a, M: Payload> Settlement<'a, M> {
    pub(super) fn new(
        MessageState { ledger, prefetcher, skips, .. }: &'a mut MessageState<M>,
        now_ms: u64,
    ) -> Self {
        Self { ledger, prefetcher, skips, now_ms }
    }

    /// Acknowledges `tokens`, and responds to request `ack` when that is committed.
    pub(super) fn ack(&mut self, ack: u64, tokens: &[Token], deadline_ms: u64, effects: &mut Vec<Effect<M>>) {
        let mut ids = Vec::with_capacity(tokens.len());
        let expired = invalid_tokens(tokens.iter().map(|token| self.ack_one(token).map(|id| ids.push(id))));
        if self.ledger.has_ordered_acks() && ids.iter().any(|&id| !self.ledger.acks().is_acknowledged(id)) {
            return effects.push(Effect::AckRejected { ack, reason: AckRejection::OutOfOrder });
        }
        self.ledger.acks_mut().respond_when_committed(
            WaitingAck { number: ack, deadline_ms, expired },
            &ids,
            effects,
        );
    }

    /// Acknowledges `tokens` without a response. Invalid tokens are ignored.
    pub(super) fn ack_unconfirmed(&mut self, tokens: &[Token]) {
        for token in tokens {
            let _ = self.ack_one(token);
        }
    }

    /// Acknowledges everything that `client` holds.
    pub(super) fn ack_all_of(&mut self, client: &Client) {
        for id in Vec::from_iter(self.ledger.outstanding().held_by(client)) {
            self.ledger.acknowledge(id, self.ledger.signer().fencing_token, u32::MAX, self.now_ms);
            self.prefetcher.remove(id);
        }
        for range in self.ledger.expired_ranges().held_by(client) {
            self.ledger.acknowledge_expired(range, self.now_ms);
        }
    }

    /// Nacks each token with its delay. With `commit_by_ms`, responds to request `ack` when the delays are committed.
    pub(super) fn nack(
        &mut self,
        ack: u64,
        tokens: &[Nack],
        commit_by_ms: Option<u64>,
        effects: &mut Vec<Effect<M>>,
    ) {
        let (mut ids, now_ms) = (Vec::new(), self.now_ms);
        let expired = invalid_tokens(tokens.iter().map(|Nack { token, delay_ms, error }| {
            self.record_receipt(token);
            let delay = delay_ms.and_then(|delay_ms| RetryDelay::starting(now_ms, delay_ms));
            if let Some(id) = self.returned(token)? {
                self.ledger.nack(id, *delay_ms, now_ms);
            } else if let (Token::Delivery(token), Some(delay)) = (token, delay) {
                self.ledger.delay_unheld(token, delay, now_ms)?;
            }
            if let Token::Delivery(token) = token {
                ids.push(token.id);
                if let Some(text) = error {
                    self.ledger.record_error(token.id, text.clone());
                }
            }
            Ok(())
        }));
        let Some(deadline_ms) = commit_by_ms else {
            return effects.push(Effect::ack_response(ack, expired.map(AckRejection::Expired)));
        };
        self.ledger.acks_mut().respond_when_committed(
            WaitingAck { number: ack, deadline_ms, expired },
            &ids,
            effects,
        );
    }

    /// Makes the messages of `tokens` available again, and returns the response to request `ack`.
    pub(super) fn release(&mut self, ack: u64, tokens: &[Token]) -> Effect<M> {
        let expired = invalid_tokens(tokens.iter().map(|token| {
            if let Some(id) = self.returned(token)? {
                self.ledger.release(id, self.now_ms);
            }
            Ok(())
        }));
        Effect::ack_response(ack, expired.map(AckRejection::Expired))
    }

    /// Sets a new ack deadline for each token, up to the limit on its processing time, and returns the response to
    /// request `ack`. See `Outstanding::reclaim`.
    pub(super) fn extend(&mut self, ack: u64, tokens: &[(Token, u64)]) -> Effect<M> {
        let (mut deadlines, mut exceeded) = (Vec::new(), Vec::new());
        let expired = invalid_tokens(tokens.iter().enumerate().map(|(index, (token, due_ms))| {
            self.record_receipt(token);
            let token = match token {
                Token::ExpiredRange(token) => return self.verify_range(token),
                Token::Delivery(token) => token,
            };
            let is_own = self.is_own(token) && !matches!(self.check_token(token), TokenCheck::Invalid);
            let history = self.ledger.outstanding().history(token.id).filter(|_| is_own).ok_or(token.id)?;
            let limit_ms = history.delivered_at_ms + self.ledger.policy().processing_time_max_ms;
            if limit_ms > self.now_ms {
                let granted_ms = limit_ms.min(*due_ms);
                if !self.ledger.outstanding_mut().reclaim(token.id, token.attempt, granted_ms) {
                    return Err(token.id);
                }
                deadlines.push((token.id, granted_ms));
            }
            exceeded.extend((*due_ms > limit_ms).then_some(index));
            Ok(())
        }));
        self.ledger.outstanding_mut().set_deadlines(&deadlines);
        if exceeded.is_empty() {
            return Effect::ack_response(ack, expired.map(AckRejection::Expired));
        }
        let expired = expired.map(|expired| expired.indexes).unwrap_or_default();
        Effect::AckRejected { ack, reason: AckRejection::ProcessingTimeExceeded { exceeded, expired } }
    }

    /// Restarts the ack deadlines and the processing times of the client that holds the message of `token`, if there is one.
    pub(super) fn restart_deadlines(&mut self, token: &Token) {
        let Token::Delivery(token) = token else { return };
        let start_ms = self.now_ms + THROTTLE_GRACE_MS;
        let history = self.ledger.outstanding().history(token.id);
        let is_due = history.is_some_and(|history| history.delivered_at_ms + RESTART_INTERVAL_MS <= start_ms);
        if is_due && matches!(self.check_token(token), TokenCheck::Valid { is_with_client: true }) {
            let due_ms = start_ms + self.ledger.policy().ack_deadline_ms;
            self.ledger.outstanding_mut().restart_deadlines(token.id, start_ms..due_ms);
        }
    }

    /// Undoes the deliveries of a response that could not be sent.
    pub(super) fn undo(&mut self, deliveries: &[DeliveryToken], expired: &[ExpiredRangeToken]) {
        for token in deliveries {
            if self.is_own(token) {
                let message = self.prefetcher.buffer().get(token.id);
                let key = message.and_then(|message| self.ledger.policy().key_of(message));
                self.ledger.undo_delivery(token, key);
            }
        }
        expired.iter().for_each(|token| self.ledger.return_expired_range(token));
    }

    fn record_receipt(&mut self, token: &Token) {
        if let Token::Delivery(token) = token {
            self.ledger.record_receipt(token, self.now_ms);
        }
    }

    /// Acknowledges one token, or defers that, and returns its first ID.
    fn ack_one(&mut self, token: &Token) -> Result<MessageId, MessageId> {
        self.record_receipt(token);
        match token {
            Token::ExpiredRange(token) => {
                self.verify_range(token)?;
                // An earlier dispatcher may have reported a range beyond this one's window.
                if token.from >= self.ledger.window_end()
                    && !self.ledger.expired_ranges().contains(token.from)
                {
                    return Err(token.from);
                }
                self.ledger.acknowledge_expired(token.range(), self.now_ms);
                Ok(token.from)
            }
            Token::Delivery(token) => match self.check_token(token) {
                TokenCheck::Valid { .. } => self.ack_valid(token),
                TokenCheck::AlreadyAcked => Ok(token.id),
                TokenCheck::Invalid => Err(token.id),
            },
        }
    }

    /// Applies a valid ack, and the deferred ones that have waited for it.
    fn ack_valid(&mut self, token: &DeliveryToken) -> Result<MessageId, MessageId> {
        self.ledger.record_progress(token.id);
        let may_wait = self.ledger.has_ordered_acks() && self.is_own(token);
        let order =
            if may_wait { self.ledger.outstanding_mut().order_ack(token.id, token.attempt) } else { None };
        let batch = match order {
            Some(OrderedAck::Deferred) => return Ok(token.id),
            Some(OrderedAck::Void) => return Err(token.id),
            Some(OrderedAck::First(key, response)) => Some((key, response)),
            None => None,
        };
        self.ledger.acknowledge(token.id, token.fencing_token, token.attempt, self.now_ms);
        self.prefetcher.remove(token.id);
        while let Some((key, response)) = batch
            && let Some(id) = self.ledger.outstanding().next_deferred_ack(key, response)
        {
            self.ledger.acknowledge(id, token.fencing_token, u32::MAX, self.now_ms);
            self.prefetcher.remove(id);
        }
        Ok(token.id)
    }

    /// Validates the token of a nack or release. Returns the ID if the client still holds that message.
    fn returned(&mut self, token: &Token) -> Result<Option<MessageId>, MessageId> {
        match token {
            Token::ExpiredRange(token) => {
                self.verify_range(token)?;
                self.ledger.return_expired_range(token);
                Ok(None)
            }
            Token::Delivery(token) => match self.check_token(token) {
                TokenCheck::Valid { is_with_client } => {
                    self.ledger.record_progress(token.id);
                    // A message that the client no longer holds is already waiting for redelivery.
                    Ok(is_with_client.then_some(token.id))
                }
                TokenCheck::AlreadyAcked | TokenCheck::Invalid => Err(token.id),
            },
        }
    }

    fn verify_range(&self, token: &ExpiredRangeToken) -> Result<(), MessageId> {
        if self.ledger.signer().verify_range(token) { Ok(()) } else { Err(token.from) }
    }

    /// Returns whether this dispatcher has issued `token`.
    fn is_own(&self, token: &DeliveryToken) -> bool {
        token.fencing_token == self.ledger.signer().fencing_token
    }

    fn check_token(&mut self, token: &DeliveryToken) -> TokenCheck {
        let (id, is_own, ledger) = (token.id, self.is_own(token), &mut *self.ledger);
        if !ledger.signer().verify_delivery(token) {
            return TokenCheck::Invalid;
        }
        if ledger.acks().is_acknowledged(id) {
            let is_same_client = ledger.acks().was_acknowledged_by(token);
            return if is_same_client { TokenCheck::AlreadyAcked } else { TokenCheck::Invalid };
        }
        if is_own {
            return match ledger.outstanding().validity(id, token.attempt) {
                TokenValidity::Valid { is_with_client } => TokenCheck::Valid { is_with_client },
                TokenValidity::Superseded | TokenValidity::Unknown => TokenCheck::Invalid,
            };
        }
        if token.fencing_token > ledger.signer().fencing_token {
            // A newer dispatcher may exist. If so, the next commit is rejected.
            ledger.acks_mut().request_commit();
        }
        // Acknowledgements that an earlier dispatcher did not commit may have moved its window further. An ack
        // beyond this window, or within an expired range, would add a gap that the window does not count.
        let is_near = id < ledger.window_end() && !ledger.expired_ranges().contains(id);
        let may_be_dead_letter =
            ledger.is_out_of_attempts(id) || self.skips.is_dead_lettered_for_ttl(id, ledger);
        if is_near && !may_be_dead_letter && !ledger.outstanding().was_delivered(id) {
            TokenCheck::Valid { is_with_client: false }
        } else {
            TokenCheck::Invalid
        }
    }
}

/// Consumes the result of each token of a request, and returns the invalid tokens.
fn invalid_tokens(results: impl Iterator<Item = Result<(), MessageId>>) -> Option<ExpiredTokens> {
    let mut invalid = None;
    for (index, result) in results.enumerate() {
        if let Err(id) = result {
            invalid.get_or_insert(ExpiredTokens { indexes: Vec::new(), id }).indexes.push(index);
        }
    }
    invalid
}
