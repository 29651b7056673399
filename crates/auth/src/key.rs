//! One public key of an issuer, and the verification of its signatures (RFC 7515, 7517 and 7518).

use std::sync::atomic::{AtomicBool, Ordering};

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ECDSA_P521_SHA512_FIXED, ED25519, ParsedPublicKey,
    RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512,
    RSA_PSS_2048_8192_SHA256, RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, RsaParameters,
    RsaPublicKeyComponents,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{
    AlgorithmParameters, EllipticCurve, EllipticCurveKeyParameters, Jwk, RSAKeyParameters,
};
use serde::Deserialize;
use serde_json::Value;

const ALGORITHMS: [&str; 10] =
    ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"];

/// The name of an algorithm, and the key that is prepared for it.
type Verifier = (&'static str, ParsedPublicKey);

/// The fields of a token's header that select and restrict its key.
#[derive(Debug, Deserialize)]
pub(crate) struct TokenHeader {
    pub(crate) alg: String,
    pub(crate) kid: Option<String>,
    pub(crate) crit: Option<Value>,
}

impl TokenHeader {
    /// Returns `None` if the header of `token` is malformed.
    pub(crate) fn parse(token: &str) -> Option<Self> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.rsplitn(3, '.').nth(2)?).ok()?).ok()
    }

    pub(crate) fn has_supported_algorithm(&self) -> bool {
        ALGORITHMS.contains(&self.alg.as_str())
    }
}

/// A public key that verifies signatures.
#[derive(Debug)]
pub(crate) struct Key {
    jwk: Jwk,
    /// The algorithms that fit the key. The header of a token can only choose among these.
    verifiers: Vec<Verifier>,
    /// Set when the key leaves its set. This invalidates all tokens that it has verified, also cached ones.
    is_withdrawn: AtomicBool,
}

impl Key {
    /// Parses a JWK. Returns `None` if it is meant for encryption, as many keys of providers are.
    ///
    /// # Errors
    /// Returns why no signature could ever be verified with the key. The text contains no part of it.
    pub(crate) fn parse(json: &Value) -> Result<Option<Self>, &'static str> {
        let only_algorithm = json["alg"].as_str();
        let is_for_encryption = json["use"].as_str().is_some_and(|usage| usage != "sig")
            || json["key_ops"].as_array().is_some_and(|operations| !operations.contains(&"verify".into()))
            || only_algorithm
                .is_some_and(|name| ["RSA", "ECDH"].iter().any(|family| name.starts_with(family)));
        if is_for_encryption {
            return Ok(None);
        }
        let jwk: Jwk =
            serde_json::from_value(json.clone()).map_err(|_| "it is malformed, or its type is unknown")?;
        let mut verifiers = match &jwk.algorithm {
            AlgorithmParameters::RSA(key) => rsa_verifiers(key)?,
            AlgorithmParameters::EllipticCurve(key) => vec![ecdsa_verifier(key)?],
            AlgorithmParameters::OctetKeyPair(key) if key.curve == EllipticCurve::Ed25519 => {
                let parsed = ParsedPublicKey::new(&ED25519, decode(&key.x)?);
                vec![("EdDSA", parsed.map_err(|_| "it is not a point of its curve")?)]
            }
            _ => return Err("it is not an RSA, P-256, P-384, P-521 or Ed25519 key"),
        };
        verifiers.retain(|(name, _)| only_algorithm.is_none_or(|only| only == *name));
        if verifiers.is_empty() {
            return Err("its algorithm is not supported, or does not fit its type");
        }
        Ok(Some(Self { jwk, verifiers, is_withdrawn: AtomicBool::new(false) }))
    }

    /// Returns whether a token with `header` may have been signed with this key. Either may lack a key ID.
    pub(crate) fn fits(&self, header: &TokenHeader) -> bool {
        let ids = header.kid.as_ref().zip(self.jwk.common.key_id.as_ref());
        self.algorithms().any(|name| name == header.alg) && ids.is_none_or(|(wanted, own)| wanted == own)
    }

    pub(crate) fn verifies(&self, message: &str, signature: &str, header: &TokenHeader) -> bool {
        let Ok(signature) = URL_SAFE_NO_PAD.decode(signature) else { return false };
        let verifier = self.verifiers.iter().find(|(name, _)| *name == header.alg);
        verifier.is_some_and(|(_, key)| key.verify_sig(message.as_bytes(), &signature).is_ok())
    }

    pub(crate) fn withdraw(&self) {
        self.is_withdrawn.store(true, Ordering::Release);
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Ordering::Acquire)
    }

    /// Returns a hash of the public key, which is the same on every server.
    pub(crate) fn fingerprint(&self) -> u64 {
        trunkline_types::hash64(&serde_json::to_vec(&self.jwk.algorithm).expect("a key is plain data"))
    }

    /// Returns whether both keys accept the same tokens.
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        self.jwk.algorithm == other.jwk.algorithm
            && self.jwk.common.key_id == other.jwk.common.key_id
            && self.algorithms().eq(other.algorithms())
    }

    fn algorithms(&self) -> impl Iterator<Item = &'static str> {
        self.verifiers.iter().map(|(name, _)| *name)
    }
}

