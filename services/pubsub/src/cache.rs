//! A cache of the settings of topics or subscriptions, which saves a lookup for each call on messages.

use std::num::NonZeroUsize;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lru::LruCache;
use tokio::time::{Instant, timeout};
use trunkline_api::Status;
use trunkline_rpc::Caller;

use crate::native::is_permanent;

/// How long a change through another server can go unnoticed, while lookups succeed.
const TIME_TO_LIVE: Duration = Duration::from_secs(5);
/// How long a call waits for a lookup before it uses the expired entry.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// An entry takes less than 1 KiB.
const ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// Values by name. Each principal has its own entries, because a lookup also checks its permissions.
#[derive(Debug)]
pub(crate) struct Cache<V>(Mutex<State<V>>);

#[derive(Debug)]
struct State<V> {
    /// The entries by principal and name.
    entries: LruCache<(String, String), Entry<V>>,
    /// Entries of an earlier epoch have expired.
    epoch: u64,
}

#[derive(Clone, Debug)]
struct Entry<V> {
    value: V,
    epoch: u64,
    expires_at: Instant,
}

impl<V: Clone> Cache<V> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(State { entries: LruCache::sparse(ENTRIES_MAX), epoch: 0 }))
    }

    /// Returns the cached value, or the result of `lookup` if there is none or it has expired. An expired value stays in
    /// use while lookups fail for a temporary reason.
    pub(crate) async fn get(
        &self,
        caller: &Caller,
        name: &str,
        lookup: impl Future<Output = Result<V, Status>>,
    ) -> Result<V, Status> {
        let key = key(caller, name);
        let (cached, epoch) = {
            let mut state = self.state();
            (state.entries.get(&key).cloned(), state.epoch)
        };
        let result = match cached {
            Some(entry) if entry.epoch == epoch && entry.expires_at > Instant::now() => {
                return Ok(entry.value);
            }
            Some(expired) => match timeout(REFRESH_TIMEOUT, lookup).await {
                Ok(result) if result.as_ref().err().is_none_or(is_permanent) => result,
                _ => Ok(expired.value),
            },
            None => lookup.await,
        };
        let expires_at = Instant::now() + TIME_TO_LIVE;
        match &result {
            Ok(value) => {
                drop(self.state().entries.put(key, Entry { value: value.clone(), epoch, expires_at }))
            }
            Err(_) => drop(self.state().entries.pop(&key)),
        }
        result
    }

    /// Makes one entry expire.
    pub(crate) fn expire(&self, caller: &Caller, name: &str) {
        if let Some(entry) = self.state().entries.peek_mut(&key(caller, name)) {
            entry.expires_at = Instant::now();
        }
    }

    /// Makes all entries expire, including those whose lookups are in flight.
    pub(crate) fn expire_all(&self) {
        self.state().epoch += 1;
    }

    fn state(&self) -> MutexGuard<'_, State<V>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn key(caller: &Caller, name: &str) -> (String, String) {
    (caller.authentication.to_string(), name.to_owned())
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use trunkline_rpc::Authentication;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn expired_value_outlasts_only_temporary_errors() {
        let (cache, caller) = (Cache::new(), Caller::UNRESTRICTED);
        let get = |result| cache.get(&caller, "name", ready(result));
        assert_eq!(get(Ok(1)).await.unwrap(), 1);
        assert_eq!(get(Ok(2)).await.unwrap(), 1);
        tokio::time::advance(TIME_TO_LIVE).await;
        assert_eq!(get(Ok(3)).await.unwrap(), 3);
        cache.expire_all();
        assert_eq!(get(Err(Status::unavailable(""))).await.unwrap(), 3);
        cache.expire_all();
        assert_eq!(cache.get(&caller, "name", pending()).await.unwrap(), 3);
        cache.expire_all();
        assert!(get(Err(Status::not_found(""))).await.is_err());
        assert!(get(Err(Status::unavailable(""))).await.is_err());
    }

    #[tokio::test]
    async fn callers_do_not_share_entries() {
        let (cache, other) = (Cache::new(), Caller::new(Authentication::Node("other".into())));
        cache.get(&Caller::UNRESTRICTED, "name", ready(Ok(1))).await.unwrap();
        assert!(cache.get(&other, "name", ready(Err(Status::permission_denied("")))).await.is_err());
    }
}
