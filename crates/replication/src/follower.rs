//! The follower side of replication: acknowledges records once they are durable, and requests missing records
//! from other sources.
//!
//! A source reports records that were trimmed before they were replicated as a *skip*. The follower skips
//! them only as far as its own index confirms the trim, and then requests the rest of the log.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use trunkline_types::{Bucket, BucketRole, Incarnation, LogId, NodeId, Sequence};

use crate::message::{FollowerOutput, FollowerStatus, LogRequest, is_linger_over};
use crate::selector::{SourceCandidate, SourceRequest, SourceSelector};
use crate::topology::{LogInfo, PeerStore, StoreView, Topology};

/// The maximum number of cursors, acknowledgements or requests of each kind in one message.
const ENTRIES_MAX: usize = 1_000;
/// A source's report of a paused backlog holds for this long. It covers the pause after the largest message.
const BACKLOG_PAUSED_FOR: Duration = Duration::from_secs(10);
/// A source counts as delivering an origin's records for this long after the last ones.
const DELIVERING_FOR: Duration = Duration::from_millis(500);

/// Which process wrote an origin log: another process, this one, or one that conflicts with this one.
///
/// This store may replicate the logs of other stores, and the logs that it wrote itself before a restart. A log is a
/// conflict if it bears this store's node ID, but comes from a process that started later than this one or runs
/// beside it. That is possible only if the store's data directory was rolled back or copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogOwner {
    /// Another store, or an earlier incarnation of this one. The log can be replicated.
    Other,
    /// This incarnation, which never replicates its own logs.
    This,
    /// A later or concurrent incarnation of this store. The data directory was rolled back or copied, so the
    /// process must stop.
    Conflicting,
}

/// Another store's claim that it cannot send the records `from..until` of an origin log, because they have been
/// deleted.
///
/// The caller must verify the claim against the local index, skip the confirmed records, and call
/// [`Follower::on_skipped`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkipClaim<L> {
    /// The log to skip in.
    pub log: L,
    /// The first sequence that this store has not received.
    pub from: Sequence,
    /// The end of the trimmed range.
    pub until: Sequence,
}

/// Indicates that an origin log's new records came from a different store than its previous records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceChange {
    /// The previous source, or `None` if these are the first records since the start.
    pub previous: Option<NodeId>,
}

/// How far this store lags behind the origin logs of one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerLag {
    /// Whether the stream from the peer is open.
    pub connected: bool,
    /// The number of the peer's records that are known to exist and are not durable here.
    pub records: u64,
    /// An upper bound for the age of the oldest of those records. While the peer is unreachable, the time since the
    /// last contact.
    pub time: Duration,
}

/// The ends that a peer's logs had at one time. Lists only the logs that were not completely durable here.
#[derive(Debug)]
struct LagCheckpoint {
    at: Duration,
    ends: BTreeMap<LogId, Sequence>,
}

/// The state of the stream from one source.
#[derive(Debug)]
struct SourceLink<L> {
    /// Logs whose cursors have not been sent yet. `None` once all have been sent.
    cursors: Option<VecDeque<L>>,
    is_status_due: bool,
    /// Logs whose durable end must be acknowledged.
    acks: BTreeSet<L>,
    /// Acknowledgements for logs that this store does not need, but that the source still sends.
    closed_acks: BTreeMap<LogId, Sequence>,
    /// The source is waiting for an acknowledgement, so it is sent without waiting for a tick.
    is_urgent: bool,
    sent_at: Duration,
    /// Logs of which this source, or an earlier stream, has sent records.
    delivered: BTreeSet<L>,
    /// When this source last sent new records of each origin.
    delivered_at: BTreeMap<NodeId, Duration>,
    /// When this source last reported that it holds back a backlog.
    backlog_paused_at: Option<Duration>,
    requests: Vec<LogRequest>,
    /// The source has announced all the logs in which it was ahead of the cursors.
    has_announced: bool,
}

