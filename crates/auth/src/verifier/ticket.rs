//! Tickets: short-lived credentials that can only read one topic, for callers that must put them into a URL.
//!
//! A pop node issues a ticket to the holder of a token, and signs it with the key of its node certificate. The ticket
//! carries that certificate, so every server can verify it without a shared secret (ADR 33).
//!
//! The format is `CLAIMS.SIGNATURE.CERTIFICATE[.INTERMEDIATE…]`, with each part in URL-safe base64.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use trunkline_tls::{NodeSignature, NodeTls};
use trunkline_types::Role;
use trunkline_types::access::{Grantee, IssuedCredential, PrincipalName, TicketScope};
use trunkline_types::limits::{TICKET_TTL_MAX, TOKEN_BYTES_MAX};

use super::{NOT_BEFORE_LEEWAY, TokenVerifier, VerifiedToken};
use crate::clock::{self, unix_seconds};
use crate::error::{Quoted, TokenError};
use crate::key::Key;

const EXPIRED: TokenError = TokenError::Ticket("has expired");
const UNKNOWN_KEY: TokenError =
    TokenError::Ticket("depends on a key that is withdrawn or has not reached this server");

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Claims {
    principal: PrincipalName,
    identity_groups: BTreeSet<Grantee>,
    scope: TicketScope,
    /// In seconds since the Unix epoch.
    expires_at: u64,
    /// The fingerprint of the key that has signed the principal's token.
    token_key: u64,
    /// Identifies that token, so that its revocation ends the ticket.
    issued: IssuedCredential,
}

/// The result of verifying a ticket.
#[derive(Debug)]
pub struct VerifiedTicket {
    /// The principal on whose behalf the holder reads, and the expiry of the ticket.
    pub token: VerifiedToken,
    /// The topic that the holder may read.
    pub scope: TicketScope,
    signer: Vec<CertificateDer<'static>>,
    tls: NodeTls,
    /// Reports the changes of the CAs and revocations since `signer` was last verified.
    changes: Mutex<watch::Receiver<()>>,
}

impl VerifiedTicket {
    /// Checks that the ticket is still valid. It verifies a signature only after the CAs or revocations have changed.
    ///
    /// # Errors
    /// [`TokenError::Ticket`] if the ticket has expired, or its signer, its CA or the key of its token has been withdrawn.
    pub fn check(&self) -> Result<(), TokenError> {
        if self.token.time_left().is_zero() {
            return Err(EXPIRED);
        }
        self.token.check().map_err(|_| UNKNOWN_KEY)?;
        let mut changes = self.changes.lock().expect("a panic stops the process");
        if changes.has_changed().unwrap_or(false) {
            let later_changes = self.tls.changes();
            self.tls.verify_client(&self.signer).map_err(|_| UNKNOWN_KEY)?;
            *changes = later_changes;
        }
        Ok(())
    }
}

impl VerifiedToken {
    /// Returns a ticket of this token's principal, and its expiry. The ticket lasts for `ttl`, but no longer than the token.
    /// `signer` must be the certificate of a pop node.
    ///
    /// # Errors
    /// Those of [`NodeTls::sign`].
    pub fn issue_ticket(
        &self,
        signer: &NodeTls,
        scope: TicketScope,
        ttl: Duration,
    ) -> Result<(String, SystemTime), String> {
        // The expiry is rounded down to a whole second.
        let wanted = clock::now() + ttl.min(TICKET_TTL_MAX) + Duration::from_secs(1);
        let expires_at = unix_seconds(wanted.min(self.expires_at));
        let principal = self.principal.name().clone();
        let identity_groups = self.principal.identity_groups().clone();
        let claims = Claims {
            principal,
            identity_groups,
            scope,
            expires_at,
            token_key: self.key.fingerprint(),
            issued: self.issued,
        };
        let claims = serde_json::to_vec(&claims).expect("the claims are plain data");
        let NodeSignature { bytes, chain } = signer.sign(&claims)?;
        let mut parts = vec![URL_SAFE_NO_PAD.encode(claims), URL_SAFE_NO_PAD.encode(bytes)];
        parts.extend(chain.iter().map(|certificate| URL_SAFE_NO_PAD.encode(certificate)));
        Ok((parts.join("."), UNIX_EPOCH + Duration::from_secs(expires_at)))
    }
}

