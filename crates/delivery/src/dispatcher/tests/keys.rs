//! Tests of per-key ordering and key shards.

use super::*;

/// Returns a harness whose messages 1, 2, ... have these keys. 0 means no key.
fn keyed(keys: &[Key], mode: AckMode) -> Harness {
    let mut harness = Harness::with_mode(mode, keys.len() as u64);
    harness.keys = (1..).zip(keys.iter().copied()).filter(|(_, key)| *key > 0).collect();
    harness
}

fn pop_shard(
    harness: &mut Harness,
    client: &str,
    index: u32,
    messages_max: u64,
) -> Vec<DeliveredMessage<Message>> {
    harness.pops += 1;
    let (number, now_ms) = (harness.pops, harness.now_ms);
    harness.step(Event::Pop(Pop {
        shard: Some(KeyShard { index, count: 2 }),
        ..plain_pop(number, named(client), messages_max, now_ms)
    }));
    harness.outcome(number).expect("answered at once").expect("not refused")
}

#[test]
fn held_key_is_skipped_until_acknowledged() {
    let mut harness = keyed(&[1, 1, 2, 0, 1, 2], AckMode::Explicit);
    let a = harness.pop(named("a"), &[], 2);
    assert_eq!(ids(&a), [(1, 1), (2, 1)], "one answer may bring several of a key");
    let b = harness.pop(named("b"), &[], 9);
    assert_eq!(ids(&b), [(3, 1), (4, 1), (6, 1)], "5 is of the key that a has");
    harness.ack(&tokens(&a)[..1]);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [], "a still has 2");
    harness.ack(&tokens(&a)[1..]);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(5, 1)]);
}

#[test]
fn lost_response_keeps_key_order() {
    let mut harness = keyed(&[1, 2, 1, 0, 1], AckMode::Explicit);
    assert_eq!(ids(&harness.pop(named("a"), &[], 1)), [(1, 1)], "lost");
    harness.advance(20_000);
    assert_eq!(ids(&harness.pop(named("a"), &[], 9)), [(2, 1), (4, 1)]);
    harness.advance(9_999);
    assert_eq!(ids(&harness.pop(named("a"), &[], 9)), []);
    harness.advance(1);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(1, 2), (3, 1), (5, 1)]);
}

#[test]
fn stream_keeps_receiving_its_key() {
    let mut harness = keyed(&[1, 1, 1], AckMode::Explicit);
    let stream = Client::Stream("s".into());
    assert_eq!(ids(&harness.pop(stream.clone(), &[], 1)), [(1, 1)]);
    assert_eq!(ids(&harness.pop(stream.clone(), &[], 1)), [(2, 1)]);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), []);
    assert_eq!(ids(&harness.pop(stream, &[], 1)), [(3, 1)]);
}

#[test]
fn keys_of_a_single_client_are_held_in_runs() {
    let mut harness = keyed(&[1, 2, 0, 1, 2, 3, 1, 3], AckMode::Explicit);
    let runs = |harness: &Harness| harness.dispatcher.messages.ledger.outstanding().holders().count();
    let held = tokens(&harness.pop(stream("s"), &[], 6));
    assert_eq!(runs(&harness), 1);
    harness.ack(&held[..2]);
    harness.ack(&held[5..]);
    assert_eq!(runs(&harness), 1);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(8, 1)], "the stream still has key 1, but not key 3");
    harness.ack(&held[3..4]);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(7, 1)]);
}

#[test]
fn blocked_key_leaves_the_other_keys_in_runs() {
    let mut harness = keyed(&[1, 2, 3, 2, 3, 1, 2], AckMode::Explicit);
    let first = tokens(&harness.pop(stream("s"), &[], 1));
    harness.nack(&[(first[0], Some(5_000))]).unwrap();
    assert_eq!(ids(&harness.pop(stream("s"), &[], 9)), [(2, 1), (3, 1), (4, 1), (5, 1), (7, 1)]);
    assert_eq!(harness.dispatcher.messages.ledger.outstanding().holders().count(), 2, "2 to 5, and 7");
}

#[test]
fn client_keeps_later_messages_after_nack() {
    let mut harness = keyed(&[1, 2, 1, 2, 1], AckMode::Explicit);
    let a = tokens(&harness.pop(named("a"), &[], 3));
    assert_eq!(a.iter().map(|token| token.first_id().0).collect::<Vec<_>>(), [1, 2, 3]);
    harness.nack(&[(a[0], Some(5_000))]).unwrap();
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [], "both keys are with a");
    harness.ack(&a[1..2]);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(4, 1)], "another key goes on");
    harness.advance(10_000);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [], "a works on 3 until its own deadline");
    assert_eq!(harness.ack_and_commit(&a[2..]), Ok(()), "and so can acknowledge it");
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(1, 2), (5, 1)]);
}

