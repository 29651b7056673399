//! Start positions, lag, reads and dead letters in a topic with several partitions.

use trunkline_api::cause::Cause;
use trunkline_types::PartitionCount;
use trunkline_wire::internal::store_service::DESCRIBE_TOPICS;

use super::dead_letters::with_dead_letters;
use super::filters::change;
use super::modes::{ack, nack};
use super::redrive::redrive;
use super::*;

/// Returns a cluster in which the three partitions of "t" have 2, 0 and 4 messages.
async fn with_three_partitions() -> TestCluster {
    let cluster = TestCluster::new().await;
    cluster.topics.set_partitions("t", 3);
    sleep(Duration::from_secs(1)).await;
    cluster.topics.partition(2).push("t", 3).await;
    sleep(Duration::from_secs(5)).await;
    cluster.topics.push("t", 2).await;
    cluster.topics.partition(2).push("t", 1).await;
    cluster
}

async fn positions(cluster: &TestCluster) -> Vec<u64> {
    cluster.describe("nyc").await.unwrap().1.partitions.iter().map(|one| one.position).collect()
}

async fn seek_in(cluster: &TestCluster, partition: u32, to: At) -> Result<v1::SeekResponse, Status> {
    let (topic, consumer, to) = ("t".to_owned(), "c".to_owned(), Some(v1::StartPosition { at: Some(to) }));
    let request = v1::SeekRequest { topic, consumer, to, partition: Some(partition), ..Default::default() };
    cluster.call("nyc", pop_service::SEEK, &request, TIMEOUT).await
}

fn assert_wrong_partition(error: &Status) {
    assert_eq!(Cause::of(error), Cause::WrongPartition(PartitionCount::new(3).unwrap()), "{error}");
}

#[tokio::test(start_paused = true)]
async fn seek_of_one_partition_keeps_the_reserved_messages_of_the_others() {
    let cluster = with_three_partitions().await;
    cluster.subscribe_with("sea", "t", "c", modes::options(v1::AckMode::Immediate)).await.unwrap();
    let mut delivered = cluster.pop("sea", "a", Vec::new(), 1, 1_000).await.unwrap().len();
    sleep(Duration::from_secs(1)).await;
    assert!(positions(&cluster).await.iter().sum::<u64>() > 1, "nothing is reserved");

    seek_in(&cluster, 1, EARLIEST).await.unwrap();
    for _ in 0..6 {
        delivered += cluster.pop("sea", "a", Vec::new(), 9, 1_000).await.unwrap().len();
    }
    assert_eq!(delivered, 6);
}

#[tokio::test(start_paused = true)]
async fn start_positions_cover_all_partitions_unless_a_seek_names_one() {
    let cluster = with_three_partitions().await;
    cluster.subscribe("nyc", "t", "c", LATEST).await.unwrap();
    assert_eq!(positions(&cluster).await, [2, 0, 4]);
    cluster.topics.trim("t", 2).await;
    let time = At::Time(timestamp::from_ms(cluster.now_ms() - 3_000));
    for (to, expected) in [(EARLIEST, [1, 0, 0]), (time, [1, 0, 3]), (LATEST, [2, 0, 4])] {
        cluster.seek("sea", to, "").await.unwrap();
        assert_eq!(positions(&cluster).await, expected, "{to:?}");
    }
    for (partition, to, expected) in
        [(2, At::MessageId(2), [2, 0, 1]), (0, EARLIEST, [1, 0, 1]), (2, LATEST, [1, 0, 4])]
    {
        seek_in(&cluster, partition, to).await.unwrap();
        assert_eq!(positions(&cluster).await, expected, "{to:?}");
    }
    assert_eq!(seek_in(&cluster, 1, At::MessageId(2)).await.unwrap_err().code(), Code::OutOfRange);
    assert_wrong_partition(&seek_in(&cluster, 3, LATEST).await.unwrap_err());
    assert_wrong_partition(&cluster.seek("nyc", At::MessageId(1), "").await.unwrap_err());
    assert_wrong_partition(&cluster.subscribe("nyc", "t", "d", At::MessageId(1)).await.unwrap_err());
    assert_wrong_partition(&change(&cluster, "attributes:a", Some(1)).await.unwrap_err());
}

#[tokio::test(start_paused = true)]
async fn earlier_messages_of_each_partition_keep_their_filter() {
    let cluster = with_three_partitions().await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    change(&cluster, "attributes:missing", None).await.unwrap();
    cluster.topics.set_partitions("t", 4);
    for partition in 0..4 {
        cluster.topics.partition(partition).push("t", 1).await;
    }
    let mut received = redrive::drain(&cluster, "nyc").await;
    received.sort_unstable();
    assert_eq!((received, positions(&cluster).await), (vec![1, 1, 2, 2, 3, 4], vec![3, 1, 5, 1]));
}

