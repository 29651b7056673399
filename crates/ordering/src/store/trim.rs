//! Decides which records a store deletes from disk: trimmed messages, and, once every datacenter has the
//! event, discarded records and deleted topics. Readers see a trim at once, and the disk is purged later,
//! page by page.
//!
//! **Invariant** (I10): only a committed event removes a record. Any other missing record must be replicated.

use std::collections::BTreeMap;
use std::ops::Range;

use trunkline_types::{Lane, TopicId};

use super::catalog::{Catalog, CatalogEffect};
use super::events::{RowWrite, StagedChange};
use super::log::LogNo;
use super::topic::IndexRun;
use crate::group::OrderedRun;

/// The placeholder topic of an ordered run whose records have been deleted for any reason.
pub const TRIMMED_TOPIC: TopicId = TopicId(0);

/// Consecutive records that got no message ID, because they are duplicates or their topic is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Discarded {
    /// The number of records.
    pub count: u64,
    /// The number of the ordering group that discarded them.
    pub group: u16,
    /// The event index at which they were discarded, or a later one. They may be purged once it is durable in
    /// every datacenter.
    pub index: u64,
}

/// A snapshot of the durable ends of the large-payload logs, taken before a purge reads from disk. Records
/// written later must not be purged yet, because that read did not see their payloads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DurableEnds(BTreeMap<LogNo, u64>);

/// A purge of one topic that has been started by [`Catalog::begin_purge`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PurgePlan {
    /// The topic to purge.
    pub topic: TopicId,
    /// The message ID from which the driver must read the topic's index.
    pub from: u64,
    until: u64,
    whole_topic: bool,
    snapshot: DurableEnds,
}

/// One page of records and index rows that the driver must delete from disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PurgeBatch {
    /// The records to delete, as non-overlapping sequence ranges of each log.
    pub records: Vec<(LogNo, Range<u64>)>,
    /// The topic's index rows that start below this ID must be deleted.
    pub index_below: u64,
    /// Whether another page follows.
    pub more: bool,
    /// Whether the purge stopped at records that have not arrived yet. It must be retried later, or they
    /// would never be deleted.
    pub must_retry: bool,
    /// Whether the topic is deleted and this page removes the last of it.
    pub whole_topic: bool,
}

impl Catalog {
    pub(super) fn stage_trim(
        &mut self,
        index: u64,
        id: TopicId,
        below: u64,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) {
        let Some(topic) = self.topics.get_mut(&id).filter(|topic| below > topic.earliest()) else { return };
        topic.trim(below);
        rows.push(RowWrite::Trim(id));
        changes.push(StagedChange::Trimmed { topic: id });
        let group = self.group_of(id.bucket());
        self.group_mut(group).pending_purges.insert(id, index);
    }

    /// Stages the event at `index`, which announces that the events up to `durable_index` are durable in
    /// every datacenter.
    pub(super) fn stage_durable_everywhere(
        &mut self,
        group: u16,
        index: u64,
        durable_index: u64,
        rows: &mut Vec<RowWrite>,
    ) {
        let state = self.group_mut(group);
        if durable_index <= state.durable_everywhere {
            return;
        }
        (state.durable_everywhere, state.pending_discard_purge) = (durable_index, Some(index));
        rows.push(RowWrite::DurableEverywhere { group, index: durable_index });
        let of_group = |id: &TopicId| self.group_of(id.bucket()) == group;
        let deleted: Vec<(TopicId, u64)> = self
            .topics
            .keys()
            .filter(|id| of_group(id) && self.may_purge(**id))
            .map(|&id| (id, index))
            .collect();
        self.group_mut(group).pending_purges.extend(deleted);
    }

    /// Requests the purges that were waiting for the group's events, and their index rows, to become durable.
    pub(super) fn request_due_purges(&mut self, group: u16, effects: &mut Vec<CatalogEffect>) {
        let state = self.group_mut(group);
        let durable_index = state.durable_index;
        let due = state.pending_purges.extract_if(.., |_, index| *index <= durable_index);
        effects.extend(due.map(|(topic, _)| CatalogEffect::Purge(topic)));
        let discard_purge = state.pending_discard_purge.take_if(|index| *index <= durable_index);
        effects.extend(discard_purge.map(|_| CatalogEffect::PurgeDiscarded(group)));
    }

    /// Returns the Raft index up to which the group's events are durable in every datacenter.
    pub fn durable_everywhere(&self, group: u16) -> u64 {
        self.groups.get(&group).map_or(0, |group| group.durable_everywhere)
    }

    /// Returns `true` if the topic has trimmed records on disk, or is deleted and may be removed entirely.
    pub fn may_purge(&self, id: TopicId) -> bool {
        let Some(topic) = self.topics.get(&id) else { return false };
        topic.purged_below < topic.earliest() || self.may_purge_whole(id)
    }

    fn may_purge_whole(&self, id: TopicId) -> bool {
        let durable_everywhere = self.durable_everywhere(self.group_of(id.bucket()));
        self.topics.get(&id).is_some_and(|topic| topic.deleted && topic.deleted_at <= durable_everywhere)
    }

