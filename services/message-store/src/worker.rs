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
pub(crate) mod follow;
mod identity;
mod large;
pub(crate) mod load;
pub(crate) mod order;
mod pace;
mod publish;
mod purge;
pub(crate) mod read;
pub(crate) mod serve;
mod sizes;
mod skip;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use trunkline_ordering::store::{Boots, Catalog, Effect, LogNo, Row, Settled, UnknownTopics};
use trunkline_ports::{Host, Storage};
use trunkline_runtime::Shutdown;
use trunkline_types::limits::HELD_INTERVAL;
use trunkline_types::{NodeId, TopicId};
use trunkline_wire::internal::DiskBehind;

use crate::commit::{Commit, Written};
use crate::copy_index::Copying;
use crate::dial::Dialed;
use crate::diverged::Diverged;
use crate::figures::Figures;
use crate::handle::{Handle, Input};
use crate::layout::{Layout, PeerStore};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::payloads::ChunkDisk;
use crate::payloads::fetch::Fetches;
use crate::recent::RecentRecords;
use crate::recover::Recovered;
use crate::repair::Repairs;
use append::Coordinator;
use follow::Following;
use large::Large;
use load::Loads;
use order::Sessions;
use pace::Pace;
use purge::Purges;
use read::Readers;
use serve::Follower;
use sizes::CountedSizes;

/// The maximum number of inputs received in one batch.
const INPUTS_TOGETHER: usize = 256;
/// The interval for checking announcements, pulls and stalled followers, while there are any.
const FAST_INTERVAL: Duration = Duration::from_millis(50);

/// The state of a message store. The submodules implement its roles.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) host: Host,
    pub(crate) options: Options,
    pub(crate) shutdown: Shutdown,
    pub(crate) handle: Handle,
    pub(crate) layout: Layout,
    pub(crate) catalog: Catalog,
    pub(crate) recent: RecentRecords,
    pub(crate) commit: Commit,
    pub(crate) metrics: Metrics,
    pub(crate) figures: Arc<Figures>,
    pub(crate) coordinator: Coordinator,
    pub(crate) followers: BTreeMap<NodeId, Follower>,
    /// The incarnations of other stores observed in log IDs and on replication streams.
    pub(crate) boots: Boots,
    /// Stores that have less on disk than they once acknowledged.
    pub(crate) behind: BTreeMap<NodeId, DiskBehind>,
    pub(crate) following: Following,
    pub(crate) sessions: Sessions,
    pub(crate) diverged: Diverged,
    pub(crate) readers: Readers,
    pub(crate) loads: Loads,
    pub(crate) repairs: Repairs,
    pub(crate) large: Large,
    /// The tasks that connect to peers and voters. They stop with the worker.
    pub(crate) dialed: Dialed,
    /// The index copies in progress, by ordering group.
    pub(crate) copying: BTreeMap<u16, Copying>,
    unknown: UnknownTopics,
    pub(crate) purges: Purges,
    pub(crate) sizes: CountedSizes,
    /// Logs that have received records since the last flush.
    pub(crate) grown: BTreeSet<LogNo>,
    /// Catalog effects to run at the next flush.
    pub(crate) effects: Vec<Effect>,
    pub(crate) pace: Pace,
    inputs: mpsc::Receiver<Input>,
    wake: Arc<Notify>,
    started: Instant,
    /// When the once-per-second tasks run next.
    seconds_at: Instant,
    /// When the next [`FAST_INTERVAL`] check runs, if one is needed.
    fast_at: Option<Instant>,
}

/// The parts that a worker is built from.
#[derive(Debug)]
pub(crate) struct Beginning {
    pub(crate) host: Host,
    pub(crate) options: Options,
    pub(crate) shutdown: Shutdown,
    pub(crate) handle: Handle,
    pub(crate) inputs: mpsc::Receiver<Input>,
    pub(crate) wake: Arc<Notify>,
    pub(crate) layout: Layout,
    pub(crate) recovered: Recovered,
    pub(crate) diverged: Diverged,
    pub(crate) repairs: Repairs,
    pub(crate) chunk_disk: ChunkDisk,
    pub(crate) metrics: Metrics,
    pub(crate) figures: Arc<Figures>,
}

