//! Protects the console from other web sites that are open in the same browser.

use axum::http::header::{self, HeaderName};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue};
use trunkline_api::Status;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                                       connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Rejects a request that another site may have caused. `is_secured` is true if it has come over TLS and needs a token.
/// The listener has already checked the host name.
pub(crate) fn check(head: &Parts, is_secured: bool) -> Result<(), Status> {
    let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
    let authority = head.uri.authority().cloned().or_else(|| header("host")?.parse::<Authority>().ok());
    let Some(authority) = authority else {
        return Err(Status::invalid_argument("the request has no valid Host header"));
    };
    // Scripts cannot set either header. Browsers send the first only to localhost and over TLS, and the second always.
    let is_same_origin = match header("sec-fetch-site") {
        Some(site) => site == "same-origin",
        None => {
            let scheme = if is_secured { "https" } else { "http" };
            header("origin").is_some_and(|origin| origin == format!("{scheme}://{authority}"))
        }
    };
    if !head.method.is_safe() && !is_same_origin {
        return Err(Status::permission_denied("the form was not sent from a page of this console"));
    }
    Ok(())
}

/// Adds the headers that every response has.
pub(crate) fn add_headers(headers: &mut HeaderMap) {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // With `no-referrer`, browsers would send `Origin: null` with the console's own forms.
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}
