//! The dialing side of a connection.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::pem::{self, KeyPair, KeyPairFiles, provider};
use crate::reloading::{FileError, Reloading};
use crate::stream::{ReadAhead, SEND_BUFFER_BYTES};

/// Opens TLS connections with one version of the CAs and of the client certificate.
#[derive(Debug)]
pub struct Connector {
    config: Arc<ClientConfig>,
    verifier: Arc<WebPkiServerVerifier>,
}

impl Connector {
    /// `roots` must not be empty.
    pub(crate) fn new(roots: Arc<RootCertStore>, identity: Option<&KeyPair>) -> Self {
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider()).build();
        let verifier = verifier.expect("there is at least one CA");
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_webpki_verifier(verifier.clone());
        let mut config = match identity {
            Some(pair) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair.certified.clone())))
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.resumption = Resumption::disabled();
        Self { config: Arc::new(config), verifier }
    }

    /// Returns the rustls configuration. It offers only HTTP/2 in ALPN.
    pub fn config(&self) -> Arc<ClientConfig> {
        self.config.clone()
    }

    /// Performs the handshake with a server whose certificate must name `host`, a DNS name or an IP address.
    ///
    /// In TLS 1.3, a server rejects a client certificate only after this has succeeded. The first read then fails.
    ///
    /// # Errors
    /// Returns the error of the socket or of the handshake. [`explain`](crate::explain) describes the latter.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        socket: S,
    ) -> io::Result<TlsStream<ReadAhead<S>>> {
        let connector = TlsConnector::from(self.config());
        let mut stream = connector.connect(server_name(host)?, ReadAhead::new(socket)).await?;
        stream.get_mut().1.set_buffer_limit(Some(SEND_BUFFER_BYTES));
        Ok(stream)
    }

    /// Verifies a server's certificate chain at the current time, as a handshake with `host` would.
    ///
    /// # Errors
    /// Returns the error with which the handshake would fail.
    pub fn verify_server(&self, host: &str, chain: &[CertificateDer<'_>]) -> io::Result<()> {
        self.verify(&server_name(host)?, chain)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    pub(crate) fn verify(
        &self,
        name: &ServerName<'_>,
        chain: &[CertificateDer<'_>],
    ) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        self.verifier.verify_server_cert(leaf, intermediates, name, &[], UnixTime::now()).map(drop)
    }
}

pub(crate) fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.to_owned()).map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("{host:?} is not a host name or an IP address"))
    })
}

/// The CAs and the optional certificate of a client. Clones share their state.
#[derive(Clone, Debug)]
pub struct ClientTls(Arc<Reloading<Connector>>);

impl ClientTls {
    /// Loads the files. Without `ca`, the client trusts the CAs of the operating system.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, if the certificate has expired or does not match the key, or if `ca` is
    /// `None` and the operating system has no CAs.
    pub fn load(ca: Option<PathBuf>, identity: Option<KeyPairFiles>) -> Result<Self, FileError> {
        let system_roots = if ca.is_none() { Some(system_roots()?) } else { None };
        let paths =
            ca.into_iter().chain(identity.into_iter().flat_map(|pair| [pair.cert, pair.key])).collect();
        let connector = Reloading::load(paths, move |files| {
            let (roots, pair) = match &system_roots {
                Some(roots) => (roots.clone(), files),
                None => (pem::roots(&files[0])?.0, &files[1..]),
            };
            let identity = if let [cert, key] = pair { Some(KeyPair::parse(cert, key)?) } else { None };
            Ok(Connector::new(roots, identity.as_ref()))
        })?;
        Ok(Self(Arc::new(connector)))
    }

    /// Returns the connector for the current files. Checks them for changes at most once per second.
    pub fn connector(&self) -> Arc<Connector> {
        self.0.fresh()
    }
}

fn system_roots() -> Result<Arc<RootCertStore>, FileError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        let problem = "contains no CA; pass the cluster's CA with --ca or TRUNKLINE_CA".to_owned();
        return Err(FileError { path: "the system's certificate store".into(), problem });
    }
    Ok(Arc::new(roots))
}
