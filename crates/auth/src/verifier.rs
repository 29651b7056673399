//! Verifies JSON Web Tokens (RFC 7519) against keys that are already in memory.

pub(crate) mod issued;
pub(crate) mod ticket;

use std::collections::BTreeSet;
use std::fmt;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lru::LruCache;
use serde_json::{Map, Value};
use trunkline_tls::NodeTls;
use trunkline_types::access::{Grantee, IssuedCredential, Principal, PrincipalName, UNIX_SECONDS_MAX};
use trunkline_types::limits::TOKEN_BYTES_MAX;

use self::issued::issued_token;
use crate::error::{IDENTITY_GROUPS_MAX, Quoted, TokenError};
use crate::key::{Key, TokenHeader};
use crate::key_set::KeySet;
use crate::key_source::KeySource;
use crate::options::{IssuerOptions, Options};
use crate::provider_client::NameLookup;
use crate::{OWN_ISSUER_NAME, clock, key_file, own_issuer};

/// The number of cached tokens. They take 64 MiB if all have the largest size, and their identity groups at most 128 MiB.
const CACHED_TOKENS_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");
/// How far an issuer's clock may be ahead. Expiry has no leeway, because streams must end when their token expires.
const NOT_BEFORE_LEEWAY: Duration = Duration::from_mins(1);
/// The claims that name the client to which a token was issued: that of RFC 9068, of OpenID Connect, and of Okta.
const CLIENT_CLAIMS: [&str; 3] = ["client_id", "azp", "cid"];

type Claims = Map<String, Value>;

/// The result of verifying a token.
#[derive(Clone, Debug)]
pub struct VerifiedToken {
    /// The client that the token names.
    pub principal: Arc<Principal>,
    /// The time of the `exp` claim, or the [end of the token's session](TokenVerifier::limit_sessions) if that is earlier.
    pub expires_at: SystemTime,
    /// The credential whose revocation ends this one: the token itself, or the key file or token from which it is derived.
    /// The verifier does not check revocations.
    pub issued: IssuedCredential,
    key: Arc<Key>,
}

impl VerifiedToken {
    /// Checks that the token is still valid. This is cheap enough to call for each message of a stream.
    ///
    /// # Errors
    /// [`TokenError::Expired`] or [`TokenError::KeyWithdrawn`].
    pub fn check(&self) -> Result<(), TokenError> {
        if self.time_left().is_zero() {
            Err(TokenError::Expired(self.expires_at))
        } else if self.key.is_withdrawn() {
            Err(TokenError::KeyWithdrawn)
        } else {
            Ok(())
        }
    }

    /// Returns the time until the token expires, which is zero if it has expired.
    pub fn time_left(&self) -> Duration {
        self.expires_at.duration_since(clock::now()).unwrap_or_default()
    }
}

/// Verifies the tokens of the cluster's own issuer and of external identity providers. Clones share their state.
///
/// Verification never waits for the network: [`Self::run`] keeps the keys current in the background.
///
/// **A valid token never gets a permanent error,** because many clients stop for good after one. If no key verifies a
/// token, the error is [transient](TokenError::is_transient) until the verifier has keys that are newer than the token.
#[derive(Clone)]
pub struct TokenVerifier(Arc<Shared>);

struct Shared {
    own_issuer: String,
    superusers: Vec<String>,
    issuers: Vec<Issuer>,
    /// See [`TokenVerifier::set_certificate`].
    certificate: OnceLock<NodeTls>,
    /// See [`TokenVerifier::limit_sessions`].
    session_limit: OnceLock<SessionLimit>,
    /// Valid tokens, so that a client's later calls cost a lookup instead of a signature verification.
    cache: Mutex<LruCache<Box<str>, VerifiedToken>>,
}

/// The lifetime of the sessions of one client of an identity provider.
struct SessionLimit {
    issuer: String,
    client_id: String,
    lifetime: Duration,
}

struct Issuer {
    options: IssuerOptions,
    keys: KeySet,
    source: KeySource,
}

impl fmt::Debug for TokenVerifier {
    /// Omits the cache, which contains tokens.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenVerifier").field("own_issuer", &self.0.own_issuer).finish_non_exhaustive()
    }
}

