//! Tests of the settings that a client chooses for its own deliveries.

use super::*;

#[test]
fn full_client_gets_room_from_acks_and_deadlines() {
    // Each message has 100 bytes.
    for options in [
        DeliveryOptions { held_messages_max: Some(2), ..Default::default() },
        DeliveryOptions { held_bytes_max: Some(200), ..Default::default() },
    ] {
        let mut harness = Harness { options, ..Harness::with_mode(AckMode::Explicit, 9) };
        let first = harness.pop(named("a"), &[], 9);
        assert_eq!(ids(&first), [(1, 1), (2, 1)]);
        assert_eq!(ids(&harness.pop(named("a"), &[], 9)), []);
        harness.step(Event::AckUnconfirmed { tokens: vec![first[0].token.into()] });
        assert_eq!(ids(&harness.pop(named("a"), &[], 9)), [(3, 1)]);
        harness.advance(30_000);
        assert_eq!(ids(&harness.pop(named("a"), &[], 9)), [(2, 2), (3, 2)]);
    }
}

#[test]
fn full_client_does_not_block_waiting_clients() {
    let options = DeliveryOptions { held_messages_max: Some(1), ..Default::default() };
    let mut harness = Harness { options, ..Harness::with_mode(AckMode::Explicit, 1) };
    harness.pop(named("a"), &[], 9);
    let [full, other] = ["a", "b"].map(|name| harness.start_pop(named(name), &[], 9, 5_000));
    harness.push(2);
    assert!(harness.outcome(full).is_none());
    assert_eq!(ids(&harness.outcome(other).unwrap().unwrap()), [(2, 1)]);
}

#[test]
fn own_ack_deadline_replaces_the_subscriptions() {
    let options = DeliveryOptions { ack_deadline_ms: Some(2_000), ..Default::default() };
    let mut harness = Harness { options, ..Harness::with_mode(AckMode::Explicit, 2) };
    harness.pop(named("a"), &[], 9);
    harness.advance(1_999);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), []);
    harness.advance(1);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(1, 2), (2, 2)]);
}

#[test]
fn redelivery_expires_own_token_on_request() {
    for latest_token_only in [false, true] {
        let options = DeliveryOptions { latest_token_only, ..Default::default() };
        let mut harness = Harness { options, ..Harness::with_mode(AckMode::Explicit, 1) };
        let first = tokens(&harness.pop(named("a"), &[], 1));
        harness.advance(30_000);
        assert_eq!(ids(&harness.pop(named("a"), &[], 1)), [(1, 2)]);
        assert_eq!(harness.ack_and_commit(&first).is_err(), latest_token_only);
    }
}
