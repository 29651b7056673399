//! The catalog: a store's in-memory state of all its logs, topics and ordering groups.
//!
//! Each of [`logs`], [`topics`] and [`groups`] owns its part of the state. [`Catalog`] has the operations
//! that change several parts, above all the application of order events.

mod groups;
mod logs;
mod topics;

use std::collections::BTreeMap;
use std::ops::Range;

use trunkline_types::{Bucket, IntervalSet, LogId, NodeId, ProducerId, TopicId};

pub use self::groups::GroupCatalog;
use self::groups::GroupCount;
pub use self::logs::LogCatalog;
pub use self::topics::TopicCatalog;
use super::copy::CopiedIndex;
use super::effects::{CatalogEffect, Discarded, RowWrite, StagedChange};
use super::events::{EntryEvents, InconsistentEvent, OrderEvent};
use super::log::{AcceptResult, LogNo, LogState};
use super::producers::ProducerTracker;
use super::progress::StoreProgress;
use super::purge::{DurableEnds, PurgeBatch, PurgePlan, TRIMMED_TOPIC};
use super::topic::{IndexRun, TopicIndex};
use crate::group::{OrderedRun, Predecessor, Run};

/// The index and commit time of the entry that produced an event.
#[derive(Clone, Copy, Debug)]
struct EntryInfo {
    index: u64,
    commit_time_ms: u64,
}

/// A store's in-memory state of all its logs, topics and ordering groups.
///
/// The driver passes in records, order events and completed writes. The catalog returns the rows to write
/// ([`RowWrite`]) and the actions to take ([`CatalogEffect`]), by appending them to vectors of the caller.
///
/// Order events are applied in two steps. [`Catalog::stage`] validates events when they arrive and returns the
/// rows to write. [`Catalog::publish`] makes their effects visible to readers and reports. Message IDs may be
/// published at once, but the event index only after the rows are durable.
#[derive(Clone, Debug)]
pub struct Catalog {
    logs: LogCatalog,
    topics: TopicCatalog,
    groups: GroupCatalog,
    producers: ProducerTracker,
    /// Whether this store is a replica, indexed by bucket.
    replicated: Vec<bool>,
}

impl Catalog {
    /// Creates an empty catalog. `replicated` is indexed by bucket and marks the buckets of which this store
    /// is a replica. `group_count` is the number of ordering groups.
    pub fn new(replicated: Vec<bool>, group_count: u16) -> Self {
        let count = GroupCount(group_count);
        Self {
            logs: LogCatalog::new(count),
            topics: TopicCatalog::default(),
            groups: GroupCatalog::new(count),
            producers: ProducerTracker::default(),
            replicated,
        }
    }

    /// Finishes recovery, after the parts' `recover` methods have been called for all rows on disk. Appends
    /// the reads and purges that the driver must start.
    pub fn recovered(&mut self, effects: &mut Vec<CatalogEffect>) {
        let topics: Vec<TopicId> = self.topics.iter().map(|(id, _)| id).collect();
        for id in topics {
            self.topics.advance(id, &mut self.logs, effects);
            effects.extend(self.may_purge(id).then_some(CatalogEffect::Purge(id)));
        }
        self.logs.group_numbers().for_each(|group| self.groups.add(group));
        effects.extend(self.groups.numbers().map(CatalogEffect::PurgeDiscarded));
        self.logs.recovered(effects);
    }

    /// Returns the producers that this store tracks.
    pub fn producers(&self) -> &ProducerTracker {
        &self.producers
    }

    /// Returns the producers that this store tracks, for modification.
    pub fn producers_mut(&mut self) -> &mut ProducerTracker {
        &mut self.producers
    }

    /// Replaces the set of replicated buckets after a map change.
    pub fn set_replicated(&mut self, replicated: Vec<bool>) {
        self.replicated = replicated;
    }

    /// Returns `true` if this store is a replica of `bucket`.
    pub fn is_replica_of(&self, bucket: Bucket) -> bool {
        self.replicated.get(usize::from(bucket.0)).copied().unwrap_or(false)
    }