    /// Starts a purge of the topic. Returns `None` if there is nothing to purge, or if the triggering events
    /// are not durable yet. In the second case, [`CatalogEffect::Purge`] follows when they are.
    pub fn begin_purge(&self, id: TopicId) -> Option<PurgePlan> {
        let is_pending = self.groups.get(&self.group_of(id.bucket()))?.pending_purges.contains_key(&id);
        if is_pending || !self.may_purge(id) {
            return None;
        }
        let (topic, whole_topic) = (self.topics.get(&id)?, self.may_purge_whole(id));
        let until = if whole_topic { u64::MAX } else { topic.earliest() };
        Some(PurgePlan {
            topic: id,
            from: topic.purged_below,
            until,
            whole_topic,
            snapshot: self.snapshot_durable_ends(),
        })
    }

    /// Returns a snapshot of the current durable ends of the large-payload logs.
    pub fn snapshot_durable_ends(&self) -> DurableEnds {
        let large = self.all_open_logs().filter(|log| self.log(*log).log_id.lane == Lane::LARGE);
        DurableEnds(large.map(|log| (log, self.durable_end(log))).collect())
    }

    /// Returns `true` if `log` is durable below `end`. For a large-payload log, that must already have been
    /// true when `snapshot` was taken.
    pub fn was_durable(&self, snapshot: &DurableEnds, log: LogNo, end: u64) -> bool {
        let is_large = self.get(log).is_some_and(|log| log.log_id.lane == Lane::LARGE);
        let snapshot_end = snapshot.0.get(&log).copied().unwrap_or(if is_large { 1 } else { u64::MAX });
        end <= snapshot_end.min(self.durable_end(log))
    }

    /// Returns the next page to delete, and advances the topic's purge position. Returns `None` if `plan` is
    /// stale.
    ///
    /// `runs` are the topic's consecutive index runs from [`PurgePlan::from`] on. `all` is set if the index
    /// has no further runs.
    pub fn purge(&mut self, plan: &PurgePlan, runs: &[IndexRun], all: bool) -> Option<PurgeBatch> {
        let &PurgePlan { topic: id, from, until, whole_topic, ref snapshot } = plan;
        let topic = self.topics.get(&id).filter(|topic| topic.purged_below == from)?;
        let mut page = PurgeBatch::default();
        let mut upto = topic.purged_below;
        for run in
            runs.iter().filter(|run| run.end() > topic.purged_below).take_while(|run| run.first < until)
        {
            let (from, to) = (run.first.max(topic.purged_below), run.end().min(until));
            let records = run.seq_of(from)..run.seq_of(from) + (to - from);
            if !self.was_durable(snapshot, run.log, records.end) {
                page.must_retry = true;
                break;
            }
            page.records.push((run.log, records));
            // A row that extends beyond the trim point stays, because the remaining messages need it.
            page.index_below = if run.end() <= until { run.end() } else { run.first };
            upto = to;
        }
        page.more = upto < until && !all && !page.must_retry;
        let is_last = !page.more && !page.must_retry;
        page.records = merge_ranges(page.records);
        page.whole_topic = whole_topic && is_last;
        let topic = self.topics.get_mut(&id)?;
        topic.purged_below = if is_last && !whole_topic { until.max(upto) } else { upto };
        if page.whole_topic {
            self.topics.remove(&id);
            self.purged_topics.insert(id);
        }
        Some(page)
    }

    /// Returns the number of the run's leading records that may be deleted. `discarded` is the run's discard
    /// marker, if it has one.
    fn trimmed_count(&self, run: &OrderedRun, discarded: Option<&Discarded>) -> u64 {
        if run.topic == TRIMMED_TOPIC || self.purged_topics.contains(&run.topic) {
            return run.count;
        }
        if run.first_id == 0 {
            // Discarded records without a marker have already been purged.
            let may_purge =
                discarded.is_none_or(|discarded| discarded.index <= self.durable_everywhere(discarded.group));
            return if may_purge { run.count } else { 0 };
        }
        if self.may_purge_whole(run.topic) {
            return run.count;
        }
        let earliest = self.topics.get(&run.topic).map_or(1, super::TopicIndex::earliest);
        earliest.saturating_sub(run.first_id).min(run.count)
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

    /// Skips the log's records below `end`, which the source has deleted, but never beyond the ordered end.
    /// Returns the skipped sequences for the driver to write, or `None` if there are none.
    ///
    /// The caller must have confirmed the deletion with [`Catalog::trimmed_until`].
    pub fn skip(&mut self, no: LogNo, end: u64) -> Option<Range<u64>> {
        let log = self.find_mut(no)?;
        let (from, end) = (log.accepted_end(), end.min(log.ordered_end()));
        (end > from).then(|| {
            log.accept(from, end - from);
            from..end
        })
    }
}

/// Sorts the ranges and merges adjacent ones.
fn merge_ranges(mut ranges: Vec<(LogNo, Range<u64>)>) -> Vec<(LogNo, Range<u64>)> {
    ranges.sort_unstable_by_key(|(log, range)| (*log, range.start));
    let mut merged: Vec<(LogNo, Range<u64>)> = Vec::new();
    for (log, range) in ranges {
        match merged.last_mut() {
            Some((last, before)) if *last == log && before.end == range.start => before.end = range.end,
            _ => merged.push((log, range)),
        }
    }
    merged
}