#[tokio::test(start_paused = true)]
async fn lag_is_the_sum_and_the_greatest_age_also_of_added_partitions() {
    let cluster = with_three_partitions().await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.set_partitions("t", 64);
    cluster.topics.partition(63).push("t", 5).await;
    cluster.topics.partition(63).trim("t", 3).await;
    sleep(Duration::from_secs(2)).await;
    let (calls_before, reads_before) = (cluster.request_count(DESCRIBE_TOPICS.path()), cluster.reads());
    let status = cluster.describe("nyc").await.unwrap().1;
    assert!(
        cluster.request_count(DESCRIBE_TOPICS.path()) - calls_before <= 4,
        "one call per local store and step"
    );
    assert_eq!(cluster.reads(), reads_before);
    assert_eq!((status.partition_count, status.lag_messages, status.lag_time.unwrap().seconds), (64, 9, 7));
    assert_eq!((status.oldest_partition, status.oldest_unacknowledged), (2, 1));
    let lags = [0, 1, 2, 63].map(|index: usize| {
        let partition = &status.partitions[index];
        (partition.lag_messages, partition.lag_time.unwrap().seconds)
    });
    assert_eq!(lags, [(2, 2), (0, 0), (4, 7), (3, 2)]);

    let request = v1::ListSubscriptionsRequest { order_by_lag: true, ..Default::default() };
    let listed = cluster.call("sea", pop_service::LIST_SUBSCRIPTIONS, &request, TIMEOUT).await.unwrap();
    assert_eq!((listed.statuses[0].partition_count, listed.statuses[0].partitions.len()), (64, 0));
    assert_eq!(cluster.metric("sea", "subscription_lag_messages{"), 9, "the listing has caused a scan");
}

async fn list_dead_letters(cluster: &TestCluster) -> Vec<v1::DeadLetter> {
    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    let request = v1::ListDeadLettersRequest { topic, consumer, ..Default::default() };
    cluster.call("nyc", pop_service::LIST_DEAD_LETTERS, &request, TIMEOUT).await.unwrap().dead_letters
}

/// Nacks every delivery until the dead-letter topic has `count` messages.
async fn fail_until(cluster: &TestCluster, count: usize) {
    for _ in 0..20 {
        if cluster.topics.bodies("dead").await.len() == count {
            return;
        }
        for token in tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 1_000).await.unwrap()) {
            nack(cluster, "nyc", &[token], 0).await.unwrap();
        }
    }
    panic!("the message was not dead-lettered");
}

#[tokio::test(start_paused = true)]
async fn dead_letters_return_to_their_partitions() {
    let cluster = TestCluster::new().await;
    cluster.topics.set_partitions("t", 3);
    cluster.topics.set_partitions("dead", 2);
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    let large = [7_u8; 3 * CHUNK_BYTES];
    for (count, partition) in [(1, 0), (2, 2)] {
        cluster.topics.partition(partition).push("t", 1).await;
        fail_until(&cluster, count).await;
    }
    cluster.topics.partition(1).push_large("t", &large).await;
    fail_until(&cluster, 3).await;
    let bodies = cluster.topics.bodies("dead").await;
    let names =
        bodies.iter().map(|dead| dead.content.attributes["trunkline-dead-letter-message-id"].as_str());
    assert_eq!(Vec::from_iter(names), ["1", "2:1", "1:1"]);
    let listed = list_dead_letters(&cluster).await;
    assert_eq!(
        Vec::from_iter(listed.iter().map(|one| (one.original_partition, one.original_id))),
        [(0, 1), (2, 1), (1, 1)]
    );

    let first = redrive(&cluster, &[1, 2, 3], false).await;
    assert_eq!((first.redriven, first.remaining), (vec![1, 2], vec![3]));
    assert_eq!(redrive(&cluster, &[3], false).await.redriven, [3]);
    assert_eq!(
        cluster.topics.partition(1).bodies("t").await[1].properties.large.as_ref().unwrap().checksum,
        trunkline_types::checksum(&large)
    );
    assert_eq!(redrive(&cluster, &[1, 2, 3], true).await.already_redriven, [1, 2, 3]);

    // Only the copy that a seek has skipped can be redriven again.
    seek_in(&cluster, 2, LATEST).await.unwrap();
    assert_eq!(redrive(&cluster, &[1, 2, 3], false).await.redriven, [2]);
    let mut received = Vec::new();
    while received.len() < 3 {
        let deliveries = cluster.pop("nyc", "a", Vec::new(), 9, 3_000).await.unwrap();
        ack(&cluster, "nyc", &tokens(&deliveries)).await.unwrap();
        received.extend(deliveries.into_iter().map(|one| one.message.unwrap().partitioned_id().to_string()));
    }
    received.sort();
    assert_eq!(received, ["1:2", "2", "2:3"]);
}

#[tokio::test(start_paused = true)]
async fn dead_letter_of_a_missing_partition_returns_to_partition_0() {
    let cluster = TestCluster::new().await;
    cluster.topics.set_partitions("t", 3);
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    cluster.topics.partition(2).push("t", 1).await;
    fail_until(&cluster, 1).await;
    cluster.topics.delete("t");
    cluster.topics.set_partitions("t", 2);
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    assert_eq!(redrive(&cluster, &[1], false).await.unverified, [1]);
    assert_eq!(redrive(&cluster, &[1], true).await.redriven, [1]);
    let provenance = cluster.topics.bodies("t").await.remove(0).properties.provenance.unwrap();
    assert_eq!((provenance.partition, provenance.previous_id), (0, 0));
}
