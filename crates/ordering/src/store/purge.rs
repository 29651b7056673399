//! Decides which records a store deletes from disk: trimmed messages, and, once every datacenter has the
//! event, discarded records and deleted topics. Readers see a trim at once, and the disk is purged later,
//! page by page.
//!
//! **Invariant** (I10): only a committed event removes a record. Any other missing record must be replicated.

use std::collections::BTreeMap;
use std::ops::Range;

use trunkline_types::{MessageId, Sequence, TopicId};

use super::index_rows::IndexRun;
use super::log::LogNo;
use super::topic::TopicIndex;
use crate::group::OrderedRun;

/// The topic ID that a store's database rows use for messages that have been deleted from disk. The rows still cover
/// those messages' positions in their log, but no longer name their real topic.
pub const TRIMMED_TOPIC: TopicId = TopicId(0);

/// A snapshot of how many records of each origin log are on disk. It covers only the logs that hold large payloads.
///
/// To delete such records, a store first reads from disk which payloads belong to them. That read can miss the payload
/// of a record that is written in the meantime, and the payload would then never be deleted. The store therefore takes
/// this snapshot before the read, and deletes only the records that the snapshot covers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DurableEnds(BTreeMap<LogNo, Sequence>);

impl DurableEnds {
    pub(super) fn new(ends: BTreeMap<LogNo, Sequence>) -> Self {
        Self(ends)
    }

    pub(super) fn get(&self, log: LogNo) -> Option<Sequence> {
        self.0.get(&log).copied()
    }
}

/// A planned deletion of one topic's expired records from disk, or of all its records if the topic is deleted.
/// [`Catalog::begin_purge`](super::Catalog::begin_purge) creates it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PurgePlan {
    /// The topic to purge.
    pub topic: TopicId,
    /// The message ID from which the caller must read the topic's index.
    pub from: MessageId,
    /// The first message ID that must stay. The caller need not read the index from there on.
    pub until: MessageId,
    whole_topic: bool,
    snapshot: DurableEnds,
}

/// One batch of a topic's records and index rows that the message-store service must delete from disk, because the
/// messages have expired or the topic is deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PurgeBatch {
    /// The messages to delete, as non-overlapping ranges of positions in [origin logs](crate#logs).
    pub records: Vec<(LogNo, Range<Sequence>)>,
    /// The topic's index rows that start below this ID must be deleted.
    pub index_below: MessageId,
    /// Whether another batch follows.
    pub more: bool,
    /// Whether the purge stopped at records that have not arrived yet. It must be retried later, or they
    /// would never be deleted.
    pub must_retry: bool,
    /// Whether the topic is deleted and this batch removes the last of it.
    pub whole_topic: bool,
}

/// A planned compaction of a log's reverse index, whose rows map log positions to message IDs. It replaces adjacent
/// rows of expired messages with one row. [`Catalog::plan_merge`](super::Catalog::plan_merge) creates it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergePlan {
    /// Ranges of at least two adjacent rows, as indexes into the given rows. Each range must be replaced with one row
    /// of [`TRIMMED_TOPIC`].
    pub merged: Vec<Range<usize>>,
    /// The rows of discarded records that must stay for now. Each has its first log position, and a message ID that must
    /// expire before the row may go. The caller must save that ID, and plan again once it has expired.
    pub kept: Vec<(Sequence, OrderedRun, MessageId)>,
}

impl PurgePlan {
    /// Starts a purge of the topic, or returns `None` if it has nothing to purge. The events up to the Raft
    /// index `durable_everywhere` are durable in every datacenter.
    pub(super) fn new(
        id: TopicId,
        topic: &TopicIndex,
        durable_everywhere: u64,
        snapshot: impl FnOnce() -> DurableEnds,
    ) -> Option<Self> {
        let whole_topic = topic.may_purge_whole(durable_everywhere);
        let until = if whole_topic { MessageId::MAX } else { topic.earliest() };
        topic.may_purge(durable_everywhere).then(|| Self {
            topic: id,
            from: topic.purged_below,
            until,
            whole_topic,
            snapshot: snapshot(),
        })
    }

