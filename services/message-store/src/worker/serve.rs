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
use trunkline_types::{Boot, NodeId};
use trunkline_wire::convert::number;
use trunkline_wire::internal::{
    FollowRequest, FollowResponse, LogCursor, LogSkip, OnDisk, Record, Standing, Want, follow_refused,
};

use self::announcements::Announcements;
use super::Worker;
use super::identity::{self, Unfollowed};
use crate::convert;
use crate::keys::PeerProgress;
use crate::outlet::Outlet;

/// A follower that is more than this many records behind in a log is catching up on it.
const FRESH_RECORDS_MAX: u64 = 512;
/// The minimum time without acknowledgements after which a follower counts as stalled.
const STALL_MIN: Duration = Duration::from_millis(200);

/// The replication state of one log for one follower.
#[derive(Clone, Copy, Debug)]
struct Serve {
    /// The next sequence to send. The follower has, or has been sent, all earlier ones.
    next: u64,
    /// The follower has requested this log.
    wanted: bool,
    /// The log is in the follower's fresh or catch-up queue.
    queued: bool,
    /// The follower was sent a skip up to `next`. Sending pauses until it has verified the skip and requests
    /// the rest, because records sent earlier would only use up the window of other logs.
    passes_over: bool,
}

impl Default for Serve {
    fn default() -> Self {
        Self { next: 1, wanted: false, queued: false, passes_over: false }
    }
}

/// A range of records that was sent and is not yet acknowledged.
#[derive(Debug)]
struct UnderWay {
    end: u64,
    bytes: usize,
    catch_up: bool,
}

/// A connected store that replicates from this one.
#[derive(Debug)]
pub(crate) struct Follower {
    pub(super) boot: Boot,
    stream: u64,
    outlet: Outlet<FollowResponse>,
    datacenter: u16,
    near: bool,
    round_trip: Duration,
    /// The follower has sent all its cursors.
    ready: bool,
    /// The follower has caught up with its siblings and can act as relay.
    relay: bool,
    /// The follower has sent its status on this stream.
    pub(super) standing_known: bool,
    /// The stores that the follower cannot replicate from.
    lost: Vec<NodeId>,
    logs: BTreeMap<LogNo, Serve>,
    /// Logs with a few new records to send.
    fresh: VecDeque<LogNo>,
    /// A log in `fresh` must be sent immediately. Otherwise they piggyback on another message or wait for a
    /// tick.
    urgent: bool,
    sent_at: Duration,
    /// Logs on which the follower is catching up.
    behind: VecDeque<LogNo>,
    /// The log that is being read from disk for this follower.
    loading: Option<LogNo>,
    /// Records read from disk and not sent yet, with their log and first sequence.
    loaded: Option<(LogNo, u64, Vec<Record>)>,
    announcements: Announcements,
    /// Trimmed ranges to send in place of their records.
    skips: Vec<LogSkip>,
    under_way: BTreeMap<LogNo, VecDeque<UnderWay>>,
    under_way_bytes: usize,
    catch_up_bytes: usize,
    progress_at: Duration,
}

impl Follower {
    /// Returns whether the follower is connected and can act as relay.
    pub(super) fn is_relay(&self) -> bool {
        self.relay && !self.outlet.is_closed()
    }

    fn acknowledged(&mut self, log: LogNo, end: u64, now: Duration) {
        let Some(sent) = self.under_way.get_mut(&log) else { return };
        while let Some(first) = sent.front().filter(|first| first.end <= end) {
            self.under_way_bytes -= first.bytes;
            self.catch_up_bytes -= if first.catch_up { first.bytes } else { 0 };
            self.progress_at = now;
            sent.pop_front();
        }
        if sent.is_empty() {
            self.under_way.remove(&log);
        }
    }

    fn sent(&mut self, log: LogNo, end: u64, bytes: usize, catch_up: bool, now: Duration) {
        if self.under_way.is_empty() {
            self.progress_at = now;
        }
        self.under_way_bytes += bytes;
        self.catch_up_bytes += if catch_up { bytes } else { 0 };
        self.under_way.entry(log).or_default().push_back(UnderWay { end, bytes, catch_up });
    }

    /// Returns the next sequence to send of a dequeued log, or `None` if it must not be sent now.
    fn next_of(&mut self, log: LogNo) -> Option<u64> {
        let serve = self.logs.get_mut(&log)?;
        serve.queued &= !serve.passes_over;
        serve.queued.then_some(serve.next)
    }

