//! The gRPC handlers for clients and for other pop servers.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ports::{CallContext, NodeContext, ResponseMeter, Router};
use trunkline_runtime::Shutdown;
use trunkline_types::limits::{DEADLINE_MAX, DEFAULT_FAILURE_TIMEOUT};
use trunkline_types::{ConsumerName, TopicId, TopicName};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::{
    DescribeDispatchRequest, DescribeDispatchResponse, DispatchStatus, DispatchTarget, ForwardAckRequest,
    ForwardAckResponse, ForwardPopRequest, ForwardPopResponse, PingRequest, PingResponse,
    SubscriptionChangedRequest, SubscriptionChangedResponse, describe_dispatch_response,
    forward_ack_response, forward_pop_response, pop_peer_service,
};
use trunkline_wire::status::{self, reason};
use trunkline_wire::v1::pop_service;
use trunkline_wire::{Status, v1};

use crate::administration::{SubscriptionAdmin, numeric_seek_id};
use crate::change::SubscriptionChange;
use crate::consume;
use crate::dispatch::DispatchRouter;
use crate::dispatcher_call::{self, DispatcherCall, RoutedAck, RoutedPop};
use crate::error;
use crate::fetching::FetchHandler;
use crate::handle::{AckCall, AckOp, DispatchProgress};
use crate::metrics::Metrics;
use crate::positions::SubscriptionKey;
use crate::reading::ReadHandler;
use crate::subscriptions::{ListQuery, SubscriptionHandler};
use crate::topics::TopicResolver;
use crate::trace;
use crate::validate;

/// The state that all handlers share.
pub(crate) struct PopService {
    pub(crate) ctx: NodeContext,
    pub(crate) shutdown: Shutdown,
    pub(crate) topics: Arc<TopicResolver>,
    pub(crate) dispatch: Arc<DispatchRouter>,
    pub(crate) subscriptions: SubscriptionHandler,
    pub(crate) administration: SubscriptionAdmin,
    pub(crate) reader: ReadHandler,
    pub(crate) fetcher: FetchHandler,
    pub(crate) metrics: Metrics,
}

/// Wraps a method of `PopService` as a unary handler that runs with the call's trace context.
macro_rules! on {
    ($calls:expr, $method:ident) => {{
        let calls = $calls.clone();
        move |context: CallContext, request| {
            let calls = calls.clone();
            trace::scope(context.trace.clone(), async move { calls.$method(context, request).await })
        }
    }};
}

/// Returns the router for client calls.
pub(crate) fn public(service: &Arc<PopService>) -> Router {
    Router::new()
        .unary(pop_service::SUBSCRIBE, on!(service, subscribe))
        .unary(pop_service::POP, on!(service, pop))
        .unary(pop_service::ACK, on!(service, ack))
        .unary(pop_service::NACK, on!(service, nack))
        .unary(pop_service::RELEASE, on!(service, release))
        .unary(pop_service::EXTEND_DEADLINE, on!(service, extend_deadline))
        .streaming(pop_service::CONSUME, {
            let service = service.clone();
            move |context, requests, responses| {
                trace::scope(
                    context.trace,
                    consume::consume(service.clone(), context.meter, requests, responses),
                )
            }
        })
        .unary(pop_service::GET_SUBSCRIPTION, on!(service, get_subscription))
        .unary(pop_service::LIST_SUBSCRIPTIONS, on!(service, list_subscriptions))
        .unary(pop_service::SEEK, on!(service, seek))
        .unary(pop_service::UPDATE_SUBSCRIPTION, on!(service, update_subscription))
        .unary(pop_service::DELETE_SUBSCRIPTION, on!(service, delete_subscription))
        .unary(pop_service::READ, on!(service, read))
        .streaming(pop_service::FETCH, {
            let service = service.clone();
            move |context, requests, responses| {
                let service = service.clone();
                trace::scope(context.trace, async move {
                    service.fetcher.fetch(context.deadline, requests, responses).await
                })
            }
        })
}

/// Returns the router for calls from other pop servers.
pub(crate) fn internal(service: &Arc<PopService>) -> Router {
    Router::new()
        .unary(pop_peer_service::FORWARD_POP, on!(service, forward_pop))
        .unary(pop_peer_service::FORWARD_ACK, on!(service, forward_ack))
        .unary(pop_peer_service::DESCRIBE_DISPATCH, on!(service, describe_dispatch))
        .unary(pop_peer_service::SUBSCRIPTION_CHANGED, on!(service, subscription_changed))
        .unary(pop_peer_service::PING, on!(service, ping))
}

