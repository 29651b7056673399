//! Deletes data that is no longer retained, one page at a time: the records and index rows of trimmed and
//! deleted topics, and discarded records. The storage then frees the disk space by itself.
//!
//! A batch is deleted with its last record. If that record is discarded and the batch has retained messages, a
//! [`TailMarker`] defers the deletion until they are trimmed.
//!
//! Topics take turns, so that the deletion of a large topic does not delay the others.
//!
//! A topic is purged in ID order, and its purge waits at a record that has not arrived. No record arrives at a full store,
//! so such a store *purges ahead*: it deletes the later records that it has, and leaves their index rows for the purge.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use tokio::sync::oneshot;
use trunkline_ordering::store::{BucketState, LogNo};
use trunkline_ports::Batch;
use trunkline_types::{MessageId, Sequence, TopicId};

use crate::disk::keys::{self, MergeMarker, SequenceRow, TailMarker, TopicRow};
use crate::disk::loader::{DiscardedPage, DiscardedRecords, MergePage, PayloadNumbers, PurgePage};
use crate::disk::payloads;
use crate::disk::tails::Tail;
use crate::metrics::Metrics;
use crate::retention::merge;
use crate::state::{Effect, StoreState};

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
    /// The kinds of pages, starting with the one whose turn it is.
    turns: [PageKind; 3],

    topics: BTreeSet<TopicId>,
    /// The topic that had the last turn.
    last_topic: TopicId,
    /// Topics whose trimmed records have not all been written here yet. They are retried every second.
    deferred_topics: BTreeSet<TopicId>,
    /// For each topic that is being purged ahead, the ID at which its next page starts.
    ahead: BTreeMap<TopicId, MessageId>,
    /// The page in flight is one of those.
    is_page_ahead: bool,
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
    /// The index version when the last merge page was requested.
    merge_version: u64,
}

