//! Subscriptions. This file serves GetSubscription and ListSubscriptions.
//!
//! - `creation` serves Subscribe.
//! - `administration` serves Seek, UpdateSubscription and DeleteSubscription.
//! - `consuming` serves Pop, Ack, Nack, Release, ExtendDeadline and the Consume stream.
//! - `routing` finds or acquires a subscription's dispatcher, and `orphan_scan` acquires those that no client calls.
//! - `principals` decides to whom a new subscription belongs.
//! - `worker` runs one task per dispatched subscription.
//! - `webhooks` sends requests to URLs, and `dead_letters` pushes, lists and redrives dead letters.
//! - `backlog` defines the lag, and `lag_scan` measures it.

pub(crate) mod administration;
pub(crate) mod backlog;
pub(crate) mod consuming;
pub(crate) mod creation;
pub(crate) mod dead_letters;
pub(crate) mod lag_scan;
pub(crate) mod orphan_scan;
pub(crate) mod principals;
pub(crate) mod requested_options;
pub(crate) mod routing;
mod severity;
pub(crate) mod webhooks;
pub(crate) mod worker;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use tokio::time::Instant;
use trunkline_api::condition::Condition;
use trunkline_api::status;
use trunkline_api::v1;
use trunkline_delivery::dispatcher::STALL_AFTER_MS;
use trunkline_frontend::topics::Reach;
use trunkline_rpc::Caller;
use trunkline_types::access::{NamePattern, PROBE_TOPIC_PREFIX, Permission};
use trunkline_types::{ConsumerName, GroupId, MessageId, PartitionedId, TopicId, TopicName};
use trunkline_wire::internal::order_service::LIST_OPEN_TRANSACTIONS;
use trunkline_wire::internal::{DispatchStatus, ListOpenTransactionsRequest, StoredSubscription};

use crate::calls::owners::holder_names;
use crate::calls::reject_compacted;
use crate::error::PopError;
use crate::partitions;
use crate::positions::{ListFilter, SubscriptionKey, dead_letter_topic, position};
use crate::shared::Shared;
use backlog::{OldestTimes, PartitionLag, TotalLag, subtract_gaps};
use lag_scan::{LagScans, SubscriptionLag};
use routing::DispatchRouter;
use worker::diagnosis::{DescribeQuery, Described};

/// Maximum number of concurrent requests of one listing.
const CONCURRENCY_MAX: usize = 16;
/// Timeout for a dispatcher's progress and for the lag time. Without a response, the committed position is
/// reported.
const DESCRIBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for collecting the statuses of one page.
const STATUS_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout for checking which topics of a page are deleted.
const DELETION_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Handler of the calls that describe and list subscriptions.
pub(crate) struct SubscriptionHandler {
    pub(crate) shared: Arc<Shared>,
    pub(crate) dispatch: Arc<DispatchRouter>,
    pub(crate) lag_scans: LagScans,
}

/// A validated ListSubscriptions request.
pub(crate) struct ListQuery<'a> {
    /// Lists only topics that match one of these. They are sorted, and no name matches two.
    pub(crate) patterns: &'a [NamePattern],
    /// If not empty, lists only subscriptions of this topic.
    pub(crate) topic: &'a str,
    /// If not empty, lists only subscriptions of this consumer.
    pub(crate) consumer: &'a str,
    pub(crate) size: usize,
    /// The page starts after this (topic, consumer), exclusive.
    pub(crate) after: (String, String),
    pub(crate) with_status: bool,
    /// Whether the read is linearizable. Not for a ranked listing.
    pub(crate) consistent: bool,
    /// Whether a ranked listing is ordered by severity, instead of by lag.
    pub(crate) by_severity: bool,
    /// Whether `topic` and `consumer` are parts of names. Only for a ranked listing.
    pub(crate) partial_names: bool,
}

