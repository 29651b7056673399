//! Replicates origin logs between stores, by driving the state machines of [`trunkline_replication`].
//!
//! The store plays both roles with each peer: [`Source`] on the stream that the peer has opened, and
//! [`Follower`] on the stream that this store has opened. This component validates the messages, applies them
//! to the catalog and to the state machines, and sends what those produce. [`stream`] is the network side.

mod backlogs;
mod messages;
mod remote_disks;
pub(crate) mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use trunkline_api::Message as _;
use trunkline_api::admin_v1::ReplicationStatus;
use trunkline_ordering::group::Predecessor;
use trunkline_ordering::store::{LogNo, LogState};
use trunkline_ports::{Batching, NodeContext, Pacer};
use trunkline_replication::{
    BatchCache, Follower, FollowerOutput, IncarnationTracker, LogOwner, Rollback, SkipClaim, Source,
    SourceChange, SourceOutput, Topology,
};
use trunkline_rpc::process::TaskGuard;
use trunkline_types::{Bucket, BucketRole, Incarnation, Lane, LogId, NodeId, RateMeter, Sequence, TopicId};
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::{
    DurableAck, LogRecords, LogSkip, ReplicateRequest, ReplicateResponse, replicate_rejected,
};

use self::backlogs::Backlogs;
use self::remote_disks::{RemoteDisks, SLOW_MS};
use crate::convert;
use crate::disk::keys::PeerProgress;
use crate::disk::loader::{FollowerRead, LoadPurpose};
use crate::disk::log_batch::LogBatch;
use crate::disk::pairing::Origin;
use crate::disk::recent::RecentBatches;
use crate::disk::rows::OrderedRuns;
use crate::mailbox::WorkerHandle;
use crate::mailbox::input::{ReplicationInput, SkipResult};
use crate::mailbox::stream_queue::StreamTx;
use crate::metrics::Metrics;
use crate::repair::Repairer;
use crate::rpc_context::RpcContext;
use crate::rpc_context::copy_limit::CopyLimit;
use crate::state::{Effect, StoreState};
use crate::write::identity;
use crate::write::large::LargePayloads;

/// The bytes per second with which a follower's backlog starts.
const BULK_START_RATE: u64 = 256 << 10;
/// The least that it gets. The sum over all streams must be far below the capacity of any cluster or link.
const BULK_RATE_MIN: u64 = 32 << 10;
/// While the follower or this store is congested, the backlog keeps this part of its stream, so that it drains at any load.
const CONGESTED_BULK_SHARE: f64 = 0.2;
/// It covers the time between two progress checks, which resume paused bulk.
const BULK_BURST: Duration = Duration::from_millis(100);

/// The worker's end of a replication stream.
struct Connection<T> {
    /// The incarnation of the peer.
    incarnation: Incarnation,
    stream: u64,
    /// Dropping this closes the stream.
    tx: StreamTx<T>,
}

/// A stream to a follower.
struct FollowerConnection {
    connection: Connection<ReplicateResponse>,
    /// Trimmed ranges to send with the next message.
    skips: Vec<LogSkip>,
    backlogs: Backlogs,
    bulk: Pacer,
    /// The bytes of all records on this stream.
    sent: RateMeter<Duration>,
}

/// The task that keeps a stream from one peer open.
struct DialTask {
    address: Arc<str>,
    /// Ends the task's current or next backoff.
    redial: Arc<Notify>,
    /// The newest map version that the peer has reported.
    peer_map_version: u64,
    _task: TaskGuard,
}

/// The reason for closing a follower's stream.
#[derive(Debug, Error)]
enum FollowerError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("the follower's disk was rolled back")]
    RolledBack(Rollback),
}

/// The batches that can be sent from memory: the cached ones, and those that wait for their payloads.
struct MemoryBatches<'a> {
    recent: &'a RecentBatches,
    payloads: &'a LargePayloads,
}

impl BatchCache<LogNo> for MemoryBatches<'_> {
    type Batch = LogBatch;

    fn get(&self, log: LogNo, seq: Sequence) -> Option<LogBatch> {
        self.recent.get(log, seq).or_else(|| self.payloads.pending_record(log, seq)).cloned()
    }

    fn sequences(batch: &LogBatch) -> Range<Sequence> {
        batch.sequences()
    }

    fn bytes(batch: &LogBatch) -> usize {
        batch.stored.encoded_len()
    }
}

/// The replication streams of a store, in both directions.
pub(crate) struct Replication {
    ctx: NodeContext,
    handle: WorkerHandle,
    repairer: Repairer,
    metrics: Metrics,
    /// The incarnations of other stores observed in log IDs and on replication streams.
    incarnations: IncarnationTracker,
    source: Source<LogNo, LogBatch>,
    followers: BTreeMap<NodeId, FollowerConnection>,
    /// The size of one disk read of a follower's backlog. It is a fraction of the bytes that may be in flight.
    backlog_read_bytes: usize,
    copy_limit: CopyLimit,
    follower: Follower<LogNo>,
    sources: BTreeMap<NodeId, Connection<ReplicateRequest>>,
    /// See [`Self::take_missing_on_connect`].
    missing_on_connect: u64,
    tasks: BTreeMap<NodeId, DialTask>,
    remote_disks: RemoteDisks,
    /// Buffers for the output of the state machines. They are empty between flushes.
    source_output: Vec<SourceOutput<LogNo, LogBatch>>,
    follower_output: Vec<FollowerOutput<LogNo>>,
}

