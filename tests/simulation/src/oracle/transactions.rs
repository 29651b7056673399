//! The observations of Kafka's transactional producers, and of the readers of their records and offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of records that a producer writes before it asks for a commit.
pub const TRANSACTION_RECORDS: u32 = 6;

/// The history for the checks of I14 to I16. Times are measured from the start of the run.
#[derive(Clone, Debug, Default)]
pub struct TransactionHistory {
    /// The transactions. Each commits its index as the offset of its producer's consumer group.
    pub all: Vec<Transaction>,
    /// The successful reads of those offsets with `require_stable`.
    pub offset_reads: Vec<StableOffsetRead>,
    /// The records that each reader has received, as the index of the transaction and the number within it.
    pub readers: BTreeMap<String, BTreeSet<(u32, u32)>>,
    /// The records of transactions with a lower index may be trimmed or compacted.
    pub retained_from: u32,
}

/// One transaction.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    /// The transactional ID of its producer.
    pub transactional_id: &'static str,
    /// The state of its commit.
    pub commit: TransactionCommit,
    /// When a client first knew that it had ended.
    pub ended: Option<Duration>,
    /// Whether its producer was fenced before it asked for a commit.
    pub is_fenced: bool,
    /// Whether a request that was sent after that has succeeded.
    pub has_fenced_success: bool,
    /// The message IDs under which each of its records was read.
    pub ids: BTreeMap<u32, BTreeSet<u64>>,
    /// A reader that received one of its records or its offset before the producer asked for a commit.
    pub early_reader: Option<String>,
}

/// A producer's knowledge of the commit of a [`Transaction`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TransactionCommit {
    /// The transaction is open, aborted or abandoned.
    #[default]
    NotRequested,
    /// The commit has no final response.
    Unknown,
    /// The commit has succeeded.
    Confirmed,
    /// The commit has failed with an error that clients do not retry.
    Rejected,
}

/// One OffsetFetch with `require_stable`.
#[derive(Clone, Copy, Debug)]
pub struct StableOffsetRead {
    /// The producer that commits the offset.
    pub transactional_id: &'static str,
    /// When the call began.
    pub sent: Duration,
    /// The index of the transaction whose offset it returned, if any.
    pub transaction: Option<u32>,
}

impl Transaction {
    /// Records that `reader` has received one of its records, or its offset.
    pub fn observe(&mut self, reader: &str, now: Duration) {
        self.ended.get_or_insert(now);
        if self.commit == TransactionCommit::NotRequested {
            self.early_reader = Some(reader.to_owned());
        }
    }
}

impl TransactionHistory {
    /// Returns the transactions that were confirmed, or of which a record or the offset was read, with their indexes.
    pub fn effective(&self) -> impl Iterator<Item = (u32, &Transaction)> {
        let offsets = BTreeSet::from_iter(self.offset_reads.iter().filter_map(|read| read.transaction));
        (0_u32..).zip(&self.all).filter(move |(index, one)| {
            one.commit == TransactionCommit::Confirmed || !one.ids.is_empty() || offsets.contains(index)
        })
    }

    /// Describes, for each reader, the first record of a committed transaction that it has not received yet.
    pub fn unread(&self) -> Vec<String> {
        let committed = self.effective().filter(|(index, one)| {
            *index >= self.retained_from && one.commit != TransactionCommit::NotRequested
        });
        let records = Vec::from_iter(
            committed.flat_map(|(index, _)| (0..TRANSACTION_RECORDS).map(move |number| (index, number))),
        );
        let missing = self.readers.iter().filter_map(|(reader, received)| {
            let (index, number) = records.iter().find(|record| !received.contains(*record))?;
            Some(format!("{reader} lacks record {number} of the committed transaction {index}"))
        });
        missing.collect()
    }
}
