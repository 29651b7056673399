//! Routes each request of a listener to a page or site, or through the layers to health, reflection or a handler.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Either};
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic_reflection::server::Builder;
use tower::util::BoxCloneSyncService;
use tower::{ServiceExt as _, service_fn};
use trunkline_api::{Code, Status, admin_v1, status, upgrade};
use trunkline_channel::http2::put_message;
use trunkline_rpc::budget::counted;
use trunkline_rpc::process::box_in_place;
use trunkline_rpc::raw_message::MessageWriter;
use trunkline_rpc::{Authentication, Backpressure, Budget, CallClass, Handler, Limits, Process, Route};
use trunkline_types::access::Permission;
use trunkline_types::limits::STREAM_QUEUE_MAX;

use crate::admission::{Connection, Credential, InFlight, Peer, TLS_REQUIRED};
use crate::bounds::NO_DEADLINE_TIMEOUT;
use crate::listener::framing::{self, RequestReader, ResponseBody};
use crate::listener::headers::{HEALTH_PAGE, check_host, check_page, has_grpc_type};
use crate::listener::health::{Health, WATCH};
use crate::listener::kind::{ListenerKind, Page, Pages};
use crate::listener::layers::{self, Arrival, Request};
use crate::listener::plain_http::{self, PlainHttp};
use crate::listener::request_body::{Lingering, RequestBody, Responding};
use crate::listener::visitor::Visitor;
use crate::port::port_of;
use crate::response_stream::ResponseStream;
use crate::routes::Routes;

type Response = http::Response<ResponseBody>;
/// A response whose body consists of contiguous bytes.
type PlainResponse = http::Response<Body>;
type TonicService = BoxCloneSyncService<http::Request<Body>, PlainResponse, Infallible>;

/// The largest request of the health and reflection services. Their errors repeat parts of it.
const TONIC_REQUEST_BYTES_MAX: usize = 1_024;

/// How long an anonymous caller may take to send the request of a health check.
const ANONYMOUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Responses that wait in the queue of a client's stream. A longer queue would only hold more of a slow client's data.
const CLIENT_STREAM_QUEUE_MAX: usize = 1;

/// Pages such as `/metrics` whose responses are not yet written to a socket.
const PAGES_MAX: usize = 64;

/// The destination of a gRPC call.
enum Target {
    Route(Arc<Route>),
    /// Health or reflection.
    Tonic(TonicService),
    /// The method is not served. The call passes through the layers before it gets this error.
    Missing(Status),
}

/// The input of [`call_target`].
struct Exchange {
    target: Target,
    body: RequestBody,
    responding: Responding,
}

/// Routes every request of one listener.
pub(super) struct RequestDispatcher {
    process: Process,
    pages: Option<Pages>,
    page_slots: Budget,
    health: TonicService,
    reflection: Option<(TonicService, TonicService)>,
    is_for_clients: bool,
    /// Set unless the listener is for other nodes.
    lingering: Option<Lingering>,
    /// Set if the listener is for clients and has an HTTP API.
    plain_http: Option<PlainHttp>,
    routes: Routes,
}

impl RequestDispatcher {
    pub(super) fn new(
        kind: ListenerKind,
        routes: Routes,
        healthy: Arc<dyn Fn() -> bool + Send + Sync>,
        process: Process,
    ) -> Self {
        let health = BoxCloneSyncService::new(Health::new(routes.clone(), healthy.clone()).into_service());
        let is_for_clients = matches!(kind, ListenerKind::Clients(_));
        let lingering = (!matches!(kind, ListenerKind::Internal)).then(Lingering::new);
        let (pages, reflection) = match kind {
            ListenerKind::Internal => (None, None),
            ListenerKind::Clients(_) => {
                (None, Some(reflection(trunkline_api::DESCRIPTORS, &routes.descriptors)))
            }
            ListenerKind::Admin(pages) => (Some(pages), Some(reflection(admin_v1::DESCRIPTORS, &[]))),
        };
        let plain_http = lingering
            .clone()
            .filter(|_| is_for_clients)
            .and_then(|lingering| PlainHttp::new(&routes, healthy, lingering));
        Self {
            process,
            pages,
            page_slots: Budget::new(PAGES_MAX),
            health,
            reflection,
            is_for_clients,
            lingering,
            plain_http,
            routes,
        }
    }

    pub(super) fn process(&self) -> &Process {
        &self.process
    }

    pub(super) fn is_for_clients(&self) -> bool {
        self.is_for_clients
    }

    pub(super) fn serves_pages(&self) -> bool {
        self.pages.is_some()
    }

