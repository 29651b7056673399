//! A subscriber that pops one subscription and fails over between pop servers. It acknowledges through
//! `ack_tokens` or with `Ack`.

use std::sync::Arc;
use std::time::Duration;

use trunkline_api::v1::start_position::At;
use trunkline_api::v1::{
    AckMode, ConsumeRequest, DeadLetterPolicy, Delivery, Earliest, ExpiredRange, ExtendDeadlineRequest,
    Latest, NackRequest, PopRequest, ReceivedMessage, StartPosition, SubscribeRequest, SubscriptionOptions,
    pop_service,
};
use trunkline_api::{Code, ack_token};
use trunkline_delivery::token::Token;
use trunkline_testkit::Client;

use super::{ERROR_BACKOFF, LoadContext, batches, dead_letters};
use crate::calls::{self, CALL_TIMEOUT};
use crate::oracle::{KeyHold, Mode, ReportedPosition, Subscription};
use crate::plan::{self, index};

const WAIT: Duration = Duration::from_secs(1);
/// The position is checked after one in this many pops.
const POSITION_CHECK_ONE_IN: u64 = 8;
const ACK_DEADLINE: Duration = Duration::from_secs(4);
/// Number of failed deliveries after which a message is dead-lettered.
const ATTEMPTS: u32 = 2;
/// Upper bound on the duration of a [`KeyHold`].
const HOLD_DURATION_MAX: Duration = Duration::from_secs(10);

pub(super) async fn run(shared: Arc<LoadContext>, plan: plan::Subscriber) {
    let mut subscriber = Subscriber::new(shared, plan);
    subscriber.start().await;
    loop {
        subscriber.pop().await;
        if subscriber.random.one_in(POSITION_CHECK_ONE_IN) {
            subscriber.check_position().await;
        }
    }
}

/// A delivery that a client has received.
#[derive(Clone, Debug)]
pub(super) struct ReceivedDelivery {
    pub(super) id: u64,
    pub(super) token: bytes::Bytes,
}

pub(super) struct Subscriber {
    shared: Arc<LoadContext>,
    plan: plan::Subscriber,
    topic: String,
    pub(super) random: trunkline_testkit::Random,
    /// Index of the datacenter whose pop server this client calls.
    server: usize,
    /// Deliveries that are not yet acknowledged.
    previous: Vec<ReceivedDelivery>,
}

impl Subscriber {
    pub(super) fn new(shared: Arc<LoadContext>, plan: plan::Subscriber) -> Self {
        let random = shared.random(&format!("{} {}", plan.client_id, plan.topic));
        let topic = shared.plan.topic(plan.topic);
        Self { server: plan.datacenter, shared, plan, topic, random, previous: Vec::new() }
    }

    pub(super) async fn start(&mut self) {
        if let Some(after) = self.plan.latest_after {
            tokio::time::sleep(after).await;
        }
        while !self.subscribe().await {}
    }

    pub(super) fn client(&self) -> &Client {
        &self.shared.clients[self.plan.datacenter][self.server]
    }

    /// Returns the first request of a `Consume` stream.
    pub(super) fn consume_request(&self, credit_messages: u32, credit_bytes: u64) -> ConsumeRequest {
        let mut request = self.subscription().consume_request(credit_messages, credit_bytes);
        let start = request.start.get_or_insert_default();
        (start.client_id, start.accept_batches) = (self.plan.client_id.clone(), self.random.one_in(2));
        request
    }

