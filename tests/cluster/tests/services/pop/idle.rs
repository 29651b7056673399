//! The deletion of idle subscriptions.

use super::consume::start;
use super::modes::{ack, nack, options};
use super::redrive::{drain, redrive, with_one_dead_letter};
use super::*;

const LIMIT: Duration = Duration::from_secs(10);
/// Several times the limit and the grace period.
const LONG: Duration = Duration::from_secs(200);

fn limited() -> v1::SubscriptionOptions {
    v1::SubscriptionOptions { delete_after_idle: LIMIT.try_into().ok(), ..Default::default() }
}

/// Describes the subscription until it is deleted, and asserts that this happens on time.
async fn assert_deleted_on_time(cluster: &TestCluster) {
    let since = Instant::now();
    while cluster.describe("sea").await.map_err(|error| assert_eq!(error.code(), Code::NotFound)).is_ok() {
        assert!(since.elapsed() < LIMIT + Duration::from_secs(40), "not deleted");
        sleep(Duration::from_millis(500)).await;
    }
    assert!(since.elapsed() >= LIMIT, "deleted after {:?}", since.elapsed());
}

#[tokio::test(start_paused = true)]
async fn deletion_reaches_the_dispatcher() {
    let cluster = TestCluster::subscribed_with(limited()).await;
    cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    assert_deleted_on_time(&cluster).await;
    cluster.topics.push("t", 1).await;
    let error = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap_err();
    assert_eq!(reason_of(&error).1, reason::NOT_SUBSCRIBED);
}

#[tokio::test(start_paused = true)]
async fn calls_keep_a_subscription() {
    for call in ["pop", "subscribe", "seek", "update"] {
        let (cluster, since) = (TestCluster::subscribed_with(limited()).await, Instant::now());
        cluster.seek("nyc", LATEST, "").await.unwrap();
        while since.elapsed() < LONG {
            sleep(LIMIT - Duration::from_secs(1)).await;
            match call {
                "pop" => drop(cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap()),
                "subscribe" => {
                    let existing = cluster.subscribe_with("sea", "t", "c", limited()).await.unwrap();
                    assert_eq!(existing.generation, 1, "the subscription was created again");
                }
                "seek" => drop(cluster.seek("sea", LATEST, "").await.unwrap()),
                _ => drop(cluster.update("sea", 30).await.unwrap()),
            }
        }
        assert_deleted_on_time(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn stream_that_waits_for_a_quota_keeps_a_subscription() {
    let mut cluster = TestCluster::subscribed_with(limited()).await;
    let mut one_stream = policy(&[("alice", Consume, "t")]);
    one_stream.default_quota.streams = Some(1);
    cluster.set_policy(&one_stream);
    cluster.act_as(principal("alice"));
    let _reader = cluster.consume("sea", access::start(""), 0).await;
    let since = Instant::now();
    while since.elapsed() < LONG {
        sleep(LIMIT / 2).await;
        let mut stream = cluster.consume("sea", start(), 1).await;
        let error = stream.receiver.next().await.unwrap_err();
        assert_eq!(reason_of(&error).1, reason::QUOTA_EXCEEDED);
    }
    assert_deleted_on_time(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn open_stream_keeps_a_subscription() {
    for credit in [0, 1] {
        let cluster = TestCluster::subscribed_with(limited()).await;
        cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
        let stream = cluster.consume("sea", start(), credit).await;
        sleep(LONG / 2).await;
        cluster.pops["nyc"].process.crash();
        sleep(LONG).await;
        drop(stream);
        assert_deleted_on_time(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn time_without_a_quorum_does_not_count() {
    let cluster = TestCluster::subscribed_with(limited()).await;
    sleep(LIMIT).await;
    cluster.set_quorum(false);
    sleep(LONG).await;
    cluster.set_quorum(true);
    assert_deleted_on_time(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_subscription_with_the_option_is_renewed() {
    let cluster = TestCluster::new().await;
    cluster.subscribe("nyc", "t", "c", LATEST).await.unwrap();
    let stream = cluster.consume("nyc", start(), 1).await;
    sleep(LIMIT).await;
    let before = cluster.committed();
    sleep(LONG).await;
    assert_eq!(cluster.committed(), before);
    cluster.update_to("sea", limited()).await.unwrap();
    sleep(LONG).await;
    drop(stream);
    assert_deleted_on_time(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn held_or_delayed_message_keeps_a_subscription() {
    for (is_delayed, crashes) in [(false, false), (false, true), (true, true)] {
        let cluster = TestCluster::new().await;
        let options = v1::SubscriptionOptions {
            ack_deadline: (2 * LONG).try_into().ok(),
            delete_after_idle: limited().delete_after_idle,
            ..options(v1::AckMode::Explicit)
        };
        cluster.subscribe_with("nyc", "t", "c", options).await.unwrap();
        cluster.topics.push("t", 1).await;
        let held = tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap());
        if is_delayed {
            nack(&cluster, "nyc", &held, 150).await.unwrap();
        }
        sleep(LIMIT).await;
        if crashes {
            cluster.pops["nyc"].process.crash();
        }
        sleep(LONG / 2).await;
        ack(&cluster, "sea", &held).await.unwrap();
        assert_deleted_on_time(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn dead_letter_keeps_a_subscription_until_it_is_processed_or_expires() {
    for expires in [false, true] {
        let (cluster, _) = with_one_dead_letter().await;
        cluster.update_to("nyc", limited()).await.unwrap();
        sleep(LONG / 2).await;
        if expires {
            cluster.update_to("nyc", limited()).await.unwrap();
            cluster.topics.trim("dead", 2).await;
        } else {
            redrive(&cluster, &[1], false).await;
            assert_eq!(drain(&cluster, "nyc").await, [1]);
        }
        assert_deleted_on_time(&cluster).await;
    }
}
