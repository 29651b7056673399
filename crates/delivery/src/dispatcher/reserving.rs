//! At-most-once delivery for ack mode IMMEDIATE.
//!
//! A message's acknowledgement must be committed before it is delivered. To hide that latency, the dispatcher
//! reserves messages by acknowledging them in advance, in batches that grow with the demand. A dispatcher
//! that ends cleanly withdraws its unused reservations. If it crashes, those messages are never delivered.

use trunkline_types::IntervalSet;
use trunkline_types::limits::RESERVED_MAX;

use super::Dispatcher;
use super::history::DeliveryHistory;
use super::prefetch::Payload;
use super::serving::Blocked;
use crate::position::{AckMode, AttemptCounts};

/// The batch size doubles if the previous batch was reserved less than this long ago.
const GROWTH_WINDOW_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct Reserving {
    /// The size of the previous batch, which was reserved at `since_ms`.
    batch: u64,
    since_ms: u64,
    is_in_flight: bool,
}

impl<M: Payload> Dispatcher<M> {
    pub(super) fn is_immediate(&self) -> bool {
        self.policy.ack_mode == AckMode::Immediate
    }

    /// Returns why no reserved message is available. `is_read` is whether the next message has been
    /// prefetched.
    pub(super) fn blocked_on_reservation(&self, is_read: bool) -> Blocked {
        if self.outstanding.pending_len() as u64 >= RESERVED_MAX {
            // All reserved messages belong to other key shards.
            Blocked::WindowFull
        } else if is_read || self.reserving.is_in_flight {
            Blocked::Unreserved
        } else {
            Blocked::NoMessages
        }
    }

    pub(super) fn reserve(&mut self, now_ms: u64) {
        if !self.is_immediate() {
            return;
        }
        if self.releasing {
            self.release_reserved();
        } else if !self.reserving.is_in_flight {
            self.reserve_more(now_ms);
        }
    }

    fn reserve_more(&mut self, now_ms: u64) {
        let wanted = self.reservation_demand().min(RESERVED_MAX);
        let reserved = self.outstanding.pending_len() as u64;
        if wanted == 0 && reserved * 2 >= self.reserving.batch {
            return;
        }
        let is_soon = now_ms < self.reserving.since_ms + GROWTH_WINDOW_MS;
        let grown = if is_soon { (self.reserving.batch * 2).min(RESERVED_MAX) } else { 0 };
        let batch = grown.max(wanted);
        let mut count = 0;
        while count < batch.min(RESERVED_MAX.saturating_sub(reserved)) {
            let id = self.acks.first_missing(self.buffer.next());
            let Some(message) = self.buffer.get(id).filter(|_| id < self.buffer.ahead()) else { break };
            let history = DeliveryHistory::new(message.key(), AttemptCounts::default());
            self.outstanding.defer(id, history, true);
            self.acks.acknowledge(id..id + 1, now_ms);
            self.buffer.advance(id + 1);
            count += 1;
        }
        if count > 0 {
            self.reserving = Reserving { batch, since_ms: now_ms, is_in_flight: true };
            self.acks.request_commit();
        }
    }

    /// Makes reserved messages deliverable if `committed` contains them.
    pub(super) fn on_reservation_committed(&mut self, committed: &IntervalSet) {
        if self.reserving.is_in_flight {
            let ids: Vec<u64> = self.outstanding.pending().filter(|&id| committed.contains(id)).collect();
            self.reserving.is_in_flight = ids.is_empty();
            ids.into_iter().for_each(|id| self.outstanding.resume(id));
        }
    }

    fn release_reserved(&mut self) {
        if self.acks.is_committing() {
            return;
        }
        let ids: Vec<u64> = self.outstanding.pending().collect();
        for &id in &ids {
            self.outstanding.remove(id);
        }
        self.acks.release_reserved(ids);
    }
}
