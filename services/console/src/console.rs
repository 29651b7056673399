//! The path of a request: the checks, the sign-in, the limits, the handler, and the frame around its page.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::DefaultBodyLimit;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, Request};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get};
use axum::{BoxError, Router};
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::timeout;
use tower::ServiceExt as _;
use trunkline_api::Status;
use trunkline_client::Endpoints;
use trunkline_rpc::budget::counted;
use trunkline_rpc::{Budget, Process, Reservation};

use crate::backend::{Backend, IdentityProvider};
use crate::layout::{self, Page};
use crate::options::Options;
use crate::session::Shared;
use crate::sign_in::{self, Browser};
use crate::sso::SingleSignOn;
use crate::{guard, pages};

/// Requests of signed-in users that are in flight, or whose responses are not sent yet. One principal may have three
/// quarters of what the others leave.
pub(crate) const REQUESTS_MAX: usize = 32;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const FORM_BYTES_MAX: usize = 256 << 10;
/// The payloads that are being downloaded, which principals share like [`REQUESTS_MAX`].
const DOWNLOAD_BYTES_MAX: usize = 256 << 20;
/// The limit for callers that have not signed in.
const SIGN_IN_FORM_BYTES_MAX: usize = 16 << 10;

/// The web console of one admin listener. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Console {
    shared: Arc<Shared>,
    /// The routes that need no sign-in.
    public: Router,
    pages: Router,
    requests: Budget,
}

impl Console {
    /// Creates the console of a process in `datacenter`. It does no work between requests. It offers single sign-on if
    /// there is a `provider` and `options` has a client ID.
    ///
    /// # Errors
    /// Fails like [`Options::validate`].
    pub fn new(
        options: &Options,
        datacenter: &str,
        process: Process,
        provider: Option<Arc<dyn IdentityProvider>>,
    ) -> Result<Self, String> {
        options.validate()?;
        let endpoints = options.parse_endpoints()?.and_then(|endpoints| {
            let mut own_first: Vec<_> = endpoints.iter().cloned().collect();
            own_first.sort_by_key(|endpoint| endpoint.datacenter != datacenter);
            Endpoints::new(own_first).ok()
        });
        let public = Router::new()
            .route("/assets/console.css", asset("text/css", include_str!("../assets/console.css")))
            .route("/assets/console.js", asset("text/javascript", include_str!("../assets/console.js")))
            .route("/assets/icon.svg", asset("image/svg+xml", include_str!("../assets/icon.svg")))
            .merge(sign_in::router());
        let sso = provider.zip(options.sso_client_id.clone()).map(|(provider, client_id)| SingleSignOn {
            provider,
            client_id,
            scope: options.sso_scopes.join(" "),
        });
        let (downloads, session_lifetime_ms) =
            (Budget::new(DOWNLOAD_BYTES_MAX), options.session_lifetime.as_secs() * 1_000);
        Ok(Self {
            shared: Arc::new(Shared { endpoints, process, downloads, session_lifetime_ms, sso }),
            public: public.layer(DefaultBodyLimit::max(SIGN_IN_FORM_BYTES_MAX)),
            pages: pages::router().layer(DefaultBodyLimit::max(FORM_BYTES_MAX)),
            requests: Budget::new(REQUESTS_MAX),
        })
    }

    /// Answers a request that has arrived on the connection of `backend`. Failures become error pages.
    pub fn handle<B>(&self, backend: impl Backend, request: Request<B>) -> BoxFuture<'static, Response<Bytes>>
    where
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        let is_head = request.method() == Method::HEAD;
        let response = self.clone().respond(Arc::new(backend), request.map(Body::new));
        Box::pin(async move { response.await.map(|body| if is_head { Bytes::new() } else { body }) })
    }

    async fn respond(self, backend: Arc<dyn Backend>, request: Request<Body>) -> Response<Bytes> {
        let (mut head, body) = request.into_parts();
        if let Err(error) = guard::check(&head, backend.needs_token()) {
            return finish(Page::from(error).into_response(), None, None).await;
        }
        let browser = Browser { backend, shared: self.shared };
        let path = head.uri.path();
        if path.starts_with("/assets/") || path.starts_with("/session/") {
            head.extensions.insert(browser);
            return finish(route(self.public, Request::from_parts(head, body)).await, None, None).await;
        }
        let (cookies, session) = browser.resume(&head).await;
        let session = match session {
            Ok(session) => session,
            Err(page) => return finish((cookies, page).into_response(), None, None).await,
        };
        let principal = session.principal().map(str::to_owned);
        let permit = self.requests.try_reserve(session.budget_owner(), 1);
        let response = if permit.is_some() {
            head.extensions.insert(session);
            route(self.pages, Request::from_parts(head, body)).await
        } else {
            let message = "the console is serving too many other requests; try again";
            Page::from(Status::resource_exhausted(message)).into_response()
        };
        finish((cookies, response).into_response(), principal.as_deref(), permit).await
    }
}

fn asset(content_type: &'static str, text: &'static str) -> MethodRouter {
    get(move || ready(([(CONTENT_TYPE, content_type)], text)))
}

async fn route(router: Router, request: Request<Body>) -> Response {
    let Ok(Ok(response)) = timeout(REQUEST_TIMEOUT, router.oneshot(request)).await else {
        let message = "the request took more than a minute; if it was a change, check whether it took effect";
        return Page::from(Status::deadline_exceeded(message)).into_response();
    };
    response
}

/// Puts the frame around a page, and turns a rejection of axum into a page. `permit` lasts until the body has been sent.
async fn finish(response: Response, principal: Option<&str>, permit: Option<Reservation>) -> Response<Bytes> {
    let (mut head, body) = response.into_parts();
    let mut body = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let rejection =
        || head.status.is_client_error().then(|| Page::error(head.status, &String::from_utf8_lossy(&body)));
    if let Some(page) = head.extensions.remove::<Page>().or_else(rejection) {
        body = layout::frame(&page, principal).into_string().into();
        head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    }
    head.headers.remove(CONTENT_LENGTH);
    guard::add_headers(&mut head.headers);
    Response::from_parts(head, counted(body, permit))
}