impl TokenVerifier {
    /// Verifies a ticket against the CAs of `tls`.
    ///
    /// # Errors
    /// [`TokenError::Ticket`], whose message never contains a part of the ticket, or [`TokenError::KeysOutdated`].
    pub fn verify_ticket(&self, ticket: &str, tls: &NodeTls) -> Result<VerifiedTicket, TokenError> {
        let malformed = || TokenError::Ticket("is malformed");
        let changes = Mutex::new(tls.changes());
        let (claims, signature) = split(ticket).ok_or_else(malformed)?;
        // Only this role may sign, because it can read every message anyway.
        if !tls.is_signed_by(Role::Pop, &claims, &signature) {
            return Err(TokenError::Ticket("is not signed by a pop server of this cluster"));
        }
        let Claims { principal, identity_groups, scope, expires_at, token_key, issued } =
            serde_json::from_slice(&claims).map_err(|_| malformed())?;
        if expires_at > unix_seconds(clock::now() + TICKET_TTL_MAX + NOT_BEFORE_LEEWAY) {
            return Err(TokenError::Ticket("lasts longer than an hour by this server's clock"));
        }
        let expires_at = UNIX_EPOCH + Duration::from_secs(expires_at);
        if expires_at <= clock::now() {
            return Err(EXPIRED);
        }
        let key = self.token_key_of(ticket, token_key)?;
        let principal = Arc::new(self.principal(principal).with_identity_groups(identity_groups));
        let token = VerifiedToken { principal, expires_at, issued, key };
        let verified = VerifiedTicket { token, scope, signer: signature.chain, tls: tls.clone(), changes };
        verified.check().map(|()| verified)
    }

    /// Returns the key with `fingerprint`, which `ticket` names. As for a token, only current keys prove that there is none.
    fn token_key_of(&self, ticket: &str, fingerprint: u64) -> Result<Arc<Key>, TokenError> {
        let find = || {
            let mut key_sets = self.0.issuers.iter().filter_map(|issuer| issuer.keys.keys());
            key_sets.find_map(|keys| keys.iter().find(|key| key.fingerprint() == fingerprint).cloned())
        };
        if let Some(key) = find() {
            return Ok(key);
        }
        let mut error = UNKNOWN_KEY;
        for issuer in &self.0.issuers {
            if !issuer.source.refresh_for(ticket, &issuer.keys) {
                error = TokenError::KeysOutdated { issuer: Quoted::new(&issuer.options.issuer) };
            }
        }
        find().ok_or(error)
    }
}

