//! Large payloads: they are durable before their records count, identical on every store, and deleted if no
//! record refers to them.

use trunkline_types::{Lane, checksum};
use trunkline_wire::internal::store_service::{READ_PAYLOAD, UPLOAD};
use trunkline_wire::internal::{
    Barrier, ChunkedPayload, MessageAddress, ReadPayloadRequest, UploadRequest, UploadResponse,
    read_payload_request,
};

use super::*;

const CHUNK: usize = 100;

/// Returns bytes that depend on the payload's `name` and on their offset.
pub(crate) fn payload(name: u8, bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| name.wrapping_mul(31).wrapping_add((at % 251) as u8)).collect()
}

fn describe(payload: &[u8]) -> ChunkedPayload {
    let chunks = payload.chunks(CHUNK).map(checksum).collect();
    let (bytes, chunk_bytes) = (payload.len() as u64, CHUNK as u32);
    ChunkedPayload { bytes, chunk_bytes, checksum: checksum(payload), chunks }
}

fn properties(payload: &[u8]) -> RecordProperties {
    RecordProperties { large: Some(describe(payload)), ..RecordProperties::default() }
}

/// The client side of an Upload stream.
pub(crate) struct Upload {
    sender: Sender<UploadRequest>,
    receiver: Receiver<UploadResponse>,
    number: u64,
}

impl Upload {
    async fn begin(cluster: &Cluster, store: &str, topic: TopicId, bytes: usize) -> Result<Self, Status> {
        Self::begin_as(cluster, store, 0, topic, bytes).await
    }

    async fn begin_as(
        cluster: &Cluster,
        store: &str,
        principal_tag: u64,
        topic: TopicId,
        bytes: usize,
    ) -> Result<Self, Status> {
        let (ctx, address) = cluster.client_context(store);
        let peer = Peer::new(address, TrafficClass::Payloads);
        let (sender, mut receiver) = ctx.network.open(&peer, UPLOAD, CallOptions::default()).await?;
        let (hello, bytes, chunk_bytes) = (Some(ctx.envelope()), bytes as u64, CHUNK as u32);
        let first = UploadRequest {
            hello,
            topic_id: topic.0,
            bytes,
            chunk_bytes,
            principal_tag,
            ..UploadRequest::default()
        };
        sender.send(&first).await.unwrap();
        let number = receiver.next().await?.unwrap().upload;
        Ok(Self { sender, receiver, number })
    }

    async fn send(&self, payload: &[u8]) {
        for chunk in payload.chunks(CHUNK) {
            let (checksum, chunk) = (checksum(chunk), chunk.to_vec().into());
            let request = UploadRequest { chunk, checksum, ..UploadRequest::default() };
            self.sender.send(&request).await.unwrap();
        }
    }

    async fn written(&mut self, chunks: usize) {
        let received =
            async { while self.receiver.next().await.unwrap().unwrap().written < chunks as u32 {} };
        tokio::time::timeout(LONG, received).await.expect("chunks are written");
    }

    async fn complete(cluster: &Cluster, store: &str, topic: TopicId, payload: &[u8]) -> Self {
        let mut upload = Self::begin(cluster, store, topic, payload.len()).await.unwrap();
        upload.send(payload).await;
        upload.written(payload.len().div_ceil(CHUNK)).await;
        upload
    }
}

/// Uploads a payload and appends its record. The returned value keeps the upload stream open.
pub(crate) async fn push(
    cluster: &Cluster,
    store: &str,
    pusher: &mut Pusher,
    topic: TopicId,
    payload: &[u8],
    level: AckLevel,
) -> Upload {
    let upload = Upload::complete(cluster, store, topic, payload).await;
    pusher.send_uploaded(topic, properties(payload), upload.number, level).await;
    upload
}

