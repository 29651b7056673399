//! Rate-limits replays (bulk reads of old rows) while the database is being written to.
//!
//! An unthrottled replay would take disk and CPU time from pushes and from reads of recent messages. Without
//! writes there is no limit.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use trunkline_types::ByteSize;

/// The limit applies for this long after each write.
const AT_WORK: Duration = Duration::from_secs(1);
/// Unused budget accumulates for up to this long, so that a consumer that was briefly away can catch up at
/// once.
const SAVED: Duration = Duration::from_secs(1);
/// Maximum bytes of one throttled replay. It is small so that many queued replays finish before their callers
/// time out.
const TURN_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Quota {
    bytes_per_second: u64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// When the next replay may begin.
    free_at: Instant,
    written_at: Option<Instant>,
}

impl State {
    fn others_write(&self, now: Instant) -> bool {
        self.written_at.is_some_and(|at| now - at < AT_WORK)
    }
}

impl Quota {
    pub(super) fn new(per_second: ByteSize) -> Self {
        let state = State { free_at: Instant::now(), written_at: None };
        Self { bytes_per_second: per_second.bytes(), state: Mutex::new(state) }
    }

    pub(super) fn written(&self) {
        self.lock().written_at = Some(Instant::now());
    }

    /// Waits until the next replay may start, and returns the number of bytes that it may read.
    pub(super) async fn turn(&self) -> usize {
        let free_at = self.lock().free_at;
        sleep_until(free_at).await;
        if self.lock().others_write(Instant::now()) { TURN_BYTES } else { usize::MAX }
    }

    /// Charges `bytes` that a replay has read to the budget.
    pub(super) fn take(&self, bytes: usize) {
        let mut state = self.lock();
        let now = Instant::now();
        if state.others_write(now) {
            let nanos = (bytes as u64).saturating_mul(1_000_000_000) / self.bytes_per_second;
            state.free_at = state.free_at.max(now - SAVED) + Duration::from_nanos(nanos);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_S_WORTH: usize = 1 << 20;

    fn quota() -> Quota {
        Quota::new(ByteSize(SECOND_S_WORTH as u64))
    }

    /// Returns the time needed to replay 20 seconds' worth of bytes, with continuous writes if `writes` is
    /// set.
    async fn replay(quota: &Quota, writes: bool) -> Duration {
        let begun = Instant::now();
        let mut left = 20 * SECOND_S_WORTH;
        while left > 0 {
            if writes {
                quota.written();
            }
            let read = quota.turn().await.min(left);
            quota.take(read);
            left -= read;
        }
        quota.turn().await;
        begun.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn replays_are_held_back_only_while_somebody_writes() {
        let quota = quota();
        assert_eq!(replay(&quota, false).await, Duration::ZERO);
        assert_eq!(replay(&quota, true).await, Duration::from_secs(20));
        tokio::time::sleep(AT_WORK).await;
        assert_eq!(replay(&quota, false).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_second_without_replays_a_second_s_worth_is_read_at_once() {
        let quota = quota();
        tokio::time::sleep(SAVED * 10).await;
        quota.written();
        let begun = Instant::now();
        quota.take(SECOND_S_WORTH);
        quota.turn().await;
        assert_eq!(begun.elapsed(), Duration::ZERO);
        quota.take(SECOND_S_WORTH);
        quota.turn().await;
        assert_eq!(begun.elapsed(), Duration::from_secs(1));
    }
}
