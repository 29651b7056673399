//! Pops at the server that is the dispatcher.

use super::*;

#[tokio::test(start_paused = true)]
async fn pop_delivers_in_order_once() {
    let cluster = TestCluster::new().await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 25);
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

#[tokio::test(start_paused = true)]
async fn new_message_wakes_waiting_pop() {
    let cluster = TestCluster::new().await;
    cluster.subscribe("nyc", "t", "c", LATEST).await.unwrap();
    let pop = cluster.pop("nyc", "a", Vec::new(), 1, 8_000);
    let push = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        cluster.topics.push("t", 1);
        Instant::now()
    };
    let (deliveries, pushed) = futures::join!(pop.map(|popped| (popped, Instant::now())), push);
    assert_eq!(ids(&deliveries.0.unwrap()), [1]);
    assert!(deliveries.1 - pushed < Duration::from_millis(20));
}

#[tokio::test(start_paused = true)]
async fn idle_subscription_is_released_and_reacquired() {
    let cluster = TestCluster::new().await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 2);
    let first = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    cluster.pop("nyc", "a", tokens(&first), 1, 0).await.unwrap();
    assert_eq!(cluster.metric("nyc", "pop_subscriptions"), 1);
    tokio::time::sleep(Duration::from_secs(1_200)).await;
    assert_eq!(cluster.metric("nyc", "pop_subscriptions"), 0);
    let reads = cluster.reads();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.reads(), reads, "a released subscription causes no reads");
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap()), [2]);
}

#[tokio::test(start_paused = true)]
async fn cancelled_pops_receive_no_messages() {
    let cluster = TestCluster::new().await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    let clients: Vec<String> = (0..WAITING_POPS_MAX).map(|client| format!("gone-{client}")).collect();
    let cancelled = clients.iter().map(|client| cluster.pop("nyc", client, Vec::new(), 1, 9_000));
    let cancelled =
        tokio::time::timeout(Duration::from_millis(500), futures::future::join_all(cancelled)).await;
    assert!(cancelled.is_err(), "the Pops were cancelled while waiting");
    let waiting = cluster.pop("nyc", "a", Vec::new(), 9, 5_000);
    let push = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.topics.push("t", 2);
    };
    let (deliveries, ()) = futures::join!(waiting, push);
    assert_eq!(ids(&deliveries.unwrap()), [1, 2]);
}
