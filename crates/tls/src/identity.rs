//! The identity that a certificate states.
//!
//! A node certificate has the DNS name `node.CLUSTER.trunkline.internal`, and one `ROLE.CLUSTER.trunkline.internal`
//! per role. A client certificate has no name in that domain, and its common name is the principal.

use std::fmt;

use rustls::pki_types::CertificateDer;
use trunkline_types::Role;
use trunkline_types::access::{CredentialId, PrincipalName};
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

const DOMAIN: &str = "trunkline.internal";
const NODE_LABEL: &str = "node";

/// A role that a node certificate can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeRole {
    /// A service that the process may run.
    Service(Role),
    /// The commands that create and extend a cluster.
    Operator,
}

impl NodeRole {
    /// Returns all roles.
    pub fn all() -> impl Iterator<Item = Self> {
        Role::ALL.into_iter().map(Self::Service).chain([Self::Operator])
    }

    /// Returns the first label of the role's DNS name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Service(role) => role.as_str(),
            Self::Operator => "operator",
        }
    }
}

impl From<Role> for NodeRole {
    fn from(role: Role) -> Self {
        Self::Service(role)
    }
}

impl fmt::Display for NodeRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Returns the DNS name that every node certificate of `cluster` has. Nodes dial each other with this server name, so
/// their addresses need not be in their certificates.
pub fn node_server_name(cluster: &str) -> String {
    format!("{NODE_LABEL}.{cluster}.{DOMAIN}")
}

/// Returns the DNS name that gives a node certificate `role` in `cluster`.
pub fn role_name(role: impl Into<NodeRole>, cluster: &str) -> String {
    format!("{}.{cluster}.{DOMAIN}", role.into())
}

/// Returns whether the DNS name is in `trunkline.internal`, the domain that is reserved for node certificates.
pub fn is_reserved_name(name: &str) -> bool {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    name.strip_suffix(DOMAIN).is_some_and(|start| start.is_empty() || start.ends_with('.'))
}

/// Checks that a cluster name can be part of the names in a certificate.
///
/// # Errors
/// Fails unless `cluster` is a DNS label (RFC 1123) in lower case.
pub fn check_cluster_name(cluster: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if (1..=63).contains(&cluster.len())
        && cluster.bytes().all(is_allowed)
        && cluster.trim_matches('-') == cluster
    {
        return Ok(());
    }
    Err(format!(
        "with TLS, the cluster name must be 1 to 63 lower-case letters, digits and inner hyphens, but it is {cluster:?}"
    ))
}

/// The cluster and the roles in a node certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The name of the node's cluster.
    pub cluster: String,
    /// The node's roles, in the order of [`NodeRole::all`].
    pub roles: Vec<NodeRole>,
}

impl NodeIdentity {
    /// Returns whether the certificate names `role`.
    pub fn has(&self, role: impl Into<NodeRole>) -> bool {
        self.roles.contains(&role.into())
    }

    /// Matches names exactly, so a wildcard gives no role. Ignores unknown roles, which a later version may add.
    fn from_names(names: &[String]) -> Result<Self, String> {
        let mut clusters = names.iter().filter_map(|name| {
            name.strip_prefix(NODE_LABEL)?.strip_prefix('.')?.strip_suffix(DOMAIN)?.strip_suffix('.')
        });
        match (clusters.next(), clusters.next()) {
            (Some(cluster), None) if check_cluster_name(cluster).is_ok() => {
                let roles =
                    NodeRole::all().filter(|role| names.contains(&role_name(*role, cluster))).collect();
                Ok(Self { cluster: cluster.to_owned(), roles })
            }
            _ => Err(format!(
                "the certificate has names in {DOMAIN}, but not exactly one of the form {}",
                node_server_name("CLUSTER")
            )),
        }
    }
}

impl fmt::Display for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let roles: Vec<_> = self.roles.iter().map(|role| role.as_str()).collect();
        let roles = if roles.is_empty() { "no role".to_owned() } else { roles.join("+") };
        write!(f, "{roles} of {}", self.cluster)
    }
}

/// The holder of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    /// A node, possibly of another cluster. It is never a principal.
    Node(NodeIdentity),
    /// A client, named by the certificate's common name.
    Client(PrincipalName),
}

