//! An index of the pending messages that can be delivered now, by the recipients that may receive them.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_types::MessageId;
use trunkline_types::limits::UNACKNOWLEDGED_MAX;

use super::keys::{Head, KeyOwner};
use crate::dispatcher::client::{Key, KeyShard};

/// Maximum size of all indexes together, in IDs. Clients choose their key shards, so the size needs a limit.
/// A subscription normally uses one shard count, or two while it is resized, and each count indexes at most
/// the unacknowledged messages.
const INDEXED_MAX: u64 = 3 * UNACKNOWLEDGED_MAX;
/// The size of an empty index, in IDs.
const INDEX_OVERHEAD: u64 = 16;

/// The lowest waiting ID of each key that no client holds, searchable by key shard.
#[derive(Debug, Default)]
struct FreeKeys {
    keys: BTreeMap<MessageId, Key>,
    /// The IDs in `keys` by shard count and shard. An index is built when its shard is first used, so the
    /// backlog of a shard without a client is in none.
    indexes: BTreeMap<u32, BTreeMap<u32, BTreeSet<MessageId>>>,
    /// The size of `indexes`, in IDs.
    indexed: u64,
}

impl FreeKeys {
    fn insert(&mut self, id: MessageId, key: Key) {
        self.keys.insert(id, key);
        self.indexed += self.indexes_of(key).map(|index| u64::from(index.insert(id))).sum::<u64>();
        self.trim();
    }

    fn remove(&mut self, id: MessageId) {
        let Some(key) = self.keys.remove(&id) else { return };
        self.indexed -= self.indexes_of(key).map(|index| u64::from(index.remove(&id))).sum::<u64>();
    }

    /// Returns the lowest ID whose key belongs to `shard`.
    fn first(&mut self, shard: Option<KeyShard>) -> Option<MessageId> {
        let lowest = *self.keys.first_key_value()?.0;
        let Some(shard) = shard else { return Some(lowest) };
        let ids = self.indexes.entry(shard.count).or_default().entry(shard.index).or_insert_with(|| {
            let own = self.keys.iter().filter(|&(_, &key)| shard.contains(Some(key)));
            let index: BTreeSet<MessageId> = own.map(|(&id, _)| id).collect();
            self.indexed += INDEX_OVERHEAD + index.len() as u64;
            index
        });
        let first = ids.first().copied();
        self.trim();
        first
    }

    fn indexes_of(&mut self, key: Key) -> impl Iterator<Item = &mut BTreeSet<MessageId>> {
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

#[derive(Debug, Default)]
pub(super) struct Ready {
    /// Messages without a key, which any client may receive.
    unkeyed: BTreeSet<MessageId>,
    free: FreeKeys,
    /// Messages that only the current owner of their key may receive.
    own: BTreeMap<KeyOwner, BTreeSet<MessageId>>,
    /// The entry of each key in `free` or `own`.
    heads: BTreeMap<Key, Head>,
}

impl Ready {
    pub(super) fn add(&mut self, id: MessageId) {
        self.unkeyed.insert(id);
    }

    pub(super) fn remove(&mut self, id: MessageId) {
        self.unkeyed.remove(&id);
    }

    /// Replaces the deliverable message of `key`.
    pub(super) fn set_head(&mut self, key: Key, head: Head) {
        let before = self.heads.remove(&key).unwrap_or(Head::Blocked);
        if before != head {
            self.forget(&before);
            match &head {
                Head::Anyone(id) => self.free.insert(*id, key),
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
            Head::Anyone(id) => self.free.remove(*id),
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

    /// Returns the lowest ID that `owner` may receive. The keys that it already holds are within its shard.
    pub(super) fn next(&mut self, owner: &KeyOwner, shard: Option<KeyShard>) -> Option<MessageId> {
        let own = self.own.get(owner).and_then(BTreeSet::first).copied();
        [own, self.unkeyed.first().copied(), self.free.first(shard)].into_iter().flatten().min()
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
            let mut free = FreeKeys::default();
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
        let mut free = FreeKeys::default();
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
        let mut free = FreeKeys::default();
        free.insert(MessageId(1), 0);
        for shard in (1_017..=1_024).flat_map(|count| (1..count).map(move |index| KeyShard { index, count }))
        {
            assert_eq!(free.first(Some(shard)), None);
        }
        assert!(size(&free) <= INDEXED_MAX);
    }
}