impl PopService {
    async fn subscribe(
        &self,
        context: CallContext,
        request: v1::SubscribeRequest,
    ) -> Result<v1::SubscribeResponse, Status> {
        let (topic, consumer) = (validate::topic(&request.topic)?, validate::consumer(&request.consumer)?);
        let options = validate::options(request.options)?;
        validate::distinct_dead_letter_topic(&topic, &options)?;
        let deadline = validate::deadline(&context);
        let subscription = self.subscriptions.subscribe(&topic, &consumer, options, deadline).await?;
        Ok(v1::SubscribeResponse { subscription: Some(subscription) })
    }

    async fn pop(&self, context: CallContext, request: v1::PopRequest) -> Result<v1::PopResponse, Status> {
        let (topic, consumer) = validate::pop(&request)?;
        let deadline = validate::deadline(&context);
        if request.client_id.is_empty() && request.ack_tokens.is_empty() {
            self.metrics.anonymous_pops.inc();
        }
        let make_call = |key: &SubscriptionKey| {
            Ok(RoutedPop { call: validate::pop_call(&request, 0, key, deadline)?, request: &request })
        };
        let response = self.call_dispatcher(&topic, &consumer, deadline, make_call).await?;
        if is_full(context.meter.as_deref()) && self.release_unsent(&(topic, consumer), &response).await {
            return Err(error::overloaded(
                "too many responses on this connection are unread (server setting clients.response-bytes-max); \
                 retry later",
            ));
        }
        Ok(response)
    }

    /// Releases the deliveries of a response that does not fit the response budget of the client's
    /// connection.
    ///
    /// One message can wake many waiting calls at once. Sending all their responses would exceed the response
    /// budget and close the connection, although the client reads as fast as it can.
    ///
    /// Returns `false` if the response must be sent: it has no deliveries, or they cannot be released, as in
    /// IMMEDIATE.
    pub(crate) async fn release_unsent(
        &self,
        names: &(TopicName, ConsumerName),
        response: &v1::PopResponse,
    ) -> bool {
        let deliveries = response.deliveries.iter().map(|delivery| &delivery.token);
        let tokens: Vec<_> =
            deliveries.chain(response.expired.iter().map(|range| &range.token)).cloned().collect();
        let release = |key: &SubscriptionKey| Ok(AckOp::Release(validate::tokens("tokens", &tokens, key)?));
        !response.deliveries.is_empty()
            && self.run_ack_op(names, Instant::now() + DEFAULT_FAILURE_TIMEOUT, release).await.is_ok()
    }

    async fn ack(&self, context: CallContext, request: v1::AckRequest) -> Result<v1::AckResponse, Status> {
        let names = validate::names_and_tokens(&request.topic, &request.consumer, &request.tokens)?;
        let deadline = validate::deadline(&context);
        self.run_ack_op(&names, deadline, |key| {
            Ok(AckOp::Ack(validate::tokens("tokens", &request.tokens, key)?))
        })
        .await
    }

    async fn nack(&self, context: CallContext, request: v1::NackRequest) -> Result<v1::NackResponse, Status> {
        let names = validate::names_and_tokens(&request.topic, &request.consumer, &request.tokens)?;
        let (deadline, delay) = (validate::deadline(&context), validate::delay_ms("delay", request.delay)?);
        let nack = |key: &SubscriptionKey| {
            let tokens = validate::tokens("tokens", &request.tokens, key)?;
            Ok(AckOp::Nack(tokens.into_iter().map(|token| (token, delay)).collect()))
        };
        self.run_ack_op(&names, deadline, nack).await.map(|_| v1::NackResponse {})
    }

    async fn release(
        &self,
        context: CallContext,
        request: v1::ReleaseRequest,
    ) -> Result<v1::ReleaseResponse, Status> {
        let names = validate::names_and_tokens(&request.topic, &request.consumer, &request.tokens)?;
        let release =
            |key: &SubscriptionKey| Ok(AckOp::Release(validate::tokens("tokens", &request.tokens, key)?));
        self.run_ack_op(&names, validate::deadline(&context), release).await.map(|_| v1::ReleaseResponse {})
    }

    async fn extend_deadline(
        &self,
        context: CallContext,
        request: v1::ExtendDeadlineRequest,
    ) -> Result<v1::ExtendDeadlineResponse, Status> {
        let names = validate::names_and_tokens(&request.topic, &request.consumer, &request.tokens)?;
        let deadline = validate::deadline(&context);
        let extension_ms = validate::extension_ms("deadline", request.deadline)?;
        let extend = |key: &SubscriptionKey| {
            let tokens = validate::tokens("tokens", &request.tokens, key)?;
            Ok(AckOp::Extend(tokens.into_iter().map(|token| (token, extension_ms)).collect()))
        };
        self.run_ack_op(&names, deadline, extend).await.map(|_| v1::ExtendDeadlineResponse {})
    }

