//! The catalog's topics: their metadata, their indexes and the advance of their watermarks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use rustc_hash::FxHashMap;
use trunkline_types::archive::{ArchiveState, ArchivedObject};
use trunkline_types::compaction::Compaction;
use trunkline_types::{Bucket, MessageId, Partition, Sequence, TopicId};

use super::logs::LogCatalog;
use crate::group::OrderedRun;
use crate::store::effects::{CatalogEffect, RowWrite};
use crate::store::index_rows::{Hold, IndexRun};
use crate::store::inputs::{CopiedTopic, InconsistentEvent};
use crate::store::log::LogNo;
use crate::store::topic::{TopicIndex, TransactionBounds, WatermarkStop};

/// A store's state for the topics that it replicates: their names, their options, and where their messages are stored.
///
/// A deleted topic keeps its [`TopicIndex`] until its messages have been removed from disk. After that, only its ID is
/// remembered.
#[derive(Clone, Debug, Default)]
pub struct TopicCatalog {
    /// Each message needs about a dozen lookups. The boxes keep the table small enough for the CPU's cache.
    topics: FxHashMap<TopicId, Box<TopicIndex>>,
    /// The keys of `topics`, for scans in ID order.
    ids: BTreeSet<TopicId>,
    /// The keys of the deleted topics in `topics`.
    deleted: BTreeSet<TopicId>,
    /// The partitions that are not deleted, by their topic's name.
    topic_names: BTreeMap<(String, Partition), TopicId>,
    /// Deleted topics that have been purged completely.
    purged_topics: BTreeSet<TopicId>,
    /// Topics with an index read in flight. The flag is set if index rows have become durable since, which
    /// the read may have missed.
    index_loading: BTreeMap<TopicId, bool>,
    /// Topics whose index runs were not on disk yet when they were read. They are read again after the next
    /// write.
    index_late: BTreeSet<TopicId>,
    options_version: u64,
}

/// Queries.
impl TopicCatalog {
    /// Returns the state of a topic. A deleted topic is still returned until its records have been removed from
    /// disk.
    pub fn get(&self, id: TopicId) -> Option<&TopicIndex> {
        self.topics.get(&id).map(|topic| &**topic)
    }

    /// Returns the ID of the existing topic with this name, if this store has its partition 0.
    pub fn find(&self, name: &str) -> Option<TopicId> {
        self.topic_names.get(&(name.to_owned(), Partition::FIRST)).copied()
    }

    /// Returns the IDs of all partitions of the existing topics whose names start with `prefix`.
    pub fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = TopicId> + 'a {
        let names = self.topic_names.range((prefix.to_owned(), Partition::FIRST)..);
        names.take_while(move |((name, _), _)| name.starts_with(prefix)).map(|(_, id)| *id)
    }

    /// Returns all topics in ID order, including deleted ones whose records are still on disk.
    pub fn iter(&self) -> impl Iterator<Item = (TopicId, &TopicIndex)> + '_ {
        self.ids.iter().map(|id| (*id, &*self.topics[id]))
    }

    /// Returns the IDs of [`Self::iter`] that are at least `id`, in ascending order.
    pub fn ids_from(&self, id: TopicId) -> impl Iterator<Item = TopicId> + '_ {
        self.ids.range(id..).copied()
    }

    /// Returns the deleted topics whose records are still on disk.
    pub fn deleted(&self) -> impl Iterator<Item = TopicId> + '_ {
        self.deleted.iter().copied()
    }

    /// Returns `true` if this store has learned that the topic is deleted. Its messages may still be on disk.
    pub fn is_deleted(&self, id: TopicId) -> bool {
        self.purged_topics.contains(&id) || self.deleted.contains(&id)
    }

    /// Returns the deleted topics whose records have all been removed from disk.
    pub fn purged(&self) -> impl Iterator<Item = TopicId> + '_ {
        self.purged_topics.iter().copied()
    }

    /// Returns `true` if the topic is deleted and all its records have been removed from disk.
    pub fn is_purged(&self, id: TopicId) -> bool {
        self.purged_topics.contains(&id)
    }

    /// Returns a number that grows whenever the options of a topic are set, or a topic is deleted or dropped.
    pub fn options_version(&self) -> u64 {
        self.options_version
    }

    /// Checks that the runs' IDs continue their topics without a gap.
    pub(super) fn check_ids(&self, runs: &[OrderedRun]) -> Result<(), InconsistentEvent> {
        let mut next = BTreeMap::new();
        for run in runs.iter().filter(|run| !run.is_discarded()) {
            let staged_next = self.topics.get(&run.topic).map_or(MessageId::FIRST, |topic| topic.staged_next);
            let next = next.entry(run.topic).or_insert(staged_next);
            if run.first_id != *next {
                return Err(InconsistentEvent::TopicGap {
                    topic: run.topic,
                    first: run.first_id,
                    next: *next,
                });
            }
            *next += run.count;
        }
        Ok(())
    }
}

