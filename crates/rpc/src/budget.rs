//! Limits on the memory that callers can make a server hold.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;
use trunkline_types::MutexExt as _;

use crate::raw_message::RawMessage;
pub use crate::raw_message::counted;

/// An owner may hold at most this multiple of what stays free.
const SHARE_FACTOR: usize = 3;
/// A holder counts as stalled after it has held memory for this long without a break.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// A limited amount of bytes or messages that is shared among many owners, such as principals or topics. Clones
/// refer to the same budget.
///
/// To leave room for other owners, an owner may hold at most three times the amount that remains free after its
/// reservation. For example, with a budget of 100, a single owner can reserve 75, which leaves 25 free. This is the
/// dynamic threshold rule of Choudhury and Hahne for shared switch buffers.
///
/// Memory that is already allocated also has a *holder*, such as one connection of a principal. A holder can be slowed
/// down or evicted without the other holders of its owner.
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
    owners: BTreeMap<u64, Held>,
    /// The parts of `owners` that have a holder, by owner and holder.
    holders: BTreeMap<(u64, u64), Held>,
}

/// An amount, and the last time at which it was zero.
type Held = (usize, Instant);

/// An amount that one owner has reserved from a [`Budget`]. Dropping it returns the amount to the budget.
#[derive(Debug)]
pub struct Reservation {
    budget: Budget,
    owner: u64,
    holder: Option<u64>,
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
        self.0.usage.locked().max = max;
        self.0.released.notify_waiters();
    }

    /// Reserves `amount` for `owner`, a caller-chosen ID such as the tag of a principal.
    ///
    /// Returns `None` if too little would be left for other owners: after the reservation, `owner` may hold at most
    /// three times the amount that is still free. For example, a single owner can reserve 75 of a budget of 100. As
    /// an exception, a completely unused budget grants any amount up to its maximum.
    pub fn try_reserve(&self, owner: u64, amount: usize) -> Option<Reservation> {
        let mut usage = self.0.usage.locked();
        let free = usage.max.checked_sub(usage.total.saturating_add(amount))?;
        let fits = usage.total == 0 || usage.held_by(owner) + amount <= free.saturating_mul(SHARE_FACTOR);
        fits.then(|| self.record(&mut usage, owner, None, amount))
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

    /// Reserves `amount` for a `holder` of `owner`, even if that exceeds the budget. Use it for memory that is already
    /// allocated, and then call [`Budget::evict`] to get back under the limit.
    pub fn force_reserve(&self, owner: u64, holder: u64, amount: usize) -> Reservation {
        self.record(&mut self.0.usage.locked(), owner, Some(holder), amount)
    }

    /// Returns a holder to evict, if more than the budget is reserved, or if an owner has used up its share and has a
    /// stalled holder. That holder's reservations for the owner no longer count, so the caller must free their memory.
    ///
    /// It is the largest holder of the largest owner. An amount counts up to 10 times as much if it has been held for a
    /// while: the factor grows from 1 to 10 during the first second. A stalled holder is thus evicted before a healthy
    /// one that has just reserved somewhat more.
    pub fn evict(&self) -> Option<u64> {
        let mut usage = self.0.usage.locked();
        let (share, is_exceeded) = (usage.free().saturating_mul(SHARE_FACTOR), usage.total > usage.max);
        if usage.total < share {
            return None;
        }
        let weight = |(held, since): Held| held as u128 * (since.elapsed().as_millis() / 100).clamp(1, 10);
        let owners = usage.owners.iter().filter(|(_, held)| held.0 >= share);
        let (&owner, _) = owners.max_by_key(|(_, held)| weight(**held))?;
        let holders = usage.holders.range((owner, 0)..=(owner, u64::MAX));
        let holders = holders.filter(|(_, held)| is_exceeded || held.1.elapsed() >= STALLED_AFTER);
        let (&(_, holder), &(amount, _)) = holders.max_by_key(|(_, held)| weight(**held))?;
        usage.release(owner, Some(holder), amount);
        Some(holder)
    }

    /// Returns a suggested maximum for the next reservation of a `holder` of `owner`. It is not enforced, and is meant
    /// for holders that can slow down, such as a stream that produces responses.
    ///
    /// The result is the free amount minus what the holder already holds, and 0 once the owner has used up its share.
    /// For example, with a budget of 100, a single holder of 30 gets 70 - 30 = 40, and one of 50 gets 0. All holders of
    /// an owner get 0 when they hold 75 together.
    pub fn headroom(&self, owner: u64, holder: u64) -> usize {
        let usage = self.0.usage.locked();
        let held = usage.holders.get(&(owner, holder)).map_or(0, |(held, _)| *held);
        let share = usage.free().saturating_mul(SHARE_FACTOR);
        usage.free().saturating_sub(held).min(share.saturating_sub(usage.held_by(owner)))
    }

    /// Returns the amount that all owners hold together.
    pub fn used(&self) -> usize {
        self.0.usage.locked().total
    }

    fn record(&self, usage: &mut Usage, owner: u64, holder: Option<u64>, amount: usize) -> Reservation {
        usage.total += amount;
        add(&mut usage.owners, owner, amount);
        if let Some(holder) = holder {
            add(&mut usage.holders, (owner, holder), amount);
        }
        Reservation { budget: self.clone(), owner, holder, amount }
    }
}

impl Usage {
    fn held_by(&self, owner: u64) -> usize {
        self.owners.get(&owner).map_or(0, |(held, _)| *held)
    }

    fn free(&self) -> usize {
        self.max.saturating_sub(self.total)
    }