fn rsa_verifiers(key: &RSAKeyParameters) -> Result<Vec<Verifier>, &'static str> {
    let key = RsaPublicKeyComponents { n: decode_number(&key.n)?, e: decode_number(&key.e)? };
    let bits = key.n.first().map_or(0, |first| 8 * key.n.len() - first.leading_zeros() as usize);
    if !(2_048..=8_192).contains(&bits) {
        return Err("an RSA key must have 2048 to 8192 bits");
    }
    let algorithms: [(&'static str, &'static RsaParameters); 6] = [
        ("RS256", &RSA_PKCS1_2048_8192_SHA256),
        ("RS384", &RSA_PKCS1_2048_8192_SHA384),
        ("RS512", &RSA_PKCS1_2048_8192_SHA512),
        ("PS256", &RSA_PSS_2048_8192_SHA256),
        ("PS384", &RSA_PSS_2048_8192_SHA384),
        ("PS512", &RSA_PSS_2048_8192_SHA512),
    ];
    let mut verifiers = Vec::new();
    for (name, parameters) in algorithms {
        verifiers
            .push((name, key.to_parsed_public_key(parameters).map_err(|_| "it is not a valid RSA key")?));
    }
    Ok(verifiers)
}

fn ecdsa_verifier(key: &EllipticCurveKeyParameters) -> Result<Verifier, &'static str> {
    let (name, algorithm, coordinate_bytes) = match key.curve {
        EllipticCurve::P256 => ("ES256", &ECDSA_P256_SHA256_FIXED, 32_usize),
        EllipticCurve::P384 => ("ES384", &ECDSA_P384_SHA384_FIXED, 48),
        EllipticCurve::P521 => ("ES512", &ECDSA_P521_SHA512_FIXED, 66),
        _ => return Err("its curve is not P-256, P-384 or P-521"),
    };
    // The uncompressed form of SEC 1 is the byte 4, followed by both coordinates at their full size.
    let mut point = vec![4];
    for coordinate in [&key.x, &key.y] {
        let number = decode_number(coordinate)?;
        point.extend(std::iter::repeat_n(0, coordinate_bytes.saturating_sub(number.len())));
        point.extend(number);
    }
    Ok((name, ParsedPublicKey::new(algorithm, point).map_err(|_| "it is not a point of its curve")?))
}

/// Returns a big-endian number without leading zeros. Some providers add a sign byte, and some omit required zeros.
fn decode_number(text: &str) -> Result<Vec<u8>, &'static str> {
    Ok(decode(text)?.into_iter().skip_while(|byte| *byte == 0).collect())
}

/// Decodes a field of a key. Some providers use padding or the standard alphabet, although RFC 7518 forbids both.
fn decode(text: &str) -> Result<Vec<u8>, &'static str> {
    let url_safe = text.trim_end_matches('=').replace('+', "-").replace('/', "_");
    URL_SAFE_NO_PAD.decode(url_safe).map_err(|_| "one of its numbers is not Base64")
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
    use base64::engine::general_purpose::STANDARD;
    use jsonwebtoken::{Algorithm, EncodingKey};
    use serde_json::json;

    use super::*;

    fn verifies(jwk: &Value, algorithm: &str, message: &str, signature: &str) -> bool {
        let header = TokenHeader { alg: algorithm.to_owned(), kid: None, crit: None };
        Key::parse(jwk).unwrap().unwrap().verifies(message, signature, &header)
    }

    #[test]
    fn modulus_may_have_a_sign_byte_and_padding() {
        let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap().serialize_pem();
        let private = EncodingKey::from_rsa_pem(pem.as_bytes()).unwrap();
        let signature = jsonwebtoken::crypto::sign(b"message", &private, Algorithm::RS256).unwrap();
        let mut jwk = json!(Jwk::from_encoding_key(&private, Algorithm::RS256).unwrap());
        let modulus = [vec![0], decode(jwk["n"].as_str().unwrap()).unwrap()].concat();
        jwk["n"] = STANDARD.encode(modulus).into();
        assert!(verifies(&jwk, "RS256", "message", &signature));
        assert!(!verifies(&jwk, "RS256", "forged", &signature));
    }

    #[test]
    fn p521_key_verifies_es512_also_with_short_coordinates() {
        let private = EcdsaKeyPair::generate(&ECDSA_P521_SHA512_FIXED_SIGNING).unwrap();
        let signature = URL_SAFE_NO_PAD.encode(private.sign(&SystemRandom::new(), b"message").unwrap());
        let point: &[u8] = private.public_key().as_ref();
        let [x, y] = [&point[1..67], &point[67..]]
            .map(|full| URL_SAFE_NO_PAD.encode(full.strip_prefix(&[0]).unwrap_or(full)));
        let jwk = json!({"kty": "EC", "crv": "P-521", "alg": "ES512", "x": x, "y": y});
        assert!(verifies(&jwk, "ES512", "message", &signature));
        assert!(!verifies(&jwk, "ES512", "forged", &signature));
        assert!(!verifies(&jwk, "ES384", "message", &signature));
    }

    #[test]
    fn unusable_signing_keys_have_a_reason() {
        let short = URL_SAFE_NO_PAD.encode([0xff_u8; 128]);
        for (jwk, expected) in [
            (json!({"kty": "RSA", "n": short, "e": "AQAB"}), "2048 to 8192 bits"),
            (json!({"kty": "RSA", "n": "!", "e": "AQAB"}), "not Base64"),
            (json!({"kty": "EC", "crv": "P-256", "x": "AQ", "y": "AQ"}), "not a point"),
            (json!({"kty": "oct", "k": "c2VjcmV0"}), "not an RSA"),
        ] {
            let reason = Key::parse(&jwk).unwrap_err();
            assert!(reason.contains(expected), "{jwk}: {reason}");
        }
        assert!(Key::parse(&json!({"kty": "RSA", "use": "enc"})).unwrap().is_none());
    }
}
