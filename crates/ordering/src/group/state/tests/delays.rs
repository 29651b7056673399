//! Tests of delay logs and of the release of their messages.

use trunkline_types::limits::CANCELLED_MESSAGES_MAX;
use trunkline_types::releases::Cutoff;

use super::*;
use crate::group::{ProducerReference, TrimPart};

const TOPIC: TopicId = TopicId(1 << 16);
const DUE_MS: u64 = 5_000;

fn delay_log() -> TopicId {
    TOPIC.delay_log()
}

/// Orders `count` records at the end of the first log of `node`, and returns the first ID and the count of each run.
fn append(
    group: &mut Group,
    node: u64,
    topic: TopicId,
    key: (ProducerId, u64),
    count: u64,
) -> Vec<(u64, u64)> {
    let log_id = log(node, 1, 1);
    let (producer, sequence) = (ProducerReference::Id(key.0), key.1);
    let kind = RunKind::WithProducer { topic_counter: topic.counter(), producer, sequence };
    let from = group.state.logs().first_unordered(&log_id).unwrap();
    let log = LogReference::Id { log_id, predecessor: None };
    assert_eq!(
        group.assign(LogPart { log, from, runs: vec![part_run(kind, count)], after: Vec::new() }),
        count
    );
    group.ordered().into_iter().map(|(_, first_id, count)| (first_id, count)).collect()
}

/// Returns a group whose delay log has the messages 1 to 4.
fn with_waiting() -> Group {
    let mut group = Group::new();
    assert_eq!(append(&mut group, 1, delay_log(), (ProducerId([7; 16]), 1), 4), [(1, 4)]);
    group
}

/// Proposes a round that releases all messages but the third, and returns whether it took effect.
fn release(group: &mut Group, number: u64, now_ms: u64) -> bool {
    let cutoff = Cutoff { end: MessageId(5), last: DueKey { due_ms: DUE_MS, id: MessageId(5) } };
    let ids = [4, 1, 2].map(MessageId).to_vec();
    let round = Round { number, proposer: NodeId(1), cutoff: Some(cutoff), ids, waiting_from: MessageId(3) };
    group.apply(&Entry::Release { log: delay_log(), now_ms, round }) == ApplyResult::Changed(1)
}

fn copy(group: &mut Group, node: u64, number: u64, count: u64) -> Vec<(u64, u64)> {
    append(group, node, TOPIC, (ProducerId::RELEASE, number), count)
}

#[test]
fn delay_log_is_hidden_and_ends_with_its_topic() {
    let mut group = with_waiting();
    let is_created =
        |event: &OrderEvent| matches!(event, OrderEvent::TopicCreated { topic, .. } if *topic == delay_log());
    assert!(group.last_events().iter().any(is_created));
    let topics = group.state.topics();
    assert_eq!((topics.len(), topics.list("", "").count(), group.next_id(1)), (2, 2, 1));
    group.apply(&Entry::DeleteTopic { topic: TOPIC });
    assert_eq!(group.last_events(), [TOPIC, delay_log()].map(|topic| OrderEvent::TopicDeleted { topic }));
    assert_eq!(append(&mut group, 1, delay_log(), (ProducerId([7; 16]), 9), 1), [(0, 1)]);
    assert!(group.state.topics().get(delay_log()).is_none() && !release(&mut group, 1, DUE_MS));
}

#[test]
fn delay_log_shares_the_producers_of_its_topic() {
    let (mut group, producer) = (with_waiting(), ProducerId([7; 16]));
    assert_eq!(append(&mut group, 1, TOPIC, (producer, 4), 2), [(0, 1), (1, 1)]);
    assert_eq!(append(&mut group, 2, delay_log(), (producer, 5), 2), [(0, 1), (5, 1)]);
    let ranges = group.state.producers().in_topic(TOPIC).map(|(_, known)| known.sequences.range_count());
    assert_eq!(Vec::from_iter(ranges), [1]);
}

#[test]
fn round_is_never_early_and_applies_once() {
    let mut group = with_waiting();
    assert!(!release(&mut group, 1, DUE_MS - 1));
    assert_eq!(copy(&mut group, 1, 1, 1), [(0, 1)], "nothing is released");
    assert!(!release(&mut group, 2, DUE_MS));
    assert!(release(&mut group, 1, DUE_MS) && !release(&mut group, 1, DUE_MS));
}

