//! The task that owns all mutable state of its buckets.
//!
//! Streams, RPC handlers and sessions feed it through one bounded queue. Each iteration passes the available
//! inputs to their components, and then flushes once: one batch to disk and one message per stream. The worker
//! waits only for its next event, never for I/O.
//!
//! This file makes no decisions. It routes inputs, disk completions and [`Effect`]s, and fixes the order of the
//! flush and of the periodic steps.

mod roles;
pub(crate) mod status;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until};
use trunkline_cluster::Shutdown;
use trunkline_ordering::store::{CatalogEffect, RowWrite, StagedChange};
use trunkline_ports::{Batching, NodeContext, Resource};
use trunkline_rpc::process::align_timer;
use trunkline_types::ByteSizeExt as _;
use trunkline_types::limits::PROGRESS_INTERVAL;

use crate::archive::{partitions, sweep};
use crate::describe;
use crate::disk::journal::JournaledStorage;
use crate::disk::loader::{LoadPurpose, LoadResult};
use crate::disk::recover::Recovered;
use crate::disk::write_batcher::BatchCompletion;
use crate::hidden_logs::delay::Schedulers;
use crate::layout::Layout;
use crate::mailbox::Input;
use crate::mailbox::input::{CatchUpInput, ReplicationInput};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::read::Readers;
use crate::recovery::catchup::CatchUp;
use crate::recovery::catchup::progress::CatchUpLog;
use crate::recovery::change::ChangeProgress;
use crate::repair;
use crate::retention::deleter::BucketDeleter;
use crate::retention::purge::Purger;
use crate::retention::reclaim::ReclaimMode;
use crate::retention::sizes::{TopicSizes, measure};
use crate::retention::usage::TopicUsage;
use crate::rpc_context::RpcContext;
use crate::state::{Effect, StoreState};
use crate::worker::status::StoreStats;
use crate::write::append::Primary;
use crate::write::large::LargePayloads;
use crate::write::replication::Replication;
use crate::write::sequencing::Sequencer;
use crate::write::withholding::Witnesses;

/// The maximum number of inputs received in one batch.
const INPUT_BATCH_MAX: usize = 256;
/// The interval for checking announcements, pulls and stalled followers, while there are any.
const FAST_INTERVAL: Duration = Duration::from_millis(50);

/// The parts that a worker is built from.
pub(crate) struct WorkerInit {
    pub(crate) options: Options,
    pub(crate) shutdown: Shutdown,
    pub(crate) inputs: mpsc::Receiver<Input>,
    pub(crate) wake: Arc<Notify>,
    /// The layout of the saved roles, with which the state was recovered.
    pub(crate) layout: Layout,
    pub(crate) drained_in: u64,
    /// See [`Witnesses::are_unchanged`].
    pub(crate) has_same_witnesses: bool,
    pub(crate) journal: JournaledStorage,
    pub(crate) recovered: Recovered,
    pub(crate) stats: Arc<StoreStats>,
    pub(crate) usage: TopicUsage,
    pub(crate) schedulers: Schedulers,
}

/// The event loop of a message store, and its components.
pub(crate) struct Worker {
    store: StoreState,
    primary: Primary,
    replication: Replication,
    sequencer: Sequencer,
    readers: Readers,
    payloads: LargePayloads,
    catch_up: CatchUp,
    catch_up_log: CatchUpLog,
    change: ChangeProgress,
    deleter: BucketDeleter,
    purger: Purger,
    reclaim_mode: ReclaimMode,
    sizes: TopicSizes,
    schedulers: Schedulers,
    witnesses: Witnesses,
    /// The ID of the latest change in which this store was drained, or 0.
    drained_in: u64,

