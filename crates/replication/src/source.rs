//! The source side of replication: tracks what each follower has and sends it the rest.
//!
//! New records are sent first. Catch-up gets a bounded share, and the total of unacknowledged bytes is
//! bounded too. Logs that a follower lacks but is not being sent are announced to it.
//!
//! The *old records* of a learner are those that existed when it first requested their log. They are sent last, and
//! only within the budget that the caller sets. Later records are exempt, so that the learner catches up.
//!
//! The *backlog* of a log is the number of records that a follower lacked when it connected. The caller can pause backlogs
//! and old records, which together are *bulk*. For each later record of the log, one record is sent regardless. A follower
//! therefore does not fall further behind, and catches up with any rate of bulk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use trunkline_types::{Bucket, BucketRole, Incarnation, Lane, LogId, NodeId, Sequence};

use crate::announcements::Announcements;
use crate::message::{FollowerStatus, LogRequest, STUCK_AFTER, SourceOutput, is_linger_over};
use crate::queue_delay::QueueDelay;
use crate::topology::{BatchCache, LogInfo, PeerStore, StoreView, Topology};
use crate::window::Window;

/// A follower that is more than this many batches behind in a log is catching up on it.
const FRESH_BATCHES_MAX: u64 = 512;
/// The minimum time without acknowledgements after which a silent follower counts as stalled.
const STALL_MIN: Duration = Duration::from_millis(200);
/// The target size of the batches in one message. The last one can exceed it.
const MESSAGE_BYTES: usize = 512 << 10;
/// The target size of one log's records before the next log gets a turn.
const TURN_BYTES: usize = 128 << 10;
/// The estimated encoded size of a batch without its content.
const BATCH_OVERHEAD_BYTES: usize = 64;
/// Sending new records pauses while a follower has this many unacknowledged bytes.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// The number of records by which a log may grow before its paused backlog moves on.
const BACKLOG_GROWTH_MAX: u64 = 128;
/// The maximum number of announcements per message.
const ANNOUNCEMENTS_MAX: usize = 1_000;

/// Evidence that another store has lost data: it has fewer records of an origin log on disk than it once
/// acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rollback {
    /// The log that has lost records.
    pub log: LogId,
    /// The durable end that an earlier incarnation of the follower acknowledged.
    pub acknowledged_end: Sequence,
    /// The durable end that the follower reports now.
    pub current_end: Sequence,
}

/// The sending side of replication in one store. It tracks which records each *follower* (a store that replicates
/// from this one) has, and decides what to send next.
///
/// Input about a follower that is not connected is ignored. `L` is the caller's key for a log, and `B` is its
/// type for a batch of records.
#[derive(Debug)]
pub struct Source<L, B> {
    followers: BTreeMap<NodeId, FollowerLink<L, B>>,
    /// The logs that this store currently appends to. Its other logs are only sent as catch-up.
    current_logs: BTreeSet<L>,
    rollbacks: BTreeMap<NodeId, Rollback>,
    catch_up_bytes_max: usize,
    /// The bytes of old records that may be sent to learners now.
    old_bytes_budget: usize,
    /// See [`Self::take_old_bytes_sent`].
    old_bytes_sent: usize,
    /// See [`Self::set_wan_lingering`].
    is_wan_lingering: bool,
}

/// Connections.
impl<L: Copy + Ord, B: Clone> Source<L, B> {
    /// Creates a source that has no followers.
    ///
    /// A follower that has fallen behind is sent the records that it missed. `catch_up_bytes_max` limits how many
    /// bytes of such records may be unacknowledged per follower. At the limit, the source waits for acknowledgements
    /// before it sends more of them.
    pub fn new(catch_up_bytes_max: usize) -> Self {
        Self {
            followers: BTreeMap::new(),
            current_logs: BTreeSet::new(),
            rollbacks: BTreeMap::new(),
            catch_up_bytes_max,
            old_bytes_budget: 0,
            old_bytes_sent: 0,
            is_wan_lingering: false,
        }
    }

    /// Adds `peer` as a follower, and drops the state of its earlier stream, if any. `incarnation` identifies the
    /// current start of the peer's process.
    ///
    /// The follower first reports how much of each log it has. It is sent no records until the caller signals the end
    /// of those reports with [`Self::on_cursors_done`].
    pub fn connect(&mut self, peer: &PeerStore, incarnation: Incarnation) {
        self.followers.insert(peer.node, FollowerLink::new(peer.clone(), incarnation));
    }

    /// Removes the follower `node`. Returns that follower, or `None` if it was not connected.
    ///
    /// A follower in another datacenter may have been passing this store's records on to its siblings. This source
    /// therefore announces to those siblings how many records its own logs have, so that they can request the records
    /// directly.
    pub fn disconnect(&mut self, store: &impl StoreView<L>, node: NodeId) -> Option<PeerStore> {
        let peer = self.followers.remove(&node)?.peer;
        if !peer.is_local {
            let me = store.topology().me();
            self.announce_to_siblings(store, node, peer.datacenter, |log| store.log(log).id.node == me);
        }
        Some(peer)
    }