    fn unqueue(&mut self, log: LogNo) {
        if let Some(serve) = self.logs.get_mut(&log) {
            serve.queued = false;
        }
    }

    fn is_stalled(&self, now: Duration) -> bool {
        let patience = STALL_MIN.max(self.round_trip * 2);
        !self.under_way.is_empty() && now.saturating_sub(self.progress_at) > patience
    }
}

/// Connections and messages of followers.
impl Worker {
    pub(super) fn follower_up(
        &mut self,
        node: NodeId,
        boot: Boot,
        stream: u64,
        outlet: Outlet<FollowResponse>,
    ) {
        let Some(peer) = self.layout.peer(node).cloned() else { return };
        if !self.admits(node, boot, &outlet) {
            return;
        }
        if !peer.near {
            self.contact(node);
        }
        let now = self.now();
        let follower = Follower {
            boot,
            stream,
            outlet,
            datacenter: peer.datacenter,
            near: peer.near,
            round_trip: peer.round_trip,
            ready: false,
            relay: false,
            standing_known: false,
            lost: Vec::new(),
            logs: BTreeMap::new(),
            fresh: VecDeque::new(),
            urgent: false,
            sent_at: Duration::ZERO,
            behind: VecDeque::new(),
            loading: None,
            loaded: None,
            announcements: Announcements::default(),
            skips: Vec::new(),
            under_way: BTreeMap::new(),
            under_way_bytes: 0,
            catch_up_bytes: 0,
            progress_at: now,
        };
        self.followers.insert(node, follower);
    }

    pub(super) fn follower_frame(&mut self, node: NodeId, stream: u64, frame: FollowRequest) {
        if self.followers.get(&node).is_none_or(|follower| follower.stream != stream) {
            return;
        }
        match self.take_follower_frame(node, frame) {
            Ok(()) => return,
            Err(Unfollowed::Malformed(malformed)) => {
                tracing::warn!(%node, %malformed, "closing a follower's stream after a malformed message");
            }
            Err(Unfollowed::Behind(behind)) => {
                if let Some(follower) = self.followers.get(&node) {
                    identity::refuse(&follower.outlet, follow_refused::Why::DiskBehind(behind));
                }
            }
        }
        self.follower_gone(node);
    }

    fn take_follower_frame(&mut self, node: NodeId, frame: FollowRequest) -> Result<(), Unfollowed> {
        for cursor in frame.cursors {
            self.follower_cursor(node, cursor)?;
        }
        for on_disk in frame.on_disk {
            self.follower_on_disk(node, on_disk)?;
        }
        for want in frame.wants {
            self.follower_wants(node, want)?;
        }
        if let Some(standing) = frame.standing {
            self.follower_standing(node, standing);
        }
        if frame.cursors_done {
            self.follower_ready(node);
        }
        Ok(())
    }

    fn follower_cursor(&mut self, node: NodeId, cursor: LogCursor) -> Result<(), Unfollowed> {
        let name = convert::log_name(cursor.log)?;
        let (next, on_disk) = (number(cursor.next, "next")?, number(cursor.on_disk, "on_disk")?);
        let Some(log) = self.catalog.find_log(&name) else { return Ok(()) };
        if let Some(follower) = self.followers.get_mut(&node) {
            follower.logs.insert(log, Serve { next: next.max(1), ..Serve::default() });
        }
        self.follower_has(node, log, on_disk)
    }

    fn follower_on_disk(&mut self, node: NodeId, on_disk: OnDisk) -> Result<(), Unfollowed> {
        let name = convert::log_name(on_disk.log)?;
        let end = number(on_disk.end, "end")?;
        let Some(log) = self.catalog.find_log(&name) else { return Ok(()) };
        let now = self.now();
        if let Some(follower) = self.followers.get_mut(&node) {
            follower.acknowledged(log, end, now);
        }
        for elsewhere in on_disk.elsewhere {
            let end = number(elsewhere.end, "elsewhere.end")?;
            if let Some(datacenter) = self.layout.datacenter_named(&elsewhere.datacenter)
                && self.catalog.log_mut(log).stored_in(datacenter, end)
            {
                self.datacenter_moved(log, datacenter);
            }
        }
        if on_disk.closed {
            // The follower dropped the records beyond the closed log's end. That is not data loss, and `end`
            // may exceed what it has.
            let counter = self.followers.get(&node).map_or(0, |follower| follower.boot.counter);
            self.is_there(node, counter, log, end);
            return Ok(());
        }
        self.follower_has(node, log, end)
    }

