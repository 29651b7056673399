//! Group commit: collects the worker's writes into batches, each of which needs one fsync.
//!
//! Several batches can be in flight, and they complete in order. A failed write stops the process. Records
//! pushed in this datacenter are written immediately. Two kinds of writes linger briefly so that they can
//! share an fsync:
//! - Index rows, because their content is already committed in Raft and no caller waits for them.
//! - Records from other datacenters, because the delay is small compared with the WAN latency that their
//!   callers (ORDERED, EVERYWHERE, and LOCAL while the sibling is down) already pay.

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

/// The maximum number of batches in flight. Further writes accumulate in the next batch.
const WRITES_MAX: usize = 4;
/// How long index rows wait for records to share an fsync with.
const ROWS_DELAY: Duration = Duration::from_millis(40);

/// The state changes and notifications that become due when a batch is durable.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// The new durable end (exclusive) of each log that has records in the batch.
    pub(crate) ends: BTreeMap<LogNo, u64>,
    /// Catalog changes that take effect once the batch is durable.
    pub(crate) settled: Vec<Settled>,
    /// Index snapshots to return to the tasks that requested them.
    pub(crate) snapshots: Vec<(Snapshot, oneshot::Sender<Result<Snapshot, Status>>)>,
    /// Callers that wait for all earlier writes to be durable.
    pub(crate) told: Vec<oneshot::Sender<()>>,
    /// The logs of repaired records, and the callers that wait for the repairs.
    pub(crate) rewritten: Vec<(LogName, oneshot::Sender<()>)>,
    /// Logs whose trimmed prefix was merged into a single row.
    pub(crate) merged: Vec<LogNo>,
    /// The approximate size of the batch.
    pub(crate) bytes: usize,
    /// The queue capacity that the batch's records occupy. Released on drop.
    permits: Vec<OwnedSemaphorePermit>,
}

/// The batch that is currently accepting writes.
#[derive(Debug, Default)]
struct Gathering {
    batch: Batch,
    written: Written,
    /// The first sequence and the runs of each log's records in this batch.
    runs: BTreeMap<LogNo, (u64, Vec<Run>)>,
    /// Topics whose next ID or watermark must be saved.
    marks: BTreeSet<TopicId>,
    /// Producers whose sequence ranges must be saved.
    producers: BTreeSet<(TopicId, ProducerId)>,
    /// A caller waits for this batch, so it is written without lingering.
    urgent: bool,
    /// The batch contains records from other datacenters.
    far: bool,
    /// When to write the batch if it does not become urgent before.
    due: Option<Instant>,
}

impl Gathering {
    /// Also checks `runs`, because skipped records add a run but no row.
    fn is_empty(&self) -> bool {
        self.batch.is_empty() && self.runs.is_empty()
    }
}

/// Batches all of the worker's writes and tracks the batches in flight.
pub(crate) struct Commit {
    storage: Arc<dyn Storage>,
    gathering: Gathering,
    /// Peer progress that has not been added to a batch yet.
    peer_progress: BTreeMap<NodeId, PeerProgress>,
    /// Closed batches that wait for a free write slot.
    sealed: VecDeque<(Batch, Written)>,
    under_way: VecDeque<Written>,
    writes: FuturesOrdered<BoxFuture<'static, Result<(), StorageError>>>,
}

