//! Runs Pops and operations on deliveries at a subscription's dispatcher, for unary calls and for Consume
//! streams. Records the spans of the messages that clients receive, read and settle.
//!
//! The server that a client has called records them, also if it forwards the call, because only that server knows the
//! call's trace.

pub(crate) mod anonymous;
pub(crate) mod stream;

use std::pin::pin;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_api::v1;
use trunkline_delivery::dispatcher::{ClientReport, unpack};
use trunkline_delivery::token::{PrincipalTag, Token};
use trunkline_rpc::data_access::Amount;
use trunkline_rpc::spans::{DELIVERY_ATTEMPT, MessageTracer, Operation, PendingSpan};
use trunkline_rpc::{Caller, ResponseMeter, Traces};
use trunkline_types::{ConsumerName, TopicName};
use trunkline_wire::internal::AnonymousPop;

use super::routing::{DispatchRouter, DispatcherCall, RoutedPop};
use crate::calls::amounts::{delivered_bytes, received_amount};
use crate::calls::egress::Payloads;
use crate::calls::{AckCall, AckOp, PopCall, is_full, unless_cut_off, validate};
use crate::error::{PopError, by_token};
use crate::positions::SubscriptionKey;
use crate::shared::Shared;
use crate::stores::sizes::open_records;

/// The names of a subscription, and the principal that receives and settles its deliveries.
pub(crate) struct Subscriber {
    pub(crate) topic: TopicName,
    consumer: ConsumerName,
    principal: Option<PrincipalTag>,
    /// The sender of the call that receives or settles them.
    caller: Caller,
    /// Set if that call is an anonymous Pop.
    anonymous: Option<AnonymousPop>,
}

impl Subscriber {
    pub(crate) fn new((topic, consumer): (TopicName, ConsumerName), caller: &Caller) -> Self {
        Self { topic, consumer, principal: caller.principal_tag(), caller: caller.clone(), anonymous: None }
    }

    /// Makes the Pop of this subscriber the anonymous one with `identity`, if there is one.
    pub(crate) fn identified_as(self, identity: Option<AnonymousPop>) -> Self {
        Self { anonymous: identity, ..self }
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.anonymous.is_some()
    }

    fn tracer<'a>(&'a self, traces: &'a Traces) -> Option<MessageTracer<'a>> {
        traces.messages(&self.caller.trace, self.principal, self.topic.as_str(), self.consumer.as_str())
    }
}

impl Payloads for v1::PopResponse {
    fn sizes(&self) -> impl Iterator<Item = u64> {
        delivered_bytes(&self.deliveries)
    }

    fn amounts(&self) -> impl Iterator<Item = Amount> {
        self.deliveries.iter().filter_map(|delivery| delivery.message.as_ref()).map(received_amount)
    }
}

/// Handler of the calls that receive and settle deliveries.
pub(crate) struct DeliveryHandler {
    pub(crate) shared: Arc<Shared>,
    pub(crate) dispatch: Arc<DispatchRouter>,
}

impl DeliveryHandler {
    /// Runs a Pop. `round` is 0 for a unary Pop, and counts from 1 for a Consume stream. `meter` belongs to the
    /// client's connection.
    ///
    /// One message can wake many waiting calls at once. Sending all their responses would exceed the response
    /// budget and close the connection, although the client reads as fast as it can. If the connection has filled
    /// up during the wait, the deliveries are therefore released, and the result is [`PopError::ConnectionFull`].
    pub(crate) async fn pop(
        &self,
        subscriber: &Subscriber,
        request: &v1::PopRequest,
        report: ClientReport,
        round: u64,
        deadline: Instant,
        meter: Option<&dyn ResponseMeter>,
    ) -> Result<v1::PopResponse, PopError> {
        let make_call = |key: &SubscriptionKey| {
            let call = self.pop_call(subscriber, request, round, key, deadline)?;
            Ok(RoutedPop { call: PopCall { report: report.clone(), ..call }, request })
        };
        let wait = validate::wait(request.wait)?;
        let call = pin!(self.call_dispatcher(subscriber, deadline, make_call));
        let is_empty =
            |response: &v1::PopResponse| response.deliveries.is_empty() && response.expired.is_empty();
        let acks = subscriber
            .tracer(&self.shared.ctx.traces)
            .map(|tracer| SettleSpans::of_pop(&tracer, &request.ack_tokens));
        let response =
            unless_cut_off(self.shared.topics.client(), &subscriber.topic, wait, call, is_empty).await;
        if let Some(acks) = acks {
            acks.finish(response.as_ref().err());
        }
        let response = response?;
        // The rare step is boxed, because it would double the size of this future.
        if is_full(meter) && Box::pin(self.release_unsent(subscriber, &response)).await {
            return Err(PopError::ConnectionFull);
        }
        if let Some(tracer) = subscriber.tracer(&self.shared.ctx.traces) {
            record_deliveries(&tracer, &response.deliveries);
        }
        Ok(response)
    }