impl TokenVerifier {
    /// Creates a verifier for `cluster`, and reads the key files.
    ///
    /// Keys that are fetched from a URL are saved in `cache_directory`, so that a process that restarts while the
    /// provider is unreachable still has them.
    ///
    /// # Errors
    /// Returns a message that names the configuration key, if an option is invalid or a file cannot be loaded.
    pub fn new(options: &Options, cluster: &str, cache_directory: Option<&Path>) -> Result<Self, String> {
        options.validate()?;
        let own_issuer = own_issuer(cluster);
        if let Some(index) = options.issuers.iter().position(|issuer| issuer.issuer == own_issuer) {
            return Err(format!(
                "auth.issuers[{index}].issuer must not be this cluster's own issuer, {own_issuer}"
            ));
        }
        let own = options.jwks_file.clone().map(|file| IssuerOptions {
            jwks_file: Some(file),
            ..IssuerOptions::new(OWN_ISSUER_NAME, &own_issuer, &own_issuer)
        });
        let external = options.issuers.iter().enumerate();
        let external = external.map(|(index, issuer)| (format!("auth.issuers[{index}]"), issuer.clone()));
        let mut issuers = Vec::new();
        for (section, options) in own.map(|own| ("auth".to_owned(), own)).into_iter().chain(external) {
            let keys = KeySet::new(&options.name);
            let source = KeySource::open(&options, cache_directory, &keys);
            issuers.push(Issuer {
                source: source.map_err(|error| format!("{section}.{error}"))?,
                options,
                keys,
            });
        }
        let (superusers, cache) = (options.superusers.clone(), Mutex::new(LruCache::new(CACHED_TOKENS_MAX)));
        let (certificate, session_limit) = (OnceLock::new(), OnceLock::new());
        Ok(Self(Arc::new(Shared { own_issuer, superusers, issuers, certificate, session_limit, cache })))
    }

    /// Sets the server's certificate. A client with a key file may then use one of its hosts in the audience of a token.
    /// Only the first call has an effect.
    pub fn set_certificate(&self, tls: &NodeTls) {
        self.0.certificate.get_or_init(|| tls.clone());
    }

    /// Makes the tokens that `issuer` gives to its client `client_id` expire at most `lifetime` after their `auth_time`.
    /// A renewal keeps that claim, so a stolen refresh token cannot extend a session. Call it once, before any verification.
    pub fn limit_sessions(&self, issuer: &IssuerOptions, client_id: &str, lifetime: Duration) {
        let (issuer, client_id) = (issuer.issuer.clone(), client_id.to_owned());
        self.0.session_limit.get_or_init(|| SessionLimit { issuer, client_id, lifetime });
    }

    /// Returns the names of the principals that need no grants.
    pub fn superusers(&self) -> &[String] {
        &self.0.superusers
    }

    /// Reloads key files and fetches keys from identity providers. Spawn it once; it never returns.
    pub async fn run(self, lookup: NameLookup) {
        futures::future::join_all(
            self.0.issuers.iter().map(|issuer| issuer.source.run(&issuer.keys, lookup)),
        )
        .await;
        std::future::pending().await
    }

    /// Verifies the value of an `authorization` header, which must be `Bearer TOKEN` (RFC 6750).
    ///
    /// # Errors
    /// Those of [`Self::verify`].
    pub fn verify_header(&self, authorization: &[u8]) -> Result<VerifiedToken, TokenError> {
        match str::from_utf8(authorization).ok().and_then(|value| value.split_once(' ')) {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => self.verify(token.trim_ascii()),
            _ => Err(TokenError::Malformed("the authorization header must be \"Bearer TOKEN\"")),
        }
    }

