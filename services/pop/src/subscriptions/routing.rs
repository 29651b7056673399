//! Routes a call to the dispatcher of its subscription.

pub(crate) mod forwarding;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout_at};
use trunkline_api::Code;
use trunkline_api::v1::StallReason;
use trunkline_cluster::datacenter::wait_for_service;
use trunkline_delivery::dispatcher::unpack;
use trunkline_delivery::token::PrincipalTag;
use trunkline_rpc::{Peer, TrafficClass, trace};
use trunkline_types::{ConsumerName, MessageId, TopicId, TopicName};
use trunkline_wire::internal::pop_peer_service::{FIND_STALLS, SUBSCRIPTION_CHANGED};
use trunkline_wire::internal::{
    DispatchTarget, FindStallsRequest, PopNode, Route, StallQuery, StoredSubscription,
    SubscriptionChangedRequest,
};

use super::webhooks::Webhooks;
use super::worker::Worker;
use super::worker::commands::WorkerHandle;
use super::worker::context::WorkerContext;
use super::worker::diagnosis::{DescribeQuery, Described};
use super::worker::growth::KnownPartitions;
use crate::error::PopError;
use crate::shared::ownership::liveness::peer_of;
use crate::shared::ownership::registry::{ClaimError, Slot};
use crate::shared::ownership::{OwnerRouter, Unanswered};
use crate::shared::positions::change::SubscriptionChange;
use crate::shared::positions::{AcquireResult, SubscriptionKey, dispatcher_route};
use forwarding::{DispatcherCall, describe_remote, target};

const ROLE: &str = "the subscription's dispatcher";
/// Maximum wait for the final commits when the server drains.
const RELEASE_MAX: Duration = Duration::from_secs(5);
/// Maximum number of queries in one `FindStalls` call.
pub(crate) const STALL_QUERIES_MAX: usize = 1_000;

/// Routes calls to local or remote dispatchers, and acquires subscriptions that have no live dispatcher.
pub(crate) struct DispatchRouter {
    pub(super) context: Arc<WorkerContext>,
    owners: OwnerRouter<SubscriptionKey, WorkerHandle>,
}

impl DispatchRouter {
    pub(crate) fn new(context: WorkerContext) -> Arc<Self> {
        let WorkerContext { ctx, shutdown, registry, metrics, .. } = context.clone();
        let owners = OwnerRouter::new(ctx, shutdown, ROLE, registry, metrics.forwards);
        Arc::new(Self { context: Arc::new(context), owners })
    }

    pub(crate) fn webhooks(&self) -> &Webhooks {
        &self.context.webhooks
    }

    /// Runs `call` at the subscription's dispatcher. Retries until there is a response or the call's deadline
    /// has passed.
    pub(crate) async fn run<E: DispatcherCall>(
        &self,
        key: &SubscriptionKey,
        topic: &TopicName,
        call: &E,
    ) -> Result<E::Response, PopError> {
        let (until, principal, may_acquire) = (call.deadline(), call.principal(), call.may_acquire());
        self.context.positions.sync_changes(key).await;
        let acquire = |token_seen: u64| async move {
            if !may_acquire {
                return Err(Unanswered::Failed(PopError::OwnerTimedOut(ROLE)));
            }
            Err(Unanswered::Retry(self.acquire(key, topic, token_seen, principal, until).await?))
        };
        self.owners.run(key, call, || self.find_route(key, topic, until), acquire).await
    }

    /// Returns the local dispatcher for a forwarded call. Never forwards or acquires.
    ///
    /// If this server is not the dispatcher, the error holds a route newer than `target`, if one is known.
    pub(crate) async fn local_dispatcher(
        &self,
        target: &DispatchTarget,
        key: &SubscriptionKey,
        until: Instant,
    ) -> Result<WorkerHandle, Route> {
        self.context.positions.sync_changes(key).await;
        self.owners.find_local(key, target.node, target.fencing_token, until).await
    }

