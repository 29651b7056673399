//! Measures the lag of all subscriptions of the cluster, for the metrics, the history and ranked listings.
//!
//! A scan uses only committed state, so it also covers subscriptions that have no consumer and no dispatcher. Every
//! pop server scans by itself, so no exporter has to be elected or replaced. A scan makes these calls, normally
//! within its datacenter:
//!
//! 1. It lists each ordering group for the numbers of partitions, and each position group, up to 1,000 entries per call.
//! 2. It asks the stores for the range of IDs of each partition, 256 partitions per call.
//! 3. It asks the stores for the commit times of the oldest unacknowledged messages, also 256 per call. Times that the
//!    previous scan found are reused, so a stuck subscription causes no further disk reads.
//! 4. It asks each ordering group for the current commit time.

mod history;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use prometheus_client::registry::Registry;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::debug;
use trunkline_api::v1::{Stall, StallReason};
use trunkline_cluster::topics::{TopicClient, TopicResolver};
use trunkline_ports::NodeContext;
use trunkline_runtime::Shutdown;
use trunkline_runtime::metrics::collector;
use trunkline_types::{GroupId, MessageId, PartitionCount, PartitionedId, TopicId};
use trunkline_wire::internal::{StoredSubscription, TopicQuery};

use crate::error::PopError;
use crate::options::Options;
use crate::positions::{ListFilter, PositionClient};
use crate::subscriptions::backlog::{PartitionLag, TotalLag, age};
use crate::webhooks::Webhooks;
pub(crate) use history::{HistoryQuery, MetricsHistory};
pub(crate) use snapshot::{LagSnapshot, SubscriptionLag};

/// Timeout for listing a position group.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for each of the other steps of a scan.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// A caller accepts a snapshot whose age is at most this much per subscription, which is 10 s for 50,000. Callers
/// therefore see current data in a small cluster, and cannot keep the server scanning in a large one.
const REUSE_PER_SUBSCRIPTION: Duration = Duration::from_micros(200);

type Latest = Option<Arc<LagSnapshot>>;

/// A handle to the task that scans periodically and on request.
pub(crate) struct LagScans {
    latest: watch::Receiver<Latest>,
    requested: Arc<Notify>,
    history: MetricsHistory,
}

impl LagScans {
    /// Starts the task, exports its results through `registry`, and records their history.
    pub(crate) fn start(
        mut scanner: LagScanner,
        options: &Options,
        shutdown: Shutdown,
        registry: &mut Registry,
    ) -> Self {
        let (publish, latest) = watch::channel(Latest::None);
        let (exported, subscriptions_max) = (latest.clone(), options.metrics_subscriptions_max);
        registry.register_collector(collector(move |out| {
            let snapshot = exported.borrow().clone();
            snapshot.map_or(Ok(()), |snapshot| snapshot.write_metrics(out, subscriptions_max))
        }));
        let (requested, interval) = (Arc::new(Notify::new()), options.lag_refresh_interval);
        let (process, request) = (scanner.ctx.process.clone(), requested.clone());
        let history = MetricsHistory::start(scanner.ctx.clone(), scanner.topics.clone(), latest.clone());
        process.spawn("lag-scan", async move {
            loop {
                tokio::select! {
                    biased;
                    () = shutdown.stopped() => return,
                    () = request.notified() => {}
                    () = sleep(interval) => {}
                }
                publish.send_replace(Some(Arc::new(scanner.scan().await)));
            }
        });
        Self { latest, requested, history }
    }

    pub(crate) fn history(&self) -> &MetricsHistory {
        &self.history
    }

    /// Returns a recent snapshot, and requests a new scan if there is none.
    ///
    /// # Errors
    /// [`PopError::NoReplicaReachable`] if a position group could not be listed, or the scan did not finish by
    /// `deadline`.
    pub(crate) async fn recent(&self, deadline: Instant) -> Result<Arc<LagSnapshot>, PopError> {
        let called_at = Instant::now();
        let is_recent = |latest: &Latest| {
            latest.as_ref().is_some_and(|snapshot| {
                let count = u32::try_from(snapshot.lags().len()).unwrap_or(u32::MAX);
                snapshot.started_at() + REUSE_PER_SUBSCRIPTION * count >= called_at
            })
        };
        let mut latest = self.latest.clone();
        if !is_recent(&latest.borrow()) {
            self.requested.notify_one();
        }
        let found = timeout_at(deadline, async { latest.wait_for(is_recent).await.ok()?.clone() }).await;
        found.ok().flatten().filter(|snapshot| snapshot.has_all_groups()).ok_or(PopError::NoReplicaReachable)
    }
}