    /// Handles a follower's durable end of a log that is open there, and checks it for a rollback.
    fn follower_has(&mut self, node: NodeId, log: LogNo, end: u64) -> Result<(), Unfollowed> {
        let Some(boot) = self.followers.get(&node).map(|follower| follower.boot) else { return Ok(()) };
        if let Some(behind) = self.has_lost(node, boot, log, end) {
            return Err(Unfollowed::Behind(behind));
        }
        self.peer_has(node, boot.counter, log, end);
        Ok(())
    }

    /// Records a peer's durable end of a log. `counter` is the peer's incarnation counter.
    pub(super) fn peer_has(&mut self, node: NodeId, counter: u32, log: LogNo, end: u64) {
        let Some(datacenter) = self.layout.peer(node).map(|peer| peer.datacenter) else { return };
        if end > self.catalog.log(log).at(node) {
            self.commit.peer_progress(node, PeerProgress { counter, log, end });
        }
        if self.catalog.log_mut(log).stored_at(node, counter, datacenter, end) {
            self.datacenter_moved(log, datacenter);
        }
        self.is_there(node, counter, log, end);
        self.own_log_moved(log);
    }

    /// Handles progress of a log in a datacenter. Unless this store is the log's coordinator, it passes the
    /// progress on to the log's source, toward the coordinator.
    fn datacenter_moved(&mut self, log: LogNo, datacenter: u16) {
        if datacenter == self.layout.here {
            return;
        }
        if self.catalog.log(log).name.node == self.me() {
            self.progressed_away(log);
            self.own_log_moved(log);
        } else {
            self.tell_source(log);
        }
    }

    /// Avoids sending records below `end` to this incarnation of a follower, because it has them or does not
    /// need them.
    pub(super) fn is_there(&mut self, node: NodeId, counter: u32, log: LogNo, end: u64) {
        if let Some(follower) = self.followers.get_mut(&node)
            && follower.boot.counter == counter
        {
            let serve = follower.logs.entry(log).or_default();
            serve.next = serve.next.max(end);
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

    fn follower_wants(&mut self, node: NodeId, want: Want) -> Result<(), Unfollowed> {
        let name = convert::log_name(want.log)?;
        let from = number(want.from, "from")?;
        let Some(log) = self.catalog.find_log(&name) else { return Ok(()) };
        let now = self.now();
        let Some(follower) = self.followers.get_mut(&node) else { return Ok(()) };
        let serve = follower.logs.entry(log).or_default();
        serve.wanted = !want.stop;
        if !want.stop {
            (serve.next, serve.passes_over) = (from.max(1), false);
            follower.acknowledged(log, u64::MAX, now);
            self.offer(node, log);
        }
        Ok(())
    }

    fn follower_standing(&mut self, node: NodeId, standing: Standing) {
        let Some(follower) = self.followers.get_mut(&node) else { return };
        let lost: Vec<NodeId> = standing.lost.into_iter().map(NodeId).collect();
        let newly: Vec<NodeId> = lost.iter().copied().filter(|lost| !follower.lost.contains(lost)).collect();
        (follower.relay, follower.standing_known, follower.lost) = (standing.relay, true, lost);
        if follower.ready {
            self.offer_all(node);
            self.announce_where(node, |worker, log| newly.contains(&worker.catalog.log(log).name.node));
        }
        self.standing_changed();
    }

    fn follower_ready(&mut self, node: NodeId) {
        if let Some(follower) = self.followers.get_mut(&node) {
            follower.ready = true;
            follower.announcements.begin();
        }
        self.offer_all(node);
        self.announce_where(node, |_, _| true);
    }

    /// Removes a follower whose stream has ended. If it is in another datacenter, announces this store's logs
    /// to its siblings so that they can pull them.
    pub(super) fn follower_gone(&mut self, node: NodeId) {
        let Some(gone) = self.followers.remove(&node) else { return };
        if gone.near {
            return self.standing_changed();
        }
        let me = self.me();
        self.announce_to_siblings_of(node, gone.datacenter, |worker, log| {
            worker.catalog.log(log).name.node == me
        });
    }

    pub(super) fn drop_gone_followers(&mut self) {
        let closed = self.followers.iter().filter(|(_, follower)| follower.outlet.is_closed());
        let gone: Vec<NodeId> = closed.map(|(&node, _)| node).collect();
        for node in gone {
            self.follower_gone(node);
        }
    }
}
