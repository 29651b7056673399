//! Tests of the ack modes EXPLICIT and IMMEDIATE, and of Consume streams.

use crate::limits::RESERVED_MAX;

use super::*;

fn expired(indexes: &[usize], id: u64) -> Result<(), AckRejection> {
    Err(AckRejection::Expired(ExpiredTokens { indexes: indexes.to_vec(), id: MessageId(id) }))
}

#[test]
fn explicit_pop_acknowledges_nothing() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 4);
    let first = harness.pop(named("a"), &[], 2);
    assert_eq!(ids(&harness.pop(named("a"), &[], 1)), [(3, 1)], "it keeps its messages until the deadline");
    assert_eq!(ids(&harness.pop(Client::Anonymous(1), &[], 1)), [(4, 1)]);
    harness.pop(Client::Anonymous(1), &[], 1);
    harness.advance(210);
    assert_eq!(harness.commit, None, "an anonymous pop acknowledges nothing");
    let ack = harness.ack(&tokens(&first)[1..]);
    assert_eq!((harness.commit(), harness.acked(ack)), (vec![2..3], Some(Ok(()))));
    harness.advance(30_000);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(1, 2), (3, 2), (4, 2)]);
}

#[test]
fn throttled_download_restarts_the_deadlines_of_its_client() {
    let policy = Policy { ack_mode: AckMode::Explicit, processing_time_max_ms: 60_000, ..Policy::default() };
    let mut harness = Harness::with_policy(policy, 3);
    let held = [harness.pop(named("a"), &[], 1), harness.pop(named("a"), &[], 1)].map(|batch| batch[0].token);
    harness.pop(named("b"), &[], 1);
    for _ in 0..50 {
        harness.step(Event::Throttled { token: held[1].into() });
        harness.advance(2_000);
    }
    assert_eq!(
        ids(&harness.pop(named("c"), &[], 9)),
        [(3, 2)],
        "only the other client's deadline has passed"
    );
    assert_eq!(harness.extend(&held, 30_000), Ok(()), "the processing time has restarted too");
}

#[test]
fn nack_redelivers_after_delay() {
    let retry = Retry { min_ms: 1_000, max_ms: 3_000 };
    let policy = Policy { ack_mode: AckMode::Explicit, retry, ..Policy::default() };
    let mut harness = Harness::with_policy(policy, 1);
    let comes_after = |harness: &mut Harness, token, delay_ms, wait_ms: u64| {
        harness.nack(&[(token, delay_ms)]).unwrap();
        assert_eq!(harness.nack(&[(token, delay_ms)]), Ok(()), "it is idempotent");
        if wait_ms > 0 {
            harness.advance(wait_ms - 1);
            assert_eq!(ids(&harness.pop(named("b"), &[], 1)), [], "{wait_ms}");
            harness.advance(1);
        }
        harness.pop(named("b"), &[], 1).pop().expect("it comes again")
    };
    let mut delivery = harness.pop(named("a"), &[], 1).pop().unwrap();
    for (attempt, delay_ms, wait_ms) in
        [(2, Some(0), 0), (3, Some(250), 250), (4, None, 3_000), (5, None, 3_000)]
    {
        delivery = comes_after(&mut harness, delivery.token, delay_ms, wait_ms);
        assert_eq!((delivery.attempt, delivery.nacks), (attempt, attempt - 1), "counted once each");
    }
    harness.advance(210);
    let counts: Vec<_> = harness.counts.iter().map(|(&id, counts)| (id.0, counts.nacks)).collect();
    assert_eq!((harness.commit(), counts), (vec![], vec![(1, 2)]), "later counts wait for the next commit");
    harness.advance(210);
    let counts = harness.counts[&MessageId(1)];
    assert_eq!(
        (counts.deliveries, counts.nacks, counts.delay.map(|delay| delay.length_ms)),
        (4, 4, Some(3_000))
    );
}

