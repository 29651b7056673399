//! The recent metadata changes of one group.

use std::collections::VecDeque;

use trunkline_types::TopicId;
use trunkline_wire::internal::MetadataChange;

/// Changes kept per group. With 64 groups and the longest names, a response with all of them is below 3 MiB.
const CHANGES_MAX: usize = 128;

/// The recent changes to the topics or subscriptions of one Raft group, used to validate cache entries.
///
/// The log is bounded. It holds every received change after the Raft index [`floor`](Self::floor), and has
/// discarded the older ones.
#[derive(Debug, Default)]
pub struct ChangeLog {
    floor: u64,
    changes: VecDeque<MetadataChange>,
}

impl ChangeLog {
    /// Returns the Raft index up to which this log has discarded changes.
    ///
    /// A cached topic or subscription that reflects a lower index must be treated as stale, because one of the
    /// discarded changes may have affected it.
    pub fn floor(&self) -> u64 {
        self.floor
    }

    /// Returns the latest change of the subscription (`topic`, `consumer`), or of the topic itself if `consumer` is
    /// empty. Returns `None` if this log has no such change.
    pub fn latest(&self, topic: TopicId, consumer: &str) -> Option<&MetadataChange> {
        self.changes.iter().rev().find(|change| change.topic_id == topic.0 && change.consumer == consumer)
    }

    /// Returns the Raft index that a cached copy of the subscription (`topic`, `consumer`) must have reached. A
    /// copy from a lower index is stale. An empty `consumer` selects the topic itself.
    ///
    /// The result is the index of the latest change to that subscription or topic. If this log holds no such
    /// change, it may have discarded one, so the result is [`floor`](Self::floor), the index up to which changes
    /// were discarded.
    pub fn required_index(&self, topic: TopicId, consumer: &str) -> u64 {
        self.latest(topic, consumer).map_or(self.floor, |change| change.index)
    }

    /// Whether the log contains the deletion of this topic.
    pub fn is_deleted(&self, topic: TopicId) -> bool {
        self.latest(topic, "").is_some_and(|change| change.topic_deleted)
    }

    /// The index of the last change that is not after `index`, or the floor.
    pub(super) fn last_until(&self, index: u64) -> u64 {
        self.changes.iter().rev().map(|change| change.index).find(|at| *at <= index).unwrap_or(self.floor)
    }

    pub(super) fn after(&self, index: u64) -> impl Iterator<Item = &MetadataChange> {
        self.changes.range(self.changes.partition_point(|change| change.index <= index)..)
    }

    pub(super) fn push(&mut self, change: MetadataChange) {
        if self.changes.len() == CHANGES_MAX {
            self.discard_until(self.changes[0].index);
        }
        self.changes.push_back(change);
    }

    pub(super) fn discard_until(&mut self, index: u64) {
        self.floor = self.floor.max(index);
        self.changes.drain(..self.changes.partition_point(|change| change.index <= index));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_raises_the_floor() {
        let mut log = ChangeLog::default();
        let deletion =
            |n| MetadataChange { index: 10 * n, topic_id: n, topic_deleted: true, ..Default::default() };
        (1..=128).for_each(|n| log.push(deletion(n)));
        assert_eq!((log.floor(), log.is_deleted(TopicId(1))), (0, true));
        log.push(deletion(129));
        assert_eq!((log.floor(), log.is_deleted(TopicId(1))), (10, false));
        assert_eq!([1, 2].map(|n| log.required_index(TopicId(n), "")), [10, 20]);
        assert_eq!((log.last_until(35), log.last_until(15), log.after(1_270).count()), (30, 10, 2));
    }
}