impl Worker {
    pub(crate) fn new(with: Beginning, storage: Arc<dyn Storage>) -> Self {
        let now = Instant::now();
        let Recovered { catalog, boots, effects, copying, undecided, checkpoints, .. } = with.recovered;
        let fetches = Fetches::new(with.host.clone(), with.handle.clone(), with.chunk_disk);
        let buckets = with.layout.held.len();
        let mut worker = Self {
            recent: RecentRecords::new(with.options.recent_records_bytes),
            commit: Commit::new(storage.clone()),
            coordinator: Coordinator::new(buckets),
            followers: BTreeMap::new(),
            boots,
            behind: BTreeMap::new(),
            following: Following::default(),
            sessions: Sessions::new(&with.layout, checkpoints),
            diverged: with.diverged,
            readers: Readers::default(),
            loads: Loads::new(storage.clone()),
            large: Large::new(fetches, undecided),
            repairs: with.repairs,
            dialed: Dialed::default(),
            copying: BTreeMap::new(),
            unknown: UnknownTopics::default(),
            purges: Purges::new(storage, with.options.reclaim_interval),
            sizes: CountedSizes::default(),
            grown: BTreeSet::new(),
            effects,
            pace: Pace::new(),
            inputs: with.inputs,
            wake: with.wake,
            started: now,
            seconds_at: now + HELD_INTERVAL,
            fast_at: None,
            host: with.host,
            options: with.options,
            shutdown: with.shutdown,
            handle: with.handle,
            layout: with.layout,
            catalog,
            metrics: with.metrics,
            figures: with.figures,
        };
        worker.dial();
        copying.into_iter().for_each(|(group, noted)| worker.copy_again(group, noted));
        worker
    }

    /// Runs the event loop until shutdown or a failed write.
    pub(crate) async fn run(mut self) {
        let mut inputs = Vec::with_capacity(INPUTS_TOGETHER);
        self.publish();
        loop {
            // Run timers first, because under load the biased `select!` never reaches its timer branch.
            self.on_timers();
            self.flush();
            let waits = [self.commit.due(), self.readers.due(), self.pace.next()];
            let timers = [Some(self.seconds_at), self.fast_at].into_iter().chain(waits);
            let timer = timers.flatten().min().unwrap_or(self.seconds_at);
            tokio::select! {
                biased;
                () = self.shutdown.stopped() => return,
                written = self.commit.next() => match written {
                    Ok(written) => self.on_written(written),
                    Err(error) => {
                        tracing::error!(%error, "a write failed: the outcome of pending pushes is unknown");
                        return self.host.process.fail(&format!("the store cannot write: {error}"));
                    }
                },
                Some(loaded) = self.loads.next() => self.on_loaded(loaded),
                count = self.inputs.recv_many(&mut inputs, INPUTS_TOGETHER) => {
                    if count == 0 {
                        return;
                    }
                    for input in inputs.drain(..) {
                        self.on_input(input);
                    }
                    self.gather_more().await;
                }
                () = self.wake.notified() => {}
                changed = self.host.map.changed() => match changed {
                    Ok(()) => self.on_map(),
                    Err(_) => return,
                },
                () = tokio::time::sleep_until(timer) => {}
            }
        }
    }

    /// Yields to other tasks and then handles the inputs that they queued, so that one flush covers more
    /// work.
    async fn gather_more(&mut self) {
        tokio::task::yield_now().await;
        for _ in 0..INPUTS_TOGETHER {
            let Ok(input) = self.inputs.try_recv() else { return };
            self.on_input(input);
        }
    }

