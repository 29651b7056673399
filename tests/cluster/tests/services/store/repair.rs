//! Repair of records that are damaged on disk.

use trunkline_wire::internal::order_service::GET_RELEASES;

use super::retention::wait_for_rows;
use super::*;

pub(crate) const DAMAGES: [Damage; 3] = [Damage::Flipped, Damage::Unreadable, Damage::Lost];

async fn cluster_with_ten_messages(builder: MapBuilder, stores: &[&str]) -> (Cluster, TopicId) {
    let mut cluster = Cluster::new(builder).await;
    for store in cluster.stores() {
        if !stores.contains(&store.as_str()) {
            cluster.crash(&store);
        }
    }
    let topic = cluster.groups.create_topic("t");
    cluster.pusher(ONE).await.push(topic, &bodies("a", 0..10)).await;
    for store in stores {
        cluster.read_all(store, topic, 10).await;
    }
    (cluster, topic)
}

/// Damages the records with these bodies, and restarts the store to empty its cache.
pub(crate) async fn damage_records(cluster: &mut Cluster, store: &str, which: &[&str], damage: Damage) {
    cluster.crash(store);
    for which in which {
        assert_eq!(cluster.disk(store).damage(family("records"), which.as_bytes(), damage), 1);
    }
    cluster.start(store).await;
}

