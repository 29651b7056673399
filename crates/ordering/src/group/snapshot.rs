//! Snapshots of a group's state: a format version byte followed by postcard data. Two states are equal
//! exactly if their snapshots are.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use trunkline_types::limits::{PEER_NUMBER_MAX, PRODUCER_SEQUENCE_MAX};
use trunkline_types::releases::Releases;
use trunkline_types::{
    Bucket, IntervalSet, Lane, LogId, MessageId, NodeId, ProducerId, ProducerSeq, Sequence, TopicId,
};

use super::commit_time::EntryTime;
use super::discards::DiscardTracker;
use super::encoding::log_id;
use super::event::OrderEvent;
use super::history::EventHistory;
use super::layout::GroupLayout;
use super::logs::{LogDependency, LogTable, OpenLog};
use super::predecessor::Predecessor;
use super::producers::{LastPush, Producer, ProducerTable};
use super::retention::{AgeIndex, Retention};
use super::run::Run;
use super::topics::{Topic, TopicTable};
use crate::closed_logs::ClosedLogs;

/// The format version, which is the first byte of every snapshot.
const FORMAT: u8 = 5;
/// The format version of a group that has delay logs. Their [`Releases`] follow the data of [`FORMAT`].
const FORMAT_WITH_DELAY_LOGS: u8 = 6;

/// The reason why a Raft snapshot cannot be restored as a [`GroupState`](super::GroupState).
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidSnapshot {
    /// The snapshot has this unsupported format version.
    #[error(
        "the snapshot has format {0}, but this version supports only formats {FORMAT} and {FORMAT_WITH_DELAY_LOGS}"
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
    pub(super) fence: (u64, u64),
}

impl Snapshot {
    pub(super) fn encode(&self) -> Vec<u8> {
        let releases = &self.topics.releases;
        let encoded = if releases.is_empty() {
            postcard::to_extend(self, vec![FORMAT])
        } else {
            postcard::to_extend(&(self, releases), vec![FORMAT_WITH_DELAY_LOGS])
        };
        encoded.expect("writing to memory cannot fail")
    }

    /// Decodes and validates a snapshot of the group with this layout.
    pub(super) fn decode(layout: GroupLayout, bytes: &[u8]) -> Result<Self, InvalidSnapshot> {
        let malformed = |error: postcard::Error| InvalidSnapshot::Malformed(error.to_string());
        let snapshot: Self = match bytes.split_first() {
            Some((&FORMAT, stored)) => postcard::from_bytes(stored).map_err(malformed)?,
            Some((&FORMAT_WITH_DELAY_LOGS, stored)) => {
                let (mut snapshot, releases): (Self, _) = postcard::from_bytes(stored).map_err(malformed)?;
                snapshot.topics.releases = releases;
                snapshot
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
        let is_in_range =
            |(_, releases): &(TopicId, Releases)| releases.round.max(releases.copied) <= PEER_NUMBER_MAX;
        let checks = [
            ("releases", self.topics.releases.iter().all(is_in_range)),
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
    /// Encoded at the end of the snapshot.
    #[serde(skip)]
    releases: Vec<(TopicId, Releases)>,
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
    dependency: StoredDependency,
    declared_end: Option<(Sequence, u64)>,
    last: Option<(TopicId, Option<ProducerSeq>)>,
}

#[derive(Serialize, Deserialize)]
enum StoredDependency {
    Unknown,
    First,
    After(Predecessor),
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
        let releases = table.iter().filter_map(|log| Some((log.id, log.releases.as_deref()?.clone())));
        Self {
            counter: table.counter(),
            topics: table.iter().map(store_topic).collect(),
            releases: releases.collect(),
        }
    }
}

impl From<StoredTopics> for TopicTable {
    fn from(stored: StoredTopics) -> Self {
        let mut table = Self::from_parts(stored.counter, stored.topics.into_iter().map(restore_topic));
        for (id, releases) in stored.releases {
            if let Some(log) = table.get_mut(id) {
                log.releases = Some(Box::new(releases));
            }
        }
        table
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

fn store_topic(topic: &Topic) -> StoredTopic {
    let Topic {
        id,
        name,
        options,
        next_id,
        retention,
        config_index,
        earliest_id,
        last_assigned_ms,
        ages,
        ..
    } = topic.clone();
    let (name, options) = (name.to_string(), options.to_vec());
    StoredTopic { id, name, options, next_id, retention, config_index, earliest_id, last_assigned_ms, ages }
}

fn restore_topic(stored: StoredTopic) -> Topic {
    let StoredTopic {
        id,
        name,
        options,
        next_id,
        retention,
        config_index,
        earliest_id,
        last_assigned_ms,
        ages,
    } = stored;
    let (name, options) = (name.into(), options.into());
    Topic {
        id,
        name,
        options,
        next_id,
        retention,
        config_index,
        earliest_id,
        last_assigned_ms,
        ages,
        releases: None,
    }
}

fn store_log(number: u32, log: &OpenLog) -> StoredLog {
    StoredLog {
        number,
        log_id: log.log_id,
        ordered: log.first_unordered,
        dependency: match log.dependency {
            LogDependency::Unknown => StoredDependency::Unknown,
            LogDependency::First => StoredDependency::First,
            LogDependency::After(predecessor) => StoredDependency::After(predecessor),
        },
        declared_end: log.declared_end,
        last: log.last.map(|last| (last.topic, last.producer_seq)),
    }
}

fn ranges(set: &IntervalSet) -> Vec<(u64, u64)> {
    set.iter().map(|range| (range.start, range.end)).collect()
}

fn restore_log(stored: StoredLog) -> (u32, OpenLog) {
    let dependency = match stored.dependency {
        StoredDependency::Unknown => LogDependency::Unknown,
        StoredDependency::First => LogDependency::First,
        StoredDependency::After(predecessor) => LogDependency::After(predecessor),
    };
    let last = stored.last.map(|(topic, producer_seq)| Run::single(topic, producer_seq));
    let StoredLog { number, log_id, ordered, declared_end, .. } = stored;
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
