//! The roles of replicas, learners and leavers during a change: what each accepts, which copies count, how stores with
//! different maps cooperate, and the limits on a learner's copy.

use tokio::time::timeout;
use trunkline_api::status::{self, reason};
use trunkline_ports::DiskFill;
use trunkline_types::TopicName;

use super::large;
use super::*;

const THREE: &str = "nyc-message-store-3";
const FOUR: &str = "nyc-message-store-4";
const SECOND: Duration = Duration::from_secs(1);

/// Returns a cluster with one bucket, and a topic in it.
async fn one_bucket(builder: MapBuilder) -> (Cluster, TopicId) {
    Cluster::with_topic(builder.buckets(1).groups(1, 1)).await
}

/// Starts a change that gives the buckets of `nyc` to the stores with these numbers.
async fn start_move(cluster: &mut Cluster, stores: [u16; 2], rate_limit: u64) {
    let target = cluster.placement("nyc", |_| stores.to_vec());
    cluster.set_map(cluster.map.start(target, 0, rate_limit).unwrap()).await;
}

/// Returns a cluster in which the bucket's move to `stores` is ready for the switch.
async fn before_switch(builder: MapBuilder, stores: [u16; 2]) -> (Cluster, TopicId) {
    let (mut cluster, topic) = one_bucket(builder).await;
    start_move(&mut cluster, stores, 1 << 20).await;
    cluster.advance_to(Some(Phase::Vote)).await;
    cluster.wait_for_phase().await;
    (cluster, topic)
}

async fn switch(cluster: &mut Cluster, late: &[&str]) {
    cluster.set_map_except(cluster.map.advance().unwrap(), late).await;
}

async fn wait_for_map(cluster: &Cluster, store: &str) {
    let has_map = async || (cluster.poll(store).await.map_version == cluster.map.version).then_some(());
    eventually(LONG, &format!("{store} to apply the map"), has_map).await;
}

async fn assert_rejected(pusher: &mut Pusher) {
    let (_, Kind::Rejected(error)) = pusher.results(1).await.remove(0) else { panic!("not rejected") };
    let error = status::from_message(&error);
    assert_eq!(status::reason_of(&error).as_deref(), Some(reason::STALE));
    assert!(status::is_not_stored(&error));
}

async fn assert_serves_nothing(cluster: &Cluster, store: &str, topic: TopicId) {
    let mut pusher = cluster.pusher(store).await;
    pusher.send(topic, &bodies("rejected", 0..1), AckLevel::Local).await;
    assert_rejected(&mut pusher).await;
    for wait in [Duration::ZERO, SECOND] {
        let error = cluster.try_read(store, topic, 1, wait).await.unwrap_err();
        assert_eq!(status::reason_of(&error).as_deref(), Some(reason::STALE), "{store}");
    }
}

/// Returns `count` bodies of 1,000 bytes.
fn kilobytes(count: u64) -> Vec<String> {
    (0..count).map(|n| format!("{n:1000}")).collect()
}