/// Events that concern both roles.
impl Replication {
    /// Creates the component. [`Self::dial`] connects it to the peers.
    pub(crate) fn new(rpc: &RpcContext, incarnations: IncarnationTracker, catch_up_bytes: usize) -> Self {
        let RpcContext { ctx, handle, repairer, metrics, copy_limit, .. } = rpc.clone();
        Self {
            source: Source::new(catch_up_bytes),
            followers: BTreeMap::new(),
            backlog_read_bytes: catch_up_bytes / 8,
            follower: Follower::new(ctx.identity.incarnation),
            sources: BTreeMap::new(),
            missing_on_connect: 0,
            tasks: BTreeMap::new(),
            remote_disks: RemoteDisks::new(ctx.load.queue_delay()),
            source_output: Vec::new(),
            follower_output: Vec::new(),
            ctx,
            handle,
            repairer,
            metrics,
            incarnations,
            copy_limit,
        }
    }

    pub(crate) fn on_input(
        &mut self,
        store: &mut StoreState,
        payloads: &mut LargePayloads,
        input: ReplicationInput,
    ) {
        match input {
            ReplicationInput::FollowerConnected { node, incarnation, stream, tx } => {
                self.on_follower_connected(store, node, Connection { incarnation, stream, tx });
            }
            ReplicationInput::FollowerFrame { node, stream, frame } => {
                self.on_follower_frame(store, node, stream, frame)
            }
            ReplicationInput::SourceConnected { node, incarnation, stream, tx } => {
                self.on_source_connected(store, node, Connection { incarnation, stream, tx });
            }
            ReplicationInput::SourceFrame { node, stream, frame, permit } => {
                self.on_source_frame(store, payloads, node, stream, frame, permit);
            }
            ReplicationInput::SourceDisconnected { node } => self.on_source_disconnected(store, node),
            ReplicationInput::SkipTrimmed { log, until, orders, reply } => {
                self.skip(store, payloads, log, until, &orders);
                let accepted = store.catalog.logs().get(log).map_or(until, LogState::accepted_end);
                let _ = reply.send(SkipResult { accepted, awaits_payloads: payloads.awaits_payloads(log) });
            }
            ReplicationInput::IsOld { node, log, seq, reply } => {
                let log = store.catalog.logs().find(&log);
                let _ = reply.send(log.is_none_or(|log| self.source.is_old(node, log, seq)));
            }
        }
    }

    /// Starts and stops the connecting tasks to match `topology`. Unaffected tasks keep running.
    pub(crate) fn dial(&mut self, topology: &Topology) {
        self.tasks.retain(|&node, task| topology.peer(node).is_some_and(|peer| peer.address == task.address));
        for peer in topology.peers() {
            self.tasks.entry(peer.node).or_insert_with(|| {
                let (address, redial) = (peer.address.clone(), Arc::new(Notify::new()));
                let (ctx, handle) = (self.ctx.clone(), self.handle.clone());
                let task = stream::replicate(ctx, handle, peer.node, address.clone(), redial.clone());
                let _task = self.ctx.process.spawn_balanced("store-follow", task).abort_on_drop();
                DialTask { address, redial, peer_map_version: 0, _task }
            });
        }
    }

    /// Recounts the copies of the buckets whose holders have changed, and reopens the streams that this concerns.
    pub(crate) fn on_topology_changed(&mut self, store: &mut StoreState, before: &Topology) {
        recount_copies(store, before);
        let peers = before.peers().iter().chain(store.topology().peers()).map(|peer| peer.node);
        let reopened: BTreeSet<NodeId> =
            peers.filter(|&node| !store.topology().keeps_streams(before, node)).collect();
        for node in reopened {
            self.remove_follower(store, node);
            self.reconnect_source(store, node);
        }
        let topology = &store.layout.topology;
        for peer in before.peers() {
            let is_lost =
                |bucket| before.is_holder(peer.node, bucket) && !topology.is_holder(peer.node, bucket);
            if topology.buckets().any(is_lost) {
                store.batcher.forget_peer_progress(peer.node);
            }
        }
        self.dial(store.topology());
        self.update_paused(store);
    }

    /// Reports to the sources which buckets this store should fetch but cannot accept, and requests the buckets again
    /// that it can accept now. Called once a second, and when the disk becomes full.
    pub(crate) fn update_paused(&mut self, store: &StoreState) {
        let is_paused = |bucket: &Bucket| {
            matches!(store.layout.role(*bucket), Some(BucketRole::Replica | BucketRole::Learner))
                && !store.fetches(*bucket)
        };
        let resumed = self.follower.set_paused(store.topology().buckets().filter(is_paused).collect());
        let holders = resumed.into_iter().flat_map(|bucket| store.topology().holders(bucket));
        for node in holders.map(|holder| holder.node).collect::<BTreeSet<_>>() {
            if self.sources.contains_key(&node) {
                self.reconnect_source(store, node);
            }
        }
        self.update_status();
    }

