//! The calls on a subscription, and a consumer that nacks at random and records what it observes.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use trunkline_api::Status;
use trunkline_api::v1::start_position::At;
use trunkline_api::v1::{self, AckMode, DeadLetterPolicy, Delivery, SubscriptionOptions, pop_service};
use trunkline_delivery::token::Token;
use trunkline_testkit::Client;
use trunkline_types::Partition;

use super::clients::{CALL_TIMEOUT, Clients};

/// How long a `Pop` waits for a message.
pub(super) const POP_WAIT: Duration = Duration::from_secs(2);
const ACK_DEADLINE: Duration = Duration::from_secs(2);
/// The mean pause of a [`Consumer`] between two pops.
const POP_INTERVAL: Duration = Duration::from_millis(1_500);

/// The name of a subscription. Each method makes at most one call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subscription<'a> {
    pub(super) topic: &'a str,
    pub(super) consumer: &'a str,
}

impl Subscription<'_> {
    pub(super) fn names(self) -> (String, String) {
        (self.topic.to_owned(), self.consumer.to_owned())
    }

    pub(super) async fn create(self, client: &Client, options: SubscriptionOptions) -> Result<(), Status> {
        let (topic, consumer) = self.names();
        let request = v1::SubscribeRequest {
            topic,
            consumer,
            options: Some(options),
            require_topic: true,
            compare_mask: None,
        };
        client.call_with_timeout(CALL_TIMEOUT, pop_service::SUBSCRIBE, &request).await.map(drop)
    }

    pub(super) async fn get(self, client: &Client) -> Result<v1::Subscription, Status> {
        let (topic, consumer) = self.names();
        let request = v1::GetSubscriptionRequest { topic, consumer, without_status: true };
        let response =
            client.call_with_timeout(CALL_TIMEOUT, pop_service::GET_SUBSCRIPTION, &request).await?;
        Ok(response.subscription.unwrap_or_default())
    }

    /// Returns the generation, and the position in each partition.
    pub(super) async fn positions(self, client: &Client) -> Result<(u64, Vec<u64>), Status> {
        let (topic, consumer) = self.names();
        let request = v1::GetSubscriptionRequest { topic, consumer, without_status: false };
        let response =
            client.call_with_timeout(CALL_TIMEOUT, pop_service::GET_SUBSCRIPTION, &request).await?;
        let partitions = response.status.unwrap_or_default().partitions;
        let positions = partitions.iter().map(|status| status.position).collect();
        Ok((response.subscription.unwrap_or_default().generation, positions))
    }

    /// Moves one partition, or all of them. Returns the new generation.
    pub(super) async fn seek(
        self,
        client: &Client,
        partition: Option<Partition>,
        at: At,
    ) -> Result<u64, Status> {
        let ((topic, consumer), to) = (self.names(), Some(v1::StartPosition { at: Some(at) }));
        let partition = partition.map(Partition::get);
        let request = v1::SeekRequest { topic, consumer, to, partition, seek_id: String::new() };
        let response = client.call_with_timeout(CALL_TIMEOUT, pop_service::SEEK, &request).await?;
        Ok(response.subscription.unwrap_or_default().generation)
    }

    pub(super) async fn pop(self, client: &Client) -> Result<Vec<Delivery>, Status> {
        Ok(self.pop_response(client).await?.deliveries)
    }

    async fn pop_response(self, client: &Client) -> Result<v1::PopResponse, Status> {
        let ((topic, consumer), wait) = (self.names(), POP_WAIT.try_into().ok());
        let request = v1::PopRequest { topic, consumer, max_messages: 1_000, wait, ..Default::default() };
        client.call_with_timeout(CALL_TIMEOUT, pop_service::POP, &request).await
    }

    pub(super) async fn ack(self, client: &Client, deliveries: &[Delivery]) -> Result<(), Status> {
        self.ack_tokens(client, tokens(deliveries)).await
    }

    pub(super) async fn ack_tokens(self, client: &Client, tokens: Vec<Bytes>) -> Result<(), Status> {
        if tokens.is_empty() {
            return Ok(());
        }
        let (topic, consumer) = self.names();
        let request = v1::AckRequest { topic, consumer, tokens, commit_later: false };
        client.call_with_timeout(CALL_TIMEOUT, pop_service::ACK, &request).await.map(drop)
    }

    pub(super) async fn nack(
        self,
        client: &Client,
        deliveries: &[Delivery],
        delay: Option<Duration>,
    ) -> Result<(), Status> {
        if deliveries.is_empty() {
            return Ok(());
        }
        let ((topic, consumer), delay) = (self.names(), delay.and_then(|delay| delay.try_into().ok()));
        let request =
            v1::NackRequest { topic, consumer, tokens: tokens(deliveries), delay, error: String::new() };
        client.call_with_timeout(CALL_TIMEOUT, pop_service::NACK, &request).await.map(drop)
    }
}

