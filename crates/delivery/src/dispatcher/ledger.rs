//! The state of each message ID of a subscription: acknowledged, outstanding or expired. The IDs are merged ones, unless a
//! name or a comment states that they are packed.
//!
//! Only the [`Ledger`] can acknowledge an ID, report it as expired, or count a failed attempt, because each of these
//! changes several of its parts together. The parts have those operations as `pub(super)`. Other modules use the
//! `pub(crate)` ones, which query a part or change only that part.
//!
//! | module | contents |
//! |---|---|
//! | `ack_tracker` | Acknowledged IDs and their commits. |
//! | `copies` | Redriven copies that wait for the message that they replace. |
//! | `decisions` | The decisions that bind later dispatchers. |
//! | `outstanding` | Unacknowledged messages, with `held` for those that clients hold, `history` for their attempts, and `keys`, `unindexed` and `ready` for their order. |
//! | `errors` | The error texts of nacks. |
//! | `receipts` | Detects the streams that do not read. |
//! | `redelivery` | Decides when a message is redelivered, and which attempts count. |
//! | `expired_ranges` | IDs that can no longer be delivered. |

mod ack_tracker;
mod copies;
mod decisions;
mod errors;
mod expired_ranges;
mod held;
mod history;
mod keys;
mod outstanding;
mod ready;
mod receipts;
mod redelivery;
mod unindexed;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use trunkline_position::{AckSummary, AttemptCounts, Decisions, RetryDelay, StoredErrors};
use trunkline_types::limits::{
    ACK_DEADLINE_MAX, ACKNOWLEDGED_RANGES_MAX, HELD_MESSAGES_MAX, UNACKNOWLEDGED_MAX,
};
use trunkline_types::transactions::TransactionNumber;
use trunkline_types::{FencingToken, IntervalSet, MessageId, Partition};

pub(super) use ack_tracker::WaitingAck;
pub(super) use history::{Attempt, DeliveryHistory};
pub(super) use keys::KeyOwner;
pub(super) use outstanding::{OrderedAck, Outstanding, TokenValidity};
#[cfg(test)]
pub(super) use receipts::{GRACE_MS, IDLE_PAUSE_MS, PAUSE_MAX_MS};

use super::client::{Client, Key};
use super::effect::{DeliveryOptions, Effect, NackKind, Ownership, Pop};
use super::merge::{Merge, Place};
use super::policy::{AckMode, Policy};
use crate::token::{Delivery, ExpiredRangeToken, TokenSigner};
use ack_tracker::{AckTracker, ClientAttempts};
use copies::WaitingCopies;
use decisions::DecisionLog;
use errors::NackErrors;
use expired_ranges::ExpiredRanges;
use receipts::Receipts;
use redelivery::Redelivery;

/// The number of times that nacks can change the delay after one delivery. Each change takes a commit, and no quota
/// counts it.
const DELAY_CHANGES_MAX: u8 = 8;
/// The factor by which the ack deadline grows for a message that has been sent to a stream which did not read it.
const UNREAD_DEADLINE_FACTOR: u64 = 10;
/// The time by which a lease outlasts its ack deadline. It covers the wait for its commit, and the differences between the
/// servers' estimates of the commit time.
pub(super) const LEASE_MARGIN_MS: u64 = 5_000;

/// Records which messages are acknowledged, outstanding or expired. It has no message bodies.
#[derive(Debug)]
pub(super) struct Ledger {
    signer: TokenSigner,
    policy: Policy,
    merge: Merge,
    acks: AckTracker,
    outstanding: Outstanding,
    redelivery: Redelivery,
    /// How long after its ack deadline a delivery fails.
    grace_ms: u64,
    receipts: Receipts,
    errors: NackErrors,
    decisions: DecisionLog,
    /// Whether any delivery has had [`DeliveryOptions::confirms_receipt`], or [`DeliveryOptions::acks_in_key_order`]. Other
    /// subscriptions skip the lookups that these need for each ack.
    has_receipts: bool,
    has_ordered_acks: bool,
    expired_ranges: ExpiredRanges,
    /// The merged IDs of `expired_ranges`.
    expired: IntervalSet,
    /// `None` until a copy waits, which keeps most subscriptions small.
    copies: Option<Box<WaitingCopies>>,
    /// Every lower ID is acknowledged or expired. [`Ledger::lowest`] starts its search here.
    finished_below: MessageId,
    /// [`DeliveryHistory::delay_changes`] for the deliveries that earlier dispatchers have left unacknowledged.
    inherited_delay_changes: BTreeMap<MessageId, u8>,
}

