//! The task that owns all of a store's mutable state.
//!
//! Streams, RPC handlers and sessions feed it through one bounded queue. Each iteration takes the available
//! inputs, steps the pure state machines of `trunkline_ordering::store`, and flushes once: one batch to disk
//! and one message per stream. The worker waits only for its next event, never for I/O.
//!
//! - [`append`]: the coordinator role, which appends records from push servers.
//! - [`source`] and [`follower`]: the sending and receiving sides of replication.
//! - [`identity`]: detects data directories that were rolled back or copied.
//! - [`large`]: tracks large payloads until their records are durable.
//! - [`order`]: sends reports to voters and applies their order events.
//! - [`publish`]: publishes the status and gauges.
//! - [`purge`]: deletes trimmed and discarded records from disk.
//! - [`skip`]: skips records that were trimmed before they were replicated.
//! - [`sizes`]: measures topics that have a retention size limit.
//! - [`read`]: serves reads from pop servers.
//! - [`load`]: reads from disk on the worker's behalf.

pub(crate) mod append;
mod flush_timer;
pub(crate) mod follower;
mod identity;
mod large;
pub(crate) mod load;
pub(crate) mod order;
mod publish;
mod purge;
pub(crate) mod read;
mod sizes;
mod skip;
pub(crate) mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use trunkline_ordering::store::{
    Catalog, CatalogEffect, IncarnationTracker, LogNo, RowWrite, StagedChange, UnknownTopics,
};
use trunkline_ports::{NodeContext, Storage};
use trunkline_runtime::Shutdown;
use trunkline_types::limits::PROGRESS_INTERVAL;
use trunkline_types::{NodeId, TopicId};
use trunkline_wire::internal::DiskBehind;

use crate::copy_index::IndexCopy;
use crate::dial::OutboundTasks;
use crate::diverged::DivergedGroups;
use crate::handle::{Input, WorkerHandle};
use crate::layout::{Layout, PeerStore};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::payloads::ChunkDisk;
use crate::payloads::fetch::PayloadFetcher;
use crate::recent::RecentRecords;
use crate::recover::Recovered;
use crate::repair::Repairer;
use crate::stats::StoreStats;
use crate::write_batcher::{BatchCompletion, WriteBatcher};
use append::Coordinator;
use flush_timer::FlushTimer;
use follower::FollowerState;
use large::LargePayloads;
use load::Loader;
use order::Sessions;
use purge::Purger;
use read::Readers;
use sizes::TopicSizes;
use source::Follower;

/// The maximum number of inputs received in one batch.
const INPUT_BATCH_MAX: usize = 256;
/// The interval for checking announcements, pulls and stalled followers, while there are any.
const FAST_INTERVAL: Duration = Duration::from_millis(50);

/// The state of a message store. The submodules implement its roles.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) ctx: NodeContext,
    pub(crate) options: Options,
    pub(crate) shutdown: Shutdown,
    pub(crate) handle: WorkerHandle,
    pub(crate) layout: Layout,
    pub(crate) catalog: Catalog,
    pub(crate) recent: RecentRecords,
    pub(crate) batcher: WriteBatcher,
    pub(crate) metrics: Metrics,
    pub(crate) stats: Arc<StoreStats>,
    pub(crate) coordinator: Coordinator,
    pub(crate) followers: BTreeMap<NodeId, Follower>,
    /// The incarnations of other stores observed in log IDs and on replication streams.
    pub(crate) incarnations: IncarnationTracker,
    /// Stores that have less on disk than they once acknowledged.
    pub(crate) rolled_back: BTreeMap<NodeId, DiskBehind>,
    pub(crate) replication: FollowerState,
    pub(crate) sessions: Sessions,
    pub(crate) diverged: DivergedGroups,
    pub(crate) readers: Readers,
    pub(crate) loads: Loader,
    pub(crate) repairer: Repairer,
    pub(crate) large: LargePayloads,
    /// The tasks that connect to peers and voters. They stop with the worker.
    pub(crate) outbound: OutboundTasks,
    /// The index copies in progress, by ordering group.
    pub(crate) index_copies: BTreeMap<u16, IndexCopy>,
    unknown_topics: UnknownTopics,
    pub(crate) purges: Purger,
    pub(crate) sizes: TopicSizes,
    /// Logs that have received records since the last flush.
    pub(crate) grown: BTreeSet<LogNo>,
    /// Catalog effects to run at the next flush.
    pub(crate) effects: Vec<CatalogEffect>,
    pub(crate) flush_timer: FlushTimer,
    inputs: mpsc::Receiver<Input>,
    wake: Arc<Notify>,
    started: Instant,
    /// When the once-per-second tasks run next.
    next_second_at: Instant,
    /// When the next [`FAST_INTERVAL`] check runs, if one is needed.
    next_fast_tick_at: Option<Instant>,
}