#[test]
fn redelivery_goes_to_key_owner() {
    let mut harness = keyed(&[1, 1, 1], AckMode::Explicit);
    let stream = Client::Stream("s".into());
    harness.pop(stream.clone(), &[], 1);
    harness.advance(10_000);
    harness.pop(stream.clone(), &[], 1);
    harness.advance(20_000);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [], "the deadline of 1 has passed, that of 2 has not");
    assert_eq!(ids(&harness.pop(stream, &[], 1)), [(1, 2)]);
    harness.advance(30_000);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(1, 3), (2, 2), (3, 1)]);
}

#[test]
fn later_messages_wait_behind_nack() {
    let mut harness = keyed(&[1, 1, 0], AckMode::OnNextPop);
    let a = tokens(&harness.pop(named("a"), &[], 2));
    harness.nack(&[(a[0], Some(5_000))]).unwrap();
    assert_eq!(ids(&harness.pop(named("a"), &[], 9)), [(3, 1)], "2 is unacknowledged, and waits behind 1");
    harness.advance(5_000);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(1, 2), (2, 2)]);
}

#[test]
fn disconnect_frees_key() {
    let mut harness = keyed(&[1, 1], AckMode::OnNextPop);
    let stream = Client::Stream("s".into());
    assert_eq!(ids(&harness.pop(stream.clone(), &[], 1)), [(1, 1)]);
    let waiting = harness.start_pop(named("b"), &[], 9, 5_000);
    assert_eq!(harness.outcome(waiting), None);
    harness.step(Event::Disconnected { client: stream });
    assert_eq!(ids(&harness.outcome(waiting).unwrap().unwrap()), [(1, 2), (2, 1)]);
}

#[test]
fn tokens_only_client_owns_no_key() {
    let mut harness = keyed(&[1, 1, 1, 0], AckMode::Explicit);
    assert_eq!(ids(&harness.pop(Client::TokensOnly, &[], 2)), [(1, 1), (2, 1)]);
    assert_eq!(ids(&harness.pop(Client::TokensOnly, &[], 9)), [(4, 1)]);
}

#[test]
fn slow_key_blocks_only_itself() {
    let last = 2 * UNACKNOWLEDGED_MAX + 5_000;
    let keys: Vec<Key> = (1..=last).map(|id| if id % 2 == 1 { 7 } else { 100 + id }).collect();
    let mut harness = keyed(&keys, AckMode::Explicit);
    assert_eq!(ids(&harness.pop(named("slow"), &[], 1)), [(1, 1)]);
    let mut got = 0;
    loop {
        let delivered = harness.pop(named("fast"), &[], 500);
        if delivered.is_empty() {
            break;
        }
        got += delivered.len() as u64;
        assert!(delivered.iter().all(|delivery| delivery.token.first_id().0 % 2 == 0));
        harness.ack(&tokens(&delivered));
        harness.commit_all();
    }
    assert_eq!(got, UNACKNOWLEDGED_MAX - 1, "every other key, until the window is full");
    let held = harness.pending();
    assert_eq!(held, UNACKNOWLEDGED_MAX - 1);
    assert!(harness.dispatcher.cached_bytes() <= crate::limits::CACHED_BYTES_MAX);
}

#[test]
fn shard_gets_own_and_unkeyed_messages() {
    let mut harness = keyed(&[2, 3, 0, 2, 5, 4], AckMode::Explicit);
    assert_eq!(ids(&pop_shard(&mut harness, "odd", 1, 2)), [(2, 1), (3, 1)]);
    assert_eq!(ids(&pop_shard(&mut harness, "even", 0, 9)), [(1, 1), (4, 1), (6, 1)]);
    assert_eq!(ids(&pop_shard(&mut harness, "odd", 1, 9)), [(5, 1)]);
}

#[test]
fn unacknowledged_keyed_message_comes_first() {
    let mut harness = keyed(&[1, 1, 2], AckMode::OnNextPop);
    let a = tokens(&harness.pop(named("a"), &[], 2));
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(3, 1)]);
    assert_eq!(ids(&harness.pop(named("a"), &a[1..], 9)), [(1, 2)]);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(3, 2)]);
}

/// Returns a harness with explicit acks whose messages 1, 2 and 3 have the same key.
fn with_one_key(key_delivery: KeyDelivery) -> Harness {
    let policy = Policy { ack_mode: AckMode::Explicit, key_delivery, ..Policy::default() };
    let keys = (1..=3).map(|id| (id, 7)).collect();
    Harness { keys, ..Harness::with_policy(policy, 3) }
}

