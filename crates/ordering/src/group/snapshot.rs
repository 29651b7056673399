//! Snapshots of a group's state: a format version byte followed by postcard data. Two states are equal
//! exactly if their snapshots are.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use trunkline_types::limits::{PEER_NUMBER_MAX, PRODUCER_SEQUENCE_MAX};
use trunkline_types::releases::Releases;
use trunkline_types::{
    Bucket, DatacenterName, IntervalSet, Lane, LogId, MessageId, NodeId, ProducerId, ProducerSeq, Sequence,
    TopicId,
};

use super::commit_time::EntryTime;
use super::encoding::log_id;
use super::event::OrderEvent;
use super::history::{DiscardTracker, EventHistory};
use super::logs::{LogDependency, LogTable, OpenLog};
use super::producers::{LastPush, Producer, ProducerTable};
use super::replicas::GroupLayout;
use super::report::Run;
use super::retention::{AgeIndex, Retention};
use super::topics::{CompactionState, LastWriter, Topic, TopicTable};
use crate::closed_logs::ClosedLogs;

/// The format version, which is the first byte of every snapshot.
const FORMAT: u8 = 12;

/// The reason why a Raft snapshot cannot be restored as a [`GroupState`](super::GroupState).
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidSnapshot {
    /// The snapshot has this unsupported format version.
    #[error("the snapshot has format {0}, but this version supports only format {FORMAT}")]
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
pub(super) struct Snapshot {
    pub(super) layout: GroupLayout,
    pub(super) applied: u64,
    pub(super) time: EntryTime,
    pub(super) topics: StoredTopics,
    pub(super) logs: StoredLogs,
    pub(super) history: StoredHistory,
    pub(super) producers: StoredProducers,
    pub(super) discards: DiscardTracker,
    /// (map version, Raft index)
    pub(super) cutover: (u64, u64),
    pub(super) preferred: Option<DatacenterName>,
}

impl Snapshot {
    pub(super) fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![FORMAT]).expect("writing to memory cannot fail")
    }

    /// Decodes and validates a snapshot of the group with this layout.
    pub(super) fn decode(layout: GroupLayout, bytes: &[u8]) -> Result<Self, InvalidSnapshot> {
        let malformed = |error: postcard::Error| InvalidSnapshot::Malformed(error.to_string());
        let snapshot: Self = match bytes.split_first() {
            Some((&FORMAT, stored)) => postcard::from_bytes(stored).map_err(malformed)?,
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
        let mut releases = self.topics.topics.iter().filter_map(|topic| topic.releases.as_deref());
        let highest_counter = |of: &Releases| of.round.max(of.copied).max(of.cancelled_count);
        let mut compactions = self.topics.topics.iter().filter_map(|topic| topic.compaction.as_deref());
        let checks = [
            ("compaction", compactions.all(CompactionState::is_in_range)),
            ("releases", releases.all(|releases| highest_counter(releases) <= PEER_NUMBER_MAX)),
            ("history.index", self.history.entries.iter().all(|(index, ..)| *index <= PEER_NUMBER_MAX)),
            ("logs.number", open.iter().all(|log| log.number <= *last_number)),
            ("logs.last", producer_seq.all(|last| last.sequence <= PRODUCER_SEQUENCE_MAX)),
        ];
        checks.into_iter().find(|(_, holds)| !holds).map(|(field, _)| field)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredTopics {
    counter: u64,
    topics: Vec<StoredTopic>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredLogs {
    last_number: u32,
    open: Vec<StoredLog>,
    closed: Vec<StoredClosed>,
    /// (node, counter below which its incarnations have ended, Raft index)
    ended: Vec<(u64, u32, u64)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredHistory {
    first_index: u64,
    /// (Raft index, commit time, events)
    entries: Vec<(u64, u64, Vec<OrderEvent>)>,
}

/// (topic, last producer number, producers)
#[derive(Serialize, Deserialize)]
pub(super) struct StoredProducers(Vec<(TopicId, u32, Vec<StoredProducer>)>);

#[derive(Serialize, Deserialize)]
struct StoredTopic {
    id: TopicId,
    name: String,
    options: Vec<u8>,
    next_id: MessageId,
    retention: Retention,
    config_index: u64,
    earliest_id: MessageId,
    last_assigned_ms: u64,
    ages: AgeIndex,
    releases: Option<Box<Releases>>,
    trim_below: MessageId,
    last_writer: LastWriter,
    compaction: Option<Box<CompactionState>>,
}

#[derive(Serialize, Deserialize)]
struct StoredProducer {
    number: u32,
    id: ProducerId,
    /// Half-open ranges of producer sequence numbers.
    ranges: Vec<(u64, u64)>,
    /// The last push's (Raft index, retention time).
    last: (u64, u64),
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

#[derive(Serialize, Deserialize)]
struct StoredClosed {
    /// (bucket, node, lane)
    key: (u16, u64, u8),
    /// Half-open ranges of `incarnation counter << 32 | ordinal`.
    ranges: Vec<(u64, u64)>,
}

impl From<&TopicTable> for StoredTopics {
    fn from(table: &TopicTable) -> Self {
        Self { counter: table.counter(), topics: table.iter().map(StoredTopic::from).collect() }
    }
}

impl StoredTopics {
    pub(super) fn into_table(self, layout: GroupLayout) -> TopicTable {
        TopicTable::from_parts(layout.partitions(), self.counter, self.topics.into_iter().map(Topic::from))
    }
}

impl From<&LogTable> for StoredLogs {
    fn from(table: &LogTable) -> Self {
        let ended = table.ended_incarnations().map(|(node, (counter, index))| (node.0, counter, index));
        Self {
            last_number: table.last_number(),
            open: table.iter().map(|(number, log)| store_log(number, log)).collect(),
            closed: table.closed().intervals().map(|(key, ranges)| store_closed(key, ranges)).collect(),
            ended: ended.collect(),
        }
    }
}

impl From<StoredLogs> for LogTable {
    fn from(stored: StoredLogs) -> Self {
        let open = stored.open.into_iter().map(restore_log).collect();
        let closed = ClosedLogs::from_intervals(stored.closed.into_iter().map(restore_closed).collect());
        let ended = stored.ended.into_iter().map(|(node, counter, index)| (NodeId(node), (counter, index)));
        Self::from_parts(stored.last_number, open, closed, ended.collect())
    }
}

impl From<&EventHistory> for StoredHistory {
    fn from(history: &EventHistory) -> Self {
        let entries = history.iter().map(|entry| (entry.index, entry.commit_time_ms, entry.events.to_vec()));
        Self { first_index: history.first_index(), entries: entries.collect() }
    }
}

impl From<StoredHistory> for EventHistory {
    fn from(stored: StoredHistory) -> Self {
        Self::from_parts(stored.first_index, stored.entries)
    }
}

impl From<&ProducerTable> for StoredProducers {
    fn from(producers: &ProducerTable) -> Self {
        let store = |(&number, producer): (&u32, &Producer)| StoredProducer {
            number,
            id: producer.id,
            ranges: ranges(&producer.sequences),
            last: (producer.last.index, producer.last.retention_ms),
        };
        let topics = producers
            .topics()
            .map(|(topic, table)| (topic, table.last_number, table.by_number.iter().map(store).collect()));
        Self(topics.collect())
    }
}

impl From<StoredProducers> for ProducerTable {
    fn from(stored: StoredProducers) -> Self {
        let mut producers = Self::default();
        for (topic, last_number, stored_producers) in stored.0 {
            let restore = |stored: StoredProducer| {
                let (index, retention_ms) = stored.last;
                let sequences = stored.ranges.into_iter().map(|(start, end)| start..end).collect();
                (stored.number, Producer { id: stored.id, sequences, last: LastPush { index, retention_ms } })
            };
            producers.restore(topic, last_number, stored_producers.into_iter().map(restore).collect());
        }
        producers
    }
}

impl From<&Topic> for StoredTopic {
    fn from(topic: &Topic) -> Self {
        Self {
            id: topic.id,
            name: topic.name.to_string(),
            options: topic.options.to_vec(),
            next_id: topic.next_id,
            retention: topic.retention,
            config_index: topic.config_index,
            earliest_id: topic.earliest_id,
            last_assigned_ms: topic.last_assigned_ms,
            ages: topic.ages.clone(),
            releases: topic.releases.clone(),
            trim_below: topic.trim_below,
            last_writer: topic.last_writer,
            compaction: topic.compaction.clone(),
        }
    }
}

impl From<StoredTopic> for Topic {
    fn from(stored: StoredTopic) -> Self {
        Self {
            id: stored.id,
            name: stored.name.into(),
            options: stored.options.into(),
            next_id: stored.next_id,
            retention: stored.retention,
            config_index: stored.config_index,
            earliest_id: stored.earliest_id,
            last_assigned_ms: stored.last_assigned_ms,
            ages: stored.ages,
            releases: stored.releases,
            trim_below: stored.trim_below,
            last_writer: stored.last_writer,
            compaction: stored.compaction,
        }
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

fn ranges(set: &IntervalSet) -> Vec<(u64, u64)> {
    set.iter().map(|range| (range.start, range.end)).collect()
}

fn restore_log(stored: StoredLog) -> (u32, OpenLog) {
    let last = stored
        .last
        .map(|(topic, producer_seq, seen_below)| Run { seen_below, ..Run::single(topic, producer_seq) });
    let StoredLog { number, log_id, ordered, dependency, declared_end, .. } = stored;
    (number, OpenLog { log_id, first_unordered: ordered, dependency, declared_end, last })
}

fn store_closed((bucket, node, lane): (Bucket, NodeId, Lane), closed: &IntervalSet) -> StoredClosed {
    StoredClosed { key: (bucket.0, node.0, lane.0), ranges: ranges(closed) }
}

fn restore_closed(stored: StoredClosed) -> ((Bucket, NodeId, Lane), IntervalSet) {
    let (bucket, node, lane) = stored.key;
    let ranges: IntervalSet = stored.ranges.into_iter().map(|(start, end)| start..end).collect();
    ((Bucket(bucket), NodeId(node), Lane(lane)), ranges)
}
