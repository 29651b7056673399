//! A store's index of one topic: the mapping from message IDs to (log, sequence), and the watermark up to
//! which all messages are readable.

use std::collections::VecDeque;
use std::sync::Arc;

use trunkline_api::Message as _;
use trunkline_api::v1::TopicOptions;
use trunkline_types::compaction::Compaction;
use trunkline_types::{MessageId, Sequence};

use super::archive::ArchiveIndex;
use super::index_rows::IndexRun;
use super::log::LogNo;

/// Maximum number of index runs that one topic keeps in memory. It covers more than ten minutes of the
/// planned load, even if all of it goes to one topic. Older runs are read from disk.
const RECENT_RUNS_MAX: usize = 1 << 19;
/// Number of recent runs that stay in memory even after their records are evicted, because their rows may not
/// be on disk yet.
const RECENT_RUNS_MIN: usize = 8;
/// Number of commit times that a topic keeps in memory. The lag scan requests that of each subscription's oldest
/// unacknowledged message. At the planned load, this covers more than three minutes of an average topic.
const COMMIT_TIMES_MAX: usize = 32;
/// Number of index runs that a topic keeps in memory while their records have not arrived.
///
/// A topic with more readable runs in memory may keep as many unreadable ones, so that a brief stall does not
/// evict a busy topic's index. A watermark that is further behind uses the index on disk.
pub(super) const UNREADABLE_RUNS_MAX: usize = 256;

/// The IDs of a topic that transactions can hide from readers. The aborted ranges and the holds are only on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransactionBounds {
    /// The first ID of the oldest open transaction. It may have expired.
    pub open_from: Option<MessageId>,
    /// The ID after the last aborted one, or 0.
    pub aborted_below: MessageId,
    /// The ID after the last [`Hold`](super::Hold), or 0.
    pub held_below: MessageId,
}

impl TransactionBounds {
    /// Returns the fields as rows and messages have them, with 0 for `None`.
    pub fn to_raw(self) -> (u64, u64, u64) {
        (self.open_from.unwrap_or_default().0, self.aborted_below.0, self.held_below.0)
    }

    /// Reverses [`Self::to_raw`].
    pub fn from_raw((open_from, aborted_below, held_below): (u64, u64, u64)) -> Self {
        Self {
            open_from: (open_from > 0).then_some(MessageId(open_from)),
            aborted_below: MessageId(aborted_below),
            held_below: MessageId(held_below),
        }
    }
}

/// The reason why a topic's watermark cannot advance further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WatermarkStop {
    /// All indexed messages are readable.
    AtEnd,
    /// The record at this log and sequence is not durable yet.
    Record(LogNo, Sequence),
    /// The index run for this message ID is not in memory.
    Index(MessageId),
}

/// A store's state for one topic: its metadata, the highest ID that the store can serve, and the recent part of its
/// index. The index maps message IDs to the records that hold the messages. The whole index is on disk.
#[derive(Clone, Debug)]
pub struct TopicIndex {
    /// The topic's name. It is empty if the store has not seen the topic's creation.
    pub name: String,
    /// The options as they were received, which can include fields that this version does not know.
    encoded_options: Vec<u8>,
    options: Arc<TopicOptions>,
    /// Whether the topic has been deleted.
    pub deleted: bool,
    /// The Raft index of the entry that deleted the topic, or 0 if the topic exists.
    pub deleted_at: u64,
    /// The latest compaction. The IDs below [`Self::earliest`] that it covers are read from the compacted log.
    pub compaction: Option<Compaction>,
    /// An index copy shares it until it changes.
    archive: Option<Arc<ArchiveIndex>>,
    /// The open and aborted transactions, according to staged events.
    pub transactions: TransactionBounds,
    /// The first ID that staged events have not trimmed.
    earliest_id: MessageId,
    /// The records of all IDs below this one have been deleted from disk.
    pub purged_below: MessageId,
    /// The ID that the topic's next message will get, counting also the IDs that readers cannot see yet.
    pub staged_next: MessageId,
    /// The latest commit times staged since startup, oldest first, as (first ID with that time, time).
    commit_times: VecDeque<(MessageId, u64)>,
    /// The next message ID according to published events.
    next_id: MessageId,
    /// The first ID that is not readable.
    readable_end: MessageId,
    /// The most recent index runs, which are consecutive and end at `next_id`.
    recent: VecDeque<IndexRun>,
    /// Index runs loaded from disk for a watermark that is far behind.
    ahead: VecDeque<IndexRun>,
}