impl<L> SourceLink<L> {
    fn has_acks(&self) -> bool {
        !self.acks.is_empty() || !self.closed_acks.is_empty()
    }
}

/// A claim by one or more sources that a log's next records, up to `until`, are trimmed.
#[derive(Debug, Default)]
struct PendingSkip {
    until: Sequence,
    /// The sources that have paused the log until the rest is requested.
    sources: BTreeSet<NodeId>,
}

/// The receiving side of replication in one store. It decides when to acknowledge records, and which origin logs to
/// request from which *source* (a store that sends records to this one).
///
/// Input from a source that is not connected queues no messages. `L` is the caller's key for a log.
#[derive(Debug)]
pub struct Follower<L> {
    incarnation: Incarnation,
    sources: BTreeMap<NodeId, SourceLink<L>>,
    /// Peers without a stream to this store. A reconnected sibling stays here until it has caught up.
    down: BTreeSet<NodeId>,
    /// This store has caught up with its siblings since it started, so it can act as relay.
    can_relay: bool,
    /// The buckets whose records this store cannot accept now.
    paused: BTreeSet<Bucket>,
    /// The status last queued for the sources.
    status: Option<FollowerStatus>,
    /// The source of each log's most recent new records.
    last_source: BTreeMap<L, NodeId>,
    /// Logs of which another store has more records.
    pulls: BTreeMap<L, SourceSelector>,
    /// For each peer that this store lags behind, the time up to which it has all of the peer's records.
    behind_since: BTreeMap<NodeId, Duration>,
    /// Under steady load, some records are always in flight. `behind_since` then advances from checkpoint to checkpoint.
    checkpoints: BTreeMap<NodeId, LagCheckpoint>,
    skips: BTreeMap<L, PendingSkip>,
}