/// Changes that come from order events.
impl TopicCatalog {
    /// Adds a newly created topic, unless it is already known. If it is restored from a backup, the IDs below the
    /// first restored one count as expired. Appends the database rows to write to `rows`.
    pub fn stage_created(&mut self, id: TopicId, name: String, options: Vec<u8>, rows: &mut Vec<RowWrite>) {
        if self.topics.contains_key(&id) || self.is_purged(id) {
            return;
        }
        self.options_version += 1;
        if !id.is_hidden() {
            self.topic_names.insert((name.clone(), id.partition()), id);
        }
        self.ids.insert(id);
        let topic = self.topics.entry(id).or_insert(Box::new(TopicIndex::new(name, options)));
        rows.extend([RowWrite::Topic(id), RowWrite::Watermark(id)]);
        let first_id = topic.options().first_id();
        if first_id > MessageId::FIRST {
            topic.recover(first_id, first_id);
            topic.trim(first_id);
            topic.purged_below = first_id;
            rows.push(RowWrite::Trim(id));
        }
    }

    /// Stages the deletion of a topic by the event at `index`. Returns `false` if the topic is unknown or
    /// already deleted.
    pub(super) fn stage_deleted(&mut self, id: TopicId, index: u64, rows: &mut Vec<RowWrite>) -> bool {
        let Some(topic) = self.topics.get_mut(&id).filter(|topic| !topic.deleted) else { return false };
        (topic.deleted, topic.deleted_at) = (true, index);
        self.deleted.insert(id);
        self.options_version += 1;
        let key = (topic.name.clone(), id.partition());
        if self.topic_names.get(&key) == Some(&id) {
            self.topic_names.remove(&key);
        }
        rows.push(RowWrite::Topic(id));
        true
    }