    ctx: NodeContext,
    shutdown: Shutdown,
    metrics: Metrics,
    stats: Arc<StoreStats>,
    inputs: mpsc::Receiver<Input>,
    wake: Arc<Notify>,
    flush_timer: FlushTimer,
    /// When the once-per-second steps run next.
    next_second_at: Instant,
    /// When the next [`FAST_INTERVAL`] check runs, if one is needed.
    next_fast_tick_at: Option<Instant>,
}

impl Worker {
    /// Creates the components, and starts their connections to peers and voters.
    pub(crate) fn new(rpc: &RpcContext, init: WorkerInit) -> Self {
        let RpcContext { ctx, handle, storage, space, metrics, .. } = rpc.clone();
        let WorkerInit { options, shutdown, layout, wake, journal, .. } = init;
        let Recovered { catalog, incarnations, effects, copying, unsequenced, checkpoints, .. } =
            init.recovered;
        let cache_bytes = options.record_cache_bytes.as_usize();
        let mut store =
            StoreState::new(layout, catalog, effects, journal, space, cache_bytes, handle.contacts.clone());
        let mut worker = Self {
            primary: Primary::new(rpc, shutdown.clone(), store.topology()),
            replication: Replication::new(rpc, incarnations, options.catch_up_bytes.as_usize()),
            sequencer: Sequencer::new(rpc, checkpoints),
            readers: Readers::new(rpc, wake.clone()),
            payloads: LargePayloads::new(rpc, unsequenced),
            catch_up: CatchUp::new(rpc, copying),
            catch_up_log: CatchUpLog::default(),
            change: ChangeProgress::new(storage.clone()),
            deleter: BucketDeleter::new(ctx.clone(), handle.clone(), storage.clone()),
            purger: Purger::new(metrics.clone(), &ctx.load),
            reclaim_mode: ReclaimMode::new(storage.clone(), &options.archive),
            sizes: TopicSizes::new(&mut store, init.usage),
            schedulers: init.schedulers,
            witnesses: Witnesses::recover(&store, init.has_same_witnesses),
            store,
            drained_in: init.drained_in,
            flush_timer: FlushTimer::new(ctx.batching.clone()),
            ctx,
            shutdown,
            metrics,
            stats: init.stats,
            inputs: init.inputs,
            wake,
            next_second_at: Instant::now() + PROGRESS_INTERVAL,
            next_fast_tick_at: None,
        };
        worker.resume_roles();
        worker
    }

    /// Runs the event loop until shutdown or a failed write.
    pub(crate) async fn run(mut self) {
        let mut inputs = Vec::with_capacity(INPUT_BATCH_MAX);
        // Both outlast an iteration, because registering them takes locks that other tasks share.
        let shutdown = self.shutdown.clone();
        let mut stopped = pin!(shutdown.stopped());
        let mut timer = pin!(sleep_until(self.next_second_at));
        self.publish();
        loop {
            // Run timers first, because under load the biased `select!` never reaches its timer branch.
            self.on_timers();
            self.flush();
            let waits = [
                self.store.batcher.due(),
                self.primary.due(&self.store),
                self.readers.due(),
                self.catch_up.due(),
                self.flush_timer.next(),
            ];
            let timers = [Some(self.next_second_at), self.next_fast_tick_at].into_iter().chain(waits);
            let due = timers.flatten().min().unwrap_or(self.next_second_at);
            if timer.deadline() != due {
                // `reset` would leave an earlier deadline in the runtime's timer, which then wakes the thread.
                timer.set(sleep_until(due));
            }
            tokio::select! {
                biased;
                () = &mut stopped => return,
                completion = self.store.batcher.next() => match completion {
                    Ok(completion) => self.on_written(completion),
                    Err(error) => {
                        tracing::error!(%error, "a write failed: the outcome of pending pushes is unknown");
                        return self.ctx.process.fail(&format!("the store cannot write: {error}"));
                    }
                },
                Some(loaded) = self.store.loader.next() => self.on_loaded(loaded),
                count = self.inputs.recv_many(&mut inputs, INPUT_BATCH_MAX) => {
                    if count == 0 {
                        return;
                    }
                    for input in inputs.drain(..) {
                        self.on_input(input);
                    }
                    // Other threads can keep the queue filled, which would starve the tasks on this one.
                    if !self.inputs.is_empty() {
                        tokio::task::yield_now().await;
                    }
                }
                () = self.wake.notified() => {}
                changed = self.ctx.map.changed() => match changed {
                    Ok(()) => self.on_map(),
                    Err(_) => return,
                },
                () = &mut timer => {}
            }
        }
    }