    /// Verifies a token, and returns its principal.
    ///
    /// # Errors
    /// Reports the first check that fails, in this order: form, issuer, key, signature, audience, time, subject, groups.
    pub fn verify(&self, token: &str) -> Result<VerifiedToken, TokenError> {
        if token.is_empty() {
            return Err(TokenError::Missing);
        }
        if token.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::Malformed("it is larger than 16 KiB"));
        }
        let cached = self.cache().get(token).cloned();
        // A withdrawn key may have been restored since, so only a full verification can reject the token.
        if let Some(verified) = cached.filter(|verified| !verified.key.is_withdrawn()) {
            return verified.check().map(|()| verified);
        }
        let verified = self.verify_uncached(token)?;
        self.cache().put(token.into(), verified.clone());
        Ok(verified)
    }

    /// Verifies an assertion (RFC 7523, section 3), which is a token with an audience that is signed with a key file.
    ///
    /// # Errors
    /// Those of [`Self::verify`], and [`TokenError::Malformed`] for any other kind of token.
    pub fn verify_assertion(&self, assertion: &str) -> Result<VerifiedToken, TokenError> {
        let (header, claims) = parse(assertion)?;
        if key_file::inner_token(&header, &claims).is_none() {
            return Err(TokenError::Malformed(
                "it is not signed with a key file of `trunkline token create`",
            ));
        }
        if key_file::audiences(&claims).is_empty() {
            return Err(TokenError::Malformed("it has no audience (claim \"aud\")"));
        }
        self.verify(assertion)
    }

    /// Returns the principal of a verified client certificate with `common_name`.
    ///
    /// # Errors
    /// Fails if the name is invalid, or if it starts with the `NAME:` of an external issuer.
    pub fn certificate_principal(&self, common_name: &str) -> Result<Arc<Principal>, TokenError> {
        self.local_principal(PrincipalName::new(common_name).map_err(|_| TokenError::InvalidCommonName)?)
    }

    /// Returns the number of failed reloads and fetches of keys since the process started.
    pub fn refresh_failures(&self) -> u64 {
        self.0.issuers.iter().map(|issuer| issuer.keys.refresh_failures()).sum()
    }

    fn verify_uncached(&self, token: &str) -> Result<VerifiedToken, TokenError> {
        let (header, claims) = parse(token)?;
        match key_file::inner_token(&header, &claims) {
            Some(inner) => self.verify_self_signed(token, &header, &claims, inner),
            None => self.verify_issued(self.issuer_of(&claims)?, token, &header, &claims, None),
        }
    }

    /// Verifies a token of `issuer`. `audience` replaces the issuer's usual one.
    fn verify_issued(
        &self,
        issuer: &Issuer,
        token: &str,
        header: &TokenHeader,
        claims: &Claims,
        audience: Option<&str>,
    ) -> Result<VerifiedToken, TokenError> {
        let audience = audience.unwrap_or(&issuer.options.audience);
        let expiry = check_audience(claims, audience).and_then(|()| check_times(claims));
        let expiry = expiry.and_then(|expires_at| match self.session_end(issuer, claims) {
            Some(end) if end <= clock::now() => Err(TokenError::Expired(end)),
            Some(end) => Ok(expires_at.min(end)),
            None => Ok(expires_at),
        });
        let key = match issuer.signing_key(token, header) {
            // A new key would not help a token whose claims are invalid.
            Err(_) if expiry.is_ok() => issuer.new_signing_key(token, header)?,
            found => found?,
        };
        let (expires_at, issued) = (expiry?, issued_token(token, claims)?);
        Ok(VerifiedToken { principal: self.principal_of(&issuer.options, claims)?, expires_at, issued, key })
    }

    /// Returns the end of the session to which a token belongs, if [`Self::limit_sessions`] applies to it.
    fn session_end(&self, issuer: &Issuer, claims: &Claims) -> Option<SystemTime> {
        let limit = self.0.session_limit.get().filter(|limit| limit.issuer == issuer.options.issuer)?;
        let client_id = CLIENT_CLAIMS.iter().find_map(|name| claims.get(*name)?.as_str())?;
        let signed_in_at = time_of(claims.get("auth_time")?).ok()?;
        (client_id == limit.client_id).then(|| signed_in_at + limit.lifetime)
    }

    /// Verifies a token that a client has signed with a [key file](key_file). Only `inner` determines the principal.
    fn verify_self_signed(
        &self,
        token: &str,
        header: &TokenHeader,
        claims: &Claims,
        inner: &str,
    ) -> Result<VerifiedToken, TokenError> {
        let (inner_header, inner_claims) = parse(inner)?;
        let issuer = self.issuer_of(&inner_claims)?;
        if issuer.options.issuer != self.0.own_issuer {
            return Err(TokenError::Malformed("its key file was not issued by this cluster"));
        }
        let audience = key_file::audience(&self.0.own_issuer);
        let verified = self.verify_issued(issuer, inner, &inner_header, &inner_claims, Some(&audience))?;
        let key = inner_claims.get("cnf").and_then(|claim| Key::parse(&claim["jwk"]).ok()?);
        let key = key.ok_or(TokenError::Malformed("its key file has no public key"))?;
        let (message, signature) = token.rsplit_once('.').ok_or(TokenError::BadSignature)?;
        if !key.fits(header) || !key.verifies(message, signature, header) {
            return Err(TokenError::BadSignature);
        }
        let is_own_host = |host: &str| self.0.certificate.get().is_some_and(|tls| tls.is_valid_for(host));
        if !key_file::is_for_cluster(claims, is_own_host) {
            return Err(TokenError::OtherService);
        }
        Ok(VerifiedToken { expires_at: verified.expires_at.min(check_times(claims)?), ..verified })
    }

    fn issuer_of(&self, claims: &Claims) -> Result<&Issuer, TokenError> {
        let name = claims.get("iss").and_then(Value::as_str);
        let name = name.ok_or(TokenError::Malformed("it has no issuer (claim \"iss\")"))?;
        self.0.issuers.iter().find(|issuer| issuer.options.issuer == name).ok_or_else(|| {
            if name.starts_with(&own_issuer("")) && name != self.0.own_issuer {
                TokenError::OtherCluster {
                    issuer: Quoted::new(name),
                    expected: Quoted::new(&self.0.own_issuer),
                }
            } else {
                TokenError::UnknownIssuer(Quoted::new(name))
            }
        })
    }

    fn principal_of(&self, issuer: &IssuerOptions, claims: &Claims) -> Result<Arc<Principal>, TokenError> {
        let invalid = || TokenError::InvalidSubject { claim: Quoted::new(&issuer.subject_claim) };
        let subject = claims.get(&issuer.subject_claim).and_then(Value::as_str).ok_or_else(invalid)?;
        let subject = PrincipalName::new(subject).map_err(|_| invalid())?;
        if issuer.name == OWN_ISSUER_NAME {
            return self.local_principal(subject);
        }
        let name = PrincipalName::new(format!("{}:{subject}", issuer.name)).map_err(|_| invalid())?;
        Ok(Arc::new(self.principal(name).with_identity_groups(identity_groups(issuer, claims)?)))
    }

    /// Returns a principal that the cluster's own CA or token key vouches for.
    fn local_principal(&self, name: PrincipalName) -> Result<Arc<Principal>, TokenError> {
        let namespace = name.as_str().split_once(':').map(|(namespace, _)| namespace);
        let namespace = namespace.filter(|namespace| *namespace != OWN_ISSUER_NAME);
        if self.0.issuers.iter().any(|issuer| Some(issuer.options.name.as_str()) == namespace) {
            return Err(TokenError::ReservedSubject(Quoted::new(name.as_str())));
        }
        Ok(self.principal(name))
    }

    fn principal(&self, name: PrincipalName) -> Arc<Principal> {
        let is_superuser = self.0.superusers.iter().any(|superuser| superuser == name.as_str());
        Arc::new(Principal::new(name, is_superuser))
    }

    fn cache(&self) -> MutexGuard<'_, LruCache<Box<str>, VerifiedToken>> {
        self.0.cache.lock().expect("a panic stops the process")
    }
}

