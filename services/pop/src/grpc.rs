//! The gRPC handlers for clients and for other pop servers.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ports::{CallContext, Host, ResponseMeter, Router};
use trunkline_runtime::Shutdown;
use trunkline_types::limits::{DEADLINE_MAX, SILENCE_MAX};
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

use crate::administration::{Administration, number};
use crate::change::Change;
use crate::consume;
use crate::dispatch::Dispatch;
use crate::errand::{self, AckErrand, Errand, PopErrand};
use crate::error;
use crate::fetching::Fetching;
use crate::handle::{AckCall, Situation, What};
use crate::metrics::Metrics;
use crate::positions::Key;
use crate::reading::Reading;
use crate::subscriptions::{List, Subscriptions};
use crate::topics::Topics;
use crate::trace;
use crate::validate;

/// The state that all handlers share.
pub(crate) struct Calls {
    pub(crate) host: Host,
    pub(crate) shutdown: Shutdown,
    pub(crate) topics: Arc<Topics>,
    pub(crate) dispatch: Arc<Dispatch>,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) administration: Administration,
    pub(crate) reading: Reading,
    pub(crate) fetching: Fetching,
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
pub(crate) fn public(calls: &Arc<Calls>) -> Router {
    Router::new()
        .unary(pop_service::SUBSCRIBE, on!(calls, subscribe))
        .unary(pop_service::POP, on!(calls, pop))
        .unary(pop_service::ACK, on!(calls, ack))
        .unary(pop_service::NACK, on!(calls, nack))
        .unary(pop_service::RELEASE, on!(calls, release))
        .unary(pop_service::EXTEND_DEADLINE, on!(calls, extend_deadline))
        .streaming(pop_service::CONSUME, {
            let calls = calls.clone();
            move |context, requests, responses| {
                trace::under(
                    context.trace,
                    consume::consume(calls.clone(), context.meter, requests, responses),
                )
            }
        })
        .unary(pop_service::GET_SUBSCRIPTION, on!(calls, get_subscription))
        .unary(pop_service::LIST_SUBSCRIPTIONS, on!(calls, list_subscriptions))
        .unary(pop_service::SEEK, on!(calls, seek))
        .unary(pop_service::UPDATE_SUBSCRIPTION, on!(calls, update_subscription))
        .unary(pop_service::DELETE_SUBSCRIPTION, on!(calls, delete_subscription))
        .unary(pop_service::READ, on!(calls, read))
        .streaming(pop_service::FETCH, {
            let calls = calls.clone();
            move |context, requests, responses| {
                let calls = calls.clone();
                trace::under(context.trace, async move {
                    calls.fetching.fetch(context.deadline, requests, responses).await
                })
            }
        })
}

/// Returns the router for calls from other pop servers.
pub(crate) fn internal(calls: &Arc<Calls>) -> Router {
    Router::new()
        .unary(pop_peer_service::FORWARD_POP, on!(calls, forward_pop))
        .unary(pop_peer_service::FORWARD_ACK, on!(calls, forward_ack))
        .unary(pop_peer_service::DESCRIBE_DISPATCH, on!(calls, describe_dispatch))
        .unary(pop_peer_service::SUBSCRIPTION_CHANGED, on!(calls, subscription_changed))
        .unary(pop_peer_service::PING, on!(calls, ping))
}

impl Calls {
    async fn subscribe(
        &self,
        context: CallContext,
        request: v1::SubscribeRequest,
    ) -> Result<v1::SubscribeResponse, Status> {
        let (topic, consumer) = (validate::topic(&request.topic)?, validate::consumer(&request.consumer)?);
        let options = validate::options(request.options)?;
        validate::dead_letters_elsewhere(&topic, &options)?;
        let deadline = validate::deadline(&context);
        let subscription = self.subscriptions.subscribe(&topic, &consumer, options, deadline).await?;
        Ok(v1::SubscribeResponse { subscription: Some(subscription) })
    }

    async fn pop(&self, context: CallContext, request: v1::PopRequest) -> Result<v1::PopResponse, Status> {
        let (topic, consumer) = validate::pop(&request)?;
        let deadline = validate::deadline(&context);
        if request.client_id.is_empty() && request.previous.is_empty() {
            self.metrics.bare_pops.inc();
        }
        let errand = |key: &Key| {
            Ok(PopErrand { call: validate::pop_call(&request, 0, key, deadline)?, request: &request })
        };
        let response = self.dispatched(&topic, &consumer, deadline, errand).await?;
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
        let release = |key: &Key| Ok(What::Release(validate::tokens("tokens", &tokens, key)?));
        !response.deliveries.is_empty()
            && self.settle(names, Instant::now() + SILENCE_MAX, release).await.is_ok()
    }

