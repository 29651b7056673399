use std::collections::BTreeMap;

use proptest::prelude::*;
use trunkline_migration::ORDERING;
use trunkline_types::stored::DecodeError;
use trunkline_types::{Bucket, Incarnation, Lane, LogId, NodeId, Ordinal, Sequence};

mod delays;
mod partitions;
mod producers;
mod recovery;
mod restore;
mod snapshots;
mod transactions;
mod write_conflicts;

use super::*;
use crate::group::Predecessor;

mod cutover;

const LAYOUT: GroupLayout = GroupLayout { group: 0, groups: 1, buckets: 1 };

fn log(node: u64, counter: u32, ordinal: u32) -> LogId {
    let incarnation = Incarnation { counter, random: 7 };
    LogId { bucket: Bucket(0), node: NodeId(node), incarnation, lane: Lane(0), ordinal: Ordinal(ordinal) }
}

fn part_by_id(log_id: LogId, from: u64, runs: &[(u64, u64)]) -> LogPart {
    part(LogReference::Id { log_id, predecessor: None }, from, runs)
}

fn part_after(log_id: LogId, predecessor: (u32, u64, bool), from: u64, runs: &[(u64, u64)]) -> LogPart {
    let (ordinal, end, overtaking) = predecessor;
    let predecessor = Some(Predecessor { ordinal, end: Sequence(end), overtaking });
    part(LogReference::Id { log_id, predecessor }, from, runs)
}

fn part_by_number(number: u32, from: u64, runs: &[(u64, u64)]) -> LogPart {
    part(LogReference::Number(number), from, runs)
}

fn part(log: LogReference, from: u64, runs: &[(u64, u64)]) -> LogPart {
    let runs = runs.iter().map(|&(counter, count)| part_run(RunKind::Topic(counter), count)).collect();
    LogPart { log, from: Sequence(from), runs, after: Vec::new() }
}

fn part_run(kind: RunKind, count: u64) -> PartRun {
    PartRun { kind, count, batch_continues: false, seen_below: MessageId(0) }
}

fn assign(logs: Vec<LogPart>) -> Entry {
    Entry::Assign(Assignment { map_version: 1, time: None, drop_events_through: 0, logs })
}

fn create(name: &str) -> Entry {
    Entry::CreateTopic { name: name.to_owned(), options: vec![Vec::new()], retention: Retention::default() }
}

/// A state with topics 1 and 2, and its last applied index.
struct Group {
    state: GroupState,
    index: u64,
}

impl Group {
    fn new() -> Self {
        let mut group = Self { state: GroupState::new(LAYOUT), index: 0 };
        group.apply(&create("one"));
        group.apply(&create("two"));
        group
    }

    fn apply(&mut self, entry: &Entry) -> ApplyResult {
        self.index += 1;
        let decoded = Entry::decode(&entry.encode()).unwrap();
        let result = self.state.apply(self.index, &decoded);
        // A recovery needs feature version 2.
        if self.index < 50 && !self.state.recovery().has_happened() {
            assert_round_trips(&entry.encode(), &result.encode(), &self.state.snapshot());
        }
        result
    }

    /// Applies an assignment of one part, and returns the number of records that got an ID or were discarded.
    fn assign(&mut self, part: LogPart) -> u64 {
        match self.apply(&assign(vec![part])) {
            ApplyResult::Assigned { records } => records,
            other => panic!("{other:?}"),
        }
    }

    fn events(&self, from: u64) -> Vec<OrderEvent> {
        match self.state.events_since(from) {
            HistoryRead::Events { entries: at, .. } => at.iter().flat_map(|at| at.events.to_vec()).collect(),
            HistoryRead::Trimmed { .. } => panic!("the events were trimmed"),
        }
    }

    fn last_events(&self) -> Vec<OrderEvent> {
        self.events(self.index)
    }

    /// Returns the (topic, first ID, count) runs that the last entry ordered.
    fn ordered(&self) -> Vec<(u64, u64, u64)> {
        let runs = self.last_events().into_iter().filter_map(|event| match event {
            OrderEvent::Ordered { runs, .. } => Some(runs),
            _ => None,
        });
        runs.flatten().map(|run| (run.topic.counter(), run.first_id.0, run.count)).collect()
    }

    fn next_id(&self, counter: u64) -> u64 {
        self.state.topics().get(TopicId::new(counter, Bucket(0))).unwrap().next_id.0
    }
}

