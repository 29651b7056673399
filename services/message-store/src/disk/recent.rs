//! The cache of recent records, which serves most reads and replication. All logs share one size limit.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use trunkline_api::Message as _;
use trunkline_ordering::store::LogNo;
use trunkline_types::{Sequence, TopicId};
use trunkline_wire::internal::Record;

use crate::disk::keys;

/// The memory overhead of a cached record: its slot in the log's cache, and at worst one eviction unit and the
/// reference count of its own buffer.
const RECORD_OVERHEAD_BYTES: usize = size_of::<CachedRecord>() + size_of::<EvictionUnit>() + 32;
/// The size of a buffer that small records share.
const SHARED_BUFFER_BYTES: usize = 32 << 10;
/// A larger record gets a buffer of its own, so that little of a shared buffer stays unused.
const SHARED_RECORD_BYTES_MAX: usize = 1 << 10;
/// The maximum size of an eviction unit.
const UNIT_BYTES_MAX: usize = 256 << 10;

/// A record in its on-disk encoding.
#[derive(Debug)]
struct CachedRecord {
    topic: TopicId,
    value: Bytes,
    /// The size of the record's body, so that measuring a topic decodes no record.
    body_bytes: u64,
}

/// The cached consecutive records of one log.
#[derive(Debug, Default)]
struct LogCache {
    /// The sequence of the first record.
    base: Sequence,
    records: VecDeque<CachedRecord>,
}

/// Consecutive records of one log that are evicted together.
#[derive(Debug)]
struct EvictionUnit {
    log: LogNo,
    /// The exclusive end sequence.
    end: Sequence,
    bytes: usize,
    /// When the first record was added.
    added_at: Duration,
}

/// A FIFO cache of records. A record is never evicted before it is durable.
#[derive(Debug)]
pub(crate) struct RecentRecords {
    /// Contains only logs that have cached records.
    logs: BTreeMap<LogNo, LogCache>,
    /// Eviction units, oldest first.
    units: VecDeque<EvictionUnit>,
    /// The unused rest of the newest shared buffer. Records fill these buffers in the order of their eviction.
    buffer: BytesMut,
    bytes: usize,
    max_bytes: usize,
}

impl RecentRecords {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { logs: BTreeMap::new(), units: VecDeque::new(), buffer: BytesMut::new(), bytes: 0, max_bytes }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns when the oldest cached record was added.
    pub(crate) fn oldest_added_at(&self) -> Option<Duration> {
        self.units.front().map(|unit| unit.added_at)
    }

    /// Adds the next record of a log, and returns its on-disk encoding.
    ///
    /// The cache keeps that encoding. `record` itself points into a receive buffer, and caching it would keep the
    /// whole buffer alive without accounting for it.
    pub(crate) fn push(&mut self, log: LogNo, seq: Sequence, record: &Record, now: Duration) -> Bytes {
        let value = self.encode(record);
        let bytes = value.len() + RECORD_OVERHEAD_BYTES;
        let cache = self.logs.entry(log).or_default();
        if cache.base + cache.records.len() as u64 != seq {
            cache.records.clear();
        }
        if cache.records.is_empty() {
            cache.base = seq;
        }
        let (topic, body_bytes) = (TopicId(record.topic_id), record.body.len() as u64);
        cache.records.push_back(CachedRecord { topic, value: value.clone(), body_bytes });
        self.bytes += bytes;
        match self.units.back_mut() {
            Some(unit) if unit.log == log && unit.bytes + bytes <= UNIT_BYTES_MAX => {
                unit.end = seq + 1;
                unit.bytes += bytes;
            }
            _ => self.units.push_back(EvictionUnit { log, end: seq + 1, bytes, added_at: now }),
        }
        value
    }

    fn encode(&mut self, record: &Record) -> Bytes {
        let bytes = record.encoded_len();
        if bytes > SHARED_RECORD_BYTES_MAX {
            return keys::record_value(record);
        }
        if self.buffer.capacity() < bytes {
            self.buffer = BytesMut::with_capacity(SHARED_BUFFER_BYTES);
        }
        record.encode(&mut self.buffer).expect("the buffer has room");
        self.buffer.split().freeze()
    }

    pub(crate) fn get(&self, log: LogNo, seq: Sequence) -> Option<Record> {
        self.find(log, seq)
            .map(|cached| keys::decode_record(cached.value.clone()).expect("encoded by `push`"))
    }

