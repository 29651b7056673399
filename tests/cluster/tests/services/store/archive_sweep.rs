//! The deletion, repair and erasure of archived objects.

use std::sync::{Arc, Mutex};

use trunkline_api::admin_v1::ArchiveReport;
use trunkline_testkit::objects::{Outage, Request, url_of};
use trunkline_types::archive::{ArchiveState, ObjectDigest, ObjectName};
use trunkline_types::{ClusterId, MessageId};
use trunkline_wire::internal::ConfirmSweepRequest;
use trunkline_wire::internal::replication_service::CONFIRM_SWEEP;

use super::*;

pub(super) const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];
pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const DAY: Duration = Duration::from_secs(86_400);
/// A store relies on a marker for a minute.
pub(super) const MARKER_TIMEOUT: Duration = Duration::from_secs(120);
const MESSAGES: u64 = 12;

pub(super) fn archived_at_once() -> TopicOptions {
    TopicOptions { local_retention_age: SECOND.try_into().ok(), ..TopicOptions::default() }
}

/// Returns bodies of which about three fill an object.
pub(super) fn large_bodies(range: std::ops::Range<u64>) -> Vec<String> {
    bodies(&"x".repeat(6_000), range)
}

pub(super) fn state(cluster: &Cluster, topic: TopicId) -> ArchiveState {
    cluster.groups.topic(topic).unwrap().archive()
}

pub(super) fn report(cluster: &Cluster, store: &str) -> ArchiveReport {
    cluster.nodes[store].status().archive.unwrap_or_default()
}

pub(super) fn names(cluster: &Cluster, datacenter: &str) -> Vec<ObjectName> {
    cluster.objects().of(datacenter).names(cluster.map.cluster)
}

pub(super) fn total(cluster: &Cluster, metric: &str) -> f64 {
    let running = cluster.stores().into_iter().filter(|store| cluster.is_alive(store));
    running.map(|store| cluster.stat(&store, metric)).sum()
}

pub(super) async fn until(timeout: Duration, description: &str, mut condition: impl FnMut() -> bool) {
    eventually(timeout, description, async || condition().then_some(())).await;
}

/// Creates a topic, and waits until [`MESSAGES`] of it are archived.
async fn archived_topic(cluster: &Cluster, name: &str, options: &TopicOptions) -> TopicId {
    let topic = cluster.groups.create_with(name, options);
    cluster.pusher(NYC).await.push(topic, &large_bodies(0..MESSAGES)).await;
    until(LONG, "the messages to be archived", || state(cluster, topic).below.0 > MESSAGES).await;
    topic
}

/// Waits until each of the `datacenters` has the same objects, and as many as `store` has rows. Returns them.
async fn settled(cluster: &Cluster, store: &str, datacenters: &[&str]) -> Vec<ObjectName> {
    eventually(LONG, "the locations to have exactly the committed objects", async || {
        let found = names(cluster, datacenters[0]);
        let are_same = datacenters.iter().all(|other| names(cluster, other) == found);
        (are_same && found.len() as u64 == report(cluster, store).objects).then_some(found)
    })
    .await
}

/// Waits until `store` has begun and ended a pass.
async fn after_pass(cluster: &Cluster, store: &str) {
    let before = cluster.stat(store, "sweep_passes");
    until(LONG, "two passes", || cluster.stat(store, "sweep_passes") >= before + 2.0).await;
}

/// Waits until `store` has a bucket that it cannot finish.
async fn after_stall(cluster: &Cluster, store: &str) {
    until(LONG, "the sweep to stall", || cluster.stat(store, "sweep_pending_age_seconds") >= 6.0).await;
}

