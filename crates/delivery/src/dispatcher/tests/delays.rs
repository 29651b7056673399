//! Tests of retry delays, their commits, and their effect on the next dispatcher.

use super::*;

fn harness(token: u64, last: u64, counts: BTreeMap<MessageId, AttemptCounts>) -> Harness {
    let mut ownership = Ownership { counts, ..ownership(token, &[]) };
    ownership.policy.ack_mode = AckMode::Explicit;
    ownership.policy.retry = Retry { min_ms: 2_000, max_ms: 9_000 };
    Harness::with(ownership, last)
}

impl Harness {
    /// Starts a nack that waits for its commit, and returns its number.
    fn nack_and_commit(&mut self, token: DeliveryToken, delay_ms: u64) -> u64 {
        self.pops += 1;
        let (tokens, commit_by_ms) = (vec![Nack::new(token, Some(delay_ms))], Some(self.now_ms + 9_900));
        self.step(Event::Nack { ack: self.pops, tokens, commit_by_ms });
        self.pops
    }

    /// Asserts that the next delivery is possible after exactly `ms`, and returns it.
    fn next_after(&mut self, ms: u64) -> Vec<DeliveredMessage<Message>> {
        self.advance(ms - 1);
        assert_eq!(ids(&self.pop(named("b"), &[], 9)), [], "before {ms} ms");
        self.advance(1);
        let delivered = self.pop(named("b"), &[], 9);
        assert!(!delivered.is_empty(), "after {ms} ms");
        delivered
    }
}

#[test]
fn explicit_delay_wins_at_every_attempt() {
    let mut harness = harness(1, 1, BTreeMap::new());
    let mut delivered = harness.pop(named("a"), &[], 1);
    for attempt in 2..=4 {
        harness.nack(&[(delivered[0].token, Some(1_000))]).unwrap();
        delivered = harness.next_after(1_000);
        assert_eq!(delivered[0].attempt, attempt);
    }
}

#[test]
fn nack_with_delay_waits_for_its_commit() {
    let mut harness = harness(1, 1, BTreeMap::new());
    let token = harness.pop(named("a"), &[], 1)[0].token;
    let first = harness.nack_and_commit(token, 60_000);
    let (number, _) = harness.commit.take().expect("the commit starts at once");
    harness.advance(10);
    let repeated = harness.nack_and_commit(token, 60_000);
    harness.step(Event::CommitFailed { number, retry_ms: 100 });
    harness.advance(100);
    assert_eq!([first, repeated].map(|nack| harness.acked(nack)), [None, None]);
    assert_eq!(harness.counts[&MessageId(1)].delay, RetryDelay::starting(1_000, 60_000));
    harness.commit();
    assert_eq!([first, repeated].map(|nack| harness.acked(nack)), [Some(Ok(())), Some(Ok(()))]);
}

#[test]
fn successor_waits_for_the_rest_of_each_delay() {
    let mut old = harness(1, 2, BTreeMap::new());
    old.keys = [(1, 7)].into();
    let held = tokens(&old.pop(named("a"), &[], 2));
    old.nack(&[(held[0], Some(60_000))]).unwrap();
    old.step(Event::Disconnected { client: named("a") });
    old.step(Event::Release);

    let mut new = Harness { now_ms: 1_500, ..harness(2, 4, old.counts) };
    new.keys = [(1, 7), (3, 7)].into();
    let other = new.pop(named("b"), &[], 9);
    assert_eq!(ids(&other), [(4, 1)], "message 3 waits for its key");
    let by_policy = new.next_after(1_500);
    assert_eq!((ids(&by_policy), by_policy[0].attempt), (vec![(2, 1)], 2));
    new.ack(&tokens(&[other, by_policy].concat()));
    assert_eq!(ids(&new.next_after(58_000)), [(1, 1), (3, 1)]);
}

#[test]
fn successor_applies_the_delay_of_an_old_token() {
    let token = harness(1, 1, BTreeMap::new()).pop(named("a"), &[], 1)[0].token;
    let mut new = harness(2, 1, BTreeMap::new());
    let nack = new.nack_and_commit(token, 5_000);
    assert_eq!(new.acked(nack), None);
    new.commit();
    assert_eq!(new.acked(nack), Some(Ok(())));
    new.advance(1_000);
    let repeated = new.nack_and_commit(token, 5_000);
    assert_eq!(new.acked(repeated), Some(Ok(())));
    new.next_after(4_000);
}

#[test]
fn late_nack_sets_its_delay_until_the_redelivery() {
    let mut harness = harness(1, 1, BTreeMap::new());
    let token = harness.pop(named("b"), &[], 1)[0].token;
    harness.advance(30_500);
    let nack = harness.nack_and_commit(token, 60_000);
    harness.commit_all();
    assert_eq!(harness.acked(nack), Some(Ok(())));
    assert_eq!(harness.counts[&MessageId(1)].delay, RetryDelay::starting(31_500, 60_000));
    harness.next_after(60_000);
    let nack = harness.nack_and_commit(token, 60_000);
    assert!(matches!(harness.acked(nack), Some(Err(AckRejection::Expired(_)))), "although b has it again");
}

#[test]
fn nack_after_a_release_sets_its_delay_once() {
    let mut harness = harness(1, 1, BTreeMap::new());
    let token = harness.pop(named("a"), &[], 1)[0].token;
    harness.step(Event::ReleaseDeliveries { ack: 77, tokens: vec![token.into()] });
    for _ in 0..2 {
        harness.nack(&[(token, Some(5_000))]).unwrap();
        harness.advance(1_000);
    }
    harness.next_after(3_000);
}

#[test]
fn one_delivery_cannot_cause_commits_forever() {
    let mut old = harness(1, 1, BTreeMap::new());
    let token = old.pop(named("a"), &[], 1)[0].token;
    old.nack(&[(token, Some(1_000))]).unwrap();
    for mut harness in [old, harness(2, 1, BTreeMap::new())] {
        let accepted = (2..50_u64).filter(|&seconds| harness.nack(&[(token, Some(seconds * 1_000))]).is_ok());
        assert_eq!(Vec::from_iter(accepted), Vec::from_iter(2..10_u64));
        harness.next_after(9_000);
    }
}

#[test]
fn wrong_commit_time_cannot_lengthen_a_delay() {
    const NOW_MS: u64 = 1_800_000_000_000;
    let delay = RetryDelay::starting(500, 10_000).unwrap();
    for (at_commit, at_takeover, remaining_ms) in [
        (Some(NOW_MS), Some(NOW_MS + 3_000), 6_000),
        (Some(NOW_MS), Some(NOW_MS + 60_000), 0),
        (Some(NOW_MS + 86_400_000), Some(NOW_MS), 10_000),
        (None, Some(NOW_MS), 10_000),
        (Some(NOW_MS), None, 10_000),
    ] {
        let inherited = delay.to_commit_time(1_500, at_commit).to_dispatcher_time(77, at_takeover);
        assert_eq!(inherited.ends_at_ms - 77, remaining_ms, "{at_commit:?} {at_takeover:?}");
    }
}