impl Ledger {
    pub(super) fn new(ownership: Ownership) -> Self {
        let Ownership { check, token_key: key, instance, generation, fencing_token, policy, .. } = ownership;
        let merge = Merge::new(&ownership);
        let (start_id, acknowledged) = if merge.is_identity() {
            (ownership.start_id.max(MessageId::FIRST), ownership.acknowledged)
        } else {
            (MessageId::FIRST, IntervalSet::new())
        };
        let counts = ownership.counts.into_iter().map(|(id, counts)| (merge.merged(id), counts)).collect();
        let errors: StoredErrors =
            ownership.errors.iter().map(|(id, text)| (merge.merged(id), text)).collect();
        Self {
            signer: TokenSigner { key, check, instance, generation, fencing_token },
            policy,
            merge,
            acks: AckTracker::new(fencing_token, start_id, acknowledged),
            outstanding: Outstanding::new(policy, counts),
            redelivery: Redelivery::default(),
            grace_ms: 0,
            receipts: Receipts::default(),
            errors: NackErrors::new(&errors),
            decisions: DecisionLog::new(ownership.decisions),
            has_receipts: false,
            has_ordered_acks: false,
            expired_ranges: ExpiredRanges::default(),
            expired: IntervalSet::new(),
            copies: None,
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
        self.outstanding.set_policy(policy);
    }

    pub(super) fn set_grace(&mut self, grace_ms: u64) {
        self.grace_ms = grace_ms;
    }

    pub(super) fn merge(&self) -> &Merge {
        &self.merge
    }

    pub(super) fn merge_mut(&mut self) -> &mut Merge {
        &mut self.merge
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

    pub(super) fn decisions(&self) -> &Decisions {
        self.decisions.all()
    }

    /// Returns the decisions that the next commit must contain.
    pub(super) fn unconfirmed_decisions(&self) -> Decisions {
        self.decisions.unconfirmed(&self.acks)
    }

    /// See [`Decisions::add_transaction`].
    pub(super) fn decide_transaction(&mut self, transaction: TransactionNumber, is_delivered: bool) {
        if self.decisions().delivers(transaction).is_none() {
            self.decisions.record(&self.acks, |to| to.add_transaction(transaction, is_delivered));
        }
    }

    /// Returns whether the message is in an expired range that no client has acknowledged.
    pub(super) fn is_expired(&self, id: MessageId) -> bool {
        self.expired.contains(id.0)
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
        self.first_wanted(self.finished_below)
    }

    /// Returns the first ID at or above `from` that is neither acknowledged nor expired.
    pub(super) fn first_wanted(&self, from: MessageId) -> MessageId {
        let mut id = self.acks.first_missing(from);
        while self.is_expired(id) {
            id = self.acks.first_missing(MessageId(self.expired.first_missing(id.0)));
        }
        id
    }

    /// Returns the parts of `ids` that are neither acknowledged nor expired, in ascending order.
    pub(super) fn wanted(&self, ids: Range<MessageId>) -> impl Iterator<Item = Range<MessageId>> + '_ {
        let unexpired = |missing: Range<MessageId>| self.expired.gaps(MessageId::raw_range(&missing));
        self.acks.missing(ids).flat_map(unexpired).map(MessageId::range)
    }

    /// Returns the position and the summary of the acknowledgements in each partition, in its own IDs.
    pub(super) fn progress(&self) -> Vec<(MessageId, AckSummary)> {
        if self.merge.is_identity() {
            return vec![(self.acks.lowest() - 1, self.acks.summary())];
        }
        self.merge.progress(&self.merge.acknowledged(self.unacknowledged()))
    }

    /// Returns the merged messages that are not acknowledged. There must be several partitions.
    fn unacknowledged(&self) -> impl Iterator<Item = Range<MessageId>> + '_ {
        self.acks.missing(MessageId::FIRST..self.merge.end())
    }

