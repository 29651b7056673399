//! The requests that are not gRPC calls, and belong to an [`HttpApi`]. A listener for clients
//! also has the [`AnonymousEndpoints`], and applies CORS. An admin listener has neither.
//!
//! A call passes through the layers with the path of a gRPC method in place of its URL. Neither the audit log nor a
//! trace can therefore contain the URL, which may have a ticket.

use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, Version, header};
use http_body_util::{Full, StreamBody};
use hyper::body::{Frame, Incoming};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tower::{ServiceExt as _, service_fn};
use trunkline_api::{Status, status};
use trunkline_rpc::http_api::{HttpApi, HttpBackend, HttpCall, HttpResponse, HttpRoute, ResponseBody, Serve};
use trunkline_rpc::{Handler, Limits, RawMessage, RawStream};
use trunkline_types::FeatureVersion;
use trunkline_types::access::TicketScope;

use super::anonymous::AnonymousEndpoints;
use super::framing::RequestReader;
use super::headers::{Ticket, check_host, check_site, foreign_origin, has_grpc_type};
use super::layers::{self, Arrival, Request};
use super::request_body::{Lingering, RequestBody, Responding};
use crate::admission::{Connection, InFlight, Peer, TLS_REQUIRED};
use crate::bounds::NO_DEADLINE_TIMEOUT;
use crate::response_stream::ResponseStream;
use crate::routes::Routes;

type Response = http::Response<Body>;

/// Returns whether `request` is not a gRPC call.
pub(super) fn is_plain(request: &http::Request<Incoming>) -> bool {
    request.version() < Version::HTTP_2 || !has_grpc_type(request.headers())
}

/// Handles the requests to a listener for clients that are not gRPC calls.
pub(super) struct PlainHttp {
    anonymous: Arc<AnonymousEndpoints>,
    routes: Routes,
    lingering: Lingering,
}

impl PlainHttp {
    /// Returns `None` if `routes` has no HTTP API.
    pub(super) fn new(
        routes: &Routes,
        healthy: Arc<dyn Fn() -> bool + Send + Sync>,
        lingering: Lingering,
    ) -> Option<Self> {
        if routes.http_apis.is_empty() {
            return None;
        }
        let anonymous = Arc::new(AnonymousEndpoints::new(routes.clone(), healthy));
        Some(Self { anonymous, routes: routes.clone(), lingering })
    }

    /// Handles one request. `other` receives it unless it is a CORS preflight, or for an anonymous endpoint or an API.
    pub(super) fn handle(
        &self,
        connection: Arc<Connection>,
        request: http::Request<Incoming>,
        other: impl FnOnce(Arc<Connection>, http::Request<Incoming>) -> BoxFuture<'static, Response>,
    ) -> BoxFuture<'static, Response> {
        let ((head, body), peer) = (request.into_parts(), connection.peer());
        let origin =
            head.headers.get(header::ORIGIN).filter(|origin| peer.is_allowed_origin(origin.as_bytes()));
        // A clone would keep the connection's read buffer allocated.
        let origin = origin.and_then(|origin| HeaderValue::from_bytes(origin.as_bytes()).ok());
        let (is_head, lacks_tls) = (head.method == Method::HEAD, peer.lacks_tls());
        let response = if let Some(endpoint) = self.anonymous.find(peer, &head) {
            self.anonymous.clone().handle(endpoint, connection, head, body).boxed()
        } else {
            match self.route(peer, &head, origin.is_some()) {
                None => other(connection, http::Request::from_parts(head, body)),
                Some(HttpRoute::Call(call)) => {
                    admit(&self.routes, self.lingering.clone(), connection, head, body, call)
                }
                Some(HttpRoute::Public(response)) => ready(to_response(response)).boxed(),
            }
        };
        response.map(move |response| complete(response, origin, is_head, lacks_tls)).boxed()
    }

    fn route(&self, peer: &Peer, head: &Parts, is_allowed_origin: bool) -> Option<HttpRoute> {
        let apis = &self.routes.http_apis;
        let is_preflight = head.method == Method::OPTIONS
            && head.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
        let (api, route) = match is_preflight {
            true if is_allowed_origin => (&apis[0], HttpRoute::Public(preflight_response(head))),
            true => return Some(HttpRoute::Public(apis[0].reject(&foreign_origin()))),
            false => apis.iter().find_map(|api| Some((api, api.route(head)?)))?,
        };
        let is_public = matches!(route, HttpRoute::Public(_));
        let error = match check_site(peer, head) {
            Err(error) => error,
            // A call gets the same error from the layers, with an audit record.
            Ok(()) if is_public && peer.lacks_tls() => status::unauthenticated(TLS_REQUIRED),
            Ok(()) => return Some(route),
        };
        Some(HttpRoute::Public(api.reject(&error)))
    }
}

