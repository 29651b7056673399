//! The tower layers that every gRPC call to a listener passes through, outermost first:
//!
//! | layer | effect |
//! |---|---|
//! | [`Admit`] | Authenticates and authorizes the caller, applies the method's limits, and writes the audit record. |
//! | [`TraceContext`] | Extracts the caller's `traceparent`. |
//! | [`Deadline`] | Determines the deadline, and cancels a unary call when it passes. |
//!
//! A layer is a `tower::Service` of [`Request`](super::request::Request) that rejects a call with a `Status`.
//! It runs once per call, before any message is read, and must not allocate on its way to the handler: its
//! future is a plain type, not a box. A check that is not specific to gRPC belongs in [`admission`](crate::admission).
//!
//! The limits on request bytes apply to each message, so `framing.rs` enforces them. Calls through
//! [`InProcessTransport`](crate::InProcessTransport) do not pass through a listener or its layers.

mod admit;
mod deadline;
#[cfg(test)]
mod testing;
mod trace_context;

use admit::Admit;
pub(super) use admit::Arrival;
use deadline::Deadline;
use trace_context::TraceContext;

/// Wraps `handler` in all layers.
pub(super) fn stack<S>(handler: S) -> Admit<TraceContext<Deadline<S>>> {
    Admit(TraceContext(Deadline(handler)))
}
