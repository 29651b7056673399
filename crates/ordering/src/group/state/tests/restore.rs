//! Tests of restored topics: a restored record gets its original ID or none.

use super::*;
use crate::group::TrimPart;
use crate::group::assignment::ProducerReference;

const COUNTER: u64 = 70;
const FIRST_ID: u64 = 100;

fn topic() -> TopicId {
    TopicId::new(COUNTER, Bucket(0))
}

fn restore(name: &str, counter_min: u64) -> Entry {
    Entry::RestoreTopic {
        name: name.to_owned(),
        partitions: vec![(Vec::new(), MessageId(FIRST_ID))],
        counter_min,
        compactions: Vec::new(),
    }
}

fn restoring() -> Group {
    let mut group = Group::new();
    group.apply(&restore("restored", COUNTER));
    group
}

/// Returns a part of the log of `node` with `count` records of `producer`, numbered from `sequence`.
fn records(node: u64, from: u64, producer: ProducerId, sequence: u64, count: u64) -> LogPart {
    let producer = ProducerReference::Id(producer);
    let run = part_run(RunKind::WithProducer { topic_counter: COUNTER, producer, sequence }, count);
    LogPart { runs: vec![run], ..part_by_id(log(node, 1, 1), from, &[]) }
}

proptest! {
    /// Two logs contain repeated, missing and reordered runs.
    #[test]
    fn restore_assigns_original_ids(runs in prop::collection::vec((0..2_usize, 0..9_u64, 1..6_u64), 1..40)) {
        let (mut group, mut log_ends) = (restoring(), [1, 1]);
        for (log, offset, count) in runs {
            let next_id = group.next_id(COUNTER);
            let original = next_id + offset - 6;
            let part = records(log as u64 + 1, log_ends[log], ProducerId::RESTORE, original, count);
            prop_assert_eq!(group.assign(part), count);
            log_ends[log] += count;
            let ids = group.ordered().into_iter().flat_map(|(_, first, count)| {
                (0..count).map(move |nth| (first > 0).then_some(first + nth))
            });
            let expected = (original..original + count).map(|id| (original <= next_id && id >= next_id).then_some(id));
            prop_assert_eq!(ids.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        }
        prop_assert_eq!(group.state.producers().in_topic(topic()).count(), 0);
        prop_assert_eq!(GroupState::restore(LAYOUT, &group.state.snapshot()).unwrap(), group.state);
    }
}

#[test]
fn late_restore_record_is_discarded() {
    let mut group = restoring();
    group.assign(records(1, 1, ProducerId::RESTORE, FIRST_ID, 2));
    group.assign(part_by_id(log(1, 1, 1), 3, &[(COUNTER, 1)]));
    assert_eq!(group.ordered(), [(COUNTER, FIRST_ID + 2, 1)]);
    assert_eq!(group.assign(records(2, 1, ProducerId::RESTORE, FIRST_ID, 2)), 2);
    assert_eq!((group.ordered(), group.next_id(COUNTER)), (vec![(COUNTER, 0, 2)], FIRST_ID + 3));
}

#[test]
fn restored_placeholder_is_reported_as_aborted_once() {
    let mut group = restoring();
    let aborted = |group: &Group| {
        let events = group.last_events().into_iter();
        Vec::from_iter(events.filter(|event| matches!(event, OrderEvent::Aborted { .. })))
    };
    group.assign(records(1, 1, ProducerId::RESTORE, FIRST_ID, 2));
    assert_eq!(aborted(&group), []);
    group.assign(records(1, 3, ProducerId::RESTORE_ABORTED, FIRST_ID + 2, 3));
    let ids = MessageId::range(FIRST_ID + 2..FIRST_ID + 5);
    assert_eq!(aborted(&group), [OrderEvent::Aborted { topic: topic(), ids }]);
    group.assign(records(2, 1, ProducerId::RESTORE_ABORTED, FIRST_ID + 2, 3));
    assert_eq!((aborted(&group), group.next_id(COUNTER)), (Vec::new(), FIRST_ID + 5));
}

#[test]
fn restore_never_lowers_the_counter() {
    let mut group = restoring();
    let mut counter_of = |entry| match group.apply(&entry) {
        ApplyResult::Topic { id, .. } => Some(id.counter()),
        _ => None,
    };
    assert_eq!(counter_of(restore("restored", 900)), Some(COUNTER), "the topic exists");
    assert_eq!(counter_of(restore("low", 5)), Some(COUNTER + 1));
    assert_eq!(counter_of(restore("beyond", u64::MAX)), None);
    assert_eq!(counter_of(create("plain")), Some(COUNTER + 2));
}

#[test]
fn incomplete_topic_is_not_trimmed() {
    let mut group = restoring();
    let config_index = group.index;
    group.assign(records(1, 1, ProducerId::RESTORE, FIRST_ID, 5));
    let trim = |config_index| {
        let time = EntryTime { retention_ms: 1 << 40, ..EntryTime::default() };
        let topics = vec![TrimPart { topic: topic(), config_index, below: MessageId(FIRST_ID + 3) }];
        Entry::Trim(Trim { map_version: 1, time, durable_everywhere: 0, topics })
    };
    assert_eq!(group.apply(&trim(config_index)), ApplyResult::Changed(0));
    let retention = Retention { age_ms: 1_000, ..Retention::default() };
    group.apply(&Entry::ConfigureTopic { topic: topic(), config_index, options: vec![vec![1]], retention });
    assert_eq!(group.apply(&trim(group.index)), ApplyResult::Changed(1));
}

#[test]
fn restored_producer_is_deduplicated() {
    let (mut group, producer) = (restoring(), ProducerId([7; 16]));
    let entry =
        |topic| Entry::RestoreProducers { topic, producers: vec![(producer, vec![(0, 9), (2, 4), (6, 6)])] };
    assert_eq!(group.apply(&entry(topic())), ApplyResult::Changed(1), "invalid ranges are ignored");
    assert_eq!(group.apply(&entry(topic())), ApplyResult::Changed(0));
    assert_eq!(group.apply(&entry(TopicId::new(9, Bucket(0)))), ApplyResult::TopicNotFound);
    group.assign(records(1, 1, producer, 1, 4));
    assert_eq!(group.ordered(), [(COUNTER, FIRST_ID, 1), (COUNTER, 0, 2), (COUNTER, FIRST_ID + 1, 1)]);
}
