mod leaders;
mod planner;

use std::collections::BTreeMap;

use trunkline_types::{Bucket, ClusterId, ClusterMap, Datacenter, GroupId, Node, NodeId, Role, hash64};

use super::*;

/// Returns three datacenters. The IDs in nyc are 1 and 2 for the voters, and 3 and up for the stores.
fn map(stores_per_datacenter: u64) -> ClusterMap {
    let trips = |pairs: &[(&str, u32)]| pairs.iter().map(|&(to, ms)| (to.into(), ms)).collect();
    let datacenter = |name: &str, round_trip_ms| Datacenter {
        name: name.into(),
        round_trip_ms,
        lost: false,
        buckets: None,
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
        ..ClusterMap::default()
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
    let after = before.replace(NodeId(3), new).unwrap().unwrap();
    for bucket in (0..256).map(Bucket) {
        let expected: Vec<_> = ids(replicas(&before, bucket)).into_iter().map(swapped).collect();
        assert_eq!(ids(replicas(&after, bucket)), expected);
    }
    let vote = replacing_voter().advance().unwrap();
    for group in (0..4).map(GroupId::ordering).chain([GroupId::MAP]) {
        let swapped = |id| if id == NodeId(1) { NodeId(998) } else { id };
        let expected: Vec<_> = ids(voters(&before, group)).into_iter().map(swapped).collect();
        assert_eq!(ids(required_voters(&vote, group)), expected);
    }
}

fn ids(nodes: Vec<&Node>) -> Vec<NodeId> {
    nodes.into_iter().map(|node| node.id).collect()
}

/// Returns a map in `Copy`, in which node 998 replaces the message-id node of nyc.
fn replacing_voter() -> ClusterMap {
    let map = map(4);
    map.replace(NodeId(1), Node { id: NodeId(998), ..map.nodes[0].clone() }).unwrap().unwrap()
}

/// Existing clusters have their data where this hash puts it.
#[test]
fn rendezvous_hash_is_stable() {
    let map = map(4);
    for number in 0..256_u16 {
        let score = |id: &u64| {
            hash64(&[&b"bucket"[..], &u64::from(number).to_be_bytes(), &id.to_be_bytes()].concat())
        };
        let first = (3..=6).max_by_key(score).map(NodeId);
        assert_eq!(Some(replicas_in(&map, Bucket(number), &"nyc".into())[0].id), first);
    }
}

#[test]
fn voters_follow_the_phase() {
    let copy = replacing_voter();
    let (vote, cancel) = (copy.advance().unwrap(), copy.cancel().unwrap().unwrap());
    let drain = vote.advance().unwrap();
    let cases: [(_, _, &[u64]); 4] = [
        (copy, 1, &[1, 101, 201, 998]),
        (vote, 998, &[1, 998, 101, 201]),
        (cancel, 1, &[1, 998, 101, 201]),
        (drain, 998, &[998, 101, 201]),
    ];
    for (map, required, called) in cases {
        assert_eq!(ids(required_voters(&map, GroupId::MAP)), [required, 101, 201].map(NodeId));
        let nearest = voters_by_distance(&map, GroupId::MAP, &"nyc".into());
        assert_eq!(nearest.iter().map(|node| node.id.0).collect::<Vec<_>>(), called);
        assert_eq!(all_voters(&map, GroupId::MAP).len(), 4);
    }
}

#[test]
fn roles_follow_the_phase() {
    let (small, large) = (map(4), map(5));
    let copy = small.start(large.placement().to_placement(), 0, 1).unwrap();
    let drain = copy.advance().unwrap().advance().unwrap();
    for bucket in (0..256).map(Bucket) {
        let (old, new) = (ids(replicas(&small, bucket)), ids(replicas(&large, bucket)));
        for (map, own, other, other_role) in
            [(&copy, &old, &new, BucketRole::Learner), (&drain, &new, &old, BucketRole::Leaver)]
        {
            let mut expected: Vec<_> = own.iter().map(|&id| (id, BucketRole::Replica)).collect();
            expected.extend(other.iter().filter(|id| !own.contains(id)).map(|&id| (id, other_role)));
            let found: Vec<_> =
                holders(map, bucket).into_iter().map(|(node, role)| (node.id, role)).collect();
            assert_eq!(found, expected);
            assert_eq!(is_moving(map, bucket), expected.len() > 6);
            let local = expected.iter().filter(|(id, _)| id.0 < 100).count();
            assert_eq!(holders_in(map, bucket, &"nyc".into()).len(), local);
            for node in map.members() {
                let listed = expected.iter().find(|(id, _)| *id == node.id).map(|&(_, role)| role);
                assert_eq!(role(map, node.id, bucket), listed);
            }
        }
        assert!(!is_moving(&small, bucket));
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