#[test]
fn extends_ack_deadline() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 2);
    let a = tokens(&harness.pop(named("a"), &[], 2));
    harness.advance(29_000);
    assert_eq!(harness.extend(&a[..1], 30_000), Ok(()));
    harness.advance(1_000);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(2, 2)]);
    assert_eq!(harness.extend(&a, 30_000), expired(&[1], 2), "b has it now");
    harness.advance(29_999);
    assert_eq!(harness.extend(&a[..1], 30_000), Ok(()));
    harness.advance(30_000);
    assert_eq!(ids(&harness.pop(named("b"), &[], 1)), [(1, 2)]);
    assert_eq!(harness.extend(&a[..1], 30_000), expired(&[0], 1), "too late");
}

#[test]
fn extensions_end_at_the_processing_time_limit() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 3);
    harness.dispatcher.configure(Policy { processing_time_max_ms: 50_000, ..harness.policy() });
    let mut held = tokens(&harness.pop(named("a"), &[], 2));
    harness.advance(20_000);
    assert_eq!(harness.extend(&held, 30_000), Ok(()), "exactly up to the limit");
    held.extend(tokens(&harness.pop(named("a"), &[], 1)));
    held.push(DeliveryToken { signature: 0, ..held[0] });
    harness.advance(10_000);
    let rejection = AckRejection::ProcessingTimeExceeded { exceeded: vec![0, 1], expired: vec![3] };
    assert_eq!(harness.extend(&held, 30_000), Err(rejection));
    harness.advance(19_999);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), []);
    assert_eq!(harness.ack_and_commit(&held[..1]), Ok(()), "the token is valid until the limit");
    harness.advance(1);
    assert!(harness.extend(&held[1..2], 1_000).is_err(), "the message cannot be reclaimed");
    let again = harness.pop(named("b"), &[], 9);
    assert_eq!(ids(&again), [(2, 2)], "message 3 was delivered later");
    assert_eq!(harness.extend(&tokens(&again), 50_000), Ok(()), "each delivery has its own limit");
}

#[test]
fn only_one_client_can_acknowledge() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 2);
    let a = tokens(&harness.pop(named("a"), &[], 1));
    harness.advance(30_000);
    harness.commit_all();
    let b = harness.pop(named("b"), &[], 1);
    assert_eq!(ids(&b), [(1, 2)]);
    let b = tokens(&b);
    assert_eq!(harness.ack_and_commit(&b), Ok(()));
    for (token, outcome) in [(&a, expired(&[0], 1)), (&b, Ok(()))] {
        let again = harness.ack(token);
        assert_eq!(harness.acked(again), Some(outcome));
    }
    let a = tokens(&harness.pop(named("a"), &[], 1));
    harness.advance(30_000);
    let b = tokens(&harness.pop(named("b"), &[], 1));
    harness.advance(30_000);
    assert_eq!(harness.ack_and_commit(&a), Ok(()), "no client holds it, and a acknowledged first");
    for (token, outcome) in [(&a, Ok(())), (&b, expired(&[0], 2))] {
        let again = harness.ack(token);
        assert_eq!(harness.acked(again), Some(outcome));
    }
}

#[test]
fn old_token_fails_after_newer_ack() {
    let mut old = Harness::with_mode(AckMode::Explicit, 2);
    let a = tokens(&old.pop(named("a"), &[], 2));
    let mut new = Harness::with(Ownership { policy: old.policy(), ..ownership(2, &[]) }, 2);
    let b = tokens(&new.pop(named("b"), &[], 1));
    new.ack(&b);
    new.commit();
    let late = new.ack(&a);
    assert_eq!(new.commit(), [2..3], "2 has not been redelivered");
    assert_eq!(new.acked(late), Some(expired(&[0], 1)));
}

