//! Reads while the cluster changes, and the removal of a pop server's datacenter.

use super::*;

/// Returns a cluster with four stores in each datacenter, and one message for the subscription.
async fn cluster() -> TestCluster {
    let map = MapBuilder::three_datacenters().nodes(Role::MessageStore, 4).build();
    let cluster = TestCluster::with_map(map, Options::default()).await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 1).await;
    cluster
}

/// Moves the topic to the other two stores of nyc, unknown to the pop servers. Returns the first map of that change.
async fn move_replicas(cluster: &TestCluster) -> trunkline_types::ClusterMap {
    let (leavers, mut target) = (cluster.stores("nyc", "t"), cluster.map.placement().to_placement());
    target.nodes.retain(|node| !leavers.iter().any(|store| store.name() == node.name));
    let map = cluster.map.start(target, 0, 1 << 20).unwrap();
    for map in [&map, &map.advance().unwrap().advance().unwrap()] {
        cluster.nodes_of(Role::MessageStore).chain(cluster.voters()).for_each(|node| node.set_map(map));
        sleep(Duration::from_secs(3)).await;
    }
    map
}

#[tokio::test(start_paused = true)]
async fn local_learners_precede_remote_replicas() {
    let cluster = cluster().await;
    let leavers = cluster.stores("nyc", "t");
    cluster.pops["nyc"].set_map(&move_replicas(&cluster).await);
    leavers.iter().for_each(|store| store.process.crash());
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 1, 5_000).await.unwrap()), [1]);
    for store in [cluster.stores("mci", "t"), cluster.stores("sea", "t")].concat() {
        assert_eq!(store.reads().len(), 0, "{}", store.name());
    }
}

#[tokio::test(start_paused = true)]
async fn server_that_missed_a_change_finds_the_replicas() {
    let cluster = cluster().await;
    move_replicas(&cluster).await;
    for datacenter in ["nyc", "mci", "sea"] {
        cluster.stores(datacenter, "t").iter().for_each(|store| store.process.crash());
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
    cluster.pops["nyc"].set_map(&switched);
    let rejection = cluster.subscribe("nyc", "t", "other", EARLIEST).await.unwrap_err();
    for error in [rejection, stream.end().await] {
        assert_eq!(reason_of(&error), (Code::Unavailable, reason::DRAINING.to_owned()));
    }
    assert!(!cluster.pops["nyc"].is_ready());
    assert_eq!(ids(&cluster.pop("mci", "b", Vec::new(), 1, 2_000).await.unwrap()), [1]);
}
