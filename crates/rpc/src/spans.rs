//! The spans of distributed traces, and the decisions to record them.
//!
//! | span | started by | recorded if |
//! |---|---|---|
//! | a client's call | [`Traces::client_call`], in the listener | its parent is sampled, or it has none and is sampled itself |
//! | an operation on one message | [`Traces::messages`], in a handler | its call or its message is sampled; see [`MessageTracer`] |
//! | work between nodes | [`Traces::node_call`], [`Traces::child_span`] | its parent, one of the above, is recorded |
//!
//! The first two kinds count toward their principal's limit. The third kind is bounded through its parents, because the
//! span of a stream, which has no bound on its work, is never such a parent.
//!
//! A span must contain no payload, key, attribute, token or other text of a client, except valid names. Names of
//! attributes follow [OpenTelemetry's conventions](https://opentelemetry.io/docs/specs/semconv/messaging/messaging-spans/).

use std::fmt;
use std::num::NonZeroU64;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use trunkline_api::trace::TraceContext;
use trunkline_api::v1::Message;
use trunkline_api::{Code, Status, status};
use trunkline_types::{ConsumerName, TopicName};

use crate::trace;

/// The attribute with a message's ID.
pub const MESSAGE_ID: &str = "messaging.message.id";
/// The attribute with the number of a delivery, from 1.
pub const DELIVERY_ATTEMPT: &str = "messaging.trunkline.message.delivery_attempt";
/// The attribute with the kind of a span's error.
pub const ERROR_TYPE: &str = "error.type";
/// The maximum length of a method's name in a span. A client can call methods that do not exist.
const METHOD_BYTES_MAX: usize = 128;

/// The backend of [`Traces`]. The process's telemetry implements it.
pub trait TracesPort: Send + Sync + 'static {
    /// Decides at random whether a trace that starts on this node is recorded.
    fn samples_new_trace(&self) -> bool;
    /// Counts one span toward the limit of the principal with this tag, and returns whether it may be recorded. All
    /// callers without a principal share one limit.
    fn admit(&self, principal: Option<NonZeroU64>) -> bool;
    /// Starts to record a span. Without a `parent`, it starts a new trace.
    fn start(&self, name: String, kind: SpanKind, parent: Option<&TraceContext>) -> Span;
}

/// The role of a span in its trace, as OpenTelemetry defines it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    /// Serves a call.
    Server,
    /// Sends a message.
    Producer,
    /// Receives a message.
    Consumer,
    /// Any other work.
    Internal,
}

/// The operations on a [`Span`]. A later attribute or error replaces an earlier one. Changes after the end have no effect.
pub trait SpanPort: fmt::Debug + Send + Sync + 'static {
    /// Returns the context for children of this span, and for links to it.
    fn context(&self) -> &TraceContext;
    /// Sets a text attribute.
    fn attribute(&self, name: &'static str, value: String);
    /// Sets a numeric attribute.
    fn number(&self, name: &'static str, value: i64);
    /// Adds an event at the current time.
    fn event(&self, name: &'static str);
    /// Adds a link to another span.
    fn link(&self, to: &TraceContext);
    /// Sets the status to an error. For a [`Status`], use [`Self::fail`].
    fn set_error(&self, description: String);
    /// Ends the span, even if it still has clones.
    fn end(&self);

    /// Returns the W3C `traceparent` for children of this span.
    fn traceparent(&self) -> String {
        self.context().traceparent()
    }

    /// Records the code and the reason of `error`. Its message is left out, because that can quote the request.
    fn fail(&self, error: &Status) {
        let (code, reason) = (status::code_name(error.code()), status::reason_of(error));
        self.attribute(
            ERROR_TYPE,
            reason.filter(|reason| !reason.is_empty()).unwrap_or_else(|| code.to_owned()),
        );
        self.set_error(code.to_owned());
    }
}

/// A span that is being recorded. It ends when its last clone is dropped, at the latest.
pub type Span = Arc<dyn SpanPort>;

/// Starts the spans of one node. Cheap to clone. The default value records nothing.
#[derive(Clone, Default)]
pub struct Traces(Option<Arc<dyn TracesPort>>);

impl Traces {
    /// Creates a handle that records its spans through `port`.
    pub fn new(port: impl TracesPort) -> Self {
        Self(Some(Arc::new(port)))
    }

    /// Returns whether this node records any spans.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Decides whether to record a client's call of `method`. `parent` is the context in its headers. Returns the
    /// decision for the call's handler, and the span if there is one.
    pub fn client_call(
        &self,
        method: &str,
        is_unary: bool,
        parent: Option<&TraceContext>,
        principal: Option<NonZeroU64>,
    ) -> (CallTrace, Option<CallSpan>) {
        let Some(port) = self.0.as_deref() else { return (CallTrace::NONE, None) };
        let is_sampled = parent.map_or_else(|| port.samples_new_trace(), |parent| parent.is_sampled);
        let span = (is_sampled && port.admit(principal)).then(|| call_span(port, method, parent));
        let trace = CallTrace { span: span.clone(), covers_messages: is_unary || parent.is_some() };
        (trace, span.map(|span| CallSpan { pending: PendingSpan::new(span), is_unary }))
    }

    /// Starts the span of another node's call of `method`, if its `traceparent` is sampled.
    pub fn node_call(&self, traceparent: Option<&str>, method: &str) -> Option<PendingSpan> {
        let port = self.0.as_deref()?;
        Some(PendingSpan::new(call_span(port, method, Some(&sampled(traceparent?)?))))
    }

    /// Starts the span of work on a stream between nodes, if its `traceparent` is sampled.
    pub fn child_span(&self, traceparent: Option<&str>, name: &'static str) -> Option<Span> {
        let port = self.0.as_deref()?;
        let parent = sampled(traceparent?)?;
        Some(port.start(name.to_owned(), SpanKind::Internal, Some(&parent)))
    }

    /// Returns the tracer for some messages of `topic` that a call handles, or `None` if tracing is off. `consumer` is
    /// empty if the call has no subscription.
    pub fn messages<'a>(
        &'a self,
        call: &CallTrace,
        principal: Option<NonZeroU64>,
        topic: &'a str,
        consumer: &'a str,
    ) -> Option<MessageTracer<'a>> {
        Some(MessageTracer::new(self.0.as_deref()?, call, principal, topic, consumer))
    }
}

