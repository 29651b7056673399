//! The subscriptions that this server dispatches or is acquiring.

use std::sync::{Arc, Mutex};

use prometheus_client::metrics::gauge::Gauge;
use rustc_hash::FxHashMap;
use tokio::sync::watch;
use trunkline_delivery::token::PrincipalTag;
use trunkline_rpc::{Budget, Reservation};

use crate::shared::positions::SubscriptionKey;
use crate::subscriptions::worker::commands::WorkerHandle;

#[derive(Debug)]
enum Slot {
    /// A call is acquiring the subscription. The channel closes when the acquisition ends.
    Claimed(watch::Receiver<()>),
    Dispatched(WorkerHandle),
}

/// The result of looking up a subscription in the [`WorkerRegistry`].
#[derive(Debug)]
pub(crate) enum Lookup {
    Dispatched(WorkerHandle),
    /// The subscription is being acquired. Look it up again when the channel closes.
    Claimed(watch::Receiver<()>),
    Absent,
}

/// The local dispatchers and the acquisitions in progress, by subscription.
#[derive(Debug)]
pub(crate) struct WorkerRegistry {
    slots: Mutex<FxHashMap<SubscriptionKey, Slot>>,
    slots_max: usize,
    /// The slots by the principal whose call has acquired the subscription.
    shares: Budget,
    count: watch::Sender<usize>,
    dispatched: Gauge,
}

/// The exclusive right, within this server, to acquire one subscription. Released on drop.
#[derive(Debug)]
pub(crate) struct Claim {
    registry: Arc<WorkerRegistry>,
    key: SubscriptionKey,
    /// Dropping it wakes the calls that wait for the acquisition.
    _ended: watch::Sender<()>,
    /// Moves to the [`Registration`].
    share: Option<Reservation>,
}

/// A worker's entry in the registry. Dropping it removes the entry, even if the worker panics.
#[derive(Debug)]
pub(crate) struct Registration {
    registry: Arc<WorkerRegistry>,
    key: SubscriptionKey,
    _share: Option<Reservation>,
}

/// The reason that a subscription cannot be claimed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClaimError {
    /// It is already claimed or dispatched.
    Taken,
    /// The registry has reached `pop.subscriptions-max`, or the principal its share of that.
    Full,
}

impl WorkerRegistry {
    pub(crate) fn new(slots_max: usize, dispatched: Gauge) -> Arc<Self> {
        let shares = Budget::new(slots_max);
        Arc::new(Self {
            slots: Mutex::default(),
            slots_max,
            shares,
            count: watch::Sender::new(0),
            dispatched,
        })
    }

    pub(crate) fn find(&self, key: &SubscriptionKey) -> Lookup {
        match self.slots.lock().expect("the lock is not poisoned").get(key) {
            Some(Slot::Dispatched(handle)) => Lookup::Dispatched(handle.clone()),
            Some(Slot::Claimed(ended)) => Lookup::Claimed(ended.clone()),
            None => Lookup::Absent,
        }
    }

    pub(crate) fn claim(
        self: &Arc<Self>,
        key: &SubscriptionKey,
        principal: Option<PrincipalTag>,
    ) -> Result<Claim, ClaimError> {
        let mut slots = self.slots.lock().expect("the lock is not poisoned");
        if slots.contains_key(key) {
            return Err(ClaimError::Taken);
        }
        if slots.len() >= self.slots_max {
            return Err(ClaimError::Full);
        }
        let share =
            principal.map(|tag| self.shares.try_reserve(tag.get(), 1).ok_or(ClaimError::Full)).transpose()?;
        let (ended, watched) = watch::channel(());
        slots.insert(key.clone(), Slot::Claimed(watched));
        Ok(Claim { registry: self.clone(), key: key.clone(), _ended: ended, share })
    }

    pub(crate) fn handles(&self) -> Vec<WorkerHandle> {
        let slots = self.slots.lock().expect("the lock is not poisoned");
        let dispatched = slots.values().filter_map(|slot| match slot {
            Slot::Dispatched(handle) => Some(handle.clone()),
            Slot::Claimed(_) => None,
        });
        dispatched.collect()
    }

