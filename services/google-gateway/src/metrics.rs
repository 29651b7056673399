//! The count of the gateway's calls. The push and pop services count their messages.

use std::sync::Arc;

use futures::FutureExt as _;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use trunkline_api::status::code_name;
use trunkline_api::{Code, Status};
use trunkline_rpc::{Handler, Router};

/// Counts the calls of one method.
#[derive(Clone)]
struct MethodCalls {
    calls: Family<[(&'static str, &'static str); 2], Counter>,
    method: &'static str,
}

impl MethodCalls {
    fn add(&self, code: Code, count: u64) {
        self.calls.get_or_create(&[("method", self.method), ("code", code_name(code))]).inc_by(count);
    }

    fn record<T>(self) -> impl FnOnce(&Result<T, Status>) {
        move |result| self.add(result.as_ref().map_or_else(Status::code, |_| Code::Ok), 1)
    }
}

/// Makes every method of `router` count its results.
pub(crate) fn count_calls(router: Router, registry: &mut Registry) -> Router {
    let calls = Family::default();
    let help =
        "Calls of the Google Cloud Pub/Sub API, in gRPC or REST, that this server has answered or ended";
    registry.register("pubsub_calls", help, calls.clone());
    router.map(|path, handler| {
        let calls = MethodCalls { calls: calls.clone(), method: path.rsplit('/').next().unwrap_or(path) };
        calls.add(Code::Ok, 0);
        match handler {
            Handler::Unary(inner) => Handler::Unary(Arc::new(move |context, request| {
                inner(context, request).inspect(calls.clone().record()).boxed()
            })),
            Handler::Streaming(inner) => Handler::Streaming(Arc::new(move |context, requests, responses| {
                inner(context, requests, responses).inspect(calls.clone().record()).boxed()
            })),
        }
    })
}
