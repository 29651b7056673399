//! Decides which logs are sent to each follower, and which are only announced.

use trunkline_ordering::store::LogNo;
use trunkline_types::NodeId;
use trunkline_wire::internal::DatacenterEnd;

use super::{FRESH_RECORDS_MAX, Follower, SendState};
use crate::worker::Worker;

impl Worker {
    /// Returns whether `log` is sent to this follower. A sibling gets every log except those it is writing, a
    /// remote relay gets this store's own logs, and any replica gets the logs that it requests.
    pub(super) fn should_send(&self, node: NodeId, follower: &Follower, log: LogNo) -> bool {
        let name = self.catalog.log(log).log_id;
        if !self.layout.is_replica(node, name.bucket) {
            return false;
        }
        if follower.logs.get(&log).is_some_and(|send_state| send_state.requested) {
            return true;
        }
        if follower.is_local {
            return !(name.node == node && name.incarnation == follower.incarnation);
        }
        name.node == self.me()
            && follower.can_relay
            && self.layout.relay(name.bucket, follower.datacenter, &follower.unreachable) == Some(node)
    }

    /// Queues a log for a follower if there are records to send.
    pub(super) fn offer(&mut self, node: NodeId, log: LogNo) {
        let Some(follower) = self.followers.get(&node).filter(|follower| follower.ready) else { return };
        let state = self.catalog.log(log);
        // Use only what the follower has reported or requested on this stream, not the progress remembered
        // from earlier incarnations.
        let send_state = follower.logs.get(&log).copied().unwrap_or_default();
        let next = send_state.next;
        if send_state.queued
            || send_state.awaits_skip
            || next >= state.accepted_end()
            || !self.should_send(node, follower, log)
        {
            return;
        }
        let superseded = state.log_id.node == self.me() && !self.is_current(log, state.log_id.bucket);
        let fresh = !superseded && state.accepted_end() - next <= FRESH_RECORDS_MAX;
        // A sibling's copy of remote records is not urgent, because readers try the relay first and the
        // leader counts datacenters, not stores.
        let urgent = !follower.is_local || self.layout.is_local(state.log_id.node);
        let Some(follower) = self.followers.get_mut(&node) else { return };
        follower.logs.insert(log, SendState { queued: true, ..send_state });
        if fresh {
            follower.fresh.push_back(log);
            follower.urgent |= urgent;
        } else {
            follower.catch_up_queue.push_back(log);
        }
    }

    pub(super) fn offer_all(&mut self, node: NodeId) {
        let logs: Vec<LogNo> = self.catalog.all_open_logs().collect();
        for log in logs {
            self.offer(node, log);
        }
    }

    /// Offers the logs that have received records since the last flush to all followers.
    pub(in crate::worker) fn offer_grown(&mut self) {
        if self.grown.is_empty() {
            return;
        }
        let nodes: Vec<NodeId> = self.followers.keys().copied().collect();
        for log in std::mem::take(&mut self.grown) {
            for &node in &nodes {
                self.offer(node, log);
            }
        }
    }

    /// Announces the matching logs to a follower that may be behind on them.
    pub(super) fn announce_where(&mut self, node: NodeId, which: impl Fn(&Self, LogNo) -> bool) {
        let logs: Vec<LogNo> = self.catalog.all_open_logs().filter(|&log| which(self, log)).collect();
        for log in logs {
            self.announce(node, log);
        }
    }

    pub(super) fn announce(&mut self, node: NodeId, log: LogNo) {
        let Some(follower) = self.followers.get(&node).filter(|follower| follower.ready) else { return };
        let state = self.catalog.log(log);
        let follower_end = follower.logs.get(&log).map_or(1, |send_state| send_state.next);
        let shared = self.layout.is_replica(node, state.log_id.bucket);
        let is_ahead = shared
            && state.durable_end() > follower_end
            && (follower.is_local || !self.should_send(node, follower, log));
        if is_ahead && let Some(follower) = self.followers.get_mut(&node) {
            follower.announcements.add(log);
        }
    }

    pub(super) fn announce_to_siblings_of(
        &mut self,
        node: NodeId,
        datacenter: u16,
        which: impl Fn(&Self, LogNo) -> bool,
    ) {
        let siblings =
            self.followers.iter().filter(|(other, f)| **other != node && f.datacenter == datacenter);
        let siblings: Vec<NodeId> = siblings.map(|(&other, _)| other).collect();
        for sibling in siblings {
            self.announce_where(sibling, &which);
        }
    }

    /// Acknowledges a log's new durable end, and announces it to remote followers that may have no other
    /// source.
    pub(in crate::worker) fn on_durable(&mut self, log: LogNo) {
        self.acknowledge(log);
        let state = self.catalog.log(log);
        let (name, ended) = (state.log_id, state.ended);
        let is_own = name.node == self.me();
        let concerned = |(&node, follower): (&NodeId, &Follower)| {
            let unserved = is_own && {
                let relay = self.layout.relay(name.bucket, follower.datacenter, &follower.unreachable);
                relay.is_none_or(|relay| !self.followers.contains_key(&relay))
            };
            (!follower.is_local && (ended || unserved || follower.unreachable.contains(&name.node)))
                .then_some(node)
        };
        let nodes: Vec<NodeId> = self.followers.iter().filter_map(concerned).collect();
        for node in nodes {
            self.announce(node, log);
        }
    }

    pub(in crate::worker) fn source_needs_fast_tick(&self) -> bool {
        self.followers.values().any(|follower| {
            !follower.announcements.is_empty() || (!follower.is_local && !follower.in_flight.is_empty())
        })
    }

    /// Schedules pending announcements. If a relay has stalled, announces its in-flight logs to its siblings.
    pub(in crate::worker) fn source_tick(&mut self) {
        self.remove_closed_followers();
        let now = self.now();
        let stalled = self.followers.iter().filter(|(_, f)| !f.is_local && f.is_stalled(now));
        let stalled: Vec<(NodeId, u16, Vec<LogNo>)> =
            stalled.map(|(&node, f)| (node, f.datacenter, f.in_flight.keys().copied().collect())).collect();
        for (node, datacenter, logs) in stalled {
            self.announce_to_siblings_of(node, datacenter, |_, log| logs.binary_search(&log).is_ok());
        }
        for follower in self.followers.values_mut() {
            follower.announcements.tick();
        }
    }

    /// Returns the log's durable ends in third datacenters, for an acknowledgement on its way to the log's
    /// origin.
    pub(in crate::worker) fn remote_ends(&self, log: LogNo, source: NodeId) -> Vec<DatacenterEnd> {
        let source_datacenter = self.layout.peer(source).map(|peer| peer.datacenter);
        let others = self.catalog.log(log).datacenter_ends();
        others
            .filter(|&(datacenter, end)| {
                datacenter != self.layout.local_datacenter && Some(datacenter) != source_datacenter && end > 1
            })
            .map(|(datacenter, end)| DatacenterEnd {
                datacenter: self.layout.datacenter_name(datacenter).to_owned(),
                end,
            })
            .collect()
    }
}
