//! Lookups by the timestamps of records.

use std::ops::Range;

use trunkline_wire::convert::timestamp;
use trunkline_wire::internal::FindTimestampRequest;
use trunkline_wire::internal::store_service::FIND_TIMESTAMP;

use super::retention::{three_stores, wait_for_rows};
use super::*;

/// Returns a small batch that counts as half a block.
fn dated(topic: TopicId, ms: u64) -> StoredBatch {
    let content = Message { timestamp: Some(timestamp::from_ms(ms)), ..Message::default() };
    let content = Message { payload: vec![0; 2 << 20].into(), ..content };
    StoredBatch::encode(topic, &[StoredMessage { content, ..StoredMessage::default() }], Compression::Zstd)
}

/// Retries until the store can answer.
async fn find(
    cluster: &Cluster,
    store: &str,
    topic: TopicId,
    ids: Range<u64>,
    at_least_ms: Option<u64>,
) -> u64 {
    let envelope = Some(cluster.envelope());
    let request =
        FindTimestampRequest { envelope, topic_id: topic.0, from: ids.start, to: ids.end, at_least_ms };
    eventually(LONG, "a lookup", async || cluster.call(store, FIND_TIMESTAMP, &request).await.ok()).await.id
}

#[tokio::test(start_paused = true)]
async fn unordered_timestamps_are_found_after_a_trim_and_a_restart() {
    let mut cluster = three_stores().await;
    let topic = cluster.groups.create_topic("t");
    let mut pusher = cluster.pusher(NYC).await;
    for ms in [20, 90, 10, 30, 70, 70, 40, 50] {
        pusher.push_batch(dated(topic, ms)).await;
    }
    // The blocks start after the first message, and the last one is incomplete.
    wait_for_rows(&cluster, NYC, "timestamps", 3).await;
    for store in [NYC, SEA] {
        for (at_least_ms, id) in [(Some(0), 1), (Some(21), 2), (Some(91), 0), (None, 2)] {
            assert_eq!(find(&cluster, store, topic, 1..9, at_least_ms).await, id, "{store} {at_least_ms:?}");
        }
    }
    wait_for_rows(&cluster, NYC, "timestamps", 4).await;

    cluster.groups.trim(topic, 3);
    wait_for_rows(&cluster, NYC, "timestamps", 3).await;
    cluster.restart(&[NYC]).await;
    let cases = [(1..9, Some(21), 4), (1..9, Some(71), 0), (1..9, None, 5), (7..9, None, 8), (1..5, None, 4)];
    for (ids, at_least_ms, id) in cases {
        assert_eq!(find(&cluster, NYC, topic, ids.clone(), at_least_ms).await, id, "{ids:?} {at_least_ms:?}");
    }
    cluster.groups.trim(topic, 9);
    wait_for_rows(&cluster, NYC, "timestamps", 0).await;
}
