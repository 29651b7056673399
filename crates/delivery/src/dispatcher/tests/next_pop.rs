//! Tests of ack mode ON_NEXT_POP, in which a Pop settles the deliveries of the previous one.

use super::*;

#[test]
fn next_pop_acknowledges_its_tokens() {
    let mut harness = Harness::new(1, &[], 5);
    let first = harness.pop(named("a"), &[], 2);
    assert_eq!(ids(&first), [(1, 1), (2, 1)]);
    let second = harness.pop(named("a"), &tokens(&first), 10);
    assert_eq!(ids(&second), [(3, 1), (4, 1), (5, 1)]);
    assert_eq!((harness.dispatcher.position().0, harness.dispatcher.outstanding()), (2, 3));
    harness.advance(210);
    assert_eq!(harness.commit(), [1..3], "the commit is asynchronous");
}

#[test]
fn unacknowledged_messages_come_first() {
    let mut harness = Harness::new(1, &[], 9);
    let first = tokens(&harness.pop(named("a"), &[], 4));
    let second = harness.pop(named("a"), &[first[1]], 4);
    assert_eq!(ids(&second), [(1, 2), (3, 2), (4, 2), (5, 1)]);
    assert_eq!(harness.dispatcher.position().0, 0, "I5: message 1 is unacknowledged");
    let third = harness.pop(named("a"), &tokens(&second)[1..], 4);
    assert_eq!(ids(&third), [(1, 3), (6, 1), (7, 1), (8, 1)]);
}

#[test]
fn earlier_token_of_same_client_counts() {
    let mut harness = Harness::new(1, &[], 3);
    let lost = harness.pop(named("a"), &[], 1);
    let again = harness.pop(named("a"), &[], 1);
    assert_eq!(ids(&again), [(1, 2)]);
    assert_eq!(ids(&harness.pop(named("a"), &tokens(&lost), 1)), [(2, 1)]);
}

#[test]
fn competing_clients_acknowledge_independently() {
    let mut harness = Harness::new(1, &[], 6);
    let a = harness.pop(named("a"), &[], 2);
    let b = harness.pop(named("b"), &[], 2);
    assert_eq!((ids(&a), ids(&b)), (vec![(1, 1), (2, 1)], vec![(3, 1), (4, 1)]));
    assert_eq!(ids(&harness.pop(named("b"), &tokens(&b), 2)), [(5, 1), (6, 1)]);
    assert_eq!(harness.dispatcher.position().0, 0, "a is slow, and its messages hold the position");
    harness.advance(210);
    assert_eq!(harness.commit(), [3..5], "an exact set, never a high-water mark");
}

#[test]
fn anonymous_pop_acknowledges_previous_one() {
    let mut harness = Harness::new(1, &[], 6);
    let named_deliveries = harness.pop(named("a"), &[], 1);
    assert_eq!(ids(&harness.pop(Client::Anonymous(1), &[], 2)), [(2, 1), (3, 1)]);
    assert_eq!(ids(&harness.pop(Client::Anonymous(1), &[], 2)), [(4, 1), (5, 1)]);
    assert_eq!(harness.dispatcher.position().0, 0, "the named client still holds message 1");
    harness.pop(named("a"), &tokens(&named_deliveries), 1);
    assert_eq!(harness.dispatcher.position().0, 3);
}

#[test]
fn anonymous_pop_acknowledges_only_what_the_named_pops_hold() {
    let mut harness = Harness::new(1, &[], 3);
    harness.pop(Client::Anonymous(1), &[], 1);
    let second = tokens(&harness.pop(Client::Anonymous(2), &[], 2));
    harness.nack(&[(second[1], Some(60_000))]).unwrap();
    let pop = plain_pop(99, Client::Anonymous(3), 1, harness.now_ms);
    harness.step(Event::Pop(Pop { acked_pops: vec![2], ..pop }));
    harness.advance(60_000);
    assert_eq!(ids(&harness.pop(named("a"), &[], 9)), [(1, 2), (3, 2)]);
}

#[test]
fn tokens_only_pop_acknowledges_exactly() {
    let mut harness = Harness::new(1, &[], 6);
    let first = harness.pop(Client::Anonymous(1), &[], 2);
    let second = harness.pop(Client::TokensOnly, &tokens(&first)[..1], 2);
    assert_eq!(ids(&second), [(3, 1), (4, 1)]);
    assert_eq!(harness.dispatcher.position().0, 1, "2 was not named");
    harness.advance(30_000);
    let again = harness.pop(Client::TokensOnly, &[], 9);
    assert_eq!(ids(&again), [(2, 2), (3, 2), (4, 2), (5, 1), (6, 1)]);
}

#[test]
fn unsent_response_is_undone() {
    let mut harness = Harness::new(1, &[], 3);
    let deliveries = tokens(&harness.pop(named("gone"), &[], 2));
    harness.step(Event::Undelivered { deliveries, expired: Vec::new() });
    assert_eq!(ids(&harness.pop(named("b"), &[], 3)), [(1, 1), (2, 1), (3, 1)]);
}

#[test]
fn undo_restores_earlier_delivery() {
    let mut harness = Harness::new(1, &[], 3);
    let first = tokens(&harness.pop(named("a"), &[], 1));
    let second = tokens(&harness.pop(named("a"), &[], 2));
    assert_eq!(
        second.iter().map(|token| (token.first_id().0, token.attempt)).collect::<Vec<_>>(),
        [(1, 2), (2, 1)]
    );
    harness.step(Event::Undelivered { deliveries: second, expired: Vec::new() });
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(2, 1), (3, 1)], "a has 1, as far as is known");
    harness.pop(named("a"), &first, 1);
    assert_eq!(harness.dispatcher.position().0, 1);
}
