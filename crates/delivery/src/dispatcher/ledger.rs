//! The state of each message ID of a subscription: acknowledged, outstanding or expired.
//!
//! Only the [`Ledger`] can acknowledge an ID, report it as expired, or count a failed attempt, because each of these
//! changes several of its parts together. The parts have those operations as `pub(super)`. Other modules use the
//! `pub(crate)` ones, which query a part or change only that part.
//!
//! | module | contents |
//! |---|---|
//! | `ack_tracker` | Acknowledged IDs and their commits. |
//! | `commit_window` | The limit on deliveries that no commit has confirmed. |
//! | `copies` | Redriven copies that wait for the message that they replace. |
//! | `outstanding` | Unacknowledged messages, with `held` for those that clients hold, `history` for their attempts, and `keys` and `ready` for their order. |
//! | `errors` | The error texts of nacks. |
//! | `receipts` | Detects the streams that do not read. |
//! | `redelivery` | Decides when a message is redelivered, and which attempts count. |
//! | `expired_ranges` | IDs that can no longer be delivered. |

mod ack_tracker;
mod commit_window;
mod copies;
mod errors;
mod expired_ranges;
mod held;
mod history;
mod keys;
mod outstanding;
mod ready;
mod receipts;
mod redelivery;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use trunkline_types::limits::{ACK_DEADLINE_MAX, HELD_MESSAGES_MAX, UNACKNOWLEDGED_MAX};
use trunkline_types::{FencingToken, MessageId};

pub(super) use ack_tracker::WaitingAck;
pub(super) use history::{Attempt, DeliveryHistory};
pub(super) use keys::KeyOwner;
pub(super) use outstanding::{OrderedAck, Outstanding, TokenValidity};
#[cfg(test)]
pub(super) use receipts::{GRACE_MS, IDLE_PAUSE_MS, PAUSE_MAX_MS};

use super::client::{Client, Key};
use super::effect::{DeliveryOptions, Ownership, Pop};
use super::policy::{AckMode, Policy};
use crate::position::{AttemptCounts, RetryDelay};
use crate::token::{Delivery, ExpiredRangeToken, TokenSigner};
use ack_tracker::{AckTracker, ClientAttempts};
use copies::WaitingCopies;
use errors::NackErrors;
use expired_ranges::ExpiredRanges;
use receipts::Receipts;
use redelivery::Redelivery;

/// The number of times that nacks can change the delay after one delivery. Each change takes a commit, and no quota
/// counts it.
const DELAY_CHANGES_MAX: u8 = 8;
/// The factor by which the ack deadline grows for a message that has been sent to a stream which did not read it.
const UNREAD_DEADLINE_FACTOR: u64 = 10;

/// Records which messages are acknowledged, outstanding or expired. It has no message bodies.
#[derive(Debug)]
pub(super) struct Ledger {
    signer: TokenSigner,
    policy: Policy,
    acks: AckTracker,
    outstanding: Outstanding,
    redelivery: Redelivery,
    receipts: Receipts,
    errors: NackErrors,
    /// Whether any delivery has had [`DeliveryOptions::confirms_receipt`], or [`DeliveryOptions::acks_in_key_order`]. Other
    /// subscriptions skip the lookups that these need for each ack.
    has_receipts: bool,
    has_ordered_acks: bool,
    expired_ranges: ExpiredRanges,
    copies: WaitingCopies,
    /// The waiting copies that the current step has acknowledged.
    skipped_copies: Vec<MessageId>,
    /// The first ID that retention has not removed, as far as the stores have reported.
    earliest: MessageId,
    /// The ID after the highest one that this dispatcher has acknowledged as expired or lost, or 0.
    expired_end: MessageId,
    /// Every lower ID is acknowledged or expired. [`Ledger::lowest`] starts its search here.
    finished_below: MessageId,
    /// [`DeliveryHistory::delay_changes`] for the deliveries that earlier dispatchers have left unacknowledged.
    inherited_delay_changes: BTreeMap<MessageId, u8>,
}

impl Ledger {
    pub(super) fn new(ownership: Ownership) -> Self {
        let Ownership { check, token_key: key, instance, generation, fencing_token, policy, .. } = ownership;
        let start_id = ownership.start_id.max(MessageId::FIRST);
        Self {
            signer: TokenSigner { key, check, instance, generation, fencing_token },
            policy,
            acks: AckTracker::new(fencing_token, start_id, ownership.acknowledged),
            outstanding: Outstanding::new(policy.key_delivery, ownership.counts),
            redelivery: Redelivery::default(),
            receipts: Receipts::default(),
            errors: NackErrors::new(&ownership.errors),
            has_receipts: false,
            has_ordered_acks: false,
            expired_ranges: ExpiredRanges::default(),
            copies: WaitingCopies::default(),
            skipped_copies: Vec::new(),
            earliest: MessageId(0),
            expired_end: MessageId(0),
            finished_below: start_id,
            inherited_delay_changes: BTreeMap::new(),
        }
    }

