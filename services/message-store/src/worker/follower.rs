//! The follower side of replication: accepts records that continue a log, acknowledges them once they are
//! durable, and requests missing records from other sources.

mod pull;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use trunkline_ordering::store::{AcceptResult, LogNo, Run, SourceSelector};
use trunkline_types::{Incarnation, Lane, LogId, NodeId};
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::{
    DurableAck, FollowerStatus, LogCursor, LogEnd, LogRecords, LogRequest, ReplicateRequest,
    ReplicateResponse, ReplicationStatus,
};

use super::Worker;
use super::skip::PendingSkips;
use crate::convert;
use crate::stream_queue::StreamTx;

/// The maximum number of cursors, acknowledgements or requests of each kind in one message.
const ENTRIES_MAX: usize = 1_000;

/// A connected store that this store replicates from.
#[derive(Debug)]
struct Source {
    incarnation: Incarnation,
    stream: u64,
    outlet: StreamTx<ReplicateRequest>,
    /// Logs whose cursors have not been sent yet. `None` once all have been sent.
    cursors: Option<VecDeque<LogNo>>,
    /// This follower's status must be sent.
    status_due: bool,
    /// Logs whose durable end must be acknowledged.
    pending_acks: BTreeSet<LogNo>,
    /// The source is waiting for an acknowledgement, so it is sent without waiting for a tick.
    urgent: bool,
    /// The source may be waiting for an acknowledgement, so it is sent at the next tick.
    soon: bool,
    sent_at: Duration,
    /// Acknowledgements for logs that are closed and complete here, but that the source still sends.
    pending_closed_acks: BTreeMap<LogId, u64>,
    /// Logs of which this source, or an earlier stream, has sent records.
    delivered_logs: BTreeSet<LogNo>,
    /// Requests to start or stop sending a log that have not been sent yet.
    wants: Vec<LogRequest>,
    /// The source has announced all the logs in which it was ahead of the cursors.
    announced: bool,
}

impl Source {
    fn has_acknowledgements(&self) -> bool {
        !self.pending_acks.is_empty() || !self.pending_closed_acks.is_empty()
    }
}

/// This store's state as a follower.
#[derive(Debug, Default)]
pub(crate) struct FollowerState {
    sources: BTreeMap<NodeId, Source>,
    /// Peers without a stream to this store. A reconnected sibling stays here until it has caught up.
    down: BTreeSet<NodeId>,
    /// This store has caught up with its siblings since it started, so it can act as relay.
    can_relay: bool,
    /// The status last queued for the sources: `can_relay` and the peers that are down.
    sent_status: Option<(bool, Vec<NodeId>)>,
    /// The source of each log's most recent new records.
    last_source: BTreeMap<LogNo, NodeId>,
    /// Logs of which another store has more records.
    pulls: BTreeMap<LogNo, SourceSelector>,
    /// When this store was last caught up with each peer that it now lags behind.
    behind_since: BTreeMap<NodeId, Duration>,
    /// Ranges that sources have reported as trimmed.
    pub(super) skips: PendingSkips,
}

impl FollowerState {
    /// Queues a request to a source. Does nothing if the source is not connected.
    pub(super) fn request(&mut self, source: NodeId, want: LogRequest) {
        if let Some(source) = self.sources.get_mut(&source) {
            source.wants.push(want);
        }
    }

    /// Returns whether an acknowledgement is waiting for the next tick.
    pub(super) fn needs_tick(&self) -> bool {
        self.sources.values().any(|source| source.has_acknowledgements() && !source.outlet.is_closed())
    }
}

