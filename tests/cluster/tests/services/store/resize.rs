//! Gaining and dropping buckets: the copy of their index and records, the `complete` condition, and their deletion.

use trunkline_types::{GroupId, Placement, TopicName};
use trunkline_wire::internal::replication_service::COPY_INDEX;
use trunkline_wire::internal::{ClosedLogRanges, CopyIndexRequest, IndexCursors};

use super::large;
use super::retention::rows;
use super::*;

const THREE: &str = "nyc-message-store-3";
const KEY: ProducerSeq = ProducerSeq { producer: ProducerId([7; 16]), sequence: 1 };

/// Returns a cluster with two buckets in `groups` ordering groups.
async fn two_buckets(groups: u16) -> Cluster {
    let builder = MapBuilder::three_datacenters().buckets(2).groups(groups, 1);
    Cluster::with_options(builder, Options::default(), Duration::from_millis(3)).await
}

fn create_topic(cluster: &Cluster, bucket: u16) -> TopicId {
    let mut names = (0..u32::MAX).map(|n| format!("t{n}"));
    let name = names.find(|name| TopicName::new(name).unwrap().bucket(2) == Bucket(bucket));
    cluster.groups.create_topic(&name.unwrap())
}

/// Returns the placement in which `ONE` shares each bucket with the store that `siblings` lists for it.
fn beside_one(cluster: &Cluster, siblings: [u16; 2]) -> Placement {
    cluster.placement("nyc", |bucket| vec![1, siblings[usize::from(bucket.0)]])
}

async fn move_to(cluster: &mut Cluster, siblings: [u16; 2]) {
    cluster.start_change(beside_one(cluster, siblings)).await;
    cluster.finish_change().await;
}

/// Pushes 21 messages to a new topic in bucket 0: ten in a closed log, ten in an open one, and one with a producer. Then
/// pushes a large one, and drops the order events.
async fn history(cluster: &mut Cluster) -> TopicId {
    let topic = create_topic(cluster, 0);
    cluster.pusher(MCI).await.push(topic, &bodies("a", 0..10)).await;
    cluster.read_all(TWO, topic, 10).await;
    cluster.restart(&[MCI]).await;
    eventually(LONG, "a closed log", async || (cluster.groups.counts().logs_closed == 1).then_some(())).await;
    let mut pusher = cluster.pusher(TWO).await;
    pusher.push(topic, &bodies("a", 10..20)).await;
    pusher.push_ordered(topic, KEY, "a-20").await;
    let _upload =
        large::push(cluster, TWO, &mut pusher, topic, &large::payload(1, 950), AckLevel::Ordered).await;
    pusher.results(2).await;
    for store in cluster.stores() {
        eventually(LONG, "the history", async || {
            (cluster.describe(&store, topic, 0).await.watermark == 22).then_some(())
        })
        .await;
    }
    cluster.groups.drop_events();
    topic
}

/// Asserts that `store` serves the messages of [`history`] and recognizes its producer.
async fn assert_has_history(cluster: &Cluster, store: &str, topic: TopicId) {
    assert_eq!(cluster.read_all(store, topic, 21).await, bodies("a", 0..21));
    assert_eq!(large::read(cluster, store, topic, 22).await.unwrap(), large::payload(1, 950));
    let mut pusher = cluster.pusher(store).await;
    pusher.send_with_key(topic, KEY, "a retry", AckLevel::Local).await;
    let result = pusher.results(1).await.remove(0).1;
    assert!(matches!(result, Kind::Stored(stored) if stored.duplicate), "{result:?}");
}

/// Asserts that a store whose remaining buckets are empty has no rows besides its metadata and the logs' tombstones.
fn assert_no_rows(cluster: &Cluster, store: &str) {
    for family in COLUMN_FAMILIES.iter().filter(|family| !["meta", "logs", "journal"].contains(&family.name))
    {
        assert_eq!(rows(cluster, store, family.name), 0, "{}", family.name);
    }
}

