//! Tests of expired ranges.

use super::*;

#[test]
fn range_is_reported_until_acknowledged() {
    let mut harness = Harness::new(1, &[], 0);
    let response = |harness: &mut Harness| {
        let Some(Effect::Deliver { pop, deliveries, expired }) = harness.effects.pop() else {
            panic!("not answered")
        };
        (pop, deliveries, expired)
    };
    let ranges = |expired: &[ExpiredRangeToken]| {
        expired.iter().map(|token| token.from.0..token.to.0).collect::<Vec<_>>()
    };
    let waiting = harness.start_pop(named("a"), &[], 9, 5_000);
    let read = harness.reads.pop().unwrap();
    let messages = vec![Message(4, None, None, false, None), Message(5, None, None, false, None)];
    harness.step(Event::Read {
        number: read.number,
        first_id: MessageId(4),
        messages,
        has_more: false,
        earliest: MessageId(4),
    });
    let (pop, deliveries, expired) = response(&mut harness);
    assert_eq!((pop, ids(&deliveries)), (waiting, vec![(4, 1), (5, 1)]));
    assert_eq!(ranges(&expired), [1..4]);
    harness.advance(210);
    assert_eq!(
        (harness.dispatcher.position().0, &harness.commit),
        (0, &None),
        "no client has acknowledged the range"
    );
    harness.step(Event::Undelivered { deliveries: tokens(&deliveries), expired });
    let waiting = harness.start_pop(named("b"), &[], 1, 5_000);
    let (pop, deliveries, expired) = response(&mut harness);
    assert_eq!((pop, ids(&deliveries), ranges(&expired)), (waiting, vec![(4, 1)], vec![1..4]), "to the next");
    let waiting = harness.start_pop(named("c"), &[], 1, 5_000);
    let (pop, deliveries, others) = response(&mut harness);
    assert_eq!((pop, ids(&deliveries), others), (waiting, vec![(5, 1)], vec![]), "b holds the range");
    harness.start_pop(named("b"), &[], 1, 5_000);
    assert_eq!(ranges(&response(&mut harness).2), [1..4], "the answer may be lost");
    harness.pops += 1;
    let (ack, deadline_ms) = (harness.pops, harness.now_ms + 9_000);
    harness.step(Event::Ack { ack, tokens: vec![expired[0].into()], deadline_ms });
    assert_eq!((harness.dispatcher.position().0, harness.commit()), (3, vec![1..4]));
    assert_eq!(harness.acked(ack), Some(Ok(())));
}

#[test]
fn expired_range_does_not_fill_window() {
    let mut harness = Harness::new(1, &[], 0);
    harness.start_pop(named("a"), &[], 9, 5_000);
    let read = harness.reads.pop().unwrap();
    let first_id = MessageId(2 * UNACKNOWLEDGED_MAX);
    let messages = vec![Message(first_id.0, None, None, false, None)];
    harness.step(Event::Read {
        number: read.number,
        first_id,
        messages,
        has_more: false,
        earliest: first_id,
    });
    let Some(Effect::Deliver { deliveries, expired, .. }) = harness.effects.pop() else {
        panic!("no answer")
    };
    assert_eq!((ids(&deliveries), expired[0].to), (vec![(first_id.0, 1)], first_id));
}

/// Pops one message, and returns the delivered IDs and the expired IDs.
fn pop_one(harness: &mut Harness, client: &str) -> (Vec<u64>, Vec<u64>) {
    harness.start_pop(named(client), &[], 1, 5_000);
    harness.advance(100);
    let Some(Effect::Deliver { deliveries, expired, .. }) = harness.effects.pop() else {
        panic!("no answer")
    };
    let delivered = deliveries.iter().map(|delivery| delivery.token.first_id().0).collect();
    (delivered, expired.iter().flat_map(|token| token.from.0..token.to.0).collect())
}

#[test]
fn lost_message_is_reported_in_order() {
    let mut harness = Harness { lost: Some(3), ..Harness::new(1, &[], 4) };
    let answers = ["a", "b", "c", "d"].map(|client| pop_one(&mut harness, client));
    assert_eq!(answers, [(vec![1], vec![]), (vec![2], vec![]), (vec![], vec![3]), (vec![4], vec![])]);
}

#[test]
fn lost_redelivery_is_reported_as_expired() {
    let mut harness = Harness::new(1, &[], 1);
    assert_eq!(pop_one(&mut harness, "a"), (vec![1], vec![]));
    harness.lost = Some(1);
    harness.dispatcher.evict();
    assert_eq!(pop_one(&mut harness, "a"), (vec![], vec![1]));
    assert_eq!((harness.dispatcher.outstanding(), harness.dispatcher.position().0), (0, 0));
}

#[test]
fn expiry_removes_messages_that_wait() {
    let mut harness = Harness::new(1, &[], 3);
    harness.keys = [(1, 7), (2, 7)].into();
    let delayed = tokens(&harness.pop(named("a"), &[], 1));
    harness.nack(&[(delayed[0], Some(3_600_000))]).unwrap();
    let held = tokens(&harness.pop(named("b"), &[], 9));
    harness.step(Event::Trimmed { earliest: MessageId(4) });
    assert_eq!(pop_one(&mut harness, "a"), (vec![], vec![1, 2]));
    assert_eq!(harness.ack_and_commit(&held), Ok(()), "a client can finish message 3");
}

#[test]
fn expiry_keeps_a_reservation_in_flight() {
    let mut harness = Harness::with_mode(AckMode::Immediate, 2);
    harness.start_pop(named("a"), &[], 1, 0);
    harness.step(Event::Trimmed { earliest: MessageId(2) });
    harness.commit_all();
    let pop = harness.start_pop(named("b"), &[], 1, 0);
    harness.commit_all();
    assert_eq!(ids(&harness.outcome(pop).unwrap().unwrap()), [(2, 1)]);
}
