//! Counts each principal's bytes, messages and open streams on one server.

use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use governor::clock::{Clock, FakeRelativeClock as ManualClock};
use governor::middleware::NoOpMiddleware;
use governor::nanos::Nanos;
use governor::state::{InMemoryState, NotKeyed};
use governor::{Quota, RateLimiter};
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_ports::Caller;
use trunkline_types::ClusterMap;
use trunkline_types::access::{PrincipalName, PrincipalQuota};
use trunkline_wire::{Status, status};

/// The least that one message counts toward a byte rate, because an empty message also takes disk space and work.
const MESSAGE_BYTES_MIN: u64 = 100;
/// The suggested delay before another attempt to open a stream.
const STREAM_RETRY: Duration = Duration::from_secs(1);
/// Higher rates are counted in larger units, because governor rounds the time per unit down to whole nanoseconds.
const UNITS_PER_SECOND_MAX: u64 = 1_000_000;
/// A limiter is replaced when its clock passes this value. Rejected pushes are charged and refunded, which advances the
/// clock much faster than time passes, and the clock overflows after 584 years.
const CLOCK_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);
/// How often principals without recent usage are forgotten.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// The error for a principal that has used up one of its quotas on this server.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{principal} has reached its quota of {limit} {unit} on this server; retry after {retry_after:.1?}")]
pub struct QuotaExceeded {
    /// The principal that made the call.
    pub principal: PrincipalName,
    /// The value of the quota.
    pub limit: u64,
    /// The unit of `limit`, such as "bytes per second".
    pub unit: &'static str,
    /// The time after which the call can succeed.
    pub retry_after: Duration,
}

impl From<QuotaExceeded> for Status {
    fn from(exceeded: QuotaExceeded) -> Self {
        status::quota_exceeded(exceeded.to_string(), exceeded.retry_after)
    }
}

/// Enforces the quotas of principals on one server. Clones share the counts.
///
/// A principal may use one second's worth of its rate at once. As in Kafka, the request that exceeds the quota is
/// served in full, and later requests are rejected until the excess is paid off. A message that is larger than the
/// rate can therefore still be pushed and received.
///
/// Messages are given as their `sizes` in bytes. Each counts as at least 100 bytes.
#[derive(Clone, Debug)]
pub struct QuotaTracker {
    map: watch::Receiver<Arc<ClusterMap>>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    principals: BTreeMap<PrincipalName, Usage>,
    swept_at: Instant,
}

#[derive(Debug, Default)]
struct Usage {
    bytes: Option<Rate>,
    messages: Option<Rate>,
    /// Each open stream holds a clone.
    streams: Arc<()>,
}

/// Counts a stream as open until it is dropped.
#[derive(Debug)]
pub struct StreamPermit {
    _counted: Option<Arc<()>>,
}

impl QuotaTracker {
    /// Creates a tracker for the quotas in `map`.
    pub fn new(map: watch::Receiver<Arc<ClusterMap>>) -> Self {
        let state = State { principals: BTreeMap::new(), swept_at: Instant::now() };
        Self { map, state: Arc::new(Mutex::new(state)) }
    }

    /// Checks that `caller` may transfer more messages now.
    ///
    /// # Errors
    /// [`QuotaExceeded`] while earlier transfers are not paid off.
    pub fn check(&self, caller: &Caller) -> Result<(), QuotaExceeded> {
        self.with_rates(caller, |name, usage| usage.check(name)).unwrap_or(Ok(()))
    }

    /// Counts messages that `caller` has transferred, even if they exceed its quota.
    pub fn charge(&self, caller: &Caller, sizes: impl IntoIterator<Item = u64>) {
        self.with_rates(caller, |_, usage| usage.charge(cost(sizes)));
    }

    /// Like [`Self::charge`], for a part of a large payload, which is not a message of its own.
    pub fn charge_bytes(&self, caller: &Caller, bytes: u64) {
        self.with_rates(caller, |_, usage| usage.charge((0, bytes)));
    }

