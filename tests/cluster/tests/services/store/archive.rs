//! The uploads of old messages to the archive.

use std::ops::Range;

use trunkline_api::Message as _;
use trunkline_api::v1::TopicRestore;
use trunkline_ordering::group::{Entry, Retention};
use trunkline_ports::DiskFill;
use trunkline_testkit::objects::{Outage, Request};
use trunkline_types::MessageId;
use trunkline_types::recovery::{RecoveryNumber, SKIPPED_IDS};
use trunkline_wire::internal::order_service::ARCHIVE;
use trunkline_wire::internal::store_service::{FIND_TIME, READ};
use trunkline_wire::internal::{ArchiveRequest, RestoredRecord, StoreFindTimeRequest};

use super::archive_sweep::{
    DATACENTERS, DAY, MARKER_TIMEOUT, SECOND, archived_at_once, large_bodies, names, report, state, total,
    until,
};
use super::repair::damage_records;
use super::retention::{rows, wait_for_rows};
use super::transactions::Producer;
use super::*;

const STORES: [&str; 3] = [NYC, MCI, SEA];

/// Starts a cluster that sweeps only once, so that abandoned objects stay visible.
async fn start(builder: MapBuilder) -> Cluster {
    with_markers(Cluster::archiving_with(builder, |options, _| options.archive.sweep_interval = DAY).await)
        .await
}

/// Like [`start`], but no replica takes over during a test, and most scans are quick ones.
async fn start_without_takeover() -> Cluster {
    let cluster = Cluster::archiving_with(one_store_each(), |options, _| {
        options.archive.sweep_interval = DAY;
        options.archive.takeover_delay = SECOND * 300;
    })
    .await;
    with_markers(cluster).await
}

async fn with_markers(cluster: Cluster) -> Cluster {
    until(LONG, "the markers", || {
        let locations = cluster.stores().into_iter().map(|store| report(&cluster, &store).locations);
        locations
            .into_iter()
            .all(|all| !all.is_empty() && all.iter().all(|location| location.error.is_empty()))
            && cluster
                .objects()
                .locations()
                .values()
                .all(|at| at.paths().iter().any(|path| path.ends_with("/marker")))
    })
    .await;
    cluster
}

fn kept_local() -> TopicOptions {
    TopicOptions { keep_local: true, ..archived_at_once() }
}

/// Pushes the messages with the IDs after `before`, and waits until all running stores have them.
async fn push(cluster: &Cluster, topic: TopicId, before: Range<u64>) {
    let running = Vec::from_iter(cluster.stores().into_iter().filter(|store| cluster.is_alive(store)));
    cluster.pusher(&running[0]).await.push(topic, &large_bodies(before.clone())).await;
    for store in &running {
        let has_all =
            async || (cluster.describe(store, topic, 0).await.watermark >= before.end).then_some(());
        eventually(LONG, "the messages to be readable", has_all).await;
    }
}

/// Waits until the messages up to the ID `last` are archived, and all running stores know that.
async fn archived(cluster: &Cluster, topic: TopicId, last: u64) {
    until(MARKER_TIMEOUT, &format!("message {last} to be archived"), || state(cluster, topic).below.0 > last)
        .await;
    let running = Vec::from_iter(cluster.stores().into_iter().filter(|store| cluster.is_alive(store)));
    until(LONG, "the stores to agree", || {
        let reports = Vec::from_iter(running.iter().map(|store| report(cluster, store)));
        reports
            .iter()
            .all(|one| one.backlog_bytes == 0 && one.objects > 0 && one.objects == reports[0].objects)
    })
    .await;
}

fn uploads_of(cluster: &Cluster, store: &str, result: &str) -> f64 {
    cluster.nodes[store]
        .metric(&format!("message_store_archive_uploads_total{{result=\"{result}\"}}"))
        .unwrap()
}

fn uploads(cluster: &Cluster, result: &str) -> f64 {
    cluster
        .stores()
        .iter()
        .filter(|store| cluster.is_alive(store))
        .map(|store| uploads_of(cluster, store, result))
        .sum()
}

