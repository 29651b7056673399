//! Two uncoordinated clients of one subscription. One pops it, while the other seeks it backwards or deletes
//! and recreates it. Acknowledgements may therefore belong to an earlier instance or generation.

use std::sync::Arc;
use std::time::Duration;

use trunkline_api::method::Unary;
use trunkline_api::v1::{
    AckMode, AckRequest, DeleteSubscriptionRequest, Delivery, Earliest, GetSubscriptionRequest, SeekRequest,
    StartPosition, SubscribeRequest, SubscriptionOptions, pop_service, start_position,
};
use trunkline_api::{Code, Message, Status};
use trunkline_delivery::token::Token;
use trunkline_testkit::Random;

use super::{ERROR_BACKOFF, LoadContext};
use crate::calls::{CALL_TIMEOUT, Subscription};
use crate::oracle::{Era, ReportedPosition, RewoundSubscription};
use crate::plan::{self, index};

const WAIT: Duration = Duration::from_secs(1);
const ACK_DEADLINE: Duration = Duration::from_secs(4);
const REWIND_INTERVAL_MIN: Duration = Duration::from_secs(3);
const REWIND_JITTER_MS: u64 = 7_000;

/// The state of either client.
struct ReplayClient {
    shared: Arc<LoadContext>,
    plan: plan::Replayer,
    random: Random,
    /// Index of the datacenter whose pop server this client calls.
    server: usize,
}

impl ReplayClient {
    fn new(shared: Arc<LoadContext>, plan: plan::Replayer, name: &str) -> Self {
        let random = shared.random(&format!("{} {name}", plan.consumer));
        Self { server: plan.datacenter, shared, plan, random }
    }

    fn names(&self) -> (String, String) {
        (self.shared.plan.topic(self.plan.topic), self.plan.consumer.to_owned())
    }

    fn with<T>(&self, f: impl FnOnce(&mut RewoundSubscription) -> T) -> T {
        let key = (self.plan.topic, self.plan.consumer.to_owned());
        self.shared.oracle.with(|record| f(record.replayed.entry(key).or_default()))
    }

    async fn call<Q: Message, A: Message + Default>(
        &mut self,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Result<A, Status> {
        let client = self.shared.clients[self.plan.datacenter][self.server].clone();
        let response = client.call_with_timeout(CALL_TIMEOUT, method, request).await;
        if response.is_err() {
            self.server = index(&self.random, self.shared.clients.len());
            tokio::time::sleep(ERROR_BACKOFF).await;
        }
        response
    }

    /// Retries a call until it succeeds.
    async fn call_until_ok<Q: Message, A: Message + Default>(
        &mut self,
        method: Unary<Q, A>,
        request: &Q,
    ) -> A {
        loop {
            if let Ok(response) = self.call(method, request).await {
                return response;
            }
        }
    }
}

/// Pops forever. Acknowledges through `ack_tokens` or with `Ack`, sometimes after a delay.
pub(super) async fn pop(shared: Arc<LoadContext>, plan: plan::Replayer) {
    let mut replayer = ReplayClient::new(shared, plan, "pops");
    let mut previous: Vec<(Era, u64, bytes::Bytes)> = Vec::new();
    loop {
        if replayer.random.one_in(3) && !previous.is_empty() {
            replayer.ack(&mut previous).await;
        }
        replayer.record_acks(&previous);
        let (topic, consumer) = replayer.names();
        // Speed up once pushing has stopped, so the replay finishes within the time limit.
        let is_slow = replayer.shared.is_pushing();
        let max_messages =
            if is_slow { 1 + u32::try_from(replayer.random.below(60)).unwrap_or(0) } else { 200 };
        let subscription = Subscription { topic: &topic, consumer: &consumer };
        let mut request = subscription.pop_request("replayer", max_messages, WAIT);
        request.ack_tokens = previous.drain(..).map(|(_, _, token)| token).collect();
        if let Ok(response) = replayer.call(pop_service::POP, &request).await {
            previous = response
                .deliveries
                .iter()
                .filter_map(|delivery| replayer.record_delivery(delivery))
                .collect();
        }
        if is_slow && replayer.random.one_in(4) {
            // The outstanding tokens may belong to an old era after this delay.
            tokio::time::sleep(Duration::from_millis(replayer.random.below(2_000))).await;
        }
    }
}

impl ReplayClient {
    fn record_delivery(&self, delivery: &Delivery) -> Option<(Era, u64, bytes::Bytes)> {
        let received = delivery.message.as_ref()?;
        let oracle = &self.shared.oracle;
        oracle.record_received(self.plan.topic, received, &format!("a pop of {}", self.plan.consumer));
        let Ok(Token::Delivery(token)) = Token::decode(&delivery.token) else { return None };
        let (era, now) = ((token.instance, token.generation.0), oracle.now());
        self.with(|replayed| {
            replayed.instances.entry(token.instance).or_insert(now);
            replayed.delivered.insert((era, received.message_id));
        });
        Some((era, received.message_id, delivery.token.clone()))
    }