fn decode_options(encoded: &[u8]) -> Arc<TopicOptions> {
    Arc::new(TopicOptions::decode(encoded).unwrap_or_default())
}

impl TopicIndex {
    /// Creates the state of a topic without messages.
    pub(super) fn new(name: String, encoded_options: Vec<u8>) -> Self {
        let (recent, ahead) = (VecDeque::new(), VecDeque::new());
        Self {
            name,
            options: decode_options(&encoded_options),
            encoded_options,
            deleted: false,
            deleted_at: 0,
            compaction: None,
            archive: None,
            transactions: TransactionBounds::default(),
            earliest_id: MessageId::FIRST,
            purged_below: MessageId::FIRST,
            staged_next: MessageId::FIRST,
            commit_times: VecDeque::new(),
            next_id: MessageId::FIRST,
            readable_end: MessageId::FIRST,
            recent,
            ahead,
        }
    }

    /// Returns the topic's options. They are all unset if the store has not seen the topic's creation.
    pub fn options(&self) -> &Arc<TopicOptions> {
        &self.options
    }

    /// Returns [`Self::options`] in Protobuf encoding.
    pub fn encoded_options(&self) -> &[u8] {
        &self.encoded_options
    }

    pub(super) fn set_options(&mut self, encoded: Vec<u8>) {
        self.options = decode_options(&encoded);
        self.encoded_options = encoded;
    }

    /// Records a committed trim of the IDs below `below`.
    pub(super) fn trim(&mut self, below: MessageId) {
        self.earliest_id = self.earliest_id.max(below);
    }

    /// Returns the index of the archived messages, whose IDs are below [`Self::earliest`]. Returns `None` if the state of the
    /// archive has never changed.
    pub fn archive(&self) -> Option<&ArchiveIndex> {
        self.archive.as_deref()
    }

    /// Returns [`Self::archive`] as a snapshot, without copying its rows.
    pub fn archive_snapshot(&self) -> Option<Arc<ArchiveIndex>> {
        self.archive.clone()
    }

    pub(super) fn archive_mut(&mut self) -> &mut ArchiveIndex {
        Arc::make_mut(self.archive.get_or_insert_default())
    }

    /// Returns `true` if message `id` is archived and has not expired.
    pub fn is_archived(&self, id: MessageId) -> bool {
        self.archive().is_some_and(|archive| archive.state().ids().contains(&id))
    }

    /// Returns the first ID that has not expired, which readers see as the topic's earliest one. It may be archived or
    /// compacted.
    pub fn first_unexpired(&self) -> MessageId {
        let archived = self.archive().and_then(|archive| archive.state().first());
        archived.or(self.compaction.map(|compaction| compaction.earliest)).unwrap_or(self.earliest_id)
    }

    /// Returns the first ID of the topic's own log. The earlier ones have expired, or have been compacted or archived.
    pub fn earliest(&self) -> MessageId {
        self.earliest_id
    }

    /// Returns `true` if the topic has trimmed records on disk, or is deleted and may be removed entirely. The
    /// events up to the Raft index `durable_everywhere` are durable in every datacenter.
    pub(super) fn may_purge(&self, durable_everywhere: u64) -> bool {
        self.purged_below < self.earliest_id || self.may_purge_whole(durable_everywhere)
    }

    /// Returns `true` if the topic is deleted, and its deletion is durable in every datacenter.
    pub(super) fn may_purge_whole(&self, durable_everywhere: u64) -> bool {
        self.deleted && self.deleted_at <= durable_everywhere
    }

    /// Restores the next message ID and the first unreadable ID from disk.
    pub(super) fn recover(&mut self, next_id: MessageId, readable_end: MessageId) {
        (self.staged_next, self.next_id, self.readable_end) = (next_id, next_id, readable_end);
    }

    /// Records the commit time of the IDs from `first` on. Returns `true` if the time is known and differs
    /// from the previous one, so that a row must be written.
    pub(super) fn record_commit_time(&mut self, first: MessageId, commit_time_ms: u64) -> bool {
        let changed =
            commit_time_ms > 0 && self.commit_times.back().is_none_or(|&(_, last)| commit_time_ms != last);
        if changed {
            if self.commit_times.len() == COMMIT_TIMES_MAX {
                self.commit_times.pop_front();
            }
            self.commit_times.push_back((first, commit_time_ms));
        }
        changed
    }

