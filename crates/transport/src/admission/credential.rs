//! The verified token, ticket or certificate of a caller, which can become invalid while it is in use.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};
use trunkline_api::{Status, status};
use trunkline_auth::{VerifiedTicket, VerifiedToken, certificate_issued_at};
use trunkline_rpc::process::align_timer;
use trunkline_rpc::{Authentication, Process};
use trunkline_tls::rustls::pki_types::CertificateDer;
use trunkline_tls::{Identity, NodeRole, NodeTls, PeerCertificate};
use trunkline_types::access::{IssuedCredential, Principal, TicketScope};

use super::audit::REVOKED_CREDENTIAL;
use super::protection::Security;

/// How often the credential of a call in flight is checked. A check verifies no signature.
const CALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The longest time between two verifications of a connection's certificate. It covers changes of the wall clock.
const VERIFY_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The time between two verifications of a chain that is valid although it contains an expired, unused certificate.
const VERIFY_INTERVAL_AFTER_EXPIRY: Duration = Duration::from_secs(5);

/// The proof of identity with which a caller makes its calls.
#[derive(Clone, Debug)]
pub struct Credential(
    pub(super) Proof,
    /// The settings of the listener, which include its revocations. `None` if the caller has presented nothing.
    pub(super) Option<Arc<Security>>,
);

#[derive(Clone, Debug)]
pub(super) enum Proof {
    /// The caller's connection may make every call.
    NotRequired,
    /// The caller makes a health check on a connection whose other calls need a credential.
    Anonymous,
    Token(VerifiedToken),
    Ticket(Arc<VerifiedTicket>),
    Certificate(Arc<Certificate>),
}

impl Credential {
    /// Returns the identity that the credential proves.
    pub fn authentication(&self) -> Authentication {
        match &self.0 {
            Proof::NotRequired => Authentication::Disabled,
            Proof::Anonymous => Authentication::Anonymous,
            Proof::Token(token) => Authentication::Principal(token.principal.clone()),
            Proof::Ticket(ticket) => Authentication::Principal(ticket.token.principal.clone()),
            Proof::Certificate(certificate) => certificate.authentication.clone(),
        }
    }

    /// Returns the time until the credential expires, if it is a token.
    pub fn expires_in(&self) -> Option<Duration> {
        if let Proof::Token(token) = &self.0 { Some(token.time_left()) } else { None }
    }

    /// Returns the name of the kind of credential, or `None` if the caller has presented none.
    pub(super) fn kind(&self) -> Option<&'static str> {
        match self.0 {
            Proof::NotRequired | Proof::Anonymous => None,
            Proof::Token(_) => Some("token"),
            Proof::Ticket(_) => Some("ticket"),
            Proof::Certificate(_) => Some("certificate"),
        }
    }

    pub(super) fn is_anonymous(&self) -> bool {
        matches!(self.0, Proof::Anonymous)
    }

    pub(crate) fn is_certificate(&self) -> bool {
        matches!(self.0, Proof::Certificate(_))
    }

    pub(crate) fn can_expire(&self) -> bool {
        matches!(self.0, Proof::Token(_) | Proof::Ticket(_) | Proof::Certificate(_))
    }

    /// Returns the only topic that the caller may read, if the credential is a ticket.
    pub(crate) fn ticket_scope(&self) -> Option<&TicketScope> {
        if let Proof::Ticket(ticket) = &self.0 { Some(&ticket.scope) } else { None }
    }

    /// Returns the roles of a node. A principal has none.
    pub(super) fn roles(&self) -> &[NodeRole] {
        match &self.0 {
            Proof::Certificate(certificate) => &certificate.roles,
            _ => &[],
        }
    }

    /// Returns `None` for a node, whose revocation ends its whole connection in [`Certificate::monitor`].
    pub(super) fn issued(&self) -> Option<(&Principal, &IssuedCredential)> {
        let (principal, issued) = match &self.0 {
            Proof::NotRequired | Proof::Anonymous => return None,
            Proof::Token(token) => (&token.principal, &token.issued),
            Proof::Ticket(ticket) => (&ticket.token.principal, &ticket.token.issued),
            Proof::Certificate(certificate) => match &certificate.authentication {
                Authentication::Principal(principal) => (principal, &certificate.issued),
                _ => return None,
            },
        };
        Some((&**principal, issued))
    }

    /// Fails with `UNAUTHENTICATED` if the credential has expired or is revoked, or its key or CA has been withdrawn.
    pub(super) fn check(&self) -> Result<(), Status> {
        let problem = match &self.0 {
            Proof::NotRequired | Proof::Anonymous => None,
            Proof::Token(token) => token.check().err().map(|error| error.to_string()),
            Proof::Ticket(ticket) => ticket.check().err().map(|error| error.to_string()),
            Proof::Certificate(certificate) => certificate.problem.get().cloned(),
        };
        problem.map_or_else(|| self.check_revocation(), |problem| Err(status::unauthenticated(problem)))
    }

    fn check_revocation(&self) -> Result<(), Status> {
        let (Some((principal, issued)), Some(security)) = (self.issued(), &self.1) else { return Ok(()) };
        let (name, id) = (principal.name(), issued.id);
        if !security.audience.is_revoked(name, issued) {
            return Ok(());
        }
        let error =
            status::unauthenticated(format!("the credential {id} of {name} has been revoked; get a new one"));
        Err(status::with_metadata(&error, REVOKED_CREDENTIAL, id.to_string()))
    }

    /// Waits until the credential is invalid, and returns the error for a call in flight, which may have had an effect.
    pub(crate) async fn invalidated(&self) -> Status {
        loop {
            sleep_until(align_timer(Instant::now() + CALL_CHECK_INTERVAL)).await;
            if let Err(error) = self.check() {
                return status::maybe_stored(&error);
            }
        }
    }

    /// Runs `work`, such as a stream or a whole session, and cancels it when the credential becomes invalid.
    ///
    /// # Errors
    /// The error of `work`, or `UNAUTHENTICATED`.
    pub async fn while_valid<T>(&self, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        if !self.can_expire() {
            return work.await;
        }
        // The credential comes first, so that a busy stream cannot use up the task's turn before it is checked.
        futures::future::select(pin!(async { Err(self.invalidated().await) }), pin!(work))
            .await
            .factor_first()
            .0
    }
}

