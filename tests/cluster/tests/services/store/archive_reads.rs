//! Reads of archived messages: their results, their failures, and the requests that they cause.

use std::ops::Range;

use futures::future::{join, join_all};
use tokio::time::timeout;
use trunkline_api::v1::CleanupPolicy;
use trunkline_testkit::objects::{MemoryLocation, Outage, Request};
use trunkline_types::archive::ObjectName;
use trunkline_wire::convert::{is_archive_loading, timestamp};
use trunkline_wire::internal::store_service::{DESCRIBE_TOPICS, FIND_TIME, FIND_TIMESTAMP, READ, RESOLVE};
use trunkline_wire::internal::{
    DescribeTopicsRequest, FindTimestampRequest, ResolveRequest, StoreFindTimeRequest, TaggedRead, TopicQuery,
};

use super::reader::tagged_read;
use super::retention::wait_for_rows;
use super::transactions::Producer;
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const LATENCY: Duration = Duration::from_millis(50);
const MIB: u64 = 1 << 20;
/// The size of a message of [`push_bulk`].
const BULK_BYTES: u64 = 32 << 10;

fn kept_local() -> TopicOptions {
    TopicOptions { keep_local: true, ..TopicOptions::default() }
}

fn archived_at_once() -> TopicOptions {
    TopicOptions { local_retention_age: SECOND.try_into().ok(), ..TopicOptions::default() }
}

fn one_store() -> MapBuilder {
    one_datacenter().nodes(Role::MessageStore, 1).buckets(1).groups(1, 1)
}

/// Starts a cluster that does not sweep, with a topic that stays local until [`archive`].
async fn start(builder: MapBuilder, configure: impl FnOnce(&mut Options)) -> (Cluster, TopicId) {
    let cluster = Cluster::archiving_with(builder, |options, _| {
        options.archive.sweep_interval = Duration::from_secs(86_400);
        configure(options);
    })
    .await;
    let topic = cluster.groups.create_with("t", &kept_local());
    (cluster, topic)
}

/// Archives all messages of `topic`, and waits until [`NYC`] has purged them. Later ones stay local.
async fn archive(cluster: &Cluster, topic: TopicId) {
    cluster.groups.configure(topic, &archived_at_once());
    let is_archived = async || {
        (cluster.groups.topic(topic)?.archive().below.0 == cluster.groups.next_id(topic)).then_some(())
    };
    eventually(10 * LONG, "the messages to be archived", is_archived).await;
    cluster.groups.configure(topic, &kept_local());
    wait_for_rows(cluster, NYC, "index", 0).await;
}

/// Pushes `count` messages of [`BULK_BYTES`]. Each starts with its ID.
async fn push_bulk(cluster: &Cluster, topic: TopicId, count: u64) {
    let (mut pusher, first) = (cluster.pusher(NYC).await, cluster.groups.next_id(topic));
    for id in first..first + count {
        pusher
            .push_batch(batch(topic, &[format!("{id:08}{}", "x".repeat(BULK_BYTES as usize - 8))], None))
            .await;
    }
}

/// Starts one store whose topic has `mib` of archived messages in objects of 4 MiB, and whose location takes [`LATENCY`].
async fn with_bulk(mib: u64, cache_bytes: ByteSize) -> (Cluster, TopicId, MemoryLocation) {
    let (cluster, topic) = start(one_store(), |options| {
        (options.archive.object_bytes, options.archive.cache_bytes) = (ByteSize::mib(4), cache_bytes);
    })
    .await;
    push_bulk(&cluster, topic, mib * MIB / BULK_BYTES).await;
    archive(&cluster, topic).await;
    let location = cluster.objects().of("nyc");
    location.set_latency(LATENCY);
    (cluster, topic, location)
}

/// Reads the messages `ids` of [`push_bulk`] as a pop server does, and returns the number of messages that it has received.
async fn replay(cluster: &Cluster, topic: TopicId, ids: Range<u64>) -> u64 {
    let (mut reader, mut next) = (cluster.reader(NYC).await, ids.start);
    while next < ids.end {
        reader.request_and_confirm(vec![tagged_read(next, topic, next, false)]).await;
        let read = reader.next_result().await.1.unwrap();
        assert_eq!(
            read.batches[0].messages().unwrap()[0].content.payload[..8],
            *format!("{next:08}").as_bytes()
        );
        next += read.count();
    }
    next - ids.start
}

