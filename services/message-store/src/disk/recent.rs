//! The cache of recent batches, which serves most reads and replication. All logs share one size limit.
//!
//! Every batch stays for [`FRESH_FOR`], in which the followers normally get it. After that, the store keeps it only if
//! it serves the reads of its bucket. It never keeps the copies of a compaction, which would displace all other batches.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::time::Duration;

use bytes::Bytes;
use trunkline_ordering::store::LogNo;
use trunkline_rpc::raw_message::SHARED_BYTES_MIN;
use trunkline_types::{Bucket, Sequence, TopicId};

use crate::disk::keys;
use crate::disk::log_batch::LogBatch;

/// How long a store keeps the batches of a bucket whose reads it does not serve.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// The memory overhead of a cached batch: its slot in the log's cache, and the reference count of its buffer.
const BATCH_OVERHEAD_BYTES: usize = size_of::<CachedBatch>() + 32;

#[derive(Debug)]
struct CachedBatch {
    batch: LogBatch,
    /// The memory that the batch takes.
    bytes: usize,
}

/// The place of a batch in the order of eviction. The batch itself may be gone already.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    log: LogNo,
    bucket: Bucket,
    /// The batch belongs to a compacted log.
    is_copy: bool,
    /// The sequence after the batch's last record.
    end: Sequence,
    at: Duration,
}

/// A FIFO cache of batches. A batch is never evicted before it is durable.
#[derive(Debug)]
pub(crate) struct RecentBatches {
    /// The batches of each log, in ascending order. No queue is empty.
    logs: BTreeMap<LogNo, VecDeque<CachedBatch>>,
    /// The arrivals that [`Self::expire`] has decided to keep, oldest first.
    kept: VecDeque<Arrival>,
    /// The later arrivals, oldest first.
    fresh: VecDeque<Arrival>,
    batch_bytes: usize,
    max_bytes: usize,
}

