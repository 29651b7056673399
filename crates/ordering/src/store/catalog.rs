//! The catalog: a store's in-memory state of all its logs, topics and ordering groups. [`recover`] rebuilds
//! it from disk.

mod recover;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use trunkline_types::{Bucket, LogId, NodeId, Ordinal, TopicId};

use super::closed::ClosedLogs;
use super::events::RowWrite;
use super::log::{AcceptResult, LogNo, LogState};
use super::producers::ProducerTracker;
use super::runs::Run;
use super::topic::{IndexRun, TopicIndex, WatermarkStop};
use crate::group::Predecessor;

/// An action that the driver must take after a change to the [`Catalog`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogEffect {
    /// The topic's watermark has advanced, so waiting reads may proceed.
    Readable(TopicId),
    /// Read the topic's index runs from disk and pass them to [`Catalog::index_loaded`].
    LoadIndex {
        /// The topic whose index is needed.
        topic: TopicId,
        /// The first message ID that is needed.
        from: u64,
    },
    /// Read the topics and producers of the log's records from disk and pass them to [`Catalog::runs_loaded`].
    LoadRuns {
        /// The log to read.
        log: LogNo,
        /// The first sequence that is needed.
        from: u64,
    },
    /// The log may have changed in a way that must be reported to its ordering group.
    Reportable(LogNo),
    /// The closed log is now complete in this store. Rewrite its row.
    Complete(LogNo),
    /// Delete the topic's trimmed records from disk, page by page, with [`Catalog::purge`].
    Purge(TopicId),
    /// Delete the discarded records of the ordering group with this number from disk.
    PurgeDiscarded(u16),
}

/// A store's state for one ordering group.
#[derive(Clone, Debug, Default)]
pub(super) struct GroupProgress {
    /// The events up to this Raft index have been staged.
    pub(super) staged_index: u64,
    /// The events up to this Raft index are durable.
    pub(super) durable_index: u64,
    /// Maps the group's numbers of open logs to local ones. `None` marks a log that this store does not
    /// track.
    pub(super) numbers: BTreeMap<u32, Option<LogNo>>,
    /// For each node, the counter below which its incarnations have ended.
    pub(super) incarnations_ended: BTreeMap<NodeId, u32>,
    /// The logs that are open, or closed but incomplete in this store.
    pub(super) open: BTreeSet<LogNo>,
    /// The events up to this Raft index are durable in every datacenter.
    pub(super) durable_everywhere: u64,
    /// Topics to purge, each once the events up to the given index are durable.
    pub(super) pending_purges: BTreeMap<TopicId, u64>,
    /// The index whose events must be durable before discarded records are purged.
    pub(super) pending_discard_purge: Option<u64>,
}

/// A store's in-memory state of all its logs, topics and ordering groups.
///
/// The driver passes in records, order events and completed writes. The catalog returns the rows to write and
/// the actions to take.
#[derive(Clone, Debug)]
pub struct Catalog {
    /// The logs that are open, or closed but incomplete in this store.
    logs: BTreeMap<LogNo, LogState>,
    log_numbers: BTreeMap<LogId, LogNo>,
    closed: ClosedLogs,
    /// Logs that have become closed and complete since the last `take_complete`.
    complete: Vec<LogNo>,
    /// The next local log number to assign.
    next_log: LogNo,
    pub(super) topics: BTreeMap<TopicId, TopicIndex>,
    pub(super) topic_names: BTreeMap<String, TopicId>,
    pub(super) producers: ProducerTracker,
    /// Deleted topics that have been purged completely.
    pub(super) purged_topics: BTreeSet<TopicId>,
    pub(super) groups: BTreeMap<u16, GroupProgress>,
    /// Whether this store is a replica, indexed by bucket.
    replicated: Vec<bool>,
    group_count: u16,
    /// Topics with an index read in flight. The flag is set if index rows have become durable since, which
    /// the read may have missed.
    index_loading: BTreeMap<TopicId, bool>,
    runs_loading: BTreeSet<LogNo>,
    /// Topics whose index runs were not on disk yet when they were read. They are read again after the next
    /// write.
    index_late: BTreeSet<TopicId>,
}

