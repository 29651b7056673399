//! Tests of proposing assignments and retrying lost ones.

use super::*;

#[test]
fn assignment_requires_two_datacenters() {
    let mut group = Group::new();
    group.first_report(1, 1, vec![log_report(log(1, 1, 1), 1, 4, &[(1, 3)])]);
    group.first_report(2, 1, vec![log_report(log(1, 1, 1), 1, 4, &[(1, 3)])]);
    assert_eq!(group.assign(), None);
    group.first_report(3, 1, vec![log_report(log(1, 1, 1), 1, 3, &[(1, 2)])]);
    let proposal = group.assign();
    assert_eq!(parts(&proposal), [(1, 2)], "limited by the second datacenter");
}

#[test]
fn proposals_are_pipelined() {
    let mut group = Group::new();
    let log_id = log(1, 1, 1);
    group.first_report(1, 1, vec![log_report(log_id, 1, 5, &[(1, 4)])]);
    group.first_report(3, 1, vec![log_report(log_id, 1, 3, &[(1, 2)])]);
    let first = group.assign();
    group.next_report(3, 1, vec![log_report(log_id, 3, 5, &[(1, 2)])]);
    let second = group.assign();
    assert_eq!((parts(&first), parts(&second)), (vec![(1, 2)], vec![(3, 2)]));
    assert_eq!((group.assign(), group.leader.in_flight()), (None, 2));
    group.commit(&first.unwrap());
    group.commit(&second.unwrap());
    assert_eq!((group.ordered(log_id), group.leader.in_flight()), (5, 0));
}

#[test]
fn parts_count_for_the_writer_of_their_log() {
    let mut group = Group::new();
    for store in [2, 3] {
        group.first_report(store, 1, vec![log_report(log(1, 1, 1), 1, 5, &[(1, 4)])]);
    }
    group.assign_all();
    assert_eq!(group.leader.take_parts_by_writer(), BTreeMap::from([(NodeId(1), 1)]));
    assert_eq!(group.leader.take_parts_by_writer(), BTreeMap::new());
}

#[test]
fn lost_proposal_is_retried() {
    let mut group = Group::new();
    let log_id = log(1, 1, 1);
    group.first_report(1, 1, vec![log_report(log_id, 1, 5, &[(1, 4)])]);
    group.first_report(3, 1, vec![log_report(log_id, 1, 3, &[(1, 2)])]);
    let lost = group.assign().unwrap();
    group.next_report(3, 1, vec![log_report(log_id, 3, 5, &[(1, 2)])]);
    let behind = group.assign().unwrap();
    group.commit(&behind);
    assert_eq!(group.ordered(log_id), 1, "it would leave a gap");
    let again = group.assign();
    assert_eq!(parts(&again), [(1, 4)]);
    group.leader.completed(&group.state, lost.id, false);
    group.commit(&again.unwrap());
    group.assign_all();
    assert_eq!(group.ordered(log_id), 5);
    group.apply(&lost.entry);
    assert_eq!(group.ordered(log_id), 5, "a late one changes nothing");
}

#[test]
fn reelected_leader_starts_empty() {
    let mut group = Group::new();
    let log_id = log(1, 1, 1);
    let report = || vec![log_report(log_id, 1, 3, &[(1, 2)])];
    group.first_report(1, 1, report());
    group.first_report(3, 1, report());
    let lost = group.assign().unwrap();
    group.leader = Leader::new(Group::new().leader.replicas);
    assert_eq!(group.next_report(1, 1, report()), ReportOutcome::Restart, "a new leader has no sessions");
    assert_eq!(group.next_report(1, 1, report()), ReportOutcome::Ignored, "a restart is requested once");
    group.first_report(1, 2, report());
    assert_eq!(group.assign(), None);
    group.first_report(3, 2, report());
    group.assign_all();
    assert_eq!(group.ordered(log_id), 3);
    group.apply(&lost.entry);
    assert_eq!(group.ordered(log_id), 3);
}

