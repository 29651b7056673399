//! Tests of ack responses, their commits and token validation.

use super::*;

#[test]
fn what_no_pop_follows_comes_again_to_anyone_at_the_ack_deadline() {
    let mut bench = Bench::new(1, &[], 2);
    let a = tokens(&bench.pop(named("a"), &[], 1));
    let waiting = bench.begin(named("b"), &[], 9, 60_000);
    assert_eq!(ids(&bench.outcome(waiting).unwrap().unwrap()), [(2, 1)]);
    let waiting = bench.begin(named("c"), &[], 9, 60_000);
    bench.advance(29_999);
    assert_eq!(bench.outcome(waiting), None);
    bench.advance(1);
    assert_eq!(ids(&bench.outcome(waiting).unwrap().unwrap()), [(1, 2), (2, 2)]);
    let refused = bench.ack(&a);
    assert_eq!(bench.acked(refused), Some(Err(AckRefusal::Expired(Expired { indexes: vec![0], id: 1 }))));
    assert_eq!(bench.dispatcher.position(), 0);
}

#[test]
fn a_delivery_that_is_overdue_and_nobody_elses_can_still_be_acknowledged() {
    let mut bench = Bench::new(1, &[], 1);
    let a = tokens(&bench.pop(named("a"), &[], 1));
    bench.advance(31_000);
    assert_eq!(bench.commit(), [], "the commit has only the failed attempt");
    let ack = bench.ack(&a);
    assert_eq!((bench.acked(ack), bench.commit()), (None, vec![1..2]));
    assert_eq!(bench.acked(ack), Some(Ok(())));
    assert_eq!(ids(&bench.pop(named("b"), &[], 1)), []);
}

#[test]
fn what_nobody_waits_for_is_committed_at_common_ticks() {
    for (at_ms, waits_ms) in [(1_000, 200), (1_150, 50), (1_199, 1)] {
        let mut bench = Bench::new(1, &[], 3);
        bench.advance(at_ms - bench.now_ms);
        let given = tokens(&bench.pop(named("a"), &[], 2));
        bench.pop(named("a"), &given, 1);
        bench.advance(waits_ms - 1);
        assert!(bench.commit.is_none(), "acknowledged at {at_ms} ms, and committed before the tick");
        bench.advance(1);
        assert!(bench.commit.is_some(), "acknowledged at {at_ms} ms");
    }
}

#[test]
fn an_ack_answers_after_its_commit_and_again_at_once() {
    let mut bench = Bench::new(1, &[], 3);
    let given = tokens(&bench.pop(named("a"), &[], 3));
    let first = bench.ack(&given[..1]);
    let same = bench.ack(&given[..1]);
    let other = bench.ack(&given[1..2]);
    assert_eq!((bench.acked(first), bench.acked(same), bench.acked(other)), (None, None, None));
    assert_eq!(bench.commit(), [1..2]);
    assert_eq!(
        (bench.acked(first), bench.acked(same), bench.acked(other)),
        (Some(Ok(())), Some(Ok(())), None)
    );
    assert_eq!(bench.commit(), [2..3], "a later ack is in the next commit");
    assert_eq!(bench.acked(other), Some(Ok(())));
    let repeated = bench.ack(&given[..2]);
    assert_eq!(bench.acked(repeated), Some(Ok(())), "acks are idempotent");
}

#[test]
fn an_ack_whose_commit_fails_waits_for_the_next_one_and_then_says_so() {
    let mut bench = Bench::new(1, &[], 3);
    let given = tokens(&bench.pop(named("a"), &[], 3));
    let ack = bench.ack(&given);
    let (number, _) = bench.commit.take().unwrap();
    bench.step(Event::CommitFailed { number, retry_ms: 200 });
    assert!(bench.commit.is_none(), "not before the delay");
    bench.advance(200);
    assert_eq!(bench.commit.as_ref().map(|(_, set)| set.iter().collect()), Some(vec![1..4]));
    bench.advance(9_700);
    assert_eq!(bench.acked(ack), Some(Err(AckRefusal::Uncommitted)));
}

#[test]
fn a_token_of_another_subscription_instance_or_generation_acknowledges_nothing() {
    for change in [
        (|token| token.check = 8) as fn(&mut DeliveryToken),
        |token| token.instance = 8,
        |token| token.generation = Generation(1),
        |token| token.attempt = 2,
        |token| token.id = 3,
    ] {
        let mut bench = Bench::new(1, &[], 3);
        let mut token = tokens(&bench.pop(named("a"), &[], 2))[0];
        change(&mut token);
        let ack = bench.ack(&[KEY.sign_delivery(token)]);
        assert!(matches!(bench.acked(ack), Some(Err(AckRefusal::Expired(_)))), "{token:?}");
        assert_eq!(bench.dispatcher.position(), 0, "{token:?}");
    }
}

#[test]
fn forged_tokens_acknowledge_nothing() {
    let mut bench = Bench::new(2, &[], 4);
    let genuine = tokens(&bench.pop(named("a"), &[], 2))[0];
    let undelivered = DeliveryToken { token: FencingToken(1), id: 3, ..genuine };
    let notice = bench.dispatcher.notice(1..2);
    let forged: [Token; 6] = [
        DeliveryToken { id: 2, ..genuine }.into(),
        undelivered.into(),
        DeliveryToken { token: FencingToken(3), id: 4, ..genuine }.into(),
        TokenKey(0, 0).sign_delivery(undelivered).into(),
        NoticeToken { to: 1 << 40, ..notice }.into(),
        NoticeToken { signature: genuine.signature, ..notice }.into(),
    ];
    bench.step(Event::Ack { ack: 77, tokens: forged.to_vec(), deadline_ms: 9_000 });
    let refused = Expired { indexes: (0..forged.len()).collect(), id: 2 };
    assert_eq!(bench.acked(77), Some(Err(AckRefusal::Expired(refused))));
    assert_eq!(ids(&bench.pop(named("a"), &[], 9)), [(1, 2), (2, 2), (3, 1), (4, 1)]);
}
