//! Replication routes and sessions during network cuts and crashes.

use super::*;

#[tokio::test(start_paused = true)]
async fn third_datacenter_bridges_a_cut() {
    let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut pusher = cluster.pusher("nyc-message-store-1").await;
    pusher.push(topic, &bodies("a", 0..10)).await;
    cluster.network.cut(&Side::datacenter("nyc"), &Side::datacenter("sea"));
    pusher.send(topic, &bodies("b", 0..1), AckLevel::Everywhere).await;
    let results = pusher.results(3).await;
    assert!(matches!(results[2], (11, Kind::Everywhere(_))), "{results:?}");
    sleep(Duration::from_secs(3)).await;
    pusher.send(topic, &bodies("c", 0..9), AckLevel::Everywhere).await;
    pusher.results(27).await;
    for store in ["sea-message-store-1", "sea-message-store-2"] {
        cluster.read_all(store, topic, 20).await;
    }
    cluster.network.heal_all();
    sleep(Duration::from_secs(5)).await;
    let before = cluster.wan_bytes();
    let payload: Vec<String> = (0..50).map(|n| format!("{n}{}", "x".repeat(5_000))).collect();
    pusher.push(topic, &payload).await;
    cluster.read_all("sea-message-store-2", topic, 70).await;
    sleep(Duration::from_secs(2)).await;
    let crossed = (cluster.wan_bytes() - before) / (50.0 * 5_000.0);
    assert!((2.0..2.1).contains(&crossed), "after the heal the direct routes are back: {crossed}");
}

#[tokio::test(start_paused = true)]
async fn sibling_serves_crashed_origins_log() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    for other in ["mci", "sea"] {
        cluster.network.cut(&Side::node("nyc-message-store-1"), &Side::datacenter(other));
    }
    let mut pusher = cluster.pusher("nyc-message-store-1").await;
    pusher.push(topic, &bodies("a", 0..20)).await;
    cluster.crash("nyc-message-store-1");
    for store in ["nyc-message-store-2", "mci-message-store-1", "sea-message-store-1", "sea-message-store-2"]
    {
        assert_eq!(cluster.read_all(store, topic, 20).await, bodies("a", 0..20), "{store}");
    }
}

#[tokio::test(start_paused = true)]
async fn relay_fails_over_and_back() {
    let mut cluster = Cluster::new(MapBuilder::three_datacenters()).await;
    let topics: Vec<_> = (0..6).map(|n| cluster.groups.create_topic(&format!("t{n}"))).collect();
    let mut pusher = cluster.pusher("nyc-message-store-2").await;
    for (round, stopped) in ["mci-message-store-1", "mci-message-store-2"].into_iter().enumerate() {
        let other = if round == 0 { "mci-message-store-2" } else { "mci-message-store-1" };
        let count = 20 * (round as u64 + 1);
        for &topic in &topics {
            pusher.push(topic, &bodies("a", 0..10)).await;
        }
        cluster.crash(stopped);
        for &topic in &topics {
            pusher.push(topic, &bodies("b", 0..10)).await;
        }
        for &topic in &topics {
            cluster.read_all(other, topic, count).await;
        }
        cluster.start(stopped).await;
        for &topic in &topics {
            cluster.read_all(stopped, topic, count).await;
        }
        sleep(Duration::from_secs(3)).await;
    }
    let before = cluster.wan_bytes();
    let payload: Vec<String> = (0..50).map(|n| format!("{n}{}", "x".repeat(5_000))).collect();
    for &topic in &topics {
        pusher.push(topic, &payload).await;
        for store in cluster.stores() {
            cluster.read_all(&store, topic, 90).await;
        }
    }
    sleep(Duration::from_secs(2)).await;
    let crossed = (cluster.wan_bytes() - before) / (6.0 * 50.0 * 5_000.0);
    assert!((2.0..2.1).contains(&crossed), "one relay per bucket and datacenter again: {crossed}");
}

#[tokio::test(start_paused = true)]
async fn paused_voter_costs_one_timeout() {
    let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut pusher = cluster.pusher("nyc-message-store-1").await;
    pusher.push(topic, &bodies("a", 0..1)).await;
    cluster.read_all("nyc-message-store-1", topic, 1).await;
    cluster.nodes["nyc-message-id-1"].process.pause();
    let began = Instant::now();
    pusher.push(topic, &bodies("a", 1..2)).await;
    cluster.read_all("nyc-message-store-1", topic, 2).await;
    assert!(began.elapsed() < Duration::from_millis(2_500), "{:?}", began.elapsed());
}
