//! Creates, updates, trims and deletes topics, within the quotas of their prefixes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, timeout_at};
use trunkline_api::method::Unary;
use trunkline_api::status::{self, reason};
use trunkline_api::topic_limits::{PrefixQuotaError, TopicLimits};
use trunkline_api::v1::{Topic, TopicOptions};
use trunkline_api::{Code, Message, Status};
use trunkline_cluster::peers::Answer;
use trunkline_rpc::{Backoff, trace};
use trunkline_types::access::TopicPrefix;
use trunkline_types::limits::{DEADLINE_DEFAULT, PAGE_SIZE_MAX};
use trunkline_types::{GroupId, MessageId, TopicId, TopicName};
use trunkline_wire::internal::order_service::{CREATE_TOPIC, DELETE_TOPIC, TRIM_PARTITION, UPDATE_TOPIC};
use trunkline_wire::internal::{
    OrderCreateTopicRequest, OrderCreateTopicResponse, OrderDeleteTopicRequest, OrderDeleteTopicResponse,
    OrderTrimPartitionRequest, OrderUpdateTopicRequest, OrderUpdateTopicResponse,
};
use trunkline_wire::update_mask::{differing_option, merge_topic, named};

use super::client::{Reach, TopicClient};
use super::creation_locks::CreationLocks;
use super::quota_counts::QuotaCounts;

/// The delay before an update or a deletion is repeated after a concurrent change.
const CONFLICT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

fn timed_out(name: &TopicName) -> Status {
    status::unavailable(
        reason::NO_QUORUM,
        format!("topic {name} was not created or changed before the deadline"),
    )
}

/// A repeated attempt finds the topic that an earlier one has created. If the topic `was_absent` before, it therefore counts as
/// created, although a concurrent call with the same options may have come first.
fn creation_result(answer: Answer<OrderCreateTopicResponse>, was_absent: bool) -> OrderCreateTopicResponse {
    let created = answer.response.created || (was_absent && !answer.is_only_attempt);
    OrderCreateTopicResponse { created, ..answer.response }
}

/// Changes topics by calling the nearest responsive voter of their ordering group. All these requests are idempotent.
#[derive(Debug)]
pub struct TopicEditor {
    client: Arc<TopicClient>,
    creation_locks: CreationLocks,
    quota_counts: QuotaCounts,
}

impl TopicEditor {
    pub(super) fn new(client: Arc<TopicClient>) -> Self {
        Self { client, creation_locks: CreationLocks::default(), quota_counts: QuotaCounts::default() }
    }

    /// Creates a topic unless it exists.
    ///
    /// If `options` is `None`, as for a topic that is created on first use, a new topic gets the default options,
    /// and an existing topic is accepted whatever its options are. A prefix quota lowers the defaults of the retention
    /// options to its limits.
    ///
    /// # Errors
    /// - `ALREADY_EXISTS` if the topic exists, and has another value for an option that is set in `options`.
    /// - `RESOURCE_EXHAUSTED` with reason `QUOTA_EXCEEDED` if a prefix quota does not allow the new topic.
    /// - `UNAVAILABLE` with reason `TOPIC_RESTORING` if the topic exists and its restore is incomplete.
    pub async fn create(
        &self,
        name: &TopicName,
        options: Option<TopicOptions>,
        deadline: Instant,
    ) -> Result<OrderCreateTopicResponse, Status> {
        let (envelope, automatic) = (Some(self.client.ctx().envelope()), options.is_none());
        let request =
            OrderCreateTopicRequest { envelope, name: name.as_str().to_owned(), options, automatic };
        let limits = TopicLimits::new(&self.client.ctx().map().policy, name);
        let response = if !limits.is_empty() {
            Box::pin(self.create_within(&limits, name, request, deadline)).await?
        } else {
            let lookup = || Box::pin(self.client.find(name, Reach::Cluster, deadline));
            let was_absent = !automatic && !lookup().await.map_err(|error| status::not_stored(&error))?.found;
            let result = self
                .client
                .peers()
                .propose_to_voters(self.client.group(name), CREATE_TOPIC, &request, deadline)
                .await;
            match result.map(|answer| creation_result(answer, was_absent)) {
                // The voters also compare the options that are not set.
                Err(error) if error.code() == Code::AlreadyExists => {
                    let requested = request.options.unwrap_or_default();
                    let existing = Box::pin(self.existing(name, &requested, None, deadline)).await?;
                    let deleted = format!("topic {name} was deleted during its creation; retry");
                    existing.ok_or_else(|| status::unavailable(reason::REFUSED, deleted))?
                }
                result => {
                    result.inspect(|response| self.client.record_change(response.group, response.index))?
                }
            }
        };
        if response.topic.as_ref().is_some_and(Topic::is_restoring) {
            return Err(status::topic_restoring(name.as_str()));
        }
        Ok(response)
    }

