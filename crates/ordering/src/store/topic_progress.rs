//! Selects the topics for a store's once-per-second progress report, which the leader uses for retention.
//! Each report has the changed topics, and some unchanged ones in rotation in case a report was lost.

use std::collections::BTreeSet;

use trunkline_types::limits::{PROGRESS_TOPICS_MAX, PROGRESS_TOPICS_REPEATED};
use trunkline_types::{MessageId, TopicId};

use super::catalog::Catalog;
use super::topic::TopicIndex;
use crate::group::TopicProgress;

/// Selects the topics for the summary that a store sends to a Raft leader once per second. For each, the summary states
/// how far the store can read it, which the leader needs in order to expire messages.
///
/// A summary lists topics that have changed. It also repeats a few other topics, which take turns, so that the leader
/// eventually learns the state of every topic even if a summary is lost.
#[derive(Clone, Debug)]
pub struct TopicProgressReporter {
    group: u16,
    changed: BTreeSet<TopicId>,
    next: TopicId,
}

impl TopicProgressReporter {
    /// Creates the selector of the topics that a store reports once per second to the Raft group with the number
    /// `group`.
    pub fn new(group: u16) -> Self {
        Self { group, changed: BTreeSet::new(), next: TopicId(0) }
    }

    /// Marks all of the group's topics as changed, so that they are reported again. Call it when the group's leader
    /// has lost what this store reported before.
    pub fn restart(&mut self, catalog: &Catalog) {
        let group = self.group;
        let own = catalog
            .topics()
            .iter()
            .map(|(id, _)| id)
            .filter(|id| catalog.groups().group_of(id.bucket()) == group);
        self.changed = own.collect();
    }

    /// Marks a topic as changed, so that one of the store's next once-per-second reports to the Raft leader includes
    /// it.
    pub fn touch(&mut self, topic: TopicId) {
        self.changed.insert(topic);
    }

    /// Returns the topics for the store's next progress report to the ordering group. Deleted topics and those without
    /// readable messages are omitted.
    ///
    /// `excess` is called for each topic, and must return:
    /// - The ID below which messages can be removed because the topic is larger than its retention size.
    /// - That retention size, in bytes.
    pub fn next(
        &mut self,
        catalog: &Catalog,
        excess: impl Fn(TopicId) -> (MessageId, u64),
    ) -> Vec<(TopicId, TopicProgress)> {
        let mut topics: Vec<TopicId> =
            std::iter::from_fn(|| self.changed.pop_first()).take(PROGRESS_TOPICS_MAX).collect();
        let group = self.group;
        let others = catalog.topics().iter_from(self.next).map(|(id, _)| id);
        let repeated: Vec<TopicId> = others
            .filter(|id| catalog.groups().group_of(id.bucket()) == group)
            .take(PROGRESS_TOPICS_REPEATED)
            .collect();
        self.next = match repeated.last() {
            Some(last) if repeated.len() == PROGRESS_TOPICS_REPEATED => TopicId(last.0 + 1),
            _ => TopicId(0),
        };
        topics.extend(repeated);
        topics.sort_unstable();
        topics.dedup();
        let progress = |topic: &TopicIndex, id| {
            let (excess_below, bytes_limit) = excess(id);
            TopicProgress { readable_end: topic.watermark() + 1, excess_below, bytes_limit }
        };
        let live = |id: TopicId| {
            catalog.topic(id).filter(|topic| !topic.deleted && topic.watermark() >= MessageId::FIRST)
        };
        topics.into_iter().filter_map(|id| Some((id, progress(live(id)?, id)))).collect()
    }
}
