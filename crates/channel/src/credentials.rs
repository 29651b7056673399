//! The CA, token and certificate with which a client connects.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::HeaderValue;
use thiserror::Error;
use tonic::{Code, Status};
use trunkline_api::status::{metadata_of, with_metadata};
use trunkline_tls::{ClientTls, FileError, KeyPairFiles, Reloading};
use trunkline_types::limits::TOKEN_BYTES_MAX;

/// The start of the `authorization` header.
const SCHEME: &[u8] = b"Bearer ";
/// The `ErrorInfo` key that marks a rejection of a token that has since been replaced.
const TOKEN_REPLACED: &str = "token-replaced";

/// The CA that a client trusts, and the token or certificate with which it authenticates.
///
/// Any setting turns TLS on, so a token is never sent in plaintext. Without a CA file, the client trusts the CAs of the
/// operating system. All files are read again when they change. `Debug` does not show the token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Credentials {
    ca: Option<PathBuf>,
    token: Option<TokenSource>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

#[derive(Clone, PartialEq, Eq)]
enum TokenSource {
    Text(String),
    File(PathBuf),
    /// An argument that is neither a token nor a file.
    Unrecognized,
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) | Self::Unrecognized => f.write_str("(redacted)"),
            Self::File(path) => path.fmt(f),
        }
    }
}

/// The reason why [`Credentials`] cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CredentialsError {
    /// A file is unreadable or invalid.
    #[error(transparent)]
    File(#[from] FileError),
    /// The token cannot be sent in a header.
    #[error("the token must be one word of printable ASCII characters, of at most 16 KiB")]
    InvalidToken,
    /// The token starts with the authentication scheme, which the client adds itself.
    #[error("remove \"Bearer \" from the start of the token, because the client adds it")]
    BearerPrefix,
    /// The argument of [`Credentials::token_or_file`] is neither. The error does not quote it, because it may be secret.
    #[error(
        "the value of --token (TRUNKLINE_TOKEN) is neither a JSON Web Token nor the name of an existing file"
    )]
    UnrecognizedToken,
    /// There is a client certificate without a key, or a key without a certificate.
    #[error("a client certificate needs both --cert (TRUNKLINE_CERT) and --cert-key (TRUNKLINE_CERT_KEY)")]
    IncompleteCertificate,
}

impl Credentials {
    /// Reads `TRUNKLINE_CA`, `TRUNKLINE_TOKEN` (a token or a file), `TRUNKLINE_CERT` and `TRUNKLINE_CERT_KEY`. An
    /// empty variable counts as unset.
    pub fn from_env() -> Self {
        let [ca, token, cert, key] =
            ["TRUNKLINE_CA", "TRUNKLINE_TOKEN", "TRUNKLINE_CERT", "TRUNKLINE_CERT_KEY"]
                .map(|name| std::env::var(name).ok());
        Self::from_arguments(ca.as_deref(), token.as_deref(), cert.as_deref(), key.as_deref())
    }

    /// Takes the values of the options `--ca`, `--token`, `--cert` and `--cert-key`. An empty value counts as unset.
    pub fn from_arguments(
        ca: Option<&str>,
        token: Option<&str>,
        cert: Option<&str>,
        key: Option<&str>,
    ) -> Self {
        let [ca, cert, key] =
            [ca, cert, key].map(|path| path.filter(|path| !path.is_empty()).map(PathBuf::from));
        let credentials = Self { ca, token: None, cert, key };
        match token {
            None | Some("") => credentials,
            Some(token) => credentials.token_or_file(token),
        }
    }

    /// Trusts only the CAs in this PEM file.
    pub fn ca(self, path: impl Into<PathBuf>) -> Self {
        Self { ca: Some(path.into()), ..self }
    }

    /// Sends this bearer token (RFC 6750) with every call. Servers prefer it to a client certificate.
    pub fn token(self, token: impl Into<String>) -> Self {
        Self { token: Some(TokenSource::Text(token.into())), ..self }
    }

    /// Sends the bearer token in this file with every call.
    pub fn token_file(self, path: impl Into<PathBuf>) -> Self {
        Self { token: Some(TokenSource::File(path.into())), ..self }
    }