#[test]
fn stream_keeps_deliveries_until_closed() {
    for mode in [AckMode::OnNextPop, AckMode::Explicit] {
        let mut harness = Harness::with_mode(mode, 4);
        let first = tokens(&harness.pop(stream("s"), &[], 2));
        assert_eq!(ids(&harness.pop(stream("s"), &[], 1)), [(3, 1)], "{mode:?}");
        harness.ack(&first[..1]);
        harness.commit();
        let waiting = harness.start_pop(stream("s"), &[], 9, 60_000);
        assert_eq!(ids(&harness.outcome(waiting).unwrap().unwrap()), [(4, 1)]);
        let waiting = harness.start_pop(stream("s"), &[], 9, 60_000);
        harness.step(Event::Disconnected { client: stream("s") });
        assert_eq!(harness.outcome(waiting), None, "the stream has ended");
        assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(2, 2), (3, 2), (4, 2)], "at once");
        harness.advance(210);
        assert_eq!(
            harness.counts.keys().map(|id| id.0).collect::<Vec<_>>(),
            [2, 3, 4],
            "a message may have crashed the client"
        );
    }
}

#[test]
fn repeated_round_undoes_lost_response() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 5);
    let round = |harness: &mut Harness, round, messages_max| {
        harness.pops += 1;
        let (number, now_ms) = (harness.pops, harness.now_ms);
        harness.step(Event::Pop(Pop { round, ..plain_pop(number, stream("s"), messages_max, now_ms) }));
        ids(&harness.outcome(number).unwrap().unwrap())
    };
    assert_eq!(round(&mut harness, 1, 2), [(1, 1), (2, 1)]);
    assert_eq!(round(&mut harness, 2, 2), [(3, 1), (4, 1)]);
    assert_eq!(round(&mut harness, 2, 1), [(3, 1)], "the response was lost");
    assert_eq!(round(&mut harness, 3, 9), [(4, 1), (5, 1)], "though less was asked for the second time");
}

#[test]
fn immediate_delivers_once_after_commit() {
    let mut harness = Harness::with_mode(AckMode::Immediate, 5);
    let pop = harness.start_pop(named("a"), &[], 2, 0);
    assert_eq!(harness.outcome(pop), None, "not before the commit");
    assert_eq!(harness.commit(), [1..3]);
    assert_eq!(ids(&harness.outcome(pop).unwrap().unwrap()), [(1, 1), (2, 1)]);
    assert_eq!(harness.commit(), [3..6], "the next batch is reserved in advance");
    assert_eq!(ids(&harness.pop(named("a"), &[], 2)), [(3, 1), (4, 1)], "at once");
    harness.advance(60_000);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(5, 1)]);
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), []);
}

#[test]
fn immediate_fails_without_quorum() {
    let mut harness = Harness::with_mode(AckMode::Immediate, 5);
    let pop = harness.start_pop(named("a"), &[], 2, 0);
    let (number, _) = harness.commit.take().unwrap();
    harness.step(Event::CommitFailed { number, retry_ms: 100 });
    harness.advance(9_900);
    assert_eq!(harness.outcome(pop), Some(Err(PopRejection::Uncommitted)));
    harness.commit();
    assert_eq!(ids(&harness.pop(named("a"), &[], 9)).len(), 2, "what was reserved for it is still there");
}

#[test]
fn handover_releases_unused_reservations() {
    let mut harness = Harness::with_mode(AckMode::Immediate, 100);
    let pop = harness.start_pop(named("a"), &[], 5, 0);
    harness.commit();
    assert_eq!(harness.outcome(pop).unwrap().unwrap().len(), 5);
    harness.commit();
    assert_eq!(ids(&harness.pop(named("a"), &[], 1)), [(6, 1)]);
    assert!(harness.dispatcher.is_idle(), "reservations do not prevent a release");
    harness.step(Event::Release);
    assert_eq!(harness.released.iter().collect::<Vec<_>>(), [7..16]);
    harness.commit();
    assert!(harness.ended);
}

