//! G7: an index copy transfers the order only of records that the store has missed. I3 and I4 check that the copy
//! omits nothing.

use super::Findings;
use crate::oracle::RunRecord;

pub(super) fn check(record: &RunRecord) -> Findings {
    let wasteful = record.index_copies.iter().filter(|(_, _, repeated)| *repeated > 0);
    let findings = wasteful.map(|(at, store, repeated)| {
        format!(
            "at {} ms, {store} copied the order of {repeated} records that it already had",
            at.as_millis()
        )
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn repeated_records_are_found() {
        let findings = |repeated| {
            let index_copies = vec![(Duration::ZERO, "store".to_owned(), repeated)];
            check(&RunRecord { index_copies, ..RunRecord::default() }).len()
        };
        assert_eq!([0, 1].map(findings), [0, 1]);
    }
}
