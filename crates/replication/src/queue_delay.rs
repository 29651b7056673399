//! Measures how long records queue on their way to one follower's disk, and decides whether new pushes are the cause.
//!
//! As in LEDBAT (RFC 6817), the queue delay is the time until an acknowledgement, minus the shortest such time.

use std::time::Duration;

use trunkline_types::RateMeter;
use trunkline_types::limits::BACKGROUND_LINGER;

/// The delay from which the path to a follower is congested.
const CONGESTED_FROM: Duration = Duration::from_millis(100);
/// Fewer unacknowledged bytes are no queue: they are slow for another reason than their number.
const QUEUE_BYTES_MIN: usize = 64 << 10;
/// The bounds of the time without congestion or a backlog after which a follower is healthy.
const HEALTHY_AFTER_MIN: Duration = Duration::from_secs(2);
const HEALTHY_AFTER_MAX: Duration = Duration::from_secs(15);
/// A congested follower is degraded if its rate falls below this share of the rate that it had when it was healthy.
const RATE_SHARE_MIN: f64 = 0.5;
/// If a degraded follower stays congested for this long although its bulk yields, its route has become longer.
const LONGER_ROUTE_AFTER: Duration = Duration::from_secs(15);
/// No route takes longer than this.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(1_500);
/// The time for which a measurement is valid.
const VALID_FOR: Duration = Duration::from_secs(1);
/// A message holds the records of this many seconds, so that acknowledgements stay frequent on a slow link.
const MESSAGE_SECONDS: f64 = 0.1;
const MESSAGE_BYTES_MIN: f64 = 32_768.0;

/// The queue delay of one follower.
///
/// A follower that cannot keep up with a higher load is a bottleneck, and pushes must slow down for it. One that has
/// become slower, or has a backlog, is *degraded*. It must not slow down pushes, just as a lost datacenter does not (I7).
#[derive(Debug)]
pub(crate) struct QueueDelay {
    round_trip: Duration,
    shortest_ack_time: Duration,
    delay: Duration,
    uncongested_at: Duration,
    acknowledged_bytes: RateMeter<Duration>,
    healthy_bytes_per_second: f64,
    healthy_from: Duration,
    degraded_at: Option<Duration>,
}

impl QueueDelay {
    /// `round_trip` is that of the cluster map.
    pub(crate) fn new(round_trip: Duration) -> Self {
        Self {
            round_trip,
            shortest_ack_time: Duration::MAX,
            delay: Duration::ZERO,
            uncongested_at: Duration::ZERO,
            acknowledged_bytes: RateMeter::new(Duration::ZERO),
            healthy_bytes_per_second: 0.0,
            healthy_from: Duration::ZERO,
            degraded_at: None,
        }
    }

    /// Notes that records are sent that the follower has missed earlier.
    pub(crate) fn on_backlog_sent(&mut self, now: Duration) {
        self.mark_degraded(now);
    }

    /// Makes the follower degraded until it has been healthy for a while.
    pub(crate) fn mark_degraded(&mut self, now: Duration) {
        self.degraded_at.get_or_insert(now);
        self.postpone_health(now);
    }

    /// After a long outage, other sources may still be sending their backlogs to the follower, in bursts. The wait is
    /// therefore a quarter of the time for which it has been degraded.
    fn postpone_health(&mut self, now: Duration) {
        let degraded_for = now.saturating_sub(self.degraded_at.unwrap_or(now));
        self.healthy_from = now + (degraded_for / 4).clamp(HEALTHY_AFTER_MIN, HEALTHY_AFTER_MAX);
    }

    /// Notes that the follower has acknowledged `bytes` after `ack_time`, and that `queued_bytes` remain.
    pub(crate) fn on_ack(&mut self, bytes: usize, ack_time: Duration, queued_bytes: usize, now: Duration) {
        if !self.is_congested(now) {
            self.uncongested_at = now;
        } else if self.degraded_at.is_some()
            && now >= self.uncongested_at + LONGER_ROUTE_AFTER
            && ack_time <= ROUND_TRIP_MAX
        {
            self.shortest_ack_time = ack_time;
        }
        // An acknowledgement within a round trip is that of a copy from another source.
        self.shortest_ack_time = self.shortest_ack_time.min(ack_time.max(self.round_trip));
        let delay = ack_time.saturating_sub(self.shortest_ack_time + BACKGROUND_LINGER);
        self.delay = if queued_bytes < QUEUE_BYTES_MIN { Duration::ZERO } else { delay };
        let rate = self.acknowledged_bytes.per_second(now);
        self.acknowledged_bytes.add(bytes as f64, now);
        if self.is_congested(now) {
            if rate < self.healthy_bytes_per_second * RATE_SHARE_MIN {
                self.degraded_at.get_or_insert(now);
            }
            self.postpone_health(now);
        } else if now >= self.healthy_from {
            (self.degraded_at, self.healthy_bytes_per_second) = (None, rate);
        }
    }

    pub(crate) fn is_congested(&self, now: Duration) -> bool {
        self.current(now) >= CONGESTED_FROM
    }

    /// Returns the delay that new pushes cause, which is zero for a degraded follower.
    pub(crate) fn caused_by_pushes(&self, now: Duration) -> Duration {
        if self.degraded_at.is_some() { Duration::ZERO } else { self.current(now) }
    }

    /// Returns the size of a message that does not occupy the path for long.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a positive number of bytes")]
    pub(crate) fn message_bytes_max(&self, now: Duration) -> usize {
        MESSAGE_BYTES_MIN.max(self.acknowledged_bytes.per_second(now) * MESSAGE_SECONDS) as usize
    }

    fn current(&self, now: Duration) -> Duration {
        if self.acknowledged_bytes.idle_time(now) < VALID_FOR { self.delay } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_follower_that_keeps_its_rate_is_a_bottleneck() {
        let ms = Duration::from_millis;
        let (mut queue, mut now) = (QueueDelay::new(ms(70)), Duration::ZERO);
        for (phase, has_backlog, bytes, ack_ms, expected) in [
            ("healthy", false, 10_000, 86, (false, 0)),
            ("more load", false, 15_000, 550, (true, 400)),
            ("slower", false, 4_000, 2_000, (true, 0)),
            ("draining", false, 20_000, 2_000, (true, 0)),
            ("healthy again", false, 10_000, 86, (false, 0)),
            ("more load again", false, 15_000, 550, (true, 400)),
            ("backlog", true, 15_000, 2_000, (true, 0)),
            ("longer route", true, 15_000, 550, (false, 0)),
        ] {
            if has_backlog {
                queue.on_backlog_sent(now);
            }
            for _ in 0..100 {
                now += ms(100);
                queue.on_ack(bytes, ms(ack_ms), 1 << 20, now);
            }
            assert_eq!(
                (queue.is_congested(now), queue.caused_by_pushes(now).as_millis()),
                expected,
                "{phase}"
            );
        }
    }

    #[test]
    fn long_backlog_excuses_congestion_for_longer() {
        let ms = Duration::from_millis;
        for (backlog_ms, expected_ms) in [(0, 400), (40_000, 0)] {
            let mut queue = QueueDelay::new(ms(70));
            queue.on_backlog_sent(Duration::ZERO);
            queue.on_backlog_sent(ms(backlog_ms));
            let now = ms(backlog_ms + 5_000);
            queue.on_ack(10_000, ms(86), 1 << 20, now);
            queue.on_ack(10_000, ms(550), 1 << 20, now);
            assert_eq!(queue.caused_by_pushes(now), ms(expected_ms), "after a backlog of {backlog_ms} ms");
        }
    }
}
