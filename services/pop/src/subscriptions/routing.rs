//! Routes a call to the dispatcher of its subscription.
//!
//! The call runs locally if this server is the dispatcher, and is forwarded if another live server is.
//! Otherwise this server acquires the subscription.

pub(crate) mod forwarding;
pub(crate) mod liveness;
pub(crate) mod orphan_scan;
pub(crate) mod route_cache;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout_at};
use trunkline_api::v1::StallReason;
use trunkline_api::{Code, retry};
use trunkline_cluster::datacenter::{is_in_service, wait_for_service};
use trunkline_delivery::dispatcher::unpack;
use trunkline_delivery::token::PrincipalTag;
use trunkline_rpc::{Backoff, Peer, TrafficClass, trace};
use trunkline_types::{ConsumerName, MessageId, TopicId, TopicName};
use trunkline_wire::internal::pop_peer_service::{FIND_STALLS, SUBSCRIPTION_CHANGED};
use trunkline_wire::internal::{
    DispatchTarget, Dispatcher, FindStallsRequest, NotDispatcher, StallQuery, StoredSubscription,
    SubscriptionChangedRequest,
};

use crate::error::PopError;
use crate::shared::positions::change::SubscriptionChange;
use crate::shared::positions::route::Route;
use crate::shared::positions::{AcquireResult, SubscriptionKey};
use crate::subscriptions::routing::forwarding::{DispatcherCall, describe_remote};
use crate::subscriptions::routing::liveness::{Liveness, LivenessWatch, PeerMonitor};
use crate::subscriptions::routing::route_cache::RouteCache;
use crate::subscriptions::webhooks::Webhooks;
use crate::subscriptions::worker::Worker;
use crate::subscriptions::worker::commands::WorkerHandle;
use crate::subscriptions::worker::context::WorkerContext;
use crate::subscriptions::worker::diagnosis::{DescribeQuery, Described};
use crate::subscriptions::worker::growth::KnownPartitions;
use crate::subscriptions::worker::registry::{ClaimError, Lookup};
use crate::subscriptions::worker::reply::Reply;

const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// Time reserved, in addition to the round trip, so that a forwarded call's response arrives before the
/// deadline.
const PEER_MARGIN: Duration = Duration::from_millis(20);
/// Maximum wait for the final commits when the server drains.
const RELEASE_MAX: Duration = Duration::from_secs(5);
/// Maximum number of queries in one `FindStalls` call.
pub(crate) const STALL_QUERIES_MAX: usize = 1_000;

/// Routes calls to local or remote dispatchers, and acquires subscriptions that have no live dispatcher.
pub(crate) struct DispatchRouter {
    context: Arc<WorkerContext>,
    peers: PeerMonitor,
    routes: RouteCache,
}

/// The outcome of one attempt to reach a remote dispatcher or to acquire the subscription.
enum RouteOutcome<A> {
    Done(Result<A, PopError>),
    /// Try again, using this route if one is given.
    Retry(Option<Route>),
}

/// The outcome of forwarding a call.
enum ForwardOutcome<A> {
    Done(Result<A, PopError>),
    /// The peer is not the dispatcher. Holds the newer route, if the peer knows one.
    NotDispatcher(Option<Route>),
    /// The peer is considered dead.
    Dead,
    /// The call failed and may be retried on the same peer.
    Failed,
}

impl DispatchRouter {
    pub(crate) fn new(context: WorkerContext) -> Arc<Self> {
        let peers = PeerMonitor::new(context.ctx.clone());
        Arc::new(Self { context: Arc::new(context), peers, routes: RouteCache::default() })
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
        let until = call.deadline();
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
        let mut known_route = None;
        self.context.positions.sync_changes(key).await;
        loop {
            match self.context.registry.find(key) {
                Lookup::Dispatched(handle) => match call.run_local(&handle).await {
                    Reply::Response(response) => return Ok(response),
                    Reply::Rejected(error) => return Err(error),
                    Reply::NotDispatcher(newer) => {
                        self.routes.remove(key);
                        known_route = newer;
                    }
                },
                Lookup::Claimed(mut claim_ended) => {
                    // The channel closes when the acquisition ends, so an error is expected.
                    let _ = timeout_at(until, claim_ended.changed()).await;
                }
                Lookup::Absent => {
                    // The future is large, and would otherwise be allocated and copied for every local call too.
                    let routed =
                        Box::pin(self.forward_or_acquire(key, topic, known_route.take(), call, &mut backoff));
                    match routed.await? {
                        RouteOutcome::Done(response) => return response,
                        RouteOutcome::Retry(learned) => known_route = learned,
                    }
                }
            }
            if Instant::now() >= until {
                return Err(PopError::DispatcherUnreachable);
            }
        }
    }

