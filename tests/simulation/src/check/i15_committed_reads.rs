//! I15: no part of a transaction is read before its producer asks for a commit, or if that commit is rejected.

use super::Findings;
use crate::oracle::{RunRecord, TransactionCommit};

pub(super) fn check(record: &RunRecord) -> Findings {
    let findings =
        record.transactions.effective().filter_map(|(index, transaction)| match &transaction.early_reader {
            Some(reader) => {
                Some(format!("{reader} received a part of the open or aborted transaction {index}"))
            }
            None => (transaction.commit == TransactionCommit::Rejected)
                .then(|| format!("transaction {index} was read, although its commit was rejected")),
        });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::with_transaction;
    use super::*;
    use crate::oracle::TransactionCommit::{Confirmed, NotRequested, Rejected, Unknown};

    #[test]
    fn detects_a_read_without_a_commit() {
        let counts = |ids: &[u64]| {
            [Confirmed, Unknown, NotRequested, Rejected]
                .map(|commit| check(&with_transaction(commit, ids)).len())
        };
        assert_eq!([counts(&[]), counts(&[1])], [[0; 4], [0, 0, 1, 1]]);
    }
}
