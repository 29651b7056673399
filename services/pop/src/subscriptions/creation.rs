//! The Subscribe call: creates a subscription, or returns the existing one.

use std::sync::Arc;

use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, timeout_at};
use trunkline_api::status::{self, reason};
use trunkline_api::subscription_options::StoredOptions;
use trunkline_api::{Code, v1};
use trunkline_frontend::topics::{CreationLocks, QuotaCounts};
use trunkline_position::History;
use trunkline_rpc::{Caller, trace};
use trunkline_types::access::TopicPrefix;
use trunkline_types::limits::DEADLINE_DEFAULT;
use trunkline_types::{ConsumerName, MessageId, TopicId, TopicName};
use trunkline_wire::internal::{ProgressForm, StoredSubscription};

use super::requested_options::RequestedOptions;
use super::routing::DispatchRouter;
use super::{deleted_topics, list_groups, principals, to_public};
use crate::calls::owners::owned_by;
use crate::calls::receiver::Receiver;
use crate::calls::reject_compacted;
use crate::error::{AccessError, PopError};
use crate::partitions::starts::{Point, Start, StartResolver};
use crate::positions;
use crate::positions::{ChangeOutcome, ListFilter, NewSubscription, Owners, SubscriptionKey};
use crate::shared::Shared;

/// A validated and authorized Subscribe.
pub(crate) struct SubscribeCall<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) receiver: Receiver,
    pub(crate) topic: &'a TopicName,
    pub(crate) consumer: &'a ConsumerName,
    pub(crate) requested: &'a RequestedOptions,
    /// Whether the call fails instead of creating the topic.
    pub(crate) require_topic: bool,
    pub(crate) deadline: Instant,
}

impl SubscribeCall<'_> {
    fn key(&self, topic: TopicId) -> SubscriptionKey {
        SubscriptionKey { topic, consumer: self.consumer.clone() }
    }

    /// Checks that the caller may use the subscription `existing`, and that this has the requested options. A caller that states
    /// the principals may have created it for others.
    fn check_existing(&self, existing: &StoredSubscription) -> Result<(), PopError> {
        if self.requested.all().principals.is_empty() || !self.requested.states("principals") {
            self.receiver.check(positions::principals(existing), self.consumer)?;
        }
        self.requested.compare(existing)
    }

    fn accepts(&self, existing: &StoredSubscription) -> bool {
        self.check_existing(existing).is_ok()
    }
}

/// The facts that a creation depends on. Its errors do not matter if the subscription exists.
struct Plan {
    options: StoredOptions,
    /// The result of [`SubscribeHandler::check_creator`].
    may_create: Result<(), PopError>,
    /// Whether the start position would be valid in a new topic.
    start_if_new: Result<(), PopError>,
    /// See [`SubscribeHandler::quotas`].
    quotas: Vec<(TopicPrefix, u64)>,
    /// The topic if it exists, and whether this call has created it.
    topic: Option<(TopicId, bool)>,
    /// The dead-letter topic, if this call has to create it.
    missing_dead_letter_topic: Option<TopicName>,
}

/// Handler of the Subscribe call.
pub(crate) struct SubscribeHandler {
    shared: Arc<Shared>,
    dispatch: Arc<DispatchRouter>,
    creation_locks: CreationLocks,
    quota_counts: QuotaCounts,
}

impl SubscribeHandler {
    pub(crate) fn new(shared: Arc<Shared>, dispatch: Arc<DispatchRouter>) -> Self {
        Self {
            shared,
            dispatch,
            creation_locks: CreationLocks::default(),
            quota_counts: QuotaCounts::default(),
        }
    }

    /// Creates the subscription, or returns the existing one if it has the stated options. Only a creation needs
    /// the push permission on the dead-letter topic, and room in the quotas.
    pub(crate) async fn subscribe(
        &self,
        call: &SubscribeCall<'_>,
    ) -> Result<v1::SubscribeResponse, PopError> {
        match self.find_or_create(call).await {
            // The position group compares all options, and not only the stated ones. With another code, the reason
            // means that a subscription to another topic has the name.
            Err(error)
                if error.is_rpc_with(reason::OPTIONS_DIFFER) && error.code() == Code::FailedPrecondition => {}
            result => return result,
        }
        let topic = self.shared.topics.find(call.topic, call.deadline).await?.ok_or(PopError::Contended)?;
        let key = call.key(topic);
        let existing =
            self.shared.positions.find_confirmed(&key, call.deadline).await?.ok_or(PopError::Contended)?;
        call.check_existing(&existing)?;
        self.record_use(call, &key, &existing).await?;
        Ok(subscribed((existing, false)))
    }

