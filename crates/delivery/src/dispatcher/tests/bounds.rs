//! Tests of the limits on uncommitted deliveries, on the delivery window and on response size.

use trunkline_types::limits::HANDED_OUT_COMMIT_AT;

use super::*;

#[test]
fn from_five_hundred_handed_out_it_confirms_and_at_a_thousand_a_pop_waits() {
    let mut bench = Bench::new(1, &[], 3_000);
    bench.pop(named("a"), &[], HANDED_OUT_COMMIT_AT - 1);
    assert!(bench.commit.is_none());
    assert_eq!(bench.pop(named("b"), &[], 600).len(), 501, "deliveries stop at 1,000");
    assert_eq!(
        bench.commit.as_ref().map(|(_, set)| set.is_empty()),
        Some(true),
        "only the token is confirmed"
    );
    let starved = bench.begin(named("c"), &[], 1, 0);
    bench.advance(9_899);
    assert_eq!(bench.outcome(starved), None, "within its deadline, not its wait");
    bench.advance(1);
    assert_eq!(bench.outcome(starved), Some(Err(PopRefusal::Uncommitted)));
    let served = bench.begin(named("c"), &[], 1, 0);
    bench.commit();
    assert_eq!(bench.outcome(served).unwrap().unwrap().len(), 1);
}

#[test]
fn what_was_handed_out_while_a_commit_was_under_way_still_counts() {
    let mut bench = Bench::new(1, &[], 3_000);
    bench.pop(named("a"), &[], 500);
    bench.pop(named("b"), &[], 400);
    bench.commit();
    assert_eq!(bench.pop(named("c"), &[], 1_000).len(), 600, "400 of them came after the commit began");
}

#[test]
fn beyond_the_window_only_redeliveries_are_handed_out() {
    let mut bench = Bench::new(1, &[], 30_000);
    let first = bench.pop(named("slow"), &[], 1);
    let mut echo = Vec::new();
    let mut delivered = 1;
    for _ in 0..40 {
        let given = bench.pop(named("fast"), &echo, 900);
        delivered += given.len() as u64;
        echo = tokens(&given);
        bench.advance(210);
        bench.commit_all();
    }
    assert_eq!(delivered, DELIVERY_WINDOW_MAX, "the highest is below 1 + the window");
    assert_eq!(ids(&bench.pop(named("other"), &[], 5)), [], "beyond the window there is nothing");
    assert_eq!(ids(&bench.pop(named("slow"), &[], 5)), [(1, 2)]);
    let free = bench.pop(named("slow"), &tokens(&first), 1);
    assert_eq!(ids(&free), [(DELIVERY_WINDOW_MAX + 1, 1)]);
}

#[test]
fn the_first_message_comes_whatever_its_size() {
    let mut bench = Bench::new(1, &[], 9);
    for (bytes_max, expected) in [(1, 1), (250, 2), (300, 3)] {
        bench.pops += 1;
        let (number, now_ms) = (bench.pops, bench.now_ms);
        bench.step(Event::Pop(Pop {
            number,
            client: Client::Nameless,
            echoed: Vec::new(),
            share: None,
            round: 0,
            messages_max: 10,
            bytes_max,
            wait_until_ms: now_ms,
            deadline_ms: now_ms + 1_000,
            releases: false,
        }));
        assert_eq!(bench.outcome(number).unwrap().unwrap().len(), expected);
    }
}
