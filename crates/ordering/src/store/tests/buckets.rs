//! Tests of gaining and dropping buckets.

use trunkline_types::{IntervalSet, ProducerId};

use super::*;

const PRODUCER: ProducerId = ProducerId([7; 16]);

/// Returns a store that has applied event 1 without bucket 0, and is gaining that bucket now.
fn gaining() -> Store {
    let mut store = Store { catalog: Catalog::new(vec![false, true], 1), ..Store::new() };
    store.stage_events(Vec::new()).unwrap();
    store.catalog.gain_bucket(Bucket(0), &mut Vec::new());
    store
}

/// Ends the gain with a copy that reflects the events up to `event_index`: topic 1 has three messages of one log.
fn finish_gain(store: &mut Store, event_index: u64) -> LogNo {
    let log = stage_gain(store, event_index, MessageId::FIRST);
    store.publish();
    log
}

/// Like [`finish_gain`], but leaves the rows unwritten. The messages below `trimmed` have expired.
fn stage_gain(store: &mut Store, event_index: u64, trimmed: MessageId) -> LogNo {
    let rows = &mut Vec::new();
    let log = store.catalog.logs_mut().open(log_id(1, 1), None, rows);
    let copied_topic = CopiedTopic {
        topic: topic(1),
        name: "t1".to_owned(),
        options: vec![],
        deleted_at: 0,
        next: MessageId(4),
        trimmed,
        compaction: None,
        archive: None,
        transactions: TransactionBounds::default(),
    };
    let copied = CopiedIndex {
        logs: vec![CopiedLog { log, number: Some(5), first_unordered: Sequence(4), cut_at: None }],
        topics: vec![copied_topic],
        producers: [((topic(1), PRODUCER), std::iter::once(1..4).collect::<IntervalSet>())].into(),
        event_index,
        ..CopiedIndex::default()
    };
    store.catalog.buckets_mut().stage_copied_index(Bucket(0), event_index, rows);
    store.catalog.stage_copy(GROUP, copied, rows, &mut store.unpublished);
    store.catalog.end_gain(GROUP, rows, &mut store.unpublished);
    log
}

#[test]
fn purge_waits_for_the_copied_rows() {
    let mut store = gaining();
    let earlier = std::mem::take(&mut store.unpublished);
    stage_gain(&mut store, 1, MessageId(3));
    store.catalog.publish(&earlier, &mut Vec::new());
    assert_eq!(store.catalog.begin_purge(topic(1)), None);
    store.catalog.publish(&store.unpublished, &mut Vec::new());
    assert_eq!(store.catalog.begin_purge(topic(1)).map(|plan| plan.until), Some(MessageId(3)));
}

#[test]
fn copy_must_include_the_last_ignored_event() {
    let mut store = gaining();
    assert_eq!(store.catalog.groups().skipped_index(GROUP), 1);
    store.stage(vec![created(1), opened(5, log_id(1, 1)), ordered(5, 1, vec![run(1, 1, 3)])]);
    store.stage(vec![OrderEvent::DurableEverywhere { index: 1 }]);
    assert!(store.catalog.topic(topic(1)).is_none() && store.index.is_empty());
    assert_eq!(
        (store.catalog.groups().skipped_index(GROUP), store.catalog.groups().events_from(GROUP)),
        (2, 4)
    );
}

#[test]
fn log_that_was_announced_during_the_gain_is_tracked_afterwards() {
    let mut store = gaining();
    store.stage(vec![opened(6, log_id(2, 1))]);
    finish_gain(&mut store, 2);
    store.stage(vec![opened(6, log_id(2, 1)), ordered(6, 1, vec![run(1, 4, 2)])]);
    assert_eq!(store.catalog.topic(topic(1)).unwrap().staged_next, MessageId(6));
}

#[test]
fn events_that_the_copy_includes_do_not_forget_its_producers() {
    let mut store = gaining();
    finish_gain(&mut store, 2);
    for producers in [1, 0] {
        store.stage(vec![OrderEvent::ProducersForgotten { topic: topic(1), producers: vec![PRODUCER] }]);
        assert_eq!(store.catalog.producers().count(), producers, "event {}", store.event_index);
    }
}

#[test]
fn events_that_the_copy_includes_do_not_change_its_open_transaction() {
    let mut store = gaining();
    finish_gain(&mut store, 2);
    let first = Some(MessageId(2));
    for held_from in [None, first] {
        store.stage(vec![OrderEvent::OpenFrom { topic: topic(1), first, ended_ms: None }]);
        assert_eq!(store.catalog.topic(topic(1)).unwrap().held_from(), held_from);
    }
}

#[test]
fn backlog_needs_the_index_the_cutover_and_the_earlier_records() {
    let mut store = gaining();
    let backlog = |store: &Store, cutover| Backlog::at_cutover(&store.catalog, cutover, |_| true);
    store.stage(vec![OrderEvent::Cutover { map_version: 8 }]);
    assert_eq!(backlog(&store, 8), None);
    let log = finish_gain(&mut store, 2);
    assert_eq!(backlog(&store, 9), None);
    let backlog = backlog(&store, 8).unwrap();
    store.stage(vec![ordered(5, 4, vec![run(1, 4, 1)])]);
    store.accept(log_id(1, 1), &[topic(1); 3]);
    for (end, is_durable) in [(3, false), (4, true)] {
        store.written(log, end);
        assert_eq!(backlog.is_durable(&store.catalog), is_durable);
    }
}

#[test]
fn dropped_bucket_leaves_no_state() {
    let mut store = gaining();
    let (log, rows) = (finish_gain(&mut store, 1), &mut Vec::new());
    assert_eq!(store.catalog.drop_buckets(&[Bucket(0)].into(), rows), [topic(1)]);
    assert!(rows.contains(&RowWrite::RemoveLogNumber { group: GROUP, number: 5 }));
    assert!(store.catalog.logs().has_no_open_logs() && store.catalog.topics().find("t1").is_none());
    assert_eq!((store.catalog.producers().count(), store.catalog.holds(Bucket(0))), (0, false));
    store.catalog.buckets_mut().stage_deleted(Bucket(0), rows);
    store.catalog.gain_bucket(Bucket(0), rows);
    assert!(finish_gain(&mut store, 1) > log, "a local log number is never used again");
}