    /// Returns the followers that report that they can be a *relay*, the replica that receives a bucket's records
    /// on behalf of its datacenter.
    pub fn relays(&self) -> impl Iterator<Item = NodeId> {
        self.followers.iter().filter(|(_, follower)| follower.status.can_relay).map(|(&node, _)| node)
    }

    /// Returns the evidence that the store `node` has lost acknowledged records, if [`Self::check_durable_end`] has
    /// ever found any. The caller must then reject that store even after it restarts, because it may have lost
    /// other data too.
    pub fn rollback_of(&self, node: NodeId) -> Option<Rollback> {
        self.rollbacks.get(&node).copied()
    }

    /// Checks that the follower `node` has not lost records of `log` that it acknowledged before its last restart.
    /// `end` is the sequence after the last record that it now has on disk.
    ///
    /// Only replicas check each other, because other holders may delete their copy of a bucket.
    ///
    /// # Errors
    /// Returns a [`Rollback`] if records were lost. The caller must reject and disconnect the follower.
    pub fn check_durable_end(
        &mut self,
        store: &impl StoreView<L>,
        node: NodeId,
        log: L,
        end: Sequence,
    ) -> Result<(), Rollback> {
        let Some(follower) = self.followers.get(&node) else { return Ok(()) };
        let (topology, bucket) = (store.topology(), store.log(log).id.bucket);
        if !topology.is_replica(node, bucket) || !topology.is_replica(topology.me(), bucket) {
            return Ok(());
        }
        let acknowledged_end = store.acknowledged_before(log, node, follower.incarnation.counter);
        if end >= acknowledged_end {
            return Ok(());
        }
        let rollback = Rollback { log: store.log(log).id, acknowledged_end, current_end: end };
        self.rollbacks.insert(node, rollback);
        Err(rollback)
    }
}

/// Messages from followers.
impl<L: Copy + Ord, B: Clone> Source<L, B> {
    /// Records how much of `log` the newly connected follower `node` has. `next` is the first sequence that the
    /// follower lacks, so sending will start there.
    pub fn on_cursor(&mut self, node: NodeId, log: L, next: Sequence) {
        if let Some(follower) = self.followers.get_mut(&node) {
            // A request for the log may have overtaken a long list of cursors.
            follower.cursors.entry(log).or_default().next = next.max(Sequence::FIRST);
        }
    }

    /// Starts sending records to the newly connected follower `node`. Call it once the follower has finished reporting
    /// how much of each origin log it has (see [`Self::on_cursor`]).
    pub fn on_cursors_done(&mut self, store: &impl StoreView<L>, node: NodeId) {
        let Some(follower) = self.followers.get_mut(&node) else { return };
        follower.is_ready = true;
        follower.announcements.begin();
        for log in store.open_logs() {
            let LogInfo { id, durable_end, .. } = store.served_log(log);
            if !store.topology().is_learner(node, id.bucket) {
                follower.cursors.entry(log).or_default().backlog_end = durable_end;
            }
            follower.offer(store, &self.current_logs, log);
            follower.announce(store, log);
        }
    }

    /// Handles a follower's acknowledgement of the records below `end`. They no longer count against the limit on
    /// unacknowledged bytes.
    pub fn on_ack(&mut self, node: NodeId, log: L, end: Sequence, now: Duration) {
        let Some(FollowerLink { window, queue_delay, .. }) = self.followers.get_mut(&node) else { return };
        let before = window.bytes();
        if let Some(sent_at) = window.release(log, end, now) {
            queue_delay.on_ack(before - window.bytes(), now.saturating_sub(sent_at), window.bytes(), now);
        }
    }

    /// Returns whether records queue on their way to the disk of the follower `node`, so that its bulk must yield.
    pub fn is_congested(&self, node: NodeId, now: Duration) -> bool {
        self.followers.get(&node).is_some_and(|follower| follower.queue_delay.is_congested(now))
    }

    /// Notes that the follower `node` has reported a slow disk, so that it does not count in [`Self::wan_delay`].
    pub fn on_disk_slow(&mut self, node: NodeId, now: Duration) {
        if let Some(follower) = self.followers.get_mut(&node) {
            follower.queue_delay.mark_degraded(now);
        }
    }

    /// Returns how long new pushes make records queue for the slowest follower in another datacenter. A follower does
    /// not count if it has a backlog, or has become slower than it was.
    pub fn wan_delay(&self, now: Duration) -> Duration {
        let remote = self.followers.values().filter(|follower| !follower.peer.is_local);
        remote.map(|follower| follower.queue_delay.caused_by_pushes(now)).max().unwrap_or_default()
    }

    /// Stops sending the records of `log` before sequence `end` to the follower `node`, because the follower has
    /// reported that it already has them or does not need them.
    ///
    /// `counter` is the follower's start counter at the time of that report. The counter increases with each restart.
    /// If it differs from that of the connected follower, the report may be outdated, and the call has no effect.
    pub fn advance_cursor(&mut self, node: NodeId, counter: u32, log: L, end: Sequence) {
        if let Some(follower) = self.followers.get_mut(&node)
            && follower.incarnation.counter == counter
        {
            let cursor = follower.cursors.entry(log).or_default();
            cursor.next = cursor.next.max(end);
        }
    }

