//! Holds back the rejections of calls while there are many.
//!
//! A rejection costs a good part of the CPU time of an accepted call. Clients that retry at once would therefore leave no time
//! for anything else. They cannot retry before they have the response.
//!
//! Holding is of no use against a connection that multiplexes new requests at its own rate, and each hold costs another wake-up.
//! On such a connection, only requests that have been rejected before are therefore held.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_types::{MutexExt as _, RateLimiter};

use crate::budget::Budget;
use crate::caller::Caller;

/// The rejections per second that a server returns without a delay, and for how long it can save them up.
const FREE_PER_SECOND: u64 = 100;
const BURST: Duration = Duration::from_secs(2);
/// The longest hold of a repeated request. A new one gets half of it, which is below the default timeouts of HTTP clients. A hold
/// also leaves a fifth of the call's remaining time.
const HOLD_MAX: Duration = Duration::from_secs(8);
/// A call counts as at least this many bytes. With the defaults, held calls thus leave two thirds of the listener's slots.
const CALL_BYTES_MIN: usize = 8 << 10;
const HELD_BYTES_DEFAULT: usize = 64 << 20;

/// A connection counts as multiplexing for [`MULTIPLEXING_FOR`] if it sends a new request while this many calls are held.
const NEW_CALLS_MAX: usize = 16;
const MULTIPLEXING_FOR: Duration = Duration::from_secs(4);
/// The sizes of the tables of connections and of rejected requests. A collision only changes whether a call is held.
const CONNECTION_SLOTS: usize = 1 << 10;
const REQUEST_SLOTS: usize = 1 << 15;

/// The properties of a request that are needed after its rejection.
#[derive(Clone, Copy, Debug)]
pub struct Fingerprint {
    hash: u64,
    bytes: usize,
}

impl Fingerprint {
    /// Describes a request of `bytes` bytes. Its retries have the same `identity`.
    pub fn new(identity: impl Hash, bytes: usize) -> Self {
        Self { hash: hash(identity), bytes }
    }
}

/// Delays the rejections of one service or listener. See the [module documentation](self).
#[derive(Debug)]
pub struct Rejections {
    rate: Mutex<RateLimiter<Instant>>,
    /// The listener counts a request's bytes until its call returns.
    held_bytes: Budget,
    /// The time until which each connection counts as multiplexing. Each held call has a clone of its connection's slot.
    connections: Vec<Arc<Mutex<Option<Instant>>>>,
    /// The hashes of recently rejected requests.
    requests: Vec<AtomicU64>,
    /// Varies the length of the longest holds.
    jitter: AtomicU64,
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

fn slot<T>(slots: &[T], hash: u64) -> &T {
    &slots[usize::try_from(hash % slots.len() as u64).expect("it is below the length")]
}

/// Notes a new request on `connection`, and returns whether its client sends them without waiting for responses.
fn is_multiplexing(connection: &Arc<Mutex<Option<Instant>>>, now: Instant) -> bool {
    let mut until = connection.locked();
    if Arc::strong_count(connection) > NEW_CALLS_MAX {
        *until = Some(now + MULTIPLEXING_FOR);
    }
    until.is_some_and(|until| now < until)
}

impl Default for Rejections {
    fn default() -> Self {
        Self::new(HELD_BYTES_DEFAULT)
    }
}

impl Rejections {
    /// Creates the state of a server whose held requests may have `held_bytes_max` bytes in total.
    pub fn new(held_bytes_max: usize) -> Self {
        Self {
            rate: Mutex::new(RateLimiter::new(FREE_PER_SECOND, BURST, Instant::now()).filled()),
            held_bytes: Budget::new(held_bytes_max),
            connections: std::iter::repeat_with(Arc::default).take(CONNECTION_SLOTS).collect(),
            requests: std::iter::repeat_with(AtomicU64::default).take(REQUEST_SLOTS).collect(),
            jitter: AtomicU64::new(0),
        }
    }