    pub(super) fn stage_options(&mut self, id: TopicId, options: Vec<u8>, rows: &mut Vec<RowWrite>) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.set_options(options);
            self.options_version += 1;
            rows.push(RowWrite::Topic(id));
        }
    }

    pub(super) fn stage_compaction(
        &mut self,
        id: TopicId,
        compaction: Option<Compaction>,
        rows: &mut Vec<RowWrite>,
    ) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.compaction = compaction;
            rows.push(RowWrite::Topic(id));
        }
    }

    pub(super) fn stage_archived(
        &mut self,
        id: TopicId,
        state: ArchiveState,
        objects: &[ArchivedObject],
        rows: &mut Vec<RowWrite>,
    ) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.archive_mut().apply(id, state, objects, rows);
        }
    }

    pub(super) fn stage_open_from(
        &mut self,
        id: TopicId,
        first: Option<MessageId>,
        ended_ms: Option<u64>,
        rows: &mut Vec<RowWrite>,
    ) {
        if self.is_deleted(id) {
            return;
        }
        let topic = self.get_or_insert(id);
        let end = first.unwrap_or(topic.staged_next);
        let previous = std::mem::replace(&mut topic.transactions.open_from, first);
        if let Some((start, ended_ms)) = previous.filter(|start| *start < end).zip(ended_ms) {
            topic.transactions.held_below = end;
            rows.push(RowWrite::Hold { topic: id, hold: Hold { ids: start..end, ended_ms } });
        }
        rows.push(RowWrite::Watermark(id));
    }

    pub(super) fn stage_aborted(&mut self, id: TopicId, ids: Range<MessageId>, rows: &mut Vec<RowWrite>) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.transactions.aborted_below = topic.transactions.aborted_below.max(ids.end);
            rows.extend([RowWrite::Aborted { topic: id, ids }, RowWrite::Watermark(id)]);
        }
    }

    /// Stages a trim of the IDs below `below`. Returns `false` if it removes nothing.
    pub(super) fn stage_trim(&mut self, id: TopicId, below: MessageId, rows: &mut Vec<RowWrite>) -> bool {
        let Some(topic) = self.topics.get_mut(&id).filter(|topic| below > topic.earliest()) else {
            return false;
        };
        topic.trim(below);
        rows.push(RowWrite::Trim(id));
        true
    }

    /// Stages new message IDs, which [`TopicCatalog::check_ids`] has accepted.
    pub(super) fn stage_run(
        &mut self,
        id: TopicId,
        run: IndexRun,
        commit_time_ms: u64,
        rows: &mut Vec<RowWrite>,
    ) {
        let topic = self.get_or_insert(id);
        topic.staged_next = run.end();
        rows.extend([RowWrite::Index { topic: id, run }, RowWrite::Watermark(id)]);
        if topic.record_commit_time(run.first, commit_time_ms) {
            rows.push(RowWrite::CommitTime { topic: id, id: run.first, ms: commit_time_ms });
        }
    }

    /// Stages another store's state of a topic, and the rows of archived `objects` that it has sent.
    pub(super) fn stage_copy(
        &mut self,
        source: CopiedTopic,
        objects: &[ArchivedObject],
        rows: &mut Vec<RowWrite>,
    ) {
        let id = source.topic;
        let key = (source.name.clone(), id.partition());
        if source.deleted_at == 0 && !source.name.is_empty() {
            self.topic_names.insert(key, id);
        } else if self.topic_names.get(&key) == Some(&id) {
            self.topic_names.remove(&key);
        }
        self.purged_topics.remove(&id);
        if source.deleted_at > 0 {
            self.deleted.insert(id);
        } else {
            self.deleted.remove(&id);
        }
        self.options_version += 1;
        let topic = self.get_or_insert(id);
        topic.name = source.name;
        topic.set_options(source.options);
        (topic.deleted, topic.deleted_at) = (source.deleted_at > 0, source.deleted_at);
        (topic.compaction, topic.transactions) = (source.compaction, source.transactions);
        if source.archive.is_some() || topic.archive().is_some() {
            topic.archive_mut().apply_copy(id, source.archive.unwrap_or_default(), objects, rows);
        }
        topic.trim(source.trimmed);
        // The copied rows may cover records that this store has already purged, so purge again from the start.
        topic.purged_below = MessageId::FIRST;
        topic.staged_next = topic.staged_next.max(source.next);
        topic.forget_commit_time();
        rows.extend([RowWrite::Topic(id), RowWrite::Watermark(id), RowWrite::Trim(id)]);
    }

    /// Returns the topic. If its creation has not been seen, adds it without a name or options.
    fn get_or_insert(&mut self, id: TopicId) -> &mut TopicIndex {
        self.topics.entry(id).or_insert_with(|| {
            self.ids.insert(id);
            Box::new(TopicIndex::new(String::new(), Vec::new()))
        })
    }
}

