//! Tests of the streaming consumer against fake servers that share one subscription.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use trunkline_api::Code;
use trunkline_api::convert::timestamp::from_ms;
use trunkline_testkit::fakes::{FakeSubscription, SubscriptionState};

use super::{Fixture, sleep_ms};
use crate::{ConsumeOptions, Consumer, Event};

/// Makes all servers serve one new subscription.
fn subscribed() -> (Fixture, FakeSubscription) {
    let (fixture, subscription) = (Fixture::new(), FakeSubscription::default());
    fixture.servers.iter().for_each(|server| server.add_routes(&fixture.network, subscription.router()));
    (fixture, subscription)
}

fn token(id: u8) -> Bytes {
    Bytes::from(vec![id])
}

async fn next(consumer: &mut Consumer) -> crate::Delivery {
    match consumer.next().await.expect("the consumer is running").expect("no error") {
        Event::Message(delivery) => delivery,
        Event::Expired { .. } => panic!("nothing expires here"),
    }
}

/// Returns whether the consumer has nothing to return for half a second.
async fn is_idle(consumer: &mut Consumer) -> bool {
    timeout(Duration::from_millis(500), consumer.next()).await.is_err()
}

/// Pushes messages 1, 2, ... with one character of `keys` each, to a subscription that orders keys.
fn push_keyed(subscription: &FakeSubscription, keys: &str) {
    subscription.with(|state| {
        state.terms.keys_ordered = true;
        state.keys = (1..).zip(keys.chars().map(String::from)).collect();
    });
    subscription.push((1..).take(keys.len()));
}

#[tokio::test(start_paused = true)]
async fn message_that_keeps_failing_does_not_overtake_buffered_ones() {
    let (fixture, subscription) = subscribed();
    subscription.with(|state| state.attempts = [(1, 4), (2, 3)].into());
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    for id in [3, 2, 1] {
        subscription.push([id]);
        sleep_ms(100).await;
    }
    for id in [2, 3, 1] {
        let delivery = next(&mut consumer).await;
        assert_eq!(delivery.id(), id);
        delivery.ack().await.expect("the ack is committed");
    }
}

#[tokio::test(start_paused = true)]
async fn settling_messages_replenishes_credit() {
    let (fixture, subscription) = subscribed();
    subscription.push(1..=10);
    let options = ConsumeOptions { messages_max: 4, ..ConsumeOptions::default() };
    let mut consumer = fixture.client.consume("t", "c", options);
    let first = next(&mut consumer).await;
    assert_eq!((first.id(), first.attempt()), (1, 1));
    sleep_ms(1_000).await;
    assert_eq!(subscription.with(|state| state.waiting.len()), 6, "four messages are prefetched");
    first.ack().await.expect("the ack is committed");
    drop(next(&mut consumer).await);
    next(&mut consumer).await.nack_after(Duration::from_secs(1)).expect("a valid delay");
    for id in 4..=10 {
        let delivery = next(&mut consumer).await;
        assert_eq!(delivery.id(), id);
        drop(delivery.ack());
    }
    sleep_ms(1_000).await;
    let nacked = subscription.with(|state| state.nacked.clone());
    assert_eq!(nacked, [token(2), token(3)], "dropping a delivery nacks it");
    assert_eq!(subscription.with(|state| state.acked.len()), 8);
}

#[tokio::test(start_paused = true)]
async fn only_unsettled_deliveries_are_renewed() {
    let (fixture, subscription) = subscribed();
    subscription.push(1..=2);
    let options =
        ConsumeOptions { processing_time_max: Duration::from_secs(10), ..ConsumeOptions::default() };
    let mut consumer = fixture.client.consume("t", "c", options);
    let (slow, quick) = (next(&mut consumer).await, next(&mut consumer).await);
    quick.ack().await.expect("acked");
    sleep_ms(5_500).await;
    let extended = subscription.with(|state| state.extended.clone());
    assert_eq!(extended.get(&token(1)), Some(&5), "a 3 s deadline is renewed every second");
    assert_eq!(extended.get(&token(2)), None);
    sleep_ms(60_000).await;
    let extended = subscription.with(|state| state.extended[&token(1)]);
    assert!((9..=10).contains(&extended), "renewals must stop: {extended}");
    drop(slow);
}

#[tokio::test(start_paused = true)]
async fn renewals_stop_at_the_subscriptions_limit() {
    let (fixture, subscription) = subscribed();
    subscription.with(|state| state.limits_extensions = true);
    subscription.push([1]);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let slow = next(&mut consumer).await;
    sleep_ms(5_500).await;
    assert_eq!(subscription.with(|state| state.extended[&token(1)]), 1);
    slow.ack().await.expect("the token is still valid");
}

