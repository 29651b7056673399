//! Every rejection of a token, the supported algorithms, and changes of a key file.

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rcgen::KeyPair;
use serde_json::json;
use tempfile::TempDir;

use super::*;
use crate::issue::{TokenKey, Validity};

const CORP: &str = "https://id.example.com";

/// A verifier for the cluster `test` with the external issuer `corp`.
struct Fixture {
    directory: TempDir,
    own: TokenKey,
    corp: TokenKey,
    verifier: TokenVerifier,
}

impl Fixture {
    fn new() -> Self {
        Self::with(Vec::new(), |_| {})
    }

    fn with(mut corp_keys: Vec<Value>, change: impl FnOnce(&mut Options)) -> Self {
        let directory = TempDir::new().unwrap();
        let (own, corp) = (TokenKey::generate().unwrap(), TokenKey::generate().unwrap());
        let (own_file, corp_file) = (directory.path().join("own"), directory.path().join("corp"));
        corp_keys.push(jwk(&corp));
        fs::write(&own_file, own.jwks()).unwrap();
        fs::write(&corp_file, json!({"keys": corp_keys}).to_string()).unwrap();
        let issuer = json!({"name": "corp", "issuer": CORP, "audience": "pubsub", "jwks-file": corp_file});
        let mut options =
            serde_json::from_value(json!({"jwks-file": own_file, "issuers": [issuer]})).unwrap();
        change(&mut options);
        Self { verifier: TokenVerifier::new(&options, "test", None).unwrap(), directory, own, corp }
    }

    fn verify_corp(&self, changes: Value) -> Result<VerifiedToken, TokenError> {
        self.verifier.verify(&self.corp.sign(&claims(changes)).unwrap())
    }

    /// Needs a paused clock, on which the reload comes before the timeout.
    async fn replace_own_keys(&self, keys: &[&TokenKey]) {
        let keys: Vec<Value> = keys.iter().map(|key| jwk(key)).collect();
        fs::write(self.directory.path().join("own"), json!({"keys": keys}).to_string()).unwrap();
        tokio::time::timeout(Duration::from_secs(3), self.verifier.clone().run(NameLookup::LOOPBACK))
            .await
            .unwrap_err();
    }
}

fn jwk(key: &TokenKey) -> Value {
    serde_json::from_str::<Value>(&key.jwks()).unwrap()["keys"][0].take()
}

fn now() -> u64 {
    clock::unix_seconds(clock::now())
}

/// Returns valid claims of `corp` with `changes` applied. A null removes a claim.
fn claims(changes: Value) -> Value {
    let mut claims = json!({"iss": CORP, "aud": "pubsub", "sub": "alice", "exp": now() + 600});
    let fields = claims.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    claims
}

fn token(key: &TokenKey, subject: &str) -> String {
    key.token("test", subject, Validity::starting_now(Duration::from_mins(10))).unwrap()
}

fn identity(principal: &Principal) -> (&str, bool) {
    (principal.name().as_str(), principal.is_superuser())
}

#[test]
fn external_subjects_have_their_own_namespace() {
    let fixture = Fixture::new();
    let own = |subject| fixture.verifier.verify(&token(&fixture.own, subject));
    assert_eq!(identity(&own("admin").unwrap().principal), ("admin", true));
    assert_eq!(identity(&own("system:probe").unwrap().principal), ("system:probe", false));
    assert_eq!(
        identity(&fixture.verify_corp(json!({"sub": "admin"})).unwrap().principal),
        ("corp:admin", false)
    );
    assert!(matches!(own("corp:alice"), Err(TokenError::ReservedSubject(_))));

    let certificate = |name| fixture.verifier.certificate_principal(name);
    assert_eq!(identity(&certificate("admin").unwrap()), ("admin", true));
    assert_eq!(identity(&certificate("corporate:a").unwrap()), ("corporate:a", false));
    assert!(matches!(certificate("corp:alice"), Err(TokenError::ReservedSubject(_))));
    assert_eq!(certificate("a\n"), Err(TokenError::InvalidCommonName));
}