    pub(super) fn signer(&self) -> &TokenSigner {
        &self.signer
    }

    pub(super) fn policy(&self) -> &Policy {
        &self.policy
    }

    pub(super) fn set_policy(&mut self, policy: Policy) {
        self.policy = policy;
    }

    pub(super) fn acks(&self) -> &AckTracker {
        &self.acks
    }

    pub(super) fn acks_mut(&mut self) -> &mut AckTracker {
        &mut self.acks
    }

    pub(super) fn outstanding(&self) -> &Outstanding {
        &self.outstanding
    }

    pub(super) fn outstanding_mut(&mut self) -> &mut Outstanding {
        &mut self.outstanding
    }

    pub(super) fn expired_ranges(&self) -> &ExpiredRanges {
        &self.expired_ranges
    }

    /// Returns the first ID that retention has not removed, as far as the stores have reported.
    pub(super) fn earliest(&self) -> MessageId {
        self.earliest
    }

    pub(super) fn is_immediate(&self) -> bool {
        self.policy.ack_mode == AckMode::Immediate
    }

    /// Returns the time in milliseconds that a client with `options` has to acknowledge a delivery.
    pub(super) fn ack_deadline_ms(&self, options: &DeliveryOptions) -> u64 {
        let own = options.ack_deadline_ms.map(|ms| ms.min(self.policy.processing_time_max_ms));
        own.unwrap_or(self.policy.ack_deadline_ms)
    }

    /// Returns the lowest ID that is neither acknowledged nor expired.
    fn lowest(&self) -> MessageId {
        let mut id = self.finished_below;
        loop {
            let next = self.acks.first_missing(self.expired_ranges.first_unexpired(id));
            if next == id {
                return id;
            }
            id = next;
        }
    }

    /// Returns the oldest message that still needs a client. In ack mode IMMEDIATE, that can be a reserved message,
    /// which already counts as acknowledged.
    pub(super) fn oldest_unfinished(&self) -> MessageId {
        let reserved = if self.is_immediate() { self.outstanding.pending().next() } else { None };
        reserved.unwrap_or_else(|| self.lowest())
    }

    /// Returns the first ID beyond the delivery window. An expired range counts as one unacknowledged message, because
    /// it leaves one gap between the acknowledged IDs.
    pub(super) fn window_end(&self) -> MessageId {
        self.acks.compacted_end() + self.expired_ranges.surplus() + UNACKNOWLEDGED_MAX
    }

    /// Returns the number of new messages that clients may receive in addition to those that they hold.
    pub(super) fn room_to_hold(&self) -> u64 {
        HELD_MESSAGES_MAX.saturating_sub(self.outstanding.len() as u64)
    }

    pub(super) fn is_out_of_attempts(&self, id: MessageId) -> bool {
        self.policy.attempts_max.is_some() && {
            let known = self.outstanding.history(id).map(DeliveryHistory::counts);
            self.policy
                .is_out_of_attempts(known.or_else(|| self.outstanding.inherited(id)).unwrap_or_default())
        }
    }

    /// See [`Redelivery::is_suspect`].
    pub(super) fn is_suspect(&self, id: MessageId, client: &Client) -> bool {
        self.redelivery.is_suspect(&self.outstanding, id, client)
    }

    /// Returns whether `client` is a stream that must receive nothing, because it does not read.
    pub(super) fn is_paused(&self, client: &Client, now_ms: u64) -> bool {
        self.receipts.is_paused(client, now_ms)
    }

    /// Returns the latest error text of an unacknowledged message.
    pub(super) fn error(&self, id: MessageId) -> Option<&Arc<str>> {
        self.errors.get(id)
    }

    /// Returns whether an ack may have to wait for that of an earlier message.
    pub(super) fn has_ordered_acks(&self) -> bool {
        self.has_ordered_acks
    }

    /// Returns whether no client holds anything, no message is delayed, and everything is committed.
    pub(super) fn is_idle(&self) -> bool {
        self.outstanding.is_empty()
            && self.outstanding.next_due().is_none()
            && !self.expired_ranges.are_outstanding()
            && self.acks.is_settled()
    }

