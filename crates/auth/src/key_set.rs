//! The current public keys of one issuer.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard};

use lru::LruCache;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Notify;

use crate::error::Quoted;
use crate::key::Key;

/// The most keys of one issuer. A token without a key ID is tried against all of them.
const KEYS_MAX: usize = 100;
/// The private parts of a key (RFC 7518, section 6). They are dropped, because keys are saved in a public file.
const SECRET_FIELDS: [&str; 8] = ["k", "d", "p", "q", "dp", "dq", "qi", "oth"];
/// The number of remembered tokens that no key has verified. A forgotten one only waits for another fetch.
const UNVERIFIED_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// Parses a JWK set (RFC 7517). The result includes unusable keys, so that [`KeySet::replace`] can report them.
///
/// The error has no subject, so that the caller can put a path or URL before it.
pub(crate) fn parse_jwks(json: &[u8]) -> Result<Vec<Value>, String> {
    #[derive(Deserialize)]
    struct Set {
        keys: Vec<Value>,
    }
    // The parser's own message can quote the input, which is a secret if the wrong file is configured.
    let mut set: Set = serde_json::from_slice(json)
        .map_err(|_| "is not a JWK set, which is a JSON object with a \"keys\" array")?;
    for key in set.keys.iter_mut().filter_map(Value::as_object_mut) {
        key.retain(|field, _| !SECRET_FIELDS.contains(&field.as_str()));
    }
    let count = set.keys.iter().filter(|key| matches!(Key::parse(key), Ok(Some(_)))).count();
    if count > KEYS_MAX {
        return Err(format!("has {count} signing keys, and the limit is {KEYS_MAX}"));
    }
    Ok(set.keys)
}

/// Returns the signing keys among `keys`, and a description of those that cannot be used.
fn parse_keys(keys: &[Value]) -> (Vec<Key>, String) {
    let (mut usable, mut problems) = (Vec::new(), Vec::new());
    for key in keys {
        match Key::parse(key) {
            Ok(key) => usable.extend(key),
            Err(reason) if problems.len() < KEYS_MAX => {
                problems
                    .push(format!("key {}: {reason}", Quoted::new(key["kid"].as_str().unwrap_or_default())));
            }
            Err(_) => {}
        }
    }
    (usable, problems.join("; "))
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
    /// The description of the unusable keys, which is logged when it changes.
    problems: String,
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
        let state = State {
            keys: None,
            problems: String::new(),
            refresh_failures: 0,
            started_fetch: 0,
            completed_fetch: 0,
            unverified,
        };
        Self { name: name.to_owned(), fetch_wanted: Notify::new(), state: Mutex::new(state) }
    }

    pub(crate) fn keys(&self) -> Option<Arc<[Arc<Key>]>> {
        self.state().keys.clone()
    }

    /// Replaces the keys, and withdraws those that are not among the new ones.
    pub(crate) fn replace(&self, keys: &[Value]) {
        let (keys, problems) = parse_keys(keys);
        let mut state = self.state();
        let has_new_problems = !problems.is_empty() && problems != state.problems;
        state.problems.clone_from(&problems);
        let mut is_changed = state.keys.is_none();
        let old = state.keys.take().unwrap_or_default();
        let reuse = |key: Key| {
            let existing = old.iter().find(|old| old.is_equivalent(&key)).cloned();
            is_changed |= existing.is_none();
            existing.unwrap_or_else(|| Arc::new(key))
        };
        let new: Arc<[Arc<Key>]> = keys.into_iter().map(reuse).collect();
        for key in old.iter().filter(|old| !new.iter().any(|new| new.is_equivalent(old))) {
            key.withdraw();
            is_changed = true;
        }
        let count = new.len();
        state.keys = Some(new);
        drop(state);
        if has_new_problems {
            tracing::warn!(
                issuer = self.name,
                problems,
                "some token keys are unusable, so their tokens are rejected"
            );
        }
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn private_parts_are_dropped() {
        let set =
            json!({"keys": [{"kty": "oct", "k": "c2VjcmV0"}, {"kty": "EC", "x": "AQ", "d": "c2VjcmV0"}]});
        assert_eq!(
            parse_jwks(set.to_string().as_bytes()),
            Ok(vec![json!({"kty": "oct"}), json!({"kty": "EC", "x": "AQ"})])
        );
    }
}