/// Reads the committed messages from the ID `from` to the end. Retries the reads that fail.
async fn read_from(cluster: &Cluster, store: &str, topic: TopicId, mut from: u64) -> Vec<String> {
    let (mut all, end) = (Vec::new(), cluster.groups.next_id(topic));
    while from < end {
        let read = eventually(LONG, &format!("message {from} at {store}"), async || {
            let read = cluster.try_read(store, topic, from, Duration::ZERO).await.ok()?;
            assert_eq!(read.first_id, from, "no message has expired");
            (read.count() + read.aborted > 0 || read.lost).then_some(read)
        })
        .await;
        all.extend(bodies_of(&read));
        all.extend(read.lost.then(|| "lost".to_owned()));
        from += read.count() + read.aborted + u64::from(read.lost);
    }
    all
}

async fn assert_readable(cluster: &Cluster, store: &str, topic: TopicId, before: Range<u64>) {
    let read = read_from(cluster, store, topic, before.start + 1).await;
    assert!(read == large_bodies(before), "the {} messages at {store} differ", read.len());
}

/// Returns the commit time and the end of the hold of each of `ids`.
async fn times(cluster: &Cluster, topic: TopicId, ids: Range<u64>) -> Vec<(u64, Option<u64>)> {
    let (envelope, id, rows_until) = (Some(cluster.envelope()), ids.start, ids.end - 1);
    let request = StoreFindTimeRequest { envelope, topic_id: topic.0, at_ms: 0, id, rows_until };
    let found =
        eventually(LONG, "the times", async || cluster.call(NYC, FIND_TIME, &request).await.ok()).await;
    let time = |id: u64| found.rows.iter().rfind(|row| row.first_id <= id).unwrap().commit_time_ms;
    let hold = |id: u64| found.holds.iter().find(|hold| (hold.first_id..hold.end_id).contains(&id));
    ids.map(|id| (time(id), hold(id).map(|hold| hold.ended_ms))).collect()
}

#[tokio::test(start_paused = true)]
async fn one_replica_archives_after_the_local_retention_and_frees_all_disks() {
    let cluster =
        start(MapBuilder::three_datacenters().nodes(Role::MessageStore, 2).buckets(1).groups(1, 1)).await;
    let local_retention_age = (SECOND * 8).try_into().ok();
    let topic =
        cluster.groups.create_with("t", &TopicOptions { local_retention_age, ..TopicOptions::default() });
    let started = Instant::now();
    push(&cluster, topic, 0..40).await;
    until(LONG, "the first object", || !names(&cluster, "nyc").is_empty()).await;
    assert!((SECOND * 8..SECOND * 11).contains(&started.elapsed()), "{:?}", started.elapsed());
    archived(&cluster, topic, 40).await;

    let objects = names(&cluster, "nyc");
    assert_eq!(objects.len(), 20, "two messages fit in an object");
    assert!(DATACENTERS.iter().all(|datacenter| names(&cluster, datacenter) == objects));
    let size = |name| cluster.objects().of("nyc").get(name).unwrap().len() as u64;
    let paths = Vec::from_iter(objects.iter().map(|name| name.path(cluster.map.cluster)));
    let bytes: u64 = paths.iter().map(|path| size(path)).sum();
    assert_eq!(total(&cluster, "archive_uploaded_bytes"), bytes as f64);
    assert_eq!(
        cluster.stores().iter().filter(|store| uploads_of(&cluster, store, "committed") > 0.0).count(),
        1
    );
    for store in cluster.stores() {
        wait_for_rows(&cluster, &store, "records", 0).await;
        assert_eq!(
            (report(&cluster, &store).archived_bytes, cluster.stat(&store, "archive_objects")),
            (bytes, 20.0)
        );
        assert_readable(&cluster, &store, topic, 0..40).await;
    }
}

