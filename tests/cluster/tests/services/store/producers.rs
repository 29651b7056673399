//! Deduplication: the primary's results for duplicates, and how their receipts resolve in every
//! datacenter.

use trunkline_ports::{ScanLimit, Storage as _};
use trunkline_wire::internal::ResolveResponse;

use super::cluster::Stored;
use super::retention::{rows, wait_for_rows};
use super::*;

fn key(producer: u8, sequence: u64) -> ProducerSeq {
    ProducerSeq { producer: ProducerId([producer; 16]), sequence }
}

impl Pusher {
    /// Pushes at ORDERED, and returns the record's location and its final result.
    pub(crate) async fn push_ordered(
        &mut self,
        topic: TopicId,
        key: ProducerSeq,
        body: &str,
    ) -> (Stored, Kind) {
        self.send_with_key(topic, key, body, AckLevel::Ordered).await;
        let mut results = self.results(2).await.into_iter().map(|(_, kind)| kind);
        let Some(Kind::Stored(stored)) = results.next() else { panic!("not stored") };
        let log = LogId::try_from(stored.log.unwrap()).unwrap();
        (Stored { log, sequence: stored.sequence }, results.next().unwrap())
    }
}

fn ordered(message_id: u64) -> Kind {
    Kind::Ordered(Ordered { message_id })
}

