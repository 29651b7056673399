//! Connects the handlers of a node to the spans of their calls.

use std::sync::Arc;

use futures::future::BoxFuture;
use trunkline_api::Status;
use trunkline_rpc::{CallContext, Handler, RawMessage, Router, Traces};

type Response = BoxFuture<'static, Result<RawMessage, Status>>;

/// Runs each unary call from another node in a child of its caller's span. No listener can do this, because calls within
/// a process pass through none.
pub(crate) fn trace_internal(router: Router, traces: &Traces) -> Router {
    if !traces.is_on() {
        return router;
    }
    router.map(|path, handler| {
        let Handler::Unary(unary) = &handler else { return handler };
        let (unary, traces) = (unary.clone(), traces.clone());
        Handler::Unary(Arc::new(move |context: CallContext, request: RawMessage| -> Response {
            let Some(span) = traces.node_call(context.trace.as_deref(), path) else {
                return unary(context, request);
            };
            let response = unary(CallContext { trace: Some(span.traceparent()), ..context }, request);
            Box::pin(async move {
                let outcome = response.await;
                span.set_outcome(outcome.as_ref().map(drop));
                outcome
            })
        }))
    })
}

/// Adds the name of the `node` to the span that the listener has started for a client's call.
pub(crate) fn trace_public(router: Router, traces: &Traces, node: &str) -> Router {
    if !traces.is_on() {
        return router;
    }
    router.map(|_, handler| {
        let node = node.to_owned();
        let name_node = move |context: &CallContext| {
            if let Some(span) = context.caller.trace.span() {
                span.attribute("node", node.clone());
            }
        };
        match handler {
            Handler::Unary(unary) => Handler::Unary(Arc::new(move |context: CallContext, request| {
                name_node(&context);
                unary(context, request)
            })),
            Handler::Streaming(stream) => {
                Handler::Streaming(Arc::new(move |context: CallContext, requests, responder| {
                    name_node(&context);
                    stream(context, requests, responder)
                }))
            }
        }
    })
}