    fn on_input(&mut self, input: Input) {
        let has_copies = matches!(
            input,
            Input::Replication(ReplicationInput::SourceFrame { .. })
                | Input::CatchUp(CatchUpInput::CopiedRecords { .. } | CatchUpInput::CopyPart { .. })
        );
        // Only the check of each second ends a pause, because that reopens the replication streams.
        if has_copies && !self.store.is_full {
            self.check_space();
        }
        let (store, payloads) = (&mut self.store, &mut self.payloads);
        match input {
            Input::Append(input) => self.primary.on_input(store, payloads, input),
            Input::Archive(input) => {
                partitions::on_input(store, &self.sizes, |group| self.catch_up.is_copying(group), input);
            }
            Input::Sweep(input) => {
                sweep::view::on_input(store, |group| self.catch_up.is_copying(group), input)
            }
            Input::Payload(input) => payloads.on_input(store, input),
            Input::CatchUp(input) => {
                self.catch_up.on_input(store, payloads, |log, end| self.primary.waits_below(log, end), input);
            }
            Input::Change(input) => self.on_change_input(input),
            Input::Delay(write) => self.schedulers.on_write(store, write),
            Input::Describe(input) => {
                describe::on_input(
                    store,
                    &mut self.sizes,
                    &self.schedulers,
                    |group| self.catch_up.is_copying(group),
                    input,
                );
            }
            Input::Measure(input) => {
                let (map, is_copying) = (self.ctx.map(), |group: u16| self.catch_up.is_copying(group));
                let measured =
                    measure(store, &mut self.sizes, payloads, is_copying, &map.policy, &input.buckets);
                // The caller may be gone.
                let _ = input.reply.send(measured);
            }
            Input::Read(input) => {
                self.readers.on_input(store, &|group| self.catch_up.is_copying(group), input)
            }
            Input::Size(input) => {
                let _ = input.reply.send(self.sizes.bytes_from(store, input.topic, input.from));
            }
            Input::Expiry(input) => {
                self.sizes.permit_expiry(store, input.topic, input.below);
                let _ = input.reply.send(());
            }
            Input::Repair(input) => repair::on_input(store, input),
            Input::Replication(input) => {
                match input {
                    ReplicationInput::FollowerConnected { node, .. } => {
                        self.primary.before_follower_connects(store, node)
                    }
                    ReplicationInput::SourceConnected { node, .. } => {
                        self.primary.on_source(store, node, true)
                    }
                    ReplicationInput::SourceDisconnected { node } => {
                        self.primary.on_source(store, node, false)
                    }
                    _ => {}
                }
                self.replication.on_input(store, payloads, input);
            }
            Input::Sequencing(input) => {
                self.sequencer.on_input(store, |group| self.catch_up.holds_back_events(group), input)
            }
        }
        self.route_effects();
    }