    /// Calls [`WorkerHandle::invalidate`] on the dispatched subscriptions that match.
    pub(crate) fn invalidate(&self, matches: impl Fn(&SubscriptionKey) -> bool) {
        for (key, slot) in self.slots.lock().expect("the lock is not poisoned").iter() {
            if let Slot::Dispatched(handle) = slot
                && matches(key)
            {
                handle.invalidate();
            }
        }
    }

    /// Returns a watch on the number of dispatched subscriptions.
    pub(crate) fn count(&self) -> watch::Receiver<usize> {
        self.count.subscribe()
    }
}

impl Claim {
    /// Registers the worker after a successful acquisition.
    pub(crate) fn register(mut self, handle: WorkerHandle) -> Registration {
        let mut slots = self.registry.slots.lock().expect("the lock is not poisoned");
        slots.insert(self.key.clone(), Slot::Dispatched(handle));
        self.registry.count.send_modify(|count| *count += 1);
        self.registry.dispatched.inc();
        Registration { registry: self.registry.clone(), key: self.key.clone(), _share: self.share.take() }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut slots = self.registry.slots.lock().expect("the lock is not poisoned");
        if matches!(slots.get(&self.key), Some(Slot::Claimed(_))) {
            slots.remove(&self.key);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // The slot is still this worker's, because an occupied slot cannot be claimed.
        self.registry.slots.lock().expect("the lock is not poisoned").remove(&self.key);
        self.registry.count.send_modify(|count| *count -= 1);
        self.registry.dispatched.dec();
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use trunkline_types::{ConsumerName, TopicId};

    use super::*;

    fn key() -> SubscriptionKey {
        SubscriptionKey { topic: TopicId(1), consumer: ConsumerName::new("c").unwrap() }
    }

    #[test]
    fn panicking_worker_frees_its_slot() {
        let registry = WorkerRegistry::new(1, Gauge::default());
        let claim = registry.claim(&key(), None).unwrap();
        let (handle, _inbox) = WorkerHandle::new();
        let registration = claim.register(handle);
        assert!(matches!(registry.find(&key()), Lookup::Dispatched(_)));
        assert_eq!(
            (registry.claim(&key(), None).err(), *registry.count().borrow()),
            (Some(ClaimError::Taken), 1)
        );
        let panicked = catch_unwind(AssertUnwindSafe(move || {
            let _registration = registration;
            panic!("a broken invariant");
        }));
        assert!(panicked.is_err());
        assert!(matches!(registry.find(&key()), Lookup::Absent));
        assert_eq!(
            (registry.claim(&key(), None).err(), *registry.count().borrow(), registry.dispatched.get()),
            (None, 0, 0)
        );
    }

    #[test]
    fn principal_leaves_slots_for_others() {
        let registry = WorkerRegistry::new(20, Gauge::default());
        let dispatch = |topic, principal| {
            let key = SubscriptionKey { topic: TopicId(topic), ..key() };
            let claim = registry.claim(&key, PrincipalTag::new(principal)).ok()?;
            Some(claim.register(WorkerHandle::new().0))
        };
        let first: Vec<_> = (1..=20).filter_map(|topic| dispatch(topic, 1)).collect();
        assert_eq!(first.len(), 15);
        assert!(dispatch(21, 2).is_some());
        drop(first);
        assert!(dispatch(22, 1).is_some());
    }

    #[test]
    fn dropped_claim_frees_its_slot() {
        let registry = WorkerRegistry::new(1, Gauge::default());
        let claim = registry.claim(&key(), None).unwrap();
        assert!(matches!(registry.find(&key()), Lookup::Claimed(_)));
        let other = SubscriptionKey { topic: TopicId(2), ..key() };
        assert_eq!(registry.claim(&other, None).err(), Some(ClaimError::Full));
        drop(claim);
        assert!(registry.claim(&other, None).is_ok());
    }
}
