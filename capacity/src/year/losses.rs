//! Estimates the loss of acknowledged messages.
//!
//! A thousand years contain only about three destroyed datacenters, which is too few for an estimate. This
//! module therefore samples only the failures that can lose messages, over as many years as needed, and
//! samples the state of the rest of the cluster at each of those moments.

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::Estimate;
use super::failures::YEAR;
use crate::inputs::{Absence, Inputs};
use crate::trunkline::Fleet;

/// The ack levels, from weakest to strongest.
pub(super) const LEVELS: [&str; 4] = ["push NONE", "push LOCAL", "push ORDERED", "push EVERYWHERE"];

/// Number of restarts to sample. Few are needed because their losses vary little.
const RESTARTS: u32 = 10_000;

/// Lost messages per ack level, assuming that all messages are pushed at that level.
type Lost = [f64; 4];

/// The parameters that determine message loss. Times are in seconds, and rates are per second.
pub(super) struct Exposure {
    datacenters: usize,
    pushed: f64,
    /// The push rate of one datacenter.
    here: f64,
    /// The number of retained messages.
    kept: f64,
    /// For store restarts and for datacenter restarts: the cluster-wide frequency, and the affected fraction
    /// of pushes.
    restarts: [(f64, f64); 2],
    commit: f64,
    /// The time until a push has reached another datacenter.
    lag: f64,
    cut: Absence,
    down: Absence,
    /// The rate at which one datacenter is destroyed.
    destroyed: Absence,
}

/// The state of the cluster when a datacenter is destroyed. Times are in seconds before that moment.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Moment {
    /// How long the datacenter had been partitioned.
    cut: f64,
    /// How long all surviving datacenters had been down or partitioned. `None` if there are no survivors.
    behind: Option<f64>,
    /// The time since the latest destruction of another datacenter that is still missing.
    other_gone: Option<f64>,
}

impl Exposure {
    pub(super) fn new(inputs: &Inputs, fleet: &Fleet) -> Self {
        let (failures, datacenters) = (&inputs.failures, inputs.datacenters.count.value);
        let stores = datacenters * fleet.stores;
        let of_store = failures.machine.often.value + failures.disk.often.value;
        Self {
            datacenters: inputs.datacenters.names.len(),
            pushed: fleet.pushed,
            here: fleet.pushed / datacenters,
            kept: fleet.pushed * inputs.load.retention.value,
            restarts: [
                (stores * of_store, 1.0 / stores),
                (datacenters * failures.datacenter.often.value, 1.0 / datacenters),
            ],
            commit: fleet.commit,
            lag: fleet.lag,
            cut: failures.cut.clone(),
            down: failures.datacenter.clone(),
            destroyed: failures.destroyed.clone(),
        }
    }

    /// Estimates the yearly loss per ack level by sampling `destroyed` datacenter losses.
    pub(super) fn in_a_year(&self, destroyed: u32, random: &mut StdRng) -> [Estimate; 4] {
        let mut all = [Sum::default(); 4];
        for (often, share) in self.restarts {
            // A restart loses the group commit in flight and the pushes that arrived since it started.
            let lost = |_, random: &mut StdRng| {
                let seconds = self.commit * (1.0 + random.random::<f64>());
                [self.pushed * share * seconds, 0.0, 0.0, 0.0]
            };
            add(&mut all, often, RESTARTS, random, lost);
        }
        let mut back = vec![0.0; self.datacenters];
        let often = self.pushed / self.here * self.destroyed.often.value;
        add(&mut all, often, destroyed, random, |now, random| {
            let which = random.random_range(0..self.datacenters);
            let moment = self.moment(which, now, &back, random);
            back[which] = now + self.destroyed.away.value;
            self.lost(moment)
        });
        all.map(|sum| sum.estimate())
    }

    /// Samples the cluster's state at `now`. `back` has the time at which each destroyed datacenter returns.
    fn moment(&self, destroyed: usize, now: f64, back: &[f64], random: &mut StdRng) -> Moment {
        let mut moment = Moment { cut: since(&self.cut, random), ..Moment::default() };
        for (_, back) in back.iter().enumerate().filter(|(other, _)| *other != destroyed) {
            if *back > now {
                let gone = now - (back - self.destroyed.away.value);
                moment.other_gone = Some(moment.other_gone.map_or(gone, |last| last.min(gone)));
            } else {
                let behind = since(&self.cut, random).max(since(&self.down, random));
                // The survivor that was reachable most recently has the most messages.
                moment.behind = Some(moment.behind.map_or(behind, |least| least.min(behind)));
            }
        }
        moment
    }

