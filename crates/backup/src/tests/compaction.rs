//! Backups and exports of compacted topics.

use super::*;

async fn restored_ids(location: &Location) -> Vec<u64> {
    restored(location, None).await["orders"].messages.keys().copied().collect()
}

#[tokio::test]
async fn gaps_survive_a_resumed_restore_and_an_export() {
    let (cluster, location) = (FakeCluster::new(1), Location::in_memory());
    push(&cluster, "orders", 9);
    cluster.topic("orders").options.set_cleanup_policy(v1::CleanupPolicy::Compact);
    cluster.topic("orders").compact(&[1, 5, 6], 0);
    push(&cluster, "orders", 2);
    assert_eq!(back_up(&cluster, &location).await.unwrap().messages, 8);

    let (target, mut calls) = (FakeCluster::new(2), 0);
    target.before_calls(move |_, method| {
        calls += usize::from(method == "restore");
        if method == "restore" && calls == 3 { Err(Status::aborted("interrupted")) } else { Ok(()) }
    });
    restore(&target, &location, &RestoreOptions::default(), QUIET).await.unwrap_err();
    assert_eq!(target.topic("orders").content.messages.len(), 1);
    restore(&target, &location, &RestoreOptions::default(), QUIET).await.unwrap();
    assert_eq!(target.contents(), cluster.contents());

    let (text, target) = (exported(&cluster, None).await, FakeCluster::new(3));
    import(&target, "orders", text.as_bytes(), QUIET).await.unwrap();
    assert!(target.topic("orders").options.is_compacted());
    assert!(
        target.topic("orders").content.messages.keys().eq(cluster.topic("orders").content.messages.keys())
    );
    let mut lines: Vec<&str> = text.lines().collect();
    lines.remove(2);
    let result = import(&target, "copy", lines.join("\n").as_bytes(), QUIET).await;
    assert!(matches!(result, Err(Error::InvalidLine { .. })), "{result:?}");
}

#[tokio::test]
async fn backup_includes_the_message_that_replaces_an_uncopied_one() {
    let (cluster, location) = (source(), Location::in_memory());
    cluster.before("read", 2, |cluster| {
        push(cluster, "orders", 1);
        cluster.topic("orders").compact(&[2, 7], 0);
    });
    assert!(back_up(&cluster, &location).await.unwrap().missing.is_empty());
    assert_eq!(restored_ids(&location).await, [1, 2, 3, 4, 5, 6, 8, 9]);
    assert_eq!(restored(&location, None).await["orders"].producers, cluster.contents()["orders"].producers);
}

#[tokio::test]
async fn backup_gives_up_only_if_it_gets_no_closer_to_the_end() {
    for (pushes, is_complete) in [(1, true), (10, false)] {
        let (cluster, location, mut reads) = (FakeCluster::new(1), Location::in_memory(), 0_usize);
        push(&cluster, "orders", 100);
        cluster.before_calls(move |cluster, method| {
            reads += usize::from(method == "read");
            if method == "read" && reads.is_multiple_of(2) {
                push(cluster, "orders", pushes);
                cluster.topic("orders").compact(&[], 0);
            }
            Ok(())
        });
        assert_eq!(back_up(&cluster, &location).await.unwrap().missing.is_empty(), is_complete);
    }
}

#[tokio::test]
async fn removed_tombstone_discards_the_earlier_objects() {
    let (cluster, _store, location) = backed_up().await;
    // Message 9 deletes the key of message 3.
    push(&cluster, "orders", 2);
    cluster.topic("orders").compact(&[3, 9], 10);
    back_up(&cluster, &location).await.unwrap();
    assert_eq!(restored_ids(&location).await, [1, 2, 4, 5, 6, 7, 8, 10]);

    cluster.topic("orders").trim(3);
    back_up(&cluster, &location).await.unwrap();
    assert_eq!(restored_ids(&location).await, [4, 5, 6, 7, 8, 10]);
    cluster.topic("orders").compact(&[4, 5, 6, 7], 10);
    back_up(&cluster, &location).await.unwrap();
    assert_eq!(restored_ids(&location).await, [8, 10]);
}

