//! Snapshots of a group's state: a format version byte followed by postcard data. Two states are equal
//! exactly if their snapshots are.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use trunkline_types::limits::{PEER_NUMBER_MAX, PRODUCER_SEQUENCE_MAX};
use trunkline_types::{
    Bucket, Incarnation, IntervalSet, Lane, LogId, NodeId, Ordinal, ProducerId, ProducerSeq, TopicId, hash64,
};

use super::commit_time::EntryTime;
use super::entry::Predecessor;
use super::event::OrderEvent;
use super::history::EventHistory;
use super::logs::{LogDependency, LogTable, OpenLog};
use super::producers::{LastPush, Producer, ProducerTable};
use super::retention::{AgeIndex, Retention};
use super::runs::Run;
use super::state::{GroupLayout, GroupState};
use super::topics::{Topic, TopicTable};
use super::trims::DiscardTracker;

/// The format version, which is the first byte of every snapshot.
pub const FORMAT: u8 = 4;

/// The reason why a snapshot cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidSnapshot {
    /// The snapshot has this unsupported format version.
    #[error("the snapshot has format {0}, but this version supports only format {FORMAT}")]
    Format(u8),
    /// The bytes are corrupt. The field holds the decoder's error.
    #[error("malformed snapshot: {0}")]
    Malformed(String),
    /// The snapshot's layout (first field) differs from this group's (second field).
    #[error("the snapshot is for {0:?}, but this group is {1:?}")]
    OtherGroup(GroupLayout, GroupLayout),
}

#[derive(Serialize, Deserialize)]
struct StoredState {
    layout: GroupLayout,
    applied: u64,
    time: EntryTime,
    topic_counter: u64,
    topics: Vec<StoredTopic>,
    last_number: u32,
    logs: Vec<StoredLog>,
    closed: Vec<StoredClosed>,
    /// (node, counter below which its incarnations have ended, Raft index)
    ended: Vec<(u64, u32, u64)>,
    events_from: u64,
    /// (Raft index, commit time, events)
    events: Vec<(u64, u64, Vec<OrderEvent>)>,
    /// (topic, last producer number, producers)
    producers: Vec<(TopicId, u32, Vec<StoredProducer>)>,
    discards: DiscardTracker,
    /// (store, map version)
    fences: Vec<(u64, u64)>,
}

impl StoredState {
    /// Returns the name of a field whose value would make a later entry overflow a counter or reuse a number.
    fn field_out_of_range(&self) -> Option<&'static str> {
        let mut producer_seq = self.logs.iter().filter_map(|log| log.last?.1);
        let checks = [
            ("facts.index", self.events.iter().all(|(index, ..)| *index <= PEER_NUMBER_MAX)),
            ("logs.number", self.logs.iter().all(|log| log.number <= self.last_number)),
            ("logs.last", producer_seq.all(|last| last.sequence <= PRODUCER_SEQUENCE_MAX)),
        ];
        checks.into_iter().find(|(_, holds)| !holds).map(|(field, _)| field)
    }
}

#[derive(Serialize, Deserialize)]
struct StoredTopic {
    id: TopicId,
    name: String,
    options: Vec<u8>,
    next_id: u64,
    retention: Retention,
    config_index: u64,
    earliest_id: u64,
    last_assigned_ms: u64,
    ages: AgeIndex,
}

#[derive(Serialize, Deserialize)]
struct StoredProducer {
    number: u32,
    id: ProducerId,
    /// Half-open ranges of sequence numbers.
    ranges: Vec<(u64, u64)>,
    /// The last push's (Raft index, retention time).
    last: (u64, u64),
}

#[derive(Serialize, Deserialize)]
struct StoredLog {
    number: u32,
    /// (bucket, node, incarnation counter, incarnation random, lane, ordinal)
    log_id: (u16, u64, u32, u64, u8, u32),
    ordered: u64,
    dependency: StoredDependency,
    declared_end: Option<(u64, u64)>,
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

impl GroupState {
    /// Encodes the whole state as a Raft snapshot.
    pub fn snapshot(&self) -> Vec<u8> {
        let stored = StoredState {
            layout: self.layout,
            applied: self.applied,
            time: self.time,
            topic_counter: self.topics.counter(),
            topics: self.topics.iter().map(store_topic).collect(),
            last_number: self.logs.last_number(),
            logs: self.logs.iter().map(|(number, log)| store_log(number, log)).collect(),
            closed: self.logs.closed().map(|(&key, ranges)| store_closed(key, ranges)).collect(),
            ended: self
                .logs
                .ended_incarnations()
                .map(|(node, (counter, index))| (node.0, counter, index))
                .collect(),
            events_from: self.history.first_index(),
            events: self
                .history
                .iter()
                .map(|entry| (entry.index, entry.commit_time_ms, entry.events.to_vec()))
                .collect(),
            producers: store_producers(&self.producers),
            discards: self.discards,
            fences: self.fences.iter().map(|(store, version)| (store.0, *version)).collect(),
        };
        postcard::to_extend(&stored, vec![FORMAT]).expect("writing to memory cannot fail")
    }