#[tokio::test(start_paused = true)]
async fn renewals_follow_shortened_deadline() {
    let (fixture, subscription) = subscribed();
    subscription.with(|state| state.ack_deadline = 30);
    subscription.push([1]);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let before = next(&mut consumer).await;
    sleep_ms(5_000).await;
    assert_eq!(subscription.with(|state| state.extended.len()), 0, "no renewal is due yet");
    subscription.with(|state| state.ack_deadline = 3);
    subscription.push([2]);
    let after = next(&mut consumer).await;
    sleep_ms(5_500).await;
    let extended = subscription.with(|state| state.extended.clone());
    assert_eq!(extended, [(token(1), 5), (token(2), 5)].into());
    drop((before, after));
}

#[tokio::test(start_paused = true)]
async fn reconnect_resends_unconfirmed_acks() {
    let (fixture, subscription) = subscribed();
    subscription.push(1..=3);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let (first, second) = (next(&mut consumer).await, next(&mut consumer).await);
    subscription.with(|state| state.silent = true);
    let acked = first.ack();
    sleep_ms(500).await;
    assert_eq!(subscription.with(|state| std::mem::take(&mut state.acked)), [token(1)].into());
    subscription.with(|state| state.silent = false);
    subscription.end_streams();
    acked.await.expect("the ack is resent and confirmed");
    second.ack().await.expect("a delivery from the old stream is still valid");
    assert_eq!(
        subscription.with(|state| state.released.clone()),
        [token(3)],
        "it may be with another client"
    );
    subscription.push([4]);
    assert_eq!(next(&mut consumer).await.id(), 4, "with new credit");
    assert_eq!(subscription.with(|state| state.acked.clone()), [token(1), token(2)].into());
}

#[tokio::test(start_paused = true)]
async fn drop_releases_only_prefetched_messages() {
    let (fixture, subscription) = subscribed();
    subscription.push(1..=3);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let first = next(&mut consumer).await;
    sleep_ms(100).await;
    drop(consumer);
    sleep_ms(100).await;
    assert_eq!(subscription.with(|state| state.released.clone()), [token(2), token(3)]);
    subscription.push([4]);
    sleep_ms(5_000).await;
    subscription.end_streams();
    sleep_ms(5_000).await;
    let returned = subscription.with(|state| state.nacked.len() + state.released.len());
    assert_eq!((returned, subscription.with(|state| state.waiting.len())), (2, 1), "no further deliveries");
    first.ack().await.expect("the delivery is still valid");
}

