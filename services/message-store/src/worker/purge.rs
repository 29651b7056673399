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
use trunkline_ports::{Batch, Storage};
use trunkline_types::TopicId;

use super::Worker;
use super::load::{DiscardedPage, LoadPurpose, OrderedRuns, PayloadNumbers, PurgePage};
use crate::handle::Input;
use crate::keys::{self, TopicRow};
use crate::payloads;

/// The maximum number of logs whose ranges are reclaimed individually. With more, the whole column family is
/// reclaimed.
const RANGES_MAX: usize = 256;
/// The minimum number of rows that are worth merging.
const MERGE_MIN: usize = 2;

/// The pending purge work. One page is processed at a time.
pub(crate) struct Purger {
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
    /// Each outgoing index copy holds a clone. Rows are not merged while a clone exists.
    merge_guard: Arc<()>,
    /// The number of incoming index copy parts applied so far.
    copies: u64,
    /// Payloads have been deleted since the last reclaim.
    payloads_deleted: bool,
    is_busy: bool,
    interval: Duration,
    /// The sequence range of each log that has been purged since the last reclaim.
    purged_ranges: BTreeMap<LogNo, (u64, u64)>,
    reclaimed_at: Option<Instant>,
    is_reclaiming: bool,
}

impl fmt::Debug for Purger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Purges").field("topics", &self.topics.len()).finish_non_exhaustive()
    }
}

impl Purger {
    pub(super) fn new(storage: Arc<dyn Storage>, interval: Duration) -> Self {
        Self {
            storage,
            topics: BTreeSet::new(),
            discarded: false,
            deferred_topics: BTreeSet::new(),
            deferred_discarded: false,
            logs: BTreeSet::new(),
            merge_guard: Arc::new(()),
            copies: 0,
            payloads_deleted: false,
            is_busy: false,
            interval,
            purged_ranges: BTreeMap::new(),
            reclaimed_at: None,
            is_reclaiming: false,
        }
    }

    /// Schedules a topic for purging.
    pub(super) fn schedule_topic(&mut self, id: TopicId) {
        self.topics.insert(id);
    }

    /// Schedules discarded runs for purging.
    pub(super) fn schedule_discarded(&mut self) {
        self.discarded = true;
    }

    /// Schedules these logs for another merge attempt.
    pub(super) fn schedule_merges(&mut self, logs: Vec<LogNo>) {
        self.logs.extend(logs);
    }

    /// Returns a guard that prevents merges while the index is being copied from this store.
    pub(crate) fn merge_guard(&self) -> Arc<()> {
        self.merge_guard.clone()
    }

    /// Notes that an incoming index copy has replaced rows, which invalidates any merge in progress.
    pub(crate) fn on_copy_applied(&mut self) {
        self.copies += 1;
    }

    fn note_purged(&mut self, log: LogNo, from: u64, to: u64) {
        self.logs.insert(log);
        let range = self.purged_ranges.entry(log).or_insert((from, to));
        *range = (range.0.min(from), range.1.max(to));
    }
}

impl Worker {
    /// Returns whether rows can be merged that were read when `copies` index copy parts had been applied.
    fn may_merge(&self, copies: u64) -> bool {
        let is_copied = Arc::strong_count(&self.purges.merge_guard) > 1 || !self.index_copies.is_empty();
        !is_copied && copies == self.purges.copies
    }

    /// Starts reading the next page, unless one is in flight.
    pub(super) fn step_purges(&mut self) {
        if self.purges.is_busy {
            return;
        }
        while let Some(topic) = self.purges.topics.pop_first() {
            if let Some(purge) = self.catalog.begin_purge(topic) {
                self.purges.is_busy = true;
                return self.loads.purge_page(purge);
            }
        }
        if std::mem::take(&mut self.purges.discarded) {
            self.purges.is_busy = true;
            self.loads.discarded_runs(Bytes::new(), self.catalog.snapshot_durable_ends());
        } else if self.may_merge(self.purges.copies)
            && let Some(log) = self.purges.logs.pop_first()
        {
            self.purges.is_busy = true;
            self.loads.orders(log, 1, LoadPurpose::Prefix { copies: self.purges.copies });
        }
    }

    /// Deletes the records and index rows of one page of a topic.
    pub(super) fn purge_page(&mut self, loaded: &PurgePage) {
        self.purges.is_busy = false;
        let topic = loaded.purge.topic;
        let Some(page) = self.catalog.purge(&loaded.purge, &loaded.runs, loaded.is_last) else { return };
        self.purges.payloads_deleted |= !loaded.payloads.is_empty();
        for (log, range) in &page.records {
            self.metrics.purged.inc_by(range.end - range.start);
            self.purges.note_purged(*log, range.start, range.end);
        }
        let purged = self.catalog.topic(topic).map(|topic| (topic.earliest(), topic.purged_below));
        self.batcher.edit_batch(|batch| {
            for (log, range) in &page.records {
                delete_records(batch, *log, range.start, range.end, &loaded.payloads);
            }
            let (index_end, times_end) =
                if page.whole_topic { (u64::MAX, u64::MAX) } else { (page.index_below, loaded.times_from) };
            for (family, end) in [(keys::INDEX, index_end), (keys::TIMES, times_end)] {
                batch.delete_range(family, keys::id_key(topic, 0), keys::id_key(topic, end));
            }
            match purged {
                Some((earliest, purged)) => {
                    batch.put(keys::TRIMS, keys::topic_key(topic), keys::pair_value(earliest, purged));
                }
                None => delete_topic(batch, topic),
            }
        });
        if page.more {
            self.purges.schedule_topic(topic);
        }
        if page.must_retry {
            self.purges.deferred_topics.insert(topic);
        }
        if page.whole_topic {
            self.sizes.forget(topic);
            tracing::debug!(%topic, "finished purging a deleted topic");
        }
    }