    /// Handles a batch that has become durable.
    fn on_written(&mut self, completion: BatchCompletion) {
        // A push waits for this disk, and then for that of a second store.
        self.ctx.load.record(Resource::Disk, self.store.batcher.delay(), self.ctx.load.queue_delay() / 2);
        if let Some(began_at) = completion.sealed_at {
            self.ctx.load.disk().record_write(began_at, self.store.batcher.writing_since());
        }
        self.metrics.writes.inc();
        self.metrics.written_bytes.inc_by(completion.bytes as u64);
        for (&log, &end) in &completion.ends {
            // The log may have been closed before these records, and forgotten.
            if self.store.catalog.logs().get(log).is_some() {
                self.store.on_durable(log, end);
                self.payloads.on_durable(log, end);
                self.replication.on_durable(&self.store, log);
            }
        }
        self.store.publish(completion.settled);
        self.route_effects();
        for (log, reply) in completion.rewritten {
            if let Some(log) = self.store.catalog.logs().find(&log) {
                self.store.mark_grown(log); // Followers may wait for the repaired record.
            }
            let _ = reply.send(());
        }
        for reply in completion.waiters {
            let _ = reply.send(());
        }
        completion.callbacks.into_iter().for_each(|callback| callback());
    }

    /// Passes the result of a background read to the component that started it.
    fn on_loaded(&mut self, loaded: LoadResult) {
        let store = &mut self.store;
        match loaded {
            LoadResult::Index { topic, runs } => store.on_index_loaded(topic, runs),
            LoadResult::Runs { log, runs, dependencies } => store.on_runs_loaded(log, &runs, &dependencies),
            LoadResult::Batches { read, batches, damaged } => {
                self.replication.on_batches_loaded(store, read, batches, damaged)
            }
            LoadResult::PurgePage(page) => {
                self.purger.purge_page(store, &page, self.catch_up.index_version().is_none())
            }
            LoadResult::Discarded(page) => self.purger.select_discarded(store, page),
            LoadResult::DiscardedRecords(records) => self.purger.purge_discarded(store, records),
            LoadResult::MergePage(page) => {
                self.purger.merge_page(store, &page, self.catch_up.index_version())
            }
            LoadResult::OrderedRuns { log, orders, purpose } => match purpose {
                LoadPurpose::Skip { until } => {
                    self.replication.skip(store, &self.payloads, log, until, &orders)
                }
                LoadPurpose::Payload { seq } => self.payloads.on_fetch_failed(store, log, seq, &orders),
                LoadPurpose::Serve(read) => self.replication.on_record_missing(store, read, &orders),
            },
            LoadResult::Chunks { topic, chunks } => self.sizes.on_chunks_loaded(store, topic, chunks),
            LoadResult::Sizes { topic, from, sizes } => {
                self.sizes.on_sizes_loaded(store, topic, from, &sizes)
            }
            LoadResult::Failed(error) => {
                tracing::error!(%error, "a read failed");
                self.ctx.process.fail(&format!("the store cannot read: {error}"));
            }
        }
        self.route_effects();
    }

    /// Passes the queued effects to the components that they concern.
    fn route_effects(&mut self) {
        while let Some(effect) = self.store.next_effect() {
            let store = &mut self.store;
            match effect {
                Effect::OriginLogOpened { log, replaced } => {
                    self.replication.on_origin_log_opened(log, replaced)
                }
                Effect::ReplicaProgress { log, stored_end, everywhere_end } => {
                    self.primary.on_replica_progress(store, log, stored_end, everywhere_end);
                }
                Effect::RemoteProgress { log, is_caught_up } => {
                    self.primary.on_remote_progress(store, log, is_caught_up)
                }
                Effect::RemoteFollowerConnected(node) => self.primary.on_remote_follower(store, node),
                Effect::SwitchReported(version) => self.on_switch_reported(version),
                Effect::RecordsWanted { node, log } => self.replication.request(store, node, log),
                Effect::Published(changes) => changes.iter().for_each(|change| self.on_published(change)),
                Effect::Truncated { log, end } => self.payloads.on_truncated(store, log, end),
                Effect::DivergenceChanged(group) => {
                    self.schedulers.update(store);
                    self.release_reads(group);
                }
                Effect::IndexBehind { group, events_from } => {
                    self.catch_up.begin_index_copy(store, group, events_from);
                    self.release_reads(group);
                }
                Effect::OrderCopied { log, from, runs } => {
                    self.primary.on_records_ordered(store, log, from, &runs)
                }
                Effect::EventsResumed(group) => self.sequencer.reopen(group),
                Effect::TopicSizeChanged(topic) => self.sequencer.topic_changed(store, topic),
                Effect::TopicPurged(topic) => {
                    self.primary.forget(topic);
                    self.sizes.forget(topic);
                    self.readers.forget(topic);
                }
            }
        }
    }

