//! Tests of the limits on uncommitted deliveries and on response size.

use super::*;
use crate::limits::{UNCOMMITTED_DELIVERIES_MAX, UNCOMMITTED_DELIVERIES_MIN};

#[test]
fn limits_uncommitted_deliveries() {
    let mut harness = Harness::new(1, &[], 3_000);
    harness.pop(named("a"), &[], UNCOMMITTED_DELIVERIES_MIN / 2 - 1);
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

/// Pops and acknowledges until the commit window is full, and returns the number of deliveries.
fn fill_commit_window(harness: &mut Harness) -> u64 {
    let mut delivered = 0;
    loop {
        let pop = harness.start_pop(Client::Anonymous(1), &[], 100, 0);
        let Some(deliveries) = harness.outcome(pop) else {
            harness.step(Event::Cancelled { pops: vec![pop] });
            return delivered;
        };
        let deliveries = deliveries.unwrap();
        assert!(!deliveries.is_empty(), "the commit window fills before the topic ends");
        delivered += deliveries.len() as u64;
    }
}

#[test]
fn commit_confirms_only_earlier_deliveries() {
    let mut harness = Harness::new(1, &[], 9_000);
    harness.pop(named("a"), &[], 500);
    harness.pop(named("b"), &[], 400);
    harness.commit();
    assert_eq!(fill_commit_window(&mut harness), 4 * 900 - 400, "400 came after the commit began");
}

#[test]
fn commit_window_follows_delivery_rate() {
    let mut harness = Harness::new(1, &[], 200_000);
    let mut windows = Vec::new();
    for _ in 0..6 {
        windows.push(fill_commit_window(&mut harness));
        // Confirm all deliveries at once, by completing the oldest commit last.
        harness.advance(50);
        while let Some((number, _)) = harness.later_commits.pop() {
            harness.step(Event::Committed { number });
        }
        harness.commit();
    }
    let max = UNCOMMITTED_DELIVERIES_MAX;
    assert_eq!(windows, [UNCOMMITTED_DELIVERIES_MIN, 4_000, 16_000, max, max, max]);
    harness.advance(2_000);
    assert_eq!(fill_commit_window(&mut harness), UNCOMMITTED_DELIVERIES_MIN, "after a pause");
}

#[test]
fn first_message_ignores_byte_limit() {
    let mut harness = Harness::new(1, &[], 9);
    for (bytes_max, expected) in [(1, 1), (250, 2), (300, 3)] {
        harness.pops += 1;
        let (number, now_ms) = (harness.pops, harness.now_ms);
        harness.step(Event::Pop(Pop {
            bytes_max,
            deadline_ms: now_ms + 1_000,
            ..plain_pop(number, Client::TokensOnly, 10, now_ms)
        }));
        assert_eq!(harness.outcome(number).unwrap().unwrap().len(), expected);
    }
}
