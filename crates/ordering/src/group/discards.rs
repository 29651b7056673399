//! Tracks when stores may delete discarded records, which are duplicates and the records of deleted topics.

use serde::{Deserialize, Serialize};

/// Tracks whether stores may delete discarded records and deleted topics. They may once the corresponding
/// events are durable in every datacenter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DiscardTracker {
    /// The last Raft index that discarded records or deleted a topic.
    last_discard_index: u64,
    /// The events up to this index are durable in every datacenter.
    durable_everywhere: u64,
}

impl DiscardTracker {
    /// Records that the entry at `index` discarded records or deleted a topic, if `discarded` is set.
    pub(super) fn record_discard(&mut self, index: u64, discarded: bool) {
        if discarded {
            self.last_discard_index = index;
        }
    }

    /// Records that the events up to `index` are durable in every datacenter. Returns `true` if that is new.
    pub(super) fn advance_durable_everywhere(&mut self, index: u64) -> bool {
        let is_new = index > self.durable_everywhere;
        self.durable_everywhere = self.durable_everywhere.max(index);
        is_new
    }

    /// Returns the committed index up to which events are durable in every datacenter.
    pub(super) fn durable_everywhere(&self) -> u64 {
        self.durable_everywhere
    }

    /// Returns the index of the last discard if it is not yet durable in every datacenter.
    pub(super) fn pending_index(&self) -> Option<u64> {
        (self.last_discard_index > self.durable_everywhere).then_some(self.last_discard_index)
    }
}
