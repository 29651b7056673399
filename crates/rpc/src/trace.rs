//! Propagates the W3C `traceparent` of the current call to the calls that it causes.
//!
//! A [`Router`](crate::Router) sets the context for each handler. A spawned task does not inherit it: pass it
//! [`current`], and restore that with [`scope`].

use std::future::Future;

use tokio::time::Instant;

use crate::network::CallOptions;

tokio::task_local! {
    static TRACEPARENT: Option<String>;
}

/// Runs `future` with `traceparent` as the current trace context.
pub fn scope<F: Future>(traceparent: Option<String>, future: F) -> impl Future<Output = F::Output> {
    TRACEPARENT.scope(traceparent, future)
}

/// Runs `step` with `traceparent` as the current trace context. This is the synchronous form of [`scope`].
///
/// A task that takes calls from a queue uses it to handle each call in the trace of its caller.
pub fn sync_scope<A>(traceparent: Option<String>, step: impl FnOnce() -> A) -> A {
    TRACEPARENT.sync_scope(traceparent, step)
}

/// Returns the trace context (the W3C `traceparent` header) of the call that this task is serving, if it has one.
pub fn current() -> Option<String> {
    TRACEPARENT.try_with(Clone::clone).ok().flatten()
}

/// Returns the options for an outgoing call: `deadline` and the current trace context.
pub fn call_options(deadline: Instant) -> CallOptions {
    CallOptions { deadline: Some(deadline), trace: current() }
}
