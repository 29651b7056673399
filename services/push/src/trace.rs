//! Trace propagation: passes the current call's `traceparent` to outgoing calls, and creates a span for each
//! appended batch. Batches need their own spans because they share one Append stream.

use std::future::Future;

use tokio::time::Instant;
use trunkline_ports::{CallOptions, NodeContext, Span};

tokio::task_local! {
    static TRACEPARENT: Option<String>;
}

/// Runs `handler` with `traceparent` as the current trace context.
pub(crate) async fn with_traceparent<A>(traceparent: Option<String>, handler: impl Future<Output = A>) -> A {
    TRACEPARENT.scope(traceparent, handler).await
}

/// Returns the current call's `traceparent`, for example to pass it to a spawned task.
pub(crate) fn current() -> Option<String> {
    TRACEPARENT.try_with(Clone::clone).ok().flatten()
}

/// Returns the options for an outgoing call, with `deadline` and the current trace context.
pub(crate) fn call_options(deadline: Instant) -> CallOptions {
    CallOptions { deadline: Some(deadline), trace: current() }
}

/// Starts the span that lasts from sending a batch to its last response. Returns `None` if the current call
/// is not sampled.
pub(crate) fn append_span(
    host: &NodeContext,
    store: &str,
    level: &'static str,
    records: usize,
) -> Option<Span> {
    let span = host.traces.child_span(current().as_deref(), "append")?;
    span.attribute("store", store.to_owned());
    span.attribute("level", level.to_owned());
    span.attribute("records", records.to_string());
    Some(span)
}