    /// Like [`Self::subscribe`], but can fail with the position group's `OPTIONS_DIFFER`.
    async fn find_or_create(&self, call: &SubscribeCall<'_>) -> Result<v1::SubscribeResponse, PopError> {
        let plan = self.plan(call).await?;
        // `None` if the subscription cannot exist yet.
        let existing_key = plan.topic.filter(|(_, is_new)| !is_new).map(|(topic, _)| call.key(topic));
        if let Some(key) = &existing_key
            && let Some(existing) = self.join_existing(call, &plan, key).await?
        {
            return Ok(subscribed((existing, false)));
        }
        let (new, lock) = match (self.prepare(call, plan).await, existing_key) {
            // The error does not matter if the subscription exists, and the nearest voter lags.
            (Err(error), Some(key)) if Instant::now() < call.deadline => {
                let existing = self.shared.positions.find_confirmed(&key, call.deadline).await.ok().flatten();
                let accepted = existing.filter(|existing| call.accepts(existing));
                return accepted.map(|existing| subscribed((existing, false))).ok_or(error);
            }
            (prepared, _) => prepared?,
        };
        let created = self.create(new, lock, call.deadline).await?;
        self.dispatch.webhooks().on_changed(&created.0);
        Ok(subscribed(created))
    }

    /// Checks the creation, and looks up its topics. Creates the subscription's topic only if nothing can reject the call later.
    async fn plan(&self, call: &SubscribeCall<'_>) -> Result<Plan, PopError> {
        let SubscribeCall { caller, topic: name, consumer, requested, require_topic, deadline, .. } = *call;
        let options =
            StoredOptions::from(principals::with_default(&self.shared, caller, consumer, requested.all())?);
        let may_create = self.check_creator(caller, name, &options, deadline).await;
        let start_if_new = match options.start.as_ref().and_then(|start| start.at) {
            Some(at) => StartResolver::resolve_in_new_topic(&at, "options.start").map(drop),
            None => Ok(()),
        };
        let (quotas, topics) = (self.quotas(name), &self.shared.topics);
        let topic = if may_create.is_ok() && start_if_new.is_ok() && quotas.is_empty() && !require_topic {
            Some(topics.find_or_create(name, caller, deadline).await?)
        } else {
            topics.find(name, deadline).await?.map(|topic| (topic, false))
        };
        let missing_dead_letter_topic = match options.dead_letter_topic() {
            Some(to) if may_create.is_ok() && topics.find_unconfirmed(&to, deadline).await.is_none() => {
                Some(to)
            }
            _ => None,
        };
        Ok(Plan { options, may_create, start_if_new, quotas, topic, missing_dead_letter_topic })
    }

    /// Returns the subscription `key` if it exists, and records its use.
    ///
    /// The position group decides whether the subscription exists when it applies the creation. A linearizable read
    /// before that doubles the number of WAN round trips. It is therefore made only if the nearest voter has the
    /// subscription, or if the call would create a dead-letter topic.
    async fn join_existing(
        &self,
        call: &SubscribeCall<'_>,
        plan: &Plan,
        key: &SubscriptionKey,
    ) -> Result<Option<StoredSubscription>, PopError> {
        if plan.missing_dead_letter_topic.is_none() {
            let nearby = self.shared.positions.find_nearby(key, call.deadline).await?;
            if !nearby.is_some_and(|nearby| call.accepts(&nearby)) {
                return Ok(None);
            }
        }
        // The nearest voter may not have applied a creation or a deletion yet.
        let Some(existing) = self.shared.positions.find_confirmed(key, call.deadline).await? else {
            return Ok(None);
        };
        call.check_existing(&existing)?;
        let is_unchanged = self.record_use(call, key, &existing).await?;
        Ok(is_unchanged.then_some(existing))
    }

