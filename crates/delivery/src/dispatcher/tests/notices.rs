//! Tests of expired ranges.

use super::*;

#[test]
fn an_expired_range_is_told_until_somebody_has_acknowledged_it() {
    let mut bench = Bench::new(1, &[], 0);
    let told = |bench: &mut Bench| {
        let Some(Effect::Deliver { pop, deliveries, expired }) = bench.effects.pop() else {
            panic!("not answered")
        };
        (pop, deliveries, expired)
    };
    let ranges = |expired: &[NoticeToken]| expired.iter().map(|one| one.from..one.to).collect::<Vec<_>>();
    let waiting = bench.begin(named("a"), &[], 9, 5_000);
    let wanted = bench.reads.pop().unwrap();
    let messages = vec![Message(4, None), Message(5, None)];
    bench.step(Event::Read { number: wanted.number, first_id: 4, messages, more: false, earliest: 4 });
    let (pop, deliveries, expired) = told(&mut bench);
    assert_eq!((pop, ids(&deliveries)), (waiting, vec![(4, 1), (5, 1)]));
    assert_eq!(ranges(&expired), [1..4]);
    bench.advance(210);
    assert_eq!((bench.dispatcher.position(), &bench.commit), (0, &None), "no client has acknowledged the range");
    bench.step(Event::TakenBack { deliveries: tokens(&deliveries), expired });
    let waiting = bench.begin(named("b"), &[], 1, 5_000);
    let (pop, deliveries, expired) = told(&mut bench);
    assert_eq!((pop, ids(&deliveries), ranges(&expired)), (waiting, vec![(4, 1)], vec![1..4]), "to the next");
    let waiting = bench.begin(named("c"), &[], 1, 5_000);
    let (pop, deliveries, others) = told(&mut bench);
    assert_eq!((pop, ids(&deliveries), others), (waiting, vec![(5, 1)], vec![]), "b holds the range");
    bench.begin(named("b"), &[], 1, 5_000);
    assert_eq!(ranges(&told(&mut bench).2), [1..4], "the answer may be lost");
    bench.pops += 1;
    let (ack, deadline_ms) = (bench.pops, bench.now_ms + 9_000);
    bench.step(Event::Ack { ack, tokens: vec![expired[0].into()], deadline_ms });
    assert_eq!((bench.dispatcher.position(), bench.commit()), (3, vec![1..4]));
    assert_eq!(bench.acked(ack), Some(Ok(())));
}

#[test]
fn what_is_expired_holds_up_nothing_while_nobody_has_acknowledged_it() {
    let mut bench = Bench::new(1, &[], 0);
    bench.begin(named("a"), &[], 9, 5_000);
    let wanted = bench.reads.pop().unwrap();
    let first_id = 2 * DELIVERY_WINDOW_MAX;
    let messages = vec![Message(first_id, None)];
    bench.step(Event::Read { number: wanted.number, first_id, messages, more: false, earliest: first_id });
    let Some(Effect::Deliver { deliveries, expired, .. }) = bench.effects.pop() else { panic!("no answer") };
    assert_eq!((ids(&deliveries), expired[0].to), (vec![(first_id, 1)], first_id));
}

/// Pops one message, and returns the delivered IDs and the expired IDs.
fn given_and_told(bench: &mut Bench, client: &str) -> (Vec<u64>, Vec<u64>) {
    bench.begin(named(client), &[], 1, 5_000);
    bench.advance(100);
    let Some(Effect::Deliver { deliveries, expired, .. }) = bench.effects.pop() else { panic!("no answer") };
    let given = deliveries.iter().map(|handed| handed.token.id).collect();
    (given, expired.iter().flat_map(|notice| notice.from..notice.to).collect())
}

#[test]
fn a_lost_message_is_told_at_its_place_and_those_around_it_are_delivered() {
    let mut bench = Bench { lost: Some(3), ..Bench::new(1, &[], 4) };
    let answers = ["a", "b", "c", "d"].map(|client| given_and_told(&mut bench, client));
    assert_eq!(answers, [(vec![1], vec![]), (vec![2], vec![]), (vec![], vec![3]), (vec![4], vec![])]);
}

#[test]
fn a_message_that_is_lost_before_it_comes_again_is_told_instead() {
    let mut bench = Bench::new(1, &[], 1);
    assert_eq!(given_and_told(&mut bench, "a"), (vec![1], vec![]));
    bench.lost = Some(1);
    bench.dispatcher.shed();
    assert_eq!(given_and_told(&mut bench, "a"), (vec![], vec![1]));
    assert_eq!((bench.dispatcher.outstanding(), bench.dispatcher.position()), (0, 0));
}

#[test]
fn expiry_removes_messages_that_wait() {
    let mut bench = Bench::new(1, &[], 3);
    bench.keys = [(1, 7), (2, 7)].into();
    let delayed = tokens(&bench.pop(named("a"), &[], 1));
    bench.nack(&[(delayed[0], Some(3_600_000))]).unwrap();
    let held = tokens(&bench.pop(named("b"), &[], 9));
    bench.step(Event::Trimmed { earliest: 4 });
    assert_eq!(given_and_told(&mut bench, "a"), (vec![], vec![1, 2]));
    let ack = bench.ack(&held);
    bench.commit_all();
    assert_eq!(bench.acked(ack), Some(Ok(())), "a client can finish message 3");
}

#[test]
fn expiry_keeps_a_reservation_in_flight() {
    let policy = Policy { ack_mode: AckMode::Immediate, ..lease(1, &[]).policy };
    let mut bench = Bench::with(Lease { policy, ..lease(1, &[]) }, 2);
    bench.begin(named("a"), &[], 1, 0);
    bench.step(Event::Trimmed { earliest: 2 });
    bench.commit_all();
    let pop = bench.begin(named("b"), &[], 1, 0);
    bench.commit_all();
    assert_eq!(ids(&bench.outcome(pop).unwrap().unwrap()), [(2, 1)]);
}
