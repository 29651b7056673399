//! A store's knowledge of archived messages: its rows, their copies, sizes and receipts.

use trunkline_wire::internal::CopyIndexResponse;
use trunkline_wire::internal::replication_service::COPY_INDEX;

use super::retention::{rows, wait_for_rows, wait_for_size};
use super::storage_quotas::{set_quota, wait_for_bytes};
use super::transactions::Producer;
use super::*;

const BODY_BYTES: usize = 1_000;

/// Returns the options of a topic whose messages are archived at once.
fn archived_at_once() -> TopicOptions {
    let local_retention_age = Some(Duration::from_secs(1).try_into().unwrap());
    TopicOptions { local_retention_age, ..TopicOptions::default() }
}

/// Starts two stores in each datacenter, which have the topic "a.1".
async fn start() -> (Cluster, TopicId) {
    let cluster = Cluster::archiving(MapBuilder::three_datacenters().buckets(1).groups(1, 1)).await;
    let topic = cluster.groups.create_with("a.1", &archived_at_once());
    (cluster, topic)
}

/// Returns the bodies of the messages with these IDs.
fn messages(ids: std::ops::Range<u64>) -> Vec<String> {
    ids.map(|id| format!("{id:0BODY_BYTES$}")).collect()
}

/// Pushes the messages `ids`, and waits until all running stores have purged them.
async fn archive(cluster: &Cluster, topic: TopicId, ids: std::ops::Range<u64>) {
    cluster.pusher(NYC).await.push(topic, &messages(ids.clone())).await;
    wait_until_purged(cluster, topic, ids.end).await;
}

async fn wait_until_purged(cluster: &Cluster, topic: TopicId, below: u64) {
    let is_archived = async || (cluster.groups.topic(topic)?.archive().below.0 == below).then_some(());
    eventually(LONG, &format!("the messages below {below} to be archived"), is_archived).await;
    for store in cluster.stores().iter().filter(|store| cluster.is_alive(store)) {
        let is_indexed =
            async || (cluster.describe(store, topic, 0).await.watermark + 1 >= below).then_some(());
        eventually(LONG, &format!("the watermark of {store}"), is_indexed).await;
        wait_for_rows(cluster, store, "records", 0).await;
    }
}

/// Asserts that `store` has exactly the messages `ids`.
async fn assert_serves(cluster: &Cluster, store: &str, topic: TopicId, ids: std::ops::Range<u64>) {
    eventually(LONG, &format!("{store} to have {ids:?}"), async || {
        let found = cluster.describe(store, topic, 0).await;
        assert!(found.unavailable || found.earliest <= ids.start, "{store} starts at {}", found.earliest);
        ((found.earliest..found.watermark + 1) == ids).then_some(())
    })
    .await;
    let mut all = Vec::new();
    while (all.len() as u64) < ids.end - ids.start {
        let read = cluster.read(store, topic, ids.start + all.len() as u64, Duration::ZERO).await;
        assert!(!read.batches.is_empty(), "{store} is stuck after {} messages", all.len());
        all.extend(bodies_of(&read));
    }
    assert!(all == messages(ids), "{store} has other messages");
}

#[tokio::test(start_paused = true)]
async fn only_a_row_per_object_outlasts_archiving_and_restarts() {
    let (mut cluster, topic) = start().await;
    let (mut pusher, producer) = (cluster.pusher(NYC).await, ProducerId([7; 16]));
    for (sequence, body) in (1..).zip(messages(1..401)) {
        pusher.push_ordered(topic, ProducerSeq { producer, sequence }, &body).await;
    }
    wait_until_purged(&cluster, topic, 401).await;
    for family in ["index", "timestamps", "sequences", "sequence-ids", "sizes", "merges"] {
        wait_for_rows(&cluster, SEA, family, 0).await;
    }
    wait_for_rows(&cluster, SEA, "orders", 1).await;
    // Commit times are deleted only when a purge passes a multiple of 256 IDs.
    assert!(rows(&cluster, SEA, "times") <= 256, "{} commit times", rows(&cluster, SEA, "times"));

    cluster.restart(&[SEA]).await;
    assert_serves(&cluster, SEA, topic, 1..401).await;
    // The topic has one row, and so has the state of its archive.
    assert!(rows(&cluster, SEA, "topics") > 2 + 400 / 17);
    cluster.groups.trim(topic, 400);
    wait_for_rows(&cluster, SEA, "topics", 3).await;
    cluster.restart(&[SEA]).await;
    assert_serves(&cluster, SEA, topic, 400..401).await;

    cluster.groups.delete_topic(topic);
    cluster.groups.everywhere(topic);
    wait_for_rows(&cluster, SEA, "topics", 1).await;
    cluster.restart(&[SEA]).await;
    assert!(cluster.describe(SEA, topic, 0).await.topic_deleted);
}

