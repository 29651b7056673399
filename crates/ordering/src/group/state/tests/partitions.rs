//! Tests of topics with several partitions: one entry creates, changes or deletes them all.

use trunkline_types::Partition;

use super::*;

/// Partition 2 shares the bucket of partition 0.
const LAYOUT: GroupLayout = GroupLayout { group: 0, groups: 1, buckets: 2 };

fn id(partition: u32) -> TopicId {
    let topic = TopicId::new(1, TopicName::new("t").unwrap().bucket(LAYOUT.buckets));
    LAYOUT.partitions().partition_id(topic, Partition::new(partition).unwrap())
}

/// Returns options of one byte for each partition.
fn rows(options: &[u8]) -> Vec<Vec<u8>> {
    options.iter().map(|byte| vec![*byte]).collect()
}

fn with_topic(options: &[u8]) -> Group {
    let mut group = Group { state: GroupState::new(LAYOUT), index: 0 };
    group.apply(&Entry::CreateTopic {
        name: "t".to_owned(),
        options: rows(options),
        retention: Retention::default(),
    });
    group
}

fn configure(topic: TopicId, config_index: u64, options: &[u8]) -> Entry {
    Entry::ConfigureTopic { topic, config_index, options: rows(options), retention: Retention::default() }
}

fn created(partition: u32, options: u8) -> OrderEvent {
    let (name, retention) = ("t".to_owned(), Retention::default());
    OrderEvent::TopicCreated {
        topic: id(partition),
        name,
        options: vec![options],
        retention: Some(retention),
    }
}

fn configured(partition: u32, options: u8) -> OrderEvent {
    OrderEvent::TopicConfigured {
        topic: id(partition),
        options: vec![options],
        retention: Some(Retention::default()),
    }
}

/// Returns a part with the first `count` records of the log of `node`, which are all for `topic`.
fn records(node: u64, topic: TopicId, count: u64) -> LogPart {
    part_by_id(LogId { bucket: topic.bucket(), ..log(node, 1, 1) }, 1, &[(topic.counter(), count)])
}

fn next_ids(group: &Group) -> Vec<u64> {
    group.state.topics().partitions(id(0)).map(|partition| partition.next_id.0).collect()
}

#[test]
fn each_partition_has_its_own_ids() {
    let mut group = with_topic(&[7, 8, 9]);
    assert_eq!(group.last_events(), [created(0, 7), created(1, 8), created(2, 9)]);
    group.assign(records(1, id(1), 4));
    group.assign(records(2, id(2), 2));
    assert_eq!(next_ids(&group), [1, 5, 3]);
    let topics = group.state.topics();
    assert_eq!(topics.list("", "").map(|topic| topic.id).collect::<Vec<_>>(), [id(0)]);
    assert_eq!(topics.len(), 3);
    group.assign(records(3, id(2).delay_log(), 1));
    assert_eq!(GroupState::restore(LAYOUT, &group.state.snapshot()).unwrap(), group.state);
}

#[test]
fn records_of_a_future_partition_wait_for_it() {
    let mut group = with_topic(&[7]);
    for future in [id(1), id(2), id(1).delay_log()] {
        let topics = group.state.topics();
        assert_eq!((topics.status(future), topics.was_deleted(future)), (TopicStatus::Unknown, false));
    }
    assert_eq!(group.assign(records(1, id(1), 4)), 0);
    group.apply(&configure(id(0), 1, &[6, 8]));
    assert_eq!(group.last_events(), [configured(0, 6), created(1, 8)]);
    assert_eq!((group.assign(records(1, id(1), 4)), next_ids(&group)), (4, vec![1, 5]));
}

#[test]
fn update_changes_only_partitions_whose_options_differ() {
    let mut group = with_topic(&[7, 8, 8]);
    group.apply(&configure(id(0), 1, &[6, 8, 8]));
    assert_eq!(group.last_events(), [configured(0, 6)]);
    group.apply(&configure(id(0), 2, &[6, 8, 9]));
    assert_eq!(group.last_events(), [configured(2, 9)]);
    let versions = group.state.topics().partitions(id(0)).map(|partition| partition.config_index);
    assert_eq!(versions.collect::<Vec<_>>(), [3, 1, 3]);
}

#[test]
fn invalid_changes_have_no_effect() {
    let mut group = with_topic(&[7, 8]);
    let before = group.state.topics().clone();
    let rejected = ApplyResult::Configured { id: id(0), options: vec![7], accepted: false };
    for (entry, result) in [
        (configure(id(0), 1, &[6]), rejected.clone()),
        (configure(id(0), 9, &[6, 6, 6]), rejected),
        (configure(id(0), 1, &[6; 1_025]), ApplyResult::TooManyTopics),
        (configure(id(1), 1, &[6, 6]), ApplyResult::TopicNotFound),
        (Entry::DeleteTopic { topic: id(1) }, ApplyResult::Deleted(false)),
    ] {
        assert_eq!(group.apply(&entry), result);
        assert_eq!((group.state.topics(), group.events(2)), (&before, Vec::new()));
    }
}

#[test]
fn deletion_removes_all_partitions_with_their_delay_logs_and_producers() {
    let mut group = with_topic(&[7, 8, 9]);
    group.assign(records(1, id(1).delay_log(), 1));
    let producers = vec![(ProducerId([7; 16]), vec![(1, 4)])];
    assert_eq!(group.apply(&Entry::RestoreProducers { topic: id(2), producers }), ApplyResult::Changed(1));
    assert_eq!(group.apply(&Entry::DeleteTopic { topic: id(0) }), ApplyResult::Deleted(true));
    let deleted = [id(0), id(1), id(1).delay_log(), id(2)];
    assert_eq!(group.last_events(), deleted.map(|topic| OrderEvent::TopicDeleted { topic }));
    let topics = group.state.topics();
    assert_eq!((topics.is_empty(), topics.len(), topics.find("t")), (true, 0, None));
    assert!(deleted.iter().all(|id| topics.status(*id) == TopicStatus::Deleted && topics.was_deleted(*id)));
    assert_eq!(group.state.producers().in_topic(id(2)).count(), 0);
}

#[test]
fn restored_partitions_start_at_their_own_ids() {
    let mut group = Group { state: GroupState::new(LAYOUT), index: 0 };
    let partitions = vec![(vec![7], MessageId(5)), (vec![8], MessageId(90))];
    group.apply(&Entry::RestoreTopic {
        name: "t".to_owned(),
        partitions,
        counter_min: 1,
        compactions: Vec::new(),
    });
    assert_eq!(next_ids(&group), [5, 90]);
}
