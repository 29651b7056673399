//! Reads while the cluster changes, and the removal of a pop server's datacenter.

use trunkline_testkit::MapBuilder;
use trunkline_types::Role;

use super::*;
use crate::Options;

/// Returns a cluster with four stores in each datacenter, and one message for the subscription.
async fn cluster() -> TestCluster {
    let map = MapBuilder::three_datacenters().nodes(Role::MessageStore, 4).build();
    let cluster = TestCluster::with_map(map, Options::default()).await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 1);
    cluster
}

#[tokio::test(start_paused = true)]
async fn local_learners_precede_remote_replicas() {
    let cluster = cluster().await;
    let leavers = cluster.stores("nyc", "t");
    let mut target = cluster.map.placement().to_placement();
    target.nodes.retain(|node| !leavers.contains(&node.name));
    cluster.pops["nyc"].node.set_map(&cluster.map.start(target, 0, 1).unwrap());
    leavers.iter().for_each(|store| cluster.nodes[store].process.crash());
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 1, 5_000).await.unwrap()), [1]);
    for store in [cluster.stores("mci", "t"), cluster.stores("sea", "t")].concat() {
        assert_eq!(cluster.store(&store).reads().len(), 0, "{store}");
    }
}

#[tokio::test(start_paused = true)]
async fn server_that_missed_a_change_finds_the_replicas() {
    let cluster = cluster().await;
    for datacenter in ["nyc", "mci", "sea"] {
        cluster.stores(datacenter, "t").iter().for_each(|store| cluster.nodes[store].process.crash());
    }
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 1, 5_000).await.unwrap()), [1]);
}

#[tokio::test(start_paused = true)]
async fn removed_datacenter_hands_over_its_subscriptions() {
    let cluster = cluster().await;
    let mut stream = cluster.consume("nyc", consume::start(), 1).await;
    assert_eq!(ids(&stream.deliveries().await), [1]);
    let mut target = cluster.map.placement().to_placement();
    target.datacenters.retain(|datacenter| datacenter.name != "nyc".into());
    target.nodes.retain(|node| node.datacenter != "nyc".into());
    let switched = cluster.map.start(target, 0, 1).unwrap().advance().unwrap().advance().unwrap();
    cluster.pops["nyc"].node.set_map(&switched);
    let rejection = cluster.subscribe("nyc", "t", "other", EARLIEST).await.unwrap_err();
    for error in [rejection, stream.end().await] {
        assert_eq!(reason_of(&error), (Code::Unavailable, reason::DRAINING.to_owned()));
    }
    assert!(!(cluster.pops["nyc"].service.ready)());
    assert_eq!(ids(&cluster.pop("mci", "b", Vec::new(), 1, 2_000).await.unwrap()), [1]);
}