    /// Closes the stream from `node`, and has its task open a new one without backoff.
    fn reconnect_source(&mut self, store: &StoreState, node: NodeId) {
        self.on_source_disconnected(store, node);
        if let Some(task) = self.tasks.get(&node) {
            task.redial.notify_one();
        }
    }

    /// Acknowledges and announces a log's new durable end.
    pub(crate) fn on_durable(&mut self, store: &StoreState, log: LogNo) {
        self.follower.on_durable(store, log);
        self.source.on_durable(store, log);
    }

    /// Removes the state of a closed and complete log.
    pub(crate) fn forget(&mut self, store: &StoreState, log: LogNo) {
        self.source.forget(log, store.now());
        self.follower.forget(log);
        for follower in self.followers.values_mut() {
            follower.backlogs.forget(log);
        }
    }

    /// Sends the messages that are due, as far as the streams have capacity.
    pub(crate) fn flush(
        &mut self,
        store: &mut StoreState,
        payloads: &LargePayloads,
        is_tick: bool,
        is_wan_lingering: bool,
    ) {
        self.source.set_wan_lingering(store, is_wan_lingering);
        for log in store.take_grown() {
            self.source.on_grown(store, log);
        }
        self.flush_followers(store, payloads, is_tick);
        let now = store.now();
        for (&node, source) in &self.sources {
            while self.follower.is_due(node, now, is_tick) && source.tx.has_capacity() {
                self.follower.poll(node, now, &mut self.follower_output);
                let frame = messages::to_source(store, node, self.follower_output.drain(..));
                source.tx.send(self.with_load(store, node, frame));
            }
        }
    }

    /// Adds this store's congestion and write latency to a message for the source `node`.
    fn with_load(&self, store: &StoreState, node: NodeId, frame: ReplicateRequest) -> ReplicateRequest {
        let disk = self.ctx.load.disk();
        let write_ms = if store.topology().is_local(node) {
            disk.latency_ms()
        } else if disk.is_slow() {
            SLOW_MS
        } else {
            // Another datacenter takes 0 for a store that reports no latency.
            disk.latency_ms().max(1)
        };
        ReplicateRequest { congested: self.ctx.load.is_congested(), write_ms, ..frame }
    }

    /// See [`Source::wan_delay`].
    pub(crate) fn wan_delay(&self, store: &StoreState) -> Duration {
        self.source.wan_delay(store.now())
    }

    /// Returns whether records or acknowledgements are waiting for a tick of the flush timer.
    pub(crate) fn needs_tick(&self) -> bool {
        self.follower
            .lingering()
            .any(|node| self.sources.get(&node).is_some_and(|source| !source.tx.is_closed()))
            || self.source.lingering().any(|node| is_open(&self.followers, node))
    }

    /// Returns whether [`Self::check_progress`] has anything to check.
    pub(crate) fn needs_progress_check(&self, store: &StoreState) -> bool {
        self.follower.needs_progress_check(store) || self.source.needs_progress_check()
    }

    /// Looks for stalled sources and followers, and schedules pending announcements.
    pub(crate) fn check_progress(&mut self, store: &mut StoreState) {
        self.try_become_relay(store);
        self.follower.check_progress(store, store.now());
        self.remove_closed_followers(store);
        self.source.check_progress(store, store.now());
    }

    /// Returns how far this store lags behind each peer's own origin logs.
    pub(crate) fn status(&mut self, store: &StoreState) -> Vec<ReplicationStatus> {
        let lags = store.topology().peers().iter().zip(self.follower.lag(store, store.now()));
        lags.map(|(peer, lag)| ReplicationStatus {
            from: peer.node.0,
            from_datacenter: store.layout.datacenter_name(peer.datacenter).to_owned(),
            connected: lag.connected,
            records_behind: lag.records,
            behind_ms: u64::try_from(lag.time.as_millis()).unwrap_or(u64::MAX),
        })
        .collect()
    }

    /// Returns the largest number of records that this store lacked when a source connected, since the previous call.
    pub(crate) fn take_missing_on_connect(&mut self) -> u64 {
        std::mem::take(&mut self.missing_on_connect)
    }