/// Watermarks. A watermark that cannot advance waits for a record in `logs`, or for a read of the index.
impl TopicCatalog {
    /// Makes staged message IDs visible to readers.
    pub(super) fn publish_run(
        &mut self,
        id: TopicId,
        run: IndexRun,
        logs: &mut LogCatalog,
        effects: &mut Vec<CatalogEffect>,
    ) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.append_run(run);
            self.advance(id, logs, effects);
        }
    }

    /// Makes the message IDs below `next`, whose index rows were copied from another store, visible to readers.
    pub(super) fn publish_copy(
        &mut self,
        id: TopicId,
        next: MessageId,
        logs: &mut LogCatalog,
        effects: &mut Vec<CatalogEffect>,
    ) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.skip_to(next);
            self.advance(id, logs, effects);
        }
    }

    /// Advances a topic's watermark as far as possible, and emits [`CatalogEffect::Readable`] if it moved.
    ///
    /// If the next record is not durable yet, the topic waits for it. If the next part of the index is not in memory,
    /// emits [`CatalogEffect::LoadIndex`], unless a load is in flight.
    pub(super) fn advance(&mut self, id: TopicId, logs: &mut LogCatalog, effects: &mut Vec<CatalogEffect>) {
        let Some(topic) = self.topics.get_mut(&id) else { return };
        let (moved, halt) = topic.advance(|no| logs.durable_end(no));
        if moved {
            effects.push(CatalogEffect::Readable(id));
        }
        match halt {
            WatermarkStop::AtEnd => {}
            WatermarkStop::Record(no, seq) => logs.log_mut(no).wait_for(seq, id),
            WatermarkStop::Index(from) => {
                if self.index_loading.insert(id, false).is_none() {
                    effects.push(CatalogEffect::LoadIndex { topic: id, from });
                }
            }
        }
    }

    /// Completes [`CatalogEffect::LoadIndex`]. `runs` are consecutive and start with the run that contains
    /// the requested ID.
    pub(super) fn index_loaded(
        &mut self,
        id: TopicId,
        runs: Vec<IndexRun>,
        logs: &mut LogCatalog,
        effects: &mut Vec<CatalogEffect>,
    ) {
        let written_since = self.index_loading.remove(&id).unwrap_or(false);
        let Some(topic) = self.topics.get_mut(&id) else { return };
        topic.loaded(runs);
        if written_since || topic.find(topic.watermark() + 1).is_some() {
            self.advance(id, logs, effects);
        } else {
            self.index_late.insert(id);
        }
    }

    /// Makes the next [`Self::index_written`] advance the watermarks of `topics`.
    pub(super) fn resume_after_write(&mut self, topics: Vec<TopicId>) {
        self.index_late.extend(topics);
    }

    /// Resumes the topics that were waiting for index rows to become durable.
    pub(super) fn index_written(&mut self, logs: &mut LogCatalog, effects: &mut Vec<CatalogEffect>) {
        self.index_loading.values_mut().for_each(|written_since| *written_since = true);
        for id in std::mem::take(&mut self.index_late) {
            self.advance(id, logs, effects);
        }
    }
}

/// Release of memory and disk space.
impl TopicCatalog {
    /// Frees memory by dropping the oldest entries of a topic's in-memory index whose records are no longer cached.
    /// Reading those messages needs the disk anyway.
    ///
    /// `is_in_memory` returns whether the record at a log and sequence is cached.
    pub fn evict_cold_runs(&mut self, id: TopicId, is_in_memory: impl Fn(LogNo, Sequence) -> bool) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.evict_cold_runs(is_in_memory);
        }
    }

    /// Removes all traces of the topics of `buckets`, and returns the IDs of those that were not purged.
    pub(super) fn drop_buckets(&mut self, buckets: &BTreeSet<Bucket>) -> Vec<TopicId> {
        let is_kept = |id: &TopicId| !buckets.contains(&id.bucket());
        self.topic_names.retain(|_, id| is_kept(id));
        self.purged_topics.retain(is_kept);
        self.index_late.retain(is_kept);
        self.deleted.retain(is_kept);
        self.topics.retain(|id, _| is_kept(id));
        self.options_version += 1;
        self.ids.extract_if(.., |id| !is_kept(id)).collect()
    }

    /// Records that the topic's records below `purged_below` are deleted from disk. If `whole_topic` is set,
    /// nothing of it is left.
    pub(super) fn record_purged(&mut self, id: TopicId, purged_below: MessageId, whole_topic: bool) {
        if whole_topic {
            self.topics.remove(&id);
            self.ids.remove(&id);
            self.deleted.remove(&id);
            self.purged_topics.insert(id);
        } else if let Some(topic) = self.topics.get_mut(&id) {
            topic.purged_below = purged_below;
        }
    }
}

/// Recovery from the rows on disk. Call these methods in the order in which they are listed.
impl TopicCatalog {
    /// Restores a topic from disk at startup. If the topic is deleted, `deleted_at` is the Raft index of its
    /// deletion.
    pub fn recover_topic(&mut self, id: TopicId, name: String, options: Vec<u8>, deleted_at: Option<u64>) {
        let mut topic = TopicIndex::new(name.clone(), options);
        let deleted = deleted_at.is_some();
        (topic.deleted, topic.deleted_at) = (deleted, deleted_at.unwrap_or(0));
        if !deleted && !name.is_empty() {
            self.topic_names.insert((name, id.partition()), id);
        }
        self.deleted.extend(deleted.then_some(id));
        self.ids.insert(id);
        self.topics.insert(id, Box::new(topic));
    }

