//! Retention: trimmed messages are reported as expired, purged from disk, and skipped by stores that never
//! received them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt as _;
use trunkline_message_store::JournaledStorage;
use trunkline_ports::storage::Change;
use trunkline_ports::{ScanLimit, Storage as _};

use super::*;

/// Returns the number of rows that a store would find in a column family if it started now.
pub(crate) fn rows(cluster: &Cluster, store: &str, name: &str) -> usize {
    let read = async {
        let storage = JournaledStorage::open(Arc::new(cluster.disk(store).reopen()), usize::MAX).await?;
        storage
            .scan(family(name), Vec::new().into(), vec![0xff; 64].into(), ScanLimit::rows(usize::MAX))
            .await
    };
    // Payloads are not in the journal, and a scan of them can wait or meet damage.
    if family(name).has_payloads {
        return cluster.disk(store).reopen().len(family(name));
    }
    read.now_or_never().expect("no write is in flight").expect("the rows are intact").len()
}

pub(crate) async fn three_stores() -> Cluster {
    // The index is then partly in pages, and partly in the journal.
    let options = Options { journal_bytes: ByteSize::kib(1), ..Options::default() };
    let builder = MapBuilder::three_datacenters().nodes(Role::MessageStore, 1);
    Cluster::with_options(builder, options, Duration::ZERO).await
}

/// Pushes messages, and waits until every running store can read up to the ID `upto`.
async fn fill(cluster: &Cluster, topic: TopicId, name: &str, range: std::ops::Range<u64>, upto: u64) {
    cluster.pusher(NYC).await.push(topic, &bodies(name, range)).await;
    for store in cluster.stores().iter().filter(|store| cluster.is_alive(store)) {
        cluster.read_all(store, topic, upto).await;
    }
}

