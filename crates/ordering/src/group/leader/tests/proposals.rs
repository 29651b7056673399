//! Tests of proposing assignments and retrying lost ones.

use super::*;

#[test]
fn nothing_is_proposed_from_the_reports_of_one_datacenter() {
    let mut group = Group::new();
    group.first(1, 1, vec![says(log(1, 1, 1), 1, 4, &[(1, 3)])]);
    group.first(2, 1, vec![says(log(1, 1, 1), 1, 4, &[(1, 3)])]);
    assert_eq!(group.assign(), None);
    group.first(3, 1, vec![says(log(1, 1, 1), 1, 3, &[(1, 2)])]);
    let proposal = group.assign();
    assert_eq!(parts(&proposal), [(1, 2)], "limited by the second datacenter");
}

#[test]
fn proposals_follow_on_each_other_without_waiting() {
    let mut group = Group::new();
    let o = log(1, 1, 1);
    group.first(1, 1, vec![says(o, 1, 5, &[(1, 4)])]);
    group.first(3, 1, vec![says(o, 1, 3, &[(1, 2)])]);
    let first = group.assign();
    group.then(3, 1, vec![says(o, 3, 5, &[(1, 2)])]);
    let second = group.assign();
    assert_eq!((parts(&first), parts(&second)), (vec![(1, 2)], vec![(3, 2)]));
    assert_eq!((group.assign(), group.leader.in_flight()), (None, 2));
    group.commit(&first.unwrap());
    group.commit(&second.unwrap());
    assert_eq!((group.ordered(o), group.leader.in_flight()), (5, 0));
}

#[test]
fn after_a_lost_proposal_those_behind_it_are_refused_and_all_is_proposed_again() {
    let mut group = Group::new();
    let o = log(1, 1, 1);
    group.first(1, 1, vec![says(o, 1, 5, &[(1, 4)])]);
    group.first(3, 1, vec![says(o, 1, 3, &[(1, 2)])]);
    let lost = group.assign().unwrap();
    group.then(3, 1, vec![says(o, 3, 5, &[(1, 2)])]);
    let behind = group.assign().unwrap();
    group.commit(&behind);
    assert_eq!(group.ordered(o), 1, "it would leave a gap");
    let again = group.assign();
    assert_eq!(parts(&again), [(1, 4)]);
    group.leader.completed(&group.state, lost.id, false);
    group.commit(&again.unwrap());
    group.settle();
    assert_eq!(group.ordered(o), 5);
    group.apply(&lost.entry);
    assert_eq!(group.ordered(o), 5, "a late one changes nothing");
}

#[test]
fn a_leader_elected_again_has_forgotten_what_it_proposed() {
    let mut group = Group::new();
    let o = log(1, 1, 1);
    let report = || vec![says(o, 1, 3, &[(1, 2)])];
    group.first(1, 1, report());
    group.first(3, 1, report());
    let lost = group.assign().unwrap();
    group.leader = Leader::new(Group::new().leader.replicas);
    assert_eq!(group.then(1, 1, report()), Verdict::Restart, "a new leader has no sessions");
    assert_eq!(group.then(1, 1, report()), Verdict::Ignored, "a restart is requested once");
    group.first(1, 2, report());
    assert_eq!(group.assign(), None);
    group.first(3, 2, report());
    group.settle();
    assert_eq!(group.ordered(o), 3);
    group.apply(&lost.entry);
    assert_eq!(group.ordered(o), 3);
}

#[test]
fn records_of_a_topic_not_created_yet_wait_for_its_creation() {
    let mut group = Group::new();
    let o = log(1, 1, 1);
    for store in [1, 3] {
        group.first(store, 1, vec![says(o, 1, 4, &[(1, 1), (2, 1), (1, 1)])]);
    }
    group.settle();
    assert_eq!(group.ordered(o), 2);
    group.create("two");
    group.settle();
    assert_eq!(group.ordered(o), 4);
}

#[test]
fn a_log_waits_for_its_predecessor_and_is_opened_meanwhile() {
    let mut group = Group::new();
    let (first, second) = (log(1, 1, 1), log(1, 1, 2));
    let predecessor = Some(Predecessor { ordinal: 1, end: 3, overtaking: false });
    let later = || LogReport { predecessor, ..says(second, 1, 2, &[(1, 1)]) };
    group.first(1, 1, vec![later()]);
    group.first(3, 1, vec![later()]);
    group.settle();
    assert_eq!(group.ordered(second), 1);
    assert!(group.state.logs().named(&first).is_some(), "opened so that it can be closed if its records are lost");
    group.then(1, 1, vec![says(first, 1, 3, &[(1, 2)])]);
    group.then(3, 1, vec![says(first, 1, 3, &[(1, 2)])]);
    group.settle();
    assert_eq!((group.ordered(first), group.ordered(second)), (3, 2));
}

#[test]
fn a_backlog_of_one_log_leaves_room_for_the_others_and_comes_in_bounded_parts() {
    let mut group = Group::new();
    group.create("two");
    let (long, short) = (log(1, 1, 1), log(2, 1, 1));
    let mixed: Vec<(u64, u64)> = (0..3_000).map(|n| (n % 2 + 1, 1)).collect();
    for store in [1, 3] {
        group.first(store, 1, vec![says(long, 1, 3_001, &mixed), says(short, 1, 2, &[(1, 1)])]);
    }
    let proposal = group.assign();
    assert_eq!(parts(&proposal), [(1, 1_024), (1, 1), (1_025, 1_024), (2_049, 952)]);
    group.commit(&proposal.unwrap());
    assert_eq!((group.ordered(long), group.ordered(short)), (3_001, 2));
}
