//! The catalog's ordering groups: how far each group's events have been processed, and the purges that wait
//! for them.

use std::collections::BTreeMap;

use trunkline_types::{Bucket, TopicId};

use crate::store::effects::{CatalogEffect, RowWrite, StagedChange};

/// Maps buckets to ordering groups. The field is the number of groups.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupCount(pub(super) u16);

impl GroupCount {
    pub(super) fn group_of(self, bucket: Bucket) -> u16 {
        bucket.0 % self.0
    }
}

/// A store's progress in the events of one ordering group. All numbers but `cutover` are Raft indexes.
#[derive(Clone, Debug, Default)]
struct GroupProgress {
    /// The events up to this index have been staged.
    staged_index: u64,
    /// The events up to this index are durable.
    durable_index: u64,
    /// The events up to this index are durable in every datacenter.
    durable_everywhere: u64,
    /// No later event concerns a bucket that the store is gaining, as far as the events have been staged.
    skipped_index: u64,
    /// The map version of the latest staged cutover. It is not saved, because every session repeats it.
    cutover: u64,
    /// Topics to purge, each once the events up to the given index are durable.
    pending_purges: BTreeMap<TopicId, u64>,
    /// The index whose events must be durable before discarded records are purged.
    pending_discard_purge: Option<u64>,
}

/// Tracks how far a store has processed the output of each [ordering group](crate#ordering), a Raft group that assigns
/// message IDs. The output is a stream of [order events](crate#events), such as new IDs and new topics. Methods
/// identify a group by its number.
#[derive(Clone, Debug)]
pub struct GroupCatalog {
    count: GroupCount,
    groups: BTreeMap<u16, GroupProgress>,
}

impl GroupCatalog {
    pub(super) fn new(count: GroupCount) -> Self {
        Self { count, groups: BTreeMap::new() }
    }

    /// Returns the number of the Raft group that assigns the message IDs of `bucket`, a shard of the topics.
    pub fn group_of(&self, bucket: Bucket) -> u16 {
        self.count.group_of(bucket)
    }

    /// Returns the Raft index from which this store must request the results of the group's entries
    /// ([order events](crate#events), such as new message IDs). It has received all earlier ones.
    pub fn events_from(&self, group: u16) -> u64 {
        self.groups.get(&group).map_or(0, |group| group.staged_index) + 1
    }

    /// Returns the Raft index up to which this store has saved the results of the group's entries
    /// ([order events](crate#events), such as new message IDs) to disk, or 0 if it has saved none.
    pub fn event_index(&self, group: u16) -> u64 {
        self.groups.get(&group).map_or(0, |group| group.durable_index)
    }

    /// Returns the Raft index up to which every datacenter is known to have saved the results of the group's entries
    /// ([order events](crate#events)). The duplicates and deleted topics of those entries may be removed from disk.
    pub fn durable_everywhere(&self, group: u16) -> u64 {
        self.groups.get(&group).map_or(0, |group| group.durable_everywhere)
    }

    /// Returns the Raft index of the last [order event](crate#events) that this store may have ignored, because it had
    /// no index yet of a bucket that it gains in a resize. The index that the store copies from another store must be
    /// at least this recent.
    pub fn skipped_index(&self, group: u16) -> u64 {
        self.groups.get(&group).map_or(0, |group| group.skipped_index)
    }

    /// Returns the version of the cluster map in the latest [cutover](crate#resizing) that this store has received from
    /// the Raft group since it started, or 0. The store then knows all message IDs that the group assigned under older
    /// maps.
    pub fn cutover_version(&self, group: u16) -> u64 {
        self.groups.get(&group).map_or(0, |group| group.cutover)
    }

    /// Notes that this store has received the results of all of the group's entries ([order events](crate#events)) up
    /// to Raft index `index`. Does nothing if it had already noted this index or a higher one.
    ///
    /// Otherwise appends a database row that saves the index to `rows`, and the matching change to `changes`. The
    /// caller must write the row, and pass the change to [`Catalog::publish`](crate::store::Catalog::publish) once the
    /// row is durable.
    pub fn stage_index(
        &mut self,
        group: u16,
        index: u64,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) {
        let state = self.group_mut(group);
        if index > state.staged_index {
            state.staged_index = index;
            rows.push(RowWrite::EventIndex { group, index });
            changes.push(StagedChange::EventIndex { group, index });
        }
    }

    /// Restores, at startup, the Raft index up to which this store has saved the results of a group's entries
    /// ([order events](crate#events)).
    pub fn recover_event_index(&mut self, group: u16, event_index: u64) {
        let group = self.group_mut(group);
        (group.staged_index, group.durable_index) = (event_index, event_index);
        group.skipped_index = event_index;
    }

