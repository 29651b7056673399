//! The end of a message's TTL, as the push server stores it.

use trunkline_wire::internal::metadata_service::WATCH_CHANGES;
use trunkline_wire::internal::{RecordProperties, RelativeTimes};

use super::*;

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

/// Makes the voters keep reporting one commit time. 0 means that they do not know it.
fn report_time(cluster: &Cluster, ms: u64) {
    for voter in cluster.voters() {
        voter.edit_results(WATCH_CHANGES, move |_, result| {
            let mut response = result?;
            response
                .groups
                .iter_mut()
                .for_each(|group| (group.earliest_time_ms, group.latest_time_ms) = (ms, ms));
            Ok(response)
        });
    }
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
    cluster.server.process.set_clock_offset_ms(86_400_000);
    assert_eq!(push(&cluster, None).await.expire_time_ms, 0);
    cluster.topics.set_options("orders", TopicOptions { default_ttl: seconds(60), ..Default::default() });
    sleep(Duration::from_secs(1)).await;
    for (ttl, expected) in [(None, 60), (seconds(5), 5), (seconds(90), 90)] {
        assert_eq!((push(&cluster, ttl).await.expire_time_ms + 500 - cluster.now_ms()) / 1_000, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn ttl_is_relative_without_a_commit_time() {
    let mut cluster = Cluster::start().await;
    report_time(&cluster, 0);
    cluster.harness.start("nyc-push-1").await;
    let stored = push(&cluster, seconds(5)).await;
    let relative = RelativeTimes { delay_ms: 0, ttl_ms: 5_000 };
    assert_eq!((stored.expire_time_ms, stored.relative_times), (0, Some(relative)));
    assert_eq!(push(&cluster, None).await.relative_times, None);
}

#[tokio::test(start_paused = true)]
async fn commit_time_estimate_never_goes_back() {
    let cluster = Cluster::start().await;
    // Each report is behind the previous estimate.
    let began_ms = cluster.now_ms();
    report_time(&cluster, began_ms);
    let mut ends_ms = Vec::new();
    for _ in 0..20 {
        ends_ms.push(push(&cluster, seconds(5)).await.expire_time_ms);
        sleep(Duration::from_millis(70)).await;
    }
    assert!(ends_ms.is_sorted() && ends_ms[0] >= began_ms + 4_900, "{ends_ms:?}");
}
