//! Assigns buckets to stores and Raft groups to voters, by rendezvous hashing (Thaler and Ravishankar, 1998).
//!
//! All functions are pure functions of the cluster map, so every node computes the same result from the same
//! map version. Adding a node moves only the buckets and groups that it gains. Nodes are ranked by slot, and
//! a replacement inherits the old node's slot, so replacing a node affects no other node.

use trunkline_types::{Bucket, ClusterMap, DatacenterName, GroupId, GroupKind, Node, NodeId, Role, hash64};

/// Returns the stores in `datacenter` that replicate `bucket`, in order of preference.
///
/// The first reachable store is the coordinator. The first store of the list is also the *relay*, which fetches the
/// bucket's records from other datacenters.
pub fn replicas_in<'a>(map: &'a ClusterMap, bucket: Bucket, datacenter: &DatacenterName) -> Vec<&'a Node> {
    let stores = map.nodes_of(Role::MessageStore).filter(|node| node.datacenter == *datacenter);
    ranked(stores, b"bucket", u64::from(bucket.0), map.replicas_per_datacenter)
}

/// Returns all replicas of `bucket`, grouped by datacenter in the map's order.
pub fn replicas(map: &ClusterMap, bucket: Bucket) -> Vec<&Node> {
    map.datacenters.iter().flat_map(|datacenter| replicas_in(map, bucket, &datacenter.name)).collect()
}

/// Returns `true` if `store` is a replica of `bucket`.
pub fn is_replica(map: &ClusterMap, store: NodeId, bucket: Bucket) -> bool {
    map.node(store).is_some_and(|node| {
        replicas_in(map, bucket, &node.datacenter).iter().any(|replica| replica.id == store)
    })
}

/// Returns the voters of `group` in `datacenter`, in order of preference. Rendezvous hashing determines the nodes
/// and their order, so every caller with the same map gets the same list.
pub fn voters_in<'a>(map: &'a ClusterMap, group: GroupId, datacenter: &DatacenterName) -> Vec<&'a Node> {
    let role = match group.kind {
        GroupKind::Map | GroupKind::Ordering => Role::MessageId,
        GroupKind::Position => Role::SubscriptionPosition,
    };
    let nodes = map.nodes_of(role).filter(|node| node.datacenter == *datacenter);
    ranked(nodes, b"group", u64::from(group.to_u32()), map.voters_per_datacenter)
}

/// Returns the voters of `group` in all datacenters, except datacenters that are still joining the cluster.
///
/// The first voter in the result initializes the group and is its preferred leader. It is in a datacenter with the
/// shortest round trip to a quorum. If several datacenters qualify, the groups' preferred leaders are spread over
/// them.
pub fn voters(map: &ClusterMap, group: GroupId) -> Vec<&Node> {
    let mut datacenters: Vec<&DatacenterName> =
        map.active_datacenters().map(|datacenter| &datacenter.name).collect();
    let near = nearest_to_quorum(map);
    datacenters.sort_by_key(|name| !near.contains(name));
    if !near.is_empty() {
        let offset = usize::from(group.number) % near.len();
        datacenters[..near.len()].rotate_left(offset);
    }
    datacenters.into_iter().flat_map(|datacenter| voters_in(map, group, datacenter)).collect()
}

/// Returns the datacenters with the shortest round trip to a majority of datacenters, in the map's order.
fn nearest_to_quorum(map: &ClusterMap) -> Vec<&DatacenterName> {
    let quorum_round_trip = |from: &DatacenterName| {
        let mut trips: Vec<_> = map.active_datacenters().map(|to| map.round_trip(from, &to.name)).collect();
        trips.sort();
        trips.get(trips.len() / 2).copied().unwrap_or_default()
    };
    let best = map.active_datacenters().map(|datacenter| quorum_round_trip(&datacenter.name)).min();
    map.active_datacenters()
        .map(|datacenter| &datacenter.name)
        .filter(|name| Some(quorum_round_trip(name)) == best)
        .collect()
}

/// Returns the voters of `group` in the order in which a node in `datacenter` should try them: local voters
/// first, then by round-trip time.
pub fn voters_by_distance<'a>(
    map: &'a ClusterMap,
    group: GroupId,
    datacenter: &DatacenterName,
) -> Vec<&'a Node> {
    let mut voters = voters(map, group);
    voters.sort_by_key(|node| (map.round_trip(datacenter, &node.datacenter), node.datacenter != *datacenter));
    voters
}

/// Returns the `take` nodes with the highest scores for the bucket or group `number`.
fn ranked<'a>(nodes: impl Iterator<Item = &'a Node>, domain: &[u8], number: u64, take: u16) -> Vec<&'a Node> {
    let mut scored: Vec<(u64, &Node)> =
        nodes.map(|node| (score(domain, number, node.slot()), node)).collect();
    scored.sort_by_key(|&(score, node)| (std::cmp::Reverse(score), node.slot()));
    scored.into_iter().take(usize::from(take)).map(|(_, node)| node).collect()
}

