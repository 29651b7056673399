//! A fake subscription that serves Consume streams.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::watch;
use trunkline_api::Status;
use trunkline_api::convert::timestamp::from_ms;
use trunkline_api::status::{failed_precondition, reason, to_message, unavailable};
use trunkline_api::v1::{
    ConsumeError, ConsumeRequest, ConsumeResponse, Delivery, DeliveryTerms, Message, ReceivedMessage,
    pop_service,
};
use trunkline_rpc::{Receiver, Responder, Router};
use trunkline_types::MutexExt as _;

/// The state of a [`FakeSubscription`], which tests inspect and change.
#[derive(Debug, Default)]
pub struct SubscriptionState {
    /// The IDs of the messages that are pushed but not delivered yet.
    pub waiting: BTreeSet<u8>,
    /// The acknowledged tokens.
    pub acked: BTreeSet<Bytes>,
    /// The nacked tokens, in order.
    pub nacked: Vec<Bytes>,
    /// The error text of each nack, in order.
    pub nack_errors: Vec<String>,
    /// The released tokens, in order.
    pub released: Vec<Bytes>,
    /// The number of deadline extensions of each token.
    pub extended: BTreeMap<Bytes, u32>,
    /// Whether acks and extensions are recorded but not confirmed.
    pub silent: bool,
    /// Whether an ack ends its stream with `NOT_SUBSCRIBED`, as if the subscription had been deleted.
    pub rejects_acks: bool,
    /// Whether extensions fail with `PROCESSING_TIME_EXCEEDED`.
    pub limits_extensions: bool,
    /// The ack deadline in seconds.
    pub ack_deadline: i64,
    /// The terms of the next deliveries. A `dispatcher_id` above 0 is appended to their tokens.
    pub terms: DeliveryTerms,
    /// The keys of messages, by ID.
    pub keys: BTreeMap<u8, String>,
    /// The attempt numbers other than 1, by ID.
    pub attempts: BTreeMap<u8, u32>,
    /// The ends of TTLs in Unix milliseconds, by ID.
    pub expire_times: BTreeMap<u8, u64>,
    /// The number of streams that have started.
    pub streams: u32,
    /// The unused credit of the current stream, in messages.
    credit: u32,
}

impl SubscriptionState {
    fn deliver_next(&mut self) -> Option<Delivery> {
        let id = self.waiting.pop_first()?;
        let mut delivery = delivery(id);
        delivery.attempt = self.attempts.get(&id).copied().unwrap_or(1);
        if let Ok(dispatcher @ 1..) = u8::try_from(self.terms.dispatcher_id) {
            delivery.token = vec![id, dispatcher].into();
        }
        let received = delivery.message.as_mut()?;
        received.expire_time = self.expire_times.get(&id).copied().map(from_ms);
        received.message.as_mut()?.key = self.keys.get(&id).cloned().unwrap_or_default();
        Some(delivery)
    }
}

/// One subscription, which any number of endpoints can serve. A stream of consumer `nobody` fails with
/// `NOT_SUBSCRIBED`. Clones share the state.
#[derive(Clone, Debug)]
pub struct FakeSubscription {
    state: Arc<Mutex<SubscriptionState>>,
    /// Two counters that wake the streams: one for pushes and one for requests to end all streams.
    changed: watch::Sender<(u64, u64)>,
}

impl Default for FakeSubscription {
    /// Returns a subscription without messages, and with an ack deadline of 3 s.
    fn default() -> Self {
        let state = SubscriptionState { ack_deadline: 3, ..SubscriptionState::default() };
        Self { state: Arc::new(Mutex::new(state)), changed: watch::Sender::new((0, 0)) }
    }
}

impl FakeSubscription {
    /// Calls `act` with the state.
    pub fn with<T>(&self, act: impl FnOnce(&mut SubscriptionState) -> T) -> T {
        act(&mut self.state.locked())
    }

    /// Makes these messages available for delivery.
    pub fn push(&self, ids: impl IntoIterator<Item = u8>) {
        self.with(|state| state.waiting.extend(ids));
        self.changed.send_modify(|(pushed, _)| *pushed += 1);
    }

    /// Ends all open streams with `DRAINING`.
    pub fn end_streams(&self) {
        self.changed.send_modify(|(_, ended)| *ended += 1);
    }

    /// Returns a router that serves Consume.
    pub fn router(&self) -> Router {
        let subscription = self.clone();
        Router::new().streaming(pop_service::CONSUME, move |_, requests, responses| {
            let subscription = subscription.clone();
            async move { subscription.consume(requests, responses).await }
        })
    }

    async fn consume(
        &self,
        mut requests: Receiver<ConsumeRequest>,
        responses: Responder<ConsumeResponse>,
    ) -> Result<(), Status> {
        let mut changed = self.changed.subscribe();
        let ended = changed.borrow_and_update().1;
        self.with(|state| (state.credit, state.streams) = (0, state.streams + 1));
        loop {
            let deliveries = self.with(|state| {
                let count = usize::try_from(state.credit).expect("small").min(state.waiting.len());
                state.credit -= u32::try_from(count).expect("small");
                (0..count).filter_map(|_| state.deliver_next()).collect::<Vec<_>>()
            });
            if !deliveries.is_empty() {
                let (seconds, terms) = self.with(|state| (state.ack_deadline, Some(state.terms)));
                let ack_deadline = Some(prost_types::Duration { seconds, nanos: 0 });
                let response =
                    ConsumeResponse { deliveries, ack_deadline, terms, ..ConsumeResponse::default() };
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
        let is_unknown = request.start.as_ref().is_some_and(|start| start.consumer == "nobody");
        if is_unknown || (!request.acks.is_empty() && self.with(|state| state.rejects_acks)) {
            return Err(failed_precondition(reason::NOT_SUBSCRIBED, "call Subscribe first"));
        }
        let mut extended = Vec::from_iter(request.extensions.iter().map(|extension| extension.token.clone()));
        if !extended.is_empty() && self.with(|state| state.limits_extensions) {
            let status = Some(to_message(&failed_precondition(reason::PROCESSING_TIME_EXCEEDED, "too long")));
            let tokens = std::mem::take(&mut extended).into_iter();
            let errors = tokens.map(|token| ConsumeError { token, status: status.clone() }).collect();
            let response = ConsumeResponse { errors, ..ConsumeResponse::default() };
            responses.send(&response).await.map_err(|_| Status::cancelled("gone"))?;
        }
        let acked = request.acks.clone();
        let silent = self.with(|state| {
            state.credit += request.credit_messages;
            if request.stop {
                state.credit = 0;
            }
            state.acked.extend(request.acks);
            state.released.extend(request.releases);
            for nack in request.nacks {
                state.nacked.push(nack.token);
                state.nack_errors.push(nack.error);
            }
            for extension in request.extensions {
                *state.extended.entry(extension.token).or_default() += 1;
            }
            state.silent
        });
        let has_results = !acked.is_empty() || !extended.is_empty();
        if has_results && !silent {
            let response = ConsumeResponse { acked, extended, ..ConsumeResponse::default() };
            responses.send(&response).await.map_err(|_| Status::cancelled("gone"))?;
        }
        Ok(())
    }
}

/// Returns the first delivery of message `id`. Its token is the byte `id`, and its payload is `m` and the ID in decimal.
pub fn delivery(id: u8) -> Delivery {
    let message = Some(Message { payload: format!("m{id}").into(), ..Message::default() });
    let received = ReceivedMessage { message_id: id.into(), message, ..ReceivedMessage::default() };
    Delivery { message: Some(received), attempt: 1, token: vec![id].into(), ..Delivery::default() }
}