impl ListQuery<'_> {
    fn matches(&self, lag: &SubscriptionLag) -> bool {
        let has_part = |name: &str, part: &str| {
            name.as_bytes().windows(part.len()).any(|window| window.eq_ignore_ascii_case(part.as_bytes()))
        };
        let is_wanted = |name: &str, wanted: &str| {
            wanted.is_empty() || if self.partial_names { has_part(name, wanted) } else { name == wanted }
        };
        let is_hidden =
            self.by_severity && lag.topic.starts_with(PROBE_TOPIC_PREFIX) && !has_part(self.topic, "probe");
        self.patterns.iter().any(|pattern| pattern.matches(&lag.topic))
            && is_wanted(&lag.topic, self.topic)
            && is_wanted(&lag.consumer, self.consumer)
            && !is_hidden
    }
}

impl SubscriptionHandler {
    /// Returns the subscription that has the global name `consumer`, normally from the nearest voter.
    pub(crate) async fn find_global(
        &self,
        consumer: &ConsumerName,
        deadline: Instant,
    ) -> Result<StoredSubscription, PopError> {
        let key = SubscriptionKey { topic: TopicId::ANY, consumer: consumer.clone() };
        let missing = || PopError::NoGlobalName(consumer.clone());
        let nearby = self.shared.positions.find(&key, deadline).await?.ok_or_else(missing)?;
        if deleted_topics(&self.shared, std::slice::from_ref(&nearby), deadline).await.is_empty() {
            return Ok(nearby);
        }
        // A subscription to another topic may have taken the name since.
        let latest = self.shared.positions.find_confirmed(&key, deadline).await?;
        latest.filter(|latest| latest.topic_id != nearby.topic_id).ok_or_else(missing)
    }

    pub(crate) async fn get(
        &self,
        caller: &Caller,
        name: &TopicName,
        consumer: &ConsumerName,
        without_status: bool,
        deadline: Instant,
    ) -> Result<v1::GetSubscriptionResponse, PopError> {
        let topic = self.shared.find_topic(name, deadline).await?;
        let key = SubscriptionKey { topic, consumer: consumer.clone() };
        let missing = || PopError::NoSubscription(name.clone(), consumer.clone());
        if without_status {
            let stored = self.shared.positions.find(&key, deadline).await?.ok_or_else(missing)?;
            return Ok(v1::GetSubscriptionResponse { subscription: Some(to_public(&stored)), status: None });
        }
        let stored = self.shared.positions.find_latest(&key, deadline).await?.ok_or_else(missing)?;
        let (subscription, mut status) = self.status(&key, &stored, true, deadline).await?;
        // The error text of a nack may quote the message.
        if let Some(attempts) = &mut status.oldest_attempts
            && self.shared.access.check(caller, Permission::Consume, name).is_err()
        {
            attempts.error.clear();
        }
        Ok(v1::GetSubscriptionResponse { subscription: Some(subscription), status: Some(status) })
    }

