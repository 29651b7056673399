//! Tests of several commits in flight.

use super::*;

/// Returns a dispatcher with one commit in flight for each of the messages 1 and 2, and the Acks that wait for them.
/// The second Ack repeats the token of the first.
fn two_commits() -> (Harness, [u64; 2]) {
    let mut harness = Harness::new(1, &[], 3);
    let delivered = tokens(&harness.pop(named("a"), &[], 3));
    let acks = [harness.ack(&delivered[..1]), harness.ack(&delivered[..2])];
    harness.advance(49);
    assert_eq!(harness.later_commits, [], "commits are 50 ms apart");
    harness.advance(1);
    assert_eq!(harness.later_commits, [(2, [1..3].into_iter().collect())], "it repeats the first commit");
    (harness, acks)
}

#[test]
fn ack_waits_for_earlier_commits() {
    let (mut harness, acks) = two_commits();
    harness.later_commits.clear();
    harness.step(Event::Committed { number: 2 });
    assert_eq!(acks.map(|ack| harness.acked(ack)), [None, None]);
    harness.commit();
    assert_eq!(acks.map(|ack| harness.acked(ack)), [Some(Ok(())), Some(Ok(()))]);
}

#[test]
fn failure_repeats_all_unconfirmed_commits() {
    let (mut harness, acks) = two_commits();
    let (number, _) = harness.commit.take().unwrap();
    harness.step(Event::CommitFailed { number, retry_ms: 100 });
    harness.advance(500);
    assert_eq!(harness.later_commits, [], "the retry waits for the result of the second commit");
    assert_eq!(harness.commit(), [1..3]);
    assert_eq!(acks.map(|ack| harness.acked(ack)), [None, None]);
    assert_eq!(harness.commit(), [1..3]);
    assert_eq!(acks.map(|ack| harness.acked(ack)), [Some(Ok(())), Some(Ok(()))]);
}

#[test]
fn rejection_of_any_commit_ends_dispatcher() {
    let (mut harness, acks) = two_commits();
    harness.step(Event::CommitRejected { number: 2 });
    assert!(harness.ended);
    assert!(acks.iter().all(|&ack| harness.acked(ack) == Some(Err(AckRejection::NotDispatcher))));
}

#[test]
fn counts_of_one_message_commit_in_order() {
    let mut harness = Harness::new(1, &[], 2);
    let other = tokens(&harness.pop(named("b"), &[], 1));
    harness.pop(named("a"), &[], 1);
    harness.pop(named("a"), &[], 1);
    harness.advance(200);
    assert_eq!(harness.counts[&MessageId(2)].deliveries, 1);
    harness.pop(named("a"), &[], 1);
    harness.ack(&other);
    harness.advance(500);
    assert_eq!(harness.later_commits, [], "the older count could overwrite the newer one");
    harness.commit();
    assert_eq!(harness.counts[&MessageId(2)].deliveries, 2);
}

#[test]
fn background_commits_are_not_pipelined() {
    let mut harness = Harness::new(1, &[], 9);
    for _ in 0..5 {
        harness.pop(Client::Anonymous(1), &[], 1);
        harness.advance(200);
    }
    assert!(harness.commit.is_some() && harness.later_commits.is_empty());
}

/// Returns a rarely called dispatcher that has just responded to a Pop with the token of message 1, and that token.
fn lingering_commit() -> (Harness, Vec<DeliveryToken>) {
    let mut harness = Harness::new(1, &[], 2);
    harness.dispatcher.set_rarely_called(true);
    let delivered = tokens(&harness.pop(named("a"), &[], 1));
    harness.pop(named("a"), &delivered, 1);
    assert_eq!(harness.commit, Some((1, [1..2].into_iter().collect())));
    (harness, delivered)
}

#[test]
fn rare_pop_starts_its_commit_without_a_timer() {
    let (mut harness, _) = lingering_commit();
    harness.advance(1_000);
    assert_eq!(harness.later_commits, []);
    assert_eq!(harness.commit(), [1..2]);
    assert!(!harness.dispatcher.is_committing());
}

#[test]
fn ack_or_release_ends_a_linger_with_another_commit() {
    for is_release in [false, true] {
        let (mut harness, delivered) = lingering_commit();
        if is_release {
            harness.step(Event::Release);
        } else {
            harness.ack(&delivered);
        }
        harness.advance(1_000);
        assert_eq!(harness.later_commits, [(2, [1..2].into_iter().collect())]);
    }
}

#[test]
fn failed_commit_does_not_start_again_before_its_backoff() {
    let (mut harness, _) = lingering_commit();
    harness.commit = None;
    harness.step(Event::CommitFailed { number: 1, retry_ms: 500 });
    harness.advance(499);
    assert_eq!(harness.commit, None);
    harness.advance(1);
    assert_eq!(harness.commit(), [1..2]);
}