    /// Calls [`Self::token_file`] if `text` names a file, contains a slash or ends with `.token`. Calls
    /// [`Self::token`] if it has the form of a JSON Web Token. With any other text, connecting fails.
    pub fn token_or_file(self, text: &str) -> Self {
        // The error for a missing file quotes the path, so text with the start of a JWT is not taken for one.
        let resembles_path = (text.contains('/') || text.ends_with(".token")) && !text.contains("eyJ");
        // A JWT has three parts, and the Base64 encoding of a JSON object starts with `e`.
        let resembles_jwt = text.trim_start().starts_with('e') && text.split('.').count() == 3;
        if resembles_path || Path::new(text).exists() {
            self.token_file(text)
        } else if resembles_jwt || has_bearer_prefix(text.as_bytes()) {
            self.token(text)
        } else {
            Self { token: Some(TokenSource::Unrecognized), ..self }
        }
    }

    /// Presents the certificate and private key in these PEM files. The certificate's common name is the principal.
    pub fn client_certificate(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { cert: Some(cert.into()), key: Some(key.into()), ..self }
    }

    /// Returns whether nothing is set, in which case the client connects in plaintext.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn load_tls(&self) -> Result<ClientTls, CredentialsError> {
        let identity = match (self.cert.clone(), self.key.clone()) {
            (Some(cert), Some(key)) => Some(KeyPairFiles { cert, key }),
            (None, None) => None,
            _ => return Err(CredentialsError::IncompleteCertificate),
        };
        Ok(ClientTls::load(self.ca.clone(), identity)?)
    }

    pub(crate) fn load_token(&self) -> Result<Option<Token>, CredentialsError> {
        Ok(Some(match &self.token {
            None => return Ok(None),
            Some(TokenSource::Unrecognized) => return Err(CredentialsError::UnrecognizedToken),
            Some(TokenSource::Text(text)) => Token::Fixed(header(text.as_bytes())?),
            Some(TokenSource::File(path)) => {
                Token::File(Arc::new(Reloading::load(vec![path.clone()], |files| {
                    header(&files[0].bytes)
                        .map_err(|error| files[0].error(format!("is not a token file: {error}")))
                })?))
            }
        }))
    }
}

fn has_bearer_prefix(token: &[u8]) -> bool {
    token.trim_ascii_start().get(..SCHEME.len()).is_some_and(|start| start.eq_ignore_ascii_case(SCHEME))
}

/// Returns the `authorization` header for `token`. It is marked as sensitive, which keeps it out of `Debug` output and
/// of HPACK tables.
fn header(token: &[u8]) -> Result<HeaderValue, CredentialsError> {
    if has_bearer_prefix(token) {
        return Err(CredentialsError::BearerPrefix);
    }
    let token = token.trim_ascii();
    let header = [SCHEME, token].concat();
    if token.is_empty() || token.len() > TOKEN_BYTES_MAX || !token.iter().all(u8::is_ascii_graphic) {
        return Err(CredentialsError::InvalidToken);
    }
    let mut header = HeaderValue::try_from(header).map_err(|_| CredentialsError::InvalidToken)?;
    header.set_sensitive(true);
    Ok(header)
}

/// The source of the `authorization` header.
#[derive(Clone, Debug)]
pub(crate) enum Token {
    Fixed(HeaderValue),
    File(Arc<Reloading<HeaderValue>>),
}

impl Token {
    /// Returns the token for a call that starts now.
    pub(crate) fn current(&self) -> CallToken {
        match self {
            Self::Fixed(header) => CallToken { header: header.clone(), file: None },
            Self::File(file) => CallToken { header: (*file.fresh()).clone(), file: Some(file.clone()) },
        }
    }
}

/// The token with which one call was made.
#[derive(Debug)]
pub(crate) struct CallToken {
    pub(crate) header: HeaderValue,
    file: Option<Arc<Reloading<HeaderValue>>>,
}

impl CallToken {
    /// Returns the token without the scheme.
    pub(crate) fn bare(&self) -> &[u8] {
        &self.header.as_bytes()[SCHEME.len()..]
    }

    /// Marks the call's error for [`is_token_replaced`] if that applies.
    pub(crate) fn annotate(&self, error: Status) -> Status {
        let Some(file) = self.file.as_ref().filter(|_| error.code() == Code::Unauthenticated) else {
            return error;
        };
        file.reload();
        if *file.get() == self.header { error } else { with_metadata(&error, TOKEN_REPLACED, "yes") }
    }
}

/// Returns whether a call ended with `UNAUTHENTICATED`, and the token file now has another token than the call had. A
/// new call may therefore succeed.
pub fn is_token_replaced(error: &Status) -> bool {
    error.code() == Code::Unauthenticated && metadata_of(error, TOKEN_REPLACED).is_some()
}