/// Connections and status.
impl<L: Copy + Ord> Follower<L> {
    /// Creates the state without any connections. `incarnation` identifies the current start of this store.
    pub fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            sources: BTreeMap::new(),
            down: BTreeSet::new(),
            can_relay: false,
            paused: BTreeSet::new(),
            status: None,
            last_source: BTreeMap::new(),
            pulls: BTreeMap::new(),
            behind_since: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
            skips: BTreeMap::new(),
        }
    }

    /// Starts to replicate from `peer` on a new stream, and drops the state of any earlier stream from it.
    ///
    /// Queues a cursor for each [open log](StoreView::open_logs) that both stores hold. A cursor reports
    /// how much of the log this store has, so that the peer knows where to start sending.
    pub fn connect(&mut self, store: &impl StoreView<L>, peer: &PeerStore) {
        if !peer.is_local {
            self.down.remove(&peer.node);
        }
        let is_shared = |&log: &L| store.topology().is_holder(peer.node, store.log(log).id.bucket);
        let cursors: VecDeque<L> = store.open_logs().filter(is_shared).collect();
        // Records from an earlier stream may not be durable yet. The cursor does not cover them, so they need
        // an acknowledgement on this stream.
        let is_being_written = |&log: &L| {
            let log = store.log(log);
            log.accepted_end > log.durable_end && log.id.incarnation != self.incarnation
        };
        let source = SourceLink {
            delivered: cursors.iter().copied().filter(is_being_written).collect(),
            delivered_at: BTreeMap::new(),
            backlog_paused_at: None,
            cursors: Some(cursors),
            is_status_due: true,
            acks: BTreeSet::new(),
            closed_acks: BTreeMap::new(),
            is_urgent: false,
            sent_at: Duration::ZERO,
            requests: Vec::new(),
            has_announced: false,
        };
        self.sources.insert(peer.node, source);
    }

    /// Stops using the replication stream from `node`, because the caller is closing it. Call [`Self::disconnect`]
    /// once the stream has ended.
    pub fn close(&mut self, node: NodeId) {
        self.sources.remove(&node);
    }

    /// Marks a peer as unreachable, because its stream has ended or could not be opened.
    pub fn disconnect(&mut self, node: NodeId, now: Duration) {
        self.close(node);
        self.down.insert(node);
        self.behind_since.entry(node).or_insert(now);
        for pull in self.pulls.values_mut() {
            pull.disconnected(now, node);
        }
    }

    /// Sets the buckets whose records this store cannot accept now. The caller must then call [`Self::update_status`].
    ///
    /// Returns the buckets that are no longer paused. The caller must reopen the streams from their holders, because
    /// it has dropped records that those consider sent.
    pub fn set_paused(&mut self, paused: BTreeSet<Bucket>) -> Vec<Bucket> {
        let resumed = self.paused.difference(&paused).copied().collect();
        self.paused = paused;
        resumed
    }

    /// Recomputes this store's [`FollowerStatus`], and queues it for all connected peers if it has changed. Call it
    /// whenever a peer connects or disconnects, and whenever `relays` changes.
    ///
    /// The peers use the status to choose this datacenter's *relay*, the replica that receives a bucket's records
    /// from other datacenters. `relays` lists the peers that report that they are ready for that role. A sibling that
    /// has reconnected stays marked as unreachable until it is ready, so that it is not chosen too early.
    pub fn update_status(&mut self, relays: impl Iterator<Item = NodeId>) {
        for node in relays.filter(|node| self.sources.contains_key(node)) {
            self.down.remove(&node);
        }
        let unreachable = self.down.iter().copied().collect();
        let status = FollowerStatus { can_relay: self.can_relay, unreachable, paused: self.paused.clone() };
        if self.status.as_ref() != Some(&status) {
            self.status = Some(status);
            self.sources.values_mut().for_each(|source| source.is_status_due = true);
        }
    }

    /// Checks whether this store has caught up with its reachable siblings since it started. From then on it can be
    /// a *relay*, the replica that receives a bucket's records from other datacenters.
    ///
    /// Returns `true` only the first time that the check succeeds. The caller must then call
    /// [`Self::update_status`].
    pub fn try_become_relay(&mut self, store: &impl StoreView<L>) -> bool {
        if self.can_relay {
            return false;
        }
        let is_caught_up = |sibling: &PeerStore| match self.sources.get(&sibling.node) {
            Some(source) => {
                source.has_announced && !replica_logs(store).any(|log| is_ahead(store, sibling.node, log))
            }
            None => self.down.contains(&sibling.node),
        };
        self.can_relay = store.topology().peers().iter().filter(|peer| peer.is_local).all(is_caught_up);
        self.can_relay
    }

    /// Returns how far this store is behind in replicating each peer's origin logs, in the order of
    /// [`Topology::peers`]. Only the buckets of which this store is a replica count.
    pub fn lag(&mut self, store: &impl StoreView<L>, now: Duration) -> Vec<PeerLag> {
        let mut behind: BTreeMap<NodeId, (u64, BTreeMap<LogId, Sequence>)> = BTreeMap::new();
        let mut before_checkpoint = BTreeSet::new();
        for log in replica_logs(store) {
            let LogInfo { id, accepted_end, durable_end, .. } = store.log(log);
            let origin_end = store.acknowledged_by(log, id.node).max(accepted_end);
            if durable_end < origin_end {
                let (records, ends) = behind.entry(id.node).or_default();
                *records += origin_end.saturating_since(durable_end);
                ends.insert(id, origin_end);
            }
            let checkpoint = self.checkpoints.get(&id.node).and_then(|checkpoint| checkpoint.ends.get(&id));
            if checkpoint.is_some_and(|end| durable_end < *end) {
                before_checkpoint.insert(id.node);
            }
        }
        let lag = |peer: &PeerStore| {
            let (records, ends) = behind.remove(&peer.node).unwrap_or_default();
            let source = self.sources.get(&peer.node);
            // Until a peer has announced its logs, this store cannot assume that it has caught up.
            let has_announced = source.is_some_and(|source| source.has_announced);
            if has_announced
                && !before_checkpoint.contains(&peer.node)
                && let Some(reached) = self.checkpoints.insert(peer.node, LagCheckpoint { at: now, ends })
                && let Some(since) = self.behind_since.get_mut(&peer.node)
            {
                *since = reached.at.max(*since);
            }
            let since = if records == 0 && has_announced {
                self.behind_since.remove(&peer.node);
                now
            } else {
                *self.behind_since.entry(peer.node).or_insert(now)
            };
            PeerLag { connected: source.is_some(), records, time: now.saturating_sub(since) }
        };
        store.topology().peers().iter().map(lag).collect()
    }
}

