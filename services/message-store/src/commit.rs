//! Group commit: what came since the last write begins goes to disk as one batch. Several writes may be under way;
//! they end in order. A failed one ends the process. Rows of the index wait a little for records to go with: what they
//! say is committed, so nobody waits for them. Records of other datacenters wait a little too: beside the way that they
//! have come it does not matter to who waits for them (ORDERED, EVERYWHERE, and LOCAL where the sibling is down).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use trunkline_ordering::store::{Catalog, GONE, LogNo, Row, Run, Settled};
use trunkline_ports::{Batch, Storage, StorageError};
use trunkline_types::limits::GROUP_COMMIT_BYTES_MAX;
use trunkline_types::{Boot, LogName, NodeId, Produced, ProducerId, TopicId};
use trunkline_wire::Status;
use trunkline_wire::internal::{AppliedHash, Record};

use crate::copy_index::Snapshot;
use crate::keys::{self, PayloadNo, PeerProgress};
use crate::payloads::{self, Kept};

/// Writes under way at a time; more are gathered into the next batch.
const WRITES_MAX: usize = 4;
/// So long rows of the index wait for records to be written with: one fsync for both.
const ROWS_DELAY: Duration = Duration::from_millis(40);

/// What is told once a batch is on disk.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// Up to where records of each log are on disk by this batch.
    pub(crate) ends: BTreeMap<LogNo, u64>,
    pub(crate) settled: Vec<Settled>,
    pub(crate) snapshots: Vec<(Snapshot, oneshot::Sender<Result<Snapshot, Status>>)>,
    /// Who waits for the rows that were gathered before.
    pub(crate) told: Vec<oneshot::Sender<()>>,
    /// Records that were written again, and who waits for it.
    pub(crate) rewritten: Vec<(LogName, oneshot::Sender<()>)>,
    /// Logs of which what is gone at their begin is one row now.
    pub(crate) merged: Vec<LogNo>,
    pub(crate) bytes: usize,
    /// Room that the records took while they waited.
    permits: Vec<OwnedSemaphorePermit>,
}

#[derive(Debug, Default)]
struct Gathering {
    batch: Batch,
    written: Written,
    /// First sequence and runs by log.
    runs: BTreeMap<LogNo, (u64, Vec<Run>)>,
    marks: BTreeSet<TopicId>,
    producers: BTreeSet<(TopicId, ProducerId)>,
    /// Somebody waits for it: it is written at once.
    urgent: bool,
    /// Has records of other datacenters.
    far: bool,
    /// Rows alone are written after a while, where no records come.
    due: Option<Instant>,
}

impl Gathering {
    /// Records that are passed over leave only what they were.
    fn is_empty(&self) -> bool {
        self.batch.is_empty() && self.runs.is_empty()
    }
}

/// The writer of one store.
pub(crate) struct Commit {
    storage: Arc<dyn Storage>,
    gathering: Gathering,
    /// Not yet part of a write.
    peer_progress: BTreeMap<NodeId, PeerProgress>,
    sealed: VecDeque<(Batch, Written)>,
    under_way: VecDeque<Written>,
    writes: FuturesOrdered<BoxFuture<'static, Result<(), StorageError>>>,
}

impl fmt::Debug for Commit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Commit").field("under_way", &self.under_way.len()).finish_non_exhaustive()
    }
}

impl Commit {
    pub(crate) fn new(storage: Arc<dyn Storage>) -> Self {
        Self {
            storage,
            gathering: Gathering::default(),
            peer_progress: BTreeMap::new(),
            sealed: VecDeque::new(),
            under_way: VecDeque::new(),
            writes: FuturesOrdered::new(),
        }
    }

    /// A record that was accepted, as [`keys::record_value`], and what it is. `near`: pushed in this datacenter.
    pub(crate) fn record(&mut self, log: LogNo, seq: u64, value: Bytes, kind: Run, near: bool) {
        let gathering = &mut self.gathering;
        gathering.urgent |= near;
        gathering.far |= !near;
        gathering.written.bytes += value.len();
        gathering.batch.put(keys::RECORDS, keys::place(log, seq), value);
        gathering.written.ends.insert(log, seq + 1);
        let (_, runs) = gathering.runs.entry(log).or_insert((seq, Vec::new()));
        match runs.last_mut() {
            Some(last) if last.continues_with(&kind) => last.count += 1,
            _ => runs.push(kind),
        }
    }

