//! The key that signs a cluster's own tokens, or those of its webhooks.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{Jwk, JwkSet, PublicKeyUse, ThumbprintHash};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rcgen::KeyPair;
use serde_json::{Value, json};

use super::{IssueError, Result, Validity, generate_key};
use crate::clock::{self, unix_seconds};
use crate::{key_file, own_issuer};

/// The domain `invalid` never resolves (RFC 6761).
const UNUSED_URI: &str = "https://trunkline.invalid/";

/// A private key that signs tokens with ES256. Its key ID is its thumbprint (RFC 7638).
pub struct TokenKey {
    pem: String,
    key: EncodingKey,
    public: Jwk,
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenKey").field("id", &self.public.common.key_id).finish_non_exhaustive()
    }
}

impl TokenKey {
    /// Generates a key.
    ///
    /// # Errors
    /// Fails if the system provides no random numbers.
    pub fn generate() -> Result<Self> {
        Self::from_key(&generate_key()?)
    }

    pub(crate) fn from_key(pair: &KeyPair) -> Result<Self> {
        let key = EncodingKey::from_ec_der(pair.serialized_der());
        let mut public = Jwk::from_encoding_key(&key, Algorithm::ES256)?;
        public.common.key_id = Some(public.thumbprint(ThumbprintHash::SHA256)?);
        public.common.public_key_use = Some(PublicKeyUse::Signature);
        Ok(Self { pem: pair.serialize_pem(), key, public })
    }

    pub(crate) fn private_pem(&self) -> &str {
        &self.pem
    }

    pub(crate) fn public(&self) -> &Jwk {
        &self.public
    }

    /// Returns a JWK set (RFC 7517) that contains only the public half of this key.
    pub fn jwks(&self) -> String {
        format_jwks(vec![self.public.clone()])
    }

    /// Returns a token of the issuer of `cluster` for `subject`.
    ///
    /// # Errors
    /// Fails if the system provides no random numbers.
    pub fn token(&self, cluster: &str, subject: &str, validity: Validity) -> Result<String> {
        self.sign(&claims(cluster, subject, validity)?)
    }

    /// Returns a key file for `subject`, in the JSON format of a Google service account. `project` is only the default
    /// project of the clients that use it. `address` is the `HOST:PORT` at which they reach the token endpoint.
    ///
    /// # Errors
    /// Fails if the system provides no random numbers.
    pub fn key_file(
        &self,
        cluster: &str,
        subject: &str,
        project: &str,
        address: &str,
        validity: Validity,
    ) -> Result<String> {
        let private_key = KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256)?.serialize_pem();
        let public_key =
            Jwk::from_encoding_key(&EncodingKey::from_rsa_pem(private_key.as_bytes())?, Algorithm::RS256)?;
        let mut claims = claims(cluster, subject, validity)?;
        claims["aud"] = key_file::audience(&own_issuer(cluster)).into();
        claims["cnf"] = json!({ "jwk": public_key });
        let key_id = key_file::key_id(&self.sign(&claims)?);
        let file = json!({
            "type": "service_account",
            "project_id": project,
            "private_key_id": key_id,
            "private_key": private_key,
            "token_uri": key_file::token_uri(address, &key_id),
            // Clients reject a file without these fields, but their values have no effect.
            "client_email": format!("{subject}@trunkline.invalid"),
            "client_id": subject,
            "auth_uri": UNUSED_URI,
            "auth_provider_x509_cert_url": UNUSED_URI,
            "client_x509_cert_url": UNUSED_URI,
        });
        Ok(format!("{file:#}"))
    }

    /// Returns a token with exactly these claims.
    ///
    /// # Errors
    /// Fails if the system provides no random numbers.
    pub fn sign(&self, claims: &Value) -> Result<String> {
        let header = Header { kid: self.public.common.key_id.clone(), ..Header::new(Algorithm::ES256) };
        Ok(jsonwebtoken::encode(&header, claims, &self.key)?)
    }
}

fn claims(cluster: &str, subject: &str, validity: Validity) -> Result<Value> {
    // Two tokens of the same second would otherwise have the same ID, and could only be revoked together.
    let mut unique = [0_u8; 16];
    let filled = trunkline_tls::provider().secure_random.fill(&mut unique);
    filled.map_err(|_| IssueError::Invalid("the system provides no random numbers".to_owned()))?;
    Ok(json!({
        "jti": URL_SAFE_NO_PAD.encode(unique),
        "iss": own_issuer(cluster),
        "aud": own_issuer(cluster),
        "sub": subject,
        "iat": unix_seconds(clock::now().min(validity.not_after)),
        "nbf": unix_seconds(validity.not_before),
        "exp": unix_seconds(validity.not_after),
    }))
}

pub(crate) fn format_jwks(keys: Vec<Jwk>) -> String {
    serde_json::to_string_pretty(&JwkSet { keys }).expect("a key set has only string keys") + "\n"
}
