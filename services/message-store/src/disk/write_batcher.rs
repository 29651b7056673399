//! Group commit: collects the worker's writes into write batches ([`Batch`]), each of which needs one fsync. In this
//! file, a batch of records is a [`LogBatch`].
//!
//! Several batches can be in flight, and they complete in order. A failed write stops the process. Records that a
//! `LOCAL` push may wait for are written immediately, or after a short [`Pairing`]. Two kinds of writes linger so that they can share an fsync:
//! - Other records, but only while the store is busy. Those from another datacenter do not linger after a pause.
//! - Index rows, because their content is already committed in Raft and no caller waits for them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use trunkline_ordering::store::{Catalog, LogNo, RowWrite, Run, StagedChange, TRIMMED_TOPIC};
use trunkline_ports::{Batch, Batching, FlushSchedule, StorageError};
use trunkline_types::limits::{BACKGROUND_LINGER, GROUP_COMMIT_BYTES_MAX};
use trunkline_types::{Incarnation, LogId, NodeId, ProducerId, ProducerSeq, Sequence, TopicId};
use trunkline_wire::internal::AppliedHash;

use crate::disk::journal::{JournalRow, JournaledStorage};
use crate::disk::keys::{self, ArchiveRow, PayloadNo, PeerProgress, RunsRow, SequenceRow};
use crate::disk::log_batch::LogBatch;
use crate::disk::pairing::{Origin, Pairing};
use crate::disk::payloads::{self, PayloadRef};

/// The maximum number of batches in flight. Further writes accumulate in the next batch.
const WRITES_MAX: usize = 4;
/// The number of rows of `runs` that a log collects before they are deleted with one range tombstone.
const RUNS_PER_DELETION: u32 = 256;
/// The approximate size of a row in a batch, in bytes.
const ROW_BYTES: usize = 64;
/// Fewer unwritten bytes are no queue. If they take long, the disk is slow at any load.
const QUEUE_BYTES_MIN: u64 = 128 << 10;

/// The rows of `runs` of one open log that are deleted next. A row is needed only until its records are sequenced.
#[derive(Debug, Default)]
struct OldRuns {
    /// The first sequences of the rows, as a half-open range.
    from: Sequence,
    until: Sequence,
    /// The number of rows that were written from `until` on.
    later_rows: u32,
}

impl OldRuns {
    /// Notes that `batch` has a row at `seq`. Adds the deletion of the old rows to it, if that is due.
    fn on_row(&mut self, batch: &mut Batch, log: LogNo, seq: Sequence, ordered_end: Sequence) {
        self.later_rows = self.later_rows.saturating_add(1);
        // The row at `until` stays, because recovery derives the log's end from the last row. It has a sequenced
        // record, so closing the log does not drop it either.
        if self.later_rows >= RUNS_PER_DELETION && self.until < ordered_end {
            if self.from < self.until {
                batch.delete_range(
                    keys::RUNS,
                    keys::record_key(log, self.from),
                    keys::record_key(log, self.until),
                );
            }
            *self = Self { from: self.until, until: seq, later_rows: 1 };
        }
    }
}

/// The state changes and notifications that become due when a batch is durable.
#[derive(Default)]
pub(crate) struct BatchCompletion {
    /// The new durable end (exclusive) of each log that has records in the batch.
    pub(crate) ends: BTreeMap<LogNo, Sequence>,
    /// Catalog changes that take effect once the batch is durable.
    pub(crate) settled: Vec<StagedChange>,
    /// Callbacks that wait for all earlier writes to be durable.
    pub(crate) callbacks: Vec<Box<dyn FnOnce() + Send>>,
    /// Callers that wait for all earlier writes to be durable.
    pub(crate) waiters: Vec<oneshot::Sender<()>>,
    /// The logs of repaired records, and the callers that wait for the repairs.
    pub(crate) rewritten: Vec<(LogId, oneshot::Sender<()>)>,
    /// The approximate size of the batch.
    pub(crate) bytes: usize,
    /// The batch has ranges of aborted IDs.
    has_aborts: bool,
    /// When the batch stopped accepting writes.
    pub(crate) sealed_at: Option<Instant>,
    /// The queue capacity that the batch's records occupy. Released on drop.
    permits: Vec<OwnedSemaphorePermit>,
}

