//! Archived messages in an object store that is slow or fails.

use trunkline_api::v1::log_service;
use trunkline_testkit::eventually;
use trunkline_testkit::objects::{Outage, Request};
use trunkline_wire::internal::RelativeTimes;

use super::*;
use crate::harness::LONG;

/// Starts a cluster whose topic "t" has this many partitions.
async fn start(partitions: u32) -> TestCluster {
    let cluster =
        TestCluster::with_map(MapBuilder::three_datacenters().archive().build(), Options::default()).await;
    cluster.topics.set_partitions("t", partitions);
    cluster
}

/// Archives the messages of the first `count` partitions. Later messages stay local.
async fn archive(cluster: &TestCluster, partitions: u32, count: u32) {
    // The uploader leaves less than a MiB on the disks.
    let filler = stored(v1::Message { payload: vec![b'x'; 600 << 10].into(), ..Default::default() });
    for partition in 0..count {
        cluster.topics.partition(partition).push_bodies("t", &filler, 2).await;
    }
    cluster.topics.set_options(
        "t",
        v1::TopicOptions { partitions, local_retention_age: SECOND.try_into().ok(), ..Default::default() },
    );
    for partition in 0..count {
        let topic = cluster.topics.partition(partition).partition_id("t");
        let is_archived = async || {
            (cluster.groups.topic(topic)?.archive().below.0 == cluster.groups.next_id(topic)).then_some(())
        };
        eventually(20 * LONG, "the messages to be archived", is_archived).await;
    }
    cluster.topics.set_options("t", v1::TopicOptions { partitions, keep_local: true, ..Default::default() });
    sleep(SECOND).await;
}

fn set_outage(cluster: &TestCluster, outage: Outage) {
    for location in cluster.machines.objects().locations().values() {
        location.set_outage_of(Request::Get, Some(outage));
    }
}

fn set_latency(cluster: &TestCluster, latency: Duration) {
    cluster.machines.objects().locations().values().for_each(|location| location.set_latency(latency));
}

/// Returns the number of stores whose reads have made a request.
fn reading_stores(cluster: &TestCluster) -> usize {
    let stores = cluster.nodes_of(Role::MessageStore);
    stores.filter(|store| store.metric("message_store_archive_gets_total ").unwrap() > 0.0).count()
}

/// Reads as a Kafka Fetch with a short `fetch.max.wait.ms` does. Returns the number of batches of each partition, or its error.
async fn fetch(cluster: &TestCluster, starts: &[u64]) -> Vec<Result<usize, Code>> {
    let read = |(partition, &from): (u32, &u64)| v1::PartitionRead {
        topic: "t".to_owned(),
        partition,
        from,
        max_bytes: 1 << 10,
    };
    let request = v1::ReadBatchesRequest {
        partitions: (0..).zip(starts).map(read).collect(),
        max_bytes: 1 << 20,
        min_bytes: 1,
        wait: (SECOND / 10).try_into().ok(),
        ..Default::default()
    };
    let results = cluster.call("nyc", log_service::READ_BATCHES, &request, TIMEOUT).await.unwrap().results;
    let count = |result: v1::PartitionBatches| match &result.error {
        Some(error) => Err(status::from_message(error).code()),
        None => Ok(result.batches.len()),
    };
    results.into_iter().map(count).collect()
}

#[tokio::test(start_paused = true)]
async fn fetch_returns_its_other_partitions_while_requests_hang() {
    let cluster = start(2).await;
    archive(&cluster, 2, 1).await;
    cluster.topics.partition(1).push("t", 1).await;
    set_outage(&cluster, Outage::Hang);
    let started = Instant::now();
    assert_eq!(fetch(&cluster, &[1, 1]).await, [Ok(0), Ok(1)]);
    assert!(started.elapsed() < SECOND / 10);

    let later_push = async {
        sleep(SECOND).await;
        cluster.topics.partition(1).push("t", 1).await;
    };
    assert_eq!(futures::join!(fetch(&cluster, &[1, 2]), later_push).0, [Ok(0), Ok(1)]);
    assert!(started.elapsed() < 2 * SECOND);
    assert_eq!(
        fetch(&cluster, &[1, 3]).await,
        [Err(Code::ResourceExhausted), Ok(0)],
        "a timeout is no empty result"
    );
}

#[tokio::test(start_paused = true)]
async fn fetch_progresses_at_one_store_although_each_request_outlasts_its_wait() {
    let cluster = start(2).await;
    cluster.topics.push("t", 1).await;
    archive(&cluster, 2, 1).await;
    set_latency(&cluster, SECOND);
    assert_eq!(fetch(&cluster, &[1, 1]).await, [Ok(1), Ok(0)]);
    assert_eq!(reading_stores(&cluster), 1);
}

#[tokio::test(start_paused = true)]
async fn seeks_ttls_and_downloads_stay_at_one_store_while_requests_are_slow() {
    let (cluster, large) = (start(1).await, vec![7; 5 * CHUNK_BYTES]);
    cluster.topics.push_large("t", &large).await;
    archive(&cluster, 1, 1).await;
    let (mut message, pushed_at_ms) =
        (StoredMessage::default(), cluster.pops["nyc"].ctx.process.wall_clock_ms());
    message.properties.relative_times = Some(RelativeTimes { delay_ms: 0, ttl_ms: 86_400_000 });
    cluster.topics.push_bodies("t", &message, 1).await;
    let from_time = Some(timestamp::from_ms(pushed_at_ms));
    let request = v1::ReadRequest { from_time, max_messages: 1, ..read_request() };
    let before = cluster.call("nyc", pop_service::READ, &request, TIMEOUT).await.unwrap().messages;
    assert!(before[0].message_id == 4 && before[0].expire_time.is_some(), "{before:?}");
    archive(&cluster, 1, 1).await;

    set_latency(&cluster, 3 * SECOND / 2);
    assert_eq!(cluster.call("nyc", pop_service::READ, &request, TIMEOUT).await.unwrap().messages, before);
    assert_eq!(fetching::fetch(&cluster, 1, 0).await.unwrap().1, large);
    assert_eq!(reading_stores(&cluster), 1);
}

#[tokio::test(start_paused = true)]
async fn subscription_gets_recent_messages_while_its_other_partitions_hang() {
    let cluster = start(6).await;
    archive(&cluster, 6, 5).await;
    cluster.topics.partition(5).push("t", 1).await;
    set_outage(&cluster, Outage::Hang);
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    let started = Instant::now();
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 10, 5_000).await.unwrap()), [1]);
    assert!(started.elapsed() < SECOND);
}

#[tokio::test(start_paused = true)]
async fn client_learns_the_object_that_cannot_be_read() {
    let cluster = start(1).await;
    archive(&cluster, 1, 1).await;
    set_outage(&cluster, Outage::Refuse);
    let error = cluster.call("nyc", pop_service::READ, &read_request(), TIMEOUT).await.unwrap_err();
    assert!(error.code() == Code::Unavailable && error.message().contains("archived object"), "{error:?}");

    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    let error = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap_err();
    assert!(error.message().contains("archived object") && error.message().contains("403"), "{error:?}");
}