    /// Runs the ack operation that `make_op` builds at the subscription's dispatcher.
    pub(crate) async fn run_ack_op(
        &self,
        (topic, consumer): &(TopicName, ConsumerName),
        deadline: Instant,
        make_op: impl Fn(&SubscriptionKey) -> Result<AckOp, Status>,
    ) -> Result<v1::AckResponse, Status> {
        let make_call =
            |key: &SubscriptionKey| Ok(RoutedAck { call: AckCall { op: make_op(key)?, deadline } });
        self.call_dispatcher(topic, consumer, deadline, make_call).await
    }

    async fn get_subscription(
        &self,
        context: CallContext,
        request: v1::GetSubscriptionRequest,
    ) -> Result<v1::GetSubscriptionResponse, Status> {
        let (topic, consumer) = (validate::topic(&request.topic)?, validate::consumer(&request.consumer)?);
        self.subscriptions.get(&topic, &consumer, validate::deadline(&context)).await
    }

    async fn list_subscriptions(
        &self,
        context: CallContext,
        request: v1::ListSubscriptionsRequest,
    ) -> Result<v1::ListSubscriptionsResponse, Status> {
        let (size, after) = validate::page(&request)?;
        let (groups, deadline) = (self.ctx.map().position_groups, validate::deadline(&context));
        let list = ListQuery {
            topic: &request.topic,
            consumer: &request.consumer,
            size,
            after,
            with_status: request.with_status,
        };
        self.subscriptions.list(groups, list, deadline).await
    }

    async fn seek(&self, context: CallContext, request: v1::SeekRequest) -> Result<v1::SeekResponse, Status> {
        let (topic, consumer, to) = validate::seek(&request)?;
        let seek_id = numeric_seek_id(&request.seek_id, || self.ctx.process.random());
        let deadline = validate::deadline(&context);
        let subscription = self.administration.seek(&topic, &consumer, &to, seek_id, deadline).await?;
        Ok(v1::SeekResponse { subscription: Some(subscription) })
    }

    async fn update_subscription(
        &self,
        context: CallContext,
        request: v1::UpdateSubscriptionRequest,
    ) -> Result<v1::UpdateSubscriptionResponse, Status> {
        let (topic, consumer) = (validate::topic(&request.topic)?, validate::consumer(&request.consumer)?);
        validate::distinct_dead_letter_topic(
            &topic,
            request.options.as_ref().unwrap_or(&Default::default()),
        )?;
        let (changes, deadline) =
            (validate::OptionsUpdate::from_request(&request)?, validate::deadline(&context));
        let subscription = self.administration.update(&topic, &consumer, &changes, deadline).await?;
        Ok(v1::UpdateSubscriptionResponse { subscription: Some(subscription) })
    }

    async fn delete_subscription(
        &self,
        context: CallContext,
        request: v1::DeleteSubscriptionRequest,
    ) -> Result<v1::DeleteSubscriptionResponse, Status> {
        let (topic, consumer) = (validate::topic(&request.topic)?, validate::consumer(&request.consumer)?);
        let deleted = self.administration.delete(&topic, &consumer, validate::deadline(&context)).await?;
        Ok(v1::DeleteSubscriptionResponse { deleted })
    }

    async fn read(&self, context: CallContext, request: v1::ReadRequest) -> Result<v1::ReadResponse, Status> {
        self.reader.read(&request, validate::deadline(&context)).await
    }

    /// Resolves the topic name, and runs the call that `make_call` builds at the subscription's dispatcher.
    ///
    /// A cached topic ID may belong to a deleted topic. After an error that this could explain, the name is
    /// looked up again, and the call is repeated if the ID has changed.
    pub(crate) async fn call_dispatcher<E: DispatcherCall>(
        &self,
        topic: &TopicName,
        consumer: &ConsumerName,
        deadline: Instant,
        make_call: impl Fn(&SubscriptionKey) -> Result<E, Status>,
    ) -> Result<E::Response, Status> {
        if self.shutdown.is_draining() {
            return Err(error::draining());
        }
        let cached_id = self.topics.cached(topic).await;
        let mut cached_error = None;
        if let Some(id) = cached_id {
            let key = validate::key(id, consumer);
            let result = match make_call(&key) {
                Ok(call) => self.run(&key, topic, &call).await,
                Err(error) => Err(error),
            };
            match result {
                Err(error) if suggests_stale_topic_id(&error) => cached_error = Some(error),
                result => return result,
            }
        }
        let Some(id) = self.topics.find(topic, deadline).await? else {
            return Err(error::not_subscribed(topic, consumer));
        };
        if let Some(error) = cached_error.filter(|_| cached_id == Some(id)) {
            return Err(error);
        }
        let key = validate::key(id, consumer);
        self.run(&key, topic, &make_call(&key)?).await
    }

