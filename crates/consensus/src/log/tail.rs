//! An in-memory cache of the newest log entries. It makes them readable before they are durable, and saves a
//! disk read afterwards.

use std::collections::VecDeque;

use bytes::Bytes;

/// Encoded entries, contiguous from index `first`. An entry is never evicted before it is durable.
#[derive(Debug)]
pub(crate) struct Tail {
    first: u64,
    /// Each entry with the number of the write that persists it.
    entries: VecDeque<(Bytes, u64)>,
    bytes: usize,
    bytes_max: usize,
    /// Number of the last write that is durable.
    durable_write: u64,
}

impl Tail {
    pub(crate) fn new(next: u64, bytes_max: usize) -> Self {
        Self { first: next, entries: VecDeque::new(), bytes: 0, bytes_max, durable_write: 0 }
    }

    /// Returns the index of the first cached entry, or of the next entry if the cache is empty.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Adds an entry that write number `write` will persist. Replaces the entries from `index` on, and clears
    /// the cache if `index` leaves a gap.
    ///
    /// The entry is copied, because a follower's entries are small slices of receive buffers and would keep
    /// those buffers alive.
    pub(crate) fn push(&mut self, index: u64, entry: &[u8], write: u64) {
        if index != self.next() {
            self.truncate(index);
            if index != self.next() {
                *self = Self { durable_write: self.durable_write, ..Self::new(index, self.bytes_max) };
            }
        }
        self.bytes += entry.len();
        self.entries.push_back((Bytes::copy_from_slice(entry), write));
    }

    /// Returns the entry at `index` if it is cached.
    pub(crate) fn get(&self, index: u64) -> Option<&Bytes> {
        let offset = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.entries.get(offset).map(|(entry, _)| entry)
    }

    /// Removes the entries from `index` on.
    pub(crate) fn truncate(&mut self, index: u64) {
        while self.next() > index && !self.entries.is_empty() {
            if let Some((entry, _)) = self.entries.pop_back() {
                self.bytes -= entry.len();
            }
        }
        self.first = self.first.min(index);
    }

    /// Removes the entries up to and including `upto`.
    pub(crate) fn purge(&mut self, upto: u64) {
        while self.first <= upto && self.drop_first() {}
        self.first = self.first.max(upto + 1);
    }

    /// Marks all writes up to number `write` as durable, and evicts durable entries while the cache exceeds
    /// its budget.
    pub(crate) fn mark_durable(&mut self, write: u64) {
        self.durable_write = self.durable_write.max(write);
        while self.bytes > self.bytes_max
            && self.entries.front().is_some_and(|&(_, write)| write <= self.durable_write)
        {
            self.drop_first();
        }
    }

    /// Returns the number of entries at the end that are not durable yet.
    pub(crate) fn unsynced_len(&self) -> u64 {
        self.entries.iter().rev().take_while(|&&(_, write)| write > self.durable_write).count() as u64
    }

    fn drop_first(&mut self) -> bool {
        let Some((entry, _)) = self.entries.pop_front() else { return false };
        self.bytes -= entry.len();
        self.first += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail(indexes: std::ops::Range<u64>) -> Tail {
        let mut tail = Tail::new(indexes.start, 30);
        for index in indexes {
            tail.push(index, &[0; 10], index);
        }
        tail
    }

    #[test]
    fn unsynced_entries_are_never_evicted() {
        let mut tail = tail(5..15);
        assert_eq!((tail.first(), tail.unsynced_len()), (5, 10));
        tail.mark_durable(6);
        assert_eq!(tail.unsynced_len(), 8);
        assert_eq!((tail.first(), tail.get(6), tail.get(7).is_some()), (7, None, true));
        tail.mark_durable(14);
        assert_eq!((tail.first(), tail.bytes), (12, 30));
    }

    #[test]
    fn overwritten_entry_needs_its_own_write() {
        let mut tail = tail(5..15);
        tail.truncate(7);
        for index in 7..15 {
            tail.push(index, &[1; 10], 20);
        }
        tail.mark_durable(14);
        assert_eq!((tail.first(), tail.get(7).map(|entry| entry[0])), (7, Some(1)));
        tail.mark_durable(20);
        assert_eq!(tail.first(), 12);
    }

    #[test]
    fn purge_truncate_and_gap_update_bounds() {
        let mut tail = tail(5..10);
        tail.purge(6);
        assert_eq!((tail.first(), tail.get(7).is_some()), (7, true));
        tail.truncate(3);
        assert_eq!((tail.first(), tail.next(), tail.bytes), (3, 3, 0));
        tail.push(20, b"x", 1);
        assert_eq!((tail.first(), tail.next(), tail.bytes), (20, 21, 1));
        tail.purge(30);
        assert_eq!((tail.first(), tail.next()), (31, 31));
    }
}
