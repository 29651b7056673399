//! A store whose disk is full stops accepting records, and still deletes those that it has.

use super::retention::{rows, wait_for_rows};
use super::*;

const SIBLING: &str = "nyc-message-store-2";

/// Fills the disk of `store`, and waits until the store has noticed.
pub(crate) async fn fill_disk(cluster: &Cluster, store: &str) {
    cluster.disk(store).set_has_room(false);
    eventually(LONG, "the pause", async || cluster.poll(store).await.disk_full.then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn full_store_copies_nothing_and_frees_deleted_topics() {
    let mut cluster = Cluster::new(MapBuilder::three_datacenters().nodes(Role::MessageStore, 1)).await;
    let (deleted, kept) = (cluster.groups.create_topic("t"), cluster.groups.create_topic("u"));
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push(deleted, &bodies("a", 0..10)).await;
    cluster.read_all(MCI, deleted, 10).await;

    fill_disk(&cluster, MCI).await;
    // The deleted topic gets records that the full store will never have.
    pusher.push(deleted, &bodies("b", 0..5)).await;
    pusher.push(kept, &bodies("c", 0..3)).await;
    cluster.read_all("sea-message-store-1", kept, 3).await;
    cluster.restart(&[MCI]).await;
    eventually(LONG, "the index at mci", async || {
        let read = cluster.try_read(MCI, kept, 1, Duration::ZERO).await.ok()?;
        (read.indexed == 3).then_some(())
    })
    .await;
    assert_eq!(rows(&cluster, MCI, "records"), 10);

    cluster.groups.delete_topic(deleted);
    cluster.groups.everywhere(deleted);
    wait_for_rows(&cluster, MCI, "records", 0).await;

    cluster.disk(MCI).set_has_room(true);
    assert_eq!(cluster.read_all(MCI, kept, 3).await, bodies("c", 0..3));
    wait_for_rows(&cluster, MCI, "records", 3).await;
    cluster.assert_no_store_exited();
}

#[tokio::test(start_paused = true)]
async fn push_is_rejected_while_no_replica_has_space_for_its_second_copy() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push(topic, &bodies("a", 0..1)).await;

    fill_disk(&cluster, SIBLING).await;
    // The report of the pause is on its way.
    sleep(Duration::from_millis(100)).await;
    pusher.send(topic, &bodies("b", 0..1), AckLevel::Local).await;
    let (_, result) = pusher.results(1).await.remove(0);
    let Kind::Rejected(rejected) = result else { panic!("not rejected: {result:?}") };
    let error = status::from_message(&rejected);
    assert!(error.code() == Code::ResourceExhausted && status::is_not_stored(&error), "{error}");

    cluster.disk(SIBLING).set_has_room(true);
    eventually(LONG, "an accepted push", async || {
        let mut pusher = cluster.pusher(NYC).await;
        pusher.send(topic, &bodies("c", 0..1), AckLevel::Local).await;
        matches!(pusher.results(1).await[0].1, Kind::Stored(_)).then_some(())
    })
    .await;
    assert_eq!(cluster.read_all(SIBLING, topic, 2).await, ["a-0", "c-0"]);
}