    /// Checks that `incarnation` is the newest one of `node`. The error is a conflicting incarnation that
    /// this store has seen or that the order events imply.
    fn check_incarnation(
        &mut self,
        store: &mut StoreState,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Result<(), Incarnation> {
        let before = self.incarnations.newest(node);
        self.incarnations.admit(node, incarnation)?;
        if before != Some(incarnation) {
            store.batcher.save_incarnation(node, incarnation);
        }
        let ended = store.catalog.logs().incarnations_ended_below(node);
        if incarnation.counter < ended { Err(Incarnation { counter: ended, random: 0 }) } else { Ok(()) }
    }

    /// Records a holder's durable end of a log. `counter` is its incarnation counter. Only the progress of a replica
    /// counts for a datacenter, and is saved as evidence against a rollback.
    fn on_peer_progress(
        &mut self,
        store: &mut StoreState,
        node: NodeId,
        counter: u32,
        log: LogNo,
        end: Sequence,
    ) {
        let bucket = store.catalog.log(log).log_id.bucket;
        if !store.topology().is_holder(node, bucket) {
            return;
        }
        let datacenter = store.topology().counted_datacenter(node, bucket);
        if datacenter.is_some() && end > store.catalog.log(log).acknowledged_by(node) {
            store.batcher.peer_progress(node, PeerProgress { counter, log, end });
        }
        if store.catalog.log_mut(log).record_store_ack(node, counter, datacenter, end)
            && let Some(datacenter) = datacenter
        {
            self.on_datacenter_progress(store, log, datacenter);
        }
        self.source.advance_cursor(node, counter, log, end);
        store.emit_replica_progress(log);
    }

    /// Handles progress of a log in a datacenter. Unless this store is the log's primary, it passes the
    /// progress on to the log's source, toward the primary.
    fn on_datacenter_progress(&mut self, store: &mut StoreState, log: LogNo, datacenter: u16) {
        let (state, local_datacenter) = (store.catalog.log(log), store.topology().local_datacenter());
        if datacenter == local_datacenter {
            return;
        }
        if state.log_id.node == store.me() {
            let is_caught_up = state.remote_end(local_datacenter) >= state.accepted_end();
            store.emit(Effect::RemoteProgress { log, is_caught_up });
            store.emit_replica_progress(log);
        } else {
            self.follower.on_remote_progress(log);
        }
    }

    fn try_become_relay(&mut self, store: &StoreState) {
        if self.follower.try_become_relay(store) {
            self.update_status();
        }
    }

    fn update_status(&mut self) {
        self.follower.update_status(self.source.relays().filter(|&node| is_open(&self.followers, node)));
    }
}

/// The source role.
impl Replication {
    /// Notes that the primary has started to append to `log`, in place of `replaced`.
    pub(crate) fn on_origin_log_opened(&mut self, log: LogNo, replaced: Option<LogNo>) {
        self.source.on_origin_log_opened(log, replaced);
    }

    /// Handles batches that were read from disk for a follower. `damaged` means that the next one is
    /// missing or corrupt.
    pub(crate) fn on_batches_loaded(
        &mut self,
        store: &mut StoreState,
        read: FollowerRead,
        batches: Vec<LogBatch>,
        damaged: bool,
    ) {
        if damaged {
            // The record may have been trimmed instead of damaged.
            let from = batches.last().map_or(read.from, LogBatch::end);
            store.loader.orders(read.log, from, LoadPurpose::Serve(FollowerRead { from, ..read }));
        }
        if self.follower_connection(read.node, read.stream).is_some()
            && let Some(follower) = self.followers.get_mut(&read.node)
        {
            follower.backlogs.on_loaded(read.log, batches.len());
            self.source.on_loaded(read.node, read.log, read.from, batches);
        }
    }

    /// Handles a missing record that a follower needs: sends a skip if it is trimmed, and repairs it otherwise.
    pub(crate) fn on_record_missing(&mut self, store: &StoreState, read: FollowerRead, orders: &OrderedRuns) {
        let FollowerRead { node, stream, log, from } = read;
        let to = store.catalog.first_to_keep(from, &orders.runs, &orders.discarded_runs);
        if to == from {
            self.repairer.in_background(log, from);
        } else if let Some(state) = store.catalog.logs().get(log)
            && let Some(follower) = self.followers.get_mut(&node)
            && follower.connection.stream == stream
            && self.source.on_trimmed(store, node, log, from, to)
        {
            follower.skips.push(messages::skip(state, from, to));
            follower.backlogs.on_skip(log);
        }
    }

    /// Removes the followers whose streams have ended.
    pub(crate) fn remove_closed_followers(&mut self, store: &mut StoreState) {
        let closed: Vec<NodeId> =
            self.followers.keys().copied().filter(|&node| !is_open(&self.followers, node)).collect();
        closed.into_iter().for_each(|node| self.remove_follower(store, node));
    }

    fn remove_follower(&mut self, store: &mut StoreState, node: NodeId) {
        store.paused_by_peers.remove(&node);
        self.followers.remove(&node);
        if self.source.disconnect(store, node).is_some_and(|peer| peer.is_local) {
            self.update_status();
        }
    }

    /// Returns a follower's connection, unless `stream` has ended or been replaced.
    fn follower_connection(&self, node: NodeId, stream: u64) -> Option<&Connection<ReplicateResponse>> {
        self.followers
            .get(&node)
            .map(|follower| &follower.connection)
            .filter(|connection| connection.stream == stream)
    }

    fn on_follower_connected(
        &mut self,
        store: &mut StoreState,
        node: NodeId,
        connection: Connection<ReplicateResponse>,
    ) {
        let Some(peer) = store.topology().peer(node).cloned() else { return };
        if let Some(rollback) = self.source.rollback_of(node) {
            return reject(&connection, messages::disk_behind(rollback));
        }
        let incarnation = connection.incarnation;
        if let Err(other) = self.check_incarnation(store, node, incarnation) {
            if other.counter == incarnation.counter {
                tracing::warn!(peer = %node, %incarnation, %other, "rejecting a follower: two processes have this incarnation counter");
            }
            return reject(&connection, replicate_rejected::Reason::OtherIncarnation(other.into()));
        }
        if !peer.is_local {
            store.emit(Effect::RemoteFollowerConnected(node));
        }
        self.source.connect(&peer, incarnation);
        let (skips, backlogs) = Default::default();
        let bulk = Pacer::bulk(&self.ctx.load, BULK_START_RATE, BULK_BURST);
        let sent = RateMeter::new(Duration::ZERO);
        self.followers.insert(node, FollowerConnection { connection, skips, backlogs, bulk, sent });
    }