#[tokio::test(start_paused = true)]
async fn local_size_limit_archives_new_messages_and_keeps_the_newest() {
    let cluster = start(one_store_each()).await;
    let options = TopicOptions { local_retention_bytes: 60_000, ..TopicOptions::default() };
    let topic = cluster.groups.create_with("t", &options);
    push(&cluster, topic, 0..40).await;
    archived(&cluster, topic, 26).await;
    assert!(state(&cluster, topic).below.0 <= 31, "{:?}", state(&cluster, topic));
}

#[tokio::test(start_paused = true)]
async fn short_retention_and_short_disk_do_not_wait_for_a_full_scan() {
    let cluster = start_without_takeover().await;
    let short = cluster.groups.create_with("short", &archived_at_once());
    let long = cluster.groups.create_with("long", &TopicOptions::default());
    push(&cluster, long, 0..2).await;
    push(&cluster, short, 0..2).await;
    until(SECOND * 8, "the short retention to apply", || state(&cluster, short).below.0 > 2).await;
    assert_eq!(state(&cluster, long).next_serial, 0);

    for store in STORES {
        cluster.disk(store).set_fill(DiskFill { used_bytes: 9, capacity_bytes: 10 });
    }
    until(SECOND * 5, "the short disk to apply", || state(&cluster, long).below.0 > 2).await;
    for store in STORES {
        cluster.disk(store).set_fill(DiskFill { used_bytes: 1, capacity_bytes: 10 });
    }
    sleep(SECOND * 5).await;
    let objects = names(&cluster, "nyc").len() as u64;
    assert_eq!(STORES.map(|store| report(&cluster, store).objects), [objects; 3], "quick scans count all");
}

#[tokio::test(start_paused = true)]
async fn cluster_without_locations_asks_no_group_and_reports_nothing() {
    let cluster = Cluster::new(one_store_each()).await;
    let topic = cluster.groups.create_with("t", &archived_at_once());
    STORES
        .iter()
        .for_each(|store| cluster.disk(store).set_fill(DiskFill { used_bytes: 9, capacity_bytes: 10 }));
    push(&cluster, topic, 0..400).await;
    sleep(SECOND * 10).await;
    assert!(cluster.voters().all(|voter| voter.requests::<ArchiveRequest>(ARCHIVE.path()).is_empty()));
    assert_eq!((cluster.nodes[NYC].status().archive, rows(&cluster, NYC, "records")), (None, 400));
}

