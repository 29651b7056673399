//! Reads the ID of a token, and the time of issue of a token or certificate. Servers and the commands that revoke use the same code.

use serde_json::Value;
use trunkline_types::access::{CredentialId, IssuedCredential};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{Claims, expiry_of, parse, time_of};
use crate::clock::unix_seconds;
use crate::error::TokenError;
use crate::issue::{BACKDATING, CA_NAME_PREFIX};
use crate::key_file;

/// Returns the ID of a token, or of the JSON of a key file. A token that was signed with a key file has the ID of that
/// file. Verifies nothing.
///
/// # Errors
/// [`TokenError::Malformed`] or [`TokenError::Algorithm`] if no server would accept `text`.
pub fn token_id(text: &str) -> Result<CredentialId, TokenError> {
    let file: Value = serde_json::from_str(text).unwrap_or_default();
    let token = key_file::inner_token_of_file(&file).unwrap_or(text.trim());
    let (header, claims) = parse(token)?;
    match key_file::inner_token(&header, &claims) {
        Some(inner) => token_id(inner),
        None => Ok(issued_token(token, &claims)?.id),
    }
}

/// Describes a `token` that an issuer has signed, and whose claims are `claims`.
pub(super) fn issued_token(token: &str, claims: &Claims) -> Result<IssuedCredential, TokenError> {
    let (signed, _signature) = token.rsplit_once('.').ok_or(TokenError::BadSignature)?;
    let id = CredentialId::new(signed.as_bytes(), unix_seconds(expiry_of(claims)?));
    // A renewed token keeps the `auth_time` of its session, so the revocation of a principal also ends its sessions.
    // Some providers state 0 in the tokens that belong to no session.
    let times = ["iat", "auth_time"].into_iter().filter_map(|name| time_of(claims.get(name)?).ok());
    let issued_at = times.map(unix_seconds).filter(|seconds| *seconds > 0).min().unwrap_or(0);
    Ok(IssuedCredential { id, issued_at })
}

/// Returns the time of issue of a certificate in DER format, in seconds since the Unix epoch, or 0 if it is malformed.
pub fn certificate_issued_at(der: &[u8]) -> u64 {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else { return 0 };
    let not_before = u64::try_from(certificate.validity().not_before.timestamp()).unwrap_or(0);
    // A certificate states only when it becomes valid. For our own CAs, the time of issue follows from that.
    let issuer = certificate.issuer().iter_common_name().next().and_then(|name| name.as_str().ok());
    let is_own = issuer.is_some_and(|name| name.starts_with(CA_NAME_PREFIX));
    if is_own { not_before + BACKDATING.as_secs() } else { not_before }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject as _;
    use serde_json::json;

    use super::*;
    use crate::issue::{Authority, LEAF_TTL, Leaf, TokenKey, Validity};

    #[test]
    fn token_id_depends_on_everything_but_the_signature() {
        let (key, validity) = (TokenKey::generate().unwrap(), Validity::starting_now(LEAF_TTL));
        let [token, twin] = [(); 2].map(|()| key.token("test", "alice", validity).unwrap());
        let id = token_id(&token).unwrap();
        assert_eq!(id.expires_at(), unix_seconds(validity.not_after));
        assert_eq!(token_id(&format!("{}.AAAA\n", token.rsplit_once('.').unwrap().0)), Ok(id));
        assert_ne!(token_id(&twin), Ok(id));
        assert!(token_id(&format!("Bearer {token}")).is_err() && token_id("{}").is_err());
    }

    #[test]
    fn renewed_token_counts_as_issued_at_the_start_of_its_session() {
        for (mut claims, expected) in [
            (json!({"iat": 7, "auth_time": 5}), 5),
            (json!({"iat": 7, "auth_time": 9}), 7),
            (json!({"iat": 7, "auth_time": 0}), 7),
            (json!({"auth_time": 5}), 5),
            (json!({"iat": "7"}), 0),
        ] {
            claims["exp"] = json!(10);
            let issued = issued_token("a.b.c", claims.as_object().unwrap()).unwrap();
            assert_eq!(issued.issued_at, expected, "{claims}");
        }
    }

    #[test]
    fn own_certificate_counts_as_issued_at_its_creation() {
        let (authority, validity) = (Authority::generate("test").unwrap(), Validity::starting_now(LEAF_TTL));
        let issued = authority.issue(&Leaf::Client { subject: "alice" }, validity).unwrap();
        let der = CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap();
        assert_eq!(certificate_issued_at(&der), unix_seconds(validity.not_before + BACKDATING));
    }
}