#[test]
fn seek_waits_until_reservations_are_withdrawn() {
    let mut harness = Harness::with_mode(AckMode::Immediate, 100);
    harness.start_pop(named("a"), &[], 5, 0);
    harness.commit_all();
    harness.step(Event::PrepareSeek { ack: 77, until_ms: harness.now_ms + 5_000 });
    assert_eq!((harness.released.iter().collect::<Vec<_>>(), harness.acked(77)), (vec![6..16], None));
    harness.commit();
    assert_eq!(harness.acked(77), Some(Ok(())));

    let pop = harness.start_pop(named("a"), &[], 5, 0);
    harness.advance(4_999);
    assert!(!harness.ended && harness.commit.is_none(), "nothing is reserved before the seek");
    harness.advance(1);
    assert_eq!(harness.outcome(pop), Some(Err(PopRejection::NotDispatcher)), "the seek has not come");
}

#[test]
fn immediate_unsent_response_is_undone() {
    let mut harness = Harness::with_mode(AckMode::Immediate, 3);
    let pop = harness.start_pop(named("a"), &[], 2, 0);
    harness.commit();
    let deliveries = tokens(&harness.outcome(pop).unwrap().unwrap());
    harness.step(Event::Undelivered { deliveries, expired: Vec::new() });
    assert_eq!(ids(&harness.pop(named("b"), &[], 2)), [(1, 1), (2, 1)]);
}

#[test]
fn late_extension_reclaims_free_message() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 3);
    harness.keys = [(2, 7), (3, 7)].into();
    let delivered = tokens(&harness.pop(stream("a"), &[], 9));
    harness.advance(30_000);
    assert_eq!(harness.extend(&delivered[..1], 5_000), Ok(()));
    let other = harness.pop(named("b"), &[], 1);
    assert_eq!(ids(&other), [(2, 2)], "1 is with its client");
    assert_eq!(harness.extend(&delivered[1..], 5_000), expired(&[0, 1], 2), "the key is another's now");
    harness.advance(5_000);
    harness.nack(&[(delivered[0], None)]).unwrap();
    assert_eq!(
        harness.extend(&delivered[..1], 5_000),
        Ok(()),
        "the nack came after the deadline, and had no effect"
    );
    harness.nack(&[(delivered[0], None)]).unwrap();
    assert_eq!(harness.extend(&delivered[..1], 5_000), expired(&[0], 1));
    assert_eq!(ids(&harness.pop(named("b"), &[], 1)), [(1, 2)]);
}

#[test]
fn retry_delay_keeps_dispatcher_busy() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 1);
    let delivered = tokens(&harness.pop(named("a"), &[], 1));
    harness.nack(&[(delivered[0], Some(600_000))]).unwrap();
    harness.advance(300_000);
    harness.commit_all();
    assert!(!harness.dispatcher.is_idle());
    harness.advance(300_000);
    assert!(harness.dispatcher.is_idle());
}

#[test]
fn reservations_are_bounded() {
    let mut harness = Harness::with_mode(AckMode::Immediate, 9_000);
    for _ in 0..60 {
        let pop = harness.start_pop(named("a"), &[], 100, 0);
        let reserved = harness.pending();
        assert!(reserved <= RESERVED_MAX, "{reserved}");
        harness.commit_all();
        assert!(!harness.outcome(pop).unwrap().unwrap().is_empty());
    }
}

#[test]
fn new_options_apply_to_later_deliveries() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 2);
    let explicit = Policy { ack_mode: AckMode::Explicit, ..Policy::default() };
    harness.pop(named("a"), &[], 1);
    assert!(harness.dispatcher.configure(Policy { ack_deadline_ms: 1_000, ..explicit }));
    harness.pop(named("b"), &[], 1);
    harness.advance(1_000);
    assert_eq!(ids(&harness.pop(named("c"), &[], 9)), [(2, 2)], "1 is still in time");
    assert!(!harness.dispatcher.configure(Policy { ack_mode: AckMode::Immediate, ..explicit }));
}