    /// Notifies the pushes and reads that wait for a catalog change.
    fn on_published(&mut self, change: &StagedChange) {
        let store = &mut self.store;
        match change {
            StagedChange::Ordered { log, from, runs } => {
                self.primary.on_records_ordered(store, *log, *from, runs);
                runs.iter().for_each(|run| self.readers.on_indexed(store, run.topic));
            }
            StagedChange::Copied { topics, .. } => {
                self.primary.on_foreign_writes(store, topics.iter().map(|(topic, _)| *topic));
                topics.iter().for_each(|(topic, _)| self.readers.on_bounds_changed(store, *topic));
            }
            StagedChange::OpenFrom { topic } => self.readers.on_bounds_changed(store, *topic),
            StagedChange::Trimmed { topic } => {
                self.readers.on_bounds_changed(store, *topic);
                self.sizes.schedule(store, *topic);
            }
            StagedChange::EventIndex { .. } => {}
        }
    }

    fn release_reads(&mut self, group: u16) {
        self.readers.release_group(&self.store, &|group| self.catch_up.is_copying(group), group);
    }

    /// Runs the catalog's effects, which have accumulated since the last flush.
    fn route_catalog_effects(&mut self) {
        let store = &mut self.store;
        for effect in store.take_catalog_effects() {
            match effect {
                CatalogEffect::Readable(topic) => {
                    store.batcher.save_watermark(topic);
                    self.readers.on_readable(store, topic);
                    self.schedulers.on_readable(store, topic);
                    self.sizes.schedule(store, topic);
                    store.forget_cold_runs(topic);
                    self.sequencer.topic_changed(store, topic);
                }
                CatalogEffect::LoadIndex { topic, from } => store.loader.index(topic, from),
                CatalogEffect::LoadRuns { log, from } => store.loader.runs(log, from),
                CatalogEffect::Reportable(log) => self.sequencer.mark_reportable(store, log),
                CatalogEffect::Complete(log) => {
                    store.batcher.add_rows(&store.catalog, vec![RowWrite::Log(log)])
                }
                CatalogEffect::Purge(topic) => self.purger.schedule_topic(topic),
                CatalogEffect::PurgeDiscarded(_) => self.purger.schedule_discarded(),
            }
        }
    }

    /// Starts the pending writes and sends the pending messages on all streams. No step emits an [`Effect`].
    fn flush(&mut self) {
        self.route_catalog_effects();
        let (store, now) = (&mut self.store, Instant::now());
        let is_tick = self.flush_timer.take_due(now);
        // A merge would write rows that the deletion of a bucket has already passed.
        self.purger.flush(store, self.catch_up.index_version().filter(|_| !self.deleter.is_running()));
        let write_at = self.flush_timer.write_at(now, store.waiting_pushes.has_any(store.now()));
        store.batcher.flush(&store.catalog, now, write_at);
        self.ctx.load.disk().set_writing_since(store.batcher.writing_since());
        self.replication.flush(store, &self.payloads, is_tick, self.primary.poll_wan_linger(now));
        for log in store.catalog.logs_mut().take_complete() {
            self.primary.on_log_closed(store, log);
            self.replication.forget(store, log);
            self.payloads.forget(log);
            self.sequencer.on_log_closed(store, log);
            store.forget(log);
        }
        self.primary.flush(store, self.replication.wan_delay(store));
        self.sequencer.flush(store, &|topic| self.sizes.excess_below(topic), is_tick);
        self.readers.flush(store);
        if self.replication.needs_tick() || self.sequencer.needs_tick() {
            self.flush_timer.arm(now);
        }
        store.evict();
        self.stats.set_waiting(self.primary.waiting());
        if self.next_fast_tick_at.is_none() && self.replication.needs_progress_check(store) {
            // On a busy store, the check shares the wake-up of the last tick before it is due.
            let batching = &self.ctx.batching;
            self.next_fast_tick_at =
                Some(batching.flush_at(now + FAST_INTERVAL.saturating_sub(batching.interval())));
        }
    }

