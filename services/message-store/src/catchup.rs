//! Catches up on what replication and voter sessions can no longer deliver, by copying it from other stores.
//!
//! **The index** of an ordering group is copied when this store is too far behind for the voters to still have
//! the order events that it needs. The store sends its [`cursors`], and receives only the rows that follow them.
//! Afterwards, each bucket reflects all events that its source has applied. Some of those events may be received
//! again. Until every bucket has been copied, a marker row on disk flags the index as incomplete, so that a restart
//! resumes the copy. [`index_serve`] sends a copy, [`index_fetch`] receives and validates it, and this file applies it.
//!
//! **Closed logs** are copied by [`logs`], because replication streams carry only open logs.

mod cursors;
mod index_fetch;
pub(crate) mod index_serve;
pub(crate) mod input;
pub(crate) mod logs;
pub(crate) mod progress;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, oneshot};
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{
    AcceptResult, CopiedIndex, CopiedLog, Discarded, IndexRun, LogNo, RowWrite, Run,
};
use trunkline_ports::process::TaskGuard;
use trunkline_ports::{NodeContext, Storage};
use trunkline_replication::PeerStore;
use trunkline_types::limits::LOGS_COPIED_LISTED;
use trunkline_types::{Bucket, Lane, Sequence};

use self::cursors::LocalIndex;
use self::index_fetch::{CopyPlan, CopySource};
use self::input::{CatchUpInput, CopiedRecords, IndexPart, IndexSnapshot, SourceRuns, SourceSequences};
use self::logs::IncompleteLog;
use crate::blobs::Blobs;
use crate::convert;
use crate::disk::keys;
use crate::diverged::DivergedGroups;
use crate::error::StoreError;
use crate::handle::WorkerHandle;
use crate::metrics::Metrics;
use crate::state::{Effect, StoreState};

/// The copies that are in progress, to and from this store.
pub(crate) struct CatchUp {
    ctx: NodeContext,
    handle: WorkerHandle,
    storage: Arc<dyn Storage>,
    diverged: DivergedGroups,
    metrics: Metrics,
    /// The incoming index copies, by ordering group.
    index_copies: BTreeMap<u16, IndexCopy>,
    /// The tasks that receive them.
    index_tasks: BTreeMap<u16, TaskGuard>,
    /// The number of incoming index copy parts applied so far.
    parts_applied: u64,
    /// The number of records whose order has been copied to this store since it started.
    entries_copied: u64,
    /// Each outgoing index copy holds a clone.
    merge_guard: Arc<()>,
    /// The task that copies closed logs.
    logs_task: Option<TaskGuard>,
}

impl CatchUp {
    pub(crate) fn new(
        ctx: NodeContext,
        handle: WorkerHandle,
        storage: Arc<dyn Storage>,
        diverged: DivergedGroups,
        metrics: Metrics,
    ) -> Self {
        Self {
            ctx,
            handle,
            storage,
            diverged,
            metrics,
            index_copies: BTreeMap::new(),
            index_tasks: BTreeMap::new(),
            parts_applied: 0,
            entries_copied: 0,
            merge_guard: Arc::new(()),
            logs_task: None,
        }
    }

    /// Handles an input. `is_awaited` returns whether a push is waiting for a record of a log below a sequence.
    pub(crate) fn on_input(
        &mut self,
        store: &mut StoreState,
        blobs: &mut Blobs,
        is_awaited: impl Fn(LogNo, Sequence) -> bool,
        input: CatchUpInput,
    ) {
        match input {
            CatchUpInput::CopySnapshot { group, buckets, reply } => {
                self.copy_snapshot(store, group, &buckets, reply)
            }
            CatchUpInput::CopyStream { group, stream, buckets, reply } => {
                if let Some(local) = self.begin_stream(store, group, stream, &buckets) {
                    let _ = reply.send(local);
                }
            }
            CatchUpInput::CopyPart { group, stream, part, permit } => {
                self.on_copy_part(store, is_awaited, group, stream, part, permit)
            }
            CatchUpInput::CopyEnded { group, event_index } => self.on_copy_ended(store, group, event_index),
            CatchUpInput::CopiedRecords { copied, permit } => {
                self.on_copied_records(store, blobs, copied, permit)
            }
            CatchUpInput::TrimmedUntil { from, orders, reply } => {
                let _ = reply.send(store.catalog.trimmed_until(from, &orders.runs, &orders.discarded_runs));
            }
        }
    }