    /// Returns the topic `name` if it exists. Fails if it has neither the `requested` options nor the `limited` ones, to
    /// which a quota has lowered them.
    async fn existing(
        &self,
        name: &TopicName,
        requested: &TopicOptions,
        limited: Option<&TopicOptions>,
        deadline: Instant,
    ) -> Result<Option<OrderCreateTopicResponse>, Status> {
        let found =
            self.client.find_confirmed(name, deadline).await.map_err(|error| status::not_stored(&error))?;
        let Some(topic) = found.topic else { return Ok(None) };
        let stored = topic.options.clone().unwrap_or_default();
        if let Some(option) = differing_option(requested, &stored)
            && limited.is_none_or(|limited| differing_option(limited, &stored).is_some())
        {
            return Err(status::already_exists(format!(
                "topic {name} already exists, and its option {option} differs from that of the request. Omit the option \
                 to use the topic as it is, or change it with `trunkline topics update {name}`"
            )));
        }
        let (group, index) = (self.client.group(name).to_u32(), found.index);
        Ok(Some(OrderCreateTopicResponse { topic: Some(topic), created: false, group, index }))
    }

    /// Creates a topic to which prefix quotas apply.
    async fn create_within(
        &self,
        limits: &TopicLimits,
        name: &TopicName,
        mut request: OrderCreateTopicRequest,
        deadline: Instant,
    ) -> Result<OrderCreateTopicResponse, Status> {
        let requested = request.options.take().unwrap_or_default();
        let (mut limited, partitions) = (requested.clone(), requested.partition_count().get());
        let is_allowed = limits.apply(&mut limited, partitions, |_| true);
        // An existing topic may be older than the quota, so the quota does not apply to it.
        let allowed = is_allowed.is_ok().then_some(&limited);
        if let Some(existing) = self.existing(name, &requested, allowed, deadline).await? {
            return Ok(existing);
        }
        is_allowed?;
        request.options = Some(limited);
        let locks = self.reserve(limits, name, partitions, deadline).await?;
        let committed_at = |response: &OrderCreateTopicResponse| response.index;
        let answer = self.call_locked(locks, name, CREATE_TOPIC, request, committed_at, deadline).await?;
        Ok(creation_result(answer, true))
    }

    /// Locks each prefix that limits the number of topics, and checks that it has room for all `partitions` of the topic
    /// `name`.
    ///
    /// This server counts and changes one topic of a prefix at a time. Other servers can do so concurrently, so each
    /// of them can exceed the limit by the partitions of one topic, and by the 1% of [`QuotaCounts`].
    async fn reserve(
        &self,
        limits: &TopicLimits,
        name: &TopicName,
        partitions: u32,
        deadline: Instant,
    ) -> Result<Vec<OwnedMutexGuard<()>>, Status> {
        let reserve = async {
            let mut locks = Vec::new();
            for (limit, prefix) in limits.counts.iter().cloned() {
                locks.push(self.creation_locks.lock(&prefix).await);
                if self.quota_counts.try_add(&prefix, u64::from(partitions), limit, Instant::now()) {
                    continue;
                }
                let groups = (0..self.client.ctx().map().ordering_groups).map(GroupId::ordering);
                let counts = groups.map(|group| self.count_others(group, &prefix, name, deadline));
                let others: u64 = try_join_all(counts).await?.into_iter().sum();
                self.quota_counts.record_listing(&prefix, others, u64::from(partitions), Instant::now());
                if others + u64::from(partitions) > limit {
                    let topic = name.clone();
                    return Err(Status::from(match partitions {
                        1 => PrefixQuotaError::Topics { topic, prefix, limit },
                        _ => PrefixQuotaError::Partitions { topic, partitions, prefix, limit, others },
                    }));
                }
            }
            Ok::<_, Status>(locks)
        };
        let reserved = timeout_at(deadline, reserve).await.unwrap_or_else(|_| Err(timed_out(name)));
        reserved.map_err(|error| status::not_stored(&error))
    }

