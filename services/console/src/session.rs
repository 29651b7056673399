//! Signing in and out, and the calls of a signed-in user. The cookie holds the token, so the server stores no sessions.

use std::sync::Arc;
use std::time::Duration;

use axum::http::header::{COOKIE, SET_COOKIE, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::{Extension, Form};
use maud::html;
use serde::Deserialize;
use trunkline_api::method::Unary;
use trunkline_api::{Code, Message, Status};
use trunkline_client::{Client, Endpoints};
use trunkline_rpc::{Budget, Process, Reservation};
use trunkline_types::hash64;

use crate::backend::Backend;
use crate::layout::{Page, Section, Tone, notice};

/// Because of the prefix, browsers accept this cookie only over TLS and from this exact host.
const COOKIE_NAME: &str = "__Host-trunkline-token";
const COOKIE_ATTRIBUTES: &str = "Path=/; Secure; HttpOnly; SameSite=Strict";
/// Browsers drop a cookie of more than 4,096 bytes.
const TOKEN_BYTES_MAX: usize = 4_000;
/// The time limit of a call to the public API, including its retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that all sessions of a console share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) endpoints: Option<Endpoints>,
    pub(crate) process: Process,
    /// The bytes of the payloads that are being downloaded.
    pub(crate) downloads: Budget,
}

/// The user of one request, who has signed in or does not need to.
#[derive(Clone)]
pub(crate) struct Session {
    backend: Arc<dyn Backend>,
    shared: Arc<Shared>,
    token: Option<String>,
    principal: Option<String>,
}

impl Session {
    /// Verifies the request's cookie. The error is the sign-in page, or the reason why no token can be verified now.
    pub(crate) fn resume(
        head: &Parts,
        backend: Arc<dyn Backend>,
        shared: Arc<Shared>,
    ) -> Result<Self, Box<Response>> {
        if !backend.needs_token() {
            return Ok(Self { backend, shared, token: None, principal: None });
        }
        let target = head.uri.path_and_query().filter(|_| head.method == Method::GET);
        let next = target.map_or("/", |target| target.as_str());
        let Some(token) = cookie(head) else { return Err(Box::new(sign_in_page(next, None))) };
        match backend.authenticate(token) {
            Ok(name) => Ok(Self { backend, shared, token: Some(token.to_owned()), principal: Some(name) }),
            Err(error) if matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied) => {
                let page = sign_in_page(next, Some(error.message()));
                Err(Box::new(([(SET_COOKIE, expired_cookie())], page).into_response()))
            }
            Err(error) => Err(Box::new(Page::from(error).into_response())),
        }
    }

    /// Returns the user's name, or `None` if the cluster has no authentication.
    pub(crate) fn principal(&self) -> Option<&str> {
        self.principal.as_deref()
    }

    /// Returns a client of the public API that has the user's token. A long wait for a quota is an error, so that the page
    /// can show the reason.
    pub(crate) fn client(&self) -> Result<Client, Status> {
        self.new_client(false)
    }

    /// Like [`Self::client`], for a change that takes many calls and would stop halfway if a quota rejected one.
    pub(crate) fn waiting_client(&self) -> Result<Client, Status> {
        self.new_client(true)
    }

    fn new_client(&self, wait_for_quota: bool) -> Result<Client, Status> {
        let Some(endpoints) = &self.shared.endpoints else {
            return Err(Status::unavailable(
                "this process does not know the client addresses of the cluster; set `console.endpoints`, or open the \
                 console of a process that runs the push and pop roles",
            ));
        };
        let options = trunkline_client::Options {
            deadline: CALL_TIMEOUT,
            prefer_configured_order: true,
            wait_for_quota,
            ..trunkline_client::Options::default()
        };
        let network = self.backend.network(self.token.as_deref())?;
        Ok(Client::with_network(network, self.shared.process.clone(), endpoints, options))
    }

    /// Calls the admin API with the user's token.
    pub(crate) async fn admin<Q: Message, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        let request = request.encode_to_vec().into();
        let response = self.backend.call_admin(self.token.as_deref(), method.path(), request).await?;
        A::decode(response).map_err(|error| Status::internal(format!("malformed response: {error}")))
    }

    /// Returns the ID under which the user has a share of a [`Budget`].
    pub(crate) fn budget_owner(&self) -> u64 {
        hash64(self.principal().unwrap_or_default().as_bytes())
    }

    /// Reserves the memory for a payload of `bytes`.
    pub(crate) fn reserve_download(&self, bytes: u64) -> Result<Reservation, Status> {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let reservation = self.shared.downloads.try_reserve(self.budget_owner(), bytes);
        reservation.ok_or_else(|| {
            Status::resource_exhausted("the console is serving too many other downloads; try again")
        })
    }

    /// Returns the milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.shared.process.wall_clock_ms()
    }
}