    /// Returns whether the index of `group` is being copied to this store.
    pub(crate) fn is_copying(&self, group: u16) -> bool {
        self.index_copies.contains_key(&group)
    }

    /// Returns the number of records whose order has been copied since the start, and the number that the current
    /// streams have yet to deliver.
    pub(crate) fn index_progress(&self) -> (u64, u64) {
        let left = self.index_copies.values().map(|copy| copy.stream.records_left);
        (self.entries_copied, left.fold(0, u64::saturating_add))
    }

    /// Returns a number that changes whenever a copy replaces index rows. Returns `None` while the index is being
    /// copied to or from this store, because its rows must not be merged then.
    pub(crate) fn index_version(&self) -> Option<u64> {
        (self.index_copies.is_empty() && Arc::strong_count(&self.merge_guard) == 1)
            .then_some(self.parts_applied)
    }

    /// Stops copying closed logs. The copy starts again within a second, from the replicas of the current layout.
    pub(crate) fn cancel_log_copies(&mut self) {
        self.logs_task = None;
    }

    /// Restarts all index copies after a layout change, because their buckets and sources may have changed.
    pub(crate) fn restart_index_copies(&mut self, store: &StoreState) {
        let groups: Vec<u16> = self.index_copies.keys().copied().collect();
        groups.into_iter().for_each(|group| self.fetch_index(store, group));
    }

    /// Starts copying a group's index from the nearest stores, so that the events starting at `events_from`
    /// can be applied to it.
    pub(crate) fn begin_index_copy(&mut self, store: &StoreState, group: u16, events_from: u64) {
        tracing::info!(
            group,
            events_from,
            "the voter no longer has the order events that this store needs; copying the index"
        );
        let event_index = events_from.saturating_sub(1);
        self.index_copies.insert(group, IndexCopy { event_index, group, ..IndexCopy::default() });
        self.fetch_index(store, group);
    }

    /// Resumes a copy that was interrupted by a restart. The rows on disk reflect events up to
    /// `saved_index`, so the rest must not come from an older index.
    pub(crate) fn resume_index_copy(&mut self, store: &StoreState, group: u16, saved_index: u64) {
        tracing::info!(group, "resuming an interrupted index copy");
        self.index_copies.insert(
            group,
            IndexCopy {
                event_index: saved_index,
                saved_index,
                group,
                is_resumed: true,
                ..IndexCopy::default()
            },
        );
        self.fetch_index(store, group);
    }

    fn fetch_index(&mut self, store: &StoreState, group: u16) {
        let Some(copy) = self.index_copies.get(&group) else { return };
        let assigned = (0u16..)
            .zip(&store.layout.assigned)
            .filter(|(_, assigned)| **assigned)
            .map(|(bucket, _)| Bucket(bucket));
        let buckets: BTreeSet<Bucket> =
            assigned.filter(|bucket| store.catalog.groups().group_of(*bucket) == group).collect();
        if buckets.is_empty() {
            self.index_copies.remove(&group); // The new map assigns none of the group's buckets here.
            self.index_tasks.remove(&group);
            return;
        }
        let peers = store.topology().peers_by_distance();
        let source = |peer: &&PeerStore| CopySource {
            address: peer.address.clone(),
            buckets: buckets
                .iter()
                .copied()
                .filter(|bucket| store.topology().is_replica(peer.node, *bucket))
                .collect(),
        };
        let sources = peers.iter().map(source).collect();
        let plan = CopyPlan { group, event_index: copy.event_index, buckets, sources };
        let task = index_fetch::fetch(self.ctx.clone(), self.handle.clone(), self.storage.clone(), plan);
        let guard = self.ctx.process.spawn("store-copy-index", task).abort_on_drop();
        self.index_tasks.insert(group, guard);
    }