    /// A record that was on disk before, and could not be read.
    pub(crate) fn rewrite(
        &mut self,
        log: LogNo,
        seq: u64,
        record: &Record,
        told: (LogName, oneshot::Sender<()>),
    ) {
        let value = keys::record_value(record);
        self.gathering.urgent = true;
        self.gathering.written.bytes += value.len();
        self.gathering.batch.put(keys::RECORDS, keys::place(log, seq), value);
        self.gathering.written.rewritten.push(told);
    }

    /// The payload of a record that is written with it: on disk here, and begun no more.
    pub(crate) fn payload(&mut self, log: LogNo, seq: u64, kept: &Kept) {
        let batch = &mut self.gathering.batch;
        batch.put(keys::PAYLOADS, keys::place(log, seq), keys::payload_value(kept.number, &kept.what));
        batch.delete(keys::META, keys::begun_key(kept.number));
    }

    /// The chunks of a record that is dropped.
    pub(crate) fn drop_chunks(&mut self, payload: PayloadNo) {
        payloads::drop_chunks(&mut self.gathering.batch, payload);
    }

    /// Room taken by what was gathered: given back when it is on disk, at once where nothing was.
    pub(crate) fn hold(&mut self, permit: OwnedSemaphorePermit) {
        if !self.gathering.is_empty() {
            self.gathering.written.permits.push(permit);
        }
    }

    pub(crate) fn settle(&mut self, settled: Vec<Settled>) {
        self.gathering.written.settled.extend(settled);
    }

    /// Tells a snapshot once everything that was gathered so far is on disk.
    pub(crate) fn tell_after(
        &mut self,
        snapshot: Snapshot,
        reply: oneshot::Sender<Result<Snapshot, Status>>,
    ) {
        self.barrier();
        self.gathering.written.snapshots.push((snapshot, reply));
    }

    /// Tells when everything that was gathered so far is on disk.
    pub(crate) fn when_on_disk(&mut self, reply: oneshot::Sender<()>) {
        self.barrier();
        self.gathering.written.told.push(reply);
    }

    /// A row that says what is there already, for what is to be told after it.
    fn barrier(&mut self) {
        self.gathering.batch.put(keys::META, keys::FORMAT_KEY.to_vec(), keys::FORMAT.to_be_bytes().to_vec());
        self.gathering.urgent = true;
    }

    /// A boot of another store: written with what else is.
    pub(crate) fn seen(&mut self, node: NodeId, boot: Boot) {
        self.gathering.batch.put(keys::META, keys::seen_key(node), keys::seen_value(boot));
    }

    /// Keeps a peer's latest progress for [`Commit::save_peer_progress`].
    pub(crate) fn peer_progress(&mut self, node: NodeId, progress: PeerProgress) {
        self.peer_progress.insert(node, progress);
    }

    /// Adds the peers' progress to the next write. Called once a second, so that it does not cost a write per message.
    pub(crate) fn save_peer_progress(&mut self) {
        for (node, progress) in std::mem::take(&mut self.peer_progress) {
            let (key, value) = keys::peer_progress_row(node, progress);
            self.gathering.batch.put(keys::META, key, value);
        }
    }

    /// Adds to the next write whether a group has diverged.
    pub(crate) fn diverged(&mut self, group: u16, is_diverged: bool) {
        if is_diverged {
            self.gathering.batch.put(keys::META, keys::diverged_key(group), Bytes::new());
        } else {
            self.gathering.batch.delete(keys::META, keys::diverged_key(group));
        }
    }

    /// Adds the running hash of a group's latest facts to the next write.
    pub(crate) fn checkpoint(&mut self, group: u16, applied: AppliedHash) {
        let value = keys::pair_value(applied.index, applied.hash);
        self.gathering.batch.put(keys::META, keys::checkpoint_key(group), value);
    }

