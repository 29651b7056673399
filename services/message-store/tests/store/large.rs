//! Large payloads: they are durable before their records count, identical on every store, and deleted if no
//! record refers to them.

use std::time::Duration;

use trunkline_message_store::{Options, SPACES};
use trunkline_ports::{CallOptions, Class, Peer, Receiver, Sender, Space};
use trunkline_testkit::storage::Damage;
use trunkline_testkit::{MapBuilder, eventually};
use trunkline_types::{Lane, LogName, Produced, ProducerId, TopicId, checksum};
use trunkline_wire::internal::appended::What;
use trunkline_wire::internal::store_service::{READ_PAYLOAD, UPLOAD};
use trunkline_wire::internal::{
    Barrier, ChunkedPayload, MessagePlace, ReadPayloadRequest, RecordBody, UploadRequest, UploadResponse,
    read_payload_request,
};
use trunkline_wire::v1::AckLevel;
use trunkline_wire::{Code, Message as _, Status};

use crate::cluster::{Cluster, LONG, Pusher, bodies};

const ONE: &str = "nyc-message-store-1";
const TWO: &str = "nyc-message-store-2";
const CHUNK: usize = 100;

fn space(name: &str) -> Space {
    *SPACES.iter().find(|space| space.name == name).unwrap()
}

/// Returns bytes that depend on the payload's `name` and on their offset.
fn payload(name: u8, bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| name.wrapping_mul(31).wrapping_add((at % 251) as u8)).collect()
}

fn what(payload: &[u8]) -> ChunkedPayload {
    let chunks = payload.chunks(CHUNK).map(checksum).collect();
    let (bytes, chunk_bytes) = (payload.len() as u64, CHUNK as u32);
    ChunkedPayload { bytes, chunk_bytes, checksum: checksum(payload), chunks }
}

fn body(payload: &[u8]) -> Vec<u8> {
    RecordBody { key: "k".to_owned(), large: Some(what(payload)), ..RecordBody::default() }.encode_to_vec()
}

/// The client side of an Upload stream.
struct Upload {
    sender: Sender<UploadRequest>,
    receiver: Receiver<UploadResponse>,
    number: u64,
}

impl Upload {
    async fn begin(cluster: &Cluster, store: &str, topic: TopicId, bytes: usize) -> Result<Self, Status> {
        let (host, address) = cluster.host(store);
        let peer = Peer::new(address, Class::Payloads);
        let (sender, mut receiver) = host.network.open(&peer, UPLOAD, CallOptions::default()).await?;
        let (hello, bytes, chunk_bytes) = (Some(host.envelope()), bytes as u64, CHUNK as u32);
        let first =
            UploadRequest { hello, topic_id: topic.0, bytes, chunk_bytes, ..UploadRequest::default() };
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
        let heard = async { while self.receiver.next().await.unwrap().unwrap().written < chunks as u32 {} };
        tokio::time::timeout(LONG, heard).await.expect("chunks are written");
    }

    async fn all(cluster: &Cluster, store: &str, topic: TopicId, payload: &[u8]) -> Self {
        let mut upload = Self::begin(cluster, store, topic, payload.len()).await.unwrap();
        upload.send(payload).await;
        upload.written(payload.len().div_ceil(CHUNK)).await;
        upload
    }
}

/// Uploads a payload and appends its record. The returned value keeps the upload stream open.
async fn push(
    cluster: &Cluster,
    store: &str,
    pusher: &mut Pusher,
    topic: TopicId,
    payload: &[u8],
    level: AckLevel,
) -> Upload {
    let upload = Upload::all(cluster, store, topic, payload).await;
    pusher.send_uploaded(topic, body(payload), upload.number, level).await;
    upload
}

/// Reads a message's payload as a pop server does.
async fn read(cluster: &Cluster, store: &str, topic: TopicId, id: u64) -> Result<Vec<u8>, Status> {
    let (host, address) = cluster.host(store);
    let peer = Peer::new(address, Class::Payloads);
    let (sender, mut receiver) = host.network.open(&peer, READ_PAYLOAD, CallOptions::default()).await?;
    let of = Some(read_payload_request::Of::Message(MessagePlace { topic_id: topic.0, message_id: id }));
    let first = ReadPayloadRequest { hello: Some(host.envelope()), of, first_chunk: 0, credit: 1 };
    sender.send(&first).await.unwrap();
    let (mut payload, mut expected) = (Vec::new(), None);
    while let Some(response) = receiver.next().await? {
        expected = expected.or(response.payload);
        if !response.chunk.is_empty() {
            payload.extend_from_slice(&response.chunk);
            let _ = sender.send(&ReadPayloadRequest { credit: 1, ..ReadPayloadRequest::default() }).await;
        }
    }
    assert_eq!(expected.unwrap(), what(&payload), "the payload matches its description");
    Ok(payload)
}