    /// Decodes a Pop of `subscriber`.
    fn pop_call(
        &self,
        subscriber: &Subscriber,
        request: &v1::PopRequest,
        round: u64,
        key: &SubscriptionKey,
        deadline: Instant,
    ) -> Result<PopCall, PopError> {
        let receiver = self.shared.access.receiver(&subscriber.caller, &subscriber.consumer)?;
        let call = validate::pop_call(request, subscriber.principal, round, key, deadline)?;
        Ok(PopCall { receiver, ..call.identified_as(subscriber.anonymous.as_ref()) })
    }

    /// Runs the ack operation that `make_op` builds at the subscription's dispatcher.
    pub(crate) async fn run_ack_op(
        &self,
        subscriber: &Subscriber,
        deadline: Instant,
        make_op: impl Fn(&SubscriptionKey) -> Result<AckOp, PopError>,
    ) -> Result<v1::AckResponse, PopError> {
        let principal = subscriber.principal;
        // The operation is built again if the topic has been re-created.
        let spans = OnceLock::<SettleSpans>::new();
        let make_call = |key: &SubscriptionKey| -> Result<AckCall, PopError> {
            let mut op = make_op(key)?;
            if let Some(tracer) = subscriber.tracer(&self.shared.ctx.traces) {
                spans.get_or_init(|| SettleSpans::of_op(&tracer, &mut op));
            }
            Ok(AckCall { op, principal, deadline })
        };
        let result = self.call_dispatcher(subscriber, deadline, make_call).await;
        if let Some(spans) = spans.into_inner() {
            spans.finish(result.as_ref().err());
        }
        result
    }

    /// Runs a Pop that a quota rejects, without delivering anything. It still acknowledges, so that the delay causes no
    /// redeliveries, and it counts as use of the subscription. Errors are ignored, because the client repeats the Pop.
    pub(crate) async fn run_throttled_pop(
        &self,
        subscriber: &Subscriber,
        request: &v1::PopRequest,
        report: ClientReport,
        deadline: Instant,
    ) {
        let request = &v1::PopRequest { wait: None, ..request.clone() };
        let until = deadline.min(Instant::now() + self.shared.ctx.process.failure_timeout());
        let make_call = |key: &SubscriptionKey| {
            let call = self.pop_call(subscriber, request, 0, key, until)?;
            Ok(RoutedPop { call: PopCall { report: report.clone(), messages_max: 0, ..call }, request })
        };
        let _ = self.call_dispatcher(subscriber, until, make_call).await;
    }

    /// Applies the acknowledgements of a Pop that will be held or rejected, so that the delay causes no redeliveries. Errors
    /// are ignored, because the Pop repeats them.
    pub(crate) async fn acknowledge_early(
        &self,
        subscriber: &Subscriber,
        request: &v1::PopRequest,
        report: &ClientReport,
        deadline: Instant,
    ) {
        if subscriber.is_anonymous() {
            self.run_throttled_pop(subscriber, request, report.clone(), deadline).await;
        } else if !request.ack_tokens.is_empty() {
            let ack = |key: &SubscriptionKey| {
                Ok(AckOp::AckUnconfirmed(validate::tokens("ack_tokens", &request.ack_tokens, key)?))
            };
            let _ = self.run_ack_op(subscriber, deadline, ack).await;
        }
    }

    /// Reports to the dispatcher, in the background, that the download for the delivery `token` waits for a rate quota.
    pub(crate) fn report_throttled_download(self: &Arc<Self>, subscriber: Subscriber, token: Token) {
        let (handler, until) = (self.clone(), Instant::now() + self.shared.ctx.process.failure_timeout());
        self.shared.ctx.process.spawn("fetch-throttled", async move {
            // The report is repeated.
            let _ = handler.run_ack_op(&subscriber, until, |_| Ok(AckOp::Throttled(token))).await;
        });
    }

    /// Releases the deliveries of a response that will not be sent.
    ///
    /// Returns `false` if the response must be sent: it has no deliveries, or they cannot be released, as in
    /// IMMEDIATE.
    async fn release_unsent(&self, subscriber: &Subscriber, response: &v1::PopResponse) -> bool {
        let deliveries = response.deliveries.iter().map(|delivery| &delivery.token);
        let tokens: Vec<_> =
            deliveries.chain(response.expired.iter().map(|range| &range.token)).cloned().collect();
        let release = |key: &SubscriptionKey| Ok(AckOp::Release(validate::tokens("tokens", &tokens, key)?));
        !response.deliveries.is_empty()
            && self
                .run_ack_op(subscriber, Instant::now() + self.shared.ctx.process.failure_timeout(), release)
                .await
                .is_ok()
    }

