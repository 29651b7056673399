//! Tests of ack responses, their commits and token validation.

use super::*;

#[test]
fn redelivers_at_ack_deadline() {
    let mut harness = Harness::new(1, &[], 2);
    let a = tokens(&harness.pop(named("a"), &[], 1));
    let waiting = harness.start_pop(named("b"), &[], 9, 60_000);
    assert_eq!(ids(&harness.outcome(waiting).unwrap().unwrap()), [(2, 1)]);
    let waiting = harness.start_pop(named("c"), &[], 9, 60_000);
    harness.advance(29_999);
    assert_eq!(harness.outcome(waiting), None);
    harness.advance(1);
    assert_eq!(ids(&harness.outcome(waiting).unwrap().unwrap()), [(1, 2), (2, 2)]);
    let rejected = harness.ack(&a);
    assert_eq!(
        harness.acked(rejected),
        Some(Err(AckRejection::Expired(ExpiredTokens { indexes: vec![0], id: MessageId(1) })))
    );
    assert_eq!(harness.dispatcher.position().0, 0);
}

#[test]
fn accepts_late_ack_before_redelivery() {
    let mut harness = Harness::new(1, &[], 1);
    let a = tokens(&harness.pop(named("a"), &[], 1));
    harness.advance(31_000);
    assert_eq!(harness.commit(), [], "the commit has only the failed attempt");
    let ack = harness.ack(&a);
    assert_eq!((harness.acked(ack), harness.commit()), (None, vec![1..2]));
    assert_eq!(harness.acked(ack), Some(Ok(())));
    assert_eq!(ids(&harness.pop(named("b"), &[], 1)), []);
}

#[test]
fn implicit_acks_commit_at_interval() {
    for (at_ms, waits_ms) in [(1_000, 200), (1_150, 50), (1_199, 1)] {
        let mut harness = Harness::new(1, &[], 3);
        harness.advance(at_ms - harness.now_ms);
        let delivered = tokens(&harness.pop(named("a"), &[], 2));
        harness.pop(named("a"), &delivered, 1);
        harness.advance(waits_ms - 1);
        assert!(harness.commit.is_none(), "acknowledged at {at_ms} ms, and committed before the tick");
        harness.advance(1);
        assert!(harness.commit.is_some(), "acknowledged at {at_ms} ms");
    }
}

#[test]
fn ack_responds_after_commit() {
    let mut harness = Harness::new(1, &[], 3);
    let delivered = tokens(&harness.pop(named("a"), &[], 3));
    let first = harness.ack(&delivered[..1]);
    let same = harness.ack(&delivered[..1]);
    let other = harness.ack(&delivered[1..2]);
    assert_eq!((harness.acked(first), harness.acked(same), harness.acked(other)), (None, None, None));
    assert_eq!(harness.commit(), [1..2]);
    assert_eq!(
        (harness.acked(first), harness.acked(same), harness.acked(other)),
        (Some(Ok(())), Some(Ok(())), None)
    );
    assert_eq!(harness.commit(), [2..3], "a later ack is in the next commit");
    assert_eq!(harness.acked(other), Some(Ok(())));
    let repeated = harness.ack(&delivered[..2]);
    assert_eq!(harness.acked(repeated), Some(Ok(())), "acks are idempotent");
}

#[test]
fn ack_times_out_without_commit() {
    let mut harness = Harness::new(1, &[], 3);
    let delivered = tokens(&harness.pop(named("a"), &[], 3));
    let ack = harness.ack(&delivered);
    let (number, _) = harness.commit.take().unwrap();
    harness.step(Event::CommitFailed { number, retry_ms: 200 });
    assert!(harness.commit.is_none(), "not before the delay");
    harness.advance(200);
    assert_eq!(harness.commit.as_ref().map(|(_, set)| set.iter().collect()), Some(vec![1..4]));
    harness.advance(9_700);
    assert_eq!(harness.acked(ack), Some(Err(AckRejection::Uncommitted)));
}

#[test]
fn rejects_tokens_of_other_deliveries() {
    for change in [
        (|token| token.check = 8) as fn(&mut DeliveryToken),
        |token| token.instance = 8,
        |token| token.generation = Generation(1),
        |token| token.attempt = 2,
        |token| token.id = MessageId(3),
    ] {
        let mut harness = Harness::new(1, &[], 3);
        let mut token = tokens(&harness.pop(named("a"), &[], 2))[0];
        change(&mut token);
        let ack = harness.ack(&[KEY.sign_delivery(token)]);
        assert!(matches!(harness.acked(ack), Some(Err(AckRejection::Expired(_)))), "{token:?}");
        assert_eq!(harness.dispatcher.position().0, 0, "{token:?}");
    }
}

#[test]
fn forged_tokens_acknowledge_nothing() {
    let mut harness = Harness::new(2, &[], 4);
    let genuine = tokens(&harness.pop(named("a"), &[], 2))[0];
    let undelivered = DeliveryToken { fencing_token: FencingToken(1), id: MessageId(3), ..genuine };
    let range_token = harness.signer().expired_range(MessageId::range(1..2));
    let forged: [Token; 6] = [
        DeliveryToken { id: MessageId(2), ..genuine }.into(),
        undelivered.into(),
        DeliveryToken { fencing_token: FencingToken(3), id: MessageId(4), ..genuine }.into(),
        TokenKey(0, 0).sign_delivery(undelivered).into(),
        ExpiredRangeToken { to: MessageId(1 << 40), ..range_token }.into(),
        ExpiredRangeToken { signature: genuine.signature, ..range_token }.into(),
    ];
    harness.step(Event::Ack { ack: 77, tokens: forged.to_vec(), deadline_ms: 9_000 });
    let rejected = ExpiredTokens { indexes: (0..forged.len()).collect(), id: MessageId(2) };
    assert_eq!(harness.acked(77), Some(Err(AckRejection::Expired(rejected))));
    assert_eq!(ids(&harness.pop(named("a"), &[], 9)), [(1, 2), (2, 2), (3, 1), (4, 1)]);
}
