//! The start, renewal and end of a session.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Query;
use axum::http::header::{ORIGIN, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{AppendHeaders, IntoResponse as _, Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use maud::html;
use serde::Deserialize;
use trunkline_api::{Code, Status};

use crate::backend::Backend;
use crate::cookies::{PendingSignIn, SessionCookie, SetCookies, Tokens};
use crate::layout::{Page, Section, Tone, http_status, notice};
use crate::session::{Session, Shared};
use crate::sso::{self, SingleSignOn};

/// The path to which the identity provider sends the browser back.
const CALLBACK_PATH: &str = "/session/callback";
/// An access token is renewed this long before it expires, so that it outlasts the longest request.
const RENEWAL_MARGIN: Duration = Duration::from_mins(1);
/// The longest address to which a sign-in returns. It must fit into a cookie when it is URL-encoded.
const NEXT_BYTES_MAX: usize = 1_024;

/// Returns the routes below `/session/`. Their requests need a [`Browser`] as an extension.
pub(crate) fn router() -> Router {
    Router::new()
        .route("/session/sign-in", post(sign_in_with_token))
        .route("/session/sso", post(leave_for_provider))
        .route(CALLBACK_PATH, get(return_from_provider))
        .route("/session/sign-out", post(sign_out))
}

/// The sender of a request, who may not have signed in.
#[derive(Clone)]
pub(crate) struct Browser {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) shared: Arc<Shared>,
}

impl Browser {
    /// Returns the cookies that the response must set, and the session of the request or else the sign-in page.
    pub(crate) async fn resume(self, head: &Parts) -> (SetCookies, Result<Session, Response>) {
        let mut cookies = AppendHeaders(Vec::new());
        if !self.backend.needs_token() {
            return (cookies, Ok(Session::new(self.backend, self.shared, None, None)));
        }
        let target = head.uri.path_and_query().filter(|_| head.method == Method::GET);
        let next = target.map_or("/", |target| target.as_str());
        let Some(mut session) = SessionCookie::read(&head.headers) else {
            return (cookies, Err(self.sign_in_page(next, None)));
        };
        let verified = self.verify(&mut session, &mut cookies).await;
        match verified {
            Ok(principal) => {
                let token = session.tokens.access;
                (cookies, Ok(Session::new(self.backend, self.shared, Some(token), Some(principal))))
            }
            Err(error) if is_final(&error) => {
                (SessionCookie::delete(), Err(self.sign_in_page(next, Some(&error))))
            }
            // The session may work again. Meanwhile, a user whose provider is down can paste a token.
            Err(error) => (cookies, Err(self.sign_in_page(next, Some(&error)))),
        }
    }

    /// Returns the principal of `session`. Renews its tokens if they expire soon, and then sets `cookies`.
    async fn verify(&self, session: &mut SessionCookie, cookies: &mut SetCookies) -> Result<String, Status> {
        let now_ms = self.shared.process.wall_clock_ms();
        if now_ms >= session.ends_at_ms {
            return Err(Status::unauthenticated("the session has expired; sign in again"));
        }
        let time_left = sso::time_left(&session.tokens.access, now_ms).filter(|left| *left < RENEWAL_MARGIN);
        let (Some(sso), Some(refresh), Some(time_left)) =
            (&self.shared.sso, &session.tokens.refresh, time_left)
        else {
            return self.backend.authenticate(&session.tokens.access);
        };
        // A token that is rejected before it expires has been revoked, or its session has ended. It must not be replaced.
        let principal = if time_left.as_secs() > 0 {
            Some(self.backend.authenticate(&session.tokens.access)?)
        } else {
            None
        };
        let renewed = sso.renew(refresh).await;
        match renewed {
            Ok(tokens) => session.tokens = tokens,
            // The provider may be down, or another tab may just have used the refresh token.
            Err(error) => return principal.ok_or(error),
        }
        *cookies = session.write(now_ms)?;
        self.backend.authenticate(&session.tokens.access)
    }

    /// Signs the holder of `tokens` in. Every way of signing in ends here.
    fn start_session(&self, tokens: Tokens) -> Result<SetCookies, Status> {
        let now_ms = self.shared.process.wall_clock_ms();
        let session = SessionCookie { tokens, ends_at_ms: now_ms + self.shared.session_lifetime_ms };
        let cookies = session.write(now_ms)?;
        self.backend.authenticate(&session.tokens.access)?;
        Ok(cookies)
    }

    fn sso(&self) -> Result<&SingleSignOn, Page> {
        let sso = self.shared.sso.as_ref().filter(|_| self.backend.needs_token());
        sso.ok_or_else(|| {
            Page::error(
                StatusCode::NOT_FOUND,
                "single sign-on needs TLS and the setting `console.sso-client-id`",
            )
        })
    }

    /// Returns 256 random bits as text.
    fn secret(&self) -> String {
        [(); 4].map(|()| format!("{:016x}", self.shared.process.random())).concat()
    }

    fn sign_in_page(&self, next: &str, problem: Option<&Status>) -> Response {
        let provider = self.shared.sso.as_ref().map(|sso| sso.provider.name());
        let status = problem.filter(|error| !is_final(error)).map_or(StatusCode::UNAUTHORIZED, http_status);
        let problem = problem.map(|error| {
            let (tone, label, title) = match error.code() {
                Code::PermissionDenied => (Tone::Neutral, "No access", "Ask an administrator for a grant"),
                Code::Unauthenticated => (Tone::Bad, "Error", "You are not signed in"),
                _ => (Tone::Bad, "Error", "The request failed"),
            };
            notice(tone, label, title, error.message(), None)
        });
        let body = html! {
            div.narrow.stack {
                @if let Some(problem) = problem { (problem) }
                section.card {
                    header { h1 { "Sign in" } }
                    @if let Some(provider) = provider {
                        form.fields method="post" action="/session/sso" {
                            input type="hidden" name="next" value=(next);
                            button.primary autofocus { "Sign in with " (provider) }
                        }
                    }
                    form.fields method="post" action="/session/sign-in" {
                        input type="hidden" name="next" value=(next);
                        label {
                            "Token"
                            textarea name="token" rows="5" required autofocus[provider.is_none()] autocomplete="off" spellcheck="false" {}
                        }
                        p.muted {
                            "Paste the contents of " code { "admin.token" } ", or a token from "
                            code { "trunkline token create" } " or your identity provider. You can do only what the token allows."
                        }
                        button.primary[provider.is_none()] { "Sign in" }
                    }
                }
            }
        };
        let page = Page::new(Section::SignIn, "Sign in", body).with_status(status);
        ([(WWW_AUTHENTICATE, "Cookie")], page).into_response()
    }
}

/// Returns whether `error` rejects the user, so that a retry with the same tokens is useless.
fn is_final(error: &Status) -> bool {
    matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied)
}