    fn subscription(&self) -> calls::Subscription<'_> {
        calls::Subscription { topic: &self.topic, consumer: &self.plan.consumer }
    }

    fn with<T>(&self, f: impl FnOnce(&mut Subscription) -> T) -> T {
        let key = (self.plan.topic, self.plan.consumer.clone());
        self.shared.oracle.with(|record| f(record.subscriptions.entry(key).or_default()))
    }

    /// Backs off after an error, and switches to the home datacenter or a random one.
    pub(super) async fn fail_over(&mut self) {
        let all = self.shared.clients.len();
        self.server = if self.random.one_in(2) { self.plan.datacenter } else { index(&self.random, all) };
        tokio::time::sleep(ERROR_BACKOFF).await;
    }

    async fn subscribe(&mut self) -> bool {
        let late = self.plan.latest_after.is_some();
        let at = if late { At::Latest(Latest {}) } else { At::Earliest(Earliest {}) };
        let ack_deadline = ACK_DEADLINE.try_into().ok();
        let options = SubscriptionOptions {
            start: Some(StartPosition { at: Some(at) }),
            ack_deadline,
            ack_mode: self.mode().into(),
            dead_letter: (self.plan.mode == Mode::Explicit).then(|| DeadLetterPolicy {
                topic: dead_letters::TOPIC.to_owned(),
                attempts: ATTEMPTS,
                ttl_expired: false,
                discard: false,
            }),
            ..SubscriptionOptions::default()
        };
        let (topic, consumer) = self.subscription().names();
        let request = SubscribeRequest { topic, consumer, options: Some(options), ..Default::default() };
        match self.client().call_with_timeout(2 * CALL_TIMEOUT, pop_service::SUBSCRIBE, &request).await {
            Ok(response) => {
                let base = response.subscription.map_or(0, |subscription| subscription.position);
                let (now, mode) = (self.shared.oracle.now(), self.plan.mode);
                self.with(|subscription| {
                    // Another client may already be popping, so only the first response shows where the
                    // subscription starts.
                    subscription.late = late;
                    subscription.mode = mode;
                    subscription.began.get_or_insert((now, if late { base } else { 0 }));
                });
                true
            }
            Err(_) => {
                self.fail_over().await;
                false
            }
        }
    }

    fn mode(&self) -> AckMode {
        match self.plan.mode {
            Mode::OnNextPop => AckMode::OnNextPop,
            Mode::Explicit => AckMode::Explicit,
            Mode::Immediate => AckMode::Immediate,
        }
    }

    async fn pop(&mut self) {
        if self.plan.acks && !self.previous.is_empty() {
            self.settle().await;
        }
        let ack_tokens = self.tokens(&self.previous);
        let max_messages = 1 + u32::try_from(self.random.below(40)).unwrap_or(0);
        let request = self.subscription().pop_request(&self.plan.client_id, max_messages, WAIT);
        let request = PopRequest { ack_tokens, accept_batches: self.random.one_in(2), ..request };
        let requested_at = self.shared.oracle.now();
        self.record_acks(&self.previous.clone());
        if self.plan.mode == Mode::OnNextPop {
            // Deliveries that are not acknowledged now are redelivered, possibly after another message with
            // the same key.
            self.release_matching(|_| true);
        }
        match self.client().call_with_timeout(CALL_TIMEOUT, pop_service::POP, &request).await {
            Ok(response) if self.plan.loses_one_in.is_some_and(|one_in| self.random.one_in(one_in)) => {
                // Simulate a lost response. The server considers these messages delivered.
                batches::single_deliveries(&response.deliveries)
                    .iter()
                    .for_each(|delivery| self.count_delivery(delivery));
                self.previous.clear();
            }
            Ok(response) => {
                self.record_expired(&response.expired);
                let deliveries = batches::single_deliveries(&response.deliveries);
                self.previous = deliveries
                    .iter()
                    .filter_map(|delivery| self.record_delivery(delivery, Some(requested_at)))
                    .collect();
            }
            Err(_) => {
                // The tokens may or may not have been acknowledged. Unacknowledged messages are redelivered.
                self.previous.clear();
                self.fail_over().await;
            }
        }
    }

    /// Returns tokens that settle `deliveries`.
    pub(super) fn tokens(&self, deliveries: &[ReceivedDelivery]) -> Vec<bytes::Bytes> {
        let tokens: Vec<_> = deliveries.iter().map(|delivery| delivery.token.clone()).collect();
        if self.random.one_in(2) { ack_token::merge(&tokens) } else { tokens }
    }

    pub(super) fn record_expired(&self, expired: &[ExpiredRange]) {
        for range in expired {
            let description = format!("[{}, {}) of topic {}", range.from, range.to, self.plan.topic);
            self.shared.oracle.with(|record| record.expired.push(description));
        }
    }

    /// Records a delivery. `requested_at` is the start time of the Pop, or `None` for a stream.
    pub(super) fn record_delivery(
        &self,
        delivery: &Delivery,
        requested_at: Option<Duration>,
    ) -> Option<ReceivedDelivery> {
        let received = delivery.message.as_ref()?;
        let by = format!("a pop of {} in {}", self.plan.client_id, self.client().name());
        self.shared.oracle.record_received(self.plan.topic, received, &by);
        self.count_delivery(delivery);
        let now = self.shared.oracle.now();
        let id = received.message_id;
        let key = key(received);
        let hold = key.and_then(|key| self.hold(delivery, key, requested_at, now));
        self.with(|subscription| {
            subscription.delivered.entry(id).or_insert(now);
            if let Some(key) = key {
                subscription.keyed.entry((key, id)).or_insert(now);
            }
            subscription.holds.extend(hold);
        });
        Some(ReceivedDelivery { id, token: delivery.token.clone() })
    }

    fn count_delivery(&self, delivery: &Delivery) {
        self.with(|subscription| {
            *subscription.delivery_counts.entry(calls::id_of(delivery)).or_default() += 1
        });
    }

    fn hold(
        &self,
        delivery: &Delivery,
        key: u64,
        requested_at: Option<Duration>,
        now: Duration,
    ) -> Option<KeyHold> {
        if self.plan.mode == Mode::Immediate {
            // The message was acknowledged before it was delivered, so the client never holds its key.
            return None;
        }
        let Ok(Token::Delivery(token)) = Token::decode(&delivery.token) else { return None };
        // The ack deadline cannot start before the Pop was sent. For a stream there is no such lower bound.
        let until = requested_at.map_or(now, |requested_at| (requested_at + ACK_DEADLINE).max(now));
        Some(KeyHold {
            dispatcher: token.fencing_token.0,
            key,
            id: delivery.message.as_ref()?.message_id,
            client: self.plan.client_id.clone(),
            requested_at,
            from: now,
            until,
        })
    }

    /// Records that these deliveries may count as acknowledged from now on.
    pub(super) fn record_acks(&self, deliveries: &[ReceivedDelivery]) {
        let now = self.shared.oracle.now();
        self.with(|subscription| {
            for delivery in deliveries {
                subscription.acknowledged.entry(delivery.id).or_insert(now);
            }
        });
        self.release(deliveries);
    }

    /// Records that these deliveries may go to other clients from now on.
    pub(super) fn release(&self, deliveries: &[ReceivedDelivery]) {
        self.release_matching(|hold| deliveries.iter().any(|delivery| delivery.id == hold.id));
    }

    fn release_matching(&self, predicate: impl Fn(&KeyHold) -> bool) {
        let (now, client) = (self.shared.oracle.now(), &self.plan.client_id);
        self.with(|subscription| {
            let holds =
                subscription.holds.iter_mut().rev().take_while(|hold| hold.from + HOLD_DURATION_MAX >= now);
            let own = holds.filter(|hold| hold.client == *client && predicate(hold));
            own.for_each(|hold| hold.until = hold.until.min(now));
        });
    }

    /// Acks the outstanding deliveries. In EXPLICIT mode, it sometimes nacks them or extends their deadline
    /// instead.
    async fn settle(&mut self) {
        let deliveries = std::mem::take(&mut self.previous);
        let (topic, consumer) = self.subscription().names();
        let tokens = self.tokens(&deliveries);
        let (timeout, client) = (CALL_TIMEOUT, self.client().clone());
        let settled = match self.random.below(12) {
            0 if self.plan.mode == Mode::Explicit => {
                self.release(&deliveries);
                let delay = Duration::from_millis(self.random.below(1_000)).try_into().ok();
                let request =
                    NackRequest { topic, consumer, tokens, delay, error: "failed".to_owned(), reject: false };
                client.call_with_timeout(timeout, pop_service::NACK, &request).await.map(drop)
            }
            1 if self.plan.mode == Mode::Explicit => {
                let deadline = ACK_DEADLINE.try_into().ok();
                let request = ExtendDeadlineRequest { topic, consumer, tokens, deadline };
                client.call_with_timeout(timeout, pop_service::EXTEND_DEADLINE, &request).await.map(drop)
            }
            _ => {
                self.record_acks(&deliveries);
                self.subscription().ack_tokens(&client, tokens).await
            }
        };
        match settled {
            Ok(()) => {}
            // Another client has them now.
            Err(status) if status.code() == Code::FailedPrecondition => {}
            Err(_) => self.fail_over().await,
        }
    }

    pub(super) async fn check_position(&self) {
        if let Ok((found, _)) = self.subscription().describe(self.client()).await {
            let (at, position) = (self.shared.oracle.now(), found.position);
            self.with(|subscription| subscription.positions.push(ReportedPosition { at, position }));
        }
    }
}

fn key(received: &ReceivedMessage) -> Option<u64> {
    received.message.as_ref()?.key.strip_prefix("key ")?.parse().ok()
}
