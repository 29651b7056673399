//! The follower side of replication: accepts records that continue a log, acknowledges them once they are
//! durable, and requests missing records from other sources.

mod pull;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use trunkline_ordering::store::{Accepted, LogNo, Pull, Run};
use trunkline_types::{Boot, Lane, LogName, NodeId};
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::{
    FollowRequest, FollowResponse, LogCursor, LogEnd, LogRecords, OnDisk, ReplicationStatus, Standing, Want,
};

use super::Worker;
use super::skip::Skips;
use crate::convert;
use crate::outlet::Outlet;

/// The maximum number of cursors, acknowledgements or requests of each kind in one message.
const ENTRIES_MAX: usize = 1_000;

/// A connected store that this store replicates from.
#[derive(Debug)]
struct Holder {
    boot: Boot,
    stream: u64,
    outlet: Outlet<FollowRequest>,
    /// Logs whose cursors have not been sent yet. `None` once all have been sent.
    cursors: Option<VecDeque<LogNo>>,
    /// This follower's status must be sent.
    standing_due: bool,
    /// Logs whose durable end must be acknowledged.
    acknowledge: BTreeSet<LogNo>,
    /// The source is waiting for an acknowledgement, so it is sent without waiting for a tick.
    urgent: bool,
    /// The source may be waiting for an acknowledgement, so it is sent at the next tick.
    soon: bool,
    sent_at: Duration,
    /// Acknowledgements for logs that are closed and complete here, but that the source still sends.
    acknowledge_closed: BTreeMap<LogName, u64>,
    /// Logs of which this source, or an earlier stream, has sent records.
    delivers: BTreeSet<LogNo>,
    /// Requests to start or stop sending a log that have not been sent yet.
    wants: Vec<Want>,
    /// The source has announced all the logs in which it was ahead of the cursors.
    announced: bool,
}

impl Holder {
    fn has_acknowledgements(&self) -> bool {
        !self.acknowledge.is_empty() || !self.acknowledge_closed.is_empty()
    }
}

/// This store's state as a follower.
#[derive(Debug, Default)]
pub(crate) struct Following {
    holders: BTreeMap<NodeId, Holder>,
    /// Peers without a stream to this store. A reconnected sibling stays here until it has caught up.
    down: BTreeSet<NodeId>,
    /// This store has caught up with its siblings since it started, so it can act as relay.
    relay: bool,
    /// The status last queued for the sources: `can_relay` and the peers that are down.
    said: Option<(bool, Vec<NodeId>)>,
    /// The source of each log's most recent new records.
    sources: BTreeMap<LogNo, NodeId>,
    /// Logs of which another store has more records.
    pulls: BTreeMap<LogNo, Pull>,
    /// When this store was last caught up with each peer that it now lags behind.
    behind_since: BTreeMap<NodeId, Duration>,
    /// Ranges that sources have reported as trimmed.
    pub(super) skips: Skips,
}

impl Following {
    /// Queues a request to a source. Does nothing if the source is not connected.
    pub(super) fn want(&mut self, holder: NodeId, want: Want) {
        if let Some(holder) = self.holders.get_mut(&holder) {
            holder.wants.push(want);
        }
    }

    /// Returns whether an acknowledgement is waiting for the next tick.
    pub(super) fn want_tick(&self) -> bool {
        self.holders.values().any(|holder| holder.has_acknowledgements() && !holder.outlet.is_closed())
    }
}