    pub(super) fn serves_http1(&self) -> bool {
        self.serves_pages() || self.plain_http.is_some()
    }

    /// Handles one request. Dropping the future cancels the handler, which happens when the caller has gone.
    pub(super) fn dispatch(
        &self,
        connection: Arc<Connection>,
        request: http::Request<Incoming>,
    ) -> impl Future<Output = Response> + Send + use<> {
        let is_plain = plain_http::is_plain(&request);
        let plain = match (&self.plain_http, &self.lingering) {
            (Some(plain), _) if is_plain => plain.handle(connection, request, |connection, request| {
                self.handle(connection, request).map(framing::into_plain).boxed()
            }),
            (_, Some(lingering)) if is_plain && self.serves_pages() => {
                self.handle_plain_admin(lingering.clone(), connection, request)
            }
            _ => return Either::Right(self.handle(connection, request)),
        };
        Either::Left(plain.map(framing::from_plain))
    }

    /// Handles a request to an admin listener that is not a gRPC call.
    fn handle_plain_admin(
        &self,
        lingering: Lingering,
        connection: Arc<Connection>,
        request: http::Request<Incoming>,
    ) -> BoxFuture<'static, PlainResponse> {
        let (head, body) = request.into_parts();
        match self.routes.http_apis.iter().find_map(|api| Some((&**api, api.route(&head)?))) {
            Some(routed) => {
                plain_http::handle_for_admin(routed, &self.routes, lingering, connection, head, body)
            }
            None => self
                .handle(connection, http::Request::from_parts(head, body))
                .map(framing::into_plain)
                .boxed(),
        }
    }

    /// Handles a request that is neither for an HTTP API nor for an anonymous endpoint.
    fn handle(
        &self,
        connection: Arc<Connection>,
        request: http::Request<Incoming>,
    ) -> impl Future<Output = Response> + Send + use<> {
        let (mut head, body) = request.into_parts();
        if self.serves_pages()
            && let Some(current) = upgrade::current_path(head.uri.path())
        {
            head.uri = with_path(&head.uri, current);
        }
        let (path, peer) = (head.uri.path(), connection.peer());
        let respond = |page| Either::Left(Either::Left(ready(framing::from_plain(page_response(page)))));
        // A script can send any content type, but browsers use HTTP/2 only with TLS.
        let is_grpc = head.version == http::Version::HTTP_2 && has_grpc_type(&head.headers);
        if self.serves_pages()
            && !is_grpc
            && path != HEALTH_PAGE
            && let Err(error) = check_host(peer, &head)
        {
            return respond(denial_page(peer, &error));
        }
        if let Some(site) = self.pages.as_ref().and_then(|pages| pages.site_for(&head))
            && !peer.lacks_tls()
        {
            let activity = connection.start_call();
            let visitor = Visitor { connection, routes: self.routes.clone() };
            let response = site(visitor, http::Request::from_parts(head, body));
            return Either::Left(Either::Right(response.map(move |response| {
                drop(activity);
                framing::from_plain(response.map(|body| Body::new(http_body_util::Full::new(body))))
            })));
        }
        if let Some(pages) = &self.pages
            && head.method == http::Method::GET
        {
            let _activity = connection.start_call();
            return respond(self.page(pages, &connection, &head));
        }
        if peer.lacks_tls() && head.version < http::Version::HTTP_2 {
            return respond(text_page(400, TLS_REQUIRED));
        }
        // Without authentication, any web page could otherwise make an operator's browser call the admin methods.
        if self.pages.is_some() && !peer.is_checked() && head.headers.contains_key(http::header::ORIGIN) {
            return respond(text_page(403, "a browser may not make gRPC calls"));
        }
        let target = self.target(path);
        let (limits, permissions, is_audited, is_unary) = match &target {
            Target::Route(route) => (
                route.limits,
                route.permissions,
                route.is_audited(),
                matches!(route.handler, Handler::Unary(_)),
            ),
            // An admin listener has no budgets for the responses, so a tenant must not use its reflection.
            Target::Tonic(_) if self.serves_pages() && path.starts_with("/grpc.reflection.") => {
                (limits_without_route(path), &[Permission::Monitor][..], false, false)
            }
            Target::Tonic(_) | Target::Missing(_) => (limits_without_route(path), &[][..], false, false),
        };
        let lingering = self.lingering.clone().map(|lingering| (lingering, connection.clone()));
        let (body, responding) = RequestBody::new(body, lingering);
        let body = Exchange { target, body, responding };
        let request =
            Request::new(head, is_unary, Arrival { connection, limits, permissions, is_audited, body });
        let hold_back = layers::hold_back::<_, Response>(&request);
        let response = layers::stack(service_fn(start_target)).oneshot(request).or_else(hold_back);
        Either::Right(response.unwrap_or_else(framing::error_response))
    }

    fn page(&self, pages: &Pages, connection: &Connection, head: &http::request::Parts) -> Page {
        let path = head.uri.path();
        let find =
            |viewer: &Authentication| pages.find(path, viewer).unwrap_or_else(|| text_page(404, "not found"));
        if path == HEALTH_PAGE {
            return find(&Authentication::Anonymous);
        }
        let viewer = match check_page(connection, head) {
            Ok(viewer) => viewer,
            Err(error) => return denial_page(connection.peer(), &error),
        };
        let Some(slot) = self.page_slots.try_reserve(connection.owner(), 1) else {
            return text_page(429, "too many pages of this client are unread; retry later");
        };
        let page = find(&viewer);
        Page { body: counted(page.body, slot), ..page }
    }

    fn target(&self, path: &str) -> Target {
        match &self.reflection {
            _ if path.starts_with("/grpc.health.v1.") => Target::Tonic(self.health.clone()),
            Some((v1, _)) if path.starts_with("/grpc.reflection.v1.") => Target::Tonic(v1.clone()),
            Some((_, v1alpha)) if path.starts_with("/grpc.reflection.v1alpha.") => {
                Target::Tonic(v1alpha.clone())
            }
            _ => match self.routes.find(path) {
                Ok(route) => Target::Route(route),
                Err(error) => Target::Missing(self.name_right_port(path, error)),
            },
        }
    }

    /// Adds the right port to the `error` for a method that another kind of listener serves.
    fn name_right_port(&self, path: &str, error: Status) -> Status {
        let this = match (self.is_for_clients(), self.pages.is_some()) {
            (true, _) => "client",
            (_, true) => "admin",
            _ => "internal",
        };
        match port_of(path) {
            Some((right, number)) if right != this && error.code() == Code::Unimplemented => {
                status::not_stored(&Status::unimplemented(format!(
                    "{}, because this is the {this} port; use the {right} port, which is {number} by default",
                    error.message()
                )))
            }
            _ => error,
        }
    }
}

