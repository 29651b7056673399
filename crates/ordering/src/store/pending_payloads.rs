//! Schedules the fetching of large payloads on a follower.
//!
//! A record may be written only after its payload is durable, and a log is written in order. This module
//! decides which payload to fetch next, and which records may be written when one arrives.
//!
//! A failed fetch is retried after the other queued fetches, while its record and the later ones in its log keep waiting.
//! Retries get one fetch at a time, and copied logs have their own limit, so that neither can starve new records. Each
//! origin has a quota, so that the unfinished payloads of a failed store cannot block other origins.

use std::collections::{BTreeMap, VecDeque};

use trunkline_types::{NodeId, Sequence};

use super::log::LogNo;

/// One origin may use at most the total capacity divided by this number.
const QUOTA_DIVISOR: usize = 4;

/// Identifies one quota of [`PendingPayloads`].
///
/// A large payload is replicated separately from its record, so the record waits in memory until the payload arrives.
/// If the payloads of a failed store never arrive, its records could fill that memory. The waiting records are
/// therefore divided into quotas, each with its own limit:
/// - `Some(writer)` covers the origin logs that the store `writer` writes.
/// - `None` covers all logs that the local store is copying: closed ones (whose length is final), and those of buckets
///   that it gains.
pub type QuotaKey = Option<NodeId>;

/// Indexes into [`PendingPayloads::queues`], in order of priority.
const NEW: usize = 0;
const RETRY: usize = 1;
const COPIED: usize = 2;

#[derive(Clone, Debug)]
struct PendingRecord<T> {
    seq: Sequence,
    record: T,
    quota: QuotaKey,
    complete: bool,
}

/// The replicated messages (records) that a store cannot write yet, because their large payloads have not arrived.
///
/// A store appends the messages that it accepts to a log (an [origin log](crate#logs)), which the other stores copy in
/// order. A payload above 1 MiB travels separately from its record. This type decides which payload to fetch next, and
/// which records may then be written. `T` is the record type.
#[derive(Clone, Debug)]
pub struct PendingPayloads<T> {
    /// The waiting records of each log, in sequence order. No queue is empty.
    logs: BTreeMap<LogNo, VecDeque<PendingRecord<T>>>,
    /// The payloads to fetch, by priority. The queues may include records that have been dropped.
    queues: [VecDeque<(LogNo, Sequence)>; 3],
    /// The fetches in flight, each with the queue that it came from.
    fetching: BTreeMap<(LogNo, Sequence), usize>,
    quota_usage: BTreeMap<QuotaKey, usize>,
    fetching_max: usize,
    count_max: usize,
}

impl<T> PendingPayloads<T> {
    /// Creates an empty set that allows `count_max` waiting records and `fetching_max` concurrent fetches. Copied logs
    /// get as many fetches again.
    pub fn new(fetching_max: usize, count_max: usize) -> Self {
        Self {
            logs: BTreeMap::new(),
            queues: Default::default(),
            fetching: BTreeMap::new(),
            quota_usage: BTreeMap::new(),
            fetching_max,
            count_max,
        }
    }

    /// Returns how many more waiting records may be added under `quota`. Each quota may use only a fixed fraction of
    /// the total limit on waiting records, and all quotas together must stay within that limit.
    pub fn capacity(&self, quota: QuotaKey) -> usize {
        let taken = self.quota_usage.get(&quota).copied().unwrap_or(0);
        let total_free = self.count_max.saturating_sub(self.quota_usage.values().sum());
        total_free.min((self.count_max / QUOTA_DIVISOR).saturating_sub(taken))
    }

    /// Adds a replicated message that must wait for its large payload, and queues the fetch of that payload. The
    /// message is the next one of the [origin log](crate#logs) `log`, at position `seq`. It counts against `quota`
    /// while it waits.
    pub fn push(&mut self, log: LogNo, seq: Sequence, record: T, quota: QuotaKey) {
        self.logs.entry(log).or_default().push_back(PendingRecord { seq, record, quota, complete: false });
        self.queues[if quota.is_none() { COPIED } else { NEW }].push_back((log, seq));
        *self.quota_usage.entry(quota).or_default() += 1;
    }

    /// Gives the priority of new records to the queued fetches of the quota `None` that `is_new` accepts. It receives the
    /// log and the waiting record.
    pub fn promote(&mut self, is_new: impl Fn(LogNo, &T) -> bool) {
        let queued = std::mem::take(&mut self.queues[COPIED]);
        for (log, seq) in queued {
            let is_new = self.get(log, seq).is_some_and(|record| is_new(log, record));
            self.queues[if is_new { NEW } else { COPIED }].push_back((log, seq));
        }
    }

    fn release_quota(&mut self, quota: QuotaKey) {
        if let Some(count) = self.quota_usage.get_mut(&quota) {
            *count -= 1;
        }
    }

    /// Returns `true` if any replicated message of the [origin log](crate#logs) `log` is waiting for its large payload.
    pub fn has_pending(&self, log: LogNo) -> bool {
        self.logs.contains_key(&log)
    }

