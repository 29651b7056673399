//! Derives the layout, the replicas and the voters of a group from the cluster map.

use std::collections::BTreeMap;

use trunkline_ordering::group::{Cutover, DrainedStore, GroupLayout, Replica, Replicas};
use trunkline_placement::{BucketRole, holders, is_moving, voters_by_distance};
use trunkline_ports::NodeContext;
use trunkline_types::{Bucket, ClusterMap, GroupId, NodeId, Phase, Role};

use crate::error::PeerError;

/// Returns the layout of ordering group `group` according to `map`.
pub(crate) fn layout(map: &ClusterMap, group: u16) -> GroupLayout {
    GroupLayout { group, groups: map.ordering_groups, buckets: map.buckets }
}

/// Returns the stores of each bucket of a group, and the cutover that `map` requires.
pub(crate) fn replicas(map: &ClusterMap, layout: GroupLayout) -> Replicas {
    let mut replicas: BTreeMap<Bucket, Vec<Replica>> = BTreeMap::new();
    let mut others: BTreeMap<Bucket, Vec<NodeId>> = BTreeMap::new();
    for bucket in layout.own_buckets() {
        let counted = replicas.entry(bucket).or_default();
        for (node, role) in holders(map, bucket) {
            if role == BucketRole::Replica {
                let datacenter = map.datacenters.iter().position(|listed| listed.name == node.datacenter);
                counted.extend(datacenter.map(|datacenter| Replica { store: node.id, datacenter }));
            } else {
                others.entry(bucket).or_default().push(node.id);
            }
        }
    }
    // Once the cutover of `Vote` is committed, any store may learn of the switch before this leader does.
    let may_have_switched = map.phase().is_some_and(|phase| phase != Phase::Copy);
    let switching = layout.own_buckets().filter(|bucket| may_have_switched && is_moving(map, *bucket));
    let lost = map.datacenters.iter().enumerate().filter(|(_, datacenter)| datacenter.lost);
    Replicas::new(map.datacenters.len(), replicas)
        .with_lost_datacenters(lost.map(|(index, _)| index).collect())
        .with_locations(!map.archive.is_empty() && map.features.allows_version_2())
        .with_switching_buckets(switching.collect())
        .with_cutover(cutover(map, &others))
        .with_other_holders(others)
}

/// Returns the cutover that `map` requires of a group whose buckets have these learners or leavers.
fn cutover(map: &ClusterMap, other_holders: &BTreeMap<Bucket, Vec<NodeId>>) -> Cutover {
    let mut drained: BTreeMap<NodeId, Vec<Bucket>> = BTreeMap::new();
    if map.phase() == Some(Phase::Verify) {
        for (&bucket, leavers) in other_holders {
            leavers.iter().for_each(|leaver| drained.entry(*leaver).or_default().push(bucket));
        }
    }
    Cutover {
        map_version: map.cutover,
        retired: map.retired_nodes(Role::MessageStore).map(|(store, _)| store).collect(),
        drained: drained.into_iter().map(|(store, buckets)| DrainedStore { store, buckets }).collect(),
    }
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