#[tokio::test(start_paused = true)]
async fn bucket_moves_away_and_back() {
    // With two groups, `TWO` leaves the bucket's group and joins it again.
    for groups in [1, 2] {
        let mut cluster = two_buckets(groups).await;
        let topic = history(&mut cluster).await;
        move_to(&mut cluster, [3, 2]).await;
        assert_no_rows(&cluster, TWO);
        assert_has_history(&cluster, THREE, topic).await;
        let poll = async || cluster.poll(THREE).await.buckets.pop().filter(|size| size.bytes > 950);
        let size = eventually(LONG, "the bucket's size", poll).await;
        assert_eq!((size.bucket, size.largest_topic_bytes), (0, size.bytes));

        cluster.groups.drop_events();
        move_to(&mut cluster, [2, 2]).await;
        assert_has_history(&cluster, TWO, topic).await;
        let stored = cluster.pusher(TWO).await.push(topic, &bodies("b", 0..1)).await;
        assert_eq!(stored[0].log.ordinal.0, 2, "the first log was closed when the store left the bucket");
        cluster.restart(&[TWO]).await;
        for store in [TWO, MCI] {
            let read = cluster.read(store, topic, 23, LONG).await;
            assert_eq!(bodies_of(&read)[0], "b-0", "{store} with {groups} groups");
        }
        cluster.assert_no_store_exited();
    }
}

#[tokio::test(start_paused = true)]
async fn busy_bucket_is_gained_while_the_others_are_served() {
    // The slow link makes each round outlast the first pauses.
    for delay in [Duration::ZERO, Duration::from_millis(300)] {
        let mut cluster = two_buckets(1).await;
        move_to(&mut cluster, [3, 2]).await;
        let topics = [0, 1].map(|bucket| create_topic(&cluster, bucket));
        let (mut pusher, mut count) = (cluster.pusher(MCI).await, 0);
        for store in cluster.stores().iter().filter(|store| *store != TWO) {
            cluster.network.slow_one_way(&Side::node(store), &Side::node(TWO), delay);
        }
        let deadline = Instant::now() + LONG;
        loop {
            for topic in topics {
                pusher.push(topic, &bodies("a", count..count + 1)).await;
            }
            count += 1;
            sleep(Duration::from_millis(10)).await;
            if count == 200 {
                cluster.start_change(beside_one(&cluster, [2, 2])).await;
            } else if count > 200 {
                assert!(cluster.is_ready(TWO) && Instant::now() < deadline, "{count} messages, {delay:?}");
                assert!(cluster.read(TWO, topics[1], 1, Duration::ZERO).await.watermark > 0);
                if cluster.poll(TWO).await.complete {
                    break;
                }
            }
        }
        assert!(cluster.poll(TWO).await.copied_bytes >= 600);
        cluster.finish_change().await;
        // The log of these messages is opened after the copy.
        cluster.pusher(ONE).await.push(topics[0], &bodies("a", count..count + 5)).await;
        assert_eq!(cluster.read_all(TWO, topics[0], count + 5).await, bodies("a", 0..count + 5));
        assert_eq!(cluster.read_all(TWO, topics[1], count).await, bodies("a", 0..count));
    }
}

#[tokio::test(start_paused = true)]
async fn gain_resumes_after_crashes() {
    let mut cluster = two_buckets(1).await;
    let topic = history(&mut cluster).await;
    move_to(&mut cluster, [3, 2]).await;
    cluster.network.set_jitter(Duration::from_millis(10));
    cluster.start_change(beside_one(&cluster, [2, 2])).await;
    for millis in (5..400).step_by(15) {
        sleep(Duration::from_millis(millis)).await;
        cluster.restart(&[TWO]).await;
    }
    cluster.finish_change().await;
    assert_has_history(&cluster, TWO, topic).await;
}

