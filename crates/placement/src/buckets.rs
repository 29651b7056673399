//! The stores that hold each bucket, and their roles during a change.

use trunkline_types::{
    Bucket, BucketRole, ClusterMap, DatacenterName, Node, NodeId, Phase, PlacementRef, Role,
};

use crate::rendezvous::Subject;

/// Returns the stores in `datacenter` that replicate `bucket`, in order of preference.
///
/// The first reachable store is the primary. The first store of the list is also the *relay*, which fetches the
/// bucket's records from other datacenters.
pub fn replicas_in<'a>(map: &'a ClusterMap, bucket: Bucket, datacenter: &DatacenterName) -> Vec<&'a Node> {
    stores_in(map.placement(), bucket, datacenter)
}

/// Returns all replicas of `bucket`, grouped by datacenter in the map's order.
pub fn replicas(map: &ClusterMap, bucket: Bucket) -> Vec<&Node> {
    stores(map.placement(), bucket)
}

/// Returns `true` if `store` is a replica of `bucket`. It does not allocate.
pub fn is_replica(map: &ClusterMap, store: NodeId, bucket: Bucket) -> bool {
    has_bucket(map.placement(), store, bucket)
}

/// Returns the role of `store` in `bucket`, or `None` if it does not hold the bucket. It does not allocate.
pub fn role(map: &ClusterMap, store: NodeId, bucket: Bucket) -> Option<BucketRole> {
    if is_replica(map, store, bucket) {
        return Some(BucketRole::Replica);
    }
    has_bucket(map.other()?, store, bucket).then(|| other_role(map))
}

/// Returns all holders of `bucket`: the replicas in the order of [`replicas`], then the learners or leavers.
pub fn holders(map: &ClusterMap, bucket: Bucket) -> Vec<(&Node, BucketRole)> {
    with_roles(map, |placement| stores(placement, bucket))
}

/// Returns the holders of `bucket` in `datacenter`: the replicas in order of preference, then the learners or leavers.
pub fn holders_in<'a>(
    map: &'a ClusterMap,
    bucket: Bucket,
    datacenter: &DatacenterName,
) -> Vec<(&'a Node, BucketRole)> {
    with_roles(map, |placement| stores_in(placement, bucket, datacenter))
}

/// Returns `true` if a change is running and `bucket` has different replicas in its two placements. A different rank
/// order alone does not count.
pub fn is_moving(map: &ClusterMap, bucket: Bucket) -> bool {
    map.other().is_some_and(|other| {
        let (own, other) = (replicas(map, bucket), stores(other, bucket));
        own.len() != other.len() || own.iter().any(|store| other.iter().all(|peer| peer.id != store.id))
    })
}

/// Returns the stores to which `placement` assigns `bucket`, grouped by datacenter.
pub(crate) fn stores(placement: PlacementRef<'_>, bucket: Bucket) -> Vec<&Node> {
    placement
        .datacenters
        .iter()
        .flat_map(|datacenter| stores_in(placement, bucket, &datacenter.name))
        .collect()
}

/// Returns the stores in `datacenter` to which `placement` assigns `bucket`, in rank order.
pub(crate) fn stores_in<'a>(
    placement: PlacementRef<'a>,
    bucket: Bucket,
    datacenter: &DatacenterName,
) -> Vec<&'a Node> {
    match placement.datacenter(datacenter).and_then(|found| found.buckets.as_ref()) {
        Some(table) => table.slots(bucket).filter_map(|slot| placement.node_in_slot(slot)).collect(),
        None => Subject::Bucket(bucket)
            .ranked(placement.nodes_in(Role::MessageStore, datacenter), placement.replicas_per_datacenter),
    }
}

fn has_bucket(placement: PlacementRef<'_>, store: NodeId, bucket: Bucket) -> bool {
    let Some(node) = placement.node(store).filter(|node| node.role == Role::MessageStore) else {
        return false;
    };
    match placement.datacenter(&node.datacenter).and_then(|found| found.buckets.as_ref()) {
        Some(table) => table.slots(bucket).any(|slot| slot == node.slot()),
        None => {
            let local = placement.nodes_in(Role::MessageStore, &node.datacenter);
            Subject::Bucket(bucket).selects(node, local, placement.replicas_per_datacenter)
        }
    }
}

/// Returns the role of a store that has a bucket only in the other placement.
fn other_role(map: &ClusterMap) -> BucketRole {
    if map.phase().is_some_and(Phase::is_switched) { BucketRole::Leaver } else { BucketRole::Learner }
}

fn with_roles<'a>(
    map: &'a ClusterMap,
    stores_of: impl Fn(PlacementRef<'a>) -> Vec<&'a Node>,
) -> Vec<(&'a Node, BucketRole)> {
    let own = stores_of(map.placement());
    let mut holders: Vec<_> = own.iter().map(|&node| (node, BucketRole::Replica)).collect();
    let others = map.other().map(stores_of).unwrap_or_default().into_iter();
    let others = others.filter(|node| own.iter().all(|replica| replica.id != node.id));
    holders.extend(others.map(|node| (node, other_role(map))));
    holders
}
