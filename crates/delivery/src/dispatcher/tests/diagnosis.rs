//! Tests of the reason for each kind of stall, of healthy subscriptions, and of the list of clients.

use super::*;
use crate::dispatcher::diagnosis::CLIENTS_MAX;

type Deliveries = Vec<DeliveredMessage<Message>>;

fn harness(last: u64, change: impl FnOnce(&mut Policy)) -> Harness {
    let mut ownership = ownership(1, &[]);
    ownership.policy.ack_mode = AckMode::Explicit;
    change(&mut ownership.policy);
    Harness::with(ownership, last)
}

fn stuck(client: Client, unacknowledged: u64, silent_ms: u64) -> Option<Stall> {
    Some(Stall::StuckConsumer { client, unacknowledged, silent_ms })
}

impl Harness {
    fn diagnosis(&self) -> Diagnosis {
        self.dispatcher.diagnose(self.now_ms, MessageId(self.last))
    }

    fn stall(&self) -> Option<Stall> {
        self.diagnosis().stall
    }

    fn pause(&mut self, client: &Client, pause: Pause) {
        let report = ClientReport { pause: Some(pause), ..ClientReport::default() };
        self.dispatcher.record_client(self.now_ms, client, report);
    }

    /// Starts a Pop for shard `index` of 3, and returns its deliveries if it is answered at once.
    fn pop_third(&mut self, index: u32) -> Deliveries {
        self.pops += 1;
        self.step(Event::Pop(Pop {
            shard: Some(KeyShard { index, count: 3 }),
            ..plain_pop(self.pops, named(&index.to_string()), 1_000, self.now_ms)
        }));
        self.commit_all();
        self.outcome(self.pops).map_or_else(Vec::new, Result::unwrap)
    }
}

#[test]
fn caught_up_subscription_is_not_stalled() {
    let mut harness = harness(1, |_| {});
    let delivered = harness.pop(stream("a"), &[], 1);
    harness.ack(&tokens(&delivered));
    harness.pause(&stream("a"), Pause::NoCredit);
    for wait_ms in [20_000, 600_000] {
        harness.advance(wait_ms);
        assert_eq!(harness.stall(), None);
    }
}

#[test]
fn slow_consumers_with_a_backlog_are_not_stalled() {
    for client in [stream("a"), named("a"), Client::Anonymous(1)] {
        let mut harness = harness(1_000, |_| {});
        // The first job is within the ack deadline. The later ones grow, and need extensions.
        for seconds in [29, 50, 90, 1, 170] {
            let job = tokens(&harness.pop(client.clone(), &[], 1));
            for _ in 0..seconds {
                harness.extend(&job, 30_000).unwrap();
                harness.advance(1_000);
                assert_eq!(harness.stall(), None, "{client:?} in a job of {seconds} s");
            }
            harness.ack(&job);
        }
    }
}

#[test]
fn long_job_is_no_stall_while_others_advance() {
    let mut harness = harness(1_000, |_| {});
    let long = tokens(&harness.pop(stream("a"), &[], 1));
    for _ in 0..20 {
        harness.extend(&long, 30_000).unwrap();
        let short = harness.pop(stream("a"), &[], 1);
        harness.advance(5_000);
        assert_eq!(harness.stall(), None);
        harness.ack(&tokens(&short));
    }
}

#[test]
fn no_consumer_after_the_last_client_leaves() {
    let mut harness = harness(5, |_| {});
    harness.pop(stream("a"), &[], 1);
    harness.step(Event::Stopped { client: stream("a") });
    harness.advance(STALL_AFTER_MS - 1);
    assert_eq!((harness.stall(), harness.diagnosis().clients), (None, vec![]));
    harness.advance(1);
    assert_eq!(harness.stall(), Some(Stall::NoConsumer));
}

#[test]
fn polling_client_times_out_according_to_its_interval() {
    let mut harness = harness(5, |policy| policy.ack_mode = AckMode::OnNextPop);
    let poll = |harness: &mut Harness| {
        let delivered = harness.pop(named("a"), &[], 1);
        harness.ack(&tokens(&delivered));
    };
    poll(&mut harness);
    harness.advance(29_999);
    assert_eq!(harness.stall(), None);
    harness.advance(30_001);
    assert_eq!(harness.stall(), Some(Stall::NoConsumer));
    poll(&mut harness);
    harness.advance(119_999);
    assert_eq!(harness.stall(), None, "it is now known to poll once a minute");
    harness.advance(1);
    assert_eq!(harness.stall(), Some(Stall::NoConsumer));
}