    /// Returns the body sizes of a log's cached records from `seq` on, in bytes. Returns nothing if that record is
    /// not cached.
    pub(crate) fn body_sizes(&self, log: LogNo, seq: Sequence) -> impl Iterator<Item = u64> + '_ {
        let records = self.logs.get(&log).and_then(|cache| {
            let at = usize::try_from(seq.0.checked_sub(cache.base.0)?).ok()?;
            (at < cache.records.len()).then(|| cache.records.range(at..))
        });
        records.into_iter().flatten().map(|cached| cached.body_bytes)
    }

    pub(crate) fn contains(&self, log: LogNo, seq: Sequence) -> bool {
        self.find(log, seq).is_some()
    }

    fn find(&self, log: LogNo, seq: Sequence) -> Option<&CachedRecord> {
        let cache = self.logs.get(&log)?;
        let at = usize::try_from(seq.0.checked_sub(cache.base.0)?).ok()?;
        cache.records.get(at)
    }

    /// Removes a log's records from the sequence `end` on.
    pub(crate) fn drop_from(&mut self, log: LogNo, end: Sequence) {
        if let Some(cache) = self.logs.get_mut(&log) {
            let keep = end.saturating_since(cache.base);
            cache.records.truncate(usize::try_from(keep).unwrap_or(usize::MAX));
        }
    }

    /// Evicts the oldest durable records until the cache is within its limit. Returns the topics of the
    /// evicted records.
    pub(crate) fn evict(&mut self, durable: impl Fn(LogNo) -> Sequence) -> Vec<TopicId> {
        let mut topics = Vec::new();
        while self.bytes > self.max_bytes {
            let Some(unit) = self.units.front().filter(|unit| durable(unit.log) >= unit.end) else {
                break;
            };
            if let Entry::Occupied(mut cache) = self.logs.entry(unit.log) {
                let records = cache.get_mut();
                while records.base < unit.end
                    && let Some(record) = records.records.pop_front()
                {
                    topics.push(record.topic);
                    records.base += 1;
                }
                if records.records.is_empty() {
                    cache.remove();
                }
            }
            self.bytes -= unit.bytes;
            self.units.pop_front();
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
    fn cached_record_releases_receive_buffer() {
        let buffer = Bytes::from(vec![7; 64 << 10]);
        let received = Record { producer_id: buffer.slice(..16), body: buffer.slice(16..100), ..record(0) };
        let mut recent = RecentRecords::new(1 << 20);
        let value = recent.push(LogNo(1), Sequence(1), &received, Duration::ZERO);
        assert_eq!(
            (recent.get(LogNo(1), Sequence(1)).as_ref(), keys::decode_record(value).as_ref()),
            (Some(&received), Some(&received))
        );
        drop(received);
        assert!(buffer.is_unique());
    }

    #[test]
    fn eviction_frees_shared_buffers() {
        let mut recent = RecentRecords::new(0);
        let mut push = |seq: u64| recent.push(LogNo(1), Sequence(seq), &record(100), Duration::ZERO);
        let first = push(1);
        (2..1_000).for_each(|seq| drop(push(seq)));
        assert_eq!(recent.get(LogNo(1), Sequence(999)), Some(record(100)));
        recent.evict(|_| Sequence::MAX);
        assert!(first.is_unique());
    }

    #[test]
    fn evicts_oldest_durable_records_first() {
        let mut recent = RecentRecords::new(3 * (100 << 10));
        for seq in 1..=4 {
            recent.push(LogNo(1), Sequence(seq), &record(100 << 10), Duration::from_secs(seq));
            recent.push(LogNo(2), Sequence(seq + 10), &record(10), Duration::from_secs(seq));
        }
        assert_eq!(recent.evict(|_| Sequence(1)), []);
        assert_eq!(recent.oldest_added_at(), Some(Duration::from_secs(1)));
        assert!(recent.get(LogNo(1), Sequence(1)).is_some(), "not on disk");
        assert_eq!(recent.evict(|_| Sequence(99)), [TopicId(1)]);
        assert!(recent.get(LogNo(1), Sequence(1)).is_none() && recent.get(LogNo(1), Sequence(2)).is_none());
        assert!(recent.oldest_added_at() > Some(Duration::from_secs(1)));
        assert_eq!(recent.get(LogNo(1), Sequence(4)).map(|record| record.body.len()), Some(100 << 10));
        assert_eq!(recent.get(LogNo(2), Sequence(14)).map(|record| record.body.len()), Some(10));
        recent.drop_from(LogNo(2), Sequence(14));
        assert!(recent.get(LogNo(2), Sequence(14)).is_none());
        recent.push(LogNo(3), Sequence(1), &record(4 * (100 << 10)), Duration::from_secs(9));
        recent.evict(|_| Sequence(99));
        assert!((recent.logs.is_empty(), recent.bytes()) == (true, 0), "an evicted log leaves no state");
    }
}
