//! Tests of the records of transactions (I14 to I16).

use trunkline_types::access::Principal;
use trunkline_types::recovery::RecoveryNumber;
use trunkline_types::transactions::{Advance, TransactionNumber, TransactionalProducer};

use super::*;
use crate::group::ProducerReference;
use crate::limits::PRODUCERS_PER_TOPIC_CROWDED;

const TOPIC: TopicId = TopicId(1 << 16);

/// Admits a transaction, and returns the events. The tens of a number are its producer's ID.
fn advance(group: &mut Group, number: u64, committed: u64, epoch: i16) -> Vec<OrderEvent> {
    let [key, number, committed] = [number / 10, number, committed].map(TransactionNumber);
    let producer = TransactionalProducer { epoch, ..TransactionalProducer::default() };
    let advance = Advance { key, number, committed, admits: true, as_of: 0, producer };
    assert_eq!(group.apply(&Entry::AdvanceTransaction(advance)), ApplyResult::Advanced { outdated: false });
    group.last_events()
}

/// Assigns one record of the transaction `number`, and returns its ID or 0.
fn write(group: &mut Group, number: u64, sequence: u64) -> u64 {
    write_as(group, ProducerId::of_transactional(number.cast_signed() / 10, 0), number, sequence)
}

fn write_as(group: &mut Group, producer: ProducerId, number: u64, sequence: u64) -> u64 {
    let kind =
        RunKind::WithProducer { topic_counter: 1, producer: ProducerReference::Id(producer), sequence };
    let runs = vec![PartRun { seen_below: MessageId(number), ..part_run(kind, 1) }];
    let from = group.state.logs().first_unordered(&log(1, 1, 1)).map_or(1, |from| from.0);
    assert_eq!(group.assign(LogPart { runs, ..part_by_id(log(1, 1, 1), from, &[]) }), 1);
    assert_eq!(GroupState::restore(LAYOUT, &group.state.snapshot()).as_ref(), Ok(&group.state));
    group.ordered()[0].1
}

fn open_from(first: Option<u64>) -> OrderEvent {
    OrderEvent::OpenFrom { topic: TOPIC, first: first.map(MessageId), ended_ms: None }
}

fn forgotten() -> OrderEvent {
    OrderEvent::ProducersForgotten { topic: TOPIC, producers: vec![ProducerId::of_transactional(1, 0)] }
}

fn aborted(first: u64, end: u64) -> OrderEvent {
    OrderEvent::Aborted { topic: TOPIC, ids: MessageId(first)..MessageId(end) }
}

#[test]
fn oldest_open_transaction_holds_the_partition_back() {
    let mut group = Group::new();
    let stable_end =
        |state: &GroupState| state.transactions().stable_end(state.topics().get(TOPIC).unwrap()).0;
    for number in [10, 20, 30] {
        advance(&mut group, number, 0, 0);
    }
    write(&mut group, 10, 1);
    assert!(
        matches!(&group.last_events()[..], [_, event, OrderEvent::Ordered { .. }] if *event == open_from(Some(1)))
    );
    for (number, sequence) in [(10, 2), (20, 1), (30, 1), (10, 3)] {
        write(&mut group, number, sequence);
        assert_eq!(group.last_events().len(), 1);
    }
    assert!(advance(&mut group, 21, 20, 0).is_empty());
    assert_eq!(
        advance(&mut group, 11, 0, 0),
        [forgotten(), aborted(5, 6), aborted(1, 3), open_from(Some(4))]
    );
    assert_eq!(stable_end(&group.state), 4);
    assert_eq!(advance(&mut group, 31, 30, 0), [open_from(None)]);
    assert_eq!(stable_end(&group.state), 6);
}

#[test]
fn only_the_admitted_transaction_gets_ids() {
    let mut group = Group::new();
    assert_eq!(write(&mut group, 10, 1), 0, "there is no slot");
    advance(&mut group, 10, 0, 0);
    advance(&mut group, 11, 0, 0);
    assert_eq!(write(&mut group, 10, 1), 0, "the record was stranded");
    let stranger =
        Principal::new("eve".parse().unwrap(), false).scope_producer(ProducerId::of_transactional(1, 0));
    assert_eq!(write_as(&mut group, stranger, 11, 1), 0);
    assert_eq!(write(&mut group, 11, 1), 1, "the sequence number is unused");
}

