//! The event counts and recent latencies of one indicator.

use std::time::Duration;

use hdrhistogram::Histogram;

use crate::windows::{EventCounts, WindowedCounts};

/// The highest recorded latency, in microseconds. Histograms keep two significant digits.
const MICROS_MAX: u64 = 60_000_000;
/// The interval at which the histograms rotate. Quantiles cover the current and the previous interval.
const ROTATION_INTERVAL: Duration = Duration::from_secs(1_800);

#[derive(Clone, Debug)]
pub(crate) struct IndicatorStats {
    pub(crate) windows: WindowedCounts,
    current: Histogram<u32>,
    previous: Histogram<u32>,
    rotated_at: Duration,
}

impl Default for IndicatorStats {
    fn default() -> Self {
        let histogram = || Histogram::new_with_bounds(1, MICROS_MAX, 2).expect("valid bounds");
        let (current, previous) = (histogram(), histogram());
        Self { windows: WindowedCounts::default(), current, previous, rotated_at: Duration::ZERO }
    }
}

impl IndicatorStats {
    /// Records events, and the latency if the event succeeded.
    pub(crate) fn add(&mut self, now: Duration, count: EventCounts, latency: Option<Duration>) {
        self.windows.add(now, count);
        if now.saturating_sub(self.rotated_at) >= ROTATION_INTERVAL {
            std::mem::swap(&mut self.current, &mut self.previous);
            self.current.reset();
            self.rotated_at = now;
        }
        if let Some(latency) = latency {
            self.current.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).max(1));
        }
    }

    /// Returns whether any event has been recorded.
    pub(crate) fn has_events(&self) -> bool {
        !self.windows.is_empty()
    }

    /// Returns the given quantiles of the recent latencies, or `None` if there are no recent latencies.
    pub(crate) fn quantiles<const N: usize>(&self, fractions: [f64; N]) -> Option<[Duration; N]> {
        let mut all = self.current.clone();
        all.add(&self.previous).expect("the same bounds");
        let at = |fraction| Duration::from_micros(all.value_at_quantile(fraction));
        (!all.is_empty()).then(|| fractions.map(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_cover_at_most_one_hour() {
        let ms = Duration::from_millis;
        let mut stats = IndicatorStats::default();
        assert_eq!(stats.quantiles([0.5]), None);
        stats.add(Duration::ZERO, EventCounts::default(), Some(ms(400)));
        stats.add(ROTATION_INTERVAL, EventCounts::default(), Some(ms(10)));
        let [half, all] = stats.quantiles([0.5, 1.0]).expect("two events");
        assert!(half >= ms(10) && half < ms(11) && all >= ms(400) && all < ms(404), "{half:?} {all:?}");
        stats.add(ROTATION_INTERVAL * 2, EventCounts::default(), None);
        let [all] = stats.quantiles([1.0]).expect("one event");
        assert!(all < ms(11), "{all:?}");
    }
}
