//! The catalog's origin logs: those that are open or incomplete in this store, and the set of all others.
//!
//! A log has two numbers besides its ID. Its [`LogNo`] is local to this store and appears in the keys on disk.
//! The ordering group assigns another number, by which its events refer to the log until it is closed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use rustc_hash::FxHashMap;
use trunkline_types::{Bucket, Lane, LogId, NodeId, Ordinal, Sequence, TopicId};

use super::groups::GroupCount;
use crate::closed_logs::ClosedLogs;
use crate::group::{Dependency, Predecessor, Run};
use crate::store::effects::{CatalogEffect, LogProgress, RowWrite, StoreProgress};
use crate::store::inputs::{CopiedLog, InconsistentEvent};
use crate::store::log::{AcceptResult, LogNo, LogState};
use crate::store::purge::DurableEnds;

/// The logs of one ordering group.
#[derive(Clone, Debug, Default)]
struct GroupLogs {
    /// Maps the group's numbers of open logs to local ones. `None` marks a log that this store does not
    /// track.
    numbers: BTreeMap<u32, Option<LogNo>>,
    /// For each node, the counter below which its incarnations have ended.
    incarnations_ended: BTreeMap<NodeId, u32>,
    /// The logs that are open, or closed but incomplete in this store.
    open: BTreeSet<LogNo>,
}

/// The [origin logs](crate#logs) that a store writes or replicates. Each is a log to which one store appends the
/// messages (records) that it accepts.
///
/// A log is *closed* once a Raft group has committed its final length. It is *complete* once it is closed and all its
/// records are durable in this store. The caller then drops its [`LogState`] with [`LogCatalog::forget`], and only its
/// ID is remembered.
#[derive(Clone, Debug)]
pub struct LogCatalog {
    group_count: GroupCount,
    /// The logs that have not been forgotten.
    logs: FxHashMap<LogNo, LogState>,
    log_numbers: BTreeMap<LogId, LogNo>,
    groups: BTreeMap<u16, GroupLogs>,
    /// The logs that have been forgotten.
    closed: ClosedLogs,
    /// Logs that have become closed and complete since the last `take_complete`.
    complete: Vec<LogNo>,
    /// The next local log number to assign.
    next_log: LogNo,
    /// Logs for which a [`CatalogEffect::LoadRuns`] is in flight.
    runs_loading: BTreeSet<LogNo>,
}

/// Queries.
impl LogCatalog {
    /// Returns how much of one [origin log](crate#logs) this store has, and how much of it has message IDs. `no` is the
    /// store's own number for the log.
    ///
    /// # Panics
    /// Panics if this catalog did not assign `no`, or if [`LogCatalog::forget`] has dropped the log.
    pub fn log(&self, no: LogNo) -> &LogState {
        self.get(no).expect("a log is not referenced after it is forgotten")
    }

    /// Returns the state of the origin log with the store-local number `no`, or `None` if [`LogCatalog::forget`]
    /// has dropped it. Use this after an asynchronous operation, during which the log may have been dropped.
    pub fn get(&self, no: LogNo) -> Option<&LogState> {
        self.logs.get(&no)
    }

    /// Returns this store's local number for an origin log. Returns `None` if the log is unknown, or if
    /// [`LogCatalog::forget`] has dropped it.
    pub fn find(&self, log_id: &LogId) -> Option<LogNo> {
        self.log_numbers.get(log_id).copied()
    }

    /// Returns `true` if a Raft group has committed the final length of the [origin log](crate#logs), so that it gets
    /// no new messages. This store may still lack some of them.
    pub fn is_closed(&self, log_id: &LogId) -> bool {
        let closed = |no| self.log(no).closed.is_some();
        self.find(log_id).map_or_else(|| self.closed.contains(log_id), closed)
    }

    /// Returns `true` if this store is finished with the origin log: the log's length is final, all its records are
    /// durable here, and [`LogCatalog::forget`] has dropped its state.
    pub fn is_closed_and_complete(&self, log_id: &LogId) -> bool {
        self.closed.contains(log_id)
    }

