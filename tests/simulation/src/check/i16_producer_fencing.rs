//! I16: no request of a fenced producer succeeds, and its open transaction has no effect.

use super::Findings;
use crate::oracle::RunRecord;

pub(super) fn check(record: &RunRecord) -> Findings {
    let history = &record.transactions;
    let accepted = history.all.iter().enumerate().filter(|(_, transaction)| transaction.has_fenced_success);
    let effective = history.effective().filter(|(_, transaction)| transaction.is_fenced);
    accepted
        .map(|(index, _)| format!("a request of transaction {index} succeeded after its producer was fenced"))
        .chain(
            effective.map(|(index, _)| format!("transaction {index} of a fenced producer has taken effect")),
        )
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::with_transaction;
    use super::*;
    use crate::oracle::TransactionCommit;

    #[test]
    fn detects_a_success_or_an_effect_of_a_fenced_producer() {
        let count = |has_success, ids: &[u64]| {
            let mut record = with_transaction(TransactionCommit::Unknown, ids);
            let transaction = &mut record.transactions.all[0];
            (transaction.is_fenced, transaction.has_fenced_success) = (true, has_success);
            check(&record).len()
        };
        assert_eq!([count(false, &[]), count(true, &[]), count(false, &[1])], [0, 1, 1]);
    }
}
