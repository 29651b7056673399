//! Tests of streams that confirm what they read.

use super::*;
use crate::dispatcher::ledger::{GRACE_MS, IDLE_PAUSE_MS, PAUSE_MAX_MS};

/// Returns a harness that allows two attempts of 30 s each.
fn harness(last: u64) -> Harness {
    let policy = Policy { ack_mode: AckMode::Explicit, attempts_max: Some(2), ..Policy::default() };
    let options = DeliveryOptions { confirms_receipt: true, ..DeliveryOptions::default() };
    Harness { options, ..Harness::with_policy(policy, last) }
}

fn pop_one(harness: &mut Harness, stream: &str) -> Vec<DeliveredMessage<Message>> {
    harness.pop(Client::Stream(stream.into()), &[], 1)
}

#[test]
fn stream_that_does_not_read_is_paused_until_it_does() {
    let mut harness = harness(2);
    let unread = pop_one(&mut harness, "s");
    harness.advance(30_000);
    assert_eq!(ids(&pop_one(&mut harness, "s")), []);
    let again = pop_one(&mut harness, "t");
    assert_eq!((ids(&again), again[0].attempt), (vec![(1, 2)], 1), "the first delivery does not count");
    harness.ack(&tokens(&again));
    assert_eq!(ids(&pop_one(&mut harness, "s")), []);
    harness.ack(&tokens(&unread));
    assert_eq!(ids(&pop_one(&mut harness, "s")), [(2, 1)]);
}

#[test]
fn confirmed_delivery_counts() {
    let mut harness = harness(1);
    let read = pop_one(&mut harness, "s");
    harness.extend(&tokens(&read), 10_000).unwrap();
    harness.advance(10_000);
    assert_eq!(pop_one(&mut harness, "s")[0].attempt, 2);
}

#[test]
fn client_that_never_confirms_still_uses_up_the_attempts() {
    let mut harness = harness(1);
    for attempt in [1, 1, 1, 1, 1, 1, 2] {
        assert_eq!(pop_one(&mut harness, "s")[0].attempt, attempt);
        harness.advance(30_000 + IDLE_PAUSE_MS - 1);
        assert_eq!(ids(&pop_one(&mut harness, "s")), []);
        harness.advance(1);
        harness.commit_all();
    }
    assert_eq!(ids(&pop_one(&mut harness, "s")), []);
    harness.commit_all();
    assert!(harness.effects.iter().any(|effect| matches!(effect, Effect::DeadLetter(_))));
}

#[test]
fn pause_lasts_longer_while_another_stream_reads() {
    let mut harness = harness(2);
    pop_one(&mut harness, "s");
    harness.advance(30_000);
    let held = tokens(&pop_one(&mut harness, "t"));
    for _ in 0..PAUSE_MAX_MS / 20_000 {
        assert_eq!(ids(&pop_one(&mut harness, "s")), []);
        harness.extend(&held, 30_000).unwrap();
        harness.advance(20_000);
    }
    assert_eq!(ids(&pop_one(&mut harness, "s")), [(2, 1)]);
}

#[test]
fn unread_message_gets_more_time_on_a_stream_that_has_read() {
    let mut harness = harness(2);
    let read = pop_one(&mut harness, "t");
    harness.ack(&tokens(&read));
    assert_eq!(ids(&pop_one(&mut harness, "s")), [(2, 1)]);
    harness.advance(30_000);
    assert_eq!(ids(&pop_one(&mut harness, "t")), [(2, 2)]);
    harness.advance(299_999);
    assert_eq!(ids(&pop_one(&mut harness, "u")), []);
    harness.advance(1);
    assert_eq!(ids(&pop_one(&mut harness, "u")), [(2, 3)]);
}

#[test]
fn ended_stream_keeps_only_what_it_has_read() {
    let mut harness = harness(2);
    let read = pop_one(&mut harness, "s");
    harness.extend(&tokens(&read), 60_000).unwrap();
    assert_eq!(ids(&pop_one(&mut harness, "s")), [(2, 1)]);
    harness.step(Event::Detached { client: Client::Stream("s".into()) });
    harness.advance(GRACE_MS);
    let again = harness.pop(Client::Stream("t".into()), &[], 9);
    assert_eq!((ids(&again), again[0].attempt), (vec![(2, 2)], 1));
}