    /// Handles a follower's request to start or stop sending `log`.
    ///
    /// After a start request, sending continues at the requested sequence. Records of the log that were sent but not
    /// acknowledged are treated as lost, unless the request [keeps them in flight](LogRequest::keeps_in_flight).
    pub fn on_request(
        &mut self,
        store: &impl StoreView<L>,
        node: NodeId,
        log: L,
        request: LogRequest,
        now: Duration,
    ) {
        let Some(follower) = self.followers.get_mut(&node) else { return };
        let cursor = follower.cursors.entry(log).or_default();
        cursor.is_requested = !request.stop;
        if !request.stop {
            follower.queue_delay.on_backlog_sent(now);
            let LogInfo { id, durable_end, .. } = store.served_log(log);
            if store.topology().is_learner(node, id.bucket) {
                cursor.old_end.get_or_insert(durable_end);
            }
            if request.keeps_in_flight && !cursor.awaits_skip && follower.window.contains(log) {
                cursor.next = cursor.next.max(request.from);
            } else {
                (cursor.next, cursor.awaits_skip) = (request.from.max(Sequence::FIRST), false);
                follower.window.release(log, Sequence::MAX, now);
            }
            follower.offer(store, &self.current_logs, log);
        }
    }

    /// Records the new status of the follower `node`, and adjusts which logs it is sent:
    /// - If the follower has become a bucket's *relay*, the replica that receives records on behalf of its datacenter,
    ///   this source starts to send it the logs that this store writes for the bucket.
    /// - If the follower can no longer reach the store that writes a log, this source announces how much of that log it
    ///   has. The follower can then request the records here instead.
    /// - If a follower in another datacenter has paused buckets, this source announces their logs to its siblings, which
    ///   no longer get the records through it.
    pub fn on_status(&mut self, store: &impl StoreView<L>, node: NodeId, status: FollowerStatus) {
        let Some(follower) = self.followers.get_mut(&node) else { return };
        let paused: BTreeSet<Bucket> = status.paused.difference(&follower.status.paused).copied().collect();
        let before = std::mem::replace(&mut follower.status, status);
        for log in store.open_logs() {
            follower.offer(store, &self.current_logs, log);
            let origin = store.log(log).id.node;
            if follower.status.unreachable.contains(&origin) && !before.unreachable.contains(&origin) {
                follower.announce(store, log);
            }
        }
        if !follower.peer.is_local && !paused.is_empty() {
            let datacenter = follower.peer.datacenter;
            self.announce_to_siblings(store, node, datacenter, |log| {
                paused.contains(&store.log(log).id.bucket)
            });
        }
    }
}

/// Local events.
impl<L: Copy + Ord, B: Clone> Source<L, B> {
    /// Notes that this store has started to append pushes to the origin log `log`. `replaced` is the log that it
    /// used before, if any, whose remaining records are now sent with lower priority.
    pub fn on_origin_log_opened(&mut self, log: L, replaced: Option<L>) {
        if let Some(replaced) = replaced {
            self.current_logs.remove(&replaced);
        }
        self.current_logs.insert(log);
    }

    /// Notes that `log` has new records, and queues them for each follower that gets this log from this store.
    pub fn on_grown(&mut self, store: &impl StoreView<L>, log: L) {
        for follower in self.followers.values_mut() {
            follower.offer(store, &self.current_logs, log);
        }
    }

    /// Notes that more records of `log` have been fsynced in this store.
    ///
    /// Other datacenters normally get those records from the log's writer. That may not happen if the writer has
    /// stopped writing the log, if its connection to them is down, or if their relay has paused the bucket. In those
    /// cases, this source announces the records to its followers in those datacenters, so that they can request the
    /// records here.
    ///
    /// A leaver always announces them, and learners always get announcements, because they request every log.
    pub fn on_durable(&mut self, store: &impl StoreView<L>, log: L) {
        // Skipped and copied records are not in the cache, so they can be sent only now.
        self.on_grown(store, log);
        let (topology, LogInfo { id, ended, .. }) = (store.topology(), store.log(log));
        let is_receiving = |node: NodeId| {
            self.followers.get(&node).is_some_and(|relay| !relay.status.paused.contains(&id.bucket))
        };
        let is_leaving = topology.role(topology.me(), id.bucket) == Some(BucketRole::Leaver);
        let lacks_source = |follower: &&FollowerLink<L, B>| {
            let lacks_relay =
                id.node == topology.me() && !follower.relay(topology, id).is_some_and(is_receiving);
            let is_cut_off = lacks_relay || follower.status.unreachable.contains(&id.node);
            topology.is_learner(follower.peer.node, id.bucket)
                || (!follower.peer.is_local && (ended || is_leaving || is_cut_off))
        };
        let nodes: Vec<NodeId> =
            self.followers.values().filter(lacks_source).map(|follower| follower.peer.node).collect();
        for node in nodes {
            self.followers.entry(node).and_modify(|follower| follower.announce(store, log));
        }
    }

