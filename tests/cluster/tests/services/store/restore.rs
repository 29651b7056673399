//! Restored topics: their first ID, their original commit times and their duplicates.

use trunkline_api::Message as _;
use trunkline_api::v1::TopicRestore;
use trunkline_ordering::group::Entry;
use trunkline_types::MessageId;
use trunkline_wire::internal::RestoredRecord;

use super::*;

/// The original commit times of the restored messages.
const TIMES_MS: [u64; 4] = [10, 20, 20, 30];

async fn cluster() -> Cluster {
    Cluster::new(MapBuilder::three_datacenters().nodes(Role::MessageStore, 1).buckets(1).groups(1, 1)).await
}

/// Restores a topic with one batch, which has a message for each of [`TIMES_MS`].
async fn restore(cluster: &Cluster, first_id: u64) -> TopicId {
    restore_with_aborted(cluster, first_id, &[]).await
}

/// Like [`restore`], with placeholders at the `aborted` IDs.
async fn restore_with_aborted(cluster: &Cluster, first_id: u64, aborted: &[u64]) -> TopicId {
    let restore = Some(TopicRestore { first_id, last_id: first_id + 3, ..TopicRestore::default() });
    let partitions =
        vec![(TopicOptions { restore, ..TopicOptions::default() }.encode_to_vec(), MessageId(first_id))];
    let entry =
        Entry::RestoreTopic { name: "t".to_owned(), partitions, counter_min: 1, compactions: Vec::new() };
    cluster.groups.commit(cluster.map.ordering_group(cluster.groups.bucket_of("t")), &entry);
    let topic = cluster.groups.find("t").unwrap();
    let message = |(sequence, commit_time_ms): (u64, u64)| {
        let aborted = aborted.contains(&sequence);
        let restored =
            Some(RestoredRecord { commit_time_ms, lost: aborted, aborted, ..RestoredRecord::default() });
        StoredMessage {
            properties: RecordProperties { restored, ..RecordProperties::default() },
            producer_seq: Some(ProducerSeq { producer: ProducerId::RESTORE, sequence }),
            ..StoredMessage::default()
        }
    };
    let messages = Vec::from_iter((first_id..).zip(TIMES_MS).map(message));
    let mut pusher = cluster.pusher(NYC).await;
    pusher.send_batch(StoredBatch::encode(topic, &messages, Compression::Lz4), AckLevel::Local).await;
    wait_for(cluster, NYC, topic, first_id + 3).await;
    topic
}

async fn wait_for(cluster: &Cluster, store: &str, topic: TopicId, id: u64) {
    eventually(LONG, &format!("message {id} at {store}"), async || {
        let read = cluster.try_read(store, topic, id, Duration::ZERO).await.ok()?;
        (read.watermark >= id).then_some(())
    })
    .await;
}

/// Returns the earliest ID, the ID of the first message that a read from ID 1 returns, and the watermark.
async fn range(cluster: &Cluster, store: &str, topic: TopicId) -> (u64, u64, u64) {
    let read = cluster.read(store, topic, 1, Duration::ZERO).await;
    assert!(!read.batches.is_empty());
    (read.earliest, read.first_id, read.watermark)
}

#[tokio::test(start_paused = true)]
async fn first_id_survives_restart() {
    let mut cluster = cluster().await;
    let topic = restore(&cluster, 500).await;
    // A seek waits until the index rows are durable.
    cluster.find_time(NYC, topic, 1, 0).await;
    cluster.restart(&[NYC]).await;
    cluster.pusher(NYC).await.push(topic, &bodies("new", 0..1)).await;
    wait_for(&cluster, NYC, topic, 504).await;
    assert_eq!(range(&cluster, NYC, topic).await, (500, 500, 504));
}

