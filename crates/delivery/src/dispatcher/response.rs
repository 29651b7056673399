//! Selects the messages of a Pop response, and those that become dead letters.
//!
//! A response first contains the messages that the client holds and has not acknowledged, then pending
//! messages, and then new ones. A message is left out while another recipient holds its key.
//!
//! Failing messages (see `ledger::ready`) precede the pending ones when it is their turn, and otherwise get the room that is left.

use std::ops::Range;

use trunkline_types::{MessageId, Partition};

use super::dead_letters::POSTPONE_MS;
use super::effect::{DeliveredMessage, Effect, Pop};
use super::ledger::{Attempt, KeyOwner, Ledger};
use super::merge::{Merge, Translator};
use super::messages::MessageState;
use super::payload::{BatchSize, Payload};
use super::policy::{AckMode, KeyDelivery};
use super::skips::{Ttl, skip_removed};
use super::waiting::{Blocked, WaitingPop};
use crate::token::{DeliveryToken, TokenKey};

/// The reason why a message cannot be added to a response.
enum Obstacle<M> {
    /// Retention has removed it.
    Expired,
    /// Compaction has removed it.
    Removed,
    /// It is not in memory.
    Evicted,
    OutOfAttempts(M),
    PastTtl(M),
    /// The response can take no further message.
    Blocked(Blocked),
}

/// A Pop response under construction.
pub(super) struct Response<'a, M> {
    pop: &'a Pop,
    now_ms: u64,
    owner: KeyOwner,
    /// See [`selected_partitions`].
    partitions: Option<&'a [u32]>,
    /// Until [`Response::sign`], each token is unsigned, and has the merged ID of its own message.
    deliveries: Vec<DeliveredMessage<M>>,
    bytes: u64,
    has_failing: bool,
    /// Whether a commit must succeed before this response may have a message.
    needs_confirmation: bool,
    /// The limits of the Pop, lowered to the room that its client has left.
    messages_max: u64,
    bytes_max: u64,
}

impl<'a, M: Payload> Response<'a, M> {
    /// Builds the response to a Pop, or returns why it would be empty.
    pub(super) fn build(
        waiting: &'a WaitingPop,
        now_ms: u64,
        state: &mut MessageState<M>,
    ) -> Result<Effect<M>, Blocked> {
        let &WaitingPop { ref pop, has_redeliveries, reads_started, awaited_commit, .. } = waiting;
        if awaited_commit.is_some_and(|number| !state.ledger.acks_mut().confirm_or_retry(number)) {
            return Err(Blocked::Unconfirmed);
        }
        let mut response = Self::new(pop, now_ms, state).ok_or(Blocked::ClientFull)?;
        // A reserved message is committed as acknowledged, so no other dispatcher delivers it.
        response.needs_confirmation =
            !state.ledger.is_immediate() && state.ledger.acks().is_ownership_in_doubt();
        let stopped = if has_redeliveries { response.add_held(state) } else { Ok(()) }
            .and_then(|()| response.add_unheld(reads_started, state));
        if !response.deliveries.is_empty() {
            state.ledger.outstanding_mut().ready_mut().record_response(pop.shard, response.has_failing);
        }
        if response.has_failing {
            response.deliveries.sort_by_key(|delivery| delivery.token.id);
        }
        if pop.options.held_bytes_max.is_some() {
            state.ledger.outstanding_mut().add_held_bytes(&pop.client, response.bytes);
        }
        let expired = state.ledger.deliver_expired_ranges(&pop.client, now_ms);
        match stopped {
            Err(blocked) if response.deliveries.is_empty() && expired.is_empty() => Err(blocked),
            _ => {
                let deliveries = response.sign(state.ledger.signer().key, state.ledger.merge());
                Ok(Effect::Deliver { pop: pop.number, deliveries, expired })
            }
        }
    }

    /// Returns the deliveries, with one signature for each run of consecutive IDs that have the same attempt number.
    fn sign(mut self, key: TokenKey, merge: &Merge) -> Vec<DeliveredMessage<M>> {
        if !merge.is_identity() {
            let mut translator = Translator::default();
            for DeliveredMessage { token, order, .. } in &mut self.deliveries {
                *order = token.id.0;
                token.id = translator.packed(merge, token.id).expect("an unfinished message has a segment");
            }
        }
        let runs = self.deliveries.chunk_by_mut(|one, next| {
            (one.token.id + 1, one.token.attempt) == (next.token.id, next.token.attempt)
        });
        for run in runs.flat_map(|run| run.chunks_mut(usize::from(u16::MAX))) {
            let count = u16::try_from(run.len()).expect("the run was cut to this length");
            let token = key.sign_delivery(DeliveryToken { count, ..run[0].token });
            for (offset, delivered) in (0..count).zip(run) {
                delivered.token = DeliveryToken { selection: (offset, offset + 1), ..token };
            }
        }
        self.deliveries
    }