    /// A topic's next ID or watermark has moved: written with what else is.
    pub(crate) fn mark(&mut self, topic: TopicId) {
        self.gathering.marks.insert(topic);
    }

    /// Rows of the index.
    pub(crate) fn rows(&mut self, catalog: &Catalog, rows: Vec<Row>) {
        for row in rows {
            self.row(catalog, row);
        }
    }

    fn row(&mut self, catalog: &Catalog, row: Row) {
        let batch = &mut self.gathering.batch;
        self.gathering.written.bytes += 64;
        match row {
            Row::Log(no) => put_log(batch, catalog, no),
            Row::DropBeyond { log, end } => {
                for space in [keys::RECORDS, keys::RUNS, keys::PAYLOADS] {
                    batch.delete_range(space, keys::place(log, end), keys::place_end(log));
                }
            }
            Row::Number { group, number, log } => {
                batch.put(keys::META, keys::number_key(group, number), keys::number_value(log));
            }
            Row::NumberClosed { group, number } => batch.delete(keys::META, keys::number_key(group, number)),
            Row::Copying { group, upto: Some(upto) } => {
                batch.put(keys::META, keys::copying_key(group), upto.to_be_bytes().to_vec());
            }
            Row::Copying { group, upto: None } => batch.delete(keys::META, keys::copying_key(group)),
            Row::Topic(id) => put_topic(batch, catalog, id),
            Row::Mark(id) => self.mark(id),
            Row::Index { topic, run } => {
                batch.put(keys::INDEX, keys::id_key(topic, run.first), keys::index_value(&run));
            }
            Row::Order { log, seq, run } => {
                batch.put(keys::ORDERS, keys::place(log, seq), keys::order_value(&run));
            }
            Row::Time { topic, id, ms } => {
                batch.put(keys::TIMES, keys::id_key(topic, id), keys::time_value(ms));
            }
            Row::Trim(id) => {
                if let Some(topic) = catalog.topic(id) {
                    let value = keys::pair_value(topic.earliest(), topic.purged);
                    batch.put(keys::TRIMS, keys::topic_key(id), value);
                }
            }
            Row::Void { log, seq, void } => {
                batch.put(keys::VOIDS, keys::place(log, seq), keys::void_value(&void));
            }
            Row::Everywhere { group, index } => {
                batch.put(keys::META, keys::everywhere_key(group), index.to_be_bytes().to_vec());
            }
            Row::Sequences { topic, first, first_id, count } => {
                batch.put(
                    keys::SEQUENCES,
                    keys::sequence_key(topic, &first),
                    keys::pair_value(first_id, count),
                );
            }
            Row::Producer { topic, producer } => drop(self.gathering.producers.insert((topic, producer))),
            Row::ForgetProducer { topic, producer } => {
                let sequence = |sequence| keys::sequence_key(topic, &Produced { producer, sequence });
                batch.delete_range(keys::SEQUENCES, sequence(0), sequence(u64::MAX));
                batch.delete(keys::PRODUCERS, keys::producer_key(topic, &producer));
            }
            Row::ForgetProducers(topic) => {
                for space in [keys::SEQUENCES, keys::PRODUCERS] {
                    batch.delete_range(space, keys::topic_key(topic), keys::topic_end(topic));
                }
            }
            Row::Boot { group, node, counter } => {
                batch.put(keys::META, keys::boot_key(group, node), counter.to_be_bytes().to_vec());
            }
            Row::Facts { group, index } => {
                batch.put(keys::META, keys::facts_key(group), index.to_be_bytes().to_vec());
            }
        }
    }

    /// Records [from, to) of a log are gone elsewhere, and did not come: they are passed over.
    pub(crate) fn skipped(&mut self, log: LogNo, from: u64, to: u64) {
        let gathering = &mut self.gathering;
        gathering.far = true;
        gathering.written.ends.insert(log, to);
        let (_, runs) = gathering.runs.entry(log).or_insert((from, Vec::new()));
        runs.push(Run { topic: GONE, count: to - from, produced: None });
    }