    /// Returns the subscription, its lag and the reason for a stall. The positions come from the dispatcher if it
    /// responds, and otherwise from the committed state. With `with_details`, the status lists the clients and partitions.
    async fn status(
        &self,
        key: &SubscriptionKey,
        stored: &StoredSubscription,
        with_details: bool,
        deadline: Instant,
    ) -> Result<(v1::Subscription, v1::SubscriptionStatus), PopError> {
        let name = TopicName::new(stored.topic.as_str()).map_err(|_| PopError::MalformedResponse("topic"))?;
        let ids =
            partitions::ids(&self.shared.topics, &name, key.topic, stored.partitions.len(), deadline).await?;
        let bounds = partitions::bounds(&self.shared.topics, &self.shared.stores, &ids, deadline).await?;
        let watermarks = bounds.iter().map(|bounds| bounds.watermark).collect();
        let query = DescribeQuery { watermarks, with_clients: with_details };
        let describe_deadline = deadline.min(Instant::now() + DESCRIBE_TIMEOUT);
        let mut described = self.dispatch.describe(key, stored, query, describe_deadline).await;
        // Ignore a dispatcher of an older generation. One of a newer generation is more current than the
        // voter.
        let committed_version = (stored.instance, stored.generation);
        if matches!(&described, Described::Running(old) if (old.instance, old.generation) < committed_version)
        {
            described = Described::Unknown;
        }
        let (mut subscription, mut outstanding, mut attempted) = (to_public(stored), 0, None);
        let mut lags = Vec::from_iter(ids.iter().map(|id| PartitionLag::committed(stored, *id)));
        if let Described::Running(reported) = &described {
            let is_newer = (reported.instance, reported.generation) != committed_version;
            for (lag, progress) in lags.iter_mut().zip(&reported.partitions) {
                if is_newer || progress.position >= lag.position.0 {
                    lag.position = MessageId(progress.position);
                    lag.summary = progress.ack_summary.unwrap_or_default();
                }
            }
            (subscription.position, subscription.generation) = (lags[0].position.0, reported.generation);
            (outstanding, attempted) = (reported.outstanding, attempted_partition(reported));
        }
        let is_held = bounds.iter().any(|bounds| bounds.open_from > MessageId(0));
        lags.iter_mut().zip(bounds).for_each(|(lag, bounds)| lag.set_bounds(bounds));
        subtract_gaps(self.shared.topics.client(), Vec::from_iter(&mut lags), deadline).await;
        self.find_ages(key.topic, &mut lags, deadline).await;
        let dead_letters_blocked = self.dead_letters_blocked(stored, deadline).await.unwrap_or_default();
        let total = TotalLag::new(&lags);
        // `oldest_attempts` must describe `oldest_unacknowledged`.
        let attempted = attempted.and_then(|index| lags.get(index)?.oldest());
        let oldest = attempted.or_else(|| total.oldest?.oldest());
        let listed = if with_details { &lags[..] } else { &[][..] };
        let (dispatcher, history) = (stored.dispatcher.as_ref(), self.lag_scans.history());
        let mut status = v1::SubscriptionStatus {
            outstanding,
            lag_growing: history.is_growing(&stored.topic, &stored.consumer, total.messages, total.age),
            cut_off: self.shared.topics.client().is_cut_off(&name),
            lag_messages: total.messages,
            lag_time: total.age.and_then(|age| prost_types::Duration::try_from(age).ok()),
            oldest_unacknowledged: oldest.map_or(0, |(_, id)| id.0),
            oldest_partition: oldest.map_or(0, |(partition, _)| partition.partition().get()),
            partition_count: u32::try_from(lags.len()).unwrap_or(u32::MAX),
            partitions: listed.iter().map(partition_status).collect(),
            dispatching_datacenter: dispatcher.map(|to| to.datacenter.clone()).unwrap_or_default(),
            dead_letters_blocked,
            ..described.into_status(total.age)
        };
        status.stall = self.dispatch.webhooks().correct_stall(stored, status.stall.take());
        // Long transactions are normal for some jobs, so this cause must not hide another problem.
        if is_held && status.condition() == Condition::CaughtUp {
            status.stall = Box::pin(self.transaction_stall(key.topic, deadline)).await;
        }
        Ok((subscription, status))
    }

    /// Names the oldest open transaction of `topic`, according to the nearest voter, if it is old enough to be a stall.
    async fn transaction_stall(&self, topic: TopicId, deadline: Instant) -> Option<v1::Stall> {
        let Shared { ctx, peers, .. } = &*self.shared;
        let group = ctx.map().ordering_group(topic.bucket());
        let request = ListOpenTransactionsRequest {
            envelope: Some(ctx.envelope()),
            group: group.to_u32(),
            topic_id: topic.0,
            ..Default::default()
        };
        let until = deadline.min(Instant::now() + DESCRIBE_TIMEOUT);
        let listed = peers.call_voters(group, LIST_OPEN_TRANSACTIONS, &request, until).await.ok()?;
        let open = listed.transactions.into_iter().find(|open| open.age_ms >= STALL_AFTER_MS)?;
        let (name, partition) = (open.transactional_id, TopicId(open.topic_id).partition());
        Some(v1::Stall {
            reason: v1::StallReason::OpenTransaction.into(),
            cause: format!(
                "The transaction of {name:?} has held back partition {partition} for {} s.",
                open.age_ms / 1_000
            ),
            advice: "Wait until it ends or times out, or see `trunkline transactions list`.".to_owned(),
        })
    }

