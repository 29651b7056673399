//! Catches up on what replication and voter sessions can no longer deliver, by copying it from other stores.
//!
//! **The index** of an ordering group is copied when this store is too far behind for the voters to still have
//! the order events that it needs. The store sends its [`cursors`], and receives only the rows that follow them.
//! Afterwards, each bucket reflects all events that its source has applied. Some of those events may be received
//! again. Until every bucket has been copied, a marker row on disk flags the index as incomplete, so that a restart
//! resumes the copy. [`index_serve`] sends a copy, [`index_fetch`] receives and validates it, and this file applies it.
//!
//! **A new bucket** of a group that the store already follows is copied in the same way, but in rounds, while the group's
//! other buckets keep applying events. The store ignores the new bucket's events. It has gained the bucket once a round
//! includes the last event that it has ignored. So that this happens in a busy bucket too, each round after the first
//! pauses the group, for a limited time.
//!
//! **Closed logs** are copied by [`logs`], because replication streams carry only open logs.

mod index_fetch;
pub(crate) mod index_serve;
pub(crate) mod logs;
pub(crate) mod progress;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use tokio::time::Instant;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{BucketState, CopiedIndex, CopiedLog, Discarded, IndexRun, LogNo, RowWrite};
use trunkline_ports::{NodeContext, Storage};
use trunkline_rpc::process::TaskGuard;
use trunkline_types::{Bucket, Lane, NodeId, Sequence};

use self::index_fetch::{CopyPlan, CopySource};
use self::logs::IncompleteLog;
use crate::convert;
use crate::disk::index_cursors::LocalIndex;
use crate::disk::keys;
use crate::error::StoreError;
use crate::mailbox::WorkerHandle;
use crate::mailbox::input::{
    CatchUpInput, CopiedRecords, IndexPart, IndexSnapshot, SourceRuns, SourceSequences,
};
use crate::metrics::Metrics;
use crate::rpc_context::RpcContext;
use crate::rpc_context::diverged::DivergedGroups;
use crate::state::{Effect, StoreState};
use crate::write::large::LargePayloads;

/// Maximum number of incomplete origin logs that a store queues for copying at a time. These logs get no new
/// records, but the store lacks some of their existing ones and fetches them from other replicas.
const LOGS_COPIED_LISTED: usize = 1_024;
/// The longest pause of a group for the second round of a gain. It doubles each time that a round takes longer.
const PAUSE_FIRST: Duration = Duration::from_millis(250);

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
    /// Increases whenever a copy replaces index rows, or buckets are dropped.
    index_version: u64,
    /// The number of records whose order has been copied to this store since it started, for buckets that it serves.
    entries_copied: u64,
    /// Each outgoing index copy holds a receiver, which is notified when buckets are dropped.
    outgoing: watch::Sender<()>,
    /// The task that copies closed logs.
    logs_task: Option<TaskGuard>,
}

impl CatchUp {
    /// Creates the component. `interrupted` has the groups whose copy a restart has interrupted, each with the event index
    /// that its rows reflect. [`Self::set_layout`] resumes them.
    pub(crate) fn new(rpc: &RpcContext, interrupted: BTreeMap<u16, u64>) -> Self {
        let RpcContext { ctx, handle, storage, diverged, metrics, .. } = rpc.clone();
        let resumed = |(group, saved_index)| {
            tracing::info!(group, "resuming an interrupted index copy");
            let copy = IndexCopy::new(group);
            (
                group,
                IndexCopy {
                    event_index: saved_index,
                    saved_index,
                    is_behind: true,
                    is_resumed: true,
                    ..copy
                },
            )
        };
        Self {
            ctx,
            handle,
            storage,
            diverged,
            metrics,
            index_copies: interrupted.into_iter().map(resumed).collect(),
            index_tasks: BTreeMap::new(),
            index_version: 0,
            entries_copied: 0,
            outgoing: watch::Sender::new(()),
            logs_task: None,
        }
    }

