//! Messages whose TTL has passed.

use super::modes::{ack, nack, options};
use super::*;

/// The commit time at which the TTLs end. The wall clocks of the pop servers are far beyond it.
const END_MS: u64 = EPOCH_MS + 60_000;

/// Returns a cluster whose topic has the messages 1 and 2 with a TTL, and 3 without one.
async fn cluster(options: v1::SubscriptionOptions) -> TestCluster {
    let cluster = TestCluster::subscribed_with(options).await;
    for (payload, expire_time_ms) in [("1", END_MS), ("2", END_MS), ("3", 0)] {
        let mut body = stored(v1::Message { payload: payload.into(), ..Default::default() });
        body.properties.expire_time_ms = expire_time_ms;
        cluster.topics.push_bodies("t", &body, 1).await;
    }
    cluster
}

/// Moves the commit time past the TTLs, and waits for the change feed to report it.
async fn expire(cluster: &TestCluster) {
    sleep(Duration::from_millis(END_MS - cluster.now_ms())).await;
    sleep(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn subscription_skips_expired_messages_but_read_returns_them() {
    let cluster = cluster(options(v1::AckMode::Explicit)).await;
    sleep(Duration::from_secs(1)).await;
    let first = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    let end = Some(timestamp::from_ms(END_MS));
    assert_eq!((ids(&first), first[0].message.as_ref().unwrap().expire_time), (vec![1], end));
    nack(&cluster, "nyc", &tokens(&first), 0).await.unwrap();
    expire(&cluster).await;
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap()), [3]);
    ack(&cluster, "nyc", &tokens(&first)).await.unwrap();
    let (subscription, status) = cluster.describe("nyc").await.unwrap();
    assert_eq!((subscription.position, status.ttl_expired), (2, 2));
    assert_eq!(cluster.metric("nyc", "pop_ttl_expired_total"), 2);
    assert_eq!(cluster.metric("nyc", "subscription_ttl_expired_total"), 2);

    let read = read_request();
    let messages = cluster.call("nyc", pop_service::READ, &read, TIMEOUT).await.unwrap().messages;
    assert_eq!(Vec::from_iter(messages.iter().map(|message| message.expire_time)), [end, end, None]);
}

#[tokio::test(start_paused = true)]
async fn expired_message_is_dead_lettered_and_redriven_without_its_ttl() {
    let dead_letter = Some(v1::DeadLetterPolicy {
        topic: "dead".to_owned(),
        attempts: 5,
        ttl_expired: true,
        discard: false,
    });
    let cluster = cluster(v1::SubscriptionOptions { dead_letter, ..options(v1::AckMode::Explicit) }).await;
    expire(&cluster).await;
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap()), [3]);
    while cluster.describe("nyc").await.unwrap().0.position < 2 {
        sleep(Duration::from_millis(100)).await;
    }
    let dead = cluster.topics.bodies("dead").await;
    let summary = |body: &StoredMessage| {
        (body.content.attributes["trunkline-dead-letter-reason"].clone(), body.properties.expire_time_ms)
    };
    assert_eq!(Vec::from_iter(dead.iter().map(summary)), vec![("ttl".to_owned(), 0); 2]);

    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    let redrive = v1::RedriveDeadLettersRequest { topic, consumer, ids: vec![1], ..Default::default() };
    cluster.call("nyc", pop_service::REDRIVE_DEAD_LETTERS, &redrive, TIMEOUT).await.unwrap();
    let copy = cluster.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap().remove(0).message.unwrap();
    assert_eq!((copy.message_id, copy.expire_time), (4, None));
}

#[tokio::test(start_paused = true)]
async fn seek_backward_dead_letters_only_unfinished_messages() {
    let dead_letter = Some(v1::DeadLetterPolicy {
        topic: "dead".to_owned(),
        attempts: 5,
        ttl_expired: true,
        discard: false,
    });
    let cluster = cluster(v1::SubscriptionOptions { dead_letter, ..options(v1::AckMode::Explicit) }).await;
    let deliveries = cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap();
    ack(&cluster, "nyc", &tokens(&deliveries[1..])).await.unwrap();
    cluster.seek("nyc", LATEST, "").await.unwrap();
    expire(&cluster).await;
    for _ in 0..2 {
        cluster.seek("nyc", EARLIEST, "").await.unwrap();
        assert_eq!(redrive::drain(&cluster, "nyc").await, [3]);
        assert_eq!(
            Vec::from_iter(cluster.topics.bodies("dead").await.into_iter().map(|body| body.content.payload)),
            ["1"]
        );
    }
}
