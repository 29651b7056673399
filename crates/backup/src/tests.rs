//! Tests of all operations against a cluster and an object store in memory.

mod cluster;
mod compaction;
mod completeness;
mod encryption;
mod formats;
mod offsets;
mod partitions;
mod store;
mod transactions;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use object_store::ObjectStoreExt as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::Instant;
use trunkline_api::convert::timestamp;
use trunkline_api::{Status, v1};
use trunkline_types::access::{Grant, Permission};
use trunkline_types::limits::PAYLOAD_INLINE_BYTES_MAX;
use trunkline_types::{BACKUP_STATUS_TOPIC, ByteSize, PartitionedId};

use self::cluster::{Content, FakeCluster};
use self::store::Store;
use crate::format::partitioned;
use crate::{
    Backup, Cluster as _, CreateOptions, Error, Location, OnProgress, Progress, PruneOptions, RestoreOptions,
    create, export, import, list, list_topics, plan_policy, prune, restore, verify,
};

const QUIET: OnProgress<'static> = &|_| {};
const FULL: CreateOptions = CreateOptions { full: true, rate: None, now: || SystemTime::UNIX_EPOCH };
const KEEP_ONE: PruneOptions = PruneOptions { keep: 1, keep_since: None, dry_run: false };

/// Returns a cluster with a grant and two topics. `orders` has eight messages, of which 4 and 8 are large.
fn source() -> FakeCluster {
    let cluster = FakeCluster::new(1);
    let grant = Grant { permission: Permission::Push, prefix: "orders".parse().unwrap(), exact: false };
    cluster.policy.borrow_mut().grants.insert("shop".parse().unwrap(), [grant].into());
    cluster.topic("empty");
    push(&cluster, "orders", 8);
    cluster.topic("orders").options.retention_age = Some(prost_types::Duration { seconds: 60, nanos: 0 });
    cluster.topic("orders").subscribe("billing", 5);
    cluster.topic("orders").subscribe("shipping", 0);
    cluster.topic("orders").content.subscriptions[1].acknowledged =
        vec![v1::MessageIdRange { from: 3, to: 7 }];
    cluster
}

fn push(cluster: &FakeCluster, topic: &str, count: usize) {
    let mut topic = cluster.topic(topic);
    for _ in 0..count {
        let id = topic.content.next_id;
        topic.push(format!("payload {id}").as_bytes(), id.is_multiple_of(4));
    }
}

async fn back_up(cluster: &FakeCluster, location: &Location) -> Result<Backup, Error> {
    create(cluster, location, &CreateOptions::default(), QUIET).await
}

/// Returns a cluster, a store that holds one backup of it, and the store's location.
async fn backed_up() -> (FakeCluster, Store, Location) {
    let (cluster, store) = (source(), Store::default());
    let location = store.location();
    back_up(&cluster, &location).await.unwrap();
    (cluster, store, location)
}

/// Restores a backup into a new cluster, and returns its topics.
async fn restored(location: &Location, backup: Option<u64>) -> BTreeMap<String, Content> {
    let target = FakeCluster::new(2);
    restore(&target, location, &RestoreOptions { backup, ..Default::default() }, QUIET).await.unwrap();
    target.contents()
}

async fn numbers(location: &Location) -> Vec<u64> {
    list(location).await.unwrap().iter().map(|backup| backup.number).collect()
}

#[tokio::test]
async fn directory_round_trip() {
    let directory = tempfile::tempdir().unwrap();
    let location = Location::open(directory.path().join("new backups").to_str().unwrap()).unwrap();
    assert!(matches!(verify(&location, None, QUIET).await, Err(Error::NoBackup)));
    let (cluster, target) = (source(), FakeCluster::new(2));
    back_up(&cluster, &location).await.unwrap();
    let backup = create(&cluster, &location, &FULL, QUIET).await.unwrap();
    assert_eq!((backup.number, backup.topics, backup.messages, backup.new_bytes), (2, 2, 8, backup.bytes));
    assert_eq!(prune(&location, &KEEP_ONE).await.unwrap().removed, [1]);
    assert_eq!(list(&location).await.unwrap(), [backup]);
    assert!(!directory.path().join(format!("new backups/data/{:020}", 1)).exists());

    let policy = Some(plan_policy(&target, &location, None, false).await.unwrap().add);
    let options = RestoreOptions { policy, ..Default::default() };
    let report = restore(&target, &location, &options, QUIET).await.unwrap();
    assert_eq!(target.contents(), cluster.contents());
    assert_eq!(target.policy, cluster.policy);
    let options = v1::TopicOptions { restore: None, ..target.topic("orders").options.clone() };
    assert_eq!(options, cluster.topic("orders").options);
    let orders = &report.topics[1];
    assert_eq!(
        (orders.topic_id, orders.partitions[0].last_id, orders.subscriptions),
        (target.topic("orders").id, 8, 2)
    );
}