    /// Handles an input. `is_awaited` returns whether a push is waiting for a record of a log below a sequence.
    pub(crate) fn on_input(
        &mut self,
        store: &mut StoreState,
        payloads: &mut LargePayloads,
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
                self.on_copy_part(store, is_awaited, group, stream, *part, permit)
            }
            CatchUpInput::CopyEnded { group, stream, event_index, sources } => {
                if let Some(copy) = self.index_copies.get_mut(&group).filter(|copy| copy.stream.id == stream)
                {
                    copy.preferred = sources;
                    self.on_round_ended(store, group, event_index);
                }
            }
            CatchUpInput::CopiedRecords { copied, permit } => {
                self.on_copied_records(store, payloads, copied, permit)
            }
            CatchUpInput::TrimmedUntil { from, orders, reply } => {
                let _ = reply.send(store.catalog.first_to_keep(from, &orders.runs, &orders.discarded_runs));
            }
        }
    }

    /// Returns whether the whole index of `group` is being copied to this store.
    pub(crate) fn is_copying(&self, group: u16) -> bool {
        self.index_copies.get(&group).is_some_and(|copy| copy.is_behind)
    }

    /// Returns whether the events of `group` must be ignored. [`Effect::EventsResumed`] follows when that ends.
    pub(crate) fn holds_back_events(&self, group: u16) -> bool {
        self.index_copies.get(&group).is_some_and(|copy| copy.is_behind || copy.paused_until.is_some())
    }

    /// Returns the number of records whose order has been copied since the start, and the number that the current
    /// streams have yet to deliver. Both count only the copies that delay reads.
    pub(crate) fn index_progress(&self) -> (u64, u64) {
        let copies = self.index_copies.values().filter(|copy| copy.delays_reads);
        (self.entries_copied, copies.map(|copy| copy.stream.records_left).fold(0, u64::saturating_add))
    }

    /// Returns a number that changes whenever index rows are replaced or dropped. Returns `None` while the index is
    /// being copied to or from this store, because its rows must not be merged then.
    pub(crate) fn index_version(&self) -> Option<u64> {
        (self.index_copies.is_empty() && self.outgoing.receiver_count() == 0).then_some(self.index_version)
    }

    /// Stops copying closed logs. The copy starts again within a second, from the sources of the current layout.
    pub(crate) fn cancel_log_copies(&mut self) {
        self.logs_task = None;
    }

    /// Fails the outgoing index copies, because some of their rows may be deleted.
    pub(crate) fn on_buckets_dropped(&mut self) {
        self.index_version += 1;
        self.outgoing.send_replace(());
    }

    /// Starts, restarts and ends the copies, to match the store's layout, the states of its buckets and its free space.
    pub(crate) fn set_layout(&mut self, store: &mut StoreState) {
        self.cancel_log_copies();
        for bucket in store.catalog.buckets().in_state(BucketState::Gaining) {
            let group = store.catalog.groups().group_of(bucket);
            self.index_copies.entry(group).or_insert_with(|| {
                tracing::info!(group, "copying the index of new buckets");
                IndexCopy::new(group)
            });
        }
        for group in Vec::from_iter(self.index_copies.keys().copied()) {
            self.plan_round(store, group);
        }
    }

    /// Starts copying a group's whole index, so that the events starting at `events_from` can be applied to it. Does
    /// nothing if such a copy is running.
    pub(crate) fn begin_index_copy(&mut self, store: &mut StoreState, group: u16, events_from: u64) {
        if self.is_copying(group) {
            return;
        }
        tracing::info!(
            group,
            events_from,
            "the voter no longer has the order events that this store needs; copying the index"
        );
        let copy = self.index_copies.entry(group).or_insert_with(|| IndexCopy::new(group));
        (copy.is_behind, copy.paused_until) = (true, None);
        copy.event_index = copy.event_index.max(events_from.saturating_sub(1));
        self.index_tasks.remove(&group);
        self.plan_round(store, group);
    }

    /// Starts a round of a group's copy, unless one with the same buckets and sources is running. Ends the copy if it has
    /// no buckets left.
    fn plan_round(&mut self, store: &mut StoreState, group: u16) {
        let Some(copy) = self.index_copies.get_mut(&group) else { return };
        let catalog = &store.catalog;
        let buckets: BTreeSet<Bucket> =
            catalog.held_in(group).filter(|bucket| copy.is_behind || !catalog.is_indexed(*bucket)).collect();
        if buckets.is_empty() {
            if self.holds_back_events(group) {
                store.emit(Effect::EventsResumed(group));
            }
            self.index_copies.remove(&group);
            self.index_tasks.remove(&group);
            return;
        }
        copy.delays_reads = copy.is_behind && buckets.iter().any(|bucket| store.layout.is_replica(*bucket));
        // A full store still copies the index of the buckets that it has data of, to learn which of that data to delete.
        if store.is_full && buckets.iter().all(|bucket| store.topology().is_learner(store.me(), *bucket)) {
            copy.replace_stream(self.handle.next_stream_id());
            self.index_tasks.remove(&group);
            return;
        }
        let mut sources = copy_sources(store, &buckets);
        if self.index_tasks.contains_key(&group) && buckets == copy.buckets && sources == copy.sources {
            return;
        }
        for &bucket in buckets.difference(&copy.buckets) {
            let copied_index = catalog.buckets().copied_index(bucket);
            copy.event_index = copy.event_index.max(copied_index);
            copy.is_resumed |= copied_index > 0 && !catalog.is_indexed(bucket);
        }
        copy.event_index = copy.event_index.max(catalog.groups().skipped_index(group));
        (copy.buckets, copy.sources) = (buckets.clone(), sources.clone());
        copy.replace_stream(self.handle.next_stream_id());
        sources.sort_by_key(|source| !copy.preferred.contains(&source.address));
        let plan = CopyPlan {
            group,
            event_index: copy.event_index,
            buckets,
            sources,
            yields: copy.paused_until.is_none(),
        };
        let task = index_fetch::fetch(self.ctx.clone(), self.handle.clone(), self.storage.clone(), plan);
        let guard = self.ctx.process.spawn("store-copy-index", task).abort_on_drop();
        self.index_tasks.insert(group, guard);
    }

    /// Returns when the next pause must be abandoned.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.index_copies.values().filter_map(|copy| copy.paused_until).min()
    }

    /// Resumes the groups whose pause has reached its limit. Their rounds continue.
    pub(crate) fn end_late_pauses(&mut self, store: &mut StoreState, now: Instant) {
        for (&group, copy) in &mut self.index_copies {
            if copy.paused_until.take_if(|until| *until <= now).is_some() {
                tracing::debug!(group, pause = ?copy.pause, "abandoning the pause for an index copy");
                copy.pause *= 2;
                store.emit(Effect::EventsResumed(group));
            }
        }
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
        copy.replace_stream(stream);
        let own = (store.me(), self.ctx.identity.incarnation);
        let log_cursor = |log| {
            let (state, written) = (store.catalog.log(log), copy.rows_end(store, log));
            // Waiting pushes get their results from a complete stream, so it must contain their records.
            let may_be_awaited = (state.log_id.node, state.log_id.incarnation) == own;
            if may_be_awaited { written.min(state.staged_end()) } else { written }
        };
        let mut local = LocalIndex::new(&store.catalog, buckets, log_cursor);
        local.is_resumed = copy.is_resumed;
        copy.stream.buckets.clone_from(&local.buckets);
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
        for bucket in std::mem::take(&mut copy.stream.buckets) {
            store.catalog.buckets_mut().stage_copied_index(bucket, part.event_index, &mut rows);
        }
        if copy.is_behind && copy.saved_index < part.event_index {
            copy.saved_index = part.event_index;
            rows.push(RowWrite::Copying { group, upto: Some(part.event_index) });
        }
        let (done, mut settled) = (part.done, Vec::new());
        self.index_version += 1;
        let runs = || part.ordered.iter().flat_map(|ordered| &ordered.runs);
        if copy.delays_reads {
            self.entries_copied += runs().map(|run| run.count).sum::<u64>();
        }
        let objects: usize = part.objects.iter().map(|(_, objects)| objects.len()).sum();
        let copied_rows = runs().count() + part.sequences.len() + part.times.len() + objects;
        self.metrics.index_rows_copied.inc_by(copied_rows as u64);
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

    /// Handles a round in which all buckets have reached at least `event_index`. Either finishes the copy, so that a new
    /// session streams the events that follow, or starts another round.
    fn on_round_ended(&mut self, store: &mut StoreState, group: u16, event_index: u64) {
        self.index_tasks.remove(&group);
        let Some(copy) = self.index_copies.get_mut(&group) else { return };
        let (mut rows, mut settled) = (Vec::new(), Vec::new());
        if copy.is_behind {
            store.catalog.end_copy(group, event_index, &mut rows, &mut settled);
        } else if event_index >= store.catalog.groups().skipped_index(group) {
            store.catalog.end_gain(group, &mut rows, &mut settled);
        } else {
            copy.paused_until = Some(Instant::now() + copy.pause);
            return self.plan_round(store, group);
        }
        self.index_copies.remove(&group);
        store.apply_staged(rows, settled);
        self.metrics.index_copies.inc();
        store.emit(Effect::EventsResumed(group));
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
            store.catalog.is_indexed(*bucket) && store.catalog.groups().group_of(*bucket) == group
        };
        // A snapshot states one event index, so no bucket may be ahead of it.
        let is_ahead = |bucket: &Bucket| {
            store.catalog.buckets().copied_index(*bucket) >= store.catalog.groups().events_from(group)
        };
        if self.is_copying(group) || buckets.iter().any(is_ahead) {
            return drop(reply.send(Err(StoreError::CopyingIndex)));
        }
        if let Err(error) = buckets.iter().try_for_each(|bucket| self.diverged.check(*bucket)) {
            return drop(reply.send(Err(error)));
        }
        if !buckets.iter().all(is_served) {
            return drop(reply.send(Err(StoreError::NotReplica)));
        }
        let snapshot = index_serve::snapshot(store, group, buckets, self.outgoing.subscribe());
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
            .closed_logs_to_copy()
            .filter(|log| store.fetches(store.catalog.log(*log).log_id.bucket))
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
        payloads: &mut LargePayloads,
        copied: CopiedRecords,
        permit: OwnedSemaphorePermit,
    ) {
        let CopiedRecords { log, batches, .. } = copied;
        let Some(log_no) = store.catalog.logs().find(&log).filter(|_| store.fetches(log.bucket)) else {
            return;
        };
        // Ignore a malformed message as if it had not arrived.
        let runs: Result<Vec<_>, _> =
            batches.iter().map(|batch| convert::batch_runs(&batch.stored)).collect();
        let Ok(runs) = runs else { return };
        // These records have no replication source, so their payloads are requested from all replicas.
        let me = store.me();
        let Ok(admitted) = payloads.admissible_batches(store, me, log_no, &batches) else { return };
        for (batch, runs) in batches.into_iter().zip(runs).take(admitted) {
            let Some(new) = store.accept(log_no, &batch, runs) else { break };
            self.metrics.replicated_in.inc_by(new.iter().map(|run| run.count).sum());
            match new.first() {
                None => {}
                Some(&run) if log.lane == Lane::LARGE => {
                    payloads.await_payload(store, me, log_no, batch, run)
                }
                Some(_) => {
                    store.received.add(log.bucket, batch.stored.stored_bytes());
                    store.batcher.add_records(log_no, &batch, keys::batch_parts(&batch.stored), &new);
                }
            }
        }
        store.batcher.hold_permit(permit);
    }
}

