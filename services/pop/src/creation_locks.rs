//! Serializes the creations of subscriptions that count toward the same quota.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::OwnedMutexGuard;
use trunkline_types::access::TopicPrefix;

/// One lock for each topic prefix under which this server is creating a subscription.
#[derive(Default)]
pub(crate) struct CreationLocks(Mutex<BTreeMap<TopicPrefix, Weak<tokio::sync::Mutex<()>>>>);

impl CreationLocks {
    /// Waits for the lock of `prefix`.
    pub(crate) async fn lock(&self, prefix: &TopicPrefix) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(prefix).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(prefix.clone(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }
}
