//! The keys that sign the tokens of webhook requests.
//!
//! A tenant chooses the audience of these tokens and receives them, so they must be useless as credentials. They therefore
//! have their own keys and their own issuer, neither of which a [`TokenVerifier`](crate::TokenVerifier) trusts.

use std::fs;
use std::path::Path;
use std::time::Duration;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::json;
use trunkline_tls::{File, FileError, Reloading};
use trunkline_types::limits::ACK_DEADLINE_MAX;

use crate::atomic_file::{self, SECRET};
use crate::clock::{self, unix_seconds};
use crate::issue::{IssueError, TokenKey, format_jwks};

/// How far the `iat` claim lies in the past, because some libraries reject a token if their clock is behind it.
const BACKDATING: Duration = Duration::from_mins(1);
const PEM_END: &str = "-----END PRIVATE KEY-----";

/// The keys in one file, which is reloaded when it changes. The first key signs, and all are published.
#[derive(Debug)]
pub struct WebhookKeys {
    issuer: String,
    /// Never empty.
    keys: Reloading<Vec<TokenKey>>,
}

impl WebhookKeys {
    /// Loads the keys with which the pop servers of `cluster` sign.
    ///
    /// # Errors
    /// Fails unless the file has one or more ECDSA P-256 keys, in PKCS #8 and PEM.
    pub fn load(path: &Path, cluster: &str) -> Result<Self, FileError> {
        let keys = Reloading::load(vec![path.to_owned()], |files| parse(&files[0]))?;
        Ok(Self { issuer: format!("trunkline-webhooks:{cluster}"), keys })
    }

    /// Writes a new key to `path`, unless that file exists.
    ///
    /// # Errors
    /// Fails if the file or its directory cannot be created.
    pub fn create_if_missing(path: &Path) -> Result<(), IssueError> {
        if path.exists() {
            return Ok(());
        }
        let key = TokenKey::generate()?;
        let directory = path.parent().map_or(Ok(()), fs::create_dir_all);
        let written = directory.and_then(|()| atomic_file::write(path, key.private_pem().as_bytes(), SECRET));
        written.map_err(|error| IssueError::File { action: "write", path: path.to_owned(), error })
    }

    /// Returns the public keys, as a JWK set (RFC 7517).
    pub fn jwks(&self) -> String {
        format_jwks(self.keys.fresh().iter().map(|key| key.public().clone()).collect())
    }

    /// Returns a JSON Web Token that is signed with ES256. It is valid for 10 minutes, the longest time of a request.
    ///
    /// # Errors
    /// Fails if the system provides no random numbers.
    pub fn token(
        &self,
        audience: &str,
        subject: &str,
        principal: Option<&str>,
    ) -> Result<String, IssueError> {
        let now = clock::now();
        let mut claims = json!({
            "iss": self.issuer,
            "aud": audience,
            "sub": subject,
            "iat": unix_seconds(now - BACKDATING),
            "exp": unix_seconds(now + ACK_DEADLINE_MAX),
        });
        if let Some(principal) = principal {
            claims["principal"] = principal.into();
        }
        self.keys.fresh()[0].sign(&claims)
    }
}

fn parse(file: &File) -> Result<Vec<TokenKey>, FileError> {
    let text = String::from_utf8_lossy(&file.bytes);
    let key = |pem: &str| {
        let pair = KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ECDSA_P256_SHA256).ok()?;
        TokenKey::from_key(&pair).ok()
    };
    let keys: Option<Vec<TokenKey>> = text.trim().split_inclusive(PEM_END).map(key).collect();
    keys.filter(|keys| !keys.is_empty()).ok_or_else(|| {
        file.error(
            "must contain only P-256 private keys in PEM format; create one with `openssl genpkey -algorithm EC \
             -pkeyopt ec_paramgen_curve:P-256`",
        )
    })
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::{IssuerOptions, Options, TokenError, TokenVerifier, own_issuer};

    #[test]
    fn first_key_signs_and_all_are_published() {
        let directory = TempDir::new().unwrap();
        let (path, jwks) = (directory.path().join("webhook.key"), directory.path().join("jwks.json"));
        let [first, second] = [(); 2].map(|()| TokenKey::generate().unwrap());
        fs::write(&path, [first.private_pem(), second.private_pem()].concat()).unwrap();
        let keys = WebhookKeys::load(&path, "test").unwrap();
        assert_eq!(keys.jwks(), format_jwks(vec![first.public().clone(), second.public().clone()]));

        fs::write(&jwks, first.jwks()).unwrap();
        let issuer = IssuerOptions {
            jwks_file: Some(jwks),
            ..IssuerOptions::new("hooks", "trunkline-webhooks:test", "https://example.com/")
        };
        let token = keys.token(&issuer.audience, "orders/billing", None).unwrap();
        let receiver =
            TokenVerifier::new(&Options { issuers: vec![issuer], ..Options::default() }, "other", None);
        assert_eq!(
            receiver.unwrap().verify(&token).unwrap().principal.name().as_str(),
            "hooks:orders/billing"
        );

        fs::write(&path, "").unwrap();
        assert!(WebhookKeys::load(&path, "test").is_err());
    }

    #[test]
    fn token_is_no_credential_even_if_its_key_is_trusted() {
        let directory = TempDir::new().unwrap();
        let (path, jwks) = (directory.path().join("new/webhook.key"), directory.path().join("jwks.json"));
        WebhookKeys::create_if_missing(&path).unwrap();
        let keys = WebhookKeys::load(&path, "test").unwrap();
        fs::write(&jwks, keys.jwks()).unwrap();
        let options = Options { jwks_file: Some(jwks), ..Options::default() };
        let token = keys.token(&own_issuer("test"), "admin", Some("admin")).unwrap();
        let verified = TokenVerifier::new(&options, "test", None).unwrap().verify(&token);
        assert!(matches!(verified, Err(TokenError::UnknownIssuer(_))));
    }
}