    /// Runs the call at the dispatcher. Discards the result if the topic was deleted in the meantime, because a
    /// dispatcher in another datacenter may learn of the deletion later than this server.
    async fn run<E: DispatcherCall>(
        &self,
        key: &SubscriptionKey,
        topic: &TopicName,
        call: &E,
    ) -> Result<E::Response, Status> {
        let result = self.dispatch.run(key, topic, call).await;
        if self.topics.is_known_deleted(key.topic) {
            return Err(error::not_subscribed(topic, &key.consumer));
        }
        result
    }

    async fn forward_pop(
        &self,
        context: CallContext,
        request: ForwardPopRequest,
    ) -> Result<ForwardPopResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let deadline = forwarded_deadline(&context, request.timeout_ms);
        let target = request.target.ok_or(Malformed("target"))?;
        let (key, pop) = (key(&target)?, request.pop.ok_or(Malformed("pop"))?);
        let is_local = request.datacenter == self.ctx.identity.datacenter.0;
        let outcome = match self.dispatch.local_dispatcher(&target, &key, deadline).await {
            Err(newer) => forward_pop_response::Outcome::NotDispatcher(newer),
            Ok(handle) => {
                let call = validate::pop_call(&pop, request.round, &key, deadline)?;
                handle.pop(call, is_local).await.into()
            }
        };
        Ok(ForwardPopResponse { outcome: Some(outcome) })
    }

    async fn forward_ack(
        &self,
        context: CallContext,
        request: ForwardAckRequest,
    ) -> Result<ForwardAckResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let deadline = forwarded_deadline(&context, request.timeout_ms);
        let target = request.target.ok_or(Malformed("target"))?;
        let (key, op) = (key(&target)?, dispatcher_call::decode_ack_op(request.kind)?);
        let outcome = match self.dispatch.local_dispatcher(&target, &key, deadline).await {
            Err(newer) => forward_ack_response::Outcome::NotDispatcher(newer),
            Ok(handle) => handle.ack(AckCall { op, deadline }).await.into(),
        };
        Ok(ForwardAckResponse { outcome: Some(outcome) })
    }

    async fn describe_dispatch(
        &self,
        context: CallContext,
        request: DescribeDispatchRequest,
    ) -> Result<DescribeDispatchResponse, Status> {
        use describe_dispatch_response::Outcome;
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let target = request.target.ok_or(Malformed("target"))?;
        let handle = self.dispatch.local_dispatcher(&target, &key(&target)?, context.deadline).await;
        let progress = match &handle {
            Ok(handle) => handle.describe().await,
            Err(_) => None,
        };
        let outcome = match (progress, handle) {
            (Some(DispatchProgress { position, outstanding, instance, generation }), _) => {
                Outcome::Status(DispatchStatus { position, outstanding, instance, generation })
            }
            (None, handle) => Outcome::NotDispatcher(handle.err().unwrap_or_default()),
        };
        Ok(DescribeDispatchResponse { outcome: Some(outcome) })
    }

    async fn subscription_changed(
        &self,
        context: CallContext,
        mut request: SubscriptionChangedRequest,
    ) -> Result<SubscriptionChangedResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let target = request.target.take().ok_or(Malformed("target"))?;
        if let Ok(handle) = self.dispatch.local_dispatcher(&target, &key(&target)?, context.deadline).await {
            handle.notify_change(SubscriptionChange::from_message(request)).await;
        }
        Ok(SubscriptionChangedResponse {})
    }

    async fn ping(&self, _context: CallContext, request: PingRequest) -> Result<PingResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        Ok(PingResponse { node: self.ctx.identity.node.0 })
    }
}

/// Whether the client's connection has used up its share of the response budget.
pub(crate) fn is_full(meter: Option<&dyn ResponseMeter>) -> bool {
    meter.is_some_and(|meter| meter.headroom() == 0)
}

/// Returns whether an outdated topic ID could have caused the error.
fn suggests_stale_topic_id(error: &Status) -> bool {
    let reason = status::reason_of(error);
    [reason::NOT_SUBSCRIBED, reason::DELIVERY_EXPIRED].map(Some).contains(&reason.as_deref())
}

/// Returns the deadline of a forwarded call: `timeout_ms` from now, but no later than the RPC's deadline.
fn forwarded_deadline(context: &CallContext, timeout_ms: u32) -> Instant {
    context.deadline.min(Instant::now() + Duration::from_millis(timeout_ms.into()).min(DEADLINE_MAX))
}

fn key(target: &DispatchTarget) -> Result<SubscriptionKey, Status> {
    let consumer = ConsumerName::new(target.consumer.clone()).map_err(|_| Malformed("target.consumer"))?;
    Ok(SubscriptionKey { topic: TopicId(target.topic_id), consumer })
}
