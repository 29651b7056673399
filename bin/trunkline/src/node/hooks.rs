//! The interface through which a node observes its service, which starts later than the node itself.

use std::sync::{Arc, Mutex, OnceLock};

use futures::future::BoxFuture;
use trunkline_ports::{NodeContext, Resource};
use trunkline_runtime::Shutdown;
use trunkline_types::MutexExt as _;
use trunkline_wire::internal::GetStatusResponse;

use super::services::MapCommitted;

/// A shared callback that returns a current value.
pub(super) type Getter<T> = Arc<dyn Fn() -> T + Send + Sync>;

/// The callbacks and handles that the service provides once it has started.
#[derive(Default)]
pub(super) struct ServiceHooks {
    status: OnceLock<Getter<GetStatusResponse>>,
    ready: OnceLock<Getter<bool>>,
    drained: Mutex<Option<BoxFuture<'static, ()>>>,
    map_committed: OnceLock<MapCommitted>,
}

impl ServiceHooks {
    /// Records the map that a message-id node's group 0 has committed.
    pub(super) fn watch_committed_map(&self, map: MapCommitted) {
        let _ = self.map_committed.set(map);
    }

    /// Records the callbacks of the service, which has just started.
    pub(super) fn set(
        &self,
        status: Getter<GetStatusResponse>,
        ready: Getter<bool>,
        drained: BoxFuture<'static, ()>,
    ) {
        let _ = self.status.set(status);
        let _ = self.ready.set(ready);
        *self.drained.locked() = Some(drained);
    }

    /// Returns the future that resolves when the service has drained. Only the first call gets it.
    pub(super) fn take_drained(&self) -> Option<BoxFuture<'static, ()>> {
        self.drained.locked().take()
    }

    pub(super) fn is_ready(&self, shutdown: &Shutdown) -> bool {
        !shutdown.is_draining() && self.ready.get().is_some_and(|ready| ready())
    }

    fn map_committed(&self) -> u64 {
        let committed = self.map_committed.get().and_then(|map| map.borrow().clone());
        committed.map_or(0, |map| map.version)
    }

    pub(super) fn status(&self, ctx: &NodeContext, shutdown: &Shutdown) -> GetStatusResponse {
        let identity = &ctx.identity;
        let service_status = self.status.get().map(|status| status()).unwrap_or_default();
        GetStatusResponse {
            name: identity.name.clone(),
            role: identity.role.as_str().to_owned(),
            datacenter: identity.datacenter.0.clone(),
            node: identity.node.0,
            incarnation_counter: identity.incarnation.counter,
            map_version: ctx.map().version,
            feature_versions: Some(ctx.feature_versions()),
            map_committed: self.map_committed(),
            ready: self.is_ready(shutdown),
            bottleneck: ctx.load.bottleneck().map_or("", Resource::as_str).to_owned(),
            throttled_by: ctx.load.throttled_by().map_or("", Resource::as_str).to_owned(),
            version: format!("{} ({:.8})", env!("CARGO_PKG_VERSION"), env!("TRUNKLINE_BUILT_COMMIT")),
            ..service_status
        }
    }
}
