//! The dependencies that all workers of one server share, and the identity of one worker's subscription.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::time::Instant;
use trunkline_api::convert::timestamp;
use trunkline_api::v1;
use trunkline_cluster::topics::TopicResolver;
use trunkline_delivery::dispatcher::{AckMode, KeyDelivery, Policy};
use trunkline_delivery::token::PrincipalTag;
use trunkline_ports::NodeContext;
use trunkline_runtime::Shutdown;
use trunkline_types::{TopicName, hash64};

use super::commands::WorkerRegistry;
use super::subscription_metrics::SubscriptionMetrics;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::shared::Shared;
use crate::shared::positions::{OwnerEpoch, PositionClient, SubscriptionKey};
use crate::shared::stores::StoreClient;
use crate::shared::stores::memory::MemoryBudget;
use crate::subscriptions::dead_letters::DeadLetterPublisher;
use crate::subscriptions::webhooks::Webhooks;

/// The clients, limits and metrics that every worker uses. Cheap to clone.
#[derive(Clone)]
pub(crate) struct WorkerContext {
    pub(crate) ctx: NodeContext,
    pub(crate) positions: Arc<PositionClient>,
    pub(crate) stores: Arc<StoreClient>,
    pub(crate) topics: Arc<TopicResolver>,
    pub(crate) dead_letters: Arc<DeadLetterPublisher>,
    pub(crate) webhooks: Arc<Webhooks>,
    pub(crate) registry: Arc<WorkerRegistry>,
    pub(crate) memory: Arc<MemoryBudget>,
    pub(crate) metrics: Metrics,
    pub(crate) counts: SubscriptionMetrics,
    pub(crate) shutdown: Shutdown,
    /// The origin of the dispatchers' millisecond clock. It is shared so that their periodic commits coincide
    /// and can be batched.
    pub(crate) clock_origin: Instant,
    /// See `Options::idle_timeout`.
    pub(crate) idle_timeout: Duration,
}

impl WorkerContext {
    pub(crate) fn new(
        shared: &Arc<Shared>,
        options: &Options,
        webhooks: Arc<Webhooks>,
        workers: Arc<WorkerRegistry>,
        registry: &mut Registry,
    ) -> Self {
        Self {
            ctx: shared.ctx.clone(),
            positions: shared.positions.clone(),
            stores: shared.stores.clone(),
            topics: shared.topics.clone(),
            memory: shared.memory.clone(),
            metrics: shared.metrics.clone(),
            shutdown: shared.shutdown.clone(),
            dead_letters: DeadLetterPublisher::new(shared.clone()),
            webhooks,
            registry: workers,
            counts: SubscriptionMetrics::register(registry, options.metrics_subscriptions_max),
            clock_origin: Instant::now(),
            idle_timeout: options.idle_timeout,
        }
    }
}

/// The subscription that one worker dispatches. It never changes, and all components of the worker read it.
pub(super) struct Dispatched {
    pub(super) context: Arc<WorkerContext>,
    pub(super) key: SubscriptionKey,
    pub(super) topic: TopicName,
    /// The owner of the subscription's webhook, or else the principal whose call has acquired the subscription. The
    /// worker's memory and reads count toward its shares.
    pub(super) principal: Option<PrincipalTag>,
    pub(super) epoch: OwnerEpoch,
}

impl Dispatched {
    /// Converts `at` to the state machine's millisecond clock.
    pub(super) fn at_ms(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.context.clock_origin).as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.at_ms(Instant::now())
    }

    /// Returns a commit time that the topic has certainly reached, in Unix milliseconds.
    pub(super) fn commit_time_ms(&self) -> Option<u64> {
        self.context.topics.client().earliest_commit_time(self.key.topic)
    }

    /// Returns the terms of the deliveries that the dispatcher makes under `policy` at `commit_time_ms`.
    pub(super) fn terms(&self, policy: &Policy, commit_time_ms: Option<u64>) -> v1::DeliveryTerms {
        let OwnerEpoch { instance, generation, token } = self.epoch;
        let acknowledged = policy.ack_mode == AckMode::Immediate;
        v1::DeliveryTerms {
            time: commit_time_ms.map(timestamp::from_ms),
            processing_time_max: Duration::from_millis(policy.processing_time_max_ms).try_into().ok(),
            acknowledged,
            keys_ordered: !acknowledged && policy.key_delivery != KeyDelivery::Unordered,
            generation_id: hash64(
                [self.key.topic.0, instance, generation].map(u64::to_le_bytes).as_flattened(),
            ),
            dispatcher_id: token,
        }
    }
}
