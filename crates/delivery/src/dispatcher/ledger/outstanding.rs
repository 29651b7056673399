//! The unacknowledged messages that the dispatcher has already delivered or skipped.
//!
//! Each is in one of three states. It is *delivered* to a client until an ack deadline, *pending* until it
//! can be delivered or redelivered, or being pushed to the dead-letter topic. This module keeps those states
//! and their indexes. `redelivery` decides when a delivered message becomes pending again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use trunkline_position::{AttemptCounts, RetryDelay};
use trunkline_types::MessageId;

use super::held::{Assignment, Delivered, HeldMessages};
use super::history::{Attempt, DeliveryHistory};
use super::keys::{Head, KeyOwner, KeyQueue, KeyQueues};
use super::ready::{Rank, Ready};
use super::unindexed::UnindexedKeys;
use crate::dispatcher::client::{Client, Key, KeyShard};
use crate::dispatcher::effect::Pop;
use crate::dispatcher::policy::{KeyDelivery, Policy};

/// A message that waits for delivery.
#[derive(Clone, Debug)]
struct Pending {
    history: DeliveryHistory,
    /// The earliest time of delivery, or [`UNTIL_RESUMED`].
    not_before_ms: u64,
    is_delayed: bool,
}

/// The delivery time of a message that waits for [`Outstanding::resume`].
const UNTIL_RESUMED: u64 = u64::MAX;

/// The maximum number of pending messages that [`Outstanding::needed_from`] examines.
const NEEDED_SCAN_MAX: usize = 1_000;

/// Whether a token of this dispatcher can still settle its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenValidity {
    /// It can. `is_with_client` is set if the client still holds the message under this exact token.
    Valid { is_with_client: bool },
    /// The message has since been delivered to another client, or dead-lettered.
    Superseded,
    /// This dispatcher never made that delivery.
    Unknown,
}

/// The effect of an ack whose client has [`DeliveryOptions::acks_in_key_order`](crate::dispatcher::DeliveryOptions).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OrderedAck {
    /// It takes effect now, because no earlier message of this key is unacknowledged. Also has the number of the response
    /// that contained the batch.
    First(Key, u64),
    /// It takes effect once the earlier messages of its batch are acknowledged.
    Deferred,
    /// It has no effect, because the message is delivered again after an earlier one.
    Void,
}

/// The state of each unacknowledged message, indexed by client, by key and by due time.
#[derive(Debug, Default)]
pub(crate) struct Outstanding {
    delivered: HeldMessages,
    pending: BTreeMap<MessageId, Pending>,
    /// The delivery times of the delayed messages in `pending`, as (time, ID).
    delayed: BTreeSet<(u64, MessageId)>,
    /// The delayed messages that wait because too many others are being dead-lettered.
    postponed: BTreeSet<MessageId>,
    /// The messages that are being pushed to the dead-letter topic.
    dead_lettering: BTreeMap<MessageId, DeliveryHistory>,
    keys: KeyQueues,
    /// The keys of the delivered messages that are not in `keys`.
    unindexed: UnindexedKeys,
    ready: Ready,
    /// The failed attempts of unacknowledged messages under earlier dispatchers.
    inherited: BTreeMap<MessageId, AttemptCounts>,
    /// The ID after the highest one in `inherited` that is out of attempts, or 0.
    exhausted_end: MessageId,
    /// The pending messages that need a dead letter, and have become ready.
    undeliverable: BTreeSet<MessageId>,
    policy: Policy,
}

impl Outstanding {
    pub(super) fn new(policy: Policy, inherited: BTreeMap<MessageId, AttemptCounts>) -> Self {
        let mut outstanding = Self { inherited, ..Self::default() };
        outstanding.set_policy(policy);
        outstanding
    }

    /// Adopts `policy`. A message that is now out of attempts no longer waits for its retry delay.
    pub(super) fn set_policy(&mut self, policy: Policy) {
        self.index_keys();
        if std::mem::replace(&mut self.policy, policy).attempts_max == policy.attempts_max {
            return;
        }
        let last = self.inherited.iter().rfind(|(_, counts)| policy.is_out_of_attempts(**counts));
        self.exhausted_end = last.map_or(MessageId(0), |(&id, _)| id + 1);
        for id in self.pending_within(MessageId(0)..MessageId::MAX) {
            if policy.is_out_of_attempts(self.pending[&id].history.counts()) {
                self.resume(id);
            }
        }
    }

