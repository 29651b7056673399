//! The credential, the client address, the trace context and the host name in the headers of an HTTP request.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST, ORIGIN};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderValue};
use trunkline_api::trace::{TRACEPARENT, TRACESTATE, TraceContext};
use trunkline_api::{Status, status};
use trunkline_rpc::Authentication;

use super::health::is_health_method;
use crate::admission::{Connection, Credential, METRICS_PAGE, Peer, Presented, SIGN_IN};

/// The page that needs no credential, and is served by any host name.
pub(super) const HEALTH_PAGE: &str = "/health";

/// The header in which a proxy names its connection from the client.
const CONNECTION_ID: &str = "trunkline-connection-id";
/// The headers that show that a call has passed a proxy.
const PROXY_HEADERS: [&str; 4] = ["x-forwarded-for", "x-forwarded-proto", "forwarded", "via"];

/// The ticket in the URL of a request, as an extension of its head.
#[derive(Clone)]
pub(super) struct Ticket(pub(super) String);

pub(super) fn has_grpc_type(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the last address in `x-forwarded-for`.
pub(super) fn forwarded_for(head: &Parts) -> Option<IpAddr> {
    let list = head.headers.get_all("x-forwarded-for").iter().next_back()?;
    list.to_str().ok()?.rsplit(',').next()?.trim().parse().ok()
}

/// Returns the [`connection_id`](trunkline_rpc::Caller::connection_id) of a call.
///
/// A proxy may send the calls of several clients over one connection, so its own connection proves nothing. The header needs
/// no trust, because the ID only links the calls of one principal.
pub(super) fn connection_id(connection: &Connection, head: &Parts) -> Option<u64> {
    let proxy_id = head.headers.get(CONNECTION_ID).map(HeaderValue::as_bytes);
    let is_proxied = PROXY_HEADERS.iter().any(|name| head.headers.contains_key(*name));
    (proxy_id.is_some() || !is_proxied).then(|| connection.id_for_call(proxy_id))
}

/// Returns whether a proxy has named the connection of a call that has a timeout.
pub(super) fn has_timeout_behind_proxy(head: &Parts) -> bool {
    head.headers.contains_key(CONNECTION_ID) && head.headers.contains_key("grpc-timeout")
}

/// Returns the caller's W3C trace context, if it has sent a valid one.
pub(super) fn trace_context(head: &Parts) -> Option<TraceContext> {
    let header = |name: &'static str| head.headers.get(name).and_then(|value| value.to_str().ok());
    Some(TraceContext::parse(header(TRACEPARENT)?)?.with_state(header(TRACESTATE)))
}

pub(super) fn presented(head: &Parts) -> Presented<'_> {
    match (head.headers.get(AUTHORIZATION), head.extensions.get::<Ticket>()) {
        (Some(value), _) => Presented::Header(value.as_bytes()),
        (None, Some(Ticket(ticket))) => Presented::Ticket(ticket),
        (None, None) => Presented::Nothing,
    }
}

/// Returns the credential of a gRPC or REST call. See [`Peer::authenticate`].
pub(super) fn authenticate_call(peer: &Peer, head: &Parts) -> Result<Credential, Status> {
    if is_health_method(head.uri.path()) {
        return Ok(peer.health_credential());
    }
    let credential = peer.authenticate(presented(head))?;
    // A browser presents its certificate also for a request that another site has made. Such a request can have
    // this content type only after a CORS preflight, and then names its origin.
    if credential.is_certificate() && (!has_grpc_type(&head.headers) || head.headers.contains_key(ORIGIN)) {
        return Err(status::unauthenticated(
            "a certificate authenticates only calls with the content type application/grpc; send a token instead",
        ));
    }
    Ok(credential)
}

/// Rejects a request for an unknown host name, unless the caller needs a credential.
///
/// A web site can point its own name at this server (DNS rebinding). Its scripts can then read the responses, and their
/// GET requests have no `Origin` header. Browsers always name the host, so a request without one is accepted.
pub(super) fn check_host(peer: &Peer, head: &Parts) -> Result<(), Status> {
    let is_known = |authority: &Authority| peer.is_known_host(authority.host());
    let is_allowed = match (head.uri.authority(), head.headers.get(HOST)) {
        _ if peer.is_checked() => true,
        (Some(authority), _) => is_known(authority),
        (None, Some(host)) => {
            Authority::try_from(host.as_bytes()).is_ok_and(|authority| is_known(&authority))
        }
        (None, None) => true,
    };
    if is_allowed {
        return Ok(());
    }
    Err(status::permission_denied(
        "this host name is not in the setting `console.hosts`; add it there, or use an IP address or localhost",
    ))
}

/// Rejects an HTTP call that a foreign web page may have made, unless the caller needs a credential. Any page could
/// otherwise make a browser call a cluster on its network.
pub(super) fn check_site(peer: &Peer, head: &Parts) -> Result<(), Status> {
    check_host(peer, head)?;
    match head.headers.get(ORIGIN) {
        Some(origin) if !peer.is_checked() && !peer.is_allowed_origin(origin.as_bytes()) => {
            Err(foreign_origin())
        }
        _ => Ok(()),
    }
}

pub(super) fn foreign_origin() -> Status {
    status::permission_denied(
        "a web page may call this cluster only if the setting `http.cors-origins` names its origin",
    )
}

/// Returns the identity of the caller if it may request the page in `head`, and otherwise records a denial.
///
/// Browsers cannot send a bearer token, so a page also accepts the token as the password of HTTP Basic
/// authentication (RFC 7617).
pub(super) fn check_page(connection: &Connection, head: &Parts) -> Result<Authentication, Status> {
    let (peer, path, header) = (connection.peer(), head.uri.path(), head.headers.get(AUTHORIZATION));
    if !peer.is_checked() {
        return Ok(Authentication::Disabled);
    }
    let converted = header.and_then(basic_to_bearer);
    let credential =
        peer.authenticate(converted.as_deref().map_or_else(|| presented(head), Presented::Header));
    let caller = peer.caller(credential.as_ref().ok(), None);
    match credential.and_then(|credential| peer.authorize(&credential, path, &[]).map(|()| credential)) {
        Ok(credential) => {
            peer.record_sign_in(&caller, SIGN_IN, &credential);
            if peer.has_grants(&caller) {
                connection.claim(&caller)?;
            }
            Ok(caller.authentication)
        }
        Err(_) if path == METRICS_PAGE && header.is_none() && peer.has_anonymous_metrics() => {
            Ok(Authentication::Anonymous)
        }
        Err(error) => {
            peer.record_denial(&caller, &format!("GET {path}"), &error);
            Err(error)
        }
    }
}

/// Returns an `authorization` header whose bearer token is the password in the Basic `header`.
fn basic_to_bearer(header: &HeaderValue) -> Option<Vec<u8>> {
    let (scheme, encoded) = str::from_utf8(header.as_bytes()).ok()?.split_once(' ')?;
    let decoded = scheme.eq_ignore_ascii_case("basic").then(|| STANDARD.decode(encoded.trim()).ok())??;
    let (_user, password) = str::from_utf8(&decoded).ok()?.rsplit_once(':')?;
    Some(format!("Bearer {password}").into_bytes())
}
