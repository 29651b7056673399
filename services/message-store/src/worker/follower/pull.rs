//! Chooses a source for a log that no store sends unrequested, and requests the log from it.

use trunkline_ordering::store::{LogNo, SourceCandidate, SourceRequest};
use trunkline_types::NodeId;
use trunkline_wire::internal::LogRequest;

use crate::worker::Worker;

impl Worker {
    /// Describes `node` as a possible source of `log`. Returns `None` if it is not a peer.
    pub(super) fn candidate(&self, node: NodeId, log: LogNo) -> Option<SourceCandidate> {
        let peer = self.layout.peer(node)?;
        let state = self.catalog.log(log);
        Some(SourceCandidate {
            node,
            durable_end: state.acknowledged_by(node),
            is_local: peer.is_local,
            origin: state.log_id.node == node,
            round_trip: peer.round_trip,
        })
    }

    /// Advances the pull of a log, or ends it if no source is ahead.
    pub(super) fn step_pull(&mut self, log: LogNo) {
        let candidates: Vec<SourceCandidate> =
            self.replication.sources.keys().filter_map(|&node| self.candidate(node, log)).collect();
        let state = self.catalog.log(log);
        let (bucket, next, closed) = (state.log_id.bucket, state.accepted_end(), state.closed);
        let more = candidates.iter().any(|candidate| candidate.durable_end > next);
        let down: Vec<NodeId> = self.replication.down.iter().copied().collect();
        let is_relay = self.layout.relay(bucket, self.layout.local_datacenter, &down) == Some(self.me());
        let now = self.now();
        let Some(pull) = self.replication.pulls.get_mut(&log) else { return };
        if closed.is_some_and(|end| next >= end) || (!more && pull.requested().is_none()) {
            self.replication.pulls.remove(&log);
            return;
        }
        if more {
            let requests = pull.step(now, next, is_relay, &candidates);
            for request in requests {
                self.send_pull_request(log, Some(request));
            }
        }
    }

    /// Stops pulling the logs of a reconnected origin from other sources, for buckets where the origin sends
    /// them to this relay unrequested.
    pub(super) fn on_origin_reconnected(&mut self, node: NodeId) {
        let down: Vec<NodeId> = self.replication.down.iter().copied().collect();
        let now = self.now();
        let logs: Vec<LogNo> = self.replication.pulls.keys().copied().collect();
        for log in logs {
            let name = self.catalog.log(log).log_id;
            let is_relay =
                self.layout.relay(name.bucket, self.layout.local_datacenter, &down) == Some(self.me());
            if name.node == node && is_relay {
                let stop =
                    self.replication.pulls.get_mut(&log).and_then(|pull| pull.origin_reconnected(now, node));
                self.send_pull_request(log, stop);
            }
        }
    }

    /// Queues a request to start or stop sending `log`.
    pub(super) fn send_pull_request(&mut self, log: LogNo, action: Option<SourceRequest>) {
        let state = self.catalog.log(log);
        let (node, stop) = match action {
            Some(SourceRequest::Start(node)) => (node, false),
            Some(SourceRequest::Stop(node)) => (node, true),
            None => return,
        };
        let want = LogRequest { log: Some(state.log_id.into()), from: state.accepted_end(), stop };
        if let Some(source) = self.replication.sources.get_mut(&node) {
            source.wants.push(want);
        }
    }

    pub(in crate::worker) fn follower_needs_fast_tick(&self) -> bool {
        !self.replication.can_relay || self.replication.pulls.keys().any(|&log| self.is_behind(log))
    }

    /// Returns whether a connected source has more of `log` than this store.
    pub(super) fn is_behind(&self, log: LogNo) -> bool {
        let state = self.catalog.log(log);
        self.replication.sources.keys().any(|&node| state.acknowledged_by(node) > state.accepted_end())
    }

    pub(in crate::worker) fn follower_tick(&mut self) {
        self.check_relay();
        let logs: Vec<LogNo> = self.replication.pulls.keys().copied().collect();
        for log in logs {
            self.step_pull(log);
        }
    }
}
