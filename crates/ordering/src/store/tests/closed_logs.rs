//! Tests of logs that end, are closed and are forgotten.

use super::*;
use crate::group::Predecessor;

#[test]
fn ended_logs_are_reported_until_closed() {
    let mut store = Store::new();
    let log = store.accept(log_id(1, 1), &[topic(1), topic(1)]);
    store.written(log, 3);
    store.stage(vec![opened(5, log_id(1, 1)), opened(6, log_id(2, 1))]);
    store.stage(vec![OrderEvent::IncarnationsEnded { node: NodeId(2), counter: 2 }]);
    store.publish();
    let ended = |node, progress| LogProgress { log: log_id(node, 1), durable_end: progress };
    assert_eq!(store.catalog.progress(GROUP).ended, [ended(2, Sequence(1))], "an empty log is listed too");
    let predecessor = Some(Predecessor { ordinal: 1, end: Sequence(3), overtaking: true });
    store.stage(vec![OrderEvent::LogOpened { number: 7, log: log_id(1, 2), predecessor }]);
    assert_eq!(
        store.catalog.progress(GROUP).ended,
        [ended(1, Sequence(3)), ended(2, Sequence(1))],
        "its successor has begun"
    );
    store.stage(vec![closed_at(5, 2), closed_at(6, 4)]);
    let progress = store.catalog.progress(GROUP);
    assert_eq!((progress.ended, progress.incomplete), (vec![], vec![ended(2, Sequence(1))]));
    assert_eq!(store.catalog.log(log).durable_end(), Sequence(2), "records beyond the end are dropped");
}

#[test]
fn closed_log_completes_when_durable() {
    let mut store = Store::new();
    let log = store.accept(log_id(1, 1), &[topic(1), topic(1)]);
    store.stage(vec![opened(5, log_id(1, 1)), closed_at(5, 3)]);
    assert_eq!(
        (store.catalog.logs().closed_logs_to_copy().count(), store.catalog.logs().incomplete_count(|_| true)),
        (0, 1),
        "all records have been received"
    );
    store.written(log, 3);
    assert_eq!(store.catalog.logs().incomplete_count(|_| true), 0);
}

/// Returns a store whose log of two readable records has just been closed, with the log and the reporter.
fn closed() -> (Store, LogNo, Reporter) {
    let mut store = Store::new();
    let log = store.accept(log_id(1, 1), &[topic(1), topic(1)]);
    store.written(log, 3);
    let mut reports = Reporter::new(GROUP);
    reports.restart(&store.catalog);
    assert_eq!(reports.next(&store.catalog).map(|report| report.logs.len()), Some(1));
    store.stage(vec![created(1), opened(5, log_id(1, 1))]);
    store.stage(vec![ordered(5, 1, vec![run(1, 1, 2)])]);
    store.stage(vec![closed_at(5, 3)]);
    store.publish();
    (store, log, reports)
}

#[test]
fn forgotten_log_stays_closed() {
    let (mut store, log, _) = closed();
    assert_eq!(store.catalog.logs_mut().take_complete(), [log]);
    store.catalog.logs_mut().forget(log);
    assert_eq!(
        (store.catalog.logs().find(&log_id(1, 1)), store.catalog.logs().get(log).is_none()),
        (None, true)
    );
    assert!(store.catalog.logs().is_closed(&log_id(1, 1)) && !store.catalog.logs().is_closed(&log_id(1, 2)));
    assert!(store.catalog.logs().has_no_open_logs(), "the log number is removed too");
    // Operations that were in flight when the log was forgotten complete harmlessly.
    store.written(log, 3);
    store.catalog.logs_mut().runs_loaded(
        log,
        &[(Sequence(1), Run { count: 2, ..Run::single(topic(1), None) })],
        &[],
        &mut Vec::new(),
    );
    store.publish();
    assert_eq!((store.watermark(1), store.catalog.logs().durable_end(log)), (2, Sequence::MAX));
    // Events that are received again after a broken session do not reopen the log.
    let again = vec![opened(5, log_id(1, 1)), ordered(5, 1, vec![run(1, 1, 2)])];
    store.stage_events(again).unwrap();
    store.stage(vec![closed_at(5, 3)]);
    store.publish();
    assert!(store.catalog.logs().has_no_open_logs() && store.catalog.logs().find(&log_id(1, 1)).is_none());
    let next = store.catalog.logs_mut().open(log_id(1, 2), None, &mut Vec::new());
    assert!(next > log, "a number is never reused");
}