    /// Returns the oldest message that still needs a client. In ack mode IMMEDIATE, that can be a reserved message,
    /// which already counts as acknowledged.
    pub(super) fn oldest_unfinished(&self) -> MessageId {
        let reserved = if self.is_immediate() { self.outstanding.pending().next() } else { None };
        reserved.unwrap_or_else(|| self.lowest())
    }

    /// Returns each partition's first message that is reserved but not delivered, in its own IDs.
    pub(super) fn first_reserved(&self) -> BTreeMap<Partition, MessageId> {
        let reserved = self.outstanding.pending().take_while(|_| self.is_immediate());
        let mut first = BTreeMap::new();
        for message in reserved.filter_map(|id| self.merge.partitioned(id)) {
            first.entry(message.partition).or_insert(message.id);
        }
        first
    }

    /// Returns the first ID beyond the delivery window. An expired range counts as one unacknowledged message, because
    /// it leaves one gap between the acknowledged IDs.
    pub(super) fn window_end(&self) -> MessageId {
        let end = self.acks.compacted_end() + self.expired_ranges.surplus() + UNACKNOWLEDGED_MAX;
        if self.merge.is_full() { end.min(self.merge.end()) } else { end }
    }

    /// Returns the packed ID up to which the partition of `packed` can be merged within the delivery window, exclusive.
    fn mergeable_end(&self, packed: MessageId) -> MessageId {
        let room = self.window_end().saturating_since(self.merge.end());
        self.merge.cursor(packed).map_or(MessageId(0), |cursor| cursor.saturating_add(room))
    }

    /// Merges the messages that a verified token selects, as far as the delivery window allows. Another dispatcher may have
    /// delivered them before this one has read them.
    pub(super) fn merge_selected(&mut self, packed: Range<MessageId>) {
        let end = packed.end.min(self.mergeable_end(packed.start));
        if packed.start < end {
            self.merge.extend(end);
        }
    }

    /// Like [`Merge::locate`], for IDs that have expired. It merges them if they start within the delivery window, and
    /// returns [`Place::Unmerged`] if they do not. An expired range beyond the window would move the window's end.
    fn locate_expired(&mut self, packed: Range<MessageId>) -> Place {
        if self.merge.locate(packed.clone()) == Place::Unmerged
            && packed.start < self.mergeable_end(packed.start)
        {
            self.merge.extend(packed.end);
        }
        match self.merge.locate(packed) {
            Place::Merged(ids) if ids.start >= self.window_end() && !self.is_expired(ids.start) => {
                Place::Unmerged
            }
            place => place,
        }
    }

    /// Starts the next commit if it is due. See [`AckTracker::commit_if_due`].
    pub(super) fn commit_if_due<M>(&mut self, now_ms: u64, at_once: bool, effects: &mut Vec<Effect<M>>) {
        let index = effects.len();
        self.acks.commit_if_due(now_ms, at_once, effects);
        if !self.merge.is_identity()
            && let Some(Effect::Commit { acknowledged, counts, released, .. }) = effects.get_mut(index)
        {
            *acknowledged = self.merge.packed_set(acknowledged);
            // The changes can be more fragmented than the whole set, because they also fill its earlier gaps.
            if acknowledged.range_count() > ACKNOWLEDGED_RANGES_MAX {
                *acknowledged = self.merge.acknowledged(self.unacknowledged());
            }
            *released = self.merge.packed_set(released);
            *counts =
                counts.iter().filter_map(|(&id, &counts)| Some((self.merge.packed(id)?, counts))).collect();
        }
    }

