//! I14: a transaction that has any effect has each of its records once, and its offset.
//!
//! Missing records need a time limit, so the workload reports them, from [`crate::oracle::TransactionHistory::unread`].

use super::Findings;
use crate::oracle::RunRecord;

pub(super) fn check(record: &RunRecord) -> Findings {
    let (history, mut findings) = (&record.transactions, Vec::new());
    for (index, transaction) in history.effective() {
        if let Some((number, ids)) = transaction.ids.iter().find(|(_, ids)| ids.len() > 1) {
            findings.push(format!("record {number} of transaction {index} has the IDs {ids:?}"));
        }
        let stale = history.offset_reads.iter().find(|read| {
            read.transactional_id == transaction.transactional_id
                && transaction.ended.is_some_and(|ended| ended <= read.sent)
                && read.transaction < Some(index)
        });
        if let Some(read) = stale {
            findings.push(format!(
                "transaction {index} has taken effect, but the offset at {:?} is {:?}",
                read.sent, read.transaction
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{ms, with_transaction};
    use super::*;
    use crate::oracle::{StableOffsetRead, TRANSACTION_RECORDS, TransactionCommit};

    #[test]
    fn detects_a_duplicate() {
        let count = |ids: &[u64]| check(&with_transaction(TransactionCommit::Confirmed, ids)).len();
        assert_eq!([count(&[1]), count(&[1, 2])], [0, 1]);
    }

    #[test]
    fn detects_records_without_their_offset() {
        let count = |sent_ms, transaction| {
            let mut record = with_transaction(TransactionCommit::Unknown, &[1]);
            record.transactions.offset_reads.push(StableOffsetRead {
                transactional_id: "",
                sent: ms(sent_ms),
                transaction,
            });
            check(&record).len()
        };
        assert_eq!([count(5, None), count(20, Some(0)), count(20, None)], [0, 0, 1]);
    }

    #[test]
    fn detects_an_offset_without_all_its_records() {
        let count = |transaction, records: u32| {
            let mut history = with_transaction(TransactionCommit::Unknown, &[]).transactions;
            history.offset_reads.push(StableOffsetRead { transactional_id: "", sent: ms(20), transaction });
            history.readers.insert("a reader".to_owned(), (0..records).map(|number| (0, number)).collect());
            history.unread().len()
        };
        assert_eq!([count(None, 0), count(Some(0), TRANSACTION_RECORDS), count(Some(0), 1)], [0, 0, 1]);
    }
}