impl Issuer {
    /// Returns the key that verifies the signature of `token`.
    fn signing_key(&self, token: &str, header: &TokenHeader) -> Result<Arc<Key>, TokenError> {
        let unavailable = || TokenError::KeysUnavailable { issuer: Quoted::new(&self.options.issuer) };
        let keys = self.keys.keys().ok_or_else(unavailable)?;
        let mut candidates = keys.iter().filter(|key| key.fits(header)).peekable();
        if candidates.peek().is_none() {
            return Err(TokenError::UnknownKey(Quoted::new(header.kid.as_deref().unwrap_or_default())));
        }
        let (message, signature) = token.rsplit_once('.').ok_or(TokenError::BadSignature)?;
        candidates
            .find(|key| key.verifies(message, signature, header))
            .cloned()
            .ok_or(TokenError::BadSignature)
    }

    /// Like [`Self::signing_key`], after that has failed. The issuer may have a new key, even under a known key ID.
    fn new_signing_key(&self, token: &str, header: &TokenHeader) -> Result<Arc<Key>, TokenError> {
        let are_keys_current = self.source.refresh_for(token, &self.keys);
        match self.signing_key(token, header) {
            Err(error) if !are_keys_current && !error.is_transient() => {
                Err(TokenError::KeysOutdated { issuer: Quoted::new(&self.options.issuer) })
            }
            found => found,
        }
    }
}

