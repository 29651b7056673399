//! Batches of several records: reads, trims, duplicates, repairs and skips that fall inside one.

use std::ops::Range;

use trunkline_placement::replicas_in;
use trunkline_wire::internal::Duplicate;

use super::reader::tagged_read;
use super::repair::{DAMAGES, damage_records};
use super::retention::{three_stores, wait_for_rows, wait_for_size};
use super::scrub::{counts, scrub};
use super::*;

/// Pushes two batches of ten messages, and waits until all running stores have them.
async fn push_two_batches(cluster: &Cluster, topic: TopicId) {
    let mut pusher = cluster.pusher(NYC).await;
    for first in [0, 10] {
        let results = pusher.push_batch(batch(topic, &bodies("a", first..first + 10), None)).await;
        assert_eq!(results, [(0, 10, Kind::Ordered(Ordered { message_id: first + 1 }))]);
    }
    for store in cluster.stores().iter().filter(|store| cluster.is_alive(store)) {
        assert_eq!(cluster.read_all(store, topic, 20).await, bodies("a", 0..20));
    }
}

/// Reads with a limit of one message, once `from` is readable.
async fn read_one(cluster: &Cluster, store: &str, topic: TopicId, from: u64) -> ReadResponse {
    let mut tagged = tagged_read(1, topic, from, false);
    tagged.read.as_mut().unwrap().max_messages = 1;
    eventually(LONG, &format!("message {from} at {store}"), async || {
        let mut reader = cluster.reader(store).await;
        reader.request_all(vec![tagged.clone()]).await;
        reader.next_result().await.1.ok().filter(|read| read.count() > 0)
    })
    .await
}

fn selected(read: &ReadResponse) -> Vec<Vec<Range<u32>>> {
    read.batches.iter().map(|batch| batch.selected().collect()).collect()
}

#[tokio::test(start_paused = true)]
async fn read_and_trim_can_start_inside_a_batch() {
    let mut cluster = three_stores().await;
    let topic = cluster.groups.create_topic("t");
    push_two_batches(&cluster, topic).await;
    wait_for_rows(&cluster, SEA, "records", 2).await;
    // From the cache, and from disk.
    for _ in 0..2 {
        assert_eq!(bodies_of(&read_one(&cluster, SEA, topic, 4).await), bodies("a", 3..10));
        cluster.restart(&[SEA]).await;
    }
    cluster.groups.trim(topic, 15);
    wait_for_rows(&cluster, SEA, "records", 1).await;
    let read = read_one(&cluster, SEA, topic, 1).await;
    assert_eq!((read.first_id, bodies_of(&read)), (15, bodies("a", 14..20)));
    cluster.groups.trim(topic, 21);
    wait_for_rows(&cluster, SEA, "records", 0).await;
}

