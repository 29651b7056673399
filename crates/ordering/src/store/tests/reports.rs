//! Tests of how unordered records are reported.

use super::*;
use crate::limits::REPORT_RUNS_PER_LOG_MAX;

#[test]
fn unknown_topic_is_reported_once() {
    let mut store = Store::new();
    let log = store.accept(log_id(1, 1), &[topic(1), topic(2), topic(2)]);
    store.written(log, 4);
    let mut unknown = UnknownTopics::default();
    let at = Duration::from_secs;
    assert_eq!(unknown.check(&store.catalog, at(0)), (1, vec![]));
    store.stage(vec![created(1), opened(5, log_id(1, 1))]);
    store.stage(vec![ordered(5, 1, vec![run(1, 1, 1)])]);
    store.publish();
    assert_eq!(unknown.check(&store.catalog, at(10)), (2, vec![]), "topic 1 was created, topic 2 was not");
    assert_eq!(unknown.check(&store.catalog, at(39)), (2, vec![]));
    assert_eq!(unknown.check(&store.catalog, at(40)), (2, vec![(log_id(1, 1), topic(2))]));
    assert_eq!(unknown.check(&store.catalog, at(99)), (2, vec![]), "once");
    store.stage(vec![created(2)]);
    assert_eq!(unknown.check(&store.catalog, at(100)), (0, vec![]));
}

#[test]
fn log_without_durable_records_is_reported_once_it_has_ended() {
    let mut store = Store::new();
    store.accept(log_id(1, 1), &[topic(1)]);
    let mut reports = Reporter::new(GROUP);
    reports.restart(&store.catalog);
    assert_eq!(reports.next(&store.catalog).unwrap().logs, []);
    store.stage(vec![OrderEvent::IncarnationsEnded { node: NodeId(1), counter: 2 }]);
    reports.touch_ended(&store.catalog);
    let [report] = &reports.next(&store.catalog).unwrap().logs[..] else { panic!("expected one log") };
    assert_eq!((report.log, report.durable_end, report.runs.len()), (log_id(1, 1), Sequence(1), 0));
    reports.touch_ended(&store.catalog);
    assert_eq!(reports.next(&store.catalog), None);
}

#[test]
fn session_reports_bounded_increments() {
    let mut store = Store::new();
    let many = REPORT_RUNS_PER_LOG_MAX as u64 + 100;
    let topics: Vec<TopicId> = (0..many).map(|n| topic(1 + n % 2)).collect();
    let log = store.accept(log_id(1, 1), &topics);
    store.written(log, 11);
    let mut reports = Reporter::new(GROUP);
    reports.restart(&store.catalog);
    let first = reports.next(&store.catalog).unwrap();
    assert_eq!(
        (first.session, first.first, first.logs[0].durable_end, first.logs[0].runs.len()),
        (1, true, Sequence(11), 10)
    );
    assert_eq!(reports.next(&store.catalog), None);
    assert_eq!(reports.digest(), (1, digest([(log_id(1, 1), Sequence(11))]), 1));
    assert!(!reports.has_unreported(&store.catalog, log));
    store.written(log, many + 1);
    assert!(reports.has_unreported(&store.catalog, log));
    reports.touch(log);
    let more = reports.next(&store.catalog).unwrap();
    assert_eq!(
        (more.first, more.logs[0].from, more.logs[0].durable_end),
        (false, Sequence(11), Sequence(many + 1))
    );
    assert_eq!(
        more.logs[0].runs.len(),
        REPORT_RUNS_PER_LOG_MAX - 10,
        "the rest follows once these are ordered"
    );
    store.stage(vec![created(1), created(2), opened(5, log_id(1, 1))]);
    let runs = (0..50).flat_map(|n| [run(1, n + 1, 1), run(2, n + 1, 1)]).collect();
    store.stage(vec![ordered(5, 1, runs)]);
    store.publish();
    assert!(!reports.has_unreported(&store.catalog, log), "new IDs make no record durable");
    reports.touch(log);
    let rest = reports.next(&store.catalog).unwrap();
    assert_eq!(
        (rest.logs[0].from, rest.logs[0].runs.len()),
        (Sequence(REPORT_RUNS_PER_LOG_MAX as u64 + 1), 100)
    );
    reports.restart(&store.catalog);
    assert_eq!(reports.next(&store.catalog).map(|report| (report.session, report.first)), Some((2, true)));
}
