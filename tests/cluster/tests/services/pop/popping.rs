//! Pops at the server that is the dispatcher.

use super::*;

#[tokio::test(start_paused = true)]
async fn idle_subscription_is_released_and_reacquired() {
    let cluster = TestCluster::new().await.with_idle_timeout(30).await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 2).await;
    let first = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    cluster.pop("nyc", "a", tokens(&first), 1, 0).await.unwrap();
    assert_eq!(cluster.metric("nyc", "pop_subscriptions"), 1);
    sleep(Duration::from_secs(90)).await;
    assert_eq!(cluster.metric("nyc", "pop_subscriptions"), 0);
    let reads = cluster.reads();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.reads(), reads, "a released subscription causes no reads");
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap()), [2]);
}

#[tokio::test(start_paused = true)]
async fn pop_delivers_in_order_once() {
    let cluster = TestCluster::subscribed().await;
    cluster.topics.push("t", 25).await;
    let first = cluster.pop("nyc", "a", Vec::new(), 10, 1_000).await.unwrap();
    let (mut got, mut previous) = (ids(&first), tokens(&first));
    let reads = cluster.reads();
    while got.len() < 25 {
        let deliveries = cluster.pop("nyc", "a", previous, 10, 1_000).await.unwrap();
        got.extend(ids(&deliveries));
        previous = tokens(&deliveries);
    }
    assert_eq!(got, (1..=25).collect::<Vec<_>>());
    assert_eq!(cluster.reads(), reads, "no call to a store on the path of a Pop");
    let began = Instant::now();
    assert_eq!(ids(&cluster.pop("nyc", "a", previous, 10, 0).await.unwrap()), [0_u64; 0]);
    assert_eq!(cluster.reads(), reads + 1, "a store is checked before an empty response");
    assert!(began.elapsed() < Duration::from_millis(5), "{:?}", began.elapsed());
    let (subscription, status) = cluster.describe("sea").await.unwrap();
    assert_eq!((subscription.position, status.lag_messages, status.outstanding), (25, 0, 0));
    assert_eq!(status.dispatching_datacenter, "nyc");
}