    /// The begin of a log's rows is merged by what [`Commit::purge`] was given.
    pub(crate) fn merged(&mut self, log: LogNo) {
        self.gathering.written.merged.push(log);
    }

    /// What leaves the disk goes with the next write.
    pub(crate) fn purge(&mut self, purge: impl FnOnce(&mut Batch)) {
        purge(&mut self.gathering.batch);
    }

    /// When rows are to be written though no records come.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.gathering.due.filter(|_| self.writes.len() < WRITES_MAX)
    }

    /// Begins writes for what was gathered, as many as may be under way. What comes from other datacenters waits for
    /// company until `far_at`.
    pub(crate) fn flush(&mut self, catalog: &Catalog, now: Instant, far_at: Instant) {
        if self.gathering.written.bytes >= GROUP_COMMIT_BYTES_MAX {
            self.seal(catalog);
        }
        if !self.gathering.is_empty() {
            let latest = if self.gathering.far { far_at } else { now + ROWS_DELAY };
            self.gathering.due = Some(self.gathering.due.map_or(latest, |due| due.min(latest)));
        }
        while self.writes.len() < WRITES_MAX {
            let ready = self.gathering.urgent || self.gathering.due.is_some_and(|due| due <= now);
            if self.sealed.is_empty() && ready {
                self.seal(catalog);
            }
            let Some((batch, written)) = self.sealed.pop_front() else { return };
            self.writes.push_back(self.storage.write(batch));
            self.under_way.push_back(written);
        }
    }

    fn seal(&mut self, catalog: &Catalog) {
        if self.gathering.is_empty() {
            return;
        }
        let Gathering { mut batch, written, runs, marks, producers, .. } =
            std::mem::take(&mut self.gathering);
        for (log, (seq, runs)) in runs {
            batch.put(keys::RUNS, keys::place(log, seq), keys::runs_value(&runs));
        }
        for id in marks {
            if let Some(topic) = catalog.topic(id) {
                let value = keys::pair_value(topic.staged_next, topic.watermark() + 1);
                batch.put(keys::MARKS, keys::topic_key(id), value);
            }
        }
        for (topic, producer) in producers {
            // What was forgotten since is gone with its own row.
            if let Some(sequences) =
                catalog.producers().sequences(topic, &producer).filter(|set| !set.is_empty())
            {
                let value = keys::ranges_value(sequences);
                batch.put(keys::PRODUCERS, keys::producer_key(topic, &producer), value);
            }
        }
        self.sealed.push_back((batch, written));
    }

    /// The next write that has ended. Pending while none is under way. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Written, StorageError> {
        if self.writes.is_empty() {
            return futures::future::pending().await;
        }
        let result = self.writes.next().await.expect("a write is under way");
        let written = self.under_way.pop_front().expect("one for each write");
        result.map(|()| written)
    }
}

fn put_log(batch: &mut Batch, catalog: &Catalog, no: LogNo) {
    let log = catalog.log(no);
    let row = keys::LogRow::new(log.name, log.predecessor, log.closed, log.is_complete());
    batch.put(keys::LOGS, keys::log_key(no), keys::encode(&row));
    if let Some(end) = log.closed.filter(|_| log.is_complete()) {
        batch.put(keys::CLOSED, keys::name_key(&log.name), keys::closed_value(no, end));
        // What the records are stands in the index now.
        batch.delete_range(keys::RUNS, keys::place(no, 0), keys::place_end(no));
    }
}

fn put_topic(batch: &mut Batch, catalog: &Catalog, id: TopicId) {
    let Some(topic) = catalog.topic(id) else { return };
    let (name, options) = (topic.name.clone(), topic.options.clone());
    let deleted_at = topic.deleted.then_some(topic.deleted_at);
    let row = keys::TopicRow { name, options, deleted_at, gone: false };
    batch.put(keys::TOPICS, keys::topic_key(id), keys::encode(&row));
}
