//! An index of the pending messages that can be delivered now, by the recipients that may receive them.
//!
//! Messages are delivered in ID order, except *failing* ones, which have failed repeatedly. In ID order, a few of those would
//! fill every response. They therefore have their own queue, which comes first in only one of five responses.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_types::limits::UNACKNOWLEDGED_MAX;
use trunkline_types::{MessageId, Partition};

use super::keys::{Head, KeyOwner};
use crate::dispatcher::client::{Key, KeyShard};

/// Maximum size of all indexes together, in IDs. Clients choose their key shards, so the size needs a limit.
/// A subscription normally uses one shard count, or two while it is resized, and each count indexes at most
/// the unacknowledged messages.
const INDEXED_MAX: u64 = 3 * UNACKNOWLEDGED_MAX;
/// The size of an empty index, in IDs.
const INDEX_OVERHEAD: u64 = 16;

/// The number of responses in which the other messages come first, after each one with a failing message.
const YIELDED_RESPONSES: u8 = 4;
/// Failing messages with at least this many failures have the same priority.
const RANKED_FAILURES_MAX: u32 = 10;

/// The place of a failing message in its queue. One with few failures comes first, because it is more likely to succeed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    failures: u32,
    /// The number of the response that has last contained the message.
    response: u64,
    id: MessageId,
}

impl Rank {
    pub(super) fn new(id: MessageId, failures: u32, response: u64) -> Self {
        Self { failures: failures.min(RANKED_FAILURES_MAX), response, id }
    }
}

/// The first waiting message of each key that no client holds, searchable by key shard. `T` is its ID or its [`Rank`].
#[derive(Debug, Default)]
struct FreeKeys<T = MessageId> {
    keys: BTreeMap<T, Key>,
    /// The IDs in `keys` by shard count and shard. An index is built when its shard is first used, so the
    /// backlog of a shard without a client is in none.
    indexes: BTreeMap<u32, BTreeMap<u32, BTreeSet<T>>>,
    /// The size of `indexes`, in IDs.
    indexed: u64,
}

impl<T: Copy + Ord> FreeKeys<T> {
    fn insert(&mut self, id: T, key: Key) {
        self.keys.insert(id, key);
        self.indexed += self.indexes_of(key).map(|index| u64::from(index.insert(id))).sum::<u64>();
        self.trim();
    }

    fn remove(&mut self, id: T) {
        let Some(key) = self.keys.remove(&id) else { return };
        self.indexed -= self.indexes_of(key).map(|index| u64::from(index.remove(&id))).sum::<u64>();
    }

    /// Returns the lowest ID whose key belongs to `shard`.
    fn first(&mut self, shard: Option<KeyShard>) -> Option<T> {
        let lowest = *self.keys.first_key_value()?.0;
        let Some(shard) = shard else { return Some(lowest) };
        let ids = self.indexes.entry(shard.count).or_default().entry(shard.index).or_insert_with(|| {
            let own = self.keys.iter().filter(|&(_, &key)| shard.contains(Some(key)));
            let index: BTreeSet<T> = own.map(|(&id, _)| id).collect();
            self.indexed += INDEX_OVERHEAD + index.len() as u64;
            index
        });
        let first = ids.first().copied();
        self.trim();
        first
    }

    fn indexes_of(&mut self, key: Key) -> impl Iterator<Item = &mut BTreeSet<T>> {
        let counts = self.indexes.iter_mut();
        counts.filter_map(move |(&count, indexes)| indexes.get_mut(&KeyShard::index_of(key, count)))
    }

    /// Drops indexes if they exceed the limit. Keeps the empty ones if possible, because waiting pops use those at every step.
    fn trim(&mut self) {
        if self.indexed <= INDEXED_MAX {
            return;
        }
        self.indexes.retain(|_, indexes| {
            indexes.retain(|_, index| index.is_empty());
            !indexes.is_empty()
        });
        self.indexed = self.indexes.values().map(|indexes| INDEX_OVERHEAD * indexes.len() as u64).sum();
        if self.indexed > INDEXED_MAX / 2 {
            (self.indexes, self.indexed) = (BTreeMap::new(), 0);
        }
    }
}