/// Connection handling.
impl Worker {
    pub(super) fn on_source_connected(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        stream: u64,
        outlet: StreamTx<ReplicateRequest>,
    ) {
        let Some(is_local) = self.layout.peer(node).map(|peer| peer.is_local) else { return };
        if let Err(other) = self.check_incarnation(node, incarnation) {
            tracing::debug!(%node, %incarnation, %other, "ignoring a source because another incarnation of it was seen");
            return; // Dropping the sender closes the stream.
        }
        if !is_local {
            self.replication.down.remove(&node);
        }
        let shared = |&log: &LogNo| self.layout.is_replica(node, self.catalog.log(log).log_id.bucket);
        let cursors: VecDeque<LogNo> = self.catalog.all_open_logs().filter(shared).collect();
        // Records from an earlier stream may not be durable yet. The cursor does not cover them, so they need
        // an acknowledgement on this stream.
        let in_flight = |&log: &LogNo| {
            let state = self.catalog.log(log);
            state.accepted_end() > state.durable_end()
                && state.log_id.incarnation != self.ctx.identity.incarnation
        };
        let delivered_logs = cursors.iter().copied().filter(in_flight).collect();
        let source = Source {
            incarnation,
            stream,
            outlet,
            cursors: Some(cursors),
            status_due: true,
            pending_acks: BTreeSet::new(),
            urgent: false,
            soon: false,
            sent_at: Duration::ZERO,
            pending_closed_acks: BTreeMap::new(),
            delivered_logs,
            wants: Vec::new(),
            announced: false,
        };
        self.replication.sources.insert(node, source);
        self.update_follower_status();
    }

    pub(super) fn on_source_disconnected(&mut self, node: NodeId) {
        self.replication.sources.remove(&node);
        self.replication.down.insert(node);
        let now = self.now();
        self.replication.behind_since.entry(node).or_insert(now);
        for pull in self.replication.pulls.values_mut() {
            pull.disconnected(now, node);
        }
        self.update_follower_status();
    }

    /// Recomputes this follower's status, and schedules it for all sources if it has changed.
    pub(super) fn update_follower_status(&mut self) {
        let replication = &mut self.replication;
        for (node, follower) in &self.followers {
            if replication.sources.contains_key(node) && follower.is_relay() {
                replication.down.remove(node);
            }
        }
        let down: Vec<NodeId> = replication.down.iter().copied().collect();
        let status = (replication.can_relay, down);
        if replication.sent_status.as_ref() != Some(&status) {
            replication.sent_status = Some(status);
            replication.sources.values_mut().for_each(|source| source.status_due = true);
        }
    }

    /// Allows this store to act as relay once no reachable sibling is ahead of it.
    fn check_relay(&mut self) {
        if self.replication.can_relay {
            return;
        }
        let replication = &self.replication;
        let caught_up = |node: NodeId| match replication.sources.get(&node) {
            Some(source) => {
                let mut logs = self.catalog.all_open_logs().map(|log| self.catalog.log(log));
                source.announced && logs.all(|log| log.acknowledged_by(node) <= log.accepted_end())
            }
            None => replication.down.contains(&node),
        };
        if self.layout.peers.iter().filter(|peer| peer.is_local).all(|peer| caught_up(peer.node)) {
            self.replication.can_relay = true;
            self.update_follower_status();
        }
    }
}

/// Messages from sources.
impl Worker {
    pub(super) fn on_source_frame(
        &mut self,
        node: NodeId,
        stream: u64,
        frame: ReplicateResponse,
        permit: OwnedSemaphorePermit,
    ) {
        if self.replication.sources.get(&node).is_none_or(|source| source.stream != stream) {
            return;
        }
        if let Err(malformed) = self.apply_source_frame(node, frame) {
            tracing::warn!(%node, %malformed, "closing the stream from a source after a malformed message");
            self.replication.sources.remove(&node); // The stream closes and its task reconnects.
        }
        self.batcher.hold_permit(permit);
    }

    fn apply_source_frame(&mut self, node: NodeId, frame: ReplicateResponse) -> Result<(), Malformed> {
        if let Some(reason) = frame.rejected.and_then(|refused| refused.reason) {
            self.on_rejected(node, reason);
            return Ok(());
        }
        for end in frame.ends {
            self.on_log_announced(node, end)?;
        }
        if frame.announced
            && let Some(source) = self.replication.sources.get_mut(&node)
        {
            source.announced = true;
            self.on_origin_reconnected(node);
        }
        for records in frame.records {
            self.accept_records(node, records)?;
        }
        for skip in frame.skips {
            self.on_skip(node, skip)?;
        }
        if !self.replication.can_relay {
            self.check_relay();
        }
        Ok(())
    }

