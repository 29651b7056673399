//! Estimates the loss of acknowledged messages.
//!
//! A thousand years contain only about three destroyed datacenters, which is too few for an estimate. This
//! module therefore samples only the failures that can lose messages, over as many years as needed, and
//! samples the state of the rest of the cluster at each of those moments.

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::estimate::Estimate;
use super::failures::YEAR;
use crate::inputs::{FailureRate, Inputs};
use crate::trunkline::Fleet;

/// The ack levels, from weakest to strongest.
pub(super) const LEVELS: [&str; 4] = ["push NONE", "push LOCAL", "push ORDERED", "push EVERYWHERE"];

/// Number of restarts to sample. Few are needed because their losses vary little.
const RESTARTS: u32 = 10_000;

/// Lost messages per ack level, assuming that all messages are pushed at that level.
type Lost = [f64; 4];

/// The parameters that determine message loss. Times are in seconds, and rates are per second.
pub(super) struct LossModel {
    datacenters: usize,
    pushed: f64,
    /// The push rate of one datacenter.
    local_pushed: f64,
    /// The number of retained messages.
    retained: f64,
    /// For store restarts and for datacenter restarts: the cluster-wide frequency, and the affected fraction
    /// of pushes.
    restarts: [(f64, f64); 2],
    commit: f64,
    /// The time until a push has reached another datacenter.
    lag: f64,
    cut: FailureRate,
    down: FailureRate,
    /// The rate at which one datacenter is destroyed.
    destroyed: FailureRate,
}

/// The state of the cluster when a datacenter is destroyed. Times are in seconds before that moment.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct ClusterState {
    /// How long the datacenter had been cut off.
    cut: f64,
    /// How long all surviving datacenters had been down or cut off. `None` if there are no survivors.
    behind: Option<f64>,
    /// The time since the latest destruction of another datacenter that is still missing.
    other_gone: Option<f64>,
}

impl LossModel {
    pub(super) fn new(inputs: &Inputs, fleet: &Fleet) -> Self {
        let (failures, datacenters) = (&inputs.failures, inputs.datacenters.count.value);
        let stores = datacenters * fleet.stores;
        let of_store = failures.machine.frequency.value + failures.disk.frequency.value;
        Self {
            datacenters: inputs.datacenters.names.len(),
            pushed: fleet.pushed,
            local_pushed: fleet.pushed / datacenters,
            retained: fleet.pushed * inputs.load.retention.value,
            restarts: [
                (stores * of_store, 1.0 / stores),
                (datacenters * failures.datacenter.frequency.value, 1.0 / datacenters),
            ],
            commit: fleet.commit,
            lag: fleet.lag,
            cut: failures.cut.clone(),
            down: failures.datacenter.clone(),
            destroyed: failures.destroyed.clone(),
        }
    }

    /// Estimates the yearly loss per ack level by sampling `destroyed` datacenter losses.
    pub(super) fn yearly_loss(&self, destroyed: u32, random: &mut StdRng) -> [Estimate; 4] {
        let mut all = [LossSum::default(); 4];
        for (frequency, share) in self.restarts {
            // A restart loses the group commit in flight and the pushes that arrived since it started.
            let lost = |_, random: &mut StdRng| {
                let seconds = self.commit * (1.0 + random.random::<f64>());
                [self.pushed * share * seconds, 0.0, 0.0, 0.0]
            };
            add(&mut all, frequency, RESTARTS, random, lost);
        }
        let mut back = vec![0.0; self.datacenters];
        let frequency = self.pushed / self.local_pushed * self.destroyed.frequency.value;
        add(&mut all, frequency, destroyed, random, |now, random| {
            let which = random.random_range(0..self.datacenters);
            let moment = self.moment(which, now, &back, random);
            back[which] = now + self.destroyed.duration.value;
            self.lost(moment)
        });
        all.map(|sum| sum.estimate())
    }

    /// Samples the cluster's state at `now`. `back` has the time at which each destroyed datacenter returns.
    fn moment(&self, destroyed: usize, now: f64, back: &[f64], random: &mut StdRng) -> ClusterState {
        let mut moment = ClusterState { cut: sample_elapsed(&self.cut, random), ..ClusterState::default() };
        for (_, back) in back.iter().enumerate().filter(|(other, _)| *other != destroyed) {
            if *back > now {
                let gone = now - (back - self.destroyed.duration.value);
                moment.other_gone = Some(moment.other_gone.map_or(gone, |last| last.min(gone)));
            } else {
                let behind = sample_elapsed(&self.cut, random).max(sample_elapsed(&self.down, random));
                // The survivor that was reachable most recently has the most messages.
                moment.behind = Some(moment.behind.map_or(behind, |least| least.min(behind)));
            }
        }
        moment
    }