/// The queue of the failing messages that any recipient may receive.
#[derive(Debug, Default)]
struct Failing {
    ranks: BTreeMap<MessageId, Rank>,
    unkeyed: BTreeSet<Rank>,
    free: FreeKeys<Rank>,
    /// The number of responses until this queue comes first again, by the index of the key shard.
    yielded: BTreeMap<Option<u32>, u8>,
}

#[derive(Debug, Default)]
pub(crate) struct Ready {
    /// `None` until a message is failing, because most subscriptions have none.
    failing: Option<Box<Failing>>,
    /// Messages without a key, which any client may receive.
    unkeyed: BTreeSet<MessageId>,
    /// Like `unkeyed`, for those that a Pop has passed because of their partition.
    passed: BTreeMap<Partition, BTreeSet<MessageId>>,
    free: FreeKeys,
    /// Messages that only the current owner of their key may receive.
    own: BTreeMap<KeyOwner, BTreeSet<MessageId>>,
    /// The entry of each key in `free`, `failing` or `own`.
    heads: BTreeMap<Key, Head>,
}

impl Ready {
    /// Adds a message that any recipient may receive. It has a `rank` if it is failing.
    pub(super) fn add(&mut self, id: MessageId, key: Option<Key>, rank: Option<Rank>) {
        if let Some(rank) = rank {
            let failing = self.failing.get_or_insert_default();
            failing.ranks.insert(id, rank);
            match key {
                Some(key) => failing.free.insert(rank, key),
                None => drop(failing.unkeyed.insert(rank)),
            }
        } else if let Some(key) = key {
            self.free.insert(id, key);
        } else {
            self.unkeyed.insert(id);
        }
    }

    /// Reverses [`Self::add`].
    pub(super) fn remove(&mut self, id: MessageId) {
        if !self.unkeyed.remove(&id) {
            self.passed.retain(|_, ids| !(ids.remove(&id) && ids.is_empty()));
        }
        self.free.remove(id);
        if let Some(failing) = &mut self.failing
            && let Some(rank) = failing.ranks.remove(&id)
        {
            failing.unkeyed.remove(&rank);
            failing.free.remove(rank);
        }
    }

    /// Files a message without a key under its partition, so that a Pop which excludes that examines it only once.
    pub(crate) fn pass(&mut self, id: MessageId, partition: Partition) {
        self.remove(id);
        self.passed.entry(partition).or_default().insert(id);
    }

    /// Returns the lowest ID that was [passed](Self::pass) in a partition that `is_wanted`.
    pub(crate) fn next_passed(&self, is_wanted: impl Fn(Partition) -> bool) -> Option<MessageId> {
        self.passed
            .iter()
            .filter(|(partition, _)| is_wanted(**partition))
            .filter_map(|(_, ids)| ids.first())
            .min()
            .copied()
    }

    /// Replaces the deliverable message of `key`. It has a `rank` if it is failing.
    pub(super) fn set_head(&mut self, key: Key, head: Head, rank: Option<Rank>) {
        let before = self.heads.remove(&key).unwrap_or(Head::Blocked);
        if before != head {
            self.forget(&before);
            match &head {
                Head::Anyone(id) => self.add(*id, Some(key), rank),
                Head::Only(owner, id) => drop(self.own.entry(owner.clone()).or_default().insert(*id)),
                Head::Blocked => {}
            }
        }
        if head != Head::Blocked {
            self.heads.insert(key, head);
        }
    }

    fn forget(&mut self, head: &Head) {
        match head {
            Head::Anyone(id) => self.remove(*id),
            Head::Only(owner, id) => {
                if let Some(ids) = self.own.get_mut(owner) {
                    ids.remove(id);
                    if ids.is_empty() {
                        self.own.remove(owner);
                    }
                }
            }
            Head::Blocked => {}
        }
    }