    /// Finds or opens the log that a source refers to. Returns `None` if this store must not replicate it.
    pub(super) fn open_replicated_log(
        &mut self,
        name: LogId,
        predecessor: Option<trunkline_wire::internal::Predecessor>,
    ) -> Option<LogNo> {
        // This incarnation never replicates its own logs.
        let (own, incarnation) = (name.node == self.me(), self.ctx.identity.incarnation);
        if own && name.incarnation.counter >= incarnation.counter && name.incarnation != incarnation {
            self.stop_rolled_back(&format!(
                "a peer has log {name} of this node, but this is incarnation {incarnation}"
            ));
        }
        let closed = self.catalog.is_closed_and_complete(&name);
        if (own && name.incarnation == incarnation) || closed || !self.catalog.is_replica_of(name.bucket) {
            return None;
        }
        self.incarnations.observe(name.node, name.incarnation);
        let mut rows = Vec::new();
        let log = self.catalog.open_log(name, convert::predecessor(predecessor), &mut rows);
        self.batcher.add_rows(&self.catalog, rows);
        Some(log)
    }

    /// Handles a source's announcement of a log's durable end, and pulls the log if it is ahead.
    fn on_log_announced(&mut self, node: NodeId, end: LogEnd) -> Result<(), Malformed> {
        let name = convert::log_id(end.log)?;
        let source_end = number(end.end, "end")?;
        let Some(log) = self.open_replicated_log(name, end.predecessor) else { return Ok(()) };
        if let Some(counter) = self.replication.sources.get(&node).map(|source| source.incarnation.counter) {
            self.record_peer_progress(node, counter, log, source_end);
        }
        let now = self.now();
        let accepted = self.catalog.log(log).accepted_end();
        if source_end > accepted && self.catalog.log(log).closed.is_none_or(|closed| accepted < closed) {
            self.replication.pulls.entry(log).or_insert_with(|| SourceSelector::new(now, accepted));
            self.step_pull(log);
        }
        Ok(())
    }

    fn accept_records(&mut self, node: NodeId, mut sent: LogRecords) -> Result<(), Malformed> {
        let name = convert::log_id(sent.log)?;
        let end = number(sent.from, "from")? + sent.records.len() as u64;
        if sent.from == 0 {
            return Err(Malformed("from"));
        }
        let Some(log) = self.open_replicated_log(name, sent.predecessor) else {
            self.acknowledge_closed(node, name, end);
            return Ok(());
        };
        let runs = sent.records.iter().map(convert::record_run).collect::<Result<Vec<Run>, _>>()?;
        if runs.iter().any(|run| run.topic.bucket() != name.bucket) {
            return Err(Malformed("record.topic_id"));
        }
        if let Some(counter) = self.replication.sources.get(&node).map(|source| source.incarnation.counter) {
            self.advance_send_cursor(node, counter, log, end);
        }
        let admitted = self.admissible_records(node, log, sent.from, &sent.records)?;
        if admitted == 0 && !sent.records.is_empty() {
            return Ok(()); // Too many records are waiting for payloads.
        }
        sent.records.truncate(admitted);
        match self.catalog.accept(log, sent.from, &runs[..admitted]) {
            AcceptResult::Gap { next } => match self.replication.skips.get_mut(&log) {
                // The gap is reported as trimmed, so do not request it. The records after it are requested
                // once it has been skipped.
                Some(skip) => {
                    skip.sources.insert(node);
                }
                None => self
                    .replication
                    .request(node, LogRequest { log: Some(name.into()), from: next, stop: false }),
            },
            AcceptResult::New(new) => {
                let skip = usize::try_from(new.start - sent.from).unwrap_or(usize::MAX);
                let fresh = sent.records.into_iter().zip(runs).skip(skip);
                for (seq, (record, run)) in new.clone().zip(fresh) {
                    self.metrics.replicated_in.inc();
                    if name.lane == Lane::LARGE {
                        self.await_payload(node, log, seq, record, run);
                    } else {
                        self.store_record(log, seq, &record, run);
                    }
                }
                self.on_records_received(node, log, new.is_empty());
            }
        }
        Ok(())
    }