impl RecentBatches {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            logs: BTreeMap::new(),
            kept: VecDeque::new(),
            fresh: VecDeque::new(),
            batch_bytes: 0,
            max_bytes,
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.batch_bytes + (self.kept.len() + self.fresh.len()) * size_of::<Arrival>()
    }

    /// Returns when the oldest cached batch was added.
    pub(crate) fn oldest_added_at(&self) -> Option<Duration> {
        self.kept.front().or(self.fresh.front()).map(|arrival| arrival.at)
    }

    /// Adds a batch that follows the cached ones of its log, and returns the parts of its on-disk encoding.
    ///
    /// Large records have a buffer of their own, which the cache and the write share. Smaller fields are copied, because
    /// caching a slice of a receive buffer would keep the whole buffer alive without accounting for it.
    pub(crate) fn push(&mut self, log: LogNo, batch: &LogBatch, now: Duration) -> Vec<Bytes> {
        let (topic, end) = (TopicId(batch.stored.topic_id), batch.end());
        let (mut stored, parts) = if batch.stored.records.len() >= SHARED_BYTES_MIN {
            let mut stored = batch.stored.clone();
            let ids = stored.producers.iter_mut().map(|run| &mut run.producer_id);
            for field in ids.chain([&mut stored.properties]) {
                *field = Bytes::copy_from_slice(field);
            }
            (stored, keys::batch_parts(&batch.stored))
        } else {
            let value = keys::batch_value(&batch.stored);
            (keys::decode_batch(value.clone()).expect("it was just encoded"), vec![value])
        };
        stored.producers.shrink_to_fit();
        stored.dependencies.shrink_to_fit();
        let lists = size_of_val(&stored.producers[..]) + size_of_val(&stored.dependencies[..]);
        let bytes = parts.iter().map(Bytes::len).sum::<usize>() + lists + BATCH_OVERHEAD_BYTES;
        let cached = CachedBatch { batch: LogBatch { first: batch.first, stored }, bytes };
        self.batch_bytes += bytes;
        self.logs.entry(log).or_default().push_back(cached);
        self.fresh.push_back(Arrival {
            log,
            bucket: topic.bucket(),
            is_copy: topic.is_compacted_log(),
            end,
            at: now,
        });
        parts
    }

    /// Returns the batch that contains the record `seq`. A clone of it shares the cache's buffer.
    pub(crate) fn get(&self, log: LogNo, seq: Sequence) -> Option<&LogBatch> {
        self.find(log, seq).map(|(batches, at)| &batches[at].batch)
    }

    pub(crate) fn contains(&self, log: LogNo, seq: Sequence) -> bool {
        self.find(log, seq).is_some()
    }

    /// Returns the number of a log's batches from the one with the record `seq` on, or `None` if that is not cached.
    pub(crate) fn count_from(&self, log: LogNo, seq: Sequence) -> Option<u64> {
        self.find(log, seq).map(|(batches, at)| (batches.len() - at) as u64)
    }

    fn find(&self, log: LogNo, seq: Sequence) -> Option<(&VecDeque<CachedBatch>, usize)> {
        let batches = self.logs.get(&log)?;
        // Every batch has a record, which bounds the search from the end. Most lookups are for recent records. With many
        // topics, most batches have only one record, and the bound is the result.
        let later_records = batches.back()?.batch.end().0.checked_sub(seq.0)?;
        let mut at = batches.len().saturating_sub(usize::try_from(later_records).unwrap_or(usize::MAX));
        if batches.get(at)?.batch.end() <= seq {
            let mut end = batches.len();
            while at < end {
                let middle = at.midpoint(end);
                if batches[middle].batch.end() <= seq {
                    at = middle + 1;
                } else {
                    end = middle;
                }
            }
        }
        (batches.get(at)?.batch.first <= seq).then_some((batches, at))
    }

    /// Removes a log's batches that have records from the sequence `end` on.
    pub(crate) fn drop_from(&mut self, log: LogNo, end: Sequence) {
        let Entry::Occupied(mut batches) = self.logs.entry(log) else { return };
        while let Some(cached) = batches.get_mut().pop_back_if(|cached| cached.batch.end() > end) {
            self.batch_bytes -= cached.bytes;
        }
        if batches.get().is_empty() {
            batches.remove();
        }
    }

    /// Evicts the oldest durable batches until the cache is within its limit. Returns their topics.
    pub(crate) fn evict(&mut self, durable: impl Fn(LogNo) -> Sequence) -> Vec<TopicId> {
        let mut topics = Vec::new();
        while self.bytes() > self.max_bytes {
            let oldest = self.kept.pop_front();
            let oldest = oldest.or_else(|| self.fresh.pop_front_if(|fresh| durable(fresh.log) >= fresh.end));
            let Some(oldest) = oldest else { break };
            self.remove_through(oldest, &mut topics);
        }
        topics.dedup();
        topics
    }

    /// Evicts the durable batches that are no longer fresh, unless `is_served` accepts their bucket. Earlier batches of
    /// their logs go with them. Returns the topics of the evicted batches.
    pub(crate) fn expire(
        &mut self,
        now: Duration,
        durable: impl Fn(LogNo) -> Sequence,
        is_served: impl Fn(Bucket) -> bool,
    ) -> Vec<TopicId> {
        let mut topics = Vec::new();
        while let Some(arrival) =
            self.fresh.pop_front_if(|fresh| fresh.at + FRESH_FOR <= now && durable(fresh.log) >= fresh.end)
        {
            if !arrival.is_copy && is_served(arrival.bucket) {
                self.kept.push_back(arrival);
            } else {
                self.remove_through(arrival, &mut topics);
            }
        }
        while self.kept.front().is_some_and(|oldest| !self.contains(oldest.log, oldest.end - 1)) {
            self.kept.pop_front();
        }
        topics.dedup();
        topics
    }

    /// Removes the batch of `arrival` and the earlier ones of its log, and appends their topics to `topics`.
    fn remove_through(&mut self, arrival: Arrival, topics: &mut Vec<TopicId>) {
        let Entry::Occupied(mut batches) = self.logs.entry(arrival.log) else { return };
        while let Some(cached) = batches.get_mut().pop_front_if(|cached| cached.batch.end() <= arrival.end) {
            self.batch_bytes -= cached.bytes;
            topics.push(TopicId(cached.batch.stored.topic_id));
        }
        if batches.get().is_empty() {
            batches.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_wire::internal::ProducerRun;

    use super::*;
    use crate::disk::log_batch::test_batch;

    const TOPIC: TopicId = TopicId(1 << 16);

    #[test]
    fn cached_batch_releases_receive_buffer() {
        let buffer = keys::batch_value(&test_batch(TOPIC, 1, 3, 100).stored);
        let received = LogBatch { first: Sequence(1), stored: keys::decode_batch(buffer.clone()).unwrap() };
        let mut recent = RecentBatches::new(1 << 20);
        assert_eq!(recent.push(LogNo(1), &received, Duration::ZERO).concat(), buffer);
        drop(received);
        assert!(buffer.is_unique());
    }

    #[test]
    fn large_records_are_not_copied() {
        let (batch, mut recent) = (test_batch(TOPIC, 1, 1, SHARED_BYTES_MIN), RecentBatches::new(1 << 20));
        let (parts, records) = (recent.push(LogNo(1), &batch, Duration::ZERO), batch.stored.records.as_ptr());
        assert_eq!(parts.concat(), keys::batch_value(&batch.stored));
        assert!(parts.iter().any(|part| part.as_ptr() == records));
        assert_eq!(recent.get(LogNo(1), Sequence(1)).unwrap().stored.records.as_ptr(), records);
    }

    #[test]
    fn small_fields_of_a_large_batch_release_their_buffer() {
        let (mut batch, buffer) = (test_batch(TOPIC, 1, 1, SHARED_BYTES_MIN), Bytes::from(vec![1; 100]));
        batch.stored.properties = buffer.slice(16..);
        batch.stored.producers =
            vec![ProducerRun { count: 1, producer_id: buffer.slice(..16), producer_sequence: 1 }];
        let mut recent = RecentBatches::new(1 << 20);
        recent.push(LogNo(1), &batch, Duration::ZERO);
        drop(batch);
        assert!(buffer.is_unique());
    }

    #[test]
    fn every_record_finds_its_batch() {
        let mut recent = RecentBatches::new(1 << 20);
        for (first, count) in [(2, 3), (5, 1), (8, 2)] {
            recent.push(LogNo(1), &test_batch(TOPIC, first, count, 10), Duration::ZERO);
        }
        let first_of = |seq| recent.get(LogNo(1), Sequence(seq)).map_or(0, |batch| batch.first.0);
        assert_eq!(Vec::from_iter((1..=10).map(first_of)), [0, 2, 2, 2, 5, 0, 0, 8, 8, 0]);
        assert_eq!([3, 6].map(|seq| recent.count_from(LogNo(1), Sequence(seq))), [Some(3), None]);
    }

    #[test]
    fn evicts_oldest_durable_batches_first() {
        let mut recent = RecentBatches::new(3 * (100 << 10));
        for seq in 1..=4 {
            recent.push(LogNo(1), &test_batch(TOPIC, seq, 1, 100 << 10), Duration::from_secs(seq));
            recent.push(LogNo(2), &test_batch(TOPIC, seq + 10, 1, 10), Duration::from_secs(seq));
        }
        assert_eq!(recent.evict(|_| Sequence(1)), [], "not on disk");
        assert_eq!(recent.oldest_added_at(), Some(Duration::from_secs(1)));
        assert_eq!(recent.evict(|_| Sequence(99)), [TOPIC]);
        assert_eq!([2, 3].map(|seq| recent.contains(LogNo(1), Sequence(seq))), [false, true]);
        assert!(recent.oldest_added_at() > Some(Duration::from_secs(1)));
        recent.drop_from(LogNo(2), Sequence(14));
        assert_eq!([13, 14].map(|seq| recent.contains(LogNo(2), Sequence(seq))), [true, false]);
        recent.push(LogNo(3), &test_batch(TOPIC, 1, 4, 100 << 10), Duration::from_secs(9));
        recent.evict(|_| Sequence(99));
        assert!((recent.logs.is_empty(), recent.bytes()) == (true, 0), "an evicted log leaves no state");
    }

    #[test]
    fn only_served_buckets_outlast_the_fresh_time() {
        let (mut recent, other) = (RecentBatches::new(1 << 20), TopicId::new(1, Bucket(1)));
        recent.push(LogNo(1), &test_batch(TOPIC, 1, 1, 10), Duration::ZERO);
        recent.push(LogNo(2), &test_batch(other, 1, 1, 10), Duration::ZERO);
        let is_served = |bucket: Bucket| bucket == TOPIC.bucket();
        assert_eq!(recent.expire(FRESH_FOR / 2, |_| Sequence(9), is_served), []);
        assert_eq!(recent.expire(FRESH_FOR, |_| Sequence(1), is_served), [], "not on disk");
        assert_eq!(recent.expire(FRESH_FOR, |_| Sequence(9), is_served), [other]);
        assert!(recent.contains(LogNo(1), Sequence(1)));
        recent.push(LogNo(1), &test_batch(TOPIC, 2, 1, 10), FRESH_FOR);
        recent.expire(FRESH_FOR * 2, |_| Sequence(9), |_| false);
        assert_eq!(recent.bytes(), 0);
    }
}
