//! Detects that partitions were added to a worker's topic.
//!
//! The change feed notifies the worker. Each Pop also compares the feed's state of the topic with that of the last lookup,
//! which needs no call, so a missed notification or a failed lookup only delays the new partitions.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_cluster::topics::TopicResolver;
use trunkline_types::{PartitionCount, TopicId, TopicName};

use super::context::Dispatched;
use super::in_flight::InFlight;

const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for which calls wait for a lookup. It is normally answered from the cache.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// The number of a topic's partitions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownPartitions {
    pub(super) count: PartitionCount,
    /// The count reflects the topic's changes up to this Raft index.
    index: u64,
}

impl KnownPartitions {
    /// Looks the number up. Returns `None` if the topic is deleted.
    pub(crate) async fn find(
        topics: &TopicResolver,
        name: &TopicName,
        topic: TopicId,
        deadline: Instant,
    ) -> Result<Option<Self>, Status> {
        let index = last_change(topics, topic);
        Ok(topics.partition_count(name, topic, deadline).await?.map(|count| Self { count, index }))
    }
}

/// Looks up the number of partitions whenever the topic may have changed.
pub(super) struct GrowthCheck {
    /// The index of the last successful lookup.
    index: u64,
    lookup: InFlight<Option<KnownPartitions>>,
}

impl GrowthCheck {
    pub(super) fn new(known: KnownPartitions) -> Self {
        Self { index: known.index, lookup: InFlight::idle() }
    }

    /// Starts a lookup if the topic may have changed, and waits briefly for it. A slower lookup continues in the background.
    pub(super) async fn refresh(&mut self, of: &Dispatched) -> Option<PartitionCount> {
        if !self.start_if_changed(of) {
            return None;
        }
        tokio::time::timeout(WAIT_MAX, self.count(of)).await.ok()?
    }

    /// Resolves with the number of partitions, or `None` if the lookup has failed. Pending while no lookup is in flight.
    /// Cancel safe.
    pub(super) async fn count(&mut self, of: &Dispatched) -> Option<PartitionCount> {
        let known = self.lookup.finished().await?;
        self.index = known.index;
        self.start_if_changed(of);
        Some(known.count)
    }

    /// Returns whether it has started a lookup.
    fn start_if_changed(&mut self, Dispatched { context, key, topic, .. }: &Dispatched) -> bool {
        let is_due = self.lookup.is_idle() && last_change(&context.topics, key.topic) != self.index;
        if is_due {
            let (topics, name, id) = (context.topics.clone(), topic.clone(), key.topic);
            let until = Instant::now() + TIMEOUT;
            self.lookup
                .start(async move { KnownPartitions::find(&topics, &name, id, until).await.ok().flatten() });
        }
        is_due
    }
}

/// Returns the highest Raft index at which the topic may have changed, as far as the change feed has reported.
fn last_change(topics: &TopicResolver, topic: TopicId) -> u64 {
    topics.client().recent_changes(topic, |log| log.required_index(topic, ""))
}
