//! Tests of the limits on uncommitted deliveries, on the delivery window and on response size.

use trunkline_types::limits::UNCOMMITTED_DELIVERIES_COMMIT_AT;

use super::*;

#[test]
fn limits_uncommitted_deliveries() {
    let mut harness = Harness::new(1, &[], 3_000);
    harness.pop(named("a"), &[], UNCOMMITTED_DELIVERIES_COMMIT_AT - 1);
    assert!(harness.commit.is_none());
    assert_eq!(harness.pop(named("b"), &[], 600).len(), 501, "deliveries stop at 1,000");
    assert_eq!(
        harness.commit.as_ref().map(|(_, set)| set.is_empty()),
        Some(true),
        "only the token is confirmed"
    );
    let starved = harness.start_pop(named("c"), &[], 1, 0);
    harness.advance(9_899);
    assert_eq!(harness.outcome(starved), None, "within its deadline, not its wait");
    harness.advance(1);
    assert_eq!(harness.outcome(starved), Some(Err(PopRejection::Uncommitted)));
    let served = harness.start_pop(named("c"), &[], 1, 0);
    harness.commit();
    assert_eq!(harness.outcome(served).unwrap().unwrap().len(), 1);
}

#[test]
fn commit_confirms_only_earlier_deliveries() {
    let mut harness = Harness::new(1, &[], 3_000);
    harness.pop(named("a"), &[], 500);
    harness.pop(named("b"), &[], 400);
    harness.commit();
    assert_eq!(harness.pop(named("c"), &[], 1_000).len(), 600, "400 of them came after the commit began");
}

#[test]
fn full_window_allows_only_redeliveries() {
    let mut harness = Harness::new(1, &[], 30_000);
    let first = harness.pop(named("slow"), &[], 1);
    let mut previous = Vec::new();
    let mut delivered = 1;
    for _ in 0..40 {
        let given = harness.pop(named("fast"), &previous, 900);
        delivered += given.len() as u64;
        previous = tokens(&given);
        harness.advance(210);
        harness.commit_all();
    }
    assert_eq!(delivered, DELIVERY_WINDOW_MAX, "the highest is below 1 + the window");
    assert_eq!(ids(&harness.pop(named("other"), &[], 5)), [], "beyond the window there is nothing");
    assert_eq!(ids(&harness.pop(named("slow"), &[], 5)), [(1, 2)]);
    let free = harness.pop(named("slow"), &tokens(&first), 1);
    assert_eq!(ids(&free), [(DELIVERY_WINDOW_MAX + 1, 1)]);
}

#[test]
fn first_message_ignores_byte_limit() {
    let mut harness = Harness::new(1, &[], 9);
    for (bytes_max, expected) in [(1, 1), (250, 2), (300, 3)] {
        harness.pops += 1;
        let (number, now_ms) = (harness.pops, harness.now_ms);
        harness.step(Event::Pop(Pop {
            number,
            client: Client::TokensOnly,
            acked_tokens: Vec::new(),
            shard: None,
            round: 0,
            messages_max: 10,
            bytes_max,
            wait_until_ms: now_ms,
            deadline_ms: now_ms + 1_000,
            requests_handover: false,
        }));
        assert_eq!(harness.outcome(number).unwrap().unwrap().len(), expected);
    }
}
