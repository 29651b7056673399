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
use trunkline_ordering::store::{GONE, LogNo};
use trunkline_ports::{Batch, Storage};
use trunkline_types::TopicId;

use super::Worker;
use super::load::{Orders, OrdersFor, Page, Payloads, Voids};
use crate::handle::Input;
use crate::keys::{self, TopicRow};
use crate::payloads;

/// The maximum number of logs whose ranges are reclaimed individually. With more, the whole column family is
/// reclaimed.
const RANGES_MAX: usize = 256;
/// The minimum number of rows that are worth merging.
const MERGE_MIN: usize = 2;

/// The pending purge work. One page is processed at a time.
pub(crate) struct Purges {
    storage: Arc<dyn Storage>,
    topics: BTreeSet<TopicId>,
    /// Discarded runs may be ready to purge.
    voids: bool,
    /// Topics whose trimmed records have not all been written here yet. They are retried every second.
    topics_late: BTreeSet<TopicId>,
    /// The same for discarded runs.
    voids_late: bool,
    /// Logs with purged records, whose prefix may be mergeable.
    logs: BTreeSet<LogNo>,
    /// Each outgoing index copy holds a clone. Rows are not merged while a clone exists.
    copied: Arc<()>,
    /// The number of incoming index copy parts applied so far.
    copies: u64,
    /// Payloads have been deleted since the last reclaim.
    payloads: bool,
    is_busy: bool,
    interval: Duration,
    /// The sequence range of each log that has been purged since the last reclaim.
    left: BTreeMap<LogNo, (u64, u64)>,
    reclaimed_at: Option<Instant>,
    reclaims: bool,
}

impl fmt::Debug for Purges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Purges").field("topics", &self.topics.len()).finish_non_exhaustive()
    }
}

impl Purges {
    pub(super) fn new(storage: Arc<dyn Storage>, interval: Duration) -> Self {
        Self {
            storage,
            topics: BTreeSet::new(),
            voids: false,
            topics_late: BTreeSet::new(),
            voids_late: false,
            logs: BTreeSet::new(),
            copied: Arc::new(()),
            copies: 0,
            payloads: false,
            is_busy: false,
            interval,
            left: BTreeMap::new(),
            reclaimed_at: None,
            reclaims: false,
        }
    }

    /// Schedules a topic for purging.
    pub(super) fn topic(&mut self, id: TopicId) {
        self.topics.insert(id);
    }

    /// Schedules discarded runs for purging.
    pub(super) fn voids(&mut self) {
        self.voids = true;
    }

    /// Schedules these logs for another merge attempt.
    pub(super) fn merged(&mut self, logs: Vec<LogNo>) {
        self.logs.extend(logs);
    }

    /// Returns a guard that prevents merges while the index is being copied from this store.
    pub(crate) fn copied(&self) -> Arc<()> {
        self.copied.clone()
    }

    /// Notes that an incoming index copy has replaced rows, which invalidates any merge in progress.
    pub(crate) fn copy_taken(&mut self) {
        self.copies += 1;
    }

    fn left(&mut self, log: LogNo, from: u64, to: u64) {
        self.logs.insert(log);
        let left = self.left.entry(log).or_insert((from, to));
        *left = (left.0.min(from), left.1.max(to));
    }
}

