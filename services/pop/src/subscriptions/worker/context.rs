//! The dependencies that all workers of one server share, and the identity of one worker's subscription.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tokio::time::Instant;
use trunkline_api::convert::timestamp;
use trunkline_api::v1;
use trunkline_cluster::Shutdown;
use trunkline_cluster::metrics::{MetricWriter, collector};
use trunkline_delivery::dispatcher::{AckMode, KeyDelivery, Policy};
use trunkline_delivery::token::PrincipalTag;
use trunkline_frontend::topics::TopicResolver;
use trunkline_ports::NodeContext;
use trunkline_rpc::{Backoff, Process};
use trunkline_types::{ConsumerName, GroupId, MutexExt as _, TopicName, hash64};

use super::commands::WorkerRegistry;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::positions::{OwnerEpoch, PositionClient, SubscriptionKey};
use crate::shared::Shared;
use crate::stores::StoreClient;
use crate::stores::memory::MemoryBudget;
use crate::subscriptions::dead_letters::DeadLetterPublisher;
use crate::subscriptions::webhooks::Webhooks;

const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// The name of each counter's metric, and the messages that it counts. Earlier ones take priority in selecting the
/// subscriptions to export.
const SERIES: [(&str, &str); 4] = [
    ("subscription_dead_letters", "dead-lettered"),
    ("subscription_ttl_expired", "skipped or dead-lettered because of their TTL"),
    ("subscription_redeliveries", "redelivered"),
    ("subscription_filtered", "skipped because of the filter"),
];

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
    /// The position group of the subscription.
    pub(super) group: GroupId,
    pub(super) epoch: OwnerEpoch,
}