#[test]
fn token_of_the_limited_client_expires_with_its_session() {
    let (fixture, now) = (Fixture::new(), now());
    let corp = IssuerOptions::new("corp", CORP, "pubsub");
    fixture.verifier.limit_sessions(&corp, "console", Duration::from_hours(1));
    let expiry = |mut changes: Value| {
        changes["exp"] = json!(now + 600);
        fixture.verify_corp(changes).map(|token| clock::unix_seconds(token.expires_at))
    };
    assert_eq!(expiry(json!({"azp": "console", "auth_time": now})), Ok(now + 600));
    assert_eq!(expiry(json!({"azp": "console", "auth_time": now - 3_300})), Ok(now + 300));
    for claim in CLIENT_CLAIMS {
        let mut changes = json!({"auth_time": now - 3_600});
        changes[claim] = json!("console");
        assert_eq!(expiry(changes), Err(TokenError::Expired(UNIX_EPOCH + Duration::from_secs(now))));
    }
    assert_eq!(expiry(json!({"azp": "shop", "auth_time": 1})), Ok(now + 600));
    assert_eq!(expiry(json!({"azp": "console"})), Ok(now + 600));

    let own = own_issuer("test");
    let of_other_issuer = claims(json!({"iss": own, "aud": own, "azp": "console", "auth_time": 1}));
    fixture.verifier.verify(&fixture.own.sign(&of_other_issuer).unwrap()).unwrap();
}

#[test]
fn identity_groups_come_from_the_configured_claims() {
    let paths = ["groups", "realm_access.roles", "https://example.com/team", "resource_access.a.b.roles"];
    let fixture = Fixture::with(Vec::new(), |options| {
        options.issuers[0].groups_claims = paths.map(String::from).into()
    });
    let groups_of = |changes: Value| {
        let principal = fixture.verify_corp(changes).unwrap().principal;
        Vec::from_iter(principal.identity_groups().iter().map(Grantee::as_str)).join(" ")
    };
    for (changes, expected) in [
        (json!({"roles": ["a"], "realm_access": ["a"]}), ""),
        (json!({"groups": ["/a/b", "/a/b", "", "é", 7, ["c"]]}), "group:corp:/a/b"),
        (json!({"groups": ["b"], "realm_access": {"roles": ["a"]}}), "group:corp:a group:corp:b"),
        (json!({"https://example.com/team": "group:other:a"}), "group:corp:group:other:a"),
        (json!({"resource_access": {"a.b": {"roles": ["c"]}}}), "group:corp:c"),
    ] {
        assert_eq!(groups_of(changes), expected);
    }
    let numbered = |count: usize| json!({"groups": Vec::from_iter((0..count).map(|n| n.to_string()))});
    fixture.verify_corp(numbered(IDENTITY_GROUPS_MAX)).unwrap();
    let error = fixture.verify_corp(numbered(IDENTITY_GROUPS_MAX + 1)).unwrap_err();
    assert_eq!(error, TokenError::TooManyIdentityGroups(IDENTITY_GROUPS_MAX + 1));

    let unconfigured = Fixture::new().verify_corp(json!({"groups": ["a"]})).unwrap();
    assert!(unconfigured.principal.identity_groups().is_empty());
    assert!(fixture.verifier.verify(&token(&fixture.own, "group:corp:a")).is_err());
    assert!(fixture.verifier.certificate_principal("group:corp:a").is_err());
}

#[test]
fn one_issuer_cannot_sign_for_another() {
    let fixture = Fixture::new();
    assert!(matches!(
        fixture.verifier.verify(&token(&fixture.corp, "admin")),
        Err(TokenError::UnknownKey(_))
    ));
}

#[test]
fn valid_variants_of_claims_are_accepted() {
    let fixture = Fixture::new();
    for changes in [json!({"aud": ["other", "pubsub"]}), json!({"nbf": now() + 30}), json!({"exp": 1e300})] {
        fixture.verify_corp(changes).unwrap();
    }
    let fixture = Fixture::with(Vec::new(), |options| options.issuers[0].subject_claim = "email".into());
    let verified = fixture.verify_corp(json!({"email": "a@example.com"})).unwrap();
    assert_eq!(verified.principal.name().as_str(), "corp:a@example.com");
}

