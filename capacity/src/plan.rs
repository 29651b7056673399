//! Combines both models, their growth curves and the failure simulation into one plan.

use serde::Serialize;
use trunkline_types::limits::PARTITIONS_MAX;

use crate::inputs::Inputs;
use crate::measured::Measured;
use crate::sheet::{SCALES, Worksheet};
use crate::term::Term;
use crate::trunkline::Fleet;
use crate::unit::Unit;
use crate::year::FailureSimulation;
use crate::{reference, trunkline, year};

/// The complete capacity plan for one set of inputs.
#[derive(Clone, Debug, Serialize)]
pub struct Plan {
    /// The calculation for Google's reference solution.
    pub reference: Worksheet,
    /// The calculation for Trunkline.
    pub trunkline: Worksheet,
    /// The size of both designs at loads from one topic to ten million.
    pub growth: Vec<GrowthPoint>,
    /// The failure simulation. `None` if even one year has too many failures to simulate.
    pub year: Option<FailureSimulation>,
    /// The lowest power of two of partitions with which the stores have the space and the throughput for the largest topic.
    /// `None` if no number suffices.
    pub partitions_needed: Option<u32>,
    #[serde(skip)]
    pub(crate) fleet: Fleet,
}

/// The size of both designs at one load.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct GrowthPoint {
    /// The number of topics.
    pub topics: f64,
    /// The average number of messages pushed per second.
    pub pushed: f64,
    /// The size of the reference design.
    pub reference: ClusterSize,
    /// The size of Trunkline.
    pub trunkline: ClusterSize,
    /// Whether the data of Trunkline's fullest store fits on its disk.
    pub fits: bool,
}

/// The machine count and the price of a design.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ClusterSize {
    /// The number of machines in all datacenters.
    pub machines: f64,
    /// The price in US dollars per month.
    pub price: f64,
}

impl ClusterSize {
    fn of(sheet: &Worksheet) -> Self {
        let value = |name| sheet.get(name).map_or(f64::NAN, |line| line.value);
        Self { machines: value("machines"), price: value("price") }
    }
}

/// The growth curve has four points per factor of ten, from one topic to ten million.
pub(crate) const STEPS_PER_DECADE: u8 = 4;
const DECADES: u8 = 7;

impl Plan {
    /// Computes the plan and simulates up to `years` years of failures. The same `seed` gives the same plan.
    pub fn new(inputs: &Inputs, measured: &Measured, years: u32, seed: u64) -> Self {
        let mut reference = reference::compute(inputs);
        let (mut trunkline, fleet) = trunkline::compute(inputs, measured);
        let tenfold = GrowthPoint::at(inputs, measured, 10.0);
        scale(&mut reference, tenfold.reference);
        scale(&mut trunkline, tenfold.trunkline);
        let growth = (0..=DECADES * STEPS_PER_DECADE).map(|step| {
            let topics = 10_f64.powf(f64::from(step) / f64::from(STEPS_PER_DECADE)).round();
            GrowthPoint::at(inputs, measured, topics / inputs.load.topics.value)
        });
        let year = year::simulate(inputs, &fleet, years, seed);
        let partitions_needed = partitions_needed(inputs, measured);
        Self { reference, trunkline, growth: growth.collect(), year, partitions_needed, fleet }
    }
}

fn partitions_needed(inputs: &Inputs, measured: &Measured) -> Option<u32> {
    let mut inputs = inputs.clone();
    (0..=PARTITIONS_MAX.ilog2()).map(|exponent| 1_u32 << exponent).find(|partitions| {
        inputs.load.partitions = f64::from(*partitions);
        let (_, fleet) = trunkline::compute(&inputs, measured);
        fleet.fits && fleet.keeps_up
    })
}

impl GrowthPoint {
    fn at(inputs: &Inputs, measured: &Measured, factor: f64) -> Self {
        let inputs = inputs.scaled(factor);
        let topics = inputs.load.topics.value;
        let (sheet, fleet) = trunkline::compute(&inputs, measured);
        Self {
            topics,
            pushed: topics * inputs.load.messages_per_topic.value,
            reference: ClusterSize::of(&reference::compute(&inputs)),
            trunkline: ClusterSize::of(&sheet),
            fits: fleet.fits,
        }
    }
}

fn scale(sheet: &mut Worksheet, size: ClusterSize) {
    sheet.select_section(SCALES);
    let described =
        |value, unit| Term::described(value, unit, "the plan for ten times the topics and consumers");
    sheet.line("machines at 10 × the load", Unit::Count, described(size.machines, Unit::Count));
    sheet.line("price at 10 × the load", Unit::PerMonth, described(size.price, Unit::PerMonth));
}
