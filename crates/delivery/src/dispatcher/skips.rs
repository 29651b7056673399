//! Decides which messages a subscription skips, which means that it acknowledges them without a delivery.
//!
//! A message is skipped if it was redriven to another subscription, does not match the filter, or is past its time to
//! live (TTL). So are aborted IDs, and those that compaction has removed.
//!
//! A subscription that starts before a message that was redriven to it reads both the original and the copy. The copy
//! is skipped only when the original is finished, and waits unacknowledged until then. If the original is skipped or has
//! expired, or its outcome is unknown, the copy is delivered.
//!
//! The dispatcher checks the TTL when a read returns a message, and whenever it would deliver it. A message that a
//! client holds is left alone. Only the caller's estimate of the commit time decides, so nothing expires without one.
//!
//! A transaction is whole or absent. The first of its messages that is delivered or found past its TTL decides for all others,
//! in every partition. That decision is committed no later than the message's acknowledgement.
//!
//! If the dead-letter policy includes such messages, they take the same path as those that are out of attempts. The
//! committed deduplication key then tells a later dispatcher that the message may be in the dead-letter topic. That
//! dispatcher completes the move even if its own estimate is earlier. A message that the subscription had acknowledged
//! before a seek has not failed, so it is skipped instead.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use trunkline_position::Filters;
use trunkline_types::transactions::TransactionNumber;
use trunkline_types::{IntervalSet, MessageId, Partition, PartitionCount, PartitionedId};

use super::effect::{SkipCounts, SkipRules};
use super::ledger::Ledger;
use super::packed::pack;
use super::payload::{Payload, Redrive};
use super::per_partition::PerPartition;

/// The minimum interval between two checks of the TTLs of all pending messages.
const SWEEP_INTERVAL_MS: u64 = 1_000;

/// Acknowledges IDs that compaction has removed, and that are not in an expired range. The time that this takes does not
/// depend on their number.
///
/// As after an expired range, their redriven copies are delivered, because no client may have processed the originals.
pub(super) fn skip_removed(ids: Range<MessageId>, now_ms: u64, ledger: &mut Ledger) {
    if let Some(last) = ledger.merge().packed(ids.end - 1) {
        ledger.merge_mut().record_expired_end(last + 1);
    }
    ledger.acknowledge_range(ids, now_ms);
}

/// The TTL of one message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ttl {
    /// Its end, in Unix milliseconds.
    end_ms: u64,
    transaction: Option<TransactionNumber>,
}

impl Ttl {
    pub(super) fn of(message: &impl Payload) -> Option<Self> {
        message.expire_time_ms().map(|end_ms| Self { end_ms, transaction: message.transaction() })
    }

    /// Records that the message is delivered, or that it is not because of its TTL. This binds the rest of its transaction.
    pub(super) fn decide(self, is_delivered: bool, ledger: &mut Ledger) {
        if let Some(transaction) = self.transaction {
            ledger.decide_transaction(transaction, is_delivered);
        }
    }
}

/// The TTLs of a subscription's messages, and the counts of the skipped ones.
#[derive(Debug)]
pub(super) struct Skips {
    /// This and the next three fields are those of [`SkipRules`].
    consumer: String,
    filters: PerPartition<Arc<Filters>>,
    replayed: PerPartition<Range<MessageId>>,
    finished: PerPartition<IntervalSet>,
    /// The messages that the current step has skipped.
    counts: SkipCounts,
    /// The estimated commit time, in Unix milliseconds.
    commit_time_ms: Option<u64>,
    /// The unacknowledged messages that this dispatcher has begun to dead-letter because of their TTL, and those that
    /// an earlier one has begun to dead-letter for any reason.
    dead_lettering: BTreeSet<MessageId>,
    /// The TTL of each message that has been read, until a sweep finds it finished. The message itself may
    /// be evicted earlier.
    ttls: BTreeMap<MessageId, Ttl>,
    /// When to check the pending messages next.
    sweep_at_ms: u64,
    /// The ID after the highest one that has been read, or 0.
    read_end: MessageId,
    /// The ID after the highest one that was past its TTL at the latest sweep, or 0.
    past_ttl_end: MessageId,
}

impl Skips {
    /// `rules` has an entry for each partition.
    pub(super) fn new(rules: Vec<SkipRules>, dead_lettering: BTreeSet<MessageId>) -> Self {
        let mut skips = Self {
            consumer: rules[0].consumer.clone(),
            filters: PerPartition::new(rules[0].filters.clone()),
            replayed: PerPartition::new(Range::default()),
            finished: PerPartition::new(IntervalSet::new()),
            counts: SkipCounts::default(),
            commit_time_ms: None,
            dead_lettering,
            ttls: BTreeMap::new(),
            sweep_at_ms: 0,
            read_end: MessageId(0),
            past_ttl_end: MessageId(0),
        };
        for (partition, rules) in PartitionCount::MAX.partitions().zip(rules) {
            skips.add_partition(partition, rules);
        }
        skips
    }

