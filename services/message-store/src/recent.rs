//! The cache of recent records, which serves most reads and replication. All logs share one size limit.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::time::Duration;

use bytes::Bytes;
use trunkline_ordering::store::LogNo;
use trunkline_types::TopicId;
use trunkline_wire::internal::Record;

use crate::keys;

/// The memory overhead of a cached record: its slot in the log's cache, at worst one eviction unit, and the
/// reference count of its buffer.
const RECORD_BYTES: usize = size_of::<Record>() + size_of::<Slice>() + 32;
/// The maximum size of an eviction unit.
const SLICE_BYTES_MAX: usize = 256 << 10;

/// The cached consecutive records of one log.
#[derive(Debug, Default)]
struct Shelf {
    /// The sequence of the first record.
    base: u64,
    records: VecDeque<Record>,
}

/// Consecutive records of one log that are evicted together.
#[derive(Debug)]
struct Slice {
    log: LogNo,
    /// The exclusive end sequence.
    end: u64,
    bytes: usize,
    /// When the first record was added.
    since: Duration,
}

/// A FIFO cache of records. A record is never evicted before it is durable.
#[derive(Debug)]
pub(crate) struct RecentRecords {
    /// Contains only logs that have cached records.
    shelves: BTreeMap<LogNo, Shelf>,
    /// Eviction units, oldest first.
    slices: VecDeque<Slice>,
    bytes: usize,
    max: usize,
}

impl RecentRecords {
    pub(crate) fn new(max: usize) -> Self {
        Self { shelves: BTreeMap::new(), slices: VecDeque::new(), bytes: 0, max }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns when the oldest cached record was added.
    pub(crate) fn since(&self) -> Option<Duration> {
        self.slices.front().map(|slice| slice.since)
    }

    /// Adds the next record of a log, and returns its on-disk encoding.
    ///
    /// The cached copy shares that encoding's buffer. `record` itself points into a receive buffer, and
    /// caching it would keep the whole buffer alive without accounting for it.
    pub(crate) fn push(&mut self, log: LogNo, seq: u64, record: &Record, now: Duration) -> Bytes {
        let value = keys::record_value(record);
        let record = keys::record(value.clone()).expect("it has just been encoded");
        let bytes = value.len() + RECORD_BYTES;
        let shelf = self.shelves.entry(log).or_default();
        if shelf.base + shelf.records.len() as u64 != seq {
            shelf.records.clear();
        }
        if shelf.records.is_empty() {
            shelf.base = seq;
        }
        shelf.records.push_back(record);
        self.bytes += bytes;
        match self.slices.back_mut() {
            Some(slice) if slice.log == log && slice.bytes + bytes <= SLICE_BYTES_MAX => {
                slice.end = seq + 1;
                slice.bytes += bytes;
            }
            _ => self.slices.push_back(Slice { log, end: seq + 1, bytes, since: now }),
        }
        value
    }

    pub(crate) fn get(&self, log: LogNo, seq: u64) -> Option<&Record> {
        let shelf = self.shelves.get(&log)?;
        let at = usize::try_from(seq.checked_sub(shelf.base)?).ok()?;
        shelf.records.get(at)
    }

    /// Removes a log's records from the sequence `end` on.
    pub(crate) fn drop_from(&mut self, log: LogNo, end: u64) {
        if let Some(shelf) = self.shelves.get_mut(&log) {
            let keep = end.saturating_sub(shelf.base);
            shelf.records.truncate(usize::try_from(keep).unwrap_or(usize::MAX));
        }
    }

    /// Evicts the oldest durable records until the cache is within its limit. Returns the topics of the
    /// evicted records.
    pub(crate) fn evict(&mut self, durable: impl Fn(LogNo) -> u64) -> Vec<TopicId> {
        let mut topics = Vec::new();
        while self.bytes > self.max {
            let Some(slice) = self.slices.front().filter(|slice| durable(slice.log) >= slice.end) else {
                break;
            };
            if let Entry::Occupied(mut shelf) = self.shelves.entry(slice.log) {
                let records = shelf.get_mut();
                while records.base < slice.end
                    && let Some(record) = records.records.pop_front()
                {
                    topics.push(TopicId(record.topic_id));
                    records.base += 1;
                }
                if records.records.is_empty() {
                    shelf.remove();
                }
            }
            self.bytes -= slice.bytes;
            self.slices.pop_front();
        }
        topics.dedup();
        topics
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(bytes: usize) -> Record {
        Record { topic_id: 1, checksum: 0, body: vec![0; bytes].into(), ..Record::default() }
    }

    #[test]
    fn a_record_does_not_keep_the_buffer_in_which_it_came() {
        let buffer = Bytes::from(vec![7; 64 << 10]);
        let came = Record { producer_id: buffer.slice(..16), body: buffer.slice(16..100), ..record(0) };
        let mut recent = RecentRecords::new(1 << 20);
        let value = recent.push(LogNo(1), 1, &came, Duration::ZERO);
        assert_eq!((recent.get(LogNo(1), 1), keys::record(value).as_ref()), (Some(&came), Some(&came)));
        drop(came);
        assert!(buffer.is_unique());
    }

    #[test]
    fn the_oldest_go_first_and_nothing_goes_before_it_is_on_disk() {
        let mut recent = RecentRecords::new(3 * (100 << 10));
        for seq in 1..=4 {
            recent.push(LogNo(1), seq, &record(100 << 10), Duration::from_secs(seq));
            recent.push(LogNo(2), seq + 10, &record(10), Duration::from_secs(seq));
        }
        assert_eq!(recent.evict(|_| 1), []);
        assert_eq!(recent.since(), Some(Duration::from_secs(1)));
        assert!(recent.get(LogNo(1), 1).is_some(), "not on disk");
        assert_eq!(recent.evict(|_| 99), [TopicId(1)]);
        assert!(recent.get(LogNo(1), 1).is_none() && recent.get(LogNo(1), 2).is_none());
        assert!(recent.since() > Some(Duration::from_secs(1)));
        assert_eq!(recent.get(LogNo(1), 4).map(|record| record.body.len()), Some(100 << 10));
        assert_eq!(recent.get(LogNo(2), 14).map(|record| record.body.len()), Some(10));
        recent.drop_from(LogNo(2), 14);
        assert!(recent.get(LogNo(2), 14).is_none());
        recent.push(LogNo(3), 1, &record(4 * (100 << 10)), Duration::from_secs(9));
        recent.evict(|_| 99);
        assert!(
            (recent.shelves.is_empty(), recent.bytes()) == (true, 0),
            "an evicted log leaves no state"
        );
    }
}