    async fn ack(&self, context: CallContext, request: v1::AckRequest) -> Result<v1::AckResponse, Status> {
        let names = validate::names_and_tokens(&request.topic, &request.consumer, &request.tokens)?;
        let deadline = validate::deadline(&context);
        self.settle(&names, deadline, |key| Ok(What::Ack(validate::tokens("tokens", &request.tokens, key)?)))
            .await
    }

    async fn nack(&self, context: CallContext, request: v1::NackRequest) -> Result<v1::NackResponse, Status> {
        let names = validate::names_and_tokens(&request.topic, &request.consumer, &request.tokens)?;
        let (deadline, delay) = (validate::deadline(&context), validate::delay_ms("delay", request.delay)?);
        let nack = |key: &Key| {
            let tokens = validate::tokens("tokens", &request.tokens, key)?;
            Ok(What::Nack(tokens.into_iter().map(|token| (token, delay)).collect()))
        };
        self.settle(&names, deadline, nack).await.map(|_| v1::NackResponse {})
    }

    async fn release(
        &self,
        context: CallContext,
        request: v1::ReleaseRequest,
    ) -> Result<v1::ReleaseResponse, Status> {
        let names = validate::names_and_tokens(&request.topic, &request.consumer, &request.tokens)?;
        let release = |key: &Key| Ok(What::Release(validate::tokens("tokens", &request.tokens, key)?));
        self.settle(&names, validate::deadline(&context), release).await.map(|_| v1::ReleaseResponse {})
    }

    async fn extend_deadline(
        &self,
        context: CallContext,
        request: v1::ExtendDeadlineRequest,
    ) -> Result<v1::ExtendDeadlineResponse, Status> {
        let names = validate::names_and_tokens(&request.topic, &request.consumer, &request.tokens)?;
        let deadline = validate::deadline(&context);
        let by = validate::extension_ms("deadline", request.deadline)?;
        let extend = |key: &Key| {
            let tokens = validate::tokens("tokens", &request.tokens, key)?;
            Ok(What::Extend(tokens.into_iter().map(|token| (token, by)).collect()))
        };
        self.settle(&names, deadline, extend).await.map(|_| v1::ExtendDeadlineResponse {})
    }

