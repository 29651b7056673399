//! Checks the size of the fullest store, against the real placement and with one large topic.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use trunkline_placement::replicas_in;
use trunkline_types::{
    Bucket, ClusterMap, DatacenterName, Node, NodeId, PartitionCount, PartitionLayout, Role, TopicId,
};

use crate::models::plan;

const DATACENTERS: usize = 3;
const COPIES: u16 = 2;
const CLUSTERS: u32 = 10;

/// Places equal topics in a cluster with random node IDs. Returns the size of its fullest store, relative to the mean.
fn real_imbalance(stores: u32, buckets: u16, topics: u32, random: &mut StdRng) -> f64 {
    let mut bucket_sizes = BTreeMap::<u16, u32>::new();
    for _ in 0..topics {
        *bucket_sizes.entry(random.random_range(0..buckets)).or_default() += 1;
    }
    f64::from(fullest_store(stores, &bucket_sizes, random) * stores) / f64::from(topics * u32::from(COPIES))
}

/// Places buckets in a cluster with random node IDs. Returns the size of its fullest store.
fn fullest_store(stores: u32, bucket_sizes: &BTreeMap<u16, u32>, random: &mut StdRng) -> u32 {
    let datacenter = DatacenterName::from("nyc");
    let mut store_sizes = BTreeMap::<NodeId, u32>::new();
    for _ in 0..DATACENTERS {
        let store = |_| Node {
            id: NodeId(random.random()),
            role: Role::MessageStore,
            datacenter: datacenter.clone(),
            address: String::new(),
            name: String::new(),
            inherited_slot: None,
        };
        let nodes = (0..stores).map(store).collect();
        let map = ClusterMap { nodes, replicas_per_datacenter: COPIES, ..ClusterMap::default() };
        for (bucket, size) in bucket_sizes {
            for node in replicas_in(&map, Bucket(*bucket), &datacenter) {
                *store_sizes.entry(node.id).or_default() += size;
            }
        }
    }
    store_sizes.into_values().max().expect("a store has topics")
}

/// The planned imbalance is above the mean of real clusters, but its excess over 1 is less than twice theirs.
#[test]
fn planned_imbalance_bounds_real_placement() {
    let mut random = StdRng::seed_from_u64(1);
    for (buckets, topics) in [(4_096, 5_000), (256, 5_000), (4_096, 1_000)] {
        let sheet = plan(&[format!("buckets={buckets}"), format!("topics={topics}")]).trunkline;
        let stores = sheet.get("message store").expect("a line").shown.parse().expect("a count");
        let planned = sheet.get("placement imbalance").expect("a line").value;
        let clusters = (0..CLUSTERS).map(|_| real_imbalance(stores, buckets, topics, &mut random));
        let real = clusters.sum::<f64>() / f64::from(CLUSTERS);
        assert!(
            real < planned && planned - 1.0 < 2.0 * (real - 1.0),
            "{stores} stores, {buckets} buckets, {topics} topics: planned {planned}, real {real}"
        );
    }
}

#[test]
fn large_topic_needs_more_stores_until_it_cannot_fit() {
    let with = |rate: &str| {
        let sheet = plan(&[format!("largest-topic={rate}")]).trunkline;
        let line = |name| sheet.get(name).expect("a line");
        assert_eq!(line("fullest store").holds, line("largest topic that fits").holds, "{rate}");
        (line("message store").value, line("fullest store").holds == Some(true))
    };
    let (equal, large, too_large) = (with("10000/day"), with("20/s"), with("100/s"));
    assert!(equal.1 && large.1 && large.0 > equal.0, "{equal:?}, {large:?}");
    assert!(!too_large.1, "100 days of it are 4.3 TB");
}

#[test]
fn planned_share_of_a_partitioned_topic_bounds_real_placement() {
    let mut random = StdRng::seed_from_u64(1);
    // In the last case, two partitions share each bucket.
    for (buckets, partitions) in [(4_096, 16), (4_096, 256), (256, 256)] {
        let changes = [format!("buckets={buckets}"), format!("partitions-of-largest-topic={partitions}")];
        let sheet = plan(&changes).trunkline;
        let line = |name| sheet.get(name).expect("a line");
        let layout =
            PartitionLayout { buckets, groups: line("ordering groups").shown.parse().expect("a count") };
        let mut bucket_sizes = BTreeMap::<u16, u32>::new();
        for partition in PartitionCount::new(partitions).expect("a valid count").partitions() {
            let id = layout.partition_id(TopicId::new(1, Bucket(7)), partition);
            *bucket_sizes.entry(id.bucket().0).or_default() += 1;
        }
        let stores = line("message store").shown.parse().expect("a count");
        let fullest: u32 = (0..CLUSTERS).map(|_| fullest_store(stores, &bucket_sizes, &mut random)).sum();
        let real = f64::from(fullest) / f64::from(CLUSTERS * partitions);
        let planned = line("share of the largest topic").value;
        assert!(real < planned && planned < 2.0 * real, "{changes:?}: planned {planned}, real {real}");
    }
}

#[test]
fn topic_passes_with_the_partitions_that_the_plan_names() {
    for (load, check) in [
        (["largest-topic=100/s", "retention=100d"], "fullest store"),
        (["largest-topic=30000/s", "retention=10min"], "peak of the largest topic"),
    ] {
        let with = |partitions: u32| {
            let partitions = format!("partitions-of-largest-topic={partitions}");
            // The price selects HDDs, whose reads need five stores even with a short retention.
            plan(&[load[0], load[1], "ssd.price=3000USD/month", partitions.as_str()].map(str::to_owned))
        };
        let needed = with(1).partitions_needed.expect(check);
        let holds = |partitions| with(partitions).trunkline.get(check).expect("a line").holds;
        assert_eq!([1, needed / 2, needed].map(holds), [Some(false), Some(false), Some(true)], "{check}");
    }
}

#[test]
fn partitions_do_not_help_without_buckets_for_them() {
    let changes = ["largest-topic=100/s", "buckets=2"].map(str::to_owned);
    assert_eq!(plan(&changes).partitions_needed, None);
}
