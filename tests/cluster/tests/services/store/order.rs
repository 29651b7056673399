//! The order of one partition's pushes that are in different origin logs of one datacenter.

use trunkline_types::limits::APPEND_QUEUE_BYTES_MAX;
use trunkline_types::{LogPrefix, Sequence};

use super::full_disk::fill_disk;
use super::large::{payload, push};
use super::*;

const SEA_TWO: &str = "sea-message-store-2";

#[tokio::test(start_paused = true)]
async fn small_messages_follow_a_large_one_and_other_topics_do_not_wait() {
    let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters().buckets(1).groups(1, 1)).await;
    let other = cluster.groups.create_topic("other");
    cluster.network.limit_wan(50_000);
    let mut pusher = cluster.pusher(NYC).await;
    let _upload = push(&cluster, NYC, &mut pusher, topic, &payload(1, 200_000), AckLevel::Local).await;
    assert!(matches!(pusher.results(1).await[..], [(_, Kind::Stored(_))]));
    for store in [NYC, TWO] {
        cluster.pusher(store).await.push(topic, &[store.to_owned()]).await;
    }
    pusher.push(other, &bodies("other", 0..1)).await;
    cluster.read_all(NYC, other, 1).await;
    assert_eq!(cluster.describe(NYC, topic, 0).await.watermark, 0);
    assert_eq!(cluster.read_all(NYC, topic, 3).await, ["", NYC, TWO]);
}

#[tokio::test(start_paused = true)]
async fn backlog_keeps_its_order_across_primaries_and_restarts() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    cluster.machines.cut_off("sea");
    for (turn, store) in (0..).zip([SEA_TWO, SEA, SEA_TWO, SEA, SEA_TWO, SEA]) {
        cluster.pusher(store).await.push(topic, &bodies("a", turn * 3..turn * 3 + 3)).await;
        if turn % 2 == 1 {
            cluster.restart(&[SEA, SEA_TWO]).await;
        }
    }
    cluster.network.heal_all();
    assert_eq!(cluster.read_all(NYC, topic, 18).await, bodies("a", 0..18));
}

#[tokio::test(start_paused = true)]
async fn batch_gets_its_id_although_the_awaited_records_were_lost_with_their_writer() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let stored = cluster.pusher(NYC).await.push(topic, &bodies("a", 0..1)).await.remove(0);
    cluster.crash(NYC);
    let mut next = cluster.pusher(TWO).await;
    next.send_after(topic, "a-1", LogPrefix { log: stored.log, end: Sequence(9) }).await;
    cluster.read_all(SEA, topic, 1).await;
    assert_eq!(cluster.describe(SEA, topic, 0).await.watermark, 1, "the second message waits");
    assert_eq!(cluster.read_all(SEA, topic, 2).await, bodies("a", 0..2));
}

#[tokio::test(start_paused = true)]
async fn push_that_the_sibling_lacks_is_acknowledged_only_with_its_id() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    cluster.crash(TWO);
    cluster.groups.set_paused(true);
    let mut pusher = cluster.pusher(NYC).await;
    pusher.send(topic, &bodies("a", 0..1), AckLevel::Local).await;
    let early = tokio::time::timeout(Duration::from_secs(1), pusher.results(1)).await;
    assert!(early.is_err(), "a push through the sibling could overtake it");
    cluster.groups.set_paused(false);
    assert!(matches!(pusher.results(1).await[..], [(_, Kind::Stored(_))]));
    assert_eq!(cluster.groups.next_id(topic), 2);
}

/// Leaves a push only on the disk of `NYC`, and closes its stream.
async fn strand_a_push(cluster: &Cluster, topic: TopicId) {
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push(topic, &bodies("a", 0..1)).await;
    cluster.read_all(SEA, topic, 1).await;
    for other in cluster.machines.names_where(|node| node.role == Role::MessageStore && node.name != NYC) {
        cluster.network.cut(&Side::Node(NYC.into()), &Side::Node(other));
    }
    pusher.send(topic, &bodies("failed", 0..1), AckLevel::Local).await;
    sleep(Duration::from_secs(5)).await;
}

