//! Tests with stores that have the events of an entry which the leader has not applied yet.

use super::*;

/// Returns a group, and its assignment of the records `1..4` of `log(1, 1, 1)`, which is in flight.
fn assigning() -> (Group, Proposal) {
    let mut group = Group::new();
    group.first_reports(&[log_report(log(1, 1, 1), 1, 4, &[(1, 3)])]);
    let proposal = group.assign().unwrap();
    (group, proposal)
}

#[test]
fn event_trim_keeps_the_events_that_stores_lack() {
    let (mut group, assignment) = assigning();
    let ahead = group.index + 1;
    STORES.into_iter().for_each(|store| group.progress(store, ahead, &[]));
    let trims = group.leader.periodic_tasks(&group.state, 1, None);
    group.commit(&assignment);
    group.create("two");
    trims.iter().for_each(|trim| group.commit(trim));
    assert_eq!(Vec::from_iter(group.state.history().iter().map(|entry| entry.index)), [ahead + 1]);
}

#[test]
fn report_that_omits_ordered_runs_keeps_its_session() {
    let (mut group, log_id) = (Group::new(), log(1, 1, 1));
    // The assignment is that of an earlier leader, so this one has no runs for it.
    let (_, assignment) = assigning();
    group.first_reports(&[log_report(log_id, 4, 6, &[(1, 2)])]);
    let digest = digest([(log_id, Sequence(6))]);
    assert_eq!(group.check_digest(1, digest), ReportOutcome::Accepted);
    assert_eq!(group.assign(), None);
    group.apply(&assignment.entry);
    assert_eq!(group.check_digest(1, digest), ReportOutcome::Accepted);
    assert_eq!(parts(&group.assign()), [(4, 2)]);
}

#[test]
fn log_is_closed_only_at_the_end_that_the_leader_has_applied() {
    let ((mut group, first), log_id) = (assigning(), log(1, 1, 1));
    group.commit(&first);
    group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 2 });
    group.next_reports(&[log_report(log_id, 4, 6, &[(1, 2)])]);
    let (second, ahead) = (group.assign().unwrap(), group.index + 1);
    STORES.into_iter().for_each(|store| group.progress(store, ahead, &[(log_id, 6)]));
    assert_eq!(group.leader.propose_close_logs(&group.state, 1), None);
    group.commit(&second);
    let closing = group.leader.propose_close_logs(&group.state, 1).unwrap();
    assert_eq!(closing.entry, Entry::CloseLogs { map_version: 1, logs: vec![(1, Sequence(6))] });
}
