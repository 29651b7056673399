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
