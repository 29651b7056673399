//! A Monte Carlo simulation of failures. It estimates the minutes per year in which the SLOs are violated,
//! and the messages lost per year.
//!
//! - `failures` generates the failures of one year.
//! - `outages` counts the minutes in which too many operations are late or fail.
//! - `losses` counts lost messages. Losses need rarer failures, so it simulates more years.
//!
//! The seed determines the result. Failures are independent, except that a datacenter failure takes down all
//! of its machines.

mod estimate;
mod failures;
mod losses;
mod outages;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde::Serialize;

use crate::inputs::Inputs;
use crate::trunkline::Fleet;
use failures::{FailureRates, YEAR};

pub use estimate::Estimate;
pub(crate) use estimate::HITS_MIN;

/// Limit on the total number of simulated failures. Fewer years are simulated if necessary, to bound the run
/// time.
const FAILURES_MAX: f64 = 2e6;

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
    pub operation: &'static str,
    /// The minutes per year in which the operation violates its SLO.
    pub minutes: Estimate,
}

/// The simulated message loss if all messages are pushed at one ack level.
#[derive(Clone, Debug, Serialize)]
pub struct LossEstimate {
    /// The ack level, such as "push LOCAL".
    pub operation: &'static str,
    /// The messages lost per year.
    pub lost: Estimate,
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
        rows: rows.map(|(operation, minutes)| OutageEstimate { operation, minutes }).into(),
        losses: losses.map(|(operation, lost)| LossEstimate { operation, lost }).collect(),
        destroyed,
        loss_budget: fleet.loss_budget * YEAR,
    })
}
