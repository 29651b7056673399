//! Messages whose time to live (TTL) has passed.
//!
//! The dispatcher checks a message when a read returns it, and whenever it would deliver it. A message that a client
//! holds is left alone. Only the caller's estimate of the commit time decides, so nothing expires without one.
//!
//! If the dead-letter policy includes such messages, they take the same path as those that are out of attempts. The
//! committed deduplication key then tells a later dispatcher that the message may be in the dead-letter topic. That
//! dispatcher completes the move even if its own estimate is earlier.

use std::collections::BTreeSet;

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
    /// When to check the pending messages next. `None` until a message with a TTL has been read.
    sweep_at_ms: Option<u64>,
}

impl TtlState {
    pub(super) fn new(dead_lettering: BTreeSet<MessageId>) -> Self {
        Self { commit_time_ms: None, dead_lettering, sweep_at_ms: None }
    }

    /// Records that `message` has entered the prefetch buffer.
    pub(super) fn record_prefetched(&mut self, message: &impl Payload) {
        if self.sweep_at_ms.is_none() && message.expire_time_ms().is_some() {
            self.sweep_at_ms = Some(0);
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
        message.expire_time_ms().is_some_and(|end_ms| {
            self.ttl.commit_time_ms.is_some_and(|now_ms| now_ms >= end_ms)
                || self.is_dead_lettered_for_ttl(id)
        })
    }

    /// Returns whether the message is past its TTL and is not destined for the dead-letter topic.
    pub(super) fn skips_for_ttl(&self, id: MessageId, message: &M) -> bool {
        self.is_past_ttl(id, message) && !self.policy.dead_letters_ttl_expired && !self.is_out_of_attempts(id)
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

    /// Skips the cached pending messages that are past their TTL. A message with a long retry delay, or without a
    /// client in its key shard, would otherwise hold back its key and the position.
    pub(super) fn sweep_ttl(&mut self, now_ms: u64) {
        if self.releasing || self.ttl.sweep_at_ms.is_none_or(|at_ms| now_ms < at_ms) {
            return;
        }
        self.ttl.sweep_at_ms = Some(now_ms + SWEEP_INTERVAL_MS);
        self.ttl.dead_lettering.retain(|&id| !self.acks.is_acknowledged(id));
        for id in self.outstanding.pending_below(MessageId::MAX) {
            if self.buffer.get(id).is_some_and(|message| self.skips_for_ttl(id, message)) {
                self.skip_for_ttl(id, now_ms);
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