/// Asserts that one step of a group is the same after a conversion to feature version 1 and back.
fn assert_round_trips(entry: &[u8], result: &[u8], snapshot: &[u8]) {
    for (conversion, bytes) in
        [(ORDERING.entry, entry), (ORDERING.result, result), (ORDERING.snapshot, snapshot)]
    {
        let version_1 = conversion.to_version_1(bytes).expect("version 1 can express the value");
        assert_eq!(conversion.to_current(&version_1).as_deref(), Ok(bytes));
    }
}

#[test]
fn assignment_gives_dense_ids() {
    let mut group = Group::new();
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 2), (2, 1), (1, 1)])), 4);
    assert_eq!(group.ordered(), [(1, 1, 2), (2, 1, 1), (1, 3, 1)]);
    assert_eq!(group.assign(part_by_id(log(2, 1, 1), 1, &[(1, 5)])), 5);
    assert_eq!(group.ordered(), [(1, 4, 5)]);
}

#[test]
fn first_part_assigns_log_number() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 1)]));
    let opened = OrderEvent::LogOpened { number: 1, log: log(1, 1, 1), predecessor: None };
    assert_eq!(group.last_events()[0], opened);
    assert_eq!(group.assign(part_by_number(1, 2, &[(1, 1)])), 1);
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 3, &[(1, 1)])), 1, "the full ID still works");
    assert_eq!(group.state.log_opened_events(0), [opened]);
}

#[test]
fn overlapping_proposal_orders_only_new_records() {
    let mut group = Group::new();
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 2)])), 2);
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 2), (2, 3)])), 3);
    assert_eq!(group.ordered(), [(2, 1, 3)]);
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 2)])), 0);
    assert_eq!((group.next_id(1), group.next_id(2)), (3, 4));
}

#[test]
fn overlap_may_end_inside_a_run() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 3)]));
    assert_eq!(
        group.assign(part_by_id(log(1, 1, 1), 2, &[(1, 5)])),
        3,
        "2 to 6, of which 2 and 3 are ordered"
    );
    assert_eq!(group.ordered(), [(1, 4, 3)]);
}

#[test]
fn part_after_gap_is_rejected() {
    let mut group = Group::new();
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 2, &[(1, 1)])), 0, "the proposal before it was lost");
    assert_eq!(group.next_id(1), 1);
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 1)])), 1);
}

#[test]
fn unknown_topic_blocks_only_its_log() {
    let mut group = Group::new();
    let parts =
        vec![part_by_id(log(1, 1, 1), 1, &[(1, 1), (3, 1), (1, 1)]), part_by_id(log(2, 1, 1), 1, &[(2, 1)])];
    assert_eq!(group.apply(&assign(parts)), ApplyResult::Assigned { records: 2 });
    assert_eq!(group.ordered(), [(1, 1, 1), (2, 1, 1)]);
    group.apply(&create("three"));
    assert_eq!(group.assign(part_by_number(1, 2, &[(3, 1), (1, 1)])), 2);
    assert_eq!(group.ordered(), [(3, 1, 1), (1, 2, 1)]);
}

#[test]
fn deleted_topic_records_are_discarded() {
    let mut group = Group::new();
    let one = TopicId::new(1, Bucket(0));
    assert_eq!(group.apply(&Entry::DeleteTopic { topic: one }), ApplyResult::Deleted(true));
    assert_eq!(group.last_events(), [OrderEvent::TopicDeleted { topic: one }]);
    assert_eq!(group.apply(&Entry::DeleteTopic { topic: one }), ApplyResult::Deleted(false));
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 2), (2, 1)])), 3);
    assert_eq!(group.ordered(), [(1, 0, 2), (2, 1, 1)]);
}

#[test]
fn recreated_topic_gets_new_id() {
    let mut group = Group::new();
    let first = group.apply(&create("one"));
    assert_eq!(first, ApplyResult::Topic { id: TopicId::new(1, Bucket(0)), options: vec![], created: false });
    group.apply(&Entry::DeleteTopic { topic: TopicId::new(1, Bucket(0)) });
    let again = group.apply(&create("one"));
    assert_eq!(again, ApplyResult::Topic { id: TopicId::new(3, Bucket(0)), options: vec![], created: true });
    assert_eq!(
        group.apply(&Entry::DeleteTopic { topic: TopicId::new(1, Bucket(0)) }),
        ApplyResult::Deleted(false),
        "a late retry does not delete the new topic"
    );
}