impl Catalog {
    /// Creates an empty catalog. `replicated` is indexed by bucket and marks the buckets of which this store
    /// is a replica. `group_count` is the number of ordering groups.
    pub fn new(replicated: Vec<bool>, group_count: u16) -> Self {
        Self {
            logs: BTreeMap::new(),
            log_numbers: BTreeMap::new(),
            closed: ClosedLogs::default(),
            complete: Vec::new(),
            next_log: LogNo(0),
            topics: BTreeMap::new(),
            topic_names: BTreeMap::new(),
            purged_topics: BTreeSet::new(),
            producers: ProducerTracker::default(),
            groups: BTreeMap::new(),
            replicated,
            group_count,
            index_loading: BTreeMap::new(),
            runs_loading: BTreeSet::new(),
            index_late: BTreeSet::new(),
        }
    }

    /// Replaces the set of replicated buckets after a map change.
    pub fn set_replicated(&mut self, replicated: Vec<bool>) {
        self.replicated = replicated;
    }

    /// Returns `true` if this store is a replica of `bucket`.
    pub fn is_replica_of(&self, bucket: Bucket) -> bool {
        self.replicated.get(usize::from(bucket.0)).copied().unwrap_or(false)
    }

    /// Returns the number of the ordering group that orders `bucket`.
    pub fn group_of(&self, bucket: Bucket) -> u16 {
        bucket.0 % self.group_count
    }

    /// Returns the state of a log.
    ///
    /// # Panics
    /// Panics if this catalog did not assign `no`, or has forgotten the log.
    pub fn log(&self, no: LogNo) -> &LogState {
        self.get(no).expect("a log is not referenced after it is forgotten")
    }

    /// Returns the mutable state of a log.
    ///
    /// # Panics
    /// Panics in the same cases as [`Catalog::log`].
    pub fn log_mut(&mut self, no: LogNo) -> &mut LogState {
        self.logs.get_mut(&no).expect("a log is not referenced after it is forgotten")
    }

    /// Returns the state of a log, or `None` if it has been forgotten. Use this after an asynchronous
    /// operation, during which the log may have been closed.
    pub fn get(&self, no: LogNo) -> Option<&LogState> {
        self.logs.get(&no)
    }

    pub(super) fn find_mut(&mut self, no: LogNo) -> Option<&mut LogState> {
        self.logs.get_mut(&no)
    }

    /// Returns the local number of a log, unless the log is unknown or has been forgotten.
    pub fn find_log(&self, log_id: &LogId) -> Option<LogNo> {
        self.log_numbers.get(log_id).copied()
    }

    /// Returns `true` if an order event has closed the log. This store may still be missing some of its
    /// records.
    pub fn is_closed(&self, log_id: &LogId) -> bool {
        let closed = |no| self.log(no).closed.is_some();
        self.find_log(log_id).map_or_else(|| self.closed.contains(log_id), closed)
    }

    /// Returns `true` if the log is closed, is complete in this store and has been forgotten.
    pub fn is_closed_and_complete(&self, log_id: &LogId) -> bool {
        self.closed.contains(log_id)
    }

    /// Returns the exclusive end of the log's durable records, or `u64::MAX` for a forgotten log, which is
    /// complete.
    pub fn durable_end(&self, no: LogNo) -> u64 {
        self.get(no).map_or(u64::MAX, LogState::durable_end)
    }

    /// Returns the next local log number. All assigned numbers are below it.
    pub fn next_log(&self) -> LogNo {
        self.next_log
    }