    pub(crate) fn ready(&self) -> &Ready {
        &self.ready
    }

    pub(crate) fn ready_mut(&mut self) -> &mut Ready {
        &mut self.ready
    }

    /// Returns the ID after the last message that earlier dispatchers have left out of attempts, or 0.
    pub(crate) fn exhausted_end(&self) -> MessageId {
        self.exhausted_end
    }

    /// Returns the lowest pending message that should be dead-lettered now.
    pub(crate) fn next_undeliverable(&mut self) -> Option<MessageId> {
        loop {
            let id = *self.undeliverable.first()?;
            if self.keys.is_first(self.pending[&id].history.key, id) {
                return Some(id);
            }
            // It is added again when the earlier messages of its key are finished.
            self.undeliverable.remove(&id);
        }
    }

    pub(crate) fn has_undeliverable(&self) -> bool {
        !self.undeliverable.is_empty()
    }

    /// Records whether a pending message needs a dead letter even if it has attempts left, and ends its delay.
    pub(crate) fn set_undeliverable(&mut self, id: MessageId, is_undeliverable: bool) {
        if let Some(mut history) = self.take_pending(id) {
            history.is_undeliverable = is_undeliverable;
            self.insert_pending(id, history, 0, false);
        }
    }

    /// Returns the number of messages that clients hold.
    pub(crate) fn len(&self) -> usize {
        self.delivered.len()
    }

    /// Returns whether no client holds a message and none is being dead-lettered. Pending messages do not
    /// count.
    pub(crate) fn is_empty(&self) -> bool {
        self.delivered.is_empty() && self.dead_lettering.is_empty()
    }

    /// Returns whether a message is delayed.
    pub(crate) fn has_delayed(&self) -> bool {
        !self.delayed.is_empty()
    }

    /// Returns whether this dispatcher has ever delivered the message.
    pub(crate) fn was_delivered(&self, id: MessageId) -> bool {
        let pending = self.pending.get(&id).is_some_and(|pending| pending.history.attempt > 0);
        pending || self.delivered.get(id).is_some() || self.dead_lettering.contains_key(&id)
    }

    /// Returns whether the message is delivered or pending, so that its body may be needed.
    pub(crate) fn contains(&self, id: MessageId) -> bool {
        self.delivered.get(id).is_some() || self.pending.contains_key(&id)
    }

