//! Means of simulated years, with their confidence intervals.

use serde::Serialize;

use super::failures::YEAR;
use crate::unit::format_number;

/// Minimum number of nonzero samples for a meaningful confidence interval.
pub(crate) const HITS_MIN: usize = 30;

/// A yearly mean with its confidence interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Estimate {
    /// The mean per year.
    pub mean: f64,
    /// Half the width of the 95 % confidence interval. `None` if there were too few nonzero samples.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub margin: Option<f64>,
}

impl Estimate {
    pub(super) fn of(values: impl Iterator<Item = f64> + Clone, years: f64) -> Self {
        let mean = values.clone().sum::<f64>() / years;
        let squares: f64 = values.clone().map(|value| (value - mean).powi(2)).sum();
        let deviation = (squares / (years - 1.0).max(1.0) / years).sqrt();
        Self::new(mean, deviation, values.filter(|value| *value > 0.0).count())
    }

    /// Creates an estimate. `deviation` is the standard error of the mean, and `hits` is the number of
    /// nonzero samples.
    pub(super) fn new(mean: f64, deviation: f64, hits: usize) -> Self {
        Self { mean, margin: (hits >= HITS_MIN).then_some(1.96 * deviation) }
    }

    /// Adds an independent outage that covers the fraction `share` of the year, without counting the overlap
    /// twice.
    pub(super) fn with_outage(self, share: f64) -> Self {
        let mean = self.mean + (YEAR / 60.0 - self.mean) * share;
        Self { mean, margin: self.margin.map(|margin| margin * (1.0 - share)) }
    }

    pub(crate) fn show(&self) -> String {
        match self.margin {
            Some(margin) => format!("{} ± {}", format_number(self.mean), format_number(margin)),
            None => format_number(self.mean),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn margin_needs_enough_nonzero_samples() {
        let of = |hit: usize| Estimate::of((0..1_000).map(|year| if year < hit { 20.0 } else { 0.0 }), 1e3);
        assert_eq!(of(0).show(), "0");
        assert_eq!(of(29).show(), "0.58");
        // 1.96 × 20 × √(0.03 × 0.97 ÷ 999)
        assert_eq!(of(30).show(), "0.6 ± 0.212");
    }

    #[test]
    fn overlapping_outages_count_once() {
        let half = Estimate { mean: YEAR / 120.0, margin: Some(8.0) };
        assert_eq!(half.with_outage(0.5), Estimate { mean: YEAR / 80.0, margin: Some(4.0) });
    }
}
