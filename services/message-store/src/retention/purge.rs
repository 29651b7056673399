//! Deletes data that is no longer retained, one page at a time: the records and index rows of trimmed and
//! deleted topics, and discarded records. The storage then frees the disk space by itself.
//!
//! A batch is deleted with its last record. If that record is discarded and the batch has retained messages, a
//! [`TailMarker`] defers the deletion until they are trimmed.
//!
//! A page covers several topics, because expiry removes only a few messages of each. Topics take turns, so that the deletion
//! of a large topic does not delay the others.
//!
//! A topic is purged in ID order, and its purge waits at a record that has not arrived. No record arrives at a full store,
//! so such a store *purges ahead*: it deletes the later records that it has, and leaves their index rows for the purge.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{BucketState, Catalog, LogNo, PurgeBatch, TRIMMED_TOPIC};
use trunkline_ports::{Batch, Load, Pacer};
use trunkline_types::{MessageId, Sequence, TopicId};

use crate::disk::keys::{self, ArchiveRow, MergeMarker, TailMarker, TopicRow};
use crate::disk::loader::{DiscardedPage, DiscardedRecords, MergePage, PayloadNumbers, PurgePage, TopicRows};
use crate::disk::payloads;
use crate::disk::tails::Tail;
use crate::metrics::Metrics;
use crate::state::{Effect, StoreState};

/// The maximum number of topics in one page.
const PAGE_TOPICS_MAX: usize = 64;
/// The runs per second that are purged while the store is congested, in addition to twice the rate of new records.
const CONGESTED_RATE: u64 = 1_024;
/// A merge reads this many rows in the time in which one run is purged.
const MERGE_ROWS_PER_RUN: u64 = 16;
/// Pauses between series of merges limit the rows that they read to this rate. A merge reads a whole block, so it should
/// wait until many topics have been purged from it.
const MERGE_ROWS_PER_SECOND: u64 = 8_192;
const MERGE_PAUSE_SECONDS_MAX: u64 = 60;

/// The kinds of pages, which take turns.
#[derive(Clone, Copy, Debug)]
enum PageKind {
    Topic,
    Discarded,
    Merge,
}

/// The pending purge work. One page is processed at a time.
#[derive(Debug)]
pub(crate) struct Purger {
    metrics: Metrics,
    is_busy: bool,
    /// Limits the runs per second while the store is congested.
    pacer: Pacer,
    /// The number of records that the store had received a second ago.
    received: u64,
    /// The kinds of pages, starting with the one whose turn it is.
    turns: [PageKind; 3],

    topics: BTreeSet<TopicId>,
    /// The topic that had the last turn.
    last_topic: TopicId,
    /// Topics whose trimmed records have not all been written here yet. They are retried every second.
    deferred_topics: BTreeSet<TopicId>,
    /// For each topic that is being purged ahead, the ID at which its next page starts.
    ahead: BTreeMap<TopicId, MessageId>,
    /// The topics of the page in flight, and whether each is being purged ahead.
    in_flight: BTreeMap<TopicId, bool>,
    /// Tail markers were written since the last page of a topic was requested.
    has_new_tails: bool,

    /// Discarded runs may be ready to purge, so another pass over them is needed.
    discarded: bool,
    /// The key at which the current pass over the discarded runs continues.
    discarded_from: Option<Bytes>,
    /// Some discarded records have not been written here yet. They are retried every second.
    deferred_discarded: bool,

    /// Merge markers may be due, and a page of them is read at the next turn.
    merge: bool,
    /// Merge markers were written in this second. Merges wait, because each page costs an fsync.
    deferred_merge: bool,
    /// The rows that merges have read, and that no pause has made up for yet.
    merge_rows: u64,
    /// The index version when the last merge page was requested.
    merge_version: u64,
}

impl Purger {
    pub(crate) fn new(metrics: Metrics, load: &Load) -> Self {
        Self {
            metrics,
            is_busy: false,
            pacer: Pacer::bulk(load, CONGESTED_RATE, Duration::from_secs(1)),
            received: 0,
            turns: [PageKind::Topic, PageKind::Discarded, PageKind::Merge],
            topics: BTreeSet::new(),
            last_topic: TopicId(0),
            deferred_topics: BTreeSet::new(),
            ahead: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            has_new_tails: false,
            discarded: false,
            discarded_from: None,
            deferred_discarded: false,
            merge: false,
            deferred_merge: false,
            merge_rows: 0,
            merge_version: 0,
        }
    }

    /// Schedules a topic for purging.
    pub(crate) fn schedule_topic(&mut self, id: TopicId) {
        self.topics.insert(id);
    }

