//! Serves the HTTP API: raw payloads, JSON, and server-sent events. `docs/reference/http.md` describes it.
//!
//! The gateway runs in the client listener of each push and pop server, and has no state. It translates each request to
//! calls of that server's public methods, with the same caller, so permissions, quotas and the audit log apply as in gRPC.
//!
//! - `routes` lists the URLs and their parameters. `request` checks a request against them, and `openapi` describes them.
//! - [`trunkline_json`] converts between JSON and messages, by their descriptors. A new field of the public API needs no change here.
//! - `unary` serves the routes that make one call. `push`, `read` and `events` serve the others.
//! - `admin` serves the admin API in the same way, in the admin listener.

mod admin;
mod events;
mod native;
mod openapi;
mod options;
mod push;
mod read;
mod request;
mod response;
mod routes;
#[cfg(test)]
mod tests;
mod unary;

use std::sync::Arc;

use futures::FutureExt as _;
use http::request::Parts;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use trunkline_api::v1::push_service;
use trunkline_api::{Code, Status, status};
use trunkline_rpc::http_api::{
    HttpApi, HttpBackend, HttpCall, HttpRequestBody, HttpResponse, HttpRoute, Outcome,
};

pub use admin::{AdminGateway, admin_document};
pub use openapi::document;
pub use options::Options;
pub use routes::DOCUMENT_PATH;

use native::Native;
use request::Request;
use routes::{Action, ROUTES, Route};

/// The HTTP API of one listener.
#[derive(Clone, Debug)]
pub struct Gateway {
    calls: Family<[(&'static str, &'static str); 2], Counter>,
}

impl Gateway {
    /// Creates the gateway, and adds its metric to the `registry` of the listener.
    pub fn new(registry: &mut Registry) -> Self {
        let gateway = Self { calls: Family::default() };
        for route in ROUTES.iter() {
            gateway.count(route, Code::Ok, 0);
        }
        let help = "Calls of the HTTP API that this server has answered. A stream counts when it starts";
        registry.register("client_http_calls", help, gateway.calls.clone());
        gateway
    }

    fn count(&self, route: &Route, code: Code, count: u64) {
        self.calls
            .get_or_create(&[("operation", route.operation), ("code", status::code_name(code))])
            .inc_by(count);
    }

    fn call(&self, route: &'static Route, head: &Parts) -> HttpCall {
        let ticket = if route.accepts_ticket() { request::ticket(head) } else { None };
        let is_event_source = route.action == Action::Events && events::is_from_event_source(head);
        let is_upload = route.action == Action::Push && request::body_bytes(head).is_some_and(push::is_large);
        let (gateway, head) = (self.clone(), head.clone());
        HttpCall {
            method: if is_upload { push_service::PUSH_STREAM.path() } else { route.method },
            ticket,
            serve: Box::new(move |body: Box<dyn HttpRequestBody>, backend: Arc<dyn HttpBackend>| {
                let request = Request::parse(route, &head, backend.ticket_scope());
                serve(route, request, body, Native(backend)).boxed()
            }),
            finish: Box::new(move |outcome: Outcome| {
                gateway.count(route, outcome.as_ref().map_or_else(Status::code, |_| Code::Ok), 1);
                match outcome {
                    Ok(response) => response,
                    Err(error) if is_event_source && events::is_transient(&error) => {
                        events::retry_response(&error)
                    }
                    Err(error) => response::error(&error),
                }
            }),
        }
    }
}

async fn serve(
    route: &'static Route,
    request: Result<Request, Status>,
    body: Box<dyn HttpRequestBody>,
    native: Native,
) -> Outcome {
    let request = request?;
    // The listener discards a body that is dropped. It would otherwise wait in memory that no budget counts.
    let body = route.action.has_body().then_some(body);
    match (route.action, body) {
        (Action::Push, Some(body)) => push::serve(request, body, native).await,
        (Action::PushBatch, Some(body)) => push::serve_batch(request, body, native).await,
        (Action::Download, _) => read::download(request, native).await,
        (Action::Ticket, _) => read::issue_ticket(request, native).await,
        (Action::Events, _) => events::serve(request, native).await,
        (_, body) => unary::serve(route, request, body, native).await,
    }
}

impl HttpApi for Gateway {
    fn route(&self, head: &Parts) -> Option<HttpRoute> {
        if !routes::is_own_path(head.uri.path()) {
            return None;
        }
        Some(match routes::find(&ROUTES, head) {
            Ok(route) => HttpRoute::Call(self.call(route, head)),
            Err(response) => HttpRoute::Public(*response),
        })
    }

    fn reject(&self, error: &Status) -> HttpResponse {
        response::error(error)
    }
}