    /// Runs [`Self::check`] and then [`Self::charge`], as one step.
    ///
    /// # Errors
    /// The same as [`Self::check`]. Nothing is counted then.
    pub fn admit(&self, caller: &Caller, sizes: impl IntoIterator<Item = u64>) -> Result<(), QuotaExceeded> {
        let admit = |name: &_, usage: &mut Usage| usage.check(name).map(|()| usage.charge(cost(sizes)));
        self.with_rates(caller, admit).unwrap_or(Ok(()))
    }

    /// Takes back an earlier charge, for messages that were rejected after they had been counted.
    pub fn refund(&self, caller: &Caller, sizes: impl IntoIterator<Item = u64>) {
        self.with_rates(caller, |_, usage| {
            let (messages, bytes) = cost(sizes);
            usage.messages.iter_mut().for_each(|rate| rate.refund(messages));
            usage.bytes.iter_mut().for_each(|rate| rate.refund(bytes));
        });
    }

    /// Counts a new stream of `caller`.
    ///
    /// # Errors
    /// [`QuotaExceeded`] if the caller already has as many streams as its quota allows.
    pub fn open_stream(&self, caller: &Caller) -> Result<StreamPermit, QuotaExceeded> {
        let Some((name, quota)) = self.quota(caller) else { return Ok(StreamPermit { _counted: None }) };
        let mut state = self.state();
        let usage = state.usage(name);
        match quota.streams {
            Some(limit) if usage.open_streams() >= limit => Err(QuotaExceeded {
                principal: name.clone(),
                limit,
                unit: "open streams",
                retry_after: STREAM_RETRY,
            }),
            _ => Ok(StreamPermit { _counted: Some(usage.streams.clone()) }),
        }
    }