#[test]
fn copy_closes_logs_and_tolerates_replay() {
    let mut store = Store::new();
    let log = store.accept(log_id(1, 1), &[topic(1), topic(1)]);
    store.written(log, 3);
    store.stage(vec![created(1), opened(5, log_id(1, 1))]);
    let later = store.catalog.logs_mut().open(log_id(2, 1), None, &mut Vec::new());
    let copied_topic = CopiedTopic {
        topic: topic(1),
        name: "t1".to_owned(),
        options: vec![9],
        deleted_at: 0,
        next: MessageId(4),
        trimmed: MessageId(1),
        compaction: None,
        archive: None,
        transactions: TransactionBounds::default(),
    };
    let logs = vec![
        CopiedLog { log, number: None, first_unordered: Sequence(3), cut_at: None },
        CopiedLog { log: later, number: Some(7), first_unordered: Sequence(2), cut_at: None },
    ];
    store
        .index
        .insert((topic(1), MessageId(1)), IndexRun { first: MessageId(1), log, seq: Sequence(1), count: 2 });
    store.index.insert(
        (topic(1), MessageId(3)),
        IndexRun { first: MessageId(3), log: later, seq: Sequence(1), count: 1 },
    );
    let incarnations_ended = vec![(NodeId(1), 2)];
    let copied = CopiedIndex {
        logs,
        topics: vec![copied_topic],
        incarnations_ended,
        event_index: 9,
        ..CopiedIndex::default()
    };
    let mut rows = Vec::new();
    store.catalog.stage_copy(GROUP, copied, &mut rows, &mut store.unpublished);
    store.catalog.end_copy(GROUP, 9, &mut rows, &mut store.unpublished);
    assert!(rows.contains(&RowWrite::RemoveLogNumber { group: GROUP, number: 5 }));
    assert!(rows.contains(&RowWrite::Copying { group: GROUP, upto: None }));
    store.publish();
    assert_eq!((store.watermark(1), store.catalog.groups().event_index(GROUP)), (2, 9));
    assert_eq!(store.catalog.logs_mut().take_complete(), [log]);
    store.catalog.logs_mut().forget(log);
    // Another bucket's copy had an older event index, so events that this copy reflects arrive again.
    store.event_index = 9;
    let ordered = |number, first| ordered(number, 1, vec![run(1, first, 1)]);
    store.stage(vec![created(1), opened(5, log_id(1, 1)), ordered(5, 1), opened(7, log_id(2, 1))]);
    store.stage(vec![ordered(7, 3), closed_at(5, 3)]);
    store.publish();
    store.accept(log_id(2, 1), &[topic(1)]);
    store.written(later, 2);
    assert_eq!(store.watermark(1), 3);
    store.stage(vec![closed_at(7, 2)]);
    assert!(store.catalog.logs().has_no_open_logs());
}

#[test]
fn closed_log_leaves_the_session() {
    let (store, _, mut reports) = closed();
    assert!(reports.is_up_to_date());
    reports.log_completed(log_id(1, 1));
    reports.log_completed(log_id(2, 1));
    assert!(!reports.is_up_to_date());
    let report = reports.next(&store.catalog).unwrap();
    let removal = LogReport {
        dependencies: Vec::new(),
        log: log_id(1, 1),
        from: Sequence(0),
        durable_end: Sequence(0),
        runs: Vec::new(),
        predecessor: None,
    };
    assert_eq!((report.first, report.logs), (false, vec![removal]));
    assert_eq!(reports.next(&store.catalog), None);
    assert_eq!(reports.digest(), (1, digest([]), 0));
}

#[test]
fn recovery_restores_closed_and_ended_logs() {
    let mut catalog = Catalog::new(vec![true], 1);
    catalog.logs_mut().recover_closed(&log_id(1, 2));
    let open = catalog.logs_mut().recover_log(log_id(1, 1), None, None, Sequence(3), Sequence(1));
    let lacking =
        catalog.logs_mut().recover_log(log_id(2, 1), None, Some(Sequence(5)), Sequence(4), Sequence(5));
    let complete =
        catalog.logs_mut().recover_log(log_id(3, 1), None, Some(Sequence(5)), Sequence(5), Sequence(5));
    assert_eq!(
        (open, lacking, complete, catalog.logs().next_log()),
        (LogNo(1), LogNo(2), LogNo(3), LogNo(4))
    );
    let mut effects = Vec::new();
    catalog.recovered(&mut effects);
    assert!(effects.contains(&CatalogEffect::Complete(complete)), "the completion row must be written again");
    let progress =
        |node, ordinal, progress| LogProgress { log: log_id(node, ordinal), durable_end: progress };
    let report = catalog.progress(GROUP);
    assert_eq!(
        (report.ended, report.incomplete),
        (vec![progress(1, 1, Sequence(3))], vec![progress(2, 1, Sequence(4))])
    );
}

#[test]
fn log_opened_after_successor_has_ended() {
    let mut store = Store::new();
    let predecessor = |ordinal| Some(Predecessor { ordinal, end: Sequence(3), overtaking: true });
    let named = |number, ordinal| {
        let predecessor = predecessor(ordinal - 1).filter(|before| before.ordinal > 0);
        OrderEvent::LogOpened { number, log: log_id(1, ordinal), predecessor }
    };
    store.catalog.logs_mut().open(log_id(2, 2), predecessor(1), &mut Vec::new());
    store.stage(vec![named(5, 2), opened(8, log_id(2, 1))]);
    assert_eq!(
        store.catalog.progress(GROUP).ended,
        [],
        "a successor counts only once an event has opened it"
    );
    store.stage(vec![named(6, 1), named(7, 3)]);
    let ended = |ordinal| LogProgress { log: log_id(1, ordinal), durable_end: Sequence(1) };
    let mut listed = store.catalog.progress(GROUP).ended;
    listed.sort_by_key(|progress| progress.log);
    assert_eq!(listed, [ended(1), ended(2)]);
}