    fn on_follower_frame(
        &mut self,
        store: &mut StoreState,
        node: NodeId,
        stream: u64,
        frame: ReplicateRequest,
    ) {
        let Some(&Connection { incarnation, .. }) = self.follower_connection(node, stream) else { return };
        match self.apply_follower_frame(store, node, incarnation.counter, frame) {
            Ok(()) => return,
            Err(FollowerError::Malformed(malformed)) => {
                tracing::warn!(peer = %node, %malformed, "closing a follower's stream after a malformed message");
            }
            Err(FollowerError::RolledBack(rollback)) => {
                let Rollback { log, acknowledged_end, current_end } = rollback;
                tracing::warn!(peer = %node, %incarnation, %log, %acknowledged_end, %current_end, "rejecting a follower: its disk was rolled back");
                if let Some(connection) = self.follower_connection(node, stream) {
                    reject(connection, messages::disk_behind(rollback));
                }
            }
        }
        self.remove_follower(store, node);
    }

    fn apply_follower_frame(
        &mut self,
        store: &mut StoreState,
        node: NodeId,
        counter: u32,
        frame: ReplicateRequest,
    ) -> Result<(), FollowerError> {
        self.on_peer_map(store, node, frame.map_version, frame.switched_in);
        let is_local = store.topology().is_local(node);
        if is_local && !frame.on_disk.is_empty() {
            self.ctx.load.disk().compare(frame.write_ms, self.ctx.load.cpu_delay());
        } else if !is_local && frame.write_ms > 0 {
            self.on_remote_latency(store, node, &frame);
        }
        for cursor in frame.cursors {
            let name = convert::log_id(cursor.log)?;
            let (next, on_disk) =
                (Sequence(number(cursor.next, "next")?), Sequence(number(cursor.on_disk, "on_disk")?));
            if let Some(log) = store.catalog.logs().find(&name) {
                self.source.on_cursor(node, log, next);
                self.source
                    .check_durable_end(store, node, log, on_disk)
                    .map_err(FollowerError::RolledBack)?;
                let served_end = Sequence(on_disk.0.saturating_sub(cursor.withheld)).max(Sequence::FIRST);
                self.on_peer_progress(store, node, counter, log, served_end);
            }
        }
        for ack in frame.on_disk {
            self.on_follower_ack(store, node, counter, ack)?;
        }
        for request in frame.requests {
            let request = messages::log_request(request)?;
            if let Some(log) = store.catalog.logs().find(&request.log) {
                self.source.on_request(store, node, log, request, store.now());
            }
        }
        if let Some(status) = frame.status {
            let status = messages::follower_status(status)?;
            if status.paused.is_empty() {
                store.paused_by_peers.remove(&node);
            } else {
                store.paused_by_peers.insert(node, status.paused.clone());
            }
            self.source.on_status(store, node, status);
            self.update_status();
        }
        let Some(FollowerConnection { bulk, sent, .. }) = self.followers.get(&node) else { return Ok(()) };
        let has_queue = self.source.is_congested(node, store.now());
        if has_queue || frame.congested || self.ctx.load.is_congested() {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "a rate is not negative"
            )]
            let share = (sent.per_second(store.now()) * CONGESTED_BULK_SHARE) as u64;
            bulk.set_rate_min(if has_queue { BULK_RATE_MIN } else { BULK_RATE_MIN.max(share) });
        }
        bulk.set_peer_congested(frame.congested || has_queue);
        if frame.cursors_done {
            bulk.start_slowly();
            self.source.on_cursors_done(store, node);
        }
        Ok(())
    }

    /// Handles the write latency of the follower `node` in another datacenter.
    fn on_remote_latency(&mut self, store: &StoreState, node: NodeId, frame: &ReplicateRequest) {
        let (load, now) = (&self.ctx.load, store.now());
        if !store.topology().peers().iter().any(|peer| peer.is_local) {
            self.remote_disks.record(node, frame.write_ms, frame.congested, now);
            let reference_ms = self.remote_disks.reference_ms(load.disk().latency_ms(), now);
            load.disk().compare(reference_ms, load.cpu_delay());
        }
        if frame.write_ms == SLOW_MS {
            self.source.on_disk_slow(node, now);
        } else if self.remote_disks.is_late(frame.write_ms)
            && !frame.on_disk.is_empty()
            && let Some(source) = self.sources.get(&node).filter(|source| source.tx.has_capacity())
        {
            // A store without pushes gets no acknowledgements, and so no latency to compare with. This message
            // acknowledges nothing, so it causes no further one.
            source.tx.send(self.with_load(store, node, ReplicateRequest::default()));
        }
    }

    /// Handles the map version that a follower has reported, and the version of the switch that it knows of.
    fn on_peer_map(&mut self, store: &mut StoreState, node: NodeId, version: u64, switched_in: u64) {
        if let Some(task) = self.tasks.get_mut(&node).filter(|task| task.peer_map_version < version) {
            // With its new map, the peer may have closed the stream to this store, or may no longer reject it.
            if task.peer_map_version > 0 || !self.sources.contains_key(&node) {
                task.redial.notify_one();
            }
            task.peer_map_version = version;
        }
        if switched_in > store.layout.map.version {
            store.emit(Effect::SwitchReported(switched_in));
        }
    }

    fn on_follower_ack(
        &mut self,
        store: &mut StoreState,
        node: NodeId,
        counter: u32,
        ack: DurableAck,
    ) -> Result<(), FollowerError> {
        let (name, end) = (convert::log_id(ack.log)?, Sequence(number(ack.end, "end")?));
        let Some(log) = store.catalog.logs().find(&name) else { return Ok(()) };
        let now = store.now();
        self.source.on_ack(node, log, end, now);
        for other in ack.other_datacenters {
            let end = Sequence(number(other.end, "other_datacenters.end")?);
            if let Some(datacenter) = store.layout.datacenter_index(&other.datacenter)
                && store.catalog.log_mut(log).record_datacenter_ack(datacenter, end)
            {
                self.on_datacenter_progress(store, log, datacenter);
            }
        }
        if ack.closed {
            // The follower dropped the records beyond the closed log's end, or does not fetch the bucket. That is not
            // data loss, and `end` may exceed what it has.
            self.source.advance_cursor(node, counter, log, end);
            return Ok(());
        }
        self.source.check_durable_end(store, node, log, end).map_err(FollowerError::RolledBack)?;
        self.on_peer_progress(store, node, counter, log, end);
        Ok(())
    }

    fn flush_followers(&mut self, store: &mut StoreState, payloads: &LargePayloads, is_tick: bool) {
        let now = store.now();
        self.source.set_old_bytes_budget(self.copy_limit.budget());
        for (&node, FollowerConnection { connection, skips, backlogs, bulk, sent }) in &mut self.followers {
            let must_pause = |bytes: usize| {
                bulk.charge(bytes as u64);
                !bulk.wait().is_zero()
            };
            self.source.pace_bulk(node, must_pause);
            while (self.source.is_due(node, now, is_tick) || !skips.is_empty())
                && connection.tx.has_capacity()
            {
                let cache = MemoryBatches { recent: &store.recent, payloads };
                self.source.poll(store, &cache, node, now, &mut self.source_output);
                let mut frame =
                    ReplicateResponse { skips: std::mem::take(skips), ..ReplicateResponse::default() };
                let mut frame_bytes = 0;
                for part in self.source_output.drain(..) {
                    match part {
                        SourceOutput::Announce(log) => {
                            frame.ends.push(messages::announcement(store.catalog.log(log)))
                        }
                        SourceOutput::AnnouncementsDone => frame.announced = true,
                        SourceOutput::Records { log, seqs, batches, bytes } => {
                            let state = store.catalog.log(log);
                            frame.records.push(messages::records(state, seqs.start, batches));
                            frame_bytes += bytes as u64;
                        }
                        SourceOutput::Load { log, from, until, bytes } => {
                            let read = FollowerRead { node, stream: connection.stream, log, from };
                            if backlogs.contains(log, from, until) {
                                let bucket = store.catalog.log(log).log_id.bucket;
                                let is_limited = store.topology().is_learner(node, bucket);
                                let limit =
                                    if is_limited { self.copy_limit.burst_bytes() } else { usize::MAX };
                                let read_ahead = if bulk.is_yielding() { 0 } else { self.backlog_read_bytes };
                                store.loader.backlog(read, until, bytes.max(read_ahead.min(limit)));
                            } else {
                                store.loader.batches(read, until, bytes);
                            }
                        }
                    }
                }
                if frame.records.is_empty()
                    && frame.ends.is_empty()
                    && frame.skips.is_empty()
                    && !frame.announced
                {
                    break;
                }
                if !store.topology().is_local(node) {
                    self.metrics.wan_bytes.inc_by(frame_bytes);
                }
                self.metrics.replicated_out_bytes.inc_by(frame_bytes);
                sent.add(frame_bytes as f64, now);
                self.source.on_sent(node, now);
                self.source.pace_bulk(node, must_pause);
                frame.backlog_paused = self.source.is_backlog_paused(node);
                frame.background = !store.waiting_pushes.has_own(now);
                connection.tx.send(frame);
            }
        }
        self.copy_limit.charge(self.source.take_old_bytes_sent());
    }
}