    /// Schedules discarded runs for purging.
    pub(crate) fn schedule_discarded(&mut self) {
        self.discarded = true;
    }

    /// Returns the number of messages that are trimmed or deleted, and have not been purged yet.
    pub(crate) fn pending_messages(&self, store: &StoreState) -> u64 {
        let mut topics: BTreeSet<TopicId> = self.topics.union(&self.deferred_topics).copied().collect();
        topics.extend(self.in_flight.keys());
        // A deleted topic is scheduled only when every datacenter knows of its deletion.
        topics.extend(store.catalog.topics().deleted());
        topics.into_iter().map(|topic| store.catalog.unpurged_messages(topic)).sum()
    }

    /// Schedules the deferred work, and updates the gauge. Called once a second.
    pub(crate) fn each_second(&mut self, store: &StoreState) {
        if !store.is_full {
            self.ahead.clear();
        }
        self.topics.append(&mut self.deferred_topics);
        self.discarded |= std::mem::take(&mut self.deferred_discarded);
        self.merge_rows = self
            .merge_rows
            .min(MERGE_ROWS_PER_SECOND * MERGE_PAUSE_SECONDS_MAX)
            .saturating_sub(MERGE_ROWS_PER_SECOND);
        self.merge |= self.merge_rows == 0 && std::mem::take(&mut self.deferred_merge);
        // Expiry must keep up with pushes, however long the congestion lasts.
        let received = self.metrics.appended.get() + self.metrics.replicated_in.get();
        self.pacer
            .set_rate_min(CONGESTED_RATE + 2 * (received - std::mem::replace(&mut self.received, received)));
        self.metrics.purge_pending.set(i64::try_from(self.pending_messages(store)).unwrap_or(i64::MAX));
    }

    /// Starts reading the next page, unless one is in flight. `index_version` is `None` while the index is being
    /// copied to or from this store, which prevents merges.
    pub(crate) fn flush(&mut self, store: &mut StoreState, index_version: Option<u64>) {
        let has_work =
            !self.topics.is_empty() || self.discarded || self.discarded_from.is_some() || self.merge;
        if self.is_busy || !has_work || store.batcher.is_backlogged() {
            return;
        }
        if !store.is_full && !self.pacer.wait().is_zero() {
            return;
        }
        for _ in 0..self.turns.len() {
            if self.is_busy {
                return;
            }
            self.is_busy = match self.turns[0] {
                PageKind::Topic => self.read_topic_page(store),
                PageKind::Discarded => self.read_discarded_page(store),
                PageKind::Merge => index_version.is_some_and(|version| self.read_merge_page(store, version)),
            };
            self.turns.rotate_left(1);
        }
    }

    /// Starts reading a page of the next topics. Returns `false` if no topic has anything to purge.
    fn read_topic_page(&mut self, store: &mut StoreState) -> bool {
        let mut purges = Vec::new();
        while purges.len() < PAGE_TOPICS_MAX {
            let mut later = self.topics.range((Bound::Excluded(self.last_topic), Bound::Unbounded));
            let Some(&topic) = later.next().or(self.topics.first()) else { break };
            self.topics.remove(&topic);
            self.last_topic = topic;
            if let Some(mut purge) = store.catalog.begin_purge(topic) {
                let ahead = self.ahead.get(&topic).copied();
                purge.from = ahead.unwrap_or(purge.from);
                self.in_flight.insert(topic, ahead.is_some());
                purges.push(purge);
            }
        }
        if purges.is_empty() {
            return false;
        }
        // A deleted topic is purged only once, so a marker that the read missed would keep its batch forever.
        let written = std::mem::take(&mut self.has_new_tails).then(|| store.batcher.when_durable());
        store.loader.purge_page(purges, written);
        true
    }

    fn read_discarded_page(&mut self, store: &mut StoreState) -> bool {
        let from =
            self.discarded_from.take().or_else(|| std::mem::take(&mut self.discarded).then(Bytes::new));
        let Some(from) = from else { return false };
        store.loader.discarded_runs(from);
        true
    }

    fn read_merge_page(&mut self, store: &mut StoreState, index_version: u64) -> bool {
        if !std::mem::take(&mut self.merge) {
            return false;
        }
        // The read must see all earlier merges and markers. A merge of outdated rows could leave a gap.
        let written = store.batcher.when_durable();
        store.loader.merge_page(written);
        (self.merge_version, self.deferred_merge) = (index_version, false);
        true
    }