    /// Drops the segments of finished messages, if there are many. Keeps those of the messages in `kept`.
    pub(super) fn forget_finished(&mut self, kept: impl Iterator<Item = MessageId>) {
        if self.merge.should_sweep() {
            let unacknowledged = self.unacknowledged().map(|ids| MessageId::raw_range(&ids));
            // In ack mode IMMEDIATE, a message is acknowledged while it waits for its delivery, or for its expired range.
            let waiting =
                self.outstanding.unheld().chain(kept).map(|id| id.0..id.0 + 1).chain(self.expired.iter());
            let needed: IntervalSet = unacknowledged.chain(waiting).chain(self.acks.referenced()).collect();
            self.merge.sweep(&needed);
        }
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
            && self.outstanding.next_due(0).is_none()
            && !self.expired_ranges.are_outstanding()
            && self.acks.is_settled()
    }

    /// Returns when the next deadline, delay or commit is due. With `commits_at_once`, a commit does not wait for the
    /// commit interval.
    pub(super) fn wake_at(&self, commits_at_once: bool) -> Option<u64> {
        let Self { outstanding, expired_ranges, acks, .. } = self;
        [
            outstanding.next_due(self.grace_ms),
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
        let counts = self.redelivery.expire(&mut self.outstanding, now_ms, self.grace_ms, &self.policy);
        self.acks.record_counts(counts, now_ms);
        self.acks.expire_window(now_ms);
        self.expired_ranges.expire(now_ms);
    }

    /// Runs after every event. Returns the waiting copies that the event has acknowledged.
    pub(super) fn end_step(&mut self) -> Vec<MessageId> {
        self.finished_below = self.lowest();
        self.copies.as_deref_mut().map_or_else(Vec::new, WaitingCopies::take_skipped)
    }

    /// Records the delivery of a message to the client of `pop`.
    pub(super) fn deliver(&mut self, id: MessageId, key: Option<Key>, pop: &Pop, now_ms: u64) -> Attempt {
        if self.is_immediate() {
            self.outstanding.remove(id);
            return Attempt::FIRST;
        }
        self.record_options(&pop.options);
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

    /// See [`Outstanding::deliver_run`]. The ack mode must not be IMMEDIATE.
    pub(super) fn deliver_run(&mut self, ids: Range<MessageId>, pop: &Pop, now_ms: u64) {
        if !ids.is_empty() {
            self.record_options(&pop.options);
            let due_ms = now_ms + self.ack_deadline_ms(&pop.options);
            self.outstanding.deliver_run(ids, pop, now_ms..due_ms);
        }
    }

    fn record_options(&mut self, options: &DeliveryOptions) {
        self.has_receipts |= options.confirms_receipt;
        self.has_ordered_acks |= options.acks_in_key_order;
    }

    /// Starts the lease of the exactly-once delivery of `id` that has just been made, and invalidates the message's earlier
    /// tokens at all later dispatchers. `packed` is its packed ID.
    pub(super) fn start_lease(&mut self, id: MessageId, packed: MessageId, due_ms: u64, now_ms: u64) {
        let since = self.outstanding.history(id).map_or(1, |history| history.since);
        // Every earlier exactly-once delivery has left a lease among the attempt counts.
        if since > 1 || self.outstanding.inherited(id).is_some() {
            let delivery = (self.signer.fencing_token, since);
            self.decisions.record(&self.acks, |to| to.add_redelivery(packed, delivery));
        }
        self.extend_lease(id, due_ms, now_ms);
    }

    /// Makes the lease of the held message `id` cover the ack deadline `due_ms`, with the next commit.
    pub(super) fn extend_lease(&mut self, id: MessageId, due_ms: u64, now_ms: u64) {
        if let Some((history, _)) = self.outstanding.held_mut(id)
            && history.lease_end_ms < due_ms
        {
            history.lease_end_ms = due_ms + LEASE_MARGIN_MS;
            let delay = RetryDelay::starting(now_ms, history.lease_end_ms.saturating_sub(now_ms));
            self.acks.record_counts([(id, AttemptCounts { delay, ..history.failed_counts() })], now_ms);
        }
    }

    /// Runs `take_back`, which may end the delivery of `id` without a failure. If it does, the lease ends too.
    fn end_lease_with(&mut self, id: MessageId, now_ms: u64, take_back: impl FnOnce(&mut Outstanding)) {
        let was_leased = self.outstanding.holder(id).is_some()
            && self.outstanding.history(id).is_some_and(|history| history.is_leased);
        take_back(&mut self.outstanding);
        if was_leased && self.outstanding.holder(id).is_none() {
            let counts = self.outstanding.history(id).map(|history| (id, history.counts()));
            self.acks.record_counts(counts, now_ms);
        }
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

    /// Undoes a delivery whose response could not be sent. The tokens that its lease has invalidated stay invalid, because a
    /// successor may have that decision, and would reject the retry of an ack that succeeded here.
    pub(super) fn undo_delivery(&mut self, delivery: Delivery, key: Option<Key>, now_ms: u64) {
        if self.is_immediate() {
            self.outstanding.reserve(delivery.id, key, true);
        } else {
            let Delivery { id, attempt, .. } = delivery;
            self.end_lease_with(id, now_ms, |outstanding| outstanding.undo_delivery(id, attempt));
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
    /// Returns `None` and changes nothing unless `first` is the only delivery of a message in no key queue, and still lasts.
    pub(super) fn acknowledge_held_run(
        &mut self,
        first: Delivery,
        limit: MessageId,
        now_ms: u64,
    ) -> Option<MessageId> {
        let is_first_attempt = first.fencing_token == self.signer.fencing_token && first.attempt == 1;
        if !is_first_attempt || !self.outstanding.is_first_plain_delivery(first.id) {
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
        self.copies.get_or_insert_default().add(copy, previous);
    }

    pub(super) fn is_waiting_copy(&self, id: MessageId) -> bool {
        self.copies.as_ref().is_some_and(|copies| copies.contains(id))
    }

    /// See [`WaitingCopies::take`].
    fn take_copies(&mut self, previous: &Range<MessageId>) -> Vec<MessageId> {
        self.copies.as_deref_mut().map_or_else(Vec::new, |copies| copies.take(previous))
    }

    /// Acknowledges the copies that wait for the finished messages `ids`, and those that wait for these copies.
    fn skip_copies_of(&mut self, ids: Range<MessageId>, now_ms: u64) {
        let mut copies = self.take_copies(&ids);
        while let Some(copy) = copies.pop() {
            copies.extend(self.take_copies(&(copy..copy + 1)));
            if !self.acks.is_acknowledged(copy) {
                self.acknowledge_range(copy..copy + 1, now_ms);
                self.copies.get_or_insert_default().record_skipped(copy);
            }
        }
    }

    /// Acknowledges expired or skipped messages. It names no client, so a late ack of any of their deliveries succeeds.
    /// The copies that wait for them become deliverable.
    pub(super) fn acknowledge_range(&mut self, range: Range<MessageId>, now_ms: u64) {
        for copy in self.take_copies(&range) {
            self.outstanding.resume(copy);
        }
        self.outstanding.remove_range(range.clone());
        self.errors.remove(range.clone());
        if !self.expired.is_empty() {
            self.expired.remove(MessageId::raw_range(&range));
            self.merge
                .packed_ranges(range.clone())
                .for_each(|packed| self.expired_ranges.acknowledged(&packed));
        }
        self.acks.acknowledge(range, now_ms);
    }

    /// See [`Redelivery::record_progress`].
    pub(super) fn record_progress(&mut self, id: MessageId) {
        self.redelivery.record_progress(&self.outstanding, id);
    }

    /// Fails the delivery of a message that a client holds. `delay_ms` replaces the delay of the retry policy.
    pub(super) fn nack(&mut self, id: MessageId, delay_ms: Option<u64>, kind: NackKind, now_ms: u64) {
        match (kind, self.outstanding.held_mut(id), self.policy.attempts_max) {
            (NackKind::RateLimited, Some((history, _)), _) => history.excuse_rate_limited(),
            (NackKind::Rejected, Some((history, _)), Some(max)) => history.use_up(max),
            _ => {}
        }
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
        self.end_lease_with(id, now_ms, |outstanding| Redelivery::release(outstanding, id, now_ms));
    }

    /// Fails the deliveries that the latest Pop of `client` did not acknowledge.
    pub(super) fn fail_unacknowledged(&mut self, client: &Client, now_ms: u64) {
        let counts = self.redelivery.fail_unacknowledged(&mut self.outstanding, client, &self.policy);
        self.acks.record_counts(counts, now_ms);
        self.expired_ranges.requeue_all(client);
    }

    /// Takes back the deliveries of a Consume stream that has ended. They are released if its end `is_clean`.
    /// Otherwise see [`Redelivery::disconnect`].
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
        self.add_expired(id..id + 1);
    }

    /// Reports the unacknowledged ones of `ids` as expired. None may be outstanding.
    pub(super) fn expire_new(&mut self, ids: Range<MessageId>) {
        for wanted in Vec::from_iter(self.wanted(ids)) {
            self.add_expired(wanted);
        }
    }

    fn add_expired(&mut self, ids: Range<MessageId>) {
        self.expired.insert(MessageId::raw_range(&ids));
        self.merge.packed_ranges(ids).for_each(|packed| self.expired_ranges.add(packed));
    }

    /// Records that retention has removed the IDs of a partition below the packed ID `earliest`. Reports the unacknowledged
    /// ones from `first_new` on as expired, which the dispatcher has not delivered. Calls `on_new` with their ranges.
    ///
    /// It stops at the end of the delivery window. The read that later reaches those IDs reports the trim again.
    pub(super) fn trim(
        &mut self,
        earliest: MessageId,
        first_new: MessageId,
        mut on_new: impl FnMut(Range<MessageId>),
    ) {
        while let Some(from) = self.merge.earliest(earliest).filter(|from| *from < earliest) {
            match self.locate_expired(from..earliest) {
                Place::Merged(ids) => {
                    self.merge.trim(from + (ids.end - ids.start), ids.end);
                    let new = first_new.clamp(ids.start, ids.end)..ids.end;
                    self.expire_new(new.clone());
                    on_new(new);
                }
                Place::Finished(count) => self.merge.trim(from + count, MessageId(0)),
                Place::Unmerged => return,
            }
        }
    }

    /// Returns the trimmed messages in the partition of `packed` that are pending. See [`Outstanding::pending_within`].
    pub(super) fn trimmed_pending(&self, packed: MessageId) -> Vec<MessageId> {
        let Some(lowest) = self.outstanding.pending().next() else { return Vec::new() };
        let trimmed = self.merge.trimmed(packed).take_while(|ids| ids.start < ids.end && lowest < ids.end);
        trimmed.flat_map(|ids| self.outstanding.pending_within(ids)).collect()
    }

    /// Returns the tokens of the expired ranges that no client holds, and assigns them to `client`.
    pub(super) fn deliver_expired_ranges(&mut self, client: &Client, now_ms: u64) -> Vec<ExpiredRangeToken> {
        let ranges = self.expired_ranges.take(client, now_ms + self.policy.ack_deadline_ms);
        if self.is_immediate() {
            ranges.iter().for_each(|packed| _ = self.acknowledge_expired(packed.clone(), now_ms, |_| {}));
        }
        ranges.into_iter().map(|range| self.signer.expired_range(range)).collect()
    }

    /// Acknowledges a range that any dispatcher has reported as expired, and calls `on_acknowledged` with its merged IDs.
    /// Returns `false` if it has stopped at the end of the delivery window, which only another dispatcher's range can reach.
    pub(super) fn acknowledge_expired(
        &mut self,
        packed: Range<MessageId>,
        now_ms: u64,
        mut on_acknowledged: impl FnMut(Range<MessageId>),
    ) -> bool {
        let mut end = packed.start;
        while end < packed.end {
            match self.locate_expired(end..packed.end) {
                Place::Merged(ids) => {
                    end += ids.end - ids.start;
                    self.acknowledge_range(ids.clone(), now_ms);
                    on_acknowledged(ids);
                }
                Place::Finished(count) => end += count,
                Place::Unmerged => break,
            }
        }
        if packed.start < end {
            self.merge.record_expired_end(end);
            // The report of a range ends only with the acknowledgement of all its segments at once.
            self.expired_ranges.acknowledged(&(packed.start..end));
        }
        end == packed.end
    }

    /// Makes an expired range that a client has returned available again.
    pub(super) fn return_expired_range(&mut self, token: &ExpiredRangeToken) {
        self.expired_ranges.requeue(token.range());
    }
}
