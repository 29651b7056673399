use super::*;

pub(super) fn seek(instance: u64, generation_seen: u64, number: u64, start_id: u64) -> Entry {
    let (consumer, generation_seen) = (consumer("c"), Generation(generation_seen));
    Entry::Seek(Seek {
        topic_id: TOPIC,
        consumer,
        instance,
        generation_seen,
        seek_id: number,
        partitions: [(Partition::FIRST, MessageId::range(start_id..start_id))].into(),
    })
}

fn with_deadline(ms: u64) -> Options {
    let ack_deadline = std::time::Duration::from_millis(ms).try_into().ok();
    stored(SubscriptionOptions { ack_deadline, ..Default::default() })
}

pub(super) fn update(instance: u64, seen: Options, options: Options) -> Entry {
    Entry::Update(Update {
        topic_id: TOPIC,
        consumer: consumer("c"),
        instance,
        options_seen: seen,
        options,
        filter_from: Vec::new(),
        revision_seen: 99,
    })
}

pub(super) fn delete(instance: u64) -> Entry {
    Entry::Delete(Delete { topic_id: TOPIC, consumer: consumer("c"), instance })
}

/// A subscription that starts at ID 5. Its first dispatcher has acknowledged 5 and 6.
fn at_six() -> Positions {
    let mut positions = dispatched();
    positions.apply(11, commit(9, 0, 1, &[5..7]));
    positions
}

#[test]
fn seek_fences_previous_generation() {
    let mut positions = at_six();
    positions.apply(12, commit_counts(&[(7, 4, 1)], &[]));
    let ApplyResult::SeekApplied { subscription, previous_dispatcher } =
        positions.apply(12, seek(9, 0, 77, 3))
    else {
        panic!("the seek was not applied")
    };
    assert_eq!(previous_dispatcher, Some(node(1)), "this dispatcher must be notified");
    assert_eq!((subscription.generation, subscription.position(Partition::FIRST).0), (Generation(1), 2));
    assert!(subscription.partitions[0].acknowledged.is_empty(), "a seek clears acknowledgements");
    assert!(subscription.counts.is_empty(), "a seek clears attempt counts");
    assert_eq!((subscription.dispatcher, subscription.fencing_token), (None, FencingToken(2)));
    for (case, entry) in [
        ("the generation before", commit(9, 0, 1, &[3..9])),
        ("the old token with the new generation", commit(9, 1, 1, &[3..9])),
        ("the old generation with the new token", commit(9, 0, 2, &[3..9])),
    ] {
        assert!(fenced_by(positions.apply(13, entry)).is_some(), "{case}");
    }
    assert!(
        matches!(positions.apply(14, acquire(1, 1)), ApplyResult::AcquireConflict(_)),
        "the seek has changed the token"
    );
    assert!(matches!(positions.apply(15, acquire(2, 2)), ApplyResult::Acquired(_)));
    assert_eq!(positions.apply(16, commit(9, 1, 3, &[3..5])), committed());
    assert_eq!(progress(&positions).position().0, 4);
}

#[test]
fn repeated_and_delayed_seeks_are_ignored() {
    let mut positions = at_six();
    positions.apply(12, seek(9, 0, 77, 3));
    positions.apply(13, acquire(2, 1));
    positions.apply(14, commit(9, 1, 3, &[3..5]));
    for generation in 0..3 {
        let again = positions.apply(15, seek(9, generation, 77, 3));
        let ApplyResult::SeekApplied { subscription, previous_dispatcher: None } = again else {
            panic!("{again:?}")
        };
        assert_eq!(
            (subscription.generation, subscription.position(Partition::FIRST).0),
            (Generation(1), 4),
            "the repeated seek changes nothing"
        );
    }
    let ApplyResult::Conflict(current) = positions.apply(16, seek(9, 0, 78, 1)) else {
        panic!("a delayed seek was applied")
    };
    assert_eq!((current.generation, current.recent_seeks[0]), (Generation(1), 77));
    assert!(matches!(positions.apply(17, seek(9, 1, 78, 1)), ApplyResult::SeekApplied { .. }));
    let late = positions.apply(18, seek(9, 2, 77, 3));
    assert!(
        matches!(late, ApplyResult::SeekApplied { .. }),
        "a retry of the first seek after the second: {late:?}"
    );
    assert_eq!((found(&positions).generation, progress(&positions).position().0), (Generation(2), 0));
    let other = positions.apply(19, seek(8, 2, 79, 9));
    assert!(matches!(other, ApplyResult::Conflict(_)), "a seek of a deleted instance: {other:?}");
    let zero = positions.apply(20, seek(9, 1, 0, 9));
    assert!(matches!(zero, ApplyResult::Conflict(_)), "seek ID 0 is not deduplicated: {zero:?}");
}

