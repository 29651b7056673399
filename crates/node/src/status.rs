//! The status and the readiness of a node, whose service starts later than the node itself.

use std::sync::{Arc, OnceLock};

use tokio::sync::watch;
use trunkline_api::admin_v1::NodeReport;
use trunkline_cluster::Shutdown;
use trunkline_ports::{NodeContext, Resource};
use trunkline_types::ClusterMap;

/// Watches the map that group 0 has committed. The value is `None` until the first commit.
pub(crate) type MapCommitted = watch::Receiver<Option<Arc<ClusterMap>>>;

/// A shared callback that returns a current value.
pub type Getter<T> = Arc<dyn Fn() -> T + Send + Sync>;

/// The callbacks through which a node observes its service.
pub(crate) struct ServiceStatus {
    pub(crate) report: Getter<NodeReport>,
    pub(crate) ready: Getter<bool>,
    /// Set only for message-id nodes.
    pub(crate) map_committed: Option<MapCommitted>,
}

/// The source of a node's status reports.
pub(crate) struct NodeStatus {
    ctx: NodeContext,
    version: String,
    shutdown: Shutdown,
    service: OnceLock<ServiceStatus>,
}

impl NodeStatus {
    pub(crate) fn new(ctx: NodeContext, version: String, shutdown: Shutdown) -> Self {
        Self { ctx, version, shutdown, service: OnceLock::new() }
    }

    /// Records the callbacks of the service, which has just started.
    pub(crate) fn set_service(&self, service: ServiceStatus) {
        assert!(self.service.set(service).is_ok(), "a node starts one service");
    }

    pub(crate) fn is_ready(&self) -> bool {
        !self.shutdown.is_draining() && self.service.get().is_some_and(|service| (service.ready)())
    }

    /// Returns the status without the values of the metrics.
    pub(crate) fn report(&self) -> NodeReport {
        let (ctx, identity, service) = (&self.ctx, &self.ctx.identity, self.service.get());
        let service_report = service.map(|service| (service.report)()).unwrap_or_default();
        let committed = service.and_then(|service| service.map_committed.as_ref()?.borrow().clone());
        NodeReport {
            name: identity.name.clone(),
            role: identity.role.as_str().to_owned(),
            datacenter: identity.datacenter.0.clone(),
            node: identity.node.0,
            incarnation_counter: identity.incarnation.counter,
            map_version: ctx.map().version,
            feature_versions: Some(ctx.feature_versions()),
            map_committed: committed.map_or(0, |map| map.version),
            ready: self.is_ready(),
            bottleneck: ctx
                .load
                .bottleneck()
                .map_or(service_report.bottleneck.as_str(), |resource| resource.as_str())
                .to_owned(),
            throttled_by: ctx.load.throttled_by().map_or("", Resource::as_str).to_owned(),
            disk_slow: service_report.disk_slow || ctx.load.disk().is_slow(),
            version: self.version.clone(),
            ..service_report
        }
    }
}