    /// Tells a source to stop sending a log, if that log is closed and complete here.
    pub(super) fn acknowledge_closed(&mut self, node: NodeId, log: LogId, end: u64) {
        if let Some(source) = self.replication.sources.get_mut(&node)
            && self.catalog.is_closed_and_complete(&log)
        {
            source.pending_closed_acks.insert(log, end);
        }
    }

    /// Updates acknowledgements and pulls after records arrived from a source. `is_repeat` is true if none of
    /// them were new.
    fn on_records_received(&mut self, node: NodeId, log: LogNo, is_repeat: bool) {
        if let Some(source) = self.replication.sources.get_mut(&node) {
            // Acknowledge the first records too, because no cursor may have reported what was already here.
            let first = source.delivered_logs.insert(log);
            if first || is_repeat {
                source.pending_acks.insert(log);
            }
            // Send this before the write, so that the source can detect it if this store loses earlier data.
            source.urgent |= first;
        }
        if !is_repeat {
            let before = self.replication.last_source.insert(log, node);
            if before != Some(node) {
                self.log_source_change(log, before, node);
            }
        }
        let now = self.now();
        let Some(candidate) = self.candidate(node, log) else { return };
        let accepted = self.catalog.log(log).accepted_end();
        let Some(pull) = self.replication.pulls.get_mut(&log) else { return };
        let stop = pull.delivered(now, accepted, &candidate);
        self.send_pull_request(log, stop);
    }

    fn log_source_change(&self, log: LogNo, before: Option<NodeId>, current: NodeId) {
        let is_local = |node: NodeId| self.layout.peer(node).is_some_and(|peer| peer.is_local);
        let name = self.catalog.log(log).log_id;
        let (origin, boot) = (name.node, name.incarnation.counter);
        let (was_near, is_near) = (before.map(is_local), is_local(current));
        tracing::debug!(log = %name, %origin, boot, holder = %current, ?was_near, is_near, "a log comes another way");
    }

    /// Schedules an acknowledgement of the log's durable end to every source that sends the log.
    pub(super) fn acknowledge(&mut self, log: LogNo) {
        let Some(name) = self.catalog.get(log).map(|log| log.log_id) else { return };
        let is_local = self.layout.is_local(name.node);
        // LOCAL waits for the coordinator's sibling, or for other stores if there is no sibling. EVERYWHERE
        // waits for all stores, but tolerates a short delay.
        let soon = is_local || !self.layout.has_sibling(name.node, name.bucket, &self.replication.down);
        for (&node, source) in &mut self.replication.sources {
            if source.delivered_logs.contains(&log) {
                source.pending_acks.insert(log);
                source.urgent |= is_local && node == name.node;
                source.soon |= soon;
            }
        }
    }

    /// Removes the follower state of a closed and complete log.
    pub(super) fn forget_replicated(&mut self, log: LogNo) {
        self.replication.last_source.remove(&log);
        self.replication.pulls.remove(&log);
        self.replication.skips.remove(&log);
        for source in self.replication.sources.values_mut() {
            source.delivered_logs.remove(&log);
            source.pending_acks.remove(&log);
            source.cursors.iter_mut().for_each(|cursors| cursors.retain(|other| *other != log));
        }
    }

    /// Schedules an acknowledgement to the log's source, to pass on the progress of another datacenter.
    pub(super) fn notify_source(&mut self, log: LogNo) {
        if let Some(peer) = self.replication.last_source.get(&log)
            && let Some(source) = self.replication.sources.get_mut(peer)
        {
            source.pending_acks.insert(log);
        }
    }
}

/// Messages to sources.
impl Worker {
    pub(super) fn flush_sources(&mut self) {
        let nodes: Vec<NodeId> = self.replication.sources.keys().copied().collect();
        let now = self.now();
        for node in nodes {
            while self.send_to_source(node, now) {}
        }
    }

