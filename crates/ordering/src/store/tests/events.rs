//! Tests of order events and records that arrive in either order.

use super::super::topic::UNREADABLE_RUNS_MAX;
use super::*;

#[test]
fn readable_needs_record_and_id() {
    let mut store = Store::new();
    let log = store.accept(log_id(1, 1), &[topic(1), topic(1)]);
    store.stage(vec![created(1), opened(5, log_id(1, 1))]);
    store.stage(vec![ordered(5, 1, vec![run(1, 1, 2)])]);
    store.written(log, 2);
    assert_eq!(
        (
            store.watermark(1),
            store.catalog.groups().event_index(GROUP),
            store.catalog.groups().events_from(GROUP)
        ),
        (0, 0, 3)
    );
    store.publish();
    assert_eq!((store.watermark(1), store.catalog.groups().event_index(GROUP)), (1, 2));
    store.written(log, 3);
    assert_eq!(store.watermark(1), 2);
    assert_eq!(store.catalog.topics().find("t1"), Some(topic(1)));
}

#[test]
fn index_read_retries_after_racing_write() {
    let mut store = Store::new();
    let count = 2 * UNREADABLE_RUNS_MAX as u64;
    // Creates more non-mergeable runs than stay in memory.
    let runs = (1..=count).flat_map(|id| [run(1, id, 1), run(2, id, 1)]).collect();
    let no = store.accept(log_id(1, 1), &[topic(1), topic(2)].repeat(index(count)));
    store.stage(vec![created(1), created(2), opened(1, log_id(1, 1)), ordered(1, 1, runs)]);
    let (after, before): (Vec<_>, Vec<_>) =
        std::mem::take(&mut store.unpublished).into_iter().partition(StagedChange::needs_disk);
    let mut effects = Vec::new();
    store.catalog.publish(&before, &mut effects);
    store.catalog.written(no, Sequence(2 * count + 1), &mut effects);
    let load = CatalogEffect::LoadIndex { topic: topic(1), from: MessageId(1) };
    assert!(effects.contains(&load));
    // The read starts before the rows are durable, and completes afterwards.
    store.catalog.publish(&after, &mut effects);
    effects.clear();
    store.catalog.index_loaded(topic(1), Vec::new(), &mut effects);
    assert_eq!(effects, [load]);
    store.run_effects(effects);
    assert_eq!(store.watermark(1), count);
}

#[test]
fn events_may_be_early_or_repeated() {
    let mut store = Store::new();
    let ordered = ordered(5, 1, vec![run(1, 1, 1), run(1, 0, 1), run(1, 2, 1)]);
    store.stage(vec![created(1), opened(5, log_id(1, 1)), ordered.clone()]);
    store.publish();
    store.stage_events(vec![ordered]).expect("repeated events are skipped");
    let log = store.accept(log_id(1, 1), &[topic(1), topic(1), topic(1)]);
    for (end, watermark) in [(2, 1), (3, 1), (4, 2)] {
        store.written(log, end);
        assert_eq!(store.watermark(1), watermark);
    }
    assert_eq!(store.catalog.progress(GROUP), StoreProgress { event_index: 1, ..StoreProgress::default() });
}

#[test]
fn events_with_gaps_are_rejected() {
    let mut store = Store::new();
    store.stage(vec![created(1), opened(5, log_id(1, 1))]);
    let ordered = |number, from: Sequence, first| ordered(number, from.0, vec![run(1, first, 1)]);
    let gap = InconsistentEvent::LogGap { log: log_id(1, 1), from: Sequence(2), ordered: Sequence(1) };
    for (event, expected) in [
        (ordered(6, Sequence(1), 1), InconsistentEvent::UnknownNumber(6)),
        (ordered(5, Sequence(2), 1), gap),
        (
            ordered(5, Sequence(1), 2),
            InconsistentEvent::TopicGap { topic: topic(1), first: MessageId(2), next: MessageId(1) },
        ),
    ] {
        let from = store.catalog.groups().events_from(GROUP);
        assert_eq!(store.stage_events(vec![event]), Err(expected));
        assert_eq!(store.catalog.groups().events_from(GROUP), from, "the same events are requested again");
    }
}

#[test]
fn deleted_topic_name_is_reusable() {
    let mut store = Store::new();
    store.stage(vec![created(1)]);
    store.stage(vec![OrderEvent::TopicDeleted { topic: topic(1) }]);
    assert_eq!(store.catalog.topics().find("t1"), None);
    assert!(store.catalog.topic(topic(1)).is_some_and(|topic| topic.deleted));
    let (name, options) = ("t1".to_owned(), Vec::new());
    store.stage(vec![OrderEvent::TopicCreated { topic: topic(2), name, options, retention: None }]);
    assert_eq!(store.catalog.topics().find("t1"), Some(topic(2)));
}
