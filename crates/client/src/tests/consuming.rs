//! Tests of the streaming consumer against fake servers that share one subscription.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::timeout;
use trunkline_api::status::{failed_precondition, reason, unavailable};
use trunkline_api::v1::{ConsumeRequest, ConsumeResponse, Delivery, ReceivedMessage, pop_service};
use trunkline_api::{Code, Status};
use trunkline_rpc::{Receiver, Responder, Router};

use super::{Fixture, sleep_ms};
use crate::{ConsumeOptions, Consumer, Event};

/// The subscription state that all fake servers share.
#[derive(Debug, Default)]
struct State {
    /// The IDs of messages that are pushed but not delivered yet.
    waiting: BTreeSet<u8>,
    acked: BTreeSet<Bytes>,
    nacked: Vec<Bytes>,
    released: Vec<Bytes>,
    extended: BTreeMap<Bytes, u32>,
    /// If true, acks are recorded but not confirmed.
    silent: bool,
    credit: (u32, u64),
    /// The ack deadline in seconds.
    ack_deadline: i64,
}

#[derive(Clone)]
struct Servers {
    state: Arc<Mutex<State>>,
    /// Two counters that wake the streams: one for pushes and one for requests to end all streams.
    changed: watch::Sender<(u64, u64)>,
}

impl Servers {
    fn install(fixture: &Fixture) -> Self {
        let state = State { ack_deadline: 3, ..State::default() };
        let servers = Self { state: Arc::new(Mutex::new(state)), changed: watch::Sender::new((0, 0)) };
        fixture.servers.iter().for_each(|server| server.add_routes(&fixture.network, servers.router()));
        servers
    }

    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        act(&mut self.state.lock().expect("not poisoned"))
    }

    fn push(&self, ids: impl IntoIterator<Item = u8>) {
        self.with(|state| state.waiting.extend(ids));
        self.changed.send_modify(|(pushed, _)| *pushed += 1);
    }

    fn end_streams(&self) {
        self.changed.send_modify(|(_, ended)| *ended += 1);
    }

    fn router(&self) -> Router {
        let servers = self.clone();
        Router::new().streaming(pop_service::CONSUME, move |_, requests, responses| {
            let servers = servers.clone();
            async move { servers.consume(requests, responses).await }
        })
    }

    async fn consume(
        &self,
        mut requests: Receiver<ConsumeRequest>,
        responses: Responder<ConsumeResponse>,
    ) -> Result<(), Status> {
        let mut changed = self.changed.subscribe();
        let ended = changed.borrow_and_update().1;
        self.with(|state| state.credit = (0, 0));
        loop {
            let deliveries = self.with(|state| {
                let count = usize::try_from(state.credit.0).expect("small").min(state.waiting.len());
                state.credit.0 -= u32::try_from(count).expect("small");
                (0..count).filter_map(|_| state.waiting.pop_first()).map(delivery).collect::<Vec<_>>()
            });
            if !deliveries.is_empty() {
                let seconds = self.with(|state| state.ack_deadline);
                let ack_deadline = Some(prost_types::Duration { seconds, nanos: 0 });
                let response = ConsumeResponse { deliveries, ack_deadline, ..ConsumeResponse::default() };
                responses.send(&response).await.map_err(|_| Status::cancelled("gone"))?;
            }
            tokio::select! {
                biased;
                request = requests.next() => match request? {
                    Some(request) => self.handle_request(request, &responses).await?,
                    None => return Ok(()),
                },
                _ = changed.changed() => {
                    if changed.borrow_and_update().1 > ended {
                        return Err(unavailable(reason::DRAINING, "ending"));
                    }
                }
            }
        }
    }

    async fn handle_request(
        &self,
        request: ConsumeRequest,
        responses: &Responder<ConsumeResponse>,
    ) -> Result<(), Status> {
        if request.start.as_ref().is_some_and(|start| start.consumer == "nobody") {
            return Err(failed_precondition(reason::NOT_SUBSCRIBED, "call Subscribe first"));
        }
        let acked = request.acks.clone();
        let silent = self.with(|state| {
            state.credit.0 += request.credit_messages;
            state.credit.1 += request.credit_bytes;
            if request.stop {
                state.credit = (0, 0);
            }
            state.acked.extend(request.acks);
            state.released.extend(request.releases);
            state.nacked.extend(request.nacks.into_iter().map(|nack| nack.token));
            for extension in request.extensions {
                *state.extended.entry(extension.token).or_default() += 1;
            }
            state.silent
        });
        if !acked.is_empty() && !silent {
            let response = ConsumeResponse { acked, ..ConsumeResponse::default() };
            responses.send(&response).await.map_err(|_| Status::cancelled("gone"))?;
        }
        Ok(())
    }
}

fn token(id: u8) -> Bytes {
    Bytes::from(vec![id])
}