/// The batch that is currently accepting writes.
#[derive(Default)]
struct OpenBatch {
    batch: Batch,
    /// The part of `batch` that is already encoded for the journal.
    journal: JournalRow,
    completion: BatchCompletion,
    /// The first sequence and the runs of each log's records in this batch.
    runs: BTreeMap<LogNo, (Sequence, RunsRow)>,
    /// Topics whose next ID or watermark must be saved.
    marks: BTreeSet<TopicId>,
    /// Producers whose sequence ranges must be saved.
    producers: BTreeSet<(TopicId, ProducerId)>,
    /// A caller waits for this batch, so it is written without lingering.
    urgent: bool,
    /// The batch contains records, and not only index rows.
    has_records: bool,
    /// Some of the records were received from another datacenter.
    has_remote_records: bool,
    /// When to write the batch if it does not become urgent before.
    due: Option<Instant>,
}

impl OpenBatch {
    /// Also checks `runs`, because skipped records add a run but no row.
    fn is_empty(&self) -> bool {
        self.batch.is_empty() && self.journal.is_empty() && self.runs.is_empty()
    }
}

/// Batches all of the worker's writes and tracks the batches in flight.
pub(crate) struct WriteBatcher {
    storage: JournaledStorage,
    open: OpenBatch,
    /// The writes of records that were received from another datacenter.
    remote_writes: FlushSchedule,
    pairing: Pairing,
    /// Peer progress that has not been added to a batch yet.
    peer_progress: BTreeMap<NodeId, PeerProgress>,
    old_runs: BTreeMap<LogNo, OldRuns>,
    /// Closed batches that wait for a free write slot.
    sealed: VecDeque<(Batch, JournalRow, BatchCompletion)>,
    in_flight: VecDeque<BatchCompletion>,
    writes: FuturesOrdered<BoxFuture<'static, Result<(), StorageError>>>,
}

impl WriteBatcher {
    pub(crate) fn new(storage: JournaledStorage) -> Self {
        Self {
            storage,
            open: OpenBatch::default(),
            remote_writes: FlushSchedule::default(),
            pairing: Pairing::default(),
            peer_progress: BTreeMap::new(),
            old_runs: BTreeMap::new(),
            sealed: VecDeque::new(),
            in_flight: VecDeque::new(),
            writes: FuturesOrdered::new(),
        }
    }

    /// Adds accepted records. `parts` are those of [`keys::batch_parts`]. `runs` describe the last records of `batch`,
    /// from the log's previous end on.
    pub(crate) fn add_records(&mut self, log: LogNo, batch: &LogBatch, parts: Vec<Bytes>, runs: &[Run]) {
        let open = &mut self.open;
        open.has_records = true;
        open.completion.bytes += parts.iter().map(Bytes::len).sum::<usize>();
        open.batch.put_parts(keys::RECORDS, keys::record_key(log, batch.last()), parts);
        open.completion.ends.insert(log, batch.end());
        let from = batch.end() - runs.iter().map(|run| run.count).sum::<u64>();
        let (_, row) = open.runs.entry(log).or_insert((from, RunsRow::default()));
        let dependencies = batch.dependencies();
        for run in runs {
            match row.runs.last_mut() {
                Some(last) if dependencies.is_empty() && last.continues_with(run) => last.count += run.count,
                _ => row.runs.push(*run),
            }
        }
        row.dependencies.extend(dependencies);
    }

    /// Adds repaired records that replace unreadable ones.
    pub(crate) fn rewrite(&mut self, log: LogNo, batch: &LogBatch, waiter: (LogId, oneshot::Sender<()>)) {
        let value = keys::batch_value(&batch.stored);
        self.open.urgent = true;
        self.open.completion.bytes += value.len();
        self.open.batch.put(keys::RECORDS, keys::record_key(log, batch.last()), value);
        self.open.completion.rewritten.push(waiter);
    }

    /// Links a fully stored payload to its record, and removes the payload's pending marker.
    pub(crate) fn link_payload(&mut self, log: LogNo, seq: Sequence, payload_ref: &PayloadRef) {
        let batch = &mut self.open.batch;
        batch.put(
            keys::PAYLOADS,
            keys::record_key(log, seq),
            keys::payload_value(payload_ref.number, &payload_ref.descriptor),
        );
        batch.delete(keys::META, keys::pending_payload_key(payload_ref.number));
    }

    /// Deletes the payload chunks of a dropped record.
    pub(crate) fn drop_chunks(&mut self, payload: PayloadNo) {
        payloads::drop_chunks(&mut self.open.batch, payload);
    }