/// The certificate that the caller has presented in the handshake of a connection.
#[derive(Debug)]
pub(super) struct Certificate {
    chain: Vec<CertificateDer<'static>>,
    /// The end of the chain's validity, since the Unix epoch.
    not_after: Duration,
    authentication: Authentication,
    roles: Vec<NodeRole>,
    issued: IssuedCredential,
    /// Set when the certificate has become invalid.
    problem: OnceLock<String>,
}

impl Certificate {
    /// Determines the holder of a chain that the handshake has verified.
    ///
    /// # Errors
    /// Returns the text for the caller if the holder is neither a principal nor a node of this cluster.
    pub(super) fn identify(chain: &[CertificateDer<'static>], security: &Security) -> Result<Self, String> {
        let parsed = PeerCertificate::parse(chain)?;
        let (authentication, roles) = match parsed.identity {
            Identity::Node(node) if node.cluster != security.tls.cluster() => {
                let (theirs, ours) = (node.cluster, security.tls.cluster());
                return Err(format!(
                    "the certificate belongs to cluster {theirs}, but this is cluster {ours}"
                ));
            }
            Identity::Node(node) => {
                let names: Vec<&str> = node.roles.iter().map(|role| role.as_str()).collect();
                (Authentication::Node(names.join(",").into()), node.roles)
            }
            Identity::Client(name) => {
                let principal = security.tokens.certificate_principal(name.as_str());
                (Authentication::Principal(principal.map_err(|error| error.to_string())?), Vec::new())
            }
        };
        let not_after = Duration::from_secs(parsed.not_after);
        let issued = IssuedCredential { id: parsed.id, issued_at: certificate_issued_at(&chain[0]) };
        Ok(Self { chain: chain.to_vec(), not_after, authentication, roles, issued, problem: OnceLock::new() })
    }

    /// Verifies the certificate now, at its expiry and after each change of the CAs or revocations. Returns when it is invalid.
    pub(super) async fn monitor(&self, tls: &NodeTls, process: &Process) {
        let mut changes = tls.changes();
        loop {
            // The clock is read first, so that an expiry during the verification is not taken for an unused certificate.
            let delay = verify_delay(self.not_after, Duration::from_millis(process.wall_clock_ms()));
            if let Err(problem) = tls.verify_client(&self.chain) {
                self.problem.get_or_init(|| {
                    format!("the certificate of this connection is no longer valid: {problem}")
                });
                return;
            }
            let _ = timeout(delay, changes.changed()).await;
        }
    }
}

/// Returns the time until the next verification of a chain that is valid at `now`. Both times are since the Unix epoch.
fn verify_delay(not_after: Duration, now: Duration) -> Duration {
    // A certificate is still valid during the second `not_after`.
    match (not_after + Duration::from_secs(1)).checked_sub(now) {
        Some(time_left) => time_left.clamp(Duration::from_millis(100), VERIFY_INTERVAL_MAX),
        None => VERIFY_INTERVAL_AFTER_EXPIRY,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_chain_with_an_expired_certificate_is_verified_rarely() {
        let delay = |now| verify_delay(Duration::from_secs(1_000), Duration::from_secs(now));
        assert_eq!(delay(0), VERIFY_INTERVAL_MAX);
        assert_eq!(delay(1_000), Duration::from_secs(1));
        assert_eq!(delay(1_002), VERIFY_INTERVAL_AFTER_EXPIRY);
    }
}