#[tokio::test(start_paused = true)]
async fn aborted_end_is_reported_until_a_message_follows() {
    let cluster = cluster().await;
    let topic = restore_with_aborted(&cluster, 1, &[1, 3, 4]).await;
    for (from, expected) in [(1, false), (2, false), (3, true), (4, true)] {
        assert_eq!(cluster.describe(NYC, topic, from).await.only_aborted, expected, "from {from}");
    }
    let reads = || cluster.stat(NYC, "cache_reads") + cluster.stat(NYC, "disk_reads");
    let reads_of = async |from: u64| {
        let before = reads();
        (cluster.describe(NYC, topic, from).await.only_aborted, reads() > before)
    };
    assert_eq!(
        [reads_of(2).await, reads_of(3).await],
        [(false, true), (true, false)],
        "an aborted end is read once"
    );
    cluster.pusher(NYC).await.push(topic, &bodies("new", 0..1)).await;
    wait_for(&cluster, NYC, topic, 5).await;
    assert!(!cluster.describe(NYC, topic, 3).await.only_aborted);
}

#[tokio::test(start_paused = true)]
async fn first_id_survives_index_copy() {
    let mut cluster = cluster().await;
    cluster.crash(SEA);
    let topic = restore(&cluster, 500).await;
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    wait_for(&cluster, SEA, topic, 503).await;
    assert_eq!(range(&cluster, SEA, topic).await, (500, 500, 503));
    assert_eq!(cluster.find_time(SEA, topic, 20, 503).await, (501, 30));
}

#[tokio::test(start_paused = true)]
async fn seek_uses_original_times() {
    let cluster = cluster().await;
    let topic = restore(&cluster, 500).await;
    assert_eq!(
        cluster.find_time(NYC, topic, 0, 503).await.1,
        30,
        "the time in memory is that of the restore"
    );
    assert_eq!(cluster.describe(NYC, topic, 503).await.commit_time_ms, 30);
    cluster.pusher(NYC).await.push(topic, &bodies("new", 0..1)).await;
    wait_for(&cluster, NYC, topic, 504).await;
    for (at_ms, id) in [(1, 500), (10, 500), (11, 501), (20, 501), (21, 503), (31, 504), (1 << 42, 505)] {
        assert_eq!(cluster.find_time(NYC, topic, at_ms, 0).await.0, id, "{at_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn time_rows_cover_the_range() {
    let cluster = cluster().await;
    let topic = cluster.groups.create_topic("t");
    let (mut pusher, mut expected) = (cluster.pusher(NYC).await, Vec::new());
    for first_id in [1, 3, 5] {
        pusher.push(topic, &bodies("a", 0..2)).await;
        wait_for(&cluster, NYC, topic, first_id + 1).await;
        expected.push((first_id, cluster.find_time(NYC, topic, 0, first_id).await.1));
    }
    assert_eq!(cluster.time_rows(NYC, topic, 2, 4).await, Ok(expected[..2].to_vec()));
    assert_eq!(cluster.time_rows(NYC, topic, 3, 5).await, Ok(expected[1..].to_vec()));
    assert_eq!(cluster.time_rows(NYC, topic, 3, 7).await, Err(Code::Unavailable));
    assert_eq!(cluster.time_rows(NYC, topic, 1, 1_000_000).await, Err(Code::InvalidArgument));
}

#[tokio::test(start_paused = true)]
async fn retry_of_restored_message_is_duplicate() {
    let mut cluster = cluster().await;
    let topic = restore(&cluster, 1).await;
    let key = ProducerSeq { producer: ProducerId([7; 16]), sequence: 2 };
    let producers = vec![(key.producer, vec![(2, 3)])];
    cluster.groups.commit(cluster.groups.group_of(topic), &Entry::RestoreProducers { topic, producers });
    let (stored, result) = cluster.pusher(NYC).await.push_ordered(topic, key, "again").await;
    assert!(matches!(result, Kind::Duplicate(_)), "{result:?}");
    for _ in 0..2 {
        let resolved = eventually(LONG, "the duplicate to resolve", async || {
            Some(cluster.resolve(NYC, topic, &stored, "again").await).filter(|resolved| resolved.expired)
        })
        .await;
        assert_eq!((resolved.duplicate, resolved.message_id), (true, 0));
        cluster.restart(&[NYC]).await;
    }
}
