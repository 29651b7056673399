//! Formats the results of a campaign: one line per seed, and a final table of fault and rare-state coverage.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use crate::faults::{FaultKind, LocationFault, Operation};
use crate::oracle::Feature;
use crate::rare::RareState;
use crate::run::{ACKED_MIN, RunResults};

/// The coverage thresholds apply to campaigns with at least this many seeds.
const SEEDS_MIN: usize = 200;
const FAULT_TIMES_MIN: u64 = 20;
const RARE_TIMES_MIN: u64 = 5;
const FAULT_DURATION_MIN: Duration = Duration::from_secs(60);

/// The aggregated results of all finished seeds of a campaign.
#[derive(Clone, Debug, Default)]
pub struct Report {
    seeds: usize,
    simulated: Duration,
    acked: usize,
    unknown: usize,
    failed: usize,
    faults: BTreeMap<FaultKind, u64>,
    location_faults: BTreeMap<LocationFault, u64>,
    changes: BTreeMap<Operation, u64>,
    /// Number of seeds that reached each rare state.
    rare: BTreeMap<RareState, u64>,
    /// Number of seeds that exercised each feature.
    features: BTreeMap<Feature, u64>,
    settled_in: Duration,
    /// Seeds whose fault phase was too short or that acknowledged too few messages.
    undersized_seeds: Vec<u64>,
}

/// Returns the summary line of one seed: simulated time, push counts, history hash, faults and rare states.
pub fn line(seed: u64, outcomes: &RunResults, hash: u64) -> String {
    let mut line = format!(
        "seed {seed:>5}: {:>3} s, {:>5} acked, {:>4} unknown, {:>4} failed, settled in {:>4.1} s, hash {hash:016x}",
        outcomes.simulated.as_secs(),
        outcomes.acked,
        outcomes.unknown,
        outcomes.failed,
        outcomes.settled_in.as_secs_f64(),
    );
    let faults = outcomes.faults.iter().map(|(kind, times)| format!("{times} {kind}"));
    let faults = faults.chain(outcomes.location_faults.iter().map(|(kind, times)| format!("{times} {kind}")));
    let _ = write!(line, "; {}", faults.collect::<Vec<_>>().join(", "));
    if !outcomes.changes.is_empty() {
        let changes = outcomes.changes.iter().map(|(kind, times)| format!("{times} × {}", kind.name()));
        let _ = write!(line, "; {}", changes.collect::<Vec<_>>().join(", "));
    }
    if !outcomes.rare.is_empty() {
        let rare = outcomes.rare.iter().map(|(state, times)| format!("{times} × {state}"));
        let _ = write!(line, "; {}", rare.collect::<Vec<_>>().join(", "));
    }
    line
}

impl Report {
    /// Adds the results of a seed that was run `runs` times.
    pub fn add(&mut self, seed: u64, outcomes: &RunResults, runs: u32) {
        self.seeds += 1;
        self.simulated += outcomes.simulated * runs;
        self.acked += outcomes.acked;
        self.unknown += outcomes.unknown;
        self.failed += outcomes.failed;
        self.settled_in = self.settled_in.max(outcomes.settled_in);
        for (kind, times) in &outcomes.faults {
            *self.faults.entry(*kind).or_default() += times;
        }
        for (kind, times) in &outcomes.location_faults {
            *self.location_faults.entry(*kind).or_default() += times;
        }
        for (kind, times) in &outcomes.changes {
            *self.changes.entry(*kind).or_default() += times;
        }
        for state in outcomes.rare.keys() {
            *self.rare.entry(*state).or_default() += 1;
        }
        for feature in &outcomes.features {
            *self.features.entry(*feature).or_default() += 1;
        }
        if outcomes.acked < ACKED_MIN || outcomes.fault_duration < FAULT_DURATION_MIN {
            self.undersized_seeds.push(seed);
        }
    }

    /// Returns the total simulated time.
    pub fn simulated(&self) -> Duration {
        self.simulated
    }