    /// Returns the time since the worker started, which is the clock of the pure state machines.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn me(&self) -> NodeId {
        self.host.identity.node
    }

    fn on_input(&mut self, input: Input) {
        match input {
            Input::AppendUp { stream, outlet } => self.append_up(stream, outlet),
            Input::Append { stream, records, permit } => self.append(stream, records, permit),
            Input::Read { request, reply } => drop(reply.send(self.answer_read(&request))),
            Input::ReadsUp { stream, outlet } => self.reads_up(stream, outlet),
            Input::Reads { stream, asked, abandoned, taken_bytes } => {
                self.reads(stream, asked, &abandoned, taken_bytes);
            }
            Input::Times { asked, reply } => drop(reply.send(self.times(asked))),
            Input::Locate { log, reply } => drop(reply.send(self.locate(&log))),
            Input::Replicas { log, seq, reply } => drop(reply.send(self.replicas(&log, seq))),
            Input::Rewrite { log, at, record, reply } => self.rewrite(log, at, &record, reply),
            Input::FindTopic { name, reply } => drop(reply.send(self.find_topic(&name))),
            Input::FollowerUp { node, boot, stream, outlet } => self.follower_up(node, boot, stream, outlet),
            Input::FollowerFrame { node, stream, frame } => self.follower_frame(node, stream, frame),
            Input::HolderUp { node, boot, stream, outlet } => self.holder_up(node, boot, stream, outlet),
            Input::HolderFrame { node, stream, frame, permit } => {
                self.holder_frame(node, stream, frame, permit)
            }
            Input::HolderDown { node } => self.holder_down(node),
            Input::SessionUp { plan, stream, outlet } => self.session_up(plan, stream, outlet),
            Input::SessionFrame { plan, stream, what } => self.session_frame(plan, stream, what),
            Input::CopySnapshot { group, buckets, reply } => self.copy_snapshot(group, &buckets, reply),
            Input::CopyPart { group, stream, part, permit } => self.copy_part(group, stream, part, permit),
            Input::CopyEnded { group, facts_index } => self.copy_ended(group, facts_index),
            Input::DeclaredLostBelow { topic, reply } => drop(reply.send(self.declared_lost_below(topic))),
            Input::Earliest { topic, reply } => drop(reply.send(self.earliest(topic))),
            Input::GoneUntil { from, orders, reply } => {
                let _ = reply.send(self.catalog.gone_until(from, &orders.runs, &orders.voids));
            }
            Input::PassOver { log, until, orders, reply } => {
                let _ = reply.send(self.pass_over_in_copy(log, until, &orders));
            }
            Input::Reclaimed { bytes } => self.reclaimed(bytes),
            Input::UploadBegin { announced, reply } => drop(reply.send(self.upload_begin(announced))),
            Input::UploadDone { upload, chunks } => self.upload_done(upload, chunks),
            Input::UploadGone { upload } => self.upload_gone(upload),
            Input::PayloadFetched { log, seq, complete } => self.payload_fetched(log, seq, complete),
            Input::LocatePayload { log, seq, reply } => drop(reply.send(self.locate_payload(&log, seq))),
            Input::LocateMessage { topic, id, reply } => drop(reply.send(self.locate_message(topic, id))),
            Input::CopiedRecords { copied, permit } => self.copied_records(copied, permit),
        }
    }

    /// Handles a batch that has become durable.
    fn on_written(&mut self, written: Written) {
        self.metrics.writes.inc();
        self.metrics.written_bytes.inc_by(written.bytes as u64);
        for (&log, &end) in &written.ends {
            if self.catalog.get(log).is_none() {
                continue; // The log has been closed before these records.
            }
            let mut effects = std::mem::take(&mut self.effects);
            self.catalog.written(log, end, &mut effects);
            self.effects = effects;
            self.large_durable(log, end);
            self.own_log_moved(log);
            self.durable_moved(log);
        }
        self.settle(&written.settled);
        self.purges.merged(written.merged);
        for (log, reply) in written.rewritten {
            self.grown.extend(self.catalog.find_log(&log)); // Followers may wait for it.
            let _ = reply.send(());
        }
        for reply in written.told {
            let _ = reply.send(());
        }
        for (snapshot, reply) in written.snapshots {
            let _ = reply.send(Ok(snapshot));
        }
    }

    /// Makes staged catalog changes visible, and notifies the pushes and reads that wait for them.
    pub(crate) fn settle(&mut self, settled: &[Settled]) {
        let mut effects = std::mem::take(&mut self.effects);
        self.catalog.settle(settled, &mut effects);
        self.effects = effects;
        for settled in settled {
            match settled {
                Settled::Ordered { log, from, runs } => {
                    self.own_log_ordered(*log, *from, runs);
                    runs.iter().for_each(|run| self.indexed(run.topic));
                }
                Settled::Copied { topics, .. } => topics.iter().for_each(|(topic, _)| self.indexed(*topic)),
                Settled::Facts { .. } | Settled::Trimmed { .. } => {}
            }
        }
    }

    /// Adds catalog rows to the next write. Records that the rows drop leave memory immediately.
    pub(crate) fn write_rows(&mut self, rows: Vec<Row>) {
        for row in &rows {
            if let Row::DropBeyond { log, end } = row {
                self.recent.drop_from(*log, *end);
                self.drop_large_beyond(*log, *end);
            }
        }
        self.commit.rows(&self.catalog, rows);
    }

    /// Runs the catalog's effects, including any effects that these produce.
    fn apply_effects(&mut self) {
        while !self.effects.is_empty() {
            for effect in std::mem::take(&mut self.effects) {
                match effect {
                    Effect::Readable(topic) => {
                        self.commit.mark(topic);
                        self.readable(topic);
                        self.forget_cold_runs(topic);
                        let group = self.catalog.group_of(topic.bucket());
                        self.sessions.topic_changed(group, topic);
                    }
                    Effect::LoadIndex { topic, from } => self.loads.index(topic, from),
                    Effect::LoadRuns { log, from } => self.loads.runs(log, from),
                    Effect::Reportable(log) => self.reportable(log),
                    Effect::Complete(log) => self.write_rows(vec![Row::Log(log)]),
                    Effect::Purge(topic) => self.purges.topic(topic),
                    Effect::PurgeVoids(_) => self.purges.voids(),
                }
            }
        }
    }

    /// Starts the pending writes and sends the pending messages on all streams.
    fn flush(&mut self) {
        self.apply_effects();
        self.step_purges();
        let now = Instant::now();
        self.commit.flush(&self.catalog, now, self.pace.write_at(now));
        self.offer_grown();
        self.fill_followers();
        self.fill_holders();
        self.forget_complete();
        self.flush_answers();
        self.fill_sessions();
        self.fill_readers();
        let replicating = self.following.want_tick() || self.serving_wants_tick();
        if replicating || self.sessions.want_tick() {
            self.pace.want();
        }
        for topic in self.recent.evict(|log| self.catalog.durable(log)) {
            self.forget_cold_runs(topic);
        }
        self.figures.set_waiting(self.coordinator.waiting());
        if self.fast_at.is_none() && self.wants_fast() {
            self.fast_at = Some(Instant::now() + FAST_INTERVAL);
        }
    }

    /// Removes closed and complete logs from memory, after clearing every reference to them.
    fn forget_complete(&mut self) {
        for log in self.catalog.take_complete() {
            let name = self.catalog.log(log).name;
            self.own_log_closed(log);
            self.forget_served(log);
            self.forget_followed(log);
            self.forget_large(log);
            self.sessions.log_closed(self.catalog.group_of(name.bucket), name);
            self.grown.remove(&log);
            self.catalog.forget(log);
        }
    }

    fn wants_fast(&self) -> bool {
        self.following_wants_fast() || self.serving_wants_fast()
    }

    fn on_timers(&mut self) {
        let now = Instant::now();
        self.pace.look(now);
        self.answer_late_reads(now);
        if self.fast_at.is_some_and(|at| at <= now) {
            self.fast_at = None;
            self.follow_tick();
            self.serve_tick();
        }
        if self.seconds_at <= now {
            self.seconds_at = now + HELD_INTERVAL;
            self.each_second();
        }
    }

    fn each_second(&mut self) {
        self.expire_appends();
        self.drop_gone_followers();
        self.session_second();
        self.commit.save_peer_progress();
        self.copy_lacking_logs();
        self.look_for_unknown_topics();
        self.large_second();
        self.sweep_readers();
        self.skips_again();
        self.count_sizes();
        self.purge_late();
        self.reclaim_room();
        self.publish();
    }

    /// Adopts a new version of the cluster map.
    fn on_map(&mut self) {
        let map = self.host.map();
        if map.version == self.layout.map.version {
            return;
        }
        // A map without this node means that it was replaced and is about to stop.
        let Some(layout) = Layout::new(map, self.me()) else { return };
        self.catalog.set_held(layout.held.clone());
        self.coordinator.resize(layout.held.len());
        let before = std::mem::replace(&mut self.layout, layout);
        self.dialed.log_copies = None; // The copy restarts with the new replicas.
        self.peers_changed(&before);
        self.sessions.follow(&self.layout);
        self.dial();
        self.copies_from_others();
    }

    /// Forgets the progress of removed peers, and marks new peers as not yet connected.
    fn peers_changed(&mut self, before: &Layout) {
        let is_gone = |peer: &&PeerStore| self.layout.peer(peer.node).is_none();
        for gone in before.peers.iter().filter(is_gone).cloned().collect::<Vec<_>>() {
            self.follower_gone(gone.node);
            self.holder_down(gone.node);
            let of_it = self.layout.peers.iter().filter(|peer| peer.datacenter == gone.datacenter);
            let left: Vec<NodeId> = of_it.map(|peer| peer.node).collect();
            let logs: Vec<LogNo> = self.catalog.all_open_logs().collect();
            for log in logs {
                self.catalog.log_mut(log).forget_store(gone.node, gone.datacenter, left.iter().copied());
            }
        }
        let is_new = |peer: &&PeerStore| before.peer(peer.node).is_none();
        let new: Vec<NodeId> = self.layout.peers.iter().filter(is_new).map(|peer| peer.node).collect();
        new.into_iter().for_each(|node| self.holder_down(node));
    }

    /// Counts and logs records of unknown topics. Such records block their log until the topic is known.
    fn look_for_unknown_topics(&mut self) {
        let (records, due) = self.unknown.look(&self.catalog, self.now());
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