    /// Holds `permit` until the open batch is durable. Releases it immediately if the batch is empty.
    pub(crate) fn hold_permit(&mut self, permit: OwnedSemaphorePermit) {
        if !self.open.is_empty() {
            self.open.completion.permits.push(permit);
        }
    }

    /// Makes the open batch urgent if it contains records, because a push waits for them.
    pub(crate) fn expedite(&mut self) {
        self.open.urgent |= self.open.has_records;
    }

    /// Like [`Self::expedite`], but may wait up to `wait` for records of the other origin. See [`Pairing`].
    pub(crate) fn expedite_paired(&mut self, origin: Origin, wait: Duration) {
        let open = &mut self.open;
        if open.has_records && !open.urgent && !wait.is_zero() && self.pairing.on_records(origin) {
            let latest = Instant::now() + wait;
            open.due = Some(open.due.map_or(latest, |due| due.min(latest)));
        } else {
            self.expedite();
        }
    }

    /// Notes that records from another datacenter were added. Makes the open batch urgent if they follow a pause, because
    /// they get no IDs before they are durable.
    pub(crate) fn on_remote_records(&mut self, batching: &Batching) {
        let open = &mut self.open;
        if open.has_records && !std::mem::replace(&mut open.has_remote_records, true) {
            open.urgent |= self.remote_writes.follows_pause(batching, Instant::now());
        }
    }

    /// Defers catalog changes until the open batch is durable.
    pub(crate) fn defer(&mut self, settled: Vec<StagedChange>) {
        self.open.completion.settled.extend(settled);
    }

    /// Runs `callback` on the worker once all writes added so far are durable.
    pub(crate) fn run_when_durable(&mut self, callback: impl FnOnce() + Send + 'static) {
        self.barrier();
        self.open.completion.callbacks.push(Box::new(callback));
    }

    /// Notifies `reply` once all writes added so far are durable.
    pub(crate) fn notify_when_durable(&mut self, reply: oneshot::Sender<()>) {
        self.barrier();
        self.open.completion.waiters.push(reply);
    }

    /// Notifies `reply` once all ranges of aborted IDs added so far can be read from disk.
    pub(crate) fn notify_when_aborts_durable(&mut self, reply: oneshot::Sender<()>) {
        self.open.urgent |= self.open.completion.has_aborts;
        let closed =
            self.in_flight.iter_mut().chain(self.sealed.iter_mut().map(|(.., completion)| completion));
        match closed.chain([&mut self.open.completion]).rfind(|completion| completion.has_aborts) {
            Some(completion) => completion.waiters.push(reply),
            None => reply.send(()).unwrap_or_default(),
        }
    }

    /// Returns a receiver that completes once all writes added so far are durable.
    pub(crate) fn when_durable(&mut self) -> oneshot::Receiver<()> {
        let (notify, written) = oneshot::channel();
        self.notify_when_durable(notify);
        written
    }

    /// Forces a write by rewriting the format row, so that there is a batch to wait for.
    fn barrier(&mut self) {
        self.open.batch.put(keys::META, keys::FORMAT_KEY.to_vec(), keys::FORMAT.to_be_bytes().to_vec());
        self.open.urgent = true;
    }

    /// Writes the newest observed incarnation of another store at once, because it is the evidence with which a
    /// rollback of that store is detected.
    pub(crate) fn save_incarnation(&mut self, node: NodeId, incarnation: Incarnation) {
        self.open.urgent = true;
        self.open.batch.put(keys::META, keys::seen_key(node), keys::seen_value(incarnation));
    }

    /// Keeps a peer's latest progress for [`Self::save_peer_progress`].
    pub(crate) fn peer_progress(&mut self, node: NodeId, progress: PeerProgress) {
        self.peer_progress.insert(node, progress);
    }

    /// Adds the peers' progress to the next write. Called once a second, so that it does not cost a write per message.
    pub(crate) fn save_peer_progress(&mut self) {
        for (node, progress) in std::mem::take(&mut self.peer_progress) {
            let (key, value) = keys::peer_progress_row(node, progress);
            self.open.batch.put(keys::META, key, value);
        }
    }

    /// Deletes the saved progress of a peer that has lost a bucket, because the peer may delete those records.
    pub(crate) fn forget_peer_progress(&mut self, node: NodeId) {
        self.peer_progress.remove(&node);
        self.open.batch.delete(keys::META, keys::peer_progress_key(node));
    }

