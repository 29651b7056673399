//! Capped exponential backoff with equal jitter (Brooker, "Exponential Backoff and Jitter", 2015).

use std::time::Duration;

use crate::process::Process;

/// A connection that lasts this long counts as a success.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// The delay between retries. It doubles with each attempt, from `first` up to `max`.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    attempts: u32,
}

impl Backoff {
    /// Creates a backoff whose first step is `first`, and whose steps never exceed `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, attempts: 0 }
    }

    /// Returns to the first step. Call it after a success.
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

    /// Returns the next delay, and doubles the step.
    pub fn next(&mut self, process: &Process) -> Duration {
        let delay = self.delay(self.attempts, process);
        self.attempts = self.attempts.saturating_add(1);
        delay
    }

    /// Returns the delay that follows `earlier_delays` others, for callers that count their attempts themselves. It is a
    /// random duration between half of the step and the whole step.
    pub fn delay(&self, earlier_delays: u32, process: &Process) -> Duration {
        let step = self.first.saturating_mul(1 << earlier_delays.min(16)).min(self.max);
        let half = step / 2;
        let nanos = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX).max(1);
        half + Duration::from_nanos(process.random() % nanos)
    }

    /// Waits for the next delay.
    pub async fn wait(&mut self, process: &Process) {
        tokio::time::sleep(self.next(process)).await;
    }
}
