//! Applies a group's index that was copied from another store. A store needs a copy if the group no longer
//! retains the events that it has missed.

use std::collections::BTreeMap;

use trunkline_types::{IntervalSet, NodeId, ProducerId, TopicId};

use super::catalog::{Catalog, Effect};
use super::facts::{Row, Settled};
use super::log::LogNo;
use super::topic::Topic;

/// The source store's state of a log that was not yet closed in this store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopiedLog {
    /// The log's local number in this store.
    pub log: LogNo,
    /// The group's number for the log, or `None` if the log is closed.
    pub number: Option<u32>,
    /// The log's first unordered sequence.
    pub ordered: u64,
}

/// The source store's state of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopiedTopic {
    /// The topic's ID.
    pub topic: TopicId,
    /// The topic's name.
    pub name: String,
    /// The encoded topic options.
    pub options: Vec<u8>,
    /// The event index at which the topic was deleted, or 0 if it exists.
    pub deleted_at: u64,
    /// The topic's next message ID.
    pub next: u64,
    /// The first message ID that has not been trimmed.
    pub trimmed: u64,
}

/// The state of some buckets, copied from another store. It excludes the index rows, which the driver has
/// already written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Copied {
    /// The logs of those buckets.
    pub logs: Vec<CopiedLog>,
    /// The topics of those buckets.
    pub topics: Vec<CopiedTopic>,
    /// For each node, the counter below which its incarnations have ended.
    pub boots_ended: Vec<(NodeId, u32)>,
    /// The events up to this Raft index are durable in every datacenter.
    pub everywhere: u64,
    /// The copy reflects the events up to and including this Raft index.
    pub facts_index: u64,
    /// The sequence numbers that have message IDs, for each topic and producer.
    pub producers: BTreeMap<(TopicId, ProducerId), IntervalSet>,
}

impl Catalog {
    /// Stages a copy of some of a group's buckets, and appends the rows to write and the changes to publish.
    /// Events that the copy already reflects may arrive again later and are skipped.
    pub fn stage_copy(
        &mut self,
        group: u16,
        copied: Copied,
        rows: &mut Vec<Row>,
        settled: &mut Vec<Settled>,
    ) {
        let mut topics = Vec::new();
        for from in copied.topics {
            if !self.holds(from.topic.bucket()) {
                continue;
            }
            if from.deleted_at == 0 && !from.name.is_empty() {
                self.topic_names.insert(from.name.clone(), from.topic);
            } else if self.topic_names.get(&from.name) == Some(&from.topic) {
                self.topic_names.remove(&from.name);
            }
            let topic =
                self.topics.entry(from.topic).or_insert_with(|| Topic::new(String::new(), Vec::new()));
            (topic.name, topic.options) = (from.name, from.options);
            (topic.deleted, topic.deleted_at) = (from.deleted_at > 0, from.deleted_at);
            topic.trim(from.trimmed);
            // The copied rows may cover records that this store has already purged, so purge again from the
            // start.
            topic.purged = 1;
            topic.staged_next = topic.staged_next.max(from.next);
            for producer in self.producers.forget_all(from.topic) {
                if !copied.producers.contains_key(&(from.topic, producer)) {
                    rows.push(Row::ForgetProducer { topic: from.topic, producer });
                }
            }
            topic.forget_order_time();
            topics.push((from.topic, from.next));
            rows.extend([Row::Topic(from.topic), Row::Mark(from.topic), Row::Trim(from.topic)]);
            self.gone.remove(&from.topic);
            self.group_mut(group).trims.insert(from.topic, copied.facts_index);
        }
        for ((topic, producer), sequences) in copied.producers {
            self.producers.recover(topic, producer, sequences);
            rows.push(Row::Producer { topic, producer });
        }
        self.stage_everywhere(group, copied.facts_index, copied.everywhere, rows);
        let mut logs = Vec::new();
        for from in copied.logs {
            let Some(log) = self.find_mut(from.log) else { continue };
            log.staged = log.staged.max(from.ordered);
            let before = std::mem::replace(&mut log.number, from.number);
            if let Some(number) = from.number {
                self.group_mut(group).numbers.insert(number, Some(from.log));
                rows.extend([Row::Log(from.log), Row::Number { group, number, log: Some(from.log) }]);
            } else {
                if let Some(number) = before {
                    self.group_mut(group).numbers.remove(&number);
                    rows.push(Row::NumberClosed { group, number });
                }
                self.close_log(from.log, from.ordered, rows);
            }
            self.log_is_named(from.log);
            logs.push((from.log, from.ordered));
        }
        for (node, counter) in copied.boots_ended {
            self.end_boots_below(group, node, counter, rows);
        }
        settled.push(Settled::Copied { logs, topics });
    }

    /// Finishes the copy after all of the group's buckets have been staged. Each bucket's copy must reflect
    /// at least the events up to `index`.
    pub fn end_copy(&mut self, group: u16, index: u64, rows: &mut Vec<Row>, settled: &mut Vec<Settled>) {
        rows.push(Row::Copying { group, upto: None });
        self.stage_index(group, index, rows, settled);
    }

    pub(super) fn settle_copied(
        &mut self,
        logs: &[(LogNo, u64)],
        topics: &[(TopicId, u64)],
        effects: &mut Vec<Effect>,
    ) {
        // Records that the source has deleted may still exist or arrive here. They are purged like discarded
        // records.
        let group = logs.iter().find_map(|(no, _)| Some(self.group_of(self.get(*no)?.name.bucket)));
        effects.extend(group.map(Effect::PurgeVoids));
        for &(no, ordered) in logs {
            self.ordered_up_to(no, ordered, effects);
        }
        for &(id, next) in topics {
            if let Some(topic) = self.topics.get_mut(&id) {
                topic.jump(next);
                self.advance(id, effects);
            }
        }
    }
}