    /// Restores the state from the result of [`GroupState::snapshot`]. `layout` is the layout that the
    /// snapshot must have.
    ///
    /// # Errors
    /// Returns [`InvalidSnapshot`] if the snapshot is malformed, has an unsupported format or belongs to
    /// another group.
    pub fn restore(layout: GroupLayout, snapshot: &[u8]) -> Result<Self, InvalidSnapshot> {
        let stored: StoredState = match snapshot.split_first() {
            Some((&FORMAT, stored)) => {
                postcard::from_bytes(stored).map_err(|error| InvalidSnapshot::Malformed(error.to_string()))?
            }
            Some((&format, _)) => return Err(InvalidSnapshot::Format(format)),
            None => return Err(InvalidSnapshot::Malformed("empty".to_owned())),
        };
        if stored.layout != layout {
            return Err(InvalidSnapshot::OtherGroup(stored.layout, layout));
        }
        if let Some(field) = stored.field_out_of_range() {
            return Err(InvalidSnapshot::Malformed(format!("{field} is out of range")));
        }
        let topics = stored.topics.into_iter().map(restore_topic);
        let open = stored.logs.into_iter().map(restore_log).collect();
        let closed = stored.closed.into_iter().map(restore_closed).collect();
        let ended =
            stored.ended.into_iter().map(|(node, counter, index)| (NodeId(node), (counter, index))).collect();
        Ok(Self {
            layout,
            applied: stored.applied,
            time: stored.time,
            topics: TopicTable::from_parts(stored.topic_counter, topics),
            logs: LogTable::from_parts(stored.last_number, open, closed, ended),
            producers: restore_producers(stored.producers),
            history: EventHistory::from_parts(stored.events_from, stored.events),
            discards: stored.discards,
            fences: stored.fences.into_iter().map(|(store, version)| (NodeId(store), version)).collect(),
        })
    }

    /// Returns a hash of the state, which is equal on all voters that have applied the same entries. Used by
    /// tests.
    pub fn hash(&self) -> u64 {
        hash64(&self.snapshot())
    }
}

fn store_topic(topic: &Topic) -> StoredTopic {
    let Topic { id, name, options, next_id, retention, config_index, earliest_id, last_assigned_ms, ages } =
        topic.clone();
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
    Topic { id, name, options, next_id, retention, config_index, earliest_id, last_assigned_ms, ages }
}

fn store_log(number: u32, log: &OpenLog) -> StoredLog {
    let LogId { bucket, node, incarnation, lane, ordinal } = log.log_id;
    StoredLog {
        number,
        log_id: (bucket.0, node.0, incarnation.counter, incarnation.random, lane.0, ordinal.0),
        ordered: log.ordered,
        dependency: match log.dependency {
            LogDependency::Unknown => StoredDependency::Unknown,
            LogDependency::First => StoredDependency::First,
            LogDependency::After(predecessor) => StoredDependency::After(predecessor),
        },
        declared_end: log.declared_end,
        last: log.last.map(|last| (last.topic, last.producer_seq)),
    }
}

fn store_producers(producers: &ProducerTable) -> Vec<(TopicId, u32, Vec<StoredProducer>)> {
    let store = |(&number, producer): (&u32, &Producer)| StoredProducer {
        number,
        id: producer.id,
        ranges: ranges(&producer.sequences),
        last: (producer.last.index, producer.last.retention_ms),
    };
    let topics = producers.topics();
    topics
        .map(|(topic, table)| (topic, table.last_number, table.by_number.iter().map(store).collect()))
        .collect()
}

fn restore_producers(stored: Vec<(TopicId, u32, Vec<StoredProducer>)>) -> ProducerTable {
    let mut producers = ProducerTable::default();
    for (topic, last_number, stored_producers) in stored {
        let restore = |stored: StoredProducer| {
            let (index, retention_ms) = stored.last;
            let sequences = stored.ranges.into_iter().map(|(start, end)| start..end).collect();
            (stored.number, Producer { id: stored.id, sequences, last: LastPush { index, retention_ms } })
        };
        producers.restore(topic, last_number, stored_producers.into_iter().map(restore).collect());
    }
    producers
}

fn ranges(set: &IntervalSet) -> Vec<(u64, u64)> {
    set.iter().map(|range| (range.start, range.end)).collect()
}

fn restore_log(stored: StoredLog) -> (u32, OpenLog) {
    let (bucket, node, counter, random, lane, ordinal) = stored.log_id;
    let log_id = LogId {
        bucket: Bucket(bucket),
        node: NodeId(node),
        incarnation: Incarnation { counter, random },
        lane: Lane(lane),
        ordinal: Ordinal(ordinal),
    };
    let dependency = match stored.dependency {
        StoredDependency::Unknown => LogDependency::Unknown,
        StoredDependency::First => LogDependency::First,
        StoredDependency::After(predecessor) => LogDependency::After(predecessor),
    };
    let last = stored.last.map(|(topic, producer_seq)| Run::single(topic, producer_seq));
    let StoredLog { number, ordered, declared_end, .. } = stored;
    (number, OpenLog { log_id, ordered, dependency, declared_end, last })
}

fn store_closed((bucket, node, lane): (Bucket, NodeId, Lane), closed: &IntervalSet) -> StoredClosed {
    StoredClosed { key: (bucket.0, node.0, lane.0), ranges: ranges(closed) }
}

fn restore_closed(stored: StoredClosed) -> ((Bucket, NodeId, Lane), IntervalSet) {
    let (bucket, node, lane) = stored.key;
    let ranges: IntervalSet = stored.ranges.into_iter().map(|(start, end)| start..end).collect();
    ((Bucket(bucket), NodeId(node), Lane(lane)), ranges)
}

#[cfg(test)]
mod tests {
    use super::super::entry::Entry;
    use super::*;

