//! The catalog: a store's in-memory state of all its logs, topics and ordering groups.
//!
//! Each of [`buckets`], [`logs`], [`topics`] and [`groups`] owns its part of the state. [`Catalog`] has the operations
//! that change several parts, above all the application of order events.

mod buckets;
mod groups;
mod logs;
mod topics;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use trunkline_types::{Bucket, MessageId, Sequence, TopicId};

pub use self::buckets::BucketCatalog;
pub use self::groups::GroupCatalog;
use self::groups::GroupCount;
pub use self::logs::LogCatalog;
pub use self::topics::TopicCatalog;
use super::effects::{BucketState, CatalogEffect, Discarded, RowWrite, StagedChange, StoreProgress};
use super::index_rows::IndexRun;
use super::inputs::{CopiedIndex, EntryEvents, InconsistentEvent};
use super::log::{LogNo, LogState};
use super::producers::ProducerTracker;
use super::purge::{MergePlan, PurgeBatch, PurgePlan, TRIMMED_TOPIC};
use super::topic::TopicIndex;
use crate::group::{OrderEvent, OrderedRun};

/// The index and commit time of the entry that produced an event.
#[derive(Clone, Copy, Debug)]
struct EntryInfo {
    index: u64,
    commit_time_ms: u64,
}

/// A store's in-memory state: which messages it has in each [origin log](crate#logs), and which IDs they have in their
/// topics.
///
/// The catalog does no I/O. The message-store service passes in new messages, completed disk writes, and
/// [order events](crate#events), the notices in which a Raft group announces new IDs and topics. The catalog appends
/// the database rows to write ([`RowWrite`]) and the actions to take ([`CatalogEffect`]) to vectors that the caller
/// supplies.
///
/// Order events are applied in two steps:
/// - [`Catalog::stage`] validates the events when they arrive, and produces the rows to write.
/// - [`Catalog::publish`] makes their effects visible to readers and to reports.
///
/// New message IDs may be published before their rows are durable, because after a crash the store would receive the
/// same events again.
///
/// The store also reports its *event index*, the Raft index up to which it has the order events on disk. The group may
/// drop those events in response, so a new event index is published only after the rows are durable.
#[derive(Clone, Debug)]
pub struct Catalog {
    logs: LogCatalog,
    topics: TopicCatalog,
    groups: GroupCatalog,
    producers: ProducerTracker,
    buckets: BucketCatalog,
}

impl Catalog {
    /// Creates the state of a store without data.
    ///
    /// `indexed` has one flag for each [bucket](crate#logs) (shard of topics) of the cluster, which is `true` if the
    /// store keeps that bucket. `group_count` is the number of Raft groups that assign message IDs.
    pub fn new(indexed: Vec<bool>, group_count: u16) -> Self {
        let count = GroupCount(group_count);
        Self {
            logs: LogCatalog::new(count),
            topics: TopicCatalog::default(),
            groups: GroupCatalog::new(count),
            producers: ProducerTracker::default(),
            buckets: BucketCatalog::new(indexed),
        }
    }

    /// Finishes loading the catalog at startup. Call it after all rows on disk have been passed to the `recover_*`
    /// methods of its logs, topics and groups. Appends the disk reads and deletions that the caller must start to
    /// `effects`.
    pub fn recovered(&mut self, effects: &mut Vec<CatalogEffect>) {
        let topics: Vec<TopicId> = self.topics.ids_from(TopicId(0)).collect();
        for id in topics {
            self.topics.advance(id, &mut self.logs, effects);
            effects.extend(self.may_purge(id).then_some(CatalogEffect::Purge(id)));
        }
        self.logs.group_numbers().for_each(|group| self.groups.add(group));
        effects.extend(self.groups.numbers().map(CatalogEffect::PurgeDiscarded));
        self.logs.recovered(effects);
    }

    /// Returns the logs of messages ([origin logs](crate#logs)) that this store writes or replicates.
    pub fn logs(&self) -> &LogCatalog {
        &self.logs
    }

    /// Returns the logs of messages ([origin logs](crate#logs)) that this store writes or replicates, for modification.
    pub fn logs_mut(&mut self) -> &mut LogCatalog {
        &mut self.logs
    }

