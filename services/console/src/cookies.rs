//! The state that the browser keeps, so that any process behind the console's address can serve its next request.
//!
//! The cookies are not signed, because they prove nothing by themselves: each request verifies the token in them. Because
//! of the prefix `__Host-`, browsers accept them only over TLS and from this exact host.

use std::time::Duration;

use axum::http::header::{COOKIE, SET_COOKIE};
use axum::http::{HeaderMap, HeaderName};
use axum::response::AppendHeaders;
use trunkline_api::Status;

use crate::urls::encode_form;

/// The parts of a session. They fit into the 32 KiB that a listener allows for the headers of a request.
const SESSION: [&str; 6] = [
    "__Host-trunkline-session",
    "__Host-trunkline-session-2",
    "__Host-trunkline-session-3",
    "__Host-trunkline-session-4",
    "__Host-trunkline-session-5",
    "__Host-trunkline-session-6",
];
/// Browsers drop a cookie of more than 4,096 bytes.
const PART_BYTES_MAX: usize = 4_000;
const SIGN_IN: &str = "__Host-trunkline-sign-in";
/// The time that a user has to sign in at the identity provider.
const SIGN_IN_LIFETIME: Duration = Duration::from_mins(15);

/// The `Set-Cookie` headers of a response.
pub(crate) type SetCookies = AppendHeaders<Vec<(HeaderName, String)>>;

/// The tokens of a user.
pub(crate) struct Tokens {
    pub(crate) access: String,
    /// The token with which the identity provider renews `access`.
    pub(crate) refresh: Option<String>,
}

/// The session of a user who has signed in.
pub(crate) struct SessionCookie {
    pub(crate) tokens: Tokens,
    /// In milliseconds since the Unix epoch. A renewal of the tokens does not change it. The browser could, so the
    /// verifier of tokens also enforces the lifetime of a single sign-on.
    pub(crate) ends_at_ms: u64,
}

impl SessionCookie {
    pub(crate) fn read(headers: &HeaderMap) -> Option<Self> {
        let value: String = SESSION.iter().map_while(|name| find(headers, name)).collect();
        let tokens = Tokens { access: field(&value, "access")?, refresh: field(&value, "refresh") };
        Some(Self { tokens, ends_at_ms: field(&value, "ends")?.parse().ok()? })
    }

    /// Returns the headers that store the session until it ends. Fails if the tokens are too large.
    pub(crate) fn write(&self, now_ms: u64) -> Result<SetCookies, Status> {
        let value = encode_form(&[
            ("ends", &self.ends_at_ms.to_string()),
            ("access", &self.tokens.access),
            ("refresh", self.tokens.refresh.as_deref().unwrap_or_default()),
        ]);
        let (bytes, bytes_max) = (value.len(), SESSION.len() * PART_BYTES_MAX);
        if bytes > bytes_max {
            return Err(Status::unauthenticated(format!(
                "the tokens need {bytes} bytes of cookies, and the limit is {bytes_max}; put fewer claims into them"
            )));
        }
        Ok(session_parts(&value, Duration::from_millis(self.ends_at_ms.saturating_sub(now_ms))))
    }

    pub(crate) fn delete() -> SetCookies {
        session_parts("", Duration::ZERO)
    }
}

/// Splits `value`, which is ASCII, into cookies. The unused ones are deleted, because an earlier session may have had more.
fn session_parts(mut value: &str, lifetime: Duration) -> SetCookies {
    let mut headers = Vec::new();
    for name in SESSION {
        let (part, rest) = value.split_at(value.len().min(PART_BYTES_MAX));
        headers.push(set(name, part, "Strict", if part.is_empty() { Duration::ZERO } else { lifetime }));
        value = rest;
    }
    AppendHeaders(headers)
}

/// A sign-in for which the browser has left for the identity provider.
pub(crate) struct PendingSignIn {
    /// The random value that the provider must return. It proves that this browser has started the sign-in.
    pub(crate) state: String,
    /// The secret of PKCE (RFC 7636), without which the provider's code is worthless.
    pub(crate) verifier: String,
    pub(crate) redirect_uri: String,
    /// The page to show afterward.
    pub(crate) next: String,
}

impl PendingSignIn {
    pub(crate) fn read(headers: &HeaderMap) -> Option<Self> {
        let value = find(headers, SIGN_IN)?;
        Some(Self {
            state: field(value, "state")?,
            verifier: field(value, "verifier")?,
            redirect_uri: field(value, "redirect")?,
            next: field(value, "next")?,
        })
    }

    pub(crate) fn write(&self) -> SetCookies {
        let value = encode_form(&[
            ("state", &self.state),
            ("verifier", &self.verifier),
            ("redirect", &self.redirect_uri),
            ("next", &self.next),
        ]);
        // The browser returns from another site, so it would not send a strict cookie.
        AppendHeaders(vec![set(SIGN_IN, &value, "Lax", SIGN_IN_LIFETIME)])
    }

    pub(crate) fn delete() -> SetCookies {
        AppendHeaders(vec![set(SIGN_IN, "", "Lax", Duration::ZERO)])
    }
}

fn set(name: &str, value: &str, same_site: &str, lifetime: Duration) -> (HeaderName, String) {
    let seconds = lifetime.as_secs();
    (SET_COOKIE, format!("{name}={value}; Path=/; Secure; HttpOnly; SameSite={same_site}; Max-Age={seconds}"))
}

fn find<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // Another application on this host may have set a cookie that is not text.
    let cookies =
        headers.get_all(COOKIE).iter().flat_map(|header| header.as_bytes().split(|byte| *byte == b';'));
    let mut cookies = cookies.filter_map(|cookie| str::from_utf8(cookie).ok());
    cookies.find_map(|cookie| cookie.trim().strip_prefix(name)?.strip_prefix('='))
}

fn field(form: &str, name: &str) -> Option<String> {
    form_urlencoded::parse(form.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}