/// Returns the claims of a ticket and their signature.
fn split(ticket: &str) -> Option<(Vec<u8>, NodeSignature)> {
    if ticket.len() > TOKEN_BYTES_MAX {
        return None;
    }
    let mut parts = ticket.split('.').map(|part| URL_SAFE_NO_PAD.decode(part).ok());
    let (claims, bytes) = (parts.next()??, parts.next()??);
    let chain = parts.map(|part| part.map(CertificateDer::from)).collect::<Option<_>>()?;
    Some((claims, NodeSignature { bytes, chain }))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;
    use trunkline_tls::{KeyPairFiles, NodeFiles};

    use super::*;
    use crate::Options;
    use crate::issue::{Directory, LEAF_TTL, Step};

    const MINUTE: Duration = Duration::from_secs(60);

    struct Cluster {
        files: TempDir,
        certs: Directory,
    }

    impl Cluster {
        fn new() -> Self {
            let files = TempDir::new().unwrap();
            Self { certs: Directory::init(files.path(), "test", &[], LEAF_TTL).unwrap(), files }
        }

        fn tls(&self, role: Role) -> NodeTls {
            let path = |name: &str| self.files.path().join(role.as_str()).join(name);
            let node = KeyPairFiles { cert: path("tls.crt"), key: path("tls.key") };
            NodeTls::load(NodeFiles { ca: path("ca.pem"), node, public: None }, "test", &[]).unwrap()
        }

        fn verifier(&self) -> TokenVerifier {
            let jwks_file = Some(self.files.path().join("jwks.json"));
            TokenVerifier::new(&Options { jwks_file, ..Options::default() }, "test", None).unwrap()
        }

        fn token(&self, ttl: Duration) -> VerifiedToken {
            self.verifier().verify(&self.certs.create_token(&"alice".parse().unwrap(), ttl).unwrap()).unwrap()
        }

        fn ticket(&self, signer: Role) -> String {
            self.token(LEAF_TTL).issue_ticket(&self.tls(signer), scope(), MINUTE).unwrap().0
        }

        fn verify(&self, ticket: &str) -> Result<VerifiedTicket, TokenError> {
            self.verifier().verify_ticket(ticket, &self.tls(Role::Push))
        }
    }

    fn scope() -> TicketScope {
        TicketScope { topic: "orders".to_owned(), topic_id: 7 }
    }

    #[test]
    fn only_pop_nodes_of_the_cluster_can_issue_tickets() {
        let cluster = Cluster::new();
        let ticket = cluster.ticket(Role::Pop);
        let verified = cluster.verify(&ticket).unwrap();
        assert_eq!((verified.token.principal.name().as_str(), verified.scope.clone()), ("alice", scope()));
        assert!(cluster.verifier().verify(&ticket).is_err(), "a ticket is not a token");

        let (claims, rest) = ticket.split_once('.').unwrap();
        let claims = String::from_utf8(URL_SAFE_NO_PAD.decode(claims).unwrap()).unwrap();
        let changed = format!("{}.{rest}", URL_SAFE_NO_PAD.encode(claims.replace("alice", "admin")));
        for forged in
            [changed, cluster.ticket(Role::Push), Cluster::new().ticket(Role::Pop), "e30.e30".to_owned()]
        {
            assert!(
                cluster.verify(&forged).unwrap_err().to_string().contains("is not signed by a pop server")
            );
        }
    }

    #[test]
    fn ticket_lasts_no_longer_than_its_token() {
        let cluster = Cluster::new();
        let (token, signer) = (cluster.token(MINUTE), cluster.tls(Role::Pop));
        assert_eq!(token.issue_ticket(&signer, scope(), TICKET_TTL_MAX).unwrap().1, token.expires_at);
        let expired = VerifiedToken { expires_at: clock::now() - MINUTE, ..token };
        let (ticket, _) = expired.issue_ticket(&signer, scope(), MINUTE).unwrap();
        assert_eq!(cluster.verify(&ticket).unwrap_err(), EXPIRED);

        let ticket = cluster.ticket(Role::Pop);
        for step in [Step::Start, Step::Switch, Step::Finish] {
            assert!(cluster.verify(&ticket).is_ok());
            cluster.certs.rotate_token_key(step).unwrap();
        }
        assert_eq!(cluster.verify(&ticket).unwrap_err(), UNKNOWN_KEY);
    }

    #[test]
    fn first_ticket_of_a_new_token_key_is_not_rejected() {
        let cluster = Cluster::new();
        let (verifier, tls) = (cluster.verifier(), cluster.tls(Role::Push));
        for step in [Step::Start, Step::Switch] {
            cluster.certs.rotate_token_key(step).unwrap();
        }
        let (ticket, file) = (cluster.ticket(Role::Pop), cluster.files.path().join("jwks.json"));
        let keys = std::fs::read(&file).unwrap();
        // The file is being copied.
        std::fs::write(&file, "").unwrap();
        assert!(verifier.verify_ticket(&ticket, &tls).unwrap_err().is_transient());
        std::fs::write(&file, keys).unwrap();
        verifier.verify_ticket(&ticket, &tls).unwrap();
    }

    #[test]
    fn ticket_in_use_ends_with_its_ca() {
        let cluster = Cluster::new();
        let tls = cluster.tls(Role::Pop);
        let verified = cluster.verifier().verify_ticket(&cluster.ticket(Role::Pop), &tls).unwrap();
        for step in [Step::Start, Step::Switch, Step::Finish] {
            assert_eq!(verified.check(), Ok(()));
            cluster.certs.rotate_ca(step, LEAF_TTL).unwrap();
            assert!(tls.reload());
        }
        assert_eq!(verified.check(), Err(UNKNOWN_KEY));
    }
}