/// Reads the messages from the ID `from` on, through a store whose cache is empty and which can reach only its own location.
async fn assert_intact(cluster: &mut Cluster, store: &str, topic: TopicId, from: u64) {
    cluster.restart(&[store]).await;
    cluster.objects().cut_off(&cluster.node(store).datacenter.0);
    let mut read = Vec::new();
    while from + (read.len() as u64) <= MESSAGES {
        let next =
            async || cluster.try_read(store, topic, from + read.len() as u64, Duration::ZERO).await.ok();
        let more = bodies_of(&eventually(LONG, "a read", next).await);
        assert!(!more.is_empty());
        read.extend(more);
    }
    assert!(read == large_bodies(from - 1..MESSAGES), "the messages differ");
    cluster.objects().reconnect();
}

fn stray(topic: TopicId, serial: u64, last: u64) -> ObjectName {
    ObjectName { topic, serial, last: MessageId(last), digest: ObjectDigest([7; 16]) }
}

#[tokio::test(start_paused = true)]
async fn expired_objects_and_those_of_deleted_topics_are_deleted_everywhere() {
    let mut cluster = Cluster::archiving(one_store_each()).await;
    let (kept, deleted) = (
        archived_topic(&cluster, "a", &archived_at_once()).await,
        archived_topic(&cluster, "b", &archived_at_once()).await,
    );
    let before = settled(&cluster, NYC, &DATACENTERS).await;
    let first = *before.iter().filter(|name| name.topic == kept).min_by_key(|name| name.last).unwrap();
    cluster.groups.trim(kept, first.last.0 + 1);
    cluster.groups.delete_topic(deleted);
    let expected = Vec::from_iter(before.into_iter().filter(|name| name.topic == kept && *name != first));
    until(LONG, "the deletions", || DATACENTERS.iter().all(|at| names(&cluster, at) == expected)).await;
    assert_intact(&mut cluster, SEA, kept, first.last.0 + 1).await;

    // A PUT can take effect long after the topic has been purged.
    let late = stray(deleted, 99, 5);
    cluster.objects().of("sea").insert(&late.path(cluster.map.cluster), "late".into());
    until(LONG, "the late object to be deleted", || names(&cluster, "sea") == expected).await;
}

#[tokio::test(start_paused = true)]
async fn objects_without_proof_and_foreign_paths_are_kept() {
    let cluster = Cluster::archiving(one_store_each()).await;
    let topic = archived_topic(&cluster, "t", &archived_at_once()).await;
    let (id, location) = (cluster.map.cluster, cluster.objects().of("nyc"));
    let garbage = stray(topic, 0, 500);
    let kept = [
        stray(topic, 1_000, 500).path(id),
        stray(TopicId::new(777, topic.bucket()), 0, 5).path(id),
        format!("{}.tmp", garbage.path(id)),
        garbage.path(ClusterId(id.0 + 1)),
    ];
    kept.iter().chain([&garbage.path(id)]).for_each(|path| location.insert(path, "x".into()));
    after_pass(&cluster, NYC).await;
    assert_eq!(location.get(&garbage.path(id)), None);
    assert!(kept.iter().all(|path| location.get(path).is_some()));
    assert_eq!(cluster.stat(NYC, "sweep_unknown_objects"), 1.0);
}