    /// Returns an empty response to `pop`, or `None` if its client may hold no further message, or does not read.
    fn new(pop: &'a Pop, now_ms: u64, state: &MessageState<M>) -> Option<Self> {
        let (Pop { client, options, .. }, outstanding) = (pop, state.ledger.outstanding());
        let limit = |limit: Option<u64>| limit.filter(|_| state.ledger.policy().batches_by_client(client));
        let (mut messages_max, mut bytes_max) = (pop.messages_max, pop.bytes_max);
        if let Some(max) = limit(options.held_messages_max) {
            messages_max = messages_max.min(max.saturating_sub(outstanding.held_count(client) as u64));
        }
        if let Some(max) = limit(options.held_bytes_max) {
            let room = max.checked_sub(outstanding.held_bytes(client)).filter(|room| *room > 0)?;
            bytes_max = bytes_max.min(room);
        }
        let (owner, deliveries) = (pop.into(), Vec::new());
        (messages_max > 0 && !state.ledger.is_paused(client, now_ms)).then_some(Self {
            pop,
            now_ms,
            owner,
            partitions: selected_partitions(pop, &state.ledger),
            deliveries,
            bytes: 0,
            has_failing: false,
            needs_confirmation: false,
            messages_max,
            bytes_max,
        })
    }

    fn add_held(&mut self, state: &mut MessageState<M>) -> Result<(), Blocked> {
        let mut last = MessageId(0);
        while let Some(id) = state.ledger.outstanding().next_held_by(&self.pop.client, last) {
            last = id;
            if !state.ledger.outstanding_mut().requeue_behind_key(id) {
                self.offer(id, state)?;
            }
        }
        Ok(())
    }

    fn add_unheld(&mut self, reads_started: u64, state: &mut MessageState<M>) -> Result<(), Blocked> {
        let is_caught_up = state.prefetcher.reads().found_nothing_since(reads_started);
        if state.ledger.outstanding().ready().is_turn_of_failing(self.pop.shard) {
            self.add_failing(state)?;
        }
        if self.pop.options.prefers_newest {
            self.add_newest(is_caught_up, state)?;
        }
        self.add_pending(state)?;
        let stopped = self.add_new(state);
        // Only a waiting Pop starts a read. If failing messages answered each Pop at once, no new message would be found.
        let may_fill = stopped == Err(Blocked::NoMessages) && (is_caught_up || !self.deliveries.is_empty());
        if (may_fill || stopped == Err(Blocked::WindowFull))
            && state.ledger.outstanding().ready().has_failing()
        {
            self.add_failing(state)?;
            self.add_pending(state)?;
        }
        stopped
    }

    fn add_failing(&mut self, state: &mut MessageState<M>) -> Result<(), Blocked> {
        while !self.pop.options.skips_failing
            && let Some(id) = state.ledger.outstanding_mut().ready_mut().next_failing(self.pop.shard)
        {
            self.offer_or_pass(id, state)?;
            self.has_failing |= self.deliveries.last().is_some_and(|last| last.token.id == id);
        }
        Ok(())
    }

    /// Reads to the end of the topic or of the delivery window, and adds the deliverable messages from there backward.
    fn add_newest(&mut self, is_caught_up: bool, state: &mut MessageState<M>) -> Result<(), Blocked> {
        while defer_next(self.now_ms, state) {}
        if !is_caught_up && state.prefetcher.first_new(&state.ledger) < state.ledger.window_end() {
            return Err(Blocked::NoMessages);
        }
        while let Some(id) = state.ledger.outstanding().ready().newest() {
            self.offer(id, state)?;
        }
        Ok(())
    }

    fn add_pending(&mut self, state: &mut MessageState<M>) -> Result<(), Blocked> {
        loop {
            let outstanding = state.ledger.outstanding_mut();
            let passed = outstanding.ready().next_passed(|partition| self.selects(partition));
            let next = outstanding.next_for(&self.owner, self.pop.shard).into_iter().chain(passed).min();
            let Some(id) = next else { return Ok(()) };
            self.offer_or_pass(id, state)?;
        }
    }

