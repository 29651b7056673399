//! Tests of dead-lettering and of which failures count as attempts.

use super::*;

fn bench(counts: &[(u64, u32)], last: u64) -> Bench {
    let policy = Policy { ack_mode: AckMode::Explicit, attempts_max: Some(3), ..lease(1, &[]).policy };
    let count = |&(id, deliveries): &(u64, u32)| (id, Counts { deliveries, nacks: 1 });
    Bench::with(Lease { policy, counts: counts.iter().map(count).collect(), ..lease(1, &[]) }, last)
}

impl Bench {
    /// Completes all commits, and returns the dead letters that the dispatcher then pushes.
    fn dead(&mut self) -> Vec<(u64, Counts)> {
        self.commit_all();
        let is_move = |effect: &mut Effect<Message>| matches!(effect, Effect::Move(_));
        let moves = self.effects.extract_if(.., is_move);
        moves
            .map(
                |effect| {
                    if let Effect::Move(dead) = effect { (dead.id, dead.counts) } else { unreachable!() }
                },
            )
            .collect()
    }
}

#[test]
fn after_its_last_attempt_it_is_moved_and_then_acknowledged() {
    let mut bench = bench(&[], 2);
    let mut last = None;
    for attempt in 1..=3 {
        let given = bench.pop(named("a"), &[], 1);
        assert_eq!(ids(&given), [(1, attempt)]);
        bench.nack(&[(given[0].token, None)]).unwrap();
        last = Some(given[0].token);
    }
    assert_eq!(ids(&bench.pop(named("a"), &[], 9)), [(2, 1)], "others go on");
    assert_eq!(bench.dead(), [(1, Counts { deliveries: 3, nacks: 3 })]);
    let late = bench.ack(&[last.unwrap()]);
    assert!(matches!(bench.acked(late), Some(Err(AckRefusal::Expired(_)))), "the push has started");
    bench.step(Event::MoveFailed { id: 1, retry_ms: 500 });
    assert_eq!(ids(&bench.pop(named("a"), &[], 9)), []);
    bench.advance(500);
    assert_eq!(ids(&bench.pop(named("a"), &[], 9)), [], "not to a client again");
    assert_eq!(bench.dead().len(), 1);
    assert_eq!(bench.dispatcher.position(), 0);
    bench.step(Event::Moved { id: 1 });
    assert_eq!(bench.dispatcher.position(), 1);
    let late = bench.ack(&[last.unwrap()]);
    assert!(matches!(bench.acked(late), Some(Err(AckRefusal::Expired(_)))), "it was not processed");
}

#[test]
fn attempts_under_earlier_dispatchers_count() {
    let mut bench = bench(&[(1, 3), (2, 2)], 3);
    let given = bench.pop(named("a"), &[], 9);
    assert_eq!(ids(&given), [(2, 1), (3, 1)]);
    assert_eq!(bench.dead(), [(1, Counts { deliveries: 3, nacks: 1 })], "the previous dispatcher did not finish");
    assert_eq!(
        given.iter().map(|handed| (handed.attempt, handed.nacks)).collect::<Vec<_>>(),
        [(3, 1), (1, 0)]
    );
    bench.nack(&[(given[1].token, None)]).unwrap();
    bench.advance(30_000);
    assert_eq!(ids(&bench.pop(named("a"), &[], 9)), [(3, 2)]);
    assert_eq!(bench.dead(), [(2, Counts { deliveries: 3, nacks: 1 })], "a deadline counts like a nack");
}

#[test]
fn only_the_first_of_a_key_is_blamed_for_what_became_of_all() {
    let stream = Client::Stream("s".into());
    let fails: [fn(&mut Bench, &[DeliveryToken]); 4] = [
        |bench, tokens| bench.nack(&[(tokens[1], None), (tokens[0], None)]).unwrap(),
        |bench, _| bench.advance(30_000),
        |bench, _| bench.step(Event::Left { client: Client::Stream("s".into()) }),
        |_, _| {}, // In ON_NEXT_POP, the next Pop fails them.
    ];
    for (case, fail) in fails.into_iter().enumerate() {
        let mut bench = bench(&[], 2);
        bench.keys = [(1, 7), (2, 7)].into();
        let client = if case == 3 { named("a") } else { stream.clone() };
        if case == 3 {
            bench.dispatcher.policy.ack_mode = AckMode::OnNextPop;
        }
        // After a batch fails without a nack, message 1 is delivered alone.
        let (sizes, next_attempt) = if case == 0 { ([2, 2, 2], 4) } else { ([2, 1, 1], 2) };
        for size in sizes {
            let given = tokens(&bench.pop(client.clone(), &[], 9));
            assert_eq!(given.len(), size, "{case}");
            fail(&mut bench, &given);
        }
        assert_eq!(ids(&bench.pop(client.clone(), &[], 9)), [], "{case}: the key waits until 1 is moved");
        assert_eq!(bench.dead().iter().map(|(id, _)| *id).collect::<Vec<_>>(), [1], "{case}");
        bench.step(Event::Moved { id: 1 });
        let last = bench.pop(client, &[], 9);
        assert_eq!((ids(&last), last[0].attempt), (vec![(2, next_attempt)], next_attempt), "{case}");
    }
}