    /// Returns the time at which message `id` got its ID, in milliseconds since the Unix epoch.
    ///
    /// Only the topic's latest commit times are kept in memory, and for expired or compacted messages only the last one. For a message
    /// with an earlier time, this method returns `None`, and the caller must read the time from disk.
    pub fn recent_commit_time(&self, id: MessageId) -> Option<u64> {
        let after = self.commit_times.partition_point(|&(first, _)| first <= id);
        let (_, ms) = self.commit_times[after.checked_sub(1)?];
        let is_kept = id >= self.earliest_id || self.is_archived(id) || after == self.commit_times.len();
        (is_kept && id < self.staged_next).then_some(ms)
    }

    /// Drops the cached commit times, so that lookups go to disk.
    pub(super) fn forget_commit_time(&mut self) {
        self.commit_times.clear();
    }

    /// Returns the ID that the topic's next message will get, counting only the IDs that are already visible to
    /// readers. The store may still lack the content of messages below it; see [`Self::watermark`].
    pub fn next_id(&self) -> MessageId {
        self.next_id
    }

    /// Returns the highest ID up to which this store can serve all of the topic's unexpired messages, or 0 if there
    /// is none.
    pub fn watermark(&self) -> MessageId {
        self.readable_end - 1
    }

    /// Returns the first unexpired ID that an open transaction holds back.
    pub fn held_from(&self) -> Option<MessageId> {
        self.transactions.open_from.map(|first| first.max(self.earliest_id))
    }

    /// Returns the first ID that is not readable here, and the first that is not indexed. Unless the reader accepts
    /// `uncommitted` records, neither is above [`Self::held_from`].
    pub fn ends(&self, uncommitted: bool) -> (MessageId, MessageId) {
        let limit = self.held_from().filter(|_| !uncommitted).unwrap_or(MessageId::MAX);
        (self.readable_end.min(limit), self.next_id.min(limit))
    }

    /// Returns the first ID that is either not readable here or held back: Kafka's last stable offset (KIP-98).
    pub fn stable_end(&self) -> MessageId {
        self.ends(false).0
    }

    /// Appends a published run to the index. The run must continue the topic's IDs.
    pub(super) fn append_run(&mut self, run: IndexRun) {
        self.next_id = run.end();
        match self.recent.back_mut() {
            Some(last) if last.continues(&run) => last.count += run.count,
            Some(last) if last.end() != run.first => {
                self.recent.clear();
                self.recent.push_back(run);
            }
            _ => {
                self.evict_if_full();
                self.recent.push_back(run);
            }
        }
    }

    /// Evicts runs if necessary, so that one more can be added.
    fn evict_if_full(&mut self) {
        let runs = self.recent.len();
        let far_back = runs.checked_sub(UNREADABLE_RUNS_MAX.max(runs / 2));
        if far_back.is_some_and(|at| self.recent[at].end() > self.readable_end) {
            self.recent.drain(..=runs - UNREADABLE_RUNS_MAX);
        } else if runs == RECENT_RUNS_MAX {
            self.recent.pop_front();
        }
    }

    /// Evicts the oldest readable runs whose records are no longer cached, because reading those needs the
    /// disk anyway.
    pub(super) fn evict_cold_runs(&mut self, is_in_memory: impl Fn(LogNo, Sequence) -> bool) {
        let is_cold = |run: &IndexRun| {
            run.end() <= self.readable_end && !is_in_memory(run.log, run.seq_of(run.end() - 1))
        };
        while self.recent.len() > RECENT_RUNS_MIN && self.recent.front().is_some_and(is_cold) {
            self.recent.pop_front();
        }
        if self.recent.capacity() > 4 * self.recent.len() {
            self.recent.shrink_to(2 * self.recent.len());
        }
    }

    /// Advances the next message ID to `next_id`, after an index copy has written runs directly to disk.
    pub(super) fn skip_to(&mut self, next_id: MessageId) {
        if next_id > self.next_id {
            self.next_id = next_id;
            self.recent.clear();
        }
    }