    fn on_timers(&mut self) {
        let now = Instant::now();
        self.readers.release_late_reads(now);
        self.catch_up.end_late_pauses(&mut self.store, now);
        self.route_effects();
        if self.next_fast_tick_at.take_if(|at| *at <= now).is_some() {
            self.replication.check_progress(&mut self.store);
        }
        if self.next_second_at <= now {
            self.next_second_at = align_timer(now + PROGRESS_INTERVAL);
            self.each_second();
        }
    }

    fn each_second(&mut self) {
        self.primary.each_second(&mut self.store);
        if self.witnesses.each_second(&mut self.store) {
            self.save_roles();
        }
        self.replication.remove_closed_followers(&mut self.store);
        self.sequencer.each_second(&mut self.store);
        self.route_effects();
        self.store.batcher.save_peer_progress();
        self.check_space();
        self.check_disk_fill();
        self.catch_up.each_second(&self.store);
        self.sequencer.check_unknown_topics(&self.store);
        self.payloads.each_second(&mut self.store);
        self.route_effects();
        self.readers.each_second(&self.store);
        self.replication.retry_skips(&mut self.store);
        self.replication.update_paused(&self.store);
        self.sizes.each_second(&mut self.store);
        self.route_effects();
        let now = self.store.now();
        self.store.evict_unread(|bucket| self.readers.was_read(bucket, now));
        self.purger.each_second(&self.store);
        self.reclaim_mode.update(&self.store.layout.map);
        self.schedulers.update(&mut self.store);
        self.publish();
    }

    fn publish(&mut self) {
        let Self { store, replication, catch_up, catch_up_log, .. } = self;
        status::publish(store, replication, catch_up, catch_up_log, &self.stats, &self.metrics);
    }
}

/// Decides when the worker flushes the sends and writes that no `LOCAL` push waits for.
///
/// A store that is not busy flushes them in every iteration. A busy one flushes them at the ticks of its
/// [`Batching`] policy. Reports and records from other datacenters that follow a pause do not wait for this timer.
///
/// The timer is armed only while something is waiting for a tick.
#[derive(Debug)]
struct FlushTimer {
    batching: Batching,
    next: Option<Instant>,
}

impl FlushTimer {
    fn new(batching: Batching) -> Self {
        Self { batching, next: None }
    }

    /// Arms the timer for the next tick.
    fn arm(&mut self, now: Instant) {
        self.next.get_or_insert_with(|| self.batching.next_tick(now));
    }

    fn next(&self) -> Option<Instant> {
        self.next
    }

    /// Returns whether batched messages must be sent now. Disarms the timer if it has expired.
    fn take_due(&mut self, now: Instant) -> bool {
        self.next.take_if(|next| *next <= now).is_some() || !self.batching.is_busy()
    }

    /// Returns when to start a write that is not urgent. On a busy store, that is a quarter of an interval before
    /// a tick, so that the write normally completes in time to be reported at that tick.
    ///
    /// Unless a push waits for its ID, the write can wait for that of the next `LOCAL` pushes, which come at every second tick.
    fn write_at(&self, now: Instant, is_awaited: bool) -> Instant {
        if !is_awaited {
            return now + self.batching.interval() * 5 / 2;
        }
        let lead = self.batching.interval() / 4;
        if self.batching.is_busy() { self.batching.next_tick(now + lead) - lead } else { now }
    }
}
