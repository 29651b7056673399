//! Tests of I6: of all records with the same topic, producer ID and producer sequence number, only the first
//! to be processed gets an ID.
#![allow(clippy::single_range_in_vec_init, reason = "the sets have a single range")]

use std::collections::{BTreeMap, BTreeSet};

use trunkline_types::ProducerId;
use trunkline_types::limits::{PRODUCER_KEPT_MIN, PRODUCER_SEQUENCE_MAX};

use super::*;
use crate::group::assignment::ProducerReference;
use crate::limits::ENTRY_EVENT_RUNS_MAX;

fn id(producer: u8) -> ProducerId {
    ProducerId([producer; 16])
}

fn producer_run(topic_counter: u64, producer: u8, sequence: u64, count: u64) -> PartRun {
    let producer = ProducerReference::Id(id(producer));
    part_run(RunKind::WithProducer { topic_counter, producer, sequence }, count)
}

fn numbered_run(number: u32, sequence: u64, count: u64) -> PartRun {
    let producer = ProducerReference::Number(number);
    part_run(RunKind::WithProducer { topic_counter: 1, producer, sequence }, count)
}

fn continuation(count: u64) -> PartRun {
    part_run(RunKind::Continuation, count)
}

fn plain(topic_counter: u64, count: u64) -> PartRun {
    part_run(RunKind::Topic(topic_counter), count)
}

fn log_part(node: u64, from: u64, runs: &[PartRun]) -> LogPart {
    let log = LogReference::Id { log_id: log(node, 1, 1), predecessor: None };
    LogPart { log, from: Sequence(from), runs: runs.to_vec(), after: Vec::new() }
}

impl Group {
    /// Returns the (first ID, count, first producer sequence number or 0) runs that the last entry ordered.
    fn sequenced(&self) -> Vec<(u64, u64, u64)> {
        let runs = self.last_events().into_iter().filter_map(|event| match event {
            OrderEvent::Ordered { runs, .. } => Some(runs),
            _ => None,
        });
        let sequence = |run: &OrderedRun| run.producer_seq.map_or(0, |key| key.sequence);
        runs.flatten().map(|run| (run.first_id.0, run.count, sequence(&run))).collect()
    }

    /// Sets the first topic's retention age.
    fn set_retention_age(&mut self, age_ms: u64) {
        let topic = TopicId::new(1, Bucket(0));
        let config_index = self.state.topics().get(topic).unwrap().config_index;
        let retention = Retention { age_ms, ..Retention::default() };
        let result =
            self.apply(&Entry::ConfigureTopic { topic, config_index, options: vec![Vec::new()], retention });
        assert!(matches!(result, ApplyResult::Configured { accepted: true, .. }));
    }

    fn time(&mut self, ms: u64) {
        self.apply(&Entry::Assign(Assignment { time: Some(EntryTime::at(ms)), ..Assignment::default() }));
    }
}

