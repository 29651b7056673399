//! Tests of when ended logs are closed.

use super::*;

#[test]
fn the_boots_before_a_live_session_have_ended() {
    let mut group = Group::new();
    group.first(1, 1, vec![]);
    assert_eq!(group.duties(), [], "a first incarnation ends nothing");
    group.leader.report(&group.state, booted(1, 3), Report { session: 1, first: true, logs: vec![] });
    assert_eq!(group.duties(), [Entry::EndBoots { node: NodeId(1), counter: 3 }]);
    assert_eq!(group.duties(), []);
}

/// Returns a group with an ended log of three ordered records, and the index of the event that ended it.
fn ended(by_successor: bool) -> (Group, u64) {
    let mut group = Group::new();
    let o = log(1, 1, 1);
    group.first(1, 1, vec![says(o, 1, 4, &[(1, 3)])]);
    group.first(3, 1, vec![says(o, 1, 4, &[(1, 3)])]);
    group.settle();
    if by_successor {
        let predecessor = Some(Predecessor { ordinal: 1, end: 4, overtaking: false });
        let next = || vec![LogReport { predecessor, ..says(log(1, 1, 2), 1, 2, &[(1, 1)]) }];
        group.then(1, 1, next());
        group.then(3, 1, next());
        group.settle();
    } else {
        group.apply(&Entry::EndBoots { node: NodeId(1), counter: 2 });
    }
    let index = group.index;
    (group, index)
}

#[test]
fn a_log_is_closed_when_every_replica_knows_its_end_and_has_exactly_what_is_ordered() {
    type Step = fn(&mut Group, u64, LogName);
    let cases: [(&str, bool, Step); 10] = [
        ("all replicas confirm", true, |_, _, _| {}),
        ("one lags", false, |group, index, o| group.held(4, index, &[(o, 3)])),
        ("one has no records", false, |group, index, o| group.held(4, index, &[(o, 1)])),
        ("one has more", false, |group, index, o| group.held(4, index, &[(o, 5)])),
        ("one reported before it saw the end", false, |group, index, o| {
            group.held(4, index - 1, &[(o, 4)])
        }),
        ("one omits the log from its report", false, |group, index, _| group.held(4, index, &[])),
        ("one also lists the log as incomplete", false, |group, index, o| {
            group.lacks(4, index, &[(o, 4)], &[o])
        }),
        ("one lists another log as incomplete", true, |group, index, o| {
            group.lacks(4, index, &[(o, 4)], &[log(9, 1, 1)])
        }),
        ("one has disconnected", false, |group, _, _| {
            group.first(4, 1, vec![]);
            group.leader.gone(source(4), 1);
        }),
        ("one has timed out", false, |group, index, o| {
            for _ in 0..SILENT_TICKS_MAX {
                group.leader.sessions.tick();
            }
            (1..4).for_each(|store| group.held(store, index, &[(o, 4)]));
        }),
    ];
    let o = log(1, 1, 1);
    for (by_successor, (name, closes, step)) in
        [false, true].into_iter().flat_map(|by| cases.map(|case| (by, case)))
    {
        let (mut group, index) = ended(by_successor);
        STORES.into_iter().for_each(|store| group.held(store, index, &[(o, 4)]));
        step(&mut group, index, o);
        let closed = group.duties().contains(&Entry::CloseLogs { logs: vec![(1, 4)] });
        let is_closed = group.state.logs().is_closed(&o);
        assert_eq!((closed, is_closed), (closes, closes), "{name}, by a successor: {by_successor}");
    }
}

#[test]
fn nothing_of_a_closed_log_stays_with_the_leader_once_the_stores_have_taken_it_back() {
    let mut group = Group::new();
    let (o, p) = (log(1, 1, 1), log(2, 1, 1));
    for store in [1, 3] {
        group.first(store, 1, vec![says(o, 1, 4, &[(1, 3)]), says(p, 1, 2, &[(1, 1)])]);
    }
    group.settle();
    group.apply(&Entry::EndBoots { node: NodeId(1), counter: 2 });
    let ended = group.index;
    STORES.into_iter().for_each(|store| group.held(store, ended, &[(o, 4)]));
    group.duties();
    assert!(group.state.logs().is_closed(&o));
    for store in [1, 3] {
        let taken_back = LogReport { log: o, predecessor: None, from: 0, held: 0, runs: Vec::new() };
        assert_eq!(group.then(store, 1, vec![taken_back]), Verdict::Taken);
        let said = digest([(p, 2)]);
        assert_eq!(group.leader.digest(&group.state, source(store), 1, said), Verdict::Taken);
        assert_eq!(group.leader.sessions.logs(NodeId(store)).collect::<Vec<_>>(), [(p, 2)]);
    }
    assert_eq!(group.leader.logs.keys().copied().collect::<Vec<_>>(), [p]);
}

#[test]
fn a_log_that_all_have_to_its_end_stays_open_while_one_of_its_records_is_not_ordered() {
    let mut group = Group::new();
    let o = log(1, 1, 1);
    group.create("two");
    for store in [1, 3] {
        group.first(store, 1, vec![says(o, 1, 4, &[(1, 2), (3, 1)])]);
    }
    group.settle();
    group.apply(&Entry::EndBoots { node: NodeId(1), counter: 2 });
    let index = group.index;
    STORES.into_iter().for_each(|store| group.held(store, index, &[(o, 4)]));
    group.duties();
    assert_eq!(group.ordered(o), 3, "one record's topic is not known yet, and the log is open");
    group.create("three");
    group.settle();
    assert!(group.duties().contains(&Entry::CloseLogs { logs: vec![(1, 4)] }));
}

#[test]
fn what_stores_lack_of_closed_logs_is_known_for_as_long_as_they_say_so() {
    let mut group = Group::new();
    group.lacks(1, 1, &[], &[log(1, 1, 1), log(2, 1, 1)]);
    group.lacks(3, 1, &[], &[log(1, 1, 1)]);
    assert_eq!(group.leader.lacking(), 3);
    group.held(1, 1, &[]);
    assert_eq!(group.leader.lacking(), 1);
    for _ in 0..=SILENT_TICKS_MAX {
        group.leader.sessions.tick();
    }
    assert_eq!(group.leader.lacking(), 0, "expired reports do not count");
}