/// The identity and the end of validity in a peer's certificate chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCertificate {
    /// The holder of the certificate.
    pub identity: Identity,
    /// The ID by which the peer's own certificate is revoked.
    pub id: CredentialId,
    /// The earliest expiry time in the chain, in seconds since the Unix epoch.
    pub not_after: u64,
}

impl PeerCertificate {
    /// Parses a chain that starts with the peer's own certificate. Verifies no signature, so the chain must come from a
    /// completed handshake.
    ///
    /// # Errors
    /// Fails if the certificate is neither a node certificate nor a client certificate. The message gives the reason.
    pub fn parse(chain: &[CertificateDer<'_>]) -> Result<Self, String> {
        let leaf = decode(chain.first().ok_or("there is no certificate")?)?;
        let mut reserved = host_names(&leaf)?;
        reserved.retain(|name| is_reserved_name(name));
        let identity = if reserved.is_empty() {
            Identity::Client(client_name(&leaf)?)
        } else {
            Identity::Node(NodeIdentity::from_names(&reserved)?)
        };
        let signed: &[u8] = leaf.tbs_certificate.as_ref();
        let id = CredentialId::new(signed, earliest_expiry(&chain[..1])?);
        Ok(Self { identity, id, not_after: earliest_expiry(chain)? })
    }
}

fn decode<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, String> {
    X509Certificate::from_der(der).map(|(_, certificate)| certificate).map_err(malformed)
}

/// Returns the public key of a certificate, without the identifier of its algorithm.
pub(crate) fn public_key(der: &CertificateDer<'_>) -> Result<Vec<u8>, String> {
    let certificate = decode(der)?;
    Ok(certificate.public_key().subject_public_key.data.to_vec())
}

fn malformed(error: impl fmt::Display) -> String {
    format!("the certificate is malformed: {error}")
}

/// Returns the DNS names among the subject alternative names, in lower case.
fn host_names(certificate: &X509Certificate<'_>) -> Result<Vec<String>, String> {
    let extension = certificate.subject_alternative_name().map_err(malformed)?;
    let names = extension.iter().flat_map(|extension| &extension.value.general_names);
    let names = names.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    Ok(names.collect())
}

fn client_name(certificate: &X509Certificate<'_>) -> Result<PrincipalName, String> {
    // rustls also accepts a certificate without this extension, such as a carelessly issued server certificate.
    if !certificate.extended_key_usage().map_err(malformed)?.is_some_and(|usage| usage.value.client_auth) {
        return Err("the certificate does not have the extended key usage clientAuth".to_owned());
    }
    let mut names = certificate.subject().iter_common_name();
    let (Some(name), None) = (names.next(), names.next()) else {
        return Err("the certificate must have exactly one common name".to_owned());
    };
    PrincipalName::new(name.as_str().map_err(malformed)?)
        .map_err(|error| format!("the certificate's common name {error}"))
}

/// Returns when no peer can accept `chain` any longer, in seconds since the Unix epoch. That is when its first certificate
/// expires, or the last one that names its issuer. A peer may need none of the others, such as a cross-certificate.
pub(crate) fn certain_expiry(chain: &[CertificateDer<'_>]) -> Result<u64, String> {
    let chain = chain.iter().map(decode).collect::<Result<Vec<_>, _>>()?;
    let (leaf, others) = chain.split_first().ok_or("there is no certificate")?;
    let issuers = others.iter().filter(|other| other.subject().as_raw() == leaf.issuer().as_raw());
    Ok(expiry(leaf).min(issuers.map(expiry).max().unwrap_or(u64::MAX)))
}

fn expiry(certificate: &X509Certificate<'_>) -> u64 {
    certificate.validity().not_after.timestamp().try_into().unwrap_or(0)
}

/// Returns the earliest expiry time of `certificates`, in seconds since the Unix epoch.
pub(crate) fn earliest_expiry(certificates: &[CertificateDer<'_>]) -> Result<u64, String> {
    certificates.iter().try_fold(u64::MAX, |earliest, der| Ok(earliest.min(expiry(&decode(der)?))))
}
