//! The cache of topic names that a push node shares with the gateways in its process.

use std::fmt::Debug;

use trunkline_types::{TopicId, TopicName};

/// A cache of topic names. A gateway reads it in every request, for which a call would cost too much.
pub trait TopicNames: Debug + Send + Sync {
    /// Returns the name of the topic `id`, or `None` if the topic is deleted or needs a lookup. Checks no permission.
    fn cached_name(&self, id: TopicId) -> Option<TopicName>;
}
