//! Routes a call to the dispatcher of its subscription.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{Instant, timeout_at};
use trunkline_api::v1::{self, StallReason};
use trunkline_api::{Code, Status, retry, status};
use trunkline_delivery::dispatcher::{Client, Nack, NackKind, unpack};
use trunkline_delivery::token::{PrincipalTag, Token};
use trunkline_frontend::datacenter::wait_for_service;
use trunkline_ports::NodeContext;
use trunkline_rpc::{Peer, TrafficClass, trace};
use trunkline_types::{ConsumerName, MessageId, TopicId, TopicName};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::forward_ack_response::Outcome as AckOutcome;
use trunkline_wire::internal::forward_pop_response::Outcome as PopOutcome;
use trunkline_wire::internal::pop_peer_service::{
    DESCRIBE_DISPATCH, FIND_STALLS, FORWARD_ACK, FORWARD_POP, SUBSCRIPTION_CHANGED,
};
use trunkline_wire::internal::{
    DescribeDispatchRequest, DispatchTarget, FindStallsRequest, ForwardAckRequest, ForwardPopRequest,
    PausedStream, PopNode, Route, StallQuery, StoredSubscription, SubscriptionChangedRequest, TimedToken,
    TimedTokens, describe_dispatch_response, forward_ack_request,
};