#[tokio::test(start_paused = true)]
async fn slow_upload_is_committed_although_passes_find_its_objects() {
    let mut cluster = Cluster::archiving_with(one_store_each(), |options, _| {
        options.archive.sweep_interval = SECOND;
        options.archive.object_bytes = ByteSize::mib(1);
    })
    .await;
    until(LONG, "the markers", || report(&cluster, SEA).filled_in > 0).await;
    cluster.objects().of("sea").set_latency(4 * SECOND);
    let topic = cluster.groups.create_with("t", &archived_at_once());
    cluster.pusher(NYC).await.push(topic, &large_bodies(0..MESSAGES)).await;
    until(4 * LONG, "the messages to be archived", || state(&cluster, topic).below.0 > MESSAGES).await;
    assert!(
        total(&cluster, "sweep_abandoned_uploads") > 0.0,
        "the upload must have been slower than the wait"
    );
    cluster.objects().of("sea").heal();
    settled(&cluster, NYC, &DATACENTERS).await;
    assert_intact(&mut cluster, NYC, topic, 1).await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_upload_is_deleted_only_after_its_serial_is_used_up() {
    let cluster = Cluster::archiving(one_store_each()).await;
    let topic = cluster.groups.create_topic("t");
    let (groups, serials) = (cluster.groups.clone(), Arc::new(Mutex::new(Vec::new())));
    let seen = serials.clone();
    cluster.objects().watch_deletions(move |_| {
        seen.lock().unwrap().push(groups.topic(topic).unwrap().archive().next_serial)
    });
    cluster.objects().of("mci").insert(&stray(topic, 0, 5).path(cluster.map.cluster), "x".into());
    until(LONG, "the object to be deleted", || names(&cluster, "mci").is_empty()).await;
    assert_eq!(*serials.lock().unwrap(), [1]);
}

#[tokio::test(start_paused = true)]
async fn locations_have_exactly_the_committed_objects_after_faults_and_a_deletion_during_an_upload() {
    let mut cluster = Cluster::archiving(one_store_each()).await;
    until(LONG, "the markers", || report(&cluster, SEA).filled_in > 0).await;
    let [nyc, mci, sea] = DATACENTERS.map(|name| cluster.objects().of(name));
    nyc.set_listing_lag(3 * SECOND);
    mci.lose_responses(3);
    sea.apply_puts_late(1, 4 * SECOND);
    let [kept, deleted] = ["a", "b"].map(|name| cluster.groups.create_with(name, &archived_at_once()));
    for topic in [kept, deleted] {
        cluster.pusher(NYC).await.push(topic, &large_bodies(0..MESSAGES)).await;
    }
    let has_both =
        || [kept, deleted].iter().all(|id| names(&cluster, "nyc").iter().any(|name| name.topic == *id));
    until(LONG, "failed uploads", has_both).await;
    cluster.groups.delete_topic(deleted);
    [nyc, mci, sea].iter().for_each(trunkline_testkit::MemoryLocation::heal);
    until(LONG, "the messages to be archived", || state(&cluster, kept).below.0 > MESSAGES).await;
    for store in [NYC, MCI, SEA] {
        after_pass(&cluster, store).await;
    }
    let found = names(&cluster, "nyc");
    assert!(found.iter().all(|name| name.topic == kept));
    assert_eq!(found.len() as u64, report(&cluster, NYC).objects);
    assert_eq!([names(&cluster, "mci"), names(&cluster, "sea")], [found.clone(), found]);
    assert_intact(&mut cluster, SEA, kept, 1).await;
}

#[tokio::test(start_paused = true)]
async fn nothing_is_deleted_until_every_datacenter_that_is_not_lost_has_the_proof() {
    let mut cluster = Cluster::archiving(one_store_each()).await;
    let topic = archived_topic(&cluster, "t", &archived_at_once()).await;
    let before = settled(&cluster, NYC, &DATACENTERS).await;
    // The store of sea still responds to the others, but gets no events.
    for voter in DATACENTERS.map(|datacenter| format!("{datacenter}-message-id-1")) {
        cluster.network.cut(&Side::node(SEA), &Side::node(&voter));
    }
    cluster.groups.trim(topic, MESSAGES + 1);
    after_stall(&cluster, NYC).await;
    assert!(DATACENTERS.iter().all(|at| names(&cluster, at) == before));

    cluster.set_map(cluster.map.set_lost(&"sea".into(), true).unwrap().unwrap()).await;
    until(LONG, "the deletions", || names(&cluster, "nyc").is_empty()).await;
    assert_eq!(names(&cluster, "sea"), before);
}

#[tokio::test(start_paused = true)]
async fn store_without_its_index_deletes_nothing_and_reports_no_filled_location() {
    let mut cluster = Cluster::archiving(one_store_each()).await;
    let topic = archived_topic(&cluster, "t", &archived_at_once()).await;
    let before = settled(&cluster, NYC, &DATACENTERS).await;
    let group = cluster.groups.group_of(topic);
    cluster.groups.drop_events_through(group, cluster.consensus.committed(group));
    for other in [NYC, MCI] {
        cluster.network.cut(&Side::node(SEA), &Side::node(other));
    }
    let traffic = cluster.objects().of("sea").traffic();
    cluster.replace(SEA).await;
    after_stall(&cluster, SEA).await;
    let objects = before.iter().map(ObjectName::to_string).collect();
    let request = ConfirmSweepRequest { envelope: Some(cluster.envelope()), objects, ..Default::default() };
    let refused = cluster.call(SEA, CONFIRM_SWEEP, &request).await.unwrap_err();
    assert!(refused.message().contains("copying its index"), "{refused:?}");
    assert_eq!(report(&cluster, SEA).filled_in, 0);

    cluster.network.heal_all();
    until(LONG, "the location to count as filled", || report(&cluster, SEA).filled_in >= cluster.map.cutover)
        .await;
    assert_eq!(cluster.objects().of("sea").traffic().deletes, traffic.deletes);
    assert_eq!(names(&cluster, "sea"), before);
}

#[tokio::test(start_paused = true)]
async fn sibling_sweeps_only_while_the_first_replica_is_down() {
    let mut cluster = Cluster::archiving(one_datacenter().buckets(1).groups(1, 1)).await;
    let topic = archived_topic(&cluster, "t", &archived_at_once()).await;
    let replicas = trunkline_placement::replicas(&cluster.map, topic.bucket());
    let (first, sibling) = (replicas[0].name.clone(), replicas[1].name.clone());
    after_pass(&cluster, &sibling).await;
    assert!(report(&cluster, &sibling).filled_in > 0);
    assert!(cluster.stat(&first, "sweep_verified_blocks") > 0.0);
    assert_eq!(cluster.stat(&sibling, "sweep_verified_blocks"), 0.0);
    cluster.crash(&first);
    cluster.groups.trim(topic, MESSAGES + 1);
    until(LONG, "the deletions", || names(&cluster, "nyc").is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn missing_truncated_and_corrupt_objects_are_repaired() {
    let cluster = Cluster::archiving(one_store_each()).await;
    archived_topic(&cluster, "t", &archived_at_once()).await;
    let found = settled(&cluster, NYC, &DATACENTERS).await;
    let paths = Vec::from_iter(found.iter().map(|name| name.path(cluster.map.cluster)));
    let [nyc, mci, sea] = DATACENTERS.map(|name| cluster.objects().of(name));
    nyc.remove(&paths[0]);
    // The nearest other copy is damaged too, and must not be copied.
    mci.corrupt(&paths[0], 10);
    nyc.insert(&paths[1], nyc.get(&paths[1]).unwrap().slice(1..));
    nyc.corrupt(&paths[2], 10);
    let is_repaired = |path: &String| nyc.get(path) == sea.get(path) && mci.get(path) == sea.get(path);
    until(10 * LONG, "the repairs", || paths.iter().all(is_repaired)).await;
    assert_eq!(report(&cluster, NYC).damaged_objects, 0);
}

#[tokio::test(start_paused = true)]
async fn damage_that_a_read_finds_is_repaired_before_the_next_pass() {
    let cluster =
        Cluster::archiving_with(one_store_each(), |options, _| options.archive.sweep_interval = DAY).await;
    let topic = archived_topic(&cluster, "t", &archived_at_once()).await;
    let (location, found) = (cluster.objects().of("sea"), names(&cluster, "sea"));
    let paths = Vec::from_iter(found.iter().map(|name| name.path(cluster.map.cluster)));
    paths.iter().for_each(|path| location.corrupt(path, 10));
    until(LONG, "the rows", || report(&cluster, SEA).objects == report(&cluster, NYC).objects).await;
    after_local_trim(&cluster, SEA).await;
    assert!(cluster.read_all(SEA, topic, MESSAGES).await == large_bodies(0..MESSAGES));
    let is_repaired = |path: &String| location.get(path) == cluster.objects().of("nyc").get(path);
    until(LONG, "the repairs", || paths.iter().all(is_repaired)).await;
}

/// Waits until `store` serves all messages from objects.
async fn after_local_trim(cluster: &Cluster, store: &str) {
    until(LONG, "the purge", || cluster.stat(store, "records_purged") >= MESSAGES as f64).await;
}

#[tokio::test(start_paused = true)]
async fn object_that_is_intact_nowhere_is_reported_until_it_expires() {
    let cluster = Cluster::archiving(one_store_each()).await;
    let topic = archived_topic(&cluster, "t", &archived_at_once()).await;
    let lost = settled(&cluster, NYC, &DATACENTERS).await[0];
    cluster.objects().of("sea").set_outage_of(Request::Get, Some(Outage::Unavailable));
    DATACENTERS.iter().for_each(|at| drop(cluster.objects().of(at).remove(&lost.path(cluster.map.cluster))));
    after_stall(&cluster, NYC).await;
    assert_eq!((report(&cluster, NYC).damaged_objects, report(&cluster, NYC).filled_in), (0, 0));
    cluster.objects().of("sea").heal();
    until(LONG, "the report", || report(&cluster, NYC).damaged_objects == 1).await;
    cluster.groups.trim(topic, lost.last.0 + 1);
    let is_healthy = |report: ArchiveReport| report.damaged_objects == 0 && report.filled_in > 0;
    until(LONG, "the report to end", || is_healthy(report(&cluster, NYC))).await;
}

#[tokio::test(start_paused = true)]
async fn emptied_location_gets_its_marker_and_its_objects_back() {
    let mut cluster = Cluster::archiving(one_store_each()).await;
    let topic = archived_topic(&cluster, "t", &archived_at_once()).await;
    settled(&cluster, NYC, &DATACENTERS).await;
    let location = cluster.objects().of("sea");
    let before = location.paths();
    location.empty();
    until(MARKER_TIMEOUT, "the refill", || location.paths() == before).await;
    assert_intact(&mut cluster, SEA, topic, 1).await;
}

#[tokio::test(start_paused = true)]
async fn directory_without_its_marker_is_left_to_the_operator() {
    let mut cluster = Cluster::archiving(one_store_each()).await;
    let topic = archived_topic(&cluster, "t", &archived_at_once()).await;
    let (directory, garbage) =
        (cluster.objects().location("/mnt/sea"), stray(topic, 0, 500).path(cluster.map.cluster));
    directory.insert(&garbage, "x".into());
    let urls = BTreeMap::from([("sea".into(), "/mnt/sea".to_owned())]);
    cluster.set_map(cluster.map.set_locations(&urls, &[]).unwrap().unwrap()).await;
    after_stall(&cluster, SEA).await;
    assert_eq!((directory.paths(), report(&cluster, SEA).filled_in), (vec![garbage], 0));
}

#[tokio::test(start_paused = true)]
async fn new_location_is_filled_from_the_previous_one_before_any_store_reports_it() {
    let builder = one_datacenter().buckets(4).groups(2, 1);
    let mut cluster =
        Cluster::archiving_with(builder, |options, _| options.archive.sweep_interval = DAY).await;
    let topic = archived_topic(&cluster, "t", &archived_at_once()).await;
    let (old, new) = (cluster.objects().of("nyc"), cluster.objects().of("new"));
    for name in ["keys/first", "marker"] {
        let path = format!("{}/{name}", cluster.map.cluster);
        new.insert(&path, old.get(&path).unwrap());
    }
    new.set_outage_of(Request::Put, Some(Outage::Unavailable));
    let urls = BTreeMap::from([("nyc".into(), url_of("new"))]);
    cluster.set_map(cluster.map.set_locations(&urls, &[]).unwrap().unwrap()).await;
    let is_filled = |store| report(&cluster, store).filled_in >= cluster.map.cutover;
    after_stall(&cluster, ONE).await;
    assert!(!is_filled(ONE) && !is_filled(TWO));
    new.heal();
    until(LONG, "both stores to report", || is_filled(ONE) && is_filled(TWO)).await;
    assert_eq!(new.paths(), old.paths());
    cluster.set_map(cluster.map.finish_filling(&[&"nyc".into()])).await;
    assert_intact(&mut cluster, ONE, topic, 1).await;
}

#[tokio::test(start_paused = true)]
async fn datacenter_that_was_declared_lost_gets_the_objects_that_it_has_missed() {
    let mut cluster = Cluster::archiving(one_store_each()).await;
    until(LONG, "the markers", || report(&cluster, SEA).filled_in > 0).await;
    cluster.crash(SEA);
    cluster.set_map(cluster.map.set_lost(&"sea".into(), true).unwrap().unwrap()).await;
    let topic = archived_topic(&cluster, "t", &archived_at_once()).await;
    assert_eq!(names(&cluster, "sea"), []);
    cluster.start(SEA).await;
    cluster.set_map(cluster.map.set_lost(&"sea".into(), false).unwrap().unwrap()).await;
    until(LONG, "the refill", || report(&cluster, SEA).filled_in >= cluster.map.cutover).await;
    assert_eq!(names(&cluster, "sea"), settled(&cluster, NYC, &["nyc", "mci"]).await);
    assert_intact(&mut cluster, SEA, topic, 1).await;
}

const DEADLINE: Duration = Duration::from_secs(32);

async fn erasing_cluster() -> Cluster {
    Cluster::archiving_with(one_store_each(), |options, objects| {
        options.archive.sweep_interval = DAY;
        objects.set_erasure_deadline(DEADLINE);
    })
    .await
}

/// Trims the first message of an idle topic. Returns the topic, and the object that has that message.
async fn trim_inside_first_object(cluster: &Cluster) -> (TopicId, ObjectName) {
    let topic = archived_topic(cluster, "t", &archived_at_once()).await;
    let first = settled(cluster, NYC, &DATACENTERS).await[0];
    assert!(first.last > MessageId(1));
    cluster.groups.trim(topic, 2);
    (topic, first)
}

#[tokio::test(start_paused = true)]
async fn trimmed_message_of_an_idle_topic_is_erased_within_the_deadline_by_one_rewrite() {
    let mut cluster = erasing_cluster().await;
    let (topic, first) = trim_inside_first_object(&cluster).await;
    let stored = cluster.objects().of("nyc").stored_bytes();
    until(DEADLINE, "the erasure", || DATACENTERS.iter().all(|at| !names(&cluster, at).contains(&first)))
        .await;
    after_pass(&cluster, NYC).await;
    settled(&cluster, NYC, &DATACENTERS).await;
    assert!(cluster.objects().of("nyc").stored_bytes() <= stored - 6_000);
    assert_eq!(total(&cluster, "sweep_rewritten_objects"), 1.0);
    assert_intact(&mut cluster, SEA, topic, 2).await;
}

#[tokio::test(start_paused = true)]
async fn frequent_restarts_do_not_extend_the_deadline() {
    let mut cluster = erasing_cluster().await;
    let (topic, first) = trim_inside_first_object(&cluster).await;
    let trimmed_at = Instant::now();
    while DATACENTERS.iter().any(|at| names(&cluster, at).contains(&first)) {
        assert!(trimmed_at.elapsed() < DEADLINE);
        cluster.restart(&[NYC, MCI, SEA]).await;
        sleep(DEADLINE / 8).await;
    }
    assert_intact(&mut cluster, SEA, topic, 2).await;
}