    /// Returns the current progress report for a group.
    pub fn progress(&self, group: u16) -> StoreProgress {
        self.logs.progress(group, self.groups.event_index(group))
    }

    /// Records that the log is durable below `end`, and advances the watermarks that were waiting for it.
    pub fn written(&mut self, no: LogNo, end: u64, effects: &mut Vec<CatalogEffect>) {
        let Some(waiting) = self.logs.written(no, end) else { return };
        for topic in waiting {
            self.topics.advance(topic, &mut self.logs, effects);
        }
        self.logs.durable_end_changed(no, effects);
        effects.push(CatalogEffect::Reportable(no));
    }

    /// Completes [`CatalogEffect::LoadIndex`]. `runs` are consecutive and start with the run that contains
    /// the requested ID.
    pub fn index_loaded(&mut self, id: TopicId, runs: Vec<IndexRun>, effects: &mut Vec<CatalogEffect>) {
        self.topics.index_loaded(id, runs, &mut self.logs, effects);
    }
}

/// Order events.
impl Catalog {
    /// Stages the events of one entry, and appends the rows to write and the changes to pass to
    /// [`Catalog::publish`]. An entry that has already been staged is ignored.
    ///
    /// # Errors
    /// Returns [`InconsistentEvent`] if an event does not continue the store's state. The driver must still
    /// write `rows`, and must restart the session from [`GroupCatalog::events_from`].
    pub fn stage(
        &mut self,
        group: u16,
        at: EntryEvents,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) -> Result<(), InconsistentEvent> {
        if at.index != 0 && at.index < self.groups.events_from(group) {
            return Ok(());
        }
        let entry = EntryInfo { index: at.index, commit_time_ms: at.commit_time_ms };
        for event in at.events {
            self.stage_event(group, entry, event, rows, changes)?;
        }
        self.groups.stage_index(group, at.index, rows, changes);
        Ok(())
    }

    fn stage_event(
        &mut self,
        group: u16,
        at: EntryInfo,
        event: OrderEvent,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) -> Result<(), InconsistentEvent> {
        match event {
            OrderEvent::TopicCreated { topic, name, options } => {
                if self.is_replica_of(topic.bucket()) {
                    self.topics.stage_created(topic, name, options, rows);
                }
            }
            OrderEvent::TopicDeleted { topic } => {
                if self.topics.stage_deleted(topic, at.index, rows) {
                    self.producers.delete(topic);
                    rows.push(RowWrite::ForgetProducers(topic));
                }
            }
            OrderEvent::TopicConfigured { topic, options } => self.topics.stage_options(topic, options, rows),
            OrderEvent::LogOpened { number, log, predecessor } => {
                let is_replica = self.is_replica_of(log.bucket);
                self.logs.stage_opened(group, number, log, predecessor, is_replica, rows);
            }
            OrderEvent::Ordered { number, from, runs } => {
                if let Some(log) = self.logs.resolve_number(group, number)? {
                    self.stage_ordered(at, (log, from), runs, rows, changes)?;
                }
            }
            OrderEvent::IncarnationsEnded { node, counter } => {
                self.logs.stage_ended_incarnations(group, node, counter, rows);
            }
            OrderEvent::LogClosed { number, end } => self.logs.stage_closed(group, number, end, rows)?,
            OrderEvent::ProducersForgotten { topic, producers } => {
                let is_replica = self.is_replica_of(topic.bucket());
                for producer in producers.into_iter().filter(|_| is_replica) {
                    self.producers.forget(topic, &producer);
                    rows.push(RowWrite::ForgetProducer { topic, producer });
                }
            }
            OrderEvent::Trimmed { topic, below } => {
                if self.topics.stage_trim(topic, below, rows) {
                    changes.push(StagedChange::Trimmed { topic });
                    self.groups.schedule_purge(self.groups.group_of(topic.bucket()), topic, at.index);
                }
            }
            OrderEvent::DurableEverywhere { index } => {
                self.stage_durable_everywhere(group, at.index, index, rows)
            }
        }
        Ok(())
    }

