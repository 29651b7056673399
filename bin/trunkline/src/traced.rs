//! Runs each call in a child span of its caller's span, so that a push or pop can be traced across services.

use std::sync::Arc;

use tracing::{Instrument as _, Span};
use trunkline_rpc::{CallContext, Handler, Router};
use trunkline_telemetry::{MissingParent, current_traceparent, server_span};

/// Wraps every handler of `router` in a span. The handler receives that span's traceparent and propagates it
/// in its own calls.
pub(crate) fn traced(router: Router, beginning: MissingParent, node: &str) -> Router {
    let node: Arc<str> = node.into();
    router.map(|path, handler| {
        let node = node.clone();
        let enter = move |context| enter(context, beginning, path, &node);
        match handler {
            Handler::Unary(handler) => Handler::Unary(Arc::new(move |context, request| {
                let (span, context) = enter(context);
                Box::pin(span.in_scope(|| handler(context, request)).instrument(span))
            })),
            Handler::Streaming(handler) => {
                Handler::Streaming(Arc::new(move |context, requests, responder| {
                    let (span, context) = enter(context);
                    Box::pin(span.in_scope(|| handler(context, requests, responder)).instrument(span))
                }))
            }
        }
    })
}

fn enter(
    context: CallContext,
    beginning: MissingParent,
    path: &'static str,
    node: &str,
) -> (Span, CallContext) {
    let span = server_span(context.trace.as_deref(), beginning, path, node);
    if span.is_none() {
        return (span, context);
    }
    let trace = span.in_scope(current_traceparent).or(context.trace);
    (span, CallContext { trace, ..context })
}
