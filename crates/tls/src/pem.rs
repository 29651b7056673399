//! Parses CA bundles, certificates and keys from PEM files (RFC 7468).

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CipherSuite, RootCertStore};

use crate::explain::format_time;
use crate::identity::{certain_expiry, earliest_expiry};
use crate::reloading::{File, FileError};

/// The PEM files of a certificate and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPairFiles {
    /// The certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// The unencrypted private key.
    pub key: PathBuf,
}

/// Returns the cryptography of all connections. It prefers AES-128-GCM, which needs the least CPU per byte.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        let mut provider = aws_lc_rs::default_provider();
        provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        Arc::new(provider)
    });
    PROVIDER.clone()
}

/// Returns the certificates in `file`, and their earliest expiry time in seconds since the Unix epoch.
fn certificates(file: &File) -> Result<(Vec<CertificateDer<'static>>, u64), FileError> {
    // The parser's errors quote lines of the file, which may be part of a key.
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&file.bytes)
        .collect::<Result<_, _>>()
        .map_err(|_| file.error("has an incomplete or malformed PEM section"))?;
    if certificates.is_empty() {
        return Err(file.error("contains no certificate in PEM format"));
    }
    let not_after =
        earliest_expiry(&certificates).map_err(|error| file.error(format!("is invalid: {error}")))?;
    Ok((certificates, not_after))
}

/// Parses a CA bundle. Also returns its earliest expiry time, in seconds since the Unix epoch.
pub(crate) fn roots(file: &File) -> Result<(Arc<RootCertStore>, u64), FileError> {
    let (certificates, not_after) = certificates(file)?;
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots
            .add(certificate)
            .map_err(|error| file.error(format!("has an invalid CA certificate: {error}")))?;
    }
    Ok((Arc::new(roots), not_after))
}

/// A certificate chain with its private key.
#[derive(Debug)]
pub(crate) struct KeyPair {
    pub(crate) certified: Arc<CertifiedKey>,
    /// The earlier expiry time of the certificate and its issuer, in seconds since the Unix epoch.
    pub(crate) not_after: u64,
}

impl KeyPair {
    /// Fails if the certificate or its issuer has expired, or if the key belongs to another certificate.
    pub(crate) fn parse(cert: &File, key: &File) -> Result<Self, FileError> {
        let (chain, _) = certificates(cert)?;
        let not_after = certain_expiry(&chain).map_err(|error| cert.error(format!("is invalid: {error}")))?;
        if not_after < UnixTime::now().as_secs() {
            return Err(cert.error(format!("has a certificate that expired on {}", format_time(not_after))));
        }
        let der = PrivateKeyDer::from_pem_slice(&key.bytes)
            .map_err(|_| key.error("contains no unencrypted private key in PEM format"))?;
        let certified = CertifiedKey::from_der(chain, der, &provider()).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                key.error(format!("does not match the certificate in {}", cert.path.display()))
            }
            rustls::Error::InvalidCertificate(error) => cert.error(format!("is invalid: {error}")),
            _ => key.error("is not a valid RSA, ECDSA or Ed25519 key"),
        })?;
        Ok(Self { certified: Arc::new(certified), not_after })
    }
}
