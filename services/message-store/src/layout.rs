//! This store's view of the cluster map: its buckets, the stores that share them, and each bucket's relay.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use trunkline_placement as placement;
use trunkline_types::{Bucket, ClusterMap, GroupId, Node, NodeId};

/// Another store that shares buckets with this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerStore {
    pub(crate) node: NodeId,
    pub(crate) address: Arc<str>,
    /// The index of the peer's datacenter in the cluster map.
    pub(crate) datacenter: u16,
    /// The peer is in this store's datacenter.
    pub(crate) is_local: bool,
    pub(crate) round_trip: Duration,
}

/// A list of voter addresses, nearest first, and the ordering groups that have exactly this list. One session
/// serves all of these groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SessionPlan {
    pub(crate) voters: Vec<Arc<str>>,
    pub(crate) groups: Vec<u16>,
}

/// The placement of buckets, peers and voters that follows from one version of the cluster map.
#[derive(Debug)]
pub(crate) struct Layout {
    me: NodeId,
    pub(crate) map: Arc<ClusterMap>,
    /// The index of this store's datacenter in the map.
    pub(crate) local_datacenter: u16,
    /// The number of datacenters that count toward durability. They come first in the map.
    pub(crate) datacenters: u16,
    pub(crate) peers: Vec<PeerStore>,
    /// Whether this store is a replica of each bucket, by bucket number.
    pub(crate) assigned: Vec<bool>,
    pub(crate) plans: Vec<SessionPlan>,
    /// The datacenter and node of each bucket's replicas, in rank order.
    replicas: Vec<Vec<(u16, NodeId)>>,
}

impl Layout {
    /// Returns `None` if the map does not contain the node `me`.
    pub(crate) fn new(map: Arc<ClusterMap>, me: NodeId) -> Option<Self> {
        let own = map.node(me)?.clone();
        let local_datacenter = datacenter_of(&map, &own);
        let replicas: Vec<Vec<(u16, NodeId)>> = (0..map.buckets)
            .map(|bucket| {
                let bucket = Bucket(u16::try_from(bucket).unwrap_or(u16::MAX));
                let stores = placement::replicas(&map, bucket);
                stores.into_iter().map(|node| (datacenter_of(&map, node), node.id)).collect()
            })
            .collect();
        let includes =
            |node: NodeId| move |stores: &Vec<(u16, NodeId)>| stores.iter().any(|store| store.1 == node);
        let assigned: Vec<bool> = replicas.iter().map(includes(me)).collect();
        let mut peers = Vec::new();
        for node in map.nodes_of(trunkline_types::Role::MessageStore).filter(|node| node.id != me) {
            let mut ours = replicas.iter().filter(|stores| includes(me)(stores));
            if ours.any(includes(node.id)) {
                peers.push(PeerStore {
                    node: node.id,
                    address: node.address.as_str().into(),
                    datacenter: datacenter_of(&map, node),
                    is_local: node.datacenter == own.datacenter,
                    round_trip: map.round_trip(&own.datacenter, &node.datacenter),
                });
            }
        }
        let plans = plans(&map, &own, &assigned);
        let datacenters = u16::try_from(map.active_datacenters().count()).unwrap_or(u16::MAX);
        Some(Self { me, map, local_datacenter, datacenters, peers, assigned, plans, replicas })
    }

    pub(crate) fn peer(&self, node: NodeId) -> Option<&PeerStore> {
        self.peers.iter().find(|peer| peer.node == node)
    }

    /// Returns whether `node` is this store or a peer in the same datacenter.
    pub(crate) fn is_local(&self, node: NodeId) -> bool {
        node == self.me || self.peer(node).is_some_and(|peer| peer.is_local)
    }

    pub(crate) fn datacenter_name(&self, datacenter: u16) -> &str {
        self.map.datacenters.get(usize::from(datacenter)).map_or("", |datacenter| &datacenter.name.0)
    }

    pub(crate) fn datacenter_index(&self, name: &str) -> Option<u16> {
        let index = self.map.datacenters.iter().position(|datacenter| datacenter.name.0 == name)?;
        u16::try_from(index).ok()
    }

    /// Returns whether `node` is a replica of `bucket`.
    pub(crate) fn is_replica(&self, node: NodeId, bucket: Bucket) -> bool {
        self.replicas_of(bucket).iter().any(|store| store.1 == node)
    }

    /// Returns whether this store is the bucket's only replica, ignoring datacenters that are still being
    /// added.
    pub(crate) fn is_only_replica(&self, bucket: Bucket) -> bool {
        let mut others = self.replicas_of(bucket).iter().filter(|(_, store)| *store != self.me);
        others.all(|(datacenter, _)| *datacenter >= self.datacenters)
    }

    /// Returns a bucket's relay in a datacenter: its highest-ranked replica that is not in `unreachable`.
    pub(crate) fn relay(&self, bucket: Bucket, datacenter: u16, unreachable: &[NodeId]) -> Option<NodeId> {
        self.replicas_of(bucket)
            .iter()
            .find(|(dc, node)| *dc == datacenter && !unreachable.contains(node))
            .map(|store| store.1)
    }

    /// Returns whether the datacenter of `store` has another replica of the bucket that is not in
    /// `unreachable`.
    pub(crate) fn has_sibling(&self, store: NodeId, bucket: Bucket, unreachable: &BTreeSet<NodeId>) -> bool {
        let all = self.replicas_of(bucket);
        let datacenter = all.iter().find(|(_, node)| *node == store).map(|store| store.0);
        all.iter().any(|(dc, node)| Some(*dc) == datacenter && *node != store && !unreachable.contains(node))
    }

    fn replicas_of(&self, bucket: Bucket) -> &[(u16, NodeId)] {
        self.replicas.get(usize::from(bucket.0)).map_or(&[], Vec::as_slice)
    }
}

fn datacenter_of(map: &ClusterMap, node: &Node) -> u16 {
    let index = map.datacenters.iter().position(|datacenter| datacenter.name == node.datacenter);
    index.and_then(|index| u16::try_from(index).ok()).unwrap_or(u16::MAX)
}

fn plans(map: &ClusterMap, own: &Node, assigned: &[bool]) -> Vec<SessionPlan> {
    let mut plans: Vec<SessionPlan> = Vec::new();
    for group in 0..map.ordering_groups {
        let mut buckets = assigned.iter().enumerate().filter(|(_, assigned)| **assigned);
        if !buckets.any(|(bucket, _)| bucket % usize::from(map.ordering_groups) == usize::from(group)) {
            continue;
        }
        let voters = placement::voters_by_distance(map, GroupId::ordering(group), &own.datacenter);
        let voters: Vec<Arc<str>> = voters.iter().map(|node| node.address.as_str().into()).collect();
        match plans.iter_mut().find(|plan| plan.voters == voters) {
            Some(plan) => plan.groups.push(group),
            None => plans.push(SessionPlan { voters, groups: vec![group] }),
        }
    }
    plans
}