#[test]
fn few_are_moved_at_once_and_the_others_wait() {
    use trunkline_types::limits::DEAD_LETTERS_AT_ONCE;
    let counts: Vec<_> = (1..=40).map(|id| (id, 3)).collect();
    let mut bench = bench(&counts, 41);
    assert_eq!(ids(&bench.pop(named("a"), &[], 9)), [(41, 1)]);
    let first = bench.dead();
    assert_eq!(first.len(), DEAD_LETTERS_AT_ONCE);
    let waiting = bench.begin(named("a"), &[], 9, 9_000);
    first.iter().for_each(|(id, _)| bench.step(Event::Moved { id: *id }));
    assert_eq!(
        (bench.dead().len(), bench.outcome(waiting)),
        (DEAD_LETTERS_AT_ONCE, None),
        "one after the other"
    );
}

#[test]
fn it_leaves_when_it_is_committed_that_nobody_may_acknowledge_it_any_more() {
    let mut bench = bench(&[(1, 2)], 1);
    let given = tokens(&bench.pop(named("a"), &[], 1));
    bench.nack(&[(given[0], None)]).unwrap();
    assert_eq!(ids(&bench.pop(named("a"), &[], 9)), []);
    let is_moved = |bench: &Bench| bench.effects.iter().any(|effect| matches!(effect, Effect::Move(_)));
    let (number, _) = bench.commit.take().unwrap();
    bench.step(Event::CommitFailed { number, retry_ms: 100 });
    assert!(!is_moved(&bench));
    bench.advance(100);
    assert_eq!(bench.counts[&1], Counts { deliveries: 3, nacks: 2 });
    bench.commit();
    assert!(is_moved(&bench));
    let mut next = self::bench(&[(1, 3)], 1);
    let late = next.ack(&[KEY.sign_delivery(DeliveryToken { token: FencingToken(0), ..given[0] })]);
    assert!(matches!(next.acked(late), Some(Err(AckRefusal::Expired(_)))), "nor by the next dispatcher");
}

#[test]
fn what_perhaps_is_there_cannot_be_acknowledged_any_more() {
    let mut bench = bench(&[(1, 2)], 1);
    let given = tokens(&bench.pop(named("a"), &[], 1));
    bench.nack(&[(given[0], None)]).unwrap();
    assert_eq!(ids(&bench.pop(named("a"), &[], 9)), []);
    assert_eq!(bench.dead().len(), 1);
    bench.step(Event::MoveFailed { id: 1, retry_ms: 500 });
    let late = bench.ack(&given);
    assert!(matches!(bench.acked(late), Some(Err(AckRefusal::Expired(_)))));
}

/// A worker takes up to nine messages at a time and crashes whenever message 3 is among them, before it acknowledges any.
#[test]
fn poison_does_not_bury_its_batch() {
    type Crash = fn(&mut Bench);
    let workers: [(AckMode, Client, Crash); 4] = [
        (AckMode::Explicit, Client::Stream("s".into()), |bench| {
            bench.step(Event::Left { client: Client::Stream("s".into()) });
        }),
        (AckMode::Explicit, named("a"), |bench| bench.advance(30_000)),
        (AckMode::Explicit, Client::Nameless, |bench| bench.advance(30_000)),
        (AckMode::OnNextPop, named("a"), |_| {}),
    ];
    for (ack_mode, client, crash) in workers {
        for attempts in 1..=6 {
            let policy = Policy { ack_mode, attempts_max: Some(attempts), ..lease(1, &[]).policy };
            let mut bench = Bench::with(Lease { policy, ..lease(1, &[]) }, 5);
            let (mut done, mut crashes) = (Vec::new(), 0);
            for _ in 0..20 {
                let batch = tokens(&bench.pop(client.clone(), &[], 9));
                if batch.iter().any(|token| token.id == 3) {
                    crashes += 1;
                    crash(&mut bench);
                } else {
                    done.extend(batch.iter().map(|token| token.id));
                    bench.ack(&batch);
                }
            }
            let dead = [(3, Counts { deliveries: attempts, nacks: 0 })];
            assert_eq!((done, bench.dead()), (vec![1, 2, 4, 5], dead.to_vec()), "{client:?} {attempts}");
            assert_eq!(crashes, attempts.max(2), "{client:?} {attempts}");
        }
    }
}

