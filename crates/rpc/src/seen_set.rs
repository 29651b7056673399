//! A bounded set that keeps the audit log from repeating a record.

use std::collections::BTreeSet;
use std::sync::Mutex;

use trunkline_types::MutexExt as _;

const KEYS_MAX: usize = 65_536;

/// The keys for which a record has been written. A full set forgets all of them, so a flood of keys can cause repeated
/// records, but no missing ones.
#[derive(Debug)]
pub struct SeenSet<K>(Mutex<BTreeSet<K>>);

impl<K> Default for SeenSet<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> SeenSet<K> {
    /// Adds `key`, and returns whether it is new.
    pub fn insert(&self, key: K) -> bool {
        let mut keys = self.0.locked();
        if keys.len() >= KEYS_MAX && !keys.contains(&key) {
            keys.clear();
        }
        keys.insert(key)
    }

    /// Forgets all keys.
    pub fn clear(&self) {
        self.0.locked().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_set_still_reports_new_keys() {
        let seen = SeenSet::default();
        assert!((0..KEYS_MAX).all(|key| seen.insert(key)));
        assert!(!seen.insert(0));
        assert!(seen.insert(KEYS_MAX) && !seen.insert(KEYS_MAX));
        assert_eq!(seen.0.locked().len(), 1);
    }
}
