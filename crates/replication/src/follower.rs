//! The follower side of replication: acknowledges records once they are durable, and requests missing records
//! from other sources.
//!
//! A source reports records that were trimmed before they were replicated as a *skip*. The follower skips
//! them only as far as its own index confirms the trim, and then requests the rest of the log.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use trunkline_types::{Incarnation, LogId, NodeId, Sequence};

use crate::message::{FollowerOutput, FollowerStatus, LogRequest, is_linger_over};
use crate::selector::{SourceCandidate, SourceRequest, SourceSelector};
use crate::topology::{PeerStore, Topology};
use crate::view::{LogInfo, StoreView};

/// The maximum number of cursors, acknowledgements or requests of each kind in one message.
const ENTRIES_MAX: usize = 1_000;

/// The writer of a log that a source refers to, relative to this process.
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

/// A source's claim that the records `from..until` of a log are trimmed. The driver verifies it against the
/// local index, skips the confirmed part, and calls [`Follower::on_skipped`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkipClaim<L> {
    /// The log to skip in.
    pub log: L,
    /// The log's accepted end.
    pub from: Sequence,
    /// The end of the trimmed range.
    pub until: Sequence,
}

/// Reports that a log's new records came from a different source than the previous ones.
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
    /// The time since this store was last caught up with the peer.
    pub time: Duration,
}

