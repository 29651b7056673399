//! Multiplexing, flow control and fairness of `Reads` streams.

use tokio::time::timeout;
use trunkline_types::limits::{
    DEFAULT_FAILURE_TIMEOUT, DISK_READS_MAX, HEARTBEAT_INTERVAL, READ_RESPONSE_BYTES_MAX,
    READS_IN_FLIGHT_BYTES_MAX,
};

use super::reader::tagged_read;
use super::*;

#[tokio::test(start_paused = true)]
async fn ready_results_are_batched() {
    let cluster = Cluster::new(one_datacenter()).await;
    let topics: Vec<TopicId> = (0..20).map(|n| cluster.groups.create_topic(&format!("t{n}"))).collect();
    let mut pusher = cluster.pusher(ONE).await;
    let mut reader = cluster.reader(TWO).await;
    for (tag, topic) in (1..).zip(&topics) {
        pusher.push(*topic, &bodies("a", 0..1)).await;
        cluster.read_all(TWO, *topic, 1).await;
        reader.request(tag, *topic, 2, true).await;
    }
    assert!(timeout(DEFAULT_FAILURE_TIMEOUT, reader.next_result()).await.is_err(), "no read is ready");
    cluster.groups.set_paused(true);
    for topic in &topics {
        pusher.push(*topic, &bodies("b", 0..1)).await;
    }
    cluster.groups.set_paused(false);
    let (mut tags, mut messages) = (Vec::new(), 0);
    while tags.len() < topics.len() {
        tags.extend(reader.message().await.unwrap().into_iter().map(|result| result.tag));
        messages += 1;
    }
    tags.sort_unstable();
    assert_eq!(tags, (1..=20).collect::<Vec<_>>());
    assert!(messages <= 8, "in {messages} messages");
}

