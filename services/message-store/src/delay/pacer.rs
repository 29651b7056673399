//! A rate limit that serves its callers in order.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Work may start this much ahead of the rate, so that the timer's resolution does not lower the rate.
const BURST: Duration = Duration::from_millis(10);

/// Spaces work out in time. Holds the time at which the work that it has admitted ends.
pub(super) struct Pacer(Mutex<Instant>);

impl Pacer {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Instant::now()))
    }

    /// Waits for the turn of work that takes `cost` at the permitted rate.
    pub(super) async fn admit(&self, cost: Duration) {
        let start = self.reserve(cost);
        if start > Instant::now() + BURST {
            sleep_until(start).await;
        }
    }

    fn reserve(&self, cost: Duration) -> Instant {
        let mut free_at = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let start = Instant::now().max(*free_at);
        *free_at = start + cost;
        start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_time_is_not_saved_up() {
        let pacer = Pacer::new();
        tokio::time::advance(Duration::from_secs(60)).await;
        let started = Instant::now();
        for _ in 0..5 {
            pacer.admit(Duration::from_millis(100)).await;
        }
        assert_eq!(started.elapsed(), Duration::from_millis(400));
    }
}
