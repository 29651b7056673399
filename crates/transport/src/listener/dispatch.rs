//! Admits each request of a listener and routes it to a page, health, reflection or a method.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use tonic::body::Body;
use tonic_reflection::server::Builder;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;
use trunkline_ports::Process;
use trunkline_wire::status;

use crate::framing::{self, RequestReader};
use crate::hosting::{self, Routes};
use crate::listener::connections::{AcceptedConnection, InFlight};
use crate::listener::health::Health;
use crate::listener::{ListenerKind, Pages};

type Response = http::Response<Body>;
type TonicService = BoxCloneSyncService<http::Request<Body>, Response, Infallible>;

/// The largest request of the health and reflection services. Their errors repeat parts of it.
const TONIC_REQUEST_BYTES_MAX: usize = 1_024;

/// Routes every request of one listener.
pub(super) struct RequestDispatcher {
    process: Process,
    pages: Option<Pages>,
    health: TonicService,
    reflection: Option<(TonicService, TonicService)>,
    routes: Routes,
}

impl RequestDispatcher {
    pub(super) fn new(
        kind: ListenerKind,
        routes: Routes,
        healthy: Arc<dyn Fn() -> bool + Send + Sync>,
        process: Process,
    ) -> Self {
        let health = BoxCloneSyncService::new(Health::new(routes.clone(), healthy).into_service());
        let (pages, reflection) = match kind {
            ListenerKind::Internal => (None, None),
            ListenerKind::Clients(_) => (None, Some(reflection())),
            ListenerKind::Admin(pages) => (Some(pages), None),
        };
        Self { process, pages, health, reflection, routes }
    }

    pub(super) fn process(&self) -> &Process {
        &self.process
    }

    pub(super) fn is_for_clients(&self) -> bool {
        self.reflection.is_some()
    }

    pub(super) fn serves_http1(&self) -> bool {
        self.pages.is_some()
    }

    pub(super) async fn handle(
        &self,
        connection: Arc<AcceptedConnection>,
        request: http::Request<Incoming>,
    ) -> Response {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let (mut in_flight, finished) = InFlight::start(connection, path);
        if let Some(pages) = &self.pages
            && head.method == http::Method::GET
        {
            return page(pages, path);
        }
        let reader = RequestReader::new(in_flight.call.clone(), &head, body, finished);
        if let Err(rejection) = in_flight.admit(path) {
            return framing::error_response(rejection);
        }
        let service = match &self.reflection {
            _ if path.starts_with("/grpc.health.v1.") => &self.health,
            Some((v1, _)) if path.starts_with("/grpc.reflection.v1.") => v1,
            Some((_, v1alpha)) if path.starts_with("/grpc.reflection.v1alpha.") => v1alpha,
            _ => {
                let response = hosting::handle_request(&self.routes, in_flight, head, reader).await;
                return response.unwrap_or_else(framing::error_response);
            }
        };
        Box::pin(call_tonic(service.clone(), in_flight, head, reader)).await
    }
}

/// Calls a service that tonic implements, with the same limits and decompression as our own methods.
async fn call_tonic(
    service: TonicService,
    in_flight: InFlight,
    mut head: http::request::Parts,
    reader: RequestReader,
) -> Response {
    head.headers.remove("grpc-encoding");
    let frames = reader.stream().and_then(|message| async move {
        if message.len() > TONIC_REQUEST_BYTES_MAX {
            let problem = format!("is too large: at most {TONIC_REQUEST_BYTES_MAX} bytes are allowed");
            return Err(status::invalid("request", problem));
        }
        let mut frame = Vec::new();
        framing::put_message(&mut frame, &message);
        Ok(Frame::data(Bytes::from(frame)))
    });
    let Ok(response) =
        service.oneshot(http::Request::from_parts(head, Body::new(StreamBody::new(frames)))).await;
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            // Naming the whole guard makes the closure own it.
            let in_flight = &in_flight;
            frame.map_data(|data| in_flight.call.count_response(data))
        }))
    })
}

fn page(pages: &Pages, path: &str) -> Response {
    let (status, content_type, body) = match (pages.0)(path) {
        Some(page) => (page.status, page.content_type, page.body),
        None => (404, "text/plain; charset=utf-8", "not found\n".into()),
    };
    let mut response = http::Response::new(Body::new(http_body_util::Full::new(body)));
    *response.status_mut() =
        http::StatusCode::from_u16(status).unwrap_or(http::StatusCode::INTERNAL_SERVER_ERROR);
    let content_type = http::HeaderValue::from_static(content_type);
    response.headers_mut().insert(http::header::CONTENT_TYPE, content_type);
    response
}

/// Returns the v1 and v1alpha reflection services, because clients still use both.
fn reflection() -> (TonicService, TonicService) {
    let builder = || {
        Builder::configure()
            .register_encoded_file_descriptor_set(trunkline_wire::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_file_descriptor_set(status::detail_descriptors())
    };
    let v1 = builder().build_v1().expect("the descriptors come from our own build");
    let v1alpha = builder().build_v1alpha().expect("the descriptors come from our own build");
    (BoxCloneSyncService::new(v1), BoxCloneSyncService::new(v1alpha))
}
