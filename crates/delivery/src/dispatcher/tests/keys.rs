//! Tests of per-key ordering and key shards.

use super::*;

/// Returns a harness whose messages 1, 2, ... have these keys. 0 means no key.
fn keyed(keys: &[Key], mode: AckMode) -> Bench {
    let policy = Policy { ack_mode: mode, ..lease(1, &[]).policy };
    let mut bench = Bench::with(Lease { policy, ..lease(1, &[]) }, keys.len() as u64);
    bench.keys = (1..).zip(keys.iter().copied()).filter(|(_, key)| *key > 0).collect();
    bench
}

fn shared(bench: &mut Bench, client: &str, member: u32, messages_max: u64) -> Vec<Handed<Message>> {
    bench.pops += 1;
    let (number, now_ms) = (bench.pops, bench.now_ms);
    bench.step(Event::Pop(Pop {
        number,
        client: named(client),
        echoed: Vec::new(),
        share: Some(Share { member, members: 2 }),
        round: 0,
        messages_max,
        bytes_max: 1 << 20,
        wait_until_ms: now_ms,
        deadline_ms: now_ms + 9_900,
        releases: false,
    }));
    bench.outcome(number).expect("answered at once").expect("not refused")
}

#[test]
fn a_key_that_one_client_has_is_passed_over_for_others_and_goes_on_when_it_is_acknowledged() {
    let mut bench = keyed(&[1, 1, 2, 0, 1, 2], AckMode::Explicit);
    let a = bench.pop(named("a"), &[], 2);
    assert_eq!(ids(&a), [(1, 1), (2, 1)], "one answer may bring several of a key");
    let b = bench.pop(named("b"), &[], 9);
    assert_eq!(ids(&b), [(3, 1), (4, 1), (6, 1)], "5 is of the key that a has");
    bench.ack(&tokens(&a)[..1]);
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [], "a still has 2");
    bench.ack(&tokens(&a)[1..]);
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [(5, 1)]);
}

#[test]
fn of_a_key_whose_answer_may_be_lost_nothing_later_comes_before_it() {
    let mut bench = keyed(&[1, 2, 1, 0, 1], AckMode::Explicit);
    assert_eq!(ids(&bench.pop(named("a"), &[], 1)), [(1, 1)], "lost");
    bench.advance(20_000);
    assert_eq!(ids(&bench.pop(named("a"), &[], 9)), [(2, 1), (4, 1)]);
    bench.advance(9_999);
    assert_eq!(ids(&bench.pop(named("a"), &[], 9)), []);
    bench.advance(1);
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [(1, 2), (3, 1), (5, 1)]);
}

#[test]
fn a_stream_gets_more_of_a_key_that_it_has() {
    let mut bench = keyed(&[1, 1, 1], AckMode::Explicit);
    let stream = Client::Stream("s".into());
    assert_eq!(ids(&bench.pop(stream.clone(), &[], 1)), [(1, 1)]);
    assert_eq!(ids(&bench.pop(stream.clone(), &[], 1)), [(2, 1)]);
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), []);
    assert_eq!(ids(&bench.pop(stream, &[], 1)), [(3, 1)]);
}

#[test]
fn what_a_client_has_of_a_key_stays_its_own_while_a_lower_one_is_to_come_again() {
    let mut bench = keyed(&[1, 2, 1, 2, 1], AckMode::Explicit);
    let a = tokens(&bench.pop(named("a"), &[], 3));
    assert_eq!(a.iter().map(|token| token.id).collect::<Vec<_>>(), [1, 2, 3]);
    bench.nack(&[(a[0], Some(5_000))]).unwrap();
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [], "both keys are with a");
    bench.ack(&a[1..2]);
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [(4, 1)], "another key goes on");
    bench.advance(10_000);
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [], "a works on 3 until its own deadline");
    let ack = bench.ack(&a[2..]);
    bench.commit_all();
    assert_eq!(bench.acked(ack), Some(Ok(())), "and so can acknowledge it");
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [(1, 2), (5, 1)]);
}

