//! Rate-limits replays (bulk reads of old rows) while messages are being written.
//!
//! An unthrottled replay would take disk and CPU time from pushes and from reads of recent messages. Other writes,
//! such as a store's progress, deletions and key indexes, do not turn on the limit.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ports::{Load, Pacer};
use trunkline_types::{ByteSize, MutexExt as _};

use crate::options::REPLAY_RATE_LIMIT_MIN;

/// The limit applies for this long after each write.
const ACTIVE_AFTER_WRITE: Duration = Duration::from_secs(1);
/// Unused budget accumulates for up to this long, so that a consumer that was briefly away can catch up at
/// once.
const BURST: Duration = Duration::from_secs(1);
/// Maximum bytes of one throttled replay. It is small so that many queued replays finish before their callers
/// time out.
const THROTTLED_READ_BYTES: usize = 256 << 10;
/// During congestion, replays may still read this multiple of the bytes that are written. Consumers that have fallen behind
/// need their topics' rate, and could otherwise never catch up.
const READS_PER_WRITE_MIN: u64 = 4;

#[derive(Debug)]
pub(super) struct ReplayLimiter {
    bytes: Pacer,
    writes: Mutex<Writes>,
}

/// The recent writes of messages.
#[derive(Debug)]
struct Writes {
    last_at: Option<Instant>,
    /// The bytes that were written from `counted_since` on.
    bytes: u64,
    counted_since: Instant,
}

impl ReplayLimiter {
    pub(super) fn new(per_second: ByteSize) -> Self {
        let bytes = Pacer::with_burst(per_second.as_u64(), BURST);
        bytes.set_rate_min(REPLAY_RATE_LIMIT_MIN.as_u64());
        Self { bytes, writes: Mutex::new(Writes { last_at: None, bytes: 0, counted_since: Instant::now() }) }
    }

    pub(super) fn yield_to(&self, load: &Load) {
        self.bytes.yield_to(load);
    }

    pub(super) fn record_write(&self, bytes: u64) {
        let (mut writes, now) = (self.writes.locked(), Instant::now());
        (writes.last_at, writes.bytes) = (Some(now), writes.bytes + bytes);
        if let Some(per_second) = writes.bytes.checked_div((now - writes.counted_since).as_secs()) {
            self.bytes.set_rate_min((per_second * READS_PER_WRITE_MIN).max(REPLAY_RATE_LIMIT_MIN.as_u64()));
            (writes.bytes, writes.counted_since) = (0, now);
        }
    }

    /// Waits until the next replay may start, and returns the number of bytes that it may read.
    pub(super) async fn acquire(&self) -> usize {
        self.bytes.admit(0).await;
        if self.has_recent_write() { THROTTLED_READ_BYTES } else { usize::MAX }
    }

    /// Charges `bytes` that a replay has read to the budget.
    pub(super) fn charge(&self, bytes: usize) {
        if self.has_recent_write() {
            self.bytes.charge(bytes as u64);
        }
    }

    fn has_recent_write(&self) -> bool {
        self.writes.locked().last_at.is_some_and(|at| at.elapsed() < ACTIVE_AFTER_WRITE)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;
    use trunkline_ports::Resource;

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
                limiter.record_write(0);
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
    async fn congestion_lowers_the_rate_to_a_multiple_of_the_writes() {
        for (written_mib, read_mib) in [(0, 4), (5, 20), (50, 64)] {
            let (limiter, load) = (ReplayLimiter::new(ByteSize::mib(64)), Load::default());
            limiter.yield_to(&load);
            load.record(Resource::Cpu, BURST, BURST);
            sleep(BURST).await;
            limiter.record_write(written_mib << 20);
            // The burst covers the first second.
            limiter.charge((3 * read_mib) << 20);
            let started = Instant::now();
            limiter.acquire().await;
            assert_eq!(started.elapsed(), 2 * BURST, "{written_mib} MiB/s written");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn burst_is_one_second() {
        let limiter = limiter();
        sleep(BURST * 10).await;
        limiter.record_write(0);
        let started = Instant::now();
        limiter.charge(BYTES_PER_SECOND);
        limiter.acquire().await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        limiter.charge(BYTES_PER_SECOND);
        limiter.acquire().await;
        assert_eq!(started.elapsed(), Duration::from_secs(1));
    }
}