#[test]
fn deduplicates_across_logs() {
    let mut group = Group::new();
    // (log, from, run, expected (first ID, count, first sequence) runs)
    type Row = (u64, u64, PartRun, &'static [(u64, u64, u64)]);
    let rows: [Row; 8] = [
        (1, 1, producer_run(1, 7, 2, 1), &[(1, 1, 2)]),
        (2, 1, producer_run(1, 7, 1, 1), &[(2, 1, 1)]),
        (2, 2, producer_run(1, 7, 1, 3), &[(0, 2, 1), (3, 1, 3)]),
        (1, 2, producer_run(1, 7, 3, 1), &[(0, 1, 3)]),
        (1, 3, producer_run(1, 8, 3, 1), &[(4, 1, 3)]),
        (1, 4, producer_run(2, 7, 3, 1), &[(1, 1, 3)]),
        (1, 5, producer_run(1, 7, 9, 2), &[(5, 2, 9)]),
        (2, 5, producer_run(1, 7, 2, 9), &[(0, 2, 2), (7, 5, 4), (0, 2, 9)]),
    ];
    for (log, from, run, expected) in rows {
        assert_eq!(group.assign(log_part(log, from, &[run])), run.count, "every record is sequenced");
        assert_eq!(group.sequenced(), expected, "{run:?}");
    }
    let producer = group.state.producers().get(TopicId::new(1, Bucket(0)), 1).unwrap();
    assert_eq!((producer.id, producer.sequences.iter().collect::<Vec<_>>()), (id(7), vec![1..11]));
}

#[test]
fn deduplicates_within_one_entry() {
    let mut group = Group::new();
    group.assign(log_part(
        1,
        1,
        &[producer_run(1, 7, 1, 2), plain(1, 1), producer_run(1, 7, 2, 2), plain(1, 1)],
    ));
    assert_eq!(group.sequenced(), [(1, 2, 1), (3, 1, 0), (0, 1, 2), (4, 1, 3), (5, 1, 0)]);
    let duplicates = |run: &OrderedRun| run.is_duplicate();
    let Some(OrderEvent::Ordered { runs, .. }) = group.last_events().pop() else {
        panic!("nothing was ordered")
    };
    assert_eq!(runs.iter().map(duplicates).collect::<Vec<_>>(), [false, false, true, false, false]);
}

#[test]
fn repeated_proposal_sequences_only_new_records() {
    let mut group = Group::new();
    group.assign(log_part(1, 1, &[producer_run(1, 7, 1, 3)]));
    assert_eq!(group.assign(log_part(1, 1, &[producer_run(1, 7, 1, 5)])), 2);
    assert_eq!(group.sequenced(), [(4, 2, 4)]);
    assert_eq!(group.assign(log_part(1, 1, &[producer_run(1, 7, 1, 5)])), 0);
    assert_eq!(group.next_id(1), 6);
}

#[test]
fn continuation_extends_previous_record() {
    let mut group = Group::new();
    assert_eq!(group.assign(log_part(1, 1, &[continuation(1)])), 0, "there is no previous record");
    group.assign(log_part(1, 1, &[producer_run(1, 7, 1, 2)]));
    assert_eq!((group.assign(log_part(1, 3, &[continuation(2)])), group.sequenced()), (2, vec![(3, 2, 3)]));
    assert_eq!((group.assign(log_part(1, 3, &[continuation(5)])), group.sequenced()), (3, vec![(5, 3, 5)]));
    assert_eq!(group.assign(log_part(1, 9, &[continuation(1)])), 0, "8 is missing");
    // The first run is skipped entirely, and the second has an explicit topic.
    assert_eq!(group.assign(log_part(1, 3, &[continuation(5), plain(2, 1), continuation(2)])), 3);
    assert_eq!(group.ordered(), [(2, 1, 3)]);
    group.state = GroupState::restore(LAYOUT, &group.state.snapshot()).unwrap();
    assert_eq!((group.assign(log_part(1, 11, &[continuation(1)])), group.ordered()), (1, vec![(2, 4, 1)]));
    group.assign(log_part(1, 12, &[producer_run(1, 7, 3, 1)]));
    assert_eq!(
        (group.assign(log_part(1, 13, &[continuation(6)])), group.sequenced()),
        (6, vec![(0, 4, 4), (8, 2, 8)])
    );
}

#[test]
fn producer_number_is_valid_until_forgotten() {
    let mut group = Group::new();
    assert_eq!(group.assign(log_part(1, 1, &[numbered_run(1, 1, 1)])), 0, "no such number");
    group.assign(log_part(1, 1, &[producer_run(1, 7, 1, 1)]));
    assert_eq!(
        (group.assign(log_part(1, 2, &[numbered_run(1, 1, 2)])), group.sequenced()),
        (2, vec![(0, 1, 1), (2, 1, 2)])
    );
    let last = group.index;
    let topic = TopicId::new(1, Bucket(0));
    let forget = Entry::ForgetProducers { map_version: 1, topic, producers: vec![(1, last), (9, last)] };
    let kept = u64::try_from(PRODUCER_KEPT_MIN.as_millis()).unwrap();
    group.set_retention_age(kept + 1);
    assert_eq!(group.apply(&forget), ApplyResult::Changed(0), "too early");
    group.time(kept);
    assert_eq!(group.apply(&forget), ApplyResult::Changed(0), "messages are kept for longer");
    group.set_retention_age(1_000);
    assert_eq!(group.apply(&forget), ApplyResult::Changed(1));
    assert_eq!(group.last_events(), [OrderEvent::ProducersForgotten { topic, producers: vec![id(7)] }]);
    assert_eq!(group.apply(&forget), ApplyResult::Changed(0), "once");
    assert_eq!(group.assign(log_part(1, 4, &[numbered_run(1, 3, 1)])), 0);
    assert_eq!(group.assign(log_part(1, 4, &[continuation(1)])), 1, "the log still knows its last record");
    assert_eq!(group.state.producers().number(topic, &id(7)), Some(2), "numbers are never reused");
}

#[test]
fn new_push_prevents_forgetting() {
    let mut group = Group::new();
    group.assign(log_part(1, 1, &[producer_run(1, 7, 1, 1)]));
    let forget = Entry::ForgetProducers {
        map_version: 1,
        topic: TopicId::new(1, Bucket(0)),
        producers: vec![(1, group.index)],
    };
    group.set_retention_age(1_000);
    group.time(u64::try_from(PRODUCER_KEPT_MIN.as_millis()).unwrap());
    group.assign(log_part(2, 1, &[producer_run(1, 7, 1, 1)]));
    assert_eq!(group.sequenced(), [(0, 1, 1)], "a duplicate counts as a push");
    assert_eq!(group.apply(&forget), ApplyResult::Changed(0));
}

#[test]
fn deleted_topic_has_no_producers() {
    let mut group = Group::new();
    group.assign(log_part(1, 1, &[producer_run(1, 7, 1, 1)]));
    let topic = TopicId::new(1, Bucket(0));
    group.apply(&Entry::DeleteTopic { topic });
    assert_eq!(group.assign(log_part(1, 2, &[numbered_run(1, 1, 1)])), 0, "its numbers are gone");
    assert_eq!(group.assign(log_part(1, 2, &[producer_run(1, 7, 1, 1)])), 1);
    let Some(OrderEvent::Ordered { runs, .. }) = group.last_events().pop() else {
        panic!("nothing was ordered")
    };
    assert_eq!(runs, [OrderedRun { topic, first_id: MessageId(0), count: 1, producer_seq: None }]);
    assert_eq!(group.state.producers().in_topic(topic).count(), 0);
}

#[test]
fn invalid_sequence_numbers_are_rejected() {
    let mut group = Group::new();
    for (sequence, count, sequenced) in [
        (0, 1, 0),
        (u64::MAX, 1, 0),
        (PRODUCER_SEQUENCE_MAX, 2, 0),
        (1, u64::MAX, 0),
        (PRODUCER_SEQUENCE_MAX, 1, 1),
    ] {
        assert_eq!(
            group.assign(log_part(1, 1, &[producer_run(1, 7, sequence, count)])),
            sequenced,
            "{sequence} {count}"
        );
    }
}

#[test]
fn entry_stops_at_run_limit() {
    let mut group = Group::new();
    // Every second producer sequence number is a duplicate, so each record is its own run.
    // Opening the log uses up one
    // run.
    let many = ENTRY_EVENT_RUNS_MAX as u64 - 1;
    let odd: Vec<PartRun> = (0..=many).map(|nth| producer_run(1, 7, 2 * nth + 1, 1)).collect();
    assert_eq!(group.assign(log_part(1, 1, &odd)), many);
    let all = producer_run(1, 7, 1, 2 * many);
    assert_eq!(group.assign(log_part(2, 1, &[all])), many, "limited by the runs per entry");
    assert_eq!(group.assign(log_part(2, 1, &[all])), many);
    assert_eq!(group.next_id(1), 2 * many + 1);
}

fn continuing(run: PartRun) -> PartRun {
    PartRun { batch_continues: true, ..run }
}

#[test]
fn run_limit_stops_only_before_a_batch() {
    let mut group = Group::new();
    // With these, the sequence numbers 1 to 8 alternate between duplicates and new messages.
    group.assign(log_part(1, 1, &[1, 3, 5, 7].map(|sequence| producer_run(1, 7, sequence, 1))));
    // Opening a log uses up one run, so these leave room for four.
    let before = ENTRY_EVENT_RUNS_MAX as u64 - 5;
    let filler: Vec<PartRun> = (0..before).map(|_| producer_run(2, 8, 1, 1)).collect();
    let one_run = [producer_run(1, 7, 1, 8)];
    let two_runs = [continuing(producer_run(1, 7, 1, 3)), producer_run(1, 7, 4, 5)];
    for batch in [&one_run[..], &two_runs[..]] {
        let mut group = Group { state: group.state.clone(), index: group.index };
        let part = log_part(2, 1, &[&filler[..], batch].concat());
        assert_eq!((group.assign(part.clone()), group.next_id(1)), (before, 5));
        assert_eq!(group.assign(part), 8);
        let first_ids: Vec<u64> = group.sequenced().iter().map(|run| run.0).collect();
        assert_eq!(first_ids, [0, 5, 0, 6, 0, 7, 0, 8]);
    }
}

#[test]
fn batch_with_a_forgotten_producer_waits_as_a_whole() {
    let mut group = Group::new();
    let ending_with = |last| log_part(1, 1, &[plain(2, 1), continuing(plain(1, 2)), last]);
    assert_eq!((group.assign(ending_with(numbered_run(9, 1, 1))), group.next_id(1)), (1, 1));
    assert_eq!(group.assign(ending_with(producer_run(1, 7, 1, 1))), 3);
    assert_eq!(group.sequenced(), [(1, 2, 0), (3, 1, 1)]);
}

/// Returns a log's record at `position`. Records come from three producers and two topics, with duplicates
/// across logs.
fn content(which: u64, position: u64) -> Run {
    let topic = TopicId::new(position % 5 / 4 + 1, Bucket(0));
    let producer = u8::try_from((position / 4 + which) % 3).unwrap();
    let sequence = 1 + (position * which) % 9 + position / 6;
    let producer_seq = ProducerSeq { producer: id(producer), sequence };
    Run::single(topic, (!position.is_multiple_of(7)).then_some(producer_seq))
}

/// Returns the runs for a log's records `from..upto`. With `compact`, uses producer numbers and continuations
/// where possible.
fn part_runs(state: &GroupState, which: u64, from: u64, upto: u64, compact: bool) -> Vec<PartRun> {
    let mut runs: Vec<Run> = Vec::new();
    for position in from..upto {
        match runs.last_mut() {
            Some(last) if last.continues_with(&content(which, position)) => last.count += 1,
            _ => runs.push(content(which, position)),
        }
    }
    let kind = |run: &Run| match run.producer_seq {
        None => RunKind::Topic(run.topic.counter()),
        Some(ProducerSeq { producer, sequence }) => {
            let number = state.producers().number(run.topic, &producer).filter(|_| compact);
            let producer = number.map_or(ProducerReference::Id(producer), ProducerReference::Number);
            RunKind::WithProducer { topic_counter: run.topic.counter(), producer, sequence }
        }
    };
    let mut encoded: Vec<PartRun> = runs
        .iter()
        .map(|run| PartRun {
            kind: kind(run),
            count: run.count,
            batch_continues: false,
            seen_below: MessageId(0),
        })
        .collect();
    if compact && from > 1 && content(which, from - 1).continues_with(&runs[0]) {
        encoded[0].kind = RunKind::Continuation;
    }
    encoded
}

proptest! {
    /// Applies reordered, repeated, overlapping and lost proposals. A second voter is restored from a
    /// snapshot.
    #[test]
    fn only_first_occurrence_gets_an_id(
        proposals in prop::collection::vec((1u64..4, 1u64..25, 1u64..14, any::<bool>()), 1..80), snapshot_at in 0usize..60,
    ) {
        let mut group = Group::new();
        let mut other: Option<GroupState> = None;
        for (step, (which, from, length, compact)) in proposals.into_iter().enumerate() {
            let runs = part_runs(&group.state, which, from, from + length, compact);
            let entry = assign(vec![log_part(which, from, &runs)]);
            group.apply(&entry);
            if let Some(other) = &mut other { other.apply(group.index, &entry); }
            if step == snapshot_at { other = Some(GroupState::restore(LAYOUT, &group.state.snapshot()).unwrap()); }
        }
        if let Some(other) = other {
            prop_assert_eq!(other.hash(), group.state.hash());
            prop_assert_eq!(&other, &group.state);
        }
        let mut names: BTreeMap<u32, u64> = BTreeMap::new();
        let (mut ids, mut with_id) = (BTreeMap::new(), BTreeSet::new());
        for event in group.events(0) {
            let (number, from, runs) = match event {
                OrderEvent::LogOpened { number, log, .. } => { names.insert(number, log.node.0); continue; }
                OrderEvent::Ordered { number, from, runs, .. } => (number, from, runs),
                _ => continue,
            };
            let mut position = from;
            for run in runs {
                for nth in 0..run.count {
                    let record = content(names[&number], position.0);
                    prop_assert_eq!((run.topic, run.producer_seq.map(|p| p.plus(nth))), (record.topic, record.producer_seq));
                    let is_new = record.producer_seq.is_none_or(|of| with_id.insert((record.topic, of)));
                    prop_assert_eq!(run.is_duplicate(), !is_new, "{:?}", record);
                    if is_new {
                        let next = ids.entry(run.topic).or_insert(1);
                        prop_assert_eq!(run.first_id.0 + nth, *next, "dense");
                        *next += 1;
                    }
                    position += 1;
                }
            }
        }
        for (topic, of) in with_id {
            prop_assert!(group.state.producers().has_id(topic, &of));
        }
    }
}