/// Reads a message's payload as a pop server does.
pub(crate) async fn read(cluster: &Cluster, store: &str, topic: TopicId, id: u64) -> Result<Vec<u8>, Status> {
    let (ctx, address) = cluster.client_context(store);
    let peer = Peer::new(address, TrafficClass::Payloads);
    let (sender, mut receiver) = ctx.network.open(&peer, READ_PAYLOAD, CallOptions::default()).await?;
    let target =
        Some(read_payload_request::Target::Message(MessageAddress { topic_id: topic.0, message_id: id }));
    let first = ReadPayloadRequest { hello: Some(ctx.envelope()), target, credit: 1, ..Default::default() };
    sender.send(&first).await.unwrap();
    let (mut payload, mut expected) = (Vec::new(), None);
    while let Some(response) = receiver.next().await? {
        expected = expected.or(response.payload);
        if !response.chunk.is_empty() {
            payload.extend_from_slice(&response.chunk);
            let _ = sender.send(&ReadPayloadRequest { credit: 1, ..ReadPayloadRequest::default() }).await;
        }
    }
    assert_eq!(expected.unwrap(), describe(&payload), "the payload matches its description");
    Ok(payload)
}

async fn wait_for_payload(cluster: &Cluster, store: &str, topic: TopicId, id: u64) -> Vec<u8> {
    let description = format!("payload {id} at {store}");
    eventually(LONG, &description, async || read(cluster, store, topic, id).await.ok()).await
}

/// Returns the number of chunks on a store's disk.
fn chunks(cluster: &Cluster, store: &str) -> usize {
    cluster.disk(store).settle();
    cluster.disk(store).len(family("chunks"))
}

