//! The source side of replication: tracks what each follower has and sends it the rest.
//!
//! New records are sent first. Catch-up gets a bounded share, and the total of unacknowledged bytes is
//! bounded too.

mod announcements;
mod choose;
mod frames;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use trunkline_ordering::store::LogNo;
use trunkline_types::{Incarnation, NodeId};
use trunkline_wire::convert::number;
use trunkline_wire::internal::{
    DurableAck, FollowerStatus, LogCursor, LogRequest, LogSkip, Record, ReplicateRequest, ReplicateResponse,
    replicate_rejected,
};

use self::announcements::Announcements;
use super::Worker;
use super::identity::{self, FollowerError};
use crate::convert;
use crate::keys::PeerProgress;
use crate::stream_queue::StreamTx;

/// A follower that is more than this many records behind in a log is catching up on it.
const FRESH_RECORDS_MAX: u64 = 512;
/// The minimum time without acknowledgements after which a follower counts as stalled.
const STALL_MIN: Duration = Duration::from_millis(200);

/// The replication state of one log for one follower.
#[derive(Clone, Copy, Debug)]
struct SendState {
    /// The next sequence to send. The follower has, or has been sent, all earlier ones.
    next: u64,
    /// The follower has requested this log.
    requested: bool,
    /// The log is in the follower's fresh or catch-up queue.
    queued: bool,
    /// The follower was sent a skip up to `next`. Sending pauses until it has verified the skip and requests
    /// the rest, because records sent earlier would only use up the window of other logs.
    awaits_skip: bool,
}

impl Default for SendState {
    fn default() -> Self {
        Self { next: 1, requested: false, queued: false, awaits_skip: false }
    }
}

/// A range of records that was sent and is not yet acknowledged.
#[derive(Debug)]
struct InFlightRange {
    end: u64,
    bytes: usize,
    catch_up: bool,
}

/// A connected store that replicates from this one.
#[derive(Debug)]
pub(crate) struct Follower {
    pub(super) incarnation: Incarnation,
    stream: u64,
    tx: StreamTx<ReplicateResponse>,
    datacenter: u16,
    is_local: bool,
    round_trip: Duration,
    /// The follower has sent all its cursors.
    ready: bool,
    /// The follower has caught up with its siblings and can act as relay.
    can_relay: bool,
    /// The follower has sent its status on this stream.
    pub(super) status_known: bool,
    /// The stores that the follower cannot replicate from.
    unreachable: Vec<NodeId>,
    logs: BTreeMap<LogNo, SendState>,
    /// Logs with a few new records to send.
    fresh: VecDeque<LogNo>,
    /// A log in `fresh` must be sent immediately. Otherwise they piggyback on another message or wait for a
    /// tick.
    urgent: bool,
    sent_at: Duration,
    /// Logs on which the follower is catching up.
    catch_up_queue: VecDeque<LogNo>,
    /// The log that is being read from disk for this follower.
    loading: Option<LogNo>,
    /// Records read from disk and not sent yet, with their log and first sequence.
    loaded: Option<(LogNo, u64, Vec<Record>)>,
    announcements: Announcements,
    /// Trimmed ranges to send in place of their records.
    skips: Vec<LogSkip>,
    in_flight: BTreeMap<LogNo, VecDeque<InFlightRange>>,
    in_flight_bytes: usize,
    catch_up_bytes: usize,
    progress_at: Duration,
}

impl Follower {
    /// Returns whether the follower is connected and can act as relay.
    pub(super) fn is_relay(&self) -> bool {
        self.can_relay && !self.tx.is_closed()
    }

    fn acknowledged(&mut self, log: LogNo, end: u64, now: Duration) {
        let Some(sent) = self.in_flight.get_mut(&log) else { return };
        while let Some(first) = sent.front().filter(|first| first.end <= end) {
            self.in_flight_bytes -= first.bytes;
            self.catch_up_bytes -= if first.catch_up { first.bytes } else { 0 };
            self.progress_at = now;
            sent.pop_front();
        }
        if sent.is_empty() {
            self.in_flight.remove(&log);
        }
    }

    fn sent(&mut self, log: LogNo, end: u64, bytes: usize, catch_up: bool, now: Duration) {
        if self.in_flight.is_empty() {
            self.progress_at = now;
        }
        self.in_flight_bytes += bytes;
        self.catch_up_bytes += if catch_up { bytes } else { 0 };
        self.in_flight.entry(log).or_default().push_back(InFlightRange { end, bytes, catch_up });
    }

    /// Returns the next sequence to send of a dequeued log, or `None` if it must not be sent now.
    fn next_to_send(&mut self, log: LogNo) -> Option<u64> {
        let send_state = self.logs.get_mut(&log)?;
        send_state.queued &= !send_state.awaits_skip;
        send_state.queued.then_some(send_state.next)
    }