    fn stage_ordered(
        &mut self,
        at: EntryInfo,
        (log, from): (LogNo, u64),
        runs: Vec<OrderedRun>,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) -> Result<(), InconsistentEvent> {
        let state = self.logs.log_mut(log);
        let end = from + runs.iter().map(|run| run.count).sum::<u64>();
        if end <= state.staged_end() {
            return Ok(());
        }
        if from != state.staged_end() {
            return Err(InconsistentEvent::LogGap { log: state.log_id, from, ordered: state.staged_end() });
        }
        self.topics.check_ids(&runs)?;
        state.stage_ordered(end);
        let group = self.groups.group_of(state.log_id.bucket);
        let mut seq = from;
        for &run in &runs {
            rows.push(RowWrite::Order { log, seq, run });
            if run.is_discarded() {
                let discarded = Discarded { count: run.count, group, index: at.index };
                rows.push(RowWrite::Discarded { log, seq, discarded });
            } else {
                let indexed = IndexRun { first: run.first_id, log, seq, count: run.count };
                self.topics.stage_run(run.topic, indexed, at.commit_time_ms, rows);
            }
            self.stage_producer(&run, rows);
            seq += run.count;
        }
        changes.push(StagedChange::Ordered { log, from, runs });
        Ok(())
    }

    fn stage_producer(&mut self, run: &OrderedRun, rows: &mut Vec<RowWrite>) {
        let Some(first) = run.producer_seq else { return };
        self.producers.record_sequenced(run.topic, first, run.count);
        if !run.is_duplicate() {
            let (topic, producer) = (run.topic, first.producer);
            rows.push(RowWrite::Sequences { topic, first, first_id: run.first_id, count: run.count });
            rows.push(RowWrite::Producer { topic, producer });
        }
    }

    /// Stages the event at `index`, which announces that the events up to `durable_index` are durable in
    /// every datacenter, and schedules the purges that this allows.
    fn stage_durable_everywhere(
        &mut self,
        group: u16,
        index: u64,
        durable_index: u64,
        rows: &mut Vec<RowWrite>,
    ) {
        if !self.groups.stage_durable_everywhere(group, index, durable_index, rows) {
            return;
        }
        for (id, topic) in self.topics.iter() {
            if self.groups.group_of(id.bucket()) == group && topic.may_purge(durable_index) {
                self.groups.schedule_purge(group, id, index);
            }
        }
    }

    /// Makes staged changes visible to readers and reports, and appends the actions that the driver must
    /// take.
    pub fn publish(&mut self, changes: &[StagedChange], effects: &mut Vec<CatalogEffect>) {
        for change in changes {
            match change {
                StagedChange::Ordered { log, from, runs } => self.publish_ordered(*log, *from, runs, effects),
                StagedChange::EventIndex { group, index } => {
                    self.topics.index_written(&mut self.logs, effects);
                    self.groups.publish_index(*group, *index, effects);
                }
                StagedChange::Trimmed { topic } => self.topics.advance(*topic, &mut self.logs, effects),
                StagedChange::Copied { logs, topics } => self.publish_copy(logs, topics, effects),
            }
        }
    }

    fn publish_ordered(
        &mut self,
        log: LogNo,
        from: u64,
        runs: &[OrderedRun],
        effects: &mut Vec<CatalogEffect>,
    ) {
        let mut seq = from;
        for run in runs {
            if !run.is_discarded() {
                let indexed = IndexRun { first: run.first_id, log, seq, count: run.count };
                self.topics.publish_run(run.topic, indexed, &mut self.logs, effects);
            }
            seq += run.count;
        }
        self.logs.publish_ordered(log, seq, effects);
    }
}