fn delivery(id: u8) -> Delivery {
    let received = ReceivedMessage { message_id: id.into(), ..ReceivedMessage::default() };
    Delivery { message: Some(received), attempt: 1, token: token(id), nacks: 0 }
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
    let servers = Servers::install(&fixture);
    servers.push(1..=10);
    let options = ConsumeOptions { messages_max: 4, ..ConsumeOptions::default() };
    let mut consumer = fixture.client.consume("t", "c", options);
    let first = next(&mut consumer).await;
    assert_eq!((first.id(), first.attempt()), (1, 1));
    sleep_ms(1_000).await;
    assert_eq!(servers.with(|state| state.waiting.len()), 6, "four messages are prefetched");
    first.ack().await.expect("the ack is committed");
    drop(next(&mut consumer).await);
    next(&mut consumer).await.nack_after(Duration::from_secs(1));
    for id in 4..=10 {
        let delivery = next(&mut consumer).await;
        assert_eq!(delivery.id(), id);
        drop(delivery.ack());
    }
    sleep_ms(1_000).await;
    let nacked = servers.with(|state| state.nacked.clone());
    assert_eq!(nacked, [token(2), token(3)], "dropping a delivery nacks it");
    assert_eq!(servers.with(|state| state.acked.len()), 8);
}

#[tokio::test(start_paused = true)]
async fn only_unsettled_deliveries_are_renewed() {
    let fixture = Fixture::new();
    let servers = Servers::install(&fixture);
    servers.push(1..=2);
    let options =
        ConsumeOptions { processing_time_max: Duration::from_secs(10), ..ConsumeOptions::default() };
    let mut consumer = fixture.client.consume("t", "c", options);
    let (slow, quick) = (next(&mut consumer).await, next(&mut consumer).await);
    quick.ack().await.expect("acked");
    sleep_ms(5_500).await;
    let extended = servers.with(|state| state.extended.clone());
    assert_eq!(extended.get(&token(1)), Some(&5), "a 3 s deadline is renewed every second");
    assert_eq!(extended.get(&token(2)), None);
    sleep_ms(60_000).await;
    let extended = servers.with(|state| state.extended[&token(1)]);
    assert!((9..=10).contains(&extended), "renewals must stop: {extended}");
    drop(slow);
}

#[tokio::test(start_paused = true)]
async fn renewals_follow_shortened_deadline() {
    let fixture = Fixture::new();
    let servers = Servers::install(&fixture);
    servers.with(|state| state.ack_deadline = 30);
    servers.push([1]);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let before = next(&mut consumer).await;
    sleep_ms(5_000).await;
    assert_eq!(servers.with(|state| state.extended.len()), 0, "no renewal is due yet");
    servers.with(|state| state.ack_deadline = 3);
    servers.push([2]);
    let after = next(&mut consumer).await;
    sleep_ms(5_500).await;
    let extended = servers.with(|state| state.extended.clone());
    assert_eq!(extended, [(token(1), 5), (token(2), 5)].into());
    drop((before, after));
}

#[tokio::test(start_paused = true)]
async fn reconnect_resends_unconfirmed_acks() {
    let fixture = Fixture::new();
    let servers = Servers::install(&fixture);
    servers.push(1..=3);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let (first, second) = (next(&mut consumer).await, next(&mut consumer).await);
    servers.with(|state| state.silent = true);
    let acked = first.ack();
    sleep_ms(500).await;
    assert_eq!(servers.with(|state| std::mem::take(&mut state.acked)), [token(1)].into());
    servers.with(|state| state.silent = false);
    servers.end_streams();
    acked.await.expect("the ack is resent and confirmed");
    second.ack().await.expect("a delivery from the old stream is still valid");
    assert_eq!(next(&mut consumer).await.id(), 3);
    servers.push([4]);
    assert_eq!(next(&mut consumer).await.id(), 4, "with new credit");
    assert_eq!(servers.with(|state| state.acked.clone()), [token(1), token(2)].into());
}

#[tokio::test(start_paused = true)]
async fn drop_releases_only_prefetched_messages() {
    let fixture = Fixture::new();
    let servers = Servers::install(&fixture);
    servers.push(1..=3);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let first = next(&mut consumer).await;
    sleep_ms(100).await;
    drop(consumer);
    sleep_ms(100).await;
    assert_eq!(servers.with(|state| state.released.clone()), [token(2), token(3)]);
    servers.push([4]);
    sleep_ms(5_000).await;
    servers.end_streams();
    sleep_ms(5_000).await;
    let returned = servers.with(|state| state.nacked.len() + state.released.len());
    assert_eq!((returned, servers.with(|state| state.waiting.len())), (2, 1), "no further deliveries");
    first.ack().await.expect("the delivery is still valid");
}

#[tokio::test(start_paused = true)]
async fn final_error_reaches_application() {
    let fixture = Fixture::new();
    let _servers = Servers::install(&fixture);
    let mut consumer = fixture.client.consume("t", "nobody", ConsumeOptions::default());
    let error = consumer.next().await.expect("an event").expect_err("an error");
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(consumer.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn close_releases_prefetched_messages() {
    let fixture = Fixture::new();
    let servers = Servers::install(&fixture);
    servers.push(1..=4);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    drop(next(&mut consumer).await);
    next(&mut consumer).await.release();
    consumer.close().await;
    let returned = servers.with(|state| (state.nacked.clone(), state.released.clone()));
    assert_eq!(returned, (vec![token(1)], vec![token(2), token(3), token(4)]));
}

#[tokio::test(start_paused = true)]
async fn dropped_consumer_gives_up_on_unreachable_servers() {
    let fixture = Fixture::new();
    let servers = Servers::install(&fixture);
    servers.push(1..=3);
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
    let servers = Servers::install(&fixture);
    servers.push([1]);
    let mut consumer = fixture.client.consume("t", "c", ConsumeOptions::default());
    let first = next(&mut consumer).await;
    drop(consumer);
    sleep_ms(60_000).await;
    first.ack().await.expect("the close timeout starts only now");
}
