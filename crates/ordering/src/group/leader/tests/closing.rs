//! Tests of when ended logs are closed.

use super::*;

#[test]
fn new_incarnation_ends_older_ones() {
    let mut group = Group::new();
    group.first_report(1, 1, vec![]);
    assert_eq!(group.periodic_tasks(), [], "a first incarnation ends nothing");
    group.leader.report(&group.state, source_at(1, 3), Report { session: 1, first: true, logs: vec![] });
    assert_eq!(group.periodic_tasks(), [Entry::EndIncarnations { node: NodeId(1), counter: 3 }]);
    assert_eq!(group.periodic_tasks(), []);
}

/// Returns a group with an ended log of three ordered records, and the index of the event that ended it.
fn ended(by_successor: bool) -> (Group, u64) {
    let mut group = Group::new();
    let log_id = log(1, 1, 1);
    group.first_report(1, 1, vec![log_report(log_id, 1, 4, &[(1, 3)])]);
    group.first_report(3, 1, vec![log_report(log_id, 1, 4, &[(1, 3)])]);
    group.assign_all();
    if by_successor {
        let predecessor = Some(Predecessor { ordinal: 1, end: Sequence(4), overtaking: false });
        let next = || vec![LogReport { predecessor, ..log_report(log(1, 1, 2), 1, 2, &[(1, 1)]) }];
        group.next_report(1, 1, next());
        group.next_report(3, 1, next());
        group.assign_all();
    } else {
        group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 2 });
    }
    let index = group.index;
    (group, index)
}

#[test]
fn closing_requires_all_replicas_to_match() {
    type Step = fn(&mut Group, u64, LogId);
    let cases: [(&str, bool, Step); 11] = [
        ("all replicas confirm", true, |_, _, _| {}),
        ("the bucket's replicas are being switched", false, |group, _, _| {
            group.leader.set_replicas(group.leader.replicas.clone().with_switching_buckets([BUCKET].into()));
        }),
        ("one lags", false, |group, index, log_id| group.progress(4, index, &[(log_id, 3)])),
        ("one has no records", false, |group, index, log_id| group.progress(4, index, &[(log_id, 1)])),
        ("one has more", false, |group, index, log_id| group.progress(4, index, &[(log_id, 5)])),
        ("one reported before it saw the end", false, |group, index, log_id| {
            group.progress(4, index - 1, &[(log_id, 4)])
        }),
        ("one omits the log from its report", false, |group, index, _| group.progress(4, index, &[])),
        ("one also lists the log as incomplete", false, |group, index, log_id| {
            group.progress_with_incomplete(4, index, &[(log_id, 4)], &[log_id])
        }),
        ("one lists another log as incomplete", true, |group, index, log_id| {
            group.progress_with_incomplete(4, index, &[(log_id, 4)], &[log(9, 1, 1)])
        }),
        ("one has disconnected", false, |group, _, _| {
            group.first_report(4, 1, vec![]);
            group.leader.disconnected(source(4), 1);
        }),
        ("one has timed out", false, |group, index, log_id| {
            for _ in 0..IDLE_TICKS_MAX {
                group.leader.sessions.tick();
            }
            (1..4).for_each(|store| group.progress(store, index, &[(log_id, 4)]));
        }),
    ];
    let log_id = log(1, 1, 1);
    for (by_successor, (name, closes, step)) in
        [false, true].into_iter().flat_map(|by| cases.map(|case| (by, case)))
    {
        let (mut group, index) = ended(by_successor);
        STORES.into_iter().for_each(|store| group.progress(store, index, &[(log_id, 4)]));
        step(&mut group, index, log_id);
        let closed = group
            .periodic_tasks()
            .contains(&Entry::CloseLogs { map_version: 1, logs: vec![(1, Sequence(4))] });
        let is_closed = group.state.logs().is_closed(&log_id);
        assert_eq!((closed, is_closed), (closes, closes), "{name}, by a successor: {by_successor}");
    }
}

#[test]
fn leader_drops_closed_log_state() {
    let mut group = Group::new();
    let (log_id, other_log) = (log(1, 1, 1), log(2, 1, 1));
    group.first_reports(&[log_report(log_id, 1, 4, &[(1, 3)]), log_report(other_log, 1, 2, &[(1, 1)])]);
    group.assign_all();
    group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 2 });
    let ended = group.index;
    STORES.into_iter().for_each(|store| group.progress(store, ended, &[(log_id, 4)]));
    group.periodic_tasks();
    assert!(group.state.logs().is_closed(&log_id));
    for store in [1, 3] {
        let removal = LogReport {
            dependencies: Vec::new(),
            log: log_id,
            predecessor: None,
            from: Sequence(0),
            durable_end: Sequence(0),
            runs: Vec::new(),
        };
        assert_eq!(group.next_report(store, 1, vec![removal]), ReportOutcome::Accepted);
        let store_digest = digest([(other_log, Sequence(2))]);
        assert_eq!(group.check_digest(store, store_digest), ReportOutcome::Accepted);
        assert_eq!(group.leader.sessions.logs(NodeId(store)).collect::<Vec<_>>(), [(other_log, Sequence(2))]);
    }
    assert_eq!(group.leader.assigner.log_ids(), [other_log]);
}

#[test]
fn ended_log_without_assignment_is_closed_unless_a_replica_has_records() {
    for (durable_end, closes) in [(1, true), (2, false)] {
        let mut group = Group::new();
        let log_id = log(1, 1, 1);
        group.first_report(1, 1, vec![log_report(log_id, 1, 2, &[(1, 1)])]);
        assert_eq!(group.periodic_tasks(), [], "the writer may still append");
        group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 2 });
        let ended = group.index;
        group.periodic_tasks();
        assert!(group.state.logs().find(&log_id).is_some());
        STORES.into_iter().for_each(|store| group.progress(store, ended, &[(log_id, 1)]));
        group.progress(2, ended, &[(log_id, durable_end)]);
        group.periodic_tasks();
        assert_eq!(group.state.logs().is_closed(&log_id), closes);
        assert_eq!(group.periodic_tasks(), [], "a log is opened only once");
    }
}

#[test]
fn unordered_record_keeps_log_open() {
    let mut group = Group::new();
    let log_id = log(1, 1, 1);
    group.create("two");
    group.first_reports(&[log_report(log_id, 1, 4, &[(1, 2), (3, 1)])]);
    group.assign_all();
    group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 2 });
    let index = group.index;
    STORES.into_iter().for_each(|store| group.progress(store, index, &[(log_id, 4)]));
    group.periodic_tasks();
    assert_eq!(group.ordered(log_id), 3, "one record's topic is not known yet, and the log is open");
    group.create("three");
    group.assign_all();
    assert!(
        group.periodic_tasks().contains(&Entry::CloseLogs { map_version: 1, logs: vec![(1, Sequence(4))] })
    );
}

#[test]
fn incomplete_count_follows_live_reports() {
    let mut group = Group::new();
    group.progress_with_incomplete(1, 1, &[], &[log(1, 1, 1), log(2, 1, 1)]);
    group.progress_with_incomplete(3, 1, &[], &[log(1, 1, 1)]);
    assert_eq!(group.leader.incomplete_logs(), 3);
    group.progress(1, 1, &[]);
    assert_eq!(group.leader.incomplete_logs(), 1);
    for _ in 0..=IDLE_TICKS_MAX {
        group.leader.sessions.tick();
    }
    assert_eq!(group.leader.incomplete_logs(), 0, "expired reports do not count");
}
