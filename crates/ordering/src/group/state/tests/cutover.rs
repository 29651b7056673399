//! Tests of cutovers in the group's state.

use trunkline_types::limits::PRODUCER_KEPT_MIN;

use super::*;
use crate::group::{DrainedStore, ProducerReference, TrimPart};

fn assign_under_map(map_version: u64, logs: Vec<LogPart>) -> Entry {
    Entry::Assign(Assignment { map_version, time: Some(EntryTime::at(70)), drop_events_through: 0, logs })
}

fn cutover(map_version: u64) -> Entry {
    Entry::Cutover(Cutover { map_version, ..Cutover::default() })
}

fn retiring(store: u64, map_version: u64) -> Entry {
    Entry::Cutover(Cutover { map_version, retired: vec![NodeId(store)], drained: Vec::new() })
}

fn draining(store: u64, bucket: u16, map_version: u64) -> Entry {
    let drained = vec![DrainedStore { store: NodeId(store), buckets: vec![Bucket(bucket)] }];
    Entry::Cutover(Cutover { map_version, retired: Vec::new(), drained })
}

#[test]
fn cutover_rejects_older_assignments() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 2)]));
    group.apply(&cutover(5));
    assert_eq!(
        (group.state.cutover_version(), group.last_events()),
        (5, vec![OrderEvent::Cutover { map_version: 5 }])
    );
    let before = group.state.clone();
    for (name, part) in [
        ("more of a log", part_by_number(1, 3, &[(1, 1)])),
        ("another store's log", part_by_id(log(2, 1, 1), 1, &[(1, 1)])),
        ("a trim only", part(LogReference::Number(1), 3, &[])),
    ] {
        assert_eq!(
            group.apply(&assign_under_map(4, vec![part])),
            ApplyResult::Assigned { records: 0 },
            "{name}"
        );
        let applied = group.state.applied();
        assert_eq!(GroupState { applied, ..before.clone() }, group.state, "{name}: the state is unchanged");
    }
    let trim = Assignment { map_version: 4, time: None, drop_events_through: group.index, logs: Vec::new() };
    group.apply(&Entry::Assign(trim));
    assert_eq!(group.state.history(), before.history(), "the event trim may rely on former replicas");
    let current = assign_under_map(5, vec![part_by_number(1, 3, &[(1, 1)])]);
    assert_eq!(group.apply(&current), ApplyResult::Assigned { records: 1 });
    assert_eq!(group.ordered(), [(1, 3, 1)]);
}

#[test]
fn cutover_rejects_older_deletions() {
    let mut group = Group::new();
    let (topic, retention) = (TopicId::new(1, Bucket(0)), Retention { age_ms: 1, ..Retention::default() });
    group.apply(&Entry::ConfigureTopic { topic, config_index: 1, options: vec![Vec::new()], retention });
    let config_index = group.index;
    let producer = ProducerReference::Id(ProducerId([7; 16]));
    let runs = vec![part_run(RunKind::WithProducer { topic_counter: 1, producer, sequence: 1 }, 2)];
    group.assign(LogPart { runs, ..part_by_id(log(1, 1, 1), 1, &[]) });
    let pushed = group.index;
    let time = EntryTime::at(2 * u64::try_from(PRODUCER_KEPT_MIN.as_millis()).unwrap());
    group.apply(&Entry::Trim(Trim { time, ..Trim::default() }));
    group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 2 });
    group.apply(&cutover(5));
    let topics = vec![TrimPart { topic, config_index, below: MessageId(3) }];
    for (map_version, changed) in [(4, 0), (5, 1)] {
        for entry in [
            Entry::CloseLogs { map_version, logs: vec![(1, Sequence(3))] },
            Entry::ForgetProducers { map_version, topic, producers: vec![(1, pushed)] },
            Entry::Trim(Trim { map_version, time, durable_everywhere: 0, topics: topics.clone() }),
        ] {
            assert_eq!(group.apply(&entry), ApplyResult::Changed(changed), "{entry:?}");
        }
    }
}

#[test]
fn cutover_ends_all_incarnations_once() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 3, 1), 1, &[(1, 2)]));
    group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 3 });
    assert_eq!(group.state.logs().closable_from(&log(1, 3, 1)), None, "this incarnation is the newest");
    group.apply(&retiring(1, 5));
    let ended = OrderEvent::IncarnationsEnded { node: NodeId(1), counter: u32::MAX };
    assert_eq!(group.last_events(), [ended, OrderEvent::Cutover { map_version: 5 }]);
    assert_eq!(group.state.logs().closable_from(&log(1, 3, 1)), Some(group.index));
    for map_version in [5, 4] {
        assert_eq!(group.apply(&retiring(1, map_version)), ApplyResult::Changed(0));
    }
    assert_eq!(group.state.cutover_version(), 5, "it never goes back");
    assert_eq!(GroupState::restore(LAYOUT, &group.state.snapshot()), Ok(group.state));
}

#[test]
fn cutover_closes_only_drained_logs() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 2)]));
    group.assign(part_by_id(log(2, 1, 1), 1, &[(1, 1)]));
    group.apply(&draining(1, 1, 4));
    assert_eq!(group.state.logs().open_count(), 2, "the store has left another bucket");
    group.apply(&draining(1, 0, 5));
    let closed = OrderEvent::LogClosed { number: 1, log: Some(log(1, 1, 1)), end: Sequence(3) };
    assert_eq!(group.last_events(), [closed, OrderEvent::Cutover { map_version: 5 }]);

    // The store regains the bucket, and a former leader repeats the cutover.
    let next = part_after(log(1, 1, 2), (1, 3, false), 1, &[(1, 1)]);
    assert_eq!(group.apply(&assign_under_map(9, vec![next])), ApplyResult::Assigned { records: 1 });
    assert_eq!(group.apply(&draining(1, 0, 5)), ApplyResult::Changed(0));
    assert_eq!(group.state.logs().open_count(), 2);
}

#[test]
fn cutover_takes_effect_after_closing_all_logs() {
    let mut group = Group::new();
    let counters = 1..=u32::try_from(ENTRY_EVENT_RUNS_MAX).unwrap() + 1;
    group.apply(&assign(counters.map(|counter| part_by_id(log(1, counter, 1), 1, &[])).collect()));
    for (open, cutover) in [(1, 0), (0, 5)] {
        group.apply(&draining(1, 0, 5));
        assert_eq!((group.state.logs().open_count(), group.state.cutover_version()), (open, cutover));
    }
}

#[test]
fn passed_cutover_is_repeated() {
    let mut group = Group::new();
    assert_eq!(group.state.cutover_event_before(9), None);
    group.apply(&cutover(5));
    assert_eq!(group.state.cutover_event_before(group.index), None, "it is among the requested events");
    assert_eq!(
        group.state.cutover_event_before(group.index + 1),
        Some(OrderEvent::Cutover { map_version: 5 })
    );
}
