//! Batches that must follow the records of other logs.

use trunkline_types::LogPrefix;

use super::*;
use crate::group::Dependency;

/// Reports `count` records of `log_id`. Each pair has the start of a batch, and the end of `other` that it waits for.
fn dependent(log_id: LogId, count: u64, other: LogId, waits: &[(u64, u64)]) -> LogReport {
    let dependency = |&(batch, end): &(u64, u64)| Dependency {
        batch: Sequence(batch),
        awaited: LogPrefix { log: other, end: Sequence(end) },
    };
    let dependencies = waits.iter().map(dependency).collect();
    LogReport { dependencies, ..log_report(log_id, 1, count + 1, &[(1, count)]) }
}

/// Starts a session of `store` with `logs`, which must be sorted, and confirms it with a digest.
fn synchronize(group: &mut Group, store: u64, logs: &[LogReport]) {
    group.first_report(store, 1, logs.to_vec());
    let digest = digest(logs.iter().map(|log| (log.log, log.durable_end)));
    assert_eq!(group.check_digest(store, digest), ReportOutcome::Accepted);
    group.assign_all();
}

#[test]
fn batch_waits_for_its_dependency_and_earlier_batches_do_not() {
    let (mut group, first, second) = (Group::new(), log(1, 1, 1), log(2, 1, 1));
    group.first_reports(&[dependent(second, 5, first, &[(3, 3)])]);
    group.assign_all();
    assert_eq!(group.ordered(second), 3);
    group.next_reports(&[log_report(first, 1, 2, &[(1, 1)])]);
    group.assign_all();
    assert_eq!((group.ordered(first), group.ordered(second)), (2, 3));
    group.next_reports(&[log_report(first, 2, 3, &[(1, 1)])]);
    group.assign_all();
    assert_eq!((group.ordered(first), group.ordered(second)), (3, 6));
}

#[test]
fn logs_that_take_turns_are_ordered_by_one_entry() {
    let (mut group, one, two) = (Group::new(), log(1, 1, 1), log(2, 1, 1));
    group.first_reports(&[
        dependent(two, 30, one, &[(1, 2), (11, 3), (21, 4)]),
        dependent(one, 3, two, &[(2, 11), (3, 21)]),
    ]);
    let proposal = group.assign();
    assert_eq!(parts(&proposal), [(1, 1), (1, 10), (2, 1), (11, 10), (3, 1), (21, 10)]);
    group.commit(&proposal.unwrap());
    assert_eq!((group.ordered(one), group.ordered(two)), (4, 31));
}

#[test]
fn batch_is_rejected_if_the_proposal_of_its_dependency_is_lost() {
    let (mut group, first, second) = (Group::new(), log(1, 1, 1), log(2, 1, 1));
    group.first_reports(&[log_report(first, 1, 2, &[(1, 1)])]);
    let lost = group.assign().unwrap();
    group.next_reports(&[dependent(second, 1, first, &[(1, 2)])]);
    let early = group.assign().unwrap();
    group.leader.completed(&group.state, lost.id, false);
    group.commit(&early);
    assert_eq!(group.ordered(second), 1);
    group.assign_all();
    assert_eq!((group.ordered(first), group.ordered(second)), (2, 2));
}

#[test]
fn records_are_overtaken_only_if_all_stores_but_their_absent_writer_lack_them() {
    let (first, second) = (log(1, 1, 1), log(2, 1, 1));
    let waiting = || dependent(second, 2, first, &[(1, 2), (2, 3)]);
    let both = || Some(vec![log_report(first, 1, 2, &[(1, 1)]), waiting()]);
    // (case, the reports of the writer, those of store 4, whether the batches get IDs)
    for (case, of_writer, of_last, is_ordered) in [
        ("all lack them", None, Some(vec![waiting()]), true),
        ("the writer has lost them", Some(vec![waiting()]), Some(vec![waiting()]), true),
        ("the writer has them", both(), Some(vec![waiting()]), false),
        ("a store has them", None, both(), false),
        ("a store is absent", None, None, false),
        ("a store's state is older than the batch", None, Some(Vec::new()), false),
    ] {
        let mut group = Group::new();
        let reports = [Some(vec![waiting()]), Some(vec![waiting()]), of_writer, of_last];
        let sessions = || [2, 3, 1, 4].into_iter().zip(&reports);
        for (store, logs) in sessions().filter_map(|(store, logs)| Some((store, logs.clone()?))) {
            group.first_report(store, 1, logs);
        }
        for _round in 0..2 {
            for (store, logs) in sessions() {
                if let Some(logs) = logs {
                    synchronize(&mut group, store, logs);
                }
            }
        }
        assert_eq!(group.ordered(second), if is_ordered { 3 } else { 1 }, "{case}");
    }
}