#[test]
fn invalid_claims_are_named() {
    let fixture = Fixture::new();
    for (changes, expected) in [
        (json!({"iss": null}), "no issuer"),
        (json!({"iss": "https://other"}), "issuer \"https://other\" is not trusted"),
        (json!({"iss": "trunkline:other"}), "another cluster: its issuer is \"trunkline:other\""),
        (json!({"aud": null}), "audience"),
        (json!({"aud": "pubsub2"}), "audience"),
        (json!({"aud": ["a", 1]}), "audience"),
        (json!({"exp": null}), "no expiry"),
        (json!({"exp": "never"}), "must be numbers"),
        (json!({"exp": now()}), "expired at"),
        (json!({"exp": -1}), "expired at 1970-01-01T00:00:00Z"),
        (json!({"nbf": now() + 300}), "not valid before"),
        (json!({"nbf": 1e300}), "not valid before 9999-12-31"),
        (json!({"sub": null}), "subject"),
        (json!({"sub": ""}), "subject"),
        (json!({"sub": 7}), "subject"),
        (json!({"sub": "a\nb"}), "subject"),
        (json!({"sub": "a".repeat(255)}), "subject"),
        (json!({"padding": "a".repeat(TOKEN_BYTES_MAX)}), "larger than 16 KiB"),
    ] {
        let error = fixture.verify_corp(changes).unwrap_err().to_string();
        assert!(error.contains(expected), "{error:?} lacks {expected:?}");
    }
}

#[test]
fn echoed_claims_are_bounded_and_escaped() {
    let error = Fixture::new().verify_corp(json!({"iss": "é\n".repeat(1_000)})).unwrap_err().to_string();
    assert!(error.len() < 250 && error.is_ascii() && !error.contains('\n'), "{error}");
}

#[test]
fn altered_tokens_are_rejected() {
    let fixture = Fixture::new();
    let (valid, admin) = (token(&fixture.own, "alice"), token(&fixture.own, "admin"));
    let [header, _, signature] = valid.split('.').collect::<Vec<_>>()[..] else { panic!() };
    let payload = admin.split('.').nth(1).unwrap();
    let encode = |header: Value| URL_SAFE_NO_PAD.encode(header.to_string());
    fixture.verifier.verify(&valid).unwrap();
    for (token, expected) in [
        (String::new(), "no credentials"),
        ("secret".to_owned(), "not a JSON Web Token"),
        (format!("{valid}.a"), "malformed"),
        (format!("{header}.{payload}.{signature}"), "signature is invalid"),
        (format!("{header}.{payload}."), "signature is invalid"),
        (format!("{}.{payload}.", encode(json!({"alg": "none"}))), "no supported signature algorithm"),
        (format!("{}.{payload}.{signature}", encode(json!({"alg": "HS256"}))), "algorithm is not accepted"),
        (format!("{}.{payload}.{signature}", encode(json!({"alg": "ES384"}))), "unknown key"),
        (format!("{}.{payload}.{signature}", encode(json!({"alg": "ES256", "crit": ["a"]}))), "extension"),
    ] {
        let error = fixture.verifier.verify(&token).unwrap_err().to_string();
        assert!(error.contains(expected), "{error:?} lacks {expected:?}");
        assert!(!error.contains(payload) && !error.contains("secret"), "{error}");
    }
    assert!(!format!("{:?}", fixture.verifier).contains(signature));
}

#[test]
fn header_needs_the_bearer_scheme() {
    let fixture = Fixture::new();
    let token = token(&fixture.own, "alice");
    let verify = |scheme| fixture.verifier.verify_header(format!("{scheme}{token}").as_bytes());
    assert!(verify("Bearer ").is_ok() && verify("bearer  ").is_ok());
    assert!(verify("").is_err() && verify("Basic ").is_err());
}

