//! The planner's properties on generated clusters, and its rejections. Only the stores of nyc change.

use trunkline_types::{ChangeError, DatacenterName, Placement};

use super::*;

const GB: u64 = 1_000_000_000;
const DISK: u64 = 10_000 * GB;

/// Returns a number below `bound` that depends only on `seed` and `key`.
fn random(seed: u64, key: u64, bound: u64) -> u64 {
    hash64(&[seed.to_be_bytes(), key.to_be_bytes()].concat()) % bound
}

fn nyc() -> DatacenterName {
    "nyc".into()
}

/// Returns equal, empty disks for every ID that the tests use.
fn usage(bytes: impl Fn(u64) -> u64) -> Usage {
    let disk = Disk { capacity_bytes: DISK, used_bytes: 0 };
    Usage {
        bucket_bytes: (0..256).map(bytes).collect(),
        disks: (1..400).map(|id| (NodeId(id), disk)).collect(),
    }
}

fn edited(map: &ClusterMap, edit: impl FnOnce(&mut Placement)) -> Placement {
    let mut wanted = map.target().to_placement();
    edit(&mut wanted);
    wanted
}

fn with_stores(map: &ClusterMap, added: u64) -> Placement {
    let store =
        |id| Node { id: NodeId(id), name: format!("new-{id}"), inherited_slot: None, ..map.nodes[2].clone() };
    edited(map, |wanted| wanted.nodes.extend((50..50 + added).map(store)))
}

fn without_node(map: &ClusterMap, id: u64) -> Placement {
    edited(map, |wanted| wanted.nodes.retain(|node| node.id.0 != id))
}

fn started(map: &ClusterMap, plan: &Plan) -> ClusterMap {
    map.start(plan.target.clone(), plan.bytes, 1).unwrap()
}

fn finished(map: &ClusterMap, plan: &Plan) -> ClusterMap {
    (0..4).fold(started(map, plan), |map, _| map.advance().unwrap())
}

fn rebalanced(map: &ClusterMap, usage: &Usage) -> ClusterMap {
    let plan = plan(map, &edited(map, |_| ()), &[nyc()], usage).unwrap();
    plan.map_or_else(|| map.clone(), |plan| finished(map, &plan))
}

/// Returns the bytes, the capacity and the ID of each store in nyc, computed from the public lookups alone.
fn loads(map: &ClusterMap, usage: &Usage) -> Vec<(u128, u128, NodeId)> {
    let load = |store: &Node| {
        let held = (0..256)
            .zip(&usage.bucket_bytes)
            .filter(|(number, _)| is_replica(map, store.id, Bucket(*number)));
        (
            held.map(|(_, bytes)| u128::from(*bytes)).sum(),
            usage.disks[&store.id].capacity_bytes.into(),
            store.id,
        )
    };
    map.nodes_of(Role::MessageStore).filter(|store| store.datacenter == nyc()).map(load).collect()
}

/// Asserts that no store ends more than 10 % above the mean fill, and that at most 1.1 times the minimum moves.
#[track_caller]
fn assert_balanced_cheaply(before: &ClusterMap, plan: &Plan, usage: &Usage, seed: u64) {
    let (old, new) = (loads(before, usage), loads(&finished(before, plan), usage));
    let (total, capacity) = new.iter().fold((0, 0), |sum, store| (sum.0 + store.0, sum.1 + store.1));
    let mut lacking = 0;
    for &(bytes, own_capacity, id) in &new {
        let share = total * own_capacity / capacity;
        assert!(bytes * 10 <= share * 11 + 10, "seed {seed}: {id} has {bytes} bytes and a share of {share}");
        lacking += share.saturating_sub(old.iter().find(|store| store.2 == id).map_or(0, |store| store.0));
    }
    let drained: u128 =
        old.iter().filter(|store| new.iter().all(|kept| kept.2 != store.2)).map(|store| store.0).sum();
    let minimum = lacking.max(drained);
    assert!(u128::from(plan.bytes) * 10 <= minimum * 11, "seed {seed}: {} bytes for {minimum}", plan.bytes);
    assert_eq!(plan.warnings, [], "seed {seed}");
}

