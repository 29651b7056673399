//! Decides which entries of a cache are evicted, and whether there is room to read ahead.
//!
//! Read-ahead stops while half of the capacity is needed. Loads take at most the other half, so they normally evict only entries
//! that every reader has passed.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// A needed entry becomes spare after this time without a use, because its reader has probably stopped.
const NEEDED_FOR: Duration = Duration::from_secs(30);

/// Whether a reader is expected to use an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// The entry has been read. Such entries are evicted first.
    Spare,
    /// The entry has been read ahead, or read in part.
    Needed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The load waits for its turn, and has no memory yet.
    Queued,
    Loading,
    /// Holds the entry's position in the order of eviction.
    Loaded(Priority, u64),
}

#[derive(Debug)]
struct Entry<V> {
    value: V,
    bytes: u64,
    state: State,
}

/// The entries of a cache, with their sizes.
#[derive(Debug)]
pub(super) struct Ledger<K, V> {
    capacity_bytes: u64,
    entries: BTreeMap<K, Entry<V>>,
    /// The loaded entries in the order of eviction, each with the time of its last use.
    order: BTreeMap<(Priority, u64), (K, Instant)>,
    use_count: u64,
    total_bytes: u64,
    queued_bytes: u64,
    spare_bytes: u64,
}

impl<K: Copy + Ord, V> Ledger<K, V> {
    pub(super) fn new(capacity_bytes: u64) -> Self {
        let (entries, order) = (BTreeMap::new(), BTreeMap::new());
        Self { capacity_bytes, entries, order, use_count: 0, total_bytes: 0, queued_bytes: 0, spare_bytes: 0 }
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.entries.get(key).map(|entry| &entry.value)
    }

    /// Returns the number of entries that are queued or loading.
    pub(super) fn pending_count(&self) -> usize {
        self.entries.len() - self.order.len()
    }

    /// Returns whether a load of `bytes` may start although no reader waits for it.
    pub(super) fn admits_read_ahead(&mut self, bytes: u64, now: Instant) -> bool {
        while let Some((_, &(key, used_at))) = self.order.range((Priority::Needed, 0)..).next()
            && used_at + NEEDED_FOR <= now
        {
            self.record_use(key, Priority::Spare, now);
        }
        self.total_bytes - self.spare_bytes + bytes <= self.capacity_bytes / 2
    }

    /// Adds or replaces an entry whose load will take `bytes`.
    pub(super) fn queue(&mut self, key: K, value: V, bytes: u64) {
        self.remove(key);
        self.insert(key, Entry { value, bytes, state: State::Queued });
    }

    /// Makes room for the load of an entry.
    pub(super) fn start(&mut self, key: K) {
        if let Some(entry) = self.remove(key) {
            self.insert(key, Entry { state: State::Loading, ..entry });
            self.evict();
        }
    }

    /// Records that the load of an entry has ended, and that it now takes `bytes`.
    pub(super) fn finish(&mut self, key: K, bytes: u64, priority: Priority, now: Instant) {
        if let Some(entry) = self.remove(key) {
            self.insert_loaded(key, entry.value, bytes, priority, now);
            self.evict();
        }
    }

    /// Makes a loaded entry the last of its `priority` to be evicted.
    pub(super) fn record_use(&mut self, key: K, priority: Priority, now: Instant) {
        if self.entries.get(&key).is_some_and(|entry| matches!(entry.state, State::Loaded(..)))
            && let Some(entry) = self.remove(key)
        {
            self.insert_loaded(key, entry.value, entry.bytes, priority, now);
        }
    }

    fn evict(&mut self) {
        while self.total_bytes - self.queued_bytes > self.capacity_bytes
            && let Some((_, &(key, _))) = self.order.first_key_value()
        {
            self.remove(key);
        }
    }