#[test]
fn each_key_accepts_only_its_algorithms() {
    let pem = |algorithm| KeyPair::generate_for(algorithm).unwrap().serialize_pem();
    let rsa = EncodingKey::from_rsa_pem(pem(&rcgen::PKCS_RSA_SHA256).as_bytes()).unwrap();
    let p384 = EncodingKey::from_ec_pem(pem(&rcgen::PKCS_ECDSA_P384_SHA384).as_bytes()).unwrap();
    let ed_pair = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let ed = EncodingKey::from_ed_der(ed_pair.serialized_der());
    let public = |key, algorithm| json!(Jwk::from_encoding_key(key, algorithm).unwrap());
    let rsa_with = |field: &str, value: Value| {
        let mut jwk = public(&rsa, Algorithm::RS256);
        jwk[field] = value;
        jwk
    };
    let ed_public =
        json!({"kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(ed_pair.public_key_raw())});
    for (jwk, key, algorithm, is_accepted) in [
        (public(&rsa, Algorithm::RS256), &rsa, Algorithm::RS256, true),
        (public(&rsa, Algorithm::RS256), &rsa, Algorithm::PS256, false),
        (rsa_with("alg", Value::Null), &rsa, Algorithm::PS512, true),
        (rsa_with("use", json!("enc")), &rsa, Algorithm::RS256, false),
        (rsa_with("key_ops", json!(["encrypt"])), &rsa, Algorithm::RS256, false),
        (public(&p384, Algorithm::ES384), &p384, Algorithm::ES384, true),
        (ed_public, &ed, Algorithm::EdDSA, true),
    ] {
        let token = jsonwebtoken::encode(&Header::new(algorithm), &claims(json!({})), key).unwrap();
        let result = Fixture::with(vec![jwk], |_| {}).verifier.verify(&token);
        assert_eq!(result.is_ok(), is_accepted, "{algorithm:?}: {result:?}");
    }
}

#[test]
fn unusable_keys_are_skipped() {
    let unusable = vec![
        json!({"kty": "oct", "k": "c2VjcmV0"}),
        json!({"kty": "OKP", "crv": "X25519", "x": "AA"}),
        json!({"kty": "RSA", "n": "!", "e": "AQAB"}),
        json!({"kty": "RSA", "alg": "RSA-OAEP", "n": "AQAB", "e": "AQAB"}),
        json!({"kty": "future"}),
        json!(7),
    ];
    let fixture = Fixture::with(unusable, |_| {});
    fixture.verify_corp(json!({})).unwrap();
    assert_eq!(fixture.verifier.0.issuers[1].keys.keys().unwrap().len(), 1);
}

#[test]
fn cached_token_expires() {
    let fixture = Fixture::new();
    let token = token(&fixture.own, "alice");
    assert!(fixture.verifier.verify(&token).unwrap().time_left() > Duration::from_mins(9));
    fixture.verifier.cache().get_mut(token.as_str()).unwrap().expires_at = clock::now();
    assert!(matches!(fixture.verifier.verify(&token), Err(TokenError::Expired(_))));
}

#[tokio::test(start_paused = true)]
async fn withdrawing_a_key_invalidates_only_its_tokens() {
    let (fixture, next) = (Fixture::new(), TokenKey::generate().unwrap());
    let (old_token, new_token) = (token(&fixture.own, "alice"), token(&next, "alice"));
    let old = fixture.verifier.verify(&old_token).unwrap();
    assert!(matches!(fixture.verifier.verify(&new_token), Err(TokenError::UnknownKey(_))));

    fixture.replace_own_keys(&[&fixture.own, &next]).await;
    let new = fixture.verifier.verify(&new_token).unwrap();
    assert_eq!(old.check(), Ok(()));

    fixture.replace_own_keys(&[&next]).await;
    assert_eq!((old.check(), new.check()), (Err(TokenError::KeyWithdrawn), Ok(())));
    assert!(matches!(fixture.verifier.verify(&old_token), Err(TokenError::UnknownKey(_))));

    fixture.replace_own_keys(&[&fixture.own]).await;
    fixture.verifier.verify(&old_token).unwrap();
}

#[tokio::test(start_paused = true)]
async fn damaged_file_keeps_the_previous_keys() {
    let fixture = Fixture::new();
    fs::write(fixture.directory.path().join("own"), "{\"keys\": [").unwrap();
    tokio::time::timeout(Duration::from_secs(3), fixture.verifier.clone().run(NameLookup::LOOPBACK))
        .await
        .unwrap_err();
    assert!(fixture.verifier.refresh_failures() > 0);
    fixture.verifier.verify(&token(&fixture.own, "alice")).unwrap();
}

#[test]
fn first_token_of_a_new_key_is_not_rejected() {
    let (fixture, next) = (Fixture::new(), TokenKey::generate().unwrap());
    let (file, token) = (fixture.directory.path().join("own"), token(&next, "alice"));
    // The file is being replaced.
    fs::remove_file(&file).unwrap();
    assert!(fixture.verifier.verify(&token).unwrap_err().is_transient());
    fixture.verifier.verify(&self::token(&fixture.own, "alice")).unwrap();
    fs::write(&file, "").unwrap();
    assert!(fixture.verifier.verify(&token).unwrap_err().is_transient());
    fs::write(&file, next.jwks()).unwrap();
    fixture.verifier.verify(&token).unwrap();
}

#[test]
fn assertion_carries_its_key_in_the_header_or_in_the_audience() {
    let fixture = Fixture::new();
    let key_file = |subject: &str| -> Value {
        let validity = Validity::starting_now(Duration::from_mins(10));
        serde_json::from_str(&fixture.own.key_file("test", subject, "p", "edge:443", validity).unwrap())
            .unwrap()
    };
    let (file, admin) = (key_file("alice"), key_file("admin"));
    let key = EncodingKey::from_rsa_pem(file["private_key"].as_str().unwrap().as_bytes()).unwrap();
    let verify = |key_id: &Value, audience: &Value| {
        let header = Header { kid: key_id.as_str().map(String::from), ..Header::new(Algorithm::RS256) };
        let scope = "https://www.googleapis.com/auth/pubsub";
        let claims = json!({"aud": audience, "scope": scope, "exp": now() + 3_600});
        fixture.verifier.verify_assertion(&jsonwebtoken::encode(&header, &claims, &key).unwrap())
    };
    let (google, none) = (json!("https://oauth2.googleapis.com/token"), Value::Null);
    for verified in [verify(&file["private_key_id"], &google), verify(&none, &file["token_uri"])] {
        let verified = verified.unwrap();
        assert_eq!(identity(&verified.principal), ("alice", false));
        assert!(verified.time_left() < Duration::from_mins(11), "a token cannot outlast its key file");
        assert_eq!(crate::token_id(&file.to_string()), Ok(verified.issued.id));
    }
    assert_eq!(verify(&none, &admin["token_uri"]).unwrap_err(), TokenError::BadSignature);
    assert!(matches!(verify(&file["private_key_id"], &none), Err(TokenError::Malformed(_))));
    let ordinary = token(&fixture.own, "alice");
    assert!(matches!(fixture.verifier.verify_assertion(&ordinary), Err(TokenError::Malformed(_))));
}

#[test]
fn invalid_configurations_fail_at_start() {
    let error =
        |options| TokenVerifier::new(&serde_json::from_value(options).unwrap(), "test", None).unwrap_err();
    assert!(error(json!({"jwks-file": "/missing"})).starts_with("auth.jwks-file: /missing cannot be read"));
    let issuer = json!({"name": "a", "issuer": "trunkline:test", "audience": "a", "jwks-url": "https://a"});
    assert!(error(json!({"issuers": [issuer]})).contains("own issuer"));
    let issuer = json!({"name": "a", "issuer": "https://a", "audience": "a", "ca": "/missing"});
    assert!(error(json!({"issuers": [issuer]})).starts_with("auth.issuers[0].ca: /missing"));
}
