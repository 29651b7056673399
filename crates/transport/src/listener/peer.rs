//! The other end of an accepted connection: its TLS handshake, and the access decisions about its requests.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::{io, str};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use tokio::time::{Instant, timeout_at};
use trunkline_api::status::{self, reason};
use trunkline_api::{Code, Status};
use trunkline_auth::TokenError;
use trunkline_channel::Socket;
use trunkline_rpc::{Authentication, Caller, Process};
use trunkline_tls::{ReadAhead, ServerKind};
use trunkline_types::limits::LISTENER_FIRST_BYTES_TIMEOUT;

use super::audit::{CallRecord, is_administrative};
use super::credential::{Certificate, Credential};
use super::health::is_health_method;
use super::protection::{Audience, Protection, Security};
use crate::roles;

/// The content type of a TLS handshake record (RFC 8446, section 5.1). No HTTP request starts with this byte.
const TLS_FIRST_BYTE: u8 = 0x16;

pub(super) const TLS_REQUIRED: &str = "this port requires TLS; connect with https or with the cluster's CA (--ca), and present a token or a certificate";

/// The caller's end of one connection. The default is a peer that may make every call.
#[derive(Debug, Default)]
pub(super) struct Peer {
    address: Option<SocketAddr>,
    protection: Protection,
    is_tls: bool,
    /// The presented certificate, or the reason why it identifies no caller.
    certificate: Option<Result<Arc<Certificate>, String>>,
    /// Set if the connection counts in [`Security::plaintext_connections`].
    is_counted: OnceLock<()>,
}