    /// Requests the dispatcher's in-memory progress and diagnosis. Never acquires the subscription.
    pub(crate) async fn describe(
        &self,
        key: &SubscriptionKey,
        stored: &StoredSubscription,
        query: DescribeQuery,
        until: Instant,
    ) -> Described {
        if let Some(Slot::Owned(handle)) = self.context.registry.find(key) {
            let Some(status) = handle.describe(query.clone()).await else { return Described::Unknown };
            // An idle dispatcher does not notice that it has been replaced.
            if (status.instance, status.fencing_token) >= (stored.instance, stored.fencing_token) {
                return Described::Running(Box::new(status));
            }
        }
        match stored.dispatcher.as_ref().filter(|dispatcher| !self.is_this_server(dispatcher)) {
            Some(to) => {
                describe_remote(&self.context.ctx, to, target(key, to, stored.fencing_token), query, until)
                    .await
            }
            None => Described::Absent,
        }
    }

    /// Returns the stall reasons of `FindStallsResponse` from the pop server at `address`, which may be this one. Returns
    /// `None` if it does not respond.
    pub(crate) async fn stalls_at(
        &self,
        address: &str,
        queries: Vec<StallQuery>,
        until: Instant,
    ) -> Option<Vec<i32>> {
        let ctx = &self.context.ctx;
        if address == ctx.identity.address {
            return timeout_at(until, self.local_stalls(queries)).await.ok();
        }
        let request = FindStallsRequest { envelope: Some(ctx.envelope()), queries };
        let peer = Peer::new(address, TrafficClass::Calls);
        let response = ctx.network.call(&peer, FIND_STALLS, &request, trace::call_options(until)).await;
        response.ok().map(|response| response.reasons)
    }

    /// Returns the stall reasons of `FindStallsResponse` from the dispatchers of this server.
    pub(crate) async fn local_stalls(&self, queries: Vec<StallQuery>) -> Vec<i32> {
        join_all(queries.into_iter().take(STALL_QUERIES_MAX).map(|query| self.local_stall(query))).await
    }

    async fn local_stall(&self, StallQuery { topic_id, consumer, watermark }: StallQuery) -> i32 {
        let find =
            |consumer| self.context.registry.find(&SubscriptionKey { topic: TopicId(topic_id), consumer });
        let Ok(Some(Slot::Owned(handle))) = ConsumerName::new(consumer).map(find) else {
            return StallReason::NoConsumer.into();
        };
        let watermark = unpack(MessageId(watermark));
        let mut watermarks = vec![MessageId(0); watermark.partition.index()];
        watermarks.push(watermark.id);
        let status = handle.describe(DescribeQuery { watermarks, with_clients: false }).await;
        let stall = status.and_then(|status| status.diagnosis?.stall);
        stall.map_or(StallReason::Unspecified.into(), |stall| stall.reason)
    }

    /// Notifies dispatcher `to` of a change, on a best-effort basis. A dispatcher that misses it finds out at
    /// its next commit at the latest.
    pub(crate) async fn notify_change(
        &self,
        key: &SubscriptionKey,
        to: Option<&PopNode>,
        change: SubscriptionChange,
        until: Instant,
    ) {
        self.owners.forget_route(key);
        let Some(to) = to else { return };
        let target = target(key, to, 0);
        if self.is_this_server(to) {
            if let Ok(handle) = self.local_dispatcher(&target, key, until).await {
                // On a timeout the worker is busy, and learns of the change later.
                let _ = timeout_at(until, handle.notify_change(change)).await;
            }
            return;
        }
        let envelope = Some(self.context.ctx.envelope());
        let request = SubscriptionChangedRequest { envelope, target: Some(target), ..change.to_message() };
        let network = &self.context.ctx.network;
        let result =
            network.call(&peer_of(to), SUBSCRIPTION_CHANGED, &request, trace::call_options(until)).await;
        if let Err(error) = result {
            tracing::debug!(topic = %key.topic, consumer = %key.consumer, %error, "failed to notify the dispatcher of a change");
        }
    }