    fn unqueue(&mut self, log: LogNo) {
        if let Some(send_state) = self.logs.get_mut(&log) {
            send_state.queued = false;
        }
    }

    fn is_stalled(&self, now: Duration) -> bool {
        let timeout = STALL_MIN.max(self.round_trip * 2);
        !self.in_flight.is_empty() && now.saturating_sub(self.progress_at) > timeout
    }
}

/// Connections and messages of followers.
impl Worker {
    pub(super) fn on_follower_connected(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        stream: u64,
        tx: StreamTx<ReplicateResponse>,
    ) {
        let Some(peer) = self.layout.peer(node).cloned() else { return };
        if !self.admit_follower(node, incarnation, &tx) {
            return;
        }
        if !peer.is_local {
            self.on_remote_contact(node);
        }
        let now = self.now();
        let follower = Follower {
            incarnation,
            stream,
            tx,
            datacenter: peer.datacenter,
            is_local: peer.is_local,
            round_trip: peer.round_trip,
            ready: false,
            can_relay: false,
            status_known: false,
            unreachable: Vec::new(),
            logs: BTreeMap::new(),
            fresh: VecDeque::new(),
            urgent: false,
            sent_at: Duration::ZERO,
            catch_up_queue: VecDeque::new(),
            loading: None,
            loaded: None,
            announcements: Announcements::default(),
            skips: Vec::new(),
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            catch_up_bytes: 0,
            progress_at: now,
        };
        self.followers.insert(node, follower);
    }

    pub(super) fn on_follower_frame(&mut self, node: NodeId, stream: u64, frame: ReplicateRequest) {
        if self.followers.get(&node).is_none_or(|follower| follower.stream != stream) {
            return;
        }
        match self.apply_follower_frame(node, frame) {
            Ok(()) => return,
            Err(FollowerError::Malformed(malformed)) => {
                tracing::warn!(%node, %malformed, "closing a follower's stream after a malformed message");
            }
            Err(FollowerError::RolledBack(behind)) => {
                if let Some(follower) = self.followers.get(&node) {
                    identity::reject(&follower.tx, replicate_rejected::Reason::DiskBehind(behind));
                }
            }
        }
        self.remove_follower(node);
    }

    fn apply_follower_frame(&mut self, node: NodeId, frame: ReplicateRequest) -> Result<(), FollowerError> {
        for cursor in frame.cursors {
            self.on_follower_cursor(node, cursor)?;
        }
        for on_disk in frame.on_disk {
            self.on_follower_ack(node, on_disk)?;
        }
        for want in frame.requests {
            self.on_follower_request(node, want)?;
        }
        if let Some(status) = frame.status {
            self.on_follower_status(node, status);
        }
        if frame.cursors_done {
            self.on_follower_ready(node);
        }
        Ok(())
    }

    fn on_follower_cursor(&mut self, node: NodeId, cursor: LogCursor) -> Result<(), FollowerError> {
        let name = convert::log_id(cursor.log)?;
        let (next, on_disk) = (number(cursor.next, "next")?, number(cursor.on_disk, "on_disk")?);
        let Some(log) = self.catalog.find_log(&name) else { return Ok(()) };
        if let Some(follower) = self.followers.get_mut(&node) {
            follower.logs.insert(log, SendState { next: next.max(1), ..SendState::default() });
        }
        self.on_follower_durable_end(node, log, on_disk)
    }

    fn on_follower_ack(&mut self, node: NodeId, on_disk: DurableAck) -> Result<(), FollowerError> {
        let name = convert::log_id(on_disk.log)?;
        let end = number(on_disk.end, "end")?;
        let Some(log) = self.catalog.find_log(&name) else { return Ok(()) };
        let now = self.now();
        if let Some(follower) = self.followers.get_mut(&node) {
            follower.acknowledged(log, end, now);
        }
        for elsewhere in on_disk.other_datacenters {
            let end = number(elsewhere.end, "elsewhere.end")?;
            if let Some(datacenter) = self.layout.datacenter_index(&elsewhere.datacenter)
                && self.catalog.log_mut(log).record_datacenter_ack(datacenter, end)
            {
                self.on_datacenter_progress(log, datacenter);
            }
        }
        if on_disk.closed {
            // The follower dropped the records beyond the closed log's end. That is not data loss, and `end`
            // may exceed what it has.
            let counter = self.followers.get(&node).map_or(0, |follower| follower.incarnation.counter);
            self.advance_send_cursor(node, counter, log, end);
            return Ok(());
        }
        self.on_follower_durable_end(node, log, end)
    }