    fn lost(&self, moment: Moment) -> Lost {
        let Some(behind) = moment.behind else { return [self.kept; 4] };
        let local = self.here * (self.lag + behind.max(moment.cut));
        // An ordered message is in two datacenters. It is lost only if both are destroyed before a third
        // receives it.
        let ordered = moment.other_gone.map_or(0.0, |gone| self.pushed * (behind - gone).max(0.0));
        [local, local, ordered, 0.0]
    }
}

/// Samples how long a failure of this kind has lasted at a random moment. This is nearly always zero.
fn since(absence: &Absence, random: &mut StdRng) -> f64 {
    let share = (absence.often.value * absence.away.value).min(1.0);
    let place = random.random::<f64>();
    if place < share { place / share * absence.away.value } else { 0.0 }
}

/// Accumulates the yearly message loss of one ack level.
#[derive(Clone, Copy, Default)]
struct Sum {
    mean: f64,
    variance: f64,
    hits: usize,
}

impl Sum {
    fn estimate(self) -> Estimate {
        Estimate::new(self.mean, self.variance.sqrt(), self.hits)
    }
}

/// Samples `draws` failures of one kind and adds their yearly loss to `all`. `lost` receives the time of each
/// failure.
fn add(
    all: &mut [Sum; 4],
    often: f64,
    draws: u32,
    random: &mut StdRng,
    mut lost: impl FnMut(f64, &mut StdRng) -> Lost,
) {
    if often <= 0.0 {
        return;
    }
    let (mut now, mut sums) = (0.0, [(0.0, 0.0, 0); 4]);
    for _ in 0..draws {
        now -= (1.0 - random.random::<f64>()).ln() / often;
        for ((sum, squares, hits), lost) in sums.iter_mut().zip(lost(now, random)) {
            *sum += lost;
            *squares += lost * lost;
            *hits += usize::from(lost > 0.0);
        }
    }
    let years = now / YEAR;
    for (all, (sum, squares, hits)) in all.iter_mut().zip(sums) {
        all.mean += sum / years;
        // This is the variance of a compound Poisson process.
        all.variance += squares / years.powi(2);
        all.hits += hits;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs;

    /// Ten messages a second in each of three datacenters, and 1,000 in all that is kept.
    fn exposure() -> Exposure {
        let inputs = Inputs::read(inputs::DEFAULT.0, inputs::DEFAULT.1, &[]).expect("inputs");
        let failures = inputs.failures;
        Exposure {
            datacenters: 3,
            pushed: 30.0,
            here: 10.0,
            kept: 1_000.0,
            restarts: [(0.0, 1.0); 2],
            commit: 0.1,
            lag: 0.5,
            cut: failures.cut,
            down: failures.datacenter,
            destroyed: failures.destroyed,
        }
    }

    #[test]
    fn lost_is_what_nobody_else_had() {
        let moment = |cut, behind, other_gone| exposure().lost(Moment { cut, behind, other_gone });
        for (what, lost, expected) in [
            ("what was on its way", moment(0.0, Some(0.0), None), [5.0, 5.0, 0.0, 0.0]),
            ("it was cut off", moment(60.0, Some(0.0), None), [605.0, 605.0, 0.0, 0.0]),
            ("the others were", moment(0.0, Some(20.0), None), [205.0, 205.0, 0.0, 0.0]),
            ("another one is gone", moment(0.0, Some(0.0), Some(9.0)), [5.0, 5.0, 0.0, 0.0]),
            ("the last was away before", moment(0.0, Some(60.0), Some(20.0)), [605.0, 605.0, 1_200.0, 0.0]),
            ("all are gone", moment(0.0, None, Some(9.0)), [1_000.0; 4]),
        ] {
            assert_eq!(lost, expected, "{what}");
        }
    }

    #[test]
    fn who_was_destroyed_is_missing_until_it_is_back() {
        let (exposure, mut random) = (exposure(), rand::SeedableRng::seed_from_u64(1));
        let away = exposure.destroyed.away.value;
        let mut moment = |now| exposure.moment(0, now, &[0.0, away, away + 5.0], &mut random);
        assert_eq!(moment(8.0), Moment { other_gone: Some(3.0), ..Moment::default() }, "none is left");
        assert_eq!(moment(away + 1.0), Moment { behind: Some(0.0), other_gone: Some(away - 4.0), cut: 0.0 });
        assert_eq!(moment(away + 6.0), Moment { behind: Some(0.0), ..Moment::default() });
    }
}