/// Returns `uri` with another path. It keeps the host name, which the listener checks.
fn with_path(uri: &http::Uri, path: &'static str) -> http::Uri {
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(http::uri::PathAndQuery::from_static(path));
    http::Uri::from_parts(parts).expect("a valid URI with a path stays valid with another")
}

/// Returns the limits of gRPC's standard services, and of methods that are not served.
fn limits_without_route(path: &str) -> Limits {
    match path {
        WATCH => Limits::POLL,
        _ if path.starts_with("/grpc.health.") => Limits::new(CallClass::HealthCheck, Backpressure::None),
        _ if path.starts_with("/grpc.reflection.") => Limits::new(CallClass::Reflection, Backpressure::None),
        _ => Limits::SHORT,
    }
}

/// Boxes the large future of [`call_target`], which each layer and hyper would otherwise copy.
fn start_target(request: Request<(InFlight, Exchange)>) -> BoxFuture<'static, Result<Response, Status>> {
    box_in_place(|| call_target(request))
}

/// The innermost service: reads the messages of a call that all layers have accepted, and runs its handler.
async fn call_target(request: Request<(InFlight, Exchange)>) -> Result<Response, Status> {
    let Request { head, deadline, trace, body: (in_flight, exchange), .. } = request;
    let Exchange { target, body, responding } = exchange;
    let reader = RequestReader::new(in_flight.call().clone(), &head, body);
    let route = match target {
        Target::Route(route) => route,
        Target::Tonic(service) => {
            let credential = in_flight.credential().clone();
            let response = Box::pin(call_tonic(service, in_flight, responding, head, reader)).await?;
            return Ok(framing::from_plain(end_when_invalidated(response, credential)));
        }
        Target::Missing(error) => return Err(error),
    };
    // A long poll must not keep its headers in memory.
    drop(head);
    let call = in_flight.call();
    let context = in_flight.context(deadline.unwrap_or_else(|| Instant::now() + NO_DEADLINE_TIMEOUT), trace);
    let messages = match &route.handler {
        Handler::Unary(handler) => {
            let (request, _reservation) = reader.unary().await?;
            call.set_target(|| route.target(&request));
            let response = in_flight.run(handler(context, request)).await?;
            futures::stream::iter([Ok(response)]).boxed()
        }
        Handler::Streaming(handler) => {
            let handled = |responder| {
                let stream = handler(context, reader.stream(), responder);
                if !in_flight.credential().can_expire() {
                    return stream;
                }
                let (call, credential) = (call.clone(), in_flight.credential().clone());
                Box::pin(async move {
                    call.finish(credential.while_valid(stream).await).map_err(|error| match error.code() {
                        Code::Unauthenticated => (call.limits().on_expiry)(error),
                        _ => error,
                    })
                })
            };
            let queue_max = if call.is_from_client() { CLIENT_STREAM_QUEUE_MAX } else { STREAM_QUEUE_MAX };
            ResponseStream::spawn(handled, deadline, queue_max, call.connection().process()).boxed()
        }
    };
    Ok(framing::response(in_flight, responding, messages))
}

