//! Tests of conditional pushes (I13).

use super::*;
use crate::group::ProducerReference;

/// Assigns one record of topic 1 from the log of `node`, and returns its ID or 0. `sequence` is that of a shared producer.
fn push(group: &mut Group, node: u64, seen_below: u64, sequence: u64) -> u64 {
    let producer = ProducerReference::Id(ProducerId([7; 16]));
    let kind = RunKind::WithProducer { topic_counter: 1, producer, sequence };
    let runs = vec![PartRun { kind, count: 1, batch_continues: false, seen_below: MessageId(seen_below) }];
    let from = group.state.logs().first_unordered(&log(node, 1, 1)).map_or(1, |from| from.0);
    assert_eq!(group.assign(LogPart { runs, ..part_by_id(log(node, 1, 1), from, &[]) }), 1);
    assert_eq!(GroupState::restore(LAYOUT, &group.state.snapshot()).as_ref(), Ok(&group.state));
    group.ordered()[0].1
}

#[test]
fn stranded_write_is_discarded_and_can_be_retried() {
    let mut group = Group::new();
    assert_eq!(
        [1, 2].map(|sequence| push(&mut group, 1, 1, sequence)),
        [1, 2],
        "a log never conflicts with itself"
    );
    assert_eq!(push(&mut group, 2, 3, 3), 3, "the second log has seen both");
    assert_eq!(push(&mut group, 1, 1, 4), 0);
    assert_eq!(push(&mut group, 1, 3, 4), 0, "it has not seen ID 3");
    assert_eq!(push(&mut group, 2, 3, 4), 4, "the retry is no duplicate");
    assert_eq!(push(&mut group, 1, 5, 5), 5);
    assert_eq!(push(&mut group, 1, 1, 6), 0, "an earlier value of the same log still conflicts");
}

#[test]
fn unconditional_write_causes_conflicts_but_a_duplicate_does_not() {
    let mut group = Group::new();
    assert_eq!(push(&mut group, 1, 1, 1), 1);
    assert_eq!(push(&mut group, 2, 2, 1), 0);
    assert_eq!(push(&mut group, 1, 1, 2), 2);
    assert_eq!(push(&mut group, 2, 0, 3), 3);
    assert_eq!(push(&mut group, 1, 1, 4), 0);
}
