//! Catches up on what replication and voter sessions can no longer deliver, by copying it from other stores.
//!
//! **The index** of an ordering group is copied when this store is too far behind for the voters to still have
//! the order events that it needs. Each bucket is copied whole from one store and reflects all events that this
//! source has applied. Some of those events may be received again afterwards. Until every bucket has been
//! copied, a marker row on disk flags the index as incomplete, so that a restart repeats the copy.
//! [`index_serve`] sends a copy, [`index_fetch`] receives and validates it, and this file applies it.
//!
//! **Closed logs** are copied by [`logs`], because replication streams carry only open logs.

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

use self::index_fetch::{CopyPlan, CopySource};
use self::input::{CatchUpInput, CopiedRecords, IndexPart, IndexSnapshot, SourceSequences};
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

    /// Restarts a copy that was interrupted by a restart. The rows on disk reflect events up to
    /// `saved_index`, so the new copy must not be older.
    pub(crate) fn resume_index_copy(&mut self, store: &StoreState, group: u16, saved_index: u64) {
        tracing::info!(group, "restarting an interrupted index copy");
        self.index_copies.insert(
            group,
            IndexCopy { event_index: saved_index, saved_index, group, ..IndexCopy::default() },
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
        let task = index_fetch::fetch(self.ctx.clone(), self.handle.clone(), plan);
        let guard = self.ctx.process.spawn("store-copy-index", task).abort_on_drop();
        self.index_tasks.insert(group, guard);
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
        if self.index_copies.get(&group).is_none_or(|copy| stream < copy.stream) {
            return; // The part belongs to an abandoned stream.
        }
        let Some(mut copy) = self.index_copies.remove(&group) else { return };
        if copy.stream != stream {
            copy = IndexCopy {
                event_index: copy.event_index,
                saved_index: copy.saved_index,
                stream,
                group,
                ..IndexCopy::default()
            };
        }
        copy.event_index = copy.event_index.max(part.event_index);
        let mut rows = Vec::new();
        if copy.saved_index < part.event_index {
            copy.saved_index = part.event_index;
            rows.push(RowWrite::Copying { group, upto: Some(part.event_index) });
        }
        let (done, mut settled) = (part.done, Vec::new());
        self.parts_applied += 1;
        copy.apply(store, is_awaited, part, &mut rows);
        if done {
            tracing::debug!(group, "the index was copied");
            // These runs are committed, so waiting pushes get their results immediately, as they do for order
            // events.
            for (log, from, runs) in std::mem::take(&mut copy.awaited) {
                store.emit(Effect::OrderCopied { log, from, runs });
            }
            let copied = std::mem::take(&mut copy.copied);
            store.catalog.stage_copy(group, copied, &mut rows, &mut settled);
        }
        self.index_copies.insert(group, copy);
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
    /// The ID of the stream that is being applied.
    stream: u64,
    /// Maps the stream's log numbers to this store's.
    numbers: BTreeMap<u32, LogNo>,
    copied: CopiedIndex,
    /// Ordered runs that pushes are waiting for. They are processed once the stream is complete.
    awaited: Vec<(LogNo, Sequence, Vec<OrderedRun>)>,
    group: u16,
}

impl IndexCopy {
    /// Collects one message of the stream, and adds its rows to `rows`.
    fn apply(
        &mut self,
        store: &mut StoreState,
        is_awaited: impl Fn(LogNo, Sequence) -> bool,
        part: IndexPart,
        rows: &mut Vec<RowWrite>,
    ) {
        self.copied.incarnations_ended.extend(part.incarnations_ended);
        self.copied.durable_everywhere = self.copied.durable_everywhere.max(part.everywhere);
        self.copied.event_index = part.event_index;
        // The copy replaces the producer state of these topics.
        rows.extend(part.topics.iter().map(|topic| RowWrite::ForgetProducers(topic.topic)));
        self.copied.topics.extend(part.topics);
        for SourceSequences { topic, first, first_id, count } in part.sequences {
            rows.push(RowWrite::Sequences { topic, first, first_id, count });
            let sequences = self.copied.producers.entry((topic, first.producer)).or_default();
            sequences.insert(first.sequence..first.sequence + count);
        }
        rows.extend(part.times.into_iter().map(|(topic, id, ms)| RowWrite::CommitTime { topic, id, ms }));
        for copied_log in part.logs {
            // A log that is already closed here is also ordered to its end here.
            if !store.catalog.logs().is_closed(&copied_log.name) {
                let log = store.catalog.logs_mut().open(copied_log.name, copied_log.predecessor, rows);
                self.numbers.insert(copied_log.stream_number, log);
                let (number, ordered) = (copied_log.number, copied_log.ordered);
                self.copied.logs.push(CopiedLog { log, number, ordered });
            }
        }
        for ordered in part.ordered {
            let Some(&log) = self.numbers.get(&ordered.stream_number) else { continue };
            let mut seq = ordered.from;
            // Delete the local rows first. If the source has merged its trimmed prefix, finer local rows
            // would otherwise remain and take precedence.
            let upto = seq + ordered.runs.iter().map(|run| run.count).sum::<u64>();
            store.batcher.edit_batch(|batch| {
                batch.delete_range(keys::ORDERS, keys::record_key(log, seq), keys::record_key(log, upto));
            });
            for &run in &ordered.runs {
                rows.push(RowWrite::Order { log, seq, run });
                // If the source gives no event index for a discarded run, it has already purged the run.
                // Index 0 lets this store purge it too, whether it has the records now or receives them
                // later.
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
            if is_awaited(log, seq) {
                self.awaited.push((log, ordered.from, ordered.runs));
            }
        }
    }
}
