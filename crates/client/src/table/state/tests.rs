use trunkline_api::convert::timestamp::from_ms;
use trunkline_api::v1::{Message, TopicStats};

use super::*;

/// An empty `value` stands for a tombstone.
fn message(key: &str, value: &'static str) -> Message {
    Message {
        key: key.to_owned(),
        payload: value.into(),
        null_payload: value.is_empty(),
        ..Message::default()
    }
}

/// Returns a response whose messages have their IDs as their push times.
fn page(
    messages: &[(u64, &str, &'static str)],
    compacted_below: u64,
    tombstones_removed_below: u64,
) -> ReadResponse {
    let received = |&(message_id, key, value): &(u64, &str, &'static str)| ReceivedMessage {
        message_id,
        message: Some(message(key, value)),
        push_time: Some(from_ms(message_id)),
        ..ReceivedMessage::default()
    };
    let next = messages.last().unwrap().0 + 1;
    let messages = messages.iter().map(received).collect();
    ReadResponse { messages, next, compacted_below, tombstones_removed_below, ..ReadResponse::default() }
}

/// Returns the `from` of the next read.
fn apply(state: &mut State, partition: u32, response: &ReadResponse) -> u64 {
    let partition = Partition::new(partition).unwrap();
    let (from, _) = state.next_read(partition, response);
    state.apply(partition, response, 0).unwrap();
    from
}

fn contents(state: &State) -> String {
    let mut all = state.entries(0);
    all.sort();
    assert_eq!(all.len(), state.len());
    Vec::from_iter(all.iter().map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii())))
        .join(" ")
}

#[test]
fn room_is_reserved_only_for_compacted_messages() {
    let info = |compacted_below, retained_messages| PartitionInfo {
        watermark: 100_000,
        compacted_below,
        stats: Some(TopicStats { retained_messages, ..TopicStats::default() }),
        ..PartitionInfo::default()
    };
    let mut state = State::new(&[1, 1, 1]);
    state.reserve(&[info(0, 100_000), info(50_001, 50_600), info(100_001, 400)]);
    assert!((1_000..2_000).contains(&state.current.capacity()));
}

#[test]
fn load_continues_to_the_replacements_of_skipped_messages() {
    let mut state = State::new(&[3]);
    // ID 1 had the key b, which was written again after the view was created.
    apply(&mut state, 0, &page(&[(2, "a", "1")], 5, 0));
    assert!(!state.is_caught_up());
    apply(&mut state, 0, &page(&[(4, "b", "2")], 5, 0));
    assert!(state.is_caught_up());
    assert_eq!(contents(&state), "a=1 b=2");
}

#[test]
fn missed_tombstone_causes_a_reload_that_keeps_the_other_keys() {
    let mut state = State::new(&[4]);
    apply(&mut state, 0, &page(&[(1, "kept", "1"), (2, "deleted", "1"), (3, "changed", "1")], 0, 0));
    let mut changes = state.changes();
    assert_eq!(apply(&mut state, 0, &page(&[(9, "changed", "2")], 10, 8)), 0);
    assert_eq!(apply(&mut state, 0, &page(&[(1, "kept", "1")], 10, 8)), 2);
    assert_eq!(contents(&state), "changed=1 deleted=1 kept=1");
    assert_eq!(apply(&mut state, 0, &page(&[(9, "changed", "2")], 10, 8)), 10);
    assert_eq!(contents(&state), "changed=2 kept=1");
    assert_eq!(Vec::from_iter(std::iter::from_fn(|| changes.try_recv().ok())), ["changed", "deleted"]);
}

#[test]
fn value_from_a_lagging_store_causes_a_reload() {
    let mut state = State::new(&[10]);
    apply(&mut state, 0, &page(&[(1, "kept", "1")], 10, 8));
    apply(&mut state, 0, &page(&[(2, "deleted", "1")], 0, 0));
    assert_eq!(apply(&mut state, 0, &page(&[(9, "last", "1")], 10, 8)), 0);
    apply(&mut state, 0, &page(&[(1, "kept", "1"), (9, "last", "1")], 10, 8));
    assert_eq!(contents(&state), "kept=1 last=1");
}

#[test]
fn message_that_arrives_after_its_expiry_is_removed() {
    let mut state = State::new(&[6]);
    state.set_earliest(Partition::FIRST, 5);
    state.sweep(0);
    apply(&mut state, 0, &page(&[(4, "a", "1"), (5, "b", "1")], 0, 0));
    state.sweep(0);
    assert_eq!(contents(&state), "b=1");
}

#[test]
fn latest_push_counts_among_partitions() {
    let mut state = State::new(&[1, 1]);
    apply(&mut state, 1, &page(&[(5, "a", ""), (6, "b", "new")], 0, 0));
    apply(&mut state, 0, &page(&[(1, "a", "old"), (2, "b", "old")], 0, 0));
    assert_eq!(contents(&state), "b=new");
    apply(&mut state, 0, &page(&[(7, "a", "newest"), (8, "b", "")], 0, 0));
    assert_eq!(contents(&state), "a=newest");
}

#[test]
fn retention_applies_to_the_ids_of_a_batch_with_gaps() {
    let records = RecordBatch::encode(&[message("a", "1"), message("b", "1")], 0).into_bytes();
    let batch =
        ReceivedMessage { message_id: 2, records, message_ids: vec![2, 7], ..ReceivedMessage::default() };
    let mut state = State::new(&[8]);
    apply(&mut state, 0, &ReadResponse { messages: vec![batch], next: 8, ..ReadResponse::default() });
    assert_eq!(contents(&state), "a=1 b=1");
    state.set_earliest(Partition::FIRST, 5);
    state.sweep(0);
    assert_eq!(contents(&state), "b=1");
}

#[test]
fn ttl_deletes_a_key_and_removed_tombstones_free_their_memory() {
    let (mut state, mut response) = (State::new(&[3]), page(&[(1, "a", "1"), (2, "b", "")], 0, 0));
    response.messages[0].expire_time = Some(from_ms(100));
    apply(&mut state, 0, &response);
    assert!(state.get(b"a", 99).is_some() && state.get(b"a", 100).is_none());
    state.sweep(100);
    assert_eq!((state.len(), state.current.len()), (0, 2));
    apply(&mut state, 0, &page(&[(3, "c", "1")], 4, 3));
    state.sweep(100);
    assert_eq!((state.len(), state.current.len()), (1, 1));
}

#[test]
fn old_tombstone_still_hides_a_value_in_another_partition_unless_it_is_a_copy() {
    let (mut state, mut tombstones) = (State::new(&[3, 7]), page(&[(5, "a", ""), (6, "b", "")], 7, 7));
    tombstones.messages[1]
        .message
        .as_mut()
        .unwrap()
        .attributes
        .insert(trunkline_api::tombstones::COPY_ATTRIBUTE.to_owned(), "0".to_owned());
    for (partition, response) in [(1, tombstones), (0, page(&[(1, "a", "1"), (2, "b", "1")], 0, 0))] {
        apply(&mut state, partition, &response);
        state.sweep(0);
    }
    assert_eq!(contents(&state), "b=1");
}