    /// Returns the cause and the next step, if the access policy or their topic forbids the subscription's dead letters.
    async fn dead_letters_blocked(&self, stored: &StoredSubscription, deadline: Instant) -> Option<String> {
        let (from, to) = (TopicName::new(stored.topic.as_str()).ok()?, dead_letter_topic(stored)?);
        let owner = self.shared.access.owner(&stored.dead_letter_owner);
        let Err(denied) = self.shared.access.owners.check(&stored.dead_letter_owner, &from, Some(&to)) else {
            let until = deadline.min(Instant::now() + DESCRIBE_TIMEOUT);
            let checked = reject_compacted(&self.shared.topics, &to, &owner, until).await;
            return matches!(checked, Err(PopError::Compacted(_))).then(|| {
                format!(
                    "Messages cannot move to topic {to}, because it is compacted. Choose another dead-letter topic with \
                     `trunkline subscriptions update`."
                )
            });
        };
        Some(format!(
            "Messages cannot move to topic {to} under the dead-letter policy: {denied}. If that topic is right, you can \
             resume them with `trunkline subscriptions update --take-ownership`."
        ))
    }

    /// Returns one page, merged from all position groups, and the token of the next page.
    pub(crate) async fn list(
        &self,
        list: ListQuery<'_>,
        deadline: Instant,
    ) -> Result<v1::ListSubscriptionsResponse, PopError> {
        let ListQuery { patterns, topic, consumer, size, after, with_status, consistent, .. } = list;
        let mut all = Vec::new();
        for pattern in patterns.iter().filter(|pattern| topic.is_empty() || pattern.matches(topic)) {
            let prefix = pattern.prefix.as_str();
            let topic = if pattern.exact { prefix } else { topic };
            let is_on_earlier_page = prefix < after.0.as_str() && !pattern.matches(&after.0);
            // Request one more, to find out whether there is another page.
            if !is_on_earlier_page && all.len() <= size {
                let filter =
                    ListFilter { prefix, topic, consumer, confirmed: consistent, ..ListFilter::default() };
                all.extend(list_groups(&self.shared, filter, &after, size + 1, deadline).await?);
            }
        }
        if all.is_empty() && patterns.iter().any(|pattern| pattern.matches(topic)) {
            self.check_ready(topic, deadline).await?;
        }
        all.sort_by(|a, b| (&a.topic, &a.consumer, a.topic_id).cmp(&(&b.topic, &b.consumer, b.topic_id)));
        let mut next_page_token = String::new();
        if all.len() > size {
            let last = &all[size - 1];
            next_page_token = format!("{}/{}", last.topic, last.consumer);
            // A re-created topic can have a second subscription with the same names. Keep both on this page.
            let end = all
                .iter()
                .take_while(|subscription| {
                    (&subscription.topic, &subscription.consumer) <= (&last.topic, &last.consumer)
                })
                .count();
            if end == all.len() {
                next_page_token.clear();
            }
            all.truncate(end);
        }
        Ok(v1::ListSubscriptionsResponse { next_page_token, ..self.page(all, with_status, deadline).await })
    }

    /// Fails if `topic` names a topic that may have subscriptions which this datacenter does not know yet.
    async fn check_ready(&self, topic: &str, deadline: Instant) -> Result<(), PopError> {
        let Ok(name) = TopicName::new(topic) else { return Ok(()) };
        if self.shared.topics.client().is_cut_off(&name) {
            return Err(PopError::CutOff);
        }
        // The lookup fails while the topic is being restored.
        self.shared.topics.resolve(&name, deadline).await?;
        Ok(())
    }

