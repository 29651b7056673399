//! The offsets of consumer groups.

use super::*;

fn saved(name: &str, offset: i64) -> v1::SavedOffsets {
    let offsets = vec![v1::CommittedOffset { offset, metadata: "m".to_owned(), ..Default::default() }];
    v1::SavedOffsets { consumer_group: name.to_owned(), owner: 7, offsets }
}

#[tokio::test]
async fn offsets_are_saved_without_new_messages_and_restored_once() {
    let (cluster, _, location) = backed_up().await;
    let offsets = vec![saved("a", 3), saved("b", 8)];
    cluster.topic("orders").content.offsets.clone_from(&offsets);
    back_up(&cluster, &location).await.unwrap();
    assert!(restored(&location, Some(1)).await["orders"].offsets.is_empty());

    let (topic, rename) = (Some("orders".to_owned()), Some("copy".to_owned()));
    let options = RestoreOptions { topic, rename, ..Default::default() };
    for already_restored in [false, true] {
        let report = restore(&cluster, &location, &options, QUIET).await.unwrap();
        assert_eq!(
            (report.topics[0].already_restored, report.topics[0].consumer_groups),
            (already_restored, 2)
        );
        assert_eq!(cluster.topic("copy").content.offsets, offsets);
    }
    cluster.topic("copy").content.offsets[0] = saved("a", 4);
    assert!(matches!(restore(&cluster, &location, &options, QUIET).await, Err(Error::TopicChanged(_))));
}

#[tokio::test]
async fn size_limit_of_a_consumer_group_does_not_stop_a_restore() {
    let (cluster, location, target) = (source(), Store::default().location(), FakeCluster::new(2));
    cluster.topic("orders").content.offsets = vec![saved("full", 3), saved("other", 3)];
    back_up(&cluster, &location).await.unwrap();
    let report = restore(&target, &location, &RestoreOptions::default(), QUIET).await.unwrap();
    assert_eq!(report.topics[1].skipped_consumer_groups, ["full"]);
    assert_eq!(target.topic("orders").content.offsets, [saved("other", 3)]);
}

#[tokio::test]
async fn topics_and_their_consumers_exist_before_the_verification() {
    let (cluster, location, target) = (source(), Store::default().location(), FakeCluster::new(2));
    cluster.topic("orders").content.offsets = vec![saved("g", 3)];
    back_up(&cluster, &location).await.unwrap();
    let at_start = Cell::new(BTreeMap::<String, Content>::new());
    let progress = |progress: Progress| {
        if matches!(progress, Progress::Stage { stage: crate::Stage::Verify, .. }) {
            at_start.set(target.contents());
        }
    };
    restore(&target, &location, &RestoreOptions::default(), &progress).await.unwrap();
    let orders = at_start.take().remove("orders").unwrap();
    assert!(orders.messages.is_empty() && !orders.subscriptions.is_empty());
    assert_eq!(orders.offsets, [saved("g", 3)]);
}

#[tokio::test(start_paused = true)]
async fn open_transaction_does_not_count_as_a_stall() {
    let (cluster, location) = (source(), Store::default().location());
    cluster.held_until.set(Some(Instant::now() + Duration::from_secs(180)));
    back_up(&cluster, &location).await.unwrap();
    let topics = restored(&location, None).await;
    assert_eq!(topics["orders"].messages, cluster.topic("orders").content.messages);
}
