//! Accessors for the restore state in a topic's options.

use trunkline_types::MessageId;

use crate::v1::{RestoredPartition, Topic, TopicOptions, TopicRestore};

impl TopicOptions {
    /// Returns whether the topic's restore is incomplete, so that clients must not use it yet.
    pub fn is_restoring(&self) -> bool {
        self.restore.is_some_and(|restore| !restore.complete)
    }

    /// Returns the ID with which the topic started. It is 1 unless the topic was restored. Restored IDs with gaps precede it,
    /// because they are in the compacted log.
    pub fn first_id(&self) -> MessageId {
        MessageId(self.restore.map_or(1, |restore| restore.gaps.map_or(restore.first_id, |gaps| gaps.below)))
    }

    /// Returns the restored IDs of each partition, in order. Omits the partitions that were not restored.
    pub fn restored_ranges(&self) -> Vec<RestoredPartition> {
        let Some(TopicRestore { first_id, last_id, gaps, .. }) = self.restore else { return Vec::new() };
        [&[RestoredPartition { first_id, last_id, gaps }][..], &self.restored_partitions[..]].concat()
    }
}

impl Topic {
    /// Returns the source and the state of the restore that created the topic, if there was one.
    pub fn restore(&self) -> Option<&TopicRestore> {
        self.options.as_ref()?.restore.as_ref()
    }

    /// Returns whether the topic's restore is incomplete, so that clients must not use it yet.
    pub fn is_restoring(&self) -> bool {
        self.options.as_ref().is_some_and(TopicOptions::is_restoring)
    }
}