    /// Deletes the records and index rows of one page. While the store `is_copying` an index, it leaves the aborted ranges
    /// to a later page, because the receiver may not know of the trim yet (I15).
    pub(crate) fn purge_page(&mut self, store: &mut StoreState, page: &PurgePage, is_copying: bool) {
        self.is_busy = false;
        for loaded in &page.topics {
            self.pacer.charge(loaded.runs.len() as u64 + 1);
            if self.in_flight.remove(&loaded.purge.topic) == Some(true) {
                self.purge_ahead(store, loaded, &page.payloads);
            } else {
                self.purge_topic(store, loaded, &page.payloads);
                if !is_copying && loaded.times_from.is_some() {
                    delete_transaction_rows(store, loaded.purge.topic);
                }
            }
        }
    }

    fn purge_topic(&mut self, store: &mut StoreState, loaded: &TopicRows, payloads: &PayloadNumbers) {
        let topic = loaded.purge.topic;
        let has_archive = store.catalog.topic(topic).is_some_and(|topic| topic.archive().is_some());
        let Some(page) = store.catalog.next_purge_batch(&loaded.purge, &loaded.runs, loaded.is_last) else {
            return;
        };
        self.metrics.purged.inc_by(page.records.iter().map(|(_, range)| range.end - range.start).sum());
        let purged = store.catalog.topic(topic).map(|topic| (topic.earliest(), topic.purged_below));
        let purged_below = purged.map_or(MessageId::MAX, |(_, purged_below)| purged_below);
        store.batcher.edit_batch(|batch| {
            for (log, range) in &page.records {
                delete_records(batch, *log, range.start, range.end, payloads);
            }
            delete_index_rows(batch, loaded, &page, purged_below);
            delete_tails(batch, &loaded.tails, purged_below);
            self.deferred_merge |= mark_purged(batch, loaded, purged_below);
            match purged {
                Some((earliest, purged)) => {
                    batch.put(keys::TRIMS, keys::topic_key(topic), keys::pair_value(earliest.0, purged.0));
                }
                None => delete_topic(batch, topic, has_archive),
            }
        });
        if page.more {
            self.schedule_topic(topic);
        }
        if page.must_retry {
            self.deferred_topics.insert(topic);
            self.ahead.extend(store.is_full.then_some((topic, purged_below)));
        }
        if page.whole_topic {
            store.emit(Effect::TopicPurged(topic));
            tracing::debug!(%topic, "finished purging a deleted topic");
        }
    }

    /// Deletes the records of one page that are on disk. The topic stays scheduled, because its purge is not complete.
    fn purge_ahead(&mut self, store: &mut StoreState, loaded: &TopicRows, payloads: &PayloadNumbers) {
        let topic = loaded.purge.topic;
        let (records, next) = store.catalog.stored_records(&loaded.purge, &loaded.runs);
        store.batcher.edit_batch(|batch| {
            for (log, range) in records {
                delete_records(batch, log, range.start, range.end, payloads);
            }
            delete_tails(batch, &loaded.tails, next);
        });
        self.ahead.entry(topic).and_modify(|from| *from = next);
        if loaded.is_last {
            self.deferred_topics.insert(topic);
        } else {
            self.schedule_topic(topic);
        }
    }

    /// Selects the runs of one page that every datacenter knows to be discarded, and starts to read their batches.
    pub(crate) fn select_discarded(&mut self, store: &mut StoreState, page: DiscardedPage) {
        self.pacer.charge(page.discarded_runs.len() as u64);
        let mut ranges = Vec::new();
        for (log, seq, discarded) in page.discarded_runs {
            if discarded.index > store.catalog.groups().durable_everywhere(discarded.group) {
                continue;
            }
            // The read would miss a batch that is not durable yet.
            if seq + discarded.count <= store.catalog.logs().durable_end(log) {
                ranges.push((log, seq..seq + discarded.count));
            } else {
                self.deferred_discarded = true;
            }
        }
        (self.is_busy, self.discarded_from) = (!ranges.is_empty(), page.next);
        if self.is_busy {
            store.loader.discarded_records(ranges);
        }
    }

