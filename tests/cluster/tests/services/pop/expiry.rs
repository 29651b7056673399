//! Expiry of messages while the dispatcher does not read.

use trunkline_types::limits::UNACKNOWLEDGED_MAX;

use super::modes::{nack, options};
use super::*;

pub(super) async fn pop(cluster: &TestCluster, max_messages: u32, seconds: i64) -> v1::PopResponse {
    let request = v1::PopRequest {
        topic: "t".to_owned(),
        consumer: "c".to_owned(),
        client_id: "a".to_owned(),
        max_messages,
        wait: Some(prost_types::Duration { seconds, nanos: 0 }),
        ..Default::default()
    };
    cluster.call("nyc", pop_service::POP, &request, Duration::from_secs(10)).await.unwrap()
}

fn expired(response: &v1::PopResponse) -> Vec<(u64, u64)> {
    response.expired.iter().map(|range| (range.from, range.to)).collect()
}

#[tokio::test(start_paused = true)]
async fn expiry_opens_a_full_window() {
    let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
    cluster.topics.push("t", UNACKNOWLEDGED_MAX + 1).await;
    let mut highest = 0;
    while highest < UNACKNOWLEDGED_MAX {
        let deliveries = pop(&cluster, 1_000, 0).await.deliveries;
        highest = *ids(&deliveries).last().unwrap();
        nack(&cluster, "nyc", &tokens(&deliveries), 3_600).await.unwrap();
    }
    assert_eq!(pop(&cluster, 1, 2).await.deliveries, []);
    cluster.topics.trim("t", 3).await;
    let trimmed = Instant::now();
    assert_eq!(expired(&pop(&cluster, 1, 9).await), [(1, 3)]);
    assert!(trimmed.elapsed() < Duration::from_secs(2), "{:?}", trimmed.elapsed());
    assert_eq!(ids(&pop(&cluster, 1, 9).await.deliveries), [UNACKNOWLEDGED_MAX + 1]);
}

#[tokio::test(start_paused = true)]
async fn prefetched_messages_expire() {
    let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
    cluster.topics.push("t", 10).await;
    assert_eq!(ids(&pop(&cluster, 1, 0).await.deliveries), [1]);
    cluster.topics.trim("t", 10).await;
    sleep(SECOND).await;
    let response = pop(&cluster, 1, 0).await;
    assert_eq!((expired(&response), ids(&response.deliveries)), (vec![(2, 10)], vec![10]));
}
