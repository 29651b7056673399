//! The current public keys of one issuer.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Header};
use lru::LruCache;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Notify;

/// The most keys of one issuer. A token without a key ID is tried against all of them.
const KEYS_MAX: usize = 100;
/// The number of remembered tokens that no key has verified. A forgotten one only waits for another fetch.
const UNVERIFIED_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// A public key that verifies signatures.
#[derive(Debug)]
pub(crate) struct Key {
    jwk: Jwk,
    decoding: DecodingKey,
    /// The algorithms that fit the key. The header of a token can only choose among these.
    algorithms: Vec<Algorithm>,
    /// Set when the key leaves its set. This invalidates all tokens that it has verified, also cached ones.
    is_withdrawn: AtomicBool,
}

/// Parses a JWK set (RFC 7517). Skips symmetric keys, encryption keys and keys of unsupported types.
///
/// The error has no subject, so that the caller can put a path or URL before it.
pub(crate) fn parse_jwks(json: &[u8]) -> Result<Vec<Jwk>, String> {
    #[derive(Deserialize)]
    struct Set {
        keys: Vec<Value>,
    }
    // The parser's own message can quote the input, which is a secret if the wrong file is configured.
    let set: Set = serde_json::from_slice(json)
        .map_err(|_| "is not a JWK set, which is a JSON object with a \"keys\" array")?;
    let keys = set.keys.into_iter().filter_map(|key| Key::new(serde_json::from_value(key).ok()?));
    let keys: Vec<Jwk> = keys.map(|key| key.jwk).collect();
    if keys.len() > KEYS_MAX {
        return Err(format!("has {} signing keys, and the limit is {KEYS_MAX}", keys.len()));
    }
    Ok(keys)
}

impl Key {
    pub(crate) fn new(jwk: Jwk) -> Option<Self> {
        use Algorithm::{ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512};
        let mut algorithms = match &jwk.algorithm {
            AlgorithmParameters::RSA(_) => vec![RS256, RS384, RS512, PS256, PS384, PS512],
            AlgorithmParameters::EllipticCurve(key) if key.curve == EllipticCurve::P256 => vec![ES256],
            AlgorithmParameters::EllipticCurve(key) if key.curve == EllipticCurve::P384 => vec![ES384],
            AlgorithmParameters::OctetKeyPair(key) if key.curve == EllipticCurve::Ed25519 => vec![EdDSA],
            _ => return None,
        };
        let common = &jwk.common;
        algorithms.retain(|algorithm| common.key_algorithm.is_none_or(|only| only == (*algorithm).into()));
        let is_usable = !algorithms.is_empty()
            && common.public_key_use.as_ref().is_none_or(|usage| *usage == PublicKeyUse::Signature)
            && common
                .key_operations
                .as_ref()
                .is_none_or(|operations| operations.contains(&KeyOperations::Verify));
        let decoding = DecodingKey::from_jwk(&jwk).ok().filter(|_| is_usable)?;
        Some(Self { jwk, decoding, algorithms, is_withdrawn: AtomicBool::new(false) })
    }

    /// Returns whether a token with `header` may have been signed with this key. Either may lack a key ID.
    pub(crate) fn fits(&self, header: &Header) -> bool {
        let ids = header.kid.as_ref().zip(self.jwk.common.key_id.as_ref());
        self.algorithms.contains(&header.alg) && ids.is_none_or(|(wanted, own)| wanted == own)
    }

    pub(crate) fn verifies(&self, message: &str, signature: &str, algorithm: Algorithm) -> bool {
        jsonwebtoken::crypto::verify(signature, message.as_bytes(), &self.decoding, algorithm)
            .unwrap_or(false)
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Ordering::Acquire)
    }

    /// Returns a hash of the public key, which is the same on every server.
    pub(crate) fn fingerprint(&self) -> u64 {
        trunkline_types::hash64(&serde_json::to_vec(&self.jwk.algorithm).expect("a key is plain data"))
    }

    /// Returns whether both keys accept the same tokens.
    fn is_equivalent(&self, other: &Self) -> bool {
        (&self.jwk.algorithm, &self.jwk.common.key_id, &self.algorithms)
            == (&other.jwk.algorithm, &other.jwk.common.key_id, &other.algorithms)
    }
}

