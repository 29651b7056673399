//! Tests of pushes while the server and the stores disagree on a bucket's replicas.

use trunkline_api::status::failed_precondition;
use trunkline_types::Phase;

use super::streaming::{end, error, open, request, results};
use super::*;

/// Returns a cluster with four stores in each datacenter.
async fn cluster() -> Cluster {
    let map = MapBuilder::three_datacenters().nodes(Role::MessageStore, 4).build();
    Cluster::with_map(map, Options::default()).await
}

/// Returns the stores of nyc that are not replicas of "orders".
fn others(cluster: &Cluster) -> Vec<&TestNode> {
    let replicas = cluster.ranked("orders").map(|store| store.ctx.identity.node);
    let local = cluster.map.nodes_of(Role::MessageStore).filter(|node| node.datacenter == "nyc".into());
    local.filter(|node| !replicas.contains(&node.id)).map(|node| cluster.store(node.id)).collect()
}

/// Returns the map of `phase` in a change that drains both local replicas of "orders".
fn draining_map(cluster: &Cluster, phase: Phase) -> ClusterMap {
    let replicas = cluster.ranked("orders").map(|store| store.ctx.identity.node);
    let mut target = cluster.map.placement().to_placement();
    target.nodes.retain(|node| !replicas.contains(&node.id));
    let mut map = cluster.map.start(target, 0, 1).expect("a valid change");
    while map.phase() != Some(phase) {
        map = map.advance().expect("a change is running");
    }
    map
}

/// Makes the stores switch to the new replicas.
async fn switch_stores(cluster: &Cluster) {
    let map = draining_map(cluster, Phase::Drain);
    cluster.stores().chain(cluster.voters()).for_each(|node| node.set_map(&map));
    sleep(Duration::from_millis(10)).await;
}

fn set_replica(stores: &[&TestNode], is_replica: bool) {
    let rejecting = AppendBehavior::Reject(failed_precondition(reason::STALE, "not a replica"));
    let behavior = if is_replica { AppendBehavior::Normal } else { rejecting };
    stores.iter().for_each(|store| store.set_behavior(behavior.clone()));
}

fn received(stores: &[&TestNode]) -> usize {
    stores.iter().map(|store| store.received_count()).sum()
}

/// Pushes one message, and returns how long that took.
async fn push(cluster: &Cluster) -> Duration {
    let started = Instant::now();
    let response = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect("stored");
    assert_eq!(code(&response), None);
    started.elapsed()
}

#[tokio::test(start_paused = true)]
async fn push_reaches_stores_with_another_map() {
    for phase in [Phase::Vote, Phase::Drain] {
        let cluster = cluster().await;
        let (old, new) = (cluster.ranked("orders").to_vec(), others(&cluster));
        push(&cluster).await;
        cluster.server.set_map(&draining_map(&cluster, phase));
        let accepting = if phase == Phase::Vote {
            switch_stores(&cluster).await;
            new
        } else {
            old
        };
        let before = received(&accepting);
        assert!(push(&cluster).await < Duration::from_millis(20), "{phase}");
        assert_eq!(received(&accepting), before + 1, "{phase}");
    }
}

#[tokio::test(start_paused = true)]
async fn push_waits_until_learners_switch() {
    let cluster = cluster().await;
    push(&cluster).await;
    cluster.server.set_map(&draining_map(&cluster, Phase::Drain));
    switch_stores(&cluster).await;
    set_replica(&others(&cluster), false);
    let switch = async {
        sleep(Duration::from_millis(100)).await;
        set_replica(&others(&cluster), true);
    };
    let (latency, ()) = futures::join!(push(&cluster), switch);
    assert!(latency < Duration::from_millis(250), "{latency:?}");
}

#[tokio::test(start_paused = true)]
async fn server_that_missed_a_change_finds_the_replicas() {
    for are_retired in [false, true] {
        let cluster = cluster().await;
        push(&cluster).await;
        switch_stores(&cluster).await;
        if are_retired {
            cluster.ranked("orders").iter().for_each(|store| store.process.pause());
            sleep(Duration::from_secs(5)).await;
        }
        assert!(push(&cluster).await < Duration::from_secs(1));
        assert!(push(&cluster).await < Duration::from_millis(20), "the choice is kept");
        assert_eq!(received(&others(&cluster)), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn search_ends_if_no_store_is_a_replica() {
    let cluster = cluster().await;
    cluster.stores().for_each(|store| set_replica(&[store], false));
    let started = Instant::now();
    let rejection = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect_err("no replica");
    assert!(is_not_stored(&rejection) && started.elapsed() < Duration::from_secs(3), "{rejection:?}");
    assert_eq!(rejection.code(), Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn rejected_stream_ends_and_next_has_higher_number() {
    let cluster = cluster().await;
    cluster.server.set_map(&draining_map(&cluster, Phase::Vote));
    let [first, second] = cluster.ranked("orders");
    let message = request("orders", AckLevel::Local, &[1]);
    let mut stream = open(&cluster).await;
    stream.0.send(&message).await.expect("sent");
    results(&mut stream, 1).await;
    set_replica(&[first], false);
    stream.0.send(&message).await.expect("sent");
    let (rejected, ended) = end(&mut stream).await;
    let rejection = error(&rejected[0]).expect("it is rejected");
    assert!(is_not_stored(&rejection), "{rejection:?}");
    for error in [rejection, ended.expect_err("it ends")] {
        assert_reason(&error, Code::Unavailable, reason::ORDER_NOT_KEPT);
    }

    let mut stream = open(&cluster).await;
    stream.0.send(&message).await.expect("sent");
    assert!(error(&results(&mut stream, 1).await[0]).is_none());
    let numbers = [first, second].map(|store| store.appends()[0].push_stream);
    assert!(0 < numbers[0] && numbers[0] < numbers[1], "{numbers:?}");
}

#[tokio::test(start_paused = true)]
async fn removed_datacenter_rejects_clients_from_the_switch() {
    let cluster = Cluster::start().await;
    let mut target = cluster.map.placement().to_placement();
    target.datacenters.retain(|datacenter| datacenter.name != "nyc".into());
    target.nodes.retain(|node| node.datacenter != "nyc".into());
    let vote = cluster.map.start(target, 0, 1).expect("a valid change").advance().expect("a change");
    cluster.server.set_map(&vote);
    let mut stream = open(&cluster).await;
    push(&cluster).await;
    cluster.server.set_map(&vote.advance().expect("a change"));
    let rejection = cluster.push("orders", AckLevel::Local, TIMEOUT).await.expect_err("rejected");
    assert!(is_not_stored(&rejection), "{rejection:?}");
    for error in [rejection, end(&mut stream).await.1.expect_err("it ends")] {
        assert_eq!(reason_of(&error).as_deref(), Some(reason::DRAINING));
    }
}