#[test]
fn foreign_topic_name_is_rejected() {
    let mut state = GroupState::new(GroupLayout { group: 1, groups: 2, buckets: 2 });
    let owned = |name: &str| TopicName::new(name).unwrap().bucket(2) == Bucket(1);
    let name = |here: bool| (0..).map(|n| format!("t{n}")).find(|name| owned(name) == here).unwrap();
    assert_eq!(state.apply(1, &create(&name(false))), ApplyResult::InvalidTopicName);
    assert_eq!(state.apply(2, &create("no/name")), ApplyResult::InvalidTopicName);
    assert!(matches!(state.apply(3, &create(&name(true))), ApplyResult::Topic { created: true, .. }));
}

#[test]
fn log_waits_for_predecessor() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 2)]));
    let second = || part_after(log(1, 1, 2), (1, 4, false), 1, &[(2, 1)]);
    assert_eq!(group.assign(second()), 0);
    assert_eq!(group.assign(part_by_number(1, 3, &[(1, 1)])), 1);
    assert_eq!(group.assign(second()), 1);
}

#[test]
fn overtaking_log_does_not_wait() {
    let mut group = Group::new();
    assert_eq!(group.assign(part_after(log(1, 1, 2), (1, 9, true), 1, &[(1, 1)])), 1);
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 8)])), 8);
    assert_eq!(group.next_id(1), 10);
}

#[test]
fn lost_predecessor_can_be_closed() {
    let mut group = Group::new();
    assert_eq!(group.assign(part_after(log(1, 1, 3), (2, 5, false), 1, &[(1, 1)])), 0);
    let opened: Vec<u32> = group.state.logs().iter().map(|(_, log)| log.log_id.ordinal.0).collect();
    assert_eq!(opened, [3, 2]);
    assert_eq!(group.assign(part_by_number(2, 1, &[(1, 1)])), 0, "its own predecessor is still unknown");
    assert_eq!(
        group.apply(&Entry::CloseLogs { map_version: 1, logs: vec![(2, Sequence(1))] }),
        ApplyResult::Changed(0),
        "its incarnation is live"
    );
    group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 2 });
    assert_eq!(
        group.apply(&Entry::CloseLogs { map_version: 1, logs: vec![(2, Sequence(1))] }),
        ApplyResult::Changed(1)
    );
    assert_eq!(group.assign(part_by_number(1, 1, &[(1, 1)])), 1, "its predecessor is closed");
}

#[test]
fn full_reference_supplies_unknown_dependency() {
    let mut group = Group::new();
    group.assign(part_after(log(1, 1, 3), (2, 2, false), 1, &[(1, 1)]));
    assert_eq!(group.assign(part_after(log(1, 1, 2), (1, 1, false), 1, &[(2, 1)])), 1);
    let opened = OrderEvent::LogOpened {
        number: 2,
        log: log(1, 1, 2),
        predecessor: Some(Predecessor { ordinal: 1, end: Sequence(1), overtaking: false }),
    };
    assert_eq!(group.last_events()[0], opened);
    assert_eq!(group.assign(part_by_number(1, 1, &[(1, 1)])), 1);
}

#[test]
fn invalid_predecessor_is_rejected() {
    let mut group = Group::new();
    let cases = [
        part_after(log(1, 1, 2), (2, 1, false), 1, &[(1, 1)]),
        part_after(log(1, 1, 2), (0, 1, false), 1, &[(1, 1)]),
        part_after(log(1, 1, 1), (1, 1, true), 1, &[(1, 1)]),
        part_after(log(1, 1, 2), (1, 0, true), 1, &[(1, 1)]),
        part_by_id(log(1, 1, 2), 1, &[(1, 1)]),
        part_by_number(1, 1, &[(1, 1)]),
    ];
    for part in cases {
        assert_eq!(group.assign(part.clone()), 0, "{part:?}");
    }
    assert_eq!(group.state.logs().iter().count(), 0);
}