/// A subscription that a scan is measuring.
struct Scanned {
    lag: SubscriptionLag,
    partitions: Vec<PartitionLag>,
}

impl Scanned {
    fn finish(self) -> SubscriptionLag {
        let TotalLag { messages, age, oldest } = TotalLag::new(&self.partitions);
        let watermark = oldest.and_then(|lag| {
            let id = lag.backlog.oldest?.saturating_add(lag.backlog.messages - 1);
            Some(PartitionedId { partition: lag.id.partition(), id })
        });
        SubscriptionLag { messages, age, watermark: watermark.unwrap_or_default(), ..self.lag }
    }
}

/// Runs one scan at a time.
pub(crate) struct LagScanner {
    ctx: NodeContext,
    positions: Arc<PositionClient>,
    topics: Arc<TopicResolver>,
    webhooks: Arc<Webhooks>,
    /// The topics that had several partitions when they could last be listed.
    partition_counts: BTreeMap<TopicId, PartitionCount>,
    /// The commit times of the oldest unacknowledged messages of the last scan, in Unix milliseconds.
    commit_times: BTreeMap<(TopicId, MessageId), u64>,
}

impl LagScanner {
    pub(crate) fn new(
        ctx: NodeContext,
        positions: Arc<PositionClient>,
        topics: Arc<TopicResolver>,
        webhooks: Arc<Webhooks>,
    ) -> Self {
        Self {
            ctx,
            positions,
            topics,
            webhooks,
            partition_counts: BTreeMap::new(),
            commit_times: BTreeMap::new(),
        }
    }

    async fn scan(&mut self) -> LagSnapshot {
        let started_at = Instant::now();
        if let Some(topics) = list_topics(&self.ctx, self.topics.client()).await {
            let partitioned = topics.into_iter().filter(|topic| topic.partitions > PartitionCount::ONE);
            self.partition_counts = partitioned.map(|topic| (topic.id, topic.partitions)).collect();
        }
        let groups = (0..self.ctx.map().position_groups).map(GroupId::position);
        let listed = join_all(groups.map(|group| self.list(group))).await;
        let has_all_groups = listed.iter().all(Option::is_some);
        let mut scanned: Vec<Scanned> = listed.into_iter().flatten().flatten().collect();
        self.find_backlogs(&mut scanned).await;
        self.find_ages(&mut scanned).await;
        LagSnapshot::new(started_at, scanned.into_iter().map(Scanned::finish).collect(), has_all_groups)
    }

    /// Returns the subscriptions of one group, without their lags. Returns `None` if no voter responds.
    async fn list(&self, group: GroupId) -> Option<Vec<Scanned>> {
        let (filter, until) = (ListFilter::default(), Instant::now() + LIST_TIMEOUT);
        let listed = self.positions.list(group, filter, Default::default(), usize::MAX, until).await;
        let listed =
            listed.inspect_err(|error| debug!(%group, %error, "the lag scan cannot list a group")).ok()?;
        // The positions of a voter that is cut off stand still, so its subscriptions would seem to fall behind.
        let is_current = !listed.is_stale;
        let scanned = listed.subscriptions.into_iter().map(|stored| Scanned {
            partitions: self.committed(&stored),
            lag: SubscriptionLag {
                webhook_stall: self.webhook_stall(&stored),
                topic_id: TopicId(stored.topic_id),
                topic: stored.topic,
                consumer: stored.consumer,
                dispatcher_address: stored.dispatcher.map(|dispatcher| dispatcher.address),
                is_current,
                ..SubscriptionLag::default()
            },
        });
        Some(scanned.collect())
    }

    /// Returns the committed state of `stored` in each partition of its topic.
    fn committed(&self, stored: &StoredSubscription) -> Vec<PartitionLag> {
        let (topic, layout) = (TopicId(stored.topic_id), self.topics.client().layout());
        let listed = self.partition_counts.get(&topic).copied().unwrap_or_default();
        let partitions =
            PartitionCount::MAX.partitions().take(stored.partitions.len().max(listed.get() as usize));
        partitions
            .map(|partition| PartitionLag::committed(stored, layout.partition_id(topic, partition)))
            .collect()
    }