#[tokio::test(start_paused = true)]
async fn lagging_store_skips_the_records_that_were_archived() {
    let (mut cluster, topic) = start().await;
    archive(&cluster, topic, 1..11).await;
    cluster.crash(SEA);
    archive(&cluster, topic, 11..101).await;
    let others = cluster.stores();
    cluster.restart(&Vec::from_iter(others.iter().map(String::as_str).filter(|store| *store != SEA))).await;
    cluster.start(SEA).await;
    assert_serves(&cluster, SEA, topic, 1..101).await;
    let has_skipped = async || (cluster.stat(SEA, "records_skipped") == 90.0).then_some(());
    eventually(LONG, "90 records to be skipped", has_skipped).await;
    assert_eq!(cluster.stat(SEA, "index_copies"), 0.0);
}

#[tokio::test(start_paused = true)]
async fn index_copy_continues_the_rows_and_applies_trims() {
    let (mut cluster, topic) = start().await;
    archive(&cluster, topic, 1..801).await;
    cluster.crash(SEA);
    archive(&cluster, topic, 801..821).await;
    cluster.groups.trim(topic, 50);
    assert_serves(&cluster, NYC, topic, 50..821).await;
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    assert_serves(&cluster, SEA, topic, 50..821).await;
    // The 800 earlier messages are in about 50 objects.
    let copied = cluster.stat(SEA, "index_rows_copied");
    assert!((3.0..45.0).contains(&copied), "{copied} rows were copied");
    wait_for_rows(&cluster, SEA, "topics", rows(&cluster, NYC, "topics")).await;
    cluster.restart(&[SEA]).await;
    assert_serves(&cluster, SEA, topic, 50..821).await;
}

#[tokio::test(start_paused = true)]
async fn unfinished_copy_shows_no_expiry_even_after_a_crash() {
    let (mut cluster, topic) = start().await;
    wait_for_rows(&cluster, SEA, "topics", 1).await;
    cluster.crash(SEA);
    archive(&cluster, topic, 1..101).await;
    cluster.groups.drop_events();
    let sources = Vec::from_iter(cluster.stores().into_iter().filter(|store| store != SEA));
    let set_finishing = |cluster: &Cluster, is_finishing: bool| {
        for source in &sources {
            cluster.nodes[source].edit_responses(COPY_INDEX, move |frame: &mut CopyIndexResponse| {
                frame.done &= is_finishing;
            });
        }
    };
    set_finishing(&cluster, false);
    for _ in 0..2 {
        cluster.start(SEA).await;
        let has_rows = async || {
            (cluster.stat(SEA, "index_rows_copied") > 6.0 && rows(&cluster, SEA, "orders") > 0).then_some(())
        };
        eventually(LONG, "all messages of a copy but the last", has_rows).await;
        let read = cluster.read(SEA, topic, 1, Duration::ZERO).await;
        assert_eq!((read.earliest, read.first_id, read.watermark), (1, 1, 0));
        assert_eq!(rows(&cluster, SEA, "topics"), 1);
        cluster.crash(SEA);
    }
    set_finishing(&cluster, true);
    cluster.start(SEA).await;
    assert_serves(&cluster, SEA, topic, 1..101).await;
}

