//! Snapshots of a group's state: a format version byte followed by postcard data. Two states are equal
//! exactly if their snapshots are.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use trunkline_types::limits::{PEER_NUMBER_MAX, PRODUCER_SEQUENCE_MAX};
use trunkline_types::releases::Releases;
use trunkline_types::{
    Bucket, DatacenterName, IntervalSet, Lane, LogId, MessageId, NodeId, ProducerSeq, Sequence, TopicId,
};

use super::commit_time::EntryTime;
use super::encoding::log_id;
use super::event::OrderEvent;
use super::history::DiscardTracker;
use super::logs::{LogDependency, LogTable, OpenLog};
use super::producers::TopicProducers;
use super::replicas::GroupLayout;
use super::report::Run;
use super::topics::{CompactionState, Topic};
use super::transactions::TransactionTable;
use crate::closed_logs::ClosedLogs;

/// The format version, which is the first byte of every snapshot.
const FORMAT: u8 = 12;
/// The format of a group that has taken part in a transaction. Its [`TransactionTable`] follows the other data.
const FORMAT_WITH_TRANSACTIONS: u8 = FORMAT | 0x40;

/// The reason why a Raft snapshot cannot be restored as a [`GroupState`](super::GroupState).
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidSnapshot {
    /// The snapshot has this unsupported format version.
    #[error(
        "the snapshot has format {0}, but this version supports only formats {FORMAT} and {FORMAT_WITH_TRANSACTIONS}"
    )]
    Format(u8),
    /// The bytes are corrupt. The field holds the decoder's error.
    #[error("malformed snapshot: {0}")]
    Malformed(String),
    /// The snapshot belongs to another Raft group. The first field is the snapshot's layout, and the second is this
    /// group's.
    #[error("the snapshot is for {0:?}, but this group is {1:?}")]
    OtherGroup(GroupLayout, GroupLayout),
}

/// The stored form of a group's state. The order of the fields, here and in the nested types, is the format.
#[derive(Serialize, Deserialize)]
pub(super) struct Snapshot<'a> {
    pub(super) layout: GroupLayout,
    pub(super) applied: u64,
    pub(super) time: EntryTime,
    pub(super) topic_counter: u64,
    pub(super) topics: Vec<Topic>,
    pub(super) logs: StoredLogs,
    pub(super) history_from: u64,
    /// (Raft index, commit time, events)
    pub(super) history: Vec<(u64, u64, Vec<OrderEvent>)>,
    pub(super) producers: Vec<(TopicId, Cow<'a, TopicProducers>)>,
    pub(super) discards: DiscardTracker,
    /// (map version, Raft index)
    pub(super) cutover: (u64, u64),
    pub(super) preferred: Option<DatacenterName>,
    #[serde(skip)]
    pub(super) transactions: Cow<'a, TransactionTable>,
}

