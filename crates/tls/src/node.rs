//! The certificates of a server process.

use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ServerConfig, SignatureScheme};
use tokio::sync::watch;
use trunkline_types::access::{AccessPolicy, CredentialId, Revocation, Revocations};

use crate::client::{Connector, server_name};
use crate::explain::certificate_problem;
use crate::identity::{
    Identity, NodeIdentity, NodeRole, PeerCertificate, check_cluster_name, node_server_name, public_key,
    role_name,
};
use crate::pem::{self, KeyPair, KeyPairFiles, provider};
use crate::reloading::{File, FileError, RELOAD_INTERVAL, Reloading};

/// Precedes every message of [`NodeTls::sign`], so that no signature of a TLS handshake is valid for one. It is longer
/// than the two random values with which the signed data of TLS 1.2 starts.
const SIGNATURE_CONTEXT: &[u8] =
    b"A Trunkline node has signed the following message, which is not part of a handshake.\0";
/// One scheme for each type of key.
const SIGNATURE_SCHEMES: [SignatureScheme; 5] = [
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ECDSA_NISTP521_SHA512,
    SignatureScheme::ED25519,
    SignatureScheme::RSA_PSS_SHA256,
];

/// The signature of a message, and the certificate of the node that has made it.
#[derive(Clone, Debug)]
pub struct NodeSignature {
    /// The signature.
    pub bytes: Vec<u8>,
    /// The node certificate, followed by any intermediate certificates.
    pub chain: Vec<CertificateDer<'static>>,
}

/// The PEM files of a server process.
#[derive(Clone, Debug)]
pub struct NodeFiles {
    /// The CAs that sign node certificates and client certificates.
    pub ca: PathBuf,
    /// The node certificate.
    pub node: KeyPairFiles,
    /// The certificate that the client and admin listeners present instead of the node certificate. Any CA may sign it.
    pub public: Option<KeyPairFiles>,
}

/// The kind of listener that accepts a connection. Selects the certificate and the HTTP versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    /// Presents the node certificate, and serves HTTP/2.
    Internal,
    /// Presents the public certificate if there is one, and serves HTTP/2.
    Client,
    /// Like `Client`, but also serves HTTP/1.1.
    Admin,
}

/// The CAs and certificates of a server process, which follow changes of their files. Clones share their state.
#[derive(Clone, Debug)]
pub struct NodeTls {
    cluster: Arc<str>,
    node: Arc<Reloading<Loaded>>,
    /// Reloaded separately, so that an invalid public certificate does not hold up the rotation of the CA.
    public: Option<Arc<Reloading<KeyPair>>>,
    revoked: Arc<RwLock<Revoked>>,
}

/// The revocations of the newest access policy that a node of the process has.
#[derive(Debug, Default)]
struct Revoked {
    policy_version: u64,
    revocations: Revocations,
}

impl NodeTls {
    /// Loads the files. The node certificate must name `cluster` and the `required` roles, now and after every reload.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, a key does not match its certificate, or a certificate has expired. Also
    /// fails if the node certificate is not signed by one of the CAs, names another cluster, or lacks a role.
    pub fn load(files: NodeFiles, cluster: &str, required: &[NodeRole]) -> Result<Self, FileError> {
        let public = files.public.map(|pair| {
            Reloading::load(vec![pair.cert, pair.key], |files| KeyPair::parse(&files[0], &files[1]))
                .map(Arc::new)
        });
        let public = public.transpose()?;
        let parser =
            Parser { cluster: cluster.to_owned(), required: required.to_vec(), public: public.clone() };
        let paths = vec![files.ca, files.node.cert, files.node.key];
        let node = Reloading::load(paths, move |files| parser.parse(&files[0], &files[1], &files[2]))?;
        Ok(Self { cluster: cluster.into(), node: Arc::new(node), public, revoked: Arc::default() })
    }