    /// Resolves the topic name, and runs the call that `make_call` builds at the subscription's dispatcher.
    ///
    /// A cached topic ID may belong to a deleted topic. After an error that this could explain, the name is
    /// looked up again, and the call is repeated if the ID has changed.
    async fn call_dispatcher<E: DispatcherCall>(
        &self,
        Subscriber { topic, consumer, .. }: &Subscriber,
        deadline: Instant,
        make_call: impl Fn(&SubscriptionKey) -> Result<E, PopError>,
    ) -> Result<E::Response, PopError> {
        if self.shared.shutdown.is_draining() {
            return Err(PopError::Draining);
        }
        let cached_id = self.shared.topics.cached(topic).await;
        let mut cached_error = None;
        if let Some(id) = cached_id {
            let key = validate::key(id, consumer);
            let result = match make_call(&key) {
                Ok(call) => self.run(&key, topic, &call).await,
                Err(error) => Err(error),
            };
            match result {
                Err(error) if error.suggests_stale_topic_id() => cached_error = Some(error),
                result => return result,
            }
        }
        let Some(id) = Box::pin(self.shared.topics.find(topic, deadline)).await? else {
            return Err(PopError::NotSubscribed(topic.clone(), consumer.clone()));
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
    ) -> Result<E::Response, PopError> {
        let result = self.dispatch.run(key, topic, call).await;
        if self.shared.topics.client().is_known_deleted(key.topic) {
            return Err(PopError::NotSubscribed(topic.clone(), key.consumer.clone()));
        }
        result
    }
}

/// Records a `receive` span for each sampled delivery.
fn record_deliveries(tracer: &MessageTracer<'_>, deliveries: &[v1::Delivery]) {
    for delivery in deliveries {
        let Some(received) = &delivery.message else { continue };
        for span in start_spans(tracer, Operation::Receive, received) {
            span.number(DELIVERY_ATTEMPT, delivery.attempt.into());
            span.set_outcome(Ok(()));
        }
    }
}

/// Records a `read` span for each sampled message that `caller` reads without a subscription.
pub(crate) fn record_reads<'m>(
    traces: &Traces,
    caller: &Caller,
    topic: &str,
    messages: impl Iterator<Item = &'m v1::ReceivedMessage>,
) {
    let Some(tracer) = traces.messages(&caller.trace, caller.principal_tag(), topic, "") else { return };
    for span in messages.flat_map(|received| start_spans(&tracer, Operation::Read, received)) {
        span.set_outcome(Ok(()));
    }
}

/// Starts the spans of the sampled messages that `received` stands for.
fn start_spans(
    tracer: &MessageTracer<'_>,
    operation: Operation,
    received: &v1::ReceivedMessage,
) -> Vec<PendingSpan> {
    let Some(records) = open_records(received) else {
        return Vec::from_iter(tracer.start(operation, Some(received.message_id), received.message.as_ref()));
    };
    let ids = received.message_ids.iter().copied().chain(received.message_id..);
    let ids = (0..records.count()).zip(ids);
    ids.filter_map(|(offset, id)| tracer.start(operation, Some(id), Some(&records.message(offset)))).collect()
}

/// The spans of the deliveries that one call to a dispatcher settles. A token has one span, which names its first message.
#[derive(Default)]
struct SettleSpans {
    /// Each span, with the index of its token.
    spans: Vec<(usize, PendingSpan)>,
    /// The number of tokens, including those without a span.
    tokens: usize,
}

impl SettleSpans {
    /// Starts the spans of an ack, a nack or a release. Extensions have none, because clients repeat them all the time.
    fn of_op(tracer: &MessageTracer<'_>, op: &mut AckOp) -> Self {
        let mut spans = Self::default();
        let operation = match op {
            AckOp::Ack { .. } | AckOp::AckUnconfirmed { .. } | AckOp::EndStream { .. } => Operation::Ack,
            AckOp::Nack { .. } | AckOp::NackAndCommit { .. } => Operation::Nack,
            AckOp::Release { .. } => Operation::Release,
            _ => return spans,
        };
        op.for_each_token(|token| spans.add(tracer, operation, token));
        spans
    }

    /// Starts the spans of the acks that a Pop carries.
    fn of_pop(tracer: &MessageTracer<'_>, ack_tokens: &[Bytes]) -> Self {
        let mut spans = Self::default();
        if tracer.may_record_without_content() {
            for token in ack_tokens.iter().filter_map(|bytes| Token::decode(bytes).ok()) {
                spans.add(tracer, Operation::Ack, &token);
            }
        }
        spans
    }

    fn add(&mut self, tracer: &MessageTracer<'_>, operation: Operation, token: &Token) {
        if let Token::Delivery(delivery) = token
            && let Some(span) = tracer.start(operation, Some(unpack(delivery.first_id()).id.0), None)
        {
            self.spans.push((self.tokens, span));
        }
        self.tokens += 1;
    }

    /// Ends the spans. If the call's `error` lists tokens, only their spans fail.
    fn finish(self, error: Option<&PopError>) {
        let error = error.filter(|_| !self.spans.is_empty());
        let rejections = error.map(|error| by_token(error.to_status(), self.tokens)).unwrap_or_default();
        for (index, span) in self.spans {
            let rejection = rejections.iter().find(|(_, indexes)| indexes.binary_search(&index).is_ok());
            span.set_outcome(rejection.map_or(Ok(()), |(error, _)| Err(error)));
        }
    }
}