impl fmt::Debug for Commit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Commit").field("in_flight", &self.under_way.len()).finish_non_exhaustive()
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

    /// Adds an accepted record. `value` is encoded by [`keys::record_value`], `run` describes its topic and
    /// producer, and `is_local` is true if it was pushed in this datacenter.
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

    /// Adds a repaired record that replaces an unreadable one.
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

    /// Links a fully stored payload to its record, and removes the payload's pending marker.
    pub(crate) fn payload(&mut self, log: LogNo, seq: u64, kept: &Kept) {
        let batch = &mut self.gathering.batch;
        batch.put(keys::PAYLOADS, keys::place(log, seq), keys::payload_value(kept.number, &kept.what));
        batch.delete(keys::META, keys::begun_key(kept.number));
    }

    /// Deletes the payload chunks of a dropped record.
    pub(crate) fn drop_chunks(&mut self, payload: PayloadNo) {
        payloads::drop_chunks(&mut self.gathering.batch, payload);
    }

    /// Holds `permit` until the open batch is durable. Releases it immediately if the batch is empty.
    pub(crate) fn hold(&mut self, permit: OwnedSemaphorePermit) {
        if !self.gathering.is_empty() {
            self.gathering.written.permits.push(permit);
        }
    }

    /// Defers catalog changes until the open batch is durable.
    pub(crate) fn settle(&mut self, settled: Vec<Settled>) {
        self.gathering.written.settled.extend(settled);
    }

    /// Sends `snapshot` to `reply` once all writes added so far are durable.
    pub(crate) fn tell_after(
        &mut self,
        snapshot: Snapshot,
        reply: oneshot::Sender<Result<Snapshot, Status>>,
    ) {
        self.barrier();
        self.gathering.written.snapshots.push((snapshot, reply));
    }

    /// Notifies `reply` once all writes added so far are durable.
    pub(crate) fn when_on_disk(&mut self, reply: oneshot::Sender<()>) {
        self.barrier();
        self.gathering.written.told.push(reply);
    }

    /// Forces a write by rewriting the format row, so that there is a batch to wait for.
    fn barrier(&mut self) {
        self.gathering.batch.put(keys::META, keys::FORMAT_KEY.to_vec(), keys::FORMAT.to_be_bytes().to_vec());
        self.gathering.urgent = true;
    }

    /// Adds the newest observed incarnation of another store to the next write.
    pub(crate) fn seen(&mut self, node: NodeId, boot: Boot) {
        self.gathering.batch.put(keys::META, keys::seen_key(node), keys::seen_value(boot));
    }

    /// Keeps a peer's latest progress for [`Self::save_peer_progress`].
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

    /// Adds the running hash of a group's latest order events to the next write.
    pub(crate) fn checkpoint(&mut self, group: u16, applied: AppliedHash) {
        let value = keys::pair_value(applied.index, applied.hash);
        self.gathering.batch.put(keys::META, keys::checkpoint_key(group), value);
    }

    /// Saves the topic's next ID and watermark with the next write.
    pub(crate) fn mark(&mut self, topic: TopicId) {
        self.gathering.marks.insert(topic);
    }

    /// Adds catalog rows to the next write.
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

    /// Records that the sequences `from..to` of a log were skipped, because they were trimmed before they
    /// were replicated here.
    pub(crate) fn skipped(&mut self, log: LogNo, from: u64, to: u64) {
        let gathering = &mut self.gathering;
        gathering.far = true;
        gathering.written.ends.insert(log, to);
        let (_, runs) = gathering.runs.entry(log).or_insert((from, Vec::new()));
        runs.push(Run { topic: GONE, count: to - from, produced: None });
    }

    /// Notes that the open batch merges the trimmed prefix of `log`.
    pub(crate) fn merged(&mut self, log: LogNo) {
        self.gathering.written.merged.push(log);
    }

    /// Lets `edit` add operations, usually deletions, to the next write.
    pub(crate) fn purge(&mut self, purge: impl FnOnce(&mut Batch)) {
        purge(&mut self.gathering.batch);
    }

    /// Returns when the open batch must be written, or `None` if it has no deadline or no write slot is free.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.gathering.due.filter(|_| self.writes.len() < WRITES_MAX)
    }

    /// Starts writing the batches that are ready, up to [`WRITES_MAX`]. Records from other datacenters linger
    /// until `remote_deadline`.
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

    /// Closes the open batch and queues it for writing.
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
            // A producer that has been forgotten in the meantime was deleted by its `ForgetProducer` row.
            if let Some(sequences) =
                catalog.producers().sequences(topic, &producer).filter(|set| !set.is_empty())
            {
                let value = keys::ranges_value(sequences);
                batch.put(keys::PRODUCERS, keys::producer_key(topic, &producer), value);
            }
        }
        self.sealed.push_back((batch, written));
    }

    /// Waits for the oldest write in flight to complete. Stays pending if there is none. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Written, StorageError> {
        if self.writes.is_empty() {
            return futures::future::pending().await;
        }
        let result = self.writes.next().await.expect("a write is in flight");
        let written = self.under_way.pop_front().expect("every write has a completion");
        result.map(|()| written)
    }
}

fn put_log(batch: &mut Batch, catalog: &Catalog, no: LogNo) {
    let log = catalog.log(no);
    let row = keys::LogRow::new(log.name, log.predecessor, log.closed, log.is_complete());
    batch.put(keys::LOGS, keys::log_key(no), keys::encode(&row));
    if let Some(end) = log.closed.filter(|_| log.is_complete()) {
        batch.put(keys::CLOSED, keys::name_key(&log.name), keys::closed_value(no, end));
        // The index now describes these records, so their runs are no longer needed.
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