/// Messages from sources.
impl<L: Copy + Ord> Follower<L> {
    /// Determines from a log's ID which process wrote the log, and therefore whether this store may replicate it. See
    /// [`LogOwner`] for the cases.
    pub fn owner_of(&self, topology: &Topology, log: LogId) -> LogOwner {
        if log.node != topology.me() || log.incarnation.counter < self.incarnation.counter {
            LogOwner::Other
        } else if log.incarnation == self.incarnation {
            LogOwner::This
        } else {
            LogOwner::Conflicting
        }
    }

    /// Handles a peer's announcement that it has the records of `log` before sequence `end` on disk. If this store
    /// lacks some of them, starts to fetch the log from a peer that has them.
    ///
    /// This method learns which peers have the records from [`StoreView::acknowledged_by`]. The caller must therefore
    /// update that value for the announcing peer first.
    pub fn on_announced(&mut self, store: &impl StoreView<L>, log: L, end: Sequence, now: Duration) {
        let LogInfo { accepted_end, closed, .. } = store.log(log);
        if end > accepted_end && closed.is_none_or(|closed| accepted_end < closed) {
            self.pulls.entry(log).or_insert_with(|| SourceSelector::new(now, accepted_end));
            self.step_pull(store, log, now);
        }
    }

    /// Handles the notice that the newly connected peer `node` has finished listing the origin logs of which it has
    /// more records than this store.
    ///
    /// From now on, the peer sends its own origin logs, unasked, to the bucket's *relay*: the replica that receives
    /// records on behalf of this datacenter. Where this store is the relay, it no longer needs those logs from other
    /// peers, so it cancels its requests for them.
    pub fn on_announcements_done(&mut self, store: &impl StoreView<L>, node: NodeId, now: Duration) {
        let Some(source) = self.sources.get_mut(&node) else { return };
        source.has_announced = true;
        let logs: Vec<L> = self.pulls.keys().copied().collect();
        for log in logs {
            let id = store.log(log).id;
            if id.node == node
                && self.is_relay(store.topology(), id)
                && let Some(stop) =
                    self.pulls.get_mut(&log).and_then(|pull| pull.origin_reconnected(now, node))
            {
                self.send_request(store, log, stop);
            }
        }
    }

    /// Handles records of `log` that the peer `node` has sent. Call it after the caller has accepted the records.
    /// `is_repeat` is `true` if this store already had all of them.
    ///
    /// Returns a [`SourceChange`] if this store now gets the log's new records from a different peer than before. The
    /// log's first new records since startup also count as a change.
    pub fn on_records(
        &mut self,
        store: &impl StoreView<L>,
        node: NodeId,
        log: L,
        is_repeat: bool,
        now: Duration,
    ) -> Option<SourceChange> {
        if let Some(source) = self.sources.get_mut(&node) {
            // Acknowledge the first records too, because no cursor may have reported what was already here.
            let is_first = source.delivered.insert(log);
            if is_first || is_repeat {
                source.acks.insert(log);
            }
            // Send this before the write, so that the source can detect it if this store loses earlier data.
            source.is_urgent |= is_first;
            if !is_repeat {
                source.delivered_at.insert(store.log(log).id.node, now);
            }
        }
        if self.pulls.contains_key(&log)
            && !is_learning(store, log)
            && let Some(candidate) = self.candidate(store, node, log, now)
            && let Some(pull) = self.pulls.get_mut(&log)
            && let Some(stop) = pull.delivered(now, store.log(log).accepted_end, &candidate)
        {
            self.send_request(store, log, stop);
        }
        if is_repeat {
            return None;
        }
        let previous = self.last_source.insert(log, node);
        (previous != Some(node)).then_some(SourceChange { previous })
    }

