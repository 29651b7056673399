//! A consumer that nacks at random and records what it observes.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_api::Status;
use trunkline_api::v1::{self, AckMode, DeadLetterPolicy, SubscriptionOptions};
use trunkline_testkit::Client;

use super::clients::Clients;
use crate::calls::{Subscription, id_of};

const ACK_DEADLINE: Duration = Duration::from_secs(2);
/// The mean pause of a [`Consumer`] between two pops.
const POP_INTERVAL: Duration = Duration::from_millis(1_500);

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
        let v1::PopResponse { deliveries, expired, .. } = self.subscription.pop_as(client, "", 1_000).await?;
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