    /// Returns when the rejection of `request` may be sent. Cancel safe.
    pub async fn hold(&self, caller: &Caller, request: Fingerprint, deadline: Instant) {
        let is_repeated =
            slot(&self.requests, request.hash).swap(request.hash, Ordering::Relaxed) == request.hash;
        let principal = caller.principal_tag().map_or(0, NonZeroU64::get);
        self.hold_call(hash(caller.address), principal, is_repeated, request.bytes, deadline).await;
    }

    /// Like [`Self::hold`], for a call whose request has been discarded. `connection` is the number of its connection.
    pub async fn hold_unread(&self, connection: u64, owner: u64, deadline: Instant) {
        self.hold_call(connection, owner, false, 0, deadline).await;
    }

    async fn hold_call(
        &self,
        connection: u64,
        owner: u64,
        is_repeated: bool,
        bytes: usize,
        deadline: Instant,
    ) {
        let (connection, now) = (slot(&self.connections, connection), Instant::now());
        if !is_repeated && is_multiplexing(connection, now) {
            return;
        }
        let hold_max = if is_repeated { HOLD_MAX } else { HOLD_MAX / 2 };
        let wait = self.take_turn(hold_max.min(deadline.saturating_duration_since(now) * 4 / 5), now);
        if !wait.is_zero()
            && let Some(_held) = self.held_bytes.try_reserve(owner, bytes.max(CALL_BYTES_MIN))
        {
            let _connection = connection.clone();
            sleep(wait).await;
        }
    }

    /// Returns the time until the next free turn, or about `wait_max` if there is none until then.
    fn take_turn(&self, wait_max: Duration, now: Instant) -> Duration {
        let mut rate = self.rate.locked();
        let wait = rate.wait(now);
        if wait < wait_max {
            rate.charge(1, now);
            return wait;
        }
        // With equal delays, the clients would return in waves.
        wait_max.mul_f64(1.0 - (self.jitter.fetch_add(97, Ordering::Relaxed) % 250) as f64 / 1_000.0)
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    /// Returns how long each of 1,000 simultaneous rejections is held. They have this many different `requests`.
    async fn holds(held_bytes_max: usize, requests: u64, timeout_seconds: u64) -> Vec<Duration> {
        let (rejections, start) = (&Rejections::new(held_bytes_max), Instant::now());
        let caller = &Caller::UNRESTRICTED;
        let calls = (0..1_000).map(|number| async move {
            let request = Fingerprint { hash: 1 + number % requests, bytes: 100 };
            rejections.hold(caller, request, start + Duration::from_secs(timeout_seconds)).await;
            start.elapsed()
        });
        join_all(calls).await
    }

    #[tokio::test(start_paused = true)]
    async fn only_frequent_rejections_are_held_and_never_until_their_deadline() {
        for (timeout_seconds, longest) in [(60, HOLD_MAX), (5, Duration::from_secs(4))] {
            let holds = holds(64 << 20, 10, timeout_seconds).await;
            assert!(holds[..200].iter().all(Duration::is_zero));
            assert!(holds[850..].iter().all(|hold| (longest * 3 / 4..=longest).contains(hold)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connection_that_sends_at_its_own_rate_is_rarely_held() {
        let (rejections, caller) = (&Rejections::default(), &Caller::UNRESTRICTED);
        let calls = (0..5_000_u64).map(|number| async move {
            sleep(Duration::from_millis(2 * number)).await;
            let start = Instant::now();
            rejections.hold(caller, Fingerprint::new(number, 100), start + HOLD_MAX).await;
            start.elapsed()
        });
        let held = join_all(calls).await.iter().filter(|hold| !hold.is_zero()).count();
        assert!((NEW_CALLS_MAX..100).contains(&held), "{held}");
    }

    #[tokio::test(start_paused = true)]
    async fn held_calls_are_bounded() {
        for (held_bytes_max, requests, expected) in
            [(100 * CALL_BYTES_MIN, 10, 75), (64 << 20, 1_000, NEW_CALLS_MAX)]
        {
            let holds = holds(held_bytes_max, requests, 60).await;
            assert_eq!(holds.iter().filter(|hold| !hold.is_zero()).count(), expected);
        }
    }
}