#[test]
fn each_release_number_gets_one_id() {
    let mut group = with_waiting();
    assert!(release(&mut group, 1, DUE_MS));
    assert_eq!(copy(&mut group, 1, 2, 2), [(0, 2)], "number 1 must come first");
    assert_eq!(copy(&mut group, 1, 1, 1), [(1, 1)]);
    assert_eq!(copy(&mut group, 2, 1, 3), [(0, 1), (2, 2)]);
    assert_eq!(copy(&mut group, 1, 2, 2), [(0, 2)]);
    assert_eq!(copy(&mut group, 1, 4, 1), [(0, 1)], "number 4 is not released");
    assert_eq!(group.state.producers().number(TOPIC, &ProducerId::RELEASE), None);
}

#[test]
fn only_copied_messages_are_trimmed() {
    let mut group = with_waiting();
    let trim = |group: &mut Group, below| {
        let config_index = group.state.topics().get(delay_log()).unwrap().config_index;
        let topics = vec![TrimPart { topic: delay_log(), config_index, below: MessageId(below) }];
        let time = EntryTime::at(1 << 40);
        group.apply(&Entry::Trim(Trim { map_version: 1, time, topics, ..Trim::default() }))
            == ApplyResult::Changed(1)
    };
    assert!(release(&mut group, 1, DUE_MS));
    copy(&mut group, 1, 1, 1);
    assert!(!trim(&mut group, 2), "message 1 is pending");
    copy(&mut group, 1, 2, 2);
    assert!(!trim(&mut group, 4), "message 3 is waiting");
    assert!(trim(&mut group, 3));
}

/// Cancels the messages with these IDs, or all. Returns their number, and the IDs that were already released.
fn cancel(group: &mut Group, ids: Option<&[u64]>) -> Option<(u64, Vec<u64>)> {
    let key = |id: &u64| DueKey { due_ms: DUE_MS + u64::from(*id == 3), id: MessageId(*id) };
    let keys = ids.map(|ids| ids.iter().map(key).collect());
    let ApplyResult::Cancelled(result) = group.apply(&Entry::CancelDelayed { log: delay_log(), keys }) else {
        panic!("unexpected result");
    };
    result.map(|result| (result.count, result.released.iter().map(|id| id.0).collect()))
}

fn releases(group: &Group) -> &Releases {
    group.state.topics().get(delay_log()).unwrap().releases.as_deref().unwrap()
}

#[test]
fn round_leaves_out_cancelled_messages() {
    let mut group = with_waiting();
    assert_eq!(cancel(&mut group, Some(&[1, 9])), Some((1, vec![9])));
    assert_eq!(cancel(&mut group, Some(&[1])), Some((0, vec![])), "a retry succeeds");
    assert!(release(&mut group, 1, DUE_MS));
    assert_eq!(releases(&group).pending, [MessageId(4), MessageId(2)]);
    assert!(releases(&group).cancelled.is_empty());
    assert_eq!(cancel(&mut group, Some(&[3, 4])), Some((1, vec![4])), "message 4 is pending");
    assert_eq!(group.state.topics().delayed_messages(TOPIC), 2);
}

#[test]
fn cancelling_all_rejects_the_round_in_flight_and_allows_a_trim() {
    let mut group = with_waiting();
    cancel(&mut group, Some(&[2]));
    assert_eq!(cancel(&mut group, None), Some((3, vec![])));
    assert!(!release(&mut group, 1, DUE_MS));
    assert_eq!(
        (releases(&group).copied_below(), group.state.topics().delayed_messages(TOPIC)),
        (MessageId(5), 0)
    );
    append(&mut group, 1, delay_log(), (ProducerId([7; 16]), 5), 1);
    assert!(releases(&group).is_waiting(DueKey { due_ms: DUE_MS, id: MessageId(5) }));
}

#[test]
fn cancelling_all_keeps_pending_messages() {
    let mut group = with_waiting();
    assert!(release(&mut group, 1, DUE_MS));
    assert_eq!(cancel(&mut group, None), Some((1, vec![])));
    assert_eq!(copy(&mut group, 1, 1, 3), [(1, 3)]);
}

#[test]
fn cancelled_messages_are_limited() {
    let (mut group, max) = (Group::new(), CANCELLED_MESSAGES_MAX as u64);
    append(&mut group, 1, delay_log(), (ProducerId([7; 16]), 1), max + 1);
    assert_eq!(cancel(&mut group, Some(&Vec::from_iter(1..=max))), Some((max, vec![])));
    assert_eq!(cancel(&mut group, Some(&[max + 1])), None);
    assert_eq!(cancel(&mut group, None), Some((1, vec![])));
}

#[test]
fn snapshot_keeps_the_releases() {
    let mut group = with_waiting();
    cancel(&mut group, Some(&[3]));
    assert!(release(&mut group, 1, DUE_MS));
    copy(&mut group, 1, 1, 1);
    let snapshot = group.state.snapshot();
    assert_eq!(GroupState::restore(LAYOUT, &snapshot), Ok(group.state));
}