/// The keys of one issuer. The verifier reads them, and a key source replaces them.
#[derive(Debug)]
pub(crate) struct KeySet {
    pub(crate) name: String,
    /// Signaled when a token suggests that the issuer has a new key.
    fetch_wanted: Notify,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// `None` until keys have been obtained for the first time.
    keys: Option<Arc<[Arc<Key>]>>,
    refresh_failures: u64,
    /// The number of the last fetch that has started. The first has number 1.
    started_fetch: u64,
    /// The number of the last fetch that has succeeded.
    completed_fetch: u64,
    /// The hashes of tokens that no key has verified, each with the value of `started_fetch` when it was first seen. They
    /// are not listed by key ID, because a forged token could then use up the ID of a provider's next key.
    unverified: LruCache<u64, u64>,
}

impl KeySet {
    pub(crate) fn new(name: &str) -> Self {
        let unverified = LruCache::sparse(UNVERIFIED_MAX);
        let state =
            State { keys: None, refresh_failures: 0, started_fetch: 0, completed_fetch: 0, unverified };
        Self { name: name.to_owned(), fetch_wanted: Notify::new(), state: Mutex::new(state) }
    }

    pub(crate) fn keys(&self) -> Option<Arc<[Arc<Key>]>> {
        self.state().keys.clone()
    }

    /// Replaces the keys, and withdraws those that are not among the new ones.
    pub(crate) fn replace(&self, keys: &[Jwk]) {
        let mut state = self.state();
        let mut is_changed = state.keys.is_none();
        let old = state.keys.take().unwrap_or_default();
        let reuse = |key: Key| {
            let existing = old.iter().find(|old| old.is_equivalent(&key)).cloned();
            is_changed |= existing.is_none();
            existing.unwrap_or_else(|| Arc::new(key))
        };
        let new: Arc<[Arc<Key>]> = keys.iter().cloned().filter_map(Key::new).map(reuse).collect();
        for key in old.iter().filter(|old| !new.iter().any(|new| new.is_equivalent(old))) {
            key.is_withdrawn.store(true, Ordering::Release);
            is_changed = true;
        }
        let count = new.len();
        state.keys = Some(new);
        drop(state);
        if is_changed && count == 0 {
            tracing::warn!(
                issuer = self.name,
                "the issuer has no usable signing key, so its tokens are rejected"
            );
        }
        if is_changed {
            tracing::info!(issuer = self.name, keys = count, "loaded token keys");
        }
    }

    /// Requests a fetch, because no key verifies `token`. Returns whether a fetch has started and succeeded since the
    /// first request for this token.
    pub(crate) fn request_fetch(&self, token: &str) -> bool {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(token);
        let mut state = self.state();
        let started_fetch = state.started_fetch;
        let first_seen = *state.unverified.get_or_insert(hash, || started_fetch);
        self.fetch_wanted.notify_one();
        state.completed_fetch > first_seen
    }

    /// Waits for a call of [`Self::request_fetch`], unless there has been one since the last wait.
    pub(crate) async fn fetch_requested(&self) {
        self.fetch_wanted.notified().await;
    }

    /// Returns the number of a fetch that starts now.
    pub(crate) fn start_fetch(&self) -> u64 {
        let mut state = self.state();
        state.started_fetch += 1;
        state.started_fetch
    }

    /// Records that the keys have been replaced by those of the fetch with `number`.
    pub(crate) fn complete_fetch(&self, number: u64) {
        self.state().completed_fetch = number;
    }

    pub(crate) fn record_failure(&self) {
        self.state().refresh_failures += 1;
    }

    pub(crate) fn refresh_failures(&self) -> u64 {
        self.state().refresh_failures
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("a panic stops the process")
    }
}
