//! Tests of long polls and empty responses.

use super::*;

#[test]
fn nothing_to_deliver_is_an_empty_answer_at_the_end_of_the_wait() {
    let mut bench = Bench::new(1, &[], 0);
    assert_eq!(ids(&bench.pop(named("a"), &[], 1)), [], "the first read says that there is nothing");
    let waiting = bench.begin(named("a"), &[], 1, 5_000);
    bench.advance(4_999);
    assert_eq!(bench.outcome(waiting), None);
    bench.advance(1);
    assert_eq!(bench.outcome(waiting), Some(Ok(Vec::new())));
}

#[test]
fn a_waiting_pop_is_answered_by_the_next_message_first_come_first_served() {
    let mut bench = Bench::new(1, &[], 0);
    let a = bench.begin(named("a"), &[], 2, 5_000);
    let b = bench.begin(named("b"), &[], 2, 5_000);
    bench.push(3);
    assert_eq!(ids(&bench.outcome(a).unwrap().unwrap()), [(1, 1), (2, 1)]);
    assert_eq!(ids(&bench.outcome(b).unwrap().unwrap()), [(3, 1)]);
}

#[test]
fn a_client_has_one_pop_at_a_time() {
    let mut bench = Bench::new(1, &[], 0);
    let first = bench.begin(named("a"), &[], 1, 5_000);
    let second = bench.begin(named("a"), &[], 1, 5_000);
    assert_eq!(bench.outcome(first), Some(Err(PopRefusal::Replaced)));
    bench.push(1);
    assert_eq!(bench.outcome(second).unwrap().unwrap().len(), 1);
}

#[test]
fn an_empty_answer_waits_for_nothing_but_a_read_that_began_after_its_pop() {
    let mut bench = Bench::new(1, &[], 1);
    let given = tokens(&bench.pop(named("a"), &[], 1));
    assert_eq!(ids(&bench.pop(named("a"), &given, 1)), [], "at once");
    bench.advance(500);
    bench.last = 2;
    assert_eq!(
        ids(&bench.pop(named("a"), &[], 1)),
        [(2, 1)],
        "a store has it, although the read that waits there has not answered yet"
    );
}

#[test]
fn a_pop_that_waits_is_answered_empty_at_the_end_of_its_wait_and_not_later() {
    let mut bench = Bench::new(1, &[], 1);
    let given = tokens(&bench.pop(named("a"), &[], 1));
    for wait_ms in [1, 40, 60, 1_000, 9_900] {
        let pop = bench.begin(named("a"), &given, 1, wait_ms);
        bench.advance(wait_ms - 1);
        assert_eq!(bench.outcome(pop), None, "{wait_ms}");
        bench.advance(1);
        assert_eq!(bench.outcome(pop), Some(Ok(Vec::new())), "{wait_ms}");
    }
    bench.advance(500);
    let pop = bench.begin(named("a"), &given, 1, 1_000);
    bench.advance(900);
    bench.last = 2;
    bench.advance(100);
    assert_eq!(ids(&bench.outcome(pop).unwrap().unwrap()), [(2, 1)], "the store is checked before an empty response");
}

#[test]
fn a_pop_whose_caller_is_gone_gets_nothing_and_holds_no_place() {
    let mut bench = Bench::new(1, &[], 0);
    let mut pops: Vec<u64> = Vec::new();
    for _ in 0..WAITING_POPS_MAX {
        pops.push(bench.begin(Client::Nameless, &[], 1, 5_000));
    }
    let refused = bench.begin(named("a"), &[], 1, 5_000);
    assert_eq!(bench.outcome(refused), Some(Err(PopRefusal::TooManyWaiting)));
    bench.step(Event::Abandoned { pops: pops.clone() });
    let waiting = bench.begin(named("a"), &[], 9, 5_000);
    bench.push(2);
    assert_eq!(ids(&bench.outcome(waiting).unwrap().unwrap()), [(1, 1), (2, 1)]);
    bench.advance(5_000);
    assert!(pops.into_iter().all(|pop| bench.outcome(pop).is_none()), "cancelled pops get no response");
}
