//! Generates the random failures of one year.

use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::inputs::{FailureRate, Inputs};
use crate::trunkline::Fleet;

pub(super) const YEAR: f64 = 365.0 * 86_400.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// A store goes down and returns with its disk.
    Store,
    /// A frontend machine goes down and returns with its disk.
    Frontend,
    /// A store's disk is destroyed.
    Disk,
    /// A datacenter goes down and comes back with its disks.
    Datacenter,
    /// A datacenter keeps running but is cut off from the others.
    Cut,
}

/// One failure. `from` and `until` are seconds since the start of the year.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Failure {
    pub(super) kind: FailureKind,
    pub(super) datacenter: usize,
    pub(super) from: f64,
    pub(super) until: f64,
}

/// The cluster-wide yearly frequency and the duration of each kind of failure.
pub(super) struct FailureRates {
    kinds: [(FailureKind, f64, f64); 5],
    datacenters: usize,
}

impl FailureRates {
    pub(super) fn new(inputs: &Inputs, fleet: &Fleet) -> Self {
        let failures = &inputs.failures;
        let datacenters = inputs.datacenters.count.value;
        let of = |kind, each: f64, rate: &FailureRate| {
            (kind, each * datacenters * rate.frequency.value * YEAR, rate.duration.value)
        };
        let (disk, disk_per_year, disk_duration) = of(FailureKind::Disk, fleet.stores, &failures.disk);
        let kinds = [
            of(FailureKind::Store, fleet.stores, &failures.machine),
            of(FailureKind::Frontend, fleet.frontends, &failures.machine),
            (disk, disk_per_year, disk_duration + fleet.refill),
            of(FailureKind::Datacenter, 1.0, &failures.datacenter),
            of(FailureKind::Cut, 1.0, &failures.cut),
        ];
        Self { kinds, datacenters: inputs.datacenters.names.len() }
    }

    pub(super) fn failures_per_year(&self) -> f64 {
        self.kinds.iter().map(|(_, frequency, _)| frequency).sum()
    }

    /// Returns the failures of one year, sorted by start time. Each kind is a Poisson process.
    pub(super) fn sample_year(&self, random: &mut StdRng) -> Vec<Failure> {
        let mut failures = Vec::new();
        for &(kind, frequency, duration) in self.kinds.iter().filter(|(_, frequency, _)| *frequency > 0.0) {
            let mut from = 0.0;
            loop {
                from -= (1.0 - random.random::<f64>()).ln() / frequency * YEAR;
                if from >= YEAR {
                    break;
                }
                let datacenter = random.random_range(0..self.datacenters);
                failures.push(Failure { kind, datacenter, from, until: from + duration });
            }
        }
        failures.sort_by(|a, b| a.from.total_cmp(&b.from));
        failures
    }
}

/// Returns the fraction of time in which some datacenter is destroyed with all its disks. This is computed
/// because it is too rare to sample.
pub(super) fn destroyed_fraction(inputs: &Inputs) -> f64 {
    let FailureRate { frequency, duration } = &inputs.failures.destroyed;
    1.0 - (-inputs.datacenters.count.value * frequency.value * duration.value).exp()
}
