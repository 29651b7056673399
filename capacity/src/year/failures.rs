//! Generates the random failures of one year.

use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::inputs::{Absence, Inputs};
use crate::trunkline::Fleet;

pub(super) const YEAR: f64 = 365.0 * 86_400.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A store goes down and returns with its disk.
    Store,
    /// A frontend machine goes down and returns with its disk.
    Front,
    /// A store's disk is destroyed.
    Disk,
    /// A datacenter goes down and comes back with its disks.
    Datacenter,
    /// A datacenter keeps running but is partitioned from the others.
    Cut,
}

/// One failure. `from` and `until` are seconds since the start of the year.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Failure {
    pub(super) kind: Kind,
    pub(super) datacenter: usize,
    pub(super) from: f64,
    pub(super) until: f64,
}

/// The cluster-wide yearly frequency and the duration of each kind of failure.
pub(super) struct Odds {
    kinds: [(Kind, f64, f64); 5],
    datacenters: usize,
}

impl Odds {
    pub(super) fn new(inputs: &Inputs, fleet: &Fleet) -> Self {
        let failures = &inputs.failures;
        let datacenters = inputs.datacenters.count.value;
        let of = |kind, each: f64, absence: &Absence| {
            (kind, each * datacenters * absence.often.value * YEAR, absence.away.value)
        };
        let (disk, disk_a_year, disk_away) = of(Kind::Disk, fleet.stores, &failures.disk);
        let kinds = [
            of(Kind::Store, fleet.stores, &failures.machine),
            of(Kind::Front, fleet.fronts, &failures.machine),
            (disk, disk_a_year, disk_away + fleet.refill),
            of(Kind::Datacenter, 1.0, &failures.datacenter),
            of(Kind::Cut, 1.0, &failures.cut),
        ];
        Self { kinds, datacenters: inputs.datacenters.names.len() }
    }

    pub(super) fn failures_a_year(&self) -> f64 {
        self.kinds.iter().map(|(_, often, _)| often).sum()
    }

    /// Returns the failures of one year, sorted by start time. Each kind is a Poisson process.
    pub(super) fn draw(&self, random: &mut StdRng) -> Vec<Failure> {
        let mut failures = Vec::new();
        for &(kind, often, away) in self.kinds.iter().filter(|(_, often, _)| *often > 0.0) {
            let mut from = 0.0;
            loop {
                from -= (1.0 - random.random::<f64>()).ln() / often * YEAR;
                if from >= YEAR {
                    break;
                }
                let datacenter = random.random_range(0..self.datacenters);
                failures.push(Failure { kind, datacenter, from, until: from + away });
            }
        }
        failures.sort_by(|a, b| a.from.total_cmp(&b.from));
        failures
    }
}

/// Returns the fraction of time in which some datacenter is destroyed with all its disks. This is computed
/// because it is too rare to sample.
pub(super) fn destroyed(inputs: &Inputs) -> f64 {
    let Absence { often, away } = &inputs.failures.destroyed;
    1.0 - (-inputs.datacenters.count.value * often.value * away.value).exp()
}
