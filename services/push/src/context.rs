//! The components that the handlers share.

use std::sync::Arc;

use trunkline_cluster::access::{Authorizer, QuotaTracker};
use trunkline_cluster::topics::{TopicInfo, TopicResolver};
use trunkline_ports::NodeContext;
use trunkline_wire::convert::duration;
use trunkline_wire::v1::Message;

use crate::admission::Admission;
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
    /// Returns the commit time at which the TTL of a validated message ends if it is pushed to `topic` now, in Unix
    /// milliseconds. Returns 0 if it has no TTL.
    ///
    /// Without an estimate of the commit time, it uses this server's wall clock, because a push must not depend on the
    /// voters (I7).
    pub(crate) fn expire_time_ms(&self, topic: &TopicInfo, message: &Message) -> u64 {
        let Some(ttl) = message.ttl.and_then(duration::to_std).or(topic.default_ttl) else { return 0 };
        let estimate = self.topics.client().estimated_commit_time(topic.id);
        let now_ms = estimate.unwrap_or_else(|| self.node.process.wall_clock_ms());
        now_ms.saturating_add(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
    }
}