    /// Handles a follower's durable end of a log that is open there, and checks it for a rollback.
    fn on_follower_durable_end(&mut self, node: NodeId, log: LogNo, end: u64) -> Result<(), FollowerError> {
        let Some(incarnation) = self.followers.get(&node).map(|follower| follower.incarnation) else {
            return Ok(());
        };
        if let Some(behind) = self.detect_rollback(node, incarnation, log, end) {
            return Err(FollowerError::RolledBack(behind));
        }
        self.record_peer_progress(node, incarnation.counter, log, end);
        Ok(())
    }

    /// Records a peer's durable end of a log. `counter` is the peer's incarnation counter.
    pub(super) fn record_peer_progress(&mut self, node: NodeId, counter: u32, log: LogNo, end: u64) {
        let Some(datacenter) = self.layout.peer(node).map(|peer| peer.datacenter) else { return };
        if end > self.catalog.log(log).acknowledged_by(node) {
            self.batcher.peer_progress(node, PeerProgress { counter, log, end });
        }
        if self.catalog.log_mut(log).record_store_ack(node, counter, datacenter, end) {
            self.on_datacenter_progress(log, datacenter);
        }
        self.advance_send_cursor(node, counter, log, end);
        self.on_replica_progress(log);
    }

    /// Handles progress of a log in a datacenter. Unless this store is the log's coordinator, it passes the
    /// progress on to the log's source, toward the coordinator.
    fn on_datacenter_progress(&mut self, log: LogNo, datacenter: u16) {
        if datacenter == self.layout.local_datacenter {
            return;
        }
        if self.catalog.log(log).log_id.node == self.me() {
            self.on_remote_progress(log);
            self.on_replica_progress(log);
        } else {
            self.notify_source(log);
        }
    }

    /// Avoids sending records below `end` to this incarnation of a follower, because it has them or does not
    /// need them.
    pub(super) fn advance_send_cursor(&mut self, node: NodeId, counter: u32, log: LogNo, end: u64) {
        if let Some(follower) = self.followers.get_mut(&node)
            && follower.incarnation.counter == counter
        {
            let send_state = follower.logs.entry(log).or_default();
            send_state.next = send_state.next.max(end);
        }
    }

    /// Removes the source state of a closed and complete log.
    pub(super) fn forget_served(&mut self, log: LogNo) {
        let now = self.now();
        for follower in self.followers.values_mut() {
            follower.acknowledged(log, u64::MAX, now);
            follower.logs.remove(&log);
            follower.announcements.remove(log);
        }
    }

    fn on_follower_request(&mut self, node: NodeId, want: LogRequest) -> Result<(), FollowerError> {
        let name = convert::log_id(want.log)?;
        let from = number(want.from, "from")?;
        let Some(log) = self.catalog.find_log(&name) else { return Ok(()) };
        let now = self.now();
        let Some(follower) = self.followers.get_mut(&node) else { return Ok(()) };
        let send_state = follower.logs.entry(log).or_default();
        send_state.requested = !want.stop;
        if !want.stop {
            (send_state.next, send_state.awaits_skip) = (from.max(1), false);
            follower.acknowledged(log, u64::MAX, now);
            self.offer(node, log);
        }
        Ok(())
    }

    fn on_follower_status(&mut self, node: NodeId, status: FollowerStatus) {
        let Some(follower) = self.followers.get_mut(&node) else { return };
        let unreachable: Vec<NodeId> = status.unreachable.into_iter().map(NodeId).collect();
        let newly_unreachable: Vec<NodeId> = unreachable
            .iter()
            .copied()
            .filter(|unreachable| !follower.unreachable.contains(unreachable))
            .collect();
        (follower.can_relay, follower.status_known, follower.unreachable) =
            (status.can_relay, true, unreachable);
        if follower.ready {
            self.offer_all(node);
            self.announce_where(node, |worker, log| {
                newly_unreachable.contains(&worker.catalog.log(log).log_id.node)
            });
        }
        self.update_follower_status();
    }

    fn on_follower_ready(&mut self, node: NodeId) {
        if let Some(follower) = self.followers.get_mut(&node) {
            follower.ready = true;
            follower.announcements.begin();
        }
        self.offer_all(node);
        self.announce_where(node, |_, _| true);
    }

    /// Removes a follower whose stream has ended. If it is in another datacenter, announces this store's logs
    /// to its siblings so that they can pull them.
    pub(super) fn remove_follower(&mut self, node: NodeId) {
        let Some(removed) = self.followers.remove(&node) else { return };
        if removed.is_local {
            return self.update_follower_status();
        }
        let me = self.me();
        self.announce_to_siblings_of(node, removed.datacenter, |worker, log| {
            worker.catalog.log(log).log_id.node == me
        });
    }

    pub(super) fn remove_closed_followers(&mut self) {
        let closed = self.followers.iter().filter(|(_, follower)| follower.tx.is_closed());
        let disconnected: Vec<NodeId> = closed.map(|(&node, _)| node).collect();
        for node in disconnected {
            self.remove_follower(node);
        }
    }
}
