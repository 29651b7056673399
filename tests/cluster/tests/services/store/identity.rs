//! Detection of data directories that were rolled back or copied.

use super::*;

async fn push(cluster: &Cluster, topic: TopicId, range: std::ops::Range<u64>) {
    let count = range.end;
    cluster.pusher(ONE).await.push(topic, &bodies("a", range)).await;
    for store in cluster.stores() {
        cluster.read_all(&store, topic, count).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rolled_back_store_exits() {
    for backed_up in [5, 0] {
        let (mut cluster, topic) = Cluster::with_topic(one_datacenter()).await;
        push(&cluster, topic, 0..backed_up).await;
        let backup = cluster.disk(TWO).duplicate();
        push(&cluster, topic, backed_up..20).await;
        cluster.crash(TWO);
        cluster.machines.replace_disk(TWO, backup);
        for start in 0..2 {
            cluster.start(TWO).await;
            let reason = cluster.wait_for_exit(TWO).await;
            assert!(
                reason.contains("rolled back") && reason.contains("on disk up to 21, now"),
                "{backed_up}, {start}: {reason}"
            );
        }
        assert!(cluster.is_alive(ONE));
        assert_eq!(cluster.read_all(ONE, topic, 20).await, bodies("a", 0..20));
    }
}

#[tokio::test(start_paused = true)]
async fn losing_unsynced_records_is_no_rollback() {
    // Followers can have records that the origin sent before its own fsync.
    let (mut cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    push(&cluster, topic, 0..20).await;
    let slow = cluster.disk(ONE).duplicate().with_sync_latency(Duration::from_secs(9));
    cluster.crash(ONE);
    cluster.machines.replace_disk(ONE, slow);
    cluster.start(ONE).await;
    let mut pusher = cluster.pusher(ONE).await;
    pusher.send(topic, &bodies("b", 0..5), AckLevel::Local).await;
    sleep(Duration::from_secs(3)).await;
    cluster.crash(ONE);
    let disk = cluster.disk(ONE).reopen().with_sync_latency(Duration::ZERO);
    cluster.machines.replace_disk(ONE, disk);
    for store in [ONE, TWO, ONE] {
        if cluster.is_alive(store) {
            cluster.crash(store);
        }
        cluster.start(store).await;
        sleep(Duration::from_secs(3)).await;
    }
    assert!(cluster.is_alive(ONE) && cluster.is_alive(TWO));
    assert_eq!(cluster.read_all(ONE, topic, 25).await[20..], bodies("b", 0..5));
}

/// Starts a copy of a directory with incarnation counter 2, after the original has run with that counter
/// without writing a log. With `restart_peer`, the other store restarts in between.
async fn assert_copied_directory_rejected(restart_peer: bool) {
    let (mut cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    push(&cluster, topic, 0..5).await;
    cluster.crash(TWO);
    let copy = cluster.disk(TWO).duplicate();
    cluster.start(TWO).await;
    push(&cluster, topic, 5..6).await;
    cluster.crash(TWO);
    cluster.machines.replace_disk(TWO, copy);
    // The copy gets the same incarnation counter as the original.
    cluster.machines.set_starts(TWO, 1);
    if restart_peer {
        cluster.restart(&[ONE]).await;
    }
    cluster.start(TWO).await;
    let reason = cluster.wait_for_exit(TWO).await;
    assert!(
        reason.contains("rolled back or copied") && reason.contains("has seen incarnation 2-"),
        "{reason}"
    );
    assert!(cluster.is_alive(ONE));
}

#[tokio::test(start_paused = true)]
async fn copied_directory_exits() {
    assert_copied_directory_rejected(false).await;
}

#[tokio::test(start_paused = true)]
async fn later_logs_expose_rolled_back_counter() {
    let (mut cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let old = cluster.disk(TWO).duplicate();
    cluster.restart(&[TWO]).await;
    cluster.pusher(TWO).await.push(topic, &bodies("a", 0..5)).await;
    cluster.read_all(ONE, topic, 5).await;
    // Restart both stores, so that only their disks hold evidence.
    for store in [ONE, TWO] {
        cluster.crash(store);
    }
    cluster.machines.replace_disk(TWO, old);
    cluster.machines.set_starts(TWO, 0);
    cluster.start(ONE).await;
    cluster.start(TWO).await;
    let reason = cluster.wait_for_exit(TWO).await;
    assert!(reason.contains("rolled back or copied"), "{reason}");
    assert!(cluster.is_alive(ONE));
}

#[tokio::test(start_paused = true)]
async fn seen_incarnations_survive_restart() {
    assert_copied_directory_rejected(true).await;
}

#[tokio::test(start_paused = true)]
async fn restarted_peer_exposes_a_rolled_back_store() {
    let (mut cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    push(&cluster, topic, 0..5).await;
    let backup = cluster.disk(TWO).duplicate();
    push(&cluster, topic, 5..20).await;
    sleep(Duration::from_secs(2)).await;
    for store in [ONE, TWO] {
        cluster.crash(store);
    }
    cluster.machines.replace_disk(TWO, backup);
    cluster.start(ONE).await;
    cluster.start(TWO).await;
    let reason = cluster.wait_for_exit(TWO).await;
    assert!(reason.contains("rolled back") && reason.contains("on disk up to 21, now"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn diverged_store_rejects_until_confirmed() {
    let (mut cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    push(&cluster, topic, 0..5).await;
    // Another history first, then a voter that cannot compare, then the original history.
    for (hash, is_served) in [("other", false), ("unknown", false), ("same", true)] {
        sleep(Duration::from_secs(1)).await;
        cluster.crash(TWO);
        cluster.edit_cursors(move |cursor| match hash {
            "other" => cursor.checkpoint.iter_mut().for_each(|checkpoint| checkpoint.hash ^= 1),
            "unknown" => cursor.checkpoint = None,
            _ => {}
        });
        cluster.start(TWO).await;
        sleep(Duration::from_secs(1)).await;
        for wait in [Duration::ZERO, LONG] {
            match cluster.try_read(TWO, topic, 1, wait).await {
                Ok(read) => assert!(is_served && read.count() == 5, "{hash}: {read:?}"),
                Err(error) => {
                    assert!(!is_served && error.message().contains("has diverged"), "{hash}: {error}")
                }
            }
        }
        let mut pusher = cluster.pusher(TWO).await;
        pusher.send(topic, &bodies("b", 0..1), AckLevel::Local).await;
        assert_eq!(matches!(pusher.results(1).await[0].1, Kind::Stored(_)), is_served, "{hash}");
    }
    assert_eq!(cluster.read_all(TWO, topic, 6).await[5], "b-0");
    cluster.assert_no_store_exited();
}
