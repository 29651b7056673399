//! Deletes data that is no longer retained, one page at a time: the records and index rows of trimmed and
//! deleted topics, and discarded records.
//!
//! The ordered runs of a log's trimmed prefix are then merged into one row, and the disk space is reclaimed
//! periodically.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{LogNo, TRIMMED_TOPIC};
use trunkline_ports::{Batch, NodeContext, Storage};
use trunkline_types::{MessageId, Sequence, TopicId};

use crate::disk::keys::{self, TopicRow};
use crate::disk::loader::{DiscardedPage, LoadPurpose, PayloadNumbers, PurgePage};
use crate::disk::payloads;
use crate::disk::rows::OrderedRuns;
use crate::handle::WorkerHandle;
use crate::metrics::Metrics;
use crate::retention::input::RetentionInput;
use crate::state::{Effect, StoreState};

/// The maximum number of logs whose ranges are reclaimed individually. With more, the whole column family is
/// reclaimed.
const RANGES_MAX: usize = 256;
/// The minimum number of rows that are worth merging.
const MERGE_MIN: usize = 2;

/// The pending purge work. One page is processed at a time.
pub(crate) struct Purger {
    ctx: NodeContext,
    handle: WorkerHandle,
    metrics: Metrics,
    storage: Arc<dyn Storage>,
    topics: BTreeSet<TopicId>,
    /// Discarded runs may be ready to purge.
    discarded: bool,
    /// Topics whose trimmed records have not all been written here yet. They are retried every second.
    deferred_topics: BTreeSet<TopicId>,
    /// The same for discarded runs.
    deferred_discarded: bool,
    /// Logs with purged records, whose prefix may be mergeable.
    logs: BTreeSet<LogNo>,

    /// Payloads have been deleted since the last reclaim.
    payloads_deleted: bool,
    is_busy: bool,
    interval: Duration,
    /// The sequence range of each log that has been purged since the last reclaim.
    purged_ranges: BTreeMap<LogNo, (Sequence, Sequence)>,
    reclaimed_at: Option<Instant>,
    is_reclaiming: bool,
}

impl fmt::Debug for Purger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Purger").field("topics", &self.topics.len()).finish_non_exhaustive()
    }
}

impl Purger {
    pub(crate) fn new(
        ctx: NodeContext,
        handle: WorkerHandle,
        metrics: Metrics,
        storage: Arc<dyn Storage>,
        interval: Duration,
    ) -> Self {
        Self {
            ctx,
            handle,
            metrics,
            storage,
            topics: BTreeSet::new(),
            discarded: false,
            deferred_topics: BTreeSet::new(),
            deferred_discarded: false,
            logs: BTreeSet::new(),

            payloads_deleted: false,
            is_busy: false,
            interval,
            purged_ranges: BTreeMap::new(),
            reclaimed_at: None,
            is_reclaiming: false,
        }
    }

    pub(crate) fn on_input(&mut self, input: RetentionInput) {
        let RetentionInput::Reclaimed { bytes } = input;
        self.is_reclaiming = false;
        self.metrics.reclaimed_bytes.inc_by(bytes);
    }

    /// Schedules a topic for purging.
    pub(crate) fn schedule_topic(&mut self, id: TopicId) {
        self.topics.insert(id);
    }

    /// Schedules discarded runs for purging.
    pub(crate) fn schedule_discarded(&mut self) {
        self.discarded = true;
    }

    /// Schedules these logs for another merge attempt.
    pub(crate) fn schedule_merges(&mut self, logs: Vec<LogNo>) {
        self.logs.extend(logs);
    }

    /// Starts reading the next page, unless one is in flight. `index_version` is `None` while the index is being
    /// copied to or from this store, which prevents merges.
    pub(crate) fn flush(&mut self, store: &mut StoreState, index_version: Option<u64>) {
        if self.is_busy {
            return;
        }
        while let Some(topic) = self.topics.pop_first() {
            if let Some(purge) = store.catalog.begin_purge(topic) {
                self.is_busy = true;
                return store.loader.purge_page(purge);
            }
        }
        if std::mem::take(&mut self.discarded) {
            self.is_busy = true;
            store.loader.discarded_runs(Bytes::new(), store.catalog.logs().snapshot_durable_ends());
        } else if let Some(index_version) = index_version
            && let Some(log) = self.logs.pop_first()
        {
            self.is_busy = true;
            store.loader.orders(log, Sequence::FIRST, LoadPurpose::Prefix { index_version });
        }
    }