/// Handles a request that `api` of an admin listener has routed.
///
/// No web page may make such a request, whatever origins the listeners for clients allow.
pub(super) fn handle_for_admin(
    (api, route): (&dyn HttpApi, HttpRoute),
    routes: &Routes,
    lingering: Lingering,
    connection: Arc<Connection>,
    head: Parts,
    body: Incoming,
) -> BoxFuture<'static, Response> {
    let (is_head, lacks_tls) = (head.method == Method::HEAD, connection.peer().lacks_tls());
    let reject = |error: Status| ready(to_response(api.reject(&error))).boxed();
    let response = match (check_host(connection.peer(), &head), route) {
        (Err(error), _) => reject(error),
        _ if head.headers.contains_key(header::ORIGIN) => {
            reject(status::permission_denied("a web page may not call the admin API"))
        }
        (_, HttpRoute::Public(_)) if lacks_tls => reject(status::unauthenticated(TLS_REQUIRED)),
        (_, HttpRoute::Public(response)) => ready(to_response(response)).boxed(),
        (_, HttpRoute::Call(call)) => admit(routes, lingering, connection, head, body, call),
    };
    response.map(move |response| complete(response, None, is_head, lacks_tls)).boxed()
}

/// Passes a call through the layers, as a call of its gRPC method.
fn admit(
    routes: &Routes,
    lingering: Lingering,
    connection: Arc<Connection>,
    mut head: Parts,
    body: Incoming,
    HttpCall { method, ticket, serve, finish }: HttpCall,
) -> BoxFuture<'static, Response> {
    head.uri = Uri::from_static(method);
    if let Some(ticket) = ticket {
        head.extensions.insert(Ticket(ticket));
    }
    let route = routes.find(method);
    let (limits, permissions, is_audited, is_unary) = match &route {
        Ok(route) => {
            (route.limits, route.permissions, route.is_audited(), matches!(route.handler, Handler::Unary(_)))
        }
        Err(_) => (Limits::SHORT, &[][..], false, false),
    };
    // A request for a unary method gets the longest deadline until its response starts. Its calls have shorter ones.
    head.headers.insert("grpc-timeout", HeaderValue::from_static("1H"));
    let (body, responding) = RequestBody::new(body, Some((lingering, connection.clone())));
    let body = Exchange { serve: route.map(|_| serve), routes: routes.clone(), body, responding };
    let request = Request::new(head, is_unary, Arrival { connection, limits, permissions, is_audited, body });
    let hold_back = layers::hold_back::<_, HttpResponse>(&request);
    let outcome = layers::stack(service_fn(start_admitted)).oneshot(request).or_else(hold_back);
    outcome.map(move |outcome| to_response(finish(outcome))).boxed()
}

/// Makes the changes that every response needs. `origin` is that of the web page which may read it.
fn complete(mut response: Response, origin: Option<HeaderValue>, is_head: bool, lacks_tls: bool) -> Response {
    add_browser_headers(response.headers_mut(), origin);
    // A client answers a challenge with its token.
    if lacks_tls {
        response.headers_mut().remove(header::WWW_AUTHENTICATE);
    }
    // hyper drops the body of a response to HEAD only in HTTP/1.1.
    if is_head {
        *response.body_mut() = Body::empty();
    }
    response
}

/// Permits every method and header, because the page must still present a credential. Browsers add none of their own,
/// because the response has no `Access-Control-Allow-Credentials`.
fn preflight_response(head: &Parts) -> HttpResponse {
    let mut response = HttpResponse::new(ResponseBody::Whole(Bytes::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    headers.insert(
        header::ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("GET, POST, PUT, PATCH, DELETE"),
    );
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("600"));
    if let Some(requested) = head.headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, requested.clone());
    }
    response
}

/// Lets only the allowed `origin` read the response. No other site can embed it either, for example as an image.
fn add_browser_headers(headers: &mut HeaderMap, origin: Option<HeaderValue>) {
    headers.append(header::VARY, HeaderValue::from_static("origin"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    if let Some(origin) = origin {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("retry-after"));
    }
}

fn to_response(response: HttpResponse) -> Response {
    response.map(|body| match body {
        ResponseBody::Whole(bytes) => Body::new(Full::new(bytes)),
        ResponseBody::Stream(parts) => Body::new(StreamBody::new(parts.map_ok(Frame::data))),
    })
}

/// The input of [`serve_admitted`].
struct Exchange {
    /// An error if the method is not served here.
    serve: Result<Serve, Status>,
    routes: Routes,
    body: RequestBody,
    responding: Responding,
}

/// Boxes the large future of [`serve_admitted`], which each layer would otherwise copy.
fn start_admitted(
    request: Request<(InFlight, Exchange)>,
) -> BoxFuture<'static, Result<HttpResponse, Status>> {
    Box::pin(serve_admitted(request))
}