/// Waits until a store resolves a record as a duplicate of a durable message.
async fn resolve_duplicate(
    cluster: &Cluster,
    store: &str,
    topic: TopicId,
    at: &Stored,
    body: &str,
) -> ResolveResponse {
    eventually(LONG, &format!("{store} to resolve a duplicate"), async || {
        let resolved = cluster.resolve(store, topic, at, body).await;
        (resolved.duplicate && resolved.on_disk).then_some(resolved)
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn duplicate_resolves_to_original_everywhere() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let (mut nyc, mut sea) = (cluster.pusher(NYC).await, cluster.pusher(SEA).await);
    nyc.push(topic, &bodies("plain", 0..2)).await;
    assert_eq!(nyc.push_ordered(topic, key(1, 3), "three").await.1, ordered(3));
    let (first, result) = nyc.push_ordered(topic, key(1, 1), "one").await;
    assert_eq!(result, ordered(4), "a lower sequence is no duplicate");
    let (again, result) = sea.push_ordered(topic, key(1, 1), "one again").await;
    assert!(matches!(result, Kind::Duplicate(_)), "{result:?}");
    assert_eq!(sea.push_ordered(topic, key(2, 1), "other").await.1, ordered(5));
    for round in 0..2 {
        for store in [NYC, MCI, SEA] {
            let resolved = resolve_duplicate(&cluster, store, topic, &again, "one again").await;
            assert_eq!((resolved.sequenced, resolved.message_id), (true, 4), "{store}, round {round}");
            let resolved = cluster.resolve(store, topic, &first, "one").await;
            assert_eq!((resolved.duplicate, resolved.message_id), (false, 4), "{store}, round {round}");
        }
        assert_eq!(cluster.read_all(SEA, topic, 5).await[2..], ["three", "one", "other"]);
        for store in [NYC, MCI, SEA] {
            cluster.restart(&[store]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retried_batch_resolves_in_ranges_of_consecutive_originals() {
    let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut nyc = cluster.pusher(NYC).await;
    // The sequence numbers 1 to 4 get the IDs 1 to 4, and 5 to 10 the IDs 6 to 11.
    for (first, count) in [(key(1, 1), 4), (key(2, 1), 1), (key(1, 5), 6)] {
        nyc.send_batch(batch(topic, &bodies("a", 0..count), Some(first)), AckLevel::Ordered).await;
        nyc.results(2).await;
    }
    let retry = batch(topic, &bodies("b", 0..12), Some(key(1, 1)));
    let checksum = retry.checksum;
    nyc.send_batch(retry, AckLevel::Local).await;
    let Kind::Stored(stored) = nyc.results(1).await.remove(0).1 else { panic!("not stored") };
    let (log, sequence) = (LogId::try_from(stored.log.unwrap()).unwrap(), stored.sequence);
    // Returns the number of records, the first ID, and whether they are duplicates and have expired.
    let resolve = async |offset: u32| {
        let at = Stored { log, sequence: sequence + u64::from(offset) };
        let resolved = cluster.resolve_range(NYC, topic, &at, checksum, 12 - offset).await;
        (resolved.count, resolved.message_id, resolved.duplicate, resolved.expired)
    };
    for (offset, expected) in [
        (0, (4, 1, true, false)),
        (1, (3, 2, true, false)),
        (4, (6, 6, true, false)),
        (10, (2, 12, false, false)),
    ] {
        eventually(LONG, &format!("offset {offset} to resolve"), async || {
            (resolve(offset).await == expected).then_some(())
        })
        .await;
    }

    cluster.groups.delete_topic(cluster.groups.create_topic_beside("u", topic));
    cluster.groups.everywhere(topic);
    cluster.groups.trim(topic, 8);
    wait_for_rows(&cluster, NYC, "sequence-ids", 2).await;
    assert_eq!([resolve(0).await, resolve(4).await], [(4, 0, true, true), (2, 6, true, true)]);
}

#[tokio::test(start_paused = true)]
async fn stored_result_flags_known_duplicates() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    for is_duplicate in [false, true, true] {
        let mut pusher = cluster.pusher(NYC).await;
        pusher.send_with_key(topic, key(1, 7), "seven", AckLevel::Local).await;
        let result = pusher.results(1).await.pop().unwrap().1;
        assert!(matches!(&result, Kind::Stored(stored) if stored.duplicate == is_duplicate), "{result:?}");
        cluster.read_all(NYC, topic, 1).await;
        // The producer state must survive a restart.
        cluster.restart(&[NYC]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn index_copy_replaces_producer_state() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut nyc = cluster.pusher(NYC).await;
    nyc.push_ordered(topic, key(1, 1), "one").await;
    nyc.push_ordered(topic, key(2, 1), "two").await;
    cluster.read_all(SEA, topic, 2).await;
    let sequences = |cluster: &Cluster| rows(cluster, SEA, "sequences");
    eventually(LONG, "the rows of both", async || (sequences(&cluster) == 2).then_some(())).await;
    cluster.crash(SEA);
    cluster.groups.forget_producer(topic, key(1, 1).producer);
    let (stored, result) = nyc.push_ordered(topic, key(2, 1), "two again").await;
    assert!(matches!(result, Kind::Duplicate(_)));
    cluster.read_all(NYC, topic, 2).await;
    sleep(Duration::from_secs(3)).await; // Its rows are on disk.
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    assert_eq!(resolve_duplicate(&cluster, SEA, topic, &stored, "two again").await.message_id, 2);
    assert_eq!(sequences(&cluster), 1, "the other one is forgotten");
    let (_, result) = nyc.push_ordered(topic, key(1, 1), "one, long after").await;
    assert_eq!(result, ordered(3), "the producer was forgotten");
    assert_eq!(cluster.read_all(SEA, topic, 3).await, ["one", "two", "one, long after"]);
}

#[tokio::test(start_paused = true)]
async fn index_copy_keeps_the_keys_of_a_producer_with_delayed_messages() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    cluster.crash(SEA);
    let mut nyc = cluster.pusher(NYC).await;
    nyc.push_ordered(topic, key(1, 1), "one").await;
    nyc.push_ordered(topic.delay_log(), key(1, 2), "delayed").await;
    sleep(Duration::from_secs(3)).await; // Their rows are on disk.
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    cluster.read_all(SEA, topic, 1).await;
    let mut sea = cluster.pusher(SEA).await;
    sea.send_with_key(topic, key(1, 1), "one again", AckLevel::Local).await;
    let result = sea.results(1).await.pop().unwrap().1;
    assert!(matches!(&result, Kind::Stored(stored) if stored.duplicate), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn index_copy_replaces_a_producer_that_has_returned() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut nyc = cluster.pusher(NYC).await;
    nyc.push_ordered(topic, key(1, 1), "one").await;
    let sequences = |cluster: &Cluster| rows(cluster, SEA, "sequences");
    eventually(LONG, "its row", async || (sequences(&cluster) == 1).then_some(())).await;
    cluster.crash(SEA);
    cluster.groups.forget_producer(topic, key(1, 1).producer);
    assert_eq!(nyc.push_ordered(topic, key(1, 1), "one, long after").await.1, ordered(2));
    let (stored, _) = nyc.push_ordered(topic, key(1, 1), "a retry").await;
    for store in cluster.stores().iter().filter(|store| *store != SEA) {
        resolve_duplicate(&cluster, store, topic, &stored, "a retry").await;
    }
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    assert_eq!(resolve_duplicate(&cluster, SEA, topic, &stored, "a retry").await.message_id, 2);
    assert_eq!(sequences(&cluster), 1, "the row from before it was forgotten is gone");
}

#[tokio::test(start_paused = true)]
async fn forgotten_producer_no_longer_resolves() {
    let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut nyc = cluster.pusher(NYC).await;
    nyc.push_ordered(topic, key(1, 1), "one").await;
    let (again, _) = nyc.push_ordered(topic, key(1, 1), "one again").await;
    resolve_duplicate(&cluster, MCI, topic, &again, "one again").await;
    cluster.groups.forget_producer(topic, key(1, 1).producer);
    eventually(LONG, "the first message to be forgotten", async || {
        let resolved = cluster.resolve(MCI, topic, &again, "one again").await;
        assert!(resolved.duplicate);
        (resolved.message_id == 0 && !resolved.on_disk).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn retry_of_trimmed_message_is_an_expired_duplicate() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut nyc = cluster.pusher(NYC).await;
    // The IDs do not rise with the sequence numbers.
    for (id, key) in (1..).zip([key(1, 9), key(2, 1), key(1, 3)]) {
        assert_eq!(nyc.push_ordered(topic, key, "original").await.1, ordered(id));
    }
    cluster.read_all(SEA, topic, 3).await;
    cluster.groups.trim(topic, 3);
    for family in ["sequence-ids", "sequences"] {
        wait_for_rows(&cluster, SEA, family, 1).await;
    }
    cluster.restart(&[SEA]).await;
    for (key, expected) in [(key(1, 9), (0, true)), (key(2, 1), (0, true)), (key(1, 3), (3, false))] {
        let (again, result) = nyc.push_ordered(topic, key, "again").await;
        assert!(matches!(result, Kind::Duplicate(_)), "{result:?}");
        let resolved = eventually(LONG, "sea to resolve the retry", async || {
            Some(cluster.resolve(SEA, topic, &again, "again").await).filter(|resolved| resolved.duplicate)
        })
        .await;
        assert_eq!((resolved.message_id, resolved.expired), expected, "{key:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn trim_keeps_rows_of_a_reused_sequence_number() {
    let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut nyc = cluster.pusher(NYC).await;
    nyc.push_ordered(topic, key(1, 1), "old").await;
    cluster.groups.forget_producer(topic, key(1, 1).producer);
    assert_eq!(nyc.push_ordered(topic, key(1, 1), "new").await.1, ordered(2));
    wait_for_rows(&cluster, NYC, "sequence-ids", 2).await;
    cluster.groups.trim(topic, 2);
    wait_for_rows(&cluster, NYC, "sequence-ids", 1).await;
    let (again, _) = nyc.push_ordered(topic, key(1, 1), "new again").await;
    assert_eq!(resolve_duplicate(&cluster, NYC, topic, &again, "new again").await.message_id, 2);
}

#[tokio::test(start_paused = true)]
async fn duplicate_row_expires_with_the_next_message() {
    let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut nyc = cluster.pusher(NYC).await;
    nyc.push_ordered(topic, key(1, 1), "one").await;
    let (again, _) = nyc.push_ordered(topic, key(1, 1), "one again").await;
    cluster.groups.delete_topic(cluster.groups.create_topic_beside("u", topic));
    cluster.groups.everywhere(topic);
    cluster.groups.trim(topic, 2);
    wait_for_rows(&cluster, NYC, "records", 0).await;
    eventually(LONG, "a merge that waits for a trim of the topic", async || {
        let (from, to) = (topic.0.to_be_bytes().to_vec().into(), vec![u8::MAX].into());
        let disk = cluster.disk(NYC).reopen();
        disk.scan(ColumnFamily::new("merges"), from, to, ScanLimit::rows(1)).await.unwrap().pop()
    })
    .await;
    let resolved = cluster.resolve(NYC, topic, &again, "one again").await;
    assert!(resolved.duplicate && resolved.expired, "{resolved:?}");
    assert_eq!(rows(&cluster, NYC, "orders"), 2);
    assert_eq!(nyc.push_ordered(topic, key(1, 2), "two").await.1, ordered(2));
    cluster.groups.trim(topic, 3);
    wait_for_rows(&cluster, NYC, "orders", 1).await;
    wait_for_rows(&cluster, NYC, "merges", 0).await;
    assert!(cluster.resolve(NYC, topic, &again, "one again").await.expired);
}