impl Worker {
    /// Returns whether rows can be merged that were read when `copies` index copy parts had been applied.
    fn may_merge(&self, copies: u64) -> bool {
        let is_copied = Arc::strong_count(&self.purges.copied) > 1 || !self.copying.is_empty();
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
                return self.loads.page(purge);
            }
        }
        if std::mem::take(&mut self.purges.voids) {
            self.purges.is_busy = true;
            self.loads.voids(Bytes::new(), self.catalog.written_now());
        } else if self.may_merge(self.purges.copies)
            && let Some(log) = self.purges.logs.pop_first()
        {
            self.purges.is_busy = true;
            self.loads.orders(log, 1, OrdersFor::Prefix { copies: self.purges.copies });
        }
    }

    /// Deletes the records and index rows of one page of a topic.
    pub(super) fn purge_page(&mut self, of: &Page) {
        self.purges.is_busy = false;
        let topic = of.purge.topic;
        let Some(page) = self.catalog.purge(&of.purge, &of.runs, of.all) else { return };
        self.purges.payloads |= !of.payloads.is_empty();
        for (log, range) in &page.records {
            self.metrics.purged.inc_by(range.end - range.start);
            self.purges.left(*log, range.start, range.end);
        }
        let purged = self.catalog.topic(topic).map(|topic| (topic.earliest(), topic.purged));
        self.commit.purge(|batch| {
            for (log, range) in &page.records {
                delete_records(batch, *log, range.start, range.end, &of.payloads);
            }
            let (index_end, times_end) =
                if page.whole { (u64::MAX, u64::MAX) } else { (page.index_below, of.times_from) };
            for (space, end) in [(keys::INDEX, index_end), (keys::TIMES, times_end)] {
                batch.delete_range(space, keys::id_key(topic, 0), keys::id_key(topic, end));
            }
            match purged {
                Some((earliest, purged)) => {
                    batch.put(keys::TRIMS, keys::topic_key(topic), keys::pair_value(earliest, purged));
                }
                None => delete_topic(batch, topic),
            }
        });
        if page.more {
            self.purges.topic(topic);
        }
        if page.waits {
            self.purges.topics_late.insert(topic);
        }
        if page.whole {
            self.sizes.forget(topic);
            tracing::debug!(%topic, "finished purging a deleted topic");
        }
    }

    /// Deletes the discarded runs of one page that every datacenter knows to be discarded.
    pub(super) fn purge_voids(&mut self, page: Voids) {
        let Voids { voids, payloads, written, next } = page;
        self.purges.is_busy = false;
        self.purges.payloads |= !payloads.is_empty();
        for (log, seq, void) in voids {
            if void.index > self.catalog.everywhere(void.group) {
                continue;
            }
            if !self.catalog.was_written(&written, log, seq + void.count) {
                self.purges.voids_late = true;
                continue;
            }
            self.metrics.purged.inc_by(void.count);
            self.purges.left(log, seq, seq + void.count);
            self.commit.purge(|batch| {
                delete_records(batch, log, seq, seq + void.count, &payloads);
                batch.delete(keys::VOIDS, keys::place(log, seq));
            });
        }
        if let Some(next) = next {
            self.purges.is_busy = true;
            self.loads.voids(next, self.catalog.written_now());
        }
    }

    /// Replaces the ordered runs of a log's trimmed prefix with one row, and deletes the prefix's write runs.
    /// `copies` is the value of [`Purger::copies`] when `orders` was read.
    pub(super) fn merge_prefix(&mut self, log: LogNo, orders: &Orders, copies: u64) {
        self.purges.is_busy = false;
        if !self.may_merge(copies) {
            return self.purges.merged(vec![log]);
        }
        let end = self.catalog.gone_until(1, &orders.runs, &orders.voids);
        let merged =
            orders.runs.iter().take_while(|(seq, run)| seq + run.count <= end && !self.has_receipts(run));
        let (rows, end) = merged.fold((0, 1), |(rows, _), (seq, run)| (rows + 1, seq + run.count));
        if rows < MERGE_MIN {
            return;
        }
        // Keep the row of the last write, because recovery derives the log's end from it.
        let write = orders.writes.iter().copied().take_while(|write| *write < end).last().unwrap_or(0);
        let gone = OrderedRun { topic: GONE, first_id: 0, count: end - 1, produced: None };
        self.commit.purge(|batch| {
            batch.delete_range(keys::ORDERS, keys::place(log, 0), keys::place(log, end));
            batch.put(keys::ORDERS, keys::place(log, 1), keys::order_value(&gone));
            batch.delete_range(keys::RUNS, keys::place(log, 0), keys::place(log, write));
        });
        self.commit.merged(log);
    }

    /// Returns whether a run contains duplicates of a producer that is still known. Such a run must be kept
    /// to resolve their receipts.
    fn has_receipts(&self, run: &OrderedRun) -> bool {
        let of = run.produced.filter(|_| run.is_duplicate());
        of.is_some_and(|of| self.catalog.producers().sequences(run.topic, &of.producer).is_some())
    }

    /// Retries purges that were waiting for records to arrive. Called once a second.
    pub(super) fn purge_late(&mut self) {
        let purges = &mut self.purges;
        purges.topics.append(&mut purges.topics_late);
        purges.voids |= std::mem::take(&mut purges.voids_late);
    }

    /// Starts reclaiming disk space, if no purge is pending and the reclaim interval has passed.
    pub(super) fn reclaim_room(&mut self) {
        let purges = &mut self.purges;
        let is_early = purges.reclaimed_at.is_some_and(|at| at.elapsed() < purges.interval);
        let leaves = purges.is_busy || purges.voids || !purges.topics.is_empty();
        if purges.reclaims || purges.left.is_empty() || is_early || leaves {
            return;
        }
        let left = std::mem::take(&mut purges.left);
        let ranges = if left.len() > RANGES_MAX {
            vec![(Bytes::new(), Bytes::from_static(&[0xff; 16]))]
        } else {
            left.into_iter().map(|(log, (from, to))| (keys::place(log, from), keys::place(log, to))).collect()
        };
        (purges.reclaims, purges.reclaimed_at) = (true, Some(Instant::now()));
        let (storage, handle) = (purges.storage.clone(), self.handle.clone());
        let mut spaces = vec![(keys::RECORDS, ranges)];
        if std::mem::take(&mut self.purges.payloads) {
            spaces.push((keys::CHUNKS, vec![(Bytes::new(), Bytes::from_static(&[0xff; 16]))]));
        }
        let reclaim = async move {
            let mut bytes = 0;
            for (space, ranges) in spaces {
                match storage.reclaim(space, ranges).await {
                    Ok(given_back) => bytes += given_back,
                    Err(error) => tracing::debug!(%error, "failed to reclaim disk space"),
                }
            }
            let _ = handle.tell(Input::Reclaimed { bytes }).await;
        };
        self.host.process.spawn("store-reclaim", reclaim);
    }

    pub(super) fn reclaimed(&mut self, bytes: u64) {
        self.purges.reclaims = false;
        self.metrics.reclaimed_bytes.inc_by(bytes);
    }
}

/// Deletes the records `from..to` of a log and their payloads.
fn delete_records(batch: &mut Batch, log: LogNo, from: u64, to: u64, payloads: &Payloads) {
    for (&(_, seq), &payload) in payloads.range((log, from)..(log, to)) {
        payloads::drop_with_record(batch, log, seq, payload);
    }
    // A range tombstone slows down later reads of nearby keys, and a point tombstone does not.
    if to == from + 1 {
        batch.delete(keys::RECORDS, keys::place(log, from));
    } else {
        batch.delete_range(keys::RECORDS, keys::place(log, from), keys::place(log, to));
    }
}

/// Deletes a topic's remaining rows and leaves a tombstone.
fn delete_topic(batch: &mut Batch, topic: TopicId) {
    for space in [keys::TRIMS, keys::MARKS] {
        batch.delete(space, keys::topic_key(topic));
    }
    batch.delete_range(keys::SIZES, keys::id_key(topic, 0), keys::id_key(topic, u64::MAX));
    let row = TopicRow { name: String::new(), options: Vec::new(), deleted_at: Some(0), gone: true };
    batch.put(keys::TOPICS, keys::topic_key(topic), keys::encode(&row));
}
