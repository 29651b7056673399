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
    /// Creates an exponential backoff whose delay starts at `first` and doubles up to `max`. Jitter shortens each
    /// delay by up to half.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, attempts: 0 }
    }

    /// Resets the delay to its initial value. Call it after a success.
    pub fn reset(&mut self) {
        self.attempts = 0;
    }

    /// Call this when a connection ends, with the time that it `lasted`. If that is at least a second, resets the
    /// delay and returns `true`.
    ///
    /// A shorter connection does not count as a success, because a broken peer may fail right after each handshake.
    pub fn reset_if_stable(&mut self, lasted: Duration) -> bool {
        let is_stable = lasted >= STABLE_AFTER;
        if is_stable {
            self.reset();
        }
        is_stable
    }

    /// Returns the delay before the next retry, and counts the attempt so that the following delay doubles, up to
    /// the maximum. `process` provides the random jitter.
    pub fn next(&mut self, process: &Process) -> Duration {
        let delay = self.delay(self.attempts, process);
        self.attempts = self.attempts.saturating_add(1);
        delay
    }

    /// Returns the delay before a retry, for callers that count their attempts themselves. `earlier_delays` is the
    /// number of times that the caller has already waited.
    ///
    /// The initial delay is doubled that many times, up to the maximum. Random jitter then shortens it by up to
    /// half.
    pub fn delay(&self, earlier_delays: u32, process: &Process) -> Duration {
        let step = self.first.saturating_mul(1 << earlier_delays.min(16)).min(self.max);
        let half = step / 2;
        let nanos = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX).max(1);
        half + Duration::from_nanos(process.random() % nanos)
    }

    /// Sleeps for the delay that [`Backoff::next`] returns.
    pub async fn wait(&mut self, process: &Process) {
        tokio::time::sleep(self.next(process)).await;
    }
}
