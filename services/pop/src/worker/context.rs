//! The dependencies that all workers of one server share.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_cluster::topics::TopicResolver;
use trunkline_ports::NodeContext;
use trunkline_runtime::Shutdown;

use crate::dead_letters::DeadLetterPublisher;
use crate::metrics::Metrics;
use crate::positions::PositionClient;
use crate::stores::StoreClient;
use crate::stores::memory::MemoryBudget;
use crate::worker::registry::DispatcherTable;
use crate::worker::subscription_metrics::DeliveryCountTable;

/// The clients, limits and metrics that every worker uses. Cheap to clone.
#[derive(Clone)]
pub(crate) struct WorkerContext {
    pub(crate) ctx: NodeContext,
    pub(crate) positions: Arc<PositionClient>,
    pub(crate) stores: Arc<StoreClient>,
    pub(crate) topics: Arc<TopicResolver>,
    pub(crate) dead_letters: Arc<DeadLetterPublisher>,
    pub(crate) table: Arc<DispatcherTable>,
    pub(crate) memory: Arc<MemoryBudget>,
    pub(crate) metrics: Metrics,
    pub(crate) counts: DeliveryCountTable,
    pub(crate) shutdown: Shutdown,
    /// The origin of the dispatchers' millisecond clock. It is shared so that their periodic commits coincide
    /// and can be batched.
    pub(crate) clock_origin: Instant,
    /// See `Options::idle_timeout`.
    pub(crate) idle_timeout: Duration,
}
