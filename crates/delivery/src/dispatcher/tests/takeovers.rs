//! Tests of handovers and takeovers between dispatchers.

use super::*;

#[test]
fn takeover_honors_tokens_until_redelivery() {
    let mut old = Harness::new(1, &[], 9);
    let delivered = tokens(&old.pop(named("a"), &[], 4));
    let mut new = Harness::new(2, &[3..4], 9);
    assert_eq!(ids(&new.pop(named("b"), &[], 1)), [(1, 1)], "unacknowledged messages are redelivered");
    let rejected = new.ack(&delivered[..1]);
    assert!(matches!(new.acked(rejected), Some(Err(AckRejection::Expired(_)))), "b has it now");
    assert_eq!(ids(&new.pop(named("a"), &delivered[1..], 9)), [(5, 1), (6, 1), (7, 1), (8, 1), (9, 1)]);
    new.advance(210);
    assert_eq!(new.commit(), [2..3, 4..5]);
}

#[test]
fn one_old_token_wins_after_takeover() {
    let mut old = Harness::new(1, &[], 1);
    let slow = tokens(&old.pop(named("a"), &[], 1));
    old.advance(31_000);
    let next = tokens(&old.pop(named("b"), &[], 1));
    let mut new = Harness::new(2, &[], 1);
    for (tokens, is_ok) in [(&next, true), (&slow, false), (&next, true)] {
        let ack = new.ack(tokens);
        new.commit_all();
        assert_eq!(new.acked(ack).map(|answer| answer.is_ok()), Some(is_ok), "{tokens:?}");
    }
}

#[test]
fn old_token_must_be_within_window() {
    let mut harness = Harness::new(5, &[], 9);
    let old = Harness::new(4, &[], 0).signer();
    let token = |id| first_attempt(old, id);
    let far = harness.ack(&[token(1 + UNACKNOWLEDGED_MAX)]);
    assert!(matches!(harness.acked(far), Some(Err(AckRejection::Expired(_)))));
    let near = harness.ack(&[token(UNACKNOWLEDGED_MAX)]);
    harness.commit();
    assert_eq!(harness.acked(near), Some(Ok(())));
}

#[test]
fn newer_token_triggers_commit() {
    let mut harness = Harness::new(1, &[], 9);
    let later = first_attempt(Harness::new(2, &[], 0).signer(), 1);
    let pop = harness.start_pop(named("a"), &[later], 1, 0);
    harness.outcome(pop);
    let waiting = harness.start_pop(named("b"), &[], 1, 9_000);
    harness.outcome(waiting);
    let waiting = harness.start_pop(named("c"), &[], 100, 9_000);
    harness.outcome(waiting);
    let waiting = harness.start_pop(named("d"), &[], 100, 9_000);
    let (number, _) = harness.commit.take().expect("asked at once");
    harness.step(Event::CommitRejected { number });
    assert!(harness.ended);
    assert_eq!(harness.outcome(waiting), Some(Err(PopRejection::NotDispatcher)));
    let late = harness.start_pop(named("a"), &[], 1, 0);
    assert_eq!(harness.outcome(late), Some(Err(PopRejection::NotDispatcher)));
}

/// Sends a Pop that requests a handover to its caller.
fn pop_with_handover(harness: &mut Harness, number: u64, acked_tokens: &[DeliveryToken]) {
    harness.step(Event::Pop(Pop {
        acked_tokens: acked_tokens.iter().map(|&token| token.into()).collect(),
        bytes_max: 1,
        deadline_ms: harness.now_ms + 900,
        requests_handover: true,
        ..plain_pop(number, named("far"), 1, harness.now_ms)
    }));
}

#[test]
fn handover_commits_and_redirects() {
    let mut harness = Harness::new(1, &[], 4);
    let delivered = tokens(&harness.pop(named("far"), &[], 2));
    let near = tokens(&harness.pop(named("near"), &[], 1));
    pop_with_handover(&mut harness, 77, &delivered);
    let last = tokens(&harness.outcome(77).unwrap().unwrap());
    assert_eq!(last[0].first_id().0, 4, "no handover while a client holds a message");
    let ack = harness.ack(&near);
    assert_eq!((harness.commit(), harness.acked(ack)), (vec![1..4], Some(Ok(()))));
    let local = harness.start_pop(named("near"), &[], 9, 5_000);
    pop_with_handover(&mut harness, 78, &last);
    assert_eq!(harness.outcome(78), None);
    assert_eq!(harness.commit(), [4..5], "at once, without waiting for more");
    assert_eq!(harness.outcome(78), Some(Err(PopRejection::NotDispatcher)));
    assert_eq!(harness.outcome(local), Some(Err(PopRejection::NotDispatcher)));
    assert!(harness.ended);
}

#[test]
fn handover_waits_until_a_delay_is_committed() {
    let mut harness = Harness::new(1, &[], 1);
    let delivered = tokens(&harness.pop(named("far"), &[], 1));
    harness.nack(&[(delivered[0], Some(5_000))]).unwrap();
    pop_with_handover(&mut harness, 77, &[]);
    assert_eq!(harness.outcome(77), Some(Ok(Vec::new())));
    harness.advance(200);
    let (number, _) = harness.commit.take().unwrap();
    harness.step(Event::CommitFailed { number, retry_ms: 100 });
    assert!(!harness.ended);
    harness.advance(200);
    assert_eq!(harness.counts[&MessageId(1)].delay, RetryDelay::starting(1_000, 5_000));
    harness.commit();
    assert!(harness.ended);
}

#[test]
fn release_ends_without_successful_commit() {
    let mut harness = Harness::new(1, &[], 0);
    harness.step(Event::Release);
    assert!(harness.ended);
    let mut harness = Harness::new(1, &[], 1);
    let delivered = tokens(&harness.pop(named("a"), &[], 1));
    let ack = harness.ack(&delivered);
    harness.step(Event::Release);
    let (number, _) = harness.commit.take().unwrap();
    harness.step(Event::CommitFailed { number, retry_ms: 100 });
    assert_eq!((harness.ended, harness.acked(ack)), (true, Some(Err(AckRejection::NotDispatcher))));
}

#[test]
fn handover_commits_failed_attempts() {
    let mut harness = Harness::new(1, &[], 1);
    for attempt in 1..=4 {
        assert_eq!(ids(&harness.pop(named("a"), &[], 1)), [(1, attempt)]);
    }
    harness.step(Event::Release);
    assert_eq!(
        harness.counts,
        [(MessageId(1), AttemptCounts { deliveries: 3, nacks: 0, delay: None })].into(),
        "the fourth has not failed"
    );
    harness.commit();
    assert!(harness.ended);
}