    fn webhook_stall(&self, stored: &StoredSubscription) -> Option<StallReason> {
        let undispatched = Stall { reason: StallReason::NoConsumer.into(), ..Stall::default() };
        let reason = self.webhooks.correct_stall(stored, Some(undispatched))?.reason();
        (reason != StallReason::NoConsumer).then_some(reason)
    }

    /// Sets the backlogs of each subscription, and removes those of deleted topics.
    async fn find_backlogs(&self, scanned: &mut Vec<Scanned>) {
        let client = self.topics.client();
        let ids: BTreeSet<TopicId> =
            scanned.iter().flat_map(|one| &one.partitions).map(|lag| lag.id).collect();
        let queries = Vec::from_iter(ids.iter().map(|id| TopicQuery { topic_id: id.0, message_id: 0 }));
        let described = client.describe(&queries, Instant::now() + STEP_TIMEOUT).await;
        let mut described: BTreeMap<_, _> = ids.into_iter().zip(described).collect();
        described.retain(|id, found| {
            !found.is_some_and(|found| found.topic_deleted) && !client.is_known_deleted(*id)
        });
        scanned.retain_mut(|Scanned { lag, partitions }| {
            for partition in partitions {
                match described.get(&partition.id) {
                    Some(Some(found)) => partition.set_bounds((*found).into()),
                    Some(None) => lag.is_current = false,
                    None => return false,
                }
            }
            true
        });
    }

    /// Sets the age of each backlog, where it can be determined.
    async fn find_ages(&mut self, scanned: &mut [Scanned]) {
        let (client, map) = (self.topics.client(), self.ctx.map());
        let mut missing: BTreeSet<(TopicId, MessageId)> =
            scanned.iter().flat_map(|one| &one.partitions).filter_map(PartitionLag::oldest).collect();
        // Every topic of an ordering group has the same clock, so one topic per group is enough to read it.
        let clocks: BTreeMap<GroupId, TopicId> =
            missing.iter().map(|(topic, _)| (map.ordering_group(topic.bucket()), *topic)).collect();
        self.commit_times.retain(|message, _| missing.remove(message));

        let queries = Vec::from_iter(
            missing.iter().map(|(topic, id)| TopicQuery { topic_id: topic.0, message_id: id.0 }),
        );
        let described = client.describe(&queries, Instant::now() + STEP_TIMEOUT).await;
        let times = described.into_iter().map(|found| found.map_or(0, |found| found.commit_time_ms));
        self.commit_times.extend(missing.into_iter().zip(times).filter(|(_, ms)| *ms > 0));

        let until = Instant::now() + STEP_TIMEOUT;
        let now = join_all(clocks.values().map(|topic| client.commit_time(*topic, until))).await;
        let now: BTreeMap<GroupId, Option<u64>> = clocks.into_keys().zip(now).collect();
        for lag in scanned.iter_mut().flat_map(|one| &mut one.partitions) {
            if let Some(message) = lag.oldest() {
                lag.age =
                    age(self.commit_times.get(&message).copied(), now[&map.ordering_group(lag.id.bucket())]);
            }
        }
    }
}

/// The part of a listed topic that scans and the history need.
struct ListedTopic {
    name: String,
    id: TopicId,
    partitions: PartitionCount,
}

/// Returns all topics, or `None` if an ordering group cannot be listed.
async fn list_topics(ctx: &NodeContext, client: &TopicClient) -> Option<Vec<ListedTopic>> {
    let (groups, until) = (ctx.map().ordering_groups, Instant::now() + STEP_TIMEOUT);
    let listed = join_all((0..groups).map(|group| list_group(client, GroupId::ordering(group), until))).await;
    Some(listed.into_iter().collect::<Option<Vec<_>>>()?.into_iter().flatten().collect())
}

async fn list_group(client: &TopicClient, group: GroupId, until: Instant) -> Option<Vec<ListedTopic>> {
    let (mut topics, mut after) = (Vec::new(), String::new());
    loop {
        let page = client.list(group, "", &after, u32::MAX, false, until).await.ok()?;
        let last = page.topics.last().map(|topic| topic.name.clone());
        topics.extend(page.topics.into_iter().map(|topic| ListedTopic {
            partitions: topic.partition_count(),
            id: TopicId(topic.topic_id),
            name: topic.name,
        }));
        match last {
            Some(last) if page.more => after = last,
            _ => return Some(topics),
        }
    }
}
