//! Tests of conditional and of stranded pushes (I13).

use super::*;
use crate::group::{Expiry, Generation, ProducerReference};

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

/// The group's commit time stays 0, so this expiry has passed.
const LATE_MS: u64 = 0;
const IN_TIME_MS: u64 = 3_000;

fn expiry(expires_ms: u64, seen_below: u64, generation: Option<Generation>) -> u64 {
    Expiry::new(expires_ms, MessageId(seen_below), generation).encoded().0
}

#[test]
fn push_is_discarded_only_if_it_is_late_and_has_missed_a_write() {
    let mut group = Group::new();
    assert_eq!(push(&mut group, 1, expiry(LATE_MS, 1, None), 1), 1);
    assert_eq!(push(&mut group, 1, expiry(LATE_MS, 1, None), 2), 2, "a slow producer is alone");
    assert_eq!(push(&mut group, 2, expiry(IN_TIME_MS, 1, None), 3), 3, "producers are concurrent");
    assert_eq!(push(&mut group, 1, expiry(LATE_MS, 3, None), 4), 0);
    assert_eq!(push(&mut group, 1, expiry(IN_TIME_MS, 3, None), 4), 4, "the retry is no duplicate");
    assert_eq!(push(&mut group, 1, expiry(LATE_MS, 0, None), 5), 0, "it has reached its store late");
}

#[test]
fn discard_ends_the_generation_of_only_its_own_store() {
    let (mut group, first, second) = (Group::new(), Some(Generation::FIRST), Some(Generation::FIRST.next()));
    // Only the first entries are checked against feature version 1, which has no generations.
    group.index = 50;
    assert_eq!(push(&mut group, 2, 0, 1), 1);
    assert_eq!(push(&mut group, 1, expiry(LATE_MS, 1, first), 2), 0);
    assert_eq!(push(&mut group, 1, expiry(IN_TIME_MS, 2, first), 3), 0, "it would overtake the retry");
    assert_eq!(push(&mut group, 1, expiry(LATE_MS, 1, first), 4), 0, "the generation ends only once");
    assert_eq!(push(&mut group, 1, expiry(IN_TIME_MS, 2, second), 2), 2);
    assert_eq!(push(&mut group, 2, expiry(IN_TIME_MS, 2, first), 3), 3);
}