pub(super) fn id_of(delivery: &Delivery) -> u64 {
    delivery.message.as_ref().map_or(0, |message| message.message_id)
}

pub(super) fn tokens(deliveries: &[Delivery]) -> Vec<Bytes> {
    deliveries.iter().map(|delivery| delivery.token.clone()).collect()
}

/// Returns the fencing token of the dispatcher that made a delivery.
pub(super) fn dispatcher_of(delivery: &Delivery) -> u64 {
    let Ok(Token::Delivery(token)) = Token::decode(&delivery.token) else {
        panic!("{delivery:?} has no valid token")
    };
    token.fencing_token.0
}

/// The options and the behavior of a [`Consumer`].
#[derive(Clone, Debug, Default)]
pub(super) struct ConsumerPlan {
    pub(super) name: &'static str,
    /// Whether the ack mode is IMMEDIATE, which may lose messages, instead of EXPLICIT.
    pub(super) is_immediate: bool,
    pub(super) filter: &'static str,
    pub(super) dead_letter: Option<DeadLetterPolicy>,
    /// If set, one in this many deliveries is nacked, until the cluster has recovered.
    pub(super) nacks_one_in: Option<u64>,
    pub(super) nack_delay: Option<Duration>,
    /// Whether expired ranges are expected, and acknowledged.
    pub(super) acks_expired: bool,
}

/// The observations of a [`Consumer`]. Times are true Unix milliseconds.
#[derive(Debug, Default)]
pub(super) struct Observed {
    /// For each ID, the start of the last `Pop` that delivered it.
    pub(super) delivered: BTreeMap<u64, u64>,
    /// For each ID, when the client first started to acknowledge it.
    acknowledged: BTreeMap<u64, u64>,
    /// The positions that the servers have reported, as (time, position).
    positions: Vec<(u64, u64)>,
}

impl Observed {
    /// Returns when the position was first seen at or after `id`, and whether `id` was acknowledged by then.
    pub(super) fn passed(&self, id: u64) -> Option<(u64, bool)> {
        let (passed_ms, _) = *self.positions.iter().find(|(_, position)| *position >= id)?;
        Some((passed_ms, self.acknowledged.get(&id).is_some_and(|at_ms| *at_ms <= passed_ms)))
    }
}

/// The only client of a subscription.
#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) plan: ConsumerPlan,
    subscription: Subscription<'static>,
    observed: RefCell<Observed>,
}

impl Consumer {
    /// Creates the subscription, before the first fault.
    pub(super) async fn subscribe(clients: &Clients, topic: &'static str, plan: ConsumerPlan) -> Self {
        let options = SubscriptionOptions {
            ack_mode: if plan.is_immediate { AckMode::Immediate } else { AckMode::Explicit }.into(),
            ack_deadline: ACK_DEADLINE.try_into().ok(),
            dead_letter: plan.dead_letter.clone(),
            filter: plan.filter.to_owned(),
            ..SubscriptionOptions::default()
        };
        let subscription = Subscription { topic, consumer: plan.name };
        subscription.create(clients.any(), options).await.expect("there are no faults");
        Self { plan, subscription, observed: RefCell::default() }
    }

    pub(super) fn observed(&self) -> Ref<'_, Observed> {
        self.observed.borrow()
    }

    /// Consumes forever.
    pub(super) async fn run(&self, clients: &Clients) {
        clients.roam(async |client| self.step(clients, client).await).await;
    }

    /// Pops once, records the position, and acks or nacks the deliveries.
    async fn step(&self, clients: &Clients, client: &Client) -> Result<(), Status> {
        let started_ms = clients.now_ms();
        let v1::PopResponse { deliveries, expired, .. } = self.subscription.pop_response(client).await?;
        self.observed.borrow_mut().delivered.extend(deliveries.iter().map(|one| (id_of(one), started_ms)));
        let position = self.subscription.get(client).await?.position;
        self.observed.borrow_mut().positions.push((clients.now_ms(), position));
        if !self.plan.is_immediate {
            let one_in = self.plan.nacks_one_in.filter(|_| !clients.is_recovered());
            let (failed, done): (Vec<_>, Vec<_>) =
                deliveries.into_iter().partition(|_| one_in.is_some_and(|n| clients.random.one_in(n)));
            self.subscription.nack(client, &failed, self.plan.nack_delay).await?;
            for delivery in &done {
                self.observed.borrow_mut().acknowledged.entry(id_of(delivery)).or_insert(clients.now_ms());
            }
            self.subscription.ack(client, &done).await?;
        }
        if self.plan.acks_expired {
            self.subscription
                .ack_tokens(client, expired.into_iter().map(|range| range.token).collect())
                .await?;
        }
        // Messages that timed out together may be redelivered one per pop, so a backlog can need many pops.
        if !clients.is_recovered() {
            clients.pause(POP_INTERVAL).await;
        }
        Ok(())
    }
}