    fn lost(&self, moment: ClusterState) -> Lost {
        let Some(behind) = moment.behind else { return [self.retained; 4] };
        let local = self.local_pushed * (self.lag + behind.max(moment.cut));
        // An ordered message is in two datacenters. It is lost only if both are destroyed before a third
        // receives it.
        let ordered = moment.other_gone.map_or(0.0, |gone| self.pushed * (behind - gone).max(0.0));
        [local, local, ordered, 0.0]
    }
}

/// Samples how long a failure of this kind has lasted at a random moment. This is nearly always zero.
fn sample_elapsed(rate: &FailureRate, random: &mut StdRng) -> f64 {
    let share = (rate.frequency.value * rate.duration.value).min(1.0);
    let sample = random.random::<f64>();
    if sample < share { sample / share * rate.duration.value } else { 0.0 }
}

/// Accumulates the yearly message loss of one ack level.
#[derive(Clone, Copy, Default)]
struct LossSum {
    mean: f64,
    variance: f64,
    hits: usize,
}

impl LossSum {
    fn estimate(self) -> Estimate {
        Estimate::new(self.mean, self.variance.sqrt(), self.hits)
    }
}

/// Samples `draws` failures of one kind and adds their yearly loss to `all`. `lost` receives the time of each
/// failure.
fn add(
    all: &mut [LossSum; 4],
    frequency: f64,
    draws: u32,
    random: &mut StdRng,
    mut lost: impl FnMut(f64, &mut StdRng) -> Lost,
) {
    if frequency <= 0.0 {
        return;
    }
    let (mut now, mut sums) = (0.0, [(0.0, 0.0, 0); 4]);
    for _ in 0..draws {
        now -= (1.0 - random.random::<f64>()).ln() / frequency;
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
    fn model() -> LossModel {
        let inputs = Inputs::read(inputs::DEFAULT.0, inputs::DEFAULT.1, &[]).expect("inputs");
        let failures = inputs.failures;
        LossModel {
            datacenters: 3,
            pushed: 30.0,
            local_pushed: 10.0,
            retained: 1_000.0,
            restarts: [(0.0, 1.0); 2],
            commit: 0.1,
            lag: 0.5,
            cut: failures.cut,
            down: failures.datacenter,
            destroyed: failures.destroyed,
        }
    }

    #[test]
    fn only_unreplicated_messages_are_lost() {
        let moment = |cut, behind, other_gone| model().lost(ClusterState { cut, behind, other_gone });
        for (case, lost, expected) in [
            ("messages in flight", moment(0.0, Some(0.0), None), [5.0, 5.0, 0.0, 0.0]),
            ("it was cut off", moment(60.0, Some(0.0), None), [605.0, 605.0, 0.0, 0.0]),
            ("the others were unavailable", moment(0.0, Some(20.0), None), [205.0, 205.0, 0.0, 0.0]),
            ("another one is destroyed", moment(0.0, Some(0.0), Some(9.0)), [5.0, 5.0, 0.0, 0.0]),
            ("the survivor was behind", moment(0.0, Some(60.0), Some(20.0)), [605.0, 605.0, 1_200.0, 0.0]),
            ("all are destroyed", moment(0.0, None, Some(9.0)), [1_000.0; 4]),
        ] {
            assert_eq!(lost, expected, "{case}");
        }
    }

    #[test]
    fn destroyed_datacenter_is_missing_until_rebuilt() {
        let (model, mut random) = (model(), rand::SeedableRng::seed_from_u64(1));
        let away = model.destroyed.duration.value;
        let mut moment = |now| model.moment(0, now, &[0.0, away, away + 5.0], &mut random);
        assert_eq!(
            moment(8.0),
            ClusterState { other_gone: Some(3.0), ..ClusterState::default() },
            "none is left"
        );
        assert_eq!(
            moment(away + 1.0),
            ClusterState { behind: Some(0.0), other_gone: Some(away - 4.0), cut: 0.0 }
        );
        assert_eq!(moment(away + 6.0), ClusterState { behind: Some(0.0), ..ClusterState::default() });
    }
}