    /// Returns a replicated message that this store holds in memory until its large payload arrives, or `None` if there
    /// is no such message.
    ///
    /// The message is identified by its place in an [origin log](crate#logs), the log to which the store that accepted
    /// the push appended it: `log` is this store's number for that log, and `seq` is the position in it.
    pub fn get(&self, log: LogNo, seq: Sequence) -> Option<&T> {
        let waiting = self.logs.get(&log)?;
        waiting.get(position(waiting, seq)?).map(|waiting| &waiting.record)
    }

    /// Returns the [origin log](crate#logs) and the position of the message whose large payload the caller must fetch
    /// next, and counts that fetch as started. Returns `None` if none is queued or the concurrency limit is reached.
    pub fn next_fetch(&mut self) -> Option<(LogNo, Sequence)> {
        let busy = |queue| self.fetching.values().filter(|busy| **busy == queue).count();
        let has_slot = busy(NEW) + busy(RETRY) < self.fetching_max;
        let may_start = [has_slot, has_slot && busy(RETRY) == 0, busy(COPIED) < self.fetching_max];
        for queue in [NEW, RETRY, COPIED].into_iter().filter(|queue| may_start[*queue]) {
            while let Some(next) = self.queues[queue].pop_front() {
                if self.get(next.0, next.1).is_some() {
                    self.fetching.insert(next, queue);
                    return Some(next);
                }
            }
        }
        None
    }

    /// Notes that the large payload of the message at position `seq` of the [origin log](crate#logs) `log` has been
    /// fetched and is on disk. Returns the log's messages that may now be written, with their positions. A log is
    /// written in order, so the result is empty while an earlier message is still waiting.
    pub fn completed(&mut self, log: LogNo, seq: Sequence) -> Vec<(Sequence, T)> {
        self.fetching.remove(&(log, seq));
        let Some(waiting) = self.logs.get_mut(&log) else { return Vec::new() };
        if let Some(at) = position(waiting, seq) {
            waiting[at].complete = true;
        }
        let mut ready = Vec::new();
        while let Some(first) = waiting.pop_front_if(|first| first.complete) {
            ready.push(first);
        }
        if waiting.is_empty() {
            self.logs.remove(&log);
        }
        ready.iter().for_each(|first| self.release_quota(first.quota));
        ready.into_iter().map(|first| (first.seq, first.record)).collect()
    }

    /// Notes that the large payload of the message at position `seq` of the [origin log](crate#logs) `log` could not be
    /// fetched, and queues a retry. Retries have lower priority than the payloads of new messages, and a copy stays a copy.
    pub fn failed(&mut self, log: LogNo, seq: Sequence) {
        if let Some(queue) = self.fetching.remove(&(log, seq))
            && self.get(log, seq).is_some()
        {
            self.queues[if queue == COPIED { COPIED } else { RETRY }].push_back((log, seq));
        }
    }

    /// Drops the messages of the [origin log](crate#logs) `log` that wait for large payloads, from position `end` on,
    /// and stops tracking the fetches of those payloads.
    pub fn drop_from(&mut self, log: LogNo, end: Sequence) {
        let Some(waiting) = self.logs.get_mut(&log) else { return };
        let keep = waiting.partition_point(|waiting| waiting.seq < end);
        let dropped = waiting.split_off(keep);
        if waiting.is_empty() {
            self.logs.remove(&log);
        }
        dropped.iter().for_each(|dropped| self.release_quota(dropped.quota));
        self.fetching.retain(|&(other, seq), _| other != log || seq < end);
    }
}

