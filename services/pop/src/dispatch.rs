//! Routes a call to the dispatcher of its subscription.
//!
//! The call runs locally if this server is the dispatcher, and is forwarded if another live server is.
//! Otherwise this server acquires the subscription.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use trunkline_runtime::Backoff;
use trunkline_types::TopicName;
use trunkline_wire::internal::pop_peer_service::SUBSCRIPTION_CHANGED;
use trunkline_wire::internal::{
    DispatchTarget, Dispatcher, NotDispatcher, StoredSubscription, SubscriptionChangedRequest,
};
use trunkline_wire::{Code, Status};

use crate::change::Change;
use crate::errand::{Errand, describe_there};
use crate::error;
use crate::handle::{Handle, Situation};
use crate::peers::{Link, Peers, Pulse};
use crate::positions::{Acquire, Key};
use crate::reply::Reply;
use crate::routes::{Route, Routes};
use crate::table::{Found, NoClaim};
use crate::tools::Tools;
use crate::trace;
use crate::worker::Worker;

const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// Time reserved, in addition to the round trip, so that a forwarded call's response arrives before the
/// deadline.
const PEER_MARGIN: Duration = Duration::from_millis(20);
/// Maximum wait for the final commits when the server drains.
const RELEASE_MAX: Duration = Duration::from_secs(5);

/// Routes calls to local or remote dispatchers, and acquires subscriptions that have no live dispatcher.
pub(crate) struct Dispatch {
    tools: Tools,
    peers: Peers,
    routes: Routes,
}

/// The outcome of one attempt to reach a remote dispatcher or to acquire the subscription.
enum Turn<A> {
    Answered(Result<A, Status>),
    /// Try again, using this route if one is given.
    Again(Option<Route>),
}

/// The outcome of forwarding a call.
enum Forwarded<A> {
    Answered(Result<A, Status>),
    /// The peer is not the dispatcher. Holds the newer route, if the peer knows one.
    Elsewhere(Option<Route>),
    /// The peer is considered dead.
    Dead,
    /// The call failed and may be retried on the same peer.
    Failed,
}

impl Dispatch {
    pub(crate) fn new(tools: Tools) -> Arc<Self> {
        let peers = Peers::new(tools.host.clone());
        Arc::new(Self { tools, peers, routes: Routes::default() })
    }

    /// Runs `call` at the subscription's dispatcher. Retries until there is a response or the call's deadline
    /// has passed.
    pub(crate) async fn run<E: Errand>(
        &self,
        key: &Key,
        topic: &TopicName,
        errand: &E,
    ) -> Result<E::Answer, Status> {
        let until = errand.deadline();
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
        let mut known = None;
        self.tools.positions.fresh(key).await;
        loop {
            match self.tools.table.find(key) {
                Found::Dispatched(handle) => match errand.here(&handle).await {
                    Reply::Answered(answer) => return Ok(answer),
                    Reply::Refused(refused) => return Err(refused),
                    Reply::Elsewhere(newer) => {
                        self.routes.forget(key);
                        known = newer;
                    }
                },
                Found::Claimed(mut over) => {
                    // The channel closes when the acquisition ends, so an error is expected.
                    let _ = timeout_at(until, over.changed()).await;
                }
                Found::Nothing => match self.turn(key, topic, known.take(), errand, &mut backoff).await? {
                    Turn::Answered(answer) => return answer,
                    Turn::Again(learned) => known = learned,
                },
            }
            if Instant::now() >= until {
                return Err(error::out_of_time(
                    "the subscription's dispatcher could not be reached or replaced",
                ));
            }
        }
    }

    /// Returns the local dispatcher for a forwarded call. Never forwards or acquires.
    ///
    /// If this server is not the dispatcher, the error holds a route newer than `target`, if one is known.
    pub(crate) async fn dispatched_here(
        &self,
        target: &DispatchTarget,
        key: &Key,
        until: Instant,
    ) -> Result<Handle, NotDispatcher> {
        self.tools.positions.fresh(key).await;
        while target.node == self.tools.host.identity.node.0 && Instant::now() < until {
            match self.tools.table.find(key) {
                Found::Dispatched(handle) => return Ok(handle),
                Found::Claimed(mut over) => {
                    // The channel closes when the acquisition ends, so an error is expected.
                    let _ = timeout_at(until, over.changed()).await;
                }
                Found::Nothing => break,
            }
        }
        let newer = self.routes.get(key).filter(|route| route.token > target.fencing_token);
        Err(newer.map(|route| route.to_message()).unwrap_or_default())
    }