    /// Handles records from the peer `node` that this store rejected because it lacks earlier records of `log`. Asks
    /// the peer to send the log again, from the first missing record.
    ///
    /// If a peer has reported the missing records as deleted (see [`SkipClaim`]), the request is postponed until this
    /// store has confirmed the deletion and moved past them.
    pub fn on_gap(&mut self, store: &impl StoreView<L>, node: NodeId, log: L) {
        match self.skips.get_mut(&log) {
            Some(skip) => drop(skip.sources.insert(node)),
            None => self.request(store, node, log),
        }
    }

    /// Handles a peer that sends an origin log that this store already has in full, or whose bucket it does not fetch.
    /// Acknowledges the log up to sequence `end` (exclusive), so that the records do not block the peer's other logs.
    pub fn on_closed_log(&mut self, node: NodeId, log: LogId, end: Sequence) {
        if let Some(source) = self.sources.get_mut(&node) {
            source.closed_acks.insert(log, end);
        }
    }

    /// Handles a peer's notice that it cannot send the records `from..to` of `log`, because they have been deleted.
    /// After such a notice, the peer sends no more of the log until this store requests it.
    ///
    /// If the next record that this store needs is in that range, returns a [`SkipClaim`], which the caller must verify
    /// before it skips the records. Otherwise the notice is irrelevant, so this method requests the log again and
    /// returns `None`.
    pub fn on_skip(
        &mut self,
        store: &impl StoreView<L>,
        node: NodeId,
        log: L,
        from: Sequence,
        to: Sequence,
    ) -> Option<SkipClaim<L>> {
        let accepted_end = store.log(log).accepted_end;
        if !(from..to).contains(&accepted_end) {
            self.request(store, node, log);
            return None;
        }
        let skip = self.skips.entry(log).or_default();
        skip.until = skip.until.max(to);
        skip.sources.insert(node);
        Some(SkipClaim { log, from: accepted_end, until: skip.until })
    }
}

/// Local events.
impl<L: Copy + Ord> Follower<L> {
    /// Notes that the source `node` holds back a backlog because of congestion. A log may then wait for its turn for a long
    /// time, and is not requested elsewhere, because it would be sent twice.
    pub fn on_backlog_paused(&mut self, node: NodeId, now: Duration) {
        if let Some(source) = self.sources.get_mut(&node) {
            source.backlog_paused_at = Some(now);
        }
    }

    /// Queues a request for the peer `node` to send `log`, starting at the first record that this store has not
    /// received.
    pub fn request(&mut self, store: &impl StoreView<L>, node: NodeId, log: L) {
        if let Some(source) = self.sources.get_mut(&node) {
            let LogInfo { id, accepted_end, .. } = store.log(log);
            source.requests.push(LogRequest {
                log: id,
                from: accepted_end,
                stop: false,
                keeps_in_flight: false,
            });
        }
    }

    /// Notes that more records of `log` have been fsynced in this store. Queues an acknowledgement for every peer
    /// that has sent records of that log.
    pub fn on_durable(&mut self, store: &impl StoreView<L>, log: L) {
        let id = store.log(log).id;
        let is_awaited = self.is_awaited(store.topology(), id);
        for (&node, source) in &mut self.sources {
            if source.delivered.contains(&log) {
                source.acks.insert(log);
                // A learner's acknowledgements open the source's window for the next old records.
                source.is_urgent |= (is_awaited && node == id.node) || is_learning(store, log);
            }
        }
    }