async fn readable(cluster: &Cluster, store: &str, topic: TopicId, id: u64) -> Vec<u8> {
    let what = format!("payload {id} at {store}");
    eventually(LONG, &what, async || read(cluster, store, topic, id).await.ok()).await
}

/// Returns the number of chunks on a store's disk.
fn chunks(cluster: &Cluster, store: &str) -> usize {
    cluster.disk(store).settle();
    cluster.disk(store).len(space("chunks"))
}

async fn nothing_left(cluster: &Cluster, store: &str) {
    let begun = |store| cluster.disk(store).len(space("payloads"));
    eventually(LONG, "the payload to be deleted", async || {
        (chunks(cluster, store) == 0 && begun(store) == 0).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_large_payload_is_the_same_everywhere_and_crosses_each_link_once() {
    let cluster = Cluster::of(MapBuilder::three_datacenters()).await;
    let topic = cluster.orderer.create_topic("t");
    let mut pusher = cluster.pusher(ONE).await;
    let mut open = Vec::new();
    for (name, bytes) in [(1, 1), (2, CHUNK), (3, 7 * CHUNK + 3), (4, 40 * CHUNK)] {
        let payload = payload(name, bytes);
        open.push(push(&cluster, ONE, &mut pusher, topic, &payload, AckLevel::Everywhere).await);
    }
    let answers = pusher.answers(12).await;
    let everywhere = answers.iter().filter(|(_, what)| matches!(what, What::Everywhere(_))).count();
    assert_eq!(everywhere, 4, "{answers:?}");
    for store in cluster.stores() {
        for (id, (name, bytes)) in (1..).zip([(1, 1), (2, CHUNK), (3, 7 * CHUNK + 3), (4, 40 * CHUNK)]) {
            assert_eq!(readable(&cluster, &store, topic, id).await, payload(name, bytes), "{id} at {store}");
        }
        assert_eq!(chunks(&cluster, &store), 1 + 1 + 8 + 40, "{store}");
    }
    let total = (1 + CHUNK + 7 * CHUNK + 3 + 40 * CHUNK) as f64;
    // Each payload is sent five times for replication and six times for the reads above.
    let sent =
        || cluster.stores().iter().map(|store| cluster.figure(store, "payload_bytes_sent")).sum::<f64>();
    eventually(LONG, "11 times the bytes", async || ((sent() / total - 11.0).abs() < 0.01).then_some(()))
        .await;
    let (_, logs): (Vec<_>, Vec<LogName>) =
        cluster.orderer.logs().into_iter().map(|(log, end)| (end, log)).unzip();
    assert!(logs.iter().all(|log| log.lane == Lane::LARGE), "{logs:?}");
    cluster.assert_nobody_gave_up();
}

#[tokio::test(start_paused = true)]
async fn a_record_counts_as_stored_only_with_its_payload_and_delays_nobody() {
    let cluster = Cluster::of(MapBuilder::of(&["nyc"])).await;
    let topic = cluster.orderer.create_topic("t");
    let mut pusher = cluster.pusher(ONE).await;
    let large = payload(1, 9 * CHUNK);
    let upload = Upload::all(&cluster, ONE, topic, &large).await;
    // Damage the last chunk of the only copy.
    assert_eq!(cluster.disk(ONE).damage(space("chunks"), &large[8 * CHUNK..], Damage::Unreadable), 1);
    pusher.send_uploaded(topic, body(&large), upload.number, AckLevel::Local).await;
    pusher.send(topic, &bodies("a", 0..3), AckLevel::Local).await;
    let mut stored: Vec<u64> = pusher.answers(3).await.into_iter().map(|(tag, _)| tag).collect();
    stored.sort_unstable();
    assert_eq!(stored, [2, 3, 4], "small records do not wait");
    let more = tokio::time::timeout(Duration::from_secs(10), pusher.answers(1)).await;
    assert!(more.is_err(), "acknowledged without its payload: {more:?}");
    let held = cluster.orderer.logs();
    let has_none = |(log, end): &(LogName, u64)| log.lane == Lane::SMALL || *end == 1;
    assert!(held.iter().all(has_none), "ordered without its payload: {held:?}");
}

#[tokio::test(start_paused = true)]
async fn what_no_record_names_is_gone_with_its_stream() {
    let cluster = Cluster::of(MapBuilder::of(&["nyc"])).await;
    let topic = cluster.orderer.create_topic("t");
    let half = payload(1, 5 * CHUNK);
    let mut upload = Upload::begin(&cluster, ONE, topic, 10 * CHUNK).await.unwrap();
    upload.send(&half).await;
    upload.written(5).await;
    assert_eq!(chunks(&cluster, ONE), 5);
    drop(upload);
    nothing_left(&cluster, ONE).await;
    drop(Upload::all(&cluster, ONE, topic, &half).await);
    nothing_left(&cluster, ONE).await;
    // A record that arrives after its upload was closed is rejected.
    let mut pusher = cluster.pusher(ONE).await;
    pusher.send_uploaded(topic, body(&half), 1 << 32 | 2, AckLevel::Local).await;
    let answers = pusher.answers(1).await;
    assert!(matches!(&answers[..], [(1, What::Refused(_))]), "{answers:?}");
}

#[tokio::test(start_paused = true)]
async fn a_chunk_or_a_record_that_does_not_fit_is_refused() {
    let cluster = Cluster::of(MapBuilder::of(&["nyc"])).await;
    let topic = cluster.orderer.create_topic("t");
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
    let upload = Upload::all(&cluster, ONE, topic, &payload(1, 3 * CHUNK)).await;
    let mut pusher = cluster.pusher(ONE).await;
    pusher.send_uploaded(topic, body(&payload(2, 3 * CHUNK)), upload.number, AckLevel::Local).await;
    assert!(matches!(&pusher.answers(1).await[..], [(1, What::Refused(_))]), "another payload");
    drop(upload);
    nothing_left(&cluster, ONE).await;
}

#[tokio::test(start_paused = true)]
async fn what_a_crash_leaves_of_a_payload_goes_at_the_next_start_and_comes_again_where_there_is_a_record() {
    let sync = Duration::from_millis(20);
    let mut cluster = Cluster::with(MapBuilder::of(&["nyc"]), Options::default(), sync).await;
    let topic = cluster.orderer.create_topic("t");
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
    cluster.crash(ONE);
    cluster.start(ONE).await;
    assert_eq!(chunks(&cluster, ONE), 60, "the incomplete upload is deleted");
    cluster.start(TWO).await;
    assert_eq!(readable(&cluster, TWO, topic, 1).await, large);
    assert_eq!((chunks(&cluster, ONE), chunks(&cluster, TWO)), (60, 60));
    cluster.assert_nobody_gave_up();
}

#[tokio::test(start_paused = true)]
async fn a_payload_whose_source_dies_half_way_comes_from_another_that_has_it() {
    let sync = Duration::from_millis(5);
    let builder = MapBuilder::of(&["nyc", "mci"]);
    let mut cluster = Cluster::with(builder, Options::default(), sync).await;
    let topic = cluster.orderer.create_topic("t");
    let others: Vec<String> = cluster.stores().into_iter().filter(|name| name.starts_with("mci")).collect();
    others.iter().for_each(|store| cluster.crash(store));
    let large = payload(3, 300 * CHUNK);
    let mut pusher = cluster.pusher(ONE).await;
    let _upload = push(&cluster, ONE, &mut pusher, topic, &large, AckLevel::Local).await;
    assert!(matches!(&pusher.answers(1).await[..], [(1, What::Stored(_))]));
    cluster.start(&others[0]).await;
    eventually(LONG, "half of it", async || (chunks(&cluster, &others[0]) > 20).then_some(())).await;
    cluster.crash(ONE);
    assert!(chunks(&cluster, &others[0]) < 300, "the fetch finished too early");
    assert_eq!(readable(&cluster, &others[0], topic, 1).await, large);
}

#[tokio::test(start_paused = true)]
async fn a_chunk_that_cannot_be_read_is_fetched_anew_and_only_one_that_nobody_has_is_lost() {
    for damage in [Damage::Flipped, Damage::Unreadable, Damage::Lost] {
        let mut cluster = Cluster::of(MapBuilder::of(&["nyc"])).await;
        let topic = cluster.orderer.create_topic("t");
        let mut large = payload(1, 9 * CHUNK);
        large[4 * CHUNK..5 * CHUNK].fill(b'!');
        let mut pusher = cluster.pusher(ONE).await;
        let _upload = push(&cluster, ONE, &mut pusher, topic, &large, AckLevel::Ordered).await;
        pusher.answers(2).await;
        assert_eq!(readable(&cluster, TWO, topic, 1).await, large);
        assert_eq!(cluster.disk(TWO).damage(space("chunks"), b"!!!!", damage), 1);
        assert_eq!(readable(&cluster, TWO, topic, 1).await, large, "{damage:?}");
        assert_eq!(chunks(&cluster, TWO), 9);
        for store in [ONE, TWO] {
            assert_eq!(cluster.disk(store).damage(space("chunks"), b"!!!!", damage), 1, "the chunk was repaired");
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
async fn what_lies_beyond_a_logs_end_takes_its_chunks_with_it() {
    for restarted in [false, true] {
        let mut cluster = Cluster::of(MapBuilder::of(&["nyc"])).await;
        let topic = cluster.orderer.create_topic("t");
        let mut pusher = cluster.pusher(ONE).await;
        let _first = push(&cluster, ONE, &mut pusher, topic, &payload(1, 3 * CHUNK), AckLevel::Ordered).await;
        pusher.answers(2).await;
        cluster.orderer.stop(true);
        let _second = push(&cluster, ONE, &mut pusher, topic, &payload(2, 5 * CHUNK), AckLevel::Local).await;
        pusher.answers(1).await;
        if restarted {
            cluster.crash(TWO);
            cluster.start(TWO).await;
        }
        assert_eq!((chunks(&cluster, ONE), chunks(&cluster, TWO)), (8, 8));
        cluster.orderer.close_all();
        cluster.orderer.stop(false);
        for store in [ONE, TWO] {
            eventually(LONG, "the chunks to be deleted", async || (chunks(&cluster, store) == 3).then_some(())).await;
            assert_eq!(readable(&cluster, store, topic, 1).await, payload(1, 3 * CHUNK));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_barrier_is_answered_once_all_that_was_taken_before_it_is_ordered() {
    let cluster = Cluster::of(MapBuilder::of(&["nyc"])).await;
    let topic = cluster.orderer.create_topic("t");
    let mut pusher = cluster.pusher(ONE).await;
    let barrier = |lane: Lane| {
        let (bucket, lane) = (topic.bucket().0.into(), lane.0.into());
        Barrier { bucket, lane, ..Barrier::default() }
    };
    pusher.send_barrier(barrier(Lane::SMALL)).await;
    assert!(matches!(&pusher.answers(1).await[..], [(1, What::Ordered(_))]), "the log is empty");
    for lane in [Lane::SMALL, Lane::LARGE] {
        cluster.orderer.stop(true);
        let before = pusher.next();
        let _upload = if lane == Lane::SMALL {
            pusher.send(topic, &bodies("a", 0..1), AckLevel::Local).await;
            None
        } else {
            Some(push(&cluster, ONE, &mut pusher, topic, &payload(1, CHUNK), AckLevel::Local).await)
        };
        pusher.answers(1).await;
        pusher.send_barrier(barrier(lane)).await;
        let early = tokio::time::timeout(Duration::from_secs(5), ordered(&mut pusher, before + 1)).await;
        assert!(early.is_err(), "{lane:?}");
        cluster.orderer.stop(false);
        ordered(&mut pusher, before + 1).await;
        // The other lane has no unsequenced records.
        let other = if lane == Lane::SMALL { Lane::LARGE } else { Lane::SMALL };
        pusher.send_barrier(barrier(other)).await;
        assert!(matches!(&pusher.answers(1).await[..], [(_, What::Ordered(_))]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_barrier_of_a_producer_waits_for_what_that_one_pushed_and_for_nobody_else() {
    let cluster = Cluster::of(MapBuilder::of(&["nyc"])).await;
    let topic = cluster.orderer.create_topic("t");
    let mut pusher = cluster.pusher(ONE).await;
    let of = |producer: u8| {
        let (bucket, producer_id) = (topic.bucket().0.into(), vec![producer; 16].into());
        Barrier { bucket, lane: 0, topic_id: topic.0, producer_id }
    };
    cluster.orderer.stop(true);
    let produced = Produced { producer: ProducerId([1; 16]), sequence: 1 };
    pusher.send_produced(topic, produced, "a", AckLevel::Local).await;
    assert!(matches!(&pusher.answers(1).await[..], [(1, What::Stored(_))]));
    pusher.send_barrier(of(2)).await;
    assert!(matches!(&pusher.answers(1).await[..], [(2, What::Ordered(_))]), "another producer does not wait");
    pusher.send_barrier(of(1)).await;
    let early = tokio::time::timeout(Duration::from_secs(5), ordered(&mut pusher, 3)).await;
    assert!(early.is_err(), "the first producer's message has no ID yet");
    cluster.orderer.stop(false);
    ordered(&mut pusher, 3).await;
}

/// Waits for the `Ordered` result of a push.
async fn ordered(pusher: &mut Pusher, tag: u64) {
    let is_it = |(of, what): &(u64, What)| *of == tag && matches!(what, What::Ordered(_));
    while !pusher.answers(1).await.iter().any(is_it) {}
}

#[tokio::test(start_paused = true)]
async fn a_message_that_is_small_or_not_there_is_not_fetched() {
    let cluster = Cluster::of(MapBuilder::of(&["nyc"])).await;
    let topic = cluster.orderer.create_topic("t");
    let mut pusher = cluster.pusher(ONE).await;
    pusher.send(topic, &bodies("a", 0..1), AckLevel::Ordered).await;
    pusher.answers(2).await;
    cluster.all(ONE, topic, 1).await;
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
    let tag = pusher.next();
    let _upload = push(cluster, ONE, pusher, topic, &payload(name, 3 * CHUNK), AckLevel::Ordered).await;
    ordered(pusher, tag).await;
}

async fn has_chunks(cluster: &Cluster, store: &str, count: usize) {
    let what = format!("{count} chunks at {store}");
    eventually(LONG, &what, async || (chunks(cluster, store) == count).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_store_copies_a_closed_log_of_large_payloads_without_a_pause_at_each_hole() {
    const HOLES: u8 = 40;
    let mut cluster = Cluster::of(MapBuilder::of(&["nyc"])).await;
    let kept = cluster.orderer.create_topic("t");
    let create = |n: u32| cluster.orderer.create_topic(&format!("u{n}"));
    let trimmed = (0..1_000).map(create).find(|topic| topic.bucket() == kept.bucket()).unwrap();
    let mut pusher = cluster.pusher(ONE).await;
    for id in 1..=HOLES {
        push_ordered(&cluster, &mut pusher, kept, id).await;
        push_ordered(&cluster, &mut pusher, trimmed, HOLES + id).await;
    }
    cluster.orderer.close_all();
    cluster.orderer.trim(trimmed, u64::from(HOLES) + 1);
    has_chunks(&cluster, ONE, 3 * usize::from(HOLES)).await;
    cluster.crash(TWO);
    cluster.replace(TWO).await;
    let begun = tokio::time::Instant::now();
    readable(&cluster, TWO, kept, HOLES.into()).await;
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?} for {HOLES} holes", begun.elapsed());
    let skipped = async || (cluster.figure(TWO, "records_skipped") >= f64::from(HOLES)).then_some(());
    eventually(LONG, "every hole to be skipped", skipped).await;
    assert_eq!(chunks(&cluster, TWO), 3 * usize::from(HOLES));
    for id in 1..=HOLES {
        assert_eq!(readable(&cluster, TWO, kept, id.into()).await, payload(id, 3 * CHUNK), "{id}");
    }
    cluster.assert_nobody_gave_up();
}

#[tokio::test(start_paused = true)]
async fn payloads_leave_the_disks_when_they_are_trimmed_and_when_their_topic_is_deleted() {
    let cluster = Cluster::of(MapBuilder::of(&["nyc"])).await;
    let topic = cluster.orderer.create_topic("t");
    let mut pusher = cluster.pusher(ONE).await;
    for id in 1..=3 {
        push_ordered(&cluster, &mut pusher, topic, id).await;
    }
    for store in [ONE, TWO] {
        has_chunks(&cluster, store, 9).await;
    }
    cluster.orderer.trim(topic, 3);
    for store in [ONE, TWO] {
        has_chunks(&cluster, store, 3).await;
        assert_eq!(readable(&cluster, store, topic, 3).await, payload(3, 3 * CHUNK), "{store}");
    }
    let deleted = cluster.orderer.delete_topic(topic);
    cluster.orderer.everywhere(topic, deleted);
    for store in [ONE, TWO] {
        nothing_left(&cluster, store).await;
    }
    cluster.assert_nobody_gave_up();
}