impl Peer {
    /// Performs the TLS handshake, if the listener has a certificate and the peer starts one. Returns the socket that
    /// carries HTTP, or `None` if the connection has failed.
    pub(super) async fn accept(
        socket: Box<dyn Socket>,
        address: Option<SocketAddr>,
        protection: Protection,
    ) -> Option<(Self, Box<dyn Socket>)> {
        let mut peer =
            Self { address, protection, is_tls: false, certificate: None, is_counted: OnceLock::new() };
        let Some(security) = &peer.protection.security else { return Some((peer, socket)) };
        let deadline = Instant::now() + LISTENER_FIRST_BYTES_TIMEOUT;
        let mut socket = ReadAhead::new(socket);
        let first_byte = *timeout_at(deadline, socket.peek()).await.ok()?.ok()?.first()?;
        if first_byte != TLS_FIRST_BYTE {
            return Some((peer, Box::new(socket)));
        }
        let config = security.tls.server_config(match security.audience {
            Audience::Nodes(_) => ServerKind::Internal,
            Audience::Principals => ServerKind::Client,
            Audience::Administrators(_) => ServerKind::Admin,
        });
        let handshake = timeout_at(deadline, trunkline_tls::accept(config, socket)).await;
        match handshake.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(stream) => {
                let chain = stream.get_ref().1.peer_certificates();
                peer.certificate = chain.map(|chain| Certificate::identify(chain, security).map(Arc::new));
                peer.is_tls = true;
                Some((peer, Box::new(stream)))
            }
            // The checks of load balancers end with a reset.
            Err(error)
                if matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) =>
            {
                None
            }
            Err(error) => {
                peer.protection
                    .audit
                    .as_ref()?
                    .handshake_failed(address, &trunkline_tls::explain_accept(&error));
                None
            }
        }
    }

    /// Returns the settings that apply to this peer, or `None` if it may make every call.
    fn security(&self) -> Option<&Security> {
        self.protection.security.as_deref().filter(|security| self.is_tls || !security.allows_plaintext)
    }

    /// Returns whether the peer's calls need a credential.
    pub(super) fn is_checked(&self) -> bool {
        self.security().is_some()
    }

    /// Returns whether the peer uses plaintext although the listener requires TLS.
    pub(super) fn lacks_tls(&self) -> bool {
        self.is_checked() && !self.is_tls
    }

    /// Returns whether no token could permit a call other than a health check.
    pub(super) fn is_limited_to_health(&self) -> bool {
        let is_internal =
            self.security().is_some_and(|security| matches!(security.audience, Audience::Nodes(_)));
        self.lacks_tls() || (is_internal && !matches!(self.certificate, Some(Ok(_))))
    }

    /// Resolves when the peer's certificate has become invalid. Never resolves for a peer without one.
    pub(super) async fn certificate_invalidated(&self, process: &Process) {
        match (&self.certificate, self.security()) {
            (Some(Ok(certificate)), Some(security)) => certificate.monitor(&security.tls, process).await,
            _ => std::future::pending().await,
        }
    }

    /// Returns the audit record for a call of the method at `path`, or `None` if no outcome would be recorded.
    pub(super) fn start_record(&self, path: &str) -> Option<Arc<CallRecord>> {
        let log = self.protection.audit.as_ref()?;
        let is_administrative = is_administrative(path);
        (is_administrative || self.is_checked())
            .then(|| CallRecord::new(log.clone(), path, is_administrative))
    }

    /// Describes the caller of a request that has presented `credential`.
    pub(super) fn caller(&self, head: &Parts, credential: Option<&Credential>) -> Caller {
        let authentication = match credential {
            Some(credential) => credential.authentication(),
            None if self.is_checked() => Authentication::Anonymous,
            None => Authentication::Disabled,
        };
        let forwarded = head.headers.get_all("x-forwarded-for").iter().next_back();
        let forwarded_for =
            forwarded.and_then(|list| list.to_str().ok()?.rsplit(',').next()?.trim().parse().ok());
        Caller { authentication, address: self.address, forwarded_for }
    }

    /// Returns the credential of a gRPC call, or `None` if the call needs none.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, or `UNAVAILABLE` if the keys of the token's issuer have not been fetched yet.
    pub(super) fn authenticate_call(&self, head: &Parts) -> Result<Option<Credential>, Status> {
        let Some(security) = &self.protection.security else { return Ok(None) };
        if is_health_method(head.uri.path()) {
            return Ok(None);
        }
        if !self.is_checked() {
            self.is_counted.get_or_init(|| _ = security.plaintext_connections.inc());
            return Ok(None);
        }
        let header = |name: http::HeaderName| head.headers.get(name).map(http::HeaderValue::as_bytes);
        let credential = self.authenticate(security, header(AUTHORIZATION))?;
        // A browser presents its certificate also for a request that another site has made. Such a request cannot have
        // this content type, because the listener grants no CORS preflight.
        let is_grpc = header(CONTENT_TYPE).is_some_and(|value| value.starts_with(b"application/grpc"));
        if !is_grpc && matches!(credential, Credential::Certificate(_)) {
            return Err(status::unauthenticated(
                "a certificate authenticates only calls with the content type application/grpc; send a token instead",
            ));
        }
        Ok(Some(credential))
    }

    /// Verifies the token that a visitor of the listener's site has presented in `head`, and records a denial.
    pub(super) fn authenticate_visitor(&self, head: &Parts) -> Result<Authentication, Status> {
        let credential = self.authenticate_call(head).inspect_err(|error| {
            if let Some(log) = self.protection.audit.as_ref().filter(|_| error.code() != Code::Unavailable) {
                log.denied(&self.caller(head, None), "console sign-in", "", error);
            }
        })?;
        Ok(self.caller(head, credential.as_ref()).authentication)
    }

    /// Verifies the token in `authorization` or, if there is none, checks the connection's certificate.
    fn authenticate(&self, security: &Security, authorization: Option<&[u8]>) -> Result<Credential, Status> {
        match (authorization, &self.certificate) {
            _ if !self.is_tls => Err(status::unauthenticated(TLS_REQUIRED)),
            (Some(header), _) => security
                .tokens
                .verify_header(header)
                .map(Credential::Token)
                .map_err(|error| token_status(&error)),
            (None, Some(Ok(certificate))) => {
                let credential = Credential::Certificate(certificate.clone());
                credential.check().map(|()| credential)
            }
            (None, Some(Err(problem))) => Err(status::unauthenticated(problem)),
            (None, None) => Err(token_status(&TokenError::Missing)),
        }
    }

    /// Checks that the holder of `credential` may use the method or page at `path` on this listener.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, or `UNAVAILABLE` if the decision needs a policy that has not arrived yet.
    pub(super) fn authorize(&self, credential: &Credential, path: &str) -> Result<(), Status> {
        let Some(security) = self.security() else { return Ok(()) };
        let caller = credential.authentication();
        let problem = match (&security.audience, &caller) {
            (Audience::Nodes(server), _) if roles::may_call(path, credential.roles(), *server) => {
                return Ok(());
            }
            (Audience::Nodes(server), Authentication::Node(_)) => {
                format!("may not call this method on a {server} node")
            }
            (Audience::Nodes(_), _) => {
                "is not a node; this port is only for nodes, so use the client or admin port".into()
            }
            (Audience::Principals, Authentication::Principal(_)) => return Ok(()),
            (Audience::Administrators(map), Authentication::Principal(principal)) => {
                let map = map.borrow();
                if is_monitoring_page(path) || map.policy.is_admin(principal) {
                    return Ok(());
                }
                if map.version == 0 {
                    let message = "this process has no cluster map yet, so only superusers can administer it";
                    return Err(status::not_stored(&status::unavailable(reason::UNREACHABLE, message)));
                }
                match super::kind::port_of(path) {
                    Some(("client", number)) => {
                        format!(
                            "has called the admin port; use the client port, which is {number} by default"
                        )
                    }
                    _ => "does not have the admin permission; see `trunkline acl grant`".into(),
                }
            }
            _ => {
                "is not a principal; use a token or a client certificate instead of a node certificate".into()
            }
        };
        Err(status::permission_denied(format!("{caller} {problem}")))
    }

    /// Checks that the peer may see the page that `head` requests, and records a denial.
    ///
    /// Browsers cannot send a bearer token, so a page also accepts the token as the password of HTTP Basic
    /// authentication (RFC 7617).
    pub(super) fn check_page(&self, head: &Parts) -> Result<(), Status> {
        let (Some(security), path) = (self.security(), head.uri.path()) else { return Ok(()) };
        if path == "/health" || (self.is_tls && security.anonymous_metrics && is_monitoring_page(path)) {
            return Ok(());
        }
        let header = head.headers.get(AUTHORIZATION).map(http::HeaderValue::as_bytes);
        let converted = header.and_then(basic_to_bearer);
        let credential = self.authenticate(security, converted.as_deref().or(header));
        let outcome = credential
            .as_ref()
            .map_err(Status::clone)
            .and_then(|credential| self.authorize(credential, path));
        if let (Err(error), Some(log)) = (&outcome, &self.protection.audit)
            && error.code() != Code::Unavailable
        {
            log.denied(&self.caller(head, credential.as_ref().ok()), &format!("GET {path}"), "", error);
        }
        outcome
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        if let (Some(()), Some(security)) = (self.is_counted.get(), &self.protection.security) {
            security.plaintext_connections.dec();
        }
    }
}

fn is_monitoring_page(path: &str) -> bool {
    path == "/metrics"
}

fn token_status(error: &TokenError) -> Status {
    if error.is_transient() {
        status::not_stored(&status::unavailable(reason::UNREACHABLE, error.to_string()))
    } else {
        status::unauthenticated(error.to_string())
    }
}

/// Returns an `authorization` header whose bearer token is the password in the Basic `header`.
fn basic_to_bearer(header: &[u8]) -> Option<Vec<u8>> {
    let (scheme, encoded) = str::from_utf8(header).ok()?.split_once(' ')?;
    let decoded = scheme.eq_ignore_ascii_case("basic").then(|| STANDARD.decode(encoded.trim()).ok())??;
    let (_user, password) = str::from_utf8(&decoded).ok()?.rsplit_once(':')?;
    Some(format!("Bearer {password}").into_bytes())
}
