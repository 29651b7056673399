//! Tests of handovers and takeovers between dispatchers.

use trunkline_types::limits::HANDED_OUT_MAX;

use super::*;

#[test]
fn a_take_over_starts_from_what_was_committed_and_honors_tokens_until_it_hands_out_again() {
    let mut old = Bench::new(1, &[], 9);
    let given = tokens(&old.pop(named("a"), &[], 4));
    let mut new = Bench::new(2, &[3..4], 9);
    assert_eq!(ids(&new.pop(named("b"), &[], 1)), [(1, 1)], "unacknowledged messages are redelivered");
    let refused = new.ack(&given[..1]);
    assert!(matches!(new.acked(refused), Some(Err(AckRefusal::Expired(_)))), "b has it now");
    assert_eq!(ids(&new.pop(named("a"), &given[1..], 9)), [(5, 1), (6, 1), (7, 1), (8, 1), (9, 1)]);
    new.advance(210);
    assert_eq!(new.commit(), [2..3, 4..5]);
}

#[test]
fn of_two_clients_that_had_a_message_from_the_dispatcher_before_only_one_acknowledges_it() {
    let mut old = Bench::new(1, &[], 1);
    let slow = tokens(&old.pop(named("a"), &[], 1));
    old.advance(31_000);
    let next = tokens(&old.pop(named("b"), &[], 1));
    let mut new = Bench::new(2, &[], 1);
    for (tokens, is_ok) in [(&next, true), (&slow, false), (&next, true)] {
        let ack = new.ack(tokens);
        new.commit_all();
        assert_eq!(new.acked(ack).map(|answer| answer.is_ok()), Some(is_ok), "{tokens:?}");
    }
}

#[test]
fn a_token_of_an_earlier_dispatcher_counts_only_within_its_reach() {
    let mut bench = Bench::new(5, &[], 9);
    let token = |id| {
        KEY.sign_delivery(DeliveryToken {
            check: 7,
            instance: 9,
            generation: Generation(0),
            token: FencingToken(4),
            id,
            attempt: 1,
            signature: 0,
        })
    };
    let far = bench.ack(&[token(1 + DELIVERY_WINDOW_MAX + HANDED_OUT_MAX)]);
    assert!(matches!(bench.acked(far), Some(Err(AckRefusal::Expired(_)))));
    let near = bench.ack(&[token(DELIVERY_WINDOW_MAX + HANDED_OUT_MAX)]);
    bench.commit();
    assert_eq!(bench.acked(near), Some(Ok(())));
}

#[test]
fn a_token_of_a_later_dispatcher_makes_it_ask_whether_it_still_has_the_subscription() {
    let mut bench = Bench::new(1, &[], 9);
    let later = KEY.sign_delivery(DeliveryToken {
        check: 7,
        instance: 9,
        generation: Generation(0),
        token: FencingToken(2),
        id: 1,
        attempt: 1,
        signature: 0,
    });
    let pop = bench.begin(named("a"), &[later], 1, 0);
    bench.outcome(pop);
    let waiting = bench.begin(named("b"), &[], 1, 9_000);
    bench.outcome(waiting);
    let waiting = bench.begin(named("c"), &[], 100, 9_000);
    bench.outcome(waiting);
    let waiting = bench.begin(named("d"), &[], 100, 9_000);
    let (number, _) = bench.commit.take().expect("asked at once");
    bench.step(Event::CommitRefused { number });
    assert!(bench.ended);
    assert_eq!(bench.outcome(waiting), Some(Err(PopRefusal::Elsewhere)));
    let late = bench.begin(named("a"), &[], 1, 0);
    assert_eq!(bench.outcome(late), Some(Err(PopRefusal::Elsewhere)));
}

/// Sends a Pop that requests a handover to its caller.
fn pop_from_afar(bench: &mut Bench, number: u64, echoed: &[DeliveryToken]) {
    bench.step(Event::Pop(Pop {
        number,
        client: named("far"),
        echoed: echoed.iter().map(|&token| token.into()).collect(),
        share: None,
        round: 0,
        messages_max: 1,
        bytes_max: 1,
        wait_until_ms: bench.now_ms,
        deadline_ms: bench.now_ms + 900,
        releases: true,
    }));
}

#[test]
fn a_release_counts_what_is_echoed_commits_it_and_sends_the_caller_on() {
    let mut bench = Bench::new(1, &[], 4);
    let given = tokens(&bench.pop(named("far"), &[], 2));
    let near = tokens(&bench.pop(named("near"), &[], 1));
    pop_from_afar(&mut bench, 77, &given);
    let last = tokens(&bench.outcome(77).unwrap().unwrap());
    assert_eq!(
        last[0].id, 4,
        "no handover while a client holds a message"
    );
    let ack = bench.ack(&near);
    assert_eq!((bench.commit(), bench.acked(ack)), (vec![1..4], Some(Ok(()))));
    let local = bench.begin(named("near"), &[], 9, 5_000);
    pop_from_afar(&mut bench, 78, &last);
    assert_eq!(bench.outcome(78), None);
    assert_eq!(bench.commit(), [4..5], "at once, without waiting for more");
    assert_eq!(bench.outcome(78), Some(Err(PopRefusal::Elsewhere)));
    assert_eq!(bench.outcome(local), Some(Err(PopRefusal::Elsewhere)));
    assert!(bench.ended);
}

#[test]
fn dispatch_does_not_move_during_a_delay_of_which_the_next_dispatcher_would_not_know() {
    let mut bench = Bench::new(1, &[], 1);
    let given = tokens(&bench.pop(named("far"), &[], 1));
    bench.nack(&[(given[0], Some(5_000))]).unwrap();
    pop_from_afar(&mut bench, 77, &[]);
    assert_eq!(bench.outcome(77), Some(Ok(Vec::new())));
    bench.advance(4_999);
    bench.commit_all();
    assert!(!bench.ended);
    bench.advance(1);
    bench.commit_all();
    assert!(bench.ended);
}

#[test]
fn a_release_without_anything_to_commit_is_prompt_and_one_whose_commit_fails_ends_too() {
    let mut bench = Bench::new(1, &[], 0);
    bench.step(Event::Release);
    assert!(bench.ended);
    let mut bench = Bench::new(1, &[], 1);
    let given = tokens(&bench.pop(named("a"), &[], 1));
    let ack = bench.ack(&given);
    bench.step(Event::Release);
    let (number, _) = bench.commit.take().unwrap();
    bench.step(Event::CommitFailed { number, retry_ms: 100 });
    assert_eq!((bench.ended, bench.acked(ack)), (true, Some(Err(AckRefusal::Elsewhere))));
}

#[test]
fn handover_commits_unechoed_attempts() {
    let mut bench = Bench::new(1, &[], 1);
    for attempt in 1..=4 {
        assert_eq!(ids(&bench.pop(named("a"), &[], 1)), [(1, attempt)]);
    }
    bench.step(Event::Release);
    assert_eq!(bench.counts, [(1, Counts { deliveries: 3, nacks: 0 })].into(), "the fourth has not failed");
    bench.commit();
    assert!(bench.ended);
}