#[tokio::test(start_paused = true)]
async fn learner_is_incomplete_without_the_cutover_or_the_records() {
    let mut cluster = two_buckets(1).await;
    history(&mut cluster).await;
    move_to(&mut cluster, [3, 2]).await;
    let others: Vec<String> = cluster.stores().into_iter().filter(|store| store != TWO).collect();
    others.iter().for_each(|store| cluster.network.cut(&Side::node(store), &Side::node(TWO)));
    cluster.start_change(beside_one(&cluster, [2, 2])).await;
    sleep(Duration::from_secs(5)).await;
    assert!(!cluster.poll(TWO).await.complete, "it has the cutover, but no index");
    cluster.network.heal_all();
    cluster.wait_for_phase().await;
    assert_eq!((rows(&cluster, TWO, "records"), rows(&cluster, TWO, "chunks")), (22, 10));

    for voter in ["nyc", "mci", "sea"].map(|datacenter| format!("{datacenter}-message-id-1")) {
        cluster.network.cut(&Side::node(&voter), &Side::node(TWO));
    }
    cluster.advance_to(Some(Phase::Vote)).await;
    sleep(Duration::from_secs(5)).await;
    let poll = cluster.poll(TWO).await;
    assert_eq!((poll.map_version, poll.complete), (cluster.map.version, false), "it lacks the new cutover");
    cluster.network.heal_all();
    cluster.wait_for_phase().await;
}

#[tokio::test(start_paused = true)]
async fn learner_reports_missing_payloads_and_copies_them_without_delaying_pushes() {
    let mut cluster = two_buckets(1).await;
    move_to(&mut cluster, [3, 2]).await;
    let (gained, held) = (create_topic(&cluster, 0), create_topic(&cluster, 1));
    let (mut pusher, payload) = (cluster.pusher(ONE).await, large::payload(1, 5_000));
    for _ in 0..5 {
        let _upload = large::push(&cluster, ONE, &mut pusher, gained, &payload, AckLevel::Everywhere).await;
        pusher.results(3).await;
    }
    pusher.push(gained, &bodies("small", 0..1)).await;
    // One chunk in ten seconds, so that the copies hold as many chunk requests as they may.
    cluster.set_map(cluster.map.start(beside_one(&cluster, [2, 2]), 0, 10).unwrap()).await;
    let has_chunks = async || (rows(&cluster, TWO, "chunks") >= 20).then_some(());
    eventually(Duration::from_secs(600), "the copies to run", has_chunks).await;
    assert_eq!(cluster.poll(TWO).await.large_records_missing, 5);

    let _upload = large::push(&cluster, ONE, &mut pusher, held, &payload, AckLevel::Local).await;
    let has_payload = async || large::read(&cluster, TWO, held, 1).await.ok();
    eventually(Duration::from_secs(5), "the new payload to overtake the copies", has_payload).await;
}