#[test]
fn deduplication_lasts_as_long_as_the_epoch() {
    let mut group = Group::new();
    advance(&mut group, 10, 0, 0);
    write(&mut group, 10, 1);
    advance(&mut group, 11, 10, 0);
    assert_eq!((write(&mut group, 11, 1), group.state.transactions().open_records().count()), (0, 0));
    assert_eq!((write(&mut group, 11, 2), group.state.transactions().open_records().count()), (2, 1));
    assert_eq!(advance(&mut group, 12, 11, 1), [forgotten(), open_from(None)]);
    assert!(group.state.producers().topics().all(|(_, table)| *table == TopicProducers::default()));
}

#[test]
fn abort_frees_its_sequence_numbers_and_keeps_the_last_committed_range() {
    let mut group = Group::new();
    advance(&mut group, 10, 0, 0);
    assert_eq!([1, 3].map(|sequence| write(&mut group, 10, sequence)), [1, 2]);
    advance(&mut group, 11, 10, 0);
    assert_eq!([5, 4].map(|sequence| write(&mut group, 11, sequence)), [3, 4]);
    advance(&mut group, 12, 10, 0);
    assert_eq!([3, 4, 4, 5].map(|sequence| write(&mut group, 12, sequence)), [0, 5, 0, 6]);
    assert_eq!(group.state.producers().in_topic(TOPIC).next().unwrap().1.sequences.range_count(), 1);
}

#[test]
fn idle_producer_is_forgotten_with_its_slot_only_if_room_is_short() {
    for (others, is_kept) in [(0, true), (PRODUCERS_PER_TOPIC_CROWDED, false)] {
        let mut group = Group::new();
        advance(&mut group, 10, 0, 0);
        write(&mut group, 10, 1);
        let producers = (0..).map(|id| (ProducerId::of_kafka(id, 0), vec![(1, 2)])).take(others).collect();
        group.apply(&Entry::RestoreProducers { topic: TOPIC, producers });
        assert_eq!(advance(&mut group, 11, 10, 0), [open_from(None)]);
        let [key, number] = [1, 12].map(TransactionNumber);
        group.apply(&Entry::AdvanceTransaction(Advance { key, number, admits: false, ..Advance::default() }));
        let found = group.state.producers().number(TOPIC, &ProducerId::of_transactional(1, 0));
        assert_eq!(found.is_some(), is_kept);
    }
}

#[test]
fn deleted_partition_gets_no_events() {
    for committed in [0, 10] {
        let mut group = Group::new();
        advance(&mut group, 10, 0, 0);
        write(&mut group, 10, 1);
        group.apply(&Entry::DeleteTopic { topic: TOPIC });
        assert_eq!(group.state.transactions().open_records().count(), 0);
        assert!(advance(&mut group, 11, committed, 1).is_empty());
    }
}

#[test]
fn end_of_a_transaction_has_the_time_of_its_entry() {
    let mut group = Group::new();
    advance(&mut group, 10, 0, 0);
    write(&mut group, 10, 1);
    let [key, number, committed] = [1, 11, 10].map(TransactionNumber);
    let advance = Advance { key, number, committed, admits: true, ..Advance::default() };
    let (before, commit_ms) = (group.state.time(), group.state.time().commit_ms + 5_000);
    let entry = Entry::decode(&Entry::AdvanceTransactionAt { advance, commit_ms }.encode()).unwrap();
    group.index += 1;
    group.state.apply(group.index, &entry);
    assert_eq!(
        group.last_events(),
        [OrderEvent::OpenFrom { topic: TOPIC, first: None, ended_ms: Some(commit_ms) }]
    );
    assert_eq!(group.state.time(), before);
    assert_eq!(GroupState::restore(LAYOUT, &group.state.snapshot()).as_ref(), Ok(&group.state));
}

#[test]
fn transaction_that_no_coordinator_knows_after_a_recovery_is_aborted() {
    let mut group = Group::new();
    advance(&mut group, 10, 0, 0);
    write(&mut group, 10, 1);
    group.apply(&Entry::Recover { number: RecoveryNumber(1), lost_stores: Vec::new(), has_archive: false });
    let index = group.state.recovery().first_transaction_index();
    let advance = group.state.transactions().abort_older(index).expect("the transaction has a record");
    group.apply(&Entry::AdvanceTransaction(advance));
    assert!(group.last_events().ends_with(&[aborted(1, 2), open_from(None)]));
    assert_eq!(group.state.transactions().abort_older(index), None);
}
