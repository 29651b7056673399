//! Latency and write batching under load.

use super::*;

/// Runs six stores in simulated time. The elapsed time shows that pushes do not queue behind timers under
/// load.
#[tokio::test(start_paused = true)]
async fn many_topics_add_no_latency() {
    let builder = MapBuilder::three_datacenters().buckets(256).groups(4, 4);
    let cluster = Cluster::with_options(builder, Options::default(), Duration::from_millis(1)).await;
    let topics: Vec<_> = (0..200).map(|n| cluster.groups.create_topic(&format!("t{n}"))).collect();
    let mut pushers = Vec::new();
    for store in cluster.stores() {
        pushers.push(cluster.pusher(&store).await);
    }
    sleep(Duration::from_secs(1)).await;
    let began = Instant::now();
    let body = "x".repeat(5_000);
    for round in 0..ROUNDS {
        for (at, pusher) in pushers.iter_mut().enumerate() {
            for n in 0..10 {
                let topic = topics[(round * 7 + at * 31 + n * 13) % topics.len()];
                pusher.send(topic, &[format!("{round}-{at}-{n}-{body}")], AckLevel::Ordered).await;
            }
        }
        for pusher in &mut pushers {
            pusher.results(20).await;
        }
    }
    let each = began.elapsed() / u32::try_from(ROUNDS).unwrap();
    assert!(each < Duration::from_millis(170), "a round of ORDERED pushes takes {each:?}");
    let syncs: u64 = cluster.stores().iter().map(|name| cluster.disk(name).syncs()).sum();
    assert!(syncs < ROUNDS as u64 * 6 * 12, "{syncs} fsyncs: concurrent records should share a write");
}

const ROUNDS: usize = 30;