    /// Returns when the next deadline, delay or commit is due. With `commits_at_once`, a commit does not wait for the
    /// commit interval.
    pub(super) fn wake_at(&self, commits_at_once: bool) -> Option<u64> {
        let Self { outstanding, expired_ranges, acks, .. } = self;
        [
            outstanding.next_due(),
            expired_ranges.next_due(),
            acks.wake_at(commits_at_once),
            acks.next_ack_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Runs before every event. Applies the ack deadlines and the delays that are over.
    pub(super) fn begin_step(&mut self, now_ms: u64) {
        if self.has_receipts {
            self.receipts.expire(&mut self.outstanding, now_ms);
        }
        let counts = self.redelivery.expire(&mut self.outstanding, now_ms, &self.policy);
        self.acks.record_counts(counts, now_ms);
        self.acks.expire_window(now_ms);
        self.expired_ranges.expire(now_ms);
    }

    /// Runs after every event. Returns the waiting copies that the event has acknowledged.
    pub(super) fn end_step(&mut self) -> Vec<MessageId> {
        self.finished_below = self.lowest();
        std::mem::take(&mut self.skipped_copies)
    }

    /// Records the delivery of a message to the client of `pop`.
    pub(super) fn deliver(&mut self, id: MessageId, key: Option<Key>, pop: &Pop, now_ms: u64) -> Attempt {
        if self.is_immediate() {
            self.outstanding.remove(id);
            return Attempt::FIRST;
        }
        self.has_receipts |= pop.options.confirms_receipt;
        self.has_ordered_acks |= pop.options.acks_in_key_order;
        let mut deadline_ms = self.ack_deadline_ms(&pop.options);
        if pop.options.confirms_receipt
            && self.outstanding.history(id).is_some_and(|history| history.unread > 0)
            && self.receipts.has_confirmed(&pop.client)
        {
            let limit_ms = self.policy.processing_time_max_ms.min(ACK_DEADLINE_MAX.as_secs() * 1_000);
            deadline_ms = limit_ms.min(UNREAD_DEADLINE_FACTOR * deadline_ms);
        }
        self.outstanding.deliver(id, key, pop, now_ms..now_ms + deadline_ms)
    }

    /// Records that a client has used the verified token of `delivery`, which shows that it has read that delivery.
    pub(super) fn record_receipt(&mut self, delivery: Delivery, now_ms: u64) {
        if self.has_receipts && delivery.fencing_token == self.signer.fencing_token {
            self.receipts.confirm(&self.outstanding, delivery.id, delivery.attempt, now_ms);
        }
    }

    /// Keeps the error text of a nack of the unacknowledged message `id`.
    pub(super) fn record_error(&mut self, id: MessageId, text: Arc<str>) {
        self.errors.insert(id, text);
    }

    /// Undoes a delivery whose response could not be sent.
    pub(super) fn undo_delivery(&mut self, delivery: Delivery, key: Option<Key>) {
        if self.is_immediate() {
            self.outstanding.reserve(delivery.id, key, true);
        } else {
            self.outstanding.undo_delivery(delivery.id, delivery.attempt);
        }
    }

    /// Acknowledges `id` for the client that received `attempt` from `dispatcher`.
    pub(super) fn acknowledge(&mut self, id: MessageId, dispatcher: FencingToken, attempt: u32, now_ms: u64) {
        let since = self.outstanding.remove(id);
        self.errors.remove(id..id + 1);
        let had_it_last = dispatcher == self.signer.fencing_token && attempt >= since;
        let attempts = if had_it_last { since..=u32::MAX } else { attempt..=attempt };
        self.acks.acknowledge_by(id, ClientAttempts { dispatcher, attempts }, now_ms);
        self.skip_copies_of(id..id + 1, now_ms);
    }

    /// Acknowledges the message of `first`, and those after it and below `limit` that its client holds in the same run.
    /// Returns the ID after them.
    ///
    /// Returns `None` and changes nothing unless `first` is the only delivery of a message without a key, and still lasts.
    pub(super) fn acknowledge_held_run(
        &mut self,
        first: Delivery,
        limit: MessageId,
        now_ms: u64,
    ) -> Option<MessageId> {
        let is_first_attempt = first.fencing_token == self.signer.fencing_token && first.attempt == 1;
        if !is_first_attempt || !self.outstanding.is_first_unkeyed_delivery(first.id) {
            return None;
        }
        self.record_progress(first.id);
        let end = self.outstanding.remove_run(first.id..limit);
        self.errors.remove(first.id..end);
        self.acks.acknowledge_first_attempts(first.id..end, now_ms);
        self.skip_copies_of(first.id..end, now_ms);
        Some(end)
    }

    /// Makes the redriven message `copy` wait for the unacknowledged message `previous`. If a client acknowledges that,
    /// or it is dead-lettered, the copy is acknowledged with it. If it is skipped or has expired, the copy is delivered.
    pub(super) fn add_waiting_copy(&mut self, copy: MessageId, previous: MessageId) {
        self.copies.add(copy, previous);
    }

    pub(super) fn is_waiting_copy(&self, id: MessageId) -> bool {
        self.copies.contains(id)
    }

    /// Acknowledges the copies that wait for the finished messages `ids`, and those that wait for these copies.
    fn skip_copies_of(&mut self, ids: Range<MessageId>, now_ms: u64) {
        let mut copies = self.copies.take(&ids);
        while let Some(copy) = copies.pop() {
            copies.extend(self.copies.take(&(copy..copy + 1)));
            if !self.acks.is_acknowledged(copy) {
                self.acknowledge_range(copy..copy + 1, now_ms);
                self.skipped_copies.push(copy);
            }
        }
    }

    /// Acknowledges expired or skipped messages. It names no client, so a late ack of any of their deliveries succeeds.
    /// The copies that wait for them become deliverable.
    pub(super) fn acknowledge_range(&mut self, range: Range<MessageId>, now_ms: u64) {
        for copy in self.copies.take(&range) {
            self.outstanding.resume(copy);
        }
        self.outstanding.remove_range(range.clone());
        self.errors.remove(range.clone());
        self.expired_ranges.acknowledged(&range);
        self.acks.acknowledge(range, now_ms);
    }

    /// See [`Redelivery::record_progress`].
    pub(super) fn record_progress(&mut self, id: MessageId) {
        self.redelivery.record_progress(&self.outstanding, id);
    }

    /// Fails the delivery of a message that a client holds. `delay_ms` replaces the delay of the retry policy.
    pub(super) fn nack(&mut self, id: MessageId, delay_ms: Option<u64>, now_ms: u64) {
        let counts = Redelivery::nack(&mut self.outstanding, id, now_ms, delay_ms, &self.policy);
        self.acks.record_counts(counts.map(|counts| (id, counts)), now_ms);
    }

    /// Applies the delay of a nack whose valid token no longer holds its message, for example because the ack deadline
    /// has passed or the dispatcher has changed. Repeating the nack has no effect. If the message has been delivered
    /// again, or its delay has changed too often, the error is its ID.
    pub(super) fn delay_unheld(
        &mut self,
        delivery: Delivery,
        delay: RetryDelay,
        now_ms: u64,
    ) -> Result<(), MessageId> {
        let (id, is_own) = (delivery.id, delivery.fencing_token == self.signer.fencing_token);
        let known = self.outstanding.history(id).cloned();
        let mut history = known.unwrap_or_else(|| self.outstanding.initial_history(id, None));
        if is_own && delivery.attempt != history.attempt {
            return Err(id);
        }
        let is_repeated = if is_own {
            history.nack_delay_ms.replace(delay.length_ms.into()) == Some(delay.length_ms.into())
        } else {
            self.outstanding
                .inherited_delay(id, now_ms)
                .is_some_and(|running| running.length_ms == delay.length_ms)
        };
        if is_repeated || self.is_out_of_attempts(id) {
            return Ok(());
        }
        let changes = if is_own {
            &mut history.delay_changes
        } else {
            self.inherited_delay_changes.entry(id).or_default()
        };
        if *changes == DELAY_CHANGES_MAX {
            return Err(id);
        }
        *changes += 1;
        let counts = AttemptCounts { delay: Some(delay), ..history.counts() };
        self.acks.record_counts([(id, counts)], now_ms);
        if !is_own {
            self.outstanding.set_inherited(id, counts);
        }
        if self.outstanding.contains(id) {
            self.outstanding.delay(id, history, delay.ends_at_ms);
        }
        Ok(())
    }

    /// See [`Redelivery::release`].
    pub(super) fn release(&mut self, id: MessageId, now_ms: u64) {
        Redelivery::release(&mut self.outstanding, id, now_ms);
    }

    /// Fails the deliveries that the latest Pop of `client` did not acknowledge.
    pub(super) fn fail_unacknowledged(&mut self, client: &Client, now_ms: u64) {
        let counts = self.redelivery.fail_unacknowledged(&mut self.outstanding, client, &self.policy);
        self.acks.record_counts(counts, now_ms);
        self.expired_ranges.requeue_all(client);
    }

    /// Takes back the deliveries of a Consume stream that has ended. They count as failed, unless its end `is_clean`.
    pub(super) fn end_stream(&mut self, client: &Client, is_clean: bool, now_ms: u64) {
        if is_clean {
            Vec::from_iter(self.outstanding.held_by(client))
                .into_iter()
                .for_each(|id| self.release(id, now_ms));
        }
        let counts = self.redelivery.disconnect(&mut self.outstanding, client, now_ms, &self.policy);
        self.acks.record_counts(counts, now_ms);
        self.expired_ranges.requeue_all(client);
        self.detach_stream(client, now_ms);
    }

    /// Records the end of a Consume stream whose client keeps the deliveries that it has read.
    pub(super) fn detach_stream(&mut self, client: &Client, now_ms: u64) {
        if self.has_receipts {
            self.receipts.end_stream(&mut self.outstanding, client, now_ms);
        }
    }

    /// Starts to dead-letter a message. Returns its failed attempts, and the number of the commit that stores them.
    /// After that commit, no dispatcher accepts an ack for the message.
    pub(super) fn start_dead_lettering(
        &mut self,
        id: MessageId,
        key: Option<Key>,
        now_ms: u64,
    ) -> (AttemptCounts, u64) {
        let counts = self.outstanding.start_dead_lettering(id, key);
        self.acks.record_counts([(id, counts)], now_ms);
        (counts, self.acks.request_commit_number())
    }

    /// Acknowledges a message that is now in the dead-letter topic. None of its tokens remain valid.
    pub(super) fn finish_dead_lettering(&mut self, id: MessageId, now_ms: u64) {
        self.outstanding.remove(id);
        self.errors.remove(id..id + 1);
        self.outstanding.resume_postponed();
        let no_client = ClientAttempts { dispatcher: self.signer.fencing_token, attempts: 0..=0 };
        self.acks.acknowledge_by(id, no_client, now_ms);
        self.skip_copies_of(id..id + 1, now_ms);
    }

    /// Acknowledges a message before its delivery, for ack mode IMMEDIATE.
    pub(super) fn reserve(&mut self, id: MessageId, key: Option<Key>, now_ms: u64) {
        self.outstanding.reserve(id, key, false);
        self.acks.acknowledge(id..id + 1, now_ms);
    }

    /// Withdraws the unused reservations, as soon as no commit is in flight.
    pub(super) fn withdraw_reservations(&mut self) {
        if !self.acks.is_committing() {
            let ids: Vec<MessageId> = self.outstanding.pending().collect();
            for &id in &ids {
                self.outstanding.remove(id);
            }
            self.acks.release_reserved(ids);
        }
    }

    /// Reports a message that can never be read as expired.
    pub(super) fn expire(&mut self, id: MessageId) {
        self.outstanding.remove(id);
        self.expired_ranges.add(id..id + 1);
    }

    /// Records that retention has removed all IDs below `earliest`. Reports the unacknowledged ones from `first_new` on
    /// as expired. The dispatcher has not delivered those.
    pub(super) fn trim(&mut self, earliest: MessageId, first_new: MessageId) {
        self.earliest = self.earliest.max(earliest);
        if first_new < self.earliest {
            self.acks.missing(first_new..self.earliest).for_each(|range| self.expired_ranges.add(range));
        }
    }

    /// Returns the tokens of the expired ranges that no client holds, and assigns them to `client`.
    pub(super) fn deliver_expired_ranges(&mut self, client: &Client, now_ms: u64) -> Vec<ExpiredRangeToken> {
        let ranges = self.expired_ranges.take(client, now_ms + self.policy.ack_deadline_ms);
        if self.is_immediate() {
            ranges.iter().for_each(|range| self.acknowledge_expired(range.clone(), now_ms));
        }
        ranges.into_iter().map(|range| self.signer.expired_range(range)).collect()
    }

    /// Acknowledges a range that was reported as expired.
    pub(super) fn acknowledge_expired(&mut self, range: Range<MessageId>, now_ms: u64) {
        self.expired_end = self.expired_end.max(range.end);
        self.acknowledge_range(range, now_ms);
    }

    pub(super) fn expired_end(&self) -> MessageId {
        self.expired_end
    }

    /// Makes an expired range that a client has returned available again.
    pub(super) fn return_expired_range(&mut self, token: &ExpiredRangeToken) {
        self.expired_ranges.requeue(token.range());
    }
}