    const LAYOUT: GroupLayout = GroupLayout { group: 0, groups: 1, buckets: 4 };

    #[test]
    fn golden_bytes() {
        let mut state = GroupState::new(LAYOUT);
        let retention = Retention { age_ms: 7, bytes: 6, until_acknowledged_ms: 0 };
        state.apply(3, &Entry::CreateTopic { name: "a".to_owned(), options: vec![8], retention });
        state.apply(4, &Entry::EndIncarnations { node: NodeId(9), counter: 2 });
        state.apply(5, &Entry::Fence { store: NodeId(7), map_version: 6 });
        let bucket = u8::try_from(hash64(b"a") % 4).unwrap();
        let expected: Vec<u8> = [
            vec![FORMAT, 0, 1, 4, 5, 0, 0, 0, 1, 1],
            vec![0x80 | bucket, 0x80, 4, 1, b'a', 1, 8, 1, 7, 6, 0, 3, 1, 0, 0],
            vec![0, 0, 0, 2, 7, 0xff, 0xff, 0xff, 0xff, 15, 5, 9, 2, 4, 0, 3],
            vec![3, 0, 1, 0, 0x80 | bucket, 0x80, 4, 1, b'a', 1, 8, 7, 6, 0, 4, 0, 1, 4, 9, 2],
            vec![5, 0, 1, 4, 7, 0xff, 0xff, 0xff, 0xff, 15, 0, 0, 0, 1, 7, 6],
        ]
        .concat();
        assert_eq!(state.snapshot(), expected);
        assert_eq!(GroupState::restore(LAYOUT, &expected), Ok(state));
    }

    #[test]
    fn restore_rejects_foreign_snapshots() {
        let mut snapshot = GroupState::new(LAYOUT).snapshot();
        let other = GroupLayout { groups: 2, ..LAYOUT };
        assert_eq!(GroupState::restore(other, &snapshot), Err(InvalidSnapshot::OtherGroup(LAYOUT, other)));
        snapshot[0] = FORMAT + 1;
        assert_eq!(GroupState::restore(LAYOUT, &snapshot), Err(InvalidSnapshot::Format(FORMAT + 1)));
        assert!(matches!(GroupState::restore(LAYOUT, &[FORMAT, 7]), Err(InvalidSnapshot::Malformed(_))));
    }

    #[test]
    fn index_that_would_overflow_is_refused() {
        let mut stored: StoredState = postcard::from_bytes(&GroupState::new(LAYOUT).snapshot()[1..]).unwrap();
        stored.events.push((u64::MAX, 0, Vec::new()));
        let restored = GroupState::restore(LAYOUT, &postcard::to_extend(&stored, vec![FORMAT]).unwrap());
        assert_eq!(restored, Err(InvalidSnapshot::Malformed("facts.index is out of range".to_owned())));
    }
}
