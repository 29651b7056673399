//! The spans of the messages that clients receive, read and settle.
//!
//! The server that a client has called records them, also if it forwards the call, because only that server knows the
//! call's trace.

use bytes::Bytes;
use trunkline_api::v1;
use trunkline_delivery::dispatcher::unpack;
use trunkline_delivery::token::Token;
use trunkline_rpc::spans::{DELIVERY_ATTEMPT, MessageTracer, Operation, PendingSpan};
use trunkline_rpc::{Caller, Traces};

use crate::error::{PopError, by_token};
use crate::shared::calls::decoded::AckOp;
use crate::shared::stores::sizes::open_records;

/// Records a `receive` span for each sampled delivery.
pub(super) fn record_deliveries(tracer: &MessageTracer<'_>, deliveries: &[v1::Delivery]) {
    for delivery in deliveries {
        let Some(received) = &delivery.message else { continue };
        for span in start(tracer, Operation::Receive, received) {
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
    for span in messages.flat_map(|received| start(&tracer, Operation::Read, received)) {
        span.set_outcome(Ok(()));
    }
}

/// Starts the spans of the sampled messages that `received` stands for.
fn start(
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
pub(super) struct SettleSpans {
    /// Each span, with the index of its token.
    spans: Vec<(usize, PendingSpan)>,
    /// The number of tokens, including those without a span.
    tokens: usize,
}

impl SettleSpans {
    /// Starts the spans of an ack, a nack or a release. Extensions have none, because clients repeat them all the time.
    pub(super) fn of_op(tracer: &MessageTracer<'_>, op: &mut AckOp) -> Self {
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
    pub(super) fn of_pop(tracer: &MessageTracer<'_>, ack_tokens: &[Bytes]) -> Self {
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
    pub(super) fn finish(self, error: Option<&PopError>) {
        let error = error.filter(|_| !self.spans.is_empty());
        let rejections = error.map(|error| by_token(error.to_status(), self.tokens)).unwrap_or_default();
        for (index, span) in self.spans {
            let rejection = rejections.iter().find(|(_, indexes)| indexes.binary_search(&index).is_ok());
            span.set_outcome(rejection.map_or(Ok(()), |(error, _)| Err(error)));
        }
    }
}