    /// Returns the subscriptions with the most lag or the most severe problems, and their statuses. A scan of all
    /// subscriptions selects them, and their current state decides the order.
    pub(crate) async fn list_ranked(
        &self,
        query: ListQuery<'_>,
        deadline: Instant,
    ) -> Result<v1::ListSubscriptionsResponse, PopError> {
        let snapshot = self.lag_scans.recent(deadline).await?;
        let lags = snapshot.lags();
        let mut selected = Vec::from_iter((0..lags.len()).filter(|&index| query.matches(&lags[index])));
        let (total_size, mut omitted_without_consumer) = (selected.len() as u64, 0);
        if query.by_severity {
            let stalls = snapshot.stalls().get_or_init(|| severity::find_stalls(&self.dispatch, lags)).await;
            severity::sort(&mut selected, lags, stalls, self.lag_scans.history());
            let omitted = selected.iter().skip(query.size);
            omitted_without_consumer =
                omitted.filter(|&&index| stalls[index] == v1::StallReason::NoConsumer).count() as u64;
        }
        let mut keys = Vec::new();
        for index in selected.into_iter().take(query.size) {
            let lag = &lags[index];
            let consumer = ConsumerName::new(lag.consumer.clone())
                .map_err(|_| PopError::MalformedResponse("subscription"))?;
            keys.push(SubscriptionKey { topic: lag.topic_id, consumer });
        }
        let finds = keys
            .into_iter()
            .map(|key| async move { self.shared.positions.find_nearby(&key, deadline).await });
        let found: Vec<_> = futures::stream::iter(finds).buffered(CONCURRENCY_MAX).try_collect().await?;
        let page = self.page(found.into_iter().flatten().collect(), true, deadline).await;
        let mut rows: Vec<_> = page.subscriptions.into_iter().zip(page.statuses).collect();
        rows.sort_by_cached_key(|(subscription, status)| {
            let time = status.lag_time.unwrap_or_default();
            let lag = Reverse((time.seconds, time.nanos, status.lag_messages));
            (lag, subscription.topic.clone(), subscription.consumer.clone())
        });
        if query.by_severity {
            rows.sort_by_key(|(_, status)| status.rank());
        }
        let (subscriptions, statuses) = rows.into_iter().unzip();
        Ok(v1::ListSubscriptionsResponse {
            subscriptions,
            statuses,
            total_size,
            omitted_without_consumer,
            ..Default::default()
        })
    }

    /// Converts subscriptions to a page without a token. Leaves out those of deleted topics.
    async fn page(
        &self,
        mut all: Vec<StoredSubscription>,
        with_status: bool,
        deadline: Instant,
    ) -> v1::ListSubscriptionsResponse {
        let deleted = deleted_topics(&self.shared, &all, deadline).await;
        all.retain(|subscription| !deleted.contains(&subscription.topic_id));
        let mut subscriptions: Vec<v1::Subscription> = all.iter().map(to_public).collect();
        let mut statuses = Vec::new();
        if with_status {
            let until = deadline.min(Instant::now() + STATUS_TIMEOUT);
            let requests = all.into_iter().map(|stored| async move {
                let consumer = ConsumerName::new(stored.consumer.clone())
                    .map_err(|_| PopError::MalformedResponse("subscription"))?;
                let key = SubscriptionKey { topic: TopicId(stored.topic_id), consumer };
                self.status(&key, &stored, false, until).await
            });
            let results: Vec<_> = futures::stream::iter(requests).buffered(CONCURRENCY_MAX).collect().await;
            for (subscription, result) in subscriptions.iter_mut().zip(results) {
                // An error in one status does not fail the listing.
                statuses.push(result.map_or_else(error_status, |(current, status)| {
                    *subscription = current;
                    status
                }));
            }
        }
        v1::ListSubscriptionsResponse { subscriptions, statuses, ..Default::default() }
    }

