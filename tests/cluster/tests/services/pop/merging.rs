//! Subscriptions and streams that receive several partitions. The tests name messages as `PARTITION:ID`, or `ID` in
//! partition 0.

use super::cluster::ConsumeClient;
use super::modes::{ack, options};
use super::*;

/// Returns a cluster with the subscription t/c, which has explicit acks. `lengths` has the number of messages in each
/// partition.
async fn subscribed(lengths: &[u64]) -> TestCluster {
    let cluster = TestCluster::new().await;
    cluster.topics.set_partitions("t", u32::try_from(lengths.len()).unwrap());
    cluster.subscribe_with("nyc", "t", "c", options(v1::AckMode::Explicit)).await.unwrap();
    for (partition, &length) in (0..).zip(lengths) {
        cluster.topics.partition(partition).push("t", length).await;
    }
    cluster
}

/// Returns the names of the messages in ascending order.
fn names(deliveries: &[v1::Delivery]) -> Vec<String> {
    let mut ids = Vec::from_iter(deliveries.iter().map(|one| one.message.as_ref().unwrap().partitioned_id()));
    ids.sort();
    ids.iter().map(ToString::to_string).collect()
}

/// Returns the partition, the start and the end of each range, in ascending order.
fn ranges(expired: &[v1::ExpiredRange]) -> Vec<(u32, u64, u64)> {
    let mut ranges = Vec::from_iter(expired.iter().map(|range| (range.partition, range.from, range.to)));
    ranges.sort_unstable();
    ranges
}

/// Pops without waiting until a response is empty, and returns all deliveries and expired ranges.
async fn pop_all(cluster: &TestCluster) -> v1::PopResponse {
    let mut all = v1::PopResponse::default();
    loop {
        let response = expiry::pop(cluster, 1_000, 0).await;
        if response.deliveries.is_empty() && response.expired.is_empty() {
            return all;
        }
        all.deliveries.extend(response.deliveries);
        all.expired.extend(response.expired);
    }
}

/// Returns the next `count` deliveries of a stream, or more if a response has them.
async fn receive(stream: &mut ConsumeClient, count: usize) -> Vec<v1::Delivery> {
    let mut deliveries = Vec::new();
    while deliveries.len() < count {
        deliveries.extend(stream.deliveries().await);
    }
    deliveries
}

async fn positions(cluster: &TestCluster, at: &str) -> Vec<u64> {
    cluster.describe(at).await.unwrap().1.partitions.iter().map(|partition| partition.position).collect()
}

