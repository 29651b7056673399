//! Pops at the server that is the dispatcher.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_consumer_that_subscribed_gets_every_message_in_order_and_once() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 25);
    let first = world.pop("nyc", "a", Vec::new(), 10, 1_000).await.unwrap();
    let (mut got, mut echo) = (ids(&first), tokens(&first));
    let reads = world.reads();
    while got.len() < 25 {
        let deliveries = world.pop("nyc", "a", echo, 10, 1_000).await.unwrap();
        got.extend(ids(&deliveries));
        echo = tokens(&deliveries);
    }
    assert_eq!(got, (1..=25).collect::<Vec<_>>());
    assert_eq!(world.reads(), reads, "no call to a store on the path of a Pop");
    let began = Instant::now();
    assert_eq!(ids(&world.pop("nyc", "a", echo, 10, 0).await.unwrap()), []);
    assert_eq!(world.reads(), reads + 1, "a store is checked before an empty response");
    assert!(began.elapsed() < Duration::from_millis(5), "{:?}", began.elapsed());
    let (subscription, status) = world.describe("sea").await.unwrap();
    assert_eq!((subscription.position, status.lag_messages, status.outstanding), (25, 0, 0));
    assert_eq!(status.dispatching_datacenter, "nyc");
}

#[tokio::test(start_paused = true)]
async fn a_waiting_pop_is_answered_when_a_message_comes() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", LATEST).await.unwrap();
    let pop = world.pop("nyc", "a", Vec::new(), 1, 8_000);
    let push = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        world.push("t", 1);
        Instant::now()
    };
    let (deliveries, pushed) = futures::join!(pop.map(|popped| (popped, Instant::now())), push);
    assert_eq!(ids(&deliveries.0.unwrap()), [1]);
    assert!(deliveries.1 - pushed < Duration::from_millis(20));
}

#[tokio::test(start_paused = true)]
async fn a_subscription_that_nobody_pops_is_given_up_and_taken_again() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 2);
    let first = world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    world.pop("nyc", "a", tokens(&first), 1, 0).await.unwrap();
    assert_eq!(world.metric("nyc", "pop_dispatched"), 1);
    tokio::time::sleep(Duration::from_secs(1_200)).await;
    assert_eq!(world.metric("nyc", "pop_dispatched"), 0);
    let reads = world.reads();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(world.reads(), reads, "a released subscription causes no reads");
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap()), [2]);
}

#[tokio::test(start_paused = true)]
async fn callers_who_are_gone_hold_no_place_at_a_subscription() {
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    let clients: Vec<String> = (0..WAITING_POPS_MAX).map(|client| format!("gone-{client}")).collect();
    let gone = clients.iter().map(|client| world.pop("nyc", client, Vec::new(), 1, 9_000));
    let gone = tokio::time::timeout(Duration::from_millis(500), futures::future::join_all(gone)).await;
    assert!(gone.is_err(), "the Pops were cancelled while waiting");
    let waiting = world.pop("nyc", "a", Vec::new(), 9, 5_000);
    let push = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        world.push("t", 2);
    };
    let (deliveries, ()) = futures::join!(waiting, push);
    assert_eq!(ids(&deliveries.unwrap()), [1, 2]);
}