    /// Deletes the records and index rows of one page of a topic.
    pub(crate) fn purge_page(&mut self, store: &mut StoreState, loaded: &PurgePage) {
        self.is_busy = false;
        let topic = loaded.purge.topic;
        let Some(page) = store.catalog.purge(&loaded.purge, &loaded.runs, loaded.is_last) else { return };
        self.payloads_deleted |= !loaded.payloads.is_empty();
        for (log, range) in &page.records {
            self.metrics.purged.inc_by(range.end - range.start);
            self.note_purged(*log, range.start, range.end);
        }
        let purged = store.catalog.topic(topic).map(|topic| (topic.earliest(), topic.purged_below));
        store.batcher.edit_batch(|batch| {
            for (log, range) in &page.records {
                delete_records(batch, *log, range.start, range.end, &loaded.payloads);
            }
            let (index_end, times_end) = if page.whole_topic {
                (MessageId::MAX, MessageId::MAX)
            } else {
                (page.index_below, loaded.times_from)
            };
            for (family, end) in [(keys::INDEX, index_end), (keys::TIMES, times_end)] {
                batch.delete_range(family, keys::id_key(topic, MessageId(0)), keys::id_key(topic, end));
            }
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
        }
        if page.whole_topic {
            store.emit(Effect::TopicPurged(topic));
            tracing::debug!(%topic, "finished purging a deleted topic");
        }
    }

    /// Deletes the discarded runs of one page that every datacenter knows to be discarded.
    pub(crate) fn purge_discarded(&mut self, store: &mut StoreState, page: DiscardedPage) {
        let DiscardedPage { discarded_runs, payloads, written, next } = page;
        self.is_busy = false;
        self.payloads_deleted |= !payloads.is_empty();
        for (log, seq, discarded) in discarded_runs {
            if discarded.index > store.catalog.groups().durable_everywhere(discarded.group) {
                continue;
            }
            if !store.catalog.logs().was_durable(&written, log, seq + discarded.count) {
                self.deferred_discarded = true;
                continue;
            }
            self.metrics.purged.inc_by(discarded.count);
            self.note_purged(log, seq, seq + discarded.count);
            store.batcher.edit_batch(|batch| {
                delete_records(batch, log, seq, seq + discarded.count, &payloads);
                batch.delete(keys::DISCARDED, keys::record_key(log, seq));
            });
        }
        if let Some(next) = next {
            self.is_busy = true;
            store.loader.discarded_runs(next, store.catalog.logs().snapshot_durable_ends());
        }
    }

    /// Replaces the ordered runs of a log's trimmed prefix with one row, and deletes the prefix's write runs.
    /// `is_current` is false if an index copy is in progress, or has changed rows since `orders` was read.
    pub(crate) fn merge_prefix(
        &mut self,
        store: &mut StoreState,
        log: LogNo,
        orders: &OrderedRuns,
        is_current: bool,
    ) {
        self.is_busy = false;
        if !is_current {
            return self.schedule_merges(vec![log]);
        }
        let end = store.catalog.trimmed_until(Sequence::FIRST, &orders.runs, &orders.discarded_runs);
        let merged =
            orders.runs.iter().take_while(|(seq, run)| *seq + run.count <= end && !has_receipts(store, run));
        let (rows, end) =
            merged.fold((0, Sequence::FIRST), |(rows, _), (seq, run)| (rows + 1, *seq + run.count));
        if rows < MERGE_MIN {
            return;
        }
        // Keep the row of the last write, because recovery derives the log's end from it.
        let write = orders.writes.iter().copied().take_while(|write| *write < end).last().unwrap_or_default();
        let trimmed = OrderedRun {
            topic: TRIMMED_TOPIC,
            first_id: OrderedRun::DISCARDED,
            count: end - Sequence::FIRST,
            producer_seq: None,
        };
        store.batcher.edit_batch(|batch| {
            batch.delete_range(keys::ORDERS, keys::log_start_key(log), keys::record_key(log, end));
            batch.put(keys::ORDERS, keys::record_key(log, Sequence::FIRST), keys::order_value(&trimmed));
            batch.delete_range(keys::RUNS, keys::log_start_key(log), keys::record_key(log, write));
        });
        store.batcher.note_merged(log);
    }

    /// Retries purges that were waiting for records to arrive. Called once a second.
    pub(crate) fn retry_deferred(&mut self) {
        self.topics.append(&mut self.deferred_topics);
        self.discarded |= std::mem::take(&mut self.deferred_discarded);
    }

    /// Starts reclaiming disk space, if no purge is pending and the reclaim interval has passed.
    pub(crate) fn reclaim_space(&mut self) {
        let is_early = self.reclaimed_at.is_some_and(|at| at.elapsed() < self.interval);
        let is_purging = self.is_busy || self.discarded || !self.topics.is_empty();
        if self.is_reclaiming || self.purged_ranges.is_empty() || is_early || is_purging {
            return;
        }
        let purged_ranges = std::mem::take(&mut self.purged_ranges);
        let ranges = if purged_ranges.len() > RANGES_MAX {
            vec![(Bytes::new(), Bytes::from_static(&[0xff; 16]))]
        } else {
            purged_ranges
                .into_iter()
                .map(|(log, (from, to))| (keys::record_key(log, from), keys::record_key(log, to)))
                .collect()
        };
        (self.is_reclaiming, self.reclaimed_at) = (true, Some(Instant::now()));
        let (storage, handle) = (self.storage.clone(), self.handle.clone());
        let mut families = vec![(keys::RECORDS, ranges)];
        if std::mem::take(&mut self.payloads_deleted) {
            families.push((keys::CHUNKS, vec![(Bytes::new(), Bytes::from_static(&[0xff; 16]))]));
        }
        let reclaim = async move {
            let mut bytes = 0;
            for (family, ranges) in families {
                match storage.reclaim(family, ranges).await {
                    Ok(reclaimed) => bytes += reclaimed,
                    Err(error) => tracing::debug!(%error, "failed to reclaim disk space"),
                }
            }
            let _ = handle.send(RetentionInput::Reclaimed { bytes }).await;
        };
        self.ctx.process.spawn("store-reclaim", reclaim);
    }

    fn note_purged(&mut self, log: LogNo, from: Sequence, to: Sequence) {
        self.logs.insert(log);
        let range = self.purged_ranges.entry(log).or_insert((from, to));
        *range = (range.0.min(from), range.1.max(to));
    }
}

/// Returns whether a run contains duplicates of a producer that is still known. Such a run must be kept
/// to resolve their receipts.
fn has_receipts(store: &StoreState, run: &OrderedRun) -> bool {
    let key = run.producer_seq.filter(|_| run.is_duplicate());
    key.is_some_and(|key| store.catalog.producers().sequences(run.topic, &key.producer).is_some())
}

/// Deletes the records `from..to` of a log and their payloads.
fn delete_records(batch: &mut Batch, log: LogNo, from: Sequence, to: Sequence, payloads: &PayloadNumbers) {
    for (&(_, seq), &payload) in payloads.range((log, from)..(log, to)) {
        payloads::drop_with_record(batch, log, seq, payload);
    }
    // A range tombstone slows down later reads of nearby keys, and a point tombstone does not.
    if to == from + 1 {
        batch.delete(keys::RECORDS, keys::record_key(log, from));
    } else {
        batch.delete_range(keys::RECORDS, keys::record_key(log, from), keys::record_key(log, to));
    }
}

/// Deletes a topic's remaining rows and leaves a tombstone.
fn delete_topic(batch: &mut Batch, topic: TopicId) {
    for family in [keys::TRIMS, keys::MARKS] {
        batch.delete(family, keys::topic_key(topic));
    }
    batch.delete_range(keys::SIZES, keys::id_key(topic, MessageId(0)), keys::id_key(topic, MessageId::MAX));
    let row = TopicRow { name: String::new(), options: Vec::new(), deleted_at: Some(0), purged: true };
    batch.put(keys::TOPICS, keys::topic_key(topic), keys::encode(&row));
}
