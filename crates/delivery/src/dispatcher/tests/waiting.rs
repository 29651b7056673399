//! Tests of long polls and empty responses.

use super::*;

#[test]
fn empty_topic_yields_empty_response() {
    let mut harness = Harness::new(1, &[], 0);
    assert_eq!(ids(&harness.pop(named("a"), &[], 1)), [], "the first read finds no message");
    let waiting = harness.start_pop(named("a"), &[], 1, 5_000);
    harness.advance(4_999);
    assert_eq!(harness.outcome(waiting), None);
    harness.advance(1);
    assert_eq!(harness.outcome(waiting), Some(Ok(Vec::new())));
}

#[test]
fn serves_waiting_pops_in_order() {
    let mut harness = Harness::new(1, &[], 0);
    let a = harness.start_pop(named("a"), &[], 2, 5_000);
    let b = harness.start_pop(named("b"), &[], 2, 5_000);
    harness.push(3);
    assert_eq!(ids(&harness.outcome(a).unwrap().unwrap()), [(1, 1), (2, 1)]);
    assert_eq!(ids(&harness.outcome(b).unwrap().unwrap()), [(3, 1)]);
}

#[test]
fn new_pop_replaces_waiting_one() {
    let mut harness = Harness::new(1, &[], 0);
    let first = harness.start_pop(named("a"), &[], 1, 5_000);
    let second = harness.start_pop(named("a"), &[], 1, 5_000);
    assert_eq!(harness.outcome(first), Some(Err(PopRejection::Replaced)));
    harness.push(1);
    assert_eq!(harness.outcome(second).unwrap().unwrap().len(), 1);
}

#[test]
fn empty_response_needs_newer_read() {
    let mut harness = Harness::new(1, &[], 1);
    let delivered = tokens(&harness.pop(named("a"), &[], 1));
    assert_eq!(ids(&harness.pop(named("a"), &delivered, 1)), [], "at once");
    harness.advance(500);
    harness.last = 2;
    assert_eq!(
        ids(&harness.pop(named("a"), &[], 1)),
        [(2, 1)],
        "a store has the message, although the long poll has not returned yet"
    );
}

#[test]
fn empty_response_is_on_time() {
    let mut harness = Harness::new(1, &[], 1);
    let delivered = tokens(&harness.pop(named("a"), &[], 1));
    for wait_ms in [1, 40, 60, 1_000, 9_900] {
        let pop = harness.start_pop(named("a"), &delivered, 1, wait_ms);
        harness.advance(wait_ms - 1);
        assert_eq!(harness.outcome(pop), None, "{wait_ms}");
        harness.advance(1);
        assert_eq!(harness.outcome(pop), Some(Ok(Vec::new())), "{wait_ms}");
    }
    harness.advance(500);
    let pop = harness.start_pop(named("a"), &delivered, 1, 1_000);
    harness.advance(900);
    harness.last = 2;
    harness.advance(100);
    assert_eq!(
        ids(&harness.outcome(pop).unwrap().unwrap()),
        [(2, 1)],
        "the store is checked before an empty response"
    );
}

#[test]
fn cancelled_pop_frees_its_slot() {
    let mut harness = Harness::new(1, &[], 0);
    let mut pops: Vec<u64> = Vec::new();
    for _ in 0..WAITING_POPS_MAX {
        pops.push(harness.start_pop(Client::TokensOnly, &[], 1, 5_000));
    }
    let rejected = harness.start_pop(named("a"), &[], 1, 5_000);
    assert_eq!(harness.outcome(rejected), Some(Err(PopRejection::TooManyWaiting)));
    harness.step(Event::Cancelled { pops: pops.clone() });
    let waiting = harness.start_pop(named("a"), &[], 9, 5_000);
    harness.push(2);
    assert_eq!(ids(&harness.outcome(waiting).unwrap().unwrap()), [(1, 1), (2, 1)]);
    harness.advance(5_000);
    assert!(pops.into_iter().all(|pop| harness.outcome(pop).is_none()), "cancelled pops get no response");
}
