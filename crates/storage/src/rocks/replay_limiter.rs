//! Rate-limits replays (bulk reads of old rows) while messages are being written.
//!
//! An unthrottled replay would take disk and CPU time from pushes and from reads of recent messages. Other writes,
//! such as a store's progress, deletions and key indexes, do not turn on the limit.
//!
//! The replays of readers also yield long before the node is congested. Each of their reads, called a *turn*, moves to a thread
//! of the pool and back. The time that these two moves take shows how long any work waits for a core, and sets their rate.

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
/// The mean wait of a turn up to which cores count as free. Twice that wait leaves a quarter of the rate.
const FREE_WAIT: Duration = Duration::from_micros(100);
/// A longer wait counts as this one, so that a single pause is soon forgotten.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// The number of turns over which the wait is averaged.
const AVERAGED_TURNS: u32 = 16;
/// Maximum bytes of a turn while the rate is lowered. Other work waits for a whole turn at each thread that it passes.
const SHORT_TURN_BYTES: usize = 128 << 10;
/// The unused budget that turns can save up. More would let them run back to back.
const TURN_BURST: Duration = Duration::from_millis(20);
/// Like [`READS_PER_WRITE_MIN`], for turns. It is higher, because a node can lack free cores all the time.
const TURN_READS_PER_WRITE_MIN: u64 = 6;

#[derive(Debug)]
pub(super) struct ReplayLimiter {
    per_second_max: u64,
    bytes: Pacer,
    /// The bytes of turns, which also count toward `bytes`.
    turns: Pacer,
    /// The moving average of the time that a turn has waited for cores.
    mean_wait: Mutex<Duration>,
    writes: Mutex<Writes>,
}

/// The recent writes of messages.
#[derive(Debug)]
struct Writes {
    last_at: Option<Instant>,
    /// The bytes that were written from `counted_since` on.
    bytes: u64,
    counted_since: Instant,
    /// The bytes per second before `counted_since`.
    per_second: u64,
}

impl ReplayLimiter {
    pub(super) fn new(per_second: ByteSize) -> Self {
        let bytes = Pacer::with_burst(per_second.as_u64(), BURST);
        bytes.set_rate_min(REPLAY_RATE_LIMIT_MIN.as_u64());
        Self {
            per_second_max: per_second.as_u64(),
            bytes,
            turns: Pacer::with_burst(u64::MAX, TURN_BURST),
            mean_wait: Mutex::default(),
            writes: Mutex::new(Writes {
                last_at: None,
                bytes: 0,
                counted_since: Instant::now(),
                per_second: 0,
            }),
        }
    }

    pub(super) fn yield_to(&self, load: &Load) {
        self.bytes.yield_to(load);
    }

    pub(super) fn record_write(&self, bytes: u64) {
        let (mut writes, now) = (self.writes.locked(), Instant::now());
        (writes.last_at, writes.bytes) = (Some(now), writes.bytes + bytes);
        if let Some(per_second) = writes.bytes.checked_div((now - writes.counted_since).as_secs()) {
            self.bytes.set_rate_min((per_second * READS_PER_WRITE_MIN).max(REPLAY_RATE_LIMIT_MIN.as_u64()));
            (writes.bytes, writes.counted_since, writes.per_second) = (0, now, per_second);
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

    /// Waits until the next turn may call [`Self::acquire`], and returns the number of bytes that it may read.
    pub(super) async fn wait_for_turn(&self) -> usize {
        let lowered = self.lowered_rate();
        self.turns.set_rate(lowered.unwrap_or(u64::MAX));
        if lowered.is_none() {
            return usize::MAX;
        }
        self.turns.admit(0).await;
        SHORT_TURN_BYTES
    }

    /// Records that a turn has read `bytes`.
    pub(super) fn charge_turn(&self, bytes: usize) {
        if self.lowered_rate().is_some() {
            self.turns.charge(bytes as u64);
        }
    }

    /// Records that a turn has waited for cores for `wait`.
    pub(super) fn record_wait(&self, wait: Duration) {
        let mut mean = self.mean_wait.locked();
        *mean = (*mean * (AVERAGED_TURNS - 1) + wait.min(WAIT_MAX)) / AVERAGED_TURNS;
    }

    /// Returns the bytes per second that turns may read, or `None` unless that is below the limit of all replays.
    fn lowered_rate(&self) -> Option<u64> {
        let wait = (*self.mean_wait.locked()).max(FREE_WAIT);
        let rate = u128::from(self.per_second_max) * FREE_WAIT.as_micros().pow(2) / wait.as_micros().pow(2);
        let written = self.writes.locked().per_second;
        let rate_min = (written * TURN_READS_PER_WRITE_MIN).max(REPLAY_RATE_LIMIT_MIN.as_u64());
        let rate = u64::try_from(rate).unwrap_or(u64::MAX).max(rate_min);
        (rate < self.per_second_max && self.has_recent_write()).then_some(rate)
    }

    /// Returns whether the limit applies.
    pub(super) fn has_recent_write(&self) -> bool {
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
    async fn turns_slow_down_with_their_wait_for_cores_but_never_starve() {
        for (wait_micros, written_mib, read_mib) in
            [(90, 0, None), (200, 0, Some(16)), (5_000, 0, Some(4)), (5_000, 2, Some(12)), (5_000, 20, None)]
        {
            let limiter = ReplayLimiter::new(ByteSize::mib(64));
            (0..1_000).for_each(|_| limiter.record_wait(Duration::from_micros(wait_micros)));
            assert_eq!(limiter.wait_for_turn().await, usize::MAX, "nothing is written");
            sleep(BURST).await;
            limiter.record_write(written_mib << 20);
            assert_eq!(
                limiter.lowered_rate().map(|rate| rate >> 20),
                read_mib,
                "{wait_micros} {written_mib}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn short_turns_do_not_delay_other_replays() {
        let limiter = ReplayLimiter::new(ByteSize::mib(64));
        limiter.record_write(0);
        limiter.record_wait(WAIT_MAX);
        assert_eq!(limiter.wait_for_turn().await, SHORT_TURN_BYTES);
        let started = Instant::now();
        limiter.charge_turn(2 << 20);
        limiter.acquire().await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        limiter.wait_for_turn().await;
        assert!(started.elapsed() >= BURST / 2 - TURN_BURST);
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