impl Snapshot<'_> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let encoded = if self.transactions.is_unused() {
            postcard::to_extend(self, vec![FORMAT])
        } else {
            postcard::to_extend(&(self, &self.transactions), vec![FORMAT_WITH_TRANSACTIONS])
        };
        encoded.expect("writing to memory cannot fail")
    }

    /// Decodes and validates a snapshot of the group with this layout.
    pub(super) fn decode(layout: GroupLayout, bytes: &[u8]) -> Result<Self, InvalidSnapshot> {
        let malformed = |error: postcard::Error| InvalidSnapshot::Malformed(error.to_string());
        let snapshot: Self = match bytes.split_first() {
            Some((&FORMAT, stored)) => postcard::from_bytes(stored).map_err(malformed)?,
            Some((&FORMAT_WITH_TRANSACTIONS, stored)) => {
                let (snapshot, table): (Self, TransactionTable) =
                    postcard::from_bytes(stored).map_err(malformed)?;
                Self { transactions: Cow::Owned(table), ..snapshot }
            }
            Some((&format, _)) => return Err(InvalidSnapshot::Format(format)),
            None => return Err(InvalidSnapshot::Malformed("empty".to_owned())),
        };
        if snapshot.layout != layout {
            return Err(InvalidSnapshot::OtherGroup(snapshot.layout, layout));
        }
        match snapshot.field_out_of_range() {
            Some(field) => Err(InvalidSnapshot::Malformed(format!("{field} is out of range"))),
            None => Ok(snapshot),
        }
    }

    /// Returns the name of a field whose value would make a later entry overflow a counter or reuse a number.
    fn field_out_of_range(&self) -> Option<&'static str> {
        let StoredLogs { last_number, open, .. } = &self.logs;
        let mut producer_seq = open.iter().filter_map(|log| log.last?.1);
        let mut releases = self.topics.iter().filter_map(|topic| topic.releases.as_deref());
        let highest_counter = |of: &Releases| of.round.max(of.copied).max(of.cancelled_count);
        let mut compactions = self.topics.iter().filter_map(|topic| topic.compaction.as_deref());
        let checks = [
            ("compaction", compactions.all(CompactionState::is_in_range)),
            ("releases", releases.all(|releases| highest_counter(releases) <= PEER_NUMBER_MAX)),
            ("history.index", self.history.iter().all(|(index, ..)| *index <= PEER_NUMBER_MAX)),
            ("logs.number", open.iter().all(|log| log.number <= *last_number)),
            ("logs.last", producer_seq.all(|last| last.sequence <= PRODUCER_SEQUENCE_MAX)),
        ];
        checks.into_iter().find(|(_, holds)| !holds).map(|(field, _)| field)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredLogs {
    last_number: u32,
    open: Vec<StoredLog>,
    /// By (bucket, node, lane). The sets hold `incarnation counter << 32 | ordinal`.
    closed: Vec<((u16, u64, u8), IntervalSet)>,
    /// (node, counter below which its incarnations have ended, Raft index)
    ended: Vec<(u64, u32, u64)>,
}

#[derive(Serialize, Deserialize)]
struct StoredLog {
    number: u32,
    #[serde(with = "log_id")]
    log_id: LogId,
    ordered: Sequence,
    dependency: LogDependency,
    declared_end: Option<(Sequence, u64)>,
    last: Option<(TopicId, Option<ProducerSeq>, MessageId)>,
}

impl From<&LogTable> for StoredLogs {
    fn from(table: &LogTable) -> Self {
        let closed = table.closed().intervals();
        let ended = table.ended_incarnations().map(|(node, (counter, index))| (node.0, counter, index));
        Self {
            last_number: table.last_number(),
            open: table.iter().map(|(number, log)| store_log(number, log)).collect(),
            closed: closed
                .map(|((bucket, node, lane), set)| ((bucket.0, node.0, lane.0), set.clone()))
                .collect(),
            ended: ended.collect(),
        }
    }
}

impl From<StoredLogs> for LogTable {
    fn from(stored: StoredLogs) -> Self {
        let open = stored.open.into_iter().map(restore_log).collect();
        let typed = |((bucket, node, lane), set)| ((Bucket(bucket), NodeId(node), Lane(lane)), set);
        let closed = ClosedLogs::from_intervals(stored.closed.into_iter().map(typed).collect());
        let ended = stored.ended.into_iter().map(|(node, counter, index)| (NodeId(node), (counter, index)));
        Self::from_parts(stored.last_number, open, closed, ended.collect())
    }
}

fn store_log(number: u32, log: &OpenLog) -> StoredLog {
    StoredLog {
        number,
        log_id: log.log_id,
        ordered: log.first_unordered,
        dependency: log.dependency,
        declared_end: log.declared_end,
        last: log.last.map(|last| (last.topic, last.producer_seq, last.seen_below)),
    }
}

fn restore_log(stored: StoredLog) -> (u32, OpenLog) {
    let last = stored
        .last
        .map(|(topic, producer_seq, seen_below)| Run { seen_below, ..Run::single(topic, producer_seq) });
    let StoredLog { number, log_id, ordered, dependency, declared_end, .. } = stored;
    (number, OpenLog { log_id, first_unordered: ordered, dependency, declared_end, last })
}