#[test]
fn detached_stream_is_listed_only_while_it_holds_messages() {
    let mut harness = harness(1, |_| {});
    let delivered = harness.pop(stream("a"), &[], 1);
    harness.step(Event::Detached { client: stream("a") });
    assert_eq!(harness.diagnosis().clients.len(), 1);
    harness.ack(&tokens(&delivered));
    assert!(harness.diagnosis().clients.is_empty());
}

#[test]
fn stream_of_a_stopped_server_times_out() {
    let mut harness = harness(5, |_| {});
    harness.pause(&stream("a"), Pause::NoCredit);
    harness.advance(45_000);
    assert_eq!(harness.stall(), Some(Stall::NoConsumer));
}

#[test]
fn stuck_consumer_holds_messages_or_lets_them_time_out() {
    for ack_deadline_ms in [30_000, 600_000] {
        let mut harness = harness(9, |policy| policy.ack_deadline_ms = ack_deadline_ms);
        let delivered = harness.pop(stream("a"), &[], 4);
        harness.ack(&tokens(&delivered)[..1]);
        harness.advance(29_999);
        harness.pause(&stream("a"), Pause::NoCredit);
        assert_eq!(harness.stall(), None);
        harness.advance(1);
        assert_eq!(harness.stall(), stuck(stream("a"), 3, 30_000));
        let attempts = harness.diagnosis().attempts.unwrap();
        assert_eq!((attempts.client, attempts.is_held), (Some(stream("a")), ack_deadline_ms > 30_000));
    }
}

#[test]
fn redeliveries_to_a_hung_stream_are_not_a_poison_message() {
    for count in [1, 3] {
        let mut harness = harness(count, |policy| policy.ack_deadline_ms = 1_000);
        for _ in 0..12 {
            harness.pop(stream("a"), &[], 9);
            harness.advance(1_000);
        }
        assert_eq!(harness.stall(), stuck(stream("a"), count, 12_000));
    }
}

#[test]
fn healthy_client_is_not_blamed_for_a_message_that_it_inherits() {
    let mut harness = harness(1, |_| {});
    harness.pop(stream("hung"), &[], 1);
    harness.start_pop(stream("healthy"), &[], 1, 40_000);
    harness.advance(31_000);
    assert_eq!(
        (harness.diagnosis().attempts.unwrap().client, harness.stall()),
        (Some(stream("healthy")), None)
    );
}

#[test]
fn paused_streams_stall_unless_another_client_consumes() {
    for pause in [Pause::NoCredit, Pause::NotReading, Pause::Throttled] {
        let mut harness = harness(5, |_| {});
        let delivered = harness.pop(stream("a"), &[], 2);
        harness.pop(named("b"), &tokens(&delivered), 0);
        harness.advance(20_000);
        harness.pause(&stream("a"), pause);
        assert_eq!(harness.stall(), None, "b may pop again");
        harness.advance(10_000);
        let Some(Stall::Paused(paused)) = harness.stall() else { panic!("{:?}", harness.stall()) };
        assert_eq!((paused.pause(), paused.client), (Some(pause), stream("a")));
    }
}

#[test]
fn poison_message_fails_in_any_way() {
    type Fail = fn(&mut Harness, u32);
    let nacks: Fail = |harness, _| {
        let delivered = harness.pop(stream("a"), &[], 1);
        harness.nack(&[(delivered[0].token, None)]).unwrap();
    };
    let crashes: Fail = |harness, attempt| {
        let client = stream(&attempt.to_string());
        harness.pop(client.clone(), &[], 1);
        harness.step(Event::Disconnected { client });
    };
    let is_not_acknowledged: Fail = |harness, _| drop(harness.pop(named("a"), &[], 1));
    let times_out_alone: Fail = |harness, _| {
        let delivered = harness.pop(stream("a"), &[], 9);
        harness.ack(&tokens(&delivered)[1..]);
        harness.advance(30_000);
    };
    for (index, fail) in [nacks, crashes, is_not_acknowledged, times_out_alone].into_iter().enumerate() {
        let mut harness = harness(3, |policy| policy.ack_mode = AckMode::OnNextPop);
        for attempt in 1..=3 {
            assert!(!matches!(harness.stall(), Some(Stall::PoisonMessage { .. })), "case {index}");
            fail(&mut harness, attempt);
            harness.advance(4_000);
        }
        let Diagnosis { stall, oldest, attempts, .. } = harness.diagnosis();
        assert_eq!(stall, Some(Stall::PoisonMessage { others: 0 }), "case {index}");
        assert_eq!((oldest.0, attempts.unwrap().deliveries), (1, 3));
        harness.advance(120_000);
        assert_eq!(harness.stall(), Some(Stall::NoConsumer), "case {index}");
    }
}