    /// Sends one message if one is due and the stream has capacity. Returns whether it did.
    fn send_to_source(&mut self, node: NodeId, now: Duration) -> bool {
        let Some(source) = self.replication.sources.get_mut(&node) else { return false };
        let may_send = source.urgent
            || (source.soon && self.flush_timer.is_tick())
            || self.flush_timer.is_linger_over(now, source.sent_at);
        let due = source.status_due
            || source.cursors.is_some()
            || !source.wants.is_empty()
            || (source.has_acknowledgements() && may_send);
        if !due || !source.outlet.has_capacity() {
            return false;
        }
        source.sent_at = now;
        let mut frame = ReplicateRequest::default();
        if std::mem::take(&mut source.status_due)
            && let Some((relay, down)) = &self.replication.sent_status
        {
            let lost = down.iter().map(|node| node.0).collect();
            frame.status = Some(FollowerStatus { can_relay: *relay, unreachable: lost });
        }
        if let Some(cursors) = &mut source.cursors {
            for log in cursors.drain(..cursors.len().min(ENTRIES_MAX)) {
                let state = self.catalog.log(log);
                let (next, on_disk) = (state.accepted_end(), state.durable_end());
                frame.cursors.push(LogCursor { log: Some(state.log_id.into()), next, on_disk });
            }
            frame.cursors_done = cursors.is_empty();
        }
        if frame.cursors_done {
            source.cursors = None;
        }
        let wants = source.wants.len().min(ENTRIES_MAX);
        frame.requests = source.wants.drain(..wants).collect();
        let mut acknowledged = Vec::new();
        while acknowledged.len() < ENTRIES_MAX
            && let Some(log) = source.pending_acks.pop_first()
        {
            acknowledged.push(log);
        }
        let closed = std::iter::from_fn(|| source.pending_closed_acks.pop_first()).take(ENTRIES_MAX);
        frame.on_disk.extend(closed.map(|(log, end)| DurableAck {
            log: Some(log.into()),
            end,
            other_datacenters: Vec::new(),
            closed: true,
        }));
        let more = source.has_acknowledgements();
        (source.urgent, source.soon) = (source.urgent && more, source.soon && more);
        frame.on_disk.extend(acknowledged.into_iter().map(|log| self.acknowledgement(log, node)));
        if let Some(source) = self.replication.sources.get(&node) {
            source.outlet.send(frame);
        }
        true
    }

    fn acknowledgement(&self, log: LogNo, source: NodeId) -> DurableAck {
        let state = self.catalog.log(log);
        DurableAck {
            log: Some(state.log_id.into()),
            end: state.durable_end(),
            other_datacenters: self.remote_ends(log, source),
            closed: state.is_complete(),
        }
    }

    /// Returns how far this store lags behind each peer's own origin logs.
    pub(super) fn replication_status(&mut self) -> Vec<ReplicationStatus> {
        let now = self.now();
        let mut behind: BTreeMap<NodeId, u64> = BTreeMap::new();
        for log in self.catalog.all_open_logs() {
            let state = self.catalog.log(log);
            let peer_end = state.acknowledged_by(state.log_id.node).max(state.accepted_end());
            *behind.entry(state.log_id.node).or_default() += peer_end.saturating_sub(state.durable_end());
        }
        let mut status = Vec::new();
        for peer in &self.layout.peers {
            let records_behind = behind.get(&peer.node).copied().unwrap_or(0);
            let source = self.replication.sources.get(&peer.node);
            // Until a peer has announced its logs, this store cannot assume that it has caught up.
            let since = match records_behind {
                0 if source.is_some_and(|source| source.announced) => {
                    self.replication.behind_since.remove(&peer.node);
                    now
                }
                _ => *self.replication.behind_since.entry(peer.node).or_insert(now),
            };
            status.push(ReplicationStatus {
                from: peer.node.0,
                from_datacenter: self.layout.datacenter_name(peer.datacenter).to_owned(),
                connected: source.is_some(),
                records_behind,
                behind_ms: u64::try_from(now.saturating_sub(since).as_millis()).unwrap_or(u64::MAX),
            });
        }
        status
    }
}