#[tokio::test]
async fn prune_deletes_the_unfinished_files_of_runs_that_cannot_commit() {
    let directory = tempfile::tempdir().unwrap();
    let (cluster, location) = (source(), Location::open(directory.path().to_str().unwrap()).unwrap());
    back_up(&cluster, &location).await.unwrap();
    let files = [1, 2].map(|number| {
        let names =
            [format!("data/{number:020}/{:064}.messages#1", 0), format!("manifests/{number:020}.json#7")];
        names.map(|name| directory.path().join(name))
    });
    for file in files.as_flattened() {
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, "secret").unwrap();
    }
    let report = prune(&location, &KEEP_ONE).await.unwrap();
    assert_eq!((report.objects, report.bytes), (2, 12));
    assert_eq!(files.map(|files| files.map(|file| file.exists())), [[false; 2], [true; 2]]);
    assert_eq!(restored(&location, None).await, cluster.contents());
}

#[tokio::test]
async fn second_backup_copies_only_new_messages() {
    let (cluster, store, location) = backed_up().await;
    let before = cluster.contents();
    cluster.messages_read.set(0);
    push(&cluster, "orders", 2);
    cluster.topic("orders").trim(6);
    let backup = back_up(&cluster, &location).await.unwrap();
    assert_eq!((cluster.messages_read.get(), backup.messages), (2, 5));
    assert_eq!(
        store.names(&format!("data/{:020}", 2)).await.len(),
        4,
        "contents, one index, and two of messages"
    );
    assert_eq!(restored(&location, Some(1)).await, before);
    prune(&location, &KEEP_ONE).await.unwrap();
    assert_eq!(restored(&location, None).await, cluster.contents());
}

#[tokio::test]
async fn waiting_messages_survive_a_prune_and_a_restore() {
    let (cluster, _, location) = backed_up().await;
    for (payload, is_large) in [(b"a", false), (b"b", true), (b"c", false), (b"d", false), (b"e", false)] {
        cluster.topic("orders").push_delayed(payload, is_large);
    }
    back_up(&cluster, &location).await.unwrap();
    prune(&location, &KEEP_ONE).await.unwrap();
    assert_eq!(restored(&location, None).await, cluster.contents());
}

#[tokio::test]
async fn message_that_is_released_during_a_backup_is_saved() {
    let (cluster, location) = (FakeCluster::new(1), Store::default().location());
    for (payload, is_large) in [(b"a", true), (b"b", false), (b"c", false), (b"d", false)] {
        cluster.topic("orders").push_delayed(payload, is_large);
    }
    cluster
        .before("fetch", 1, |cluster| [0, 2].into_iter().for_each(|at| cluster.topic("orders").release(at)));
    back_up(&cluster, &location).await.unwrap();
    let content = restored(&location, None).await.remove("orders").unwrap();
    assert_eq!(content.messages, cluster.topic("orders").content.messages);
    let waiting = content.waiting.into_iter().flatten().filter_map(|(saved, _)| saved.received);
    let waiting = waiting.map(|received| (received.message_id, received.message.unwrap().payload));
    assert_eq!(Vec::from_iter(waiting), [(1, "b".into()), (2, "d".into())]);
}

#[tokio::test]
async fn objects_and_requests_are_split() {
    let (cluster, store) = (FakeCluster::new(1), Store::default());
    for bytes in std::iter::repeat_n(PAYLOAD_INLINE_BYTES_MAX, 17).chain(std::iter::repeat_n(0, 1_100)) {
        cluster.topic("orders").push(&vec![1; bytes], false);
    }
    back_up(&cluster, &store.location()).await.unwrap();
    assert_eq!(
        store.names("data").await.iter().filter(|name| name.extension() == Some("messages")).count(),
        2
    );
    assert!(restored(&store.location(), None).await == cluster.contents());
}