/// The follower role.
impl Replication {
    /// Requests `log` from the source `node`, starting at its accepted end.
    pub(crate) fn request(&mut self, store: &StoreState, node: NodeId, log: LogNo) {
        self.follower.request(store, node, log);
    }

    /// Skips the records of `log` up to `until`, as far as `orders` confirms that they are trimmed.
    pub(crate) fn skip(
        &mut self,
        store: &mut StoreState,
        payloads: &LargePayloads,
        log: LogNo,
        until: Sequence,
        orders: &OrderedRuns,
    ) {
        let Some(state) = store.catalog.logs().get(log) else { return };
        // Records that wait for payloads must be written first, because the durable part of a log has no
        // gaps. The skip is retried later.
        if payloads.awaits_payloads(log) {
            return;
        }
        let trimmed_end =
            store.catalog.first_to_keep(state.accepted_end(), &orders.runs, &orders.discarded_runs);
        if let Some(skipped) = store.catalog.logs_mut().skip(log, trimmed_end.min(until)) {
            tracing::debug!(log = %store.catalog.log(log).log_id, ?skipped, "skipping records that were trimmed before they were replicated");
            self.metrics.skipped.inc_by(skipped.end - skipped.start);
            store.batcher.add_skipped(log, skipped.start, skipped.end);
        }
        self.follower.on_skipped(store, log);
    }