#[test]
fn poison_message_counts_other_failing_messages() {
    let mut harness = harness(4, |_| {});
    // Message 2 fails only because it follows message 1.
    harness.keys = [(1, 7), (2, 7)].into();
    for _ in 0..3 {
        let delivered = tokens(&harness.pop(stream("a"), &[], 9));
        harness.nack(&delivered.into_iter().map(|token| (token, None)).collect::<Vec<_>>()).unwrap();
        harness.advance(4_000);
    }
    assert_eq!(harness.stall(), Some(Stall::PoisonMessage { others: 2 }));
}

#[test]
fn key_is_blocked_by_a_holder_or_a_retry_delay() {
    let mut harness = harness(3, |policy| policy.ack_deadline_ms = 600_000);
    harness.keys = [(1, 7), (2, 7), (3, 7)].into();
    let held = harness.pop(named("a"), &[], 1);
    harness.start_pop(named("b"), &[], 9, 50_000);
    harness.advance(29_999);
    assert_eq!(harness.stall(), None);
    harness.advance(1);
    assert_eq!(harness.stall(), Some(Stall::BlockedKey { waiting: 2, holder: Some(named("a")) }));
    harness.nack(&[(held[0].token, Some(60_000))]).unwrap();
    assert_eq!(harness.stall(), Some(Stall::BlockedKey { waiting: 2, holder: None }));
}

#[test]
fn missing_shard_is_named() {
    for (ack_mode, last) in [(AckMode::Explicit, 3), (AckMode::Immediate, 2_000)] {
        let mut harness = harness(last, |policy| policy.ack_mode = ack_mode);
        harness.keys = (1..=last).map(|id| (id, id)).collect();
        for index in [0, 1].repeat(20) {
            let delivered = harness.pop_third(index);
            if ack_mode == AckMode::Explicit && !delivered.is_empty() {
                harness.ack(&tokens(&delivered));
            }
            harness.advance(1_000);
        }
        let Diagnosis { stall, oldest, .. } = harness.diagnosis();
        assert_eq!(
            (stall, oldest.0),
            (Some(Stall::MissingShard(KeyShard { index: 2, count: 3 })), 2),
            "{ack_mode:?}"
        );
        assert!(!harness.pop_third(2).is_empty());
        assert_eq!(harness.stall(), None, "{ack_mode:?}");
    }
}

#[test]
fn window_is_full_of_delayed_messages() {
    let mut harness = harness(UNACKNOWLEDGED_MAX + 1, |_| {});
    let first = harness.pop(named("a"), &[], 1);
    harness.nack(&[(first[0].token, Some(600_000))]).unwrap();
    harness.advance(STALL_AFTER_MS);
    assert_eq!(harness.stall(), None, "a retry delay alone holds nothing up");
    harness.drain(|_| true);
    assert_eq!(harness.stall(), Some(Stall::WindowFull));
}

#[test]
fn clients_hold_too_many_messages() {
    let mut harness = harness(HELD_MESSAGES_MAX + 1, |_| {});
    while !harness.pop(named("a"), &[], 400).is_empty() {
        harness.commit_all();
    }
    harness.advance(STALL_AFTER_MS);
    assert_eq!(harness.stall(), Some(Stall::TooManyHeld));
}