    /// Returns whether `LOCAL` pushes may be waiting for this store's copy of `log`. They wait for the primary's
    /// sibling, or for another datacenter if the primary has no reachable sibling.
    pub fn is_awaited(&self, topology: &Topology, log: LogId) -> bool {
        topology.is_local(log.node) || !topology.has_sibling(log.node, log.bucket, &self.down)
    }

    /// Queues an acknowledgement of `log` for the peer that last sent new records of it. Call it when this store
    /// learns that more of the log is durable in another datacenter.
    ///
    /// The acknowledgement carries that information back toward the store that writes the log, which needs it to
    /// acknowledge `EVERYWHERE` pushes.
    pub fn on_remote_progress(&mut self, log: L) {
        if let Some(source) = self.last_source.get(&log).and_then(|node| self.sources.get_mut(node)) {
            source.acks.insert(log);
        }
    }

    /// Notes that the caller has moved past deleted records of `log`, after verifying a [`SkipClaim`].
    ///
    /// A peer that reports records as deleted stops sending the log. Once this store has moved past all the reported
    /// records, this method asks those peers to continue.
    pub fn on_skipped(&mut self, store: &impl StoreView<L>, log: L) {
        if let Entry::Occupied(skip) = self.skips.entry(log)
            && store.log(log).accepted_end >= skip.get().until
        {
            skip.remove().sources.into_iter().for_each(|node| self.request(store, node, log));
        }
    }

    /// Returns the unresolved [`SkipClaim`]s, which the caller must check against the local index again.
    ///
    /// A peer makes such a claim when it cannot send some records because it has deleted them. This store skips
    /// those records only after its own index confirms the claim.
    ///
    /// If this store has meanwhile received or skipped all records of a claim, this method drops the claim and
    /// requests the rest of that log.
    pub fn retry_skips(&mut self, store: &impl StoreView<L>) -> Vec<SkipClaim<L>> {
        let claim = |(&log, skip): (&L, &PendingSkip)| SkipClaim {
            log,
            from: store.log(log).accepted_end,
            until: skip.until,
        };
        let (unconfirmed, passed): (Vec<_>, Vec<_>) =
            self.skips.iter().map(claim).partition(|claim| claim.from < claim.until);
        passed.into_iter().for_each(|claim| self.on_skipped(store, claim.log));
        unconfirmed
    }

    /// Drops the replication state of an origin log whose length is final and whose records are all durable in this
    /// store.
    pub fn forget(&mut self, log: L) {
        self.last_source.remove(&log);
        self.pulls.remove(&log);
        self.skips.remove(&log);
        for source in self.sources.values_mut() {
            source.delivered.remove(&log);
            source.acks.remove(&log);
            source.cursors.iter_mut().for_each(|cursors| cursors.retain(|other| *other != log));
        }
    }

    /// Returns `true` if the caller must keep calling [`Self::try_become_relay`] and [`Self::check_progress`]. That
    /// is the case while either of these holds:
    /// - This store has not caught up with its siblings since it started.
    /// - This store has requested an origin log from its peers, and a connected peer still has records of that log
    ///   that are missing here.
    pub fn needs_progress_check(&self, store: &impl StoreView<L>) -> bool {
        let is_behind = |&log: &L| self.sources.keys().any(|&node| is_ahead(store, node, log));
        !self.can_relay || self.pulls.keys().any(is_behind)
    }

    /// Checks the origin logs that this store has requested from peers. If a peer has stopped delivering such a log,
    /// requests the log from another peer.
    ///
    /// This store makes such a request when it learns that a peer has records that are missing here.
    pub fn check_progress(&mut self, store: &impl StoreView<L>, now: Duration) {
        let logs: Vec<L> = self.pulls.keys().copied().collect();
        logs.into_iter().for_each(|log| self.step_pull(store, log, now));
    }

