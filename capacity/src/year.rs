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
use crate::unit::digits;
use failures::{Odds, YEAR};

/// Limit on the total number of simulated failures. Fewer years are simulated if necessary, to bound the run
/// time.
const FAILURES_MAX: f64 = 2e6;
/// Minimum number of nonzero samples for a meaningful confidence interval.
pub(crate) const HITS_MIN: usize = 30;

/// Number of datacenter losses to sample per simulated year, up to `DESTROYED_MAX` in total.
const DESTROYED_A_YEAR: u32 = 1_000;
const DESTROYED_MAX: u32 = 1_000_000;

/// The results of the failure simulation, as yearly averages.
#[derive(Clone, Debug, Serialize)]
pub struct Year {
    /// The random seed.
    pub seed: u64,
    /// The number of years that were simulated.
    pub years: u32,
    /// The outage time of each operation.
    pub rows: Vec<Row>,
    /// The message loss at each ack level.
    pub losses: Vec<Loss>,
    /// The number of datacenter losses that were sampled to estimate `losses`.
    pub destroyed: u32,
    /// The number of messages that may be lost per year.
    pub loss_budget: f64,
}

/// The simulated outage time of one operation.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The operation, such as "push ORDERED".
    pub what: &'static str,
    /// The minutes per year in which the operation violates its SLO.
    pub outside: Estimate,
}

/// The simulated message loss if all messages are pushed at one ack level.
#[derive(Clone, Debug, Serialize)]
pub struct Loss {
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
    fn or_for(self, share: f64) -> Self {
        let mean = self.mean + (YEAR / 60.0 - self.mean) * share;
        Self { mean, margin: self.margin.map(|margin| margin * (1.0 - share)) }
    }

    pub(crate) fn show(&self) -> String {
        match self.margin {
            Some(margin) => format!("{} ± {}", digits(self.mean), digits(margin)),
            None => digits(self.mean),
        }
    }
}

/// Simulates `years` years, or fewer if they have too many failures. Returns `None` if even one year has too
/// many.
pub(crate) fn simulate(inputs: &Inputs, fleet: &Fleet, years: u32, seed: u64) -> Option<Year> {
    let odds = Odds::new(inputs, fleet);
    let affordable = FAILURES_MAX / odds.failures_a_year().max(1.0);
    let years = (1..=years).take_while(|year| f64::from(*year) <= affordable).last()?;
    let mut random = StdRng::seed_from_u64(seed);
    let service = outages::Service::new(inputs, fleet);
    let outside: Vec<_> = (0..years).map(|_| service.minutes_outside(&odds.draw(&mut random))).collect();
    let estimate = |needs: usize| Estimate::of(outside.iter().map(move |year| year[needs]), f64::from(years));
    let rows = [
        ("push", estimate(outages::ITSELF)),
        ("push ORDERED", estimate(outages::MAJORITY)),
        ("push EVERYWHERE", estimate(outages::ALL).or_for(failures::destroyed(inputs))),
        ("pop", estimate(outages::ITSELF)),
        ("visible everywhere", estimate(outages::MAJORITY)),
    ];
    let destroyed = years.saturating_mul(DESTROYED_A_YEAR).min(DESTROYED_MAX);
    let lost = losses::Exposure::new(inputs, fleet).in_a_year(destroyed, &mut random);
    let losses = losses::LEVELS.into_iter().zip(lost);
    Some(Year {
        seed,
        years,
        rows: rows.map(|(what, outside)| Row { what, outside }).into(),
        losses: losses.map(|(what, lost)| Loss { what, lost }).collect(),
        destroyed,
        loss_budget: fleet.loss_budget * YEAR,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_needs_years_that_had_any() {
        let of = |hit: usize| Estimate::of((0..1_000).map(|year| if year < hit { 20.0 } else { 0.0 }), 1e3);
        assert_eq!(of(0).show(), "0");
        assert_eq!(of(29).show(), "0.58");
        // 1.96 × 20 × √(0.03 × 0.97 ÷ 999)
        assert_eq!(of(30).show(), "0.6 ± 0.212");
    }

    #[test]
    fn what_is_outside_anyway_does_not_count_twice() {
        let half = Estimate { mean: YEAR / 120.0, margin: Some(8.0) };
        assert_eq!(half.or_for(0.5), Estimate { mean: YEAR / 80.0, margin: Some(4.0) });
    }
}