#[tokio::test]
async fn lagging_store_does_not_bring_a_deleted_key_back() {
    let (cluster, location, mut reads) = (FakeCluster::new(1), Location::in_memory(), 0_usize);
    push(&cluster, "orders", 20);
    // Message 19 deletes the key of message 5.
    let behind = cluster.topic("orders").clone();
    cluster.topic("orders").compact(&[5, 19], 20);
    let current = cluster.topic("orders").clone();
    cluster.before_calls(move |cluster, method| {
        reads += usize::from(method == "read");
        *cluster.topic("orders") = if method == "read" && reads == 2 { &behind } else { &current }.clone();
        Ok(())
    });
    back_up(&cluster, &location).await.unwrap();
    assert_eq!(restored_ids(&location).await, Vec::from_iter((1..=20).filter(|id| ![5, 19].contains(id))));
}

/// Returns a cluster in which `change` happens to a compacted topic of 8 messages before the second read.
fn changing_source(change: fn(&FakeCluster)) -> FakeCluster {
    let cluster = source();
    cluster.topic("orders").options.set_cleanup_policy(v1::CleanupPolicy::CompactAndDelete);
    cluster.before("read", 2, change);
    cluster
}

fn replace_message_7(cluster: &FakeCluster) {
    push(cluster, "orders", 1);
    cluster.topic("orders").compact(&[7], 0);
}

#[tokio::test]
async fn export_continues_after_a_compaction_or_an_expiry() {
    let delete_message_1 = |cluster: &FakeCluster| {
        push(cluster, "orders", 2);
        cluster.topic("orders").compact(&[1, 9], 10);
    };
    let changes: [fn(&FakeCluster); 3] =
        [replace_message_7, delete_message_1, |cluster| cluster.topic("orders").trim(5)];
    for change in changes {
        let (cluster, target) = (changing_source(change), FakeCluster::new(2));
        import(&target, "orders", exported(&cluster, None).await.as_bytes(), QUIET).await.unwrap();
        let ids =
            |cluster: &FakeCluster| Vec::from_iter(cluster.topic("orders").content.messages.keys().copied());
        assert_eq!(ids(&target), ids(&cluster));
    }
}

#[tokio::test]
async fn export_fails_if_a_compaction_passes_its_last_id() {
    let cluster = changing_source(replace_message_7);
    let result = export(&cluster, "orders", &[partitioned(0, 8)], Vec::new(), QUIET).await;
    assert!(matches!(result, Err(Error::Compacted(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn new_backup_has_no_deleted_message_and_the_next_copies_nothing() {
    for is_trim in [true, false] {
        let (cluster, store, location) = backed_up().await;
        let behind = cluster.topic("orders").clone();
        if is_trim {
            cluster.topic("orders").trim(2)
        } else {
            cluster.topic("orders").compact(&[1], 0)
        }
        let (current, mut reads) = (cluster.topic("orders").clone(), 0_usize);
        cluster.before_calls(move |cluster, method| {
            reads += usize::from(method == "read");
            *cluster.topic("orders") =
                if method == "read" && reads == 1 { &behind } else { &current }.clone();
            Ok(())
        });
        back_up(&cluster, &location).await.unwrap();
        prune(&location, &KEEP_ONE).await.unwrap();
        for name in store.names("data").await {
            let content = store.objects.get(&name).await.unwrap().bytes().await.unwrap();
            assert!(!String::from_utf8_lossy(&content).contains("payload 1"), "{name}");
        }
        let number = back_up(&cluster, &location).await.unwrap().number;
        assert_eq!(store.names(&format!("data/{number:020}")).await.len(), 1, "only the contents");
        assert_eq!(restored_ids(&location).await, Vec::from_iter(2..=8));
    }
}