    /// Deletes the selected runs, except for batches that also have retained messages.
    pub(crate) fn purge_discarded(&mut self, store: &mut StoreState, records: DiscardedRecords) {
        self.is_busy = false;
        for (log, seqs, tail) in records.runs {
            let kept = match tail {
                Tail::After(marker) if is_retained(store, marker.after) => Some(marker),
                Tail::After(_) | Tail::None => None,
                Tail::Unknown => {
                    self.deferred_discarded = true;
                    continue;
                }
            };
            self.metrics.purged.inc_by(seqs.end - seqs.start);
            self.deferred_merge = true;
            self.has_new_tails |= kept.is_some();
            store.batcher.edit_batch(|batch| {
                kept.iter().for_each(|marker| batch.put(keys::TAILS, marker.key(), Bytes::new()));
                let from = kept.map_or(seqs.start, |marker| marker.last + 1);
                if from < seqs.end {
                    delete_records(batch, log, from, seqs.end, &records.payloads);
                }
                batch.delete(keys::DISCARDED, keys::record_key(log, seqs.start));
                batch.put(keys::MERGES, MergeMarker::due(log, seqs.start).key(), Bytes::new());
            });
        }
    }

    /// Merges the trimmed runs of one page, unless an index copy may have changed or be reading them.
    pub(crate) fn merge_page(
        &mut self,
        store: &mut StoreState,
        page: &MergePage,
        index_version: Option<u64>,
    ) {
        self.is_busy = false;
        let rows: u64 = page.logs.values().map(|orders| orders.runs.len() as u64).sum();
        self.merge_rows += rows;
        self.pacer.charge(rows / MERGE_ROWS_PER_RUN);
        let is_current = index_version == Some(self.merge_version);
        self.merge |= page.more || !is_current;
        if is_current {
            store.batcher.edit_batch(|batch| merge(batch, &store.catalog, page));
        }
    }
}

/// Deletes the ranges of aborted IDs and the holds whose messages have all been purged.
fn delete_transaction_rows(store: &mut StoreState, id: TopicId) {
    let Some(topic) = store.catalog.topic(id) else { return };
    let (bounds, below) = (topic.transactions, topic.purged_below);
    if bounds.aborted_below.0 > 0 {
        let (from, to) = (keys::topic_key(id), keys::id_key(id, below));
        store.batcher.edit_batch(|batch| batch.delete_range(keys::ABORTED, from, to));
    }
    if bounds.held_below.0 > 0 {
        let (from, to) = (keys::hold_key(id, MessageId(0)), keys::hold_key(id, below));
        store.batcher.edit_batch(|batch| batch.delete_range(keys::HOLDS, from, to));
    }
}

/// Returns whether a message must stay on this store's disk.
fn is_retained(store: &StoreState, (topic, id): (TopicId, MessageId)) -> bool {
    let state = store.catalog.buckets().state(topic.bucket());
    !matches!(state, BucketState::Deleting | BucketState::Absent) && !store.catalog.is_expired(topic, id)
}

/// Deletes the batches that wait for the trim of a message below the ID `below`, and their markers.
fn delete_tails(batch: &mut Batch, markers: &[TailMarker], below: MessageId) {
    for marker in markers.iter().filter(|marker| marker.after.1 < below) {
        delete_records(batch, marker.log, marker.last, marker.last + 1, &PayloadNumbers::new());
        batch.delete(keys::TAILS, marker.key());
    }
}

/// Deletes the rows that describe only messages below the ID `below`. The producers' ranges of sequence numbers stay, so
/// a retry of such a message is still a duplicate (I6).
fn delete_index_rows(batch: &mut Batch, loaded: &TopicRows, page: &PurgeBatch, below: MessageId) {
    let key = |id| keys::id_key(loaded.purge.topic, id);
    let sequences =
        &loaded.sequences[..loaded.sequences.partition_point(|row| row.first_id + row.count <= below)];
    sequences.iter().for_each(|row| batch.delete(keys::SEQUENCES, row.key(loaded.purge.topic)));
    let ends = if page.whole_topic {
        Some((MessageId::MAX, MessageId::MAX))
    } else {
        loaded.times_from.map(|times_from| (page.index_below, times_from))
    };
    if let Some((index_end, times_end)) = ends {
        let ends = [(keys::INDEX, index_end), (keys::TIMES, times_end), (keys::TIMESTAMPS, below)];
        let sequences_end = sequences.last().map(|last| (keys::SEQUENCE_IDS, last.first_id + 1));
        for (family, end) in ends.into_iter().chain(sequences_end) {
            batch.delete_range(family, key(MessageId(0)), key(end));
        }
    } else {
        let runs = loaded.runs.iter().filter(|run| run.first < page.index_below);
        runs.for_each(|run| batch.delete(keys::INDEX, key(run.first)));
        let timestamps = loaded.timestamps.iter().filter(|last| **last < below);
        timestamps.for_each(|last| batch.delete(keys::TIMESTAMPS, key(*last)));
        sequences.iter().for_each(|row| batch.delete(keys::SEQUENCE_IDS, key(row.first_id)));
    }
}