/// Rule 1 of the design.
#[tokio::test(start_paused = true)]
async fn crash_at_any_step_of_an_upload_loses_nothing() {
    let mut cluster = start(one_store_each()).await;
    let topic = cluster.groups.create_with("t", &archived_at_once());
    let location = cluster.objects().of("sea");
    location.set_latency(Duration::from_millis(40));
    // The steps are the marker, the PUTs, the reads of the footers, the proposal and its events.
    for step in 0..12 {
        let (before, gets) = (step * 4, location.traffic().gets);
        let puts = location.traffic().puts;
        push(&cluster, topic, before..before + 4).await;
        let has_begun = || location.traffic().puts > puts || location.traffic().gets > gets;
        crate::harness::until("the upload begins", has_begun).await;
        sleep(Duration::from_millis(step * 35)).await;
        cluster.restart(&STORES).await;
        assert_readable(&cluster, STORES[step as usize % 3], topic, 0..before + 4).await;
        archived(&cluster, topic, before + 4).await;
    }
    for store in STORES {
        cluster.objects().cut_off(&cluster.node(store).datacenter.0);
        assert_readable(&cluster, store, topic, 0..48).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lost_responses_cause_no_second_upload() {
    let cluster = start(one_store_each()).await;
    for voter in cluster.voters() {
        voter.edit_results(ARCHIVE, |_, result| match result {
            Ok(response) if response.committed => Err(Status::unavailable("the response is lost")),
            other => other,
        });
    }
    let topic = cluster.groups.create_with("t", &archived_at_once());
    cluster.objects().of("mci").lose_responses(6);
    push(&cluster, topic, 0..8).await;
    archived(&cluster, topic, 8).await;
    assert_eq!((names(&cluster, "nyc").len(), report(&cluster, NYC).objects), (4, 4));
    until(LONG, "the uploader to notice its commits", || {
        uploads(&cluster, "committed") == state(&cluster, topic).next_serial as f64
    })
    .await;
    assert_eq!(uploads(&cluster, "overtaken"), 0.0);
}

#[tokio::test(start_paused = true)]
async fn new_map_with_the_same_locations_causes_no_second_upload() {
    let mut cluster = start_without_takeover().await;
    let topic = cluster.groups.create_with("t", &archived_at_once());
    cluster.objects().of("sea").set_outage_of(Request::Put, Some(Outage::Refuse));
    push(&cluster, topic, 0..2).await;
    until(LONG, "the upload to begin", || !names(&cluster, "nyc").is_empty()).await;
    let written = names(&cluster, "nyc");
    cluster.set_map(cluster.map.finish_filling(&[])).await;
    sleep(SECOND * 3).await;

    cluster.objects().of("sea").heal();
    archived(&cluster, topic, 2).await;
    assert_eq!(uploads(&cluster, "overtaken"), 0.0);
    assert!(DATACENTERS.iter().all(|datacenter| names(&cluster, datacenter) == written));
}

/// Rule 2 of the design.
#[tokio::test(start_paused = true)]
async fn one_of_several_uploaders_commits_and_none_deletes() {
    let cluster = start(one_store_each()).await;
    let topic = cluster.groups.create_with("t", &archived_at_once());
    let deletes = || DATACENTERS.map(|datacenter| cluster.objects().of(datacenter).traffic().deletes);
    let sea = cluster.objects().of("sea");
    sea.set_outage_of(Request::Put, Some(Outage::Hang));
    push(&cluster, topic, 0..2).await;
    until(LONG, "all replicas to upload", || names(&cluster, "nyc").len() == 3).await;
    let deleted = deletes();
    let has_timed_out = |store: &&str| {
        let failing = report(&cluster, store).locations.into_iter().filter(|at| at.failing_for_seconds >= 40);
        Vec::from_iter(failing.map(|location| location.datacenter)) == ["sea"]
    };
    until(MARKER_TIMEOUT, "many timeouts", || STORES.iter().all(has_timed_out)).await;
    assert_eq!(names(&cluster, "nyc").len(), 3, "retries leave no further objects");
    assert_eq!(state(&cluster, topic).next_serial, 0);

    sea.heal();
    archived(&cluster, topic, 2).await;
    until(MARKER_TIMEOUT, "the others to give up", || uploads(&cluster, "overtaken") == 2.0).await;
    assert_eq!((uploads(&cluster, "committed"), state(&cluster, topic).next_serial), (1.0, 1));
    assert_eq!((names(&cluster, "nyc").len(), deletes()), (3, deleted));
    let works =
        |store: &&str| report(&cluster, store).locations.iter().all(|location| location.error.is_empty());
    until(MARKER_TIMEOUT, "the errors to end on all stores", || STORES.iter().all(works)).await;
    assert_readable(&cluster, SEA, topic, 0..2).await;
}

#[tokio::test(start_paused = true)]
async fn sibling_takes_over_while_the_first_replica_is_down() {
    let mut cluster =
        start(MapBuilder::three_datacenters().nodes(Role::MessageStore, 2).buckets(1).groups(1, 1)).await;
    let topic = cluster.groups.create_with("t", &archived_at_once());
    push(&cluster, topic, 0..2).await;
    archived(&cluster, topic, 2).await;
    let first =
        cluster.stores().into_iter().find(|store| uploads_of(&cluster, store, "committed") > 0.0).unwrap();
    cluster.groups.configure(topic, &kept_local());
    push(&cluster, topic, 2..100).await;
    cluster.crash(&first);
    cluster.groups.configure(topic, &archived_at_once());
    archived(&cluster, topic, 100).await;
    assert_eq!((uploads(&cluster, "overtaken"), names(&cluster, "nyc").len()), (0.0, 50));
}

#[tokio::test(start_paused = true)]
async fn backlog_is_reported_and_nothing_is_written_until_a_missing_datacenter_is_declared_lost() {
    let mut cluster = start(one_store_each()).await;
    let topic = cluster.groups.create_with("t", &archived_at_once());
    cluster.crash(SEA);
    push(&cluster, topic, 0..10).await;
    let bytes: u64 = large_bodies(0..10).iter().map(|body| stored_size(body.len())).sum();
    let asked = || {
        cluster.voters().map(|voter| voter.requests::<ArchiveRequest>(ARCHIVE.path()).len()).sum::<usize>()
    };
    until(LONG, "both stores to be refused several times", || asked() >= 16).await;
    assert_eq!([NYC, MCI].map(|store| report(&cluster, store).backlog_bytes), [bytes; 2]);
    assert_eq!(cluster.stat(MCI, "archive_backlog_bytes"), bytes as f64);
    assert_eq!(names(&cluster, "nyc"), []);

    cluster.set_map(cluster.map.set_lost(&"sea".into(), true).unwrap().unwrap()).await;
    archived(&cluster, topic, 10).await;
    assert_eq!(DATACENTERS.map(|datacenter| names(&cluster, datacenter).len()), [5, 5, 0]);
}

#[tokio::test(start_paused = true)]
async fn replaced_key_archives_nothing_and_is_reported() {
    let cluster = start(one_store_each()).await;
    let topic = cluster.groups.create_with("t", &archived_at_once());
    cluster.objects().keys().set(&["another"]);
    push(&cluster, topic, 0..4).await;
    until(LONG, "every replica to fail", || {
        STORES.iter().all(|store| uploads_of(&cluster, store, "failed") > 0.0)
    })
    .await;
    let failing = || cluster.nodes[MCI].metric("message_store_archive_location_failing{datacenter=\"sea\"}");
    until(LONG, "the report", || failing() == Some(1.0)).await;
    assert!(
        report(&cluster, MCI)
            .locations
            .iter()
            .all(|location| location.error.contains("none of the cluster's"))
    );
    assert_eq!(names(&cluster, "nyc"), []);
}

#[tokio::test(start_paused = true)]
async fn key_that_is_removed_too_early_is_reported_after_a_read() {
    let cluster = start(one_store_each()).await;
    let topic = cluster.groups.create_with("t", &archived_at_once());
    for (keys, ids) in [(&["first"][..], 0..2), (&["first", "second"][..], 2..4)] {
        cluster.objects().keys().set(keys);
        push(&cluster, topic, ids.clone()).await;
        archived(&cluster, topic, ids.end).await;
    }
    cluster.objects().keys().set(&["second"]);
    let reported = async || {
        cluster.try_read(NYC, topic, 1, Duration::ZERO).await.err()?;
        let locations = report(&cluster, NYC).locations;
        locations.into_iter().find(|location| location.error.contains("cannot be decrypted"))
    };
    eventually(LONG, "the report", reported).await;

    cluster.objects().keys().set(&["first", "second"]);
    let is_healthy = || report(&cluster, NYC).locations.iter().all(|location| location.error.is_empty());
    until(LONG, "the report to end", is_healthy).await;
    assert_readable(&cluster, NYC, topic, 0..4).await;
}

/// Rule 7 of the design.
#[tokio::test(start_paused = true)]
async fn objects_count_exactly_the_bytes_of_their_messages_and_failed_uploads_none() {
    let cluster = start(one_store_each()).await;
    let limited = |options| TopicOptions { retention_bytes: 64 << 20, ..options };
    let topic = cluster.groups.create_with("t", &limited(kept_local()));
    let key = |sequence| Some(ProducerSeq { producer: "producer".parse().unwrap(), sequence });
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push_batch(batch(topic, &large_bodies(0..2), key(1))).await;
    // The first record is a duplicate.
    pusher.push_batch(batch(topic, &large_bodies(1..4), key(2))).await;
    let payload = large::payload(1, 20_000);
    let _upload = large::push(&cluster, NYC, &mut pusher, topic, &payload, AckLevel::Ordered).await;
    let size = async || {
        let stats =
            async || cluster.describe(NYC, topic, 0).await.stats.filter(|stats| stats.retained_messages == 5);
        eventually(LONG, "the size", stats).await.retained_bytes
    };
    let before = size().await;
    assert!(before > 50_000);

    cluster.objects().of("sea").set_outage_of(Request::Put, Some(Outage::Refuse));
    cluster.groups.configure(topic, &limited(archived_at_once()));
    until(LONG, "failed uploads of several stores", || names(&cluster, "nyc").len() > 3).await;
    assert_eq!((size().await, report(&cluster, NYC).archived_bytes), (before, 0));
    cluster.objects().of("sea").heal();
    archived(&cluster, topic, 5).await;
    wait_for_rows(&cluster, NYC, "chunks", 0).await;
    assert_eq!((size().await, report(&cluster, NYC).objects), (before, 3));
    assert_eq!(large::read(&cluster, NYC, topic, 5).await.unwrap(), payload);
}

/// Rule 10 of the design.
#[tokio::test(start_paused = true)]
async fn corrupt_batch_is_repaired_or_blocks_the_upload_until_it_is_declared_lost() {
    let mut cluster = start(one_store_each()).await;
    let topic = cluster.groups.create_with("t", &kept_local());
    push(&cluster, topic, 0..9).await;
    // Each store has one of the first three messages damaged, and all have the seventh.
    for (nth, store) in STORES.into_iter().enumerate() {
        damage_records(&mut cluster, store, &[&format!("x-{nth}"), "x-6"], Damage::Flipped).await;
    }
    cluster.groups.configure(topic, &archived_at_once());
    until(MARKER_TIMEOUT, "every replica to fail", || {
        state(&cluster, topic).below.0 >= 5
            && STORES.iter().all(|store| uploads_of(&cluster, store, "failed") > 0.0)
    })
    .await;
    assert!(names(&cluster, "nyc").iter().all(|name| name.last.0 < 7));
    assert!(report(&cluster, NYC).backlog_bytes > 0);

    cluster.groups.configure(topic, &TopicOptions { declared_lost_below: 8, ..archived_at_once() });
    archived(&cluster, topic, 9).await;
    let expected = [large_bodies(0..6), vec!["lost".to_owned()], large_bodies(7..9)].concat();
    assert!(read_from(&cluster, MCI, topic, 1).await == expected, "the messages differ");
}

/// Rule 10 of the design.
#[tokio::test(start_paused = true)]
async fn corrupt_chunk_is_never_archived() {
    let cluster = start(one_store_each()).await;
    let topic = cluster.groups.create_with("t", &kept_local());
    let payload = [vec![1; 300], b"the damaged part".to_vec()].concat();
    let mut pusher = cluster.pusher(NYC).await;
    let _upload = large::push(&cluster, NYC, &mut pusher, topic, &payload, AckLevel::Local).await;
    for store in STORES {
        eventually(LONG, "the payload", async || large::read(&cluster, store, topic, 1).await.ok()).await;
    }
    for store in STORES {
        assert_eq!(cluster.disk(store).damage(family("chunks"), b"the damaged part", Damage::Flipped), 1);
    }
    cluster.groups.configure(topic, &archived_at_once());
    until(LONG, "every replica to fail", || {
        STORES.iter().all(|store| uploads_of(&cluster, store, "failed") > 0.0)
    })
    .await;
    assert_eq!(names(&cluster, "nyc"), []);
    cluster.groups.configure(topic, &TopicOptions { declared_lost_below: 2, ..archived_at_once() });
    archived(&cluster, topic, 1).await;
    assert_eq!(read_from(&cluster, SEA, topic, 1).await, ["lost"]);
}

/// Rule 11 of the design.
#[tokio::test(start_paused = true)]
async fn expiry_frees_the_disks_while_all_locations_hang() {
    let cluster = start(one_store_each()).await;
    let options = TopicOptions { retention_bytes: 200_000, ..archived_at_once() };
    let retention = Retention { age_ms: u64::MAX, bytes: options.retention_bytes, ..Retention::default() };
    let entry =
        Entry::CreateTopic { name: "t".to_owned(), options: vec![options.encode_to_vec()], retention };
    cluster.groups.commit(cluster.map.ordering_group(cluster.groups.bucket_of("t")), &entry);
    let topic = cluster.groups.find("t").unwrap();
    push(&cluster, topic, 0..10).await;
    archived(&cluster, topic, 10).await;
    DATACENTERS.iter().for_each(|datacenter| cluster.objects().of(datacenter).set_outage(Some(Outage::Hang)));
    let puts = cluster.objects().of("nyc").traffic().puts;
    push(&cluster, topic, 10..20).await;
    until(LONG, "an upload to hang", || cluster.objects().of("nyc").traffic().puts > puts).await;
    push(&cluster, topic, 20..200).await;
    until(LONG, "the size limit to apply", || {
        STORES.iter().all(|store| rows(&cluster, store, "records") <= 40)
    })
    .await;
    assert_eq!(state(&cluster, topic).first(), None);

    DATACENTERS.iter().for_each(|datacenter| cluster.objects().of(datacenter).heal());
    archived(&cluster, topic, 200).await;
    assert_readable(&cluster, NYC, topic, state(&cluster, topic).earliest.0 - 1..200).await;
}

/// Rule 19 of the design.
#[tokio::test(start_paused = true)]
async fn restore_of_ten_times_the_disk_succeeds() {
    const DISK_MESSAGES: u64 = 20;
    const MESSAGES: u64 = 10 * DISK_MESSAGES;
    let cluster = start(one_store_each()).await;
    let restore = Some(TopicRestore { first_id: 1, last_id: MESSAGES, ..TopicRestore::default() });
    let options = TopicOptions { restore, ..TopicOptions::default() };
    let partitions = vec![(options.encode_to_vec(), MessageId::FIRST)];
    let entry =
        Entry::RestoreTopic { name: "t".to_owned(), partitions, counter_min: 1, compactions: Vec::new() };
    cluster.groups.commit(cluster.map.ordering_group(cluster.groups.bucket_of("t")), &entry);
    let topic = cluster.groups.find("t").unwrap();
    let has_room = |store: &&str| {
        let used = rows(&cluster, store, "records") as u64;
        cluster
            .disk(store)
            .set_fill(DiskFill { used_bytes: used * 6_000, capacity_bytes: DISK_MESSAGES * 6_000 });
        used < DISK_MESSAGES
    };
    let mut pusher = cluster.pusher(NYC).await;
    for (sequence, body) in (1..).zip(large_bodies(0..MESSAGES)) {
        until(LONG, "room on the disks", || STORES.iter().filter(|store| has_room(store)).count() == 3).await;
        let restored = Some(RestoredRecord { commit_time_ms: sequence * 10, ..RestoredRecord::default() });
        let message = StoredMessage {
            content: Message { payload: body.into(), ..Message::default() },
            properties: RecordProperties { restored, ..RecordProperties::default() },
            producer_seq: Some(ProducerSeq { producer: ProducerId::RESTORE, sequence }),
        };
        pusher.push_batch(StoredBatch::encode(topic, &[message], Compression::Unspecified)).await;
    }
    assert!(state(&cluster, topic).below.0 > MESSAGES - 2 * DISK_MESSAGES);
    assert_readable(&cluster, SEA, topic, 0..MESSAGES).await;
    assert_eq!(cluster.find_time(MCI, topic, 55, 9).await, (6, 90), "the original commit times");
}

#[tokio::test(start_paused = true)]
async fn time_until_the_disk_is_full_is_reported() {
    let cluster = start(one_store_each()).await;
    let (disk, started) = (cluster.disk(NYC), Instant::now());
    until(LONG, "an estimate", || {
        disk.set_fill(DiskFill {
            used_bytes: started.elapsed().as_millis() as u64,
            capacity_bytes: 1_000_000,
        });
        (900..3_000).contains(&report(&cluster, NYC).disk_full_in_seconds)
    })
    .await;
    assert_eq!(
        cluster.stat(NYC, "archive_disk_full_seconds"),
        report(&cluster, NYC).disk_full_in_seconds as f64
    );
    assert_eq!(report(&cluster, MCI).disk_full_in_seconds, 0);
}

#[tokio::test(start_paused = true)]
async fn objects_keep_aborts_holds_and_times_and_end_before_an_open_transaction() {
    let cluster = start(one_store_each()).await;
    let topic = cluster.groups.create_with("t", &kept_local());
    let [mut a, mut b] = [1, 2].map(|id| Producer::new(&cluster, topic, id));
    a.push(&cluster, &["a1"]).await;
    b.push(&cluster, &["b2", "b3"]).await;
    a.push(&cluster, &["a4"]).await;
    sleep(SECOND * 3).await;
    b.abort(&cluster);
    a.commit_with_time(&cluster);
    a.push(&cluster, &["a5"]).await;
    let before = times(&cluster, topic, 1..5).await;
    assert!(before[0].1.is_some() && before[0].0 < before[3].0, "{before:?}");

    cluster.groups.configure(topic, &archived_at_once());
    archived(&cluster, topic, 4).await;
    wait_for_rows(&cluster, NYC, "records", 1).await;
    assert_eq!((state(&cluster, topic).below.0, times(&cluster, topic, 1..5).await), (5, before));
    a.abort(&cluster);
    archived(&cluster, topic, 5).await;
    assert_eq!(read_from(&cluster, NYC, topic, 1).await, ["a1", "a4"]);
    let envelope = Some(cluster.envelope());
    let request =
        ReadRequest { envelope, topic_id: topic.0, from: 2, uncommitted: true, ..Default::default() };
    assert_eq!(bodies_of(&cluster.call(NYC, READ, &request).await.unwrap())[..3], ["b2", "b3", "a4"]);
}

#[tokio::test(start_paused = true)]
async fn trims_that_overtake_each_read_neither_stop_the_upload_nor_change_times() {
    let mut cluster = start(one_store_each()).await;
    let topic = cluster.groups.create_with("t", &kept_local());
    let mut pusher = cluster.pusher(NYC).await;
    for nth in 0..20 {
        pusher.push_batch(batch(topic, &bodies("m", nth * 100..nth * 100 + 100), None)).await;
    }
    let before = times(&cluster, topic, 1..2_001).await;
    for store in STORES {
        cluster.read_all(store, topic, 2_000).await;
        cluster.disk(store).limit_bandwidth(40_000);
    }
    cluster.restart(&STORES).await;
    cluster.groups.configure(topic, &archived_at_once());
    let mut earliest = 1;
    while state(&cluster, topic).first().is_none() {
        assert!(earliest < 400, "an upload should succeed between the trims");
        earliest += 1;
        cluster.groups.trim(topic, earliest);
        sleep(Duration::from_millis(100)).await;
    }
    archived(&cluster, topic, 2_000).await;
    assert_eq!(state(&cluster, topic).earliest.0, earliest);
    assert!(
        times(&cluster, topic, earliest..2_001).await == before[earliest as usize - 1..],
        "the times differ"
    );
    assert_eq!(read_from(&cluster, NYC, topic, earliest).await, bodies("m", earliest - 1..2_000));
}

#[tokio::test(start_paused = true)]
async fn ids_that_a_recovery_has_skipped_take_no_space() {
    let cluster = start(one_store_each()).await;
    let topic = cluster.groups.create_with("t", &kept_local());
    push(&cluster, topic, 0..1).await;
    let recovery = Entry::Recover { number: RecoveryNumber(1), lost_stores: Vec::new(), has_archive: true };
    cluster.groups.commit(cluster.groups.group_of(topic), &recovery);
    cluster.pusher(NYC).await.push_batch(batch(topic, &large_bodies(1..2), None)).await;
    cluster.groups.configure(topic, &archived_at_once());
    archived(&cluster, topic, SKIPPED_IDS + 2).await;
    assert!(report(&cluster, NYC).archived_bytes < 16_000);
    assert_readable(&cluster, MCI, topic, 0..2).await;
}
