//! Applies a group's index that was copied from another store. A store needs a copy if the group no longer
//! retains the events that it has missed.

use std::collections::BTreeMap;

use trunkline_types::{IntervalSet, NodeId, ProducerId, TopicId};

use super::catalog::{Catalog, CatalogEffect};
use super::events::{RowWrite, StagedChange};
use super::log::LogNo;
use super::topic::TopicIndex;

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
pub struct CopiedIndex {
    /// The logs of those buckets.
    pub logs: Vec<CopiedLog>,
    /// The topics of those buckets.
    pub topics: Vec<CopiedTopic>,
    /// For each node, the counter below which its incarnations have ended.
    pub incarnations_ended: Vec<(NodeId, u32)>,
    /// The events up to this Raft index are durable in every datacenter.
    pub durable_everywhere: u64,
    /// The copy reflects the events up to and including this Raft index.
    pub event_index: u64,
    /// The sequence numbers that have message IDs, for each topic and producer.
    pub producers: BTreeMap<(TopicId, ProducerId), IntervalSet>,
}

impl Catalog {
    /// Stages a copy of some of a group's buckets, and appends the rows to write and the changes to publish.
    /// Events that the copy already reflects may arrive again later and are skipped.
    pub fn stage_copy(
        &mut self,
        group: u16,
        copied: CopiedIndex,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) {
        let mut topics = Vec::new();
        for source in copied.topics {
            if !self.is_replica_of(source.topic.bucket()) {
                continue;
            }
            if source.deleted_at == 0 && !source.name.is_empty() {
                self.topic_names.insert(source.name.clone(), source.topic);
            } else if self.topic_names.get(&source.name) == Some(&source.topic) {
                self.topic_names.remove(&source.name);
            }
            let topic =
                self.topics.entry(source.topic).or_insert_with(|| TopicIndex::new(String::new(), Vec::new()));
            (topic.name, topic.options) = (source.name, source.options);
            (topic.deleted, topic.deleted_at) = (source.deleted_at > 0, source.deleted_at);
            topic.trim(source.trimmed);
            // The copied rows may cover records that this store has already purged, so purge again from the
            // start.
            topic.purged_below = 1;
            topic.staged_next = topic.staged_next.max(source.next);
            for producer in self.producers.forget_all(source.topic) {
                if !copied.producers.contains_key(&(source.topic, producer)) {
                    rows.push(RowWrite::ForgetProducer { topic: source.topic, producer });
                }
            }
            topic.forget_commit_time();
            topics.push((source.topic, source.next));
            rows.extend([
                RowWrite::Topic(source.topic),
                RowWrite::Watermark(source.topic),
                RowWrite::Trim(source.topic),
            ]);
            self.purged_topics.remove(&source.topic);
            self.group_mut(group).pending_purges.insert(source.topic, copied.event_index);
        }
        for ((topic, producer), sequences) in copied.producers {
            self.producers.recover(topic, producer, sequences);
            rows.push(RowWrite::Producer { topic, producer });
        }
        self.stage_durable_everywhere(group, copied.event_index, copied.durable_everywhere, rows);
        let mut logs = Vec::new();
        for source in copied.logs {
            let Some(log) = self.find_mut(source.log) else { continue };
            log.staged_end = log.staged_end.max(source.ordered);
            let before = std::mem::replace(&mut log.number, source.number);
            if let Some(number) = source.number {
                self.group_mut(group).numbers.insert(number, Some(source.log));
                rows.extend([
                    RowWrite::Log(source.log),
                    RowWrite::LogNumber { group, number, log: Some(source.log) },
                ]);
            } else {
                if let Some(number) = before {
                    self.group_mut(group).numbers.remove(&number);
                    rows.push(RowWrite::RemoveLogNumber { group, number });
                }
                self.close_log(source.log, source.ordered, rows);
            }
            self.log_registered(source.log);
            logs.push((source.log, source.ordered));
        }
        for (node, counter) in copied.incarnations_ended {
            self.stage_ended_incarnations(group, node, counter, rows);
        }
        changes.push(StagedChange::Copied { logs, topics });
    }

    /// Finishes the copy after all of the group's buckets have been staged. Each bucket's copy must reflect
    /// at least the events up to `index`.
    pub fn end_copy(
        &mut self,
        group: u16,
        index: u64,
        rows: &mut Vec<RowWrite>,
        changes: &mut Vec<StagedChange>,
    ) {
        rows.push(RowWrite::Copying { group, upto: None });
        self.stage_index(group, index, rows, changes);
    }

    pub(super) fn publish_copy(
        &mut self,
        logs: &[(LogNo, u64)],
        topics: &[(TopicId, u64)],
        effects: &mut Vec<CatalogEffect>,
    ) {
        // Records that the source has deleted may still exist or arrive here. They are purged like discarded
        // records.
        let group = logs.iter().find_map(|(no, _)| Some(self.group_of(self.get(*no)?.log_id.bucket)));
        effects.extend(group.map(CatalogEffect::PurgeDiscarded));
        for &(no, ordered) in logs {
            self.ordered_up_to(no, ordered, effects);
        }
        for &(id, next) in topics {
            if let Some(topic) = self.topics.get_mut(&id) {
                topic.skip_to(next);
                self.advance(id, effects);
            }
        }
    }
}
