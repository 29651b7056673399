//! Tests of ack mode ON_NEXT_POP, in which a Pop settles the deliveries of the previous one.

use super::*;

#[test]
fn a_client_gets_the_messages_in_order_and_acknowledges_what_it_echoes() {
    let mut bench = Bench::new(1, &[], 5);
    let first = bench.pop(named("a"), &[], 2);
    assert_eq!(ids(&first), [(1, 1), (2, 1)]);
    let second = bench.pop(named("a"), &tokens(&first), 10);
    assert_eq!(ids(&second), [(3, 1), (4, 1), (5, 1)]);
    assert_eq!((bench.dispatcher.position(), bench.dispatcher.outstanding()), (2, 3));
    bench.advance(210);
    assert_eq!(bench.commit(), [1..3], "the commit is asynchronous");
}

#[test]
fn what_a_clients_next_pop_does_not_echo_comes_first_again_in_order() {
    let mut bench = Bench::new(1, &[], 9);
    let first = tokens(&bench.pop(named("a"), &[], 4));
    let second = bench.pop(named("a"), &[first[1]], 4);
    assert_eq!(ids(&second), [(1, 2), (3, 2), (4, 2), (5, 1)]);
    assert_eq!(bench.dispatcher.position(), 0, "I5: message 1 is unacknowledged");
    let third = bench.pop(named("a"), &tokens(&second)[1..], 4);
    assert_eq!(ids(&third), [(1, 3), (6, 1), (7, 1), (8, 1)]);
}

#[test]
fn a_lost_reply_loses_nothing_and_the_old_token_of_the_same_client_still_counts() {
    let mut bench = Bench::new(1, &[], 3);
    let lost = bench.pop(named("a"), &[], 1);
    let again = bench.pop(named("a"), &[], 1);
    assert_eq!(ids(&again), [(1, 2)]);
    assert_eq!(ids(&bench.pop(named("a"), &tokens(&lost), 1)), [(2, 1)]);
}

#[test]
fn clients_of_one_consumer_compete_and_never_acknowledge_for_each_other() {
    let mut bench = Bench::new(1, &[], 6);
    let a = bench.pop(named("a"), &[], 2);
    let b = bench.pop(named("b"), &[], 2);
    assert_eq!((ids(&a), ids(&b)), (vec![(1, 1), (2, 1)], vec![(3, 1), (4, 1)]));
    assert_eq!(ids(&bench.pop(named("b"), &tokens(&b), 2)), [(5, 1), (6, 1)]);
    assert_eq!(bench.dispatcher.position(), 0, "a is slow, and its messages hold the position");
    bench.advance(210);
    assert_eq!(bench.commit(), [3..5], "an exact set, never a high-water mark");
}

#[test]
fn the_bare_form_acknowledges_what_the_bare_form_was_last_given() {
    let mut bench = Bench::new(1, &[], 6);
    let named_has = bench.pop(named("a"), &[], 1);
    assert_eq!(ids(&bench.pop(Client::Bare, &[], 2)), [(2, 1), (3, 1)]);
    assert_eq!(ids(&bench.pop(Client::Bare, &[], 2)), [(4, 1), (5, 1)]);
    assert_eq!(bench.dispatcher.position(), 0, "the named client still holds message 1");
    bench.pop(named("a"), &tokens(&named_has), 1);
    assert_eq!(bench.dispatcher.position(), 3);
}

#[test]
fn tokens_without_a_client_id_acknowledge_exactly_what_they_name() {
    let mut bench = Bench::new(1, &[], 6);
    let first = bench.pop(Client::Bare, &[], 2);
    let second = bench.pop(Client::Nameless, &tokens(&first)[..1], 2);
    assert_eq!(ids(&second), [(3, 1), (4, 1)]);
    assert_eq!(bench.dispatcher.position(), 1, "2 was not named");
    bench.advance(30_000);
    let again = bench.pop(Client::Nameless, &[], 9);
    assert_eq!(ids(&again), [(2, 2), (3, 2), (4, 2), (5, 1), (6, 1)]);
}

#[test]
fn an_answer_that_could_not_be_given_goes_to_the_next_who_asks() {
    let mut bench = Bench::new(1, &[], 3);
    let deliveries = tokens(&bench.pop(named("gone"), &[], 2));
    bench.step(Event::TakenBack { deliveries, expired: Vec::new() });
    assert_eq!(ids(&bench.pop(named("b"), &[], 3)), [(1, 1), (2, 1), (3, 1)]);
}

#[test]
fn what_a_client_has_stays_its_own_when_a_later_answer_could_not_be_given() {
    let mut bench = Bench::new(1, &[], 3);
    let first = tokens(&bench.pop(named("a"), &[], 1));
    let second = tokens(&bench.pop(named("a"), &[], 2));
    assert_eq!(second.iter().map(|token| (token.id, token.attempt)).collect::<Vec<_>>(), [(1, 2), (2, 1)]);
    bench.step(Event::TakenBack { deliveries: second, expired: Vec::new() });
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [(2, 1), (3, 1)], "a has 1, as far as is known");
    bench.pop(named("a"), &first, 1);
    assert_eq!(bench.dispatcher.position(), 1);
}