#[test]
fn records_wait_for_topic_creation() {
    let mut group = Group::new();
    let log_id = log(1, 1, 1);
    group.first_reports(&[log_report(log_id, 1, 4, &[(1, 1), (2, 1), (1, 1)])]);
    group.assign_all();
    assert_eq!(group.ordered(log_id), 2);
    group.create("two");
    group.assign_all();
    assert_eq!(group.ordered(log_id), 4);
}

#[test]
fn log_waits_for_predecessor() {
    let mut group = Group::new();
    let (first, second) = (log(1, 1, 1), log(1, 1, 2));
    let predecessor = Some(Predecessor { ordinal: 1, end: Sequence(3), overtaking: false });
    let later = || LogReport { predecessor, ..log_report(second, 1, 2, &[(1, 1)]) };
    group.first_report(1, 1, vec![later()]);
    group.first_report(3, 1, vec![later()]);
    group.assign_all();
    assert_eq!(group.ordered(second), 1);
    assert!(
        group.state.logs().find(&first).is_some(),
        "opened so that it can be closed if its records are lost"
    );
    group.next_report(1, 1, vec![log_report(first, 1, 3, &[(1, 2)])]);
    group.next_report(3, 1, vec![log_report(first, 1, 3, &[(1, 2)])]);
    group.assign_all();
    assert_eq!((group.ordered(first), group.ordered(second)), (3, 2));
}

#[test]
fn backlog_does_not_starve_other_logs() {
    let mut group = Group::new();
    group.create("two");
    let (long, short) = (log(1, 1, 1), log(2, 1, 1));
    let mixed: Vec<(u64, u64)> = (0..3_000).map(|n| (n % 2 + 1, 1)).collect();
    group.first_reports(&[log_report(long, 1, 3_001, &mixed), log_report(short, 1, 2, &[(1, 1)])]);
    let proposal = group.assign();
    assert_eq!(parts(&proposal), [(1, 1_024), (1, 1), (1_025, 1_024), (2_049, 952)]);
    group.commit(&proposal.unwrap());
    assert_eq!((group.ordered(long), group.ordered(short)), (3_001, 2));
}

/// Returns the runs of a batch in which each of the `records` has a run of its own.
fn batch(records: usize) -> Vec<Run> {
    (1..=records).map(|nth| Run { batch_continues: nth < records, ..run(1, 1) }).collect()
}

/// Reports `runs` from two datacenters, in a new session if they start the log.
fn report_runs(group: &mut Group, log_id: LogId, from: u64, durable_end: u64, runs: &[Run]) {
    for store in [1, 3] {
        let logs = vec![LogReport { runs: runs.to_vec(), ..log_report(log_id, from, durable_end, &[]) }];
        group.leader.report(&group.state, source(store), Report { session: 1, first: from == 1, logs });
    }
}

#[test]
fn batch_waits_until_all_its_runs_are_reported() {
    let (mut group, log_id) = (Group::new(), log(1, 1, 1));
    let runs = [batch(2), batch(3)].concat();
    report_runs(&mut group, log_id, 1, 6, &runs[..4]);
    group.assign_all();
    assert_eq!(group.ordered(log_id), 3);
    report_runs(&mut group, log_id, 5, 6, &runs[4..]);
    assert_eq!(parts(&group.assign()), [(3, 3)]);
}

#[test]
fn parts_and_assignments_end_with_a_batch() {
    let mut group = Group::new();
    report_runs(&mut group, log(1, 1, 1), 1, 18_001, &batch(900).repeat(20));
    let (first, second) = (parts(&group.assign()), parts(&group.assign()));
    assert_eq!((first.len(), second.len()), (18, 2));
    assert_eq!([first, second].concat(), (0..20).map(|nth| (1 + nth * 900, 900)).collect::<Vec<_>>());
}

#[test]
fn batch_with_too_many_runs_does_not_block_its_log() {
    let (mut group, log_id) = (Group::new(), log(1, 1, 1));
    report_runs(&mut group, log_id, 1, 2_001, &batch(2_000));
    group.assign_all();
    assert_eq!(group.ordered(log_id), 2_001);
}
