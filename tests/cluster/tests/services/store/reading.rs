//! Reads from the cache and from disk.

use trunkline_rpc::Authentication;
use trunkline_wire::internal::store_service;

use super::*;

#[tokio::test(start_paused = true)]
async fn read_reports_unknown_topic() {
    let cluster = Cluster::new(one_datacenter()).await;
    let read = cluster.read(ONE, TopicId(99 << 16), 1, Duration::ZERO).await;
    assert!(read.unknown_topic && !read.topic_deleted);
    let rejected = cluster.try_read(ONE, TopicId(99 << 16), 0, Duration::ZERO).await;
    assert_eq!(rejected.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn read_returns_records_only_to_pop_nodes() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    pusher.push(topic, &bodies("a", 0..2)).await;
    cluster.read_all(ONE, topic, 2).await;
    let (ctx, address) = cluster.client_context(ONE);
    let peer = Peer::new(address, TrafficClass::Records);
    let process = cluster.network.process("caller", &ctx.identity.datacenter);
    let request = ReadRequest {
        envelope: Some(ctx.envelope()),
        topic_id: topic.0,
        from: 1,
        max_messages: 10,
        ..Default::default()
    };
    for (roles, records) in [("push", 0), ("push,probe", 0), ("pop", 2), ("push,pop", 2)] {
        let network = cluster.network.network_as(&process, Authentication::Node(roles.into()));
        let options = CallOptions::until(Instant::now() + LONG);
        let read = network.call(&peer, store_service::READ, &request, options).await.unwrap();
        assert_eq!((read.count(), read.earliest, read.watermark), (records, 1, 2), "{roles}");
    }
}

/// Interleaves two topics in one log, so that each message is its own run. Reads them all, and returns the
/// number of disk reads.
async fn cold_reads_of_interleaved_topics(cache_bytes: u64) -> f64 {
    let options = Options { record_cache_bytes: ByteSize(cache_bytes), ..Options::default() };
    let cluster = Cluster::with_options(one_datacenter(), options, Duration::from_millis(1)).await;
    let first = cluster.groups.create_topic("t");
    let mut others = (0..).map(|n| cluster.groups.create_topic(&format!("u{n}")));
    let topics = [first, others.find(|other| other.bucket() == first.bucket()).unwrap()];
    let mut pusher = cluster.pusher(ONE).await;
    // A store that has readers keeps their bucket in its cache.
    cluster.read(TWO, first, 1, Duration::from_millis(10)).await;
    for n in 0..600 {
        pusher.push(topics[n as usize % 2], &bodies("a", n..n + 1)).await;
    }
    for store in [ONE, TWO] {
        let all = cluster.read_all(store, topics[0], 300).await;
        let expected: Vec<String> = (0..300).map(|n| format!("a-{}", n * 2)).collect();
        assert_eq!(all, expected);
        assert_eq!(cluster.read_all(store, topics[1], 300).await.len(), 300);
    }
    sleep(Duration::from_secs(2)).await;
    cluster.stat(TWO, "disk_reads")
}

#[tokio::test(start_paused = true)]
async fn disk_reads_preserve_order() {
    assert!(
        cold_reads_of_interleaved_topics(20_000).await > 0.0,
        "the cache is too small to serve every read"
    );
}

#[tokio::test(start_paused = true)]
async fn cache_serves_many_short_runs() {
    assert_eq!(cold_reads_of_interleaved_topics(1 << 20).await, 0.0);
}

#[tokio::test(start_paused = true)]
async fn small_cache_serves_fresh_messages() {
    let options = Options { record_cache_bytes: ByteSize(300_000), ..Options::default() };
    let cluster = Cluster::with_options(one_datacenter(), options, Duration::from_millis(1)).await;
    let topic = cluster.groups.create_topic("t");
    let mut pusher = cluster.pusher(ONE).await;
    // The total far exceeds the cache, but each message is read right after its push.
    let body = "x".repeat(10_000);
    for n in 0..100 {
        pusher.push(topic, std::slice::from_ref(&body)).await;
        let read = cluster.read(TWO, topic, n + 1, Duration::from_secs(1)).await;
        assert_eq!((read.count(), read.watermark), (1, n + 1));
    }
    sleep(Duration::from_secs(2)).await;
    assert_eq!((cluster.stat(TWO, "disk_reads"), cluster.stat(TWO, "cache_reads")), (0.0, 100.0));
    cluster.read(ONE, topic, 100, Duration::ZERO).await;
    cluster.read(TWO, topic, 1, Duration::ZERO).await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!((cluster.stat(ONE, "disk_reads"), cluster.stat(ONE, "cache_reads")), (0.0, 1.0));
    assert_eq!(cluster.stat(TWO, "disk_reads"), 1.0, "the first has left memory");
}

#[tokio::test(start_paused = true)]
async fn restart_recovers_acknowledged_records() {
    let (mut cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    let stored = pusher.push(topic, &bodies("a", 0..50)).await;
    cluster.read_all(TWO, topic, 50).await;
    cluster.groups.set_paused(true);
    pusher.push(topic, &bodies("b", 0..50)).await;
    for name in [ONE, TWO] {
        cluster.crash(name);
    }
    for name in [ONE, TWO] {
        cluster.start(name).await;
    }
    assert_eq!(cluster.read_all(ONE, topic, 50).await, bodies("a", 0..50), "ordered messages are readable");
    cluster.groups.set_paused(false);
    let mut pusher = cluster.pusher(TWO).await;
    pusher.push(topic, &bodies("c", 0..1)).await;
    for store in [ONE, TWO] {
        let all = cluster.read_all(store, topic, 101).await;
        let own =
            |prefix: &str| all.iter().filter(|body| body.starts_with(prefix)).cloned().collect::<Vec<_>>();
        assert_eq!(all[..50], bodies("a", 0..50));
        assert_eq!(own("b-"), bodies("b", 0..50));
        let resolved = cluster.resolve(store, topic, &stored[7], "a-7").await;
        assert_eq!((resolved.on_disk, resolved.sequenced, resolved.message_id), (true, true, 8));
        let other_topic = TopicId::new(topic.counter() + 1, topic.bucket());
        let forged = cluster.resolve(store, other_topic, &stored[7], "a-7").await;
        assert_eq!((forged.on_disk, forged.sequenced, forged.message_id), (false, false, 0));
    }
    assert!(cluster.is_alive(ONE) && cluster.is_alive(TWO));
}