    /// Deletes the discarded runs of one page that every datacenter knows to be discarded.
    pub(super) fn purge_discarded(&mut self, page: DiscardedPage) {
        let DiscardedPage { discarded_runs, payloads, written, next } = page;
        self.purges.is_busy = false;
        self.purges.payloads_deleted |= !payloads.is_empty();
        for (log, seq, discarded) in discarded_runs {
            if discarded.index > self.catalog.durable_everywhere(discarded.group) {
                continue;
            }
            if !self.catalog.was_durable(&written, log, seq + discarded.count) {
                self.purges.deferred_discarded = true;
                continue;
            }
            self.metrics.purged.inc_by(discarded.count);
            self.purges.note_purged(log, seq, seq + discarded.count);
            self.batcher.edit_batch(|batch| {
                delete_records(batch, log, seq, seq + discarded.count, &payloads);
                batch.delete(keys::DISCARDED, keys::record_key(log, seq));
            });
        }
        if let Some(next) = next {
            self.purges.is_busy = true;
            self.loads.discarded_runs(next, self.catalog.snapshot_durable_ends());
        }
    }

    /// Replaces the ordered runs of a log's trimmed prefix with one row, and deletes the prefix's write runs.
    /// `copies` is the value of [`Purger::copies`] when `orders` was read.
    pub(super) fn merge_prefix(&mut self, log: LogNo, orders: &OrderedRuns, copies: u64) {
        self.purges.is_busy = false;
        if !self.may_merge(copies) {
            return self.purges.schedule_merges(vec![log]);
        }
        let end = self.catalog.trimmed_until(1, &orders.runs, &orders.discarded_runs);
        let merged =
            orders.runs.iter().take_while(|(seq, run)| seq + run.count <= end && !self.has_receipts(run));
        let (rows, end) = merged.fold((0, 1), |(rows, _), (seq, run)| (rows + 1, seq + run.count));
        if rows < MERGE_MIN {
            return;
        }
        // Keep the row of the last write, because recovery derives the log's end from it.
        let write = orders.writes.iter().copied().take_while(|write| *write < end).last().unwrap_or(0);
        let trimmed = OrderedRun { topic: TRIMMED_TOPIC, first_id: 0, count: end - 1, producer_seq: None };
        self.batcher.edit_batch(|batch| {
            batch.delete_range(keys::ORDERS, keys::record_key(log, 0), keys::record_key(log, end));
            batch.put(keys::ORDERS, keys::record_key(log, 1), keys::order_value(&trimmed));
            batch.delete_range(keys::RUNS, keys::record_key(log, 0), keys::record_key(log, write));
        });
        self.batcher.note_merged(log);
    }

    /// Returns whether a run contains duplicates of a producer that is still known. Such a run must be kept
    /// to resolve their receipts.
    fn has_receipts(&self, run: &OrderedRun) -> bool {
        let key = run.producer_seq.filter(|_| run.is_duplicate());
        key.is_some_and(|key| self.catalog.producers().sequences(run.topic, &key.producer).is_some())
    }

    /// Retries purges that were waiting for records to arrive. Called once a second.
    pub(super) fn retry_deferred_purges(&mut self) {
        let purges = &mut self.purges;
        purges.topics.append(&mut purges.deferred_topics);
        purges.discarded |= std::mem::take(&mut purges.deferred_discarded);
    }

    /// Starts reclaiming disk space, if no purge is pending and the reclaim interval has passed.
    pub(super) fn reclaim_space(&mut self) {
        let purges = &mut self.purges;
        let is_early = purges.reclaimed_at.is_some_and(|at| at.elapsed() < purges.interval);
        let is_purging = purges.is_busy || purges.discarded || !purges.topics.is_empty();
        if purges.is_reclaiming || purges.purged_ranges.is_empty() || is_early || is_purging {
            return;
        }
        let purged_ranges = std::mem::take(&mut purges.purged_ranges);
        let ranges = if purged_ranges.len() > RANGES_MAX {
            vec![(Bytes::new(), Bytes::from_static(&[0xff; 16]))]
        } else {
            purged_ranges
                .into_iter()
                .map(|(log, (from, to))| (keys::record_key(log, from), keys::record_key(log, to)))
                .collect()
        };
        (purges.is_reclaiming, purges.reclaimed_at) = (true, Some(Instant::now()));
        let (storage, handle) = (purges.storage.clone(), self.handle.clone());
        let mut families = vec![(keys::RECORDS, ranges)];
        if std::mem::take(&mut self.purges.payloads_deleted) {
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
            let _ = handle.send(Input::Reclaimed { bytes }).await;
        };
        self.ctx.process.spawn("store-reclaim", reclaim);
    }

    pub(super) fn on_reclaimed(&mut self, bytes: u64) {
        self.purges.is_reclaiming = false;
        self.metrics.reclaimed_bytes.inc_by(bytes);
    }
}

/// Deletes the records `from..to` of a log and their payloads.
fn delete_records(batch: &mut Batch, log: LogNo, from: u64, to: u64, payloads: &PayloadNumbers) {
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
    batch.delete_range(keys::SIZES, keys::id_key(topic, 0), keys::id_key(topic, u64::MAX));
    let row = TopicRow { name: String::new(), options: Vec::new(), deleted_at: Some(0), purged: true };
    batch.put(keys::TOPICS, keys::topic_key(topic), keys::encode(&row));
}
