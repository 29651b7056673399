//! The tower layers that every gRPC call to a listener passes through, outermost first:
//!
//! | layer | effect |
//! |---|---|
//! | [`Audit`] | Records administrative calls and denials. |
//! | [`Authenticate`] | Identifies the caller by its token or certificate. |
//! | [`Authorize`] | Rejects a caller that may not use the method on this listener. |
//! | [`ResponseLimit`] | Rejects polls and bulk reads while the connection has too many unread responses. |
//! | [`CallLimit`] | Rejects a call if too many of its class are in flight. |
//! | [`TraceContext`] | Extracts the caller's `traceparent`. |
//! | [`Deadline`] | Determines the deadline, and cancels a unary call when it passes. |
//!
//! A layer is a `tower::Service` of [`Request`](super::request::Request) that rejects a call with a `Status`.
//! It runs once per call, before any message is read, and must not allocate on its way to the handler: its
//! future is a plain type, not a box. To add a layer, add a module here and a line to [`stack`].
//!
//! The limits on request bytes apply to each message, so `framing.rs` enforces them. Calls through
//! [`InProcessTransport`](crate::InProcessTransport) do not pass through a listener or its layers.

mod audit;
mod authenticate;
mod authorize;
mod call_limit;
mod deadline;
mod response_limit;
#[cfg(test)]
mod testing;
mod trace_context;

use audit::Audit;
use authenticate::Authenticate;
use authorize::Authorize;
use call_limit::CallLimit;
use deadline::Deadline;
use response_limit::ResponseLimit;
use tower::ServiceBuilder;
use trace_context::TraceContext;

type Limited<S> = ResponseLimit<CallLimit<TraceContext<Deadline<S>>>>;

/// Wraps `handler` in all layers.
pub(super) fn stack<S>(handler: S) -> Audit<Authenticate<Authorize<Limited<S>>>> {
    ServiceBuilder::new()
        .layer_fn(Audit)
        .layer_fn(Authenticate)
        .layer_fn(Authorize)
        .layer_fn(ResponseLimit)
        .layer_fn(CallLimit)
        .layer_fn(TraceContext)
        .layer_fn(Deadline)
        .service(handler)
}
