//! The policy that decides whether a node sends and writes at once, or in batches.
//!
//! Every network frame and every fsync costs a thread wake-up and system calls, whatever its size. A lightly loaded
//! node can afford that for each message, and gets the lowest latency. A busy node would spend most of its CPU time
//! on it, so it holds back work that is not urgent until the next *tick* of a fixed schedule.
//!
//! The policy affects only performance. See `docs/internals/transport-and-batching.md`.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// The backlog above which the node batches. A shorter burst is still handled at once.
const BACKLOG_BUSY: Duration = Duration::from_millis(200);
/// The largest backlog. It limits how long a node keeps batching after its load has dropped.
const BACKLOG_MAX: Duration = Duration::from_millis(500);
/// The most messages that one call of [`Batching::record`] counts. Messages that arrive together are already a
/// batch, so an occasional large batch must not make the node busy.
const MESSAGES_COUNTED_MAX: u64 = 32;

/// Measures the load of one node, and tells its components when to flush. Clones share the measurement.
///
/// The node's service reports the messages that it handles with [`Self::record`]. They fill a leaky bucket, the
/// *backlog*, which drains at the threshold rate. The node is *busy* while the backlog is high, which means that
/// messages have recently arrived faster than the threshold. All components of a node flush at the same ticks, so
/// they share wake-ups, packets and fsyncs.
#[derive(Clone, Debug)]
pub struct Batching {
    origin: Instant,
    interval: Duration,
    /// How much one message adds to the backlog, in nanoseconds.
    message_nanos: u64,
    /// When the backlog will have drained, in nanoseconds after `origin`.
    drained_at: Arc<AtomicU64>,
}

impl Batching {
    /// The default rate above which a node batches, in messages per second.
    pub const DEFAULT_THRESHOLD: NonZeroU32 = NonZeroU32::new(300).expect("not zero");
    /// The default interval between ticks.
    pub const DEFAULT_INTERVAL: Duration = Duration::from_millis(16);

    /// Creates a policy that flushes every `interval` while the node handles more than `threshold` messages per
    /// second.
    ///
    /// # Panics
    /// Panics if `interval` is zero.
    pub fn new(threshold: NonZeroU32, interval: Duration) -> Self {
        assert!(!interval.is_zero(), "the batch interval must not be zero");
        let message_nanos = nanos(Duration::from_secs(1) / threshold.get());
        Self { origin: Instant::now(), interval, message_nanos, drained_at: Arc::default() }
    }

    /// Adds `messages` that have just arrived together to the node's load.
    pub fn record(&self, messages: u64) {
        let now = self.elapsed(Instant::now());
        let added = messages.min(MESSAGES_COUNTED_MAX) * self.message_nanos;
        self.drained_at.update(Ordering::Relaxed, Ordering::Relaxed, |drained_at| {
            (drained_at.max(now) + added).min(now + nanos(BACKLOG_MAX))
        });
    }

    /// Returns whether the node is batching at `now`.
    pub fn is_busy(&self, now: Instant) -> bool {
        self.drained_at.load(Ordering::Relaxed) > self.elapsed(now) + nanos(BACKLOG_BUSY)
    }

    /// Returns when to flush work that became ready at `now`: the next tick if the node is busy, and `now`
    /// otherwise.
    ///
    /// Compare the result with the current time before sleeping, because Tokio's timers round up to a millisecond.
    pub fn flush_at(&self, now: Instant) -> Instant {
        if self.is_busy(now) { self.next_tick(now) } else { now }
    }

    /// Returns the first tick after `now`, whether or not the node is busy.
    pub fn next_tick(&self, now: Instant) -> Instant {
        let interval = nanos(self.interval);
        now + Duration::from_nanos(interval - self.elapsed(now) % interval)
    }

    /// Returns the interval between ticks, which is the longest that batching delays one step.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    fn elapsed(&self, now: Instant) -> u64 {
        nanos(now.saturating_duration_since(self.origin))
    }
}

impl Default for Batching {
    fn default() -> Self {
        Self::new(Self::DEFAULT_THRESHOLD, Self::DEFAULT_INTERVAL)
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Records `messages` every `period_ms` for two seconds, and returns the share of arrivals during the second
    /// one at which the node was busy, in percent.
    async fn busy_percent(batching: &Batching, messages: u64, period_ms: u64) -> u64 {
        let (arrivals, mut busy) = (1_000 / period_ms, 0);
        for arrival in 0..2 * arrivals {
            sleep(Duration::from_millis(period_ms)).await;
            busy += u64::from(arrival >= arrivals && batching.is_busy(Instant::now()));
            batching.record(messages);
        }
        100 * busy / arrivals
    }

    #[tokio::test(start_paused = true)]
    async fn batches_only_above_threshold() {
        // Messages per arrival, milliseconds between arrivals, and the expected share.
        let table = [(1, 10, 0), (1, 4, 0), (25, 100, 0), (1_000, 200, 0), (1, 2, 100), (8, 16, 100)];
        for (messages, period_ms, expected) in table {
            let busy = busy_percent(&Batching::default(), messages, period_ms).await;
            assert_eq!(busy, expected, "{messages} messages every {period_ms} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stops_batching_soon_after_overload() {
        let batching = Batching::default();
        assert_eq!(busy_percent(&batching, 1_000, 1).await, 100);
        sleep(BACKLOG_MAX - BACKLOG_BUSY).await;
        assert_eq!(batching.flush_at(Instant::now()), Instant::now());
    }

    #[tokio::test(start_paused = true)]
    async fn busy_clones_flush_at_the_same_ticks() {
        let (batching, origin) = (Batching::default(), Instant::now());
        let clone = batching.clone();
        (0..10).for_each(|_| batching.record(MESSAGES_COUNTED_MAX));
        let at = |ms| origin + Duration::from_millis(ms);
        for (now, tick) in [(0, 16), (1, 16), (15, 16), (16, 32), (40, 48)] {
            assert_eq!(clone.flush_at(at(now)), at(tick), "after {now} ms");
        }
    }
}