use super::webhooks::Webhooks;
use super::worker::Worker;
use super::worker::commands::WorkerHandle;
use super::worker::context::WorkerContext;
use super::worker::diagnosis::{DescribeQuery, Described, encode_credit, encode_origin};
use super::worker::reads::KnownPartitions;
use crate::calls::{AckCall, AckOp, PopCall, StreamEnd, validate};
use crate::error::PopError;
use crate::ownership::liveness::peer_of;
use crate::ownership::registry::{ClaimError, Slot};
use crate::ownership::{Forward, OwnerCall, OwnerRouter, Reply, Unanswered};
use crate::positions::{AcquireResult, SubscriptionChange, SubscriptionKey, dispatcher_route};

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
        let acquire = |seen: Route| async move {
            if !may_acquire {
                return Err(Unanswered::Failed(PopError::OwnerTimedOut(ROLE)));
            }
            if self.context.positions.contact(self.context.positions.group(key)).is_cut_off {
                return Err(Unanswered::Failed(PopError::CutOff));
            }
            Err(Unanswered::Retry(self.acquire(key, topic, seen, principal, until).await?))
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

    /// Makes this server the dispatcher and starts a worker, if the fencing token is still that of `seen`. The worker
    /// counts toward the shares of `principal`.
    ///
    /// Returns the current route if the token has changed. Returns `None` if the caller should check the
    /// local registry again.
    pub(super) async fn acquire(
        &self,
        key: &SubscriptionKey,
        topic: &TopicName,
        seen: Route,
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
        let (last_change, token_seen) = (self.context.positions.required_index(key), seen.fencing_token);
        let contact = self.context.positions.contact(self.context.positions.group(key));
        match self.context.positions.acquire(key, token_seen, until).await {
            Ok(AcquireResult::Acquired(subscription)) => {
                self.context.metrics.record_acquire("acquired");
                tracing::debug!(%topic, consumer = %key.consumer, token_seen, "acquired the subscription");
                let (handle, inbox) = WorkerHandle::new();
                let mut worker = Worker::new(
                    self.context.clone(),
                    key.clone(),
                    topic.clone(),
                    principal,
                    &subscription,
                    partitions,
                    (handle.clone(), inbox),
                )?
                .with_contact(contact);
                if seen.owner.is_some() {
                    worker.follow_predecessor();
                }
                let registration = claim.register(handle.clone());
                // A change that was reported during the acquisition found no worker to notify.
                if self.context.positions.required_index(key) != last_change
                    || self.context.topics.client().is_known_deleted(key.topic)
                {
                    handle.invalidate();
                }
                self.context.ctx.process.spawn_balanced("pop-dispatcher", Box::new(worker).run(registration));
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

/// A call to a subscription's dispatcher. It can run on a local dispatcher or be forwarded to a remote one.
pub(crate) trait DispatcherCall: OwnerCall<SubscriptionKey, WorkerHandle> {
    /// Returns the principal that makes the call.
    fn principal(&self) -> Option<PrincipalTag>;

    /// Returns whether this server should acquire the subscription for this call if there is no live
    /// dispatcher.
    fn may_acquire(&self) -> bool {
        true
    }
}

/// A Pop, both decoded (for a local dispatcher) and as the client sent it (for forwarding).
pub(crate) struct RoutedPop<'a> {
    pub(crate) call: PopCall,
    pub(crate) request: &'a v1::PopRequest,
}

impl OwnerCall<SubscriptionKey, WorkerHandle> for RoutedPop<'_> {
    type Response = v1::PopResponse;

    async fn run_local(&self, handle: &WorkerHandle) -> Reply<v1::PopResponse> {
        handle.pop(self.call.clone(), true).await
    }

    async fn forward(
        &self,
        ctx: &NodeContext,
        key: &SubscriptionKey,
        to: Forward<'_>,
    ) -> Result<Reply<v1::PopResponse>, Status> {
        let request = ForwardPopRequest {
            envelope: Some(ctx.envelope()),
            target: Some(target(key, to.owner, to.fencing_token)),
            datacenter: ctx.identity.datacenter.0.clone(),
            pop: Some(self.request.clone()),
            timeout_ms: to.timeout_ms,
            round: self.call.round,
            origin: self.call.report.origin.as_deref().map(encode_origin),
            credit: self.call.report.credit.map(encode_credit),
            principal_tag: self.call.principal.map_or(0, PrincipalTag::get),
            is_throttled: self.call.messages_max == 0,
            anonymous: self.call.identity(),
            receiver: self.call.receiver.to_names(),
        };
        let (peer, options) = (peer_of(to.owner), trace::call_options(self.deadline()));
        Ok(match ctx.network.call(&peer, FORWARD_POP, &request, options).await?.outcome {
            Some(PopOutcome::Response(response)) => Ok(response),
            Some(PopOutcome::Rejected(error)) => Err(status::from_message(&error).into()),
            Some(PopOutcome::NotDispatcher(newer)) => Err(Unanswered::Retry(Some(newer))),
            None => Err(Unanswered::Retry(None)),
        })
    }

    fn deadline(&self) -> Instant {
        self.call.deadline
    }

    /// Both runs of an anonymous Pop would have one number, so the next Pop would also acknowledge the lost response.
    fn is_idempotent(&self) -> bool {
        !matches!(self.call.client, Client::Anonymous(_))
    }
}

impl DispatcherCall for RoutedPop<'_> {
    fn principal(&self) -> Option<PrincipalTag> {
        self.call.principal
    }
}

impl OwnerCall<SubscriptionKey, WorkerHandle> for AckCall {
    type Response = v1::AckResponse;

    async fn run_local(&self, handle: &WorkerHandle) -> Reply<v1::AckResponse> {
        handle.ack(self.clone()).await
    }

    async fn forward(
        &self,
        ctx: &NodeContext,
        key: &SubscriptionKey,
        to: Forward<'_>,
    ) -> Result<Reply<v1::AckResponse>, Status> {
        let last_acks = match &self.op {
            AckOp::EndStream { last_acks, .. } => last_acks.iter().map(encode_token).collect(),
            _ => Vec::new(),
        };
        let request = ForwardAckRequest {
            last_acks,
            envelope: Some(ctx.envelope()),
            target: Some(target(key, to.owner, to.fencing_token)),
            timeout_ms: to.timeout_ms,
            principal_tag: self.principal.map_or(0, PrincipalTag::get),
            kind: Some(encode_ack_op(&self.op)),
        };
        let (peer, options) = (peer_of(to.owner), trace::call_options(self.deadline()));
        Ok(match ctx.network.call(&peer, FORWARD_ACK, &request, options).await?.outcome {
            Some(AckOutcome::Response(response)) => Ok(response),
            Some(AckOutcome::Rejected(error)) => Err(status::from_message(&error).into()),
            Some(AckOutcome::NotDispatcher(newer)) => Err(Unanswered::Retry(Some(newer))),
            None => Err(Unanswered::Retry(None)),
        })
    }

    fn deadline(&self) -> Instant {
        self.deadline
    }
}

impl DispatcherCall for AckCall {
    fn principal(&self) -> Option<PrincipalTag> {
        self.principal
    }

    fn may_acquire(&self) -> bool {
        // A new dispatcher would have no state for the stream or the delivery.
        !matches!(self.op, AckOp::EndStream { .. } | AckOp::Throttled(_))
    }
}

fn encode_token(token: &Token) -> Bytes {
    match token {
        Token::Delivery(token) => token.encode().into(),
        Token::ExpiredRange(token) => token.encode().into(),
    }
}

/// Encodes an operation for forwarding, except for the `last_acks` of [`AckOp::EndStream`].
fn encode_ack_op(op: &AckOp) -> forward_ack_request::Kind {
    let timed = |tokens| TimedTokens { tokens, await_commit: matches!(op, AckOp::NackAndCommit(_)) };
    let nack = |nack: &Nack| TimedToken {
        token: encode_token(&nack.token),
        ms: nack.delay_ms.map(|ms| u32::try_from(ms).unwrap_or(u32::MAX)),
        error: nack.error.as_deref().unwrap_or_default().to_owned(),
        reject: nack.kind == NackKind::Rejected,
    };
    let extension = |(token, ms): &(Token, Option<u32>)| TimedToken {
        token: encode_token(token),
        ms: *ms,
        ..TimedToken::default()
    };
    match op {
        AckOp::Ack(tokens) | AckOp::AckUnconfirmed(tokens) => {
            forward_ack_request::Kind::Ack(v1::AckRequest {
                tokens: tokens.iter().map(encode_token).collect(),
                commit_later: matches!(op, AckOp::AckUnconfirmed(_)),
                ..v1::AckRequest::default()
            })
        }
        AckOp::Nack(nacks) | AckOp::NackAndCommit(nacks) => {
            forward_ack_request::Kind::Nack(timed(nacks.iter().map(nack).collect()))
        }
        AckOp::Extend(tokens) => {
            forward_ack_request::Kind::Extend(timed(tokens.iter().map(extension).collect()))
        }
        AckOp::Release(tokens) => forward_ack_request::Kind::Release(v1::ReleaseRequest {
            tokens: tokens.iter().map(encode_token).collect(),
            ..v1::ReleaseRequest::default()
        }),
        AckOp::EndStream { name, end, .. } => match end {
            StreamEnd::Broken => forward_ack_request::Kind::StreamClosed(name.to_string()),
            StreamEnd::Stopped => forward_ack_request::Kind::StreamStopped(name.to_string()),
            StreamEnd::Detached => forward_ack_request::Kind::StreamDetached(name.to_string()),
        },
        AckOp::PauseStream(paused) => forward_ack_request::Kind::StreamPaused(PausedStream::clone(paused)),
        AckOp::Throttled(token) => forward_ack_request::Kind::Throttled(encode_token(token)),
        AckOp::PrepareSeek => forward_ack_request::Kind::PrepareSeek(true),
    }
}

/// Decodes a forwarded operation.
pub(crate) fn decode_ack_op(
    forwarded: Option<forward_ack_request::Kind>,
    last_acks: &[Bytes],
) -> Result<AckOp, Malformed> {
    let token = |bytes: &[u8]| Token::decode(bytes).map_err(|_| Malformed("token"));
    let timed = |timed: TimedTokens| {
        let entries = timed.tokens.iter();
        entries.map(|entry| Ok((token(&entry.token)?, entry.ms))).collect::<Result<Vec<_>, Malformed>>()
    };
    let nacks = |timed: TimedTokens| {
        let nack = |entry: &TimedToken| -> Result<Nack, Malformed> {
            let error = validate::nack_error("error", &entry.error).map_err(|_| Malformed("error"))?;
            Ok(Nack {
                error,
                kind: NackKind::of_request(entry.reject),
                ..Nack::new(token(&entry.token)?, entry.ms.map(u64::from))
            })
        };
        timed.tokens.iter().map(nack).collect::<Result<Vec<_>, _>>()
    };
    let tokens = |tokens: &[Bytes]| tokens.iter().map(|bytes| token(bytes)).collect::<Result<Vec<_>, _>>();
    let end_stream = |name: String, end| {
        tokens(last_acks).map(|last_acks| AckOp::EndStream { name: name.into(), end, last_acks })
    };
    Ok(match forwarded.ok_or(Malformed("kind"))? {
        forward_ack_request::Kind::Ack(ack) if ack.commit_later => {
            AckOp::AckUnconfirmed(tokens(&ack.tokens)?)
        }
        forward_ack_request::Kind::Ack(ack) => AckOp::Ack(tokens(&ack.tokens)?),
        forward_ack_request::Kind::Nack(tokens) if tokens.await_commit => {
            AckOp::NackAndCommit(nacks(tokens)?)
        }
        forward_ack_request::Kind::Nack(tokens) => AckOp::Nack(nacks(tokens)?),
        forward_ack_request::Kind::Extend(tokens) => AckOp::Extend(timed(tokens)?),
        forward_ack_request::Kind::Release(release) => AckOp::Release(tokens(&release.tokens)?),
        forward_ack_request::Kind::StreamClosed(name) => end_stream(name, StreamEnd::Broken)?,
        forward_ack_request::Kind::StreamStopped(name) => end_stream(name, StreamEnd::Stopped)?,
        forward_ack_request::Kind::StreamDetached(name) => end_stream(name, StreamEnd::Detached)?,
        forward_ack_request::Kind::StreamPaused(paused) => AckOp::PauseStream(Box::new(paused)),
        forward_ack_request::Kind::Throttled(bytes) => AckOp::Throttled(token(&bytes[..])?),
        forward_ack_request::Kind::PrepareSeek(_) => AckOp::PrepareSeek,
    })
}

/// Requests the status of dispatcher `to`.
async fn describe_remote(
    ctx: &NodeContext,
    to: &PopNode,
    target: DispatchTarget,
    DescribeQuery { watermarks, with_clients }: DescribeQuery,
    until: Instant,
) -> Described {
    use describe_dispatch_response::Outcome;
    let (envelope, target) = (Some(ctx.envelope()), Some(target));
    let watermarks = watermarks.into_iter().map(|watermark| watermark.0).collect();
    let request = DescribeDispatchRequest { envelope, target, watermarks, with_clients };
    let peer = peer_of(to);
    let response = ctx.network.call(&peer, DESCRIBE_DISPATCH, &request, trace::call_options(until)).await;
    match response.map(|response| response.outcome) {
        Ok(Some(Outcome::Status(status))) => Described::Running(Box::new(status)),
        Ok(Some(Outcome::NotDispatcher(newer))) if newer.owner.is_none() => Described::Absent,
        Err(error) if retry::is_unreachable(&error) => {
            // A nearby server that fails without a timeout has stopped. Any client would have replaced it.
            let has_stopped = to.datacenter == ctx.identity.datacenter.0 && Instant::now() < until;
            if has_stopped { Described::Absent } else { Described::Unreachable(to.datacenter.clone()) }
        }
        _ => Described::Unknown,
    }
}

fn target(key: &SubscriptionKey, to: &PopNode, fencing_token: u64) -> DispatchTarget {
    let consumer = key.consumer.as_str().to_owned();
    DispatchTarget { node: to.node, topic_id: key.topic.0, consumer, fencing_token }
}