#[tokio::test(start_paused = true)]
async fn ready_reads_overtake_waiting_reads() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    pusher.push(topic, &bodies("a", 0..3)).await;
    cluster.read_all(TWO, topic, 3).await;
    let mut reader = cluster.reader(TWO).await;
    reader
        .request_all(vec![
            tagged_read(1, topic, 4, true),
            tagged_read(2, topic, 4, false),
            tagged_read(3, topic, 2, true),
        ])
        .await;
    let (tag, nothing) = reader.next_result().await;
    assert_eq!((tag, nothing.unwrap().watermark), (2, 3));
    let (tag, found) = reader.next_result().await;
    assert_eq!((tag, found.unwrap().count()), (3, 2));
    reader.request(4, topic, 0, true).await;
    let (tag, rejected) = reader.next_result().await;
    assert_eq!((tag, rejected.unwrap_err().code()), (4, Code::InvalidArgument));
    let began = Instant::now();
    reader.cancel(1).await;
    reader.request(5, topic, 4, true).await;
    sleep(Duration::from_secs(60)).await;
    pusher.push(topic, &bodies("b", 0..1)).await;
    let (tag, next) = reader.next_result().await;
    assert_eq!((tag, next.unwrap().count()), (5, 1), "the first read was cancelled");
    assert!(began.elapsed() < Duration::from_secs(61), "a wait ends with a message, and not before");
    assert!(timeout(DEFAULT_FAILURE_TIMEOUT, reader.next_result()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn window_bounds_results_in_flight() {
    // From memory, and from disk.
    for record_cache_bytes in [ByteSize::mib(64), ByteSize(100_000)] {
        let options = Options { record_cache_bytes, ..Options::default() };
        let cluster = Cluster::with_options(one_datacenter(), options, Duration::ZERO).await;
        let topic = cluster.groups.create_topic("t");
        let large: Vec<String> = (0..4).map(|n| n.to_string().repeat(400_000)).collect();
        cluster.pusher(ONE).await.push(topic, &large).await;
        cluster.read_all(TWO, topic, 4).await;
        let mut reader = cluster.reader(TWO).await;
        reader.request_all((1..=40).map(|tag| tagged_read(tag, topic, 1, false)).collect()).await;
        let (mut completed, mut waits) = (0, 0);
        while completed < 40 {
            let before = reader.counted_bytes;
            while let Ok(next) = timeout(HEARTBEAT_INTERVAL, reader.message()).await {
                for result in next.unwrap() {
                    assert!(result.counted_bytes <= READ_RESPONSE_BYTES_MAX);
                    completed += 1;
                }
            }
            let in_flight = reader.counted_bytes - before;
            // The last message may have begun just within the window.
            assert!(in_flight <= READS_IN_FLIGHT_BYTES_MAX + 2 * READ_RESPONSE_BYTES_MAX, "{in_flight}");
            waits += 1;
            reader.confirm_received().await;
        }
        assert!(waits > 3, "{waits}: the window was never full");
    }
}

#[tokio::test(start_paused = true)]
async fn replays_do_not_block_fresh_reads() {
    let options = Options { record_cache_bytes: ByteSize(100_000), ..Options::default() };
    let cluster = Cluster::with_options(one_datacenter(), options, Duration::ZERO).await;
    let (old, fresh) = (cluster.groups.create_topic("old"), cluster.groups.create_topic("fresh"));
    let mut pusher = cluster.pusher(ONE).await;
    let large: Vec<String> = (0..4).map(|n| n.to_string().repeat(400_000)).collect();
    pusher.push(old, &large).await;
    cluster.read_all(TWO, old, 4).await;
    pusher.push(fresh, &bodies("a", 0..1)).await;
    cluster.read_all(TWO, fresh, 1).await;
    let mut reader = cluster.reader(TWO).await;
    // Request many replays first, and do not open the window.
    let replays = (1..=40).map(|tag| tagged_read(tag, old, 1, false));
    reader.request_all(replays.chain([tagged_read(41, fresh, 1, false)]).collect()).await;
    let mut before = 0;
    while reader.next_result().await.0 != 41 {
        before += 1;
    }
    assert!(before <= DISK_READS_MAX, "{before} replays completed before the fresh read");
    // The replays then complete in order.
    let mut tags = Vec::new();
    for _ in before..40 {
        reader.confirm_received().await;
        tags.push(reader.next_result().await.0);
    }
    assert!(tags.is_sorted(), "{tags:?}");
}

#[tokio::test(start_paused = true)]
async fn idle_reader_times_out() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    pusher.push(topic, &bodies("a", 0..1)).await;
    cluster.read_all(TWO, topic, 1).await;
    let mut reader = cluster.reader(TWO).await;
    reader.request(1, topic, 2, true).await;
    reader.stop_heartbeats();
    let began = Instant::now();
    assert_eq!(reader.message().await.unwrap_err().code(), Code::Unavailable);
    assert!(began.elapsed() <= DEFAULT_FAILURE_TIMEOUT + HEARTBEAT_INTERVAL);
    let mut reader = cluster.reader(TWO).await;
    reader.request(1, topic, 2, true).await;
    pusher.push(topic, &bodies("b", 0..1)).await;
    assert_eq!(reader.next_result().await.1.unwrap().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn waiter_limit_is_per_topic() {
    let cluster = Cluster::new(one_datacenter()).await;
    let (busy, other) = (cluster.groups.create_topic("busy"), cluster.groups.create_topic("other"));
    let mut pusher = cluster.pusher(ONE).await;
    for topic in [busy, other] {
        pusher.push(topic, &bodies("a", 0..1)).await;
        cluster.read_all(TWO, topic, 1).await;
    }
    let mut reader = cluster.reader(TWO).await;
    reader.request_all((1..=100_000).map(|tag| tagged_read(tag, busy, 1 + tag, true)).collect()).await;
    for tag in 75_001..=100_000 {
        let (result_tag, result) = reader.next_result().await;
        assert_eq!((result_tag, result.unwrap_err().code()), (tag, Code::ResourceExhausted));
    }
    reader.request(200_001, busy, 1, false).await;
    assert_eq!(reader.next_result().await.1.unwrap().count(), 1);
    reader.request(200_002, other, 2, true).await;
    pusher.push(other, &bodies("b", 0..1)).await;
    assert_eq!(reader.next_result().await.1.unwrap().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn topics_take_turns_on_a_stream() {
    let cluster = Cluster::new(one_datacenter()).await;
    let (busy, other) = (cluster.groups.create_topic("busy"), cluster.groups.create_topic("other"));
    let mut pusher = cluster.pusher(ONE).await;
    for topic in [busy, other] {
        pusher.push(topic, &["x".repeat(400_000)]).await;
        cluster.read_all(TWO, topic, 1).await;
    }
    let mut reader = cluster.reader(TWO).await;
    let backlog = (1..=100).map(|tag| tagged_read(tag, busy, 1, false));
    reader.request_all(backlog.chain([tagged_read(101, other, 1, false)]).collect()).await;
    assert_eq!([reader.next_result().await.0, reader.next_result().await.0], [1, 101]);
}

#[tokio::test(start_paused = true)]
async fn queued_disk_reads_keep_their_turn_shrink_and_expire() {
    let options = Options { record_cache_bytes: ByteSize(10_000), ..Options::default() };
    let cluster = Cluster::with_options(one_datacenter(), options, Duration::ZERO).await;
    let topic = cluster.groups.create_topic("t");
    let mut pusher = cluster.pusher(ONE).await;
    for digit in 0..4 {
        pusher.push(topic, &[digit.to_string().repeat(100_000)]).await;
    }
    cluster.read_all(TWO, topic, 4).await;
    let mut reader = cluster.reader(TWO).await;
    // The first four reads fill the window.
    let mut reads = Vec::from_iter((1..=6).map(|tag| tagged_read(tag, topic, 1, false)));
    reads[4].timeout_ms = 1_000;
    reader.request_all(reads).await;
    for _ in 0..4 {
        assert_eq!(reader.next_result().await.1.unwrap().count(), 4);
    }
    sleep(Duration::from_secs(7)).await;
    reader.request_and_confirm((7..=10).map(|tag| tagged_read(tag, topic, 1, false)).collect()).await;
    let mut results = Vec::new();
    for _ in 0..5 {
        let (tag, result) = reader.next_result().await;
        results.push((tag, result.map(|found| found.count()).map_err(|error| error.code())));
    }
    results.sort_by_key(|(tag, _)| *tag);
    assert_eq!(results, [(5, Err(Code::DeadlineExceeded)), (6, Ok(1)), (7, Ok(4)), (8, Ok(4)), (9, Ok(4))]);
}
