//! Shared timer ticks. Senders on one node that flush at the same tick share packets and fsyncs.

use std::time::Duration;

use tokio::time::Instant;

/// A schedule of instants (ticks) at a fixed interval. Tasks that hold copies of one value wake at the same
/// instants, so that their sends and writes can be batched.
#[derive(Clone, Copy, Debug)]
pub struct Ticks {
    origin: Instant,
    interval: Duration,
}

impl Ticks {
    /// Creates ticks that start now and repeat every `interval`.
    ///
    /// # Panics
    /// Panics if `interval` is zero.
    pub fn every(interval: Duration) -> Self {
        assert!(!interval.is_zero(), "the tick interval must not be zero");
        Self { origin: Instant::now(), interval }
    }

    /// Returns the first tick that is later than `now`.
    pub fn after(&self, now: Instant) -> Instant {
        let since = now.saturating_duration_since(self.origin).as_nanos();
        let phase = since % self.interval.as_nanos();
        let left = self.interval.as_nanos() - phase;
        now + Duration::from_nanos(u64::try_from(left).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rounds_up_to_next_tick() {
        let ticks = Ticks::every(Duration::from_millis(5));
        let origin = Instant::now();
        for (now, tick) in [(0, 5), (1, 5), (4, 5), (5, 10), (12, 15)] {
            let at = |ms| origin + Duration::from_millis(ms);
            assert_eq!(ticks.after(at(now)), at(tick), "after {now} ms");
        }
    }
}
