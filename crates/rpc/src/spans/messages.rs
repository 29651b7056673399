//! The spans of operations on single messages.

use std::fmt;
use std::num::NonZeroU64;

use trunkline_api::trace::TraceContext;
use trunkline_api::v1::Message;

use super::{CallTrace, MESSAGE_ID, PendingSpan, SpanKind, TracesPort, sampled, set_names};
use crate::trace;

/// An operation on a message. Its span is named after it and the topic, such as `send orders`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A client pushes the message.
    Send,
    /// A subscription delivers the message.
    Receive,
    /// A client reads the message without a subscription.
    Read,
    /// A client acknowledges a delivery.
    Ack,
    /// A client reports that it has failed to process a delivery.
    Nack,
    /// A delivery is given back unprocessed.
    Release,
    /// A pop server copies the message to a dead-letter topic.
    DeadLetter,
    /// A pop server copies a dead letter back to its topic.
    Redrive,
}

impl Operation {
    /// Returns `messaging.operation.name`, `messaging.operation.type` and the kind of the span.
    fn describe(self) -> (&'static str, &'static str, SpanKind) {
        match self {
            Self::Send => ("send", "send", SpanKind::Producer),
            Self::Receive => ("receive", "receive", SpanKind::Consumer),
            Self::Read => ("read", "receive", SpanKind::Consumer),
            Self::Ack => ("ack", "settle", SpanKind::Internal),
            Self::Nack => ("nack", "settle", SpanKind::Internal),
            Self::Release => ("release", "settle", SpanKind::Internal),
            Self::DeadLetter => ("dead-letter", "send", SpanKind::Producer),
            Self::Redrive => ("redrive", "send", SpanKind::Producer),
        }
    }
}

/// Starts the spans of the messages in one batch. The parent of each is the first of these that applies:
///
/// 1. The call, if it is recorded and the messages belong to its trace.
/// 2. The message's context, if it is sampled.
/// 3. None, if neither the call nor the message has a sampling decision. The span then starts a trace, which is sampled
///    at random.
///
/// Otherwise the message gets no span. A span always links to the context of its message.
pub struct MessageTracer<'a> {
    port: &'a dyn TracesPort,
    /// The context of the call, if the first rule applies.
    call: Option<TraceContext>,
    /// Whether the call has no sampling decision for its messages.
    may_start_traces: bool,
    principal: Option<NonZeroU64>,
    topic: &'a str,
    consumer: &'a str,
}

impl<'a> MessageTracer<'a> {
    pub(super) fn new(
        port: &'a dyn TracesPort,
        call: &CallTrace,
        principal: Option<NonZeroU64>,
        topic: &'a str,
        consumer: &'a str,
    ) -> Self {
        let (call, may_start_traces) = if call.covers_messages {
            (call.span.as_ref().map(|span| span.context().clone()), false)
        } else {
            // A call that has not come through a listener can still have a context.
            trace::current().map_or((None, true), |traceparent| (sampled(&traceparent), false))
        };
        Self { port, call, may_start_traces, principal, topic, consumer }
    }

    /// Returns whether [`Self::start`] can return a span for a message whose content is not known.
    pub fn may_record_without_content(&self) -> bool {
        self.call.is_some() || self.may_start_traces
    }

    /// Starts the span of `operation`, or returns `None` if it is not recorded. Pass the message's ID and content as far
    /// as they are known.
    pub fn start(
        &self,
        operation: Operation,
        id: Option<u64>,
        message: Option<&Message>,
    ) -> Option<PendingSpan> {
        let pushed_in = message.and_then(Message::trace_context);
        let parent = self.call.as_ref().or(pushed_in.as_ref().filter(|context| context.is_sampled));
        let is_sampled = parent.is_some()
            || (self.may_start_traces && pushed_in.is_none() && self.port.samples_new_trace());
        if !is_sampled || !self.port.admit(self.principal) {
            return None;
        }
        let (name, operation_type, kind) = operation.describe();
        let span = self.port.start(format!("{name} {}", self.topic), kind, parent);
        set_names(&span, self.topic, self.consumer);
        span.attribute("messaging.operation.name", name.to_owned());
        span.attribute("messaging.operation.type", operation_type.to_owned());
        if let Some(id) = id {
            span.attribute(MESSAGE_ID, id.to_string());
        }
        if let Some(context) = &pushed_in {
            span.link(context);
        }
        Some(PendingSpan::new(span))
    }
}

impl fmt::Debug for MessageTracer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MessageTracer")
    }
}