/// Connection handling.
impl Worker {
    pub(super) fn holder_up(&mut self, node: NodeId, boot: Boot, stream: u64, outlet: Outlet<FollowRequest>) {
        let Some(near) = self.layout.peer(node).map(|peer| peer.near) else { return };
        if let Err(other) = self.is_newest(node, boot) {
            tracing::debug!(%node, %boot, %other, "ignoring a source because another incarnation of it was seen");
            return; // Dropping the sender closes the stream.
        }
        if !near {
            self.following.down.remove(&node);
        }
        let shared = |&log: &LogNo| self.layout.shares(node, self.catalog.log(log).name.bucket);
        let cursors: VecDeque<LogNo> = self.catalog.all_open_logs().filter(shared).collect();
        // Records from an earlier stream may not be durable yet. The cursor does not cover them, so they need
        // an acknowledgement on this stream.
        let under_way = |&log: &LogNo| {
            let known = self.catalog.log(log);
            known.accepted() > known.durable() && known.name.boot != self.host.identity.boot
        };
        let delivers = cursors.iter().copied().filter(under_way).collect();
        let holder = Holder {
            boot,
            stream,
            outlet,
            cursors: Some(cursors),
            standing_due: true,
            acknowledge: BTreeSet::new(),
            urgent: false,
            soon: false,
            sent_at: Duration::ZERO,
            acknowledge_closed: BTreeMap::new(),
            delivers,
            wants: Vec::new(),
            announced: false,
        };
        self.following.holders.insert(node, holder);
        self.standing_changed();
    }

    pub(super) fn holder_down(&mut self, node: NodeId) {
        self.following.holders.remove(&node);
        self.following.down.insert(node);
        let now = self.now();
        self.following.behind_since.entry(node).or_insert(now);
        for pull in self.following.pulls.values_mut() {
            pull.lost(now, node);
        }
        self.standing_changed();
    }

    /// Recomputes this follower's status, and schedules it for all sources if it has changed.
    pub(super) fn standing_changed(&mut self) {
        let following = &mut self.following;
        for (node, follower) in &self.followers {
            if following.holders.contains_key(node) && follower.is_relay() {
                following.down.remove(node);
            }
        }
        let down: Vec<NodeId> = following.down.iter().copied().collect();
        let standing = (following.relay, down);
        if following.said.as_ref() != Some(&standing) {
            following.said = Some(standing);
            following.holders.values_mut().for_each(|holder| holder.standing_due = true);
        }
    }

    /// Allows this store to act as relay once no reachable sibling is ahead of it.
    fn check_relay(&mut self) {
        if self.following.relay {
            return;
        }
        let following = &self.following;
        let caught_up = |node: NodeId| match following.holders.get(&node) {
            Some(holder) => {
                let mut logs = self.catalog.all_open_logs().map(|log| self.catalog.log(log));
                holder.announced && logs.all(|log| log.at(node) <= log.accepted())
            }
            None => following.down.contains(&node),
        };
        if self.layout.peers.iter().filter(|peer| peer.near).all(|peer| caught_up(peer.node)) {
            self.following.relay = true;
            self.standing_changed();
        }
    }
}

/// Messages from sources.
impl Worker {
    pub(super) fn holder_frame(
        &mut self,
        node: NodeId,
        stream: u64,
        frame: FollowResponse,
        permit: OwnedSemaphorePermit,
    ) {
        if self.following.holders.get(&node).is_none_or(|holder| holder.stream != stream) {
            return;
        }
        if let Err(malformed) = self.take_holder_frame(node, frame) {
            tracing::warn!(%node, %malformed, "closing the stream from a source after a malformed message");
            self.following.holders.remove(&node); // The stream closes and its task reconnects.
        }
        self.commit.hold(permit);
    }

    fn take_holder_frame(&mut self, node: NodeId, frame: FollowResponse) -> Result<(), Malformed> {
        if let Some(why) = frame.refused.and_then(|refused| refused.why) {
            self.refused(node, why);
            return Ok(());
        }
        for end in frame.ends {
            self.holder_has(node, end)?;
        }
        if frame.announced
            && let Some(holder) = self.following.holders.get_mut(&node)
        {
            holder.announced = true;
            self.origin_is_back(node);
        }
        for records in frame.records {
            self.take_records(node, records)?;
        }
        for skip in frame.skips {
            self.take_skip(node, skip)?;
        }
        if !self.following.relay {
            self.check_relay();
        }
        Ok(())
    }

