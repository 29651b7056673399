//! Counts each principal's bytes, messages and open streams on one server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_api::{Status, status};
use trunkline_rpc::Caller;
use trunkline_types::access::{PrincipalName, PrincipalQuota};
use trunkline_types::{ClusterMap, RateLimiter};

/// The least that one message counts toward a byte rate, because an empty message also takes disk space and work.
const MESSAGE_BYTES_MIN: u64 = 100;
/// The suggested delay before another attempt to open a stream.
const STREAM_RETRY: Duration = Duration::from_secs(1);
/// The time for which a principal's unused rate accumulates.
const BURST: Duration = Duration::from_secs(1);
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
    bytes: Option<RateLimiter<Instant>>,
    messages: Option<RateLimiter<Instant>>,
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
            usage.messages.iter_mut().for_each(|rate| rate.refund(messages, Instant::now()));
            usage.bytes.iter_mut().for_each(|rate| rate.refund(bytes, Instant::now()));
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
            if rate.as_ref().map(RateLimiter::per_second) != limit.map(u64::from) {
                *rate = limit.map(|limit| RateLimiter::new(limit.get(), BURST, Instant::now()).filled());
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
        self.open_streams() > 0
            || self.bytes.iter().chain(&self.messages).any(|rate| !rate.is_full(Instant::now()))
    }

    fn check(&self, name: &PrincipalName) -> Result<(), QuotaExceeded> {
        let rates = [(&self.bytes, "bytes per second"), (&self.messages, "messages per second")];
        let debts = rates.into_iter().filter_map(|(rate, unit)| {
            let rate = rate.as_ref()?;
            Some((rate.wait(Instant::now()), rate.per_second(), unit))
        });
        match debts.max() {
            Some((retry_after, limit, unit)) if !retry_after.is_zero() => {
                Err(QuotaExceeded { principal: name.clone(), limit, unit, retry_after })
            }
            _ => Ok(()),
        }
    }

    fn charge(&mut self, (messages, bytes): (u64, u64)) {
        self.messages.iter_mut().for_each(|rate| rate.charge(messages, Instant::now()));
        self.bytes.iter_mut().for_each(|rate| rate.charge(bytes, Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use tokio::time::advance;
    use trunkline_rpc::Authentication;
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
