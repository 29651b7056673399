//! A cache of the remote dispatchers of subscriptions.

use std::num::NonZeroUsize;
use std::sync::Mutex;

use lru::LruCache;

use crate::positions::SubscriptionKey;
use crate::positions::route::Route;

const CACHED_MAX: NonZeroUsize = NonZeroUsize::new(200_000).expect("not zero");

/// A cache of routes that have worked. A stale entry is detected when a call is forwarded along it.
#[derive(Debug)]
pub(crate) struct RouteCache(Mutex<LruCache<SubscriptionKey, Route>>);

impl Default for RouteCache {
    fn default() -> Self {
        Self(Mutex::new(LruCache::sparse(CACHED_MAX)))
    }
}

impl RouteCache {
    pub(crate) fn get(&self, key: &SubscriptionKey) -> Option<Route> {
        self.0.lock().expect("the lock is not poisoned").get(key).cloned()
    }

    pub(crate) fn put(&self, key: &SubscriptionKey, route: &Route) {
        let mut routes = self.0.lock().expect("the lock is not poisoned");
        routes.put(key.clone(), route.clone());
    }

    pub(crate) fn remove(&self, key: &SubscriptionKey) {
        self.0.lock().expect("the lock is not poisoned").pop(key);
    }
}