    /// Adds to the next write whether a group has diverged.
    pub(crate) fn save_diverged(&mut self, group: u16, is_diverged: bool) {
        if is_diverged {
            self.open.batch.put(keys::META, keys::diverged_key(group), Bytes::new());
        } else {
            self.open.batch.delete(keys::META, keys::diverged_key(group));
        }
    }

    /// Adds the running hash of a group's latest order events to the next write.
    pub(crate) fn save_checkpoint(&mut self, group: u16, applied: AppliedHash) {
        let value = keys::pair_value(applied.index, applied.hash);
        self.open.batch.put(keys::META, keys::checkpoint_key(group), value);
    }

    /// Saves the topic's next ID and watermark with the next write.
    pub(crate) fn save_watermark(&mut self, topic: TopicId) {
        self.open.marks.insert(topic);
    }

    /// Adds catalog rows to the next write.
    pub(crate) fn add_rows(&mut self, catalog: &Catalog, rows: Vec<RowWrite>) {
        for row in rows {
            self.add_row(catalog, row);
        }
    }

    fn add_row(&mut self, catalog: &Catalog, row: RowWrite) {
        let (batch, journal) = (&mut self.open.batch, &mut self.open.journal);
        self.open.completion.bytes += ROW_BYTES;
        match row {
            RowWrite::Bucket { bucket, state, copied_index } => match keys::bucket_value(state, copied_index)
            {
                Some(value) => batch.put(keys::META, keys::bucket_key(bucket), value),
                None => batch.delete(keys::META, keys::bucket_key(bucket)),
            },
            RowWrite::ForgetGroup(group) => forget_group(batch, group),
            RowWrite::Log(log_no) => put_log(batch, catalog, log_no),
            RowWrite::DropBeyond { log, end } => {
                for family in [keys::RECORDS, keys::RUNS, keys::PAYLOADS] {
                    batch.delete_range(family, keys::record_key(log, end), keys::log_end_key(log));
                }
            }
            RowWrite::LogNumber { group, number, log } => {
                batch.put(keys::META, keys::number_key(group, number), keys::number_value(log));
            }
            RowWrite::RemoveLogNumber { group, number } => {
                batch.delete(keys::META, keys::number_key(group, number))
            }
            RowWrite::Copying { group, upto: Some(upto) } => {
                batch.put(keys::META, keys::copying_key(group), upto.to_be_bytes().to_vec());
            }
            RowWrite::Copying { group, upto: None } => batch.delete(keys::META, keys::copying_key(group)),
            RowWrite::Topic(id) => put_topic(batch, catalog, id),
            RowWrite::Watermark(id) => self.save_watermark(id),
            RowWrite::Aborted { topic, ids } => {
                let first = ids.start.0.to_be_bytes().to_vec();
                batch.put(keys::ABORTED, keys::id_key(topic, ids.end - 1), first);
                self.open.completion.has_aborts = true;
            }
            RowWrite::Hold { topic, hold } => {
                let value = keys::pair_value(hold.ids.start.0, hold.ended_ms);
                batch.put(keys::HOLDS, keys::hold_key(topic, hold.ids.end - 1), value);
            }
            RowWrite::Archive { topic, state } => put_archive(batch, topic, ArchiveRow::State(state)),
            RowWrite::ArchivedObject { topic, object } => {
                put_archive(batch, topic, ArchiveRow::Object(object))
            }
            RowWrite::RemoveArchivedObject { topic, end } => {
                batch.delete(keys::ARCHIVE, ArchiveRow::object_key(topic, end));
            }
            RowWrite::Index { topic, run } => {
                journal.put(batch, keys::INDEX, &keys::id_fields(topic, run.first), &keys::index_value(&run));
            }
            RowWrite::Order { log, seq, run } => {
                journal.put(batch, keys::ORDERS, &keys::record_fields(log, seq), &keys::order_value(&run));
            }
            RowWrite::CommitTime { topic, id, ms } => {
                journal.put(batch, keys::TIMES, &keys::id_fields(topic, id), &keys::time_value(ms));
            }
            RowWrite::Trim(id) => put_trim(batch, catalog, id),
            RowWrite::Discarded { log, seq, discarded } => {
                batch.put(keys::DISCARDED, keys::record_key(log, seq), keys::discarded_value(&discarded));
            }
            RowWrite::DurableEverywhere { group, index } => {
                batch.put(keys::META, keys::everywhere_key(group), index.to_be_bytes().to_vec());
            }
            RowWrite::Sequences { topic, first, first_id, count } => {
                let row = SequenceRow { first, first_id, count };
                journal.put(batch, keys::SEQUENCES, &row.key(topic), &keys::pair_fields(first_id.0, count));
                journal.put(batch, keys::SEQUENCE_IDS, &keys::id_fields(topic, first_id), &row.id_value());
            }
            RowWrite::Producer { topic, producer } => drop(self.open.producers.insert((topic, producer))),
            RowWrite::ForgetProducer { topic, producer } => forget_producer(batch, catalog, topic, producer),
            RowWrite::ForgetProducers(topic) => {
                for family in [keys::SEQUENCES, keys::SEQUENCE_IDS, keys::PRODUCERS] {
                    batch.delete_range(family, keys::topic_key(topic), keys::topic_end_key(topic));
                }
            }
            RowWrite::IncarnationsEnded { group, node, counter } => {
                let key = keys::incarnations_ended_key(group, node);
                batch.put(keys::META, key, counter.to_be_bytes().to_vec());
            }
            RowWrite::EventIndex { group, index } => {
                batch.put(keys::META, keys::event_index_key(group), index.to_be_bytes().to_vec());
            }
        }
    }