    /// Returns the logs that have become closed and complete since the last call. The driver must call
    /// [`Catalog::forget`] for each, after it has submitted the log's row and dropped all references to the
    /// log.
    pub fn take_complete(&mut self) -> Vec<LogNo> {
        std::mem::take(&mut self.complete)
    }

    /// Drops the state of a closed and complete log. The catalog remembers only that it is closed.
    pub fn forget(&mut self, no: LogNo) {
        if let Some(log) = self.logs.remove(&no) {
            self.log_numbers.remove(&log.log_id);
            self.closed.insert(&log.log_id);
        }
    }

    /// Returns the state of a topic. A deleted topic is returned until it has been purged.
    pub fn topic(&self, id: TopicId) -> Option<&TopicIndex> {
        self.topics.get(&id)
    }

    /// Returns `true` if an order event has deleted the topic.
    pub fn is_deleted(&self, id: TopicId) -> bool {
        self.purged_topics.contains(&id) || self.topics.get(&id).is_some_and(|topic| topic.deleted)
    }

    /// Returns the deleted topics that have been purged completely.
    pub fn purged_topics(&self) -> impl Iterator<Item = TopicId> + '_ {
        self.purged_topics.iter().copied()
    }

    /// Returns the topics whose IDs are at least `id`, in ID order.
    pub fn topics_from(&self, id: TopicId) -> impl Iterator<Item = (TopicId, &TopicIndex)> + '_ {
        self.topics.range(id..).map(|(&id, topic)| (id, topic))
    }

    /// Returns the producers that this store tracks.
    pub fn producers(&self) -> &ProducerTracker {
        &self.producers
    }

    /// Returns the producers that this store tracks, for modification.
    pub fn producers_mut(&mut self) -> &mut ProducerTracker {
        &mut self.producers
    }

    /// Returns all topics in ID order, including deleted ones that have not been purged.
    pub fn topics(&self) -> impl Iterator<Item = (TopicId, &TopicIndex)> + '_ {
        self.topics.iter().map(|(&id, topic)| (id, topic))
    }

    /// Returns the ID of the existing topic with this name.
    pub fn find_topic(&self, name: &str) -> Option<TopicId> {
        self.topic_names.get(name).copied()
    }

    /// Returns the group's logs that are open, or closed but incomplete in this store.
    pub fn open_logs(&self, group: u16) -> impl Iterator<Item = LogNo> + '_ {
        self.groups.get(&group).into_iter().flat_map(|group| group.open.iter().copied())
    }

    /// Returns the logs of all groups that are open, or closed but incomplete in this store.
    pub fn all_open_logs(&self) -> impl Iterator<Item = LogNo> + '_ {
        self.groups.values().flat_map(|group| group.open.iter().copied())
    }

    /// Returns the first Raft index whose events have not been staged yet.
    pub fn events_from(&self, group: u16) -> u64 {
        self.groups.get(&group).map_or(0, |group| group.staged_index) + 1
    }

    /// Returns the Raft index up to which the group's events are durable in this store, or 0 if none are.
    pub fn event_index(&self, group: u16) -> u64 {
        self.groups.get(&group).map_or(0, |group| group.durable_index)
    }

    /// Returns (node, counter) pairs from the group's events. A node's incarnations below its counter have
    /// ended.
    pub fn incarnations_ended(&self, group: u16) -> impl Iterator<Item = (NodeId, u32)> + '_ {
        self.groups
            .get(&group)
            .into_iter()
            .flat_map(|group| group.incarnations_ended.iter().map(|(&node, &end)| (node, end)))
    }

    /// Returns the counter below which the incarnations of `node` have ended, according to any group. Returns
    /// 0 if none have.
    pub fn incarnations_ended_below(&self, node: NodeId) -> u32 {
        self.groups
            .values()
            .filter_map(|group| group.incarnations_ended.get(&node))
            .copied()
            .max()
            .unwrap_or(0)
    }

    pub(super) fn group_mut(&mut self, group: u16) -> &mut GroupProgress {
        self.groups.entry(group).or_default()
    }

    /// Returns the local number of a log, adding the log if it is new. Appends any resulting write to `rows`.
    pub fn open_log(
        &mut self,
        log_id: LogId,
        predecessor: Option<Predecessor>,
        rows: &mut Vec<RowWrite>,
    ) -> LogNo {
        if let Some(no) = self.find_log(&log_id) {
            let log = self.log_mut(no);
            if log.predecessor.is_none() && predecessor.is_some() {
                log.predecessor = predecessor;
                rows.push(RowWrite::Log(no));
            }
            return no;
        }
        let no = self.add(LogState::new(log_id, predecessor));
        rows.push(RowWrite::Log(no));
        no
    }

    fn add(&mut self, mut log: LogState) -> LogNo {
        let no = self.take_number();
        let group = self.group_of(log.log_id.bucket);
        self.log_numbers.insert(log.log_id, no);
        let ended = self.group_mut(group).incarnations_ended.get(&log.log_id.node).copied().unwrap_or(0);
        log.ended |= log.log_id.incarnation.counter < ended;
        self.logs.insert(no, log);
        self.group_mut(group).open.insert(no);
        no
    }

    fn take_number(&mut self) -> LogNo {
        let no = self.next_log;
        self.next_log = LogNo(no.0.checked_add(1).expect("a store assigns fewer than 2^32 log numbers"));
        no
    }

    /// Handles an event that refers to the log: marks its predecessor as ended, and the log itself if it has
    /// a successor. The events may open the two in either order.
    pub(super) fn log_registered(&mut self, no: LogNo) {
        let (log_id, predecessor) = (self.log(no).log_id, self.log(no).predecessor);
        if let Some(before) = predecessor {
            let before = LogId { ordinal: Ordinal(before.ordinal), ..log_id };
            if let Some(before) = self.find_log(&before) {
                self.log_mut(before).ended = true;
            }
        }
        if self.has_successor(&log_id) {
            self.log_mut(no).ended = true;
        }
    }

    /// Returns `true` if the events have opened a later log of the same incarnation, bucket and lane.
    fn has_successor(&self, log_id: &LogId) -> bool {
        let last = LogId { ordinal: Ordinal(u32::MAX), ..*log_id };
        let mut later = self.log_numbers.range((Bound::Excluded(*log_id), Bound::Included(last)));
        later.any(|(_, &later)| self.log(later).is_registered()) || self.closed.contains_later(log_id)
    }

    pub(super) fn end_incarnations(&mut self, group: u16, node: NodeId, counter: u32) {
        let open: Vec<LogNo> = self.open_logs(group).collect();
        for no in open {
            let log = self.log_mut(no);
            log.ended |= log.log_id.node == node && log.log_id.incarnation.counter < counter;
        }
    }

    /// Queues a closed and complete log for [`Catalog::take_complete`]. Returns `true` if it was not queued
    /// before.
    pub(super) fn mark_if_complete(&mut self, no: LogNo) -> bool {
        let log = self.log(no);
        let group = self.group_of(log.log_id.bucket);
        let is_new = log.is_complete() && self.group_mut(group).open.remove(&no);
        self.complete.extend(is_new.then_some(no));
        is_new
    }

    /// Accepts the records that continue the log. `records` has one run of length 1 for each record, starting
    /// at sequence `from`.
    pub fn accept(&mut self, no: LogNo, from: u64, records: &[Run]) -> AcceptResult {
        let log = self.log_mut(no);
        let accepted = log.accept(from, records.len() as u64);
        if let AcceptResult::New(range) = &accepted {
            for seq in range.clone() {
                let at = usize::try_from(seq - from).expect("the offset is within `records`");
                log.describe(seq, records[at]);
            }
        }
        accepted
    }

    /// Records that the log is durable below `end`, and advances the watermarks that were waiting for it.
    pub fn written(&mut self, no: LogNo, end: u64, effects: &mut Vec<CatalogEffect>) {
        let Some(log) = self.logs.get_mut(&no) else { return };
        for topic in log.written(end) {
            self.advance(topic, effects);
        }
        if self.mark_if_complete(no) {
            effects.push(CatalogEffect::Complete(no));
        }
        self.load_runs_if_needed(no, effects);
        effects.push(CatalogEffect::Reportable(no));
    }

    /// Advances a topic's watermark as far as possible, and registers the record or index read that it then
    /// waits for.
    pub(super) fn advance(&mut self, id: TopicId, effects: &mut Vec<CatalogEffect>) {
        let Some(topic) = self.topics.get_mut(&id) else { return };
        let logs = &self.logs;
        let (moved, halt) = topic.advance(|no| logs.get(&no).map_or(u64::MAX, LogState::durable_end));
        if moved {
            effects.push(CatalogEffect::Readable(id));
        }
        match halt {
            WatermarkStop::AtEnd => {}
            WatermarkStop::Record(no, seq) => {
                self.log_mut(no).waiting.insert(seq, id);
            }
            WatermarkStop::Index(from) => {
                if self.index_loading.insert(id, false).is_none() {
                    effects.push(CatalogEffect::LoadIndex { topic: id, from });
                }
            }
        }
    }

    /// Evicts the topic's index runs whose records are no longer cached. `is_in_memory` returns whether the
    /// record at a log and sequence is cached.
    pub fn evict_cold_runs(&mut self, id: TopicId, is_in_memory: impl Fn(LogNo, u64) -> bool) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.evict_cold_runs(is_in_memory);
        }
    }

    /// Completes [`CatalogEffect::LoadIndex`]. `runs` are consecutive and start with the run that contains
    /// the requested ID.
    pub fn index_loaded(&mut self, id: TopicId, runs: Vec<IndexRun>, effects: &mut Vec<CatalogEffect>) {
        let written_since = self.index_loading.remove(&id).unwrap_or(false);
        let Some(topic) = self.topics.get_mut(&id) else { return };
        topic.loaded(runs);
        if written_since || topic.find(topic.watermark() + 1).is_some() {
            self.advance(id, effects);
        } else {
            self.index_late.insert(id);
        }
    }

    /// Resumes the topics that were waiting for index rows to become durable.
    pub(super) fn index_written(&mut self, effects: &mut Vec<CatalogEffect>) {
        self.index_loading.values_mut().for_each(|written_since| *written_since = true);
        for id in std::mem::take(&mut self.index_late) {
            self.advance(id, effects);
        }
    }

    /// Requests a disk read if the log's run window has space and ends before the durable end.
    pub(super) fn load_runs_if_needed(&mut self, no: LogNo, effects: &mut Vec<CatalogEffect>) {
        let log = self.log(no);
        let (from, has_space) = (log.runs.end(), log.runs.needs_refill());
        if from < log.durable_end() && has_space && self.runs_loading.insert(no) {
            effects.push(CatalogEffect::LoadRuns { log: no, from });
        }
    }

    /// Completes [`CatalogEffect::LoadRuns`]. `runs` are consecutive, and each comes with its first sequence.
    pub fn runs_loaded(&mut self, no: LogNo, runs: &[(u64, Run)], effects: &mut Vec<CatalogEffect>) {
        self.runs_loading.remove(&no);
        let Some(log) = self.logs.get_mut(&no) else { return };
        let before = log.runs.end();
        for &(from, run) in runs {
            log.describe(from, run);
        }
        if log.runs.end() > before {
            self.load_runs_if_needed(no, effects);
            effects.push(CatalogEffect::Reportable(no));
        }
    }
}

#[cfg(test)]
impl Catalog {
    /// Returns `true` if no group has an open or incomplete log.
    pub(super) fn has_no_open_logs(&self) -> bool {
        self.groups.values().all(|group| group.numbers.is_empty() && group.open.is_empty())
    }
}