    /// Records that these deliveries may count as acknowledged from now on, in the era in which they were
    /// delivered.
    fn record_acks(&self, deliveries: &[(Era, u64, bytes::Bytes)]) {
        let now = self.shared.oracle.now();
        self.with(|replayed| {
            for (era, id, _) in deliveries {
                replayed.acknowledged.entry((*era, *id)).or_insert(now);
            }
        });
    }

    async fn ack(&mut self, previous: &mut Vec<(Era, u64, bytes::Bytes)>) {
        self.record_acks(previous);
        let (topic, consumer) = self.names();
        let tokens = previous.iter().map(|(_, _, token)| token.clone()).collect();
        let response =
            self.call(pop_service::ACK, &AckRequest { topic, consumer, tokens, ..Default::default() }).await;
        // Otherwise the same tokens are sent again in the next pop's `ack_tokens`.
        if response.is_ok_and(|_| self.random.one_in(2)) {
            previous.clear();
        }
    }
}

/// Repeatedly checks the subscription's position, and then seeks or recreates the subscription.
pub(super) async fn rewind(shared: Arc<LoadContext>, plan: plan::Replayer) {
    let mut replayer = ReplayClient::new(shared, plan, "moves");
    let deletes = replayer.plan.deletes;
    replayer.with(|replayed| replayed.deleted = deletes);
    replayer.create().await;
    loop {
        tokio::time::sleep(
            REWIND_INTERVAL_MIN + Duration::from_millis(replayer.random.below(REWIND_JITTER_MS)),
        )
        .await;
        let position = replayer.check_position().await;
        // Leave the subscription alone while pushing is stopped, so it can catch up.
        if replayer.shared.is_pushing() {
            match position {
                _ if deletes => replayer.delete_and_create().await,
                Some(position) => replayer.seek(position).await,
                None => {}
            }
        }
    }
}

impl ReplayClient {
    async fn create(&mut self) {
        let ((topic, consumer), ack_deadline) = (self.names(), ACK_DEADLINE.try_into().ok());
        let start = Some(StartPosition { at: Some(start_position::At::Earliest(Earliest {})) });
        let ack_mode = if self.plan.explicit { AckMode::Explicit } else { AckMode::OnNextPop }.into();
        let options = SubscriptionOptions { start, ack_deadline, ack_mode, ..SubscriptionOptions::default() };
        let request = SubscribeRequest { topic, consumer, options: Some(options), ..Default::default() };
        // The subscription may exist from any moment during this call.
        let started_at = self.shared.oracle.now();
        self.call_until_ok(pop_service::SUBSCRIBE, &request).await;
        self.with(|replayed| {
            replayed.bases = [(0, 0)].into();
            replayed.stable_since = Some(started_at);
        });
    }

    async fn delete_and_create(&mut self) {
        self.with(|replayed| replayed.stable_since = None);
        let (topic, consumer) = self.names();
        self.call_until_ok(pop_service::DELETE_SUBSCRIPTION, &DeleteSubscriptionRequest { topic, consumer })
            .await;
        self.create().await;
        let (consumer, topic) = (self.plan.consumer, self.plan.topic);
        self.shared.world.log(format_args!("{consumer} of {topic} was deleted and created again"));
    }

    /// Seeks to an ID of at most `position + 1`, so no message is skipped.
    async fn seek(&mut self, position: u64) {
        let stable_since = self.with(|replayed| replayed.stable_since.take());
        let (topic, consumer) = self.names();
        let id = if self.random.one_in(4) { 1 } else { 1 + self.random.below(position + 1) };
        let to = Some(StartPosition { at: Some(start_position::At::MessageId(id)) });
        let seek_id = format!("{:x}", self.random.bits());
        let request = SeekRequest { topic, consumer, to, seek_id, ..Default::default() };
        let subscription =
            self.call_until_ok(pop_service::SEEK, &request).await.subscription.unwrap_or_default();
        self.with(|replayed| {
            replayed.bases.insert(subscription.generation, id - 1);
            replayed.stable_since = stable_since;
        });
        let (topic, generation) = (self.plan.topic, subscription.generation);
        self.shared.world.log(format_args!(
            "{} of {topic} seeks back to {id}, generation {generation}",
            self.plan.consumer
        ));
    }

    /// Records and returns the position if the response is for the current generation.
    async fn check_position(&mut self) -> Option<u64> {
        let (topic, consumer) = self.names();
        let request = GetSubscriptionRequest { topic, consumer, ..Default::default() };
        let subscription = match self.call(pop_service::GET_SUBSCRIPTION, &request).await {
            Ok(response) => response.subscription?,
            Err(status) => {
                assert_ne!(status.code(), Code::InvalidArgument, "{status}");
                return None;
            }
        };
        let at = self.shared.oracle.now();
        self.with(|replayed| {
            let is_current = !replayed.deleted && subscription.generation == replayed.last().0;
            is_current.then(|| {
                let position = ReportedPosition { at, position: subscription.position };
                replayed.positions.push((subscription.generation, position));
                subscription.position
            })
        })
    }
}