    /// Makes `stream` the current stream of a group's copy, and returns the index that it must continue.
    fn begin_stream(
        &mut self,
        store: &StoreState,
        group: u16,
        stream: u64,
        buckets: &BTreeSet<Bucket>,
    ) -> Option<LocalIndex> {
        let copy = self.index_copies.get_mut(&group).filter(|copy| copy.stream.id < stream)?;
        copy.is_resumed |= copy.stream.is_partial;
        copy.stream =
            CopyStream { id: stream, records_left: copy.stream.records_left, ..CopyStream::default() };
        let own = (store.me(), self.ctx.identity.incarnation);
        let log_cursor = |log| {
            let (state, written) = (store.catalog.log(log), copy.rows_end(store, log));
            // Waiting pushes get their results from a complete stream, so it must contain their records.
            let may_be_awaited = (state.log_id.node, state.log_id.incarnation) == own;
            if may_be_awaited { written.min(state.staged_end()) } else { written }
        };
        let mut local = LocalIndex::new(&store.catalog, buckets, log_cursor);
        local.is_resumed = copy.is_resumed;
        if self.diverged.contains(group) {
            local.cursors = None;
        }
        Some(local)
    }

    /// Applies one message of a copy stream.
    fn on_copy_part(
        &mut self,
        store: &mut StoreState,
        is_awaited: impl Fn(LogNo, Sequence) -> bool,
        group: u16,
        stream: u64,
        part: IndexPart,
        permit: OwnedSemaphorePermit,
    ) {
        let Some(copy) = self.index_copies.get_mut(&group).filter(|copy| copy.stream.id == stream) else {
            return; // The part belongs to an abandoned stream.
        };
        copy.event_index = copy.event_index.max(part.event_index);
        let mut rows = Vec::new();
        if copy.saved_index < part.event_index {
            copy.saved_index = part.event_index;
            rows.push(RowWrite::Copying { group, upto: Some(part.event_index) });
        }
        let (done, mut settled) = (part.done, Vec::new());
        self.parts_applied += 1;
        let runs = || part.ordered.iter().flat_map(|ordered| &ordered.runs);
        self.entries_copied += runs().map(|run| run.count).sum::<u64>();
        self.metrics
            .index_rows_copied
            .inc_by((runs().count() + part.sequences.len() + part.times.len()) as u64);
        copy.apply(store, is_awaited, part, &mut rows);
        if done {
            let stream = std::mem::take(&mut copy.stream);
            copy.stream.id = stream.id;
            tracing::debug!(group, repeated = stream.repeated, "the index was copied");
            // These runs are committed, so waiting pushes get their results immediately, as they do for order
            // events.
            for (log, from, runs) in stream.awaited {
                store.emit(Effect::OrderCopied { log, from, runs });
            }
            store.catalog.stage_copy(group, stream.copied, &mut rows, &mut settled);
        }
        store.apply_staged(rows, settled);
        store.batcher.hold_permit(permit);
    }

    /// Finishes the copy after all buckets have reached at least `event_index`. A new session then streams
    /// the events that follow.
    fn on_copy_ended(&mut self, store: &mut StoreState, group: u16, event_index: u64) {
        if self.index_copies.remove(&group).is_some() {
            let (mut rows, mut settled) = (Vec::new(), Vec::new());
            store.catalog.end_copy(group, event_index, &mut rows, &mut settled);
            store.apply_staged(rows, settled);
            self.index_tasks.remove(&group);
            self.metrics.index_copies.inc();
            store.emit(Effect::IndexCopied(group));
        }
    }

    /// Takes a snapshot now, and sends it to `reply` once the rows that it covers are durable.
    fn copy_snapshot(
        &mut self,
        store: &mut StoreState,
        group: u16,
        buckets: &BTreeSet<Bucket>,
        reply: oneshot::Sender<Result<IndexSnapshot, StoreError>>,
    ) {
        let is_served = |bucket: &Bucket| {
            store.catalog.is_replica_of(*bucket) && store.catalog.groups().group_of(*bucket) == group
        };
        if self.index_copies.contains_key(&group) {
            return drop(reply.send(Err(StoreError::CopyingIndex)));
        }
        if let Err(error) = buckets.iter().try_for_each(|bucket| self.diverged.check(*bucket)) {
            return drop(reply.send(Err(error)));
        }
        if !buckets.iter().all(is_served) {
            return drop(reply.send(Err(StoreError::NotReplica)));
        }
        let snapshot = index_serve::snapshot(store, group, buckets, self.merge_guard.clone());
        store.batcher.run_when_durable(move || drop(reply.send(Ok(snapshot))));
    }