    /// Advances the pull of a log. Ends it if no source is ahead, or if its bucket is paused.
    fn step_pull(&mut self, store: &impl StoreView<L>, log: L, now: Duration) {
        let mut candidates: Vec<_> =
            self.sources.keys().filter_map(|&node| self.candidate(store, node, log, now)).collect();
        let LogInfo { id, accepted_end, closed, .. } = store.log(log);
        let has_more = |candidate: &SourceCandidate| candidate.durable_end > accepted_end;
        // A learner keeps the pull while it waits for a nearer source, because the others do not announce the log again
        // if that source fails.
        let is_incomplete = candidates.iter().any(has_more);
        if is_learning(store, log) {
            candidates
                .retain(|candidate| has_more(candidate) || !store.has_paused(candidate.node, id.bucket));
            retain_learner_sources(store.topology(), id.bucket, &mut candidates);
        }
        let is_behind = candidates.iter().any(has_more);
        let is_relay = self.is_relay(store.topology(), id);
        let Some(pull) = self.pulls.get_mut(&log) else { return };
        let is_done =
            closed.is_some_and(|end| accepted_end >= end) || (!is_incomplete && pull.requested().is_none());
        if is_done || self.paused.contains(&id.bucket) {
            self.pulls.remove(&log);
        } else if is_behind {
            let requests = if is_learning(store, log) {
                pull.step_learner(now, accepted_end, &candidates)
            } else if candidates.iter().any(|c| {
                let is_sending = c.origin || (c.is_local && has_more(c)) || pull.requested() == Some(c.node);
                let paused_at = self.sources.get(&c.node).and_then(|source| source.backlog_paused_at);
                is_sending
                    && !store.is_silent(c.node)
                    && paused_at.is_some_and(|at| now < at + BACKLOG_PAUSED_FOR)
            }) {
                Vec::new()
            } else {
                pull.step(now, accepted_end, is_relay, &candidates)
            };
            for request in requests {
                self.send_request(store, log, request);
            }
        }
    }

    /// Describes `node` as a possible source of `log`. Returns `None` if this store may not replicate the log from it.
    fn candidate(
        &self,
        store: &impl StoreView<L>,
        node: NodeId,
        log: L,
        now: Duration,
    ) -> Option<SourceCandidate> {
        let peer = store.topology().peer(node).filter(|_| is_source(store, node, log))?;
        let id = store.log(log).id;
        let delivered_at = self.sources.get(&node).and_then(|source| source.delivered_at.get(&id.node));
        let is_delivering =
            delivered_at.is_some_and(|at| now < *at + DELIVERING_FOR) && !store.has_paused(node, id.bucket);
        Some(SourceCandidate {
            node,
            durable_end: store.acknowledged_by(log, node),
            is_local: peer.is_local,
            origin: id.node == node,
            round_trip: peer.round_trip,
            is_working: (is_delivering || is_ahead(store, node, log)) && !store.is_silent(node),
        })
    }

    /// Returns whether this store is the log's relay in its datacenter.
    fn is_relay(&self, topology: &Topology, log: LogId) -> bool {
        let down: Vec<NodeId> = self.down.iter().copied().collect();
        topology.relay(log.bucket, topology.local_datacenter(), &down) == Some(topology.me())
    }

    fn send_request(&mut self, store: &impl StoreView<L>, log: L, request: SourceRequest) {
        let (node, stop) = match request {
            SourceRequest::Start(node) => (node, false),
            SourceRequest::Stop(node) => (node, true),
        };
        if let Some(source) = self.sources.get_mut(&node) {
            let LogInfo { id, accepted_end, .. } = store.log(log);
            source.requests.push(LogRequest { log: id, from: accepted_end, stop, keeps_in_flight: true });
        }
    }
}

/// Messages to sources.
impl<L: Copy + Ord> Follower<L> {
    /// Returns the peers for which acknowledgements are queued. Acknowledgements that are not urgent are batched
    /// until the caller's batch timer fires.
    pub fn lingering(&self) -> impl Iterator<Item = NodeId> {
        self.sources.iter().filter(|(_, source)| source.has_acks()).map(|(&node, _)| node)
    }