    /// Sends a change of the topic `name` to the voters. `committed_at` returns its Raft index.
    ///
    /// A task holds `locks` until the outcome is known. Otherwise a caller could exceed a limit by cancelling its calls.
    async fn call_locked<Q: Message + 'static, A: Message + Default + 'static>(
        &self,
        locks: Vec<OwnedMutexGuard<()>>,
        name: &TopicName,
        method: Unary<Q, A>,
        request: Q,
        committed_at: fn(&A) -> u64,
        deadline: Instant,
    ) -> Result<Answer<A>, Status> {
        let (client, group) = (self.client.clone(), self.client.group(name));
        let (result_tx, result) = oneshot::channel();
        let task = async move {
            let until = deadline.max(Instant::now() + DEADLINE_DEFAULT);
            let result = client.peers().propose_to_voters(group, method, &request, until).await;
            result
                .iter()
                .for_each(|answer| client.record_change(group.to_u32(), committed_at(&answer.response)));
            drop(locks);
            // The caller may be gone.
            let _ = result_tx.send(result);
        };
        self.client.ctx().process.spawn("change-topic", trace::scope(trace::current(), task));
        timeout_at(deadline, result).await.ok().and_then(Result::ok).unwrap_or_else(|| Err(timed_out(name)))
    }

    /// Counts the partitions of one group's topics that have `prefix`. Omits those of `name`, which the caller counts.
    async fn count_others(
        &self,
        group: GroupId,
        prefix: &TopicPrefix,
        name: &TopicName,
        deadline: Instant,
    ) -> Result<u64, Status> {
        let (mut count, mut after) = (0, String::new());
        let page_size = u32::try_from(PAGE_SIZE_MAX).unwrap_or(u32::MAX);
        loop {
            let mut page =
                self.client.list(group, prefix.as_str(), &after, page_size, false, deadline).await?;
            let others = page.topics.iter().filter(|topic| topic.name != name.as_str());
            count += others.map(|topic| u64::from(topic.partition_count().get())).sum::<u64>();
            match page.topics.pop() {
                Some(last) if page.more => after = last.name,
                _ => return Ok(count),
            }
        }
    }

    /// Changes a topic's options to the values in `options`. Changes only the fields that `update_mask` names, or
    /// those that are set if the mask is empty.
    ///
    /// Prefix quotas apply to only the fields whose values change. The
    /// other options of a topic that exceeds a newer quota can therefore still be updated.
    ///
    /// # Errors
    /// - `NOT_FOUND` if the topic does not exist, or `INVALID_ARGUMENT`.
    /// - `FAILED_PRECONDITION` if it adds partitions to a compacted topic without `confirm_moved_keys`.
    /// - `RESOURCE_EXHAUSTED` with reason `QUOTA_EXCEEDED` if a prefix quota does not allow the new retention or partitions.
    pub async fn update(
        &self,
        name: &TopicName,
        options: TopicOptions,
        update_mask: Vec<String>,
        confirm_moved_keys: bool,
        deadline: Instant,
    ) -> Result<OrderUpdateTopicResponse, Status> {
        let update_mask = named(&options, update_mask);
        let (envelope, options) = (Some(self.client.ctx().envelope()), Some(options));
        let mut request = OrderUpdateTopicRequest {
            envelope,
            name: name.as_str().to_owned(),
            options,
            update_mask,
            confirm_moved_keys,
            index_seen: Some(self.client.index_seen(self.client.group(name))),
        };
        let mut backoff = CONFLICT_BACKOFF;
        loop {
            match self.try_update(name, request.clone(), deadline).await {
                Err(error) => {
                    request.index_seen =
                        Some(self.index_for_retry(name, error, &mut backoff, deadline).await?)
                }
                updated => return updated,
            }
        }
    }