    /// Returns how much of one [origin log](crate#logs) this store has, and how much of it has message IDs. `no` is the
    /// store's own number for the log. Shorthand for [`LogCatalog::log`].
    pub fn log(&self, no: LogNo) -> &LogState {
        self.logs.log(no)
    }

    /// Like [`Catalog::log`], but for modification: returns this store's progress on the [origin log](crate#logs) that
    /// it numbers `no`.
    pub fn log_mut(&mut self, no: LogNo) -> &mut LogState {
        self.logs.log_mut(no)
    }

    /// Returns the store's topics.
    pub fn topics(&self) -> &TopicCatalog {
        &self.topics
    }

    /// Returns the store's topics, for modification.
    pub fn topics_mut(&mut self) -> &mut TopicCatalog {
        &mut self.topics
    }

    /// Returns the store's state for a topic, if it has any. Shorthand for [`TopicCatalog::get`].
    pub fn topic(&self, id: TopicId) -> Option<&TopicIndex> {
        self.topics.get(id)
    }

    /// Returns, for each Raft group that assigns message IDs, how much of its output ([order events](crate#events)) the
    /// store has processed.
    pub fn groups(&self) -> &GroupCatalog {
        &self.groups
    }

    /// Returns, for modification, how much of each Raft group's output ([order events](crate#events)) the store has
    /// processed.
    pub fn groups_mut(&mut self) -> &mut GroupCatalog {
        &mut self.groups
    }

    /// Returns the store's view of the sequence numbers that producers have used, with which it recognizes duplicates.
    pub fn producers(&self) -> &ProducerTracker {
        &self.producers
    }

    /// Returns the store's view of the sequence numbers that producers have used, for modification.
    pub fn producers_mut(&mut self) -> &mut ProducerTracker {
        &mut self.producers
    }

    /// Returns, for each [bucket](crate#logs) (shard of topics), whether this store keeps it, is gaining it or is
    /// deleting it.
    pub fn buckets(&self) -> &BucketCatalog {
        &self.buckets
    }

    /// Returns, for modification, whether this store keeps, gains or deletes each [bucket](crate#logs) (shard of
    /// topics).
    pub fn buckets_mut(&mut self) -> &mut BucketCatalog {
        &mut self.buckets
    }

    /// Returns `true` if this store accepts the messages of `bucket` (a shard of topics), because it keeps the bucket
    /// or is gaining it in a resize.
    pub fn holds(&self, bucket: Bucket) -> bool {
        matches!(self.buckets.state(bucket), BucketState::Gaining | BucketState::Indexed)
    }

    /// Returns `true` if this store keeps the index of `bucket` (a shard of topics) up to date. The index maps message
    /// IDs to stored messages. A store that is still copying it from another store returns `false`.
    pub fn is_indexed(&self, bucket: Bucket) -> bool {
        self.buckets.state(bucket) == BucketState::Indexed
    }

    /// Returns the [buckets](crate#logs) (shards of topics) that belong to the Raft group with the number `group`, and
    /// whose messages this store [accepts](Self::holds). They are in ascending order.
    pub fn held_in(&self, group: u16) -> impl Iterator<Item = Bucket> + '_ {
        let buckets = self.buckets.iter().map(|(bucket, _)| bucket);
        let of_group = buckets.skip(group.into()).step_by(self.groups.count().into());
        of_group.filter(|bucket| self.holds(*bucket))
    }

    /// Builds the summary that this store sends once per second to the Raft group with the number `group`. The group's
    /// leader uses it to decide when it may drop old [order events](crate#events) and make the length of a log final.
    pub fn progress(&self, group: u16) -> StoreProgress {
        self.logs.progress(group, self.groups.event_index(group))
    }

    /// Notes that a disk write has made the messages of the [origin log](crate#logs) `no` durable up to, but excluding,
    /// position `end`. Those that have IDs become readable. Appends the actions that the caller must take to `effects`.
    pub fn written(&mut self, no: LogNo, end: Sequence, effects: &mut Vec<CatalogEffect>) {
        let Some(waiting) = self.logs.written(no, end) else { return };
        for topic in waiting {
            self.topics.advance(topic, &mut self.logs, effects);
        }
        self.logs.durable_end_changed(no, effects);
        effects.push(CatalogEffect::Reportable(no));
    }

    /// Passes in the part of a topic's index that the caller has read from disk for a [`CatalogEffect::LoadIndex`]. The
    /// index maps message IDs to log positions, and the catalog needs it to find out which messages have become
    /// readable.
    ///
    /// `runs` must be consecutive and start with the one that contains the requested message ID. Appends the actions
    /// that the caller must take next to `effects`.
    pub fn index_loaded(&mut self, id: TopicId, runs: Vec<IndexRun>, effects: &mut Vec<CatalogEffect>) {
        self.topics.index_loaded(id, runs, &mut self.logs, effects);
    }
}

