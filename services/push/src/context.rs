//! The components that the handlers share.

use std::sync::Arc;

use trunkline_cluster::access::{Authorizer, QuotaTracker};
use trunkline_cluster::topics::TopicResolver;
use trunkline_ports::NodeContext;
use trunkline_types::TopicId;

use crate::admission::Admission;
use crate::append::PushTime;
use crate::coordinator::Coordinators;
use crate::lanes::LaneBarriers;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::replicas::Replicas;

/// The components of a push server. Each owns its state.
#[derive(Debug)]
pub(crate) struct PushContext {
    pub(crate) node: NodeContext,
    pub(crate) options: Options,
    pub(crate) admission: Admission,
    pub(crate) authorizer: Authorizer,
    pub(crate) quotas: QuotaTracker,
    pub(crate) topics: Arc<TopicResolver>,
    pub(crate) coordinators: Coordinators,
    pub(crate) lanes: LaneBarriers,
    pub(crate) replicas: Replicas,
    pub(crate) metrics: Metrics,
}

impl PushContext {
    /// Returns the time of a push to `topic` that arrives now.
    pub(crate) fn push_time(&self, topic: TopicId) -> PushTime {
        let wall_ms = self.node.process.wall_clock_ms();
        // A push must not depend on the voters (I7).
        let commit_ms = self.topics.client().estimated_commit_time(topic).unwrap_or(wall_ms);
        PushTime { wall_ms, commit_ms }
    }
}