fn reading(from_ids: &[u64]) -> v1::ConsumeStart {
    v1::ConsumeStart { topic: "t".to_owned(), from_ids: from_ids.to_vec(), ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn successor_delivers_what_is_unacknowledged_in_any_partition() {
    let cluster = subscribed(&[2, 0, 3]).await;
    let mut first = pop_all(&cluster).await.deliveries;
    assert_eq!(names(&first), ["1", "2", "2:1", "2:2", "2:3"]);
    assert!(first[0].order > 0 && first.is_sorted_by(|one, next| one.order < next.order));
    first.sort_by_key(|delivery| delivery.message.as_ref().unwrap().partitioned_id());
    assert_eq!(ids(&first), [1, 2, 1, 2, 3]);
    ack(&cluster, "nyc", &tokens(&first[3..4])).await.unwrap();
    cluster.pops["nyc"].process.crash();
    ack(&cluster, "sea", &tokens(&first[1..2])).await.unwrap();
    let mut stream = cluster.consume("sea", consume::start(), 9).await;
    let again = receive(&mut stream, 3).await;
    assert_eq!(names(&again), ["1", "2:1", "2:3"]);
    let error = ack(&cluster, "sea", &tokens(&first[2..3])).await.unwrap_err();
    assert!(error.message().contains("message 2:1"), "{error:?}");
    ack(&cluster, "sea", &tokens(&again)).await.unwrap();
    assert_eq!(positions(&cluster, "sea").await, [2, 0, 3]);
}

#[tokio::test(start_paused = true)]
async fn seek_expires_tokens_and_delivers_all_partitions_again() {
    let cluster = subscribed(&[1, 2]).await;
    let first = pop_all(&cluster).await.deliveries;
    ack(&cluster, "nyc", &tokens(&first[..1])).await.unwrap();
    cluster.seek("nyc", EARLIEST, "").await.unwrap();
    let error = ack(&cluster, "nyc", &tokens(&first[1..])).await.unwrap_err();
    assert_eq!(reason_of(&error).1, reason::DELIVERY_EXPIRED);
    assert_eq!(names(&pop_all(&cluster).await.deliveries), ["1", "1:1", "1:2"]);
}

#[tokio::test(start_paused = true)]
async fn open_streams_receive_added_partitions() {
    let cluster = subscribed(&[1]).await;
    let mut subscriber = cluster.consume("nyc", consume::start(), 9).await;
    let mut reader = cluster.consume("nyc", reading(&[2]), 9).await;
    ack(&cluster, "nyc", &tokens(&subscriber.deliveries().await)).await.unwrap();
    for (count, name) in [(2, "1:1"), (4, "3:1")] {
        let grown = Instant::now();
        cluster.topics.set_partitions("t", count);
        cluster.topics.partition(count - 1).push("t", 1).await;
        assert_eq!(names(&subscriber.deliveries().await), [name]);
        assert_eq!(names(&reader.deliveries().await), [name]);
        assert!(grown.elapsed() < 3 * SECOND, "{:?}", grown.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn pop_finds_partitions_that_the_change_feed_has_lost() {
    let cluster = subscribed(&[1, 0]).await;
    assert_eq!(names(&pop_all(&cluster).await.deliveries), ["1"]);
    cluster.topics.hide_changes();
    cluster.topics.set_partitions("t", 3);
    cluster.topics.partition(2).push("t", 1).await;
    cluster.groups.install_snapshots();
    sleep(SECOND).await;
    assert_eq!(names(&pop_all(&cluster).await.deliveries), ["2:1"]);
}

#[tokio::test(start_paused = true)]
async fn expired_and_lost_messages_are_reported_with_their_partition() {
    let cluster = subscribed(&[3, 5, 9]).await;
    cluster.topics.partition(1).trim("t", 6).await;
    cluster.topics.partition(2).trim("t", 8).await;
    cluster.declare_lost(8);
    let all = pop_all(&cluster).await;
    assert_eq!(names(&all.deliveries), ["1", "2", "3", "2:9"]);
    assert_eq!(ranges(&all.expired), [(1, 1, 6), (2, 1, 9)]);
    let expired = all.expired.iter().map(|range| range.token.clone());
    ack(&cluster, "sea", &Vec::from_iter(tokens(&all.deliveries).into_iter().chain(expired))).await.unwrap();
    assert_eq!(positions(&cluster, "nyc").await, [3, 5, 9]);
}

#[tokio::test(start_paused = true)]
async fn messages_expire_in_memory() {
    let cluster = subscribed(&[0, 5]).await;
    assert_eq!(names(&expiry::pop(&cluster, 1, 0).await.deliveries), ["1:1"]);
    cluster.topics.partition(1).trim("t", 5).await;
    sleep(SECOND).await;
    let rest = pop_all(&cluster).await;
    assert_eq!((ranges(&rest.expired), names(&rest.deliveries)), (vec![(1, 2, 5)], vec!["1:5".to_owned()]));
}

#[tokio::test(start_paused = true)]
async fn unreadable_partition_fails_only_an_empty_pop() {
    let cluster = subscribed(&[0, 5]).await;
    cluster.nodes_of(Role::MessageStore).for_each(|store| store.corrupt(5));
    assert_eq!(names(&expiry::pop(&cluster, 9, 0).await.deliveries), ["1:1", "1:2", "1:3", "1:4"]);
    let error = cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap_err();
    assert_eq!(
        (error.code(), error.message()),
        (Code::DataLoss, "message 1:5 has no intact copy on a replica or in the archive")
    );
    cluster.topics.push("t", 1).await;
    assert_eq!(names(&expiry::pop(&cluster, 9, 5).await.deliveries), ["1"]);
}

#[tokio::test(start_paused = true)]
async fn filter_applies_to_all_partitions() {
    let cluster = TestCluster::new().await;
    cluster.topics.set_partitions("t", 2);
    let filtered =
        v1::SubscriptionOptions { filter: "attributes:a".to_owned(), ..options(v1::AckMode::Explicit) };
    cluster.subscribe_with("nyc", "t", "c", filtered).await.unwrap();
    assert_eq!(pop_all(&cluster).await.deliveries, []);
    cluster.topics.set_partitions("t", 3);
    let matching =
        stored(v1::Message { attributes: [("a".to_owned(), "1".to_owned())].into(), ..Default::default() });
    for partition in 0..3 {
        cluster.topics.partition(partition).push("t", 2).await;
        cluster.topics.partition(partition).push_bodies("t", &matching, partition as usize).await;
    }
    sleep(SECOND).await;
    assert_eq!(names(&pop_all(&cluster).await.deliveries), ["1:3", "2:3", "2:4"]);
}

#[tokio::test(start_paused = true)]
async fn idle_partitions_start_no_read() {
    let cluster = subscribed(&[0; 256]).await;
    sleep(2 * SECOND).await;
    let reads = cluster.reads();
    let mut stream = cluster.consume("nyc", consume::start(), 9).await;
    let mut reader = cluster.consume("nyc", reading(&[1; 256]), 9).await;
    sleep(60 * SECOND).await;
    assert_eq!(cluster.reads(), reads);
    let pushed = Instant::now();
    cluster.topics.partition(200).push("t", 1).await;
    assert_eq!(names(&stream.deliveries().await), ["200:1"]);
    assert_eq!(names(&reader.deliveries().await), ["200:1"]);
    assert!(pushed.elapsed() < SECOND / 2, "{:?}", pushed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn idle_partitions_are_polled_at_stores_that_do_not_report_their_ends() {
    let cluster = subscribed(&[0; 8]).await;
    cluster.nodes_of(Role::MessageStore).for_each(|store| store.omit_ends());
    let mut stream = cluster.consume("nyc", consume::start(), 9).await;
    for (partition, name) in [(7, "7:1"), (2, "2:1")] {
        sleep(3 * SECOND).await;
        cluster.topics.partition(partition).push("t", 1).await;
        assert_eq!(names(&stream.deliveries().await), [name]);
    }
}

#[tokio::test(start_paused = true)]
async fn stream_of_many_idle_partitions_ends_with_its_topic() {
    let cluster = subscribed(&[0; 8]).await;
    let mut stream = cluster.consume("nyc", reading(&[1; 8]), 9).await;
    sleep(3 * SECOND).await;
    cluster.topics.delete("t");
    assert_eq!(stream.end().await.code(), Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn reading_stops_without_clients_and_resumes_with_the_next_pop() {
    let cluster = subscribed(&[0, 0]).await;
    assert_eq!(expiry::pop(&cluster, 9, 1).await.deliveries, []);
    sleep(20 * SECOND).await;
    let (reads, pushed) = (cluster.reads(), Instant::now());
    cluster.topics.partition(1).push("t", 1).await;
    sleep(SECOND).await;
    assert_eq!(cluster.reads(), reads, "a long poll would have returned, and been renewed");
    assert_eq!(names(&expiry::pop(&cluster, 9, 9).await.deliveries), ["1:1"]);
    assert!(pushed.elapsed() < 2 * SECOND, "{:?}", pushed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn backlog_in_all_partitions_is_read_only_as_far_as_the_memory_allows() {
    let cluster = subscribed(&[0; 48]).await;
    let message = stored(v1::Message { payload: vec![0; 512 << 10].into(), ..Default::default() });
    for partition in 0..48 {
        cluster.topics.partition(partition).push_bodies("t", &message, 1).await;
    }
    let reads = cluster.reads();
    assert_eq!(expiry::pop(&cluster, 1, 0).await.deliveries.len(), 1);
    sleep(SECOND).await;
    // The dispatcher and the queue hold 8 messages each. Each partition that the dispatcher has taken also has a long poll.
    assert!(cluster.reads() - reads <= 32, "{}", cluster.reads() - reads);
    let mut rest = names(&pop_all(&cluster).await.deliveries);
    rest.dedup();
    assert_eq!(rest.len(), 47);
}

#[tokio::test(start_paused = true)]
async fn stream_without_a_subscription_resumes_in_each_partition() {
    let cluster = subscribed(&[4, 3, 3, 3]).await;
    for partition in 1..4 {
        cluster.topics.partition(partition).trim("t", 3).await;
    }
    let mut stream = cluster.consume("nyc", reading(&[2, 1, 0]), 1).await;
    let (mut deliveries, mut expired) = (Vec::new(), Vec::new());
    while deliveries.len() < 6 {
        let response = stream.receiver.next().await.unwrap().unwrap();
        assert_eq!((response.deliveries.len(), response.topic_id), (1, cluster.topics.create("t").0));
        deliveries.extend(response.deliveries);
        expired.extend(response.expired);
        // The stream drops what it has read ahead while it has no credit.
        sleep(3 * SECOND).await;
        stream.sender.send(&v1::ConsumeRequest { credit_messages: 1, ..Default::default() }).await.unwrap();
    }
    assert_eq!(names(&deliveries), ["2", "3", "4", "1:3", "2:3", "3:3"]);
    assert_eq!(ranges(&expired), [(1, 1, 3)]);
    cluster.topics.delete("t");
    assert_eq!(stream.end().await.code(), Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn stream_from_the_earliest_messages_reports_the_expiry_of_later_ones() {
    let cluster = subscribed(&[0, 0]).await;
    let mut stream = cluster.consume("nyc", reading(&[0, 0]), 1).await;
    sleep(3 * SECOND).await;
    cluster.topics.push("t", 1).await;
    assert_eq!(names(&stream.deliveries().await), ["1"]);
    sleep(3 * SECOND).await;
    cluster.topics.set_partitions("t", 3);
    for partition in 1..3 {
        cluster.topics.partition(partition).push("t", 3).await;
        cluster.topics.partition(partition).trim("t", 3).await;
    }
    stream.sender.send(&v1::ConsumeRequest { credit_messages: 9, ..Default::default() }).await.unwrap();
    let (mut count, mut expired) = (0, Vec::new());
    while count < 2 {
        let response = stream.receiver.next().await.unwrap().unwrap();
        count += response.deliveries.len();
        expired.extend(response.expired);
    }
    assert_eq!(ranges(&expired), [(1, 1, 3), (2, 1, 3)]);
}

#[tokio::test(start_paused = true)]
async fn stream_must_name_existing_partitions() {
    let cluster = subscribed(&[1, 2]).await;
    let mut one = cluster.consume("nyc", v1::ConsumeStart { partition: Some(1), ..reading(&[]) }, 9).await;
    assert_eq!(names(&one.deliveries().await), ["1:1", "1:2"]);
    for (start, code) in [
        (reading(&[]), Code::FailedPrecondition),
        (reading(&[1, 1, 1]), Code::FailedPrecondition),
        (reading(&[u64::MAX]), Code::InvalidArgument),
        (v1::ConsumeStart { from: 1, ..reading(&[1]) }, Code::InvalidArgument),
        (v1::ConsumeStart { from_ids: vec![1], ..consume::start() }, Code::InvalidArgument),
        (v1::ConsumeStart { topic_id: 1, ..reading(&[1]) }, Code::NotFound),
    ] {
        assert_eq!(cluster.consume("nyc", start.clone(), 9).await.end().await.code(), code, "{start:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn queue_of_a_stream_counts_toward_the_memory_budget() {
    for (budget_bytes, is_full) in [(10_000, true), (100 << 20, false)] {
        let mut options = Options::default();
        options.buffer_bytes_max.0 = budget_bytes;
        let cluster = TestCluster::with(options).await;
        // With one partition, a stream would not read beyond its credit.
        cluster.topics.set_partitions("t", 2);
        let message = stored(v1::Message { payload: vec![0; 4_000].into(), ..Default::default() });
        batches::append(&cluster, &vec![message; 100]).await;
        let mut without_credit = cluster.consume("nyc", reading(&[1, 1]), 1).await;
        without_credit.deliveries().await;
        let (mut stream, mut counts) = (cluster.consume("nyc", reading(&[1, 1]), 100).await, Vec::new());
        while counts.iter().sum::<usize>() < 100 {
            counts.push(stream.deliveries().await.len());
        }
        // 16 messages fit in a read of 64 KiB.
        assert_eq!(counts.iter().all(|count| *count <= 16), is_full, "{counts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn key_goes_to_one_client_whatever_its_partitions() {
    let cluster = subscribed(&[0, 0]).await;
    for partition in 0..2 {
        cluster.topics.partition(partition).push_keys("t", &["k"]).await;
    }
    let held = tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 1_000).await.unwrap());
    assert_eq!(cluster.pop("nyc", "b", Vec::new(), 1, 1_000).await.unwrap(), []);
    ack(&cluster, "nyc", &held).await.unwrap();
    assert_eq!(cluster.pop("nyc", "b", Vec::new(), 1, 1_000).await.unwrap().len(), 1);
}