#[test]
fn dead_letter_push_fails() {
    let mut harness = harness(1, |policy| policy.attempts_max = Some(1));
    let delivered = harness.pop(named("a"), &[], 1);
    harness.nack(&[(delivered[0].token, None)]).unwrap();
    harness.start_pop(named("a"), &[], 1, 50_000);
    harness.commit_all();
    harness.step(Event::DeadLettersPushed { moved: vec![], failed: vec![MessageId(1)], retry_ms: 20_000 });
    for state in ["delayed", "being pushed again"] {
        harness.advance(15_000);
        assert_eq!(harness.stall(), Some(Stall::DeadLetterFailing), "{state}");
    }
    harness.step(Event::DeadLettersPushed { moved: vec![MessageId(1)], failed: vec![], retry_ms: 0 });
    assert_eq!(harness.stall(), None);
}

#[test]
fn reads_fail() {
    for corrupt_id in [None, Some(MessageId(1))] {
        let mut harness = harness(0, |_| {});
        harness.start_pop(named("a"), &[], 1, 50_000);
        let number = harness.reads.pop().unwrap().number;
        harness.step(Event::ReadFailed { number, retry_ms: 60_000, corrupt_id });
        harness.advance(STALL_AFTER_MS);
        assert_eq!(harness.stall(), None, "there is no message");
        harness.last = 1;
        assert_eq!(harness.stall(), Some(Stall::ReadsFailing { corrupt_id }));
    }
}

#[test]
fn corrupt_message_is_read_again_without_a_pop_while_a_client_is_connected() {
    for (retry_ms, is_read_again) in [(STALL_AFTER_MS + 1, true), (600_000, false)] {
        let mut harness = harness(0, |_| {});
        let pop = harness.start_pop(named("a"), &[], 1, 5_000);
        let (number, id) = (harness.reads.pop().unwrap().number, MessageId(1));
        harness.step(Event::ReadFailed { number, retry_ms, corrupt_id: Some(id) });
        assert!(matches!(harness.outcome(pop), Some(Err(PopRejection::Corrupt(_)))));
        harness.advance(STALL_AFTER_MS);
        harness.last = 1;
        assert_eq!(harness.stall(), Some(Stall::ReadsFailing { corrupt_id: Some(id) }));
        harness.advance(retry_ms - STALL_AFTER_MS);
        assert_eq!(harness.read_count > 0, is_read_again);
        assert!(!matches!(harness.stall(), Some(Stall::ReadsFailing { .. })));
    }
}

#[test]
fn commits_fail() {
    let mut harness = harness(2_000, |_| {});
    let delivered = harness.pop(named("a"), &[], 1_000);
    harness.start_pop(named("a"), &tokens(&delivered), 1_000, 50_000);
    let (number, _) = harness.commit.take().unwrap();
    harness.step(Event::CommitFailed { number, retry_ms: 1_000 });
    harness.advance(STALL_AFTER_MS);
    assert_eq!(harness.stall(), Some(Stall::CommitsFailing));
    harness.commit_all();
    assert_eq!(harness.stall(), None);
}

#[test]
fn clients_are_listed_with_their_activity() {
    let mut harness = harness(9, |_| {});
    harness.pop(named("oldest"), &[], 1);
    harness.pop(Client::Anonymous(1), &[], 1);
    harness.pop(Client::TokensOnly, &[], 1);
    let delivered = harness.pop(stream("most"), &[], 9);
    harness.start_pop(named("idle"), &[], 1, 50_000);
    harness.advance(2_000);
    harness.ack(&tokens(&delivered)[..1]);
    harness.advance(1_000);
    let row = |status: ClientStatus| {
        (status.client, status.outstanding, status.is_waiting, status.since_activity_ms, status.since_ack_ms)
    };
    assert_eq!(
        harness.diagnosis().clients.into_iter().map(row).collect::<Vec<_>>(),
        [
            (named("oldest"), 1, false, 3_000, None),
            (stream("most"), 5, false, 1_000, Some(1_000)),
            (Client::TokensOnly, 2, false, 3_000, None),
            (named("idle"), 0, true, 3_000, None),
        ]
    );
}

#[test]
fn client_table_is_bounded() {
    let mut harness = harness(0, |_| {});
    for number in 0..3 * CLIENTS_MAX {
        harness.now_ms += 1;
        harness.pause(&stream(&number.to_string()), Pause::NoCredit);
    }
    let clients = harness.diagnosis().clients;
    assert!((CLIENTS_MAX / 2..=CLIENTS_MAX).contains(&clients.len()), "{}", clients.len());
    assert!(clients.iter().any(|status| status.since_activity_ms == 0), "the newest is kept");
}