fn position<T>(waiting: &VecDeque<PendingRecord<T>>, seq: Sequence) -> Option<usize> {
    waiting.binary_search_by_key(&seq, |waiting| waiting.seq).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: LogNo = LogNo(1);
    const B: LogNo = LogNo(2);
    const ORIGIN: QuotaKey = Some(NodeId(1));

    fn five_records() -> PendingPayloads<char> {
        let mut awaiting = PendingPayloads::new(2, 24);
        for (log, seq, record) in [(A, 1, 'a'), (A, 2, 'b'), (B, 7, 'c'), (A, 3, 'd'), (B, 8, 'e')] {
            awaiting.push(log, Sequence(seq), record, ORIGIN);
        }
        awaiting
    }

    fn fetches(awaiting: &mut PendingPayloads<char>) -> Vec<(LogNo, u64)> {
        std::iter::from_fn(|| awaiting.next_fetch()).map(|(log, seq)| (log, seq.0)).collect()
    }

    fn complete(awaiting: &mut PendingPayloads<char>, log: LogNo, seq: u64) -> Vec<(u64, char)> {
        awaiting.completed(log, Sequence(seq)).into_iter().map(|(seq, record)| (seq.0, record)).collect()
    }

    #[test]
    fn records_are_released_in_log_order() {
        let mut awaiting = five_records();
        assert_eq!(fetches(&mut awaiting), [(A, 1), (A, 2)]);
        assert_eq!(complete(&mut awaiting, A, 2), [], "a comes first");
        assert_eq!(fetches(&mut awaiting), [(B, 7)]);
        assert_eq!(complete(&mut awaiting, B, 7), [(7, 'c')], "another log does not wait");
        assert_eq!(complete(&mut awaiting, A, 1), [(1, 'a'), (2, 'b')]);
        assert_eq!(
            (awaiting.capacity(ORIGIN), awaiting.get(A, Sequence(3)), awaiting.get(A, Sequence(2))),
            (4, Some(&'d'), None)
        );
        assert_eq!(fetches(&mut awaiting), [(A, 3), (B, 8)]);
        assert_eq!(complete(&mut awaiting, A, 3), [(3, 'd')]);
        assert_eq!(complete(&mut awaiting, B, 8), [(8, 'e')]);
        assert_eq!((awaiting.capacity(ORIGIN), awaiting.next_fetch()), (6, None));
    }

    #[test]
    fn failed_fetch_is_retried_last() {
        let mut awaiting = five_records();
        assert_eq!(fetches(&mut awaiting), [(A, 1), (A, 2)]);
        awaiting.failed(A, Sequence(1));
        assert_eq!(fetches(&mut awaiting), [(B, 7)]);
        awaiting.failed(A, Sequence(2));
        awaiting.failed(A, Sequence(2));
        assert_eq!(fetches(&mut awaiting), [(A, 3)]);
        assert_eq!(complete(&mut awaiting, A, 3), [], "its log waits");
        assert_eq!(complete(&mut awaiting, B, 7), [(7, 'c')]);
        assert_eq!(fetches(&mut awaiting), [(B, 8), (A, 1)]);
        assert_eq!(complete(&mut awaiting, B, 8), [(8, 'e')]);
        assert_eq!(fetches(&mut awaiting), [], "only one retry at a time");
        awaiting.push(B, Sequence(9), 'f', ORIGIN);
        assert_eq!(fetches(&mut awaiting), [(B, 9)]);
    }

    #[test]
    fn quotas_are_independent() {
        let mut awaiting = five_records();
        assert_eq!(
            (awaiting.capacity(ORIGIN), awaiting.capacity(Some(NodeId(2))), awaiting.capacity(None)),
            (1, 6, 6)
        );
        awaiting.push(LogNo(3), Sequence(1), 'x', None);
        awaiting.push(LogNo(3), Sequence(2), 'y', None);
        assert_eq!((awaiting.capacity(ORIGIN), awaiting.capacity(None)), (1, 4));
    }

    #[test]
    fn copies_run_concurrently_and_take_no_slot_from_new_records() {
        let mut awaiting = PendingPayloads::new(2, 24);
        (1..=3).for_each(|seq| awaiting.push(B, Sequence(seq), 'x', None));
        assert_eq!(fetches(&mut awaiting), [(B, 1), (B, 2)]);
        (1..=3).for_each(|seq| awaiting.push(A, Sequence(seq), 'x', ORIGIN));
        assert_eq!(fetches(&mut awaiting), [(A, 1), (A, 2)]);
        awaiting.completed(B, Sequence(1));
        assert_eq!(fetches(&mut awaiting), [(B, 3)]);
        awaiting.failed(B, Sequence(2));
        awaiting.failed(A, Sequence(1));
        awaiting.completed(A, Sequence(2));
        assert_eq!(fetches(&mut awaiting), [(A, 3), (A, 1), (B, 2)], "no retry waits for a failed copy");
    }

    #[test]
    fn promoted_fetches_do_not_wait_for_copies() {
        let mut awaiting = PendingPayloads::new(2, 24);
        for (log, seq) in [(B, 1), (B, 2), (B, 3), (A, 1), (A, 2)] {
            awaiting.push(log, Sequence(seq), 'x', None);
        }
        assert_eq!(fetches(&mut awaiting), [(B, 1), (B, 2)]);
        awaiting.promote(|log, _| log == A);
        assert_eq!(fetches(&mut awaiting), [(A, 1), (A, 2)]);
        awaiting.completed(B, Sequence(1));
        assert_eq!(fetches(&mut awaiting), [(B, 3)]);
    }

    #[test]
    fn drop_from_releases_later_records() {
        let mut awaiting = five_records();
        assert_eq!(fetches(&mut awaiting), [(A, 1), (A, 2)]);
        awaiting.drop_from(A, Sequence(2));
        assert_eq!(
            (awaiting.capacity(ORIGIN), awaiting.get(A, Sequence(2)), awaiting.get(A, Sequence(1))),
            (3, None, Some(&'a'))
        );
        assert_eq!(fetches(&mut awaiting), [(B, 7)], "the dropped fetch frees its slot");
        awaiting.failed(A, Sequence(2));
        assert_eq!(complete(&mut awaiting, A, 2), []);
        assert_eq!(complete(&mut awaiting, A, 1), [(1, 'a')]);
        awaiting.drop_from(B, Sequence(1));
        assert_eq!((awaiting.capacity(ORIGIN), awaiting.next_fetch()), (6, None));
    }
}
