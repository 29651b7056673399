//! Derives the layout, the replicas and the voters of a group from the cluster map.

use std::collections::BTreeSet;

use trunkline_ordering::group::{GroupLayout, Replica, Replicas};
use trunkline_placement::{voters, voters_by_distance};
use trunkline_ports::NodeContext;
use trunkline_types::{Bucket, ClusterMap, DatacenterName, GroupId, Node, NodeId, Role};

use crate::error::PeerError;

/// Returns the layout of ordering group `group` according to `map`.
pub(crate) fn layout(map: &ClusterMap, group: u16) -> GroupLayout {
    GroupLayout { group, groups: map.ordering_groups, buckets: map.buckets }
}

/// Returns the replicas of each bucket of a group whose reports count towards durability. Added datacenters
/// that are still copying are excluded.
pub(crate) fn replicas(map: &ClusterMap, layout: GroupLayout) -> Replicas {
    let datacenter =
        |name: &DatacenterName| map.active_datacenters().position(|datacenter| datacenter.name == *name);
    let replicas_of = |bucket: Bucket| -> Vec<Replica> {
        let nodes = trunkline_placement::replicas(map, bucket).into_iter();
        let replica = |node: &Node| {
            datacenter(&node.datacenter).map(|datacenter| Replica { store: node.id, datacenter })
        };
        nodes.filter_map(replica).collect()
    };
    let buckets = layout.own_buckets().map(|bucket| (bucket, replicas_of(bucket))).collect();
    let lost = map
        .active_datacenters()
        .enumerate()
        .filter(|(_, datacenter)| datacenter.lost)
        .map(|(index, _)| index);
    Replicas::new(map.active_datacenters().count(), buckets)
        .with_lost_datacenters(lost.collect())
        .with_copying_stores(map.is_growing())
        .without_stores(map.retired_nodes(Role::MessageStore))
}

/// Returns the nodes that are voters of `group` now, or will be once the pending map change completes.
pub(crate) fn current_and_future_voters(map: &ClusterMap, group: GroupId) -> BTreeSet<NodeId> {
    [map, &map.target()].into_iter().flat_map(|map| voters(map, group)).map(|node| node.id).collect()
}

/// Returns the other voters of `group`, nearest first.
pub(crate) fn other_voters(ctx: &NodeContext, group: GroupId) -> Vec<NodeId> {
    let map = ctx.map();
    let voters = voters_by_distance(&map, group, &ctx.identity.datacenter);
    voters.into_iter().map(|node| node.id).filter(|id| *id != ctx.identity.node).collect()
}

/// Checks that the cluster map lists `peer` with this role. A node that has just joined retries until this
/// voter has the new map.
pub(crate) fn check_role(map: &ClusterMap, peer: NodeId, role: Role) -> Result<(), PeerError> {
    if map.member(peer).is_some_and(|node| node.role == role) {
        return Ok(());
    }
    Err(PeerError::WrongRole { node: peer, role, map_version: map.version })
}
