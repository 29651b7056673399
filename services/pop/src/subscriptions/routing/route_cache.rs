//! A cache of the remote dispatchers of subscriptions, or of the remote group coordinators of consumer groups.

use std::hash::Hash;
use std::num::NonZeroUsize;
use std::sync::Mutex;

use lru::LruCache;

use crate::shared::positions::SubscriptionKey;
use crate::shared::positions::route::Route;

const CACHED_MAX: NonZeroUsize = NonZeroUsize::new(200_000).expect("not zero");

/// A cache of routes that have worked. A stale entry is detected when a call is forwarded along it.
#[derive(Debug)]
pub(crate) struct RouteCache<K: Hash + Eq = SubscriptionKey>(Mutex<LruCache<K, Route>>);

impl<K: Hash + Eq> Default for RouteCache<K> {
    fn default() -> Self {
        Self(Mutex::new(LruCache::sparse(CACHED_MAX)))
    }
}

impl<K: Hash + Eq + Clone> RouteCache<K> {
    pub(crate) fn get(&self, key: &K) -> Option<Route> {
        self.0.lock().expect("the lock is not poisoned").get(key).cloned()
    }

    pub(crate) fn put(&self, key: &K, route: &Route) {
        let mut routes = self.0.lock().expect("the lock is not poisoned");
        routes.put(key.clone(), route.clone());
    }

    pub(crate) fn remove(&self, key: &K) {
        self.0.lock().expect("the lock is not poisoned").pop(key);
    }
}
