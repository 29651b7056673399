//! Holds back the rejections of unary pushes while there are many.
//!
//! A rejection costs a good part of the CPU time of an accepted push. Clients that retry at once would therefore leave no time
//! for anything else. They cannot retry before they have the response.
//!
//! Holding is of no use against a connection that multiplexes new messages at its own rate. Beyond a few calls per connection,
//! only requests that have been rejected before are therefore held.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::Message as _;
use trunkline_api::v1::PushRequest;
use trunkline_rpc::{Budget, Caller, Process};
use trunkline_types::{MutexExt as _, RateLimiter};

/// The rejections per second that a server returns without a delay, and for how long it can save them up.
const FREE_PER_SECOND: u64 = 100;
const BURST: Duration = Duration::from_secs(2);
/// The longest hold of a repeated request. A new one gets half of it, which is below the default timeouts of HTTP clients. A hold
/// also leaves a fifth of the call's remaining time.
const HOLD_MAX: Duration = Duration::from_secs(8);
/// A call counts as at least this many bytes. With the defaults, held calls thus leave two thirds of the listener's slots.
const CALL_BYTES_MIN: usize = 8 << 10;

/// The most held calls of one connection whose requests are new.
const NEW_CALLS_MAX: usize = 16;
/// The sizes of the tables of connections and of rejected requests. A collision only changes whether a call is held.
const CONNECTION_SLOTS: usize = 1 << 10;
const REQUEST_SLOTS: usize = 1 << 15;
/// The bytes at each end of a payload by which a request is recognized.
const SAMPLE_BYTES: usize = 64;

/// The properties of a request that are needed after its rejection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fingerprint {
    hash: u64,
    bytes: usize,
}

impl Fingerprint {
    pub(crate) fn of(request: &PushRequest) -> Self {
        let first = request.messages.first();
        let payload = first.map_or(&[][..], |message| &message.payload[..]);
        let sample = payload.len().min(SAMPLE_BYTES);
        let ends = (&payload[..sample], &payload[payload.len() - sample..]);
        let (sequence, bytes) = (first.map(|message| message.producer_sequence), request.encoded_len());
        Self { hash: hash((&request.topic, ends, sequence, bytes)), bytes }
    }
}

/// The rejections of one push server.
#[derive(Debug)]
pub(crate) struct Rejections {
    process: Process,
    rate: Mutex<RateLimiter<Instant>>,
    /// The listener counts a request's bytes until its call returns.
    held_bytes: Budget,
    /// Each held call has a clone of its connection's slot.
    connections: Vec<Arc<()>>,
    /// The hashes of recently rejected requests.
    requests: Vec<AtomicU64>,
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

fn slot<T>(slots: &[T], hash: u64) -> &T {
    &slots[usize::try_from(hash % slots.len() as u64).expect("it is below the length")]
}

impl Rejections {
    pub(crate) fn new(process: Process, held_bytes_max: usize) -> Self {
        Self {
            process,
            rate: Mutex::new(RateLimiter::new(FREE_PER_SECOND, BURST, Instant::now()).filled()),
            held_bytes: Budget::new(held_bytes_max),
            connections: std::iter::repeat_with(Arc::default).take(CONNECTION_SLOTS).collect(),
            requests: std::iter::repeat_with(AtomicU64::default).take(REQUEST_SLOTS).collect(),
        }
    }

    /// Returns when the rejection of `request` may be sent. Cancel safe.
    pub(crate) async fn hold(&self, caller: &Caller, request: Fingerprint, deadline: Instant) {
        let is_repeated =
            slot(&self.requests, request.hash).swap(request.hash, Ordering::Relaxed) == request.hash;
        let connection = slot(&self.connections, hash(caller.address));
        if !is_repeated && Arc::strong_count(connection) > NEW_CALLS_MAX {
            return;
        }
        let (now, principal) = (Instant::now(), caller.principal_tag().map_or(0, NonZeroU64::get));
        let hold_max = if is_repeated { HOLD_MAX } else { HOLD_MAX / 2 };
        let wait = self.take_turn(hold_max.min(deadline.saturating_duration_since(now) * 4 / 5), now);
        if !wait.is_zero()
            && let Some(_held) = self.held_bytes.try_reserve(principal, request.bytes.max(CALL_BYTES_MIN))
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
        wait_max.mul_f64(1.0 - (self.process.random() % 250) as f64 / 1_000.0)
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use trunkline_testkit::SimulatedProcess;

    use super::*;

    /// Returns how long each of 1,000 simultaneous rejections is held. They have this many different `requests`.
    async fn holds(held_bytes_max: usize, requests: u64, timeout_seconds: u64) -> Vec<Duration> {
        let (process, caller) = (SimulatedProcess::standalone(1), &Caller::UNRESTRICTED);
        let (rejections, start) = (&Rejections::new(process.process(), held_bytes_max), Instant::now());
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
    async fn held_calls_are_bounded() {
        for (held_bytes_max, requests, expected) in
            [(100 * CALL_BYTES_MIN, 10, 75), (64 << 20, 1_000, NEW_CALLS_MAX)]
        {
            let holds = holds(held_bytes_max, requests, 60).await;
            assert_eq!(holds.iter().filter(|hold| !hold.is_zero()).count(), expected);
        }
    }
}
