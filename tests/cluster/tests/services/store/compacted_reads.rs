//! Reads of the compacted part of a topic. The tests write the compacted log themselves.

use trunkline_types::MessageId;
use trunkline_wire::convert::KeptId;

use super::*;
use crate::harness::topics::Topics;

/// The IDs in each batch of the compacted log.
const KEPT: [&[u64]; 4] = [&[3, 4], &[8, 10], &[13], &[16, 18]];

/// Returns a cluster whose topic has the IDs 1 to 20, and has been compacted below 19 while `away` was down. A kept message
/// has the commit time 10 × its ID.
async fn compacted_cluster(away: Option<&str>) -> (Cluster, TopicId) {
    let (mut cluster, topic) = Cluster::with_topic(one_store_each()).await;
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push(topic, &bodies("own", 1..21)).await;
    cluster.read_all(SEA, topic, 20).await;
    away.into_iter().for_each(|store| cluster.crash(store));
    let kept = |&id: &u64| {
        let content = Message { payload: format!("kept-{id:02}").into(), ..Message::default() };
        (
            KeptId { id: MessageId(id), commit_time_ms: 10 * id },
            StoredMessage { content, ..Default::default() },
        )
    };
    Topics::new(&cluster)
        .compact(topic, KEPT.iter().map(|ids| ids.iter().map(kept).collect()).collect())
        .await;
    read(&cluster, NYC, topic, 1).await;
    (cluster, topic)
}

/// Reads as soon as the store has the compaction and its records.
async fn read(cluster: &Cluster, store: &str, topic: TopicId, from: u64) -> ReadResponse {
    eventually(LONG, "a read after the compaction", async || {
        let read = cluster.try_read(store, topic, from, Duration::ZERO).await.ok()?;
        (read.compacted_below > 0 && (read.lost || !read.batches.is_empty())).then_some(read)
    })
    .await
}

/// Returns the bodies of the compacted messages from the ID `from` on.
async fn read_compacted(cluster: &Cluster, store: &str, topic: TopicId, mut from: u64) -> Vec<String> {
    let mut all = Vec::new();
    while from < 19 {
        let read = read(cluster, store, topic, from).await;
        assert_eq!((read.first_id, read.earliest), (from, 1));
        all.extend(bodies_of(&read));
        from = read.next_id;
    }
    assert_eq!(from, 19);
    all
}

fn kept_from(from: u64) -> Vec<String> {
    KEPT.concat().into_iter().filter(|id| *id >= from).map(|id| format!("kept-{id:02}")).collect()
}

#[tokio::test(start_paused = true)]
async fn reads_skip_gaps_after_a_restart_and_an_index_copy() {
    let (mut cluster, topic) = compacted_cluster(Some(SEA)).await;
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    read(&cluster, SEA, topic, 1).await;
    cluster.restart(&[NYC]).await;
    for store in [NYC, SEA] {
        for from in (1..19).rev() {
            assert_eq!(read_compacted(&cluster, store, topic, from).await, kept_from(from), "{store} {from}");
        }
        let own = read(&cluster, store, topic, 19).await;
        assert_eq!((bodies_of(&own)[0].as_str(), own.next_id), ("own-19", 0));
    }
}

#[tokio::test(start_paused = true)]
async fn times_and_counts_include_the_compacted_part() {
    let (cluster, topic) = compacted_cluster(None).await;
    for (at_ms, id) in [(1, 1), (41, 8), (100, 10), (180, 18), (181, 19)] {
        assert_eq!(cluster.find_time(NYC, topic, at_ms, 0).await.0, id, "{at_ms}");
    }
    let rows = cluster.time_rows(NYC, topic, 12, 20).await.unwrap();
    assert_eq!((&rows[..3], rows[3].0), (&[(12, 130), (14, 160), (17, 180)][..], 19));
    let found = cluster.describe(NYC, topic, 9).await;
    assert_eq!((found.earliest, found.compacted_after, found.commit_time_ms), (1, 6, 100));

    cluster.groups.trim(topic, 9);
    let found = eventually(LONG, "the trim", async || {
        Some(cluster.describe(NYC, topic, 0).await).filter(|found| found.earliest == 9)
    })
    .await;
    assert_eq!((found.compacted_after, found.stats.unwrap().retained_messages), (6, 6));
    let first = read(&cluster, NYC, topic, 1).await;
    assert_eq!((first.first_id, bodies_of(&first)[0].as_str()), (9, "kept-10"));
    assert_eq!(cluster.find_time(NYC, topic, 1, 0).await.0, 9);
}

#[tokio::test(start_paused = true)]
async fn lost_batch_is_not_a_gap() {
    let (mut cluster, topic) = compacted_cluster(None).await;
    for store in cluster.stores() {
        read_compacted(&cluster, &store, topic, 1).await;
    }
    for store in cluster.stores() {
        let damaged: &[&str] = if store == NYC { &["kept-08", "kept-13"] } else { &["kept-08"] };
        cluster.crash(&store);
        for body in damaged {
            assert_eq!(
                cluster.disk(&store).damage(family("records"), body.as_bytes(), Damage::Unreadable),
                1
            );
        }
    }
    cluster.start_roles(&[Role::MessageStore]).await;
    assert_eq!(read_compacted(&cluster, NYC, topic, 11).await, kept_from(11), "the next batch is repaired");
    assert_eq!(read(&cluster, NYC, topic, 1).await.next_id, 5);
    eventually(LONG, "the loss", async || {
        let error = cluster.try_read(NYC, topic, 6, Duration::ZERO).await.expect_err("the IDs are lost");
        (error.code() == Code::DataLoss).then_some(())
    })
    .await;
    cluster.groups.configure(topic, &TopicOptions { declared_lost_below: 15, ..TopicOptions::default() });
    let skipped = read(&cluster, NYC, topic, 6).await;
    assert_eq!((skipped.lost, skipped.next_id), (true, 11));
}
