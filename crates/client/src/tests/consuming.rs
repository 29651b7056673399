//! Tests of the streaming consumer against fake servers that share one subscription.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use trunkline_api::Code;
use trunkline_testkit::fakes::FakeSubscription;

use super::{Fixture, sleep_ms};
use crate::{ConsumeOptions, Consumer, Event};

/// Makes all servers serve one new subscription.
fn subscribe(fixture: &Fixture) -> FakeSubscription {
    let subscription = FakeSubscription::default();
    fixture.servers.iter().for_each(|server| server.add_routes(&fixture.network, subscription.router()));
    subscription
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

#[tokio::test(start_paused = true)]
async fn settling_messages_replenishes_credit() {
    let fixture = Fixture::new();
    let subscription = subscribe(&fixture);
    subscription.push(1..=10);
    let options = ConsumeOptions { messages_max: 4, ..ConsumeOptions::default() };
    let mut consumer = fixture.client.consume("t", "c", options);
    let first = next(&mut consumer).await;
    assert_eq!((first.id(), first.attempt()), (1, 1));
    sleep_ms(1_000).await;
    assert_eq!(subscription.with(|state| state.waiting.len()), 6, "four messages are prefetched");
    first.ack().await.expect("the ack is committed");
    drop(next(&mut consumer).await);
    next(&mut consumer).await.nack_after(Duration::from_secs(1));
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
    let fixture = Fixture::new();
    let subscription = subscribe(&fixture);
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
    let fixture = Fixture::new();
    let subscription = subscribe(&fixture);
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
    let fixture = Fixture::new();
    let subscription = subscribe(&fixture);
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
    let fixture = Fixture::new();
    let subscription = subscribe(&fixture);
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
    assert_eq!(next(&mut consumer).await.id(), 3);
    subscription.push([4]);
    assert_eq!(next(&mut consumer).await.id(), 4, "with new credit");
    assert_eq!(subscription.with(|state| state.acked.clone()), [token(1), token(2)].into());
}

#[tokio::test(start_paused = true)]
async fn drop_releases_only_prefetched_messages() {
    let fixture = Fixture::new();
    let subscription = subscribe(&fixture);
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
    let fixture = Fixture::new();
    let _subscription = subscribe(&fixture);
    let mut consumer = fixture.client.consume("t", "nobody", ConsumeOptions::default());
    let error = consumer.next().await.expect("an event").expect_err("an error");
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(consumer.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn close_releases_prefetched_messages() {
    let fixture = Fixture::new();
    let subscription = subscribe(&fixture);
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
    let fixture = Fixture::new();
    let subscription = subscribe(&fixture);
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
    let fixture = Fixture::new();
    let subscription = subscribe(&fixture);
    subscription.push([1]);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let first = next(&mut consumer).await;
    drop(consumer);
    sleep_ms(60_000).await;
    first.ack().await.expect("the close timeout starts only now");
}