    /// Finds or opens the log that a source refers to. Returns `None` if this store must not replicate it.
    pub(super) fn known_log(
        &mut self,
        name: LogName,
        predecessor: Option<trunkline_wire::internal::Predecessor>,
    ) -> Option<LogNo> {
        // This incarnation never replicates its own logs.
        let (own, boot) = (name.node == self.me(), self.host.identity.boot);
        if own && name.boot.counter >= boot.counter && name.boot != boot {
            self.give_up(&format!("a peer has log {name} of this node, but this is incarnation {boot}"));
        }
        let closed = self.catalog.is_closed_and_complete(&name);
        if (own && name.boot == boot) || closed || !self.catalog.holds(name.bucket) {
            return None;
        }
        self.boots.saw(name.node, name.boot);
        let mut rows = Vec::new();
        let log = self.catalog.open_log(name, convert::predecessor(predecessor), &mut rows);
        self.commit.rows(&self.catalog, rows);
        Some(log)
    }

    /// Handles a source's announcement of a log's durable end, and pulls the log if it is ahead.
    fn holder_has(&mut self, node: NodeId, end: LogEnd) -> Result<(), Malformed> {
        let name = convert::log_name(end.log)?;
        let has = number(end.end, "end")?;
        let Some(log) = self.known_log(name, end.predecessor) else { return Ok(()) };
        if let Some(counter) = self.following.holders.get(&node).map(|holder| holder.boot.counter) {
            self.peer_has(node, counter, log, has);
        }
        let now = self.now();
        let accepted = self.catalog.log(log).accepted();
        if has > accepted && self.catalog.log(log).closed.is_none_or(|closed| accepted < closed) {
            self.following.pulls.entry(log).or_insert_with(|| Pull::new(now, accepted));
            self.step_pull(log);
        }
        Ok(())
    }

    fn take_records(&mut self, node: NodeId, mut sent: LogRecords) -> Result<(), Malformed> {
        let name = convert::log_name(sent.log)?;
        let end = number(sent.from, "from")? + sent.records.len() as u64;
        if sent.from == 0 {
            return Err(Malformed("from"));
        }
        let Some(log) = self.known_log(name, sent.predecessor) else {
            self.acknowledge_closed(node, name, end);
            return Ok(());
        };
        let kinds = sent.records.iter().map(convert::kind).collect::<Result<Vec<Run>, _>>()?;
        if kinds.iter().any(|kind| kind.topic.bucket() != name.bucket) {
            return Err(Malformed("record.topic_id"));
        }
        if let Some(counter) = self.following.holders.get(&node).map(|holder| holder.boot.counter) {
            self.is_there(node, counter, log, end);
        }
        let takes = self.takes_large(node, log, sent.from, &sent.records)?;
        if takes == 0 && !sent.records.is_empty() {
            return Ok(()); // Too many records are waiting for payloads.
        }
        sent.records.truncate(takes);
        match self.catalog.accept(log, sent.from, &kinds[..takes]) {
            Accepted::Gap { next } => match self.following.skips.get_mut(&log) {
                // The gap is reported as trimmed, so do not request it. The records after it are requested
                // once it has been skipped.
                Some(skip) => {
                    skip.said_by.insert(node);
                }
                None => self.following.want(node, Want { log: Some(name.into()), from: next, stop: false }),
            },
            Accepted::New(new) => {
                let skip = usize::try_from(new.start - sent.from).unwrap_or(usize::MAX);
                let fresh = sent.records.into_iter().zip(kinds).skip(skip);
                for (seq, (record, kind)) in new.clone().zip(fresh) {
                    self.metrics.followed_in.inc();
                    if name.lane == Lane::LARGE {
                        self.await_payload(node, log, seq, record, kind);
                    } else {
                        self.store(log, seq, &record, kind);
                    }
                }
                self.delivered(node, log, new.is_empty());
            }
        }
        Ok(())
    }