impl Dispatched {
    /// Converts `at` to the state machine's millisecond clock.
    pub(super) fn at_ms(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.context.clock_origin).as_millis()).unwrap_or(u64::MAX)
    }

    /// Reverses [`Self::at_ms`].
    pub(super) fn instant(&self, at_ms: u64) -> Instant {
        self.context.clock_origin + Duration::from_millis(at_ms)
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

/// At most one operation in flight.
///
/// A background operation that a worker polls alongside its commands, and the backoff after it fails.
pub(super) struct InFlight<T>(Option<BoxFuture<'static, T>>);

impl<T> InFlight<T> {
    pub(super) fn idle() -> Self {
        Self(None)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.0.is_none()
    }

    /// Starts `operation`, and cancels the previous one.
    pub(super) fn start(&mut self, operation: impl Future<Output = T> + Send + 'static) {
        self.0 = Some(Box::pin(operation));
    }

    /// Waits for the result of the operation. Stays pending while there is none. Cancel safe.
    pub(super) async fn finished(&mut self) -> T {
        let Some(operation) = &mut self.0 else { return std::future::pending().await };
        let result = operation.await;
        self.0 = None;
        result
    }
}

/// The backoff of one kind of operation, in the milliseconds that the state machine uses.
pub(super) struct RetryDelay(Backoff);

impl RetryDelay {
    pub(super) fn new() -> Self {
        Self(Backoff::new(RETRY_FIRST, RETRY_MAX))
    }

    pub(super) fn reset(&mut self) {
        self.0.reset();
    }

    /// Returns the delay before the next attempt, which is at least 1 ms.
    pub(super) fn next_ms(&mut self, process: &Process) -> u64 {
        u64::try_from(self.0.next(process).as_millis()).unwrap_or(u64::MAX).max(1)
    }
}

type Names = Arc<(TopicName, ConsumerName)>;

/// The counters of all workers, which the metrics read without involving a worker. Clones share them.
///
/// The redeliveries, dead letters and skipped messages of each subscription that this server dispatches.
#[derive(Clone, Debug, Default)]
pub(crate) struct SubscriptionMetrics(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    last_key: u64,
    /// The names and the counters of each worker, in the order in which the workers started.
    by_key: BTreeMap<u64, (Names, [Counter; SERIES.len()])>,
}

/// The counters of one worker, since it started. Dropping them removes their series.
#[derive(Debug)]
pub(crate) struct WorkerCounters {
    pub(crate) redeliveries: Counter,
    pub(crate) dead_letters: Counter,
    pub(crate) filtered: Counter,
    pub(crate) ttl_expired: Counter,
    pub(crate) started_at: Instant,
    table: SubscriptionMetrics,
    key: u64,
}

impl Drop for WorkerCounters {
    fn drop(&mut self) {
        self.table.0.locked().by_key.remove(&self.key);
    }
}

impl SubscriptionMetrics {
    /// Creates an empty table, and exports up to `subscriptions_max` of its subscriptions through `registry`.
    pub(crate) fn register(registry: &mut Registry, subscriptions_max: usize) -> Self {
        let table = Self::default();
        let exported = table.clone();
        registry.register_collector(collector(move |out| exported.write_metrics(out, subscriptions_max)));
        table
    }

    /// Returns new counters for the worker of a subscription.
    pub(crate) fn add(&self, topic: &TopicName, consumer: &ConsumerName) -> WorkerCounters {
        let counters: [Counter; SERIES.len()] = Default::default();
        let names = Arc::new((topic.clone(), consumer.clone()));
        let mut entries = self.0.locked();
        entries.last_key += 1;
        let key = entries.last_key;
        entries.by_key.insert(key, (names, counters.clone()));
        let [dead_letters, ttl_expired, redeliveries, filtered] = counters;
        WorkerCounters {
            redeliveries,
            dead_letters,
            filtered,
            ttl_expired,
            started_at: Instant::now(),
            table: self.clone(),
            key,
        }
    }

    /// Writes the counters of the subscriptions with the highest counts, compared in the order of [`SERIES`].
    fn write_metrics(&self, out: &mut MetricWriter<'_>, subscriptions_max: usize) -> fmt::Result {
        if !out.wants_labeled() {
            return Ok(());
        }
        let entries = self.0.locked();
        let counts = entries
            .by_key
            .iter()
            .map(|(key, (names, counters))| (*key, names, counters.each_ref().map(Counter::get)));
        let mut counts = Vec::from_iter(counts);
        if counts.len() > subscriptions_max {
            counts.select_nth_unstable_by_key(subscriptions_max, |&(key, _, counts)| (Reverse(counts), key));
            counts.truncate(subscriptions_max);
        }
        // A worker that is ending can have the same names as its successor, and a series must appear only once.
        counts.sort_unstable_by_key(|(key, ..)| *key);
        let by_names: BTreeMap<Names, _> =
            counts.into_iter().map(|(_, names, counts)| (names.clone(), counts)).collect();
        drop(entries);

        for (index, (name, action)) in SERIES.into_iter().enumerate() {
            let help = format!(
                "Messages of the subscription that this server has {action} since it became the dispatcher"
            );
            let series = by_names.iter().map(|(names, counts)| {
                ([("topic", names.0.as_str()), ("consumer", names.1.as_str())], counts[index])
            });
            out.counters(name, &help, series)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn only_subscriptions_with_most_failures_have_series() {
        let mut registry = Registry::default();
        let table = SubscriptionMetrics::register(&mut registry, 2);
        let topic = TopicName::new("t").unwrap();
        let mut workers: Vec<WorkerCounters> =
            (0..50_000).map(|n| table.add(&topic, &ConsumerName::new(format!("c{n}")).unwrap())).collect();
        workers[7].redeliveries.inc_by(5);
        workers[40_000].redeliveries.inc_by(9);
        workers[49_999].dead_letters.inc();
        let redeliveries = || {
            let mut text = String::new();
            encode(&mut text, &registry).unwrap();
            let prefix = r#"subscription_redeliveries_total{topic="t",consumer="#;
            Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix(prefix).map(str::to_owned)))
        };
        assert_eq!(redeliveries(), [r#""c40000"} 9"#, r#""c49999"} 0"#]);
        workers.pop();
        assert_eq!(redeliveries(), [r#""c40000"} 9"#, r#""c7"} 5"#]);
    }
}
