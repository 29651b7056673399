//! The recent metadata changes of one group.

use std::collections::{BTreeSet, VecDeque};

use trunkline_types::{TopicId, hash64};
use trunkline_wire::internal::MetadataChange;

/// Changes that a voter keeps per group. With 64 groups and the longest names, a response with all of them is below
/// 3 MiB.
pub(super) const VOTER_CHANGES_MAX: usize = 128;
/// Changes that a push or pop server keeps per group. After this many changes in a group, the server must validate
/// all its cached topics or subscriptions of that group again.
pub(super) const WATCHER_CHANGES_MAX: usize = 4_096;

/// The recent changes to the topics or subscriptions of one Raft group, used to validate cache entries.
///
/// The log is bounded. It holds every received change after the Raft index [`floor`](Self::floor), and has
/// discarded the older ones.
#[derive(Debug, Default)]
pub struct ChangeLog {
    floor: u64,
    changes: VecDeque<MetadataChange>,
    /// The number of discarded changes, which is also the serial number of the first one in `changes`.
    discarded: usize,
    /// The topic ID, the hash of the consumer and the serial number of each change.
    by_subject: BTreeSet<(u64, u64, usize)>,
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
        let hash = hash64(consumer.as_bytes());
        let candidates = self.by_subject.range((topic.0, hash, 0)..=(topic.0, hash, usize::MAX)).rev();
        candidates
            .map(|(.., serial)| &self.changes[serial - self.discarded])
            .find(|change| change.consumer == consumer)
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

    /// Appends `change`, and discards the oldest changes if the log already has `changes_max`.
    pub(super) fn push(&mut self, change: MetadataChange, changes_max: usize) {
        if self.changes.len() == changes_max {
            self.discard_until(self.changes[0].index);
        }
        self.by_subject.insert(key(&change, self.discarded + self.changes.len()));
        self.changes.push_back(change);
    }

    pub(super) fn discard_until(&mut self, index: u64) {
        self.floor = self.floor.max(index);
        for change in self.changes.drain(..self.changes.partition_point(|change| change.index <= index)) {
            self.by_subject.remove(&key(&change, self.discarded));
            self.discarded += 1;
        }
    }
}

fn key(change: &MetadataChange, serial: usize) -> (u64, u64, usize) {
    (change.topic_id, hash64(change.consumer.as_bytes()), serial)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_change_survives_eviction_of_earlier_ones() {
        let mut log = ChangeLog::default();
        for (index, consumer) in (1..).zip(["a", "b", "a", "a", "c"]) {
            log.push(
                MetadataChange { index, topic_id: 7, consumer: consumer.into(), ..Default::default() },
                3,
            );
        }
        let latest = |consumer| log.latest(TopicId(7), consumer).map(|change| change.index);
        assert_eq!(["a", "b", "c", ""].map(latest), [Some(4), None, Some(5), None]);
        assert_eq!(log.by_subject.len(), 3);
    }

    #[test]
    fn eviction_raises_the_floor() {
        let mut log = ChangeLog::default();
        let deletion =
            |n| MetadataChange { index: 10 * n, topic_id: n, topic_deleted: true, ..Default::default() };
        (1..=128).for_each(|n| log.push(deletion(n), 128));
        assert_eq!((log.floor(), log.is_deleted(TopicId(1))), (0, true));
        log.push(deletion(129), 128);
        assert_eq!((log.floor(), log.is_deleted(TopicId(1))), (10, false));
        assert_eq!([1, 2].map(|n| log.required_index(TopicId(n), "")), [10, 20]);
        assert_eq!((log.last_until(35), log.last_until(15), log.after(1_270).count()), (30, 10, 2));
    }
}