/// Returns `next` if it is a page of the console, and otherwise the overview.
fn local_page(next: &str) -> &str {
    // Browsers read `//host` and `/\host` as the address of another site.
    let is_local = next.starts_with('/')
        && !next.starts_with("//")
        && next.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    if is_local && next.len() <= NEXT_BYTES_MAX { next } else { "/" }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SignInForm {
    /// Empty for single sign-on.
    token: String,
    /// The page to show afterward.
    next: String,
}

async fn sign_in_with_token(
    Extension(browser): Extension<Browser>,
    Form(form): Form<SignInForm>,
) -> Response {
    let (token, next) = (form.token.trim(), local_page(&form.next));
    if !browser.backend.needs_token() {
        return Redirect::to(next).into_response();
    }
    let started = if token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
        browser.start_session(Tokens { access: token.to_owned(), refresh: None })
    } else {
        Err(Status::unauthenticated("this is not a token; paste only the text that starts with `ey`"))
    };
    match started {
        Ok(cookies) => (cookies, Redirect::to(next)).into_response(),
        Err(error) => browser.sign_in_page(next, Some(&error)),
    }
}

async fn leave_for_provider(
    Extension(browser): Extension<Browser>,
    headers: HeaderMap,
    Form(form): Form<SignInForm>,
) -> Result<Response, Page> {
    let sso = browser.sso()?;
    // This is the console's address as the browser knows it, also behind a proxy. The provider accepts only registered ones.
    let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
    let origin = origin.ok_or_else(|| Status::invalid_argument("the request has no Origin header"))?;
    let pending = PendingSignIn {
        state: browser.secret(),
        verifier: browser.secret(),
        redirect_uri: format!("{origin}{CALLBACK_PATH}"),
        next: local_page(&form.next).to_owned(),
    };
    let url =
        sso.authorization_url(&pending, Duration::from_millis(browser.shared.session_lifetime_ms)).await;
    Ok(match url {
        // The content security policy forbids a form's redirect to another site.
        Ok(url) => (pending.write(), Page::forward(&url)).into_response(),
        Err(error) => browser.sign_in_page(&pending.next, Some(&error)),
    })
}

/// The provider's response to a sign-in (RFC 6749, section 4.1.2).
#[derive(Default, Deserialize)]
#[serde(default)]
struct Callback {
    state: String,
    code: String,
    error: Option<String>,
    error_description: Option<String>,
}

async fn return_from_provider(
    Extension(browser): Extension<Browser>,
    headers: HeaderMap,
    Query(callback): Query<Callback>,
) -> Result<Response, Page> {
    let sso = browser.sso()?;
    // Any site can send the browser here, so nothing else in the query is used or shown unless the state matches.
    let Some(pending) = PendingSignIn::read(&headers).filter(|pending| pending.state == callback.state)
    else {
        let error =
            Status::unauthenticated("this sign-in has expired, or was started elsewhere; sign in again");
        return Ok(browser.sign_in_page("/", Some(&error)));
    };
    let tokens = match &callback.error {
        Some(error) => Err(sso.rejection(error, callback.error_description.as_deref())),
        None => sso.redeem(&pending, &callback.code).await,
    };
    let next = local_page(&pending.next);
    let response = match tokens.and_then(|tokens| browser.start_session(tokens)) {
        // A redirect would continue the provider's navigation, with which the browser sends no strict cookie.
        Ok(cookies) => (cookies, Page::forward(next)).into_response(),
        Err(error) => browser.sign_in_page(next, Some(&error)),
    };
    Ok((PendingSignIn::delete(), response).into_response())
}

async fn sign_out(Extension(browser): Extension<Browser>, headers: HeaderMap) -> Response {
    let refresh = SessionCookie::read(&headers).and_then(|session| session.tokens.refresh);
    if let (Some(sso), Some(refresh)) = (&browser.shared.sso, &refresh)
        && let Err(error) = sso.revoke(refresh).await
    {
        let error = Status::unavailable(format!(
            "the refresh token could not be revoked, because {}",
            error.message()
        ));
        return (SessionCookie::delete(), browser.sign_in_page("/", Some(&error))).into_response();
    }
    (SessionCookie::delete(), Redirect::to("/")).into_response()
}