#[test]
fn seeking_leaves_other_subscriptions_alone() {
    let mut positions = at_six();
    positions.apply(12, create("d", EARLIEST, 1));
    let before = positions.find(TOPIC, &consumer("d")).cloned();
    positions.apply(13, seek(9, 0, 77, 3));
    assert_eq!(positions.find(TOPIC, &consumer("d")).cloned(), before);
}

#[test]
fn update_compares_options_and_keeps_dispatcher() {
    let mut positions = at_six();
    let (first, second) = (options(LATEST), with_deadline(1_000));
    let ApplyResult::Updated(updated) = positions.apply(12, update(9, first.clone(), second.clone())) else {
        panic!("not updated")
    };
    assert_eq!((&*updated.options, updated.revision), (&second, 1));
    assert_eq!(
        (updated.generation, updated.fencing_token, updated.position(Partition::FIRST).0),
        (Generation(0), FencingToken(1), 6)
    );
    let ApplyResult::Updated(again) = positions.apply(13, update(9, first.clone(), second.clone())) else {
        panic!("a repetition")
    };
    assert_eq!(again.revision, 1);
    let third = with_deadline(2_000);
    let ApplyResult::Conflict(current) = positions.apply(14, update(9, first, third.clone())) else {
        panic!("an update of outdated options was applied")
    };
    assert_eq!(*current.options, second);
    assert!(matches!(positions.apply(15, update(8, second.clone(), third)), ApplyResult::Conflict(_)));
    assert_eq!(positions.apply(16, commit(9, 0, 1, &[7..8])), committed());
    assert!(matches!(positions.apply(17, create("c", LATEST, 1)), ApplyResult::OptionsDiffer(_)));
}

#[test]
fn delayed_update_conflicts_although_the_options_are_the_same_again() {
    let from_start = |new: Options| {
        let Entry::Update(update) = update(9, options(LATEST), new) else { unreachable!() };
        Entry::Update(Update { revision_seen: 0, ..update })
    };
    let mut positions = at_six();
    positions.apply(12, from_start(options(LATEST)));
    assert!(matches!(positions.apply(13, from_start(with_deadline(1_000))), ApplyResult::Conflict(_)));
}

#[test]
fn recreated_subscription_is_new_instance() {
    let mut positions = at_six();
    assert_eq!(positions.apply(12, delete(8)), ApplyResult::NotFound, "another instance");
    assert_eq!(positions.apply(13, delete(9)), ApplyResult::Deleted { previous_dispatcher: Some(node(1)) });
    assert_eq!((positions.len(), positions.by_name.len()), (0, 0));
    assert_eq!(positions.apply(14, delete(9)), ApplyResult::NotFound, "again");
    assert_eq!(positions.apply(15, commit(9, 0, 1, &[7..8])), rejected(CommitRejection::NotFound));
    for entry in [acquire(1, 1), seek(9, 0, 77, 3)] {
        assert_eq!(positions.apply(15, entry), ApplyResult::NotFound);
    }
    positions.apply(16, create("c", EARLIEST, 1));
    assert_eq!(
        positions.apply(17, delete(9)),
        ApplyResult::NotFound,
        "a delayed deletion spares the new instance"
    );
    positions.apply(18, acquire(0, 2));
    assert!(fenced_by(positions.apply(19, commit(9, 0, 1, &[1..8]))).is_some());
    assert_eq!((found(&positions).instance, progress(&positions).position().0), (16, 0));
}

#[test]
fn snapshot_keeps_seeks_and_updates() {
    let mut positions = at_six();
    positions.apply(12, seek(9, 0, 77, 3));
    positions.apply(13, update(9, options(LATEST), with_deadline(1_000)));
    let mut restored = Positions::default();
    restored.restore(&positions.snapshot()).unwrap();
    assert_eq!(restored.subscriptions, positions.subscriptions);
    let again = restored.apply(14, seek(9, 0, 77, 3));
    assert!(matches!(again, ApplyResult::SeekApplied { previous_dispatcher: None, .. }), "{again:?}");
}