    /// Checks the files for changes once per second. Never returns.
    pub async fn run(self) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            self.reload();
        }
    }

    /// Checks the files for changes now, and returns whether a new version is in use.
    pub fn reload(&self) -> bool {
        self.node.reload() | self.public.as_ref().is_some_and(|public| public.reload())
    }

    /// Rejects the node certificates that `policy` revokes from now on. Ignores a policy that is older than the last one.
    pub fn apply_policy(&self, policy: &AccessPolicy) {
        let mut revoked = self.revoked.write().unwrap_or_else(PoisonError::into_inner);
        if policy.version <= revoked.policy_version {
            return;
        }
        revoked.policy_version = policy.version;
        if revoked.revocations != policy.revocations {
            revoked.revocations.clone_from(&policy.revocations);
            self.node.notify();
        }
    }

    /// Checks the certificate of another node against the last [`Self::apply_policy`].
    ///
    /// # Errors
    /// [`CertificateError::Revoked`].
    pub fn check_revocation(&self, id: CredentialId) -> Result<(), rustls::Error> {
        let revoked = self.revoked.read().unwrap_or_else(PoisonError::into_inner);
        if revoked.revocations.includes(&Revocation::Credential(id)) {
            return Err(rustls::Error::InvalidCertificate(CertificateError::Revoked));
        }
        Ok(())
    }

    /// Returns a receiver that is notified after the CAs, the node certificate or the revocations have changed.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.node.changes()
    }

    /// Returns the number of checks that found invalid files. It keeps rising until the files are corrected.
    pub fn reload_failures(&self) -> u64 {
        self.node.failures() + self.public.as_ref().map_or(0, |public| public.failures())
    }

    /// Returns the name of the cluster.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the cluster and the roles in the node certificate.
    pub fn identity(&self) -> NodeIdentity {
        self.node.get().identity.clone()
    }

    /// Returns whether the node certificate or the public one is valid for `host`, a DNS name or an IP address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let Ok(name) = server_name(host) else { return false };
        let has_name = |certified: &CertifiedKey| {
            ParsedCertificate::try_from(&certified.cert[0])
                .is_ok_and(|leaf| verify_server_name(&leaf, &name).is_ok())
        };
        has_name(&self.node.get().certified)
            || self.public.as_ref().is_some_and(|public| has_name(&public.get().certified))
    }

    /// Returns the expiry times of `node`, `ca` and, if there is one, `public`, in seconds since the Unix epoch. That of
    /// `ca` is the earliest one in its file.
    pub fn expiries(&self) -> Vec<(&'static str, u64)> {
        let loaded = self.node.get();
        let public = self.public.as_ref().map(|public| ("public", public.get().not_after));
        [("node", loaded.not_after), ("ca", loaded.ca_not_after)].into_iter().chain(public).collect()
    }

    /// Returns the configuration for the next connection of a listener. A client certificate is optional, but the
    /// handshake fails on an invalid one.
    pub fn server_config(&self, kind: ServerKind) -> Arc<ServerConfig> {
        let loaded = self.node.get();
        match kind {
            ServerKind::Internal => loaded.internal.clone(),
            ServerKind::Client => loaded.client.clone(),
            ServerKind::Admin => loaded.admin.clone(),
        }
    }

    /// Returns the connector for the next connection to another node. It presents the node certificate.
    pub fn connector(&self) -> Arc<Connector> {
        self.node.get().connector.clone()
    }

    /// Verifies the certificate chain of an open connection's client against the current CAs and the current time.
    ///
    /// # Errors
    /// Returns the reason why a handshake with this chain would now fail, or that it is the revoked chain of a node. The
    /// revocation of a principal's certificate is checked for each call instead, because a call can also have a token.
    pub fn verify_client(&self, chain: &[CertificateDer<'_>]) -> Result<(), String> {
        verify_client(&*self.node.get().client_verifier, chain)
            .and_then(|()| match PeerCertificate::parse(chain) {
                Ok(PeerCertificate { identity: Identity::Node(_), id, .. }) => self.check_revocation(id),
                _ => Ok(()),
            })
            .map_err(|error| format!("the client certificate {}", certificate_problem(&error)))
    }

    /// Signs `message` with the key of the node certificate.
    ///
    /// # Errors
    /// Fails if the system provides no random numbers.
    pub fn sign(&self, message: &[u8]) -> Result<NodeSignature, String> {
        let certified = self.node.get().certified.clone();
        let signer = certified.key.choose_scheme(&SIGNATURE_SCHEMES).ok_or("the node's key cannot sign")?;
        let bytes = signer.sign(&[SIGNATURE_CONTEXT, message].concat()).map_err(|error| error.to_string())?;
        Ok(NodeSignature { bytes, chain: certified.cert.clone() })
    }

    /// Returns whether a node of this cluster with `role` has signed `message`, and the current CAs accept its certificate.
    pub fn is_signed_by(&self, role: impl Into<NodeRole>, message: &[u8], signature: &NodeSignature) -> bool {
        if self.verify_client(&signature.chain).is_err() {
            return false;
        }
        let (Ok(PeerCertificate { identity: Identity::Node(node), .. }), Some(Ok(key))) =
            (PeerCertificate::parse(&signature.chain), signature.chain.first().map(public_key))
        else {
            return false;
        };
        let (signed, supported) =
            ([SIGNATURE_CONTEXT, message].concat(), provider().signature_verification_algorithms.mapping);
        let mut algorithms = supported
            .iter()
            .filter(|(scheme, _)| SIGNATURE_SCHEMES.contains(scheme))
            .filter_map(|(_, algorithms)| algorithms.first());
        node.cluster == self.cluster()
            && node.has(role)
            && algorithms.any(|algorithm| algorithm.verify_signature(&key, &signed, &signature.bytes).is_ok())
    }
}

