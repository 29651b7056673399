//! Detects conflicts of the writes that were in transit to this store (I13), for example in its socket while it was paused.
//!
//! `seen_below` would cover a later write that the store learns of before it reads such a batch. The store therefore
//! numbers the writes of other stores, and each batch names the last number that its push server had received.

use std::collections::BTreeMap;

use trunkline_types::TopicId;

/// The numbers of the writes of other stores to partitions that have conditional pushes.
#[derive(Debug, Default)]
pub(super) struct ForeignWrites {
    count: u64,
    /// The number of the last one in each partition.
    last: BTreeMap<TopicId, u64>,
}

impl ForeignWrites {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn add(&mut self, topic: TopicId) {
        self.count += 1;
        self.last.insert(topic, self.count);
    }

    /// Returns whether `topic` has had a write since the count was `known`.
    pub(super) fn has_one_after(&self, topic: TopicId, known: u64) -> bool {
        self.last.get(&topic).is_some_and(|last| *last > known)
    }

    pub(super) fn forget(&mut self, topic: TopicId) {
        self.last.remove(&topic);
    }
}
