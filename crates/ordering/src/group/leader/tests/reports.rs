//! Tests of which reports count, and when a store must restart its session.

use super::*;

#[test]
fn only_latest_live_report_counts() {
    let log_id = log(1, 1, 1);
    type Step = fn(&mut Group);
    let cases: [(&str, Step); 6] = [
        ("less than before", |group| {
            assert_eq!(
                group.next_report(3, 1, vec![log_report(log(1, 1, 1), 1, 1, &[])]),
                ReportOutcome::Accepted
            )
        }),
        ("a new session without the log", |group| {
            assert_eq!(group.first_report(3, 2, vec![]), ReportOutcome::Accepted)
        }),
        ("a newer incarnation", |group| {
            let report = Report { session: 1, first: true, logs: vec![] };
            assert_eq!(group.leader.report(&group.state, source_at(3, 2), report), ReportOutcome::Accepted);
            let old = vec![log_report(log(1, 1, 1), 1, 3, &[(1, 2)])];
            assert_eq!(group.next_report(3, 9, old), ReportOutcome::Ignored, "from the previous incarnation");
        }),
        ("it has disconnected from its voter", |group| group.leader.disconnected(source(3), 1)),
        ("it has timed out", |group| {
            for _ in 0..=IDLE_TICKS_MAX {
                group.leader.periodic_tasks(&group.state, 1, None);
            }
        }),
        ("its digest differs", |group| {
            let digest = group.check_digest(3, 5);
            assert_eq!(digest, ReportOutcome::Restart);
        }),
    ];
    for (name, step) in cases {
        let mut group = Group::new();
        group.first_report(3, 1, vec![log_report(log_id, 1, 3, &[(1, 2)])]);
        step(&mut group);
        group.first_report(1, 1, vec![log_report(log_id, 1, 3, &[(1, 2)])]);
        assert_eq!(group.assign(), None, "{name}");
    }
}

#[test]
fn stale_disconnect_keeps_newer_session() {
    let mut group = Group::new();
    let log_id = log(1, 1, 1);
    group.first_report(3, 1, vec![]);
    group.first_report(3, 2, vec![log_report(log_id, 1, 3, &[(1, 2)])]);
    group.leader.disconnected(source(3), 1);
    group.first_report(1, 1, vec![log_report(log_id, 1, 3, &[(1, 2)])]);
    group.assign_all();
    assert_eq!(group.ordered(log_id), 3);
}

#[test]
fn closed_log_is_not_proposed() {
    let mut group = Group::new();
    let log_id = log(1, 1, 1);
    let report = || vec![log_report(log_id, 1, 3, &[(1, 2)])];
    group.first_report(1, 1, report());
    group.first_report(3, 1, report());
    group.assign_all();
    group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 2 });
    group.apply(&Entry::CloseLogs { map_version: 1, logs: vec![(1, Sequence(3))] });
    group.first_report(1, 2, report());
    group.first_report(3, 2, report());
    assert_eq!(group.assign(), None);
}

#[test]
fn missing_runs_restart_the_session() {
    let mut group = Group::new();
    let log_id = log(1, 1, 1);
    group.first_reports(&[log_report(log_id, 3, 5, &[(1, 2)])]);
    assert_eq!(group.assign(), None, "records 1 and 2 are durable but have no runs");
    let digest = digest([(log_id, Sequence(5))]);
    assert_eq!(group.check_digest(1, digest), ReportOutcome::Accepted, "the report may be in flight");
    assert_eq!(group.check_digest(1, digest), ReportOutcome::Restart);
    group.first_report(1, 2, vec![log_report(log_id, 1, 5, &[(1, 4)])]);
    group.assign_all();
    assert_eq!(group.ordered(log_id), 5);
}

#[test]
fn missing_end_of_a_batch_restarts_the_session() {
    let (mut group, log_id) = (Group::new(), log(1, 1, 1));
    let mut start = log_report(log_id, 1, 5, &[(1, 2)]);
    start.runs[0].batch_continues = true;
    group.first_report(1, 1, vec![start]);
    let digest = digest([(log_id, Sequence(5))]);
    let outcomes = [(); 2].map(|()| group.check_digest(1, digest));
    assert_eq!(outcomes, [ReportOutcome::Accepted, ReportOutcome::Restart]);
}

#[test]
fn invalid_runs_are_ignored() {
    let mut group = Group::new();
    let log_id = log(1, 1, 1);
    let mut strange = log_report(log_id, 1, 9, &[(1, 1), (1, 1)]);
    strange.runs[1].topic = TopicId::new(1, Bucket(3));
    group.first_report(1, 1, vec![strange]);
    group.first_report(3, 1, vec![log_report(log_id, 1, 3, &[(1, 1), (1, 5)])]);
    group.assign_all();
    assert_eq!(group.ordered(log_id), 2);
}

#[test]
fn non_replica_is_ignored() {
    let mut group = Group::new();
    assert_eq!(group.first_report(9, 1, vec![]), ReportOutcome::Ignored);
    assert_eq!(group.leader.progress(source(9), StoreProgress::default()), ReportOutcome::Ignored);
}