    /// Checks the quotas, creates the missing topics, and resolves the start position. Also returns the lock of
    /// [`Self::check_quotas`].
    async fn prepare(
        &self,
        call: &SubscribeCall<'_>,
        plan: Plan,
    ) -> Result<(NewSubscription, Option<OwnedMutexGuard<()>>), PopError> {
        let SubscribeCall { caller, topic: name, consumer, requested, require_topic, deadline, .. } = *call;
        plan.may_create?;
        let lock = self.check_quotas(&plan.quotas, name, consumer, deadline).await?;
        let (topic, is_new) = match plan.topic {
            Some(found) => found,
            None if require_topic => return Err(PopError::NoTopic(name.clone())),
            None => {
                plan.start_if_new?;
                self.shared.topics.find_or_create(name, caller, deadline).await?
            }
        };
        let partitions = self.resolve_start(name, topic, is_new, requested, deadline).await?;
        if let Some(to) = &plan.missing_dead_letter_topic {
            self.shared.topics.find_or_create(to, caller, deadline).await?;
            reject_compacted(&self.shared.topics, to, caller, deadline).await?;
        }
        let (key, owners) = (call.key(topic), Owners::both(owned_by(caller)));
        Ok((NewSubscription { key, topic: name.clone(), options: plan.options, owners, partitions }, lock))
    }

    /// Checks that `caller` may name the principals in `options`, and may move dead letters from `name` to the topic in `options`,
    /// and that this is not compacted.
    async fn check_creator(
        &self,
        caller: &Caller,
        name: &TopicName,
        options: &v1::SubscriptionOptions,
        deadline: Instant,
    ) -> Result<(), PopError> {
        principals::check_named(&self.shared, caller, name, options)?;
        let Some(to) = options.dead_letter_topic() else { return Ok(()) };
        self.shared.access.check_dead_letter_policy(caller, name, &to)?;
        reject_compacted(&self.shared.topics, &to, caller, deadline).await
    }

    /// Returns the value of [`NewSubscription::partitions`] for the `requested` start position. The default is `Latest`.
    async fn resolve_start(
        &self,
        name: &TopicName,
        topic: TopicId,
        is_new_topic: bool,
        requested: &RequestedOptions,
        deadline: Instant,
    ) -> Result<Vec<(MessageId, History)>, PopError> {
        let at = requested.all().start.as_ref().and_then(|start| start.at);
        let at = at.unwrap_or(v1::start_position::At::Latest(v1::Latest {}));
        let replayed = if is_new_topic {
            let start = StartResolver::resolve_in_new_topic(&at, "options.start")?;
            Vec::from_iter(std::iter::once(start..start))
        } else {
            let point = Point { at, time: requested.start_time };
            let starts = self.shared.starts.resolve(name, topic, 1, point, "options.start", deadline).await?;
            starts.iter().map(Start::replayed).collect()
        };
        Ok(replayed.into_iter().map(|ids| (ids.start, History::new(ids))).collect())
    }

    /// Creates a subscription. With the lock of a quota, a task holds that lock until the outcome is known, because a
    /// caller could otherwise exceed the quota by cancelling its calls. Without one, nothing would bound such tasks.
    async fn create(
        &self,
        new: NewSubscription,
        lock: Option<OwnedMutexGuard<()>>,
        deadline: Instant,
    ) -> Result<(StoredSubscription, bool), PopError> {
        let Some(lock) = lock else { return self.shared.positions.create(new, deadline).await };
        let positions = self.shared.positions.clone();
        let (result_tx, result) = oneshot::channel();
        let task = async move {
            let until = deadline.max(Instant::now() + DEADLINE_DEFAULT);
            let created = positions.create(new, until).await;
            drop(lock);
            // The caller may be gone.
            let _ = result_tx.send(created);
        };
        self.shared.ctx.process.spawn("create-subscription", trace::scope(trace::current(), task));
        let Ok(Ok(created)) = timeout_at(deadline, result).await else {
            let message = "the subscription was not created before the deadline; it may still be created, and a retry is safe";
            return Err(status::unavailable(reason::NO_QUORUM, message).into());
        };
        created
    }

