//! A rate limit that serves its callers in order.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_types::RateLimiter;

/// Work may start this much ahead of the rate, so that the timer's resolution does not lower the rate.
const BURST: Duration = Duration::from_millis(10);

/// Spaces the work of concurrent tasks out in time.
pub(crate) struct Pacer(Mutex<RateLimiter<Instant>>);

impl Pacer {
    pub(crate) fn new(per_second: u64) -> Self {
        Self(Mutex::new(RateLimiter::new(per_second, BURST, Instant::now())))
    }

    /// Changes the rate for later callers.
    pub(crate) fn set_rate(&self, per_second: u64) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).set_rate(per_second, Instant::now());
    }

    /// Waits until the rate has paid for the work of all earlier callers, and counts `amount` for later ones.
    pub(crate) async fn admit(&self, amount: u64) {
        let wait = {
            let (mut limiter, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
            let wait = limiter.wait(now);
            limiter.charge(amount, now);
            wait
        };
        if !wait.is_zero() {
            sleep(wait).await;
        }
    }
}