#[test]
fn closed_log_rejects_assignments() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 3)]));
    assert_eq!(
        group.apply(&Entry::CloseLogs { map_version: 1, logs: vec![(1, Sequence(4))] }),
        ApplyResult::Changed(0),
        "its incarnation is live"
    );
    group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 2 });
    assert_eq!(group.last_events(), [OrderEvent::IncarnationsEnded { node: NodeId(1), counter: 2 }]);
    assert_eq!(
        group.apply(&Entry::CloseLogs { map_version: 1, logs: vec![(1, Sequence(3))] }),
        ApplyResult::Changed(0),
        "it is ordered beyond that"
    );
    assert_eq!(
        group.apply(&Entry::CloseLogs { map_version: 1, logs: vec![(1, Sequence(4))] }),
        ApplyResult::Changed(1)
    );
    assert_eq!(
        group.last_events(),
        [OrderEvent::LogClosed { number: 1, log: Some(log(1, 1, 1)), end: Sequence(4) }]
    );
    assert_eq!(
        group.apply(&Entry::CloseLogs { map_version: 1, logs: vec![(1, Sequence(4))] }),
        ApplyResult::Changed(0),
        "once"
    );
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 3)])), 0, "reported by a lagging store");
    assert_eq!(group.assign(part_by_number(1, 4, &[(1, 3)])), 0);
    assert_eq!(group.assign(part_by_id(log(1, 1, 2), 1, &[(1, 3)])), 0);
    assert_eq!(group.assign(part_by_id(log(1, 2, 1), 1, &[(1, 1)])), 1, "a log of the next incarnation");
    let number = group.state.logs().number(&log(1, 2, 1));
    assert_eq!(number, Some(2), "numbers are never reused");
    assert_eq!(group.next_id(1), 5);
}

#[test]
fn successor_makes_ordered_log_closable() {
    for successor_first in [false, true] {
        let mut group = Group::new();
        if successor_first {
            group.assign(part_after(log(1, 1, 2), (1, 3, true), 1, &[(1, 1)]));
        }
        group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 1)]));
        if !successor_first {
            group.assign(part_after(log(1, 1, 2), (1, 3, true), 1, &[(1, 1)]));
        }
        let number = group.state.logs().number(&log(1, 1, 1)).unwrap();
        assert_eq!(
            group.apply(&Entry::CloseLogs { map_version: 1, logs: vec![(number, Sequence(2))] }),
            ApplyResult::Changed(0),
            "one record is not ordered yet"
        );
        group.assign(part_by_number(number, 2, &[(1, 1)]));
        assert_eq!(
            group.apply(&Entry::CloseLogs { map_version: 1, logs: vec![(number, Sequence(3))] }),
            ApplyResult::Changed(1)
        );
    }
}

#[test]
fn opened_events_include_recently_closed_logs() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 1)]));
    group.assign(part_by_id(log(2, 1, 1), 1, &[(1, 1)]));
    group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 2 });
    group.apply(&Entry::CloseLogs { map_version: 1, logs: vec![(1, Sequence(2))] });
    let numbers = |from| -> Vec<u32> {
        let number = |event| match event {
            OrderEvent::LogOpened { number, .. } => number,
            other => panic!("{other:?}"),
        };
        group.state.log_opened_events(from).into_iter().map(number).collect()
    };
    assert_eq!(numbers(0), [1, 2]);
    assert_eq!(numbers(group.index + 1), [2]);
}

#[test]
fn late_entry_reverts_neither_trim_nor_time() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 1)]));
    let timed = |ms, drop_events_through| {
        Entry::Assign(Assignment {
            map_version: 1,
            time: Some(EntryTime::at(ms)),
            drop_events_through,
            logs: Vec::new(),
        })
    };
    group.apply(&timed(50, 2));
    assert_eq!(group.state.events_since(2), HistoryRead::Trimmed { from: 3 });
    assert_eq!(group.events(3).len(), 2);
    group.apply(&timed(40, 1));
    assert_eq!((group.state.time().commit_ms, group.events(3).len()), (50, 2));
}

#[test]
fn apply_result_encoding_round_trips() {
    let topic = ApplyResult::Topic { id: TopicId(3), options: vec![1], created: true };
    let results = [
        topic,
        ApplyResult::TooManyTopics,
        ApplyResult::InvalidTopicName,
        ApplyResult::Deleted(true),
        ApplyResult::Changed(3),
    ];
    for result in results {
        let version_1 = ORDERING.result.to_version_1(&result.encode()).unwrap();
        assert_eq!(ApplyResult::decode(&ORDERING.result.to_current(&version_1).unwrap()), Ok(result));
    }
    let assigned = ApplyResult::Assigned { records: 300 }.encode();
    assert_eq!(ORDERING.result.to_version_1(&assigned), Ok(vec![4, 0xac, 2]));
    assert_eq!(ApplyResult::decode(&[77]), Err(DecodeError::Format(77)));
}