    /// Returns the local dispatcher for a forwarded call. Never forwards or acquires.
    ///
    /// If this server is not the dispatcher, the error holds a route newer than `target`, if one is known.
    pub(crate) async fn local_dispatcher(
        &self,
        target: &DispatchTarget,
        key: &SubscriptionKey,
        until: Instant,
    ) -> Result<WorkerHandle, NotDispatcher> {
        self.context.positions.sync_changes(key).await;
        while target.node == self.context.ctx.identity.node.0 && Instant::now() < until {
            match self.context.registry.find(key) {
                Lookup::Dispatched(handle) => return Ok(handle),
                Lookup::Claimed(mut claim_ended) => {
                    // The channel closes when the acquisition ends, so an error is expected.
                    let _ = timeout_at(until, claim_ended.changed()).await;
                }
                Lookup::Absent => break,
            }
        }
        let newer = self.routes.get(key).filter(|route| route.token > target.fencing_token);
        Err(newer.map(|route| route.to_message()).unwrap_or_default())
    }

    /// Requests the dispatcher's in-memory progress and diagnosis. Never acquires the subscription.
    pub(crate) async fn describe(
        &self,
        key: &SubscriptionKey,
        stored: &StoredSubscription,
        query: DescribeQuery,
        until: Instant,
    ) -> Described {
        if let Lookup::Dispatched(handle) = self.context.registry.find(key) {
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
        let Ok(Lookup::Dispatched(handle)) = ConsumerName::new(consumer).map(find) else {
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
        to: Option<&Dispatcher>,
        change: SubscriptionChange,
        until: Instant,
    ) {
        self.routes.remove(key);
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
        let result = network
            .call(&LivenessWatch::peer(to), SUBSCRIPTION_CHANGED, &request, trace::call_options(until))
            .await;
        if let Err(error) = result {
            tracing::debug!(topic = %key.topic, consumer = %key.consumer, %error, "failed to notify the dispatcher of a change");
        }
    }

    /// Releases all subscriptions and waits up to [`RELEASE_MAX`] for their final commits.
    pub(crate) async fn release_all(&self) {
        let mut count = self.context.registry.count();
        for handle in self.context.registry.handles() {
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

    /// Forwards `call` to the remote dispatcher, or tries to acquire the subscription if there is no live
    /// one.
    async fn forward_or_acquire<E: DispatcherCall>(
        &self,
        key: &SubscriptionKey,
        topic: &TopicName,
        known_route: Option<Route>,
        call: &E,
        backoff: &mut Backoff,
    ) -> Result<RouteOutcome<E::Response>, PopError> {
        if self.context.shutdown.is_draining() || !is_in_service(&self.context.ctx) {
            return Err(PopError::Draining);
        }
        let until = call.deadline();
        let route = match known_route.or_else(|| self.routes.get(key)) {
            Some(route) => route,
            None => self.find_route(key, topic, until).await?,
        };
        if let Some(to) = route.dispatcher.as_ref().filter(|dispatcher| !self.is_this_server(dispatcher)) {
            match self.forward(key, to, route.token, call).await {
                ForwardOutcome::Done(response) => {
                    self.context.metrics.record_forward("ok");
                    self.routes.put(key, &route);
                    return Ok(RouteOutcome::Done(response));
                }
                ForwardOutcome::NotDispatcher(Some(newer)) if newer.token > route.token => {
                    self.context.metrics.record_forward("redirected");
                    return Ok(RouteOutcome::Retry(Some(newer)));
                }
                ForwardOutcome::NotDispatcher(_) => self.context.metrics.record_forward("released"),
                ForwardOutcome::Dead => self.context.metrics.record_forward("unreachable"),
                ForwardOutcome::Failed => {
                    self.context.metrics.record_forward("failed");
                    // The caller checks the deadline.
                    let _ = timeout_at(until, backoff.wait(&self.context.ctx.process)).await;
                    return Ok(RouteOutcome::Retry(Some(route)));
                }
            }
        }
        self.routes.remove(key);
        if !call.may_acquire() {
            return Ok(RouteOutcome::Done(Err(PopError::DispatcherTimedOut)));
        }
        self.acquire(key, topic, route.token, call.principal(), until).await.map(RouteOutcome::Retry)
    }

    /// Looks up the current route in the position group.
    async fn find_route(
        &self,
        key: &SubscriptionKey,
        topic: &TopicName,
        until: Instant,
    ) -> Result<Route, PopError> {
        match self.context.positions.find(key, until).await? {
            Some(subscription) => Ok(Route::from(subscription)),
            None => Err(PopError::NotSubscribed(topic.clone(), key.consumer.clone())),
        }
    }

    /// Makes this server the dispatcher and starts a worker, if the fencing token is still `token_seen`. The worker
    /// counts toward the shares of `principal`.
    ///
    /// Returns the current route if the token has changed. Returns `None` if the caller should check the
    /// local registry again.
    async fn acquire(
        &self,
        key: &SubscriptionKey,
        topic: &TopicName,
        token_seen: u64,
        principal: Option<PrincipalTag>,
        until: Instant,
    ) -> Result<Option<Route>, PopError> {
        let claim = match self.context.registry.claim(key, principal) {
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
                Ok(Some(Route::from(subscription)))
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

    async fn forward<E: DispatcherCall>(
        &self,
        key: &SubscriptionKey,
        to: &Dispatcher,
        token: u64,
        call: &E,
    ) -> ForwardOutcome<E::Response> {
        let link = self.peers.watch_peer(to);
        if link.liveness() == Liveness::Dead {
            return ForwardOutcome::Dead;
        }
        let (map, here) = (self.context.ctx.map(), &self.context.ctx.identity.datacenter);
        let round_trip = map.round_trip(here, &to.datacenter.as_str().into());
        let remaining = call
            .deadline()
            .saturating_duration_since(Instant::now())
            .saturating_sub(round_trip + PEER_MARGIN);
        let timeout_ms = u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX).max(1);
        let (peer, target) = (LivenessWatch::peer(to), target(key, to, token));
        let response = tokio::select! {
            biased;
            response = call.forward(&self.context.ctx, &peer, target, timeout_ms) => response,
            () = link.wait_dead() => return ForwardOutcome::Dead,
        };
        match response {
            Ok(Reply::Response(response)) => ForwardOutcome::Done(Ok(response)),
            Ok(Reply::Rejected(error)) => ForwardOutcome::Done(Err(error)),
            Ok(Reply::NotDispatcher(newer)) => ForwardOutcome::NotDispatcher(newer),
            Err(error) if !retry::is_retryable_elsewhere(&error) => ForwardOutcome::Done(Err(error.into())),
            Err(error) if call.is_idempotent() || !retry::is_unreachable(&error) => ForwardOutcome::Failed,
            // The call may have been executed and is not idempotent. Only a new dispatcher, which has no
            // state from it, may run it again.
            Err(_) => match timeout_at(call.deadline(), link.probe()).await {
                Ok(Liveness::Dead) => ForwardOutcome::Dead,
                Ok(_) | Err(_) => ForwardOutcome::Done(Err(PopError::DispatcherTimedOut)),
            },
        }
    }

    fn is_this_server(&self, dispatcher: &Dispatcher) -> bool {
        dispatcher.node == self.context.ctx.identity.node.0
    }
}

fn target(key: &SubscriptionKey, to: &Dispatcher, fencing_token: u64) -> DispatchTarget {
    let consumer = key.consumer.as_str().to_owned();
    DispatchTarget { node: to.node, topic_id: key.topic.0, consumer, fencing_token }
}