    /// Passes in the batches that the caller has read from disk for a [`SourceOutput::Load`], to be sent to the
    /// follower `node`. The first one contains the record `from`. `batches` is empty if the first one could not be read.
    pub fn on_loaded(&mut self, node: NodeId, log: L, from: Sequence, batches: Vec<B>) {
        let Some(follower) = self.followers.get_mut(&node) else { return };
        follower.is_loading = false;
        if batches.is_empty() {
            // Unless the record is trimmed, the follower will switch to another source.
            follower.unqueue(log);
        } else {
            follower.loaded = Some((log, from, batches));
        }
    }

    /// Notes that the records `from..to` of `log` cannot be sent to the follower `node`, because they have been
    /// deleted.
    ///
    /// If `from` is the next record that the follower needs, returns `true`, and the caller must notify the follower
    /// to skip the range. Sending of the log then pauses until the follower requests the rest.
    ///
    /// Otherwise returns `false`, and sending continues at the follower's position. If the follower needs those records
    /// later, the caller will again fail to load them, and calls this method again.
    pub fn on_trimmed(
        &mut self,
        store: &impl StoreView<L>,
        node: NodeId,
        log: L,
        from: Sequence,
        to: Sequence,
    ) -> bool {
        let Some(follower) = self.followers.get_mut(&node) else { return false };
        let Some(cursor) = follower.cursors.get_mut(&log).filter(|cursor| cursor.next == from) else {
            // The position may have moved during the failed read, which has taken the log out of its queue.
            follower.offer(store, &self.current_logs, log);
            return false;
        };
        (cursor.next, cursor.awaits_skip) = (to, true);
        true
    }

    /// Drops the replication state of an origin log whose length is final and whose records are all durable in this
    /// store.
    pub fn forget(&mut self, log: L, now: Duration) {
        self.current_logs.remove(&log);
        for follower in self.followers.values_mut() {
            follower.window.release(log, Sequence::MAX, now);
            follower.cursors.remove(&log);
            follower.paused_backlogs.remove(&log);
            follower.announcements.remove(log);
        }
    }

    /// Returns `true` if the caller must keep calling [`Self::check_progress`]. That is the case while one of these
    /// holds:
    /// - An announcement, which notifies a follower of how much of a log this store has, is waiting to be sent.
    /// - A follower in another datacenter has not acknowledged all records that it was sent.
    /// - Old records for a learner are waiting for [`Self::set_old_bytes_budget`].
    /// - A backlog is waiting for [`Self::pace_bulk`].
    pub fn needs_progress_check(&self) -> bool {
        self.followers.values().any(|follower| {
            !follower.announcements.is_empty()
                || !follower.old.is_empty()
                || !follower.paused_backlogs.is_empty()
                || (!follower.peer.is_local && !follower.window.is_empty())
        })
    }

    /// Does the periodic work for *announcements*, which notify a follower of how much of a log this store has:
    /// - Schedules the queued announcements for the next message to each follower.
    /// - Finds followers in other datacenters that have stopped acknowledging records. Their siblings normally get the
    ///   records through them, so this source announces the affected logs to the siblings, which can then request the
    ///   records directly.
    pub fn check_progress(&mut self, store: &impl StoreView<L>, now: Duration) {
        let stalled = self.followers.values().filter(|follower| follower.is_stalled(store, now));
        let stalled: Vec<(NodeId, u16, Vec<L>)> = stalled
            .map(|follower| (follower.peer.node, follower.peer.datacenter, follower.window.logs().collect()))
            .collect();
        for (node, datacenter, logs) in stalled {
            self.announce_to_siblings(store, node, datacenter, |log| logs.binary_search(&log).is_ok());
        }
        for follower in self.followers.values_mut() {
            follower.announcements.tick();
        }
    }

    fn announce_to_siblings(
        &mut self,
        store: &impl StoreView<L>,
        node: NodeId,
        datacenter: u16,
        is_selected: impl Fn(L) -> bool,
    ) {
        for sibling in self.followers.values_mut() {
            if sibling.peer.node != node && sibling.peer.datacenter == datacenter {
                store
                    .open_logs()
                    .filter(|&log| is_selected(log))
                    .for_each(|log| sibling.announce(store, log));
            }
        }
    }
}

/// Messages to followers.
impl<L: Copy + Ord, B: Clone> Source<L, B> {
    /// Sets the bytes of old records that [`Self::poll`] may send to learners from now on. It can exceed them by one
    /// batch, and by records that it has requested from disk under an earlier budget.
    pub fn set_old_bytes_budget(&mut self, bytes: usize) {
        self.old_bytes_budget = bytes;
    }

    /// Sets whether new records for other datacenters wait for more. They never do while a sibling is silent or has
    /// paused a bucket, or if there is none, because `LOCAL` pushes then need another datacenter.
    pub fn set_wan_lingering(&mut self, store: &impl StoreView<L>, is_lingering: bool) {
        let mut siblings = store.topology().peers().iter().filter(|peer| peer.is_local).peekable();
        let is_receiving = |peer: &PeerStore| {
            self.followers.get(&peer.node).is_some_and(|sibling| sibling.status.paused.is_empty())
                && !store.is_silent(peer.node)
        };
        self.is_wan_lingering = is_lingering && siblings.peek().is_some() && siblings.all(is_receiving);
    }