    /// Restores a topic's latest compaction from disk at startup.
    pub fn recover_compaction(&mut self, id: TopicId, compaction: Option<Compaction>) {
        self.get_or_insert(id).compaction = compaction;
    }

    /// Restores the state of a topic's archive from disk at startup.
    pub fn recover_archive(&mut self, id: TopicId, state: ArchiveState) {
        self.get_or_insert(id).archive_mut().set_state(id, state, &mut Vec::new());
    }

    /// Restores the row of an archived object from disk at startup.
    pub fn recover_archived_object(&mut self, id: TopicId, object: ArchivedObject) {
        self.get_or_insert(id).archive_mut().insert(id, object, &mut Vec::new());
    }

    /// Restores, at startup, the ID of a deleted topic whose records have all been removed from disk.
    pub fn recover_purged_topic(&mut self, id: TopicId) {
        self.purged_topics.insert(id);
    }

    /// Restores a topic's progress from disk at startup. `next` is the first message ID that is not in the index,
    /// and `readable` is the first that this store cannot serve yet.
    pub fn recover_watermark(&mut self, id: TopicId, next: MessageId, readable: MessageId) {
        self.get_or_insert(id).recover(next, readable);
    }

    /// Restores the bounds of a topic's open and aborted transactions from disk at startup.
    pub fn recover_transactions(&mut self, id: TopicId, transactions: TransactionBounds) {
        self.get_or_insert(id).transactions = transactions;
    }

    /// Restores, at startup, how much of a topic has expired. The messages below `trimmed` have expired, and those
    /// below `purged` have also been deleted from disk.
    pub fn recover_trim(&mut self, id: TopicId, trimmed: MessageId, purged: MessageId) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.trim(trimmed);
            topic.purged_below = purged;
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::{PartitionCount, PartitionLayout};

    use super::*;

    #[test]
    fn name_finds_partition_0_and_prefix_finds_all() {
        let (layout, count) = (PartitionLayout { buckets: 2, groups: 1 }, PartitionCount::new(3).unwrap());
        let ids: Vec<TopicId> = layout.partition_ids(TopicId::new(1, Bucket(0)), count).collect();
        let (mut catalog, mut rows) = (TopicCatalog::default(), Vec::new());
        for id in &ids {
            catalog.stage_created(*id, "a.t".to_owned(), Vec::new(), &mut rows);
        }
        catalog.recover_topic(TopicId::new(2, Bucket(1)), "b".to_owned(), Vec::new(), None);
        assert_eq!(
            (catalog.find("a.t"), Vec::from_iter(catalog.with_prefix("a."))),
            (Some(ids[0]), ids.clone())
        );
        catalog.drop_buckets(&BTreeSet::from([Bucket(0)]));
        assert_eq!((catalog.find("a.t"), Vec::from_iter(catalog.with_prefix("a."))), (None, vec![ids[1]]));
        assert!(catalog.stage_deleted(ids[1], 9, &mut rows));
        assert_eq!(catalog.with_prefix("a.").count(), 0);
    }

    #[test]
    fn deleted_topic_is_listed_until_it_is_purged_or_dropped() {
        let ids = [1, 2, 3].map(|bucket| TopicId::new(1, Bucket(bucket)));
        let (mut catalog, mut rows) = (TopicCatalog::default(), Vec::new());
        catalog.recover_watermark(ids[2], MessageId::FIRST, MessageId::FIRST);
        catalog.recover_topic(ids[1], "b".to_owned(), Vec::new(), Some(4));
        catalog.stage_created(ids[0], "a".to_owned(), Vec::new(), &mut rows);
        let version = catalog.options_version();
        catalog.stage_deleted(ids[0], 9, &mut rows);
        assert!(catalog.options_version() > version);
        assert_eq!(Vec::from_iter(catalog.iter().map(|(id, _)| id)), ids);
        assert_eq!(Vec::from_iter(catalog.deleted()), ids[..2]);

        catalog.record_purged(ids[0], MessageId::FIRST, true);
        assert_eq!(catalog.drop_buckets(&BTreeSet::from([Bucket(2)])), [ids[1]]);
        assert_eq!(Vec::from_iter(catalog.ids_from(TopicId(0))), [ids[2]]);
        assert_eq!(catalog.deleted().count(), 0);
        assert_eq!(ids.map(|id| catalog.is_deleted(id)), [true, false, false]);
    }
}
