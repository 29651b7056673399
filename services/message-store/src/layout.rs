//! One worker's view of the cluster map: its buckets, the stores that share them, and the voters that order them.
//!
//! The buckets of the other workers have no holders in this view. A worker thus acts as a store of its own, whose peers are
//! the workers with the same number in the other stores.

use std::collections::BTreeSet;
use std::sync::Arc;

use trunkline_placement as placement;
use trunkline_ports::Batching;
use trunkline_replication::{Holder, PeerStore, Topology};
use trunkline_types::{Bucket, BucketRole, ClusterMap, GroupId, Node, NodeId, Role};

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
    /// The map whose roles the store applies. It is newer than the node's map if a peer has reported the switch.
    pub(crate) map: Arc<ClusterMap>,
    /// The number of the worker.
    pub(crate) worker: u8,
    pub(crate) topology: Topology,
    /// The number of datacenters that count toward durability. They have the lowest indexes, and are followed by
    /// those that are being added or removed.
    pub(crate) datacenters: u16,
    /// See [`Batching::has_wan`].
    pub(crate) has_wan: bool,
    /// The sessions for the ordering groups of all buckets that this store holds.
    pub(crate) plans: Vec<SessionPlan>,
    /// This store's role in each bucket, by bucket number.
    roles: Vec<Option<BucketRole>>,
}

impl Layout {
    /// Returns `None` if neither placement of the map contains the node `me`.
    pub(crate) fn new(map: Arc<ClusterMap>, me: NodeId, worker: u8) -> Option<Self> {
        let own = map.member(me)?.clone();
        let holder = |(node, role): (&Node, BucketRole)| Holder {
            node: node.id,
            datacenter: datacenter_of(&map, node),
            role,
        };
        let holders: Vec<Vec<Holder>> = (0..map.buckets)
            .map(|bucket| Bucket(u16::try_from(bucket).unwrap_or(u16::MAX)))
            .map(|bucket| match map.store_worker(bucket) == worker {
                true => placement::holders(&map, bucket).into_iter().map(holder).collect(),
                false => Vec::new(),
            })
            .collect();
        let own_role =
            |holders: &Vec<Holder>| holders.iter().find(|holder| holder.node == me).map(|own| own.role);
        let roles: Vec<Option<BucketRole>> = holders.iter().map(own_role).collect();
        let shared = holders.iter().filter(|holders| own_role(holders).is_some());
        let sharing: BTreeSet<NodeId> = shared.flatten().map(|holder| holder.node).collect();
        let peers = map
            .members_of(Role::MessageStore)
            .filter(|node| node.id != me && sharing.contains(&node.id))
            .map(|node| PeerStore {
                node: node.id,
                address: node.address.as_str().into(),
                datacenter: datacenter_of(&map, node),
                is_local: node.datacenter == own.datacenter,
                round_trip: map.round_trip(&own.datacenter, &node.datacenter),
            })
            .collect();
        let plans = plans(&map, &own, &roles);
        let datacenters = u16::try_from(map.datacenters.len()).unwrap_or(u16::MAX);
        let topology = Topology::new(me, datacenter_of(&map, &own), peers, holders);
        Some(Self { has_wan: Batching::has_wan(&map), map, worker, topology, datacenters, plans, roles })
    }

    /// Returns this store's role in `bucket`, or `None` if it is not a holder.
    pub(crate) fn role(&self, bucket: Bucket) -> Option<BucketRole> {
        self.roles.get(usize::from(bucket.0)).copied().flatten()
    }

    /// Returns whether this store is a replica of `bucket`, and therefore accepts its pushes and reads.
    pub(crate) fn is_replica(&self, bucket: Bucket) -> bool {
        self.role(bucket) == Some(BucketRole::Replica)
    }

    pub(crate) fn datacenter_name(&self, datacenter: u16) -> &str {
        self.map.all_datacenters().nth(usize::from(datacenter)).map_or("", |datacenter| &datacenter.name.0)
    }

    /// Returns the index of a datacenter that counts toward durability.
    pub(crate) fn datacenter_index(&self, name: &str) -> Option<u16> {
        let index = self.map.datacenters.iter().position(|datacenter| datacenter.name.0 == name)?;
        u16::try_from(index).ok()
    }

    /// Returns whether this store is the bucket's only replica.
    pub(crate) fn is_only_replica(&self, bucket: Bucket) -> bool {
        self.topology.replicas(bucket).all(|replica| replica.node == self.topology.me())
    }
}

fn datacenter_of(map: &ClusterMap, node: &Node) -> u16 {
    let index = map.all_datacenters().position(|datacenter| datacenter.name == node.datacenter);
    index.and_then(|index| u16::try_from(index).ok()).unwrap_or(u16::MAX)
}

fn plans(map: &ClusterMap, own: &Node, roles: &[Option<BucketRole>]) -> Vec<SessionPlan> {
    let mut plans: Vec<SessionPlan> = Vec::new();
    for group in 0..map.ordering_groups {
        let mut buckets = roles.iter().enumerate().filter(|(_, role)| role.is_some());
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
