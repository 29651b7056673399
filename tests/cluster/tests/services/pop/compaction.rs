//! Compacted topics: gaps in reads and subscriptions, lag, and GetKey.

use trunkline_api::batch::Summary;
use trunkline_api::v1::log_service;
use trunkline_wire::internal::RestoredRecord;
use trunkline_wire::internal::order_service::FIND_TOPIC;

use super::dead_letters::with_dead_letters;
use super::modes::{ack, options};
use super::*;

/// The IDs that remain of the first 40. They form two batches.
const KEPT: [u64; 6] = [3, 4, 9, 20, 31, 40];

/// Starts a cluster with the compacted topic "t".
async fn cluster(partitions: u32) -> TestCluster {
    let (cluster, cleanup_policy) = (TestCluster::new().await, v1::CleanupPolicy::Compact.into());
    cluster
        .topics
        .set_options("t", v1::TopicOptions { cleanup_policy, retain_forever: true, ..Default::default() });
    cluster.topics.set_partitions("t", partitions);
    cluster
}

/// Like [`cluster`]. Each partition has the IDs [`KEPT`] and 41.
async fn with_gaps(partitions: u32) -> TestCluster {
    let cluster = cluster(partitions).await;
    for partition in 0..partitions {
        cluster.topics.partition(partition).push("t", 41).await;
        cluster.compact(partition, &KEPT).await;
    }
    cluster
}

/// Returns the partition and the ID of the key's current value.
async fn get(
    cluster: &TestCluster,
    key: &'static str,
    partition: Option<u32>,
) -> Result<Option<(u32, u64)>, Code> {
    let request = v1::GetKeyRequest { topic: "t".to_owned(), key: key.into(), partition, consistent: false };
    let response =
        cluster.call("nyc", pop_service::GET_KEY, &request, TIMEOUT).await.map_err(|error| error.code())?;
    Ok(response.message.map(|found| (found.partition, found.message_id)))
}

