//! A Monte Carlo simulation of failures. It estimates the minutes per year in which the SLOs are violated,
//! and the messages lost per year.
//!
//! - `failures` generates the failures of one year.
//! - `outages` counts the minutes in which too many operations are late or fail.
//! - `losses` counts lost messages. Losses need rarer failures, so it simulates more years.
//!
//! The seed determines the result. Failures are independent, except that a datacenter failure takes down all
//! of its machines.

mod failures;
mod losses;
mod outages;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde::Serialize;

use crate::inputs::Inputs;
use crate::trunkline::Fleet;
use crate::unit::format_number;
use failures::{FailureRates, YEAR};

/// Limit on the total number of simulated failures. Fewer years are simulated if necessary, to bound the run
/// time.
const FAILURES_MAX: f64 = 2e6;
/// Minimum number of nonzero samples for a meaningful confidence interval.
pub(crate) const HITS_MIN: usize = 30;

/// Number of datacenter losses to sample per simulated year, up to `DESTROYED_MAX` in total.
const DESTROYED_PER_YEAR: u32 = 1_000;
const DESTROYED_MAX: u32 = 1_000_000;

/// The results of the failure simulation, as yearly averages.
#[derive(Clone, Debug, Serialize)]
pub struct FailureSimulation {
    /// The random seed.
    pub seed: u64,
    /// The number of years that were simulated.
    pub years: u32,
    /// The outage time of each operation.
    pub rows: Vec<OutageEstimate>,
    /// The message loss at each ack level.
    pub losses: Vec<LossEstimate>,
    /// The number of datacenter losses that were sampled to estimate `losses`.
    pub destroyed: u32,
    /// The number of messages that may be lost per year.
    pub loss_budget: f64,
}

/// The simulated outage time of one operation.
#[derive(Clone, Debug, Serialize)]
pub struct OutageEstimate {
    /// The operation, such as "push ORDERED".
    pub what: &'static str,
    /// The minutes per year in which the operation violates its SLO.
    pub outside: Estimate,
}

/// The simulated message loss if all messages are pushed at one ack level.
#[derive(Clone, Debug, Serialize)]
pub struct LossEstimate {
    /// The ack level, such as "push LOCAL".
    pub what: &'static str,
    /// The messages lost per year.
    pub lost: Estimate,
}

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
    fn of(values: impl Iterator<Item = f64> + Clone, years: f64) -> Self {
        let mean = values.clone().sum::<f64>() / years;
        let squares: f64 = values.clone().map(|value| (value - mean).powi(2)).sum();
        let deviation = (squares / (years - 1.0).max(1.0) / years).sqrt();
        Self::new(mean, deviation, values.filter(|value| *value > 0.0).count())
    }

    /// Creates an estimate. `deviation` is the standard error of the mean, and `hits` is the number of
    /// nonzero samples.
    fn new(mean: f64, deviation: f64, hits: usize) -> Self {
        Self { mean, margin: (hits >= HITS_MIN).then_some(1.96 * deviation) }
    }

    /// Adds an independent outage that covers the fraction `share` of the year, without counting the overlap
    /// twice.
    fn with_outage(self, share: f64) -> Self {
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

/// Simulates `years` years, or fewer if they have too many failures. Returns `None` if even one year has too
/// many.
pub(crate) fn simulate(inputs: &Inputs, fleet: &Fleet, years: u32, seed: u64) -> Option<FailureSimulation> {
    let rates = FailureRates::new(inputs, fleet);
    let affordable = FAILURES_MAX / rates.failures_per_year().max(1.0);
    let years = (1..=years).take_while(|year| f64::from(*year) <= affordable).last()?;
    let mut random = StdRng::seed_from_u64(seed);
    let service = outages::AvailabilityModel::new(inputs, fleet);
    let outside: Vec<_> =
        (0..years).map(|_| service.minutes_outside(&rates.sample_year(&mut random))).collect();
    let estimate = |needs: usize| Estimate::of(outside.iter().map(move |year| year[needs]), f64::from(years));
    let rows = [
        ("push", estimate(outages::NEEDS_LOCAL)),
        ("push ORDERED", estimate(outages::NEEDS_MAJORITY)),
        ("push EVERYWHERE", estimate(outages::NEEDS_ALL).with_outage(failures::destroyed_fraction(inputs))),
        ("pop", estimate(outages::NEEDS_LOCAL)),
        ("visible everywhere", estimate(outages::NEEDS_MAJORITY)),
    ];
    let destroyed = years.saturating_mul(DESTROYED_PER_YEAR).min(DESTROYED_MAX);
    let lost = losses::LossModel::new(inputs, fleet).yearly_loss(destroyed, &mut random);
    let losses = losses::LEVELS.into_iter().zip(lost);
    Some(FailureSimulation {
        seed,
        years,
        rows: rows.map(|(what, outside)| OutageEstimate { what, outside }).into(),
        losses: losses.map(|(what, lost)| LossEstimate { what, lost }).collect(),
        destroyed,
        loss_budget: fleet.loss_budget * YEAR,
    })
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