#[tokio::test]
async fn positions_and_producers_match_the_last_id() {
    let (cluster, location) = (source(), Store::default().location());
    cluster.before_calls(|cluster, _| {
        push(cluster, "orders", 1);
        let content = &mut cluster.topic("orders").content;
        content.subscriptions[0].position = content.next_id - 1;
        Ok(())
    });
    back_up(&cluster, &location).await.unwrap();
    let orders = &restored(&location, None).await["orders"];
    assert!((9..orders.next_id).contains(&orders.subscriptions[0].position));
    assert_eq!(orders.producers[0].sequences, [v1::SequenceRange { from: 1, to: orders.next_id }]);
}

#[tokio::test]
async fn forgotten_producers_stay_forgotten() {
    let (cluster, location) = (source(), Store::default().location());
    cluster.topic("orders").content.producers.clear();
    back_up(&cluster, &location).await.unwrap();
    assert_eq!(restored(&location, None).await, cluster.contents());
}

#[tokio::test]
async fn interrupted_backup_keeps_previous() {
    let (cluster, original, _) = backed_up().await;
    let before = cluster.contents();
    push(&cluster, "orders", 5);
    push(&cluster, "refunds", 5);
    let mut copied_again = BTreeSet::new();
    for requests in 0.. {
        let store = original.fork();
        let location = store.location();
        store.faults().requests_left = Some(requests);
        if back_up(&cluster, &location).await.is_ok() {
            break;
        }
        store.faults().requests_left = None;
        assert_eq!(restored(&location, None).await, before, "{requests} requests");
        cluster.messages_read.set(0);
        assert_eq!(back_up(&cluster, &location).await.unwrap().number, 2);
        copied_again.insert(cluster.messages_read.get());
        assert_eq!(restored(&location, None).await, cluster.contents(), "{requests} requests");
    }
    assert_eq!(copied_again, [0, 5, 10].into(), "finished topics are reused");
}

#[tokio::test]
async fn interrupted_backup_resumes_within_a_partition() {
    let (cluster, store) = (FakeCluster::new(1), Store::default());
    let location = store.location();
    for _ in 0..22 {
        cluster.topic("orders").push(&vec![1; PAYLOAD_INLINE_BYTES_MAX], false);
    }
    // The first object has been written when this payload is needed.
    cluster.topic("orders").push(b"large", true);
    cluster
        .before_calls(|_, method| if method == "fetch" { Err(Status::unavailable("cut")) } else { Ok(()) });
    assert!(matches!(back_up(&cluster, &location).await, Err(Error::Cluster(_))));

    cluster.before_calls(|_, _| Ok(()));
    cluster.messages_read.set(0);
    cluster.topic("orders").trim(3);
    let backup = back_up(&cluster, &location).await.unwrap();
    assert_eq!(cluster.messages_read.get(), 8, "the first object has 15 messages");
    prune(&location, &KEEP_ONE).await.unwrap();
    let objects = location.list("data").await.unwrap();
    assert_eq!(objects.iter().map(|object| object.bytes).sum::<u64>(), backup.bytes);
    assert!(restored(&location, None).await == cluster.contents());
}