fn cookie(head: &Parts) -> Option<&str> {
    let headers = head.headers.get_all(COOKIE).iter().filter_map(|header| header.to_str().ok());
    let mut cookies = headers.flat_map(|header| header.split(';'));
    cookies.find_map(|cookie| cookie.trim().strip_prefix(COOKIE_NAME)?.strip_prefix('='))
}

fn expired_cookie() -> String {
    format!("{COOKIE_NAME}=; {COOKIE_ATTRIBUTES}; Max-Age=0")
}

#[derive(Deserialize)]
pub(crate) struct SignIn {
    token: String,
    /// The page to show afterward.
    #[serde(default)]
    next: String,
}

pub(crate) async fn sign_in(
    Extension(backend): Extension<Arc<dyn Backend>>,
    Form(form): Form<SignIn>,
) -> Response {
    // Browsers read `//host` and `/\host` as the address of another site.
    let is_local = form.next.starts_with('/')
        && !form.next.starts_with("//")
        && form.next.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    let next = if is_local { form.next.as_str() } else { "/" };
    if !backend.needs_token() {
        return Redirect::to(next).into_response();
    }
    let token = form.token.trim();
    if token.len() > TOKEN_BYTES_MAX {
        return sign_in_page(next, Some("the token must have at most 4,000 bytes to fit into a cookie"));
    }
    if !token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
        return sign_in_page(next, Some("this is not a token; paste only the text that starts with `ey`"));
    }
    match backend.authenticate(token) {
        Ok(_) => {
            let cookie = format!("{COOKIE_NAME}={token}; {COOKIE_ATTRIBUTES}");
            ([(SET_COOKIE, cookie)], Redirect::to(next)).into_response()
        }
        Err(error) => sign_in_page(next, Some(error.message())),
    }
}

pub(crate) async fn sign_out() -> Response {
    ([(SET_COOKIE, expired_cookie())], Redirect::to("/")).into_response()
}

fn sign_in_page(next: &str, problem: Option<&str>) -> Response {
    let body = html! {
        div.narrow.stack {
            @if let Some(problem) = problem { (notice(Tone::Bad, "Error", "The token was rejected", problem, None)) }
            section.card {
                header { h1 { "Sign in" } }
                form.fields method="post" action="/session/sign-in" {
                    input type="hidden" name="next" value=(next);
                    label {
                        "Token"
                        textarea name="token" rows="5" required autofocus autocomplete="off" spellcheck="false" {}
                    }
                    p.muted {
                        "Paste the contents of " code { "admin.token" } ", or a token from "
                        code { "trunkline token create" } " or your identity provider. You can do only what the token allows."
                    }
                    button.primary { "Sign in" }
                }
            }
        }
    };
    let page = Page::new(Section::SignIn, "Sign in", body).with_status(StatusCode::UNAUTHORIZED);
    ([(WWW_AUTHENTICATE, "Cookie")], page).into_response()
}