    fn quota<'a>(&self, caller: &'a Caller) -> Option<(&'a PrincipalName, PrincipalQuota)> {
        let principal = caller.principal()?;
        Some((principal.name(), self.map.borrow().policy.quota_of(principal)))
    }

    /// Runs `step` on the caller's usage. Returns `None` if no rate limit applies to the caller.
    fn with_rates<T>(
        &self,
        caller: &Caller,
        step: impl FnOnce(&PrincipalName, &mut Usage) -> T,
    ) -> Option<T> {
        let (name, quota) = self.quota(caller)?;
        quota.bytes_per_second.or(quota.messages_per_second)?;
        let mut state = self.state();
        let usage = state.usage(name);
        for (rate, limit) in
            [(&mut usage.bytes, quota.bytes_per_second), (&mut usage.messages, quota.messages_per_second)]
        {
            if rate.as_ref().map(|rate| rate.per_second) != limit {
                *rate = limit.map(Rate::new);
            }
        }
        Some(step(name, usage))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the number of messages, and the bytes that they count as.
fn cost(sizes: impl IntoIterator<Item = u64>) -> (u64, u64) {
    sizes
        .into_iter()
        .fold((0, 0), |(messages, bytes), size| (messages + 1, bytes + size.max(MESSAGE_BYTES_MIN)))
}

impl State {
    fn usage(&mut self, name: &PrincipalName) -> &mut Usage {
        if self.swept_at.elapsed() >= SWEEP_INTERVAL {
            self.swept_at = Instant::now();
            self.principals.retain(|_, usage| usage.is_in_use());
        }
        self.principals.entry(name.clone()).or_default()
    }
}

impl Usage {
    fn open_streams(&self) -> u64 {
        Arc::strong_count(&self.streams) as u64 - 1
    }

    fn is_in_use(&self) -> bool {
        self.open_streams() > 0 || self.bytes.iter().chain(&self.messages).any(|rate| !rate.is_full())
    }

    fn check(&self, name: &PrincipalName) -> Result<(), QuotaExceeded> {
        let rates = [(&self.bytes, "bytes per second"), (&self.messages, "messages per second")];
        let debts = rates.into_iter().filter_map(|(rate, unit)| {
            let rate = rate.as_ref()?;
            Some((rate.debt(), rate.per_second.get(), unit))
        });
        match debts.max() {
            Some((retry_after, limit, unit)) if !retry_after.is_zero() => {
                Err(QuotaExceeded { principal: name.clone(), limit, unit, retry_after })
            }
            _ => Ok(()),
        }
    }

    fn charge(&mut self, (messages, bytes): (u64, u64)) {
        self.messages.iter_mut().for_each(|rate| rate.charge(messages));
        self.bytes.iter_mut().for_each(|rate| rate.charge(bytes));
    }
}

/// A rate limit that can be overdrawn.
///
/// governor never lends, so a charge that does not fit moves the limiter's clock into the future until it does. The
/// lead of that clock is the debt.
#[derive(Debug)]
struct Rate {
    per_second: NonZeroU64,
    /// The amount that the limiter counts as one unit.
    unit: u64,
    /// The amount below one unit that has not been counted yet.
    remainder: u64,
    units_per_second: NonZeroU32,
    limiter: RateLimiter<NotKeyed, InMemoryState, ManualClock, NoOpMiddleware<Nanos>>,
    /// The time at which the limiter's clock was zero.
    started: Instant,
}

impl Rate {
    fn new(per_second: NonZeroU64) -> Self {
        let unit = per_second.get().div_ceil(UNITS_PER_SECOND_MAX);
        let units_per_second = units(per_second.get() / unit).expect("a unit is at most the rate");
        let limiter =
            RateLimiter::direct_with_clock(Quota::per_second(units_per_second), ManualClock::default());
        Self { per_second, unit, remainder: 0, units_per_second, limiter, started: Instant::now() }
    }

    fn clock(&self) -> Duration {
        self.limiter.clock().now().into()
    }

    fn debt(&self) -> Duration {
        self.clock().saturating_sub(self.started.elapsed())
    }

    /// Returns whether the limiter allows a whole burst again.
    fn is_full(&self) -> bool {
        self.started.elapsed() >= self.clock() + Duration::from_secs(1)
    }

    /// Credits the time in which `amount` is paid off, as if it had passed.
    fn refund(&mut self, amount: u64) {
        let Some(count) = units(amount / self.unit) else { return };
        let time = Quota::per_second(self.units_per_second).replenish_interval().saturating_mul(count.get());
        self.started = self.started.checked_sub(time).unwrap_or(self.started);
    }

    fn charge(&mut self, amount: u64) {
        if self.clock() > CLOCK_MAX && self.debt().is_zero() {
            *self = Self::new(self.per_second);
        }
        let amount = amount.saturating_add(self.remainder);
        self.remainder = amount % self.unit;
        let clock = self.limiter.clock();
        clock.advance(self.started.elapsed().saturating_sub(self.clock()));
        let mut unpaid = amount / self.unit;
        // Take the minimum of plain integers. At opt-level 1, Rust 1.95 turns `None` into `Some(0)` when an
        // `Option<NonZeroU32>` is mapped with `min` (findings/rustc-nonzero-min-loses-none.sh).
        while unpaid > 0 {
            let part = units(unpaid.min(self.units_per_second.get().into())).expect("both are positive");
            match self.limiter.check_n(part).expect("a part is at most the burst size") {
                Ok(()) => unpaid -= u64::from(part.get()),
                Err(not_until) => {
                    // Skip all but the last full burst, so that the number of iterations does not depend on the charge.
                    let burst = u64::from(self.units_per_second.get());
                    let skipped = (unpaid / burst).saturating_sub(1);
                    let burst_time = Quota::per_second(self.units_per_second).burst_size_replenished_in();
                    let skipped_time = burst_time.saturating_mul(u32::try_from(skipped).unwrap_or(u32::MAX));
                    clock.advance(not_until.wait_time_from(clock.now()) + skipped_time);
                    unpaid -= skipped * burst;
                }
            }
        }
    }
}

/// Converts a count to governor's type, saturating. Returns `None` for 0.
fn units(count: u64) -> Option<NonZeroU32> {
    NonZeroU32::new(u32::try_from(count).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;
    use trunkline_ports::Authentication;
    use trunkline_types::access::Principal;

    use super::*;

    fn tracker(quota: PrincipalQuota) -> QuotaTracker {
        let mut map = ClusterMap::default();
        map.policy.default_quota = quota;
        QuotaTracker::new(watch::channel(Arc::new(map)).1)
    }

    fn caller(name: &str) -> Caller {
        Caller::new(Authentication::Principal(Arc::new(Principal::new(name.parse().unwrap(), false))))
    }

    #[tokio::test(start_paused = true)]
    async fn excess_is_paid_off_before_the_next_request() {
        let tracker =
            tracker(PrincipalQuota { messages_per_second: NonZeroU64::new(10), ..Default::default() });
        let alice = caller("alice");
        tracker.admit(&alice, [0; 1_000]).unwrap();
        assert_eq!(tracker.admit(&alice, [0; 1]).unwrap_err().retry_after, Duration::from_secs(99));
        tracker.admit(&caller("bob"), [0; 1]).unwrap();
        advance(Duration::from_secs(98)).await;
        tracker.check(&alice).unwrap_err();
        advance(Duration::from_secs(1)).await;
        tracker.check(&alice).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn refund_reduces_debt_but_not_the_burst_limit() {
        let tracker =
            tracker(PrincipalQuota { messages_per_second: NonZeroU64::new(10), ..Default::default() });
        let alice = caller("alice");
        tracker.admit(&alice, [0; 100]).unwrap();
        tracker.refund(&alice, [0; 60]);
        assert_eq!(tracker.check(&alice).unwrap_err().retry_after, Duration::from_secs(3));
        tracker.refund(&alice, [0; 1_000]);
        tracker.admit(&alice, [0; 20]).unwrap();
        tracker.check(&alice).unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn small_messages_are_charged_and_refunded_the_minimum() {
        let tracker =
            tracker(PrincipalQuota { bytes_per_second: NonZeroU64::new(1_000), ..Default::default() });
        let alice = caller("alice");
        tracker.admit(&alice, [0; 30].into_iter().chain([2_000])).unwrap();
        assert_eq!(tracker.check(&alice).unwrap_err().retry_after, Duration::from_secs(4));
        tracker.refund(&alice, [0; 30]);
        assert_eq!(tracker.check(&alice).unwrap_err().retry_after, Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn refunded_charges_do_not_overflow_the_clock() {
        let mut rate = Rate::new(NonZeroU64::MIN);
        for _ in 0..600 {
            // Has the effect of charging a year's worth.
            rate.limiter.clock().advance(CLOCK_MAX);
            rate.refund(CLOCK_MAX.as_secs() + 1);
            rate.charge(1);
            assert!(rate.clock() < 3 * CLOCK_MAX && rate.debt().is_zero(), "{rate:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sustained_rate_matches_the_quota() {
        for rate in [1_024, 700_000, 600_000_000, 5_000_000_000] {
            let tracker =
                tracker(PrincipalQuota { bytes_per_second: NonZeroU64::new(rate), ..Default::default() });
            let (alice, started, size) = (caller("alice"), Instant::now(), rate / 3);
            for _ in 0..303 {
                while let Err(exceeded) = tracker.admit(&alice, [size]) {
                    advance(exceeded.retry_after).await;
                }
            }
            let seconds = started.elapsed().as_secs_f64();
            assert!((99.0..100.5).contains(&seconds), "{rate} bytes per second: {seconds} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn streams_count_until_dropped() {
        let (tracker, alice) =
            (tracker(PrincipalQuota { streams: Some(1), ..Default::default() }), caller("alice"));
        let permit = tracker.open_stream(&alice).unwrap();
        advance(2 * SWEEP_INTERVAL).await;
        assert_eq!(tracker.open_stream(&alice).unwrap_err().unit, "open streams");
        drop(permit);
        tracker.open_stream(&alice).unwrap();
    }
}