    /// Like [`Self::offer`], for a pending message that may be in a partition which the Pop excludes.
    fn offer_or_pass(&mut self, id: MessageId, state: &mut MessageState<M>) -> Result<(), Blocked> {
        let Some(partition) = self.excluded_partition(id, state) else { return self.offer(id, state) };
        state.ledger.outstanding_mut().ready_mut().pass(id, partition);
        Ok(())
    }

    fn selects(&self, partition: Partition) -> bool {
        self.partitions.is_none_or(|numbers| numbers.binary_search(&partition.get()).is_ok())
    }

    /// Returns the partition of message `id`, if the Pop excludes it.
    fn excluded_partition(&self, id: MessageId, state: &MessageState<M>) -> Option<Partition> {
        let partition = self.partitions.and_then(|_| state.ledger.merge().partitioned(id))?.partition;
        (!self.selects(partition)).then_some(partition)
    }

    fn add_new(&mut self, state: &mut MessageState<M>) -> Result<(), Blocked> {
        loop {
            let MessageState { ledger, prefetcher, reservations, .. } = &*state;
            let id = prefetcher.first_new(ledger);
            // Check the window first. Nothing is read beyond it, so the absence of a message there cannot be
            // confirmed.
            let room = ledger.window_end().saturating_since(id).min(ledger.room_to_hold());
            if room == 0 {
                return Err(Blocked::WindowFull);
            }
            let is_read = id < prefetcher.buffer().ahead();
            if ledger.is_immediate() {
                return Err(reservations.blocked(ledger.outstanding(), is_read));
            }
            if !is_read {
                return Err(Blocked::NoMessages);
            }
            let end = self.add_run(id..id + room, state);
            if end > id {
                state.prefetcher.advance(end);
                continue;
            }
            let MessageState { ledger, prefetcher, .. } = &*state;
            let key = ledger.policy().key_of(prefetcher.buffer().get(id).ok_or(Blocked::Evicted(id))?);
            let is_other_shard = self.pop.shard.is_some_and(|shard| !shard.contains(key));
            let outstanding = ledger.outstanding();
            let must_wait = is_other_shard
                || self.excluded_partition(id, state).is_some()
                || ledger.is_waiting_copy(id)
                || outstanding.inherited_delay(id, self.now_ms).is_some()
                || outstanding
                    .inherited(id)
                    .is_some_and(|counts| ledger.policy().is_failing(counts.deliveries));
            if must_wait || !state.ledger.outstanding_mut().is_free(key, &self.owner) {
                defer_next(self.now_ms, state);
            } else {
                self.offer(id, state)?;
            }
            state.prefetcher.advance(id + 1);
        }
    }

    /// Adds the first of the new messages `ids` as one run, as long as they need no key queue and have no failed attempts.
    /// Returns the first ID after them.
    fn add_run(&mut self, ids: Range<MessageId>, state: &mut MessageState<M>) -> MessageId {
        let (first, mut end) = (ids.start, ids.start);
        // A new message is no suspect, so the result for the first one applies to all.
        if self.needs_confirmation || self.breaks_isolation(first, state) {
            return first;
        }
        let limit = state
            .ledger
            .wanted(ids)
            .next()
            .filter(|wanted| wanted.start == first)
            .map_or(first, |wanted| wanted.end);
        while end < limit
            && !state.ledger.is_waiting_copy(end)
            && self.excluded_partition(end, state).is_none()
            && state.ledger.outstanding().inherited(end).is_none()
            && let Ok(message) = self.check(end, state)
        {
            let (key, message) = (state.ledger.policy().key_of(message), message.clone());
            let is_plain = key.is_none_or(|key| {
                self.pop.shard.is_none_or(|shard| shard.contains(Some(key)))
                    && state.ledger.outstanding_mut().add_unindexed(end, key, self.pop, &self.owner)
            });
            if !is_plain {
                break;
            }
            self.push(end, message, Attempt::FIRST, state);
            end += 1;
        }
        state.ledger.deliver_run(first..end, self.pop, self.now_ms);
        end
    }