    /// Returns the dispatcher's in-memory progress, or `None` if there is no dispatcher or it does not
    /// respond.
    pub(crate) async fn describe(
        &self,
        key: &Key,
        stored: &StoredSubscription,
        until: Instant,
    ) -> Option<Situation> {
        if let Found::Dispatched(handle) = self.tools.table.find(key) {
            return handle.describe().await;
        }
        let to = stored.dispatcher.as_ref().filter(|dispatcher| !self.is_me(dispatcher))?;
        let target = target(key, to, stored.fencing_token);
        describe_there(&self.tools.host, &Link::peer(to), target, trace::until(until)).await
    }

    /// Notifies dispatcher `to` of a change, on a best-effort basis. A dispatcher that misses it finds out at
    /// its next commit at the latest.
    pub(crate) async fn changed(&self, key: &Key, to: Option<&Dispatcher>, change: Change, until: Instant) {
        self.routes.forget(key);
        let Some(to) = to else { return };
        let target = target(key, to, 0);
        if self.is_me(to) {
            if let Ok(handle) = self.dispatched_here(&target, key, until).await {
                // On a timeout the worker is busy, and learns of the change later.
                let _ = timeout_at(until, handle.changed(change)).await;
            }
            return;
        }
        let envelope = Some(self.tools.host.envelope());
        let request = SubscriptionChangedRequest { envelope, target: Some(target), ..change.to_message() };
        let network = &self.tools.host.network;
        let told = network.call(&Link::peer(to), SUBSCRIPTION_CHANGED, &request, trace::until(until)).await;
        if let Err(error) = told {
            tracing::debug!(topic = %key.topic, consumer = %key.consumer, %error, "failed to notify the dispatcher of a change");
        }
    }

    /// Releases all subscriptions and waits up to [`RELEASE_MAX`] for their final commits.
    pub(crate) async fn release_all(&self) {
        let mut count = self.tools.table.count();
        for handle in self.tools.table.handles() {
            handle.release().await;
        }
        // A subscription that is not released in time is taken over as if this server had crashed.
        let _ = timeout_at(Instant::now() + RELEASE_MAX, count.wait_for(|count| *count == 0)).await;
    }

    /// Forwards `call` to the remote dispatcher, or tries to acquire the subscription if there is no live
    /// one.
    async fn turn<E: Errand>(
        &self,
        key: &Key,
        topic: &TopicName,
        known: Option<Route>,
        errand: &E,
        backoff: &mut Backoff,
    ) -> Result<Turn<E::Answer>, Status> {
        if self.tools.shutdown.is_draining() {
            return Err(error::draining());
        }
        let until = errand.deadline();
        let route = match known.or_else(|| self.routes.get(key)) {
            Some(route) => route,
            None => self.find(key, topic, until).await?,
        };
        if let Some(to) = route.dispatcher.as_ref().filter(|dispatcher| !self.is_me(dispatcher)) {
            match self.forward(key, to, route.token, errand).await {
                Forwarded::Answered(answer) => {
                    self.tools.metrics.forwarded("answered");
                    self.routes.put(key, &route);
                    return Ok(Turn::Answered(answer));
                }
                Forwarded::Elsewhere(Some(newer)) if newer.token > route.token => {
                    self.tools.metrics.forwarded("elsewhere");
                    return Ok(Turn::Again(Some(newer)));
                }
                Forwarded::Elsewhere(_) => self.tools.metrics.forwarded("released"),
                Forwarded::Dead => self.tools.metrics.forwarded("dead"),
                Forwarded::Failed => {
                    self.tools.metrics.forwarded("failed");
                    // The caller checks the deadline.
                    let _ = timeout_at(until, backoff.wait(&self.tools.host.process)).await;
                    return Ok(Turn::Again(Some(route)));
                }
            }
        }
        self.routes.forget(key);
        if !errand.may_acquire() {
            return Ok(Turn::Answered(Err(error::no_reply())));
        }
        self.acquire(key, topic, route.token, until).await.map(Turn::Again)
    }