#[tokio::test(start_paused = true)]
async fn read_repairs_damaged_record() {
    for damage in DAMAGES {
        let (mut cluster, topic) = cluster_with_ten_messages(one_datacenter(), &[ONE, TWO]).await;
        damage_records(&mut cluster, TWO, &["a-4", "a-7"], damage).await;
        let read = eventually(LONG, "a read", async || {
            let read = cluster.read(TWO, topic, 1, Duration::ZERO).await;
            (!read.batches.is_empty()).then_some(read)
        })
        .await;
        assert_eq!(bodies_of(&read), ["a-0", "a-1", "a-2", "a-3"], "{damage:?}");
        assert_eq!(bodies_of(&cluster.read(TWO, topic, 5, Duration::ZERO).await), ["a-4"]);
        assert_eq!(bodies_of(&cluster.read(TWO, topic, 5, Duration::ZERO).await), ["a-4", "a-5", "a-6"]);
        assert_eq!(cluster.read_all(TWO, topic, 10).await, bodies("a", 0..10));
        sleep(Duration::from_secs(2)).await;
        assert_eq!(cluster.stat(TWO, "records_repaired"), 2.0);
        // The repair is durable, so it needs no other replica after a restart.
        cluster.crash(ONE);
        cluster.restart(&[TWO]).await;
        assert_eq!(cluster.read_all(TWO, topic, 10).await, bodies("a", 0..10), "{damage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn loss_requires_all_replicas_corrupt() {
    for damage in DAMAGES {
        let (mut cluster, topic) = cluster_with_ten_messages(one_datacenter(), &[ONE, TWO]).await;
        damage_records(&mut cluster, TWO, &["a-4"], damage).await;
        cluster.crash(ONE);
        sleep(Duration::from_secs(1)).await;
        let unknown = cluster.try_read(TWO, topic, 5, Duration::ZERO).await.unwrap_err();
        assert_eq!(unknown.code(), Code::Unavailable, "{unknown}");
        cluster.start(ONE).await;
        damage_records(&mut cluster, ONE, &["a-4"], damage).await;
        sleep(Duration::from_secs(1)).await;
        for store in [ONE, TWO] {
            let lost = cluster.try_read(store, topic, 5, Duration::ZERO).await.unwrap_err();
            assert_eq!(lost.code(), Code::DataLoss, "{lost}");
            assert!(lost.message().contains("message 5 of"), "{lost}");
            assert_eq!(cluster.read(store, topic, 1, Duration::ZERO).await.count(), 4);
            assert_eq!(cluster.read(store, topic, 6, Duration::ZERO).await.count(), 5);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn repair_precedes_declared_loss() {
    let (mut cluster, topic) = cluster_with_ten_messages(one_datacenter(), &[ONE, TWO]).await;
    damage_records(&mut cluster, ONE, &["a-4", "a-5"], Damage::Unreadable).await;
    damage_records(&mut cluster, TWO, &["a-3", "a-4", "a-5"], Damage::Unreadable).await;
    cluster.groups.configure(topic, &TopicOptions { declared_lost_below: 6, ..TopicOptions::default() });
    let read = async |from| cluster.try_read(TWO, topic, from, Duration::ZERO).await;
    let lost =
        eventually(LONG, "the declaration", async || read(5).await.ok().filter(|read| read.lost)).await;
    assert_eq!((lost.first_id, lost.count()), (5, 0));
    let repaired = read(4).await.unwrap();
    assert_eq!((bodies_of(&repaired), repaired.lost), (bodies("a", 3..4), false));
    assert_eq!(read(6).await.unwrap_err().code(), Code::DataLoss, "message 6 is not declared lost");
}

#[tokio::test(start_paused = true)]
async fn lost_delayed_message_does_not_block_the_index_of_later_ones() {
    let (mut cluster, topic) = cluster_with_ten_messages(one_datacenter(), &[ONE, TWO]).await;
    // No message is released.
    cluster.voters().for_each(|voter| voter.edit_results(GET_RELEASES, |_, _| Ok(Default::default())));
    let log = topic.delay_log();
    cluster.groups.set_paused(true);
    cluster.pusher(ONE).await.push(log, &bodies("delayed", 0..3)).await;
    for store in [ONE, TWO] {
        damage_records(&mut cluster, store, &["delayed-1"], Damage::Flipped).await;
    }
    cluster.groups.set_paused(false);
    // The index has a row for its end, and two for each message.
    wait_for_rows(&cluster, ONE, "delays", 3).await;
    cluster.groups.configure(topic, &TopicOptions { declared_lost_below: 12, ..TopicOptions::default() });
    wait_for_rows(&cluster, ONE, "delays", 7).await;
}

#[tokio::test(start_paused = true)]
async fn replica_read_error_is_not_loss() {
    let (mut cluster, topic) = cluster_with_ten_messages(one_datacenter(), &[ONE, TWO]).await;
    damage_records(&mut cluster, TWO, &["a-4"], Damage::Flipped).await;
    // Wait until the store has finished writing, because a failed write would stop it.
    sleep(Duration::from_secs(10)).await;
    cluster.disk(ONE).crash(&Random::new(1));
    let unknown = cluster.try_read(TWO, topic, 5, Duration::ZERO).await.unwrap_err();
    assert_eq!((unknown.code(), cluster.is_alive(ONE)), (Code::Unavailable, true), "{unknown}");
}

#[tokio::test(start_paused = true)]
async fn store_starts_with_damaged_last_record() {
    for damage in DAMAGES {
        for store in [ONE, TWO] {
            let (mut cluster, topic) = cluster_with_ten_messages(one_datacenter(), &[ONE, TWO]).await;
            damage_records(&mut cluster, store, &["a-9"], damage).await;
            cluster.pusher(ONE).await.push(topic, &bodies("b", 0..5)).await;
            let expected = [bodies("a", 0..10), bodies("b", 0..5)].concat();
            assert_eq!(cluster.read_all(store, topic, 15).await, expected, "{damage:?} at {store}");
            eventually(LONG, "a repair", async || {
                (cluster.stat(store, "records_repaired") > 0.0).then_some(())
            })
            .await;
            cluster.assert_no_store_exited();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn copy_from_a_damaged_store_repairs_many_records_per_round_trip() {
    const DAMAGED: u64 = 500;
    let map = MapBuilder::with_datacenters(&["nyc", "mci"]).round_trips(70);
    let (mut cluster, topic) = cluster_with_ten_messages(map, &[ONE, MCI]).await;
    cluster.pusher(ONE).await.push(topic, &bodies("damaged", 0..DAMAGED)).await;
    cluster.read_all(MCI, topic, 10 + DAMAGED).await;
    cluster.crash(ONE);
    assert_eq!(cluster.disk(ONE).damage(family("records"), b"damaged-", Damage::Flipped) as u64, DAMAGED);
    cluster.start(ONE).await;
    // Only the damaged store can supply the new one.
    cluster.network.cut(&Side::node(TWO), &Side::datacenter("mci"));
    cluster.start(TWO).await;
    let has_repaired = async |records: u64| {
        eventually(LONG, "the repairs", async || {
            (cluster.stat(ONE, "records_repaired") >= records as f64).then(Instant::now)
        })
        .await
    };
    let first = has_repaired(1).await;
    let elapsed = has_repaired(DAMAGED).await - first;
    assert!(elapsed < cluster.map.round_trip_worst() * 50, "{elapsed:?}");
    assert_eq!(cluster.read_all(TWO, topic, 10 + DAMAGED).await[10..], bodies("damaged", 0..DAMAGED));
}

#[tokio::test(start_paused = true)]
async fn source_repairs_unreadable_record() {
    for damage in DAMAGES {
        let (mut cluster, topic) =
            cluster_with_ten_messages(MapBuilder::with_datacenters(&["nyc", "mci"]), &[ONE, MCI]).await;
        damage_records(&mut cluster, ONE, &["a-4"], damage).await;
        cluster.start(TWO).await;
        assert_eq!(cluster.read_all(TWO, topic, 10).await, bodies("a", 0..10));
        eventually(LONG, "a repair", async || (cluster.stat(ONE, "records_repaired") > 0.0).then_some(()))
            .await;
        assert_eq!(cluster.read_all(ONE, topic, 10).await, bodies("a", 0..10));
    }
}

#[tokio::test(start_paused = true)]
async fn heartbeats_report_a_disk_read_that_makes_no_progress() {
    let stores = [ONE, TWO, MCI, "mci-message-store-2"];
    let (mut cluster, topic) = cluster_with_ten_messages(MapBuilder::three_datacenters(), &stores).await;
    damage_records(&mut cluster, TWO, &["a-0"], Damage::Flipped).await;
    for other in cluster.stores().iter().filter(|name| *name != TWO) {
        cluster.network.cut(&Side::node(TWO), &Side::node(other));
    }
    let (mut reader, began) = (cluster.reader(TWO).await, Instant::now());
    reader.request(1, topic, 1, false).await;
    reader.wait_for_stall().await;
    assert!((2_000..3_000).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
}