fn names(cluster: &Cluster) -> Vec<ObjectName> {
    cluster.objects().of("nyc").names(cluster.map.cluster)
}

/// Returns the value of each ID from `from` on, or `-` if it is skipped.
async fn values(cluster: &Cluster, topic: TopicId, mut from: u64, uncommitted: bool) -> Vec<String> {
    let mut values = Vec::new();
    while from < cluster.groups.next_id(topic) {
        let envelope = Some(cluster.envelope());
        let request =
            ReadRequest { envelope, topic_id: topic.0, from, max_messages: 3, max_bytes: 0, uncommitted };
        let read = cluster.call(NYC, READ, &request).await.unwrap();
        assert!(read.first_id == from && read.count() + read.aborted > 0, "{read:?}");
        values.extend(bodies_of(&read));
        values.extend((0..read.aborted).map(|_| "-".to_owned()));
        from += read.count() + read.aborted;
    }
    values
}

/// Returns every fact about `topic` that a pop server can ask for, each with its question.
async fn observe(cluster: &Cluster, topic: TopicId) -> Vec<String> {
    let (envelope, end, mut facts) = (Some(cluster.envelope()), cluster.groups.next_id(topic), Vec::new());
    let earliest = cluster.describe(NYC, topic, 0).await.earliest;
    for id in earliest..end {
        for uncommitted in [false, true] {
            facts.push(format!(
                "read {id} {uncommitted}: {:?}",
                values(cluster, topic, id, uncommitted).await
            ));
        }
        let found = cluster.describe(NYC, topic, id).await;
        facts.push(format!(
            "describe {id}: {:?}",
            (found.earliest, found.watermark, found.commit_time_ms, found.compacted_after)
        ));
        let request = StoreFindTimeRequest { envelope, topic_id: topic.0, at_ms: 0, id, rows_until: end - 1 };
        let found = cluster.call(NYC, FIND_TIME, &request).await.unwrap();
        for later in id..end {
            let row = found.rows.iter().rfind(|row| row.first_id <= later).map(|row| row.commit_time_ms);
            let hold = found.holds.iter().find(|hold| (hold.first_id..hold.end_id).contains(&later));
            facts.push(format!("rows {id} {later}: {row:?} {:?}", hold.map(|hold| hold.ended_ms)));
        }
        for at_ms in found.commit_time_ms - 1..=found.commit_time_ms + 1 {
            facts.push(format!("seek {at_ms}: {:?}", cluster.find_time(NYC, topic, at_ms, id).await));
        }
        for (from, to) in [(1, id + 1), (id, end)] {
            for at_least_ms in [None, Some(0), Some(50), Some(90), Some(u64::MAX >> 1)] {
                let request = FindTimestampRequest { envelope, topic_id: topic.0, from, to, at_least_ms };
                let found = cluster.call(NYC, FIND_TIMESTAMP, &request).await.unwrap();
                facts.push(format!("timestamp {from}..{to} {at_least_ms:?}: {}", found.id));
            }
        }
        facts.push(format!(
            "payload {id}: {:?}",
            large::read(cluster, NYC, topic, id).await.map_err(|error| error.code())
        ));
    }
    facts
}

fn assert_same(found: &[String], expected: &[String]) {
    assert_eq!(found.iter().zip(expected).find(|(found, expected)| found != expected), None);
    assert_eq!(found.len(), expected.len());
}

