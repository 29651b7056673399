//! Rate-limits replays (bulk reads of old rows) while messages are being written.
//!
//! An unthrottled replay would take disk and CPU time from pushes and from reads of recent messages. Other writes,
//! such as a store's progress, deletions and key indexes, do not turn on the limit.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_types::{ByteSize, RateLimiter};

/// The limit applies for this long after each write.
const ACTIVE_AFTER_WRITE: Duration = Duration::from_secs(1);
/// Unused budget accumulates for up to this long, so that a consumer that was briefly away can catch up at
/// once.
const BURST: Duration = Duration::from_secs(1);
/// Maximum bytes of one throttled replay. It is small so that many queued replays finish before their callers
/// time out.
const THROTTLED_READ_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct ReplayLimiter {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    bytes: RateLimiter<Instant>,
    written_at: Option<Instant>,
}

impl State {
    fn has_recent_write(&self, now: Instant) -> bool {
        self.written_at.is_some_and(|at| now - at < ACTIVE_AFTER_WRITE)
    }
}

impl ReplayLimiter {
    pub(super) fn new(per_second: ByteSize) -> Self {
        let bytes = RateLimiter::new(per_second.as_u64(), BURST, Instant::now());
        Self { state: Mutex::new(State { bytes, written_at: None }) }
    }

    pub(super) fn record_write(&self) {
        self.lock().written_at = Some(Instant::now());
    }

    /// Waits until the next replay may start, and returns the number of bytes that it may read.
    pub(super) async fn acquire(&self) -> usize {
        let wait = self.lock().bytes.wait(Instant::now());
        if !wait.is_zero() {
            sleep(wait).await;
        }
        if self.lock().has_recent_write(Instant::now()) { THROTTLED_READ_BYTES } else { usize::MAX }
    }

    /// Charges `bytes` that a replay has read to the budget.
    pub(super) fn charge(&self, bytes: usize) {
        let mut state = self.lock();
        let now = Instant::now();
        if state.has_recent_write(now) {
            state.bytes.charge(bytes as u64, now);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_PER_SECOND: usize = 1 << 20;

    fn limiter() -> ReplayLimiter {
        ReplayLimiter::new(ByteSize(BYTES_PER_SECOND as u64))
    }

    /// Returns the time needed to replay 20 seconds' worth of bytes, with continuous writes if `writes` is
    /// set.
    async fn replay(limiter: &ReplayLimiter, writes: bool) -> Duration {
        let started = Instant::now();
        let mut left = 20 * BYTES_PER_SECOND;
        while left > 0 {
            if writes {
                limiter.record_write();
            }
            let read = limiter.acquire().await.min(left);
            limiter.charge(read);
            left -= read;
        }
        limiter.acquire().await;
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn throttles_only_during_writes() {
        let limiter = limiter();
        assert_eq!(replay(&limiter, false).await, Duration::ZERO);
        assert_eq!(replay(&limiter, true).await, Duration::from_secs(20));
        sleep(ACTIVE_AFTER_WRITE).await;
        assert_eq!(replay(&limiter, false).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn burst_is_one_second() {
        let limiter = limiter();
        sleep(BURST * 10).await;
        limiter.record_write();
        let started = Instant::now();
        limiter.charge(BYTES_PER_SECOND);
        limiter.acquire().await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        limiter.charge(BYTES_PER_SECOND);
        limiter.acquire().await;
        assert_eq!(started.elapsed(), Duration::from_secs(1));
    }
}
