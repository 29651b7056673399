//! At-most-once delivery for ack mode IMMEDIATE.
//!
//! A message's acknowledgement must be committed before it is delivered. To hide that latency, the dispatcher
//! reserves messages by acknowledging them in advance, in batches that grow with the demand. A dispatcher
//! that ends cleanly, or for a seek, withdraws its unused reservations. If it crashes, those messages are never delivered.

use trunkline_types::{IntervalSet, MessageId};

use super::ledger::{Ledger, Outstanding};
use super::payload::Payload;
use super::prefetch::Prefetcher;
use super::waiting::Blocked;
use crate::limits::RESERVED_MAX;

/// The batch size doubles if the previous batch was reserved less than this long ago.
const GROWTH_WINDOW_MS: u64 = 1_000;

/// Sizes the batches of reservations. A reserved message is pending in [`Outstanding`] until it is delivered.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// The size of the previous batch, which was reserved at `since_ms`.
    batch: u64,
    since_ms: u64,
    /// Whether the commit of that batch has yet to succeed.
    is_in_flight: bool,
}

impl Reservations {
    /// Returns why no reserved message is available. `is_read` is whether the next message has been
    /// prefetched.
    pub(super) fn blocked(&self, outstanding: &Outstanding, is_read: bool) -> Blocked {
        if outstanding.pending_len() as u64 >= RESERVED_MAX {
            // All reserved messages belong to other key shards.
            Blocked::WindowFull
        } else if is_read || self.is_in_flight {
            Blocked::Unreserved
        } else {
            Blocked::NoMessages
        }
    }

    /// Reserves the next batch if one is needed. `demand` is the number of messages that Pops are waiting for.
    pub(super) fn reserve<M: Payload>(
        &mut self,
        now_ms: u64,
        demand: u64,
        prefetcher: &mut Prefetcher<M>,
        ledger: &mut Ledger,
    ) {
        let wanted = demand.min(RESERVED_MAX);
        let reserved = ledger.outstanding().pending_len() as u64;
        if self.is_in_flight || (wanted == 0 && reserved * 2 >= self.batch) {
            return;
        }
        let is_soon = now_ms < self.since_ms + GROWTH_WINDOW_MS;
        let grown = if is_soon { (self.batch * 2).min(RESERVED_MAX) } else { 0 };
        let batch = grown.max(wanted);
        let mut count = 0;
        while count < batch.min(RESERVED_MAX.saturating_sub(reserved)) {
            let (id, buffer) = (prefetcher.first_new(ledger), prefetcher.buffer());
            let Some(message) = buffer.get(id).filter(|_| id < buffer.ahead()) else { break };
            ledger.reserve(id, ledger.policy().key_of(message), now_ms);
            prefetcher.advance(id + 1);
            count += 1;
        }
        if count > 0 {
            *self = Self { batch, since_ms: now_ms, is_in_flight: true };
            ledger.acks_mut().request_commit();
        }
    }

    /// Makes reserved messages deliverable if `committed` contains them.
    pub(super) fn on_commit(&mut self, outstanding: &mut Outstanding, committed: &IntervalSet) {
        if self.is_in_flight {
            let ids: Vec<MessageId> = outstanding.pending().filter(|id| committed.contains(id.0)).collect();
            self.is_in_flight = ids.is_empty();
            ids.into_iter().for_each(|id| outstanding.resume(id));
        }
    }
}
