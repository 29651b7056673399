//! NodeService, which every node serves from the moment it listens, regardless of its role.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout_at;
use trunkline_ports::services::NodeService;
use trunkline_ports::{CallContext, NodeContext, Router};
use trunkline_types::limits::DEADLINE_MARGIN;
use trunkline_wire::Status;
use trunkline_wire::internal::{
    BootstrapRequest, BootstrapResponse, GetMapRequest, GetMapResponse, GetStatusRequest, GetStatusResponse,
    IdentifyRequest, IdentifyResponse,
};

use crate::bootstrap::bootstrap;
use crate::map_cache::MapCache;
use crate::map_poller::encode;

/// Returns the node's current status.
pub(crate) type StatusGetter = Arc<dyn Fn() -> GetStatusResponse + Send + Sync>;

pub(crate) fn router(
    ctx: &NodeContext,
    cache: &Arc<MapCache>,
    cluster_name: &str,
    status: StatusGetter,
) -> Router {
    let cluster_name = cluster_name.to_owned();
    Arc::new(NodeServer { ctx: ctx.clone(), cache: cache.clone(), cluster_name, status }).into_router()
}

struct NodeServer {
    ctx: NodeContext,
    cache: Arc<MapCache>,
    cluster_name: String,
    status: StatusGetter,
}

impl NodeService for NodeServer {
    type Error = Status;

    async fn identify(&self, _: CallContext, _: IdentifyRequest) -> Result<IdentifyResponse, Status> {
        let identity = &self.ctx.identity;
        Ok(IdentifyResponse {
            node: identity.node.0,
            role: identity.role.as_str().to_owned(),
            datacenter: identity.datacenter.0.clone(),
            cluster: self.ctx.map().cluster.0,
            cluster_name: self.cluster_name.clone(),
            name: identity.name.clone(),
        })
    }

    /// Returns the cached map, after waiting up to `wait_ms` for one that is newer than the caller's.
    async fn get_map(&self, context: CallContext, request: GetMapRequest) -> Result<GetMapResponse, Status> {
        let mut watch = self.cache.watch();
        let wait = Duration::from_millis(request.wait_ms.into());
        let latest = context.deadline.checked_sub(DEADLINE_MARGIN).unwrap_or(context.deadline);
        let until = latest.min(tokio::time::Instant::now() + wait);
        let newer = watch.wait_for(|map| map.version > request.known_version);
        let _ = timeout_at(until, newer).await;
        Ok(GetMapResponse { map: encode(&self.cache.get()).into() })
    }

    async fn bootstrap(
        &self,
        context: CallContext,
        request: BootstrapRequest,
    ) -> Result<BootstrapResponse, Status> {
        bootstrap(&self.ctx, &self.cache, context, request).await
    }

    async fn get_status(&self, _: CallContext, _: GetStatusRequest) -> Result<GetStatusResponse, Status> {
        Ok((self.status)())
    }
}
