//! Read timeouts and periodic work.

use trunkline_types::limits::READ_THROUGH_AFTER;

use super::*;

#[tokio::test(start_paused = true)]
async fn read_of_unreplicated_message_times_out() {
    let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut pusher = cluster.pusher(ONE).await;
    pusher.push(topic, &bodies("a", 0..1)).await;
    cluster.read_all("sea-message-store-1", topic, 1).await;
    // This store still receives order events, but no records.
    for other in cluster.stores().iter().filter(|name| *name != "sea-message-store-1") {
        cluster.network.cut(&Side::node("sea-message-store-1"), &Side::node(other));
    }
    let waits = Duration::from_secs(9);
    let began = Instant::now();
    let (read, pushed) = tokio::join!(cluster.read("sea-message-store-1", topic, 2, waits), async {
        sleep(Duration::from_secs(4)).await;
        pusher.push(topic, &bodies("b", 0..1)).await;
        cluster.read_all(MCI, topic, 2).await;
        began.elapsed()
    });
    assert_eq!((read.count(), read.watermark, read.indexed), (0, 1, 2));
    let after = began.elapsed().saturating_sub(pushed);
    assert!(
        after <= READ_THROUGH_AFTER + Duration::from_millis(150),
        "{after:?} after it was readable elsewhere"
    );

    let began = Instant::now();
    let read = cluster.read("sea-message-store-1", topic, 2, waits).await;
    assert_eq!((read.count(), read.indexed), (0, 2));
    assert_eq!(began.elapsed(), READ_THROUGH_AFTER, "a later read waits equally long");
}

#[tokio::test(start_paused = true)]
async fn periodic_work_runs_under_load() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let other = cluster.groups.create_topic("u");
    cluster.pusher(ONE).await.push(other, &bodies("a", 0..1)).await;
    sleep(Duration::from_secs(2)).await;
    // Only the periodic work updates this gauge.
    let before = cluster.stat(ONE, "cache_age_seconds");
    let read_forever = async || loop {
        cluster.read(ONE, topic, 1, Duration::ZERO).await;
    };
    let readers = futures::future::join_all((0..2_000).map(|_| read_forever()));
    let time = async {
        for _ in 0..120 {
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
            tokio::time::advance(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        biased;
        () = time => {}
        _ = readers => {}
    }
    assert!(cluster.stat(ONE, "cache_age_seconds") > before, "nothing was published in more than a second");
}