    /// Records that the sequences `from..to` of a log were skipped, because they were trimmed before they
    /// were replicated here.
    pub(crate) fn add_skipped(&mut self, log: LogNo, from: Sequence, to: Sequence) {
        let open = &mut self.open;
        open.has_records = true;
        open.completion.ends.insert(log, to);
        let (_, row) = open.runs.entry(log).or_insert((from, RunsRow::default()));
        row.runs.push(Run { count: to - from, ..Run::single(TRIMMED_TOPIC, None) });
    }

    /// Drops the state of a log that is closed and complete.
    pub(crate) fn forget(&mut self, log: LogNo) {
        self.old_runs.remove(&log);
    }

    /// Returns whether batches are queued behind the writes in flight. Background work, such as purging, pauses then.
    pub(crate) fn is_backlogged(&self) -> bool {
        !self.sealed.is_empty()
    }

    /// Returns the approximate size of the writes that have been added and are not durable yet.
    pub(crate) fn pending_bytes(&self) -> u64 {
        let closed = self.sealed.iter().map(|(.., completion)| completion).chain(&self.in_flight);
        closed.chain([&self.open.completion]).map(|completion| completion.bytes as u64).sum()
    }

    /// Returns when the oldest unwritten batch was sealed.
    pub(crate) fn writing_since(&self) -> Option<Instant> {
        self.in_flight.front().or(self.sealed.front().map(|(.., completion)| completion))?.sealed_at
    }

    /// Returns how long the oldest unwritten batch has waited, if writes are queueing. Call it after a completion, so that
    /// a single slow fsync does not count.
    pub(crate) fn delay(&self) -> Duration {
        let sealed_at = self.writing_since().filter(|_| self.pending_bytes() >= QUEUE_BYTES_MIN);
        sealed_at.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Lets `edit` append operations, usually deletions, to the next write.
    pub(crate) fn edit_batch(&mut self, edit: impl FnOnce(&mut Batch)) {
        let before = self.open.batch.changes.len();
        edit(&mut self.open.batch);
        self.open.completion.bytes += (self.open.batch.changes.len() - before) * ROW_BYTES;
    }

    /// Returns when the open batch must be written, or `None` if it has no deadline or no write slot is free.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.open.due.filter(|_| self.writes.len() < WRITES_MAX)
    }

    /// Starts writing the batches that are ready, up to [`WRITES_MAX`]. Records that are not urgent linger
    /// until `records_due`.
    pub(crate) fn flush(&mut self, catalog: &Catalog, now: Instant, records_due: Instant) {
        if self.open.completion.bytes >= GROUP_COMMIT_BYTES_MAX {
            self.seal(catalog);
        }
        if !self.open.is_empty() {
            let latest = if self.open.has_records { records_due } else { now + BACKGROUND_LINGER };
            self.open.due = Some(self.open.due.map_or(latest, |due| due.min(latest)));
        }
        while self.writes.len() < WRITES_MAX {
            let ready = self.open.urgent || self.open.due.is_some_and(|due| due <= now);
            if self.sealed.is_empty() && ready {
                self.seal(catalog);
            }
            let Some((batch, journal, completion)) = self.sealed.pop_front() else { return };
            self.writes.push_back(self.storage.write_with(batch, journal));
            self.in_flight.push_back(completion);
        }
    }