/// Calls a service that tonic implements, with the same limits and decompression as our own methods.
async fn call_tonic(
    service: TonicService,
    in_flight: InFlight,
    responding: Responding,
    mut head: http::request::Parts,
    reader: RequestReader,
) -> Result<PlainResponse, Status> {
    head.headers.remove("grpc-encoding");
    let messages = if in_flight.call().is_anonymous() {
        let request = timeout(ANONYMOUS_REQUEST_TIMEOUT, reader.unary()).await;
        let (message, _) = request.map_err(|_| status::deadline_exceeded())??;
        futures::stream::iter([Ok(message)]).boxed()
    } else {
        reader.stream()
    };
    let frames = messages.and_then(|message| async move {
        if message.len() > TONIC_REQUEST_BYTES_MAX {
            let problem = format!("is too large: at most {TONIC_REQUEST_BYTES_MAX} bytes are allowed");
            return Err(status::invalid("request", problem));
        }
        let mut frame = MessageWriter::default();
        put_message(&mut frame, message);
        Ok(Frame::data(frame.finish().into_bytes()))
    });
    let Ok(response) =
        service.oneshot(http::Request::from_parts(head, Body::new(StreamBody::new(frames)))).await;
    Ok(response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            // Naming the guard makes the closure own it.
            let _responding = &responding;
            frame.map_data(|data| in_flight.call().meter().count(data))
        }))
    }))
}

/// Ends a streaming `response` with `UNAUTHENTICATED` when `credential` becomes invalid.
fn end_when_invalidated(response: PlainResponse, credential: Credential) -> PlainResponse {
    if !credential.can_expire() || response.body().is_end_stream() {
        return response;
    }
    let invalidated = Box::pin(async move { credential.invalidated().await });
    response.map(|body| {
        Body::new(StreamBody::new(futures::stream::unfold(Some((body, invalidated)), |state| async move {
            let (mut body, mut invalidated) = state?;
            tokio::select! {
                biased;
                error = &mut invalidated => Some((Ok(framing::trailers(error)), None)),
                frame = body.frame() => Some((frame?, Some((body, invalidated)))),
            }
        })))
    })
}

fn text_page(status: u16, text: &str) -> Page {
    Page { status, content_type: "text/plain; charset=utf-8", body: format!("{text}\n").into() }
}

fn denial_page(peer: &Peer, error: &Status) -> Page {
    let status = match error.code() {
        _ if peer.lacks_tls() => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::ResourceExhausted => 429,
        _ => 503,
    };
    text_page(status, error.message())
}

fn page_response(page: Page) -> PlainResponse {
    let mut response = http::Response::new(Body::new(http_body_util::Full::new(page.body)));
    *response.status_mut() =
        http::StatusCode::from_u16(page.status).unwrap_or(http::StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static(page.content_type));
    if page.status == http::StatusCode::UNAUTHORIZED {
        for challenge in
            [r#"Bearer realm="trunkline""#, r#"Basic realm="trunkline: enter a token as the password""#]
        {
            headers.append(http::header::WWW_AUTHENTICATE, http::HeaderValue::from_static(challenge));
        }
    }
    response
}

/// Returns the v1 and v1alpha reflection services, because clients still use both.
fn reflection(api: &'static [u8], gateways: &[&'static [u8]]) -> (TonicService, TonicService) {
    let builder = || {
        let own = Builder::configure().register_encoded_file_descriptor_set(api);
        gateways
            .iter()
            .fold(own, |builder, descriptors| builder.register_encoded_file_descriptor_set(descriptors))
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_file_descriptor_set(status::detail_descriptors())
    };
    let v1 = builder().build_v1().expect("the descriptors come from our own build");
    let v1alpha = builder().build_v1alpha().expect("the descriptors come from our own build");
    (BoxCloneSyncService::new(v1), BoxCloneSyncService::new(v1alpha))
}