/// Returns the identity groups in the `groups-claims` of `issuer`. Each claim is a string or a list of strings.
///
/// A value that no grant can name is left out, which is safe because a grant never denies anything.
fn identity_groups(issuer: &IssuerOptions, claims: &Claims) -> Result<BTreeSet<Grantee>, TokenError> {
    let mut found = BTreeSet::new();
    for claim in issuer.groups_claims.iter().filter_map(|path| find_claim(claims, path)) {
        let values = claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice);
        let names = values.iter().filter_map(Value::as_str);
        found.extend(names.filter_map(|name| Grantee::identity_group(&issuer.name, name).ok()));
    }
    if found.len() > IDENTITY_GROUPS_MAX {
        return Err(TokenError::TooManyIdentityGroups(found.len()));
    }
    Ok(found)
}

/// Returns the claim at `path`, in which dots separate the keys of nested objects. A key can itself contain dots, as a URL does.
fn find_claim<'a>(claims: &'a Claims, path: &str) -> Option<&'a Value> {
    claims.get(path).or_else(|| {
        path.match_indices('.')
            .find_map(|(at, _)| find_claim(claims.get(&path[..at])?.as_object()?, &path[at + 1..]))
    })
}

fn check_audience(claims: &Claims, expected: &str) -> Result<(), TokenError> {
    match claims.get("aud") {
        Some(Value::String(audience)) if audience == expected => Ok(()),
        Some(Value::Array(audiences)) if audiences.iter().any(|audience| audience == expected) => Ok(()),
        _ => Err(TokenError::Audience { expected: Quoted::new(expected) }),
    }
}

/// Returns the header and the claims of a token. Neither can be trusted before the signature is verified.
fn parse(token: &str) -> Result<(TokenHeader, Claims), TokenError> {
    let claims = jsonwebtoken::dangerous::insecure_decode_claims(token)
        .map_err(|_| TokenError::Malformed("it is not a JSON Web Token"))?;
    let header = match TokenHeader::parse(token) {
        Some(header) if header.has_supported_algorithm() => header,
        Some(header) if header.alg.starts_with("HS") => return Err(TokenError::Algorithm),
        _ => {
            return Err(TokenError::Malformed(
                "its header is invalid or has no supported signature algorithm",
            ));
        }
    };
    // RFC 7515, section 4.1.11.
    if header.crit.is_some() {
        return Err(TokenError::Malformed("its header requires an unsupported extension"));
    }
    Ok((header, claims))
}

/// Checks the claims `exp` and `nbf`, and returns the time of expiry.
fn check_times(claims: &Claims) -> Result<SystemTime, TokenError> {
    let (expires_at, now) = (expiry_of(claims)?, clock::now());
    match claims.get("nbf").map(time_of).transpose()? {
        _ if expires_at <= now => Err(TokenError::Expired(expires_at)),
        Some(not_before) if not_before > now + NOT_BEFORE_LEEWAY => Err(TokenError::NotYetValid(not_before)),
        _ => Ok(expires_at),
    }
}

/// Returns the time of the claim `exp`.
fn expiry_of(claims: &Claims) -> Result<SystemTime, TokenError> {
    time_of(claims.get("exp").ok_or(TokenError::Malformed("it has no expiry (claim \"exp\")"))?)
}

/// Returns the time that a claim states in seconds since the Unix epoch.
fn time_of(claim: &Value) -> Result<SystemTime, TokenError> {
    let seconds =
        claim.as_f64().ok_or(TokenError::Malformed("the claims \"exp\" and \"nbf\" must be numbers"))?;
    Ok(UNIX_EPOCH + Duration::from_secs_f64(seconds.clamp(0.0, UNIX_SECONDS_MAX as f64)))
}

#[cfg(test)]
mod tests;