    /// Retries pending skips, because the index may confirm them by now. Called once a second.
    pub(crate) fn retry_skips(&mut self, store: &mut StoreState) {
        for claim in self.follower.retry_skips(store) {
            verify_skip(store, claim);
        }
    }

    fn on_source_connected(
        &mut self,
        store: &mut StoreState,
        node: NodeId,
        connection: Connection<ReplicateRequest>,
    ) {
        let Some(peer) = store.topology().peer(node).cloned() else { return };
        let incarnation = connection.incarnation;
        if let Err(other) = self.check_incarnation(store, node, incarnation) {
            tracing::debug!(%node, %incarnation, %other, "ignoring a source because another incarnation of it was seen");
            return;
        }
        self.follower.connect(store, &peer);
        self.sources.insert(node, connection);
        self.update_status();
    }

    fn on_source_disconnected(&mut self, store: &StoreState, node: NodeId) {
        self.sources.remove(&node);
        self.follower.disconnect(node, store.now());
        self.update_status();
    }

    fn on_source_frame(
        &mut self,
        store: &mut StoreState,
        payloads: &mut LargePayloads,
        node: NodeId,
        stream: u64,
        frame: ReplicateResponse,
        permit: OwnedSemaphorePermit,
    ) {
        let Some(source) = self.sources.get(&node).filter(|source| source.stream == stream) else { return };
        if let Err(malformed) =
            self.apply_source_frame(store, payloads, node, source.incarnation.counter, frame)
        {
            tracing::warn!(peer = %node, %malformed, "closing the stream from a source after a malformed message");
            self.sources.remove(&node); // The stream closes and its task reconnects.
            self.follower.close(node);
        }
        store.batcher.hold_permit(permit);
    }

    fn apply_source_frame(
        &mut self,
        store: &mut StoreState,
        payloads: &mut LargePayloads,
        node: NodeId,
        counter: u32,
        frame: ReplicateResponse,
    ) -> Result<(), Malformed> {
        if let Some(reason) = frame.rejected.and_then(|rejected| rejected.reason) {
            identity::stop_rejected(&self.ctx, node, reason);
            return Ok(());
        }
        for announcement in frame.ends {
            let (name, end) =
                (convert::log_id(announcement.log)?, Sequence(number(announcement.end, "end")?));
            if let Some(log) = self.open_log(store, name, convert::predecessor(announcement.predecessor)) {
                self.on_peer_progress(store, node, counter, log, end);
                self.follower.on_announced(store, log, end, store.now());
            }
        }
        if frame.backlog_paused {
            self.follower.on_backlog_paused(node, store.now());
        }
        if frame.announced {
            self.follower.on_announcements_done(store, node, store.now());
            let missing: u64 = self.follower.lag(store, store.now()).iter().map(|lag| lag.records).sum();
            self.missing_on_connect = self.missing_on_connect.max(missing);
        }
        if !frame.background && !frame.records.is_empty() {
            store.waiting_pushes.record_foreign(store.now());
        }
        for records in frame.records {
            self.ctx.batching.record_traffic(records.batches.len());
            self.accept_records(store, payloads, node, counter, records)?;
        }
        for skip in frame.skips {
            self.on_skip(store, node, skip)?;
        }
        self.try_become_relay(store);
        Ok(())
    }

    /// Finds or opens the log that a source refers to. Returns `None` if this store must not replicate it.
    fn open_log(
        &mut self,
        store: &mut StoreState,
        name: LogId,
        predecessor: Option<Predecessor>,
    ) -> Option<LogNo> {
        match self.follower.owner_of(store.topology(), name) {
            LogOwner::Other => {}
            LogOwner::This => return None,
            LogOwner::Conflicting => {
                let incarnation = self.ctx.identity.incarnation;
                let evidence =
                    format!("a peer has log {name} of this node, but this is incarnation {incarnation}");
                identity::stop_rolled_back(&self.ctx, &evidence);
            }
        }
        if store.catalog.logs().is_closed_and_complete(&name) || !store.fetches(name.bucket) {
            return None;
        }
        self.incarnations.observe(name.node, name.incarnation);
        Some(store.open_log(name, predecessor))
    }