#[tokio::test(start_paused = true)]
async fn final_error_reaches_application() {
    let (fixture, _subscription) = subscribed();
    let mut consumer = fixture.client.consume("t", "nobody", ConsumeOptions::default());
    let error = consumer.next().await.expect("an event").expect_err("an error");
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(consumer.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn close_releases_prefetched_messages() {
    let (fixture, subscription) = subscribed();
    subscription.push(1..=4);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    drop(next(&mut consumer).await);
    next(&mut consumer).await.release();
    consumer.close().await;
    let returned = subscription.with(|state| (state.nacked.clone(), state.released.clone()));
    assert_eq!(returned, (vec![token(1)], vec![token(2), token(3), token(4)]));
}

#[tokio::test(start_paused = true)]
async fn dropped_consumer_gives_up_on_unreachable_servers() {
    let (fixture, subscription) = subscribed();
    subscription.push(1..=3);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let first = next(&mut consumer).await;
    fixture.servers.iter().for_each(|server| server.process.crash());
    let acked = first.ack();
    timeout(Duration::from_secs(30), consumer.close()).await.expect("the worker stops");
    assert_eq!(acked.await.expect_err("no server confirmed the ack").code(), Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn delivery_can_be_acked_long_after_drop() {
    let (fixture, subscription) = subscribed();
    subscription.push([1]);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let first = next(&mut consumer).await;
    drop(consumer);
    sleep_ms(60_000).await;
    first.ack().await.expect("the close timeout starts only now");
}

#[tokio::test(start_paused = true)]
async fn key_waits_for_its_ack_and_is_released_after_a_nack() {
    let (fixture, subscription) = subscribed();
    push_keyed(&subscription, "aaabb");
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let (a, b) = (next(&mut consumer).await, next(&mut consumer).await);
    assert_eq!((a.id(), b.id()), (1, 4));
    assert!(is_idle(&mut consumer).await, "both keys are busy");
    a.nack_with_error("é".repeat(600));
    drop(b.ack());
    let last = next(&mut consumer).await;
    assert_eq!(last.id(), 5);
    assert!(is_idle(&mut consumer).await);
    let returned = subscription.with(|state| (state.nack_errors.clone(), state.released.clone()));
    assert_eq!(returned, (vec!["é".repeat(512)], vec![token(2), token(3)]));
}

#[tokio::test(start_paused = true)]
async fn keys_do_not_wait_on_request() {
    let (fixture, subscription) = subscribed();
    push_keyed(&subscription, "aa");
    let options = ConsumeOptions { one_per_key: false, ..ConsumeOptions::default() };
    let mut consumer = fixture.client.consume("t", "c", options);
    let both = [next(&mut consumer).await, next(&mut consumer).await];
    assert_eq!(both.each_ref().map(crate::Delivery::id), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn buffered_message_is_released_after_its_ttl() {
    let (fixture, subscription) = subscribed();
    subscription.with(|state| {
        state.terms.time = Some(from_ms(50_000));
        state.expire_times = [(2, 52_000), (3, 60_000)].into();
    });
    subscription.push(1..=3);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let first = next(&mut consumer).await;
    sleep_ms(5_000).await;
    assert_eq!(next(&mut consumer).await.id(), 3);
    first.ack().await.expect("acked");
    assert_eq!(subscription.with(|state| state.released.clone()), [token(2)]);
}

#[tokio::test(start_paused = true)]
async fn buffer_is_released_before_its_deliveries_end() {
    type Change = fn(&mut SubscriptionState);
    // Each change, and whether the second message is still safe to process after 5 s.
    let cases: [(Change, bool); 4] = [
        (|_| {}, true),
        (|state| state.silent = true, false),
        (|state| state.terms.processing_time_max = Duration::from_secs(20).try_into().ok(), false),
        (|state| (state.silent, state.terms.acknowledged) = (true, true), true),
    ];
    for (index, (change, is_safe)) in cases.into_iter().enumerate() {
        let (fixture, subscription) = subscribed();
        subscription.with(change);
        subscription.push(1..=2);
        let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
        let _first = next(&mut consumer).await;
        sleep_ms(5_000).await;
        let released = subscription.with(|state| state.released.clone());
        assert_eq!(released, if is_safe { vec![] } else { vec![token(2)] }, "case {index}");
        assert_eq!(is_idle(&mut consumer).await, !is_safe, "case {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn first_buffered_message_is_probed_twice_per_second() {
    let (fixture, subscription) = subscribed();
    subscription.with(|state| state.ack_deadline = 600);
    subscription.push(1..=3);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let _first = next(&mut consumer).await;
    sleep_ms(1_300).await;
    assert_eq!(subscription.with(|state| state.extended.clone()), [(token(2), 2)].into());
}

#[tokio::test(start_paused = true)]
async fn failover_repeats_no_running_job_but_a_seek_does() {
    let (fixture, subscription) = subscribed();
    subscription.push(1..=3);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let (first, second) = (next(&mut consumer).await, next(&mut consumer).await);
    subscription.with(|state| state.terms.dispatcher_id = 7);
    subscription.push(1..=2);
    sleep_ms(100).await;
    assert!(is_idle(&mut consumer).await, "1 and 2 are running, and 3 may be with another client");
    first.ack().await.expect("acked");
    assert_eq!(subscription.with(|state| state.acked.clone()), [Bytes::from_static(&[1, 7])].into());
    subscription.with(|state| state.terms.generation_id = 1);
    subscription.push([2]);
    assert_eq!(next(&mut consumer).await.id(), second.id());
}

#[tokio::test(start_paused = true)]
async fn invalid_arguments_fail_without_a_server() {
    let (fixture, subscription) = subscribed();
    let defaults = ConsumeOptions::default();
    for (name, options, expected) in [
        ("", defaults, "consumer must not be empty"),
        ("c", ConsumeOptions { messages_max: 0, ..defaults }, "messages_max is 0, 1 to 100000 are allowed"),
    ] {
        let mut consumer = fixture.client.consume("t", name, options);
        assert_eq!(consumer.next().await.expect("an event").expect_err("invalid").message(), expected);
        consumer.close().await;
    }
    assert_eq!(subscription.with(|state| state.streams), 0);
    subscription.push([1]);
    let mut consumer = fixture.client.consume("t", "c", defaults);
    let error = next(&mut consumer).await.nack_after(Duration::MAX).expect_err("too long");
    assert_eq!(error.message(), "delay must be 0 s to 1 h");
    consumer.close().await;
    assert_eq!(subscription.with(|state| state.nacked.clone()), [token(1)]);
}

#[tokio::test(start_paused = true)]
async fn closed_consumer_stops_reconnecting_at_once() {
    let fixture = Fixture::new();
    fixture.servers.iter().for_each(|server| server.process.crash());
    let consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    sleep_ms(30_000).await;
    timeout(Duration::from_millis(1), consumer.close()).await.expect("there is nothing to send");
}

#[tokio::test(start_paused = true)]
async fn consumer_fails_over_to_the_remaining_server() {
    for lost in [["nyc", "mci"], ["nyc", "sea"]] {
        let (fixture, subscription) = subscribed();
        let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
        assert!(is_idle(&mut consumer).await);
        for datacenter in lost {
            fixture.server(datacenter).process.crash();
        }
        sleep_ms(100).await;
        subscription.push([1]);
        timeout(Duration::from_secs(30), next(&mut consumer)).await.expect("the consumer reconnects");
    }
}
