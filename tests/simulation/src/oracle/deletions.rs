//! The history of the topic that is deleted and created again.

use std::time::Duration;

/// The deletions of the topic and the calls that used it, each in the order in which they returned.
#[derive(Clone, Debug, Default)]
pub struct Deletions {
    pub returned: Vec<Deletion>,
    pub uses: Vec<TopicUse>,
}

/// A successful `DeleteTopic`.
#[derive(Clone, Copy, Debug)]
pub struct Deletion {
    pub datacenter: usize,
    /// The number of uses that had returned when the call began. Their topic IDs no longer exist after it.
    pub uses_before: usize,
    pub returned: Duration,
}

/// A successful call that revealed which topic ID it acted on.
#[derive(Clone, Copy, Debug)]
pub struct TopicUse {
    pub method: &'static str,
    pub datacenter: usize,
    pub topic_id: u64,
    /// The number of deletions that had returned when the call began.
    pub deletions_before: usize,
    pub sent: Duration,
    pub returned: Duration,
}