    /// Returns the next batch to delete, and the message ID below which the topic is purged afterwards.
    ///
    /// `runs` are the topic's consecutive index runs from [`PurgePlan::from`] on. `all` is set if the index has no further
    /// runs. `was_durable` returns whether a log's records before a sequence number are on disk. The batch stops at the
    /// first run for which they are not, and sets [`PurgeBatch::must_retry`].
    pub(super) fn next_page(
        &self,
        runs: &[IndexRun],
        all: bool,
        was_durable: impl Fn(&DurableEnds, LogNo, Sequence) -> bool,
    ) -> (PurgeBatch, MessageId) {
        let Self { from, until, whole_topic, .. } = *self;
        let mut page = PurgeBatch::default();
        let mut upto = from;
        for run in runs.iter().filter(|run| run.end() > from).take_while(|run| run.first < until) {
            let (first, end) = (run.first.max(from), run.end().min(until));
            let records = run.seq_of(first)..run.seq_of(first) + (end - first);
            if !was_durable(&self.snapshot, run.log, records.end) {
                page.must_retry = true;
                break;
            }
            page.records.push((run.log, records));
            // A row that extends beyond the trim point stays, because the remaining messages need it.
            page.index_below = if run.end() <= until { run.end() } else { run.first };
            upto = end;
        }
        page.more = upto < until && !all && !page.must_retry;
        let is_last = !page.more && !page.must_retry;
        page.records = merge_ranges(page.records);
        page.whole_topic = whole_topic && is_last;
        (page, if is_last && !whole_topic { until.max(upto) } else { upto })
    }

    /// Like [`Self::next_page`], but continues past the records that are not on disk, and selects only records. Returns
    /// them, and the message ID at which the next page starts. `durable_end` returns the end of a log's records on disk.
    pub(super) fn stored_records(
        &self,
        runs: &[IndexRun],
        durable_end: impl Fn(&DurableEnds, LogNo) -> Sequence,
    ) -> (Vec<(LogNo, Range<Sequence>)>, MessageId) {
        let (mut records, mut next) = (Vec::new(), self.from);
        for run in runs.iter().filter(|run| run.end() > self.from).take_while(|run| run.first < self.until) {
            next = run.end().min(self.until);
            let start = run.seq_of(run.first.max(self.from));
            let end = run.seq_of(next).min(durable_end(&self.snapshot, run.log));
            records.extend((start < end).then_some((run.log, start..end)));
        }
        (merge_ranges(records), next)
    }
}

/// Sorts the ranges and merges adjacent ones.
fn merge_ranges(mut ranges: Vec<(LogNo, Range<Sequence>)>) -> Vec<(LogNo, Range<Sequence>)> {
    ranges.sort_unstable_by_key(|(log, range)| (*log, range.start));
    let mut merged: Vec<(LogNo, Range<Sequence>)> = Vec::new();
    for (log, range) in ranges {
        match merged.last_mut() {
            Some((last, before)) if *last == log && before.end == range.start => before.end = range.end,
            _ => merged.push((log, range)),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_records_pass_those_that_are_missing() {
        let (from, until, snapshot) = (MessageId(2), MessageId(11), DurableEnds::default());
        let plan = PurgePlan { topic: TopicId(1), from, until, whole_topic: false, snapshot };
        let run = |first, log, seq| IndexRun {
            first: MessageId(first),
            log: LogNo(log),
            seq: Sequence(seq),
            count: 4,
        };
        // Log 0 has two records on disk, and log 1 has all.
        let durable_end =
            |_: &DurableEnds, log: LogNo| if log == LogNo(0) { Sequence(3) } else { Sequence::MAX };
        let (records, next) = plan.stored_records(&[run(1, 0, 1), run(5, 0, 5), run(9, 1, 1)], durable_end);
        assert_eq!(records, [(LogNo(0), Sequence(2)..Sequence(3)), (LogNo(1), Sequence(1)..Sequence(3))]);
        assert_eq!(next, until);
    }
}