    /// Sets the age of each backlog, by commit time, where it can be determined.
    async fn find_ages(&self, topic: TopicId, lags: &mut [PartitionLag], deadline: Instant) {
        if lags.iter().all(|lag| lag.oldest().is_none()) {
            return;
        }
        let until = deadline.min(Instant::now() + DESCRIBE_TIMEOUT);
        let (client, mut times) = (self.shared.topics.client(), OldestTimes::default());
        let update = times.update(client, Vec::from_iter(&mut *lags), until);
        let ((), now_ms) = futures::future::join(update, client.commit_time(topic, until)).await;
        lags.iter_mut().for_each(|lag| times.set_age(lag, now_ms));
    }
}

/// Returns up to `limit` subscriptions from each position group. See `PositionClient::list`.
async fn list_groups(
    shared: &Shared,
    filter: ListFilter<'_>,
    after: &(String, String),
    limit: usize,
    deadline: Instant,
) -> Result<Vec<StoredSubscription>, PopError> {
    let pages = (0..shared.ctx.map().position_groups).map(|group| {
        shared
            .positions
            .list(GroupId::position(group), filter, after.clone(), limit, deadline)
            .map_ok(|listing| listing.subscriptions)
    });
    futures::stream::iter(pages).buffered(CONCURRENCY_MAX).try_concat().await
}

/// Returns the IDs of the subscriptions' topics that are known to be deleted.
async fn deleted_topics(
    shared: &Shared,
    subscriptions: &[StoredSubscription],
    deadline: Instant,
) -> BTreeSet<u64> {
    let until = deadline.min(Instant::now() + DELETION_CHECK_TIMEOUT);
    let topics: BTreeSet<u64> = subscriptions.iter().map(|subscription| subscription.topic_id).collect();
    let client = shared.topics.client();
    let checks = topics.into_iter().map(|topic| async move {
        client.is_deleted(TopicId(topic), Reach::Cluster, until).await.then_some(topic)
    });
    futures::stream::iter(checks).buffered(CONCURRENCY_MAX).filter_map(std::future::ready).collect().await
}

/// Returns the number of the partition whose oldest message has the attempts that a dispatcher has reported, if any.
fn attempted_partition(reported: &DispatchStatus) -> Option<usize> {
    let has_attempts = reported.diagnosis.as_ref().is_some_and(|status| status.oldest_attempts.is_some());
    PartitionedId::unpack(reported.oldest_unfinished).filter(|_| has_attempts).map(|id| id.partition.index())
}

fn partition_status(lag: &PartitionLag) -> v1::PartitionStatus {
    v1::PartitionStatus {
        position: lag.position.0,
        lag_messages: lag.backlog.messages,
        lag_time: lag.age.and_then(|age| prost_types::Duration::try_from(age).ok()),
    }
}

/// Converts the committed state to the public API's message.
pub(crate) fn to_public(stored: &StoredSubscription) -> v1::Subscription {
    let (webhook_owner, webhook_editor) = holder_names(&stored.webhook_owner);
    let (dead_letter_owner, dead_letter_editor) = holder_names(&stored.dead_letter_owner);
    v1::Subscription {
        topic: stored.topic.clone(),
        consumer: stored.consumer.clone(),
        options: stored.options.as_deref().cloned(),
        position: stored.partitions.first().map_or(0, position),
        generation: stored.generation,
        filter_from: stored.partitions.first().map_or(0, |progress| progress.filter_from),
        webhook_owner,
        webhook_editor,
        dead_letter_owner,
        dead_letter_editor,
    }
}

fn error_status(error: PopError) -> v1::SubscriptionStatus {
    let error = Some(status::to_message(&error.to_status()));
    v1::SubscriptionStatus { error, ..v1::SubscriptionStatus::default() }
}
