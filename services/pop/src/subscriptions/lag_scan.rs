//! Measures the lag of all subscriptions of the cluster, for the metrics, the history and ranked listings.
//!
//! A scan uses only committed state, so it also covers subscriptions that have no consumer and no dispatcher. Every
//! pop server scans by itself, so no exporter has to be elected or replaced. A scan makes these calls, normally
//! within its datacenter:
//!
//! 1. It lists each position group, 1,000 subscriptions per call.
//! 2. It asks the stores for the range of IDs of each topic, 256 topics per call.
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
use trunkline_cluster::topics::TopicResolver;
use trunkline_ports::NodeContext;
use trunkline_runtime::Shutdown;
use trunkline_runtime::metrics::collector;
use trunkline_types::{GroupId, MessageId, TopicId};
use trunkline_wire::internal::{StoredSubscription, TopicQuery};

use crate::error::PopError;
use crate::options::Options;
use crate::positions::{ListFilter, PositionClient, position};
use crate::subscriptions::backlog::{Backlog, age};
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

/// Runs one scan at a time.
pub(crate) struct LagScanner {
    ctx: NodeContext,
    positions: Arc<PositionClient>,
    topics: Arc<TopicResolver>,
    webhooks: Arc<Webhooks>,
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
        Self { ctx, positions, topics, webhooks, commit_times: BTreeMap::new() }
    }

    async fn scan(&mut self) -> LagSnapshot {
        let started_at = Instant::now();
        let groups = (0..self.ctx.map().position_groups).map(GroupId::position);
        let listed = join_all(groups.map(|group| self.list(group))).await;
        let has_all_groups = listed.iter().all(Option::is_some);
        let mut lags: Vec<SubscriptionLag> = listed.into_iter().flatten().flatten().collect();
        self.find_backlogs(&mut lags).await;
        self.find_ages(&mut lags).await;
        LagSnapshot::new(started_at, lags, has_all_groups)
    }

    /// Returns the subscriptions of one group, without their lags. Returns `None` if no voter responds.
    async fn list(&self, group: GroupId) -> Option<Vec<SubscriptionLag>> {
        let (filter, until) = (ListFilter::default(), Instant::now() + LIST_TIMEOUT);
        let listed = self.positions.list(group, filter, Default::default(), usize::MAX, until).await;
        let listed =
            listed.inspect_err(|error| debug!(%group, %error, "the lag scan cannot list a group")).ok()?;
        // The positions of a voter that is cut off stand still, so its subscriptions would seem to fall behind.
        let is_current = !listed.is_stale;
        let lags = listed.subscriptions.into_iter().map(|stored| SubscriptionLag {
            webhook_stall: self.webhook_stall(&stored),
            position: MessageId(position(&stored)),
            ack_summary: stored.ack_summary.unwrap_or_default(),
            topic_id: TopicId(stored.topic_id),
            topic: stored.topic,
            consumer: stored.consumer,
            dispatcher_address: stored.dispatcher.map(|dispatcher| dispatcher.address),
            is_current,
            ..SubscriptionLag::default()
        });
        Some(lags.collect())
    }

    fn webhook_stall(&self, stored: &StoredSubscription) -> Option<StallReason> {
        let undispatched = Stall { reason: StallReason::NoConsumer.into(), ..Stall::default() };
        let reason = self.webhooks.correct_stall(stored, Some(undispatched))?.reason();
        (reason != StallReason::NoConsumer).then_some(reason)
    }

    /// Sets the backlog of each subscription, and removes those of deleted topics.
    async fn find_backlogs(&self, lags: &mut Vec<SubscriptionLag>) {
        let client = self.topics.client();
        let topics: BTreeSet<TopicId> = lags.iter().map(|lag| lag.topic_id).collect();
        let queries =
            Vec::from_iter(topics.iter().map(|topic| TopicQuery { topic_id: topic.0, message_id: 0 }));
        let described = client.describe(&queries, Instant::now() + STEP_TIMEOUT).await;
        let mut described: BTreeMap<_, _> = topics.into_iter().zip(described).collect();
        described.retain(|topic, found| {
            !found.is_some_and(|found| found.topic_deleted) && !client.is_known_deleted(*topic)
        });
        lags.retain_mut(|lag| {
            let Some(found) = described.get(&lag.topic_id) else { return false };
            match found {
                Some(found) => {
                    lag.backlog = Backlog::new(
                        lag.position,
                        lag.ack_summary,
                        MessageId(found.earliest),
                        MessageId(found.watermark),
                    );
                }
                None => lag.is_current = false,
            }
            true
        });
    }

    /// Sets the age of each subscription's oldest unacknowledged message, where it can be determined.
    async fn find_ages(&mut self, lags: &mut [SubscriptionLag]) {
        let (client, map) = (self.topics.client(), self.ctx.map());
        let oldest = |lag: &SubscriptionLag| Some((lag.topic_id, lag.backlog.oldest?));
        let mut missing: BTreeSet<(TopicId, MessageId)> = lags.iter().filter_map(oldest).collect();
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
        for lag in lags {
            lag.age = oldest(lag).map_or(Some(Duration::ZERO), |message| {
                age(self.commit_times.get(&message).copied(), now[&map.ordering_group(lag.topic_id.bucket())])
            });
        }
    }
}
