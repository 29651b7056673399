//! Propagation of W3C trace context between nodes.
//!
//! A caller puts [`current_traceparent`] into `CallOptions::trace`. The server creates a [`server_span`] from
//! `CallContext::trace`, and runs the handler in it. Work on a shared stream has no call of its own, and gets
//! its spans from [`traces`].

use std::fmt::Write as _;
use std::sync::Arc;

use opentelemetry::Context;
use opentelemetry::trace::{SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use trunkline_ports::Traces;
use trunkline_ports::traces::{SpanPort, TracesPort};

/// The `tracing` target of the spans that are exported as traces. They do not appear in logs.
pub const TARGET: &str = "trunkline::trace";

/// Returns the current span as a `traceparent` header (<https://www.w3.org/TR/trace-context/>), or `None` if
/// there is no traced span.
pub fn current_traceparent() -> Option<String> {
    traceparent_of(&Span::current())
}

fn traceparent_of(span: &Span) -> Option<String> {
    if span.is_none() {
        return None;
    }
    let context = span.context();
    let context = context.span().span_context().clone();
    context.is_valid().then(|| format_traceparent(&context))
}

/// Selects how to trace a call that arrives without a `traceparent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingParent {
    /// Start a new trace. Used for calls from clients.
    StartTrace,
    /// Do not trace the call. Used for background calls between nodes.
    Ignore,
}

/// Creates the tracing span `name` for a call that the node `node` has received.
///
/// The span is a child of the caller's span, which the `traceparent` header identifies. If that header is absent or
/// invalid, `missing_parent` decides whether a new trace starts. Returns a disabled span if tracing is off or the
/// caller's trace is not sampled.
pub fn server_span(
    traceparent: Option<&str>,
    missing_parent: MissingParent,
    name: &'static str,
    node: &str,
) -> Span {
    let parent = traceparent.and_then(parse_traceparent);
    let is_recorded =
        parent.as_ref().map_or(missing_parent == MissingParent::StartTrace, SpanContext::is_sampled);
    if !is_recorded {
        return Span::none();
    }
    let span = tracing::info_span!(target: TARGET, "call", otel.name = name, otel.kind = "server", node);
    if let Some(parent) = parent {
        // This fails only if tracing is off.
        let _ = span.set_parent(Context::new().with_remote_span_context(parent));
    }
    span
}

/// Returns the handle with which services create trace spans. Each span is labeled with the node name `node`.
pub fn traces(node: &str) -> Traces {
    Traces::new(NodeTraces { name: node.to_owned() })
}

struct NodeTraces {
    name: String,
}

impl TracesPort for NodeTraces {
    fn child_span(&self, traceparent: &str, name: &'static str) -> Option<trunkline_ports::Span> {
        let parent = parse_traceparent(traceparent).filter(SpanContext::is_sampled)?;
        let span = tracing::info_span!(target: TARGET, "work", otel.name = name, node = self.name);
        // This fails if tracing is off.
        span.set_parent(Context::new().with_remote_span_context(parent)).ok()?;
        Some(Arc::new(WorkSpan(span)))
    }
}

#[derive(Debug)]
struct WorkSpan(Span);

impl SpanPort for WorkSpan {
    fn traceparent(&self) -> String {
        traceparent_of(&self.0).unwrap_or_default()
    }

    fn attribute(&self, name: &'static str, value: String) {
        self.0.set_attribute(name, value);
    }

    fn event(&self, name: &'static str) {
        self.0.add_event(name, Vec::new());
    }
}

fn format_traceparent(context: &SpanContext) -> String {
    let mut text = String::with_capacity(55);
    let flags = context.trace_flags() & TraceFlags::SAMPLED;
    let _ = write!(text, "00-{}-{}-{:02x}", context.trace_id(), context.span_id(), flags.to_u8());
    text
}

/// Parses a `traceparent` header. Returns `None` if it is invalid, because that must not fail the call.
fn parse_traceparent(text: &str) -> Option<SpanContext> {
    let mut parts = text.trim().split('-');
    let (version, trace, span, flags) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
    let lengths = [version.len(), trace.len(), span.len(), flags.len()];
    if lengths != [2, 32, 16, 2] || version == "ff" || (version == "00" && parts.next().is_some()) {
        return None;
    }
    let lower = |part: &str| part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if ![version, trace, span, flags].into_iter().all(lower) {
        return None;
    }
    let flags = TraceFlags::new(u8::from_str_radix(flags, 16).ok()?) & TraceFlags::SAMPLED;
    let (trace, span) = (TraceId::from_hex(trace).ok()?, SpanId::from_hex(span).ok()?);
    let context = SpanContext::new(trace, span, flags, true, TraceState::default());
    context.is_valid().then_some(context)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn traceparent_round_trips() {
        assert_eq!(format_traceparent(&parse_traceparent(PARENT).unwrap()), PARENT);
        let unsampled = PARENT.replace("-01", "-00");
        assert_eq!(format_traceparent(&parse_traceparent(&unsampled).unwrap()), unsampled);
        let later = "cc-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-what the future brings";
        assert_eq!(format_traceparent(&parse_traceparent(later).unwrap()), PARENT);
    }

    #[test]
    fn rejects_invalid_traceparents() {
        for text in [
            "",
            "00",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "00-0AF7651916CD43DD8448EB211C80319C-B7AD6B7169203331-01",
            "00-0af7651916cd43dd8448eb211c8031-9c-b7ad6b7169203331-01",
        ] {
            assert!(parse_traceparent(text).is_none(), "{text:?}");
        }
    }
}