    pub(super) fn add_partition(&mut self, partition: Partition, rules: SkipRules) {
        let SkipRules { filters, replayed, finished, .. } = rules;
        self.filters.set_from(partition, filters);
        self.replayed.set_from(partition, if replayed.is_empty() { Range::default() } else { replayed });
        self.finished.set_from(partition, finished);
    }

    pub(super) fn set_commit_time(&mut self, commit_time_ms: Option<u64>) {
        self.commit_time_ms = commit_time_ms;
    }

    /// Returns whether the current step has skipped a message.
    pub(super) fn has_skipped(&self) -> bool {
        self.counts != SkipCounts::default()
    }

    /// Returns and resets the counts of the current step, unless it has skipped nothing.
    pub(super) fn take_counts(&mut self) -> Option<SkipCounts> {
        self.has_skipped().then(|| std::mem::take(&mut self.counts))
    }

    /// Returns whether the subscription skips a message that has just been read. The caller must then acknowledge it.
    ///
    /// A skipped message never enters the buffer, from which all deliveries and reservations are made. It therefore
    /// cannot use credit or hold a key.
    pub(super) fn check_new(
        &mut self,
        id: MessageId,
        message: &impl Payload,
        now_ms: u64,
        ledger: &mut Ledger,
    ) -> bool {
        self.read_end = self.read_end.max(id + 1);
        let count = match (message.redrive(), Ttl::of(message)) {
            (Some(copy), _) if copy.consumer != self.consumer => &mut self.counts.redriven,
            (Some(copy), _) if self.check_copy(id, copy, message, ledger) => {
                // A later copy in the same read must find this one acknowledged.
                ledger.acknowledge_range(id..id + 1, now_ms);
                &mut self.counts.redriven
            }
            (None, _) if message.is_filtered() => &mut self.counts.filtered,
            (_, Some(ttl))
                if self.fails_only_by_ttl(id, ttl, ledger) && !self.dead_letters_for_ttl(id, ledger) =>
            {
                ttl.decide(false, ledger);
                &mut self.counts.ttl_expired
            }
            (_, ttl) => {
                self.ttls.extend(ttl.map(|ttl| (id, ttl)));
                return false;
            }
        };
        *count += 1;
        true
    }

    /// Returns whether the current replay has finished the message that the copy `id` replaces. If that message is still
    /// unacknowledged, makes the copy wait for it.
    fn check_copy(
        &self,
        id: MessageId,
        copy: Redrive<'_>,
        message: &impl Payload,
        ledger: &mut Ledger,
    ) -> bool {
        let Some(PartitionedId { partition, id: own_id }) = ledger.merge().partitioned(id) else {
            return false;
        };
        let (filters, replayed, previous) =
            (self.filters.get(partition), self.replayed.get(partition), copy.previous_id);
        if !replayed.contains(&own_id) || !(replayed.start..own_id).contains(&previous) {
            return false;
        }
        let packed = pack(partition, previous);
        let merged = ledger.merge().merged(packed);
        if ledger.acks().was_finished_here(merged) {
            return true;
        }
        if Some(packed) < ledger.merge().earliest(packed) {
            return false;
        }
        // A copy has the attributes of its original. An earlier copy is exempt from the filter.
        let (is_selected, was_delivered) = if previous == copy.original_id {
            (
                filters.matches(previous, |name| message.attribute(name)),
                filters.was_delivered(previous, |name| message.attribute(name)),
            )
        } else {
            (true, filters.is_revisited(previous))
        };
        let end_ms = copy.previous_expire_time_ms;
        if ledger.is_immediate() {
            // At-most-once delivery prefers a loss to a repeat, and has no acknowledgement to wait for.
            return (is_selected || was_delivered) && !end_ms.is_some_and(|end_ms| self.has_passed(end_ms));
        }
        if !was_delivered && !ledger.acks().is_acknowledged(merged) {
            ledger.add_waiting_copy(id, merged);
            return false;
        }
        // An earlier dispatcher may have skipped a message with a TTL, whatever this one's estimate of the time is.
        (is_selected || was_delivered) && end_ms.is_none() && packed >= ledger.merge().expired_end(packed)
    }

    /// Counts a copy that was acknowledged together with the message that it replaces.
    pub(super) fn record_skipped_copy(&mut self) {
        self.counts.redriven += 1;
    }

