//! This store's view of the cluster map: its buckets, the stores that share them, and the voters that order them.

use std::sync::Arc;

use trunkline_placement as placement;
use trunkline_replication::{PeerStore, Topology};
use trunkline_types::{Bucket, ClusterMap, GroupId, Node, NodeId};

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
    pub(crate) map: Arc<ClusterMap>,
    pub(crate) topology: Topology,
    /// The number of datacenters that count toward durability. They come first in the map.
    pub(crate) datacenters: u16,
    /// Whether this store is a replica of each bucket, by bucket number.
    pub(crate) assigned: Vec<bool>,
    pub(crate) plans: Vec<SessionPlan>,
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
        let topology = Topology::new(me, local_datacenter, peers, replicas);
        Some(Self { map, topology, datacenters, assigned, plans })
    }

    pub(crate) fn datacenter_name(&self, datacenter: u16) -> &str {
        self.map.datacenters.get(usize::from(datacenter)).map_or("", |datacenter| &datacenter.name.0)
    }

    pub(crate) fn datacenter_index(&self, name: &str) -> Option<u16> {
        let index = self.map.datacenters.iter().position(|datacenter| datacenter.name.0 == name)?;
        u16::try_from(index).ok()
    }

    /// Returns whether this store is the bucket's only replica, ignoring datacenters that are still being
    /// added.
    pub(crate) fn is_only_replica(&self, bucket: Bucket) -> bool {
        let mut others =
            self.topology.replicas(bucket).iter().filter(|(_, store)| *store != self.topology.me());
        others.all(|(datacenter, _)| *datacenter >= self.datacenters)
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