    /// Closes the open batch and queues it for writing.
    fn seal(&mut self, catalog: &Catalog) {
        if self.open.is_empty() {
            return;
        }
        self.pairing.on_sealed();
        if self.open.has_remote_records {
            self.remote_writes.record_flush(Instant::now());
        }
        let OpenBatch { mut batch, mut journal, completion, runs, marks, producers, .. } =
            std::mem::take(&mut self.open);
        for (log, (seq, row)) in runs {
            journal.put(&mut batch, keys::RUNS, &keys::record_fields(log, seq), &row.value());
            if let Some(state) = catalog.logs().get(log) {
                self.old_runs.entry(log).or_default().on_row(&mut batch, log, seq, state.ordered_end());
            }
        }
        for id in marks {
            if let Some(topic) = catalog.topic(id) {
                journal.put(&mut batch, keys::MARKS, &keys::topic_fields(id), &keys::marks_value(topic));
            }
        }
        for (topic, producer) in producers {
            // A producer that has been forgotten in the meantime was deleted by its `ForgetProducer` row.
            if let Some(sequences) =
                catalog.producers().sequences(topic, &producer).filter(|set| !set.is_empty())
            {
                let value = keys::ranges_value(sequences);
                journal.put(&mut batch, keys::PRODUCERS, &keys::producer_key(topic, &producer), &value);
            }
        }
        self.sealed.push_back((
            batch,
            journal,
            BatchCompletion { sealed_at: Some(Instant::now()), ..completion },
        ));
    }

    /// Waits for the oldest write in flight to complete. Stays pending if there is none. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<BatchCompletion, StorageError> {
        if self.writes.is_empty() {
            return futures::future::pending().await;
        }
        let result = self.writes.next().await.expect("a write is in flight");
        let completion = self.in_flight.pop_front().expect("every write has a completion");
        self.pairing.on_written();
        result.map(|()| completion)
    }
}

fn forget_group(batch: &mut Batch, group: u16) {
    for key in [keys::event_index_key, keys::copying_key, keys::everywhere_key, keys::checkpoint_key] {
        batch.delete(keys::META, key(group));
    }
}

fn forget_producer(batch: &mut Batch, catalog: &Catalog, topic: TopicId, producer: ProducerId) {
    batch.delete(keys::PRODUCERS, keys::producer_key(topic, &producer));
    // A range tombstone for each transaction would slow down reads, so those rows stay until their messages are purged.
    if producer.is_transactional() {
        return;
    }
    for topic in
        [topic, topic.delay_log()].into_iter().filter(|id| *id == topic || catalog.topic(*id).is_some())
    {
        let sequence = |sequence| keys::sequence_key(topic, &ProducerSeq { producer, sequence });
        batch.delete_range(keys::SEQUENCES, sequence(0), sequence(u64::MAX));
    }
}

fn put_log(batch: &mut Batch, catalog: &Catalog, log_no: LogNo) {
    let log = catalog.log(log_no);
    let row = keys::LogRow::new(log.log_id, log.predecessor, log.closed, log.is_complete());
    batch.put(keys::LOGS, keys::log_key(log_no), keys::encode(&row));
    if let Some(end) = log.closed.filter(|_| log.is_complete()) {
        batch.put(keys::CLOSED, keys::log_id_key(&log.log_id), keys::closed_value(log_no, end));
        // The index now describes these records, so their runs are no longer needed.
        batch.delete_range(keys::RUNS, keys::log_start_key(log_no), keys::log_end_key(log_no));
    }
}

fn put_trim(batch: &mut Batch, catalog: &Catalog, id: TopicId) {
    let Some(topic) = catalog.topic(id) else { return };
    batch.put(keys::TRIMS, keys::topic_key(id), keys::pair_value(topic.earliest().0, topic.purged_below.0));
}

fn put_archive(batch: &mut Batch, topic: TopicId, row: ArchiveRow) {
    let (key, value) = row.encode(topic);
    batch.put(keys::ARCHIVE, key, value);
}

fn put_topic(batch: &mut Batch, catalog: &Catalog, id: TopicId) {
    let Some(topic) = catalog.topic(id) else { return };
    let (name, options) = (topic.name.clone(), topic.encoded_options().to_vec());
    let deleted_at = topic.deleted.then_some(topic.deleted_at);
    let row = keys::TopicRow { name, options, deleted_at, purged: false, compaction: topic.compaction };
    batch.put(keys::TOPICS, keys::topic_key(id), keys::encode(&row));
}