    /// Returns the bytes of old records that [`Self::poll`] has sent to learners since the previous call.
    pub fn take_old_bytes_sent(&mut self) -> usize {
        std::mem::take(&mut self.old_bytes_sent)
    }

    /// Pauses or resumes the bulk for the follower `node`. Call it before each [`Self::is_due`].
    ///
    /// `must_pause` gets the bytes of bulk that were sent since its last call. It is not called while there is no bulk.
    pub fn pace_bulk(&mut self, node: NodeId, must_pause: impl FnOnce(usize) -> bool) {
        if let Some(follower) = self.followers.get_mut(&node)
            && (follower.is_bulk_paused || follower.bulk_bytes_sent > 0)
        {
            follower.is_bulk_paused = must_pause(std::mem::take(&mut follower.bulk_bytes_sent));
        }
    }

    /// Returns whether a backlog is paused for `node` or one of its siblings, which may be its relay. The caller must report
    /// this in its messages, for [`Follower::on_backlog_paused`](crate::Follower::on_backlog_paused).
    pub fn is_backlog_paused(&self, node: NodeId) -> bool {
        let datacenter = self.followers.get(&node).map(|follower| follower.peer.datacenter);
        let mut followers = self.followers.values();
        followers.any(|follower| {
            Some(follower.peer.datacenter) == datacenter
                && (follower.is_bulk_paused || !follower.paused_backlogs.is_empty())
        })
    }

    /// Returns whether the record `seq` of `log` is an old record for the learner `node`. All records are old if the
    /// learner has not requested the log here.
    pub fn is_old(&self, node: NodeId, log: L, seq: Sequence) -> bool {
        let cursor = self.followers.get(&node).and_then(|follower| follower.cursors.get(&log));
        cursor.and_then(|cursor| cursor.old_end).is_none_or(|end| seq < end)
    }

    /// Returns the followers whose new records are not urgent, and are being batched until the caller's batch timer
    /// fires.
    pub fn lingering(&self) -> impl Iterator<Item = NodeId> {
        let waiting =
            self.followers.values().filter(|follower| !follower.fresh.is_empty() && !follower.is_urgent);
        waiting.map(|follower| follower.peer.node)
    }

    /// Returns `true` if a message to the follower `node` is due, so that the caller should call [`Self::poll`].
    /// `is_tick` is `true` if the caller's batch timer has just fired, which can also make batched records due.
    pub fn is_due(&self, node: NodeId, now: Duration, is_tick: bool) -> bool {
        let Some(follower) = self.followers.get(&node).filter(|follower| follower.is_ready) else {
            return false;
        };
        let may_send = (follower.peer.is_local || !self.is_wan_lingering)
            && (follower.is_urgent || (is_tick && is_linger_over(now, follower.sent_at)));
        follower.announcements.is_due()
            || (may_send && !follower.fresh.is_empty())
            || !follower.catch_up.is_empty()
            || (!follower.is_bulk_paused && !follower.paused_backlogs.is_empty())
            || (!follower.is_bulk_paused && !follower.old.is_empty() && self.old_bytes_budget > 0)
            || follower.loaded.is_some()
    }

    /// Appends the contents of the next message for the follower `node` to `out`. Announcements of how far logs
    /// reach come first, then new records, then old records on which the follower is catching up.
    ///
    /// Appends no records while the follower has too many unacknowledged bytes. For records that are not in
    /// `cache`, appends a request to read them from disk.
    pub fn poll<C: BatchCache<L, Batch = B>>(
        &mut self,
        store: &impl StoreView<L>,
        cache: &C,
        node: NodeId,
        now: Duration,
        out: &mut Vec<SourceOutput<L, B>>,
    ) {
        let Some(follower) = self.followers.get_mut(&node) else { return };
        let (logs, is_done) = follower.announcements.take(ANNOUNCEMENTS_MAX);
        out.extend(logs.into_iter().map(SourceOutput::Announce));
        out.extend(is_done.then_some(SourceOutput::AnnouncementsDone));
        let (mut message_bytes, target) = (0, MESSAGE_BYTES.min(follower.queue_delay.message_bytes_max(now)));
        follower.turn_bytes = TURN_BYTES.min(target);
        for is_catch_up in [false, true] {
            while message_bytes < target {
                let turn = if is_catch_up {
                    let (bytes_max, budget) = (self.catch_up_bytes_max, self.old_bytes_budget);
                    follower.next_catch_up(store, cache, &self.current_logs, bytes_max, budget, out)
                } else {
                    follower.next_fresh(store, cache, &self.current_logs)
                };
                let Some((log, batches)) = turn else { break };
                let bytes: usize = batches.iter().map(|batch| C::bytes(batch) + BATCH_OVERHEAD_BYTES).sum();
                let (from, end) =
                    (C::sequences(&batches[0]).start, C::sequences(&batches[batches.len() - 1]).end);
                let cursor = follower.cursors.get(&log).copied().unwrap_or_default();
                if cursor.is_at_old_record() || cursor.next < cursor.backlog_end {
                    follower.queue_delay.on_backlog_sent(now);
                }
                if cursor.is_at_old_record() {
                    self.old_bytes_sent += bytes;
                    self.old_bytes_budget = self.old_bytes_budget.saturating_sub(bytes);
                }
                follower.count_bulk(store, &self.current_logs, log, end, bytes);
                follower
                    .cursors
                    .entry(log)
                    .and_modify(|cursor| (cursor.next, cursor.is_queued) = (end, false));
                // Lane 1 records do not count against the window, because the follower may wait minutes for
                // their payloads.
                if store.log(log).id.lane != Lane::LARGE {
                    follower.window.on_sent(log, end, bytes, is_catch_up, now);
                }
                follower.offer(store, &self.current_logs, log);
                message_bytes += bytes;
                out.push(SourceOutput::Records { log, seqs: from..end, batches, bytes });
            }
        }
        // This batch has already lingered, so send the rest immediately.
        follower.is_urgent = !follower.fresh.is_empty();
    }