    /// Releases all subscriptions and waits up to [`RELEASE_MAX`] for their final commits.
    pub(crate) async fn release_all(&self) {
        let mut count = self.context.registry.count();
        for handle in self.context.registry.handles(|_| true) {
            handle.release().await;
        }
        // A subscription that is not released in time is taken over as if this server had crashed.
        let _ = timeout_at(Instant::now() + RELEASE_MAX, count.wait_for(|count| *count == 0)).await;
    }

    /// Releases all subscriptions whenever this server's datacenter is removed from the cluster, so that servers in
    /// the remaining ones take them over at once. Never returns.
    pub(crate) async fn release_when_removed(self: Arc<Self>) {
        loop {
            wait_for_service(&self.context.ctx, true).await;
            wait_for_service(&self.context.ctx, false).await;
            self.release_all().await;
        }
    }

    /// Looks up the current route in the position group.
    async fn find_route(
        &self,
        key: &SubscriptionKey,
        topic: &TopicName,
        until: Instant,
    ) -> Result<Route, PopError> {
        match self.context.positions.find(key, until).await? {
            Some(subscription) => Ok(dispatcher_route(&subscription)),
            None => Err(PopError::NotSubscribed(topic.clone(), key.consumer.clone())),
        }
    }

    /// Makes this server the dispatcher and starts a worker, if the fencing token is still `token_seen`. The worker
    /// counts toward the shares of `principal`.
    ///
    /// Returns the current route if the token has changed. Returns `None` if the caller should check the
    /// local registry again.
    pub(super) async fn acquire(
        &self,
        key: &SubscriptionKey,
        topic: &TopicName,
        token_seen: u64,
        principal: Option<PrincipalTag>,
        until: Instant,
    ) -> Result<Option<Route>, PopError> {
        let claim = match self.owners.claim(key, principal) {
            Ok(claim) => claim,
            Err(ClaimError::Taken) => return Ok(None),
            Err(ClaimError::Full) => return Err(PopError::TooManySubscriptions),
        };
        let Some(partitions) = KnownPartitions::find(&self.context.topics, topic, key.topic, until).await?
        else {
            return Err(PopError::NotSubscribed(topic.clone(), key.consumer.clone()));
        };
        let last_change = self.context.positions.required_index(key);
        match self.context.positions.acquire(key, token_seen, until).await {
            Ok(AcquireResult::Acquired(subscription)) => {
                self.context.metrics.record_acquire("acquired");
                tracing::debug!(%topic, consumer = %key.consumer, token_seen, "acquired the subscription");
                let (handle, inbox) = WorkerHandle::new();
                let worker = Worker::new(
                    self.context.clone(),
                    key.clone(),
                    topic.clone(),
                    principal,
                    &subscription,
                    partitions,
                    (handle.clone(), inbox),
                )?;
                let registration = claim.register(handle.clone());
                // A change that was reported during the acquisition found no worker to notify.
                if self.context.positions.required_index(key) != last_change
                    || self.context.topics.client().is_known_deleted(key.topic)
                {
                    handle.invalidate();
                }
                self.context.ctx.process.spawn("pop-dispatcher", Box::new(worker).run(registration));
                Ok(None)
            }
            Ok(AcquireResult::Conflict(subscription)) => {
                self.context.metrics.record_acquire("conflict");
                Ok(Some(dispatcher_route(&subscription)))
            }
            Err(error) if error.code() == Code::NotFound => {
                Err(PopError::NotSubscribed(topic.clone(), key.consumer.clone()))
            }
            Err(error) => {
                self.context.metrics.record_acquire("failed");
                Err(error)
            }
        }
    }

    fn is_this_server(&self, dispatcher: &PopNode) -> bool {
        dispatcher.node == self.context.ctx.identity.node.0
    }
}