/// The parts that a worker is built from.
#[derive(Debug)]
pub(crate) struct WorkerInit {
    pub(crate) ctx: NodeContext,
    pub(crate) options: Options,
    pub(crate) shutdown: Shutdown,
    pub(crate) handle: WorkerHandle,
    pub(crate) inputs: mpsc::Receiver<Input>,
    pub(crate) wake: Arc<Notify>,
    pub(crate) layout: Layout,
    pub(crate) recovered: Recovered,
    pub(crate) diverged: DivergedGroups,
    pub(crate) repairer: Repairer,
    pub(crate) chunk_disk: ChunkDisk,
    pub(crate) metrics: Metrics,
    pub(crate) stats: Arc<StoreStats>,
}

impl Worker {
    pub(crate) fn new(init: WorkerInit, storage: Arc<dyn Storage>) -> Self {
        let now = Instant::now();
        let Recovered { catalog, incarnations, effects, copying, unsequenced, checkpoints, .. } =
            init.recovered;
        let fetcher = PayloadFetcher::new(init.ctx.clone(), init.handle.clone(), init.chunk_disk);
        let buckets = init.layout.assigned.len();
        let mut worker = Self {
            recent: RecentRecords::new(init.options.record_cache_bytes),
            batcher: WriteBatcher::new(storage.clone()),
            coordinator: Coordinator::new(buckets),
            followers: BTreeMap::new(),
            incarnations,
            rolled_back: BTreeMap::new(),
            replication: FollowerState::default(),
            sessions: Sessions::new(&init.layout, checkpoints),
            diverged: init.diverged,
            readers: Readers::default(),
            loads: Loader::new(storage.clone()),
            large: LargePayloads::new(fetcher, unsequenced),
            repairer: init.repairer,
            outbound: OutboundTasks::default(),
            index_copies: BTreeMap::new(),
            unknown_topics: UnknownTopics::default(),
            purges: Purger::new(storage, init.options.reclaim_interval),
            sizes: TopicSizes::default(),
            grown: BTreeSet::new(),
            effects,
            flush_timer: FlushTimer::new(),
            inputs: init.inputs,
            wake: init.wake,
            started: now,
            next_second_at: now + PROGRESS_INTERVAL,
            next_fast_tick_at: None,
            ctx: init.ctx,
            options: init.options,
            shutdown: init.shutdown,
            handle: init.handle,
            layout: init.layout,
            catalog,
            metrics: init.metrics,
            stats: init.stats,
        };
        worker.dial();
        copying.into_iter().for_each(|(group, saved_index)| worker.resume_copy(group, saved_index));
        worker
    }

    /// Runs the event loop until shutdown or a failed write.
    pub(crate) async fn run(mut self) {
        let mut inputs = Vec::with_capacity(INPUT_BATCH_MAX);
        self.publish();
        loop {
            // Run timers first, because under load the biased `select!` never reaches its timer branch.
            self.on_timers();
            self.flush();
            let waits = [self.batcher.due(), self.readers.due(), self.flush_timer.next()];
            let timers = [Some(self.next_second_at), self.next_fast_tick_at].into_iter().chain(waits);
            let timer = timers.flatten().min().unwrap_or(self.next_second_at);
            tokio::select! {
                biased;
                () = self.shutdown.stopped() => return,
                completion = self.batcher.next() => match completion {
                    Ok(completion) => self.on_written(completion),
                    Err(error) => {
                        tracing::error!(%error, "a write failed: the outcome of pending pushes is unknown");
                        return self.ctx.process.fail(&format!("the store cannot write: {error}"));
                    }
                },
                Some(loaded) = self.loads.next() => self.on_loaded(loaded),
                count = self.inputs.recv_many(&mut inputs, INPUT_BATCH_MAX) => {
                    if count == 0 {
                        return;
                    }
                    for input in inputs.drain(..) {
                        self.on_input(input);
                    }
                    self.drain_more_inputs().await;
                }
                () = self.wake.notified() => {}
                changed = self.ctx.map.changed() => match changed {
                    Ok(()) => self.on_map(),
                    Err(_) => return,
                },
                () = tokio::time::sleep_until(timer) => {}
            }
        }
    }

