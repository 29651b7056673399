//! Decides from the results of checks which peers and datacenters to report as unreachable, and as reachable again.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::{DatacenterName, Node, NodeId};

/// A peer is unreachable after this many consecutive failed checks.
const FAILURES_MIN: u32 = 3;

/// The result of checking one peer. The error is the cause of the failure.
pub(super) type Check<'a> = (&'a Node, Result<(), String>);

/// A change that is worth a log line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change<'a> {
    PeerLost {
        peer: &'a Node,
        cause: String,
    },
    PeerReturned {
        peer: &'a Node,
        after: Duration,
    },
    /// All nodes of another datacenter are unreachable. They get no lines of their own.
    DatacenterLost {
        datacenter: &'a DatacenterName,
        peers: Vec<&'a str>,
        cause: String,
    },
    DatacenterReturned {
        datacenter: &'a DatacenterName,
        after: Duration,
    },
    /// All other datacenters are unreachable, and there are at least two of them.
    CutOff {
        unreachable: Vec<&'a DatacenterName>,
        cause: String,
    },
}

#[derive(Debug)]
struct Failing {
    since: Instant,
    failures: u32,
    cause: String,
    /// Whether [`Change::PeerLost`] was returned.
    is_reported: bool,
}

/// The peers whose last check has failed.
#[derive(Debug, Default)]
pub(super) struct Outages {
    peers: BTreeMap<NodeId, Failing>,
    /// The datacenters that are reported as unreachable, and since when.
    datacenters: BTreeMap<DatacenterName, Instant>,
}

impl Outages {
    pub(super) fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// Returns whether the last check of `peer` has failed.
    pub(super) fn is_failing(&self, peer: &Node) -> bool {
        self.peers.contains_key(&peer.id)
    }

    /// Returns whether `peer` has failed enough checks to count as unreachable.
    pub(super) fn is_unreachable(&self, peer: &Node) -> bool {
        self.peers
            .get(&peer.id)
            .is_some_and(|failing| failing.is_reported || failing.failures >= FAILURES_MIN)
    }