    /// Returns the [origin logs](crate#logs) whose state this store keeps in memory: all except those that are finished
    /// and that [`LogCatalog::forget`] has dropped.
    pub fn in_memory(&self) -> impl Iterator<Item = LogNo> + '_ {
        self.log_numbers.values().copied()
    }

    /// Returns the logs of `bucket` whose state this store keeps in memory.
    pub(in crate::store) fn of_bucket(&self, bucket: Bucket) -> impl Iterator<Item = &LogState> + '_ {
        self.log_numbers.range(LogId::all_of(bucket)).map(|(_, no)| self.log(*no))
    }

    /// Returns the IDs of the [origin logs](crate#logs) that this store is finished with: their length is final, all
    /// their messages are on its disk, and [`LogCatalog::forget`] has dropped their state.
    pub fn closed_and_complete(&self) -> &ClosedLogs {
        &self.closed
    }

    /// Returns the position of the first message of an [origin log](crate#logs) that is not on this store's disk.
    /// Returns `Sequence::MAX` if [`LogCatalog::forget`] has dropped the log, because all its messages are then on
    /// disk. The same holds for a complete log that a recovery has cut, because its other records will never arrive.
    pub fn durable_end(&self, no: LogNo) -> Sequence {
        let awaited = self.get(no).filter(|log| !(log.is_complete() && log.cut_at().is_some()));
        awaited.map_or(Sequence::MAX, LogState::durable_end)
    }

    /// Returns the number that this store will give the next [origin log](crate#logs) that it starts to write or
    /// replicate. All numbers in use are below it.
    pub fn next_log(&self) -> LogNo {
        self.next_log
    }

    /// Returns the [origin logs](crate#logs) of the Raft group `group` that this store is not finished with. Either the
    /// log's final length is not committed yet, or some of its messages are not on this store's disk.
    pub fn unfinished_in(&self, group: u16) -> impl Iterator<Item = LogNo> + '_ {
        self.groups.get(&group).into_iter().flat_map(|group| group.open.iter().copied())
    }

    /// Returns all [origin logs](crate#logs) that this store is not finished with. Either the log's final length is not
    /// committed yet, or some of its messages are not on this store's disk.
    pub fn all_unfinished(&self) -> impl Iterator<Item = LogNo> + '_ {
        self.groups.values().flat_map(|group| group.open.iter().copied())
    }

    /// Returns `false` if all messages of `topic` and of its delay log that this store has received have got an ID or were
    /// discarded. Messages whose topics are not in memory count for every topic of their bucket.
    pub fn may_have_unordered(&self, topic: TopicId) -> bool {
        self.of_bucket(topic.bucket()).any(|log| {
            let (runs, end) = log.runs().slice(log.staged_end(), log.accepted_end(), usize::MAX);
            end < log.accepted_end() || runs.iter().any(|run| [topic, topic.delay_log()].contains(&run.topic))
        })
    }

    /// Returns the store restarts that the ordering group `group` has recorded, as (store, counter) pairs.
    ///
    /// A store's counter increases each time the store starts. For example, (A, 5) means that A has started with
    /// counter 5, so the origin logs that A wrote under lower counters get no new records.
    pub fn incarnations_ended(&self, group: u16) -> impl Iterator<Item = (NodeId, u32)> + '_ {
        self.groups
            .get(&group)
            .into_iter()
            .flat_map(|group| group.incarnations_ended.iter().map(|(&node, &end)| (node, end)))
    }

    /// Returns the highest start counter that any ordering group has recorded for the store `node`, or 0 if there is
    /// none.
    ///
    /// A store's counter increases each time the store starts. The origin logs that `node` wrote under a counter below
    /// the result therefore get no new records.
    pub fn incarnations_ended_below(&self, node: NodeId) -> u32 {
        self.groups
            .values()
            .filter_map(|group| group.incarnations_ended.get(&node))
            .copied()
            .max()
            .unwrap_or(0)
    }

    /// Returns the [origin logs](crate#logs) whose final length is committed, but of which this store has not received
    /// all messages. The store must copy the rest from another replica.
    pub fn closed_logs_to_copy(&self) -> impl Iterator<Item = LogNo> + '_ {
        let is_short = |log: &LogState| log.closed.is_some_and(|end| log.accepted_end() < end);
        self.all_unfinished().filter(move |no| is_short(self.log(*no)))
    }

    /// Returns the number of origin logs whose final length is committed, but whose records are not all durable in
    /// this store. It counts only the buckets for which `is_counted` returns `true`.
    pub fn incomplete_count(&self, is_counted: impl Fn(Bucket) -> bool) -> usize {
        let is_incomplete = |log: &&LogState| log.closed.is_some() && log.missing_records() > 0;
        self.logs.values().filter(is_incomplete).filter(|log| is_counted(log.log_id.bucket)).count()
    }

    /// Returns the number of messages that are known to have got an ID or been discarded, but are not on this store's
    /// disk. It counts only the [origin logs](crate#logs) for which `is_counted` returns `true`.
    pub fn missing_record_count(&self, is_counted: impl Fn(LogId) -> bool) -> u64 {
        self.logs.values().filter(|log| is_counted(log.log_id)).map(LogState::missing_records).sum()
    }

    /// Takes a snapshot of how many records are on disk, for each origin log that holds large payloads.
    ///
    /// A deletion from disk uses the snapshot to leave alone the records that are written while it runs. Call this
    /// method before reading which records to delete, and pass the result to [`Self::was_durable`].
    pub(super) fn snapshot_durable_ends(&self) -> DurableEnds {
        let large = self.all_unfinished().filter(|log| self.log(*log).log_id.lane == Lane::LARGE);
        DurableEnds::new(large.map(|log| (log, self.durable_end(log))).collect())
    }

    /// Returns `true` if the records of `log` before sequence `end` are on this store's disk. The store must check this
    /// before it deletes them, because a record that is written after its deletion would stay on disk forever.
    ///
    /// For a log of large payloads, the records must already have been on disk when `snapshot` was taken.
    /// [`DurableEnds`] explains why.
    pub(super) fn was_durable(&self, snapshot: &DurableEnds, log: LogNo, end: Sequence) -> bool {
        end <= self.deletable_end(snapshot, log)
    }

    /// Returns the highest `end` for which [`Self::was_durable`] holds.
    pub(super) fn deletable_end(&self, snapshot: &DurableEnds, log: LogNo) -> Sequence {
        let is_large = self.get(log).is_some_and(|log| log.log_id.lane == Lane::LARGE);
        let snapshot_end =
            snapshot.get(log).unwrap_or(if is_large { Sequence::FIRST } else { Sequence::MAX });
        snapshot_end.min(self.durable_end(log))
    }

    /// Returns the progress report for a group whose events are durable up to `event_index`.
    pub(super) fn progress(&self, group: u16, event_index: u64) -> StoreProgress {
        let mut progress = StoreProgress { event_index, ..StoreProgress::default() };
        for no in self.unfinished_in(group) {
            let log = self.log(no);
            let entry = LogProgress { log: log.log_id, durable_end: log.shared_durable_end() };
            match log.closed {
                Some(end) if log.durable_end() < end => progress.incomplete.push(entry),
                None if log.ended => progress.ended.push(entry),
                _ => {}
            }
        }
        progress
    }

    /// Returns the numbers of the groups that have logs or ended incarnations.
    pub(super) fn group_numbers(&self) -> impl Iterator<Item = u16> + '_ {
        self.groups.keys().copied()
    }

    /// Returns `true` if no group has an open or incomplete log.
    #[cfg(test)]
    pub(in crate::store) fn has_no_open_logs(&self) -> bool {
        self.groups.values().all(|group| group.numbers.is_empty() && group.open.is_empty())
    }
}