#[tokio::test(start_paused = true)]
async fn pushes_do_not_stall_during_a_change() {
    let (mut cluster, topic) = one_bucket(MapBuilder::three_datacenters()).await;
    cluster.pusher(ONE).await.push(topic, &bodies("a", 0..1)).await;
    cluster.read_all(SEA, topic, 1).await;
    let mut pusher = cluster.pusher(ONE).await;
    let (done, mut is_done) = tokio::sync::oneshot::channel();
    let pushing = async {
        let mut count = 1;
        while is_done.try_recv().is_err() {
            let began = Instant::now();
            pusher.push(topic, &bodies("a", count..count + 1)).await;
            assert!(began.elapsed() < Duration::from_millis(20), "push {count} took {:?}", began.elapsed());
            count += 1;
            sleep(Duration::from_millis(2)).await;
        }
        count
    };
    let changing = async {
        start_move(&mut cluster, [1, 3], 1 << 20).await;
        cluster.finish_change().await;
        sleep(SECOND).await;
        done.send(()).unwrap();
    };
    let (count, ()) = tokio::join!(pushing, changing);
    for store in cluster.stores() {
        assert_eq!(cluster.read_all(&store, topic, count).await, bodies("a", 0..count), "{store}");
    }
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn copy_of_a_learner_counts_only_after_the_switch() {
    let (mut cluster, topic) = before_switch(one_datacenter(), [1, 3]).await;
    assert_serves_nothing(&cluster, THREE, topic).await;
    cluster.crash(TWO);
    let mut pusher = cluster.pusher(ONE).await;
    pusher.send(topic, &bodies("a", 0..1), AckLevel::Local).await;
    assert!(timeout(SECOND * 3, pusher.results(1)).await.is_err(), "only a learner has the second copy");
    assert_eq!(cluster.stat(THREE, "records_replicated"), 1.0);
    switch(&mut cluster, &[]).await;
    assert!(matches!(pusher.results(1).await[..], [(1, Kind::Stored(_))]));
}

#[tokio::test(start_paused = true)]
async fn leavers_are_drained_once_their_last_records_are_ordered() {
    let (mut cluster, topic) = before_switch(MapBuilder::three_datacenters(), [3, 4]).await;
    cluster.machines.cut_off("nyc");
    [THREE, FOUR].into_iter().for_each(|store| cluster.crash(store));
    cluster.pusher(ONE).await.push(topic, &bodies("a", 0..5)).await;
    let mut reader = cluster.reader(ONE).await;
    reader.request(1, topic, 1, true).await;
    sleep(SECOND).await;
    switch(&mut cluster, &[]).await;
    let released = reader.next_result().await.1.unwrap_err();
    assert_eq!(status::reason_of(&released).as_deref(), Some(reason::STALE));
    assert_serves_nothing(&cluster, ONE, topic).await;
    assert!(!cluster.poll(ONE).await.drained && !cluster.poll(TWO).await.drained);

    // Only a leaver that has not written the records can provide them now.
    cluster.crash(ONE);
    cluster.network.heal_all();
    assert_eq!(cluster.read_all(SEA, topic, 5).await, bodies("a", 0..5));
    for store in [ONE, THREE, FOUR] {
        cluster.start(store).await;
    }
    cluster.finish_change().await;
    assert_eq!(cluster.read_all(FOUR, topic, 5).await, bodies("a", 0..5));
}

#[tokio::test(start_paused = true)]
async fn switch_is_learned_from_a_peer_and_survives_a_restart() {
    let (mut cluster, topic) = before_switch(MapBuilder::three_datacenters(), [3, 4]).await;
    let old_map = cluster.map.clone();
    cluster.machines.cut_off("nyc");
    let began = Instant::now();
    switch(&mut cluster, &[TWO, THREE, FOUR]).await;
    sleep(Duration::from_millis(20)).await;
    cluster.pusher(THREE).await.push(topic, &bodies("a", 0..1)).await;
    assert!(began.elapsed() < Duration::from_millis(40), "{:?}", began.elapsed());
    for store in [TWO, THREE, FOUR] {
        wait_for_map(&cluster, store).await;
    }

    [ONE, TWO, THREE, FOUR].into_iter().for_each(|store| cluster.crash(store));
    cluster.map = old_map;
    cluster.start(TWO).await;
    assert_serves_nothing(&cluster, TWO, topic).await;
    cluster.crash(TWO);
    cluster.start(THREE).await;
    cluster.start(FOUR).await;
    cluster.pusher(FOUR).await.push(topic, &bodies("a", 1..2)).await;
}

#[tokio::test(start_paused = true)]
async fn stores_with_different_maps_replicate() {
    let (mut cluster, topic) = one_bucket(MapBuilder::three_datacenters()).await;
    let target = cluster.placement("nyc", |_| vec![1, 3]);
    cluster.set_map_except(cluster.map.start(target, 0, 1 << 20).unwrap(), &[TWO, MCI]).await;
    cluster.machines.cut_off("sea");
    cluster.restart(&[ONE]).await;
    cluster.pusher(TWO).await.push(topic, &bodies("a", 0..5)).await;
    for store in [ONE, TWO, MCI] {
        assert_eq!(cluster.read_all(store, topic, 5).await, bodies("a", 0..5), "{store}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_replica_rejects_the_rest_of_a_stream_that_it_has_rejected() {
    let (mut cluster, topic) = before_switch(MapBuilder::three_datacenters(), [1, 3]).await;
    let mut pusher = cluster.pusher(THREE).await;
    pusher.send_in_stream(topic, "first", 7).await;
    assert_rejected(&mut pusher).await;
    switch(&mut cluster, &[]).await;
    wait_for_map(&cluster, THREE).await;
    pusher.send_in_stream(topic, "second", 7).await;
    assert_rejected(&mut pusher).await;
    pusher.send_in_stream(topic, "another stream", 8).await;
    pusher.send_in_stream(topic, "no stream", 0).await;
    assert_eq!(cluster.read_all(ONE, topic, 2).await, ["another stream", "no stream"]);
}

#[tokio::test(start_paused = true)]
async fn store_that_regains_a_bucket_continues_its_log_ordinals() {
    let (mut cluster, topic) =
        Cluster::with_topic(MapBuilder::three_datacenters().buckets(2).groups(1, 1)).await;
    let moving = TopicName::new("t").unwrap().bucket(2);
    for round in 0..2_u8 {
        let mut pusher = cluster.pusher(TWO).await;
        let stored = pusher.push(topic, &bodies("a", 0..1)).await;
        assert_eq!(stored[0].log.ordinal.0, u32::from(round) + 1);
        let payload = large::payload(round, 250);
        let _upload = large::push(&cluster, TWO, &mut pusher, topic, &payload, AckLevel::Ordered).await;
        let (_, Kind::Ordered(ordered)) = pusher.results(2).await.remove(1) else { panic!("not ordered") };
        for sibling in [3, 2] {
            let stores = |bucket: Bucket| if bucket == moving { vec![1, sibling] } else { vec![2, 3] };
            cluster.start_change(cluster.placement("nyc", stores)).await;
            cluster.finish_change().await;
        }
        assert_eq!(large::read(&cluster, TWO, topic, ordered.message_id).await.unwrap(), payload);
    }
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn old_records_are_copied_once_locally_at_the_rate_limit() {
    for is_closed in [false, true] {
        let (mut cluster, topic) = one_bucket(MapBuilder::three_datacenters()).await;
        cluster.pusher(ONE).await.push(topic, &kilobytes(200)).await;
        for store in cluster.stores() {
            cluster.read_all(&store, topic, 200).await;
        }
        if is_closed {
            cluster.groups.close_all();
        }
        sleep(SECOND).await;
        let (wan_bytes, began) = (cluster.wan_bytes(), Instant::now());
        start_move(&mut cluster, [1, 3], 10_000).await;
        cluster.wait_for_phase().await;
        let seconds = began.elapsed().as_secs();
        assert!((19..26).contains(&seconds), "closed: {is_closed}, {seconds} s");
        assert_eq!(cluster.wan_bytes(), wan_bytes);
    }
}

#[tokio::test(start_paused = true)]
async fn learner_catches_up_with_pushes_above_the_rate_limit() {
    let (mut cluster, topic) = one_bucket(MapBuilder::three_datacenters()).await;
    let mut pusher = cluster.pusher(ONE).await;
    pusher.push(topic, &kilobytes(20)).await;
    start_move(&mut cluster, [1, 3], 10_000).await;
    sleep(SECOND).await;
    for _ in 0..5 {
        pusher.push(topic, &kilobytes(100)).await;
        sleep(SECOND).await;
    }
    assert_eq!(cluster.stat(THREE, "records_replicated"), 520.0);
}

#[tokio::test(start_paused = true)]
async fn chunks_follow_the_current_rate_limit() {
    let (mut cluster, topic) = one_bucket(MapBuilder::three_datacenters()).await;
    let (mut pusher, payload) = (cluster.pusher(ONE).await, large::payload(1, 5_000));
    let _upload = large::push(&cluster, ONE, &mut pusher, topic, &payload, AckLevel::Everywhere).await;
    pusher.results(3).await;
    sleep(SECOND).await;
    let sent = |cluster: &Cluster| -> f64 {
        cluster.stores().iter().map(|store| cluster.stat(store, "payload_bytes_sent")).sum()
    };
    let before = sent(&cluster);
    // A chunk takes ten seconds at this rate, so its stream needs heartbeats.
    start_move(&mut cluster, [1, 3], 10).await;
    sleep(SECOND * 100).await;
    assert!((100.0..=1_100.0).contains(&(sent(&cluster) - before)), "{}", sent(&cluster) - before);
    assert!(!cluster.poll(THREE).await.complete);
    cluster.set_map(cluster.map.set_rate(1 << 20).unwrap().unwrap()).await;
    cluster.advance_to(Some(Phase::Drain)).await;
    assert_eq!(sent(&cluster) - before, 5_000.0, "no chunk was sent twice");
    wait_for_map(&cluster, THREE).await;
    assert_eq!(large::read(&cluster, THREE, topic, 1).await.unwrap(), payload);
}

#[tokio::test(start_paused = true)]
async fn learner_pauses_while_its_disk_is_nearly_full() {
    let (mut cluster, topic) = one_bucket(MapBuilder::three_datacenters()).await;
    cluster.pusher(ONE).await.push(topic, &kilobytes(200)).await;
    start_move(&mut cluster, [1, 3], 20_000).await;
    cluster.disk(THREE).set_fill(DiskFill { used_bytes: 950_000, capacity_bytes: 1_000_000 });
    eventually(LONG, "the pause", async || cluster.poll(THREE).await.copy_paused.then_some(())).await;
    sleep(SECOND).await;
    let progress = |cluster: &Cluster| {
        let sent: f64 = [ONE, TWO].iter().map(|store| cluster.stat(store, "replication_bytes_sent")).sum();
        (cluster.stat(THREE, "records_replicated"), sent)
    };
    let paused = progress(&cluster);
    sleep(LONG * 2).await;
    assert!(paused.0 < 200.0 && progress(&cluster) == paused, "{paused:?}");
    cluster.disk(THREE).set_fill(DiskFill { used_bytes: 500_000, capacity_bytes: 1_000_000 });
    cluster.finish_change().await;
    assert_eq!(cluster.read_all(THREE, topic, 200).await, kilobytes(200));
}

#[tokio::test(start_paused = true)]
async fn everywhere_follows_the_list_of_datacenters() {
    let (mut cluster, topic) = one_bucket(MapBuilder::three_datacenters()).await;
    // The first datacenter leaves, so that the indexes of the others change.
    let mut target = cluster.map.placement().to_placement();
    target.remove_datacenter(&"nyc".into());
    cluster.start_change(target).await;
    cluster.advance_to(Some(Phase::Vote)).await;
    cluster.wait_for_phase().await;
    cluster.machines.cut_off("nyc");
    cluster.move_leaders("mci");
    let mut pusher = cluster.pusher(MCI).await;
    pusher.send(topic, &bodies("a", 0..1), AckLevel::Everywhere).await;
    assert_eq!(pusher.results(2).await.len(), 2);
    assert!(timeout(SECOND * 3, pusher.results(1)).await.is_err(), "nyc still counts");
    switch(&mut cluster, &[]).await;
    let (_, Kind::Everywhere(everywhere)) = pusher.results(1).await.remove(0) else {
        panic!("not everywhere")
    };
    assert_eq!(everywhere.datacenters, ["mci", "sea"]);
    cluster.network.heal_all();
    cluster.finish_change().await;
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn new_datacenter_fetches_each_record_once_and_counts_after_the_switch() {
    let (mut cluster, topic) = one_bucket(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    pusher.push(topic, &kilobytes(500)).await;
    let target =
        MapBuilder::with_datacenters(&["nyc", "mci"]).round_trips(30).build().placement().to_placement();
    cluster.set_map(cluster.map.start(target, 0, 100_000).unwrap()).await;
    cluster.advance_to(Some(Phase::Vote)).await;
    cluster.wait_for_phase().await;
    assert!((500_000.0..600_000.0).contains(&cluster.wan_bytes()), "{}", cluster.wan_bytes());
    cluster.machines.cut_off("mci");
    pusher.send(topic, &bodies("a", 0..1), AckLevel::Everywhere).await;
    assert_eq!(pusher.results(3).await.len(), 3);
    switch(&mut cluster, &[]).await;
    wait_for_map(&cluster, ONE).await;
    pusher.send(topic, &bodies("a", 1..2), AckLevel::Everywhere).await;
    assert!(timeout(SECOND * 3, pusher.results(3)).await.is_err(), "mci counts now");
    cluster.network.heal_all();
    while !pusher.results(1).await.iter().any(|(_, kind)| matches!(kind, Kind::Everywhere(_))) {}
}
