//! The end of a message's TTL, as the push server stores it.

use trunkline_wire::internal::{MetadataChange, RecordProperties, RelativeTimes};

use super::*;

/// Far from the push server's wall clock.
const COMMIT_TIME_MS: u64 = 1_000_000;

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

/// Pushes a message with this TTL, and returns the properties that the primary has received.
async fn push(cluster: &Cluster, ttl: Option<prost_types::Duration>) -> RecordProperties {
    let messages = vec![Message { ttl, ..Message::default() }];
    let response = cluster.push_all("orders", messages, AckLevel::Local, Duration::from_secs(5)).await;
    assert_eq!(code(&response.expect("accepted")), None);
    cluster.ranked("orders")[0].messages().pop().expect("a message").properties
}

#[tokio::test(start_paused = true)]
async fn ttl_counts_from_commit_time_and_defaults_to_that_of_topic() {
    let cluster = Cluster::start().await;
    let topic = cluster.topics.create("orders");
    cluster.topics.advance_commit_time(COMMIT_TIME_MS);
    assert_eq!(push(&cluster, None).await.expire_time_ms, 0);
    cluster.topics.report(topic, MetadataChange { index: 1, default_ttl: seconds(60), ..Default::default() });
    tokio::time::sleep(Duration::from_secs(1)).await;
    for (ttl, expected) in [(None, 60), (seconds(5), 5), (seconds(90), 90)] {
        assert_eq!((push(&cluster, ttl).await.expire_time_ms - COMMIT_TIME_MS) / 1_000, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn ttl_is_relative_without_a_commit_time() {
    let cluster = Cluster::start().await;
    let stored = push(&cluster, seconds(5)).await;
    let relative = RelativeTimes { delay_ms: 0, ttl_ms: 5_000 };
    assert_eq!((stored.expire_time_ms, stored.relative_times), (0, Some(relative)));
    assert_eq!(push(&cluster, None).await.relative_times, None);
}

#[tokio::test(start_paused = true)]
async fn commit_time_estimate_never_goes_back() {
    let cluster = Cluster::start().await;
    // The fake voters keep reporting this time, so each report is behind the previous estimate.
    cluster.topics.advance_commit_time(COMMIT_TIME_MS);
    let mut ends_ms = Vec::new();
    for _ in 0..20 {
        ends_ms.push(push(&cluster, seconds(5)).await.expire_time_ms);
        tokio::time::sleep(Duration::from_millis(70)).await;
    }
    assert!(ends_ms.is_sorted() && ends_ms[0] >= COMMIT_TIME_MS + 5_000, "{ends_ms:?}");
}