    /// Restores, at startup, the Raft index up to which every datacenter has saved the results of a group's entries
    /// ([order events](crate#events)).
    pub fn recover_durable_everywhere(&mut self, group: u16, index: u64) {
        self.group_mut(group).durable_everywhere = index;
    }

    /// Adds a group without any progress, unless it is known.
    pub(super) fn add(&mut self, group: u16) {
        self.group_mut(group);
    }

    /// Returns the number of ordering groups in the cluster.
    pub(super) fn count(&self) -> u16 {
        self.count.0
    }

    /// Removes all progress of a group.
    pub(super) fn remove(&mut self, group: u16) {
        self.groups.remove(&group);
    }

    /// Notes that some bucket lacks the events up to `index`.
    pub(super) fn skip(&mut self, group: u16, index: u64) {
        let state = self.group_mut(group);
        state.skipped_index = state.skipped_index.max(index);
    }

    pub(super) fn stage_cutover(&mut self, group: u16, map_version: u64) {
        let state = self.group_mut(group);
        state.cutover = state.cutover.max(map_version);
    }

    /// Returns the numbers of the known groups.
    pub(super) fn numbers(&self) -> impl Iterator<Item = u16> + '_ {
        self.groups.keys().copied()
    }

    /// Returns the index up to which the events of the topic's group are durable in every datacenter.
    pub(super) fn durable_everywhere_of(&self, topic: TopicId) -> u64 {
        self.durable_everywhere(self.group_of(topic.bucket()))
    }

    /// Stages the event at `index`, which announces that the events up to `durable_index` are durable in
    /// every datacenter. Returns `true` if that is new.
    pub(super) fn stage_durable_everywhere(
        &mut self,
        group: u16,
        index: u64,
        durable_index: u64,
        rows: &mut Vec<RowWrite>,
    ) -> bool {
        let state = self.group_mut(group);
        let is_new = durable_index > state.durable_everywhere;
        if is_new {
            (state.durable_everywhere, state.pending_discard_purge) = (durable_index, Some(index));
            rows.push(RowWrite::DurableEverywhere { group, index: durable_index });
        }
        is_new
    }

    /// Notes that the event at `index` has discarded records. Schedules their purge if an index copy has already
    /// announced that this event is durable everywhere.
    pub(super) fn stage_discarded(&mut self, group: u16, index: u64) {
        let state = self.group_mut(group);
        if index <= state.durable_everywhere {
            state.pending_discard_purge = state.pending_discard_purge.max(Some(index));
        }
    }

    /// Schedules a purge of `topic` for when the group's events up to `index` are durable.
    pub(super) fn schedule_purge(&mut self, group: u16, topic: TopicId, index: u64) {
        self.group_mut(group).pending_purges.insert(topic, index);
    }

    /// Prevents purges of `topic` until [`Self::resume_purge`]. A purge that read the topic's index while copied rows are
    /// being written would miss their records, and never return to them.
    pub(super) fn suspend_purge(&mut self, group: u16, topic: TopicId) {
        self.schedule_purge(group, topic, u64::MAX);
    }

    /// Schedules a suspended purge for when the events up to `index` are durable, unless a later event has scheduled it.
    pub(super) fn resume_purge(&mut self, topic: TopicId, index: u64) {
        let group = self.groups.get_mut(&self.group_of(topic.bucket()));
        if let Some(pending @ &mut u64::MAX) = group.and_then(|group| group.pending_purges.get_mut(&topic)) {
            *pending = index;
        }
    }

    /// Returns `true` if the topic's group is known, and no purge of the topic waits for its events.
    pub(super) fn may_begin_purge(&self, topic: TopicId) -> bool {
        let group = self.groups.get(&self.group_of(topic.bucket()));
        group.is_some_and(|group| !group.pending_purges.contains_key(&topic))
    }

    /// Records that the events up to `index` are durable, and requests the purges that were waiting for them.
    pub(super) fn publish_index(&mut self, group: u16, index: u64, effects: &mut Vec<CatalogEffect>) {
        // The store may have left the group while the write was in flight.
        let Some(state) = self.groups.get_mut(&group) else { return };
        state.durable_index = state.durable_index.max(index.min(state.staged_index));
        let durable_index = state.durable_index;
        let due = state.pending_purges.extract_if(.., |_, index| *index <= durable_index);
        effects.extend(due.map(|(topic, _)| CatalogEffect::Purge(topic)));
        let discard_purge = state.pending_discard_purge.take_if(|index| *index <= durable_index);
        effects.extend(discard_purge.map(|_| CatalogEffect::PurgeDiscarded(group)));
    }

    fn group_mut(&mut self, group: u16) -> &mut GroupProgress {
        self.groups.entry(group).or_default()
    }
}
