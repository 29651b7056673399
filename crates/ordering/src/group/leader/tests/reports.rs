//! Tests of which reports count, and when a store must restart its session.

use super::*;

#[test]
fn only_the_newest_report_of_a_live_session_counts() {
    let o = log(1, 1, 1);
    type Step = fn(&mut Group);
    let cases: [(&str, Step); 6] = [
        ("less than before", |group| {
            assert_eq!(group.then(3, 1, vec![says(log(1, 1, 1), 1, 1, &[])]), Verdict::Taken)
        }),
        ("a new session without the log", |group| assert_eq!(group.first(3, 2, vec![]), Verdict::Taken)),
        ("a newer incarnation", |group| {
            let report = Report { session: 1, first: true, logs: vec![] };
            assert_eq!(group.leader.report(&group.state, booted(3, 2), report), Verdict::Taken);
            let old = vec![says(log(1, 1, 1), 1, 3, &[(1, 2)])];
            assert_eq!(group.then(3, 9, old), Verdict::Ignored, "from the previous incarnation");
        }),
        ("it has disconnected from its voter", |group| group.leader.gone(source(3), 1)),
        ("it has timed out", |group| {
            for _ in 0..=SILENT_TICKS_MAX {
                group.leader.duties(&group.state, 1, || None);
            }
        }),
        ("its digest differs", |group| {
            let digest = group.leader.digest(&group.state, source(3), 1, 5);
            assert_eq!(digest, Verdict::Restart);
        }),
    ];
    for (name, step) in cases {
        let mut group = Group::new();
        group.first(3, 1, vec![says(o, 1, 3, &[(1, 2)])]);
        step(&mut group);
        group.first(1, 1, vec![says(o, 1, 3, &[(1, 2)])]);
        assert_eq!(group.assign(), None, "{name}");
    }
}

#[test]
fn the_end_of_an_older_session_does_not_end_the_newer_one() {
    let mut group = Group::new();
    let o = log(1, 1, 1);
    group.first(3, 1, vec![]);
    group.first(3, 2, vec![says(o, 1, 3, &[(1, 2)])]);
    group.leader.gone(source(3), 1);
    group.first(1, 1, vec![says(o, 1, 3, &[(1, 2)])]);
    group.settle();
    assert_eq!(group.ordered(o), 3);
}

#[test]
fn a_closed_log_that_is_reported_again_is_not_proposed() {
    let mut group = Group::new();
    let o = log(1, 1, 1);
    let report = || vec![says(o, 1, 3, &[(1, 2)])];
    group.first(1, 1, report());
    group.first(3, 1, report());
    group.settle();
    group.apply(&Entry::EndBoots { node: NodeId(1), counter: 2 });
    group.apply(&Entry::CloseLogs { logs: vec![(1, 3)] });
    group.first(1, 2, report());
    group.first(3, 2, report());
    assert_eq!(group.assign(), None);
}

#[test]
fn a_record_that_no_report_has_told_of_is_asked_for_again() {
    let mut group = Group::new();
    let o = log(1, 1, 1);
    for store in [1, 3] {
        group.first(store, 1, vec![says(o, 3, 5, &[(1, 2)])]);
    }
    assert_eq!(group.assign(), None, "records 1 and 2 are durable but have no runs");
    let digest = digest([(o, 5)]);
    assert_eq!(
        group.leader.digest(&group.state, source(1), 1, digest),
        Verdict::Taken,
        "the report may be in flight"
    );
    assert_eq!(group.leader.digest(&group.state, source(1), 1, digest), Verdict::Restart);
    group.first(1, 2, vec![says(o, 1, 5, &[(1, 4)])]);
    group.settle();
    assert_eq!(group.ordered(o), 5);
}

#[test]
fn runs_of_another_bucket_or_beyond_what_is_held_are_not_taken() {
    let mut group = Group::new();
    let o = log(1, 1, 1);
    let mut strange = says(o, 1, 9, &[(1, 1), (1, 1)]);
    strange.runs[1].topic = TopicId::new(1, Bucket(3));
    group.first(1, 1, vec![strange]);
    group.first(3, 1, vec![says(o, 1, 3, &[(1, 1), (1, 5)])]);
    group.settle();
    assert_eq!(group.ordered(o), 2);
}

#[test]
fn a_store_that_holds_no_bucket_of_the_group_is_not_heard() {
    let mut group = Group::new();
    assert_eq!(group.first(9, 1, vec![]), Verdict::Ignored);
    assert_eq!(group.leader.held(source(9), HeldVector::default()), Verdict::Ignored);
}
