//! Tests of prefetching and of failed reads.

use std::collections::BTreeSet;

use trunkline_types::limits::READ_AHEAD_MESSAGES_MAX;

use super::*;

#[test]
fn pop_fails_without_readable_store() {
    let mut dispatcher: Dispatcher<Message> = Dispatcher::new(ownership(1, &[]));
    let mut effects = Vec::new();
    let pop = |number, wait_until_ms| Pop {
        bytes_max: 1,
        deadline_ms: 1_000,
        ..plain_pop(number, Client::TokensOnly, 1, wait_until_ms)
    };
    dispatcher.step(0, Event::Pop(pop(1, 0)), &mut effects);
    let [Effect::Read(request)] = effects[..] else { panic!("{effects:?}") };
    effects.clear();
    dispatcher.step(
        5,
        Event::ReadFailed { number: request.number, retry_ms: 100, corrupt_id: None },
        &mut effects,
    );
    assert_eq!((effects.as_slice(), dispatcher.wake_at()), (&[][..], Some(105)));
    dispatcher.step(105, Event::Time, &mut effects);
    let [Effect::Read(request)] = effects[..] else { panic!("{effects:?}") };
    dispatcher.step(1_000, Event::Time, &mut effects);
    assert_eq!(effects.pop(), Some(Effect::PopRejected { pop: 1, reason: PopRejection::Unreadable }));
    let corrupt = |read: StoreRead| Event::ReadFailed {
        number: read.number,
        retry_ms: 9,
        corrupt_id: Some(MessageId(1)),
    };
    dispatcher.step(1_001, corrupt(request), &mut effects);
    dispatcher.step(1_002, Event::Pop(Pop { deadline_ms: 5_000, ..pop(2, 4_000) }), &mut effects);
    assert_eq!(dispatcher.wake_at(), Some(1_010), "it is read again, because it may have been repaired");
    effects.clear();
    dispatcher.step(1_010, Event::Time, &mut effects);
    let [Effect::Read(request)] = effects[..] else { panic!("{effects:?}") };
    dispatcher.step(1_011, corrupt(request), &mut effects);
    assert_eq!(
        effects.pop(),
        Some(Effect::PopRejected { pop: 2, reason: PopRejection::Corrupt(MessageId(1)) }),
        "DATA_LOSS names the ID"
    );
}

#[test]
fn pop_that_waits_until_its_deadline_leaves_the_store_time_to_confirm() {
    for (deadline_ms, check_at_ms) in [(9_900, 8_900), (10_500, 9_500), (20_000, 9_850)] {
        let mut harness = Harness::new(1, &[], 0);
        harness.step(Event::Pop(Pop { deadline_ms, ..plain_pop(1, named("a"), 10, 9_900) }));
        assert_eq!(harness.dispatcher.wake_at(), Some(check_at_ms), "{deadline_ms}");
    }
}

#[test]
fn evicted_messages_are_refetched_first() {
    let mut harness = Harness::new(1, &[], 5);
    harness.pop(named("a"), &[], 2);
    harness.dispatcher.evict();
    let again = harness.pop(named("a"), &[], 9);
    assert_eq!(ids(&again), [(1, 2), (2, 2)]);
    assert_eq!(ids(&harness.pop(named("a"), &tokens(&again), 9)), [(3, 1), (4, 1), (5, 1)]);
}

#[test]
fn refetches_only_on_demand() {
    let mut harness = Harness::new(1, &[], 0);
    let waiting = harness.start_pop(named("a"), &[], 100, 1_000);
    let StoreRead { number, from: first_id, .. } = harness.reads.remove(0);
    let messages = (1..=READ_AHEAD_MESSAGES_MAX / 2 + 500).map(|id| harness.message(id)).collect();
    harness.step(Event::Read { number, first_id, messages, has_more: true, earliest: MessageId(1) });
    let first = harness.outcome(waiting).unwrap().unwrap();
    let mut effects = Vec::new();
    let pop = |number, acked_tokens: &[DeliveryToken]| Pop {
        acked_tokens: acked_tokens.iter().map(|&token| token.into()).collect(),
        deadline_ms: 9_000,
        ..plain_pop(number, named("a"), 450, 1_000)
    };
    harness.dispatcher.step(1_000, Event::Pop(pop(90, &tokens(&first))), &mut effects);
    let Some(Effect::Read(beyond)) = effects.iter().find(|effect| matches!(effect, Effect::Read(_))) else {
        panic!("it reads ahead: {effects:?}")
    };
    let beyond = *beyond;
    harness.dispatcher.evict();
    effects.clear();
    let messages = vec![Message(beyond.from.0, None, None, false, None)];
    let read = read_result(beyond, messages, true);
    harness.dispatcher.step(1_000, read, &mut effects);
    assert_eq!((effects.len(), harness.dispatcher.cached_bytes()), (0, 0), "the read was superseded");
    harness.dispatcher.step(1_000, Event::Pop(pop(91, &[])), &mut effects);
    let [Effect::Read(request)] = effects[..] else { panic!("{effects:?}") };
    assert_eq!((request.from.0, request.wait), (101, false), "it reads the unacknowledged messages again");
}

#[test]
fn prefetches_in_large_batches() {
    let mut harness = Harness::new(1, &[], 50_000);
    let mut previous = Vec::new();
    let mut reads = BTreeSet::new();
    for _ in 0..5_000 {
        let delivered = harness.pop(named("a"), &previous, 10);
        assert_eq!(delivered.len(), 10);
        previous = tokens(&delivered);
        reads.insert(harness.reads_started());
        harness.advance(210);
        harness.commit_all();
    }
    assert!(reads.len() <= 12, "{} reads for 5,000 pops", reads.len());
    let started = harness.reads_started();
    harness.advance(60_000);
    assert_eq!(
        (harness.reads_started(), harness.reads.len()),
        (started, 0),
        "nothing is read while no pop waits"
    );
}

#[test]
fn idle_dispatcher_reads_on_demand() {
    let mut harness = Harness::new(1, &[], 1);
    let delivered = tokens(&harness.pop(named("a"), &[], 1));
    assert!(!harness.dispatcher.is_idle());
    assert_eq!(ids(&harness.pop(named("a"), &delivered, 1)), []);
    harness.advance(210);
    harness.commit();
    assert!(harness.dispatcher.is_idle());
    assert_eq!((harness.reads.len(), harness.dispatcher.wake_at()), (0, None));
    harness.last = 2;
    assert_eq!(ids(&harness.pop(named("a"), &[], 1)), [(2, 1)]);
}

#[test]
fn pop_does_not_repeat_the_prefetch_of_a_backlog() {
    let mut harness = Harness::new(1, &[], 0);
    harness.start_pop(Client::TokensOnly, &[], 1, 1_000);
    let StoreRead { number, from: first_id, .. } = harness.reads.remove(0);
    let messages = vec![harness.message(1)];
    let read = Event::Read { number, first_id, messages, has_more: true, earliest: MessageId(1) };
    // The harness does not see this prefetch, so it stays in flight.
    harness.dispatcher.step(harness.now_ms, read, &mut Vec::new());
    assert_eq!(harness.reads_started(), 2);
    harness.start_pop(Client::TokensOnly, &[], 1, 0);
    assert_eq!(harness.reads_started(), 2);
}
