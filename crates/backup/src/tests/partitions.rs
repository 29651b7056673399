//! Tests of topics with several partitions.

use super::*;

/// Like [`source`], but `orders` has three partitions. Partition 1 has the messages 3 to 5 and one that is waiting, and
/// partition 2 has two. Only the first subscription has made progress in partition 1.
fn three_partitions() -> FakeCluster {
    let cluster = source();
    cluster.grow("orders", 3);
    push(&cluster, "orders:1", 5);
    cluster.topic("orders:1").trim(3);
    cluster.topic("orders:1").push_delayed(b"later", true);
    push(&cluster, "orders:2", 2);
    let acknowledged = vec![v1::MessageIdRange { from: 5, to: 6 }];
    cluster.topic("orders").content.subscriptions[0].further_partitions =
        vec![v1::SavedProgress { position: 3, acknowledged, history: None }];
    cluster
}

#[tokio::test]
async fn all_partitions_are_saved_incrementally_and_survive_a_prune() {
    let (cluster, location) = (three_partitions(), Location::in_memory());
    let backup = back_up(&cluster, &location).await.unwrap();
    assert_eq!((backup.topics, backup.messages, backup.missing), (2, 13, Vec::new()));
    cluster.messages_read.set(0);
    push(&cluster, "orders:2", 1);
    back_up(&cluster, &location).await.unwrap();
    assert_eq!(cluster.messages_read.get(), 1);
    prune(&location, &KEEP_ONE).await.unwrap();

    for dry_run in [true, false] {
        let options = RestoreOptions { dry_run, ..Default::default() };
        let orders =
            restore(&FakeCluster::new(2), &location, &options, QUIET).await.unwrap().topics.remove(1);
        let ranges = Vec::from_iter(orders.partitions.iter().map(|range| (range.first_id, range.last_id)));
        assert_eq!(
            (ranges, orders.subscriptions, orders.has_delayed),
            (vec![(1, 8), (3, 5), (1, 3)], 2, true)
        );
    }
    check_interrupted_restores(&cluster, &location).await;
}

#[tokio::test]
async fn partition_that_is_added_at_any_point_is_saved_if_a_subscription_has_it() {
    let mut outcomes = BTreeSet::new();
    for growing_call in 1_u32.. {
        let (cluster, location, mut calls) = (three_partitions(), Location::in_memory(), 0_u32);
        cluster.before_calls(move |cluster, _| {
            calls += 1;
            if calls == growing_call {
                cluster.grow("orders", 4);
                push(cluster, "orders:3", 2);
                let progress = v1::SavedProgress { position: 1, ..Default::default() };
                cluster.topic("orders").content.subscriptions[0].further_partitions.resize(3, progress);
            }
            Ok(())
        });
        assert_eq!(back_up(&cluster, &location).await.unwrap().missing, []);
        if cluster.topic("orders").options.partitions == 3 {
            break;
        }
        let topics = restored(&location, None).await;
        let has_progress = topics["orders"].subscriptions[0].further_partitions.len() == 3;
        let added = topics.get("orders:3");
        assert!(added.is_none_or(|added| *added == cluster.contents()["orders:3"]), "call {growing_call}");
        outcomes.insert((has_progress, added.is_some()));
    }
    assert_eq!(outcomes, [(false, false), (false, true), (true, true)].into());
}

#[tokio::test]
async fn unreadable_partition_omits_its_topic_until_the_loss_is_declared() {
    let (cluster, location) = (three_partitions(), Location::in_memory());
    cluster.topic("orders:1").content.payloads.remove(&4);
    cluster.topic("orders").options.declared_lost_below = 9;
    let backup = back_up(&cluster, &location).await.unwrap();
    assert!(backup.missing[0].problem.contains("in partition 1"), "{:?}", backup.missing);
    assert_eq!(Vec::from_iter(restored(&location, None).await.into_keys()), ["empty"]);
    cluster.topic("orders").options.partitions_lost_below.insert(1, 5);
    assert_eq!(back_up(&cluster, &location).await.unwrap().missing, []);
    assert!(restored(&location, None).await["orders:1"].messages[&4].lost);
}

#[tokio::test]
async fn expired_messages_are_reported_with_their_partition() {
    let cluster = three_partitions();
    cluster.before("subscriptions", 1, |cluster| cluster.topic("orders:2").trim(3));
    let missing = back_up(&cluster, &Location::in_memory()).await.unwrap().missing;
    let missing = Vec::from_iter(missing.iter().map(ToString::to_string));
    assert_eq!(missing, ["topic orders: messages 2:1 to 2:2 expired during the backup"]);
}

#[tokio::test]
async fn restore_notices_a_difference_in_any_partition() {
    let (cluster, location) = (three_partitions(), Location::in_memory());
    back_up(&cluster, &location).await.unwrap();
    let options = RestoreOptions { topic: Some("orders".into()), ..Default::default() };
    let changes: [fn(&FakeCluster); 3] = [
        |target| push(target, "orders:2", 1),
        |target| target.topic("orders").content.subscriptions[0].further_partitions.clear(),
        |target| target.grow("orders", 4),
    ];
    for change in changes {
        let target = FakeCluster::new(2);
        for _ in 0..2 {
            restore(&target, &location, &options, QUIET).await.unwrap();
        }
        change(&target);
        assert!(matches!(restore(&target, &location, &options, QUIET).await, Err(Error::TopicChanged(_))));
    }

    let target = FakeCluster::new(2);
    restore(&target, &location, &options, QUIET).await.unwrap();
    push(&cluster, "orders:2", 1);
    back_up(&cluster, &location).await.unwrap();
    assert!(matches!(restore(&target, &location, &options, QUIET).await, Err(Error::TopicExists(_))));
}

#[tokio::test]
async fn export_has_each_partition_up_to_its_last_id() {
    let (cluster, target) = (three_partitions(), FakeCluster::new(2));
    cluster.topic("orders").options.partitions_lost_below.insert(2, 7);
    let text = exported(&cluster, Some(partitioned(1, 4))).await;
    import(&target, "orders", text.as_bytes(), QUIET).await.unwrap();
    let ids = |name: &str| Vec::from_iter(target.topic(name).content.messages.keys().copied());
    assert_eq!(["orders", "orders:1", "orders:2"].map(ids), [Vec::from_iter(1..=8), vec![3, 4], vec![1, 2]]);
    assert_eq!(
        target.topic("orders:1").content.producers[0].sequences,
        [v1::SequenceRange { from: 3, to: 5 }]
    );
    let options = target.topic("orders").options.clone();
    assert_eq!((options.partitions, options.partitions_lost_below), (3, BTreeMap::from([(2, 7)])));

    let moved = text.replace(r#""partition":2"#, r#""partition":1"#);
    let result = import(&target, "copy", moved.as_bytes(), QUIET).await;
    assert!(matches!(result, Err(Error::InvalidLine { line: 12, .. })), "{result:?}");
    let result = export(&cluster, "orders", &[partitioned(3, 1)], Vec::<u8>::new(), QUIET).await;
    assert!(matches!(result, Err(Error::Cluster(_))), "{result:?}");
}