    /// Returns `true` if a message to the peer `node` is due, so that the caller should call [`Self::poll`].
    /// `is_tick` is `true` if the caller's batch timer has just fired, which also makes batched acknowledgements
    /// due.
    pub fn is_due(&self, node: NodeId, now: Duration, is_tick: bool) -> bool {
        let Some(source) = self.sources.get(&node) else { return false };
        let may_ack = source.is_urgent || (is_tick && is_linger_over(now, source.sent_at));
        source.is_status_due
            || source.cursors.is_some()
            || !source.requests.is_empty()
            || (source.has_acks() && may_ack)
    }

    /// Appends the contents of the next message for the peer `node`, such as acknowledgements and requests, to
    /// `out`. The caller must send them, because they are no longer queued.
    pub fn poll(&mut self, node: NodeId, now: Duration, out: &mut Vec<FollowerOutput<L>>) {
        let Some(source) = self.sources.get_mut(&node) else { return };
        source.sent_at = now;
        if std::mem::take(&mut source.is_status_due) {
            out.extend(self.status.clone().map(FollowerOutput::Status));
        }
        if let Some(cursors) = &mut source.cursors {
            out.extend(cursors.drain(..cursors.len().min(ENTRIES_MAX)).map(FollowerOutput::Cursor));
        }
        out.extend(source.cursors.take_if(|cursors| cursors.is_empty()).map(|_| FollowerOutput::CursorsDone));
        let requests = source.requests.len().min(ENTRIES_MAX);
        out.extend(source.requests.drain(..requests).map(FollowerOutput::Request));
        let closed = std::iter::from_fn(|| source.closed_acks.pop_first()).take(ENTRIES_MAX);
        out.extend(closed.map(|(log, end)| FollowerOutput::AckClosed { log, end }));
        out.extend(std::iter::from_fn(|| source.acks.pop_first()).take(ENTRIES_MAX).map(FollowerOutput::Ack));
        source.is_urgent &= source.has_acks();
    }
}

/// Returns the open logs of the buckets of which this store is a replica.
fn replica_logs<L: Copy>(store: &impl StoreView<L>) -> impl Iterator<Item = L> {
    let topology = store.topology();
    store.open_logs().filter(move |&log| topology.is_replica(topology.me(), store.log(log).id.bucket))
}

/// Returns whether this store is a learner of the bucket of `log`.
fn is_learning<L>(store: &impl StoreView<L>, log: L) -> bool {
    let topology = store.topology();
    topology.is_learner(topology.me(), store.log(log).id.bucket)
}

/// Returns whether this store may replicate `log` from `node`.
fn is_source<L>(store: &impl StoreView<L>, node: NodeId, log: L) -> bool {
    let topology = store.topology();
    topology.is_source_for(node, topology.me(), store.log(log).id.bucket)
}

/// Returns whether `node` is a source of `log`, and has records of it that this store has not received.
fn is_ahead<L: Copy>(store: &impl StoreView<L>, node: NodeId, log: L) -> bool {
    store.acknowledged_by(log, node) > store.log(log).accepted_end && is_source(store, node, log)
}

/// Keeps the first of these kinds of sources that a learner is connected to, so that a record crosses the WAN at most
/// once per datacenter: local replicas, local learners of a higher rank, remote replicas.
fn retain_learner_sources(topology: &Topology, bucket: Bucket, candidates: &mut Vec<SourceCandidate>) {
    let rank = |node| topology.holders(bucket).iter().position(|holder| holder.node == node);
    let kind = |candidate: &SourceCandidate| match (topology.role(candidate.node, bucket), candidate.is_local)
    {
        (Some(BucketRole::Replica), true) => Some(0),
        (Some(BucketRole::Learner), true) if rank(candidate.node) < rank(topology.me()) => Some(1),
        (Some(BucketRole::Replica), false) => Some(2),
        _ => None,
    };
    let best = candidates.iter().filter_map(kind).min();
    candidates.retain(|candidate| best.is_some() && kind(candidate) == best);
}