#[test]
fn a_stream_that_has_later_ones_of_a_key_gets_the_lower_one_again_itself() {
    let mut bench = keyed(&[1, 1, 1], AckMode::Explicit);
    let stream = Client::Stream("s".into());
    bench.pop(stream.clone(), &[], 1);
    bench.advance(10_000);
    bench.pop(stream.clone(), &[], 1);
    bench.advance(20_000);
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [], "the deadline of 1 has passed, that of 2 has not");
    assert_eq!(ids(&bench.pop(stream, &[], 1)), [(1, 2)]);
    bench.advance(30_000);
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [(1, 3), (2, 2), (3, 1)]);
}

#[test]
fn a_nacked_key_waits_with_what_its_client_lets_go_of() {
    let mut bench = keyed(&[1, 1, 0], AckMode::OnNextPop);
    let a = tokens(&bench.pop(named("a"), &[], 2));
    bench.nack(&[(a[0], Some(5_000))]).unwrap();
    assert_eq!(ids(&bench.pop(named("a"), &[], 9)), [(3, 1)], "2 is unacknowledged, and waits behind 1");
    bench.advance(5_000);
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [(1, 2), (2, 2)]);
}

#[test]
fn a_waiting_pop_gets_a_key_as_soon_as_its_client_is_gone() {
    let mut bench = keyed(&[1, 1], AckMode::OnNextPop);
    let stream = Client::Stream("s".into());
    assert_eq!(ids(&bench.pop(stream.clone(), &[], 1)), [(1, 1)]);
    let waiting = bench.begin(named("b"), &[], 9, 5_000);
    assert_eq!(bench.outcome(waiting), None);
    bench.step(Event::Left { client: stream });
    assert_eq!(ids(&bench.outcome(waiting).unwrap().unwrap()), [(1, 2), (2, 1)]);
}

#[test]
fn a_nameless_client_is_never_the_same_twice() {
    let mut bench = keyed(&[1, 1, 1, 0], AckMode::Explicit);
    assert_eq!(ids(&bench.pop(Client::Nameless, &[], 2)), [(1, 1), (2, 1)]);
    assert_eq!(ids(&bench.pop(Client::Nameless, &[], 9)), [(4, 1)]);
}

#[test]
fn a_slow_key_holds_up_itself_up_to_the_window() {
    let last = DELIVERY_WINDOW_MAX + 5_000;
    let keys: Vec<Key> = (1..=last).map(|id| if id % 2 == 1 { 7 } else { 100 + id }).collect();
    let mut bench = keyed(&keys, AckMode::Explicit);
    assert_eq!(ids(&bench.pop(named("slow"), &[], 1)), [(1, 1)]);
    let mut got = 0;
    loop {
        let given = bench.pop(named("fast"), &[], 500);
        if given.is_empty() {
            break;
        }
        got += given.len() as u64;
        assert!(given.iter().all(|handed| handed.token.id % 2 == 0));
        bench.ack(&tokens(&given));
        bench.commit_all();
    }
    assert_eq!(got, DELIVERY_WINDOW_MAX / 2, "every other key, until the window is full");
    let held = bench.dispatcher.outstanding.pending_len() as u64;
    assert_eq!(held, DELIVERY_WINDOW_MAX / 2 - 1);
    assert!(bench.dispatcher.held_bytes() <= trunkline_types::limits::HELD_BYTES_MAX);
}

#[test]
fn a_member_gets_the_keys_of_its_share_and_what_has_none() {
    let mut bench = keyed(&[2, 3, 0, 2, 5, 4], AckMode::Explicit);
    assert_eq!(ids(&shared(&mut bench, "odd", 1, 2)), [(2, 1), (3, 1)]);
    assert_eq!(ids(&shared(&mut bench, "even", 0, 9)), [(1, 1), (4, 1), (6, 1)]);
    assert_eq!(ids(&shared(&mut bench, "odd", 1, 9)), [(5, 1)]);
}

#[test]
fn in_on_next_pop_what_is_not_echoed_comes_first_again_with_its_key() {
    let mut bench = keyed(&[1, 1, 2], AckMode::OnNextPop);
    let a = tokens(&bench.pop(named("a"), &[], 2));
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [(3, 1)]);
    assert_eq!(ids(&bench.pop(named("a"), &a[1..], 9)), [(1, 2)]);
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [(3, 2)]);
}
