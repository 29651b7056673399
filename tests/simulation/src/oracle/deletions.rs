//! The history of the topic that is deleted and created again.

use std::time::Duration;

/// The deletions of the topic and the calls that used it, each in the order in which they returned.
#[derive(Clone, Debug, Default)]
pub struct Deletions {
    /// The successful deletions.
    pub returned: Vec<Deletion>,
    /// The successful calls that used the topic.
    pub uses: Vec<TopicUse>,
}

/// A successful `DeleteTopic`.
#[derive(Clone, Copy, Debug)]
pub struct Deletion {
    /// Index of the datacenter that served the call.
    pub datacenter: usize,
    /// The number of uses that had returned when the call began. Their topic IDs no longer exist after it.
    pub uses_before: usize,
    /// When the call returned.
    pub returned: Duration,
}

/// A successful call that revealed which topic ID it acted on.
#[derive(Clone, Copy, Debug)]
pub struct TopicUse {
    /// Name of the RPC method.
    pub method: &'static str,
    /// Index of the datacenter that served the call.
    pub datacenter: usize,
    /// The topic ID that the call acted on.
    pub topic_id: u64,
    /// The number of deletions that had returned when the call began.
    pub deletions_before: usize,
    /// When the call started.
    pub sent: Duration,
    /// When the call returned.
    pub returned: Duration,
}