    /// Starts copying incomplete closed logs, unless a copy is already running. Called once a second.
    pub(crate) fn each_second(&mut self, store: &StoreState) {
        if self.logs_task.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let incomplete: Vec<IncompleteLog> = store
            .catalog
            .logs()
            .missing_records()
            .take(LOGS_COPIED_LISTED)
            .map(|log| IncompleteLog::new(store, log))
            .collect();
        if incomplete.is_empty() {
            self.logs_task = None;
            return;
        }
        tracing::debug!(logs = incomplete.len(), "copying closed logs");
        let task = logs::fetch_all(self.ctx.clone(), self.handle.clone(), self.storage.clone(), incomplete);
        let guard = self.ctx.process.spawn("store-copy-logs", task).abort_on_drop();
        self.logs_task = Some(guard);
    }

    /// Writes copied records. They bypass the cache, because they are old and unlikely to be read soon.
    fn on_copied_records(
        &mut self,
        store: &mut StoreState,
        blobs: &mut Blobs,
        copied: CopiedRecords,
        permit: OwnedSemaphorePermit,
    ) {
        let CopiedRecords { log, from, records } = copied;
        let Some(log_no) = store.catalog.logs().find(&log) else { return };
        // Ignore a malformed batch as if it had not arrived.
        let Ok(runs) = records.iter().map(convert::record_run).collect::<Result<Vec<Run>, _>>() else {
            return;
        };
        // These records have no replication source, so their payloads are requested from all replicas.
        let me = store.me();
        let Ok(admitted) = blobs.admissible_records(store, me, log_no, from, &records) else { return };
        if let AcceptResult::New(new) = store.catalog.logs_mut().accept(log_no, from, &runs[..admitted]) {
            let skip = usize::try_from(new.start - from).unwrap_or(usize::MAX);
            for (seq, (record, run)) in new.start.up_to(new.end).zip(records.into_iter().zip(runs).skip(skip))
            {
                self.metrics.replicated_in.inc();
                if log.lane == Lane::LARGE {
                    blobs.await_payload(store, me, log_no, seq, record, run);
                } else {
                    store.batcher.add_record(log_no, seq, keys::record_value(&record), run);
                }
            }
        }
        store.batcher.hold_permit(permit);
    }
}

/// The state of an incoming index copy for one ordering group.
#[derive(Debug, Default)]
struct IndexCopy {
    /// The minimum event index that a source must have applied. Older copies are rejected.
    event_index: u64,
    /// The event index in the marker row on disk.
    saved_index: u64,
    /// Whether a stream has been interrupted, so that there may be rows of which the catalog does not know.
    is_resumed: bool,
    /// The exclusive end of the ordered runs that this copy has written, for each log.
    written: BTreeMap<LogNo, Sequence>,
    stream: CopyStream,
    group: u16,
}

/// The stream that an index copy is applying.
#[derive(Debug, Default)]
struct CopyStream {
    id: u64,
    /// Whether some of its messages have been applied, but not the last one.
    is_partial: bool,
    /// Maps the stream's log numbers to this store's.
    numbers: BTreeMap<u32, LogNo>,
    copied: CopiedIndex,
    /// Ordered runs that pushes are waiting for. They are processed once the stream is complete.
    awaited: Vec<(LogNo, Sequence, Vec<OrderedRun>)>,
    /// The number of records whose order has yet to arrive.
    records_left: u64,
    /// The number of records whose order has arrived although the catalog had it.
    repeated: u64,
}

impl IndexCopy {
    /// Returns the exclusive end of a log's ordered runs on disk, including writes in flight.
    fn rows_end(&self, store: &StoreState, log: LogNo) -> Sequence {
        self.written.get(&log).copied().unwrap_or_else(|| store.catalog.log(log).staged_end())
    }

