//! G10: once the faults have ended, a change of the placement ends too.
//!
//! - The placement then satisfies the request, unless the change was cancelled.
//! - At the moment when a change ends, its replicas have what the former replicas are about to delete.
//! - At the end of the run, every replica has every ordered message of its buckets, and every Raft group has the voters
//!   of the map. No store has rows of other buckets, or an unfinished log of a former replica.

use super::Findings;
use crate::oracle::{Changes, MissingCopies, RunRecord};

/// Maximum number of messages listed in a finding.
const EXAMPLES_MAX: usize = 5;

pub(super) fn check(record: &RunRecord) -> Findings {
    let Changes { overdue, unsatisfied, missing, leftovers } = &record.changes;
    let overdue = overdue.iter().map(|state| format!("long after the last fault, {state}"));
    let unsatisfied = unsatisfied.iter().map(|request| format!("a change has ended, but did not {request}"));
    let missing = missing.iter().map(|MissingCopies { at, place, messages }| {
        let (count, examples) = (messages.len(), &messages[..messages.len().min(EXAMPLES_MAX)]);
        format!("at {} ms, {count} messages are missing on {place}: {examples:?}", at.as_millis())
    });
    overdue.chain(unsatisfied).chain(missing).chain(leftovers.iter().cloned()).collect()
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{ms, record};
    use super::*;
    use crate::oracle::MessageNumber;

    #[test]
    fn each_observation_is_a_finding() {
        let mut record = record();
        assert_eq!(check(&record), Findings::new());
        record.changes = Changes {
            overdue: vec!["change 2 is in drain".to_owned()],
            unsatisfied: vec!["add a store".to_owned()],
            missing: vec![MissingCopies {
                at: ms(7),
                place: "a store".to_owned(),
                messages: vec![MessageNumber(1)],
            }],
            leftovers: vec!["a store has rows".to_owned()],
        };
        assert_eq!(
            check(&record),
            [
                "long after the last fault, change 2 is in drain",
                "a change has ended, but did not add a store",
                "at 7 ms, 1 messages are missing on a store: [MessageNumber(1)]",
                "a store has rows"
            ]
        );
    }
}
