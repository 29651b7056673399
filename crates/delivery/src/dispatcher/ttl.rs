//! Messages whose time to live (TTL) has passed.
//!
//! The dispatcher checks a message when a read returns it, and whenever it would deliver it. A message that a client
//! holds is left alone. Only the caller's estimate of the commit time decides, so nothing expires without one.
//!
//! If the dead-letter policy includes such messages, they take the same path as those that are out of attempts. The
//! committed deduplication key then tells a later dispatcher that the message may be in the dead-letter topic. That
//! dispatcher completes the move even if its own estimate is earlier.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_types::MessageId;

use super::{Dispatcher, Payload};

/// The minimum interval between two checks of all pending messages.
const SWEEP_INTERVAL_MS: u64 = 1_000;

/// The state with which a dispatcher enforces TTLs.
#[derive(Debug)]
pub(super) struct TtlState {
    /// The estimated commit time, in Unix milliseconds.
    commit_time_ms: Option<u64>,
    /// The unacknowledged messages that this dispatcher has begun to dead-letter because of their TTL, and those that
    /// an earlier one has begun to dead-letter for any reason.
    dead_lettering: BTreeSet<MessageId>,
    /// The end of the TTL of each message that has been read, until a sweep finds it finished. The message itself may
    /// be evicted earlier.
    ends_ms: BTreeMap<MessageId, u64>,
    /// When to check the pending messages next.
    sweep_at_ms: u64,
}

impl TtlState {
    pub(super) fn new(dead_lettering: BTreeSet<MessageId>) -> Self {
        Self { commit_time_ms: None, dead_lettering, ends_ms: BTreeMap::new(), sweep_at_ms: 0 }
    }

    /// Records that `message` has entered the prefetch buffer.
    pub(super) fn record_prefetched(&mut self, id: MessageId, message: &impl Payload) {
        if let Some(end_ms) = message.expire_time_ms() {
            self.ends_ms.insert(id, end_ms);
        }
    }
}

impl<M: Payload> Dispatcher<M> {
    /// Sets the estimated commit time, in Unix milliseconds, against which the next steps check TTLs. While it is
    /// `None`, no message expires.
    pub fn set_commit_time(&mut self, commit_time_ms: Option<u64>) {
        self.ttl.commit_time_ms = commit_time_ms;
    }

    pub(super) fn is_past_ttl(&self, id: MessageId, message: &M) -> bool {
        message
            .expire_time_ms()
            .is_some_and(|end_ms| self.has_passed(end_ms) || self.is_dead_lettered_for_ttl(id))
    }

    fn has_passed(&self, end_ms: u64) -> bool {
        self.ttl.commit_time_ms.is_some_and(|now_ms| now_ms >= end_ms)
    }

    /// Returns whether the message is past its TTL and is not destined for the dead-letter topic.
    pub(super) fn skips_for_ttl(&self, id: MessageId, message: &M) -> bool {
        message.expire_time_ms().is_some_and(|end_ms| self.fails_only_by_ttl(id, end_ms))
            && !self.policy.dead_letters_ttl_expired
    }

    /// Returns whether a TTL that ends at `end_ms` is the only reason not to deliver the message.
    fn fails_only_by_ttl(&self, id: MessageId, end_ms: u64) -> bool {
        self.has_passed(end_ms) && !self.is_out_of_attempts(id)
    }

    /// Returns whether the message may already be in the dead-letter topic because of its TTL.
    pub(super) fn is_dead_lettered_for_ttl(&self, id: MessageId) -> bool {
        self.policy.dead_letters_ttl_expired && self.ttl.dead_lettering.contains(&id)
    }

    /// Skips or dead-letters a message that was about to be delivered, but is past its TTL.
    pub(super) fn on_past_ttl(&mut self, id: MessageId, message: M, now_ms: u64) {
        self.reads.skipped(self.reads.started());
        if self.policy.dead_letters_ttl_expired {
            // A postponed or failed push brings the message here again.
            self.skipped.ttl_expired += u64::from(self.ttl.dead_lettering.insert(id));
            self.dead_letter(id, message, now_ms);
        } else {
            self.skip_for_ttl(id, now_ms);
        }
    }

    /// Returns the time of the next sweep, or `None` if no message has a TTL.
    pub(super) fn next_ttl_sweep(&self) -> Option<u64> {
        (!self.ttl.ends_ms.is_empty() && !self.releasing && !self.ended).then_some(self.ttl.sweep_at_ms)
    }

    /// Skips the pending messages that are past their TTL, or ends their delay so that they are dead-lettered. A message
    /// with a long retry delay, or without a client in its key shard, would otherwise hold back its key and the position.
    pub(super) fn sweep_ttl(&mut self, now_ms: u64) {
        if self.next_ttl_sweep().is_none_or(|at_ms| now_ms < at_ms) {
            return;
        }
        self.ttl.sweep_at_ms = now_ms + SWEEP_INTERVAL_MS;
        self.ttl.ends_ms.retain(|&id, _| id >= self.earliest && !self.acks.is_acknowledged(id));
        self.ttl.dead_lettering.retain(|&id| !self.acks.is_acknowledged(id));
        for id in self.outstanding.pending_below(MessageId::MAX) {
            if !self.ttl.ends_ms.get(&id).is_some_and(|&end_ms| self.fails_only_by_ttl(id, end_ms)) {
                continue;
            }
            if !self.policy.dead_letters_ttl_expired {
                self.skip_for_ttl(id, now_ms);
            } else if !self.ttl.dead_lettering.contains(&id) {
                self.outstanding.resume(id);
            }
        }
    }

    /// Acknowledges the message without naming a client, so that a late ack of any of its deliveries succeeds.
    fn skip_for_ttl(&mut self, id: MessageId, now_ms: u64) {
        self.skipped.ttl_expired += u64::from(!self.ttl.dead_lettering.remove(&id));
        self.outstanding.remove(id);
        self.acks.acknowledge(id..id + 1, now_ms);
        self.forget(id);
    }
}