/// Index copies, which replace the order events that a group no longer retains.
impl Catalog {
    /// Stages a copy of some of a group's buckets, and appends the rows to write and the changes to publish.
    /// Events that the copy already reflects may arrive again later and are skipped.
    pub fn stage_copy(
        &mut self,
        group: u16,
        copied: CopiedIndex,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) {
        let mut topics = Vec::new();
        for source in copied.topics {
            let topic = source.topic;
            if !self.is_replica_of(topic.bucket()) {
                continue;
            }
            for producer in self.producers.forget_all(topic) {
                if !copied.producers.contains_key(&(topic, producer)) {
                    rows.push(RowWrite::ForgetProducer { topic, producer });
                }
            }
            topics.push((topic, source.next));
            self.topics.stage_copy(source, rows);
            self.groups.schedule_purge(group, topic, copied.event_index);
        }
        for ((topic, producer), sequences) in copied.producers {
            self.producers.recover(topic, producer, sequences);
            rows.push(RowWrite::Producer { topic, producer });
        }
        self.stage_durable_everywhere(group, copied.event_index, copied.durable_everywhere, rows);
        let mut logs = Vec::new();
        for source in copied.logs {
            if self.logs.stage_copy(group, source, rows) {
                logs.push((source.log, source.ordered));
            }
        }
        for (node, counter) in copied.incarnations_ended {
            self.logs.stage_ended_incarnations(group, node, counter, rows);
        }
        changes.push(StagedChange::Copied { logs, topics });
    }

    /// Finishes the copy after all of the group's buckets have been staged. Each bucket's copy must reflect
    /// at least the events up to `index`.
    pub fn end_copy(
        &mut self,
        group: u16,
        index: u64,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) {
        rows.push(RowWrite::Copying { group, upto: None });
        self.groups.stage_index(group, index, rows, changes);
    }

    fn publish_copy(
        &mut self,
        logs: &[(LogNo, u64)],
        topics: &[(TopicId, u64)],
        effects: &mut Vec<CatalogEffect>,
    ) {
        // Records that the source has deleted may still exist or arrive here. They are purged like discarded
        // records.
        let bucket = logs.iter().find_map(|(no, _)| Some(self.logs.get(*no)?.log_id.bucket));
        effects.extend(bucket.map(|bucket| CatalogEffect::PurgeDiscarded(self.groups.group_of(bucket))));
        for &(no, ordered) in logs {
            self.logs.publish_ordered(no, ordered, effects);
        }
        for &(id, next) in topics {
            self.topics.publish_copy(id, next, &mut self.logs, effects);
        }
    }
}

/// Purges, which delete trimmed and discarded records from disk.
impl Catalog {
    /// Returns `true` if the topic has trimmed records on disk, or is deleted and may be removed entirely.
    pub fn may_purge(&self, id: TopicId) -> bool {
        self.topics.get(id).is_some_and(|topic| topic.may_purge(self.groups.durable_everywhere_of(id)))
    }

    /// Starts a purge of the topic. Returns `None` if there is nothing to purge, or if the triggering events
    /// are not durable yet. In the second case, [`CatalogEffect::Purge`] follows when they are.
    pub fn begin_purge(&self, id: TopicId) -> Option<PurgePlan> {
        let topic = self.topics.get(id).filter(|_| self.groups.may_begin_purge(id))?;
        PurgePlan::new(id, topic, self.groups.durable_everywhere_of(id), || self.logs.snapshot_durable_ends())
    }

    /// Returns the next page to delete, and advances the topic's purge position. Returns `None` if `plan` is
    /// stale.
    ///
    /// `runs` are the topic's consecutive index runs from [`PurgePlan::from`] on. `all` is set if the index
    /// has no further runs.
    pub fn purge(&mut self, plan: &PurgePlan, runs: &[IndexRun], all: bool) -> Option<PurgeBatch> {
        self.topics.get(plan.topic).filter(|topic| topic.purged_below == plan.from)?;
        let (page, purged_below) =
            plan.next_page(runs, all, |snapshot, log, end| self.logs.was_durable(snapshot, log, end));
        self.topics.record_purged(plan.topic, purged_below, page.whole_topic);
        Some(page)
    }

    /// Returns the exclusive end of the contiguous records, starting at sequence `from`, that committed
    /// events have removed. Returns `from` if there are none.
    ///
    /// `orders` are the log's ordered runs from disk, starting with the one that contains `from`. `markers`
    /// are its discard markers. Both are keyed by first sequence.
    pub fn trimmed_until(
        &self,
        from: u64,
        orders: &[(u64, OrderedRun)],
        markers: &BTreeMap<u64, Discarded>,
    ) -> u64 {
        let mut at = from;
        for (seq, run) in orders.iter().filter(|(seq, run)| seq + run.count > from) {
            let trimmed_end = seq + self.trimmed_count(run, markers.get(seq));
            if *seq > at || trimmed_end <= at {
                break;
            }
            at = trimmed_end;
            if trimmed_end < seq + run.count {
                break;
            }
        }
        at
    }