#[test]
fn layout_assigns_buckets_by_modulo() {
    let layout = GroupLayout { group: 1, groups: 4, buckets: 16 };
    let own: Vec<u16> = layout.own_buckets().map(|bucket| bucket.0).collect();
    assert_eq!(own, [1, 5, 9, 13]);
    assert!(layout.owns(Bucket(13)) && !layout.owns(Bucket(12)) && !layout.owns(Bucket(17)));
    assert_eq!(
        GroupLayout { group: 3, groups: 4, buckets: 65_536 }.own_buckets().last(),
        Some(Bucket(65_535))
    );
}

/// Returns the (topic, count) runs of log `which`, which depend only on the sequences.
fn content(which: u64, from: u64, upto: u64) -> Vec<(u64, u64)> {
    (from..upto).map(|sequence| ((sequence / 2 + which) % 3 + 1, 1)).collect()
}

proptest! {
    /// Applies reordered, repeated, overlapping and lost proposals, mixed with a topic creation, a deletion
    /// and a log closing. A second voter is restored from a snapshot at a random point.
    #[test]
    fn any_interleaving_gives_dense_ids(
        proposals in prop::collection::vec((1u64..4, 1u64..20, 1u64..12, any::<bool>()), 1..60),
        create_at in 0usize..60, delete_at in 0usize..60, end_at in 0usize..60, snapshot_at in 0usize..60,
    ) {
        let mut group = Group::new();
        let mut other: Option<GroupState> = None;
        for (step, (which, from, length, by_number)) in proposals.into_iter().enumerate() {
            let name = log(which, 1, 1);
            let runs = content(which, from, from + length);
            let part = match group.state.logs().number(&name) {
                Some(number) if by_number => part_by_number(number, from, &runs),
                _ => part_by_id(name, from, &runs),
            };
            let mut entries = vec![assign(vec![part])];
            if step == create_at { entries.push(create("three")); }
            if step == delete_at { entries.push(Entry::DeleteTopic { topic: TopicId::new(2, Bucket(0)) }); }
            if step == end_at {
                entries.push(Entry::EndIncarnations { node: NodeId(1), counter: 2 });
                entries.push(Entry::CloseLogs { map_version: 1, logs: group.state.logs().iter().map(|(n, l)| (n, l.first_unordered)).collect() });
            }
            for entry in entries {
                group.apply(&entry);
                if let Some(other) = &mut other { other.apply(group.index, &entry); }
            }
            if step == snapshot_at {
                other = Some(GroupState::restore(LAYOUT, &group.state.snapshot()).unwrap());
            }
        }
        if let Some(other) = other {
            prop_assert_eq!(other.hash(), group.state.hash());
            prop_assert_eq!(&other, &group.state);
        }
        let mut next_ids: BTreeMap<u64, u64> = Default::default();
        let mut ordered: BTreeMap<u32, u64> = Default::default();
        let mut names: BTreeMap<u32, LogId> = Default::default();
        for event in group.events(0) {
            match event {
                OrderEvent::LogOpened { number, log, .. } => { names.insert(number, log); }
                OrderEvent::Ordered { number, from, runs, .. } => {
                    let at = ordered.entry(number).or_insert(1);
                    prop_assert_eq!(*at, from.0, "records are sequenced once, in log order");
                    for run in runs {
                        let said: Vec<(u64, u64)> = (0..run.count).map(|_| (run.topic.counter(), 1)).collect();
                        prop_assert_eq!(said, content(names[&number].node.0, *at, *at + run.count));
                        *at += run.count;
                        if !run.is_discarded() {
                            let next = next_ids.entry(run.topic.counter()).or_insert(1);
                            prop_assert_eq!(*next, run.first_id.0, "dense, each once");
                            *next += run.count;
                        }
                    }
                }
                _ => {}
            }
        }
    }
}

#[test]
fn run_that_would_exceed_the_largest_id_is_not_ordered() {
    let mut group = Group::new();
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 1, &[(1, u64::MAX)])), 0);
    let most = PEER_NUMBER_MAX - 1;
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 1, &[(1, most), (2, 1)])), most, "the log is full");
    assert_eq!(group.assign(part_by_id(log(2, 1, 1), 1, &[(2, 1), (1, 1)])), 1, "topic 1 is full");
}