/// Pushes plain, dated, duplicate, held, aborted and large messages, at different times.
async fn push_all_kinds(cluster: &Cluster, topic: TopicId, round: u8) {
    let (mut pusher, mut producer) = (cluster.pusher(NYC).await, Producer::new(cluster, topic, round));
    for ms in [20, 90, 10, 70] {
        let at = Some(timestamp::from_ms(ms + u64::from(round)));
        let content = Message { timestamp: at, payload: "d".repeat(400).into(), ..Message::default() };
        let messages = [StoredMessage { content, ..StoredMessage::default() }];
        pusher.push_batch(StoredBatch::encode(topic, &messages, Compression::Unspecified)).await;
        sleep(Duration::from_millis(20)).await;
    }
    let key = |sequence| Some(ProducerSeq { producer: ProducerId([round; 16]), sequence });
    pusher.push_batch(batch(topic, &["second"], key(2))).await;
    pusher.push_batch(batch(topic, &["first", "second", "third"], key(1))).await;
    producer.push(cluster, &["aborted", "aborted too"]).await;
    pusher.push_batch(batch(topic, &["held"], None)).await;
    producer.push(cluster, &["aborted last"]).await;
    sleep(Duration::from_millis(300)).await;
    producer.abort(cluster);
    let _upload =
        large::push(cluster, NYC, &mut pusher, topic, &large::payload(round, 450), AckLevel::Ordered).await;
    while !pusher.results(1).await.iter().any(|(_, kind)| matches!(kind, Kind::Ordered(_))) {}
    producer.push(cluster, &["committed"]).await;
    producer.commit(cluster);
    let last = cluster.groups.next_id(topic) - 1;
    eventually(LONG, "the watermark", async || {
        (cluster.describe(NYC, topic, 0).await.watermark == last).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn archiving_changes_no_result() {
    for object_bytes in [ByteSize::kib(1), ByteSize::mib(1)] {
        let (mut cluster, topic) =
            start(one_store(), |options| options.archive.object_bytes = object_bytes).await;
        push_all_kinds(&cluster, topic, 1).await;
        let before = observe(&cluster, topic).await;
        archive(&cluster, topic).await;
        cluster.restart(&[NYC]).await;
        assert_same(&observe(&cluster, topic).await, &before);
        assert!(cluster.stat(NYC, "archive_gets") > 0.0);

        // The trim ends inside a batch, and the other messages are partly archived and partly local.
        push_all_kinds(&cluster, topic, 2).await;
        cluster.groups.trim(topic, 7);
        let expired = async || {
            Some(cluster.read(NYC, topic, 1, Duration::ZERO).await).filter(|read| read.earliest == 7)
        };
        let read = eventually(LONG, "the trim", expired).await;
        assert_eq!((read.first_id, bodies_of(&read)[0].as_str()), (7, "third"));
        let mixed = observe(&cluster, topic).await;
        archive(&cluster, topic).await;
        assert_same(&observe(&cluster, topic).await, &mixed);
    }
}

#[tokio::test(start_paused = true)]
async fn failure_of_the_locations_names_the_object_and_is_no_expiry() {
    let (cluster, topic) = start(one_store_each(), |_| {}).await;
    push_bulk(&cluster, topic, 1).await;
    archive(&cluster, topic).await;
    let (name, locations) = (names(&cluster)[0], cluster.objects().locations());
    for outage in [Outage::Refuse, Outage::Unavailable] {
        locations.values().for_each(|location| location.set_outage_of(Request::Get, Some(outage)));
        let error = cluster.try_read(NYC, topic, 1, SECOND).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);
        assert!(
            error.message().contains(&name.to_string()) && error.message().contains("(sea)"),
            "{error:?}"
        );
        let request = StoreFindTimeRequest {
            envelope: Some(cluster.envelope()),
            topic_id: topic.0,
            at_ms: 1,
            id: 0,
            rows_until: 0,
        };
        assert_eq!(cluster.call(NYC, FIND_TIME, &request).await.unwrap_err().code(), Code::Unavailable);
        assert_eq!(large::read(&cluster, NYC, topic, 1).await.unwrap_err().code(), Code::Unavailable);
        sleep(2 * SECOND).await;
    }
    cluster.groups.configure(topic, &TopicOptions { declared_lost_below: 2, ..kept_local() });
    sleep(2 * SECOND).await;
    assert!(cluster.try_read(NYC, topic, 1, SECOND).await.is_err(), "an outage is no loss");
    cluster.objects().of("sea").set_outage(None);
    let read = eventually(LONG, "a read", async || cluster.try_read(NYC, topic, 1, SECOND).await.ok()).await;
    assert_eq!(read.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn only_a_block_that_is_intact_nowhere_is_lost_and_only_if_declared() {
    let (cluster, topic) =
        start(one_store_each(), |options| options.archive.object_bytes = ByteSize::mib(4)).await;
    // A block has seven messages.
    push_bulk(&cluster, topic, 35).await;
    archive(&cluster, topic).await;
    let (path, block_bytes) = (names(&cluster)[0].path(cluster.map.cluster), 7 * BULK_BYTES);
    for (url, location) in cluster.objects().locations() {
        location.set_outage_of(Request::Put, Some(Outage::Refuse));
        location.corrupt(&path, block_bytes * 7 / 2);
        if url.contains("nyc") {
            location.corrupt(&path, block_bytes * 5 / 2);
        }
    }
    assert_eq!(replay(&cluster, topic, 1..22).await, 21);
    let error = cluster.try_read(NYC, topic, 22, SECOND).await.unwrap_err();
    assert!(error.code() == Code::DataLoss && error.message().contains("intact in no location"), "{error:?}");
    assert!(error.message().ends_with(&format!("messages 1 to {}", names(&cluster)[0].last)), "{error:?}");

    cluster.groups.configure(topic, &TopicOptions { declared_lost_below: 29, ..kept_local() });
    for id in 22..29 {
        let read =
            eventually(LONG, "the loss", async || cluster.try_read(NYC, topic, id, SECOND).await.ok()).await;
        assert_eq!((read.lost, read.first_id, read.count()), (true, id, 0));
    }
    assert_eq!(replay(&cluster, topic, 29..36).await, 7);
}

#[tokio::test(start_paused = true)]
async fn read_that_races_a_deletion_looks_up_its_row_again() {
    let (cluster, topic) = start(one_store(), |_| {}).await;
    push_bulk(&cluster, topic, 3).await;
    archive(&cluster, topic).await;
    let (location, first) = (cluster.objects().of("nyc"), names(&cluster)[0]);
    location.set_outage_of(Request::Get, Some(Outage::Hang));
    let mut reader = cluster.reader(NYC).await;
    reader.request(1, topic, 1, false).await;
    eventually(LONG, "a request", async || (cluster.stat(NYC, "archive_gets") > 0.0).then_some(())).await;
    let next = first.last.0 + 1;
    cluster.groups.trim(topic, next);
    eventually(LONG, "the trim", async || {
        (cluster.describe(NYC, topic, 0).await.earliest == next).then_some(())
    })
    .await;
    location.remove(&first.path(cluster.map.cluster));
    location.set_outage(None);
    let read = reader.next_result().await.1.unwrap();
    assert_eq!((read.earliest, read.first_id, read.count() > 0), (next, next, true));
}

#[tokio::test(start_paused = true)]
async fn disk_reads_and_seeks_that_an_upload_overtakes_continue_in_the_archive() {
    let (mut cluster, topic) = start(one_store(), |options| options.disk_reads_max = 1).await;
    push_bulk(&cluster, topic, 4).await;
    let time_ms = cluster.find_time(NYC, topic, 0, 3).await.1;
    let first_at = cluster.find_time(NYC, topic, time_ms, 0).await.0;
    cluster.restart(&[NYC]).await;
    // The upload waits after it has read the messages. A slow read then takes the only permit.
    let location = cluster.objects().of("nyc");
    location.set_outage_of(Request::Put, Some(Outage::Hang));
    let puts = location.traffic().puts;
    cluster.groups.configure(topic, &archived_at_once());
    eventually(LONG, "an upload", async || (location.traffic().puts > puts).then_some(())).await;
    cluster.disk(NYC).limit_bandwidth(BULK_BYTES);
    let mut reader = cluster.reader(NYC).await;
    reader.request_all((1..=4).map(|tag| tagged_read(tag, topic, 1, false)).collect()).await;
    location.set_outage(None);
    let reads = async {
        for _ in 1..=4 {
            let read = reader.next_result().await.1.unwrap();
            assert!(read.first_id == 1 && read.count() > 0);
        }
    };
    let envelope = Some(cluster.envelope());
    let request = StoreFindTimeRequest { envelope, topic_id: topic.0, at_ms: time_ms, id: 3, rows_until: 0 };
    let seek = async || {
        let found = cluster.call(NYC, FIND_TIME, &request).await;
        found.inspect_err(|error| assert!(is_archive_loading(error), "{error:?}")).ok()
    };
    let ((), found) = join(reads, eventually(LONG, "the seek", seek)).await;
    assert_eq!((found.first_id, found.commit_time_ms), (first_at, time_ms));
    assert!(cluster.stat(NYC, "archive_read_bytes") > 0.0, "no read was overtaken");
}

#[tokio::test(start_paused = true)]
async fn hanging_requests_delay_no_other_read() {
    let (mut cluster, topic) = start(one_store(), |_| {}).await;
    push_bulk(&cluster, topic, 20).await;
    archive(&cluster, topic).await;
    push_bulk(&cluster, topic, 1).await;
    cluster.restart(&[NYC]).await;
    cluster.objects().of("nyc").set_outage_of(Request::Get, Some(Outage::Hang));
    let mut reader = cluster.reader(NYC).await;
    reader.request_all((1..=200).map(|tag| tagged_read(tag, topic, 1 + tag % 20, false)).collect()).await;
    assert!(timeout(5 * SECOND, reader.wait_for_stall()).await.is_err(), "the disk has not stalled");

    push_bulk(&cluster, topic, 1).await;
    let started = Instant::now();
    for (tag, from) in [(201, 21), (202, 22)] {
        reader.request(tag, topic, from, true).await;
        let (found_tag, read) = reader.next_result().await;
        assert_eq!((found_tag, read.unwrap().first_id), (tag, from));
    }
    reader.request_all(vec![TaggedRead { no_archive_wait: true, ..tagged_read(203, topic, 1, false) }]).await;
    assert!(is_archive_loading(&reader.next_result().await.1.unwrap_err()));
    assert!(started.elapsed() < LATENCY);
    assert_eq!(cluster.stat(NYC, "disk_reads"), 1.0);
    assert!(cluster.stat(NYC, "archive_gets") <= names(&cluster).len() as f64);
}

#[tokio::test(start_paused = true)]
async fn requests_outlive_the_reads_that_start_them() {
    let (cluster, topic, location) = with_bulk(1, ByteSize::mib(64)).await;
    location.set_latency(SECOND);
    let (mut reader, gets) = (cluster.reader(NYC).await, location.traffic().gets);
    for tag in 1.. {
        assert!(tag < 30, "the reader makes no progress");
        reader.request(tag, topic, 1, false).await;
        match timeout(SECOND / 10, reader.next_result()).await {
            Ok((_, read)) => {
                assert!(read.unwrap().count() > 0);
                break;
            }
            Err(_) => reader.cancel(tag).await,
        }
    }
    assert_eq!(location.traffic().gets - gets, 2);
}

#[tokio::test(start_paused = true)]
async fn replays_are_fast_and_fetch_little_more_than_they_read() {
    let (mut cluster, topic, location) = with_bulk(96, ByteSize::mib(256)).await;
    let (messages_per_mib, mut before) = (MIB / BULK_BYTES, location.traffic().get_bytes);
    let mut fetched = async || {
        sleep(SECOND).await;
        let total = location.traffic().get_bytes;
        total - std::mem::replace(&mut before, total)
    };
    let started = Instant::now();
    replay(&cluster, topic, 1..2).await;
    assert!(started.elapsed() < 3 * LATENCY, "the first message took {:?}", started.elapsed());
    assert!(fetched().await < MIB / 4);

    for (readers, mib) in [(1, 4), (1, 40), (2, 40), (1, 96)] {
        cluster.restart(&[NYC]).await;
        fetched().await;
        let started = Instant::now();
        let counts =
            join_all((0..readers).map(|_| replay(&cluster, topic, 1..1 + mib * messages_per_mib))).await;
        let (requests, read_bytes) =
            (started.elapsed().as_millis() / LATENCY.as_millis(), counts[0] * BULK_BYTES);
        let fetched_bytes = fetched().await;
        assert!(
            fetched_bytes <= read_bytes * 11 / 10,
            "{readers} readers fetched {fetched_bytes} for {read_bytes}"
        );
        // Without read-ahead, each MiB would wait for one request, and each object for another.
        assert!(mib < 96 || requests <= 40, "the replay has waited for {requests} requests in a row");
    }
}

#[tokio::test(start_paused = true)]
async fn thousand_replays_progress_within_the_memory_limit() {
    let limit = ByteSize::mib(8);
    let (cluster, topic, _) = with_bulk(32, limit).await;
    let read = |tag: u64, from: u64| {
        let mut tagged = tagged_read(tag, topic, from, false);
        tagged.read.as_mut().unwrap().max_messages = 1;
        tagged
    };
    // Each replay reads three messages, from the ID of its tag on.
    let (mut reader, mut highest_bytes) = (cluster.reader(NYC).await, 0.0_f64);
    reader.request_all((1..=1_000).map(|tag| read(tag, tag)).collect()).await;
    for result in 0..3_000 {
        let (tag, found) = reader.next_result().await;
        let found = found.unwrap();
        assert_eq!(found.count(), 1);
        reader
            .request_and_confirm(Vec::from_iter(
                (found.first_id < tag + 2).then(|| read(tag, found.first_id + 1)),
            ))
            .await;
        if result % 20 == 0 {
            highest_bytes = highest_bytes.max(cluster.stat(NYC, "archive_cache_bytes"));
        }
    }
    assert!((limit.0 as f64 / 2.0..=limit.0 as f64).contains(&highest_bytes), "{highest_bytes}");
}

#[tokio::test(start_paused = true)]
async fn uploads_replays_and_large_payloads_share_the_limit_of_replays_from_disk() {
    let (cluster, topic, _) = with_bulk(4, ByteSize::mib(64)).await;
    let (id, payload) = (cluster.groups.next_id(topic), large::payload(1, 2_000));
    let mut pusher = cluster.pusher(NYC).await;
    let _upload = large::push(&cluster, NYC, &mut pusher, topic, &payload, AckLevel::Ordered).await;
    while !pusher.results(1).await.iter().any(|(_, kind)| matches!(kind, Kind::Ordered(_))) {}
    archive(&cluster, topic).await;
    let charged = || cluster.disk(NYC).charged_bytes() as u64;
    assert!(charged() > MIB, "the uploads have read from the cache of recent records");

    let before = charged();
    replay(&cluster, topic, 1..1 + 2 * MIB / BULK_BYTES).await;
    assert!(charged() - before >= MIB, "only the first read is free");
    let before = charged();
    assert_eq!(large::read(&cluster, NYC, topic, id).await.unwrap(), payload);
    assert_eq!(charged() - before, payload.len() as u64);
}

#[tokio::test(start_paused = true)]
async fn scans_of_old_backlogs_repeat_no_request_and_do_not_wait_for_a_slow_location() {
    let (cluster, topic, location) = with_bulk(16, ByteSize::mib(8)).await;
    let other = cluster.groups.create_with("other", &kept_local());
    push_bulk(&cluster, other, 1).await;
    let scan = async |ids: Range<u64>| {
        let query =
            |(topic, message_id): (TopicId, u64)| TopicQuery { topic_id: topic.0, message_id, recipient: 0 };
        let queries = ids.step_by(4).map(|id| (topic, id)).chain([(other, 1)]).map(query).collect();
        let request =
            DescribeTopicsRequest { envelope: Some(cluster.envelope()), queries, with_unordered: false };
        let topics = cluster.call(NYC, DESCRIBE_TOPICS, &request).await.unwrap().topics;
        assert!(topics.iter().all(|found| found.earliest == 1 && found.watermark > 0));
        topics.iter().filter(|found| found.commit_time_ms == 0).count()
    };
    eventually(LONG, "all commit times", async || (scan(1..401).await == 0).then_some(())).await;
    let gets = cluster.stat(NYC, "archive_gets");
    for _ in 0..3 {
        sleep(2 * LONG).await;
        assert_eq!(scan(1..401).await, 0);
    }
    assert_eq!(cluster.stat(NYC, "archive_gets"), gets, "the times fit in memory, unlike their blocks");

    location.set_outage_of(Request::Get, Some(Outage::Hang));
    let started = Instant::now();
    for _ in 0..10 {
        // This scan adds 28 backlogs. Up to two of them get their commit time from a cached block, without a GET.
        let unknown = scan(1..513).await;
        assert!((26..=28).contains(&unknown), "{unknown} backlogs lack their times");
    }
    assert!(started.elapsed() < SECOND);
}

#[tokio::test(start_paused = true)]
async fn compaction_and_find_key_read_archived_messages() {
    let (cluster, topic) = start(one_store_each(), |_| {}).await;
    let mut producer = Producer::new(&cluster, topic, 1);
    producer.push(&cluster, &["a1", "b2", "a3"]).await;
    producer.commit(&cluster);
    producer.push(&cluster, &["b4"]).await;
    producer.abort(&cluster);
    producer.push(&cluster, &["c5"]).await;
    producer.commit(&cluster);
    archive(&cluster, topic).await;
    cluster.groups.configure(
        topic,
        &TopicOptions { cleanup_policy: CleanupPolicy::Compact.into(), ..TopicOptions::default() },
    );
    let found =
        eventually(LONG, "the key index", async || cluster.find_key(NYC, topic, "b", 6).await.ok()).await;
    assert_eq!((found.message_id, bodies_of(&found.read.unwrap())[0].as_str()), (2, "b2"));
    let compacted =
        async || cluster.try_read(NYC, topic, 1, Duration::ZERO).await.ok().filter(|read| read.next_id == 6);
    assert_eq!(bodies_of(&eventually(10 * LONG, "the compaction", compacted).await), ["b2", "a3", "c5"]);
    assert_eq!(cluster.groups.topic(topic).unwrap().archive().first(), None);
}

/// Pushes a duplicate, and returns the first answer of [`NYC`] about its original.
async fn retry(cluster: &Cluster, topic: TopicId, key: ProducerSeq, body: &str) -> (u64, bool) {
    let (stored, _) = cluster.pusher(NYC).await.push_ordered(topic, key, body).await;
    let request = ResolveRequest {
        envelope: Some(cluster.envelope()),
        log: Some(stored.log.into()),
        sequence: stored.sequence,
        topic_id: topic.0,
        checksum: batch(topic, &[body], None).checksum,
        count: 1,
    };
    let resolve = async || cluster.call(NYC, RESOLVE, &request).await.ok().filter(|found| found.expired);
    let found = eventually(LONG, "the comparison", resolve).await;
    let hits = cluster.stat(NYC, "archive_cache_hits");
    assert_eq!(cluster.call(NYC, RESOLVE, &request).await.unwrap(), found);
    assert_eq!(cluster.stat(NYC, "archive_cache_hits"), hits, "a repeated call reads no block");
    (found.message_id, found.differs)
}

#[tokio::test(start_paused = true)]
async fn kafka_retry_is_compared_with_its_archived_original() {
    let (mut cluster, topic) =
        start(one_store(), |options| options.archive.object_bytes = ByteSize::mib(1)).await;
    let key = |producer, sequence| ProducerSeq { producer: ProducerId::of_kafka(producer, 0), sequence };
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push_batch(batch(topic, &["a", "b"], Some(key(1, 1)))).await;
    push_bulk(&cluster, topic, 8 * MIB / BULK_BYTES).await;
    let last = cluster.groups.next_id(topic);
    pusher.push_batch(batch(topic, &["c"], Some(key(2, 1)))).await;
    archive(&cluster, topic).await;
    cluster.restart(&[NYC]).await;
    // The search for the first producer takes several calls.
    cluster.objects().of("nyc").set_latency(SECOND / 2);

    assert_eq!(retry(&cluster, topic, key(2, 1), "c").await, (last, false));
    assert_eq!(retry(&cluster, topic, key(1, 2), "b").await, (2, false));
    assert!(retry(&cluster, topic, key(1, 2), "new").await.1, "a reused number");
    cluster.groups.trim(topic, 2);
    eventually(LONG, "the trim", async || {
        (cluster.describe(NYC, topic, 0).await.earliest == 2).then_some(())
    })
    .await;
    assert!(retry(&cluster, topic, key(1, 1), "a").await.1, "a removed original");
}