#[tokio::test(start_paused = true)]
async fn batch_outlasts_its_duplicates() {
    let mut cluster = three_stores().await;
    let (topic, mut pusher) = (cluster.groups.create_topic("t"), cluster.pusher(NYC).await);
    let key = |sequence| Some(ProducerSeq { producer: ProducerId([1; 16]), sequence });
    for sequence in [1, 4, 7] {
        pusher.push_batch(batch(topic, &["x"], key(sequence))).await;
    }
    let retry = batch(topic, &bodies("new", 0..7), key(1));
    let duplicate = || Kind::Duplicate(Duplicate {});
    let ordered = |message_id| Kind::Ordered(Ordered { message_id });
    assert_eq!(
        pusher.push_batch(retry.clone()).await,
        [
            (0, 1, duplicate()),
            (1, 2, ordered(4)),
            (3, 1, duplicate()),
            (4, 2, ordered(6)),
            (6, 1, duplicate())
        ]
    );
    assert_eq!(pusher.push_batch(batch(topic, &bodies("again", 0..7), key(1))).await, [(0, 7, duplicate())]);
    assert_eq!(selected(&read_one(&cluster, NYC, topic, 4).await), [[1..3, 4..6]]);
    wait_for_size(&cluster, topic, 7, 3 * stored_size(1) + retry.stored_bytes()).await;

    cluster.groups.delete_topic(cluster.groups.create_topic_beside("u", topic));
    cluster.groups.everywhere(topic);
    for (family, count) in [("tails", 1), ("voids", 0), ("records", 4)] {
        wait_for_rows(&cluster, NYC, family, count).await;
    }
    cluster.restart(&[NYC]).await;
    assert_eq!(cluster.disk(NYC).damage(family("records"), b"new-", Damage::Unreadable), 1);
    assert_eq!(counts(scrub(&cluster, NYC).await), (1, 1, 0), "the batch has retained messages");
    assert_eq!(bodies_of(&read_one(&cluster, NYC, topic, 4).await), ["new-1", "new-2", "new-4", "new-5"]);

    cluster.groups.trim(topic, 7);
    wait_for_rows(&cluster, NYC, "records", 1).await;
    assert_eq!(bodies_of(&read_one(&cluster, NYC, topic, 7).await), ["new-5"]);
    cluster.groups.trim(topic, 8);
    for family in ["records", "tails"] {
        wait_for_rows(&cluster, NYC, family, 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn read_inside_a_damaged_batch_repairs_it() {
    for damage in DAMAGES {
        let mut cluster = three_stores().await;
        let topic = cluster.groups.create_topic("t");
        push_two_batches(&cluster, topic).await;
        damage_records(&mut cluster, SEA, &["a-4"], damage).await;
        assert_eq!(bodies_of(&read_one(&cluster, SEA, topic, 8).await), bodies("a", 7..10), "{damage:?}");
        assert_eq!(cluster.read_all(SEA, topic, 20).await, bodies("a", 0..20), "{damage:?}");
        assert_eq!(cluster.stat(SEA, "records_repaired"), 10.0, "{damage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn follower_resumes_inside_a_batch_after_a_skip() {
    // A replication stream skips all trimmed records. The copy of a closed log skips only those that it lacks.
    for (is_closed, skipped) in [(false, 14.0), (true, 10.0)] {
        let mut cluster = three_stores().await;
        let topic = cluster.groups.create_topic("t");
        cluster.crash(SEA);
        push_two_batches(&cluster, topic).await;
        if is_closed {
            cluster.groups.close_all();
        }
        cluster.groups.trim(topic, 15);
        for store in [NYC, MCI] {
            wait_for_rows(&cluster, store, "records", 1).await;
        }
        cluster.restart(&[NYC, MCI]).await;
        cluster.start(SEA).await;
        assert_eq!(bodies_of(&read_one(&cluster, SEA, topic, 15).await), bodies("a", 14..20));
        assert_eq!(cluster.stat(SEA, "records_skipped"), skipped);
        cluster.restart(&[SEA]).await;
        assert_eq!(bodies_of(&read_one(&cluster, SEA, topic, 20).await), ["a-19"]);
        assert_eq!(cluster.stat(SEA, "records_replicated"), 0.0, "the store knows the end of its log");
    }
}

#[tokio::test(start_paused = true)]
async fn sibling_caches_a_bucket_only_while_it_has_readers() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let replicas = replicas_in(&cluster.map, topic.bucket(), &"nyc".into());
    let (first, sibling) = (replicas[0].name.as_str(), replicas[1].name.as_str());
    let wait_for_cache = async |is_filled: bool| {
        let has_state = async || ((cluster.stat(sibling, "cache_bytes") > 0.0) == is_filled).then_some(());
        eventually(LONG, "a change of the sibling's cache", has_state).await;
    };
    let mut pusher = cluster.pusher(first).await;
    pusher.push(topic, &bodies("a", 0..3)).await;
    wait_for_cache(true).await;
    wait_for_cache(false).await;
    assert!(cluster.stat(first, "cache_bytes") > 0.0);
    assert_eq!(cluster.read(sibling, topic, 1, Duration::from_secs(1)).await.count(), 3);
    pusher.push(topic, &bodies("b", 0..1)).await;
    let is_old = async || (cluster.stat(sibling, "cache_age_seconds") >= 10.0).then_some(());
    eventually(LONG, "the sibling to keep the new batch", is_old).await;
}