    /// An evicted holder may release more than is still counted for it.
    fn release(&mut self, owner: u64, holder: Option<u64>, mut amount: usize) {
        if let Some(holder) = holder {
            amount = subtract(&mut self.holders, (owner, holder), amount);
        }
        self.total -= subtract(&mut self.owners, owner, amount);
    }
}

fn add<K: Ord>(amounts: &mut BTreeMap<K, Held>, key: K, amount: usize) {
    amounts.entry(key).or_insert_with(|| (0, Instant::now())).0 += amount;
}

/// Subtracts up to `amount` from the entry of `key`, and returns how much that was.
fn subtract<K: Ord>(amounts: &mut BTreeMap<K, Held>, key: K, amount: usize) -> usize {
    let Some((held, _)) = amounts.get_mut(&key) else { return 0 };
    let amount = amount.min(*held);
    *held -= amount;
    if *held == 0 {
        amounts.remove(&key);
    }
    amount
}

impl Reservation {
    /// Takes over the amount of `other`.
    ///
    /// # Panics
    /// If `other` has another budget, owner or holder.
    pub fn absorb(&mut self, mut other: Self) {
        assert!(Arc::ptr_eq(&self.budget.0, &other.budget.0));
        assert_eq!((self.owner, self.holder), (other.owner, other.holder));
        self.amount += std::mem::take(&mut other.amount);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.0.usage.locked().release(self.owner, self.holder, self.amount);
        self.budget.0.released.notify_waiters();
    }
}

/// Tracks the memory that one caller uses for responses on one connection, from when they are encoded until they are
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

    /// Counts `count` buffers of unknown size that a response refers to. Returns `None` if it must be copied instead, which
    /// is the default.
    fn reserve_buffers(&self, _count: usize) -> Option<Reservation> {
        None
    }

    /// Like [`Self::count`], for a message. Each payload that it references keeps a whole batch allocated, so only a few
    /// unread responses may reference payloads. The others are copied.
    fn count_message(&self, response: RawMessage) -> RawMessage {
        let Some(reservation) = self.reserve(response.len()) else { return response };
        if response.shared_buffers() == 0 {
            return response.holding(reservation);
        }
        match self.reserve_buffers(response.shared_buffers()) {
            Some(buffers) => response.holding((reservation, buffers)),
            None => RawMessage::from(response.into_bytes()).holding(reservation),
        }
    }

    /// Returns how many more bytes the caller should hold at most. See [`Budget::headroom`].
    fn headroom(&self) -> usize;
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn fill(budget: &Budget, owner: u64) -> Vec<Reservation> {
        std::iter::from_fn(|| budget.try_reserve(owner, 1)).collect()
    }

    #[derive(Debug)]
    struct Meter {
        bytes: Budget,
        buffers: Budget,
    }

    impl ResponseMeter for Meter {
        fn reserve(&self, bytes: usize) -> Option<Reservation> {
            self.bytes.try_reserve(1, bytes)
        }

        fn reserve_buffers(&self, count: usize) -> Option<Reservation> {
            self.buffers.try_reserve(1, count)
        }

        fn headroom(&self) -> usize {
            usize::MAX
        }
    }

    #[test]
    fn unread_responses_keep_a_limited_number_of_batches() {
        let meter = Meter { bytes: Budget::new(1 << 20), buffers: Budget::new(1) };
        let batches = [1, 2].map(|byte| Bytes::from(vec![byte; 1 << 20]));
        let responses = batches.each_ref().map(|batch| {
            let message = trunkline_api::v1::Message { payload: batch.slice(..5_000), ..Default::default() };
            meter.count_message(RawMessage::encode(&message))
        });
        assert_eq!(batches.each_ref().map(Bytes::is_unique), [false, true]);
        assert_eq!(meter.bytes.used(), 2 * responses[0].len());
        drop(responses);
        assert_eq!((meter.bytes.used(), meter.buffers.used()), (0, 0));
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
    fn absorbed_amount_is_released_with_the_reservation() {
        let budget = Budget::new(100);
        let mut reservation = budget.try_reserve(1, 0).unwrap();
        reservation.absorb(budget.try_reserve(1, 30).unwrap());
        assert_eq!(budget.used(), 30);
        drop(reservation);
        assert_eq!(budget.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn eviction_picks_the_largest_holder_of_the_largest_owner() {
        let budget = Budget::new(100);
        let (large, _small) = (budget.force_reserve(1, 11, 35), budget.force_reserve(1, 12, 25));
        let _other = budget.force_reserve(2, 21, 40);
        assert_eq!(budget.evict(), None);
        let _last = budget.force_reserve(3, 31, 1);
        assert_eq!((budget.evict(), budget.evict()), (Some(11), None));
        drop(large);
        assert_eq!(budget.used(), 66);
    }

    #[tokio::test(start_paused = true)]
    async fn more_holders_give_an_owner_no_more_room() {
        let budget = Budget::new(100);
        let _first = budget.force_reserve(1, 11, 50);
        assert_eq!([11, 12].map(|holder| budget.headroom(1, holder)), [0, 50]);
        let _second = budget.force_reserve(1, 12, 25);
        assert_eq!((budget.headroom(1, 13), budget.evict()), (0, None));
        assert_eq!(budget.headroom(2, 11), 25, "another owner on the same connection");
        tokio::time::advance(STALLED_AFTER).await;
        assert_eq!((budget.evict(), budget.evict()), (Some(11), None));
        assert_eq!(budget.headroom(1, 13), 75);
    }
}