    /// Yields to other tasks and then handles the inputs that they queued, so that one flush covers more
    /// work.
    async fn drain_more_inputs(&mut self) {
        tokio::task::yield_now().await;
        for _ in 0..INPUT_BATCH_MAX {
            let Ok(input) = self.inputs.try_recv() else { return };
            self.on_input(input);
        }
    }

    /// Returns the time since the worker started, which is the clock of the pure state machines.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn me(&self) -> NodeId {
        self.ctx.identity.node
    }

    fn on_input(&mut self, input: Input) {
        match input {
            Input::AppendOpened { stream, tx } => self.on_append_opened(stream, tx),
            Input::Append { stream, records, permit } => self.append(stream, records, permit),
            Input::Read { request, reply } => drop(reply.send(self.look_up_read(&request))),
            Input::ReadsOpened { stream, tx } => self.on_reads_opened(stream, tx),
            Input::Reads { stream, reads, cancelled, received_bytes } => {
                self.on_reads(stream, reads, &cancelled, received_bytes);
            }
            Input::Times { query, reply } => drop(reply.send(self.times(query))),
            Input::Locate { log, reply } => drop(reply.send(self.locate(&log))),
            Input::Replicas { log, seq, reply } => drop(reply.send(self.replicas(&log, seq))),
            Input::Rewrite { log, at, record, reply } => self.rewrite(log, at, &record, reply),
            Input::FindTopic { name, reply } => drop(reply.send(self.find_topic(&name))),
            Input::FollowerConnected { node, incarnation, stream, tx } => {
                self.on_follower_connected(node, incarnation, stream, tx)
            }
            Input::FollowerFrame { node, stream, frame } => self.on_follower_frame(node, stream, frame),
            Input::SourceConnected { node, incarnation, stream, tx } => {
                self.on_source_connected(node, incarnation, stream, tx)
            }
            Input::SourceFrame { node, stream, frame, permit } => {
                self.on_source_frame(node, stream, frame, permit)
            }
            Input::SourceDisconnected { node } => self.on_source_disconnected(node),
            Input::SessionOpened { plan, stream, tx } => self.on_session_opened(plan, stream, tx),
            Input::SessionFrame { plan, stream, response } => self.on_session_frame(plan, stream, response),
            Input::CopySnapshot { group, buckets, reply } => self.copy_snapshot(group, &buckets, reply),
            Input::CopyPart { group, stream, part, permit } => self.on_copy_part(group, stream, part, permit),
            Input::CopyEnded { group, event_index } => self.on_copy_ended(group, event_index),
            Input::DeclaredLostBelow { topic, reply } => drop(reply.send(self.declared_lost_below(topic))),
            Input::Earliest { topic, reply } => drop(reply.send(self.earliest(topic))),
            Input::TrimmedUntil { from, orders, reply } => {
                let _ = reply.send(self.catalog.trimmed_until(from, &orders.runs, &orders.discarded_runs));
            }
            Input::SkipTrimmed { log, until, orders, reply } => {
                let _ = reply.send(self.skip_in_copy(log, until, &orders));
            }
            Input::Reclaimed { bytes } => self.on_reclaimed(bytes),
            Input::UploadBegin { header, reply } => drop(reply.send(self.begin_upload(header))),
            Input::UploadDone { upload, chunks } => self.on_upload_done(upload, chunks),
            Input::UploadClosed { upload } => self.on_upload_closed(upload),
            Input::PayloadFetched { log, seq, complete } => self.on_payload_fetched(log, seq, complete),
            Input::LocatePayload { log, seq, reply } => drop(reply.send(self.locate_payload(&log, seq))),
            Input::LocateMessage { topic, id, reply } => drop(reply.send(self.locate_message(topic, id))),
            Input::CopiedRecords { copied, permit } => self.on_copied_records(copied, permit),
        }
    }

    /// Handles a batch that has become durable.
    fn on_written(&mut self, completion: BatchCompletion) {
        self.metrics.writes.inc();
        self.metrics.written_bytes.inc_by(completion.bytes as u64);
        for (&log, &end) in &completion.ends {
            if self.catalog.get(log).is_none() {
                continue; // The log has been closed before these records.
            }
            let mut effects = std::mem::take(&mut self.effects);
            self.catalog.written(log, end, &mut effects);
            self.effects = effects;
            self.on_large_durable(log, end);
            self.on_replica_progress(log);
            self.on_durable(log);
        }
        self.settle(&completion.settled);
        self.purges.schedule_merges(completion.merged);
        for (log, reply) in completion.rewritten {
            self.grown.extend(self.catalog.find_log(&log)); // Followers may wait for it.
            let _ = reply.send(());
        }
        for reply in completion.waiters {
            let _ = reply.send(());
        }
        for (snapshot, reply) in completion.snapshots {
            let _ = reply.send(Ok(snapshot));
        }
    }

    /// Makes staged catalog changes visible, and notifies the pushes and reads that wait for them.
    pub(crate) fn settle(&mut self, settled: &[StagedChange]) {
        let mut effects = std::mem::take(&mut self.effects);
        self.catalog.publish(settled, &mut effects);
        self.effects = effects;
        for settled in settled {
            match settled {
                StagedChange::Ordered { log, from, runs } => {
                    self.on_records_ordered(*log, *from, runs);
                    runs.iter().for_each(|run| self.on_indexed(run.topic));
                }
                StagedChange::Copied { topics, .. } => {
                    topics.iter().for_each(|(topic, _)| self.on_indexed(*topic))
                }
                StagedChange::EventIndex { .. } | StagedChange::Trimmed { .. } => {}
            }
        }
    }

    /// Adds catalog rows to the next write. Records that the rows drop leave memory immediately.
    pub(crate) fn write_rows(&mut self, rows: Vec<RowWrite>) {
        for row in &rows {
            if let RowWrite::DropBeyond { log, end } = row {
                self.recent.drop_from(*log, *end);
                self.drop_large_beyond(*log, *end);
            }
        }
        self.batcher.add_rows(&self.catalog, rows);
    }

    /// Runs the catalog's effects, including any effects that these produce.
    fn apply_effects(&mut self) {
        while !self.effects.is_empty() {
            for effect in std::mem::take(&mut self.effects) {
                match effect {
                    CatalogEffect::Readable(topic) => {
                        self.batcher.save_watermark(topic);
                        self.on_readable(topic);
                        self.forget_cold_runs(topic);
                        let group = self.catalog.group_of(topic.bucket());
                        self.sessions.topic_changed(group, topic);
                    }
                    CatalogEffect::LoadIndex { topic, from } => self.loads.index(topic, from),
                    CatalogEffect::LoadRuns { log, from } => self.loads.runs(log, from),
                    CatalogEffect::Reportable(log) => self.mark_reportable(log),
                    CatalogEffect::Complete(log) => self.write_rows(vec![RowWrite::Log(log)]),
                    CatalogEffect::Purge(topic) => self.purges.schedule_topic(topic),
                    CatalogEffect::PurgeDiscarded(_) => self.purges.schedule_discarded(),
                }
            }
        }
    }

    /// Starts the pending writes and sends the pending messages on all streams.
    fn flush(&mut self) {
        self.apply_effects();
        self.step_purges();
        let now = Instant::now();
        self.batcher.flush(&self.catalog, now, self.flush_timer.write_at(now));
        self.offer_grown();
        self.flush_followers();
        self.flush_sources();
        self.forget_complete();
        self.flush_results();
        self.flush_sessions();
        self.flush_readers();
        let replicating = self.replication.needs_tick() || self.source_needs_tick();
        if replicating || self.sessions.needs_tick() {
            self.flush_timer.arm();
        }
        for topic in self.recent.evict(|log| self.catalog.durable_end(log)) {
            self.forget_cold_runs(topic);
        }
        self.stats.set_waiting(self.coordinator.waiting());
        if self.next_fast_tick_at.is_none() && self.needs_fast_tick() {
            self.next_fast_tick_at = Some(Instant::now() + FAST_INTERVAL);
        }
    }

    /// Removes closed and complete logs from memory, after clearing every reference to them.
    fn forget_complete(&mut self) {
        for log in self.catalog.take_complete() {
            let name = self.catalog.log(log).log_id;
            self.on_log_closed(log);
            self.forget_served(log);
            self.forget_replicated(log);
            self.forget_large(log);
            self.sessions.log_closed(self.catalog.group_of(name.bucket), name);
            self.grown.remove(&log);
            self.catalog.forget(log);
        }
    }

    fn needs_fast_tick(&self) -> bool {
        self.follower_needs_fast_tick() || self.source_needs_fast_tick()
    }

    fn on_timers(&mut self) {
        let now = Instant::now();
        self.flush_timer.poll(now);
        self.release_late_reads(now);
        if self.next_fast_tick_at.is_some_and(|at| at <= now) {
            self.next_fast_tick_at = None;
            self.follower_tick();
            self.source_tick();
        }
        if self.next_second_at <= now {
            self.next_second_at = now + PROGRESS_INTERVAL;
            self.each_second();
        }
    }

    fn each_second(&mut self) {
        self.expire_appends();
        self.remove_closed_followers();
        self.maintain_sessions();
        self.batcher.save_peer_progress();
        self.copy_incomplete_logs();
        self.check_unknown_topics();
        self.maintain_large_payloads();
        self.sweep_readers();
        self.retry_skips();
        self.count_sizes();
        self.retry_deferred_purges();
        self.reclaim_space();
        self.publish();
    }

    /// Adopts a new version of the cluster map.
    fn on_map(&mut self) {
        let map = self.ctx.map();
        if map.version == self.layout.map.version {
            return;
        }
        // A map without this node means that it was replaced and is about to stop.
        let Some(layout) = Layout::new(map, self.me()) else { return };
        self.catalog.set_replicated(layout.assigned.clone());
        self.coordinator.resize(layout.assigned.len());
        let before = std::mem::replace(&mut self.layout, layout);
        self.outbound.log_copies = None; // The copy restarts with the new replicas.
        self.peers_changed(&before);
        self.sessions.set_layout(&self.layout);
        self.dial();
        self.restart_copies();
    }

    /// Forgets the progress of removed peers, and marks new peers as not yet connected.
    fn peers_changed(&mut self, before: &Layout) {
        let is_removed = |peer: &&PeerStore| self.layout.peer(peer.node).is_none();
        for removed in before.peers.iter().filter(is_removed).cloned().collect::<Vec<_>>() {
            self.remove_follower(removed.node);
            self.on_source_disconnected(removed.node);
            let same_datacenter =
                self.layout.peers.iter().filter(|peer| peer.datacenter == removed.datacenter);
            let remaining: Vec<NodeId> = same_datacenter.map(|peer| peer.node).collect();
            let logs: Vec<LogNo> = self.catalog.all_open_logs().collect();
            for log in logs {
                self.catalog.log_mut(log).forget_store(
                    removed.node,
                    removed.datacenter,
                    remaining.iter().copied(),
                );
            }
        }
        let is_new = |peer: &&PeerStore| before.peer(peer.node).is_none();
        let new: Vec<NodeId> = self.layout.peers.iter().filter(is_new).map(|peer| peer.node).collect();
        new.into_iter().for_each(|node| self.on_source_disconnected(node));
    }

    /// Counts and logs records of unknown topics. Such records block their log until the topic is known.
    fn check_unknown_topics(&mut self) {
        let (records, due) = self.unknown_topics.check(&self.catalog, self.now());
        self.metrics.unknown_topics.set(i64::try_from(records).unwrap_or(i64::MAX));
        for (log, topic) in due {
            tracing::warn!(%log, %topic, "records of an unknown topic are blocking their log");
        }
    }

    /// Returns the ID and encoded options of the topic with this name.
    fn find_topic(&self, name: &str) -> Option<(TopicId, Vec<u8>)> {
        let id = self.catalog.find_topic(name)?;
        self.catalog.topic(id).map(|topic| (id, topic.options.clone()))
    }
}