#[tokio::test]
async fn interrupted_prune_keeps_retained() {
    let (cluster, original, location) = backed_up().await;
    push(&cluster, "orders", 5);
    cluster.topic("orders").trim(6);
    let kept_bytes = back_up(&cluster, &location).await.unwrap().bytes;
    for requests in 0.. {
        let store = original.fork();
        let location = store.location();
        store.faults().requests_left = Some(requests);
        let is_done = prune(&location, &KEEP_ONE).await.is_ok();
        store.faults().requests_left = None;
        for number in numbers(&location).await {
            assert_eq!(verify(&location, Some(number), QUIET).await.unwrap().damaged, []);
        }
        prune(&location, &KEEP_ONE).await.unwrap();
        assert_eq!(
            location.list("data").await.unwrap().iter().map(|object| object.bytes).sum::<u64>(),
            kept_bytes
        );
        assert_eq!(restored(&location, None).await, cluster.contents());
        if is_done {
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn prune_and_backup_interleave() {
    let (cluster, original, location) = backed_up().await;
    create(&cluster, &location, &FULL, QUIET).await.unwrap();
    push(&cluster, "orders", 5);
    let mut outcomes = BTreeSet::new();
    for seed in 0..200 {
        let store = original.fork();
        let location = store.location();
        store.faults().delays = Some(StdRng::seed_from_u64(seed));
        let prune_twice = async || (prune(&location, &KEEP_ONE).await, prune(&location, &KEEP_ONE).await);
        let (incremental, full, _) = tokio::join!(
            back_up(&cluster, &location),
            create(&cluster, &location, &FULL, QUIET),
            prune_twice()
        );
        store.faults().delays = None;
        let committed: Vec<u64> = [incremental, full].iter().flatten().map(|backup| backup.number).collect();
        let retained = numbers(&location).await;
        assert_eq!(retained.last(), committed.iter().max().or(Some(&2)), "seed {seed}");
        assert!(committed.len() < 2 || committed[0] != committed[1], "seed {seed}");
        for number in retained {
            assert_eq!(verify(&location, Some(number), QUIET).await.unwrap().damaged, [], "seed {seed}");
        }
        outcomes.insert(committed.is_empty());
    }
    assert_eq!(outcomes.len(), 2, "both a prune and a backup have won");
}

#[tokio::test]
async fn prune_follows_its_options() {
    let (cluster, store) = (source(), Store::default());
    let location = store.location();
    create(&cluster, &location, &FULL, QUIET).await.unwrap();
    let later = CreateOptions { now: || SystemTime::UNIX_EPOCH + Duration::from_secs(9), ..FULL };
    create(&cluster, &location, &later, QUIET).await.unwrap();
    create(&cluster, &location, &FULL, QUIET).await.unwrap();
    let names = store.names("").await;
    let options = PruneOptions { keep: 0, keep_since: Some((later.now)()), dry_run: true };
    let planned = prune(&location, &options).await.unwrap();
    assert_eq!((planned.removed, planned.retained), (vec![1], vec![2, 3]));
    assert_eq!(store.names("").await, names);
    let report = prune(&location, &PruneOptions { dry_run: false, ..options }).await.unwrap();
    assert_eq!((report.objects, report.bytes), (planned.objects, planned.bytes));
    assert!(matches!(verify(&location, Some(1), QUIET).await, Err(Error::BackupNotFound(1))));
}

#[tokio::test]
async fn damage_stops_restore_before_any_change() {
    let (_, original, _) = backed_up().await;
    let names = [original.names("data").await, original.names("manifests").await].concat();
    assert_eq!(names.len(), 7);
    for name in names {
        let content = original.objects.get(&name).await.unwrap().bytes().await.unwrap().to_vec();
        let mut flipped = content.clone();
        flipped[content.len() / 2] ^= 1;
        for damaged in [Some(flipped), Some(content[..content.len() - 1].to_vec()), None] {
            let (store, target) = (original.fork(), FakeCluster::new(2));
            match damaged {
                Some(content) => drop(store.objects.put(&name, content.into()).await.unwrap()),
                None => store.objects.delete(&name).await.unwrap(),
            }
            match restore(&target, &store.location(), &RestoreOptions::default(), QUIET).await {
                Err(Error::Damaged(damaged)) => assert_eq!(damaged[0].object, name.as_ref()),
                Err(Error::NoBackup) => assert_eq!(name.extension(), Some("json")),
                other => panic!("{name}: {other:?}"),
            }
            assert!(target.contents().is_empty(), "{name}");
            assert!(
                !verify(&store.location(), None, QUIET).await.is_ok_and(|report| report.damaged.is_empty())
            );
        }
    }
}

#[tokio::test]
async fn damaged_index_stops_prune_but_not_full_backup() {
    let (cluster, store, location) = backed_up().await;
    back_up(&cluster, &location).await.unwrap();
    let index = store.names("data").await.into_iter().find(|name| name.extension() == Some("topic")).unwrap();
    store.objects.delete(&index).await.unwrap();
    let names = store.names("").await;
    assert!(matches!(prune(&location, &KEEP_ONE).await, Err(Error::Damaged(_))));
    assert_eq!(store.names("").await, names);
    assert!(matches!(back_up(&cluster, &location).await, Err(Error::Damaged(_))));
    create(&cluster, &location, &FULL, QUIET).await.unwrap();
    prune(&location, &KEEP_ONE).await.unwrap();
    assert_eq!(restored(&location, None).await, cluster.contents());
}

#[tokio::test]
async fn damaged_manifest_leaves_earlier_backup_usable() {
    let (cluster, store, location) = backed_up().await;
    back_up(&cluster, &location).await.unwrap();
    store.objects.put(&store.names("manifests").await[1], "{".into()).await.unwrap();
    assert!(matches!(back_up(&cluster, &location).await, Err(Error::Damaged(_))));
    assert_eq!(restored(&location, Some(1)).await, cluster.contents());
}

#[tokio::test]
async fn trim_overtakes_backup() {
    for (method, nth, earliest) in [("read", 1, 11), ("read", 2, 14), ("fetch", 1, 13), ("read", 2, 17)] {
        let (cluster, _, location) = backed_up().await;
        push(&cluster, "orders", 8);
        cluster.before(method, nth, move |cluster| cluster.topic("orders").trim(earliest));
        let missing = back_up(&cluster, &location).await.unwrap().missing;
        let expected = format!("topic orders: messages 1 to {} expired during the backup", earliest - 1);
        assert_eq!(Vec::from_iter(missing.iter().map(ToString::to_string)), [expected]);
        assert_eq!(list_topics(&location, None).await.unwrap().1[1].partitions[0].first_id, earliest);
        assert_eq!(restored(&location, None).await, cluster.contents());
    }
}

#[tokio::test]
async fn only_declared_loss_becomes_a_placeholder() {
    let (cluster, location) = (source(), Store::default().location());
    cluster.topic("orders").content.payloads.remove(&4);
    cluster.topic("orders").options.declared_lost_below = 4;
    let backup = back_up(&cluster, &location).await.unwrap();
    assert_eq!((backup.topics, backup.missing[0].topic.as_str()), (1, "orders"), "the other topic is saved");
    cluster.topic("orders").options.declared_lost_below = 5;
    assert_eq!(back_up(&cluster, &location).await.unwrap().missing, []);
    let messages = &restored(&location, None).await["orders"].messages;
    assert_eq!(
        messages.iter().filter(|(_, message)| message.lost).map(|(id, _)| *id).collect::<Vec<_>>(),
        [4]
    );
}

#[tokio::test]
async fn recreated_topic_is_copied_again() {
    let (cluster, _, location) = backed_up().await;
    cluster.topics.borrow_mut().remove("orders");
    push(&cluster, "orders", 9);
    back_up(&cluster, &location).await.unwrap();
    assert_eq!(restored(&location, None).await, cluster.contents());
}

#[tokio::test]
async fn own_incomplete_and_deleted_topics_are_omitted() {
    let (cluster, location) = (source(), Store::default().location());
    cluster.topic(BACKUP_STATUS_TOPIC);
    cluster.topic("trunkline-probe.a");
    cluster.topic("incomplete").options.restore = Some(v1::TopicRestore::default());
    cluster.before("read", 2, |cluster| drop(cluster.topics.borrow_mut().remove("orders")));
    let backup = back_up(&cluster, &location).await.unwrap();
    assert_eq!(backup.skipped_topics, ["incomplete", "orders"]);
    assert_eq!(backup.missing, []);
    assert_eq!(restored(&location, None).await.into_keys().collect::<Vec<_>>(), ["empty"]);
}

#[tokio::test]
async fn unconfirmed_deletion_fails_the_backup() {
    let cluster = source();
    cluster.before_calls(|_, method| if method == "read" { Err(Status::not_found("stale")) } else { Ok(()) });
    assert!(matches!(back_up(&cluster, &Store::default().location()).await, Err(Error::Cluster(_))));
}

#[tokio::test]
async fn other_cluster_is_rejected() {
    let (_, _, location) = backed_up().await;
    let result = back_up(&FakeCluster::new(2), &location).await;
    assert!(matches!(result, Err(Error::OtherCluster { saved: 1, current: 2 })));
}

#[tokio::test]
async fn lost_commit_response_is_success() {
    let (cluster, store, location) = backed_up().await;
    store.faults().repeat_commit = true;
    assert_eq!(back_up(&cluster, &location).await.unwrap().number, 2);
}

#[tokio::test]
async fn store_without_create_only_is_rejected() {
    let store = Store::default();
    store.faults().ignore_create_only = true;
    assert!(matches!(back_up(&source(), &store.location()).await, Err(Error::NoCreateOnly)));
}

#[tokio::test]
async fn listing_is_only_a_hint() {
    let (cluster, store, location) = backed_up().await;
    store.faults().list_nothing = true;
    push(&cluster, "orders", 1);
    assert_eq!(back_up(&cluster, &location).await.unwrap().number, 2);
    assert_eq!(restored(&location, None).await, cluster.contents());
}

#[tokio::test(start_paused = true)]
async fn missing_messages_stall_the_backup() {
    let cluster = source();
    cluster.topic("orders").content.next_id += 1;
    let result = back_up(&cluster, &Store::default().location()).await;
    assert!(matches!(result, Err(Error::Stalled { message_id, .. }) if message_id == partitioned(0, 9)));
}

#[tokio::test(start_paused = true)]
async fn rate_is_limited_and_progress_adds_up() {
    let (start, total, done, bytes) = (Instant::now(), Cell::new(0), Cell::new(0), Cell::new(0));
    let progress = |progress| match progress {
        Progress::Stage { messages, .. } | Progress::Found { messages } => {
            total.update(|total| total + messages)
        }
        Progress::Done { messages, bytes: added } => {
            done.update(|done| done + messages);
            bytes.update(|bytes| bytes + added);
        }
    };
    let options = CreateOptions { rate: Some(ByteSize(10)), ..FULL };
    create(&source(), &Store::default().location(), &options, &progress).await.unwrap();
    assert_eq!((total.get(), done.get()), (8, 8));
    assert!(bytes.get() > 100 && start.elapsed().as_secs().abs_diff(bytes.get() / 10) <= 1);
}

#[tokio::test]
async fn interrupted_restore_resumes() {
    let (cluster, _, location) = backed_up().await;
    check_interrupted_restores(&cluster, &location).await;
}

/// Fails a restore of the backup of `cluster` at each of its calls, and repeats it.
async fn check_interrupted_restores(cluster: &FakeCluster, location: &Location) {
    for calls in 0_usize.. {
        let (target, mut left) = (FakeCluster::new(2), calls);
        target.before_calls(move |_, _| {
            left = left.checked_sub(1).ok_or_else(|| Status::unavailable("injected failure"))?;
            Ok(())
        });
        let is_done = restore(&target, location, &RestoreOptions::default(), QUIET).await.is_ok();
        target.before_calls(|_, _| Ok(()));
        restore(&target, location, &RestoreOptions::default(), QUIET).await.unwrap();
        assert_eq!(target.contents(), cluster.contents(), "{calls} calls");
        assert!(!target.list_topics().await.unwrap().iter().any(v1::Topic::is_restoring));
        if is_done {
            break;
        }
    }
}

#[tokio::test]
async fn taken_name_and_dry_run_change_nothing() {
    let ((_, _, location), target) = (backed_up().await, FakeCluster::new(2));
    target.before_calls(|_, method| panic!("{method} was called"));
    let report =
        restore(&target, &location, &RestoreOptions { dry_run: true, ..Default::default() }, QUIET).await;
    let report = report.unwrap();
    assert_eq!(report.topics.len(), 2);
    target.topic("orders");
    let result = restore(&target, &location, &RestoreOptions::default(), QUIET).await;
    assert!(matches!(result, Err(Error::TopicsExist(names)) if names == ["orders"]));
    for topic in report.topics.iter().filter(|topic| topic.name != "orders") {
        target.topic(&topic.name);
    }
    let result = restore(&target, &location, &RestoreOptions::default(), QUIET).await;
    assert!(matches!(result, Err(Error::TopicsExist(names)) if names.len() == 2));
}

#[tokio::test]
async fn taken_name_can_be_skipped() {
    let ((_, _, location), target) = (backed_up().await, FakeCluster::new(2));
    target.topic("orders");
    let options = RestoreOptions { skip_existing: true, ..Default::default() };
    let report = restore(&target, &location, &options, QUIET).await.unwrap();
    assert_eq!(report.skipped_topics, ["orders"]);
    assert!(matches!(&report.topics[..], [other] if other.name != "orders" && other.topic_id > 0));
}

#[tokio::test]
async fn deleted_topic_comes_from_the_newest_backup_that_has_it() {
    let (cluster, _, location) = backed_up().await;
    push(&cluster, "orders", 1);
    back_up(&cluster, &location).await.unwrap();
    let before = cluster.contents();
    cluster.topics.borrow_mut().remove("orders");
    cluster.policy.take();
    back_up(&cluster, &location).await.unwrap();
    let options =
        RestoreOptions { topic: Some("orders".into()), rename: Some("old".into()), ..Default::default() };
    assert_eq!(restore(&cluster, &location, &options, QUIET).await.unwrap().backup, 2);
    assert_eq!(cluster.contents()["old"], before["orders"]);
    assert!(cluster.policy.borrow().is_initial());
    let result = restore(&cluster, &location, &RestoreOptions { backup: Some(3), ..options }, QUIET).await;
    assert!(matches!(result, Err(Error::TopicNotSaved(_))));
}

#[tokio::test]
async fn topic_keeps_its_webhooks_only_under_its_own_name() {
    let (cluster, _, location) = backed_up().await;
    let webhook = Some(v1::Webhook::new("https://example.com/"));
    cluster.topic("orders").content.subscriptions[0].options =
        Some(v1::SubscriptionOptions { webhook, ..Default::default() });
    back_up(&cluster, &location).await.unwrap();
    cluster.topics.borrow_mut().remove("orders");
    for name in ["copy", "orders"] {
        let rename = (name != "orders").then(|| name.to_owned());
        let options = RestoreOptions { topic: Some("orders".into()), rename, ..Default::default() };
        restore(&cluster, &location, &options, QUIET).await.unwrap();
        let restored = cluster.topic(name).content.subscriptions[0].options.clone().unwrap();
        assert_eq!(restored.webhook.is_some(), name == "orders");
    }
}

fn provenance(kind: v1::ProvenanceKind, topic_id: u64, instance: u64) -> Box<v1::Provenance> {
    Box::new(v1::Provenance {
        kind: kind.into(),
        origin: u64::MAX - 1,
        topic_id,
        consumer: "billing".into(),
        subscription_instance: instance,
        partition: 2,
        original_id: 1,
        replaced_attributes: [("a".to_owned(), "b".to_owned())].into(),
        previous_id: 1,
        previous_expire_time: Some(prost_types::Timestamp { seconds: 60, nanos: 0 }),
        previous_publish_time: Some(prost_types::Timestamp { seconds: 30, nanos: 0 }),
    })
}

async fn exported(cluster: &FakeCluster, last_id: Option<PartitionedId>) -> String {
    let mut output = Vec::new();
    export(cluster, "orders", last_id.as_slice(), &mut output, QUIET).await.unwrap();
    String::from_utf8(output).unwrap()
}

#[tokio::test]
async fn export_and_import_round_trip() {
    let (cluster, target) = (FakeCluster::new(1), FakeCluster::new(2));
    let options = v1::TopicOptions {
        default_ack_level: v1::AckLevel::Ordered.into(),
        message_bytes_max: 5,
        labels: [("team".to_owned(), "shop".to_owned())].into(),
        retention_age: Some(prost_types::Duration { seconds: 60, nanos: 500_000_000 }),
        retention_bytes: 6,
        retain_until_acknowledged: Some(prost_types::Duration { seconds: 90, nanos: 0 }),
        declared_lost_below: 7,
        default_ttl: Some(prost_types::Duration { seconds: 30, nanos: 0 }),
        retain_within_limits: true,
        compression: v1::Compression::Zstd.into(),
        partitions_added: true,
        retain_forever: true,
        kafka_local_acks: true,
        kafka_settings: [("segment.ms".to_owned(), "8".to_owned())].into(),
        cleanup_policy: v1::CleanupPolicy::CompactAndDelete.into(),
        tombstone_retention: Some(prost_types::Duration { seconds: 9, nanos: 0 }),
        compaction_lag_min: Some(prost_types::Duration { seconds: 10, nanos: 0 }),
        compaction_lag_max: Some(prost_types::Duration { seconds: 11, nanos: 0 }),
        local_retention_age: Some(prost_types::Duration::default()),
        local_retention_bytes: 12,
        keep_local: true,
        ..Default::default()
    };
    cluster.topic("orders").options = options.clone();
    cluster.topic("orders").content.next_id = 40;
    for bytes in [0, PAYLOAD_INLINE_BYTES_MAX, PAYLOAD_INLINE_BYTES_MAX + 1] {
        cluster.topic("orders").push(&vec![0xff; bytes], bytes > PAYLOAD_INLINE_BYTES_MAX);
    }
    cluster.topic("orders").push(b"\n", false).provenance =
        Some(provenance(v1::ProvenanceKind::DeadLetter, u64::MAX, 3));
    import(&target, "orders", exported(&cluster, None).await.as_bytes(), QUIET).await.unwrap();
    assert!(target.contents() == cluster.contents());
    assert_eq!(v1::TopicOptions { restore: None, ..target.topic("orders").options.clone() }, options);
}

#[tokio::test]
async fn export_format_is_stable() {
    let cluster = source();
    cluster.before("read", 1, |cluster| cluster.topic("orders").trim(2));
    let text = exported(&cluster, Some(partitioned(0, 2))).await;
    let lines: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let message = serde_json::json!({
        "kind": "message", "partition": 0, "messageId": "2", "key": "key-2", "attributes": {"topic": "1002"},
        "pushTime": "2023-11-14T22:13:20.002Z", "commitTime": "2023-11-14T22:13:20.502Z",
        "producerId": "BwcHBwcHBwcHBwcHBwcHBw==", "producerSequence": "2", "payload": "payload 2",
    });
    let lost = serde_json::json!({"kind": "message", "partition": 0, "messageId": "1", "lost": true});
    assert_eq!(lines[1..], [lost, message]);
    assert!(lines[0]["topic"]["topicId"] == "1002" && lines[0]["partitions"][0]["lastId"] == "2");
}

#[tokio::test]
async fn invalid_import_stays_incomplete_and_resumes() {
    let text = exported(&source(), None).await;
    let lines: Vec<&str> = text.lines().collect();
    for (input, expected) in [
        (lines[..5].join("\n"), 6),
        (text[..text.len() - 3].to_owned(), 9),
        ([&lines[..3], &lines[4..]].concat().join("\n"), 4),
        (format!("{text}{}", lines[8]), 10),
        (text.replace("\"key\"", "\"kee\""), 2),
    ] {
        let target = FakeCluster::new(2);
        let result = import(&target, "copy", input.as_bytes(), QUIET).await;
        assert!(matches!(result, Err(Error::InvalidLine { line, .. }) if line == expected), "{result:?}");
        assert!(target.list_topics().await.unwrap()[0].is_restoring());
        assert_eq!(
            import(&target, "copy", text.as_bytes(), QUIET).await.unwrap().topic.partitions[0].last_id,
            8
        );
        assert_eq!(
            target.topic("copy").content.producers[0].sequences,
            [v1::SequenceRange { from: 1, to: 9 }]
        );
    }
}

#[tokio::test]
async fn import_omits_idle_producers() {
    let (cluster, target) = (source(), FakeCluster::new(2));
    cluster.topic("orders").push(b"", false).message.as_mut().unwrap().producer_id = vec![8; 16].into();
    let much_later = Some(timestamp::from_ms(1_800_000_000_000));
    cluster.topic("orders").content.messages.get_mut(&9).unwrap().commit_time = much_later;
    import(&target, "copy", exported(&cluster, None).await.as_bytes(), QUIET).await.unwrap();
    let producers = target.topic("copy").content.producers.clone();
    assert_eq!(producers.iter().map(|producer| producer.producer_id[0]).collect::<Vec<_>>(), [8]);
}