fn verify_client(
    verifier: &dyn ClientCertVerifier,
    chain: &[CertificateDer<'_>],
) -> Result<(), rustls::Error> {
    let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
    verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).map(drop)
}

/// Everything that is derived from one version of the CAs and the node certificate.
struct Loaded {
    identity: NodeIdentity,
    certified: Arc<CertifiedKey>,
    not_after: u64,
    ca_not_after: u64,
    connector: Arc<Connector>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    internal: Arc<ServerConfig>,
    client: Arc<ServerConfig>,
    admin: Arc<ServerConfig>,
}

/// Validates a version of the files, and builds the configurations from it.
struct Parser {
    cluster: String,
    required: Vec<NodeRole>,
    public: Option<Arc<Reloading<KeyPair>>>,
}

impl Parser {
    fn parse(&self, ca: &File, cert: &File, key: &File) -> Result<Loaded, FileError> {
        let (roots, ca_not_after) = pem::roots(ca)?;
        let pair = KeyPair::parse(cert, key)?;
        let chain = &pair.certified.cert;
        let identity = self.identity(chain).map_err(|problem| cert.error(problem))?;
        let connector = Arc::new(Connector::new(roots.clone(), Some(&pair)));
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
            .allow_unauthenticated()
            .build()
            .expect("there is at least one CA");
        let name = server_name(&node_server_name(&self.cluster)).expect("the cluster name is a DNS label");
        connector.verify(&name, chain).and_then(|()| verify_client(&*client_verifier, chain)).map_err(
            |error| {
                cert.error(format!("{} (verified with {})", certificate_problem(&error), ca.path.display()))
            },
        )?;

        let node: Arc<dyn ResolvesServerCert> = Arc::new(SingleCertAndKey::from(pair.certified.clone()));
        let public = self.public.clone().map_or_else(|| node.clone(), |public| public as _);
        Ok(Loaded {
            identity,
            certified: pair.certified.clone(),
            not_after: pair.not_after,
            ca_not_after,
            connector,
            internal: server_config(&client_verifier, node, &["h2"]),
            client: server_config(&client_verifier, public.clone(), &["h2", "http/1.1"]),
            admin: server_config(&client_verifier, public, &["h2", "http/1.1"]),
            client_verifier,
        })
    }

    fn identity(&self, chain: &[CertificateDer<'_>]) -> Result<NodeIdentity, String> {
        let cluster = &self.cluster;
        check_cluster_name(cluster).map_err(|error| format!("cannot be used: {error}"))?;
        let Ok(PeerCertificate { identity: Identity::Node(node), .. }) = PeerCertificate::parse(chain) else {
            let name = node_server_name(cluster);
            return Err(format!(
                "is not a node certificate, which has the DNS name {name} and names no other cluster"
            ));
        };
        if node.cluster != *cluster {
            return Err(format!("is for the cluster {:?}, but this cluster is {cluster:?}", node.cluster));
        }
        match self.required.iter().find(|role| !node.has(**role)) {
            Some(role) => Err(format!(
                "lacks the role {role} (the DNS name {}), which this process needs; it is for {node}",
                role_name(*role, cluster)
            )),
            None => Ok(node),
        }
    }
}

impl ResolvesServerCert for Reloading<KeyPair> {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.get().certified.clone())
    }
}

fn server_config(
    verifier: &Arc<dyn ClientCertVerifier>,
    certificate: Arc<dyn ResolvesServerCert>,
    protocols: &[&str],
) -> Arc<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_client_cert_verifier(verifier.clone())
        .with_cert_resolver(certificate);
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    config.ignore_client_order = true;
    // A resumed session skips the verification of the client certificate, whose CA may have been withdrawn.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}