    /// Returns the lowest ID that `owner` may receive, apart from passed ones. The keys that it already holds are within its shard.
    pub(super) fn next(&mut self, owner: &KeyOwner, shard: Option<KeyShard>) -> Option<MessageId> {
        let own = self.own.get(owner).and_then(BTreeSet::first).copied();
        [own, self.unkeyed.first().copied(), self.free.first(shard)].into_iter().flatten().min()
    }

    /// Returns the highest ID that any recipient may receive, apart from failing messages.
    pub(crate) fn newest(&self) -> Option<MessageId> {
        self.unkeyed.last().max(self.free.keys.keys().next_back()).copied()
    }

    pub(crate) fn has_failing(&self) -> bool {
        self.failing.as_ref().is_some_and(|failing| !failing.ranks.is_empty())
    }

    /// Returns the first failing message for a client of `shard`.
    pub(crate) fn next_failing(&mut self, shard: Option<KeyShard>) -> Option<MessageId> {
        let failing = self.failing.as_mut()?;
        let keyed = failing.free.first(shard);
        keyed.into_iter().chain(failing.unkeyed.first().copied()).min().map(|rank| rank.id)
    }

    /// Returns whether the failing messages come first in the next response for `shard`.
    pub(crate) fn is_turn_of_failing(&self, shard: Option<KeyShard>) -> bool {
        let index = shard.map(|shard| shard.index);
        self.failing.as_ref().is_some_and(|failing| failing.yielded.get(&index).is_none_or(|left| *left == 0))
    }

    /// Records a response for `shard` that has messages.
    pub(crate) fn record_response(&mut self, shard: Option<KeyShard>, has_failing: bool) {
        if let Some(failing) = &mut self.failing {
            let left = failing.yielded.entry(shard.map(|shard| shard.index)).or_default();
            *left = if has_failing { YIELDED_RESPONSES } else { left.saturating_sub(1) };
        }
    }

    /// Returns whether there is a message that only `owner` may receive.
    pub(super) fn has_own(&self, owner: &KeyOwner) -> bool {
        self.own.contains_key(owner)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn index_agrees_with_a_scan(steps in prop::collection::vec(((0u64..20).prop_map(MessageId), any::<Key>(), 1u32..8), 1..100)) {
            let mut free = FreeKeys::<MessageId>::default();
            for (id, key, count) in steps {
                if free.keys.contains_key(&id) { free.remove(id) } else { free.insert(id, key) }
                for shard in (0..count).map(|index| KeyShard { index, count }) {
                    let expected = free.keys.iter().find(|(_, key)| shard.contains(Some(**key))).map(|(&id, _)| id);
                    prop_assert_eq!(free.first(Some(shard)), expected);
                }
                prop_assert_eq!(free.indexed, size(&free));
            }
        }
    }

    fn size(free: &FreeKeys) -> u64 {
        free.indexes
            .values()
            .flat_map(BTreeMap::values)
            .map(|index| INDEX_OVERHEAD + index.len() as u64)
            .sum()
    }

    #[test]
    fn indexes_of_waiting_shards_survive_limit() {
        // All keys belong to shard 0, whatever the count.
        let mut free = FreeKeys::<MessageId>::default();
        (1..=UNACKNOWLEDGED_MAX).for_each(|id| free.insert(MessageId(id), 0));
        for count in 2..20 {
            assert_eq!(free.first(Some(KeyShard { index: 1, count })), None);
            assert_eq!(free.first(Some(KeyShard { index: 0, count })), Some(MessageId(1)));
            assert!(size(&free) <= INDEXED_MAX && free.indexed == size(&free));
        }
        assert!((2..20).all(|count| free.indexes[&count].contains_key(&1)));
    }

    #[test]
    fn empty_indexes_are_bounded() {
        let mut free = FreeKeys::<MessageId>::default();
        free.insert(MessageId(1), 0);
        for shard in (1_017..=1_024).flat_map(|count| (1..count).map(move |index| KeyShard { index, count }))
        {
            assert_eq!(free.first(Some(shard)), None);
        }
        assert!(size(&free) <= INDEXED_MAX);
    }
}