#[test]
fn one_at_a_time_waits_for_each_ack() {
    let (mut harness, stream) = (with_one_key(KeyDelivery::OneAtATime), Client::Stream("s".into()));
    let first = harness.pop(stream.clone(), &[], 9);
    assert_eq!(ids(&first), [(1, 1)]);
    assert_eq!(ids(&harness.pop(stream.clone(), &[], 9)), []);
    harness.nack(&[(first[0].token, Some(0))]).unwrap();
    let again = harness.pop(stream.clone(), &[], 9);
    assert_eq!(ids(&again), [(1, 2)]);
    harness.ack(&tokens(&again));
    assert_eq!(ids(&harness.pop(stream, &[], 9)), [(2, 1)]);
}

#[test]
fn unordered_ignores_keys() {
    let mut harness = with_one_key(KeyDelivery::Unordered);
    assert_eq!(ids(&harness.pop(named("a"), &[], 1)), [(1, 1)]);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(2, 1), (3, 1)]);
}

#[test]
fn one_batch_per_key_sends_nothing_past_a_nack() {
    let (mut harness, stream) = (with_one_key(KeyDelivery::InOrder), Client::Stream("s".into()));
    harness.options.one_batch_per_key = true;
    let batch = tokens(&harness.pop(stream.clone(), &[], 2));
    assert_eq!(ids(&harness.pop(stream.clone(), &[], 9)), []);
    harness.nack(&[(batch[0], Some(0))]).unwrap();
    assert_eq!(ids(&harness.pop(stream.clone(), &[], 9)), [], "the stream still holds 2");
    harness.nack(&[(batch[1], Some(0))]).unwrap();
    assert_eq!(ids(&harness.pop(stream, &[], 9)), [(1, 2), (2, 2), (3, 1)]);
}

/// Returns a harness whose stream holds the three messages of one key and has ordered acks, and their tokens.
fn with_ordered_acks() -> (Harness, Vec<DeliveryToken>) {
    let mut harness = with_one_key(KeyDelivery::InOrder);
    (harness.options.one_batch_per_key, harness.options.acks_in_key_order) = (true, true);
    let batch = tokens(&harness.pop(Client::Stream("s".into()), &[], 9));
    (harness, batch)
}

#[test]
fn ordered_ack_waits_for_the_earlier_ones() {
    let (mut harness, batch) = with_ordered_acks();
    assert_eq!(harness.ack_and_commit(&batch[1..]), Err(AckRejection::OutOfOrder));
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), []);
    assert_eq!(harness.ack_and_commit(&batch[..1]), Ok(()));
    assert_eq!(harness.dispatcher.position().0, 3);
    assert_eq!(harness.ack_and_commit(&batch[1..]), Ok(()), "the retry succeeds");
}

#[test]
fn redelivery_repeats_the_later_messages_despite_ordered_acks() {
    let (mut harness, batch) = with_ordered_acks();
    assert_eq!(harness.ack_and_commit(&batch[2..]), Err(AckRejection::OutOfOrder));
    harness.nack(&[(batch[0], Some(0))]).unwrap();
    assert!(matches!(harness.ack_and_commit(&batch[1..2]), Err(AckRejection::Expired(_))));
    let again = harness.pop(named("b"), &[], 9);
    assert_eq!(ids(&again), [(1, 2), (2, 2), (3, 2)]);
    assert_eq!(Vec::from_iter(again.iter().map(|delivery| delivery.attempt)), [2, 1, 1]);
    assert_eq!(harness.ack_and_commit(&tokens(&again)[..2]), Ok(()));
    assert_eq!(harness.dispatcher.position().0, 2, "the first ack of 3 is forgotten");
}

#[test]
fn failing_messages_take_turns_with_each_other_and_with_new_ones() {
    let mut harness = keyed(&[1, 0, 2], AckMode::Explicit);
    let next = |harness: &mut Harness| {
        let token = harness.pop(named("a"), &[], 1)[0].token;
        if token.first_id().0 <= 3 {
            harness.nack(&[(token, None)]).unwrap();
        }
        token.first_id().0
    };
    let failing = Vec::from_iter((0..40).map(|_| next(&mut harness)));
    assert_eq!(failing[..3], [1, 1, 1]);
    assert_eq!(BTreeSet::from_iter(&failing[37..]).len(), 3, "{failing:?}");

    // The dispatcher has no read in flight that would return the new messages.
    harness.dispatcher.evict();
    harness.keys.insert(4, 1);
    harness.last = 20;
    let mixed = Vec::from_iter((0..10).map(|_| next(&mut harness)));
    assert_eq!(mixed, [5, 6, 7, 8, failing[37], 9, 10, 11, 12, failing[38]]);
}
