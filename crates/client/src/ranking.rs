//! Ranks endpoints by measured latency and recent failures. This module performs no I/O.

use std::time::Duration;

use tokio::time::Instant;

/// Round-trip times are rounded down to a multiple of this before they are compared.
const LATENCY_RESOLUTION: Duration = Duration::from_millis(5);
/// The time for which a failed endpoint is ranked last, unless a ping or call succeeds earlier.
const FAILURE_PENALTY: Duration = Duration::from_secs(5);
/// The time for which an endpoint whose datacenter is cut off is ranked behind the healthy ones. Such an endpoint still
/// responds to pings and to most calls, so they do not end this time.
const CUT_OFF_PENALTY: Duration = Duration::from_secs(30);

/// The smoothed round-trip time and last failure of one endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct EndpointStats {
    round_trip: Option<Duration>,
    failed_at: Option<Instant>,
    /// When the endpoint last reported that its datacenter is cut off.
    cut_off_at: Option<Instant>,
}

impl EndpointStats {
    fn is_cut_off(&self, now: Instant) -> bool {
        self.cut_off_at.is_some_and(|at| now.saturating_duration_since(at) < CUT_OFF_PENALTY)
    }
}

/// The measurements of all endpoints, indexed in configuration order.
#[derive(Clone, Debug)]
pub(crate) struct EndpointRanking(Vec<EndpointStats>);

impl EndpointRanking {
    pub(crate) fn new(endpoints: usize) -> Self {
        Self(vec![EndpointStats::default(); endpoints])
    }

    /// Records a successful ping and updates the moving average of the round-trip time.
    pub(crate) fn record_ping(&mut self, endpoint: usize, sample: Duration) {
        let stats = &mut self.0[endpoint];
        stats.failed_at = None;
        stats.round_trip = Some(match stats.round_trip {
            Some(before) => (before * 3 + sample) / 4,
            None => sample,
        });
    }

    /// Records a successful call. Its duration is ignored, because it does not reflect network latency.
    pub(crate) fn record_success(&mut self, endpoint: usize) {
        self.0[endpoint].failed_at = None;
    }

    pub(crate) fn record_failure(&mut self, endpoint: usize, now: Instant) {
        self.0[endpoint].failed_at = Some(now);
    }

    /// Records that an endpoint's datacenter is cut off. Returns `false` if it already counted as cut off.
    pub(crate) fn record_cut_off(&mut self, endpoint: usize, now: Instant) -> bool {
        let stats = &mut self.0[endpoint];
        let was_cut_off = stats.is_cut_off(now);
        stats.cut_off_at = Some(now);
        !was_cut_off
    }

    /// Returns the endpoint indexes, best first: healthy endpoints by round-trip time, then unmeasured ones, then those
    /// that are cut off, then recently failed ones with the oldest failure first.
    pub(crate) fn order(&self, now: Instant) -> Vec<usize> {
        // The client may be on the same side of the network cut, where LOCAL pushes work only at the endpoint that is cut
        // off. The others must then respond before they rank ahead of it.
        let is_any_cut_off = self.0.iter().any(|stats| stats.is_cut_off(now));
        let mut order: Vec<usize> = (0..self.0.len()).collect();
        order.sort_by_key(|&endpoint| {
            let stats = &self.0[endpoint];
            let failed = stats
                .failed_at
                .filter(|&at| is_any_cut_off || now.saturating_duration_since(at) < FAILURE_PENALTY);
            let steps =
                stats.round_trip.map_or(u128::MAX, |trip| trip.as_micros() / LATENCY_RESOLUTION.as_micros());
            (failed, stats.is_cut_off(now), steps)
        });
        order
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn ranks_by_latency_then_configuration() {
        let now = Instant::now();
        let mut ranking = EndpointRanking::new(4);
        assert_eq!(ranking.order(now), [0, 1, 2, 3]);
        ranking.record_ping(1, ms(3));
        ranking.record_ping(0, ms(4));
        ranking.record_ping(2, ms(70));
        assert_eq!(ranking.order(now), [0, 1, 2, 3], "3 ms and 4 ms rank equally");
        ranking.record_ping(2, ms(1));
        ranking.record_ping(2, ms(1));
        for _ in 0..20 {
            ranking.record_ping(0, ms(70));
        }
        assert_eq!(ranking.order(now)[0], 1);
    }

    #[test]
    fn cut_off_endpoint_ranks_between_healthy_and_failed_ones() {
        let now = Instant::now();
        let mut ranking = EndpointRanking::new(3);
        assert!(ranking.record_cut_off(0, now));
        assert!(!ranking.record_cut_off(0, now));
        ranking.record_ping(0, ms(1));
        ranking.record_failure(1, now);
        assert_eq!(ranking.order(now + FAILURE_PENALTY), [2, 0, 1]);
        assert_eq!(ranking.order(now + CUT_OFF_PENALTY), [0, 1, 2]);
    }

    #[test]
    fn failed_endpoint_ranks_last_temporarily() {
        let now = Instant::now();
        let mut ranking = EndpointRanking::new(3);
        ranking.record_failure(0, now);
        ranking.record_failure(1, now + ms(1));
        assert_eq!(ranking.order(now + ms(2)), [2, 0, 1]);
        ranking.record_ping(1, ms(1));
        assert_eq!(ranking.order(now + ms(2)), [1, 2, 0]);
        assert_eq!(ranking.order(now + FAILURE_PENALTY), [1, 0, 2]);
        ranking.record_success(0);
        assert_eq!(ranking.order(now + ms(2)), [1, 0, 2]);
    }
}