    /// Returns the number of the run's leading records that may be deleted. `discarded` is the run's discard
    /// marker, if it has one.
    fn trimmed_count(&self, run: &OrderedRun, discarded: Option<&Discarded>) -> u64 {
        if run.topic == TRIMMED_TOPIC || self.topics.is_purged(run.topic) {
            return run.count;
        }
        if run.is_discarded() {
            // Discarded records without a marker have already been purged.
            let may_purge = discarded
                .is_none_or(|discarded| discarded.index <= self.groups.durable_everywhere(discarded.group));
            return if may_purge { run.count } else { 0 };
        }
        let topic = self.topics.get(run.topic);
        if topic.is_some_and(|topic| topic.may_purge_whole(self.groups.durable_everywhere_of(run.topic))) {
            return run.count;
        }
        let earliest = topic.map_or(1, TopicIndex::earliest);
        earliest.saturating_sub(run.first_id).min(run.count)
    }
}

/// Operations on a single part.
impl Catalog {
    /// Returns the number of the ordering group that orders `bucket`.
    pub fn group_of(&self, bucket: Bucket) -> u16 {
        self.groups.group_of(bucket)
    }

    /// Returns the first Raft index whose events have not been staged yet.
    pub fn events_from(&self, group: u16) -> u64 {
        self.groups.events_from(group)
    }

    /// Returns the Raft index up to which the group's events are durable in this store, or 0 if none are.
    pub fn event_index(&self, group: u16) -> u64 {
        self.groups.event_index(group)
    }

    /// Returns the Raft index up to which the group's events are durable in every datacenter.
    pub fn durable_everywhere(&self, group: u16) -> u64 {
        self.groups.durable_everywhere(group)
    }

    /// Advances the group's staged event index to `index`. All events up to there must have been staged.
    pub fn stage_index(
        &mut self,
        group: u16,
        index: u64,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) {
        self.groups.stage_index(group, index, rows, changes)
    }

    /// Restores the Raft index up to which a group's events are durable.
    pub fn recover_group(&mut self, group: u16, event_index: u64) {
        self.groups.recover_event_index(group, event_index)
    }

    /// Restores the Raft index up to which a group's events are durable in every datacenter.
    pub fn recover_durable_everywhere(&mut self, group: u16, index: u64) {
        self.groups.recover_durable_everywhere(group, index)
    }

    /// Returns the state of a log.
    ///
    /// # Panics
    /// Panics if this catalog did not assign `no`, or has forgotten the log.
    pub fn log(&self, no: LogNo) -> &LogState {
        self.logs.log(no)
    }

    /// Returns the state of a log, or `None` if it has been forgotten. Use this after an asynchronous
    /// operation, during which the log may have been closed.
    pub fn get(&self, no: LogNo) -> Option<&LogState> {
        self.logs.get(no)
    }

    /// Returns the local number of a log, unless the log is unknown or has been forgotten.
    pub fn find_log(&self, log_id: &LogId) -> Option<LogNo> {
        self.logs.find(log_id)
    }

    /// Returns `true` if an order event has closed the log. This store may still be missing some of its
    /// records.
    pub fn is_closed(&self, log_id: &LogId) -> bool {
        self.logs.is_closed(log_id)
    }

    /// Returns `true` if the log is closed, is complete in this store and has been forgotten.
    pub fn is_closed_and_complete(&self, log_id: &LogId) -> bool {
        self.logs.is_closed_and_complete(log_id)
    }

    /// Returns the exclusive end of the log's durable records, or `u64::MAX` for a forgotten log, which is
    /// complete.
    pub fn durable_end(&self, no: LogNo) -> u64 {
        self.logs.durable_end(no)
    }

    /// Returns the next local log number. All assigned numbers are below it.
    pub fn next_log(&self) -> LogNo {
        self.logs.next_log()
    }