    fn accept_records(
        &mut self,
        store: &mut StoreState,
        payloads: &mut LargePayloads,
        node: NodeId,
        counter: u32,
        sent: LogRecords,
    ) -> Result<(), Malformed> {
        let (name, from) = (convert::log_id(sent.log)?, convert::sequence(sent.from, "from")?);
        let batches = LogBatch::series(from, sent.batches);
        let end = batches.last().map_or(from, LogBatch::end);
        let Some(log) = self.open_log(store, name, convert::predecessor(sent.predecessor)) else {
            self.acknowledge_if_unneeded(store, node, name, end);
            return Ok(());
        };
        let runs =
            batches.iter().map(|batch| convert::batch_runs(&batch.stored)).collect::<Result<Vec<_>, _>>()?;
        if batches.iter().any(|batch| TopicId(batch.stored.topic_id).bucket() != name.bucket) {
            return Err(Malformed("batch.topic_id"));
        }
        self.source.advance_cursor(node, counter, log, end);
        let admitted = payloads.admissible_batches(store, node, log, &batches)?;
        if admitted == 0 && !batches.is_empty() {
            return Ok(()); // Too many records are waiting for payloads.
        }
        let (before, now) = (store.catalog.log(log).accepted_end(), store.now());
        for (batch, runs) in batches.into_iter().zip(runs).take(admitted) {
            let Some(new) = store.accept(log, &batch, runs) else {
                self.follower.on_gap(store, node, log);
                return Ok(());
            };
            match new.first() {
                None => {}
                Some(&run) if name.lane == Lane::LARGE => {
                    payloads.await_payload(store, node, log, batch, run)
                }
                Some(_) => store.add_batch(log, &batch, &new, now),
            }
        }
        let accepted = store.catalog.log(log).accepted_end() - before;
        self.metrics.replicated_in.inc_by(accepted);
        if node == name.node && self.follower.is_awaited(store.topology(), name) {
            store.expedite(Origin::OtherStore, &self.ctx.batching, now);
        } else if accepted > 0 && !store.topology().is_local(node) {
            let factor = if store.waiting_pushes.has_any(now) { 1 } else { Batching::BACKGROUND_FACTOR };
            store.batcher.on_remote_records(&self.ctx.batching.slower(factor));
        }
        if let Some(SourceChange { previous }) =
            self.follower.on_records(store, node, log, accepted == 0, now)
        {
            let topology = store.topology();
            let (origin, incarnation) = (name.node, name.incarnation.counter);
            let (was_local, is_local) =
                (previous.map(|node| topology.is_local(node)), topology.is_local(node));
            tracing::debug!(log = %name, %origin, incarnation, source = %node, ?was_local, is_local, "a log's source has changed");
        }
        Ok(())
    }

    fn on_skip(&mut self, store: &mut StoreState, node: NodeId, skip: LogSkip) -> Result<(), Malformed> {
        let name = convert::log_id(skip.log)?;
        let from = convert::sequence(skip.from, "skips.from")?;
        let to = Sequence(number(skip.to, "skips.to")?);
        let Some(log) = self.open_log(store, name, convert::predecessor(skip.predecessor)) else {
            self.acknowledge_if_unneeded(store, node, name, to);
            return Ok(());
        };
        if let Some(claim) = self.follower.on_skip(store, node, log, from, to) {
            verify_skip(store, claim);
        }
        Ok(())
    }

    /// Releases dropped records from their source's window. A source with another map may send buckets that this
    /// store does not fetch, and those must not block the others.
    fn acknowledge_if_unneeded(&mut self, store: &StoreState, node: NodeId, log: LogId, end: Sequence) {
        if store.catalog.logs().is_closed_and_complete(&log) || !store.fetches(log.bucket) {
            self.follower.on_closed_log(node, log, end);
        }
    }
}

/// Forgets the progress of stores that no longer hold a bucket, and derives the ack levels from the new replicas.
fn recount_copies(store: &mut StoreState, before: &Topology) {
    for log in store.catalog.logs().all_unfinished().collect::<Vec<_>>() {
        let (topology, state) = (&store.layout.topology, store.catalog.log_mut(log));
        let bucket = state.log_id.bucket;
        state.retain_stores(|node| topology.is_holder(node, bucket));
        if topology.replicas(bucket).ne(before.replicas(bucket)) {
            let others = topology.replicas(bucket).filter(|replica| replica.node != topology.me());
            state.recount_datacenters(others.map(|replica| (replica.node, replica.datacenter)));
            store.emit_replica_progress(log);
        }
    }
}

/// Reads the index rows that can confirm a claim. [`Replication::skip`] gets the result.
fn verify_skip(store: &mut StoreState, claim: SkipClaim<LogNo>) {
    store.loader.orders(claim.log, claim.from, LoadPurpose::Skip { until: claim.until });
}

fn is_open(followers: &BTreeMap<NodeId, FollowerConnection>, node: NodeId) -> bool {
    followers.get(&node).is_some_and(|follower| !follower.connection.tx.is_closed())
}

/// Sends a rejection to a follower. If the queue is full, the follower gets it on its next stream.
fn reject(follower: &Connection<ReplicateResponse>, reason: replicate_rejected::Reason) {
    if follower.tx.has_capacity() {
        follower.tx.send(messages::rejection(reason));
    }
}
