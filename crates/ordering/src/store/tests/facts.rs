//! Tests of order events and records that arrive in either order.

use super::super::topic::UNREADABLE_RUNS_MAX;
use super::*;

#[test]
fn a_message_is_readable_once_its_record_and_its_id_are_on_disk() {
    let mut store = Store::new();
    let log = store.accept(name(1, 1), &[topic(1), topic(1)]);
    store.facts(vec![created(1), opened(5, name(1, 1))]).unwrap();
    store.facts(vec![Fact::Ordered { number: 5, from: 1, runs: vec![run(1, 1, 2)] }]).unwrap();
    store.written(log, 2);
    assert_eq!(
        (store.watermark(1), store.catalog.facts_index(GROUP), store.catalog.facts_from(GROUP)),
        (0, 0, 3)
    );
    store.settle();
    assert_eq!((store.watermark(1), store.catalog.facts_index(GROUP)), (1, 2));
    store.written(log, 3);
    assert_eq!(store.watermark(1), 2);
    assert_eq!(store.catalog.find_topic("t1"), Some(topic(1)));
}

#[test]
fn index_rows_that_come_to_disk_while_they_are_being_read_are_read_again() {
    let mut store = Store::new();
    let count = 2 * UNREADABLE_RUNS_MAX as u64;
    // Creates more non-mergeable runs than stay in memory.
    let runs = (1..=count).flat_map(|id| [run(1, id, 1), run(2, id, 1)]).collect();
    let no = store.accept(name(1, 1), &[topic(1), topic(2)].repeat(index(count)));
    store
        .facts(vec![
            created(1),
            created(2),
            opened(1, name(1, 1)),
            Fact::Ordered { number: 1, from: 1, runs },
        ])
        .unwrap();
    let (after, before): (Vec<_>, Vec<_>) =
        std::mem::take(&mut store.unsettled).into_iter().partition(Settled::needs_disk);
    let mut effects = Vec::new();
    store.catalog.settle(&before, &mut effects);
    store.catalog.written(no, 2 * count + 1, &mut effects);
    let load = Effect::LoadIndex { topic: topic(1), from: 1 };
    assert!(effects.contains(&load));
    // The read starts before the rows are durable, and completes afterwards.
    store.catalog.settle(&after, &mut effects);
    effects.clear();
    store.catalog.index_loaded(topic(1), Vec::new(), &mut effects);
    assert_eq!(effects, [load]);
    store.act(effects);
    assert_eq!(store.watermark(1), count);
}

#[test]
fn facts_may_come_before_the_records_and_again() {
    let mut store = Store::new();
    let ordered = Fact::Ordered { number: 5, from: 1, runs: vec![run(1, 1, 1), run(1, 0, 1), run(1, 2, 1)] };
    store.facts(vec![created(1), opened(5, name(1, 1)), ordered.clone()]).unwrap();
    store.settle();
    store.facts(vec![ordered]).expect("repeated events are skipped");
    let log = store.accept(name(1, 1), &[topic(1), topic(1), topic(1)]);
    for (end, watermark) in [(2, 1), (3, 1), (4, 2)] {
        store.written(log, end);
        assert_eq!(store.watermark(1), watermark);
    }
    assert_eq!(store.catalog.held(GROUP), Held { facts_index: 1, ..Held::default() });
}

#[test]
fn ids_and_logs_are_taken_only_where_they_continue() {
    let mut store = Store::new();
    store.facts(vec![created(1), opened(5, name(1, 1))]).unwrap();
    let ordered = |number, from, first| Fact::Ordered { number, from, runs: vec![run(1, first, 1)] };
    let gap = Inconsistent::LogGap { log: name(1, 1), from: 2, ordered: 1 };
    for (fact, expected) in [
        (ordered(6, 1, 1), Inconsistent::UnknownNumber(6)),
        (ordered(5, 2, 1), gap),
        (ordered(5, 1, 2), Inconsistent::TopicGap { topic: topic(1), first: 2, next: 1 }),
    ] {
        let from = store.catalog.facts_from(GROUP);
        assert_eq!(store.facts(vec![fact]), Err(expected));
        assert_eq!(store.catalog.facts_from(GROUP), from, "the same events are requested again");
    }
}

#[test]
fn a_topic_is_known_until_it_is_deleted_and_its_name_may_come_again() {
    let mut store = Store::new();
    store.facts(vec![created(1)]).unwrap();
    store.facts(vec![Fact::TopicDeleted { topic: topic(1) }]).unwrap();
    assert_eq!(store.catalog.find_topic("t1"), None);
    assert!(store.catalog.topic(topic(1)).is_some_and(|topic| topic.deleted));
    let again = Fact::TopicCreated { topic: topic(2), name: "t1".to_owned(), options: Vec::new() };
    store.facts(vec![again]).unwrap();
    assert_eq!(store.catalog.find_topic("t1"), Some(topic(2)));
}