/// Changes that come from the driver: new records, and completed disk operations.
impl LogCatalog {
    pub(super) fn new(group_count: GroupCount) -> Self {
        Self {
            group_count,
            logs: FxHashMap::default(),
            log_numbers: BTreeMap::new(),
            groups: BTreeMap::new(),
            closed: ClosedLogs::default(),
            complete: Vec::new(),
            next_log: LogNo(0),
            runs_loading: BTreeSet::new(),
        }
    }

    /// Returns, for modification, this store's progress on the [origin log](crate#logs) that it numbers `no`.
    ///
    /// # Panics
    /// Panics in the same cases as [`LogCatalog::log`].
    pub fn log_mut(&mut self, no: LogNo) -> &mut LogState {
        self.logs.get_mut(&no).expect("a log is not referenced after it is forgotten")
    }

    /// Returns this store's local number for an origin log, and adds the log if it is new. `predecessor` is the log
    /// that its writer used before, if known. Appends the database row to write, if any, to `rows`.
    pub fn open(
        &mut self,
        log_id: LogId,
        predecessor: Option<Predecessor>,
        rows: &mut Vec<RowWrite>,
    ) -> LogNo {
        if let Some(no) = self.find(&log_id) {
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

    /// Notes that this store has received consecutive messages (records) of the [origin log](crate#logs) `no`, starting
    /// at position `from`. `runs` gives their topics and producers, and `dependencies` those of their batches.
    ///
    /// Records that the store already has are ignored. If the store lacks a record before `from`, all of `runs` are
    /// rejected, because the log must not have gaps.
    pub fn accept(
        &mut self,
        no: LogNo,
        from: Sequence,
        runs: &[Run],
        dependencies: &[Dependency],
    ) -> AcceptResult {
        let log = self.log_mut(no);
        let accepted = log.accept(from, runs.iter().map(|run| run.count).sum());
        if matches!(&accepted, AcceptResult::New(new) if !new.is_empty()) {
            let mut seq = from;
            for &run in runs {
                log.describe(seq, run, dependencies);
                seq += run.count;
                log.set_topic_end(run.topic, seq);
            }
        }
        accepted
    }

    /// Skips the messages (records) of the [origin log](crate#logs) `no` that this store has not received, up to
    /// position `end` (exclusive). Use it for records that expired before this store could replicate them. The skip
    /// stops early at the first record that still waits for its ID.
    ///
    /// Returns the skipped positions, which the caller must note on disk, or `None` if there are none. The caller must
    /// first confirm the deletion with [`Catalog::first_to_keep`](crate::store::Catalog::first_to_keep).
    pub fn skip(&mut self, no: LogNo, end: Sequence) -> Option<Range<Sequence>> {
        let log = self.logs.get_mut(&no)?;
        let (from, end) = (log.accepted_end(), end.min(log.ordered_end()));
        (end > from).then(|| {
            log.accept(from, end - from);
            from..end
        })
    }

    /// Passes in the topics and producers of an [origin log](crate#logs)'s messages, which the caller has read from
    /// disk for a [`CatalogEffect::LoadRuns`]. The store needs them to report those messages, so that they get IDs.
    ///
    /// `runs` must be consecutive, and each comes with the log position of its first message. `dependencies` are those
    /// of their batches, in log order. Appends the actions that the caller must take next to `effects`.
    pub fn runs_loaded(
        &mut self,
        no: LogNo,
        runs: &[(Sequence, Run)],
        dependencies: &[Dependency],
        effects: &mut Vec<CatalogEffect>,
    ) {
        self.runs_loading.remove(&no);
        let Some(log) = self.logs.get_mut(&no) else { return };
        let before = log.runs().end();
        for &(from, run) in runs {
            log.describe(from, run, dependencies);
        }
        if log.runs().end() > before {
            self.load_runs_if_needed(no, effects);
            effects.push(CatalogEffect::Reportable(no));
        }
    }

    /// Returns the origin logs that this store has finished since the last call: their length is final, and all
    /// their records are durable here.
    ///
    /// For each log, the caller must submit the write of the log's database row, drop its own references to the
    /// log, and then call [`LogCatalog::forget`].
    pub fn take_complete(&mut self) -> Vec<LogNo> {
        std::mem::take(&mut self.complete)
    }

    /// Drops the in-memory state of an origin log whose length is final and whose records are all durable in this
    /// store. Only the log's ID is remembered.
    pub fn forget(&mut self, no: LogNo) {
        if let Some(log) = self.logs.remove(&no) {
            self.log_numbers.remove(&log.log_id);
            self.closed.insert(&log.log_id);
        }
    }

    /// Removes all traces of the logs of `buckets`. Their local numbers are not used again.
    pub(super) fn drop_buckets(&mut self, buckets: &BTreeSet<Bucket>, rows: &mut Vec<RowWrite>) {
        let dropped: Vec<_> = self.logs.extract_if(|_, log| buckets.contains(&log.log_id.bucket)).collect();
        for (no, log) in dropped {
            let group = self.group_count.group_of(log.log_id.bucket);
            self.log_numbers.remove(&log.log_id);
            self.group_mut(group).open.remove(&no);
            if let Some(number) = log.number() {
                self.remove_number(group, number, rows);
            }
        }
        self.complete.retain(|no| self.logs.contains_key(no));
        self.closed.remove_buckets(|bucket| buckets.contains(&bucket));
    }

    /// Records that the log is durable below `end`. Returns the topics whose watermark was waiting for one of
    /// those records, or `None` if the log has been forgotten.
    pub(super) fn written(&mut self, no: LogNo, end: Sequence) -> Option<Vec<TopicId>> {
        Some(self.logs.get_mut(&no)?.written(end))
    }

    /// Requests the actions that follow when a log's durable end has changed.
    pub(super) fn durable_end_changed(&mut self, no: LogNo, effects: &mut Vec<CatalogEffect>) {
        if self.mark_if_complete(no) {
            effects.push(CatalogEffect::Complete(no));
        }
        self.load_runs_if_needed(no, effects);
    }

    fn add(&mut self, mut log: LogState) -> LogNo {
        let no = self.take_number();
        let group = self.group_count.group_of(log.log_id.bucket);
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

    /// Queues a closed and complete log for [`LogCatalog::take_complete`]. Returns `true` if it was not queued
    /// before.
    fn mark_if_complete(&mut self, no: LogNo) -> bool {
        let log = self.log(no);
        let group = self.group_count.group_of(log.log_id.bucket);
        let is_new = log.is_complete() && self.group_mut(group).open.remove(&no);
        self.complete.extend(is_new.then_some(no));
        is_new
    }

    /// Requests a disk read if the log's run window has space and ends before the durable end.
    fn load_runs_if_needed(&mut self, no: LogNo, effects: &mut Vec<CatalogEffect>) {
        let log = self.log(no);
        let (from, has_space) = (log.runs().end(), log.runs().needs_refill());
        if from < log.durable_end() && has_space && self.runs_loading.insert(no) {
            effects.push(CatalogEffect::LoadRuns { log: no, from });
        }
    }

    fn group_mut(&mut self, group: u16) -> &mut GroupLogs {
        self.groups.entry(group).or_default()
    }
}

/// Changes that come from order events.
impl LogCatalog {
    /// Returns the local number of the log that the group calls `number`, or `None` if this store does not
    /// track the log.
    pub(super) fn resolve_number(&self, group: u16, number: u32) -> Result<Option<LogNo>, InconsistentEvent> {
        let log = self.groups.get(&group).and_then(|group| group.numbers.get(&number));
        log.copied().ok_or(InconsistentEvent::UnknownNumber(number))
    }

    /// Stages the group's number for a log, and adds the log if its bucket `is_indexed`.
    pub(super) fn stage_opened(
        &mut self,
        group: u16,
        number: u32,
        log_id: LogId,
        predecessor: Option<Predecessor>,
        is_indexed: bool,
        rows: &mut Vec<RowWrite>,
    ) {
        // A number without a log is resolved again, because the store may have gained the log's bucket since.
        if matches!(self.group_mut(group).numbers.get(&number), Some(Some(_))) {
            return;
        }
        // Staged events may be received again, and must not reopen a log that has been closed since.
        let log = (is_indexed && !self.is_closed(&log_id)).then(|| self.open(log_id, predecessor, rows));
        // Other numbers need no row, because every session starts with the numbers that its events use.
        rows.extend(log.map(|_| RowWrite::LogNumber { group, number, log }));
        self.set_number(group, number, log);
    }

    /// Stages the closing of the log that the group calls `number`.
    pub(super) fn stage_closed(
        &mut self,
        group: u16,
        number: u32,
        end: Sequence,
        rows: &mut Vec<RowWrite>,
    ) -> Result<(), InconsistentEvent> {
        let log = self.resolve_number(group, number)?;
        self.remove_number(group, number, rows);
        if let Some(log) = log {
            self.close_log(log, end, rows);
        }
        Ok(())
    }

    /// Stages the shortening of a closed log. Returns the topics whose watermarks no longer wait for its records.
    pub(super) fn stage_cut(
        &mut self,
        log_id: &LogId,
        end: Sequence,
        rows: &mut Vec<RowWrite>,
    ) -> Vec<TopicId> {
        let is_longer = |no: &LogNo| self.log(*no).closed.is_some_and(|closed| closed > end);
        let Some(no) = self.find(log_id).filter(is_longer) else { return Vec::new() };
        self.close_log(no, end, rows);
        self.log_mut(no).take_waiting()
    }

    pub(super) fn stage_ended_incarnations(
        &mut self,
        group: u16,
        node: NodeId,
        counter: u32,
        rows: &mut Vec<RowWrite>,
    ) {
        let ended_below = self.group_mut(group).incarnations_ended.entry(node).or_insert(0);
        if counter > *ended_below {
            *ended_below = counter;
            rows.push(RowWrite::IncarnationsEnded { group, node, counter });
            self.end_incarnations(group, node, counter);
        }
    }

    /// Stages another store's state of a log. Returns `false` if this store has forgotten the log.
    pub(super) fn stage_copy(&mut self, group: u16, source: CopiedLog, rows: &mut Vec<RowWrite>) -> bool {
        let Some(log) = self.logs.get_mut(&source.log) else { return false };
        log.stage_ordered(source.first_unordered);
        let before = log.replace_number(source.number);
        if let Some(number) = source.number {
            self.group_mut(group).numbers.insert(number, Some(source.log));
            rows.extend([
                RowWrite::Log(source.log),
                RowWrite::LogNumber { group, number, log: Some(source.log) },
            ]);
        } else {
            if let Some(number) = before {
                self.remove_number(group, number, rows);
            }
            self.close_log(source.log, source.cut_at.unwrap_or(source.first_unordered), rows);
        }
        self.log_registered(source.log);
        true
    }

    /// Publishes that the log's records below `end` are sequenced: each got an ID or was discarded.
    pub(super) fn publish_ordered(&mut self, no: LogNo, end: Sequence, effects: &mut Vec<CatalogEffect>) {
        let Some(log) = self.logs.get_mut(&no) else { return };
        log.publish_ordered(end);
        self.load_runs_if_needed(no, effects);
        effects.push(CatalogEffect::Reportable(no));
    }

    fn set_number(&mut self, group: u16, number: u32, log: Option<LogNo>) {
        self.group_mut(group).numbers.insert(number, log);
        if let Some(log) = log {
            self.log_mut(log).replace_number(Some(number));
            self.log_registered(log);
        }
    }

    fn remove_number(&mut self, group: u16, number: u32, rows: &mut Vec<RowWrite>) {
        self.group_mut(group).numbers.remove(&number);
        rows.push(RowWrite::RemoveLogNumber { group, number });
    }

    fn close_log(&mut self, no: LogNo, end: Sequence, rows: &mut Vec<RowWrite>) {
        let log = self.log_mut(no);
        log.replace_number(None);
        if log.close(end) {
            rows.push(RowWrite::DropBeyond { log: no, end });
        }
        rows.push(RowWrite::Log(no));
        self.mark_if_complete(no);
    }

    /// Handles an event that refers to the log: marks its predecessor as ended, and the log itself if it has
    /// a successor. The events may open the two in either order.
    fn log_registered(&mut self, no: LogNo) {
        let (log_id, predecessor) = (self.log(no).log_id, self.log(no).predecessor);
        if let Some(before) = predecessor {
            let before = LogId { ordinal: Ordinal(before.ordinal), ..log_id };
            if let Some(before) = self.find(&before) {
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
        later.any(|(_, &later)| self.log(later).is_known_to_group()) || self.closed.contains_later(log_id)
    }

    fn end_incarnations(&mut self, group: u16, node: NodeId, counter: u32) {
        let open: Vec<LogNo> = self.unfinished_in(group).collect();
        for no in open {
            let log = self.log_mut(no);
            log.ended |= log.log_id.node == node && log.log_id.incarnation.counter < counter;
        }
    }
}

/// Recovery from the rows on disk. Restore the logs first, and then their numbers and ended incarnations.
impl LogCatalog {
    /// Restores an origin log from disk at startup, and returns its store-local number.
    /// - `durable` is the sequence of the first record that is not on disk.
    /// - `ordered` is the sequence of the first record that is not ordered.
    /// - `closed` is the sequence after the log's last record, or `None` if the log's length is not final.
    ///
    /// Restore the logs in the order of the store-local numbers that they had before. Each call of this method or of
    /// [`LogCatalog::recover_closed`] assigns the next number, so the logs then get the same numbers again.
    pub fn recover_log(
        &mut self,
        log_id: LogId,
        predecessor: Option<Predecessor>,
        closed: Option<Sequence>,
        durable: Sequence,
        ordered: Sequence,
    ) -> LogNo {
        let mut log = LogState::new(log_id, predecessor);
        log.recover(durable, ordered);
        if let Some(end) = closed {
            log.close(end);
        }
        self.add(log)
    }

    /// Restores, at startup, an origin log whose length is final and whose records are all durable in this store.
    /// Only its ID is kept, but it uses up the next store-local log number.
    pub fn recover_closed(&mut self, log_id: &LogId) {
        self.closed.insert(log_id);
        self.take_number();
    }

    /// Skips the next store-local log number at startup, because it belonged to a log that a resize has moved to other
    /// stores. The logs that are restored afterward thus get the same numbers as before.
    pub fn recover_dropped(&mut self) {
        self.take_number();
    }

    /// Restores, at startup, the mapping between the two short numbers of an [origin log](crate#logs): `number` is the
    /// one that the Raft group `group` uses, and `log` is this store's own. `log` is `None` if this store does not
    /// track that log.
    pub fn recover_number(&mut self, group: u16, number: u32, log: Option<LogNo>) {
        self.set_number(group, number, log);
    }

    /// Restores, at startup, the ordering group's record that the store `node` has restarted. `counter` is that store's
    /// start counter after the restart. The origin logs that `node` wrote under lower start counters get no new
    /// records.
    pub fn recover_ended_incarnations(&mut self, group: u16, node: NodeId, counter: u32) {
        self.group_mut(group).incarnations_ended.insert(node, counter);
        self.end_incarnations(group, node, counter);
    }

    /// Finishes recovery, and appends the actions that the driver must start.
    pub(super) fn recovered(&mut self, effects: &mut Vec<CatalogEffect>) {
        let open: Vec<LogNo> = self.all_unfinished().collect();
        for no in open {
            let ended = self.has_successor(&self.log(no).log_id);
            self.log_mut(no).ended |= ended;
            self.durable_end_changed(no, effects);
        }
    }
}
