//! Snapshots of a group's state, encoded as [`stored`] describes. Two states are equal
//! exactly if their snapshots are.

use std::borrow::Cow;

use minicbor::{Decode, Encode};
use thiserror::Error;
use trunkline_types::limits::{PEER_NUMBER_MAX, PRODUCER_SEQUENCE_MAX};
use trunkline_types::releases::Releases;
use trunkline_types::stored::{self, DecodeError, is_default};
use trunkline_types::{
    Bucket, DatacenterName, IntervalSet, Lane, LogId, MessageId, NodeId, ProducerSeq, Sequence, TopicId,
};

use super::commit_time::EntryTime;
use super::event::OrderEvent;
use super::expiry::Generations;
use super::history::DiscardTracker;
use super::logs::{LogDependency, LogTable, OpenLog};
use super::producers::TopicProducers;
use super::recovery::Recovery;
use super::replicas::GroupLayout;
use super::report::Run;
use super::topics::{CompactionState, Topic};
use super::transactions::TransactionTable;
use crate::closed_logs::ClosedLogs;

/// The reason why a Raft snapshot cannot be restored as a [`GroupState`](super::GroupState).
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidSnapshot {
    /// The bytes are corrupt, or have an unsupported format.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The snapshot belongs to another Raft group. The first field is the snapshot's layout, and the second is this
    /// group's.
    #[error("the snapshot is for {0:?}, but this group is {1:?}")]
    OtherGroup(GroupLayout, GroupLayout),
}

/// The stored form of a group's state.
#[derive(Encode, Decode)]
pub(super) struct Snapshot<'a> {
    #[n(0)]
    pub(super) layout: GroupLayout,
    #[n(1)]
    pub(super) applied: u64,
    #[n(2)]
    pub(super) time: EntryTime,
    #[n(3)]
    pub(super) topic_counter: u64,
    #[n(4)]
    pub(super) topics: Vec<Topic>,
    #[n(5)]
    pub(super) logs: StoredLogs,
    #[n(6)]
    pub(super) history_from: u64,
    /// (Raft index, commit time, events)
    #[n(7)]
    pub(super) history: Vec<(u64, u64, Vec<OrderEvent>)>,
    #[n(8)]
    pub(super) producers: Vec<(TopicId, Cow<'a, TopicProducers>)>,
    #[n(9)]
    pub(super) discards: DiscardTracker,
    /// (map version, Raft index)
    #[n(10)]
    pub(super) cutover: (u64, u64),
    #[n(11)]
    pub(super) preferred: Option<DatacenterName>,
    #[n(12)]
    pub(super) transactions: Cow<'a, TransactionTable>,
    #[cbor(n(20), skip_if = "is_default")]
    pub(super) generations: Generations,
    #[cbor(n(30), skip_if = "is_default")]
    pub(super) recovery: Recovery,
}

impl Snapshot<'_> {
    pub(super) fn encode(&self) -> Vec<u8> {
        stored::to_bytes(self)
    }

    /// Decodes and validates a snapshot of the group with this layout.
    pub(super) fn decode(layout: GroupLayout, bytes: &[u8]) -> Result<Self, InvalidSnapshot> {
        let snapshot: Self = stored::from_bytes(bytes)?;
        if snapshot.layout != layout {
            return Err(InvalidSnapshot::OtherGroup(snapshot.layout, layout));
        }
        match snapshot.field_out_of_range() {
            Some(field) => Err(DecodeError::Malformed(format!("{field} is out of range")).into()),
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
            ("archive", self.topics.iter().all(|topic| topic.archive().next_serial <= PEER_NUMBER_MAX)),
            ("releases", releases.all(|releases| highest_counter(releases) <= PEER_NUMBER_MAX)),
            ("history.index", self.history.iter().all(|(index, ..)| *index <= PEER_NUMBER_MAX)),
            ("logs.number", open.iter().all(|log| log.number <= *last_number)),
            ("logs.last", producer_seq.all(|last| last.sequence <= PRODUCER_SEQUENCE_MAX)),
        ];
        checks.into_iter().find(|(_, holds)| !holds).map(|(field, _)| field)
    }
}

#[derive(Encode, Decode)]
pub(super) struct StoredLogs {
    #[n(0)]
    last_number: u32,
    #[n(1)]
    open: Vec<StoredLog>,
    /// By (bucket, node, lane). The sets hold `incarnation counter << 32 | ordinal`.
    #[n(2)]
    closed: Vec<((u16, u64, u8), IntervalSet)>,
    /// (node, counter below which its incarnations have ended, Raft index)
    #[n(3)]
    ended: Vec<(u64, u32, u64)>,
}

#[derive(Encode, Decode)]
struct StoredLog {
    #[n(0)]
    number: u32,
    #[n(1)]
    log_id: LogId,
    #[n(2)]
    ordered: Sequence,
    #[n(3)]
    dependency: LogDependency,
    #[n(4)]
    declared_end: Option<(Sequence, u64)>,
    #[n(5)]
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
