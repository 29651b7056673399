//! TLS on a dialed socket: the handshake, and the checks of the server's certificate that follow it.

use std::io;
use std::sync::{Arc, Mutex};

use tonic::Status;
use trunkline_tls::rustls::pki_types::{CertificateDer, UnixTime};
use trunkline_tls::{
    ClientTls, Connector, Identity, NodeIdentity, NodeRole, NodeTls, PeerCertificate, explain,
    node_server_name,
};
use trunkline_types::MutexExt as _;
use trunkline_types::access::CredentialId;

use crate::error::{tls_failure, unreachable};
use crate::socket::Socket;

/// Decides whether a node whose certificate has the given roles may serve the method at a path.
pub type MayServe = fn(path: &str, roles: &[NodeRole]) -> bool;

/// The TLS settings of a transport.
#[derive(Clone, Debug)]
pub(crate) enum Security {
    /// The server's certificate must name the host in its address.
    Client(ClientTls),
    /// The server must be a node of this cluster, with a role that serves each called method.
    Node(NodeTls, MayServe),
}

/// A socket after the TLS handshake.
pub(crate) struct Secured {
    pub(crate) socket: Box<dyn Socket>,
    /// The server, if this side is a node.
    pub(crate) server: Option<Arc<ServerNode>>,
    /// Whether this side has a certificate, which the server can still reject.
    pub(crate) has_certificate: bool,
}

impl Security {
    fn connector(&self) -> Arc<Connector> {
        match self {
            Self::Client(tls) => tls.connector(),
            Self::Node(tls, _) => tls.connector(),
        }
    }

    /// Performs the handshake on `socket`, which is connected to `address`.
    pub(crate) async fn secure(&self, socket: Box<dyn Socket>, address: &str) -> Result<Secured, Status> {
        let host = match self {
            Self::Client(_) => host_of(address).to_owned(),
            Self::Node(tls, _) => node_server_name(tls.cluster()),
        };
        let connector = self.connector();
        let stream = connector.connect(&host, socket).await.map_err(|error| match explain(&error) {
            Some(explanation) => tls_failure(address, &explanation),
            None => {
                unreachable(address, format!("the TLS handshake was interrupted ({error}); does it use TLS?"))
            }
        })?;
        let has_certificate = connector.config().client_auth_cert_resolver.has_certs();
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let server = match self {
            Self::Client(_) => None,
            // The handshake also accepts a wildcard or a certificate of several clusters.
            Self::Node(tls, may_serve) => match PeerCertificate::parse(&chain) {
                Ok(PeerCertificate { identity: Identity::Node(identity), id, not_after })
                    if identity.cluster == tls.cluster() =>
                {
                    tls.check_revocation(id)
                        .map_err(|_| tls_failure(address, "its certificate has been revoked"))?;
                    let (tls, may_serve, verified_by) = (tls.clone(), *may_serve, Mutex::new(connector));
                    Some(Arc::new(ServerNode { identity, may_serve, tls, chain, id, not_after, verified_by }))
                }
                _ => {
                    return Err(tls_failure(
                        address,
                        "its certificate is not a node certificate of this cluster",
                    ));
                }
            },
        };
        Ok(Secured { socket: Box::new(stream), server, has_certificate })
    }
}

/// Returns the host of `HOST:PORT` or `[IPV6]:PORT`.
fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// The node at the other end of a connection, as its certificate describes it.
#[derive(Debug)]
pub(crate) struct ServerNode {
    identity: NodeIdentity,
    may_serve: MayServe,
    tls: NodeTls,
    chain: Vec<CertificateDer<'static>>,
    id: CredentialId,
    /// The expiry time of the chain, in seconds since the Unix epoch.
    not_after: u64,
    /// The version of the CAs against which the chain was last verified.
    verified_by: Mutex<Arc<Connector>>,
}

impl ServerNode {
    /// Fails unless the node, which is at `address`, may serve the method at `path`.
    pub(crate) fn check_method(&self, address: &str, path: &str) -> Result<(), Status> {
        if (self.may_serve)(path, &self.identity.roles) {
            return Ok(());
        }
        Err(tls_failure(
            address,
            &format!("its certificate is for {}, which may not serve {path}", self.identity),
        ))
    }

    /// Fails if the node's certificate has expired or been revoked since the handshake, or if its CA has been withdrawn.
    pub(crate) fn check_certificate(&self) -> io::Result<()> {
        self.tls
            .check_revocation(self.id)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        let current = self.tls.connector();
        let mut verified_by = self.verified_by.locked();
        if !Arc::ptr_eq(&current, &verified_by) || UnixTime::now().as_secs() > self.not_after {
            current.verify_server(&node_server_name(self.tls.cluster()), &self.chain)?;
            *verified_by = current;
        }
        Ok(())
    }
}