    /// Tells a source to stop sending a log, if that log is closed and complete here.
    pub(super) fn acknowledge_closed(&mut self, node: NodeId, log: LogName, end: u64) {
        if let Some(holder) = self.following.holders.get_mut(&node)
            && self.catalog.is_closed_and_complete(&log)
        {
            holder.acknowledge_closed.insert(log, end);
        }
    }

    /// Updates acknowledgements and pulls after records arrived from a source. `is_repeat` is true if none of
    /// them were new.
    fn delivered(&mut self, node: NodeId, log: LogNo, known: bool) {
        if let Some(holder) = self.following.holders.get_mut(&node) {
            // Acknowledge the first records too, because no cursor may have reported what was already here.
            let first = holder.delivers.insert(log);
            if first || known {
                holder.acknowledge.insert(log);
            }
            // Send this before the write, so that the source can detect it if this store loses earlier data.
            holder.urgent |= first;
        }
        if !known {
            let before = self.following.sources.insert(log, node);
            if before != Some(node) {
                self.comes_another_way(log, before, node);
            }
        }
        let now = self.now();
        let Some(candidate) = self.candidate(node, log) else { return };
        let accepted = self.catalog.log(log).accepted();
        let Some(pull) = self.following.pulls.get_mut(&log) else { return };
        let stop = pull.delivered(now, accepted, &candidate);
        self.ask(log, stop);
    }

    fn comes_another_way(&self, log: LogNo, before: Option<NodeId>, now: NodeId) {
        let near = |node: NodeId| self.layout.peer(node).is_some_and(|peer| peer.near);
        let name = self.catalog.log(log).name;
        let (origin, boot) = (name.node, name.boot.counter);
        let (was_near, is_near) = (before.map(near), near(now));
        tracing::debug!(log = %name, %origin, boot, holder = %now, ?was_near, is_near, "a log comes another way");
    }

    /// Schedules an acknowledgement of the log's durable end to every source that sends the log.
    pub(super) fn acknowledge(&mut self, log: LogNo) {
        let Some(name) = self.catalog.get(log).map(|log| log.name) else { return };
        let near = self.layout.is_near(name.node);
        // LOCAL waits for the coordinator's sibling, or for other stores if there is no sibling. EVERYWHERE
        // waits for all stores, but tolerates a short delay.
        let soon = near || !self.layout.has_sibling(name.node, name.bucket, &self.following.down);
        for (&node, holder) in &mut self.following.holders {
            if holder.delivers.contains(&log) {
                holder.acknowledge.insert(log);
                holder.urgent |= near && node == name.node;
                holder.soon |= soon;
            }
        }
    }

    /// Removes the follower state of a closed and complete log.
    pub(super) fn forget_followed(&mut self, log: LogNo) {
        self.following.sources.remove(&log);
        self.following.pulls.remove(&log);
        self.following.skips.remove(&log);
        for holder in self.following.holders.values_mut() {
            holder.delivers.remove(&log);
            holder.acknowledge.remove(&log);
            holder.cursors.iter_mut().for_each(|cursors| cursors.retain(|other| *other != log));
        }
    }

    /// Schedules an acknowledgement to the log's source, to pass on the progress of another datacenter.
    pub(super) fn tell_source(&mut self, log: LogNo) {
        if let Some(source) = self.following.sources.get(&log)
            && let Some(holder) = self.following.holders.get_mut(source)
        {
            holder.acknowledge.insert(log);
        }
    }
}

/// Messages to sources.
impl Worker {
    pub(super) fn fill_holders(&mut self) {
        let nodes: Vec<NodeId> = self.following.holders.keys().copied().collect();
        let now = self.now();
        for node in nodes {
            while self.fill_holder(node, now) {}
        }
    }