    fn insert_loaded(&mut self, key: K, value: V, bytes: u64, priority: Priority, now: Instant) {
        self.use_count += 1;
        self.order.insert((priority, self.use_count), (key, now));
        self.insert(key, Entry { value, bytes, state: State::Loaded(priority, self.use_count) });
    }

    fn insert(&mut self, key: K, entry: Entry<V>) {
        self.update_sums(&entry, |sum| sum + entry.bytes);
        self.entries.insert(key, entry);
    }

    fn remove(&mut self, key: K) -> Option<Entry<V>> {
        let entry = self.entries.remove(&key)?;
        self.update_sums(&entry, |sum| sum - entry.bytes);
        if let State::Loaded(priority, position) = entry.state {
            self.order.remove(&(priority, position));
        }
        Some(entry)
    }

    fn update_sums(&mut self, entry: &Entry<V>, update: impl Fn(u64) -> u64) {
        self.total_bytes = update(self.total_bytes);
        match entry.state {
            State::Queued => self.queued_bytes = update(self.queued_bytes),
            State::Loaded(Priority::Spare, _) => self.spare_bytes = update(self.spare_bytes),
            State::Loading | State::Loaded(Priority::Needed, _) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a ledger of 100 bytes, with one entry of 25 bytes per priority.
    fn ledger_with(priorities: &[Priority], now: Instant) -> Ledger<usize, ()> {
        let mut ledger = Ledger::new(100);
        for (key, &priority) in priorities.iter().enumerate() {
            ledger.queue(key, (), 25);
            ledger.start(key);
            ledger.finish(key, 25, priority, now);
        }
        ledger
    }

    fn keys(ledger: &Ledger<usize, ()>) -> Vec<usize> {
        ledger.entries.keys().copied().collect()
    }

    #[test]
    fn loads_evict_spare_entries_first_and_never_other_loads() {
        use Priority::{Needed, Spare};
        let now = Instant::now();
        let mut ledger = ledger_with(&[Needed, Spare, Spare, Needed], now);
        ledger.record_use(1, Spare, now);
        for (key, expected) in [
            (4, vec![0, 1, 3, 4]),
            (5, vec![0, 3, 4, 5]),
            (6, vec![3, 4, 5, 6]),
            (7, vec![4, 5, 6, 7]),
            (8, vec![4, 5, 6, 7, 8]),
        ] {
            ledger.queue(key, (), 25);
            ledger.start(key);
            assert_eq!(keys(&ledger), expected);
        }
        assert_eq!(ledger.pending_count(), 5);
    }

    #[test]
    fn queued_loads_evict_nothing_but_stop_read_ahead() {
        let now = Instant::now();
        let mut ledger = ledger_with(&[Priority::Spare; 4], now);
        assert!(ledger.admits_read_ahead(50, now));
        ledger.queue(4, (), 50);
        assert_eq!(keys(&ledger), [0, 1, 2, 3, 4]);
        assert!(!ledger.admits_read_ahead(1, now));
    }

    #[test]
    fn entries_of_a_stopped_reader_do_not_block_read_ahead_for_long() {
        let now = Instant::now();
        let mut ledger = ledger_with(&[Priority::Needed; 2], now);
        ledger.record_use(0, Priority::Needed, now + NEEDED_FOR / 2);
        assert!(!ledger.admits_read_ahead(1, now + NEEDED_FOR / 2));
        assert!(ledger.admits_read_ahead(25, now + NEEDED_FOR));
        assert!(!ledger.admits_read_ahead(26, now + NEEDED_FOR));
        assert_eq!(keys(&ledger), [0, 1]);
    }

    #[test]
    fn entry_that_grows_when_decoded_evicts_others() {
        let now = Instant::now();
        let mut ledger = ledger_with(&[Priority::Spare; 3], now);
        ledger.queue(3, (), 25);
        ledger.start(3);
        ledger.finish(3, 60, Priority::Needed, now);
        assert_eq!(keys(&ledger), [2, 3]);
    }
}