#[test]
fn stream_holds_a_suspect_alone() {
    let mut bench = bench(&[], 2);
    let stream = |name: &str| Client::Stream(name.into());
    bench.pop(stream("crashed"), &[], 9);
    bench.step(Event::Left { client: stream("crashed") });
    let first = bench.pop(stream("a"), &[], 9);
    assert_eq!(ids(&first), [(1, 2)]);
    let blocked = bench.begin(stream("a"), &[], 9, 5_000);
    assert_eq!(ids(&bench.pop(stream("b"), &[], 9)), [(2, 2)], "other streams go on");
    bench.push(4);
    assert_eq!(bench.outcome(blocked), None);
    bench.ack(&tokens(&first));
    assert_eq!(ids(&bench.outcome(blocked).unwrap().unwrap()), [(3, 1), (4, 1)]);
}

#[test]
fn single_timeout_is_not_isolated() {
    let mut bench = bench(&[], 2);
    bench.pop(named("a"), &[], 1);
    bench.advance(30_000);
    assert_eq!(ids(&bench.pop(named("b"), &[], 9)), [(1, 2), (2, 1)]);
}

#[test]
fn released_deliveries_are_not_attempts() {
    let mut bench = bench(&[], 2);
    bench.dispatcher.policy.retry = Retry { min_ms: 1_000, max_ms: 1_000 };
    let client = Client::Stream("s".into());
    for round in 0..10 {
        let given = bench.pop(client.clone(), &[], 9);
        let attempts: Vec<_> = given.iter().map(|one| (one.token.id, one.attempt, one.nacks)).collect();
        assert_eq!(attempts, [(1, 1, 0), (2, 1, 0)], "round {round}");
        bench.step(Event::ReleaseDeliveries { ack: 77, tokens: vec![given[0].token.into(); 2] });
        assert_eq!(bench.acked(77), Some(Ok(())));
        bench.step(Event::Stopped { client: client.clone() });
    }
    bench.advance(1_000);
    assert_eq!((bench.commit.is_none(), bench.dead()), (true, vec![]), "there is no count to commit");
}

/// A stream with unlimited credit receives five messages, `interval_ms` apart, and acknowledges only those in `acked`.
/// Returns the dead letters after 20 minutes.
fn run_stream(attempts: u32, interval_ms: u64, acked: &[u64]) -> Vec<u64> {
    let mut bench = bench(&[], 0);
    bench.dispatcher.policy.attempts_max = Some(attempts);
    let (start_ms, mut dead) = (bench.now_ms, Vec::new());
    for _ in 0..1_200 {
        bench.last = (1 + (bench.now_ms - start_ms) / interval_ms).min(5);
        let mut given = tokens(&bench.pop(Client::Stream("s".into()), &[], 9));
        given.retain(|token| acked.contains(&token.id));
        bench.ack(&given);
        for (id, _) in bench.dead() {
            bench.step(Event::Moved { id });
            dead.push(id);
        }
        bench.advance(1_000);
    }
    dead
}

#[test]
fn hung_stream_dead_letters_only_its_oldest_message() {
    for attempts in 1..=5 {
        for interval_ms in [1, 2_000, 200_000] {
            assert_eq!(run_stream(attempts, interval_ms, &[1]), [2], "{attempts} {interval_ms}");
        }
    }
}

#[test]
fn timeouts_count_again_after_an_ack() {
    for attempts in 1..=5 {
        assert_eq!(run_stream(attempts, 200_000, &[2, 4, 5]), [1, 3], "{attempts}");
    }
}

#[test]
fn suspect_does_not_block_a_stalled_stream() {
    let mut bench = bench(&[], 2);
    let stream = Client::Stream("s".into());
    for expected in [&[(1, 1), (2, 1)][..], &[(1, 2)], &[(1, 3)]] {
        assert_eq!(ids(&bench.pop(stream.clone(), &[], 9)), expected);
        bench.advance(30_000);
    }
    bench.last = 3;
    assert_eq!(ids(&bench.pop(stream.clone(), &[], 1)), [(2, 2)]);
    assert_eq!(ids(&bench.pop(stream, &[], 1)), [(3, 1)]);
}

/// A thread pool takes messages one at a time. If message 3 is among them, it crashes or hangs before it acknowledges any,
/// and a new one starts.
#[test]
fn poison_does_not_bury_a_batch_of_several_pops() {
    for (attempts, is_stream) in (1..=6).flat_map(|attempts| [(attempts, false), (attempts, true)]) {
        let mut bench = bench(&[], 5);
        bench.dispatcher.policy.attempts_max = Some(attempts);
        let mut done = Vec::new();
        for start in 0..20 {
            let name = format!("worker-{start}");
            let client = if is_stream { Client::Stream(name.into()) } else { named(&name) };
            let mut batch = Vec::new();
            for _ in 0..5 {
                batch.extend(tokens(&bench.pop(client.clone(), &[], 1)));
                bench.advance(10);
            }
            if batch.iter().any(|token| token.id == 3) {
                bench.advance(30_000);
            } else {
                done.extend(batch.iter().map(|token| token.id));
                bench.ack(&batch);
            }
        }
        let dead = vec![(3, Counts { deliveries: attempts, nacks: 0 })];
        assert_eq!((done, bench.dead()), (vec![1, 2, 4, 5], dead), "{attempts} {is_stream}");
    }
}