    /// Returns the summary table.
    pub fn text(&self) -> String {
        let mut text = format!(
            "{} seeds, {} simulated seconds, {} acked, {} unknown, {} failed; settled in at most {:.1} s\n",
            self.seeds,
            self.simulated.as_secs(),
            self.acked,
            self.unknown,
            self.failed,
            self.settled_in.as_secs_f64(),
        );
        for kind in FaultKind::ALL {
            let _ = writeln!(text, "  {:<46} {:>6} times", kind.name(), times(&self.faults, kind));
        }
        for kind in LocationFault::ALL {
            let _ = writeln!(text, "  {:<46} {:>6} times", kind.name(), times(&self.location_faults, kind));
        }
        for kind in Operation::ALL {
            let _ = writeln!(text, "  {:<46} {:>6} times", kind.name(), times(&self.changes, kind));
        }
        for state in RareState::ALL {
            let _ = writeln!(text, "  {:<46} {:>6} seeds", state.name(), times(&self.rare, state));
        }
        for feature in Feature::ALL {
            let _ = writeln!(text, "  {:<46} {:>6} seeds", feature.name(), times(&self.features, feature));
        }
        text
    }

    /// Returns the coverage problems: undersized runs, features that fewer than half of the seeds exercised and, given
    /// enough seeds, faults and rare states that occurred too seldom.
    pub fn coverage_gaps(&self) -> Vec<String> {
        let mut rare: Vec<String> = self
            .undersized_seeds
            .iter()
            .map(|seed| format!("seed {seed} was too short or acknowledged too little"))
            .collect();
        for feature in
            Feature::ALL.into_iter().filter(|feature| times(&self.features, *feature) < self.seeds as u64 / 2)
        {
            rare.push(format!("{feature}: only in {} seeds", times(&self.features, feature)));
        }
        if self.seeds < SEEDS_MIN {
            return rare;
        }
        for kind in FaultKind::injected().filter(|kind| times(&self.faults, *kind) < FAULT_TIMES_MIN) {
            rare.push(format!("{kind}: only {} times", times(&self.faults, kind)));
        }
        for kind in LocationFault::ALL
            .into_iter()
            .filter(|kind| times(&self.location_faults, *kind) < FAULT_TIMES_MIN)
        {
            rare.push(format!("{kind}: only {} times", times(&self.location_faults, kind)));
        }
        for kind in Operation::ALL.into_iter().filter(|kind| times(&self.changes, *kind) == 0) {
            rare.push(format!("{}: never", kind.name()));
        }
        for state in RareState::ALL.into_iter().filter(|state| times(&self.rare, *state) < RARE_TIMES_MIN) {
            rare.push(format!("{state}: only in {} seeds", times(&self.rare, state)));
        }
        rare
    }
}

fn times<K: Ord>(counted: &BTreeMap<K, u64>, key: K) -> u64 {
    counted.get(&key).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enough() -> RunResults {
        let features = Feature::ALL.into();
        RunResults { acked: ACKED_MIN, fault_duration: FAULT_DURATION_MIN, features, ..RunResults::default() }
    }

    #[test]
    fn unused_feature_is_a_gap_in_a_short_campaign() {
        let (mut results, mut report) = (enough(), Report::default());
        results.features.remove(&Feature::Ttl);
        (1..=10).for_each(|seed| report.add(seed, &results, 1));
        assert_eq!(report.coverage_gaps(), ["TTL ended: only in 0 seeds"]);
    }

    #[test]
    fn coverage_gaps_need_enough_seeds() {
        let enough = enough();
        let mut report = Report::default();
        (1..200).for_each(|seed| report.add(seed, &enough, 1));
        assert_eq!(report.coverage_gaps(), Vec::<String>::new());
        report.add(
            200,
            &RunResults { faults: FaultKind::ALL.map(|kind| (kind, 20)).into(), ..enough.clone() },
            1,
        );
        assert_eq!(
            report.coverage_gaps().len(),
            RareState::ALL.len() + Operation::ALL.len() + LocationFault::ALL.len()
        );
        report.add(201, &RunResults { acked: 3, ..enough }, 2);
        assert_eq!(report.coverage_gaps()[0], "seed 201 was too short or acknowledged too little");
    }
}