/// The innermost service: runs a call that all layers have accepted, and counts its response until it is written.
async fn serve_admitted(request: Request<(InFlight, Exchange)>) -> Result<HttpResponse, Status> {
    let Request { head, trace, body: (in_flight, exchange), .. } = request;
    let Exchange { serve, routes, body, responding } = exchange;
    let reader = RequestReader::new(in_flight.call().clone(), &head, body);
    // A long poll must not keep its headers in memory.
    drop(head);
    let (serve, backend) = (serve?, Arc::new(Backend { in_flight, routes, trace, _responding: responding }));
    let response = serve(Box::new(reader), backend.clone()).await?;
    Ok(response.map(|body| match body {
        ResponseBody::Whole(bytes) => ResponseBody::Whole(backend.count(bytes)),
        ResponseBody::Stream(parts) => {
            ResponseBody::Stream(parts.map_ok(move |part| backend.count(part)).boxed())
        }
    }))
}

/// The listener's methods, for one admitted request. The request holds its slot until this is dropped.
struct Backend {
    in_flight: InFlight,
    routes: Routes,
    trace: Option<String>,
    _responding: Responding,
}

impl Backend {
    fn count(&self, response: Bytes) -> Bytes {
        self.in_flight.call().meter().count(response)
    }

    fn start_stream(&self, path: &str) -> Result<RawStream, Status> {
        let route = self.routes.find(path)?;
        let Handler::Streaming(handler) = &route.handler else { unreachable!("{path} is unary") };
        let (sender, requests) = mpsc::channel::<RawMessage>(1);
        let requests = ReceiverStream::new(requests).map(Ok::<RawMessage, Status>).boxed();
        let context = self.in_flight.context(Instant::now() + NO_DEADLINE_TIMEOUT, self.trace.clone());
        let (call, credential) = (self.in_flight.call().clone(), self.in_flight.credential().clone());
        let handled = |responder| {
            let stream = handler(context, requests, responder);
            async move { call.finish(credential.while_valid(stream).await) }.boxed()
        };
        let process = self.in_flight.call().connection().process();
        Ok(RawStream {
            sender,
            receiver: ResponseStream::spawn(handled, None, 1, process).boxed(),
            is_in_process: false,
        })
    }
}

impl HttpBackend for Backend {
    fn call(
        &self,
        path: &'static str,
        request: Bytes,
        timeout: Duration,
        is_admitted: bool,
    ) -> BoxFuture<'_, Result<Bytes, Status>> {
        Box::pin(async move {
            let (route, call) = (self.routes.find(path)?, self.in_flight.call());
            let Handler::Unary(handler) = &route.handler else { unreachable!("{path} is a stream") };
            call.check_size(request.len())?;
            let decoded_bytes = (route.limits.check_entries)(path, &request)?;
            let _reservation = call.reserve_request(request.len() + decoded_bytes, false).await?;
            let request = RawMessage::from(request);
            call.set_target(|| route.target(&request));
            let deadline = Instant::now() + timeout;
            let mut context = self.in_flight.context(deadline, self.trace.clone());
            context.caller.is_admitted = is_admitted;
            let response = timeout_at(deadline, self.in_flight.run(handler(context, request))).await;
            response.unwrap_or_else(|_| Err(status::deadline_exceeded())).map(RawMessage::into_bytes)
        })
    }

    fn open(&self, path: &'static str) -> BoxFuture<'_, Result<RawStream, Status>> {
        Box::pin(self.in_flight.run(async move { self.start_stream(path) }))
    }

    fn feature_version(&self) -> FeatureVersion {
        self.routes.feature_version()
    }

    fn ticket_scope(&self) -> Option<&TicketScope> {
        self.in_flight.credential().ticket_scope()
    }

    fn issue_ticket(
        &self,
        scope: TicketScope,
        ttl: Duration,
    ) -> Result<Option<(String, SystemTime)>, Status> {
        self.in_flight.call().connection().peer().issue_ticket(self.in_flight.credential(), scope, ttl)
    }
}