#[tokio::test(start_paused = true)]
async fn read_skips_gaps_and_returns_their_batches_only_on_request() {
    let cluster = with_gaps(1).await;
    for (from, max_messages, accept_gaps, entries, next) in [
        (1, 2, false, vec![vec![3], vec![4]], 9),
        (10, 0, false, vec![vec![20], vec![31], vec![40]], 41),
        (1, 0, true, vec![vec![3, 4, 9, 20], vec![31, 40]], 41),
        (5, 0, true, vec![vec![9], vec![20], vec![31, 40]], 41),
    ] {
        let (topic, accept_batches) = ("t".to_owned(), true);
        let request =
            v1::ReadRequest { topic, from, max_messages, accept_batches, accept_gaps, ..Default::default() };
        let response = cluster.call("nyc", pop_service::READ, &request, TIMEOUT).await.unwrap();
        let ids = |entry: v1::ReceivedMessage| {
            if entry.records.is_empty() { vec![entry.message_id] } else { entry.message_ids }
        };
        assert_eq!(Vec::from_iter(response.messages.into_iter().map(ids)), entries);
        assert_eq!((response.next, response.compacted_below, response.expired.len()), (next, 41, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn batch_without_gaps_lists_its_ids_only_if_the_push_times_differ() {
    let cluster = cluster(1).await;
    cluster.topics.push_dated("t", &[""; 6], 1_000).await;
    cluster.topics.push_dated("t", &["a"], 2_000).await;
    cluster.compact(0, &[2, 3, 4, 5, 6, 7]).await;
    let (topic, accept_batches, accept_gaps) = ("t".to_owned(), true, true);
    let request = v1::ReadRequest { topic, accept_batches, accept_gaps, ..Default::default() };
    let response = cluster.call("nyc", pop_service::READ, &request, TIMEOUT).await.unwrap();
    let fields = |entry: v1::ReceivedMessage| {
        (entry.message_id, entry.push_time.is_some(), entry.message_ids, entry.push_times_ms)
    };
    assert_eq!(
        Vec::from_iter(response.messages.into_iter().map(fields)),
        [(2, true, vec![], vec![]), (6, false, vec![6, 7], vec![1_000, 2_000])]
    );
}

#[tokio::test(start_paused = true)]
async fn placeholder_after_a_gap_is_reported_by_the_read_that_starts_in_the_gap() {
    let (cluster, mut placeholder) = (cluster(1).await, stored(v1::Message::default()));
    placeholder.properties.restored = Some(RestoredRecord { lost: true, ..Default::default() });
    cluster.topics.push("t", 3).await;
    cluster.topics.push_bodies("t", &placeholder, 1).await;
    cluster.compact(0, &[1, 4]).await;
    for (from, expired, next) in [(1, None, 2), (2, Some(2..5), 5)] {
        let request = v1::ReadRequest { from, ..read_request() };
        let response = cluster.call("nyc", pop_service::READ, &request, TIMEOUT).await.unwrap();
        assert_eq!((response.expired.first().map(|ids| ids.from..ids.to), response.next), (expired, next));
    }
}

#[tokio::test(start_paused = true)]
async fn stored_batches_start_at_the_next_message() {
    let cluster = with_gaps(1).await;
    let partitions =
        vec![v1::PartitionRead { topic: "t".to_owned(), partition: 0, from: 6, max_bytes: 1 << 20 }];
    let request =
        v1::ReadBatchesRequest { partitions, max_bytes: 1 << 20, min_bytes: 1, ..Default::default() };
    let result =
        cluster.call("nyc", log_service::READ_BATCHES, &request, TIMEOUT).await.unwrap().results.remove(0);
    // Bytes 23 to 26 have the last offset delta.
    let extent = |batch: &v1::LogBatch| {
        (batch.first_id, Summary::of(&batch.records).unwrap().count, batch.records[26])
    };
    assert_eq!(Vec::from_iter(result.batches.iter().map(extent)), [(9, 2, 11), (31, 2, 9), (41, 1, 0)]);
    assert_eq!(result.next, 42);
}

#[tokio::test(start_paused = true)]
async fn subscription_skips_gaps_and_does_not_count_them_as_lag() {
    for partitions in [1, 3] {
        let (cluster, mut delivered) = (with_gaps(partitions).await, Vec::new());
        cluster.subscribe_with("nyc", "t", "c", options(v1::AckMode::Explicit)).await.unwrap();
        let total = 7 * u64::from(partitions);
        while (delivered.len() as u64) < total {
            assert_eq!(cluster.describe("nyc").await.unwrap().1.lag_messages, total - delivered.len() as u64);
            let deliveries = cluster.pop("nyc", "a", Vec::new(), 2, 1_000).await.unwrap();
            assert!(!deliveries.is_empty(), "after {delivered:?}");
            delivered.extend(ids(&deliveries));
            ack(&cluster, "nyc", &tokens(&deliveries)).await.unwrap();
        }
        delivered.sort_unstable();
        delivered.dedup();
        assert_eq!(delivered, [3, 4, 9, 20, 31, 40, 41]);
        let (subscription, status) = cluster.describe("nyc").await.unwrap();
        assert_eq!((subscription.position, status.lag_messages), (41, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn removed_message_is_not_read_again_and_can_still_be_acknowledged() {
    let cluster = cluster(1).await;
    cluster.subscribe_with("nyc", "t", "c", options(v1::AckMode::Explicit)).await.unwrap();
    cluster.topics.push("t", 3).await;
    let first = cluster.pop("nyc", "a", Vec::new(), 3, 0).await.unwrap();
    assert_eq!(ids(&first), [1, 2, 3]);
    cluster.compact(0, &[3]).await;
    // The ack deadlines pass, and the messages leave the memory.
    sleep(Duration::from_secs(120)).await;
    assert_eq!(ids(&cluster.pop("nyc", "b", Vec::new(), 3, 1_000).await.unwrap()), [3]);
    ack(&cluster, "nyc", &tokens(&first[..1])).await.unwrap();
    assert_eq!(cluster.describe("nyc").await.unwrap().0.position, 2);
}

#[tokio::test(start_paused = true)]
async fn compaction_removes_prefetched_and_unacknowledged_messages_from_memory() {
    for partitions in [1, 3] {
        let (cluster, last) = (cluster(partitions).await, partitions - 1);
        cluster.subscribe_with("nyc", "t", "c", options(v1::AckMode::OnNextPop)).await.unwrap();
        cluster.topics.partition(last).push("t", 40).await;
        assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 3, 1_000).await.unwrap()), [1, 2, 3]);
        // The first compaction covers only delivered messages, and the second also prefetched ones.
        for (kept, expected) in [(&[2, 3][..], [2, 3, 4]), (&[3, 20, 40][..], [3, 20, 40])] {
            cluster.compact(last, kept).await;
            sleep(2 * trunkline_types::limits::EXPIRY_CHECK_INTERVAL).await;
            // A response can end with the redeliveries, because new messages are read separately.
            cluster.pop("nyc", "a", Vec::new(), 3, 1_000).await.unwrap();
            sleep(Duration::from_millis(100)).await;
            assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 3, 1_000).await.unwrap()), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn get_key_returns_the_latest_value_of_all_partitions() {
    let cluster = cluster(2).await;
    cluster.topics.push_dated("t", &["a", "b", "a", "c"], 2_000).await;
    cluster.topics.partition(1).push_dated("t", &["a", "b"], 1_000).await;
    cluster.topics.partition(1).push_dated("t", &["b"], 3_000).await;
    cluster.compact(0, &[2, 3, 4]).await;
    let tombstone = v1::Message { key: "c".to_owned(), null_payload: true, ..Default::default() };
    cluster.topics.push_bodies("t", &stored(tombstone), 1).await;
    assert_eq!(get(&cluster, "a", None).await, Ok(Some((0, 3))));
    assert_eq!(get(&cluster, "a", Some(1)).await, Ok(Some((1, 1))));
    assert_eq!(get(&cluster, "b", None).await, Ok(Some((1, 3))));
    assert_eq!(get(&cluster, "c", None).await, Ok(None));
    assert_eq!(get(&cluster, "d", None).await, Ok(None));
    assert_eq!(get(&cluster, "a", Some(2)).await, Err(Code::FailedPrecondition));
}

#[tokio::test(start_paused = true)]
async fn get_key_never_returns_the_old_value_of_a_lagging_store() {
    let cluster = cluster(1).await;
    cluster.topics.push_keys("t", &["a"]).await;
    let lag =
        |at: &str| cluster.stores(at, "t").iter().for_each(|store| cluster.topics.hold_back_events(store));
    lag("nyc");
    cluster.topics.push_keys("t", &["a"]).await;
    assert_eq!(get(&cluster, "a", None).await, Ok(Some((0, 2))));
    ["mci", "sea"].into_iter().for_each(lag);
    cluster.topics.push_keys("t", &["a"]).await;
    assert_eq!(get(&cluster, "a", None).await, Err(Code::Unavailable));
}

#[tokio::test(start_paused = true)]
async fn get_key_repeats_slow_calls_only_within_the_retry_budget() {
    for (calls, all_succeed) in [(10, true), (200, false)] {
        let cluster = cluster(1).await;
        cluster.topics.push_keys("t", &["a"]).await;
        cluster.stores("nyc", "t").iter().for_each(|store| store.process.pause());
        let results = futures::future::join_all((0..calls).map(|_| get(&cluster, "a", None))).await;
        assert_eq!(results.iter().all(Result::is_ok), all_succeed, "{calls} calls");
    }
}

#[tokio::test(start_paused = true)]
async fn get_key_does_not_poll_behind_an_open_transaction() {
    let cluster = cluster(1).await;
    cluster.topics.push_keys("t", &["a"]).await;
    // To a reader, a message that is held back is like one that has not been pushed.
    for voter in cluster.voters() {
        voter.edit_results(FIND_TOPIC, |_, result| {
            let mut found = result?;
            found.partitions.iter_mut().for_each(|range| (range.open_from, range.next_id) = (2, 3));
            Ok(found)
        });
    }
    let request =
        v1::GetKeyRequest { topic: "t".to_owned(), key: "a".into(), partition: None, consistent: true };
    let commit = async {
        let calls = || (cluster.request_count(FIND_TOPIC.path()), cluster.reads());
        sleep(Duration::from_secs(1)).await;
        let before = calls();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(calls(), before);
        cluster.topics.push_keys("t", &["a"]).await;
    };
    let (response, ()) = tokio::join!(cluster.call("nyc", pop_service::GET_KEY, &request, TIMEOUT), commit);
    assert_eq!(response.unwrap().message.unwrap().message_id, 2);
}

#[tokio::test(start_paused = true)]
async fn calls_check_the_cleanup_policy() {
    let compacted = cluster(1).await;
    let cleanup_policy = v1::CleanupPolicy::Compact.into();
    compacted.topics.set_options("dead", v1::TopicOptions { cleanup_policy, ..Default::default() });
    let error = compacted.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap_err();
    assert!(error.message().contains("topic dead is compacted"), "{error:?}");

    let ordinary = TestCluster::new().await;
    ordinary.topics.push_keys("t", &["a"]).await;
    assert_eq!(get(&ordinary, "a", None).await, Err(Code::FailedPrecondition));
}

#[tokio::test(start_paused = true)]
async fn subscription_that_may_have_missed_a_tombstone_gets_expired_ranges() {
    for (partitions, has_values, restarts) in
        [(1, true, false), (3, true, false), (1, true, true), (1, false, false), (3, false, false)]
    {
        let (mut cluster, last) = (cluster(partitions).await, partitions - 1);
        cluster.topics.partition(last).push("t", 40).await;
        cluster.subscribe_with("nyc", "t", "c", options(v1::AckMode::Explicit)).await.unwrap();
        if has_values {
            assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 4, 1_000).await.unwrap()), [1, 2, 3, 4]);
        }
        if restarts {
            cluster.pops["nyc"].process.crash();
            cluster.start_pop("nyc").await;
        }
        // The second compaction may remove the tombstones that the first one has covered.
        let (cleanup_policy, tombstone_retention) =
            (v1::CleanupPolicy::Compact.into(), Duration::from_millis(0).try_into().ok());
        cluster.topics.set_options(
            "t",
            v1::TopicOptions { cleanup_policy, partitions, tombstone_retention, ..Default::default() },
        );
        cluster.compact(last, &Vec::from_iter(1..=20)).await;
        cluster.compact(last, &KEPT).await;
        sleep(2 * trunkline_types::limits::EXPIRY_CHECK_INTERVAL).await;
        let (mut delivered, mut expired) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            let response = expiry::pop(&cluster, 100, 1).await;
            delivered.extend(ids(&response.deliveries));
            expired.extend(response.expired.iter().map(|ids| ids.from..ids.to));
        }
        assert!(delivered.ends_with(&[9, 20, 31, 40]), "{delivered:?}");
        // Without a restart, the client still holds the first messages.
        let missed = if restarts { vec![1..3, 5..9, 10..20] } else { vec![5..9, 10..20] };
        assert_eq!(expired, if has_values { missed } else { Vec::new() });
    }
}