    /// Notes that the caller has sent a replication message to the follower `node`. This restarts the linger time,
    /// during which records that are not urgent are collected into a batch for that follower.
    pub fn on_sent(&mut self, node: NodeId, now: Duration) {
        if let Some(follower) = self.followers.get_mut(&node) {
            follower.sent_at = now;
        }
    }
}

/// One follower's position in one log.
#[derive(Clone, Copy, Debug)]
struct Cursor {
    /// The next sequence to send. The follower has, or has been sent, all earlier ones.
    next: Sequence,
    is_requested: bool,
    /// For a learner, the end of the old records.
    old_end: Option<Sequence>,
    /// The backlog is the number of records from `next` to here.
    backlog_end: Sequence,
    /// The log is in one of the follower's queues, or is being read from disk.
    is_queued: bool,
    /// The follower was sent a skip up to `next`. Sending pauses until it has verified the skip and requests
    /// the rest, because records sent earlier would only use up the window of other logs.
    awaits_skip: bool,
}

impl Default for Cursor {
    fn default() -> Self {
        Self {
            next: Sequence::FIRST,
            is_requested: false,
            old_end: None,
            backlog_end: Sequence::FIRST,
            is_queued: false,
            awaits_skip: false,
        }
    }
}

impl Cursor {
    fn is_at_old_record(&self) -> bool {
        self.old_end.is_some_and(|end| self.next < end)
    }
}

/// One or more consecutive batches, with their log.
type Turn<L, B> = (L, Vec<B>);

/// The state of the stream to one follower.
#[derive(Debug)]
struct FollowerLink<L, B> {
    peer: PeerStore,
    incarnation: Incarnation,
    status: FollowerStatus,
    /// The follower has sent all its cursors.
    is_ready: bool,
    /// Holds only what the follower has reported or requested on this stream, not the progress of its earlier
    /// incarnations.
    cursors: BTreeMap<L, Cursor>,
    /// Logs with a few new records to send.
    fresh: VecDeque<L>,
    /// A log in `fresh` must be sent immediately. Otherwise they piggyback on another message or wait for a
    /// tick.
    is_urgent: bool,
    sent_at: Duration,
    /// Logs on which the follower is catching up.
    catch_up: VecDeque<L>,
    /// Logs whose next record is an old record for a learner. They are queued separately, so that the rate limit does
    /// not delay the buckets of which the follower is a replica.
    old: VecDeque<L>,
    /// Logs that were taken out of the queues while bulk was paused.
    paused_backlogs: BTreeSet<L>,
    is_bulk_paused: bool,
    /// See [`Source::pace_bulk`].
    bulk_bytes_sent: usize,
    /// Records are being read from disk for this follower.
    is_loading: bool,
    /// Batches that were read from disk and have not been sent yet, with the position for which they were read.
    loaded: Option<(L, Sequence, Vec<B>)>,
    announcements: Announcements<L>,
    window: Window<L>,
    queue_delay: QueueDelay,
    /// [`TURN_BYTES`], or less on a slow link.
    turn_bytes: usize,
}

impl<L: Copy + Ord, B: Clone> FollowerLink<L, B> {
    fn new(peer: PeerStore, incarnation: Incarnation) -> Self {
        Self {
            queue_delay: QueueDelay::new(peer.round_trip),
            peer,
            incarnation,
            status: FollowerStatus::default(),
            is_ready: false,
            cursors: BTreeMap::new(),
            fresh: VecDeque::new(),
            is_urgent: false,
            sent_at: Duration::ZERO,
            catch_up: VecDeque::new(),
            old: VecDeque::new(),
            paused_backlogs: BTreeSet::new(),
            is_bulk_paused: false,
            bulk_bytes_sent: 0,
            is_loading: false,
            loaded: None,
            announcements: Announcements::new(),
            window: Window::new(),
            turn_bytes: TURN_BYTES,
        }
    }