#[test]
fn adding_and_draining_balance_with_few_bytes() {
    for seed in 0..30 {
        // Buckets are equal, uniformly random, or partly empty. Half of the seeds have disks of 1 to 2 times the size.
        let mut usage = usage(|bucket| match seed % 3 {
            0 => GB,
            1 => random(seed, bucket, GB),
            _ => random(seed, bucket, 4 * GB).saturating_sub(GB),
        });
        for (id, disk) in usage.disks.iter_mut().filter(|_| seed % 2 == 1) {
            disk.capacity_bytes += random(seed, 1_000 + id.0, DISK);
        }
        let stores = 4 + random(seed, 2_000, 13);
        let map = rebalanced(&map(stores), &usage);
        for wanted in [with_stores(&map, 1 + random(seed, 2_001, 3)), without_node(&map, 3)] {
            let plan = plan(&map, &wanted, &[], &usage).unwrap().unwrap();
            assert_balanced_cheaply(&map, &plan, &usage, seed);
            assert_eq!(
                plan.target.datacenters[1..],
                map.datacenters[1..],
                "other datacenters keep their buckets"
            );
        }
    }
}

#[test]
fn rebalancing_corrects_rendezvous_hashing() {
    let (map, usage) = (map(16), usage(|_| GB));
    let in_nyc =
        |map| imbalances(map, &usage).into_iter().filter(|found| found.store.0 < 100).collect::<Vec<_>>();
    assert_eq!(in_nyc(&map)[0].cause, ImbalanceCause::NeedsRebalance);
    let wanted = edited(&map, |_| ());
    let first = plan(&map, &wanted, &[nyc()], &usage).unwrap().unwrap();
    assert_balanced_cheaply(&map, &first, &usage, 0);
    let (running, done) = (started(&map, &first), finished(&map, &first));
    assert_eq!(in_nyc(&done), []);
    for map in [&running, &done] {
        assert_eq!(plan(map, &wanted, &[nyc()], &usage), Ok(None));
    }
    assert_eq!(plan(&running, &wanted, &["sea".into()], &usage), Err(ChangeError::ChangeRunning(2)));
}

#[test]
fn new_store_gets_its_share_of_empty_buckets_and_first_ranks() {
    for usage in [usage(|_| 0), usage(|bucket| if bucket < 3 { GB } else { 0 }), usage(|_| GB)] {
        let map = map(3);
        let after = finished(&map, &plan(&map, &with_stores(&map, 1), &[], &usage).unwrap().unwrap());
        let rank = |number| ids(replicas_in(&after, Bucket(number), &nyc())).iter().position(|id| id.0 == 50);
        let ranks: Vec<_> = (0..256).filter_map(rank).collect();
        assert!((124..=130).contains(&ranks.len()), "{}", ranks.len());
        let first = ranks.iter().filter(|&&rank| rank == 0).count();
        assert!((56..=72).contains(&first), "{first}");
    }
}

#[test]
fn replica_count_changes_in_every_datacenter() {
    let (map, usage) = (map(4), usage(|_| GB));
    let with_replicas = |count| {
        plan(&map, &edited(&map, |wanted| wanted.replicas_per_datacenter = count), &[], &usage)
            .unwrap()
            .unwrap()
    };
    let (more, fewer) = (with_replicas(3), with_replicas(1));
    assert_eq!((more.minimum_bytes, more.moving_buckets, more.lowers_redundancy), (3 * 256 * GB, 256, false));
    assert!(more.bytes * 10 <= more.minimum_bytes * 11, "{}", more.bytes);
    assert_eq!(
        (fewer.bytes, &fewer.warnings[..], fewer.lowers_redundancy),
        (0, &[Warning::FewerReplicas(1)][..], true)
    );
    assert_eq!(replicas(&finished(&map, &more), Bucket(7)).len(), 9);
    assert_eq!(replicas(&finished(&map, &fewer), Bucket(7)).len(), 3);
}

#[test]
fn datacenter_is_removed_and_added() {
    let (three, usage) = (map(2), usage(|_| GB));
    let wanted = edited(&three, |wanted| wanted.remove_datacenter(&"sea".into()));
    let removal = plan(&three, &wanted, &[], &usage).unwrap().unwrap();
    assert_eq!((removal.bytes, removal.moving_buckets), (0, 256));
    assert_eq!(removal.warnings, [Warning::FewerDatacenters(2)]);
    let two = three.with_placement(wanted.view());
    let addition = plan(&two, &edited(&three, |_| ()), &[], &usage).unwrap().unwrap();
    assert_eq!((addition.bytes, addition.lowers_redundancy), (512 * GB, false));
    assert_eq!(addition.duration(GB).as_secs(), 256);
}