async fn wait_until_deleted(cluster: &Cluster, store: &str) {
    let begun = |store| cluster.disk(store).len(family("payloads"));
    eventually(LONG, "the payload to be deleted", async || {
        (chunks(cluster, store) == 0 && begun(store) == 0).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn payload_replicates_once_per_link() {
    let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut pusher = cluster.pusher(ONE).await;
    let mut open = Vec::new();
    for (name, bytes) in [(1, 1), (2, CHUNK), (3, 7 * CHUNK + 3), (4, 40 * CHUNK)] {
        let payload = payload(name, bytes);
        open.push(push(&cluster, ONE, &mut pusher, topic, &payload, AckLevel::Everywhere).await);
    }
    let results = pusher.results(12).await;
    let everywhere = results.iter().filter(|(_, kind)| matches!(kind, Kind::Everywhere(_))).count();
    assert_eq!(everywhere, 4, "{results:?}");
    for store in cluster.stores() {
        for (id, (name, bytes)) in (1..).zip([(1, 1), (2, CHUNK), (3, 7 * CHUNK + 3), (4, 40 * CHUNK)]) {
            assert_eq!(
                wait_for_payload(&cluster, &store, topic, id).await,
                payload(name, bytes),
                "{id} at {store}"
            );
        }
        assert_eq!(chunks(&cluster, &store), 1 + 1 + 8 + 40, "{store}");
    }
    let total = (1 + CHUNK + 7 * CHUNK + 3 + 40 * CHUNK) as f64;
    // Each payload is sent five times for replication and six times for the reads above.
    let sent = || cluster.stores().iter().map(|store| cluster.stat(store, "payload_bytes_sent")).sum::<f64>();
    eventually(LONG, "11 times the bytes", async || ((sent() / total - 11.0).abs() < 0.01).then_some(()))
        .await;
    let (_, logs): (Vec<_>, Vec<LogId>) =
        cluster.groups.logs().into_iter().map(|(log, end)| (end, log)).unzip();
    assert!(logs.iter().all(|log| log.lane == Lane::LARGE), "{logs:?}");
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn missing_payload_blocks_only_its_record() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    let large = payload(1, 9 * CHUNK);
    let upload = Upload::complete(&cluster, ONE, topic, &large).await;
    // Damage the last chunk of the only copy.
    assert_eq!(cluster.disk(ONE).damage(family("chunks"), &large[8 * CHUNK..], Damage::Unreadable), 1);
    pusher.send_uploaded(topic, properties(&large), upload.number, AckLevel::Local).await;
    pusher.send(topic, &bodies("a", 0..3), AckLevel::Local).await;
    let mut stored: Vec<u64> = pusher.results(3).await.into_iter().map(|(tag, _)| tag).collect();
    stored.sort_unstable();
    assert_eq!(stored, [2, 3, 4], "small records do not wait");
    let more = tokio::time::timeout(Duration::from_secs(10), pusher.results(1)).await;
    assert!(more.is_err(), "acknowledged without its payload: {more:?}");
    let logs = cluster.groups.logs();
    let has_none = |(log, end): &(LogId, u64)| log.lane == Lane::SMALL || *end == 1;
    assert!(logs.iter().all(has_none), "ordered without its payload: {logs:?}");
}

#[tokio::test(start_paused = true)]
async fn unclaimed_upload_is_deleted() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let half = payload(1, 5 * CHUNK);
    let mut upload = Upload::begin(&cluster, ONE, topic, 10 * CHUNK).await.unwrap();
    upload.send(&half).await;
    upload.written(5).await;
    assert_eq!(chunks(&cluster, ONE), 5);
    drop(upload);
    wait_until_deleted(&cluster, ONE).await;
    drop(Upload::complete(&cluster, ONE, topic, &half).await);
    wait_until_deleted(&cluster, ONE).await;
    // A record that arrives after its upload was closed is rejected.
    let mut pusher = cluster.pusher(ONE).await;
    pusher.send_uploaded(topic, properties(&half), 1 << 32 | 2, AckLevel::Local).await;
    let results = pusher.results(1).await;
    assert!(matches!(&results[..], [(1, Kind::Rejected(_))]), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn principal_has_one_share_of_the_uploads() {
    let cluster = Cluster::new(one_datacenter()).await;
    let topics = ["a", "b", "c"].map(|name| cluster.groups.create_topic(name));
    let mut open = Vec::new();
    for &topic in topics.iter().cycle().take(32) {
        open.extend(Upload::begin_as(&cluster, ONE, 1, topic, CHUNK).await.ok());
    }
    assert_eq!(open.len(), 24);
    assert!(Upload::begin_as(&cluster, ONE, 2, topics[0], CHUNK).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn invalid_uploads_are_rejected() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    for (bytes, chunk) in [(10 * CHUNK, &payload(1, CHUNK - 1)[..]), (CHUNK, &payload(1, CHUNK + 1)[..])] {
        let mut upload = Upload::begin(&cluster, ONE, topic, bytes).await.unwrap();
        let (checksum, chunk) = (checksum(chunk), chunk.to_vec().into());
        upload.sender.send(&UploadRequest { chunk, checksum, ..UploadRequest::default() }).await.unwrap();
        assert_eq!(upload.receiver.next().await.unwrap_err().code(), Code::InvalidArgument);
    }
    let mut upload = Upload::begin(&cluster, ONE, topic, CHUNK).await.unwrap();
    let chunk = payload(1, CHUNK).into();
    upload.sender.send(&UploadRequest { chunk, checksum: 7, ..UploadRequest::default() }).await.unwrap();
    assert_eq!(upload.receiver.next().await.unwrap_err().code(), Code::InvalidArgument);
    assert!(Upload::begin(&cluster, ONE, topic, 0).await.is_err());
    assert!(Upload::begin(&cluster, ONE, topic, 100_000_001).await.is_err());
    cluster.disk(ONE).set_has_room(false);
    let full = Upload::begin(&cluster, ONE, topic, CHUNK).await.err().unwrap();
    assert_eq!(full.code(), Code::ResourceExhausted);
    cluster.disk(ONE).set_has_room(true);
    let upload = Upload::complete(&cluster, ONE, topic, &payload(1, 3 * CHUNK)).await;
    let mut pusher = cluster.pusher(ONE).await;
    pusher.send_uploaded(topic, properties(&payload(2, 3 * CHUNK)), upload.number, AckLevel::Local).await;
    assert!(matches!(&pusher.results(1).await[..], [(1, Kind::Rejected(_))]), "another payload");
    drop(upload);
    wait_until_deleted(&cluster, ONE).await;
}

#[tokio::test(start_paused = true)]
async fn restart_deletes_and_refetches_partial_payloads() {
    let sync = Duration::from_millis(20);
    let mut cluster = Cluster::with_options(one_datacenter(), Options::default(), sync).await;
    let topic = cluster.groups.create_topic("t");
    let mut half = Upload::begin(&cluster, ONE, topic, 10 * CHUNK).await.unwrap();
    half.send(&payload(1, 5 * CHUNK)).await;
    half.written(5).await;
    let large = payload(2, 60 * CHUNK);
    let mut pusher = cluster.pusher(ONE).await;
    let _upload = push(&cluster, ONE, &mut pusher, topic, &large, AckLevel::Local).await;
    // Crash the follower in the middle of its fetch.
    eventually(LONG, "chunks at the follower", async || (chunks(&cluster, TWO) > 5).then_some(())).await;
    cluster.crash(TWO);
    let left = chunks(&cluster, TWO);
    assert!(left < 60, "the fetch finished too early");
    cluster.restart(&[ONE]).await;
    assert_eq!(chunks(&cluster, ONE), 60, "the incomplete upload is deleted");
    cluster.start(TWO).await;
    assert_eq!(wait_for_payload(&cluster, TWO, topic, 1).await, large);
    assert_eq!((chunks(&cluster, ONE), chunks(&cluster, TWO)), (60, 60));
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn fetch_resumes_from_another_source() {
    let sync = Duration::from_millis(5);
    let builder = MapBuilder::with_datacenters(&["nyc", "mci"]);
    let mut cluster = Cluster::with_options(builder, Options::default(), sync).await;
    let topic = cluster.groups.create_topic("t");
    let others: Vec<String> = cluster.stores().into_iter().filter(|name| name.starts_with("mci")).collect();
    others.iter().for_each(|store| cluster.crash(store));
    let large = payload(3, 300 * CHUNK);
    let mut pusher = cluster.pusher(ONE).await;
    let _upload = push(&cluster, ONE, &mut pusher, topic, &large, AckLevel::Local).await;
    assert!(matches!(&pusher.results(1).await[..], [(1, Kind::Stored(_))]));
    cluster.start(&others[0]).await;
    eventually(LONG, "half of it", async || (chunks(&cluster, &others[0]) > 20).then_some(())).await;
    cluster.crash(ONE);
    assert!(chunks(&cluster, &others[0]) < 300, "the fetch finished too early");
    assert_eq!(wait_for_payload(&cluster, &others[0], topic, 1).await, large);
}

/// Stores one large payload on two stores, and damages one of its chunks on the second.
async fn with_damaged_chunk(damage: Damage) -> (Cluster, TopicId, Vec<u8>) {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut large = payload(1, 9 * CHUNK);
    large[4 * CHUNK..5 * CHUNK].fill(b'!');
    let mut pusher = cluster.pusher(ONE).await;
    let _upload = push(&cluster, ONE, &mut pusher, topic, &large, AckLevel::Ordered).await;
    pusher.results(2).await;
    assert_eq!(wait_for_payload(&cluster, TWO, topic, 1).await, large);
    assert_eq!(cluster.disk(TWO).damage(family("chunks"), b"!!!!", damage), 1);
    (cluster, topic, large)
}

#[tokio::test(start_paused = true)]
async fn damaged_chunk_is_repaired_if_possible() {
    for damage in [Damage::Flipped, Damage::Unreadable, Damage::Lost] {
        let (mut cluster, topic, large) = with_damaged_chunk(damage).await;
        assert_eq!(wait_for_payload(&cluster, TWO, topic, 1).await, large, "{damage:?}");
        assert_eq!(chunks(&cluster, TWO), 9);
        for store in [ONE, TWO] {
            assert_eq!(
                cluster.disk(store).damage(family("chunks"), b"!!!!", damage),
                1,
                "the chunk was repaired"
            );
        }
        let lost = read(&cluster, TWO, topic, 1).await.unwrap_err();
        assert_eq!(lost.code(), Code::DataLoss, "{lost}");
        cluster.crash(ONE);
        let unknown = eventually(LONG, "its sibling is gone", async || {
            let error = read(&cluster, TWO, topic, 1).await.unwrap_err();
            (error.code() != Code::DataLoss).then_some(error)
        })
        .await;
        assert_eq!(unknown.code(), Code::Unavailable, "{unknown}");
    }
}

#[tokio::test(start_paused = true)]
async fn scrubbing_repairs_a_chunk() {
    let (mut cluster, topic, large) = with_damaged_chunk(Damage::Flipped).await;
    assert_eq!(scrub::counts(scrub::scrub(&cluster, TWO).await), (1, 1, 0));
    cluster.crash(ONE);
    assert_eq!(wait_for_payload(&cluster, TWO, topic, 1).await, large);
}

#[tokio::test(start_paused = true)]
async fn dropped_records_lose_their_chunks() {
    for restarted in [false, true] {
        let (mut cluster, topic) = Cluster::with_topic(one_datacenter()).await;
        let mut pusher = cluster.pusher(ONE).await;
        let _first = push(&cluster, ONE, &mut pusher, topic, &payload(1, 3 * CHUNK), AckLevel::Ordered).await;
        pusher.results(2).await;
        cluster.groups.set_paused(true);
        let _second = push(&cluster, ONE, &mut pusher, topic, &payload(2, 5 * CHUNK), AckLevel::Local).await;
        pusher.results(1).await;
        if restarted {
            cluster.restart(&[TWO]).await;
        }
        assert_eq!((chunks(&cluster, ONE), chunks(&cluster, TWO)), (8, 8));
        cluster.groups.close_all();
        cluster.groups.set_paused(false);
        for store in [ONE, TWO] {
            eventually(LONG, "the chunks to be deleted", async || {
                (chunks(&cluster, store) == 3).then_some(())
            })
            .await;
            assert_eq!(wait_for_payload(&cluster, store, topic, 1).await, payload(1, 3 * CHUNK));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn barrier_waits_for_earlier_records() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    let barrier = |lane: Lane| {
        let (bucket, lane) = (topic.bucket().0.into(), lane.0.into());
        Barrier { bucket, lane, ..Barrier::default() }
    };
    pusher.send_barrier(barrier(Lane::SMALL)).await;
    assert!(matches!(&pusher.results(1).await[..], [(1, Kind::Ordered(_))]), "the log is empty");
    for lane in [Lane::SMALL, Lane::LARGE] {
        cluster.groups.set_paused(true);
        let before = pusher.next_tag();
        let _upload = if lane == Lane::SMALL {
            pusher.send(topic, &bodies("a", 0..1), AckLevel::Local).await;
            None
        } else {
            Some(push(&cluster, ONE, &mut pusher, topic, &payload(1, CHUNK), AckLevel::Local).await)
        };
        pusher.results(1).await;
        pusher.send_barrier(barrier(lane)).await;
        let early =
            tokio::time::timeout(Duration::from_secs(5), wait_for_ordered(&mut pusher, before + 1)).await;
        assert!(early.is_err(), "{lane:?}");
        cluster.groups.set_paused(false);
        wait_for_ordered(&mut pusher, before + 1).await;
        // The other lane has no unsequenced records.
        let other = if lane == Lane::SMALL { Lane::LARGE } else { Lane::SMALL };
        pusher.send_barrier(barrier(other)).await;
        assert!(matches!(&pusher.results(1).await[..], [(_, Kind::Ordered(_))]));
    }
}

#[tokio::test(start_paused = true)]
async fn producer_barrier_ignores_other_producers() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    let barrier_for = |producer: u8| {
        let (bucket, producer_id) = (topic.bucket().0.into(), vec![producer; 16].into());
        Barrier { bucket, lane: 0, topic_id: topic.0, producer_id }
    };
    cluster.groups.set_paused(true);
    let producer_seq = ProducerSeq { producer: ProducerId([1; 16]), sequence: 1 };
    pusher.send_with_key(topic, producer_seq, "a", AckLevel::Local).await;
    assert!(matches!(&pusher.results(1).await[..], [(1, Kind::Stored(_))]));
    pusher.send_barrier(barrier_for(2)).await;
    assert!(
        matches!(&pusher.results(1).await[..], [(2, Kind::Ordered(_))]),
        "another producer does not wait"
    );
    pusher.send_barrier(barrier_for(1)).await;
    let early = tokio::time::timeout(Duration::from_secs(5), wait_for_ordered(&mut pusher, 3)).await;
    assert!(early.is_err(), "the first producer's message has no ID yet");
    cluster.groups.set_paused(false);
    wait_for_ordered(&mut pusher, 3).await;
}

/// Waits for the `Ordered` result of a push.
async fn wait_for_ordered(pusher: &mut Pusher, tag: u64) {
    let is_match = |(result_tag, kind): &(u64, Kind)| *result_tag == tag && matches!(kind, Kind::Ordered(_));
    while !pusher.results(1).await.iter().any(is_match) {}
}

#[tokio::test(start_paused = true)]
async fn read_payload_rejects_small_or_missing() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    pusher.send(topic, &bodies("a", 0..1), AckLevel::Ordered).await;
    pusher.results(2).await;
    cluster.read_all(ONE, topic, 1).await;
    for (id, code) in [(1, Code::FailedPrecondition), (2, Code::NotFound), (0, Code::NotFound)] {
        assert_eq!(read(&cluster, ONE, topic, id).await.unwrap_err().code(), code, "{id}");
    }
    assert_eq!(
        read(&cluster, ONE, TopicId(topic.0 + (1 << 16)), 1).await.unwrap_err().code(),
        Code::NotFound
    );
}

/// Pushes a payload of three chunks to the first store, and waits until it is ordered.
async fn push_ordered(cluster: &Cluster, pusher: &mut Pusher, topic: TopicId, name: u8) {
    let tag = pusher.next_tag();
    let _upload = push(cluster, ONE, pusher, topic, &payload(name, 3 * CHUNK), AckLevel::Ordered).await;
    wait_for_ordered(pusher, tag).await;
}

async fn wait_for_chunks(cluster: &Cluster, store: &str, count: usize) {
    let description = format!("{count} chunks at {store}");
    eventually(LONG, &description, async || (chunks(cluster, store) == count).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn log_copy_skips_holes_without_pausing() {
    const HOLES: u8 = 40;
    let mut cluster = Cluster::new(one_datacenter()).await;
    let kept = cluster.groups.create_topic("t");
    let create = |n: u32| cluster.groups.create_topic(&format!("u{n}"));
    let trimmed = (0..1_000).map(create).find(|topic| topic.bucket() == kept.bucket()).unwrap();
    let mut pusher = cluster.pusher(ONE).await;
    for id in 1..=HOLES {
        push_ordered(&cluster, &mut pusher, kept, id).await;
        push_ordered(&cluster, &mut pusher, trimmed, HOLES + id).await;
    }
    cluster.groups.close_all();
    cluster.groups.trim(trimmed, u64::from(HOLES) + 1);
    wait_for_chunks(&cluster, ONE, 3 * usize::from(HOLES)).await;
    cluster.crash(TWO);
    cluster.replace(TWO).await;
    let begun = Instant::now();
    wait_for_payload(&cluster, TWO, kept, HOLES.into()).await;
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?} for {HOLES} holes", begun.elapsed());
    let skipped = async || (cluster.stat(TWO, "records_skipped") >= f64::from(HOLES)).then_some(());
    eventually(LONG, "every hole to be skipped", skipped).await;
    assert_eq!(chunks(&cluster, TWO), 3 * usize::from(HOLES));
    for id in 1..=HOLES {
        assert_eq!(wait_for_payload(&cluster, TWO, kept, id.into()).await, payload(id, 3 * CHUNK), "{id}");
    }
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn trim_and_delete_purge_payloads() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    for id in 1..=3 {
        push_ordered(&cluster, &mut pusher, topic, id).await;
    }
    for store in [ONE, TWO] {
        wait_for_chunks(&cluster, store, 9).await;
    }
    cluster.groups.trim(topic, 3);
    for store in [ONE, TWO] {
        wait_for_chunks(&cluster, store, 3).await;
        assert_eq!(wait_for_payload(&cluster, store, topic, 3).await, payload(3, 3 * CHUNK), "{store}");
    }
    cluster.groups.delete_topic(topic);
    cluster.groups.everywhere(topic);
    for store in [ONE, TWO] {
        wait_until_deleted(&cluster, store).await;
    }
    cluster.assert_no_store_exited();
}
