//! The parts that several of the jobs use.
//!
//! - `calls` validates requests, checks permissions and quotas, slows down polls under overload, and queues responses.
//! - `ownership` runs a call at the one pop server that owns its subscription or consumer group.
//! - `stores` and `positions` are the clients of the message stores and of the position groups.
//! - `partitions` and `starts` look up IDs in the partitions of a topic.

pub(crate) mod calls;
pub(crate) mod ownership;
pub(crate) mod partitions;
pub(crate) mod positions;
pub(crate) mod starts;
pub(crate) mod stores;

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_cluster::guard::ClientGuard;
use trunkline_cluster::peers::PeerSelector;
use trunkline_cluster::topics::TopicResolver;
use trunkline_ports::NodeContext;
use trunkline_runtime::Shutdown;
use trunkline_types::{TopicId, TopicName};

use crate::error::PopError;
use crate::metrics::Metrics;
use calls::access::AccessControl;
use positions::PositionClient;
use positions::offsets::OffsetClient;
use starts::StartResolver;
use stores::StoreClient;
use stores::memory::MemoryBudget;

/// The clients of the other services, the checks and the metrics of one pop server.
pub(crate) struct Shared {
    pub(crate) ctx: NodeContext,
    pub(crate) shutdown: Shutdown,
    pub(crate) peers: PeerSelector,
    pub(crate) access: Arc<AccessControl>,
    pub(crate) guard: Arc<ClientGuard>,
    pub(crate) topics: Arc<TopicResolver>,
    pub(crate) positions: Arc<PositionClient>,
    pub(crate) offsets: OffsetClient,
    pub(crate) stores: Arc<StoreClient>,
    pub(crate) starts: Arc<StartResolver>,
    pub(crate) metrics: Metrics,
    /// Counts the messages that dispatchers and streams read ahead.
    pub(crate) memory: Arc<MemoryBudget>,
}

impl Shared {
    /// Returns the ID of the topic `name`, which must exist.
    pub(crate) async fn find_topic(&self, name: &TopicName, deadline: Instant) -> Result<TopicId, PopError> {
        self.topics.find(name, deadline).await?.ok_or_else(|| PopError::NoTopic(name.clone()))
    }
}