    /// Returns the current Raft index if a change has failed because its `index_seen` was too low, and otherwise `error`. A
    /// voter must not retry by itself, because it cannot know whether the client is still waiting.
    async fn index_for_retry(
        &self,
        name: &TopicName,
        error: Status,
        backoff: &mut Backoff,
        deadline: Instant,
    ) -> Result<u64, Status> {
        if error.code() != Code::Aborted {
            return Err(error);
        }
        let _ = timeout_at(deadline, backoff.wait(&self.client.ctx().process)).await;
        let found = self.client.find_confirmed(name, deadline).await;
        Ok(found.map_err(|error| status::maybe_stored(&error))?.index)
    }

    async fn try_update(
        &self,
        name: &TopicName,
        mut request: OrderUpdateTopicRequest,
        deadline: Instant,
    ) -> Result<OrderUpdateTopicResponse, Status> {
        let limits = TopicLimits::new(&self.client.ctx().map().policy, name);
        if !limits.is_empty() {
            let topic = self.client.find_confirmed(name, deadline).await?.topic;
            let topic = topic.ok_or_else(|| status::not_found(format!("there is no topic {name}")))?;
            let (current, options) =
                (topic.options.unwrap_or_default(), request.options.get_or_insert_default());
            *options = merge_topic(&current, options, &request.update_mask)?;
            if let Some(partitions) = limits.apply_to_update(&current, options, &mut request.update_mask)? {
                let locks = Box::pin(self.reserve(&limits, name, partitions, deadline)).await?;
                let committed_at = |response: &OrderUpdateTopicResponse| response.index;
                let update = self.call_locked(locks, name, UPDATE_TOPIC, request, committed_at, deadline);
                return Ok(update.await?.response);
            }
        }
        let response = self
            .client
            .peers()
            .call_voters(self.client.group(name), UPDATE_TOPIC, &request, deadline)
            .await?;
        self.client.record_change(response.group, response.index);
        Ok(response)
    }

    /// Deletes a topic if it exists. With `if_drained`, fails with `FAILED_PRECONDITION` while it has a backlog.
    ///
    /// # Errors
    /// See [`TopicClient`].
    pub async fn delete(
        &self,
        name: &TopicName,
        if_drained: bool,
        deadline: Instant,
    ) -> Result<OrderDeleteTopicResponse, Status> {
        let (group, envelope) = (self.client.group(name), Some(self.client.ctx().envelope()));
        let index_seen = Some(self.client.index_seen(group));
        let mut request =
            OrderDeleteTopicRequest { envelope, name: name.as_str().to_owned(), if_drained, index_seen };
        let mut backoff = CONFLICT_BACKOFF;
        let response = loop {
            match self.client.peers().call_voters(group, DELETE_TOPIC, &request, deadline).await {
                Ok(response) => break response,
                Err(error) => {
                    request.index_seen =
                        Some(self.index_for_retry(name, error, &mut backoff, deadline).await?)
                }
            }
        };
        self.client.record_change(response.group, response.index);
        Ok(response)
    }

    /// Commits that the messages of the partition `topic` below an ID must expire, and returns that ID. If `below` is 0, it
    /// is the partition's next ID. The messages expire later, when every datacenter has them.
    ///
    /// # Errors
    /// `NOT_FOUND`, `OUT_OF_RANGE` if `below` is above the next ID, or `FAILED_PRECONDITION` during a restore.
    pub async fn request_trim(
        &self,
        topic: TopicId,
        below: u64,
        deadline: Instant,
    ) -> Result<MessageId, Status> {
        let request = OrderTrimPartitionRequest {
            envelope: Some(self.client.ctx().envelope()),
            topic_id: topic.0,
            below,
        };
        let response = self
            .client
            .peers()
            .call_voters(self.client.group_of_id(topic), TRIM_PARTITION, &request, deadline)
            .await?;
        Ok(MessageId(response.below))
    }
}