/// Returns the stores from which the index of `buckets` can be copied, nearest first.
///
/// Learners are left out. A source rejects a whole request if it lacks the index of one bucket, so two stores that gain
/// each other's buckets would wait for each other.
fn copy_sources(store: &StoreState, buckets: &BTreeSet<Bucket>) -> Vec<CopySource> {
    let mut held: BTreeMap<NodeId, BTreeSet<Bucket>> = BTreeMap::new();
    for &bucket in buckets {
        let sources = store.topology().sources(bucket).into_iter();
        for peer in sources.filter(|peer| !store.topology().is_learner(peer.node, bucket)) {
            held.entry(peer.node).or_default().insert(bucket);
        }
    }
    let peers = store.topology().peers_by_distance().into_iter();
    peers
        .filter_map(|peer| {
            Some(CopySource { address: peer.address.clone(), buckets: held.remove(&peer.node)? })
        })
        .collect()
}

/// The state of an incoming index copy for one ordering group.
#[derive(Debug, Default)]
struct IndexCopy {
    /// Whether the voter no longer has the events that the store needs, so that all buckets of the group are copied.
    /// Otherwise only those that the store is gaining are.
    is_behind: bool,
    /// Whether the store is behind, and a replica of one of the buckets.
    delays_reads: bool,
    /// The buckets of the current round.
    buckets: BTreeSet<Bucket>,
    /// The stores that hold them, in the order of the topology.
    sources: Vec<CopySource>,
    /// The sources of the previous round. They are tried first, so that a pause does not wait for a store that is down.
    preferred: BTreeSet<Arc<str>>,
    /// When the group's current pause is abandoned.
    paused_until: Option<Instant>,
    /// The limit of the next pause.
    pause: Duration,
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
    /// The requested buckets, until the first message has been applied.
    buckets: BTreeSet<Bucket>,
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
    fn new(group: u16) -> Self {
        Self { group, pause: PAUSE_FIRST, ..Self::default() }
    }