    /// Sends one message if one is due and the stream has capacity. Returns whether it did.
    fn fill_holder(&mut self, node: NodeId, now: Duration) -> bool {
        let Some(holder) = self.following.holders.get_mut(&node) else { return false };
        let may_go = holder.urgent
            || (holder.soon && self.pace.is_open())
            || self.pace.is_open_for_all(now, holder.sent_at);
        let due = holder.standing_due
            || holder.cursors.is_some()
            || !holder.wants.is_empty()
            || (holder.has_acknowledgements() && may_go);
        if !due || !holder.outlet.has_room() {
            return false;
        }
        holder.sent_at = now;
        let mut frame = FollowRequest::default();
        if std::mem::take(&mut holder.standing_due)
            && let Some((relay, down)) = &self.following.said
        {
            let lost = down.iter().map(|node| node.0).collect();
            frame.standing = Some(Standing { relay: *relay, lost });
        }
        if let Some(cursors) = &mut holder.cursors {
            for log in cursors.drain(..cursors.len().min(ENTRIES_MAX)) {
                let known = self.catalog.log(log);
                let (next, on_disk) = (known.accepted(), known.durable());
                frame.cursors.push(LogCursor { log: Some(known.name.into()), next, on_disk });
            }
            frame.cursors_done = cursors.is_empty();
        }
        if frame.cursors_done {
            holder.cursors = None;
        }
        let wants = holder.wants.len().min(ENTRIES_MAX);
        frame.wants = holder.wants.drain(..wants).collect();
        let mut acknowledged = Vec::new();
        while acknowledged.len() < ENTRIES_MAX
            && let Some(log) = holder.acknowledge.pop_first()
        {
            acknowledged.push(log);
        }
        let closed = std::iter::from_fn(|| holder.acknowledge_closed.pop_first()).take(ENTRIES_MAX);
        frame.on_disk.extend(closed.map(|(log, end)| OnDisk {
            log: Some(log.into()),
            end,
            elsewhere: Vec::new(),
            closed: true,
        }));
        let more = holder.has_acknowledgements();
        (holder.urgent, holder.soon) = (holder.urgent && more, holder.soon && more);
        frame.on_disk.extend(acknowledged.into_iter().map(|log| self.on_disk(log, node)));
        if let Some(holder) = self.following.holders.get(&node) {
            holder.outlet.send(frame);
        }
        true
    }

    fn on_disk(&self, log: LogNo, holder: NodeId) -> OnDisk {
        let known = self.catalog.log(log);
        OnDisk {
            log: Some(known.name.into()),
            end: known.durable(),
            elsewhere: self.elsewhere(log, holder),
            closed: known.is_complete(),
        }
    }

    /// Returns how far this store lags behind each peer's own origin logs.
    pub(super) fn replication(&mut self) -> Vec<ReplicationStatus> {
        let now = self.now();
        let mut behind: BTreeMap<NodeId, u64> = BTreeMap::new();
        for log in self.catalog.all_open_logs() {
            let known = self.catalog.log(log);
            let there = known.at(known.name.node).max(known.accepted());
            *behind.entry(known.name.node).or_default() += there.saturating_sub(known.durable());
        }
        let mut status = Vec::new();
        for peer in &self.layout.peers {
            let records_behind = behind.get(&peer.node).copied().unwrap_or(0);
            let holder = self.following.holders.get(&peer.node);
            // Until a peer has announced its logs, this store cannot assume that it has caught up.
            let since = match records_behind {
                0 if holder.is_some_and(|holder| holder.announced) => {
                    self.following.behind_since.remove(&peer.node);
                    now
                }
                _ => *self.following.behind_since.entry(peer.node).or_insert(now),
            };
            status.push(ReplicationStatus {
                from: peer.node.0,
                from_datacenter: self.layout.datacenter_name(peer.datacenter).to_owned(),
                connected: holder.is_some(),
                records_behind,
                behind_ms: u64::try_from(now.saturating_sub(since).as_millis()).unwrap_or(u64::MAX),
            });
        }
        status
    }
}
