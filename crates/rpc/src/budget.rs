//! Limits on the memory that callers can make a server hold.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;

/// An owner may hold at most this multiple of what stays free.
const SHARE_FACTOR: usize = 3;

/// A limited amount of bytes or messages that is shared among many owners, such as topics or connections. Clones
/// refer to the same budget.
///
/// To leave room for other owners, an owner may hold at most three times the amount that remains free after its
/// reservation. For example, with a budget of 100, a single owner can reserve 75, which leaves 25 free. This is the
/// dynamic threshold rule of Choudhury and Hahne for shared switch buffers.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    usage: Mutex<Usage>,
    released: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    /// The size of the budget.
    max: usize,
    /// The sum of `owners`.
    total: usize,
    /// The amount that each owner holds, and the last time at which it held nothing.
    owners: BTreeMap<u64, (usize, Instant)>,
}

/// An amount that one owner has reserved from a [`Budget`]. Dropping it returns the amount to the budget.
#[derive(Debug)]
pub struct Reservation {
    budget: Budget,
    owner: u64,
    amount: usize,
}

impl Budget {
    /// Creates an unused budget of `max` units.
    pub fn new(max: usize) -> Self {
        let usage = Mutex::new(Usage { max, ..Usage::default() });
        Self(Arc::new(Shared { usage, released: Notify::new() }))
    }

    /// Changes the size of the budget to `max` units. Existing reservations stay valid, even if they exceed it.
    pub fn resize(&self, max: usize) {
        self.usage().max = max;
        self.0.released.notify_waiters();
    }

    /// Reserves `amount` for `owner`, a caller-chosen ID such as that of a topic or connection.
    ///
    /// Returns `None` if too little would be left for other owners: after the reservation, `owner` may hold at most
    /// three times the amount that is still free. For example, a single owner can reserve 75 of a budget of 100. As
    /// an exception, a completely unused budget grants any amount up to its maximum.
    pub fn try_reserve(&self, owner: u64, amount: usize) -> Option<Reservation> {
        let mut usage = self.usage();
        let free = usage.max.checked_sub(usage.total.saturating_add(amount))?;
        let fits = usage.total == 0 || usage.held_by(owner) + amount <= free.saturating_mul(SHARE_FACTOR);
        fits.then(|| self.record(&mut usage, owner, amount))
    }

    /// Waits until [`Budget::try_reserve`] succeeds. Waiters are not served in order, so the caller needs a timeout.
    pub async fn reserve(&self, owner: u64, amount: usize) -> Reservation {
        loop {
            let released = self.0.released.notified();
            if let Some(reservation) = self.try_reserve(owner, amount) {
                return reservation;
            }
            released.await;
        }
    }

    /// Reserves `amount` for `owner` even if that exceeds the budget. Use it for memory that is already allocated,
    /// and then call [`Budget::evict`] to get back under the limit.
    pub fn force_reserve(&self, owner: u64, amount: usize) -> Reservation {
        self.record(&mut self.usage(), owner, amount)
    }

    /// If more than the budget is reserved, chooses one owner to evict and returns its ID. Otherwise returns
    /// `None`. The owner's reservations no longer count, so the caller must free that owner's memory.
    ///
    /// The owner that holds the most is chosen, but its amount counts up to 10 times as much if it has been holding
    /// memory for a while. The factor grows from 1 to 10 during the first second. A stalled owner is thus evicted
    /// before a healthy one that has just reserved somewhat more.
    pub fn evict(&self) -> Option<u64> {
        let mut usage = self.usage();
        if usage.total <= usage.max {
            return None;
        }
        let weight = |since: &Instant| (since.elapsed().as_millis() / 100).clamp(1, 10);
        let (&owner, &(held, _)) =
            usage.owners.iter().max_by_key(|(_, (held, since))| *held as u128 * weight(since))?;
        usage.release(owner, held);
        Some(owner)
    }

