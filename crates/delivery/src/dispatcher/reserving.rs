//! At-most-once delivery for ack mode IMMEDIATE.
//!
//! A message's acknowledgement must be committed before it is delivered. To hide that latency, the dispatcher
//! reserves messages by acknowledging them in advance, in batches that grow with the demand. A dispatcher
//! that ends cleanly withdraws its unused reservations. If it crashes, those messages are never delivered.

use trunkline_types::IntervalSet;
use trunkline_types::limits::RESERVED_MAX;

use super::Dispatcher;
use super::serving::Blocked;
use super::shelf::Payload;
use super::tale::Tale;
use crate::position::{AckMode, Counts};

/// The batch size doubles if the previous batch was reserved less than this long ago.
const SOON_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct Reserving {
    /// The size of the previous batch, which was reserved at `since_ms`.
    batch: u64,
    since_ms: u64,
    is_under_way: bool,
}

impl<M: Payload> Dispatcher<M> {
    pub(super) fn is_immediate(&self) -> bool {
        self.policy.ack_mode == AckMode::Immediate
    }

    /// Returns why no reserved message is available. `is_read` is whether the next message has been
    /// prefetched.
    pub(super) fn without_reserved(&self, is_read: bool) -> Blocked {
        if self.outstanding.pending_len() as u64 >= RESERVED_MAX {
            // All reserved messages belong to other key shards.
            Blocked::Window
        } else if is_read || self.reserving.is_under_way {
            Blocked::Unreserved
        } else {
            Blocked::Nothing
        }
    }

    pub(super) fn reserve(&mut self, now_ms: u64) {
        if !self.is_immediate() {
            return;
        }
        if self.releasing {
            self.give_back();
        } else if !self.reserving.is_under_way {
            self.reserve_more(now_ms);
        }
    }

    fn reserve_more(&mut self, now_ms: u64) {
        let wanted = self.wanted_at_once().min(RESERVED_MAX);
        let reserved = self.outstanding.pending_len() as u64;
        if wanted == 0 && reserved * 2 >= self.reserving.batch {
            return;
        }
        let is_soon = now_ms < self.reserving.since_ms + SOON_MS;
        let grown = if is_soon { (self.reserving.batch * 2).min(RESERVED_MAX) } else { 0 };
        let batch = grown.max(wanted);
        let mut count = 0;
        while count < batch.min(RESERVED_MAX.saturating_sub(reserved)) {
            let id = self.ledger.first_missing(self.shelf.next());
            let Some(message) = self.shelf.get(id).filter(|_| id < self.shelf.ahead()) else { break };
            let tale = Tale::new(message.key(), Counts::default());
            self.outstanding.pass_over(id, tale, true);
            self.ledger.acknowledge(id..id + 1, now_ms);
            self.shelf.advance(id + 1);
            count += 1;
        }
        if count > 0 {
            self.reserving = Reserving { batch, since_ms: now_ms, is_under_way: true };
            self.ledger.hurry();
        }
    }

    /// Makes reserved messages deliverable if `committed` contains them.
    pub(super) fn reserved(&mut self, committed: &IntervalSet) {
        if self.reserving.is_under_way {
            let ids: Vec<u64> = self.outstanding.pending().filter(|&id| committed.contains(id)).collect();
            self.reserving.is_under_way = ids.is_empty();
            ids.into_iter().for_each(|id| self.outstanding.release(id));
        }
    }

    fn give_back(&mut self) {
        if self.ledger.is_committing() {
            return;
        }
        let ids: Vec<u64> = self.outstanding.pending().collect();
        for &id in &ids {
            self.outstanding.remove(id);
        }
        self.ledger.give_back(ids);
    }
}
