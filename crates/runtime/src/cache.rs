//! A bounded cache that keeps recently used entries.

use std::collections::BTreeMap;

/// A map of bounded size with two generations. When the young generation is full, the old one is dropped.
#[derive(Debug)]
pub struct Cache<K, V> {
    young: BTreeMap<K, V>,
    old: BTreeMap<K, V>,
    /// Entries per generation.
    max: usize,
}

impl<K: Ord, V: Clone> Cache<K, V> {
    /// Holds at most `max` entries, which include the `max / 2` most recently used ones.
    pub fn new(max: usize) -> Self {
        Self { young: BTreeMap::new(), old: BTreeMap::new(), max: (max / 2).max(1) }
    }

    /// Returns a copy of the value and marks it as recently used.
    pub fn get(&mut self, key: &K) -> Option<V> {
        if let Some(value) = self.young.get(key) {
            return Some(value.clone());
        }
        let (key, value) = self.old.remove_entry(key)?;
        self.insert(key, value.clone());
        Some(value)
    }

    /// Inserts or replaces an entry, and marks it as recently used. May evict other entries.
    pub fn insert(&mut self, key: K, value: V) {
        if self.young.len() >= self.max && !self.young.contains_key(&key) {
            self.old = std::mem::take(&mut self.young);
        }
        self.old.remove(&key);
        self.young.insert(key, value);
    }

    /// Removes the entry for `key`, if there is one.
    pub fn remove(&mut self, key: &K) {
        self.young.remove(key);
        self.old.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_keeps_recent_entries() {
        let mut cache = Cache::new(100);
        for n in 1..=1_000 {
            cache.insert(n, n);
            assert_eq!(cache.get(&1), Some(1), "after {n} inserts");
        }
        assert!(cache.young.len() + cache.old.len() <= 100);
        assert_eq!((cache.get(&2), cache.get(&1_000)), (None, Some(1_000)));
    }
}
