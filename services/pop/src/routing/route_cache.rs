//! A cache of the remote dispatchers of subscriptions.

use std::num::NonZeroUsize;
use std::sync::Mutex;

use lru::LruCache;
use trunkline_wire::internal::{Dispatcher, NotDispatcher, StoredSubscription};

use crate::positions::SubscriptionKey;

const CACHED_MAX: NonZeroUsize = NonZeroUsize::new(200_000).expect("not zero");

/// A subscription's dispatcher and its fencing token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) token: u64,
    /// `None` if the subscription has no dispatcher.
    pub(crate) dispatcher: Option<Dispatcher>,
}

impl From<StoredSubscription> for Route {
    fn from(subscription: StoredSubscription) -> Self {
        Self { token: subscription.fencing_token, dispatcher: subscription.dispatcher }
    }
}

impl Route {
    pub(crate) fn to_message(&self) -> NotDispatcher {
        NotDispatcher { dispatcher: self.dispatcher.clone(), fencing_token: self.token }
    }

    /// Returns the newer route in a `NotDispatcher` response, if it has one.
    pub(crate) fn from_message(message: NotDispatcher) -> Option<Self> {
        message
            .dispatcher
            .is_some()
            .then_some(Self { token: message.fencing_token, dispatcher: message.dispatcher })
    }
}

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
