//! What waits to be handed out and may be now, by whom it may be given to: the lowest first.

use std::collections::{BTreeMap, BTreeSet};

use super::keys::{Head, Holder, Key, Share};

/// Maximum number of member counts with an index of their own. A subscription normally uses one, or two while it is
/// resized. Clients choose the count, so further ones fall back to a scan instead of using more memory.
const INDEXES_MAX: usize = 4;

/// The lowest waiting ID of each key that no client holds, searchable by share.
#[derive(Debug, Default)]
struct FreeKeys {
    keys: BTreeMap<u64, Key>,
    /// By member count: (member, ID) for every entry of `keys`. Built on first use, and dropped when `keys` is empty.
    indexes: BTreeMap<u32, BTreeSet<(u32, u64)>>,
}

impl FreeKeys {
    fn insert(&mut self, id: u64, key: Key) {
        self.keys.insert(id, key);
        for (&members, index) in &mut self.indexes {
            index.insert((Share::member_of(key, members), id));
        }
    }

    fn remove(&mut self, id: u64) {
        let Some(key) = self.keys.remove(&id) else { return };
        for (&members, index) in &mut self.indexes {
            index.remove(&(Share::member_of(key, members), id));
        }
        if self.keys.is_empty() {
            self.indexes.clear();
        }
    }

    /// Returns the lowest ID whose key belongs to `share`.
    fn first(&mut self, share: Option<Share>) -> Option<u64> {
        let lowest = *self.keys.first_key_value()?.0;
        let Some(Share { member, members }) = share else { return Some(lowest) };
        let mut entries = self.keys.iter().map(|(&id, &key)| (Share::member_of(key, members), id));
        let first = if self.indexes.len() < INDEXES_MAX || self.indexes.contains_key(&members) {
            let index = self.indexes.entry(members).or_insert_with(|| entries.collect());
            index.range((member, 0)..=(member, u64::MAX)).next().copied()
        } else {
            entries.find(|&(owner, _)| owner == member)
        };
        first.map(|(_, id)| id)
    }
}

#[derive(Debug, Default)]
pub(super) struct Ready {
    /// Messages without a key, which any client may receive.
    unkeyed: BTreeSet<u64>,
    free: FreeKeys,
    /// To who has others of the same key.
    own: BTreeMap<Holder, BTreeSet<u64>>,
    /// Of each key, what of it is above.
    heads: BTreeMap<Key, Head>,
}

impl Ready {
    pub(super) fn add(&mut self, id: u64) {
        self.unkeyed.insert(id);
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.unkeyed.remove(&id);
    }

    /// The first that waits of a key is this one now, or nobody may have it.
    pub(super) fn set_head(&mut self, key: Key, head: Head) {
        let before = self.heads.remove(&key).unwrap_or(Head::Nobody);
        if before != head {
            self.forget(&before);
            match &head {
                Head::Anyone(id) => self.free.insert(*id, key),
                Head::Only(holder, id) => drop(self.own.entry(holder.clone()).or_default().insert(*id)),
                Head::Nobody => {}
            }
        }
        if head != Head::Nobody {
            self.heads.insert(key, head);
        }
    }

    fn forget(&mut self, head: &Head) {
        match head {
            Head::Anyone(id) => self.free.remove(*id),
            Head::Only(holder, id) => {
                if let Some(ids) = self.own.get_mut(holder) {
                    ids.remove(id);
                    if ids.is_empty() {
                        self.own.remove(holder);
                    }
                }
            }
            Head::Nobody => {}
        }
    }

    /// Returns the lowest ID that `holder` may receive. The keys that it holds already are within its share.
    pub(super) fn next(&mut self, holder: &Holder, share: Option<Share>) -> Option<u64> {
        let own = self.own.get(holder).and_then(BTreeSet::first).copied();
        [own, self.unkeyed.first().copied(), self.free.first(share)].into_iter().flatten().min()
    }

    /// Whether there is something for `holder` that nobody else may be given.
    pub(super) fn has_own(&self, holder: &Holder) -> bool {
        self.own.contains_key(holder)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn index_agrees_with_a_scan(steps in prop::collection::vec((0u64..20, any::<Key>(), 1u32..8), 1..100)) {
            let mut free = FreeKeys::default();
            for (id, key, members) in steps {
                if free.keys.contains_key(&id) { free.remove(id) } else { free.insert(id, key) }
                for share in (0..members).map(|member| Share { member, members }) {
                    let expected = free.keys.iter().find(|(_, key)| share.has(Some(**key))).map(|(&id, _)| id);
                    prop_assert_eq!(free.first(Some(share)), expected);
                }
                prop_assert!(free.indexes.len() <= INDEXES_MAX);
            }
        }
    }
}
