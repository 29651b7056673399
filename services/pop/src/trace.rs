//! Propagates the traceparent of the current call to the calls that it causes.
//!
//! A worker's background activity has no traceparent. Only the work that a Pop triggers immediately belongs
//! to that Pop's trace.

use std::future::Future;

use tokio::time::Instant;
use trunkline_ports::CallOptions;

tokio::task_local! {
    static TRACEPARENT: Option<String>;
}

/// Runs `future` with `traceparent` as the current trace context.
pub(crate) async fn scope<A>(traceparent: Option<String>, future: impl Future<Output = A>) -> A {
    TRACEPARENT.scope(traceparent, future).await
}

/// Runs `step` with `traceparent` as the current trace context. Used by a task that takes a call from a
/// queue.
pub(crate) fn sync_scope<A>(traceparent: Option<String>, step: impl FnOnce() -> A) -> A {
    TRACEPARENT.sync_scope(traceparent, step)
}

/// Returns the traceparent of the current call, if it has one.
pub(crate) fn current() -> Option<String> {
    TRACEPARENT.try_with(Clone::clone).ok().flatten()
}

/// Returns the options for an outgoing call: `deadline` and the current traceparent.
pub(crate) fn call_options(deadline: Instant) -> CallOptions {
    CallOptions { deadline: Some(deadline), trace: current() }
}
