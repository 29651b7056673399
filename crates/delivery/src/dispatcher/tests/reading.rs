//! Tests of prefetching and of failed reads.

use std::collections::BTreeSet;

use super::*;

#[test]
fn without_a_store_that_answers_a_pop_fails_at_its_deadline() {
    let mut dispatcher: Dispatcher<Message> = Dispatcher::new(lease(1, &[]));
    let mut effects = Vec::new();
    let pop = |number, wait_until_ms| Pop {
        number,
        client: Client::Nameless,
        echoed: Vec::new(),
        share: None,
        round: 0,
        messages_max: 1,
        bytes_max: 1,
        wait_until_ms,
        deadline_ms: 1_000,
        releases: false,
    };
    dispatcher.step(0, Event::Pop(pop(1, 0)), &mut effects);
    let [Effect::Read(wanted)] = effects[..] else { panic!("{effects:?}") };
    effects.clear();
    dispatcher.step(
        5,
        Event::ReadFailed { number: wanted.number, retry_ms: 100, damaged: None },
        &mut effects,
    );
    assert_eq!((effects.as_slice(), dispatcher.wake_at()), (&[][..], Some(105)));
    dispatcher.step(105, Event::Time, &mut effects);
    let [Effect::Read(wanted)] = effects[..] else { panic!("{effects:?}") };
    dispatcher.step(1_000, Event::Time, &mut effects);
    assert_eq!(effects.pop(), Some(Effect::Refuse { pop: 1, why: PopRefusal::Unreadable }));
    let damaged = |read: Wanted| Event::ReadFailed { number: read.number, retry_ms: 9, damaged: Some(1) };
    dispatcher.step(1_001, damaged(wanted), &mut effects);
    dispatcher.step(1_002, Event::Pop(Pop { deadline_ms: 5_000, ..pop(2, 4_000) }), &mut effects);
    assert_eq!(dispatcher.wake_at(), Some(1_010), "it is read again, because it may have been repaired");
    effects.clear();
    dispatcher.step(1_010, Event::Time, &mut effects);
    let [Effect::Read(wanted)] = effects[..] else { panic!("{effects:?}") };
    dispatcher.step(1_011, damaged(wanted), &mut effects);
    assert_eq!(
        effects.pop(),
        Some(Effect::Refuse { pop: 2, why: PopRefusal::Damaged(1) }),
        "DATA_LOSS names the ID"
    );
}

#[test]
fn what_is_not_in_memory_any_more_is_read_again_before_anything_later_is_given() {
    let mut bench = Bench::new(1, &[], 5);
    bench.pop(named("a"), &[], 2);
    bench.dispatcher.shed();
    let again = bench.pop(named("a"), &[], 9);
    assert_eq!(ids(&again), [(1, 2), (2, 2)]);
    assert_eq!(ids(&bench.pop(named("a"), &tokens(&again), 9)), [(3, 1), (4, 1), (5, 1)]);
}

#[test]
fn what_was_shed_is_read_anew_when_somebody_asks_and_not_before() {
    let mut bench = Bench::new(1, &[], 3_000);
    let first = bench.pop(named("a"), &[], 100);
    let mut effects = Vec::new();
    let pop = |number, echoed: &[DeliveryToken]| Pop {
        number,
        client: named("a"),
        echoed: echoed.iter().map(|&token| token.into()).collect(),
        share: None,
        round: 0,
        messages_max: 450,
        bytes_max: 1 << 20,
        wait_until_ms: 1_000,
        deadline_ms: 9_000,
        releases: false,
    };
    bench.dispatcher.step(1_000, Event::Pop(pop(90, &tokens(&first))), &mut effects);
    let Some(Effect::Read(beyond)) = effects.iter().find(|effect| matches!(effect, Effect::Read(_))) else {
        panic!("it reads ahead: {effects:?}")
    };
    let beyond = *beyond;
    bench.dispatcher.shed();
    effects.clear();
    let messages = vec![Message(beyond.from, None)];
    let read =
        Event::Read { number: beyond.number, first_id: beyond.from, messages, more: true, earliest: 1 };
    bench.dispatcher.step(1_000, read, &mut effects);
    assert_eq!((effects.len(), bench.dispatcher.held_bytes()), (0, 0), "the read was superseded");
    bench.dispatcher.step(1_000, Event::Pop(pop(91, &[])), &mut effects);
    let [Effect::Read(wanted)] = effects[..] else { panic!("{effects:?}") };
    assert_eq!((wanted.from, wanted.wait), (101, false), "it reads the unacknowledged messages again");
}

#[test]
fn ahead_is_read_in_large_batches_and_not_at_the_end_of_the_topic() {
    let mut bench = Bench::new(1, &[], 5_000);
    let mut echo = Vec::new();
    let mut reads = BTreeSet::new();
    for _ in 0..5_000 {
        let given = bench.pop(named("a"), &echo, 1);
        assert_eq!(given.len(), 1);
        echo = tokens(&given);
        reads.insert(bench.dispatcher.reading.begun());
        bench.advance(210);
        bench.commit_all();
    }
    assert!(reads.len() <= 12, "{} reads for 5,000 pops", reads.len());
    let begun = bench.dispatcher.reading.begun();
    bench.advance(60_000);
    assert_eq!(
        (bench.dispatcher.reading.begun(), bench.reads.len()),
        (begun, 0),
        "nothing is read while no pop waits"
    );
}

#[test]
fn a_dispatcher_that_nobody_asks_is_idle_and_reads_when_somebody_does() {
    let mut bench = Bench::new(1, &[], 1);
    let given = tokens(&bench.pop(named("a"), &[], 1));
    assert!(!bench.dispatcher.is_idle());
    assert_eq!(ids(&bench.pop(named("a"), &given, 1)), []);
    bench.advance(210);
    bench.commit();
    assert!(bench.dispatcher.is_idle());
    assert_eq!((bench.reads.len(), bench.dispatcher.wake_at()), (0, None));
    bench.last = 2;
    assert_eq!(ids(&bench.pop(named("a"), &[], 1)), [(2, 1)]);
}
