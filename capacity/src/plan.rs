//! Combines both models, their growth curves and the failure simulation into one plan.

use serde::Serialize;
use trunkline_types::limits::PARTITIONS_MAX;

use crate::inputs::Inputs;
use crate::measured::Measured;
use crate::sheet::{SCALES, Worksheet};
use crate::term::Term;
use crate::trunkline::{Fleet, Layout};
use crate::unit::Unit;
use crate::year::FailureSimulation;
use crate::{reference, trunkline, year};

/// The complete capacity plan for one set of inputs.
#[derive(Clone, Debug, Serialize)]
pub struct Plan {
    /// The calculation for Google's reference solution.
    pub reference: Worksheet,
    /// The calculation for Trunkline with all messages on disks.
    pub trunkline: Worksheet,
    /// The calculation for Trunkline with old messages in an object store.
    pub archive: Worksheet,
    /// The size of the three designs at loads from one topic to ten million.
    pub growth: Vec<GrowthPoint>,
    /// The failure simulation of the selected layout. `None` if even one year has too many failures to simulate.
    pub year: Option<FailureSimulation>,
    /// The lowest power of two of partitions with which the stores have the space and the throughput for the largest topic.
    /// `None` if no number suffices.
    pub partitions_needed: Option<u32>,
    #[serde(skip)]
    pub(crate) layout: Layout,
    /// The deployment of `layout`.
    #[serde(skip)]
    pub(crate) fleet: Fleet,
}

/// The size of the three designs at one load.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct GrowthPoint {
    /// The number of topics.
    pub topics: f64,
    /// The average number of messages pushed per second.
    pub pushed: f64,
    /// The size of the reference design.
    pub reference: ClusterSize,
    /// The size of Trunkline with all messages on disks.
    pub trunkline: ClusterSize,
    /// Whether the data of Trunkline's fullest store fits on its disk.
    pub fits: bool,
    /// The size of Trunkline with old messages in an object store.
    pub archive: ClusterSize,
    /// Like `fits`, for `archive`.
    pub archive_fits: bool,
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
    /// Computes the plan and simulates up to `years` years of failures of `layout`. The same `seed` gives the same plan.
    pub fn new(inputs: &Inputs, measured: &Measured, layout: Layout, years: u32, seed: u64) -> Self {
        let mut reference = reference::compute(inputs);
        let (mut trunkline, disks_fleet) = trunkline::compute(inputs, measured, Layout::Disks);
        let (mut archive, archive_fleet) = trunkline::compute(inputs, measured, Layout::Archive);
        let fleet = match layout {
            Layout::Disks => disks_fleet,
            Layout::Archive => archive_fleet,
        };
        let tenfold = GrowthPoint::at(inputs, measured, 10.0);
        scale(&mut reference, tenfold.reference);
        scale(&mut trunkline, tenfold.trunkline);
        scale(&mut archive, tenfold.archive);
        let growth = (0..=DECADES * STEPS_PER_DECADE).map(|step| {
            let topics = 10_f64.powf(f64::from(step) / f64::from(STEPS_PER_DECADE)).round();
            GrowthPoint::at(inputs, measured, topics / inputs.load.topics.value)
        });
        let year = year::simulate(inputs, &fleet, years, seed);
        let partitions_needed = partitions_needed(inputs, measured, layout);
        Self {
            reference,
            trunkline,
            archive,
            growth: growth.collect(),
            year,
            partitions_needed,
            layout,
            fleet,
        }
    }

    /// Returns the calculation for the selected layout.
    pub(crate) fn selected(&self) -> &Worksheet {
        match self.layout {
            Layout::Disks => &self.trunkline,
            Layout::Archive => &self.archive,
        }
    }
}

fn partitions_needed(inputs: &Inputs, measured: &Measured, layout: Layout) -> Option<u32> {
    let mut inputs = inputs.clone();
    (0..=PARTITIONS_MAX.ilog2()).map(|exponent| 1_u32 << exponent).find(|partitions| {
        inputs.load.partitions = f64::from(*partitions);
        let (_, fleet) = trunkline::compute(&inputs, measured, layout);
        fleet.fits && fleet.keeps_up
    })
}

impl GrowthPoint {
    fn at(inputs: &Inputs, measured: &Measured, factor: f64) -> Self {
        let inputs = inputs.scaled(factor);
        let topics = inputs.load.topics.value;
        let (sheet, fleet) = trunkline::compute(&inputs, measured, Layout::Disks);
        let (archive_sheet, archive_fleet) = trunkline::compute(&inputs, measured, Layout::Archive);
        Self {
            topics,
            pushed: topics * inputs.load.messages_per_topic.value,
            reference: ClusterSize::of(&reference::compute(&inputs)),
            trunkline: ClusterSize::of(&sheet),
            fits: fleet.fits,
            archive: ClusterSize::of(&archive_sheet),
            archive_fits: archive_fleet.fits,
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