    /// Returns a suggested maximum for the next reservation of `owner`. It is not enforced, and is meant for owners
    /// that can slow down, such as a stream that produces responses.
    ///
    /// The result is the free amount minus what the owner already holds, and at least 0. For example, with a budget of
    /// 100, a single owner that holds 30 gets 70 - 30 = 40, and one that holds half of the budget gets 0.
    pub fn headroom(&self, owner: u64) -> usize {
        let usage = self.usage();
        usage.max.saturating_sub(usage.total + usage.held_by(owner))
    }

    /// Returns the amount that all owners hold together.
    pub fn used(&self) -> usize {
        self.usage().total
    }

    fn record(&self, usage: &mut Usage, owner: u64, amount: usize) -> Reservation {
        usage.total += amount;
        usage.owners.entry(owner).or_insert_with(|| (0, Instant::now())).0 += amount;
        Reservation { budget: self.clone(), owner, amount }
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.0.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Usage {
    fn held_by(&self, owner: u64) -> usize {
        self.owners.get(&owner).map_or(0, |(held, _)| *held)
    }

    /// An evicted owner may release more than is still counted for it.
    fn release(&mut self, owner: u64, amount: usize) {
        let Some((held, _)) = self.owners.get_mut(&owner) else { return };
        let amount = amount.min(*held);
        *held -= amount;
        self.total -= amount;
        if *held == 0 {
            self.owners.remove(&owner);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.usage().release(self.owner, self.amount);
        self.budget.0.released.notify_waiters();
    }
}

/// Tracks the memory that one client connection uses for responses, from when they are encoded until they are
/// written to the socket.
pub trait ResponseMeter: fmt::Debug + Send + Sync + 'static {
    /// Counts `bytes` until the result is dropped. Returns `None` if no limit applies.
    fn reserve(&self, bytes: usize) -> Option<Reservation>;

    /// Returns the same bytes, counted until their last clone is dropped.
    fn count(&self, response: Bytes) -> Bytes {
        match self.reserve(response.len()) {
            Some(reservation) => counted(response, reservation),
            None => response,
        }
    }

    /// Returns how many more bytes the connection should hold at most. See [`Budget::headroom`].
    fn headroom(&self) -> usize;
}

/// Returns `bytes` with `reservation` attached, which is dropped with the last slice of them.
pub fn counted(bytes: Bytes, reservation: impl Send + 'static) -> Bytes {
    struct Counted<R>(Bytes, R);

    impl<R> AsRef<[u8]> for Counted<R> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    Bytes::from_owner(Counted(bytes, reservation))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn fill(budget: &Budget, owner: u64) -> Vec<Reservation> {
        std::iter::from_fn(|| budget.try_reserve(owner, 1)).collect()
    }

    #[test]
    fn owners_leave_room_for_others() {
        let budget = Budget::new(1_600);
        let held = [1, 2, 3].map(|owner| fill(&budget, owner));
        assert_eq!(held.each_ref().map(Vec::len), [1_200, 300, 75]);
        drop(held);
        assert_eq!(budget.used(), 0);
        assert!(budget.try_reserve(1, 1_601).is_none());
        assert!(budget.try_reserve(1, 1_600).is_some());
    }

    #[test]
    fn waiter_resumes_after_release() {
        let budget = Budget::new(100);
        let held = fill(&budget, 1);
        let mut waiter = Box::pin(budget.reserve(1, 10));
        assert!(waiter.as_mut().now_or_never().is_none());
        drop(held);
        assert!(waiter.now_or_never().is_some());
    }

    #[test]
    fn eviction_picks_the_largest_owner() {
        let budget = Budget::new(100);
        let (large, _small) = (budget.force_reserve(1, 70), budget.force_reserve(2, 10));
        assert_eq!((budget.headroom(1), budget.headroom(2), budget.evict()), (0, 10, None));
        let _last = budget.force_reserve(3, 21);
        assert_eq!((budget.evict(), budget.evict()), (Some(1), None));
        drop(large);
        assert_eq!(budget.used(), 31);
    }
}