    /// Returns the IDs that `client` holds, in ascending order.
    pub(crate) fn held_by<'a>(&'a self, client: &Client) -> impl Iterator<Item = MessageId> + 'a {
        self.delivered.of_client(client, MessageId(0))
    }

    /// Returns the number of messages that `client` holds.
    pub(crate) fn held_count(&self, client: &Client) -> usize {
        self.delivered.count_of(client)
    }

    /// Returns the estimated size of the messages that `client` holds.
    pub(crate) fn held_bytes(&self, client: &Client) -> u64 {
        self.delivered.bytes_of(client)
    }

    /// Records the size of a response whose deliveries `client` now holds.
    pub(crate) fn add_held_bytes(&mut self, client: &Client, bytes: u64) {
        if let Some(held) = self.delivered.client_mut(client) {
            held.bytes += bytes;
        }
    }

    /// Returns the client that holds a message, and the recipient that holds its key.
    pub(crate) fn holder(&self, id: MessageId) -> Option<(&Client, &KeyOwner)> {
        self.delivered.get(id).map(|delivered| (&delivered.assignment.client, &delivered.assignment.owner))
    }

    /// Returns the ack deadline of a message that a client holds.
    pub(crate) fn due_ms(&self, id: MessageId) -> Option<u64> {
        self.delivered.get(id).map(|delivered| delivered.assignment.due_ms)
    }

    /// Returns the history of a message that a client holds, and whether it is the lowest unacknowledged message
    /// of its key.
    pub(super) fn held_mut(&mut self, id: MessageId) -> Option<(&mut DeliveryHistory, bool)> {
        self.index_key_of(id);
        let history = self.delivered.history_mut(id)?;
        let is_first_of_key = self.keys.is_first(history.key, id);
        Some((history, is_first_of_key))
    }

    /// Returns the lowest ID above `after` that `client` holds.
    pub(crate) fn next_held_by(&self, client: &Client, after: MessageId) -> Option<MessageId> {
        self.delivered.of_client(client, after + 1).next()
    }

    /// Returns whether a pending message can be delivered only to `owner`.
    pub(crate) fn has_own(&self, owner: &KeyOwner) -> bool {
        self.ready.has_own(owner)
    }

    /// Returns the lowest pending ID that can be delivered to `owner` now.
    pub(crate) fn next_for(&mut self, owner: &KeyOwner, shard: Option<KeyShard>) -> Option<MessageId> {
        self.ready.next(owner, shard)
    }

    /// Returns whether a new message with this key can be delivered to `owner` now.
    pub(crate) fn is_free(&mut self, key: Option<Key>, owner: &KeyOwner) -> bool {
        if key.is_some() && !self.unindexed.is_open_to(owner) {
            self.index_keys();
        }
        self.keys.is_free(key, owner)
    }

    /// Returns the key of a delivered or pending message.
    pub(crate) fn key(&self, id: MessageId) -> Option<Key> {
        self.history(id)?.key.or_else(|| self.unindexed.get(id))
    }

    /// Records the key of the new message `id` without a key queue, if that is possible. If so, the caller must deliver the
    /// message in a [run](Self::deliver_run) to `owner`, the recipient of `pop`.
    pub(crate) fn add_unindexed(&mut self, id: MessageId, key: Key, pop: &Pop, owner: &KeyOwner) -> bool {
        let needs_queue =
            self.policy.key_delivery == KeyDelivery::OneAtATime || pop.options.acks_in_key_order;
        let is_added =
            !needs_queue && self.unindexed.is_open_to(owner) && self.keys.is_free(Some(key), owner);
        if is_added {
            self.unindexed.push(id, key, owner);
        }
        is_added
    }

    /// Moves all unindexed keys to their queues. No message waits in those, so `ready` does not change.
    fn index_keys(&mut self) {
        let Some((owner, keys)) = self.unindexed.take() else { return };
        for (id, key) in keys {
            self.delivered.set_key(id, key);
            self.keys.update(key, |queue| {
                queue.delivered.insert(id);
                queue.owner = Some(owner.clone());
            });
        }
    }

    /// Runs before the state of the held message `id` changes, except for its ack or its ack deadline.
    fn index_key_of(&mut self, id: MessageId) {
        if self.unindexed.get(id).is_some() {
            self.index_keys();
        }
    }

    /// Changes the queue of `key` with `add`, which adds a message to it.
    fn add_to_queue<T>(&mut self, key: Key, add: impl FnOnce(&mut KeyQueue) -> T) {
        // A key that is already blocked has no unindexed message, so it does not slow down the other keys.
        if self.keys.get(key).is_none_or(|queue| queue.waiting.is_empty()) {
            self.index_keys();
        }
        self.keys.update(key, add);
        self.refresh(key);
    }

    /// Returns the pending IDs in ascending order.
    pub(crate) fn pending(&self) -> impl Iterator<Item = MessageId> + '_ {
        self.pending.keys().copied()
    }

    /// Returns the pending IDs in `ids`, except waiting copies and reservations whose commit is in flight.
    pub(crate) fn pending_within(&self, ids: Range<MessageId>) -> Vec<MessageId> {
        let committed = self.pending.range(ids).filter(|(_, pending)| pending.not_before_ms != UNTIL_RESUMED);
        committed.map(|(&id, _)| id).collect()
    }

    /// Returns the IDs that are pending or being dead-lettered.
    pub(super) fn unheld(&self) -> impl Iterator<Item = MessageId> + '_ {
        self.pending().chain(self.dead_lettering.keys().copied())
    }

    pub(crate) fn pending_len(&self) -> usize {
        self.pending.len()
    }

    /// Returns `id`, which a Pop needs, and the higher IDs that are likely to be needed next.
    pub(crate) fn needed_from(&self, id: MessageId) -> Box<dyn Iterator<Item = MessageId> + '_> {
        if self.delivered.get(id).is_some() {
            return Box::new(self.delivered.within(id..MessageId::MAX));
        }
        let later = self.pending.range(id + 1..).take(NEEDED_SCAN_MAX);
        Box::new([id].into_iter().chain(later.filter(|(_, pending)| !pending.is_delayed).map(|(&id, _)| id)))
    }

    pub(crate) fn history(&self, id: MessageId) -> Option<&DeliveryHistory> {
        let pending = self.pending.get(&id).map(|pending| &pending.history);
        pending.or_else(|| self.delivered.get(id).map(|delivered| &delivered.history))
    }

    /// Returns the history of a message that this dispatcher has not delivered yet.
    pub(crate) fn initial_history(&self, id: MessageId, key: Option<Key>) -> DeliveryHistory {
        DeliveryHistory::new(key, self.inherited(id).unwrap_or_default())
    }

    /// Returns the failed attempts of a message under earlier dispatchers, if there were any.
    pub(crate) fn inherited(&self, id: MessageId) -> Option<AttemptCounts> {
        self.inherited.get(&id).copied()
    }

    /// Returns the delay that follows an earlier dispatcher's delivery of message `id`, unless it is over.
    pub(crate) fn inherited_delay(&self, id: MessageId, now_ms: u64) -> Option<RetryDelay> {
        self.inherited(id)?.delay.filter(|delay| delay.ends_at_ms > now_ms)
    }

    pub(super) fn set_inherited(&mut self, id: MessageId, counts: AttemptCounts) {
        self.inherited.insert(id, counts);
    }

    /// Returns the clients that hold messages, each with a number of messages. A client can occur several times.
    pub(crate) fn holders(&self) -> impl Iterator<Item = (&Client, u64)> {
        self.delivered.runs().map(|(delivered, count)| (&delivered.assignment.client, count))
    }

    /// Returns the histories of the delivered and pending messages, each with the number of messages that share it.
    pub(crate) fn histories(&self) -> impl Iterator<Item = (&DeliveryHistory, u64)> {
        let delivered = self.delivered.runs().map(|(delivered, count)| (&delivered.history, count));
        delivered.chain(self.pending.values().map(|pending| (&pending.history, 1)))
    }

    /// Returns the history of a message that is being pushed to the dead-letter topic.
    pub(crate) fn dead_lettering(&self, id: MessageId) -> Option<&DeliveryHistory> {
        self.dead_lettering.get(&id)
    }

    /// Returns the number of messages with the key of message `id` that wait because of that key, and the client that
    /// holds the key. Without such a client, they wait for the retry delay of `id`. Returns `None` if none waits.
    pub(crate) fn blocked_by_key(&self, id: MessageId) -> Option<(usize, Option<&Client>)> {
        let queue = self.keys.get(self.history(id)?.key?)?;
        let holder = queue.delivered.first().and_then(|&held| self.holder(held)).map(|(client, _)| client);
        let is_delayed = self.pending.get(&id).is_some_and(|pending| pending.is_delayed);
        let waiting = queue.waiting.len() - usize::from(is_delayed);
        (waiting > 0 && (is_delayed || holder.is_some())).then_some((waiting, holder))
    }

    /// Makes a new message pending instead of delivering it.
    pub(crate) fn defer(&mut self, id: MessageId, key: Option<Key>) {
        self.insert_pending(id, self.initial_history(id, key), 0, false);
    }

    /// Makes a new message pending until [`Outstanding::resume`]. The later messages of its key wait behind it.
    pub(crate) fn suspend(&mut self, id: MessageId, key: Option<Key>) {
        self.insert_pending(id, self.initial_history(id, key), UNTIL_RESUMED, true);
    }

    /// Makes a reserved message pending. Until its reservation `is_committed`, it waits for [`Outstanding::resume`].
    pub(super) fn reserve(&mut self, id: MessageId, key: Option<Key>, is_committed: bool) {
        let history = DeliveryHistory::new(key, AttemptCounts::default());
        self.insert_pending(id, history, if is_committed { 0 } else { UNTIL_RESUMED }, !is_committed);
    }

    /// Makes a message that no client holds wait until `not_before_ms`, and replaces its history. Its last client can
    /// no longer extend the ack deadline.
    pub(crate) fn delay(&mut self, id: MessageId, mut history: DeliveryHistory, not_before_ms: u64) {
        self.take_pending(id);
        history.clear_owner();
        self.insert_pending(id, history, not_before_ms, true);
    }

    /// Ends the delay of a pending message.
    pub(crate) fn resume(&mut self, id: MessageId) {
        if let Some(history) = self.take_pending(id) {
            self.insert_pending(id, history, 0, false);
        }
    }

    /// Records the delivery of `id` to the client of `pop`. `held_ms` is the time from now to the ack deadline.
    pub(super) fn deliver(
        &mut self,
        id: MessageId,
        key: Option<Key>,
        pop: &Pop,
        held_ms: Range<u64>,
    ) -> Attempt {
        let earlier = match self.take_delivered(id) {
            Some(Delivered { history, assignment, .. }) => (history, Some(assignment)),
            None => (self.take_history(id, key), None),
        };
        self.assign(id..id + 1, earlier, pop, held_ms)
    }

    /// Records the first delivery of `ids`, which have no earlier attempts and at most unindexed keys, to the client of `pop`.
    pub(super) fn deliver_run(&mut self, ids: Range<MessageId>, pop: &Pop, held_ms: Range<u64>) {
        self.assign(ids, (DeliveryHistory::new(None, AttemptCounts::default()), None), pop, held_ms);
    }

    fn assign(
        &mut self,
        ids: Range<MessageId>,
        earlier: (DeliveryHistory, Option<Assignment>),
        pop: &Pop,
        Range { start: now_ms, end: due_ms }: Range<u64>,
    ) -> Attempt {
        let (client, mut history) = (&pop.client, earlier.0.clone());
        let attempt = history.record_delivery(pop, now_ms);
        let assignment = Assignment { client: client.clone(), owner: pop.into(), due_ms };
        self.insert_delivered(ids.clone(), Delivered { history, assignment, earlier });
        if let Some(deliveries) =
            self.delivered.client_mut(client).filter(|_| matches!(client, Client::Stream(_)))
        {
            if deliveries.round != pop.round {
                (deliveries.round, deliveries.last) = (pop.round, Vec::new());
            }
            deliveries.last.extend(ids.start.up_to(ids.end));
        }
        attempt
    }

    fn insert_delivered(&mut self, ids: Range<MessageId>, delivered: Delivered) {
        if let Some(key) = delivered.history.key {
            assert_eq!(ids.end - ids.start, 1, "a message with a key has a run of its own");
            let may_continue = self.policy.key_delivery != KeyDelivery::OneAtATime;
            self.add_to_queue(key, |queue| {
                queue.delivered.insert(ids.start);
                queue.owner = may_continue.then(|| delivered.assignment.owner.clone());
            });
        }
        self.delivered.insert(ids, delivered);
    }

    /// Removes a message that was acknowledged, has expired or was dead-lettered. Returns the first of the
    /// consecutive attempts that went to its last client.
    pub(super) fn remove(&mut self, id: MessageId) -> u32 {
        self.inherited.remove(&id);
        self.unindexed.remove(id..id + 1);
        if let Some(history) = self.delivered.shorten_run(id..id + 1) {
            return history.since;
        }
        let delivered = self.take_delivered(id).map(|delivered| delivered.history);
        let pending = self.take_pending(id);
        let dead_lettered = self.take_dead_lettering(id);
        delivered.or(pending).or(dead_lettered).map_or(1, |history| history.since)
    }

    /// Returns whether a client holds message `id`, which is in no key queue and which this dispatcher has delivered only once.
    pub(super) fn is_first_plain_delivery(&self, id: MessageId) -> bool {
        self.delivered.get(id).is_some_and(|held| held.history.attempt == 1 && held.history.key.is_none())
    }

    /// Removes the first of `ids`, which a client must hold and which must be in no key queue, and the others of the same run.
    /// Returns the ID after them.
    pub(super) fn remove_run(&mut self, ids: Range<MessageId>) -> MessageId {
        let end = self.delivered.remove_run(ids.clone());
        self.unindexed.remove(ids.start..end);
        self.inherited.extract_if(ids.start..end, |_, _| true).for_each(drop);
        end
    }

    /// Removes the messages in `range`, except those that are being dead-lettered.
    pub(super) fn remove_range(&mut self, range: Range<MessageId>) {
        let pending = self.pending.range(range.clone()).map(|(&id, _)| id);
        for id in Vec::from_iter(self.delivered.within(range.clone()).chain(pending)) {
            self.remove(id);
        }
        self.inherited.extract_if(range, |_, _| true).for_each(drop);
    }

    /// Undoes a delivery attempt whose response could not be sent.
    pub(super) fn undo_delivery(&mut self, id: MessageId, attempt: u32) {
        if self.delivered.get(id).is_some_and(|delivered| delivered.history.attempt == attempt) {
            self.restore(id);
        }
    }

    /// Undoes the deliveries of a stream's last response if the stream repeats that round, which means that
    /// the response was lost.
    pub(crate) fn undo_round(&mut self, stream: &Client, round: u64) {
        let deliveries = self.delivered.client_mut(stream).filter(|deliveries| deliveries.round == round);
        let last = deliveries.map(|deliveries| std::mem::take(&mut deliveries.last)).unwrap_or_default();
        for id in last {
            if self.delivered.get(id).is_some_and(|delivered| delivered.assignment.client == *stream) {
                self.restore(id);
            }
        }
    }

    fn restore(&mut self, id: MessageId) {
        match self.take_delivered(id).map(|delivered| delivered.earlier) {
            Some((history, Some(assignment))) => self.insert_delivered(
                id..id + 1,
                Delivered { earlier: (history.clone(), None), history, assignment },
            ),
            Some((history, None)) => self.insert_pending(id, history, 0, false),
            None => {}
        }
    }

    /// Makes a delivered message pending if a lower ID of its key has yet to be delivered, and returns
    /// whether it did. The attempt does not count as a failure.
    pub(crate) fn requeue_behind_key(&mut self, id: MessageId) -> bool {
        let key = self.delivered.get(id).and_then(|delivered| delivered.history.key);
        let requeue_behind_key = self.keys.waits_below(key, id);
        if requeue_behind_key && let Some(Delivered { mut history, .. }) = self.take_delivered(id) {
            history.excuse();
            history.clear_owner();
            self.insert_pending(id, history, 0, false);
        }
        requeue_behind_key
    }

    /// Decides when the ack of `attempt` takes effect. Returns `None` if the order of acks does not matter.
    ///
    /// An ack that comes too early releases its message. That makes room for the client, and lets the whole batch be
    /// delivered again if an earlier message fails.
    pub(crate) fn order_ack(&mut self, id: MessageId, attempt: u32) -> Option<OrderedAck> {
        let history = self.history(id).filter(|history| history.acks_in_key_order)?;
        let key = history.key;
        if self.keys.is_first(key, id) {
            return Some(OrderedAck::First(key?, history.response));
        }
        if attempt != history.attempt {
            return Some(OrderedAck::Void);
        }
        if let Some(Delivered { mut history, .. }) = self.take_delivered(id) {
            history.release();
            self.insert_pending(id, history, 0, false);
        }
        let is_deferred = self.keys.is_first_held(key);
        self.pending.get_mut(&id)?.history.is_ack_deferred = is_deferred;
        Some(if is_deferred { OrderedAck::Deferred } else { OrderedAck::Void })
    }

    /// Returns the lowest unacknowledged ID of `key`, if it has a deferred ack from the batch in `response`.
    pub(crate) fn next_deferred_ack(&self, key: Key, response: u64) -> Option<MessageId> {
        let id = *self.keys.get(key)?.waiting.first()?;
        let history = self.history(id)?;
        let is_due = history.is_ack_deferred && history.response == response;
        (is_due && self.keys.is_first(Some(key), id)).then_some(id)
    }

    /// Makes a delivered message pending, so that it is redelivered after `delay_ms`.
    pub(super) fn requeue(&mut self, id: MessageId, now_ms: u64, delay_ms: u64) {
        if let Some(Delivered { history, .. }) = self.take_delivered(id) {
            self.insert_pending(id, history, now_ms.saturating_add(delay_ms), delay_ms > 0);
        }
    }

    /// Returns the delivered IDs whose ack deadline has passed, earliest deadline first.
    pub(super) fn overdue(&self, now_ms: u64) -> Vec<MessageId> {
        self.delivered.overdue(now_ms)
    }

    /// Ends the delays that are over.
    pub(super) fn resume_due(&mut self, now_ms: u64) {
        while let Some(&(_, id)) = self.delayed.first().filter(|(due_ms, _)| *due_ms <= now_ms) {
            self.resume(id);
        }
    }

    /// Records that a delivery to `client` has failed without a nack. Returns whether that has happened before
    /// since the client last held nothing.
    pub(super) fn mark_failed(&mut self, client: &Client) -> bool {
        self.delivered
            .client_mut(client)
            .is_some_and(|deliveries| std::mem::replace(&mut deliveries.has_failed, true))
    }

    /// Sets the ack deadlines of held messages.
    pub(crate) fn set_deadlines(&mut self, deadlines: &[(MessageId, u64)]) {
        for same in deadlines.chunk_by(|&(id, due_ms), &next| next == (id + 1, due_ms)) {
            let (first, due_ms) = same[0];
            self.delivered.set_due(first..first + same.len() as u64, due_ms);
        }
    }

    /// See [`HeldMessages::restart`].
    pub(crate) fn restart_deadlines(&mut self, id: MessageId, held_ms: Range<u64>) -> Vec<MessageId> {
        self.delivered.restart(id, held_ms)
    }

    /// Returns whether the client that received `attempt` holds the message.
    ///
    /// If its deadline has passed, the last client gets the message back until `due_ms`. That fails if it has
    /// nacked the message, or if another client has received the message or another one of its key.
    pub(crate) fn reclaim(&mut self, id: MessageId, attempt: u32, due_ms: u64) -> bool {
        let Some(history) = self.history(id) else { return false };
        let key = history.key;
        let Some((client, owner)) = history.last_recipient(attempt) else { return false };
        if self.delivered.get(id).is_some() {
            return true;
        }
        if !self.keys.is_open_to(key, &owner) {
            return false;
        }
        let Some(history) = self.take_pending(id) else { return false };
        let assignment = Assignment { client, owner, due_ms };
        self.insert_delivered(
            id..id + 1,
            Delivered { earlier: (history.clone(), None), history, assignment },
        );
        true
    }

    /// Records that the message is being pushed to the dead-letter topic, and returns its counts.
    pub(super) fn start_dead_lettering(&mut self, id: MessageId, key: Option<Key>) -> AttemptCounts {
        let mut history = self.take_history(id, key);
        (history.is_dead_lettered, history.is_undeliverable) = (true, true);
        let (key, counts) = (history.key, history.counts());
        self.dead_lettering.insert(id, history);
        if let Some(key) = key {
            self.add_to_queue(key, |queue| queue.dead_lettering.insert(id));
        }
        counts
    }

    /// Delays dead-lettering a message, because too many others are in flight.
    pub(crate) fn postpone(&mut self, id: MessageId, key: Option<Key>, not_before_ms: u64) {
        let mut history = self.take_history(id, key);
        history.is_undeliverable = true;
        self.insert_pending(id, history, not_before_ms, true);
        self.postponed.insert(id);
    }

    /// Resumes the lowest postponed message.
    pub(super) fn resume_postponed(&mut self) {
        if let Some(&id) = self.postponed.first() {
            self.resume(id);
        }
    }

    /// Makes a message pending after its push to the dead-letter topic has failed, so that the push is
    /// retried.
    pub(crate) fn dead_lettering_failed(&mut self, id: MessageId, not_before_ms: u64) {
        if let Some(history) = self.take_dead_lettering(id) {
            self.insert_pending(id, history, not_before_ms, true);
        }
    }

    /// Returns the next end of a delay, or the next ack deadline plus `grace_ms`.
    pub(super) fn next_due(&self, grace_ms: u64) -> Option<u64> {
        let delayed = self.delayed.first().filter(|(due_ms, _)| *due_ms != UNTIL_RESUMED);
        let overdue = self.delivered.next_due().map(|due_ms| due_ms.saturating_add(grace_ms));
        delayed.map(|&(due_ms, _)| due_ms).into_iter().chain(overdue).min()
    }

    /// Returns the validity of this dispatcher's token for an unacknowledged message.
    pub(crate) fn validity(&self, id: MessageId, attempt: u32) -> TokenValidity {
        if let Some(Delivered { history, .. }) = self.delivered.get(id) {
            return match attempt {
                0 => TokenValidity::Unknown,
                _ if attempt > history.attempt => TokenValidity::Unknown,
                _ if attempt < history.since => TokenValidity::Superseded,
                _ => TokenValidity::Valid { is_with_client: attempt == history.attempt },
            };
        }
        let pending = self.pending.get(&id).map(|pending| &pending.history);
        match pending {
            Some(history) if history.is_dead_lettered => TokenValidity::Superseded,
            Some(history) if (1..=history.attempt).contains(&attempt) => {
                TokenValidity::Valid { is_with_client: false }
            }
            None if self.dead_lettering.contains_key(&id) => TokenValidity::Superseded,
            _ => TokenValidity::Unknown,
        }
    }

    fn insert_pending(
        &mut self,
        id: MessageId,
        history: DeliveryHistory,
        not_before_ms: u64,
        is_delayed: bool,
    ) {
        let key = history.key;
        self.pending.insert(id, Pending { history, not_before_ms, is_delayed });
        if is_delayed {
            self.delayed.insert((not_before_ms, id));
        }
        match key {
            Some(key) => self.add_to_queue(key, |queue| queue.waiting.insert(id)),
            None if !is_delayed => {
                let rank = self.classify(id);
                self.ready.add(id, None, rank);
            }
            None => {}
        }
    }

    /// Updates `ready` after the queue of `key` has changed.
    fn refresh(&mut self, key: Key) {
        let head = match self.keys.head(key) {
            Head::Anyone(id) | Head::Only(_, id) if self.pending[&id].is_delayed => Head::Blocked,
            head => head,
        };
        let rank = match head {
            Head::Anyone(id) | Head::Only(_, id) => self.classify(id),
            Head::Blocked => None,
        };
        self.ready.set_head(key, head, rank);
    }

    /// Adds a pending message that has become ready to `undeliverable` if it belongs there. Returns its rank if it is failing.
    fn classify(&mut self, id: MessageId) -> Option<Rank> {
        let history = &self.pending[&id].history;
        if history.is_undeliverable || self.policy.is_out_of_attempts(history.counts()) {
            self.undeliverable.insert(id);
        }
        self.policy
            .is_failing(history.failures())
            .then(|| Rank::new(id, history.failures(), history.response))
    }

    /// Removes a delivered or pending message and returns its history. A new message gets its initial history.
    fn take_history(&mut self, id: MessageId, key: Option<Key>) -> DeliveryHistory {
        let delivered = self.take_delivered(id).map(|delivered| delivered.history);
        delivered.or_else(|| self.take_pending(id)).unwrap_or_else(|| self.initial_history(id, key))
    }

    fn take_delivered(&mut self, id: MessageId) -> Option<Delivered> {
        self.index_key_of(id);
        let delivered = self.delivered.take(id)?;
        if let Some(key) = delivered.history.key {
            self.keys.update(key, |queue| queue.delivered.remove(&id));
            self.refresh(key);
        }
        Some(delivered)
    }

    fn take_pending(&mut self, id: MessageId) -> Option<DeliveryHistory> {
        let pending = self.pending.remove(&id)?;
        self.postponed.remove(&id);
        self.undeliverable.remove(&id);
        if pending.is_delayed {
            self.delayed.remove(&(pending.not_before_ms, id));
        }
        match pending.history.key {
            Some(key) => {
                self.keys.update(key, |queue| queue.waiting.remove(&id));
                self.refresh(key);
            }
            None => self.ready.remove(id),
        }
        Some(pending.history)
    }

    fn take_dead_lettering(&mut self, id: MessageId) -> Option<DeliveryHistory> {
        let history = self.dead_lettering.remove(&id)?;
        if let Some(key) = history.key {
            self.keys.update(key, |queue| queue.dead_lettering.remove(&id));
            self.refresh(key);
        }
        Some(history)
    }
}