#[tokio::test(start_paused = true)]
async fn slow_copy_of_a_payload_delays_no_other_copy() {
    let mut cluster = two_buckets(1).await;
    move_to(&mut cluster, [3, 2]).await;
    let (topic, payload) = (create_topic(&cluster, 0), large::payload(1, 5_000));
    let mut pusher = cluster.pusher(ONE).await;
    let _upload = large::push(&cluster, ONE, &mut pusher, topic, &payload, AckLevel::Everywhere).await;
    pusher.results(3).await;
    // One chunk in ten seconds. The limit does not apply to later messages.
    cluster.set_map(cluster.map.start(beside_one(&cluster, [2, 2]), 0, 10).unwrap()).await;
    let has_chunks = async |count| (rows(&cluster, TWO, "chunks") >= count).then_some(());
    eventually(Duration::from_secs(600), "the copy to run", async || has_chunks(5).await).await;

    let _upload = large::push(&cluster, ONE, &mut pusher, topic, &payload, AckLevel::Local).await;
    eventually(Duration::from_secs(5), "the second copy", async || has_chunks(55).await).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_gain_leaves_no_rows() {
    let mut cluster = two_buckets(1).await;
    let topic = history(&mut cluster).await;
    move_to(&mut cluster, [3, 2]).await;
    cluster.network.set_jitter(Duration::from_millis(10));
    let mut with_index_rows = 0;
    for millis in [0, 10, 20, 40, 80, 160, 1_000, 3_000] {
        cluster.start_change(beside_one(&cluster, [2, 2])).await;
        sleep(Duration::from_millis(millis)).await;
        with_index_rows += usize::from(rows(&cluster, TWO, "index") > 0);
        cluster.set_map(cluster.map.cancel().unwrap().unwrap()).await;
        cluster.finish_change().await;
        assert_no_rows(&cluster, TWO);
    }
    assert!(with_index_rows > 0);
    move_to(&mut cluster, [2, 2]).await;
    assert_has_history(&cluster, TWO, topic).await;
}

#[tokio::test(start_paused = true)]
async fn deletion_resumes_after_a_crash() {
    let mut resumed = 0;
    for millis in 0..10 {
        let mut cluster = two_buckets(1).await;
        history(&mut cluster).await;
        cluster.start_change(beside_one(&cluster, [3, 2])).await;
        cluster.advance_to(Some(Phase::Verify)).await;
        cluster.wait_for_phase().await;
        assert_eq!(rows(&cluster, TWO, "records"), 22, "a leaver keeps its records until the change ends");
        cluster.advance_to(None).await;
        sleep(Duration::from_millis(millis)).await;
        cluster.crash(TWO);
        resumed += usize::from(rows(&cluster, TWO, "index") > 0);
        cluster.start(TWO).await;
        cluster.wait_for_phase().await;
        assert_no_rows(&cluster, TWO);
        assert_eq!(cluster.store_status(TWO).unwrap().topics, 0);
    }
    assert!((1..10).contains(&resumed), "{resumed} of the crashes preceded the deletion");
}

#[tokio::test(start_paused = true)]
async fn undrained_bucket_is_kept_and_does_not_block_an_index_copy() {
    let mut cluster = two_buckets(1).await;
    history(&mut cluster).await;
    let other = create_topic(&cluster, 1);
    cluster.crash(TWO);
    cluster.pusher(MCI).await.push(other, &bodies("b", 0..5)).await;
    // A reconciler would wait for `TWO`.
    cluster.start_change(beside_one(&cluster, [3, 2])).await;
    cluster.finish_change().await;
    cluster.groups.drop_events();
    cluster.start(TWO).await;
    let is_readable = async || {
        cluster.try_read(TWO, other, 1, Duration::ZERO).await.ok().filter(|read| read.watermark == 5)
    };
    eventually(LONG, "the index of the remaining bucket", is_readable).await;
    let is_reported = async || (cluster.store_status(TWO)?.buckets_stranded == 1).then_some(());
    eventually(LONG, "the stranded bucket to be reported", is_reported).await;
    assert_eq!(rows(&cluster, TWO, "records"), 22 + 5);
}

#[tokio::test(start_paused = true)]
async fn source_omits_a_log_that_the_receiver_has_completely() {
    let cluster = two_buckets(1).await;
    let topic = create_topic(&cluster, 0);
    let log = cluster.pusher(MCI).await.push(topic, &bodies("a", 0..5)).await[0].log;
    cluster.read_all(ONE, topic, 5).await;
    let key = u64::from(log.incarnation.counter) << 32 | u64::from(log.ordinal.0);
    let closed = ClosedLogRanges { bucket: 0, node: log.node.0, lane: 0, ranges: vec![key, key + 1] };
    for (closed, expected) in [(vec![], 2), (vec![closed], 0)] {
        let (ctx, address) = cluster.client_context(ONE);
        let peer = Peer::new(address, TrafficClass::Calls);
        let (sender, mut receiver) =
            ctx.network.open(&peer, COPY_INDEX, CallOptions::default()).await.unwrap();
        let (envelope, group) = (Some(ctx.envelope()), GroupId::ordering(0).to_u32());
        let cursors = Some(IndexCursors { closed, ..IndexCursors::default() });
        sender.send(&CopyIndexRequest { envelope, group, buckets: vec![0], cursors }).await.unwrap();
        let mut parts = 0;
        while let Some(frame) = receiver.next().await.unwrap() {
            parts += frame.logs.len() + frame.ordered.len();
        }
        assert_eq!(parts, expected);
    }
}