#[test]
fn impossible_balance_names_its_cause() {
    let map = map(3);
    let causes = |usage: &Usage| {
        let warnings = plan(&map, &with_stores(&map, 1), &[], usage).unwrap().unwrap().warnings.into_iter();
        let cause = |warning| if let Warning::Imbalance(found) = warning { Some(found.cause) } else { None };
        warnings.filter_map(cause).collect::<Vec<_>>()
    };
    let large = ImbalanceCause::LargeBucket { bucket: Bucket(9), bytes: 1_000 * GB };
    assert_eq!(causes(&usage(|bucket| if bucket == 9 { 1_000 * GB } else { GB })), [large; 2]);
    let mut unequal = usage(|_| GB);
    unequal.disks.insert(NodeId(50), Disk { capacity_bytes: 10 * DISK, used_bytes: 0 });
    assert_eq!(causes(&unequal), [ImbalanceCause::TooFewStores; 3]);
}

#[test]
fn fill_limit_applies_to_noticeable_gains() {
    let map = map(2);
    let add = |bucket_bytes, used_percent| {
        let mut usage = usage(|_| bucket_bytes);
        usage.disks.insert(NodeId(50), Disk { capacity_bytes: DISK, used_bytes: DISK / 100 * used_percent });
        plan(&map, &with_stores(&map, 1), &[], &usage).err()
    };
    assert_eq!((add(10 * GB, 70), add(1_000, 97)), (None, None));
    assert_eq!(add(10 * GB, 80), Some(ChangeError::DiskTooFull("new-50".to_owned(), 97)));
}

#[test]
fn satisfied_request_needs_no_plan() {
    let (map, usage) = (map(2), usage(|_| GB));
    let wanted = with_stores(&map, 1);
    let running = started(&map, &plan(&map, &wanted, &[], &usage).unwrap().unwrap());
    assert_eq!(plan(&running, &wanted, &[], &Usage::default()), Ok(None));
    let replaced = map.replace(NodeId(3), Node { id: NodeId(60), ..map.nodes[2].clone() }).unwrap().unwrap();
    let from_file = edited(&replaced, |wanted| {
        wanted.nodes.reverse();
        wanted.nodes.iter_mut().for_each(|node| node.inherited_slot = None);
    });
    assert_eq!(plan(&replaced, &from_file, &[], &usage), Ok(None));
    assert_eq!(compare(&map, replaced.placement(), &usage).bytes, 256 * GB);
}

#[test]
fn invalid_request_is_rejected() {
    let (map, usage) = (map(2), usage(|_| GB));
    let error = |map: &ClusterMap, wanted: Placement| plan(map, &wanted, &[], &usage).unwrap_err();
    let too_few = error(&map, without_node(&map, 3)).to_string();
    let expected = "nyc would have 1 message-store nodes, but replicas-per-datacenter is 2; add nodes first";
    assert!(too_few.starts_with(expected), "{too_few}");
    let more_voters = edited(&map, |wanted| wanted.voters_per_datacenter = 3);
    assert!(matches!(error(&map, more_voters), ChangeError::TooFewNodes { role: Role::MessageId, .. }));
    let voter = |id| Node { id: NodeId(id), name: format!("voter-{id}"), ..map.nodes[0].clone() };
    let spare_voters = edited(&map, |wanted| wanted.nodes.extend([70, 71].map(voter)));
    assert_eq!(error(&map, spare_voters), ChangeError::VoterReassigned("nyc-0".to_owned()));
    let lost = map.set_lost(&"sea".into(), true).unwrap().unwrap();
    assert_eq!(error(&lost, with_stores(&map, 1)), ChangeError::DatacenterLost("sea".into()));
    let unmeasured = plan(&map, &with_stores(&map, 1), &[], &Usage::default());
    assert_eq!(unmeasured, Err(ChangeError::UnknownCapacity("nyc-2".to_owned())));
}
