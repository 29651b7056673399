//! G2: a voter that starts on a stale copy of its directory stops before it votes. On a current copy it rejoins
//! (`docs/operations/damaged-state.md`).

use super::Findings;
use crate::oracle::{RestoreOutcome, RunRecord, VoterRestore};

pub(super) fn check(record: &RunRecord) -> Findings {
    let finding = |VoterRestore { node, is_stale, outcome }: &VoterRestore| {
        let (copy, expected) = if *is_stale {
            ("stale", RestoreOutcome::Stopped)
        } else {
            ("current", RestoreOutcome::Rejoined)
        };
        (*outcome != expected)
            .then(|| format!("{node} started on a {copy} copy, with the outcome {outcome:?}"))
    };
    record.voter_restores.iter().filter_map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::RestoreOutcome::{Rejoined, StillQuarantined, Stopped};
    use super::*;

    #[test]
    fn each_kind_of_copy_has_one_correct_outcome() {
        let findings = |is_stale, outcome| {
            let voter_restores = vec![VoterRestore { node: "voter".to_owned(), is_stale, outcome }];
            check(&RunRecord { voter_restores, ..RunRecord::default() }).len()
        };
        assert_eq!([Stopped, Rejoined, StillQuarantined].map(|outcome| findings(true, outcome)), [0, 1, 1]);
        assert_eq!([Stopped, Rejoined, StillQuarantined].map(|outcome| findings(false, outcome)), [1, 0, 1]);
    }
}