/// The state of the stream from one source.
#[derive(Debug)]
struct SourceLink<L> {
    /// Logs whose cursors have not been sent yet. `None` once all have been sent.
    cursors: Option<VecDeque<L>>,
    is_status_due: bool,
    /// Logs whose durable end must be acknowledged.
    acks: BTreeSet<L>,
    /// Acknowledgements for logs that are closed and complete here, but that the source still sends.
    closed_acks: BTreeMap<LogId, Sequence>,
    /// The source is waiting for an acknowledgement, so it is sent without waiting for a tick.
    is_urgent: bool,
    /// The source may be waiting for an acknowledgement, so it is sent at the next tick.
    is_due_at_tick: bool,
    sent_at: Duration,
    /// Logs of which this source, or an earlier stream, has sent records.
    delivered: BTreeSet<L>,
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

/// A store's state as a follower of its peers.
///
/// Events from a source that is not connected queue no messages.
#[derive(Debug)]
pub struct Follower<L> {
    incarnation: Incarnation,
    sources: BTreeMap<NodeId, SourceLink<L>>,
    /// Peers without a stream to this store. A reconnected sibling stays here until it has caught up.
    down: BTreeSet<NodeId>,
    /// This store has caught up with its siblings since it started, so it can act as relay.
    can_relay: bool,
    /// The status last queued for the sources.
    status: Option<FollowerStatus>,
    /// The source of each log's most recent new records.
    last_source: BTreeMap<L, NodeId>,
    /// Logs of which another store has more records.
    pulls: BTreeMap<L, SourceSelector>,
    /// When this store was last caught up with each peer that it now lags behind.
    behind_since: BTreeMap<NodeId, Duration>,
    skips: BTreeMap<L, PendingSkip>,
}

/// Connections and status.
impl<L: Copy + Ord> Follower<L> {
    /// Creates the follower state of the store's current `incarnation`.
    pub fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            sources: BTreeMap::new(),
            down: BTreeSet::new(),
            can_relay: false,
            status: None,
            last_source: BTreeMap::new(),
            pulls: BTreeMap::new(),
            behind_since: BTreeMap::new(),
            skips: BTreeMap::new(),
        }
    }

    /// Adds `peer` as a source, and drops the state of its earlier stream, if any. Queues a cursor (this store's
    /// position) for each open log that both stores replicate.
    pub fn connect(&mut self, store: &impl StoreView<L>, peer: &PeerStore) {
        if !peer.is_local {
            self.down.remove(&peer.node);
        }
        let is_shared = |&log: &L| store.topology().is_replica(peer.node, store.log(log).id.bucket);
        let cursors: VecDeque<L> = store.open_logs().filter(is_shared).collect();
        // Records from an earlier stream may not be durable yet. The cursor does not cover them, so they need
        // an acknowledgement on this stream.
        let is_being_written = |&log: &L| {
            let log = store.log(log);
            log.accepted_end > log.durable_end && log.id.incarnation != self.incarnation
        };
        let source = SourceLink {
            delivered: cursors.iter().copied().filter(is_being_written).collect(),
            cursors: Some(cursors),
            is_status_due: true,
            acks: BTreeSet::new(),
            closed_acks: BTreeMap::new(),
            is_urgent: false,
            is_due_at_tick: false,
            sent_at: Duration::ZERO,
            requests: Vec::new(),
            has_announced: false,
        };
        self.sources.insert(peer.node, source);
    }

    /// Stops using a stream that the driver is closing. [`Self::disconnect`] follows once it has ended.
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

    /// Recomputes this follower's status, and queues it for all sources if it has changed. `relays` are the
    /// peers that report that they can act as relay. Call this after they or the connections have changed.
    pub fn update_status(&mut self, relays: impl Iterator<Item = NodeId>) {
        for node in relays.filter(|node| self.sources.contains_key(node)) {
            self.down.remove(&node);
        }
        let status =
            FollowerStatus { can_relay: self.can_relay, unreachable: self.down.iter().copied().collect() };
        if self.status.as_ref() != Some(&status) {
            self.status = Some(status);
            self.sources.values_mut().for_each(|source| source.is_status_due = true);
        }
    }

    /// Allows this store to act as relay once no reachable sibling is ahead of it. Returns `true` when that
    /// happens. The driver must then call [`Self::update_status`].
    pub fn try_become_relay(&mut self, store: &impl StoreView<L>) -> bool {
        if self.can_relay {
            return false;
        }
        let is_caught_up = |sibling: &PeerStore| match self.sources.get(&sibling.node) {
            Some(source) => {
                source.has_announced && !store.open_logs().any(|log| is_ahead(store, sibling.node, log))
            }
            None => self.down.contains(&sibling.node),
        };
        self.can_relay = store.topology().peers().iter().filter(|peer| peer.is_local).all(is_caught_up);
        self.can_relay
    }

    /// Returns the lag behind each peer, in the order of [`Topology::peers`].
    pub fn lag(&mut self, store: &impl StoreView<L>, now: Duration) -> Vec<PeerLag> {
        let mut behind: BTreeMap<NodeId, u64> = BTreeMap::new();
        for log in store.open_logs() {
            let LogInfo { id, accepted_end, durable_end, .. } = store.log(log);
            let origin_end = store.acknowledged_by(log, id.node).max(accepted_end);
            *behind.entry(id.node).or_default() += origin_end.saturating_since(durable_end);
        }
        let lag = |peer: &PeerStore| {
            let records = behind.get(&peer.node).copied().unwrap_or(0);
            let source = self.sources.get(&peer.node);
            // Until a peer has announced its logs, this store cannot assume that it has caught up.
            let since = if records == 0 && source.is_some_and(|source| source.has_announced) {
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
    /// Classifies a log that a source refers to by its writer.
    pub fn owner_of(&self, topology: &Topology, log: LogId) -> LogOwner {
        if log.node != topology.me() || log.incarnation.counter < self.incarnation.counter {
            LogOwner::Other
        } else if log.incarnation == self.incarnation {
            LogOwner::This
        } else {
            LogOwner::Conflicting
        }
    }

    /// Handles an announcement that a source has `log` on disk up to `end`, and starts to pull the log if
    /// this store is behind. [`StoreView::acknowledged_by`] must already reflect the announcement.
    pub fn on_announced(&mut self, store: &impl StoreView<L>, log: L, end: Sequence, now: Duration) {
        let LogInfo { accepted_end, closed, .. } = store.log(log);
        if end > accepted_end && closed.is_none_or(|closed| accepted_end < closed) {
            self.pulls.entry(log).or_insert_with(|| SourceSelector::new(now, accepted_end));
            self.step_pull(store, log, now);
        }
    }

    /// Handles the end of a source's initial announcements. Where this store is the relay, that source now
    /// sends its own logs without a request, so they are no longer pulled from other sources.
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

    /// Handles records that continue or repeat `log`, after the driver has accepted them. `is_repeat` is true
    /// if none of them were new.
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
        }
        if let Some(pull) = self.pulls.get_mut(&log)
            && let Some(candidate) = candidate(store, node, log)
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

    /// Handles records that were rejected because they start beyond the accepted end of `log`. Requests the
    /// gap, unless it is reported as trimmed. In that case the rest is requested after the skip.
    pub fn on_gap(&mut self, store: &impl StoreView<L>, node: NodeId, log: L) {
        match self.skips.get_mut(&log) {
            Some(skip) => drop(skip.sources.insert(node)),
            None => self.request(store, node, log),
        }
    }

    /// Handles records or a skip up to `end` for a log that is closed and complete here. Acknowledges them, so
    /// that the source stops sending the log.
    pub fn on_closed_log(&mut self, node: NodeId, log: LogId, end: Sequence) {
        if let Some(source) = self.sources.get_mut(&node) {
            source.closed_acks.insert(log, end);
        }
    }

    /// Handles a source's skip of the records `from..to`. Returns the claim to verify if the range covers the
    /// accepted end. Otherwise requests the log again, because the source has paused it.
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
    /// Requests `log` from the source `node`, starting at its accepted end.
    pub fn request(&mut self, store: &impl StoreView<L>, node: NodeId, log: L) {
        self.send_request(store, log, SourceRequest::Start(node));
    }

    /// Queues an acknowledgement of the log's new durable end for every source that sends the log.
    pub fn on_durable(&mut self, store: &impl StoreView<L>, log: L) {
        let (topology, id) = (store.topology(), store.log(log).id);
        let is_local = topology.is_local(id.node);
        // LOCAL waits for the coordinator's sibling, or for other stores if there is no sibling. EVERYWHERE
        // waits for all stores, but tolerates a short delay.
        let may_be_awaited = is_local || !topology.has_sibling(id.node, id.bucket, &self.down);
        for (&node, source) in &mut self.sources {
            if source.delivered.contains(&log) {
                source.acks.insert(log);
                source.is_urgent |= is_local && node == id.node;
                source.is_due_at_tick |= may_be_awaited;
            }
        }
    }

    /// Queues an acknowledgement for the log's latest source, to pass on the progress of another datacenter
    /// toward the log's origin.
    pub fn on_remote_progress(&mut self, log: L) {
        if let Some(source) = self.last_source.get(&log).and_then(|node| self.sources.get_mut(node)) {
            source.acks.insert(log);
        }
    }

    /// Requests the rest of `log` from the sources that have paused it, if the whole claimed range has been
    /// skipped.
    pub fn on_skipped(&mut self, store: &impl StoreView<L>, log: L) {
        if let Entry::Occupied(skip) = self.skips.entry(log)
            && store.log(log).accepted_end >= skip.get().until
        {
            skip.remove().sources.into_iter().for_each(|node| self.request(store, node, log));
        }
    }

    /// Returns the claims that are still unconfirmed, so that the driver verifies them again. Resumes the logs
    /// that have passed their claimed range by other means.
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

    /// Removes the state of a log that is closed and complete.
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

    /// Returns whether [`Self::try_become_relay`] or [`Self::check_progress`] has anything to check.
    pub fn needs_progress_check(&self, store: &impl StoreView<L>) -> bool {
        let is_behind = |&log: &L| self.sources.keys().any(|&node| is_ahead(store, node, log));
        !self.can_relay || self.pulls.keys().any(is_behind)
    }

    /// Switches the source of each pulled log that has stalled.
    pub fn check_progress(&mut self, store: &impl StoreView<L>, now: Duration) {
        let logs: Vec<L> = self.pulls.keys().copied().collect();
        logs.into_iter().for_each(|log| self.step_pull(store, log, now));
    }

    /// Advances the pull of a log, or ends it if no source is ahead.
    fn step_pull(&mut self, store: &impl StoreView<L>, log: L, now: Duration) {
        let candidates: Vec<_> =
            self.sources.keys().filter_map(|&node| candidate(store, node, log)).collect();
        let LogInfo { id, accepted_end, closed, .. } = store.log(log);
        let is_behind = candidates.iter().any(|candidate| candidate.durable_end > accepted_end);
        let is_relay = self.is_relay(store.topology(), id);
        let Some(pull) = self.pulls.get_mut(&log) else { return };
        if closed.is_some_and(|end| accepted_end >= end) || (!is_behind && pull.requested().is_none()) {
            self.pulls.remove(&log);
        } else if is_behind {
            for request in pull.step(now, accepted_end, is_relay, &candidates) {
                self.send_request(store, log, request);
            }
        }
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
            source.requests.push(LogRequest { log: id, from: accepted_end, stop });
        }
    }
}

