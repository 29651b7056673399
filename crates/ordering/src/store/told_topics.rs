//! Selects the topics for a store's once-per-second progress report, which the leader uses for retention.
//! Each report has the changed topics, and some unchanged ones in rotation in case a report was lost.

use std::collections::BTreeSet;

use trunkline_types::TopicId;
use trunkline_types::limits::{HELD_TOPICS_AGAIN, HELD_TOPICS_MAX};

use super::catalog::Catalog;
use super::topic::Topic;
use crate::group::HeldTopic;

/// Selects the topics to include in the progress reports for one ordering group.
#[derive(Clone, Debug)]
pub struct ToldTopics {
    group: u16,
    changed: BTreeSet<TopicId>,
    next: TopicId,
}

impl ToldTopics {
    /// Creates a reporter for the ordering group with this number.
    pub fn new(group: u16) -> Self {
        Self { group, changed: BTreeSet::new(), next: TopicId(0) }
    }

    /// Marks all of the group's topics as changed. Call it when the leader has lost the store's state.
    pub fn restart(&mut self, catalog: &Catalog) {
        let group = self.group;
        let own = catalog.topics().map(|(id, _)| id).filter(|id| catalog.group_of(id.bucket()) == group);
        self.changed = own.collect();
    }

    /// Marks a topic's progress as changed.
    pub fn touch(&mut self, topic: TopicId) {
        self.changed.insert(topic);
    }

    /// Returns the topics for the next progress report. Deleted topics and those without readable messages
    /// are omitted.
    ///
    /// `excess` returns the ID below which a topic's messages exceed its retention size, and that size in
    /// bytes.
    pub fn next(
        &mut self,
        catalog: &Catalog,
        beyond: impl Fn(TopicId) -> (u64, u64),
    ) -> Vec<(TopicId, HeldTopic)> {
        let mut of: Vec<TopicId> =
            std::iter::from_fn(|| self.changed.pop_first()).take(HELD_TOPICS_MAX).collect();
        let group = self.group;
        let others = catalog.topics_from(self.next).map(|(id, _)| id);
        let again: Vec<TopicId> =
            others.filter(|id| catalog.group_of(id.bucket()) == group).take(HELD_TOPICS_AGAIN).collect();
        self.next = match again.last() {
            Some(last) if again.len() == HELD_TOPICS_AGAIN => TopicId(last.0 + 1),
            _ => TopicId(0),
        };
        of.extend(again);
        of.sort_unstable();
        of.dedup();
        let word = |topic: &Topic, id| {
            let (beyond, bytes_limit) = beyond(id);
            HeldTopic { readable: topic.watermark() + 1, beyond, bytes_limit }
        };
        let live = |id: TopicId| catalog.topic(id).filter(|topic| !topic.deleted && topic.watermark() > 0);
        of.into_iter().filter_map(|id| Some((id, word(live(id)?, id)))).collect()
    }
}