    /// Returns the relay of a log in the follower's datacenter, according to the follower's status.
    fn relay(&self, topology: &Topology, log: LogId) -> Option<NodeId> {
        topology.relay(log.bucket, self.peer.datacenter, &self.status.unreachable)
    }

    /// Returns whether this is a remote follower that has stopped acknowledging records. One whose heartbeats arrive is
    /// probably just slow, and bypassing it would send its records twice.
    fn is_stalled(&self, store: &impl StoreView<L>, now: Duration) -> bool {
        let timeout = if store.is_silent(self.peer.node) { STALL_MIN } else { STUCK_AFTER };
        !self.peer.is_local && self.window.is_stalled(now, timeout.max(self.peer.round_trip * 2))
    }

    /// Returns whether the follower may replicate a log from this store now.
    fn is_served(&self, topology: &Topology, id: LogId) -> bool {
        topology.is_source_for(topology.me(), self.peer.node, id.bucket)
            && !self.status.paused.contains(&id.bucket)
    }

    /// Returns whether a log is sent to this follower. A sibling gets every log except those it is writing, a
    /// remote relay gets this store's own logs, and any replica or learner gets the logs that it requests.
    fn should_send(&self, topology: &Topology, id: LogId, cursor: Cursor) -> bool {
        let node = self.peer.node;
        if !self.is_served(topology, id) {
            return false;
        }
        if cursor.is_requested || topology.is_learner(node, id.bucket) {
            return cursor.is_requested;
        }
        if self.peer.is_local {
            return !(id.node == node && id.incarnation == self.incarnation);
        }
        id.node == topology.me() && self.status.can_relay && self.relay(topology, id) == Some(node)
    }

    /// Queues `log` if it has records to send.
    fn offer(&mut self, store: &impl StoreView<L>, current_logs: &BTreeSet<L>, log: L) {
        if !self.is_ready {
            return;
        }
        let (topology, LogInfo { id, accepted_end, .. }) = (store.topology(), store.served_log(log));
        let cursor = self.cursors.get(&log).copied().unwrap_or_default();
        if cursor.is_queued
            || cursor.awaits_skip
            || cursor.next >= accepted_end
            || !self.should_send(topology, id, cursor)
        {
            return;
        }
        self.cursors.insert(log, Cursor { is_queued: true, ..cursor });
        let is_superseded = id.node == topology.me() && !current_logs.contains(&log);
        // If the batches are not cached, each record counts as one.
        let is_far_behind = accepted_end - cursor.next > FRESH_BATCHES_MAX
            && store.cached_batches(log, cursor.next).is_none_or(|batches| batches > FRESH_BATCHES_MAX);
        if cursor.is_at_old_record() {
            self.old.push_back(log);
        } else if is_superseded || is_far_behind {
            self.catch_up.push_back(log);
        } else {
            self.fresh.push_back(log);
            // A sibling's copy of remote records is not urgent, because readers try the relay first and the
            // leader counts datacenters, not stores.
            self.is_urgent |= !self.peer.is_local || topology.is_local(id.node);
        }
    }

    /// Announces `log` if the follower may be behind on it.
    fn announce(&mut self, store: &impl StoreView<L>, log: L) {
        let (topology, LogInfo { id, durable_end, .. }) = (store.topology(), store.served_log(log));
        let cursor = self.cursors.get(&log).copied().unwrap_or_default();
        let is_sibling = self.peer.is_local && topology.is_replica(self.peer.node, id.bucket);
        if self.is_ready
            && self.is_served(topology, id)
            && durable_end > cursor.next
            && (is_sibling || !self.should_send(topology, id, cursor))
        {
            self.announcements.add(log);
        }
    }

    /// Returns the next records from the fresh queue, unless the window is full.
    fn next_fresh<C: BatchCache<L, Batch = B>>(
        &mut self,
        store: &impl StoreView<L>,
        cache: &C,
        current_logs: &BTreeSet<L>,
    ) -> Option<Turn<L, B>> {
        while self.window.bytes() < IN_FLIGHT_BYTES_MAX {
            let log = self.fresh.pop_front()?;
            let Some(next) = self.next_unless_paused(store, current_logs, log) else { continue };
            let batches = from_cache(store, cache, log, next, self.turn_bytes);
            if !batches.is_empty() {
                return Some((log, batches));
            }
            // The records have left the cache, so read them from disk as catch-up.
            self.catch_up.push_back(log);
        }
        None
    }