fn score(domain: &[u8], number: u64, slot: NodeId) -> u64 {
    let mut key = domain.to_vec();
    key.extend(number.to_be_bytes());
    key.extend(slot.0.to_be_bytes());
    hash64(&key)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use trunkline_types::{ClusterId, Datacenter};

    use super::*;

    fn map(stores_per_datacenter: u64) -> ClusterMap {
        let trips = |pairs: &[(&str, u32)]| pairs.iter().map(|&(to, ms)| (to.into(), ms)).collect();
        let datacenter = |name: &str, round_trip_ms| Datacenter {
            name: name.into(),
            round_trip_ms,
            lost: false,
            join_stage: None,
        };
        let datacenters = vec![
            datacenter("nyc", trips(&[("mci", 33), ("sea", 70)])),
            datacenter("mci", trips(&[("sea", 72)])),
            datacenter("sea", BTreeMap::new()),
        ];
        let mut nodes = Vec::new();
        for (d, datacenter) in datacenters.iter().enumerate() {
            for i in 0..stores_per_datacenter + 2 {
                let role = match i {
                    0 => Role::MessageId,
                    1 => Role::SubscriptionPosition,
                    _ => Role::MessageStore,
                };
                let id = NodeId(d as u64 * 100 + i + 1);
                let name = format!("{}-{i}", datacenter.name);
                nodes.push(Node {
                    id,
                    role,
                    datacenter: datacenter.name.clone(),
                    address: name.clone(),
                    name,
                    inherited_slot: None,
                });
            }
        }
        ClusterMap {
            cluster: ClusterId(1),
            name: "test".into(),
            version: 1,
            datacenters,
            nodes,
            replicas_per_datacenter: 2,
            voters_per_datacenter: 1,
            buckets: 256,
            ordering_groups: 4,
            position_groups: 4,
            replacing: None,
            replaced: Vec::new(),
            policy: Default::default(),
        }
    }

    #[test]
    fn replicas_are_spread_evenly() {
        let map = map(4);
        let mut first: BTreeMap<NodeId, usize> = BTreeMap::new();
        for bucket in 0..256 {
            let all = replicas(&map, Bucket(bucket));
            assert_eq!(all.len(), 6);
            assert!(all.iter().all(|node| is_replica(&map, node.id, Bucket(bucket))));
            *first.entry(replicas_in(&map, Bucket(bucket), &"nyc".into())[0].id).or_default() += 1;
        }
        assert_eq!(first.len(), 4);
        assert!(first.values().all(|&count| (32..=96).contains(&count)), "{first:?}");
    }

    #[test]
    fn added_store_preserves_other_ranks() {
        let (before, after) = (map(4), map(5));
        for bucket in (0..256).map(Bucket) {
            let ids = |map, id_max: u64| -> Vec<NodeId> {
                let nodes = replicas_in(map, bucket, &"nyc".into());
                nodes.iter().map(|node| node.id).filter(|id| id.0 <= id_max).collect()
            };
            let kept = ids(&after, 6);
            assert_eq!(kept, ids(&before, 6)[..kept.len()], "a survivor keeps its rank");
        }
    }

    #[test]
    fn replacement_inherits_buckets_and_groups() {
        let before = map(4);
        let swapped = |id: NodeId| if id == NodeId(3) { NodeId(999) } else { id };
        let new = Node { id: NodeId(999), ..before.node(NodeId(3)).cloned().expect("a store of nyc") };
        let begun =
            before.replace(NodeId(3), new).expect("the replacement is valid").expect("the map changes");
        let after = begun.finish_replacement().expect("a replacement is in progress");
        for bucket in (0..256).map(Bucket) {
            let ids = |map| replicas(map, bucket).iter().map(|node| node.id).collect::<Vec<_>>();
            assert_eq!(
                ids(&before),
                ids(&begun),
                "the new node has no buckets until the replacement finishes"
            );
            assert_eq!(ids(&before).into_iter().map(swapped).collect::<Vec<_>>(), ids(&after));
        }
        let voter = before.node(NodeId(1)).cloned().expect("a voter of nyc");
        let begun = before.replace(voter.id, Node { id: NodeId(998), ..voter.clone() });
        let target = begun.expect("the replacement is valid").expect("the map changes").target();
        for group in (0..4).map(GroupId::ordering).chain([GroupId::MAP]) {
            let ids = |map| voters(map, group).iter().map(|node| node.id).collect::<Vec<_>>();
            let swapped = |id| if id == voter.id { NodeId(998) } else { id };
            assert_eq!(ids(&before).into_iter().map(swapped).collect::<Vec<_>>(), ids(&target));
        }
    }

    #[test]
    fn leaders_alternate_between_nearest_datacenters() {
        let map = map(2);
        let first: Vec<&str> =
            (0..4).map(|group| voters(&map, GroupId::ordering(group))[0].datacenter.0.as_str()).collect();
        assert_eq!(first, ["nyc", "mci", "nyc", "mci"]);
        let nearest: Vec<&str> = voters_by_distance(&map, GroupId::position(1), &"sea".into())
            .iter()
            .map(|node| node.datacenter.0.as_str())
            .collect();
        assert_eq!(nearest, ["sea", "nyc", "mci"]);
    }
}
