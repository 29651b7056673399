//! Rebuilds the catalog from the rows on disk at startup.

use trunkline_types::{IntervalSet, LogId, NodeId, ProducerId, TopicId};

use super::{Catalog, CatalogEffect};
use crate::group::Predecessor;
use crate::store::log::{LogNo, LogState};
use crate::store::topic::TopicIndex;

/// Recovery. Call these methods for the rows on disk in the order in which they are listed, then call
/// [`Catalog::recovered`].
impl Catalog {
    /// Restores a log and returns its local number. `closed` is its final end if it is closed. All ends are
    /// exclusive.
    ///
    /// Every log must be restored, by this method or [`Catalog::recover_closed`], in the order of the local
    /// numbers, because each call assigns the next one.
    pub fn recover_log(
        &mut self,
        log_id: LogId,
        predecessor: Option<Predecessor>,
        closed: Option<u64>,
        durable: u64,
        ordered: u64,
    ) -> LogNo {
        let mut log = LogState::new(log_id, predecessor);
        log.recover(durable, ordered);
        if let Some(end) = closed {
            log.close(end);
        }
        self.add(log)
    }

    /// Restores a log that is closed and complete in this store.
    pub fn recover_closed(&mut self, log_id: &LogId) {
        self.closed.insert(log_id);
        self.take_number();
    }

    /// Restores the Raft index up to which a group's events are durable.
    pub fn recover_group(&mut self, group: u16, event_index: u64) {
        let group = self.group_mut(group);
        (group.staged_index, group.durable_index) = (event_index, event_index);
    }

    /// Restores the group's number for an open log. `log` is `None` if this store does not track the log.
    pub fn recover_number(&mut self, group: u16, number: u32, log: Option<LogNo>) {
        self.group_mut(group).numbers.insert(number, log);
        if let Some(log) = log {
            self.log_mut(log).number = Some(number);
            self.log_registered(log);
        }
    }

    /// Restores the counter below which the incarnations of `node` have ended.
    pub fn recover_ended_incarnations(&mut self, group: u16, node: NodeId, counter: u32) {
        self.group_mut(group).incarnations_ended.insert(node, counter);
        self.end_incarnations(group, node, counter);
    }

    /// Restores a topic. `deleted_at` is the event index of its deletion, if it is deleted.
    pub fn recover_topic(&mut self, id: TopicId, name: String, options: Vec<u8>, deleted_at: Option<u64>) {
        let mut topic = TopicIndex::new(name.clone(), options);
        let deleted = deleted_at.is_some();
        (topic.deleted, topic.deleted_at) = (deleted, deleted_at.unwrap_or(0));
        if !deleted && !name.is_empty() {
            self.topic_names.insert(name, id);
        }
        self.topics.insert(id, topic);
    }

    /// Restores a deleted topic that has been purged completely.
    pub fn recover_purged_topic(&mut self, id: TopicId) {
        self.purged_topics.insert(id);
    }

    /// Restores a topic's first untrimmed ID, and the ID below which its records have been deleted from disk.
    pub fn recover_trim(&mut self, id: TopicId, trimmed: u64, purged: u64) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.trim(trimmed);
            topic.purged_below = purged;
        }
    }

    /// Restores the Raft index up to which a group's events are durable in every datacenter.
    pub fn recover_durable_everywhere(&mut self, group: u16, index: u64) {
        self.group_mut(group).durable_everywhere = index;
    }

    /// Restores a topic's next message ID and its first unreadable ID.
    pub fn recover_watermark(&mut self, id: TopicId, next: u64, readable: u64) {
        let topic = self.topics.entry(id).or_insert_with(|| TopicIndex::new(String::new(), Vec::new()));
        topic.recover(next, readable);
    }

    /// Restores the sequence numbers of a producer that have message IDs.
    pub fn recover_producer(&mut self, topic: TopicId, producer: ProducerId, sequences: IntervalSet) {
        self.producers.recover(topic, producer, sequences);
    }

    /// Finishes recovery, and appends the reads and purges that the driver must start.
    pub fn recovered(&mut self, effects: &mut Vec<CatalogEffect>) {
        let topics: Vec<TopicId> = self.topics.keys().copied().collect();
        for id in topics {
            self.advance(id, effects);
            effects.extend(self.may_purge(id).then_some(CatalogEffect::Purge(id)));
        }
        effects.extend(self.groups.keys().map(|&group| CatalogEffect::PurgeDiscarded(group)));
        let open: Vec<LogNo> = self.all_open_logs().collect();
        for no in open {
            let ended = self.has_successor(&self.log(no).log_id);
            self.log_mut(no).ended |= ended;
            if self.mark_if_complete(no) {
                effects.push(CatalogEffect::Complete(no));
            }
            self.load_runs_if_needed(no, effects);
        }
    }
}