impl fmt::Debug for Traces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Traces")
    }
}

/// A span that waits for the outcome of its work. It ends when it is dropped. Without an outcome, it then fails with
/// `CANCELLED`.
#[derive(Debug)]
pub struct PendingSpan {
    span: Span,
    has_outcome: AtomicBool,
}

impl PendingSpan {
    fn new(span: Span) -> Self {
        Self { span, has_outcome: AtomicBool::new(false) }
    }

    /// Records the outcome of the work. A success does not clear an earlier error.
    pub fn set_outcome(&self, outcome: Result<(), &Status>) {
        self.has_outcome.store(true, Ordering::Relaxed);
        if let Err(error) = outcome {
            self.span.fail(error);
        }
    }
}

impl Deref for PendingSpan {
    type Target = Span;

    fn deref(&self) -> &Span {
        &self.span
    }
}

impl Drop for PendingSpan {
    fn drop(&mut self) {
        if !*self.has_outcome.get_mut() {
            self.span.fail(&status::cancelled());
        }
        self.span.end();
    }
}

/// The listener's handle to the span of a client's call. The span ends when it is dropped.
#[derive(Debug)]
pub struct CallSpan {
    pending: PendingSpan,
    is_unary: bool,
}

impl CallSpan {
    /// Records the outcome of the call. A stream succeeds when it opens, and can fail later. Cancelling is the normal way
    /// to end it, and no error.
    pub fn set_outcome(&self, outcome: Result<(), &Status>) {
        let error = outcome.err().filter(|error| self.is_unary || error.code() != Code::Cancelled);
        if let Some(error) = error {
            self.pending.attribute("rpc.response.status_code", status::code_name(error.code()).to_owned());
        }
        self.pending.set_outcome(error.map_or(Ok(()), Err));
    }

    /// Returns the `traceparent` for the calls to other nodes that this call causes. A stream has none.
    pub fn downstream(&self) -> Option<String> {
        self.is_unary.then(|| self.pending.traceparent())
    }
}

/// A handler's view of the trace of its call. Its methods do nothing if the call is not recorded.
#[derive(Clone, Debug)]
pub struct CallTrace {
    span: Option<Span>,
    /// Whether the call's messages belong to its trace. Those of a stream do so only if the client has sent a context.
    covers_messages: bool,
}

impl CallTrace {
    /// The trace of a call for which no listener has made a decision.
    pub const NONE: Self = Self { span: None, covers_messages: false };

    /// Returns the span of the call, if it is recorded.
    pub fn span(&self) -> Option<&Span> {
        self.span.as_ref()
    }

    /// Records the topic and the consumer that the call names. Ignores an empty or invalid name.
    pub fn set_names(&self, topic: &str, consumer: &str) {
        if let Some(span) = self.span.as_ref().filter(|_| !topic.is_empty() || !consumer.is_empty()) {
            set_names(span, topic, consumer);
        }
    }

    /// Records the error of one message or token, although the call itself can succeed.
    pub fn fail_item(&self, error: &Status) {
        if let Some(span) = &self.span {
            span.fail(error);
        }
    }
}

fn sampled(traceparent: &str) -> Option<TraceContext> {
    TraceContext::parse(traceparent).filter(|parent| parent.is_sampled)
}

fn call_span(port: &dyn TracesPort, method: &str, parent: Option<&TraceContext>) -> Span {
    let method = &method[..method.floor_char_boundary(METHOD_BYTES_MAX)];
    let span = port.start(method.to_owned(), SpanKind::Server, parent);
    span.attribute("rpc.system.name", "grpc".to_owned());
    span.attribute("rpc.method", method.trim_start_matches('/').to_owned());
    span
}

fn set_names(span: &Span, topic: &str, consumer: &str) {
    span.attribute("messaging.system", "trunkline".to_owned());
    if let Ok(topic) = TopicName::new(topic) {
        span.attribute("messaging.destination.name", topic.into());
    }
    if let Ok(consumer) = ConsumerName::new(consumer) {
        // Tools that were made for Kafka read the first name, and those for Google Cloud Pub/Sub the second.
        span.attribute("messaging.consumer.group.name", consumer.to_string());
        span.attribute("messaging.destination.subscription.name", consumer.into());
    }
}

// The spans of operations on single messages.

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
    fn new(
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