    /// Returns message `id` if it may be delivered and fits in the response. Every delivery passes this check.
    fn check<'m>(&self, id: MessageId, state: &'m MessageState<M>) -> Result<&'m M, Obstacle<M>> {
        let ledger = &state.ledger;
        if ledger.merge().is_trimmed(id) {
            return Err(Obstacle::Expired);
        }
        if self.deliveries.len() as u64 >= self.messages_max {
            return Err(Obstacle::Blocked(Blocked::ClientFull));
        }
        if ledger.acks().is_window_full() {
            return Err(Obstacle::Blocked(Blocked::Uncommitted));
        }
        let message = deliverable(id, state)?;
        if !self.deliveries.is_empty() && !self.has_room_for(message) {
            return Err(Obstacle::Blocked(Blocked::ClientFull));
        }
        Ok(message)
    }

    /// Returns whether `message` fits. If it starts a batch that the next response could contain whole, all of that must fit.
    fn has_room_for(&self, message: &M) -> bool {
        let Pop { options, messages_max, bytes_max, .. } = self.pop;
        let batch = if options.accepts_batches { message.starts_batch() } else { None };
        let needed = batch
            .filter(|batch| batch.messages <= *messages_max && batch.bytes <= *bytes_max)
            .unwrap_or_else(|| BatchSize { messages: 1, bytes: self.counted_bytes(message) });
        self.deliveries.len() as u64 + needed.messages <= self.messages_max
            && self.bytes + needed.bytes <= self.bytes_max
    }

    /// Adds one message to the response, or expires, skips or dead-letters it instead.
    fn offer(&mut self, id: MessageId, state: &mut MessageState<M>) -> Result<(), Blocked> {
        let message = match self.check(id, state) {
            Ok(message) => message.clone(),
            Err(obstacle) => return set_aside(id, obstacle, self.now_ms, state),
        };
        if self.breaks_isolation(id, state) {
            return Err(Blocked::Isolation);
        }
        // No run starts in this case, so the first message of the response passes here.
        if self.needs_confirmation {
            return Err(Blocked::Unconfirmed);
        }
        let key = state.ledger.policy().key_of(&message);
        let attempt = state.ledger.deliver(id, key, self.pop, self.now_ms);
        self.push(id, message, attempt, state);
        Ok(())
    }

    fn push(&mut self, id: MessageId, message: M, attempt: Attempt, state: &mut MessageState<M>) {
        if self.deliveries.is_empty() {
            let expected = state.prefetcher.buffer().ahead_count().min(self.messages_max);
            self.deliveries.reserve(usize::try_from(expected).unwrap_or(0));
        }
        self.bytes += self.counted_bytes(&message);
        if message.transaction().is_some()
            && let Some(ttl) = Ttl::of(&message)
        {
            ttl.decide(true, &mut state.ledger);
        }
        let token = state.ledger.signer().unsigned(id, attempt.number);
        self.deliveries.push(DeliveredMessage {
            token,
            attempt: attempt.reported,
            nacks: attempt.nacks,
            order: 0,
            message,
        });
        state.ledger.acks_mut().record_delivery();
    }

    /// Returns the size that `message` counts toward the limits of the Pop.
    fn counted_bytes(&self, message: &M) -> u64 {
        message.bytes() + if self.pop.options.counts_large_payloads { message.large_bytes() } else { 0 }
    }

    /// Whether delivering `id` would put a suspect into one batch with another message. A suspect is alone in its batch,
    /// so checking the first message is enough.
    fn breaks_isolation(&self, id: MessageId, MessageState { ledger, .. }: &MessageState<M>) -> bool {
        let client = &self.pop.client;
        let first = if ledger.policy().batches_by_client(client) {
            ledger.outstanding().held_by(client).next()
        } else {
            self.deliveries.first().map(|delivery| delivery.token.id)
        };
        first.is_some_and(|first| ledger.is_suspect(first, client) || ledger.is_suspect(id, client))
    }
}

/// Returns [`Pop::partitions`], if they apply and exclude one that exists.
pub(super) fn selected_partitions<'a>(pop: &'a Pop, ledger: &Ledger) -> Option<&'a [u32]> {
    let (policy, last) = (ledger.policy(), ledger.merge().partition_count() - 1);
    let applies = (policy.key_delivery, policy.ack_mode) == (KeyDelivery::Unordered, AckMode::Explicit);
    let has_all = pop.partitions.get(last).is_some_and(|number| *number as usize == last);
    (applies && !has_all && !pop.partitions.is_empty()).then_some(&pop.partitions)
}