    /// Restarts the idle time of a subscription with the option `delete_after_idle`, by an update that changes no option. An
    /// owner that states the current destination of its webhook or dead letters also replaces a revoked credential.
    /// Returns `false` if the subscription has changed since `seen` was read.
    async fn record_use(
        &self,
        call: &SubscribeCall<'_>,
        key: &SubscriptionKey,
        seen: &StoredSubscription,
    ) -> Result<bool, PopError> {
        let SubscribeCall { caller, requested, deadline, .. } = *call;
        let (options, mut owners) = (seen.options.clone().unwrap_or_default(), Owners::of(seen));
        for (path, authority) in
            [("dead_letter.topic", &mut owners.dead_letter), ("webhook.url", &mut owners.webhook)]
        {
            if requested.states(path) && self.shared.access.owners.needs_renewal(authority, caller) {
                *authority = owned_by(caller);
            }
        }
        if options.delete_after_idle.is_none() && owners == Owners::of(seen) {
            return Ok(true);
        }
        let outcome = self.shared.positions.update(key, seen, options, owners, &[], deadline).await?;
        Ok(matches!(outcome, ChangeOutcome::Done(_)))
    }

    /// Returns the prefixes of `topic` that have a quota on subscriptions, shortest first, each with its limit.
    fn quotas(&self, topic: &TopicName) -> Vec<(TopicPrefix, u64)> {
        let map = self.shared.ctx.map();
        let quotas = map.policy.quotas_of_topic(topic.as_str());
        quotas.filter_map(|(prefix, quota)| Some((prefix.clone(), quota.subscriptions?))).collect()
    }

    /// Checks that `quotas` have room for the subscription of `consumer` to `topic`.
    ///
    /// Returns a lock to hold until the subscription is created. Other servers do not share the lock, so creations
    /// that run on several servers at once can each take the last place.
    async fn check_quotas(
        &self,
        quotas: &[(TopicPrefix, u64)],
        topic: &TopicName,
        consumer: &ConsumerName,
        deadline: Instant,
    ) -> Result<Option<OwnedMutexGuard<()>>, PopError> {
        // The other prefixes start with the shortest one, so its lock covers them.
        let Some((shortest, _)) = quotas.first() else { return Ok(None) };
        let lock = timeout_at(deadline, self.creation_locks.lock(shortest)).await;
        let lock = lock
            .map_err(|_| PopError::Overloaded("too many subscriptions are being created under one quota"))?;
        for (prefix, limit) in quotas {
            if self.quota_counts.try_add(prefix, 1, *limit, Instant::now()) {
                continue;
            }
            let existing = self.list_for_quota(prefix, *limit, deadline).await?;
            self.quota_counts.record_listing(prefix, existing.len() as u64, 1, Instant::now());
            let exists =
                existing.iter().any(|one| one.topic == topic.as_str() && one.consumer == consumer.as_str());
            if existing.len() as u64 >= *limit && !exists {
                self.shared.metrics.quota_rejections.inc();
                return Err(AccessError::SubscriptionQuota { prefix: prefix.clone(), limit: *limit }.into());
            }
        }
        Ok(Some(lock))
    }

    /// Returns the subscriptions under `prefix`. Below `limit`, they can include those of deleted topics.
    async fn list_for_quota(
        &self,
        prefix: &TopicPrefix,
        limit: u64,
        deadline: Instant,
    ) -> Result<Vec<StoredSubscription>, PopError> {
        let filter = ListFilter {
            prefix: prefix.as_str(),
            progress_form: ProgressForm::Omitted,
            ..ListFilter::default()
        };
        let mut existing =
            list_groups(&self.shared, filter, &Default::default(), usize::MAX, deadline).await?;
        if existing.len() as u64 >= limit {
            // The position groups remove the subscriptions of a deleted topic only after a delay.
            let deleted = deleted_topics(&self.shared, &existing, deadline).await;
            existing.retain(|one| !deleted.contains(&one.topic_id));
        }
        Ok(existing)
    }
}

fn subscribed((stored, created): (StoredSubscription, bool)) -> v1::SubscribeResponse {
    v1::SubscribeResponse { subscription: Some(to_public(&stored)), created }
}