    /// Returns the next catch-up records, unless their share of the window is full. If they are not in memory,
    /// appends a disk read to `out` instead. Old records come last, and only within `old_bytes_budget`.
    fn next_catch_up<C: BatchCache<L, Batch = B>>(
        &mut self,
        store: &impl StoreView<L>,
        cache: &C,
        current_logs: &BTreeSet<L>,
        bytes_max: usize,
        old_bytes_budget: usize,
        out: &mut Vec<SourceOutput<L, B>>,
    ) -> Option<Turn<L, B>> {
        if self.window.catch_up_bytes() >= bytes_max || self.is_loading {
            return None;
        }
        if let Some((log, from, batches)) = self.loaded.take() {
            match self.next_to_send(log) {
                Some(next) if next == from => return Some((log, batches)),
                // The follower has requested another position in the meantime.
                Some(_) => self.catch_up.push_back(log),
                None => {}
            }
        }
        loop {
            let (log, bytes) = match self.catch_up.pop_front().or_else(|| self.resume_backlog()) {
                Some(log) => (log, self.turn_bytes),
                None if old_bytes_budget == 0 || self.is_bulk_paused => return None,
                None => (self.old.pop_front()?, self.turn_bytes.min(old_bytes_budget)),
            };
            let Some(next) = self.next_unless_paused(store, current_logs, log) else { continue };
            let batches = from_cache(store, cache, log, next, bytes);
            if !batches.is_empty() {
                return Some((log, batches));
            }
            let until = store.served_log(log).durable_end;
            if next < until {
                self.is_loading = true;
                out.push(SourceOutput::Load { log, from: next, until, bytes });
                return None;
            }
            self.unqueue(log);
        }
    }

    /// Returns whether the next records of `log` would reduce its backlog, and no push is likely to wait for them.
    fn is_at_backlog(&self, store: &impl StoreView<L>, current_logs: &BTreeSet<L>, log: L) -> bool {
        let Some(&Cursor { next, backlog_end, .. }) = self.cursors.get(&log) else { return false };
        let (topology, LogInfo { id, accepted_end, .. }) = (store.topology(), store.served_log(log));
        // A `LOCAL` push waits for a sibling, and an `ORDERED` push for any other datacenter.
        let is_awaited = || {
            let mut remote = topology
                .replicas(id.bucket)
                .filter(|replica| replica.datacenter != topology.local_datacenter());
            current_logs.contains(&log)
                && (self.peer.is_local
                    || remote.all(|replica| store.acknowledged_by(log, replica.node) < backlog_end))
        };
        next < backlog_end && accepted_end <= backlog_end + BACKLOG_GROWTH_MAX && !is_awaited()
    }

    /// Notes that the records of `log` from its cursor to `end` are being sent.
    fn count_bulk(
        &mut self,
        store: &impl StoreView<L>,
        current_logs: &BTreeSet<L>,
        log: L,
        end: Sequence,
        bytes: usize,
    ) {
        let is_at_backlog = self.is_at_backlog(store, current_logs, log);
        let Some(cursor) = self.cursors.get_mut(&log) else { return };
        let accepted_end = store.served_log(log).accepted_end;
        if is_at_backlog || cursor.is_at_old_record() {
            self.bulk_bytes_sent += bytes;
        } else if end < cursor.backlog_end && accepted_end > cursor.backlog_end + BACKLOG_GROWTH_MAX {
            // These records make up for the growth of the log, so the backlog keeps its size.
            cursor.backlog_end = accepted_end.min(cursor.backlog_end + end.saturating_since(cursor.next));
        }
    }

    /// Like [`Self::next_to_send`], but sets the log aside if its backlog is paused.
    fn next_unless_paused(
        &mut self,
        store: &impl StoreView<L>,
        current_logs: &BTreeSet<L>,
        log: L,
    ) -> Option<Sequence> {
        if self.is_bulk_paused && self.is_at_backlog(store, current_logs, log) {
            self.unqueue(log);
            self.paused_backlogs.insert(log);
        }
        self.next_to_send(log)
    }

    /// Returns a log that was set aside and is in no queue, unless bulk is paused. The log counts as dequeued.
    fn resume_backlog(&mut self) -> Option<L> {
        while !self.is_bulk_paused {
            let log = self.paused_backlogs.pop_first()?;
            if self
                .cursors
                .get_mut(&log)
                .is_some_and(|cursor| !std::mem::replace(&mut cursor.is_queued, true))
            {
                return Some(log);
            }
        }
        None
    }

    /// Returns the next sequence to send of a dequeued log, or `None` if it must not be sent now.
    fn next_to_send(&mut self, log: L) -> Option<Sequence> {
        let cursor = self.cursors.get_mut(&log)?;
        cursor.is_queued &= !cursor.awaits_skip;
        cursor.is_queued.then_some(cursor.next)
    }

    fn unqueue(&mut self, log: L) {
        if let Some(cursor) = self.cursors.get_mut(&log) {
            cursor.is_queued = false;
        }
    }
}

/// Returns about `bytes_max` of cached batches, starting with the one that contains the record `from`.
fn from_cache<L: Copy, C: BatchCache<L>>(
    store: &impl StoreView<L>,
    cache: &C,
    log: L,
    from: Sequence,
    bytes_max: usize,
) -> Vec<C::Batch> {
    let (mut batches, mut bytes, mut next) = (Vec::new(), 0, from);
    let end = store.served_log(log).accepted_end;
    while next < end
        && bytes < bytes_max
        && let Some(batch) = cache.get(log, next)
    {
        bytes += C::bytes(&batch) + BATCH_OVERHEAD_BYTES;
        next = C::sequences(&batch).end;
        batches.push(batch);
    }
    batches
}