/// Returns message `id`, unless it is not in memory or no client may receive it. Retention must not have removed it.
fn deliverable<M: Payload>(id: MessageId, state: &MessageState<M>) -> Result<&M, Obstacle<M>> {
    let MessageState { ledger, prefetcher, skips, .. } = state;
    let message = prefetcher.buffer().get(id).ok_or(Obstacle::Evicted)?;
    if message.removed() > 0 {
        return Err(if message.may_hide_tombstone() { Obstacle::Expired } else { Obstacle::Removed });
    }
    if ledger.is_out_of_attempts(id) {
        return Err(Obstacle::OutOfAttempts(message.clone()));
    }
    if skips.is_past_ttl(id, message, ledger) {
        return Err(Obstacle::PastTtl(message.clone()));
    }
    Ok(message)
}

/// Makes the first new message pending. Returns `false` if it has not been read.
fn defer_next<M: Payload>(now_ms: u64, state: &mut MessageState<M>) -> bool {
    let MessageState { ledger, prefetcher, skips, .. } = state;
    let id = prefetcher.first_new(ledger);
    let Some(message) = prefetcher.buffer().get(id).filter(|_| id < ledger.window_end()) else {
        return false;
    };
    let (key, is_waiting_copy) = (ledger.policy().key_of(message), ledger.is_waiting_copy(id));
    let is_undeliverable = ledger.is_out_of_attempts(id)
        || (skips.is_past_ttl(id, message, ledger) && skips.dead_letters_for_ttl(id, ledger));
    let outstanding = ledger.outstanding_mut();
    if is_waiting_copy {
        outstanding.suspend(id, key);
    } else if is_undeliverable {
        outstanding.defer(id, key);
        outstanding.set_undeliverable(id, true);
    } else if let Some(delay) = outstanding.inherited_delay(id, now_ms) {
        outstanding.delay(id, outstanding.initial_history(id, key), delay.ends_at_ms);
    } else {
        outstanding.defer(id, key);
    }
    prefetcher.advance(id + 1);
    true
}

/// Starts to dead-letter the messages that are out of attempts or past their TTL, whether or not a Pop is waiting. Returns the
/// first of them that must be read again.
pub(super) fn start_dead_letters<M: Payload>(now_ms: u64, state: &mut MessageState<M>) -> Option<MessageId> {
    while state.must_read_new() && defer_next(now_ms, state) {}
    while let Some(id) = state.ledger.outstanding_mut().next_undeliverable() {
        let is_trimmed = state.ledger.merge().is_trimmed(id);
        let obstacle = if is_trimmed { Some(Obstacle::Expired) } else { deliverable(id, state).err() };
        match obstacle.map(|obstacle| set_aside(id, obstacle, now_ms, state)) {
            Some(Ok(())) => {}
            Some(Err(_)) => return Some(id),
            // The options have changed.
            None => state.ledger.outstanding_mut().set_undeliverable(id, false),
        }
    }
    None
}

/// Takes a message that cannot be delivered out of the way of the next ones. Fails if they must wait too.
fn set_aside<M: Payload>(
    id: MessageId,
    obstacle: Obstacle<M>,
    now_ms: u64,
    MessageState { ledger, prefetcher, skips, dead_letters, .. }: &mut MessageState<M>,
) -> Result<(), Blocked> {
    match obstacle {
        Obstacle::Blocked(blocked) => return Err(blocked),
        Obstacle::Expired => prefetcher.expire(id, ledger),
        Obstacle::Removed => {
            prefetcher.record_skip(prefetcher.reads().started());
            skip_removed(id..id + 1, now_ms, ledger);
            prefetcher.remove(id);
        }
        Obstacle::OutOfAttempts(message) => dead_letters.add(id, message, now_ms, ledger),
        Obstacle::PastTtl(message) => {
            prefetcher.record_skip(prefetcher.reads().started());
            if let Some(ttl) = Ttl::of(&message) {
                ttl.decide(false, ledger);
            }
            if skips.dead_letters_for_ttl(id, ledger) {
                skips.record_dead_letter(id);
                dead_letters.add(id, message, now_ms, ledger);
            } else {
                skips.skip_for_ttl(id, now_ms, ledger);
                prefetcher.remove(id);
            }
        }
        // The message is read again, unless it is a dead letter that would only be postponed.
        Obstacle::Evicted => {
            let must_wait = !dead_letters.has_room()
                && (ledger.is_out_of_attempts(id) || skips.is_dead_lettered_for_ttl(id, ledger));
            let key = ledger.outstanding().history(id).filter(|_| must_wait).ok_or(Blocked::Evicted(id))?.key;
            ledger.outstanding_mut().postpone(id, key, now_ms + POSTPONE_MS);
        }
    }
    Ok(())
}