/// Deletes the batches of a log that end in `from..to`, and their payloads.
fn delete_records(batch: &mut Batch, log: LogNo, from: Sequence, to: Sequence, payloads: &PayloadNumbers) {
    for (&(_, seq), &payload) in payloads.range((log, from)..(log, to)) {
        payloads::drop_with_record(batch, log, seq, payload);
    }
    batch.delete_range(keys::RECORDS, keys::record_key(log, from), keys::record_key(log, to));
}

/// Deletes a topic's remaining rows and leaves a tombstone.
fn delete_topic(batch: &mut Batch, topic: TopicId, has_archive: bool) {
    if has_archive {
        let (from, to) = ArchiveRow::keys(topic);
        batch.delete_range(keys::ARCHIVE, from, to);
    }
    for family in [keys::TRIMS, keys::MARKS] {
        batch.delete(family, keys::topic_key(topic));
    }
    batch.delete_range(keys::SIZES, keys::id_key(topic, MessageId(0)), keys::id_key(topic, MessageId::MAX));
    let family = if topic.is_delay_log() { keys::DELAYS } else { keys::ABORTED };
    batch.delete_range(family, keys::topic_key(topic), keys::topic_end_key(topic));
    let row = TopicRow {
        name: String::new(),
        options: Vec::new(),
        deleted_at: Some(0),
        purged: true,
        compaction: None,
    };
    batch.put(keys::TOPICS, keys::topic_key(topic), keys::encode(&row));
}

/// The minimum number of rows that are deleted with a range tombstone, which slows down later reads.
const RANGE_ROWS_MIN: usize = 64;

/// Adds the markers that become due when the messages of `page` below the ID `below` are purged. Returns whether
/// there are any.
fn mark_purged(batch: &mut Batch, page: &TopicRows, below: MessageId) -> bool {
    let purged = page.runs.iter().filter(|run| run.end() <= below);
    let mut due: BTreeSet<MergeMarker> = purged.map(|run| MergeMarker::due(run.log, run.seq)).collect();
    for waiting in page.merges.iter().filter(|marker| marker.after.1 < below) {
        batch.delete(keys::MERGES, waiting.key());
        due.insert(MergeMarker::due(waiting.log, waiting.block));
    }
    due.iter().for_each(|marker| batch.put(keys::MERGES, marker.key(), Bytes::new()));
    !due.is_empty()
}

/// Adds the merges of `page` to `batch`, and deletes the markers that the page covers.
///
/// Merges adjacent rows of `orders` whose records are trimmed, anywhere in a log. A log then has at most one
/// such row between two rows of retained records, however long other topics of its bucket keep their messages.
///
/// A purge writes a [`MergeMarker`] for each block of a log in which it deletes records. The markers are a queue on
/// disk, so a restart loses no work, and a merge reads only rows near the purged ones.
fn merge(batch: &mut Batch, catalog: &Catalog, page: &MergePage) {
    let Some(last) = page.last else { return };
    let after_last = MergeMarker { block: last.block + 1, ..last };
    batch.delete_range(keys::MERGES, keys::topic_key(MergeMarker::DUE.0), after_last.key());
    for (&log, orders) in &page.logs {
        let plan = catalog.plan_merge(&orders.runs, &orders.discarded_runs, &orders.kept_until);
        for rows in plan.merged {
            replace_with_one_row(batch, log, &orders.runs[rows]);
        }
        for (seq, run, until) in plan.kept {
            batch.put(keys::ORDERS, keys::record_key(log, seq), keys::kept_discarded_value(&run, until));
            let marker = MergeMarker { after: (run.topic, until), ..MergeMarker::due(log, seq) };
            batch.put(keys::MERGES, marker.key(), Bytes::new());
        }
    }
}

fn replace_with_one_row(batch: &mut Batch, log: LogNo, rows: &[(Sequence, OrderedRun)]) {
    let Some((&(first, _), rest)) = rows.split_first() else { return };
    let count: u64 = rows.iter().map(|(_, run)| run.count).sum();
    if rest.len() >= RANGE_ROWS_MIN {
        batch.delete_range(
            keys::ORDERS,
            keys::record_key(log, first + 1),
            keys::record_key(log, first + count),
        );
    } else {
        rest.iter().for_each(|(seq, _)| batch.delete(keys::ORDERS, keys::record_key(log, *seq)));
    }
    let trimmed =
        OrderedRun { topic: TRIMMED_TOPIC, first_id: OrderedRun::DISCARDED, count, producer_seq: None };
    batch.put(keys::ORDERS, keys::record_key(log, first), keys::order_value(&trimmed));
}