    /// Abandons the current stream. Inputs of streams with a lower ID than `id` are ignored from now on.
    fn replace_stream(&mut self, id: u64) {
        self.is_resumed |= self.stream.is_partial;
        self.stream = CopyStream { id, records_left: self.stream.records_left, ..CopyStream::default() };
    }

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
                store.catalog.topics_mut().stage_created(topic.topic, name, options, rows);
            }
            stream.copied.topics.push(topic);
        }
        for SourceSequences { topic, first, first_id, count } in part.sequences {
            rows.push(RowWrite::Sequences { topic, first, first_id, count });
        }
        stream.copied.producers.extend(part.producers);
        for (topic, objects) in part.objects {
            stream.copied.objects.entry(topic).or_default().extend(objects);
        }
        rows.extend(part.times.into_iter().map(|(topic, id, ms)| RowWrite::CommitTime { topic, id, ms }));
        rows.extend(part.aborted.into_iter().map(|(topic, ids)| RowWrite::Aborted { topic, ids }));
        rows.extend(part.holds.into_iter().map(|(topic, hold)| RowWrite::Hold { topic, hold }));
        for copied_log in part.logs {
            // A log that is already closed here is also ordered to its end here.
            if !store.catalog.logs().is_closed(&copied_log.name) {
                let log = store.catalog.logs_mut().open(copied_log.name, copied_log.predecessor, rows);
                stream.numbers.insert(copied_log.stream_number, log);
                let (number, first_unordered) = (copied_log.number, copied_log.ordered);
                stream.copied.logs.push(CopiedLog {
                    log,
                    number,
                    first_unordered,
                    cut_at: copied_log.cut_at,
                });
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