    /// Returns the group's logs that are open, or closed but incomplete in this store.
    pub fn open_logs(&self, group: u16) -> impl Iterator<Item = LogNo> + '_ {
        self.logs.open_in(group)
    }

    /// Returns the logs of all groups that are open, or closed but incomplete in this store.
    pub fn all_open_logs(&self) -> impl Iterator<Item = LogNo> + '_ {
        self.logs.all_open()
    }

    /// Returns (node, counter) pairs from the group's events. A node's incarnations below its counter have
    /// ended.
    pub fn incarnations_ended(&self, group: u16) -> impl Iterator<Item = (NodeId, u32)> + '_ {
        self.logs.incarnations_ended(group)
    }

    /// Returns the counter below which the incarnations of `node` have ended, according to any group. Returns
    /// 0 if none have.
    pub fn incarnations_ended_below(&self, node: NodeId) -> u32 {
        self.logs.incarnations_ended_below(node)
    }

    /// Returns the map version of the group's latest expansion fence, since which the newest datacenters
    /// count toward durability. Returns 0 if the store has seen no such fence.
    pub fn expansion_version(&self, group: u16) -> u32 {
        self.logs.expansion_version(group)
    }

    /// Returns the number of closed logs that are not yet fully durable in this store, even if the remaining
    /// records have been received.
    pub fn incomplete_log_count(&self) -> usize {
        self.logs.incomplete_count()
    }

    /// Returns the closed logs of which this store has not received all records.
    pub fn logs_missing_records(&self) -> impl Iterator<Item = LogNo> + '_ {
        self.logs.missing_records()
    }

    /// Returns the number of the group's ordered records that are not durable in this store.
    pub fn missing_record_count(&self, group: u16) -> u64 {
        self.logs.missing_record_count(group)
    }

    /// Returns a snapshot of the current durable ends of the large-payload logs.
    pub fn snapshot_durable_ends(&self) -> DurableEnds {
        self.logs.snapshot_durable_ends()
    }

    /// Returns `true` if `log` is durable below `end`. For a large-payload log, that must already have been
    /// true when `snapshot` was taken.
    pub fn was_durable(&self, snapshot: &DurableEnds, log: LogNo, end: u64) -> bool {
        self.logs.was_durable(snapshot, log, end)
    }

    /// Returns the mutable state of a log.
    ///
    /// # Panics
    /// Panics in the same cases as [`Catalog::log`].
    pub fn log_mut(&mut self, no: LogNo) -> &mut LogState {
        self.logs.log_mut(no)
    }

    /// Returns the local number of a log, adding the log if it is new. Appends any resulting write to `rows`.
    pub fn open_log(
        &mut self,
        log_id: LogId,
        predecessor: Option<Predecessor>,
        rows: &mut Vec<RowWrite>,
    ) -> LogNo {
        self.logs.open(log_id, predecessor, rows)
    }

    /// Accepts the records that continue the log. `records` has one run of length 1 for each record, starting
    /// at sequence `from`.
    pub fn accept(&mut self, no: LogNo, from: u64, records: &[Run]) -> AcceptResult {
        self.logs.accept(no, from, records)
    }

    /// Skips the log's records below `end`, which the source has deleted, but never beyond the ordered end.
    /// Returns the skipped sequences for the driver to write, or `None` if there are none.
    ///
    /// The caller must have confirmed the deletion with [`Catalog::trimmed_until`].
    pub fn skip(&mut self, no: LogNo, end: u64) -> Option<Range<u64>> {
        self.logs.skip(no, end)
    }

    /// Completes [`CatalogEffect::LoadRuns`]. `runs` are consecutive, and each comes with its first sequence.
    pub fn runs_loaded(&mut self, no: LogNo, runs: &[(u64, Run)], effects: &mut Vec<CatalogEffect>) {
        self.logs.runs_loaded(no, runs, effects)
    }

    /// Returns the logs that have become closed and complete since the last call. The driver must call
    /// [`Catalog::forget`] for each, after it has submitted the log's row and dropped all references to the
    /// log.
    pub fn take_complete(&mut self) -> Vec<LogNo> {
        self.logs.take_complete()
    }

    /// Drops the state of a closed and complete log. The catalog remembers only that it is closed.
    pub fn forget(&mut self, no: LogNo) {
        self.logs.forget(no)
    }

    /// Restores a log and returns its local number. `closed` is its final end if it is closed. All ends are
    /// exclusive.
    ///
    /// Every log must be restored, by this method or [`Catalog::recover_closed`], in the order of the local
    /// numbers, because each call assigns the next one.
    pub fn recover_log(
        &mut self,
        log_id: LogId,
        predecessor: Option<Predecessor>,
        closed: Option<u64>,
        durable: u64,
        ordered: u64,
    ) -> LogNo {
        self.logs.recover_log(log_id, predecessor, closed, durable, ordered)
    }

    /// Restores a log that is closed and complete in this store.
    pub fn recover_closed(&mut self, log_id: &LogId) {
        self.logs.recover_closed(log_id)
    }

    /// Restores the group's number for an open log. `log` is `None` if this store does not track the log.
    pub fn recover_number(&mut self, group: u16, number: u32, log: Option<LogNo>) {
        self.logs.recover_number(group, number, log)
    }

    /// Restores the counter below which the incarnations of `node` have ended.
    pub fn recover_ended_incarnations(&mut self, group: u16, node: NodeId, counter: u32) {
        self.logs.recover_ended_incarnations(group, node, counter)
    }

    /// Returns the state of a topic. A deleted topic is returned until it has been purged.
    pub fn topic(&self, id: TopicId) -> Option<&TopicIndex> {
        self.topics.get(id)
    }

    /// Returns the ID of the existing topic with this name.
    pub fn find_topic(&self, name: &str) -> Option<TopicId> {
        self.topics.find(name)
    }

    /// Returns all topics in ID order, including deleted ones that have not been purged.
    pub fn topics(&self) -> impl Iterator<Item = (TopicId, &TopicIndex)> + '_ {
        self.topics.iter()
    }

    /// Returns the topics whose IDs are at least `id`, in ID order.
    pub fn topics_from(&self, id: TopicId) -> impl Iterator<Item = (TopicId, &TopicIndex)> + '_ {
        self.topics.iter_from(id)
    }

    /// Returns `true` if an order event has deleted the topic.
    pub fn is_deleted(&self, id: TopicId) -> bool {
        self.topics.is_deleted(id)
    }

    /// Returns the deleted topics that have been purged completely.
    pub fn purged_topics(&self) -> impl Iterator<Item = TopicId> + '_ {
        self.topics.purged()
    }

    /// Evicts the topic's index runs whose records are no longer cached. `is_in_memory` returns whether the
    /// record at a log and sequence is cached.
    pub fn evict_cold_runs(&mut self, id: TopicId, is_in_memory: impl Fn(LogNo, u64) -> bool) {
        self.topics.evict_cold_runs(id, is_in_memory)
    }

    /// Restores a topic. `deleted_at` is the event index of its deletion, if it is deleted.
    pub fn recover_topic(&mut self, id: TopicId, name: String, options: Vec<u8>, deleted_at: Option<u64>) {
        self.topics.recover_topic(id, name, options, deleted_at)
    }

    /// Restores a deleted topic that has been purged completely.
    pub fn recover_purged_topic(&mut self, id: TopicId) {
        self.topics.recover_purged_topic(id)
    }

    /// Restores a topic's next message ID and its first unreadable ID.
    pub fn recover_watermark(&mut self, id: TopicId, next: u64, readable: u64) {
        self.topics.recover_watermark(id, next, readable)
    }

    /// Restores a topic's first untrimmed ID, and the ID below which its records have been deleted from disk.
    pub fn recover_trim(&mut self, id: TopicId, trimmed: u64, purged: u64) {
        self.topics.recover_trim(id, trimmed, purged)
    }

    /// Restores the sequence numbers of a producer that have message IDs.
    pub fn recover_producer(&mut self, topic: TopicId, producer: ProducerId, sequences: IntervalSet) {
        self.producers.recover(topic, producer, sequences)
    }

    #[cfg(test)]
    pub(super) fn has_no_open_logs(&self) -> bool {
        self.logs.has_no_open_logs()
    }
}
