//! The credential and the client address in the headers of an HTTP request.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use trunkline_api::{Status, status};

use super::health::is_health_method;
use crate::admission::{Credential, METRICS_PAGE, Peer, Presented};

pub(super) fn has_grpc_type(head: &Parts) -> bool {
    head.headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the last address in `x-forwarded-for`.
pub(super) fn forwarded_for(head: &Parts) -> Option<IpAddr> {
    let list = head.headers.get_all("x-forwarded-for").iter().next_back()?;
    list.to_str().ok()?.rsplit(',').next()?.trim().parse().ok()
}

pub(super) fn presented(head: &Parts) -> Presented<'_> {
    head.headers.get(AUTHORIZATION).map_or(Presented::Nothing, |value| Presented::Header(value.as_bytes()))
}

/// Returns the credential of a gRPC or REST call. See [`Peer::authenticate`].
pub(super) fn authenticate_call(peer: &Peer, head: &Parts) -> Result<Credential, Status> {
    if is_health_method(head.uri.path()) {
        return Ok(peer.health_credential());
    }
    let credential = peer.authenticate(presented(head))?;
    // A browser presents its certificate also for a request that another site has made. Such a request cannot have
    // this content type, because the listener grants no CORS preflight.
    if credential.is_certificate() && !has_grpc_type(head) {
        return Err(status::unauthenticated(
            "a certificate authenticates only calls with the content type application/grpc; send a token instead",
        ));
    }
    Ok(credential)
}

/// Checks that `peer` may see the page that `head` requests, and records a denial.
///
/// Browsers cannot send a bearer token, so a page also accepts the token as the password of HTTP Basic
/// authentication (RFC 7617).
pub(super) fn check_page(peer: &Peer, head: &Parts) -> Result<(), Status> {
    let path = head.uri.path();
    if !peer.is_checked() || path == "/health" || (path == METRICS_PAGE && peer.has_anonymous_metrics()) {
        return Ok(());
    }
    let converted = head.headers.get(AUTHORIZATION).and_then(basic_to_bearer);
    let credential =
        peer.authenticate(converted.as_deref().map_or_else(|| presented(head), Presented::Header));
    let outcome =
        credential.as_ref().map_err(Status::clone).and_then(|credential| peer.authorize(credential, path));
    outcome.inspect_err(|error| {
        peer.record_denial(
            &peer.caller(credential.as_ref().ok(), forwarded_for(head)),
            &format!("GET {path}"),
            error,
        );
    })
}

/// Returns an `authorization` header whose bearer token is the password in the Basic `header`.
fn basic_to_bearer(header: &HeaderValue) -> Option<Vec<u8>> {
    let (scheme, encoded) = str::from_utf8(header.as_bytes()).ok()?.split_once(' ')?;
    let decoded = scheme.eq_ignore_ascii_case("basic").then(|| STANDARD.decode(encoded.trim()).ok())??;
    let (_user, password) = str::from_utf8(&decoded).ok()?.rsplit_once(':')?;
    Some(format!("Bearer {password}").into_bytes())
}