impl Purger {
    pub(crate) fn new(metrics: Metrics) -> Self {
        Self {
            metrics,
            is_busy: false,
            turns: [PageKind::Topic, PageKind::Discarded, PageKind::Merge],
            topics: BTreeSet::new(),
            last_topic: TopicId(0),
            deferred_topics: BTreeSet::new(),
            ahead: BTreeMap::new(),
            is_page_ahead: false,
            has_new_tails: false,
            discarded: false,
            discarded_from: None,
            deferred_discarded: false,
            merge: false,
            deferred_merge: false,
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
        // The topic that is being read is in neither set.
        let mut topics: BTreeSet<TopicId> = self.topics.union(&self.deferred_topics).copied().collect();
        topics.insert(self.last_topic);
        // A deleted topic is scheduled only when every datacenter knows of its deletion.
        topics.extend(store.catalog.topics().iter().filter(|(_, topic)| topic.deleted).map(|(id, _)| id));
        topics.into_iter().map(|topic| store.catalog.unpurged_messages(topic)).sum()
    }

    /// Schedules the deferred work, and updates the gauge. Called once a second.
    pub(crate) fn each_second(&mut self, store: &StoreState) {
        if !store.is_full {
            self.ahead.clear();
        }
        self.topics.append(&mut self.deferred_topics);
        self.discarded |= std::mem::take(&mut self.deferred_discarded);
        self.merge |= std::mem::take(&mut self.deferred_merge);
        self.metrics.purge_pending.set(i64::try_from(self.pending_messages(store)).unwrap_or(i64::MAX));
    }

    /// Starts reading the next page, unless one is in flight. `index_version` is `None` while the index is being
    /// copied to or from this store, which prevents merges.
    pub(crate) fn flush(&mut self, store: &mut StoreState, index_version: Option<u64>) {
        for _ in 0..self.turns.len() {
            if self.is_busy || store.batcher.is_backlogged() {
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

    /// Starts reading a page of the next topic. Returns `false` if no topic has anything to purge.
    fn read_topic_page(&mut self, store: &mut StoreState) -> bool {
        loop {
            let mut later = self.topics.range((Bound::Excluded(self.last_topic), Bound::Unbounded));
            let Some(&topic) = later.next().or(self.topics.first()) else { return false };
            self.topics.remove(&topic);
            self.last_topic = topic;
            if let Some(mut purge) = store.catalog.begin_purge(topic) {
                let ahead = self.ahead.get(&topic).copied();
                (self.is_page_ahead, purge.from) = (ahead.is_some(), ahead.unwrap_or(purge.from));
                // A deleted topic is purged only once, so a marker that the read missed would keep its batch forever.
                let written = std::mem::take(&mut self.has_new_tails).then(|| {
                    let (notify, written) = oneshot::channel();
                    store.batcher.notify_when_durable(notify);
                    written
                });
                store.loader.purge_page(purge, written);
                return true;
            }
        }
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
        let (notify, written) = oneshot::channel();
        store.batcher.notify_when_durable(notify);
        store.loader.merge_page(written);
        (self.merge_version, self.deferred_merge) = (index_version, false);
        true
    }

    /// Deletes the records and index rows of one page of a topic.
    pub(crate) fn purge_page(&mut self, store: &mut StoreState, loaded: &PurgePage) {
        self.is_busy = false;
        if self.is_page_ahead {
            return self.purge_ahead(store, loaded);
        }
        let topic = loaded.purge.topic;
        let Some(page) = store.catalog.next_purge_batch(&loaded.purge, &loaded.runs, loaded.is_last) else {
            return;
        };
        self.metrics.purged.inc_by(page.records.iter().map(|(_, range)| range.end - range.start).sum());
        let purged = store.catalog.topic(topic).map(|topic| (topic.earliest(), topic.purged_below));
        let purged_below = purged.map_or(MessageId::MAX, |(_, purged_below)| purged_below);
        store.batcher.edit_batch(|batch| {
            for (log, range) in &page.records {
                delete_records(batch, *log, range.start, range.end, &loaded.payloads);
            }
            let (index_end, times_end) = if page.whole_topic {
                (MessageId::MAX, MessageId::MAX)
            } else {
                (page.index_below, loaded.times_from)
            };
            for (family, end) in
                [(keys::INDEX, index_end), (keys::TIMES, times_end), (keys::TIMESTAMPS, purged_below)]
            {
                batch.delete_range(family, keys::id_key(topic, MessageId(0)), keys::id_key(topic, end));
            }
            delete_tails(batch, &loaded.tails, purged_below);
            delete_sequences(batch, topic, &loaded.sequences, purged_below);
            self.deferred_merge |= merge::mark_purged(batch, loaded, purged_below);
            match purged {
                Some((earliest, purged)) => {
                    batch.put(keys::TRIMS, keys::topic_key(topic), keys::pair_value(earliest.0, purged.0));
                }
                None => delete_topic(batch, topic),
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
    fn purge_ahead(&mut self, store: &mut StoreState, loaded: &PurgePage) {
        let topic = loaded.purge.topic;
        let (records, next) = store.catalog.stored_records(&loaded.purge, &loaded.runs);
        store.batcher.edit_batch(|batch| {
            for (log, range) in records {
                delete_records(batch, log, range.start, range.end, &loaded.payloads);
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
        let is_current = index_version == Some(self.merge_version);
        self.merge |= page.more || !is_current;
        if is_current {
            store.batcher.edit_batch(|batch| merge::merge(batch, &store.catalog, page));
        }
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

/// Deletes those of a topic's `rows` whose messages are all below the ID `below`. The producers' ranges of sequence
/// numbers stay, so a retry of such a message is still a duplicate (I6).
fn delete_sequences(batch: &mut Batch, topic: TopicId, rows: &[SequenceRow], below: MessageId) {
    let rows = &rows[..rows.partition_point(|row| row.first_id + row.count <= below)];
    let Some(last) = rows.last() else { return };
    rows.iter().for_each(|row| batch.delete(keys::SEQUENCES, row.key(topic)));
    batch.delete_range(keys::SEQUENCE_IDS, keys::topic_key(topic), keys::id_key(topic, last.first_id + 1));
}

/// Deletes the batches of a log that end in `from..to`, and their payloads.
fn delete_records(batch: &mut Batch, log: LogNo, from: Sequence, to: Sequence, payloads: &PayloadNumbers) {
    for (&(_, seq), &payload) in payloads.range((log, from)..(log, to)) {
        payloads::drop_with_record(batch, log, seq, payload);
    }
    batch.delete_range(keys::RECORDS, keys::record_key(log, from), keys::record_key(log, to));
}

/// Deletes a topic's remaining rows and leaves a tombstone.
fn delete_topic(batch: &mut Batch, topic: TopicId) {
    for family in [keys::TRIMS, keys::MARKS] {
        batch.delete(family, keys::topic_key(topic));
    }
    batch.delete_range(keys::SIZES, keys::id_key(topic, MessageId(0)), keys::id_key(topic, MessageId::MAX));
    if topic.is_delay_log() {
        batch.delete_range(keys::DELAYS, keys::topic_key(topic), keys::topic_end_key(topic));
    }
    let row = TopicRow {
        name: String::new(),
        options: Vec::new(),
        deleted_at: Some(0),
        purged: true,
        compaction: None,
    };
    batch.put(keys::TOPICS, keys::topic_key(topic), keys::encode(&row));
}