    /// Supplies runs from disk after the watermark has stopped at [`WatermarkStop::Index`].
    pub(super) fn loaded(&mut self, runs: impl IntoIterator<Item = IndexRun>) {
        self.ahead = runs.into_iter().collect();
    }

    /// Returns the index entry that states where message `id` is stored: in which [origin log](crate#logs), and at
    /// which position. Returns `None` if that entry is not in memory, so that the caller must read it from disk.
    pub fn find(&self, id: MessageId) -> Option<IndexRun> {
        let in_runs = |runs: &VecDeque<IndexRun>| {
            let at = runs.partition_point(|run| run.end() <= id);
            runs.get(at).filter(|run| run.first <= id).copied()
        };
        in_runs(&self.recent).or_else(|| in_runs(&self.ahead))
    }

    /// Returns at most `max` consecutive index entries, which state where messages are stored, starting with the one
    /// that contains message `id`. The result is empty if that entry is not among the recent ones in memory.
    pub fn runs_from(&self, id: MessageId, max: usize) -> Vec<IndexRun> {
        let at = self.recent.partition_point(|run| run.end() <= id);
        let is_cached = self.recent.get(at).is_some_and(|run| run.first <= id);
        if is_cached { self.recent.range(at..).take(max).copied().collect() } else { Vec::new() }
    }

