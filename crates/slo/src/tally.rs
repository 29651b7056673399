//! The event counts and recent latencies of one indicator.

use std::time::Duration;

use hdrhistogram::Histogram;

use crate::windows::{Count, Windows};

/// The highest recorded latency, in microseconds. Histograms keep two significant digits.
const MICROS_MAX: u64 = 60_000_000;
/// The interval at which the histograms rotate. Quantiles cover the current and the previous interval.
const TURN: Duration = Duration::from_secs(1_800);

#[derive(Clone, Debug)]
pub(crate) struct Tally {
    pub(crate) windows: Windows,
    latest: Histogram<u32>,
    before: Histogram<u32>,
    turned: Duration,
}

impl Default for Tally {
    fn default() -> Self {
        let histogram = || Histogram::new_with_bounds(1, MICROS_MAX, 2).expect("valid bounds");
        let (latest, before) = (histogram(), histogram());
        Self { windows: Windows::default(), latest, before, turned: Duration::ZERO }
    }
}

impl Tally {
    /// Records events, and the latency if the event succeeded.
    pub(crate) fn add(&mut self, now: Duration, count: Count, took: Option<Duration>) {
        self.windows.add(now, count);
        if now.saturating_sub(self.turned) >= TURN {
            std::mem::swap(&mut self.latest, &mut self.before);
            self.latest.reset();
            self.turned = now;
        }
        if let Some(took) = took {
            self.latest.saturating_record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1));
        }
    }

    /// Returns whether any event has been recorded.
    pub(crate) fn has_begun(&self) -> bool {
        !self.windows.is_empty()
    }

    /// Returns the given quantiles of the recent latencies, or `None` if there are no recent latencies.
    pub(crate) fn quantiles<const N: usize>(&self, shares: [f64; N]) -> Option<[Duration; N]> {
        let mut all = self.latest.clone();
        all.add(&self.before).expect("the same bounds");
        let at = |share| Duration::from_micros(all.value_at_quantile(share));
        (!all.is_empty()).then(|| shares.map(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_those_of_the_last_hour_at_most() {
        let ms = Duration::from_millis;
        let mut tally = Tally::default();
        assert_eq!(tally.quantiles([0.5]), None);
        tally.add(Duration::ZERO, Count::default(), Some(ms(400)));
        tally.add(TURN, Count::default(), Some(ms(10)));
        let [half, all] = tally.quantiles([0.5, 1.0]).expect("two events");
        assert!(half >= ms(10) && half < ms(11) && all >= ms(400) && all < ms(404), "{half:?} {all:?}");
        tally.add(TURN * 2, Count::default(), None);
        let [all] = tally.quantiles([1.0]).expect("one event");
        assert!(all < ms(11), "{all:?}");
    }
}