    /// Collects one message of the stream, and adds its rows to `rows`.
    fn apply(
        &mut self,
        store: &mut StoreState,
        is_awaited: impl Fn(LogNo, Sequence) -> bool,
        part: IndexPart,
        rows: &mut Vec<RowWrite>,
    ) {
        let stream = &mut self.stream;
        (stream.is_partial, stream.records_left) = (true, part.records_left);
        stream.copied.incarnations_ended.extend(part.incarnations_ended);
        stream.copied.durable_everywhere = stream.copied.durable_everywhere.max(part.everywhere);
        stream.copied.event_index = part.event_index;
        for topic in part.topics {
            if !part.is_incremental {
                rows.push(RowWrite::ForgetProducers(topic.topic));
            } else if store.catalog.topics().is_purged(topic.topic) {
                continue;
            }
            // A topic must be in the catalog to have a cursor when the copy resumes.
            if topic.deleted_at == 0 && !topic.name.is_empty() {
                let (name, options) = (topic.name.clone(), topic.options.clone());
                store.catalog.topics_mut().stage_created(topic.topic, name, options, topic.first_id, rows);
            }
            stream.copied.topics.push(topic);
        }
        for SourceSequences { topic, first, first_id, count } in part.sequences {
            rows.push(RowWrite::Sequences { topic, first, first_id, count });
            // An older source does not list its producers.
            let sequences = stream.copied.producers.entry((topic, first.producer)).or_default();
            sequences.insert(first.sequence..first.sequence + count);
        }
        stream.copied.producers.extend(part.producers);
        rows.extend(part.times.into_iter().map(|(topic, id, ms)| RowWrite::CommitTime { topic, id, ms }));
        for copied_log in part.logs {
            // A log that is already closed here is also ordered to its end here.
            if !store.catalog.logs().is_closed(&copied_log.name) {
                let log = store.catalog.logs_mut().open(copied_log.name, copied_log.predecessor, rows);
                stream.numbers.insert(copied_log.stream_number, log);
                let (number, ordered) = (copied_log.number, copied_log.ordered);
                stream.copied.logs.push(CopiedLog { log, number, ordered });
            }
        }
        for ordered in part.ordered {
            let Some(&log) = self.stream.numbers.get(&ordered.stream_number) else { continue };
            let end = self.apply_runs(store, log, &ordered, rows);
            if is_awaited(log, end) {
                self.stream.awaited.push((log, ordered.from, ordered.runs));
            }
        }
    }

    /// Adds the rows of consecutive ordered runs to `rows`, and returns their exclusive end.
    fn apply_runs(
        &mut self,
        store: &mut StoreState,
        log: LogNo,
        ordered: &SourceRuns,
        rows: &mut Vec<RowWrite>,
    ) -> Sequence {
        let mut seq = ordered.from;
        if seq < self.rows_end(store, log) {
            // The local rows may have other boundaries, because each store merges trimmed rows on its own. All
            // later rows are deleted, so that an interruption leaves a prefix without holes.
            store.batcher.edit_batch(|batch| {
                batch.delete_range(keys::ORDERS, keys::record_key(log, seq), keys::log_end_key(log));
            });
        }
        for &run in &ordered.runs {
            rows.push(RowWrite::Order { log, seq, run });
            // If the source gives no event index for a discarded run, it has already purged the run.
            // Index 0 lets this store purge it too, whether it has the records now or receives them later.
            let already_purged = run.is_discarded().then_some(&0);
            if let Some(&index) = ordered.discarded_runs.get(&seq).or(already_purged) {
                let discarded = Discarded { count: run.count, group: self.group, index };
                rows.push(RowWrite::Discarded { log, seq, discarded });
            }
            if !run.is_discarded() {
                let indexed = IndexRun { first: run.first_id, log, seq, count: run.count };
                rows.push(RowWrite::Index { topic: run.topic, run: indexed });
            }
            seq += run.count;
        }
        self.written.insert(log, seq);
        self.stream.repeated += seq.min(store.catalog.log(log).staged_end()).saturating_since(ordered.from);
        seq
    }
}