    /// Looks up the current route in the position group.
    async fn find(&self, key: &Key, topic: &TopicName, until: Instant) -> Result<Route, Status> {
        match self.tools.positions.find(key, until).await? {
            Some(subscription) => Ok(Route::from(subscription)),
            None => Err(error::not_subscribed(topic, &key.consumer)),
        }
    }

    /// Makes this server the dispatcher and starts a worker, if the fencing token is still `token_seen`.
    ///
    /// Returns the current route if the token has changed. Returns `None` if the caller should check the
    /// local table again.
    async fn acquire(
        &self,
        key: &Key,
        topic: &TopicName,
        token_seen: u64,
        until: Instant,
    ) -> Result<Option<Route>, Status> {
        let claim = match self.tools.table.claim(key) {
            Ok(claim) => claim,
            Err(NoClaim::Taken) => return Ok(None),
            Err(NoClaim::Full) => return Err(error::dispatch_full()),
        };
        let last_change = self.tools.positions.required_index(key);
        match self.tools.positions.acquire(key, token_seen, until).await {
            Ok(Acquire::Acquired(subscription)) => {
                self.tools.metrics.acquired("acquired");
                tracing::debug!(%topic, consumer = %key.consumer, token_seen, "dispatches");
                let (handle, inbox) = Handle::new();
                let worker =
                    Worker::new(self.tools.clone(), key.clone(), topic.clone(), &subscription, inbox);
                let place = claim.dispatch(handle.clone());
                // A change that was reported during the acquisition found no worker to notify.
                if self.tools.positions.required_index(key) != last_change
                    || self.tools.topics.is_known_deleted(key.topic)
                {
                    handle.invalidate();
                }
                self.tools.host.process.spawn("pop-dispatcher", worker.run(place));
                Ok(None)
            }
            Ok(Acquire::Overtaken(subscription)) => {
                self.tools.metrics.acquired("overtaken");
                Ok(Some(Route::from(subscription)))
            }
            Err(error) if error.code() == Code::NotFound => Err(error::not_subscribed(topic, &key.consumer)),
            Err(error) => {
                self.tools.metrics.acquired("failed");
                Err(error)
            }
        }
    }

    async fn forward<E: Errand>(
        &self,
        key: &Key,
        to: &Dispatcher,
        token: u64,
        errand: &E,
    ) -> Forwarded<E::Answer> {
        let link = self.peers.link(to);
        if link.pulse() == Pulse::Dead {
            return Forwarded::Dead;
        }
        let (map, here) = (self.tools.host.map(), &self.tools.host.identity.datacenter);
        let way = map.round_trip(here, &to.datacenter.as_str().into());
        let left =
            errand.deadline().saturating_duration_since(Instant::now()).saturating_sub(way + PEER_MARGIN);
        let patience_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1);
        let (peer, target) = (Link::peer(to), target(key, to, token));
        let answer = tokio::select! {
            biased;
            answer = errand.there(&self.tools.host, &peer, target, patience_ms) => answer,
            () = link.dead() => return Forwarded::Dead,
        };
        match answer {
            Ok(Reply::Answered(answer)) => Forwarded::Answered(Ok(answer)),
            Ok(Reply::Refused(refused)) => Forwarded::Answered(Err(refused)),
            Ok(Reply::Elsewhere(newer)) => Forwarded::Elsewhere(newer),
            Err(error) if !error::is_of_the_way(&error) => Forwarded::Answered(Err(error)),
            Err(error) if errand.may_repeat() || !error::is_silence(&error) => Forwarded::Failed,
            // The call may have been executed and is not idempotent. Only a new dispatcher, which has no
            // state from it, may run it again.
            Err(_) => match timeout_at(errand.deadline(), link.verdict()).await {
                Ok(Pulse::Dead) => Forwarded::Dead,
                Ok(_) | Err(_) => Forwarded::Answered(Err(error::no_reply())),
            },
        }
    }

    fn is_me(&self, dispatcher: &Dispatcher) -> bool {
        dispatcher.node == self.tools.host.identity.node.0
    }
}

fn target(key: &Key, to: &Dispatcher, fencing_token: u64) -> DispatchTarget {
    let consumer = key.consumer.as_str().to_owned();
    DispatchTarget { node: to.node, topic_id: key.topic.0, consumer, fencing_token }
}
