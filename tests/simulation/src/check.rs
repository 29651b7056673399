//! One checker per invariant, named after the constants in `crates/types/src/invariants.rs`, plus checkers
//! for the guarantees G1 to G3 below. Each checker reads the oracle's record, and each has a test that shows
//! that it can fail.

#[cfg(test)]
mod fixtures;
mod g1_read_your_writes;
mod g2_stale_voter_stops;
mod g3_time_recovers;
mod i10_nothing_is_deleted_on_absence;
mod i1_acked_is_durable;
mod i2_ordered_survives_a_datacenter;
mod i3_one_order;
mod i4_acked_is_eventually_ordered;
mod i5_nothing_hides_behind_a_position;
mod i6_once_per_producer_sequence;
mod i7_push_is_local;
mod i8_producer_order;
mod i8b_real_time;
mod i9_honest_errors;

use std::fmt;

use trunkline_types::invariants::{self, Invariant};

use crate::oracle::RunRecord;

/// A violation of an invariant or guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant that was violated.
    pub invariant: Invariant,
    /// A human-readable description of the evidence.
    pub description: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.description)
    }
}

/// The result of a checker: one sentence per violation.
type Findings = Vec<String>;
type Check = fn(&RunRecord) -> Findings;

const READ_YOUR_WRITES: Invariant = Invariant {
    id: "G1",
    name: "metadata is read-your-writes",
    description: "After DeleteTopic returns, no later call acts on the deleted topic.",
};
const STALE_VOTER_STOPS: Invariant = Invariant {
    id: "G2",
    name: "a stale voter stops",
    description: "A voter on a copied directory votes again if and only if the copy is current.",
};
const TIME_RECOVERS: Invariant = Invariant {
    id: "G3",
    name: "time recovers",
    description: "When the clocks are correct again, a read by time is exact.",
};
/// Checked by [`crate::slow_clients`], because the budgets are part of the real transport.
pub(crate) const SLOW_CLIENTS_ARE_BOUNDED: Invariant = Invariant {
    id: "G4",
    name: "slow clients are bounded",
    description: "Clients that do not read hold at most the response budget, and do not starve other clients.",
};

const CHECKS: [(Invariant, Check); 14] = [
    (invariants::ACKED_IS_DURABLE, i1_acked_is_durable::check),
    (invariants::ORDERED_SURVIVES_A_DATACENTER, i2_ordered_survives_a_datacenter::check),
    (invariants::ONE_ORDER, i3_one_order::check),
    (invariants::ACKED_IS_ORDERED, i4_acked_is_eventually_ordered::check),
    (invariants::NOTHING_HIDES, i5_nothing_hides_behind_a_position::check),
    (invariants::ONCE_PER_SEQUENCE, i6_once_per_producer_sequence::check),
    (invariants::PUSH_IS_LOCAL, i7_push_is_local::check),
    (invariants::PRODUCER_ORDER, i8_producer_order::check),
    (invariants::REAL_TIME, i8b_real_time::check),
    (invariants::HONEST_ERRORS, i9_honest_errors::check),
    (invariants::NO_DELETION_ON_ABSENCE, i10_nothing_is_deleted_on_absence::check),
    (READ_YOUR_WRITES, g1_read_your_writes::check),
    (STALE_VOTER_STOPS, g2_stale_voter_stops::check),
    (TIME_RECOVERS, g3_time_recovers::check),
];

/// Runs all checkers on `record` and returns the violations.
pub fn all(record: &RunRecord) -> Vec<Violation> {
    let found = CHECKS.iter().flat_map(|(invariant, check)| {
        check(record).into_iter().map(|description| Violation { invariant: *invariant, description })
    });
    found.collect()
}

/// Returns whether `finding` is the text of a [`Violation`], and not a panic or a logged error.
pub fn is_violation(finding: &str) -> bool {
    let mut checked = CHECKS.iter().map(|(invariant, _)| invariant).chain([&SLOW_CLIENTS_ARE_BOUNDED]);
    checked.any(|invariant| finding.starts_with(&invariant.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_invariant_has_a_check() {
        let checked: Vec<&str> = CHECKS.iter().map(|(invariant, _)| invariant.id).collect();
        let expected: Vec<&str> = invariants::ALL.iter().map(|invariant| invariant.id).collect();
        assert_eq!(checked[..expected.len()], expected);
    }
}
