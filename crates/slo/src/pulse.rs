//! Detects stalls of the probe process, so that delays in the probe are not blamed on the cluster.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// The interval at which a probe sends heartbeats to the evaluator.
pub const PULSE: Duration = Duration::from_millis(50);
/// A longer gap between heartbeats counts as a stall of the process or its machine.
const SILENCE_MAX: Duration = Duration::from_millis(150);
/// The time for which stalls are remembered. No timed operation takes longer.
const KEPT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Default)]
pub(crate) struct Pulse {
    last: Duration,
    /// The recent stalls, each from the last heartbeat before it to the first one after it.
    sleeps: VecDeque<Range<Duration>>,
}

impl Pulse {
    pub(crate) fn beat(&mut self, now: Duration) {
        let silence = self.silence(now);
        self.sleeps.extend(silence);
        self.last = now;
        while self.sleeps.front().is_some_and(|sleep| now.saturating_sub(sleep.end) > KEPT) {
            self.sleeps.pop_front();
        }
    }

    /// Returns the total time for which the probe was stalled between `since` and `now`.
    pub(crate) fn slept(&self, since: Duration, now: Duration) -> Duration {
        let sleeps = self.sleeps.iter().cloned().chain(self.silence(now));
        sleeps.map(|sleep| sleep.end.saturating_sub(sleep.start.max(since))).sum()
    }

    /// Returns the stall since the last heartbeat, if there is one.
    fn silence(&self, now: Duration) -> Option<Range<Duration>> {
        (now.saturating_sub(self.last) > SILENCE_MAX).then_some(self.last..now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleep_counts_as_far_as_it_fell_into_the_time_asked_for() {
        let ms = Duration::from_millis;
        let mut pulse = Pulse::default();
        for at in [0, 50, 100, 600, 650] {
            pulse.beat(ms(at));
        }
        for (since, now, slept) in [
            (90, 660, 500),
            (400, 660, 200),
            (600, 660, 0),
            // There has been no heartbeat since 650 ms.
            (90, 900, 750),
            (700, 900, 200),
        ] {
            assert_eq!(pulse.slept(ms(since), ms(now)), ms(slept), "from {since} to {now}");
        }
        pulse.beat(ms(61_000));
        assert_eq!(pulse.sleeps.len(), 1, "old stalls are dropped");
    }
}