    /// Runs the ack operation that `make_op` builds at the subscription's dispatcher.
    pub(crate) async fn settle(
        &self,
        (topic, consumer): &(TopicName, ConsumerName),
        deadline: Instant,
        what: impl Fn(&Key) -> Result<What, Status>,
    ) -> Result<v1::AckResponse, Status> {
        let errand = |key: &Key| Ok(AckErrand { call: AckCall { what: what(key)?, deadline } });
        self.dispatched(topic, consumer, deadline, errand).await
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
        let (groups, deadline) = (self.host.map().position_groups, validate::deadline(&context));
        let list = List {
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
        let number = number(&request.seek_id, || self.host.process.random());
        let deadline = validate::deadline(&context);
        let subscription = self.administration.seek(&topic, &consumer, &to, number, deadline).await?;
        Ok(v1::SeekResponse { subscription: Some(subscription) })
    }

    async fn update_subscription(
        &self,
        context: CallContext,
        request: v1::UpdateSubscriptionRequest,
    ) -> Result<v1::UpdateSubscriptionResponse, Status> {
        let (topic, consumer) = (validate::topic(&request.topic)?, validate::consumer(&request.consumer)?);
        validate::dead_letters_elsewhere(&topic, request.options.as_ref().unwrap_or(&Default::default()))?;
        let (changes, deadline) = (validate::Changes::of(&request)?, validate::deadline(&context));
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
        self.reading.read(&request, validate::deadline(&context)).await
    }

    /// Resolves the topic name, and runs the call that `make_call` builds at the subscription's dispatcher.
    ///
    /// A cached topic ID may belong to a deleted topic. After an error that this could explain, the name is
    /// looked up again, and the call is repeated if the ID has changed.
    pub(crate) async fn dispatched<E: Errand>(
        &self,
        topic: &TopicName,
        consumer: &ConsumerName,
        deadline: Instant,
        errand: impl Fn(&Key) -> Result<E, Status>,
    ) -> Result<E::Answer, Status> {
        if self.shutdown.is_draining() {
            return Err(error::draining());
        }
        let known = self.topics.cached(topic).await;
        let mut said = None;
        if let Some(id) = known {
            let key = validate::key(id, consumer);
            let answer = match errand(&key) {
                Ok(errand) => self.run(&key, topic, &errand).await,
                Err(error) => Err(error),
            };
            match answer {
                Err(error) if may_be_of_the_topic(&error) => said = Some(error),
                answer => return answer,
            }
        }
        let Some(id) = self.topics.find(topic, deadline).await? else {
            return Err(error::not_subscribed(topic, consumer));
        };
        if let Some(error) = said.filter(|_| known == Some(id)) {
            return Err(error);
        }
        let key = validate::key(id, consumer);
        self.run(&key, topic, &errand(&key)?).await
    }

    /// Runs the call at the dispatcher. Discards the result if the topic was deleted in the meantime, because a
    /// dispatcher in another datacenter may learn of the deletion later than this server.
    async fn run<E: Errand>(&self, key: &Key, topic: &TopicName, errand: &E) -> Result<E::Answer, Status> {
        let answer = self.dispatch.run(key, topic, errand).await;
        if self.topics.is_known_deleted(key.topic) {
            return Err(error::not_subscribed(topic, &key.consumer));
        }
        answer
    }

    async fn forward_pop(
        &self,
        context: CallContext,
        request: ForwardPopRequest,
    ) -> Result<ForwardPopResponse, Status> {
        self.host.check(request.envelope.as_ref())?;
        let deadline = within(&context, request.patience_ms);
        let target = request.target.ok_or(Malformed("target"))?;
        let (key, pop) = (key(&target)?, request.pop.ok_or(Malformed("pop"))?);
        let from_here = request.datacenter == self.host.identity.datacenter.0;
        let outcome = match self.dispatch.dispatched_here(&target, &key, deadline).await {
            Err(newer) => forward_pop_response::Outcome::NotDispatcher(newer),
            Ok(handle) => {
                let call = validate::pop_call(&pop, request.round, &key, deadline)?;
                handle.pop(call, from_here).await.into()
            }
        };
        Ok(ForwardPopResponse { outcome: Some(outcome) })
    }

    async fn forward_ack(
        &self,
        context: CallContext,
        request: ForwardAckRequest,
    ) -> Result<ForwardAckResponse, Status> {
        self.host.check(request.envelope.as_ref())?;
        let deadline = within(&context, request.patience_ms);
        let target = request.target.ok_or(Malformed("target"))?;
        let (key, what) = (key(&target)?, errand::what(request.what)?);
        let outcome = match self.dispatch.dispatched_here(&target, &key, deadline).await {
            Err(newer) => forward_ack_response::Outcome::NotDispatcher(newer),
            Ok(handle) => handle.ack(AckCall { what, deadline }).await.into(),
        };
        Ok(ForwardAckResponse { outcome: Some(outcome) })
    }

    async fn describe_dispatch(
        &self,
        context: CallContext,
        request: DescribeDispatchRequest,
    ) -> Result<DescribeDispatchResponse, Status> {
        use describe_dispatch_response::Outcome;
        self.host.check(request.envelope.as_ref())?;
        let target = request.target.ok_or(Malformed("target"))?;
        let handle = self.dispatch.dispatched_here(&target, &key(&target)?, context.deadline).await;
        let situation = match &handle {
            Ok(handle) => handle.describe().await,
            Err(_) => None,
        };
        let outcome = match (situation, handle) {
            (Some(Situation { position, outstanding, instance, generation }), _) => {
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
        self.host.check(request.envelope.as_ref())?;
        let target = request.target.take().ok_or(Malformed("target"))?;
        if let Ok(handle) = self.dispatch.dispatched_here(&target, &key(&target)?, context.deadline).await {
            handle.changed(Change::from_message(request)).await;
        }
        Ok(SubscriptionChangedResponse {})
    }

    async fn ping(&self, _context: CallContext, request: PingRequest) -> Result<PingResponse, Status> {
        self.host.check(request.envelope.as_ref())?;
        Ok(PingResponse { node: self.host.identity.node.0 })
    }
}

/// Whether the client's connection has used up its share of the response budget.
pub(crate) fn is_full(meter: Option<&dyn ResponseMeter>) -> bool {
    meter.is_some_and(|meter| meter.headroom() == 0)
}

/// Returns whether an outdated topic ID could have caused the error.
fn may_be_of_the_topic(error: &Status) -> bool {
    let reason = status::reason_of(error);
    [reason::NOT_SUBSCRIBED, reason::DELIVERY_EXPIRED].map(Some).contains(&reason.as_deref())
}

/// Returns the deadline of a forwarded call: `timeout_ms` from now, but no later than the RPC's deadline.
fn within(context: &CallContext, patience_ms: u32) -> Instant {
    context.deadline.min(Instant::now() + Duration::from_millis(patience_ms.into()).min(DEADLINE_MAX))
}

fn key(target: &DispatchTarget) -> Result<Key, Status> {
    let consumer = ConsumerName::new(target.consumer.clone()).map_err(|_| Malformed("target.consumer"))?;
    Ok(Key { topic: TopicId(target.topic_id), consumer })
}