/// Messages to sources.
impl<L: Copy + Ord> Follower<L> {
    /// Returns the sources with acknowledgements that wait for a tick of the driver's batch timer.
    pub fn lingering(&self) -> impl Iterator<Item = NodeId> {
        self.sources.iter().filter(|(_, source)| source.has_acks()).map(|(&node, _)| node)
    }

    /// Returns whether the driver should call [`Self::poll`] for this source. `is_tick` is true at a tick of
    /// the driver's batch timer.
    pub fn is_due(&self, node: NodeId, now: Duration, is_tick: bool) -> bool {
        let Some(source) = self.sources.get(&node) else { return false };
        let may_ack =
            source.is_urgent || (is_tick && (source.is_due_at_tick || is_linger_over(now, source.sent_at)));
        source.is_status_due
            || source.cursors.is_some()
            || !source.requests.is_empty()
            || (source.has_acks() && may_ack)
    }

    /// Appends the parts of the next message to `out`. The driver must send that message.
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
        if !source.has_acks() {
            (source.is_urgent, source.is_due_at_tick) = (false, false);
        }
    }
}

/// Returns whether `node` has records of `log` that this store has not received.
fn is_ahead<L: Copy>(store: &impl StoreView<L>, node: NodeId, log: L) -> bool {
    store.acknowledged_by(log, node) > store.log(log).accepted_end
}

/// Describes `node` as a possible source of `log`. Returns `None` if it is not a peer.
fn candidate<L: Copy>(store: &impl StoreView<L>, node: NodeId, log: L) -> Option<SourceCandidate> {
    let peer = store.topology().peer(node)?;
    Some(SourceCandidate {
        node,
        durable_end: store.acknowledged_by(log, node),
        is_local: peer.is_local,
        origin: store.log(log).id.node == node,
        round_trip: peer.round_trip,
    })
}
