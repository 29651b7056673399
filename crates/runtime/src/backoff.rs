//! Delays between attempts: exponential, with full jitter (Brooker, "Exponential Backoff and Jitter", 2015), bounded.

use std::time::Duration;

use trunkline_ports::Process;

/// A connection that lasts this long counts as a success.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// Grows from `first` to `max`; [`Backoff::reset`] after a success.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    attempts: u32,
}

impl Backoff {
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, attempts: 0 }
    }

    pub fn reset(&mut self) {
        self.attempts = 0;
    }

    /// Resets the delay if a connection that has ended had `lasted` for a second, and returns whether it had.
    ///
    /// A handshake alone is no success, because a broken peer may fail right after each one.
    pub fn reset_if_stable(&mut self, lasted: Duration) -> bool {
        let is_stable = lasted >= STABLE_AFTER;
        if is_stable {
            self.reset();
        }
        is_stable
    }

    /// The next delay: between half of and the whole exponential step.
    pub fn next(&mut self, process: &Process) -> Duration {
        let step = self.first.saturating_mul(1 << self.attempts.min(16)).min(self.max);
        self.attempts = self.attempts.saturating_add(1);
        let half = step / 2;
        let nanos = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX).max(1);
        half + Duration::from_nanos(process.random() % nanos)
    }

    /// Waits for the next delay.
    pub async fn wait(&mut self, process: &Process) {
        tokio::time::sleep(self.next(process)).await;
    }
}
