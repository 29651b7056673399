//! The components that the handlers share.

use std::sync::Arc;

use trunkline_cluster::access::{Authorizer, QuotaTracker};
use trunkline_cluster::topics::TopicResolver;
use trunkline_ports::NodeContext;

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