#[tokio::test(start_paused = true)]
async fn trim_expires_and_purges_messages() {
    let mut cluster = three_stores().await;
    let (topic, other) = (cluster.groups.create_topic("t"), cluster.groups.create_topic("u"));
    let stored = cluster.pusher(NYC).await.push(topic, &bodies("a", 0..100)).await;
    fill(&cluster, other, "b", 0..100, 100).await;
    cluster.read_all(SEA, topic, 100).await;
    let waiting = cluster.read(SEA, topic, 61, Duration::ZERO).await;
    assert_eq!((waiting.earliest, waiting.first_id, waiting.count()), (1, 61, 40));
    cluster.groups.trim(topic, 61);
    for store in cluster.stores() {
        wait_for_rows(&cluster, &store, "records", 140).await;
        let read = cluster.read(&store, topic, 5, Duration::ZERO).await;
        assert_eq!((read.earliest, read.first_id, read.count()), (61, 61, 40), "{store}");
        assert_eq!(bodies_of(&read)[0], "a-60", "{store}");
        assert_eq!(cluster.read_all(&store, other, 100).await, bodies("b", 0..100), "{store}");
    }
    cluster.restart(&[SEA]).await;
    for store in [NYC, SEA] {
        let read = cluster.read(store, topic, 1, Duration::from_secs(1)).await;
        assert_eq!((read.earliest, read.watermark), (61, 100), "{store}");
        for (n, id, expired) in [(7_usize, 8, true), (80, 81, false)] {
            let resolved = cluster.resolve(store, topic, &stored[n], &format!("a-{n}")).await;
            assert_eq!((resolved.on_disk, resolved.expired), (!expired, expired), "{store}, {n}");
            assert!(expired || resolved.message_id == id, "{store}, {n}");
        }
    }
    cluster.groups.trim(topic, 101);
    let read = cluster.read(MCI, topic, 100, Duration::from_secs(5)).await;
    assert!(read.earliest >= 100, "reads do not wait for trimmed messages");
    wait_for_rows(&cluster, SEA, "records", 100).await;
    fill(&cluster, topic, "c", 0..1, 0).await;
    let read = cluster.read(SEA, topic, 101, Duration::from_secs(5)).await;
    assert_eq!((read.earliest, read.first_id, read.watermark), (101, 101, 101));
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn trim_applies_to_unreplicated_records() {
    let cluster = three_stores().await;
    let topic = cluster.groups.create_topic("t");
    fill(&cluster, topic, "a", 0..10, 10).await;
    cluster.machines.cut_off("sea");
    cluster.pusher(NYC).await.push(topic, &bodies("b", 0..5)).await;
    eventually(LONG, "the index at sea", async || {
        (cluster.read(SEA, topic, 11, Duration::ZERO).await.indexed == 15).then_some(())
    })
    .await;
    // Act as if sea had been declared lost, which allows trimming messages that it lacks.
    cluster.groups.trim(topic, 14);
    let read = eventually(LONG, "the trim at sea", async || {
        let read = cluster.read(SEA, topic, 12, Duration::from_secs(20)).await;
        (read.earliest == 14).then_some(read)
    })
    .await;
    assert_eq!((read.first_id, read.watermark, read.count()), (14, 13, 0));
    cluster.network.heal_all();
    let read = cluster.read(SEA, topic, 15, Duration::from_secs(20)).await;
    assert_eq!((read.count(), read.watermark), (1, 15), "the untrimmed messages arrive");
}

#[tokio::test(start_paused = true)]
async fn follower_skips_only_trimmed_records() {
    let mut cluster = three_stores().await;
    let (topic, other) = (cluster.groups.create_topic("t"), cluster.groups.create_topic("u"));
    fill(&cluster, topic, "a", 0..20, 20).await;
    cluster.crash(SEA);
    for n in 0..30 {
        fill(&cluster, topic, "b", n..n + 1, 21 + n).await;
        fill(&cluster, other, "c", n..n + 1, 1 + n).await;
    }
    cluster.groups.trim(topic, 41);
    wait_for_rows(&cluster, NYC, "records", 40).await;
    wait_for_rows(&cluster, MCI, "records", 40).await;
    cluster.restart(&[NYC, MCI]).await;
    cluster.start(SEA).await;
    wait_for_rows(&cluster, SEA, "records", 40).await;
    assert_eq!(cluster.read_all(SEA, other, 30).await, bodies("c", 0..30));
    let read = cluster.read(SEA, topic, 1, Duration::from_secs(5)).await;
    assert_eq!((read.earliest, read.first_id, read.watermark, read.count()), (41, 41, 50, 10));
    let skipped = async || (cluster.stat(SEA, "records_skipped") == 20.0).then_some(());
    eventually(LONG, "20 records to be skipped", skipped).await;
    assert_eq!(cluster.stat(SEA, "records_repaired") + cluster.stat(NYC, "records_repaired"), 0.0);
    // After a restart, the store continues from its true position.
    cluster.restart(&[SEA]).await;
    fill(&cluster, topic, "d", 0..5, 0).await;
    let read = cluster.read(SEA, topic, 55, Duration::from_secs(5)).await;
    assert_eq!(read.count(), 1);
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn index_copy_carries_trims() {
    assert_copy_applies_trims(false).await;
}

#[tokio::test(start_paused = true)]
async fn trimmed_records_from_cache_are_purged() {
    assert_copy_applies_trims(true).await;
}

async fn assert_copy_applies_trims(is_in_memory: bool) {
    let mut cluster = three_stores().await;
    let (topic, other) = (cluster.groups.create_topic("t"), cluster.groups.create_topic("u"));
    let doomed = cluster.groups.create_topic("v");
    // Each message gets its own row on sea. The copy merges these rows into one.
    for n in 0..10 {
        fill(&cluster, topic, "a", n..n + 1, n + 1).await;
    }
    cluster.crash(SEA);
    fill(&cluster, doomed, "g", 0..10, 10).await;
    for n in 0..20 {
        fill(&cluster, topic, "b", n..n + 1, 11 + n).await;
        fill(&cluster, other, "c", n..n + 1, 1 + n).await;
    }
    cluster.groups.trim(topic, 25);
    cluster.groups.delete_topic(doomed);
    cluster.groups.everywhere(doomed);
    wait_for_rows(&cluster, NYC, "records", 26).await;
    wait_for_rows(&cluster, MCI, "records", 26).await;
    cluster.groups.drop_events();
    if !is_in_memory {
        cluster.restart(&[NYC, MCI]).await;
    }
    cluster.start(SEA).await;
    wait_for_rows(&cluster, SEA, "records", 26).await;
    assert_eq!(cluster.read_all(SEA, other, 20).await, bodies("c", 0..20));
    let read = cluster.read(SEA, topic, 1, Duration::from_secs(5)).await;
    assert_eq!((read.earliest, read.watermark, read.count()), (25, 30, 6));
    assert!(cluster.read(SEA, doomed, 1, Duration::ZERO).await.topic_deleted);
    fill(&cluster, topic, "d", 0..3, 0).await;
    assert_eq!(cluster.read(SEA, topic, 33, Duration::from_secs(5)).await.count(), 1);
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn deleted_topic_is_purged_everywhere() {
    let mut cluster = three_stores().await;
    let (first, other) = (cluster.groups.create_topic("t"), cluster.groups.create_topic("u"));
    fill(&cluster, first, "a", 0..50, 50).await;
    fill(&cluster, other, "b", 0..5, 5).await;
    cluster.groups.delete_topic(first);
    let second = cluster.groups.create_topic("t");
    assert_ne!(first, second);
    fill(&cluster, second, "c", 0..5, 5).await;
    assert_eq!(rows(&cluster, NYC, "records"), 60, "not every datacenter knows");
    let pending = async |count: f64| (cluster.stat(NYC, "purge_pending_messages") == count).then_some(());
    eventually(LONG, "the gauge counts the deleted topic", async || pending(50.0).await).await;
    cluster.groups.everywhere(first);
    eventually(LONG, "no pending messages", async || pending(0.0).await).await;
    for store in cluster.stores() {
        wait_for_rows(&cluster, &store, "records", 10).await;
        let read = cluster.read(&store, first, 1, Duration::ZERO).await;
        assert!(read.topic_deleted && !read.unknown_topic, "{store}");
        assert_eq!(cluster.read_all(&store, second, 5).await, bodies("c", 0..5), "{store}");
        assert_eq!(rows(&cluster, &store, "marks"), 2, "{store}");
    }
    // Push to the deleted topic, as a push server with a stale cache would.
    cluster.restart(&[MCI]).await;
    let mut pusher = cluster.pusher(MCI).await;
    pusher.send(first, &bodies("late", 0..1), AckLevel::Ordered).await;
    assert!(matches!(pusher.results(1).await[0].1, Kind::Rejected(_)), "the primary rejects a deleted topic");
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn discarded_records_are_purged() {
    let cluster = three_stores().await;
    let (topic, other) = (cluster.groups.create_topic("t"), cluster.groups.create_topic("u"));
    fill(&cluster, other, "b", 0..5, 5).await;
    // These records are durable before the deletion and are sequenced after it.
    cluster.groups.set_paused(true);
    let mut pusher = cluster.pusher(NYC).await;
    pusher.send(topic, &bodies("late", 0..3), AckLevel::Ordered).await;
    for store in cluster.stores() {
        wait_for_rows(&cluster, &store, "records", 8).await;
    }
    cluster.groups.delete_topic(topic);
    cluster.groups.set_paused(false);
    let results = pusher.results(6).await;
    let without = results.iter().filter(|(_, kind)| matches!(kind, Kind::Ordered(o) if o.message_id == 0));
    assert_eq!(without.count(), 3);
    cluster.groups.everywhere(topic);
    for store in cluster.stores() {
        wait_for_rows(&cluster, &store, "records", 5).await;
        eventually(LONG, "no discarded runs", async || (rows(&cluster, &store, "voids") == 0).then_some(()))
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn size_excess_is_reported_across_restarts() {
    let options = Options { record_cache_bytes: ByteSize(300_000), ..Options::default() };
    let builder = MapBuilder::three_datacenters().nodes(Role::MessageStore, 1);
    let mut cluster = Cluster::with_options(builder, options, Duration::from_millis(1)).await;
    let topic = cluster.groups.create_topic("t");
    cluster.groups.configure(topic, &TopicOptions { retention_bytes: 1 << 20, ..Default::default() });
    let body = |n: u64| format!("{n:01024}");
    let mut pusher = cluster.pusher(NYC).await;
    for n in 0..40 {
        pusher.push(topic, &(n * 50..n * 50 + 50).map(body).collect::<Vec<_>>()).await;
    }
    let beyond = async |cluster: &Cluster, store: &str, least: u64| {
        let description = format!("the progress report of {store}");
        eventually(LONG, &description, async || {
            let progress = cluster
                .progress_reports(&store[..3])
                .into_iter()
                .flat_map(|report| report.topics)
                .rfind(|progress| progress.topic_id == topic.0)?;
            (progress.readable_end == 2_001 && progress.excess_below >= least)
                .then_some(progress.excess_below)
        })
        .await
    };
    for store in [NYC, SEA] {
        let beyond = beyond(&cluster, store, 900).await;
        let kept = (2_001 - beyond) * stored_size(1_024);
        assert!((1 << 20..(1 << 20) + 34_000).contains(&kept), "{store} would keep {kept} bytes");
    }
    cluster.restart(&[SEA]).await;
    beyond(&cluster, SEA, 900).await;
    cluster.groups.trim(topic, 900);
    eventually(LONG, "the trim at sea", async || {
        (cluster.read(SEA, topic, 1, Duration::ZERO).await.earliest == 900).then_some(())
    })
    .await;
    beyond(&cluster, SEA, 900).await;
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn trimmed_runs_merge_into_one_row() {
    let mut cluster = three_stores().await;
    let topic = cluster.groups.create_topic("t");
    for n in 0..60 {
        fill(&cluster, topic, "a", n..n + 1, n + 1).await;
    }
    eventually(LONG, "a row per run", async || (rows(&cluster, NYC, "orders") == 60).then_some(())).await;
    cluster.groups.trim(topic, 51);
    for store in cluster.stores() {
        wait_for_rows(&cluster, &store, "records", 10).await;
        eventually(LONG, "few rows", async || (rows(&cluster, &store, "orders") == 11).then_some(())).await;
        assert_eq!(rows(&cluster, &store, "index"), 10, "{store}");
    }
    for store in cluster.stores() {
        cluster.crash(&store);
    }
    for store in cluster.stores() {
        cluster.start(&store).await;
    }
    fill(&cluster, topic, "b", 0..5, 0).await;
    for store in cluster.stores() {
        let read = cluster.read(&store, topic, 65, Duration::from_secs(5)).await;
        assert_eq!((read.count(), read.earliest), (1, 51), "{store}");
    }
    cluster.assert_no_store_exited();
}

/// Gives each topic `count` messages, which alternate with those of the others in one log.
async fn interleave(cluster: &Cluster, topics: usize, count: u64) -> Vec<TopicId> {
    let first = cluster.groups.create_topic("t0");
    let others = (1..topics).map(|n| cluster.groups.create_topic_beside(&format!("t{n}"), first));
    let (topics, mut pusher) = (Vec::from_iter(others.chain([first])), cluster.pusher(NYC).await);
    for n in 0..count {
        for &topic in &topics {
            pusher.send(topic, &bodies("a", n..n + 1), AckLevel::Local).await;
        }
        pusher.results(topics.len()).await;
    }
    wait_for_rows(cluster, NYC, "index", topics.len() * usize::try_from(count).unwrap()).await;
    topics
}

#[tokio::test(start_paused = true)]
async fn small_trims_need_no_range_tombstones_in_the_index() {
    let cluster = three_stores().await;
    let topics = interleave(&cluster, 100, 3).await;
    let tombstones = Arc::new(AtomicUsize::new(0));
    let counted = tombstones.clone();
    cluster.disk(NYC).watch_disk(move |change| {
        let is_tombstone = matches!(change, Change::DeleteRange(family, ..) if !family.has_payloads && family.name != "journal");
        counted.fetch_add(is_tombstone.into(), Ordering::Relaxed);
    });
    topics.iter().for_each(|&topic| cluster.groups.trim(topic, 3));
    for family in ["records", "index"] {
        wait_for_rows(&cluster, NYC, family, 100).await;
    }
    assert!(tombstones.load(Ordering::Relaxed) < 5, "{tombstones:?}");
}

#[tokio::test(start_paused = true)]
async fn purge_yields_to_congestion() {
    let cluster = three_stores().await;
    let topics = interleave(&cluster, 20, 300).await;
    wait_for_rows(&cluster, MCI, "records", 6_000).await;
    sleep(Duration::from_secs(3)).await;
    cluster.congest(NYC);
    topics.iter().for_each(|&topic| cluster.groups.trim(topic, 301));
    wait_for_rows(&cluster, MCI, "records", 0).await;
    assert!(rows(&cluster, NYC, "records") > 0);
    wait_for_rows(&cluster, NYC, "records", 0).await;
    assert_eq!(rows(&cluster, NYC, "index"), 0);
}

/// Waits until a column family of a store has exactly `count` rows.
pub(crate) async fn wait_for_rows(cluster: &Cluster, store: &str, family: &'static str, count: usize) {
    let description = format!("{count} rows of {family} on {store}");
    eventually(LONG, &description, async || (rows(cluster, store, family) == count).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn retained_message_does_not_pin_later_rows() {
    let mut cluster = three_stores().await;
    let topic = cluster.groups.create_topic("t");
    // There are more rows than one page holds. The retained message is at the start of the same log.
    let kept = cluster.groups.create_topic_beside("kept", topic);
    fill(&cluster, kept, "k", 0..1, 1).await;
    let mut pusher = cluster.pusher(NYC).await;
    for n in 0..700 {
        pusher.push(topic, &bodies("a", n..n + 1)).await;
        let read = cluster.read(NYC, topic, n + 1, Duration::from_secs(5)).await;
        assert_eq!(read.count(), 1);
    }
    wait_for_rows(&cluster, NYC, "orders", 701).await;
    let runs = rows(&cluster, NYC, "runs");
    assert!(runs <= 512, "{runs} rows of runs outlive the sequencing of their records");
    cluster.groups.trim(topic, 691);
    for store in cluster.stores() {
        wait_for_rows(&cluster, &store, "orders", 12).await;
        wait_for_rows(&cluster, &store, "merges", 0).await;
    }
    cluster.restart(&[NYC, MCI, SEA]).await;
    fill(&cluster, kept, "k", 1..2, 2).await;
    assert_eq!(cluster.read(SEA, topic, 1, Duration::from_secs(5)).await.count(), 10);
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn pending_gauge_counts_messages_that_wait_for_their_purge() {
    let cluster = three_stores().await;
    let topic = cluster.groups.create_topic("t");
    fill(&cluster, topic, "a", 0..10, 10).await;
    cluster.machines.cut_off("sea");
    cluster.pusher(NYC).await.push(topic, &bodies("b", 0..5)).await;
    cluster.read_all(NYC, topic, 15).await;
    // Sea cannot purge the five messages that it has not received.
    cluster.groups.trim(topic, 16);
    let pending = async |count: f64| (cluster.stat(SEA, "purge_pending_messages") == count).then_some(());
    eventually(LONG, "five pending messages", async || pending(5.0).await).await;
    cluster.network.heal_all();
    eventually(LONG, "no pending messages", async || pending(0.0).await).await;
}

/// Waits until nyc reports this number of retained messages and bytes. Returns its rate in bytes per minute.
pub(crate) async fn wait_for_size(cluster: &Cluster, topic: TopicId, messages: u64, bytes: u64) -> f64 {
    eventually(LONG, &format!("{messages} messages of {bytes} bytes"), async || {
        let stats = cluster.describe(NYC, topic, 0).await.stats?;
        let is_expected = (stats.retained_messages, stats.retained_bytes) == (messages, bytes);
        is_expected.then(|| (stats.bytes_per_second * 60.0).round())
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn size_survives_restarts_and_follows_trims() {
    let mut cluster = three_stores().await;
    let topic = cluster.groups.create_topic("t");
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push(topic, &vec!["x".repeat(20_000); 10]).await;
    pusher.push(topic, &vec!["x".repeat(100); 40]).await;
    let total = 10 * stored_size(20_000) + 40 * stored_size(100);
    assert_eq!(wait_for_size(&cluster, topic, 50, total).await, total as f64);
    cluster.restart(&[NYC]).await;
    wait_for_size(&cluster, topic, 50, total).await;
    eventually(LONG, "saved sizes", async || (rows(&cluster, NYC, "sizes") == 11).then_some(())).await;
    cluster.restart(&[NYC]).await;
    assert_eq!(wait_for_size(&cluster, topic, 50, total).await, 0.0, "old messages are not traffic");
    cluster.groups.trim(topic, 21);
    wait_for_size(&cluster, topic, 30, 30 * stored_size(100)).await;
    cluster.groups.delete_topic(topic);
    eventually(LONG, "the deletion", async || {
        cluster.describe(NYC, topic, 0).await.topic_deleted.then_some(())
    })
    .await;
    cluster.assert_no_store_exited();
}

/// Pushes `first` as one batch, and then 2,000 messages of 10 bytes. Restarts nyc, so that it measures them from disk.
async fn uncached_topic(cluster: &mut Cluster, first: &[String]) -> TopicId {
    let topic = cluster.groups.create_topic("t");
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push(topic, first).await;
    for _ in 0..10 {
        pusher.push(topic, &vec!["x".repeat(10); 200]).await;
    }
    cluster.read_all(NYC, topic, first.len() as u64 + 2_000).await;
    // A lookup by time returns when the whole index is on disk.
    cluster.find_time(NYC, topic, 1, 0).await;
    cluster.restart(&[NYC]).await;
    topic
}

#[tokio::test(start_paused = true)]
async fn sampled_outlier_is_counted_once() {
    let mut cluster = three_stores().await;
    let topic = uncached_topic(&mut cluster, &["x".repeat(500_000)]).await;
    wait_for_size(&cluster, topic, 2_001, stored_size(500_000) + 2_000 * stored_size(10)).await;
}

#[tokio::test(start_paused = true)]
async fn uncached_messages_are_sampled_until_a_limit_is_set() {
    let mut cluster = three_stores().await;
    // The first sample has only large messages, so the estimate is too high.
    let topic = uncached_topic(&mut cluster, &vec!["x".repeat(1_000); 64]).await;
    // A quarter of the 2,000 small messages is assumed to be large.
    wait_for_size(&cluster, topic, 2_064, 564 * stored_size(1_000) + 1_500 * stored_size(10)).await;
    cluster.groups.configure(topic, &TopicOptions { retention_bytes: 1 << 20, ..Default::default() });
    wait_for_size(&cluster, topic, 2_064, 64 * stored_size(1_000) + 2_000 * stored_size(10)).await;
}