    /// Applies the `checks` that a node in the datacenter `own` began at `now`. `peers` lists all nodes that it may check.
    pub(super) fn update<'a>(
        &mut self,
        now: Instant,
        own: &DatacenterName,
        peers: &[&'a Node],
        checks: Vec<Check<'a>>,
    ) -> Vec<Change<'a>> {
        self.peers.retain(|id, _| peers.iter().any(|peer| peer.id == *id));
        self.datacenters.retain(|name, _| peers.iter().any(|peer| peer.datacenter == *name));
        let mut changes = Vec::new();
        for (peer, result) in checks {
            match result {
                Ok(()) => changes.extend(self.record_success(now, peer)),
                Err(cause) => self.record_failure(now, peer, cause),
            }
        }
        let mut remote = BTreeMap::<_, Vec<_>>::new();
        for &peer in peers.iter().filter(|peer| peer.datacenter != *own) {
            remote.entry(&peer.datacenter).or_default().push(peer);
        }
        let mut lost = Vec::new();
        for (&datacenter, nodes) in &remote {
            changes.extend(self.check_return(now, datacenter, nodes));
            lost.extend(self.check_loss(datacenter, nodes));
        }
        match lost.first() {
            Some(Change::DatacenterLost { cause, .. })
                if remote.len() > 1 && self.datacenters.len() == remote.len() =>
            {
                changes
                    .push(Change::CutOff { unreachable: remote.into_keys().collect(), cause: cause.clone() });
            }
            _ => changes.extend(lost),
        }
        for &peer in peers.iter().filter(|peer| !self.datacenters.contains_key(&peer.datacenter)) {
            if let Some(failing) = self.peers.get_mut(&peer.id)
                && failing.failures >= FAILURES_MIN
                && !std::mem::replace(&mut failing.is_reported, true)
            {
                changes.push(Change::PeerLost { peer, cause: failing.cause.clone() });
            }
        }
        changes
    }

    fn record_success<'a>(&mut self, now: Instant, peer: &'a Node) -> Option<Change<'a>> {
        let failing = self.peers.remove(&peer.id).filter(|failing| failing.is_reported)?;
        Some(Change::PeerReturned { peer, after: now - failing.since })
    }

    fn record_failure(&mut self, now: Instant, peer: &Node, cause: String) {
        let first = Failing { since: now, failures: 0, cause: String::new(), is_reported: false };
        let failing = self.peers.entry(peer.id).or_insert(first);
        (failing.failures, failing.cause) = (failing.failures.saturating_add(1), cause);
    }

    /// Ends the outage of `datacenter` if one of its `nodes` responds.
    fn check_return<'a>(
        &mut self,
        now: Instant,
        datacenter: &'a DatacenterName,
        nodes: &[&Node],
    ) -> Option<Change<'a>> {
        if nodes.iter().all(|node| self.is_failing(node)) {
            return None;
        }
        let since = self.datacenters.remove(datacenter)?;
        // The connections to the other nodes get time to recover, before those nodes are reported one by one.
        for node in nodes {
            self.peers.entry(node.id).and_modify(|failing| failing.failures = 0);
        }
        Some(Change::DatacenterReturned { datacenter, after: now - since })
    }

    /// Begins an outage of `datacenter` if all of its `nodes` are unreachable.
    fn check_loss<'a>(&mut self, datacenter: &'a DatacenterName, nodes: &[&'a Node]) -> Option<Change<'a>> {
        if self.datacenters.contains_key(datacenter) || !nodes.iter().all(|node| self.is_unreachable(node)) {
            return None;
        }
        let last =
            nodes.iter().filter_map(|node| self.peers.get(&node.id)).max_by_key(|failing| failing.since)?;
        self.datacenters.insert(datacenter.clone(), last.since);
        let peers = nodes.iter().map(|&node| node.name.as_str()).collect();
        Some(Change::DatacenterLost { datacenter, peers, cause: last.cause.clone() })
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::Role;

    use super::*;

    /// Runs one round of checks per second from nyc. Each item of `rounds` lists the nodes that are down. Returns the
    /// changes, each prefixed with its round.
    fn changes(rounds: &[&str]) -> Vec<String> {
        let node = |(id, name): (u64, &str)| Node {
            id: NodeId(id),
            role: Role::MessageStore,
            datacenter: name[..3].into(),
            address: String::new(),
            name: name.to_owned(),
            inherited_slot: None,
        };
        let nodes: Vec<Node> = (1..).zip(["nyc1", "mci1", "mci2", "sea1", "sea2"]).map(node).collect();
        let peers: Vec<&Node> = nodes.iter().collect();
        let (mut outages, start, mut lines) = (Outages::default(), Instant::now(), Vec::new());
        for (round, down) in (0..).zip(rounds) {
            let result =
                |peer: &Node| if down.contains(&peer.name) { Err("refused".to_owned()) } else { Ok(()) };
            let checks = nodes.iter().map(|peer| (peer, result(peer))).collect();
            for change in outages.update(start + Duration::from_secs(round), &"nyc".into(), &peers, checks) {
                lines.push(match change {
                    Change::PeerLost { peer, .. } => format!("{round}: {} lost", peer.name),
                    Change::PeerReturned { peer, after } => {
                        format!("{round}: {} back after {after:?}", peer.name)
                    }
                    Change::DatacenterLost { datacenter, .. } => format!("{round}: {datacenter} lost"),
                    Change::DatacenterReturned { datacenter, after } => {
                        format!("{round}: {datacenter} back after {after:?}")
                    }
                    Change::CutOff { .. } => format!("{round}: cut off"),
                });
            }
        }
        lines
    }

    #[test]
    fn short_failures_are_not_reported() {
        assert!(changes(&["sea1", "sea1", "", "sea1", "sea1", ""]).is_empty());
    }

    #[test]
    fn lost_peer_is_reported_once() {
        assert_eq!(
            changes(&["nyc1", "nyc1", "nyc1", "nyc1", "", ""]),
            ["2: nyc1 lost", "4: nyc1 back after 4s"]
        );
    }

    #[test]
    fn lost_datacenter_replaces_the_lines_of_its_nodes() {
        let sea = "sea1 sea2";
        assert_eq!(changes(&[sea, sea, sea, sea, "sea2", ""]), ["2: sea lost", "4: sea back after 4s"]);
    }

    #[test]
    fn node_that_stays_down_after_its_datacenter_returns_is_reported() {
        let sea = "sea1 sea2";
        let expected = ["2: sea lost", "3: sea back after 3s", "6: sea2 lost"];
        assert_eq!(changes(&[sea, sea, sea, "sea2", "sea2", "sea2", "sea2"]), expected);
    }

    #[test]
    fn loss_of_all_other_datacenters_is_a_cut() {
        let all = "mci1 mci2 sea1 sea2";
        let expected = ["2: cut off", "4: mci back after 4s", "4: sea back after 4s"];
        assert_eq!(changes(&[all, all, all, all, ""]), expected);
    }
}