    /// Returns whether message `id` is dead-lettered when its TTL passes, instead of being skipped.
    pub(super) fn dead_letters_for_ttl(&self, id: MessageId, ledger: &Ledger) -> bool {
        let was_finished = |source: PartitionedId| self.finished.get(source.partition).contains(source.id.0);
        ledger.policy().dead_letters_ttl_expired && !ledger.merge().partitioned(id).is_some_and(was_finished)
    }

    pub(super) fn is_past_ttl(&self, id: MessageId, message: &impl Payload, ledger: &Ledger) -> bool {
        Ttl::of(message)
            .is_some_and(|ttl| self.has_ended(ttl, ledger) || self.is_dead_lettered_for_ttl(id, ledger))
    }

    /// Returns whether the message may already be in the dead-letter topic because of its TTL.
    pub(super) fn is_dead_lettered_for_ttl(&self, id: MessageId, ledger: &Ledger) -> bool {
        self.dead_letters_for_ttl(id, ledger) && self.dead_lettering.contains(&id)
    }

    /// Records that a message is dead-lettered because of its TTL. A postponed or failed push records it again.
    pub(super) fn record_dead_letter(&mut self, id: MessageId) {
        self.counts.ttl_expired += u64::from(self.dead_lettering.insert(id));
    }

    /// Acknowledges a message that is past its TTL.
    pub(super) fn skip_for_ttl(&mut self, id: MessageId, now_ms: u64, ledger: &mut Ledger) {
        self.counts.ttl_expired += u64::from(!self.dead_lettering.remove(&id));
        ledger.acknowledge_range(id..id + 1, now_ms);
    }

    /// Returns whether the new message `id` must be read to find the dead letters for TTLs. It must if its TTL is unknown,
    /// or if its TTL or that of a later message has passed.
    pub(super) fn must_read(&self, id: MessageId, ledger: &Ledger) -> bool {
        ledger.policy().dead_letters_ttl_expired && !(self.past_ttl_end..self.read_end).contains(&id)
    }

    /// Returns the time of the next sweep, or `None` if no message has a TTL.
    pub(super) fn next_sweep(&self) -> Option<u64> {
        (!self.ttls.is_empty()).then_some(self.sweep_at_ms)
    }

    /// Skips the pending messages that are past their TTL, or ends their delay so that they are dead-lettered. A message
    /// with a long retry delay, or without a client in its key shard, would otherwise hold back its key and the position.
    ///
    /// Does nothing before [`Self::next_sweep`]. Calls `on_skip` for each skipped message.
    pub(super) fn sweep(&mut self, now_ms: u64, ledger: &mut Ledger, mut on_skip: impl FnMut(MessageId)) {
        if self.next_sweep().is_none_or(|at_ms| now_ms < at_ms) {
            return;
        }
        self.sweep_at_ms = now_ms + SWEEP_INTERVAL_MS;
        self.ttls.retain(|&id, _| !ledger.merge().is_trimmed(id) && !ledger.acks().is_acknowledged(id));
        self.dead_lettering.retain(|&id| !ledger.acks().is_acknowledged(id));
        let last = self.ttls.iter().rfind(|(_, ttl)| self.has_ended(**ttl, ledger));
        self.past_ttl_end = last.map_or(MessageId(0), |(&id, _)| id + 1);
        for id in ledger.outstanding().pending_within(MessageId(0)..MessageId::MAX) {
            let ttl = self.ttls.get(&id).copied();
            let Some(ttl) = ttl.filter(|ttl| self.fails_only_by_ttl(id, *ttl, ledger)) else { continue };
            ttl.decide(false, ledger);
            if !self.dead_letters_for_ttl(id, ledger) {
                self.skip_for_ttl(id, now_ms, ledger);
                on_skip(id);
            } else if !self.dead_lettering.contains(&id) {
                ledger.outstanding_mut().set_undeliverable(id, true);
            }
        }
    }

    fn has_passed(&self, end_ms: u64) -> bool {
        self.commit_time_ms.is_some_and(|now_ms| now_ms >= end_ms)
    }

    /// Returns whether `ttl` prevents the delivery of its message.
    fn has_ended(&self, ttl: Ttl, ledger: &Ledger) -> bool {
        match ttl.transaction.and_then(|transaction| ledger.decisions().delivers(transaction)) {
            Some(is_delivered) => !is_delivered,
            None => self.has_passed(ttl.end_ms),
        }
    }

    /// Returns whether `ttl` is the only reason not to deliver the message.
    fn fails_only_by_ttl(&self, id: MessageId, ttl: Ttl, ledger: &Ledger) -> bool {
        self.has_ended(ttl, ledger) && !ledger.is_out_of_attempts(id)
    }
}