    /// Advances the watermark past all messages whose records are durable. `durable` returns a log's durable
    /// end. Returns whether the watermark moved, and why it stopped.
    pub(super) fn advance(&mut self, durable: impl Fn(LogNo) -> Sequence) -> (bool, WatermarkStop) {
        let before = self.readable_end;
        // The watermark does not wait for trimmed messages.
        self.readable_end = self.readable_end.max(self.earliest_id.min(self.next_id));
        let stop = loop {
            let id = self.readable_end;
            if id >= self.next_id {
                break WatermarkStop::AtEnd;
            }
            let Some(run) = self.find(id) else { break WatermarkStop::Index(id) };
            let seq = run.seq_of(id);
            let on_disk = durable(run.log);
            if seq >= on_disk {
                break WatermarkStop::Record(run.log, seq);
            }
            // The addition saturates because `on_disk` is `Sequence::MAX` for a closed and complete log.
            self.readable_end = run.end().min(self.next_id).min(id.saturating_add(on_disk - seq));
        };
        if self.recent.front().is_some_and(|first| first.first <= self.readable_end)
            || stop == WatermarkStop::AtEnd
        {
            self.ahead = VecDeque::new();
        }
        (self.readable_end > before, stop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(first: u64, log: u32, seq: u64, count: u64) -> IndexRun {
        IndexRun { first: MessageId(first), log: LogNo(log), seq: Sequence(seq), count }
    }

    #[test]
    fn watermark_stops_at_missing_record() {
        let mut topic = TopicIndex::new("t".to_owned(), Vec::new());
        topic.append_run(run(1, 1, 1, 3));
        topic.append_run(run(4, 2, 10, 2));
        let durable = |one, two| move |log: LogNo| Sequence(if log.0 == 1 { one } else { two });
        for (one, two, moved, watermark, stop) in [
            (1, 12, false, 0, WatermarkStop::Record(LogNo(1), Sequence(1))),
            (3, 12, true, 2, WatermarkStop::Record(LogNo(1), Sequence(3))),
            (4, 10, true, 3, WatermarkStop::Record(LogNo(2), Sequence(10))),
            (4, 12, true, 5, WatermarkStop::AtEnd),
            (9, 19, false, 5, WatermarkStop::AtEnd),
        ] {
            assert_eq!(topic.advance(durable(one, two)), (moved, stop));
            assert_eq!(topic.watermark(), MessageId(watermark));
        }
    }

    #[test]
    fn watermark_passes_forgotten_log() {
        let mut topic = TopicIndex::new("t".to_owned(), Vec::new());
        topic.recover(MessageId(9), MessageId(9));
        topic.append_run(run(9, 1, 1, 3));
        assert_eq!(topic.advance(|_| Sequence::MAX), (true, WatermarkStop::AtEnd));
        assert_eq!(topic.watermark(), MessageId(11));
    }

    #[test]
    fn commit_time_change_needs_a_row() {
        let mut topic = TopicIndex::new("t".to_owned(), Vec::new());
        for (first, next, at_ms, changed) in
            [(1, 3, 0, false), (3, 4, 500, true), (4, 9, 500, false), (9, 12, 700, true), (12, 13, 0, false)]
        {
            topic.staged_next = MessageId(next);
            assert_eq!(topic.record_commit_time(MessageId(first), at_ms), changed, "{first}");
        }
        let times = [2, 3, 8].map(|id| topic.recent_commit_time(MessageId(id)));
        assert_eq!(times, [None, Some(500), Some(500)]);
        topic.trim(MessageId(4));
        assert_eq!(topic.recent_commit_time(MessageId(3)), None, "trimmed");
        assert_eq!(
            (topic.recent_commit_time(MessageId(9)), topic.recent_commit_time(MessageId(12))),
            (Some(700), Some(700))
        );
        assert_eq!(topic.recent_commit_time(MessageId(13)), None, "the ID has not been assigned yet");
        topic.forget_commit_time();
        assert_eq!(topic.recent_commit_time(MessageId(12)), None);
        assert!(
            topic.record_commit_time(MessageId(13), 9_000) && topic.record_commit_time(MessageId(14), 800),
            "corrected clocks get a row"
        );
    }

    #[test]
    fn older_commit_times_are_only_on_disk() {
        let mut topic = TopicIndex::new("t".to_owned(), Vec::new());
        for id in 1..=COMMIT_TIMES_MAX as u64 + 1 {
            topic.staged_next = MessageId(id + 1);
            topic.record_commit_time(MessageId(id), 100 * id);
        }
        assert_eq!([1, 2].map(|id| topic.recent_commit_time(MessageId(id))), [None, Some(200)]);
    }

    /// Returns a topic with `count` runs of two messages. ID 2n is record 3n, and the records below `durable`
    /// are on disk.
    fn with_runs(count: u64, durable: u64) -> TopicIndex {
        let mut topic = TopicIndex::new("t".to_owned(), Vec::new());
        for n in 1..=count {
            topic.append_run(run(2 * n - 1, 1, 3 * n - 1, 2));
            topic.advance(|_| Sequence(durable));
        }
        topic
    }

    #[test]
    fn runs_are_evicted_with_records() {
        for (durable, in_memory_from, first_kept, why) in [
            (u64::MAX, 0, 1, "all records are in memory"),
            (1_800, 0, 1, "a stall of 400 runs evicts nothing"),
            (u64::MAX, 1_500, 999, "one record of the run is in memory"),
            (u64::MAX, u64::MAX, 1_985, "the last ones stay"),
            (2_700, u64::MAX, 1_799, "the watermark needs it"),
        ] {
            let mut topic = with_runs(1_000, durable);
            topic.evict_cold_runs(|_, seq| seq >= Sequence(in_memory_from));
            assert_eq!(
                (1..=2_000).find(|&id| topic.find(MessageId(id)).is_some()),
                Some(first_kept),
                "{why}"
            );
            assert!(topic.recent.capacity() <= 4 * topic.recent.len(), "{why}");
        }
    }

    #[test]
    fn cached_runs_are_bounded() {
        assert_eq!(with_runs(RECENT_RUNS_MAX as u64 + 9, u64::MAX).recent.len(), RECENT_RUNS_MAX);
        assert_eq!(with_runs(2_000, 1_500).recent.len(), UNREADABLE_RUNS_MAX);
    }

    #[test]
    fn runs_are_merged_and_evicted() {
        let mut topic = TopicIndex::new("t".to_owned(), Vec::new());
        topic.append_run(run(1, 1, 1, 1));
        topic.append_run(run(2, 1, 2, 1));
        assert_eq!(topic.find(MessageId(2)), Some(run(1, 1, 1, 2)));
        for id in 3..1_000 {
            topic.append_run(run(id, 1, id * 2, 1));
        }
        assert_eq!(topic.find(MessageId(2)), None);
        assert_eq!(topic.find(MessageId(999)), Some(run(999, 1, 1_998, 1)));
        assert_eq!(topic.advance(|_| Sequence::MAX), (false, WatermarkStop::Index(MessageId(1))));
        topic.loaded([run(1, 1, 1, 2), run(3, 1, 6, 1)]);
        assert_eq!(topic.advance(|_| Sequence::MAX), (true, WatermarkStop::Index(MessageId(4))));
    }
}