#[tokio::test(start_paused = true)]
async fn failed_push_is_dropped_and_its_store_continues() {
    for restarts in [false, true] {
        let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
        strand_a_push(&cluster, topic).await;
        if restarts {
            cluster.crash(NYC);
        }
        cluster.pusher(TWO).await.push(topic, &bodies("a", 1..2)).await;
        cluster.network.heal_all();
        if restarts {
            cluster.start(NYC).await;
        }
        sleep(Duration::from_secs(10)).await;
        cluster.pusher(NYC).await.push(topic, &bodies("a", 2..3)).await;
        assert_eq!(cluster.read_all(SEA, topic, 3).await, bodies("a", 0..3), "{restarts}");
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_store_serves_its_records_if_their_witness_is_gone() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    cluster.machines.cut_off("nyc");
    cluster.pusher(NYC).await.push(topic, &bodies("a", 0..3)).await;
    cluster.crash(NYC);
    cluster.crash(TWO);
    cluster.network.heal_all();
    cluster.start(NYC).await;
    assert_eq!(cluster.read_all(SEA, topic, 3).await, bodies("a", 0..3));
}

#[tokio::test(start_paused = true)]
async fn resent_messages_keep_their_order_whichever_copy_is_first() {
    let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let send = async |store: &str, number: u64| {
        let key = ProducerSeq { producer: ProducerId([1; 16]), sequence: number + 1 };
        let mut pusher = cluster.pusher(store).await;
        pusher.send_batch(batch(topic, &bodies("a", number..number + 1), Some(key)), AckLevel::Local).await;
        pusher.results(1).await;
    };
    cluster.machines.cut_off("sea");
    for (number, store) in (0..8).zip([SEA_TWO, SEA].into_iter().cycle()) {
        send(store, number).await;
    }
    cluster.groups.set_paused(true);
    for (number, store) in (0..12).zip([TWO, TWO, NYC].into_iter().cycle()) {
        send(store, number).await;
    }
    cluster.network.heal_all();
    sleep(Duration::from_secs(3)).await;
    cluster.groups.set_paused(false);
    assert_eq!(cluster.read_all(MCI, topic, 12).await, bodies("a", 0..12));
}

#[tokio::test(start_paused = true)]
async fn no_batch_of_a_stream_follows_one_that_overload_has_rejected() {
    const BODY_BYTES: usize = 1 << 20;
    let cluster =
        Cluster::with_options(one_datacenter(), Options::default(), Duration::from_millis(200)).await;
    let topic = cluster.groups.create_topic("t");
    let (mut pusher, body) = (cluster.pusher(ONE).await, "x".repeat(BODY_BYTES));
    let count = APPEND_QUEUE_BYTES_MAX / BODY_BYTES + 2;
    for _ in 0..count {
        pusher.send_in_stream(topic, &body, 1).await;
    }
    assert!(pusher.results(count).await.iter().any(|(_, kind)| matches!(kind, Kind::Rejected(_))));
    pusher.send_in_stream(topic, "later", 1).await;
    assert!(matches!(pusher.results(1).await[..], [(_, Kind::Rejected(_))]));
    pusher.send_in_stream(topic, "on a new stream", 2).await;
    assert!(matches!(pusher.results(1).await[..], [(_, Kind::Stored(_))]));
}

#[tokio::test(start_paused = true)]
async fn no_batch_of_a_stream_follows_one_that_a_full_disk_has_rejected() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    let mut is_stored = async |push_stream: u64| {
        pusher.send_in_stream(topic, "a", push_stream).await;
        matches!(pusher.results(1).await[..], [(_, Kind::Stored(_))])
    };
    fill_disk(&cluster, ONE).await;
    assert!(!is_stored(1).await);
    cluster.disk(ONE).set_has_room(true);
    eventually(LONG, "room on the disk", async || (!cluster.poll(ONE).await.disk_full).then_some(())).await;
    assert!(!is_stored(1).await, "it would overtake the retry");
    assert!(is_stored(2).await);
}