#[tokio::test(start_paused = true)]
async fn resize_moves_the_rows_and_counts_no_archived_bytes() {
    let (mut cluster, topic) = start().await;
    archive(&cluster, topic, 1..101).await;
    wait_for_size(&cluster, topic, 100, 100 * stored_size(BODY_BYTES)).await;
    assert_eq!(cluster.poll(NYC).await.buckets, [], "a bucket without local bytes is omitted");
    cluster.groups.drop_events();
    cluster.start_change(cluster.placement("nyc", |_| vec![1, 3])).await;
    cluster.advance_to(Some(Phase::Drain)).await;
    assert_serves(&cluster, "nyc-message-store-3", topic, 1..101).await;
    cluster.finish_change().await;
}

#[tokio::test(start_paused = true)]
async fn quota_and_statistics_count_each_byte_once() {
    let (mut cluster, topic) = start().await;
    set_quota(&cluster);
    archive(&cluster, topic, 1..101).await;
    cluster.groups.configure(topic, &TopicOptions { keep_local: true, ..TopicOptions::default() });
    cluster.pusher(NYC).await.push(topic, &messages(101..131)).await;
    for first in [1, 1, 41] {
        cluster.groups.trim(topic, first);
        let (count, bytes) = (131 - first, (131 - first) * stored_size(BODY_BYTES));
        wait_for_size(&cluster, topic, count, bytes).await;
        wait_for_bytes(&cluster, bytes).await;
        cluster.restart(&[NYC]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn size_limit_reports_the_excess_of_archived_messages() {
    let (cluster, topic) = start().await;
    let limit = 1 << 20;
    cluster.groups.configure(topic, &TopicOptions { retention_bytes: limit, ..archived_at_once() });
    archive(&cluster, topic, 1..901).await;
    wait_for_size(&cluster, topic, 900, 900 * stored_size(BODY_BYTES)).await;
    let reported = || {
        let topics = cluster.progress_reports("nyc").into_iter().flat_map(|report| report.topics);
        topics.map(|progress| progress.excess_below).max().unwrap()
    };
    assert_eq!(reported(), 1, "the topic is below its limit");

    archive(&cluster, topic, 901..1_501).await;
    let kept = || (1_501 - reported()) * stored_size(BODY_BYTES);
    eventually(LONG, "the excess", async || (kept() < limit + 18_000).then_some(())).await;
    assert!(kept() >= limit, "only {} bytes are kept", kept());
}

#[tokio::test(start_paused = true)]
async fn receipt_of_an_archived_message_has_not_expired() {
    let (cluster, topic) = start().await;
    let (mut pusher, bodies) = (cluster.pusher(NYC).await, messages(1..4));
    let key = |sequence| ProducerSeq { producer: ProducerId([7; 16]), sequence };
    let mut stored = Vec::new();
    for (sequence, body) in (1..).zip(&bodies) {
        stored.push(pusher.push_ordered(topic, key(sequence), body).await.0);
    }
    wait_until_purged(&cluster, topic, 4).await;
    wait_for_rows(&cluster, SEA, "orders", 1).await;
    let resolved = cluster.resolve(SEA, topic, &stored[1], &bodies[1]).await;
    assert_eq!((resolved.expired, resolved.archived), (true, true));

    pusher.send_with_key(topic, key(2), &bodies[1], AckLevel::Ordered).await;
    while !pusher.results(1).await.iter().any(|(_, kind)| matches!(kind, Kind::Duplicate(_))) {}
    assert_eq!(cluster.groups.next_id(topic), 4, "a retry is still a duplicate");

    cluster.groups.trim(topic, 4);
    assert_serves(&cluster, SEA, topic, 4..4).await;
    let resolved = cluster.resolve(SEA, topic, &stored[1], &bodies[1]).await;
    assert_eq!((resolved.expired, resolved.archived), (true, false));
}

#[tokio::test(start_paused = true)]
async fn backlog_still_excludes_aborted_messages() {
    let (cluster, topic) = start().await;
    let mut producer = Producer::new(&cluster, topic, 1);
    for _ in 0..150 {
        producer.push(&cluster, &["aborted"]).await;
        producer.abort(&cluster);
        producer.push(&cluster, &["committed"]).await;
        producer.commit(&cluster);
    }
    wait_until_purged(&cluster, topic, 301).await;
    assert_eq!(cluster.describe(SEA, topic, 2).await.compacted_after, 149);
    assert!(rows(&cluster, SEA, "delays") < 50, "the aborted ranges are purged too");
}