/// Order events.
impl Catalog {
    /// Validates and records the results of one entry of the Raft group `group` ([order events](crate#events), such as
    /// new message IDs), without making them visible to readers yet. An entry that was passed in before is ignored.
    ///
    /// Appends the database rows to write to `rows`, and the changes to pass to [`Catalog::publish`] to `changes`.
    ///
    /// # Errors
    /// Returns [`InconsistentEvent`] if an event does not follow from the earlier ones, for example because of a gap in
    /// the IDs. The caller must still write `rows`, and must request the events again from
    /// [`GroupCatalog::events_from`].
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
        let bucket = self.bucket_of(group, &event)?;
        let is_indexed = bucket.is_some_and(|bucket| self.is_indexed(bucket));
        let is_copied = bucket.is_some_and(|bucket| at.index <= self.buckets.copied_index(bucket));
        let is_for_group = matches!(
            event,
            OrderEvent::IncarnationsEnded { .. }
                | OrderEvent::DurableEverywhere { .. }
                | OrderEvent::Cutover { .. }
        );
        if !is_indexed && !is_for_group {
            self.groups.skip(group, at.index);
            // The numbers of untracked logs are still maintained, because later events refer to them.
            let is_untracked_close = matches!(event, OrderEvent::LogClosed { .. }) && bucket.is_none();
            if !is_untracked_close && !matches!(event, OrderEvent::LogOpened { .. }) {
                return Ok(());
            }
        }
        match event {
            // Repeating these would undo the later events that the copy includes. All others have no effect twice.
            OrderEvent::TopicConfigured { .. }
            | OrderEvent::ProducersForgotten { .. }
            | OrderEvent::Compacted { .. }
            | OrderEvent::Archived { .. }
            | OrderEvent::OpenFrom { .. }
                if is_copied => {}
            OrderEvent::TopicCreated { topic, name, options, .. } => {
                self.topics.stage_created(topic, name, options, rows);
            }
            OrderEvent::TopicDeleted { topic } => self.stage_deleted(group, at.index, topic, rows),
            OrderEvent::TopicConfigured { topic, options, .. } => {
                self.topics.stage_options(topic, options, rows)
            }
            OrderEvent::Compacted { topic, compaction } => {
                self.topics.stage_compaction(topic, compaction, rows)
            }
            OrderEvent::Archived { topic, state, objects } => {
                self.topics.stage_archived(topic, state, &objects, rows);
                changes.push(StagedChange::Trimmed { topic });
            }
            OrderEvent::OpenFrom { topic, first, ended_ms } => {
                self.topics.stage_open_from(topic, first, ended_ms, rows);
                changes.push(StagedChange::OpenFrom { topic });
            }
            OrderEvent::Aborted { topic, ids } => self.topics.stage_aborted(topic, ids, rows),
            OrderEvent::LogOpened { number, log, predecessor } => {
                self.logs.stage_opened(group, number, log, predecessor, is_indexed, rows);
            }
            OrderEvent::Ordered { number, from, runs, .. } => {
                if let Some(log) = self.logs.resolve_number(group, number)? {
                    self.stage_ordered(at, (log, from), runs, rows, changes)?;
                }
            }
            OrderEvent::IncarnationsEnded { node, counter } => {
                self.logs.stage_ended_incarnations(group, node, counter, rows);
            }
            OrderEvent::LogClosed { number, end, .. } => self.logs.stage_closed(group, number, end, rows)?,
            OrderEvent::LogCut { log, end } => {
                // The watermarks pass the lost records once the log's row is on disk, where reads look it up.
                self.topics.resume_after_write(self.logs.stage_cut(&log, end, rows));
            }
            OrderEvent::ProducersForgotten { topic, producers } => {
                for producer in producers {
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
            OrderEvent::Cutover { map_version } => self.groups.stage_cutover(group, map_version),
        }
        Ok(())
    }

    /// Returns the bucket that an event concerns. Returns `None` if it concerns the whole group, or a log that this
    /// store does not track.
    fn bucket_of(&self, group: u16, event: &OrderEvent) -> Result<Option<Bucket>, InconsistentEvent> {
        Ok(match event {
            OrderEvent::Ordered { number, .. } | OrderEvent::LogClosed { number, .. } => {
                self.logs.resolve_number(group, *number)?.map(|log| self.log(log).log_id.bucket)
            }
            _ => event.bucket(),
        })
    }

    /// Stages the deletion of a topic by the event at `index`.
    fn stage_deleted(&mut self, group: u16, index: u64, topic: TopicId, rows: &mut Vec<RowWrite>) {
        if self.topics.stage_deleted(topic, index, rows) {
            self.producers.delete(topic);
            rows.push(RowWrite::ForgetProducers(topic));
        }
        // The copy of another bucket can be ahead of the events, and have announced that this one is durable
        // everywhere. The purge must still wait for the topic's last index rows.
        if self.may_purge(topic) {
            self.groups.schedule_purge(group, topic, index);
        }
    }

    fn stage_ordered(
        &mut self,
        at: EntryInfo,
        (log, from): (LogNo, Sequence),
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
                self.groups.stage_discarded(group, at.index);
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
        let (topic, producer) = (run.topic, first.producer);
        let is_new = self.producers.record_sequenced(topic, first, run.count);
        if !run.is_duplicate() {
            rows.push(RowWrite::Sequences { topic, first, first_id: run.first_id, count: run.count });
        }
        // A store learns the sequence numbers of restored messages only from their duplicates.
        if is_new || !run.is_duplicate() {
            rows.push(RowWrite::Producer { topic: topic.base(), producer });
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

    /// Makes the changes that [`Catalog::stage`] has prepared, such as new message IDs, visible to readers and to the
    /// store's reports. Appends the actions that the caller must take to `effects`.
    pub fn publish(&mut self, changes: &[StagedChange], effects: &mut Vec<CatalogEffect>) {
        for change in changes {
            match change {
                StagedChange::Ordered { log, from, runs } => self.publish_ordered(*log, *from, runs, effects),
                StagedChange::EventIndex { group, index } => {
                    self.topics.index_written(&mut self.logs, effects);
                    self.groups.publish_index(*group, *index, effects);
                }
                StagedChange::Trimmed { topic } => self.topics.advance(*topic, &mut self.logs, effects),
                StagedChange::OpenFrom { .. } => {}
                StagedChange::Copied { logs, topics, event_index } => {
                    for &(topic, _) in topics {
                        self.groups.resume_purge(topic, *event_index);
                    }
                    self.publish_copy(logs, topics, effects);
                }
            }
        }
    }

    fn publish_ordered(
        &mut self,
        log: LogNo,
        from: Sequence,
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
    /// Adds topics and message IDs that were copied from another store, for some [buckets](crate#logs) of the Raft
    /// group `group`.
    ///
    /// A store normally learns of topics and IDs from [order events](crate#events), the stream of results that the Raft
    /// group sends. The group retains only recent events, so a store that is new or was down for long copies the
    /// outcome of the older ones from another store. If an event arrives later that the copy already includes, the
    /// catalog skips it.
    ///
    /// Appends the database rows to write to `rows`, and the changes to pass to [`Catalog::publish`] to `changes`.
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
            if !self.holds(topic.bucket()) {
                continue;
            }
            for producer in self.producers.forget_all(topic) {
                if !copied.producers.contains_key(&(topic, producer)) {
                    rows.push(RowWrite::ForgetProducer { topic, producer });
                }
            }
            topics.push((topic, source.next));
            self.topics.stage_copy(source, copied.objects.get(&topic).map_or(&[], Vec::as_slice), rows);
            self.groups.suspend_purge(group, topic);
        }
        for ((topic, producer), sequences) in copied.producers {
            self.producers.recover(topic, producer, sequences);
            rows.push(RowWrite::Producer { topic, producer });
        }
        self.stage_durable_everywhere(group, copied.event_index, copied.durable_everywhere, rows);
        let mut logs = Vec::new();
        for source in copied.logs {
            if self.logs.stage_copy(group, source, rows) {
                logs.push((source.log, source.first_unordered));
            }
        }
        for (node, counter) in copied.incarnations_ended {
            self.logs.stage_ended_incarnations(group, node, counter, rows);
        }
        changes.push(StagedChange::Copied { logs, topics, event_index: copied.event_index });
    }

    /// Finishes copying the topics and message IDs of the Raft group `group` from other stores. Call it after
    /// [`Catalog::stage_copy`] has been called for all of the group's buckets.
    ///
    /// The store then continues with the group's own results ([order events](crate#events)) after Raft index `index`.
    /// Each bucket's copy must therefore include the effects of all entries up to `index`.
    pub fn end_copy(
        &mut self,
        group: u16,
        index: u64,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) {
        rows.push(RowWrite::Copying { group, upto: None });
        self.groups.stage_index(group, index, rows, changes);
        self.end_gain(group, rows, changes);
    }

    fn publish_copy(
        &mut self,
        logs: &[(LogNo, Sequence)],
        topics: &[(TopicId, MessageId)],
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

/// Gaining and losing buckets. Each method appends the database rows to write to `rows`.
impl Catalog {
    /// Starts to accept the messages of a [bucket](crate#logs) (shard of topics) that a resize has assigned to this
    /// store. Appends the database row to write to `rows`.
    ///
    /// The bucket becomes [`BucketState::Gaining`], and the caller must copy its index from another store. If the store
    /// has not applied any event of the bucket's Raft group yet, it needs no copy, and the bucket becomes
    /// [`BucketState::Indexed`].
    ///
    /// # Panics
    /// Panics unless the bucket is [`BucketState::Absent`] or [`BucketState::Stranded`].
    pub fn gain_bucket(&mut self, bucket: Bucket, rows: &mut Vec<RowWrite>) {
        let (group, before) = (self.groups.group_of(bucket), self.buckets.state(bucket));
        assert!(matches!(before, BucketState::Absent | BucketState::Stranded), "{bucket:?} is {before:?}");
        let event_index = self.groups.events_from(group) - 1;
        let is_current = event_index == 0 && before == BucketState::Absent;
        let state = if is_current { BucketState::Indexed } else { BucketState::Gaining };
        self.buckets.set(bucket, state, self.buckets.copied_index(bucket), rows);
        self.groups.skip(group, event_index);
    }

    /// Finishes gaining the [buckets](crate#logs) (shards of topics) of the Raft group `group` whose index this store
    /// has copied from other stores. From now on, the store updates their index from the group's
    /// [order events](crate#events).
    ///
    /// Each copy must include the events up to [`GroupCatalog::skipped_index`]. The caller must then reconnect to the
    /// group, because a new stream starts with the numbers by which events refer to those buckets' logs.
    pub fn end_gain(&mut self, group: u16, rows: &mut Vec<RowWrite>, changes: &mut Vec<StagedChange>) {
        let gained: Vec<Bucket> = self.held_in(group).filter(|bucket| !self.is_indexed(*bucket)).collect();
        for &bucket in &gained {
            self.buckets.set(bucket, BucketState::Indexed, self.buckets.copied_index(bucket), rows);
        }
        if !gained.is_empty() {
            // Starts the purges and index reads that the copy has scheduled, even if the group is idle.
            changes.push(StagedChange::EventIndex { group, index: self.groups.events_from(group) - 1 });
        }
    }

    /// Stops accepting the messages of a [bucket](crate#logs) (shard of topics), but keeps its data. Use it if the
    /// cluster map no longer assigns the bucket to this store, and nothing proves that other stores have its messages.
    /// Appends the database row to write to `rows`.
    pub fn strand_bucket(&mut self, bucket: Bucket, rows: &mut Vec<RowWrite>) {
        let event_index = self.groups.events_from(self.groups.group_of(bucket)) - 1;
        self.buckets.set(
            bucket,
            BucketState::Stranded,
            event_index.max(self.buckets.copied_index(bucket)),
            rows,
        );
    }

    /// Starts to delete `buckets` (shards of topics) that a resize has moved to other stores. Removes their logs,
    /// topics and producers from memory, appends the database rows to write to `rows`, and returns the topics.
    ///
    /// The caller must have dropped its own references to the logs. It must delete the buckets' data from disk, and
    /// then call [`BucketCatalog::stage_deleted`].
    pub fn drop_buckets(&mut self, buckets: &BTreeSet<Bucket>, rows: &mut Vec<RowWrite>) -> Vec<TopicId> {
        for &bucket in buckets {
            self.buckets.set(bucket, BucketState::Deleting, 0, rows);
        }
        self.logs.drop_buckets(buckets, rows);
        self.producers.drop_buckets(buckets);
        self.topics.drop_buckets(buckets)
    }

    /// Forgets how far this store has processed the output of the Raft group `group`. Call it when the store keeps none
    /// of the group's topics any more, so that it starts afresh if it gains some again. Appends the database change to
    /// `rows`.
    pub fn leave_group(&mut self, group: u16, rows: &mut Vec<RowWrite>) {
        self.groups.remove(group);
        rows.push(RowWrite::ForgetGroup(group));
    }
}

/// Purges, which delete trimmed and discarded records from disk.
impl Catalog {
    /// Returns `true` if the topic has trimmed records on disk, or is deleted and may be removed entirely.
    pub(super) fn may_purge(&self, id: TopicId) -> bool {
        self.topics.get(id).is_some_and(|topic| topic.may_purge(self.groups.durable_everywhere_of(id)))
    }

    /// Starts to delete the expired messages of a topic from disk, or all its messages if the topic is deleted. Pass
    /// the result to [`Catalog::next_purge_batch`].
    ///
    /// Returns `None` if there is nothing to delete, or if the store has not yet saved the Raft group's decision that
    /// allows the deletion. In the second case, the catalog emits [`CatalogEffect::Purge`] once it has.
    pub fn begin_purge(&self, id: TopicId) -> Option<PurgePlan> {
        let topic = self.topics.get(id).filter(|_| self.groups.may_begin_purge(id))?;
        PurgePlan::new(id, topic, self.groups.durable_everywhere_of(id), || self.logs.snapshot_durable_ends())
    }

    /// Selects the next batch of a topic's records to delete from disk, and counts them as deleted.
    ///
    /// To delete a batch:
    /// 1. Get `plan` from [`Catalog::begin_purge`].
    /// 2. Read the topic's index entries from disk, starting at message ID [`PurgePlan::from`].
    /// 3. Call this method with those entries as `runs`. Set `all` if they reach the end of the index.
    /// 4. Delete the returned batch from disk.
    ///
    /// Returns `None` if `plan` is outdated, because another batch was deleted since step 1.
    pub fn next_purge_batch(&mut self, plan: &PurgePlan, runs: &[IndexRun], all: bool) -> Option<PurgeBatch> {
        self.topics.get(plan.topic).filter(|topic| topic.purged_below == plan.from)?;
        let (page, purged_below) =
            plan.next_page(runs, all, |snapshot, log, end| self.logs.was_durable(snapshot, log, end));
        self.topics.record_purged(plan.topic, purged_below, page.whole_topic);
        Some(page)
    }

    /// Returns the records of `runs` that `plan` may delete and that are on disk, and the message ID at which the next
    /// page starts. A store that cannot receive the missing records uses this to delete those that follow them.
    ///
    /// Nothing counts as deleted, so [`Catalog::next_purge_batch`] selects the same records again later.
    pub fn stored_records(
        &self,
        plan: &PurgePlan,
        runs: &[IndexRun],
    ) -> (Vec<(LogNo, Range<Sequence>)>, MessageId) {
        plan.stored_records(runs, |snapshot, log| self.logs.deletable_end(snapshot, log))
    }

    /// Returns the number of the topic's messages that are trimmed or deleted, and have not been purged yet. A deleted
    /// topic also counts while its purge waits for another datacenter.
    pub fn unpurged_messages(&self, id: TopicId) -> u64 {
        let Some(topic) = self.topics.get(id) else { return 0 };
        let until = if topic.deleted { topic.staged_next } else { topic.earliest() };
        until.saturating_since(topic.purged_below)
    }

    /// Plans the compaction of a log's reverse index, whose rows map log positions to message IDs. Adjacent rows whose
    /// messages have all expired can be replaced with one row, so that the index does not grow forever.
    ///
    /// `orders` and `markers` are as for [`Catalog::first_to_keep`], but `orders` may have gaps. `kept_until` holds the
    /// IDs that earlier plans have returned in [`MergePlan::kept`], keyed by the row's first position.
    ///
    /// The row of a discarded push is needed to look up the push's receipt. It is therefore kept until a later message
    /// of its topic has been trimmed, by which time the original of a duplicate has been trimmed too.
    pub fn plan_merge(
        &self,
        orders: &[(Sequence, OrderedRun)],
        markers: &BTreeMap<Sequence, Discarded>,
        kept_until: &BTreeMap<Sequence, MessageId>,
    ) -> MergePlan {
        let mut plan = MergePlan::default();
        // The end of the previous row, if that row is trimmed.
        let mut trimmed_end = None;
        for (at, &(seq, run)) in orders.iter().enumerate() {
            let mut is_trimmed = self.trimmed_count(&run, markers.get(&seq)) == run.count;
            if run.is_discarded()
                && let Some(topic) = self.topics.get(run.topic)
                && !topic.may_purge_whole(self.groups.durable_everywhere_of(run.topic))
            {
                let until = kept_until.get(&seq);
                plan.kept.extend(until.is_none().then_some((seq, run, topic.staged_next)));
                is_trimmed &= until.is_some_and(|until| *until < topic.earliest());
            }
            if is_trimmed && trimmed_end == Some(seq) {
                match plan.merged.last_mut() {
                    Some(rows) if rows.end == at => rows.end += 1,
                    _ => plan.merged.push(at - 1..at + 1),
                }
            }
            trimmed_end = is_trimmed.then_some(seq + run.count);
        }
        plan
    }

    /// Returns the position of the first message (record) of an [origin log](crate#logs), at or after `from`, that must
    /// still be kept. A record must be kept until its Raft group allows the deletion, for example because the message
    /// has expired.
    ///
    /// A store uses this, for example, to verify a peer's claim that some records are deleted and can be skipped.
    ///
    /// The caller reads `orders` and `markers` from disk. Both are keyed by the first position of a range of records:
    /// - `orders` holds the topics and message IDs of the log's records, starting with the range that contains `from`.
    /// - `markers` holds the ranges of records that got no ID and have not been deleted from disk yet.
    pub fn first_to_keep(
        &self,
        from: Sequence,
        orders: &[(Sequence, OrderedRun)],
        markers: &BTreeMap<Sequence, Discarded>,
    ) -> Sequence {
        let mut at = from;
        for (nth, (seq, run)) in orders.iter().enumerate().filter(|(_, (seq, run))| *seq + run.count > from) {
            let mut trimmed_end = *seq + self.trimmed_count(run, markers.get(seq));
            // Discarded records are deleted early if the later messages of their batch expire first. The row of those
            // messages names no topic once it is merged, so any topic counts.
            if run.is_discarded() && trimmed_end == *seq {
                let mut later = orders[nth..].iter().map(|(_, later)| later);
                let later = later.find(|later| later.topic == TRIMMED_TOPIC || !later.is_discarded());
                if later.is_some_and(|later| self.is_expired(later.topic, later.first_id)) {
                    trimmed_end += run.count;
                }
            }
            if *seq > at || trimmed_end <= at {
                break;
            }
            at = trimmed_end;
            if trimmed_end < *seq + run.count {
                break;
            }
        }
        at
    }

    /// Returns `true` if the message `id` of `topic` may be deleted from disk, because it is trimmed or its topic is
    /// deleted in every datacenter.
    pub fn is_expired(&self, topic: TopicId, id: MessageId) -> bool {
        self.trimmed_count(&OrderedRun { topic, first_id: id, count: 1, producer_seq: None }, None) > 0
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
        let earliest = topic.map_or(MessageId::FIRST, TopicIndex::earliest);
        earliest.saturating_since(run.first_id).min(run.count)
    }
}
