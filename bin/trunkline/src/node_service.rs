//! NodeService, which every node serves from the moment it listens, regardless of its role.

use std::sync::Arc;

use trunkline_api::Status;
use trunkline_ports::services::NodeService;
use trunkline_ports::{NodeContext, Storage as _};
use trunkline_rpc::{Audit, CallContext, Declaration, Limits, Needs, Router};
use trunkline_runtime::map_sync::serve_poll;
use trunkline_storage::RocksStorage;
use trunkline_wire::internal::{
    AwaitPolicyRequest, AwaitPolicyResponse, BootstrapRequest, BootstrapResponse, GetMapRequest,
    GetMapResponse, GetStatusRequest, GetStatusResponse, IdentifyRequest, IdentifyResponse,
    QueryStatelessNodesRequest, QueryStatelessNodesResponse,
};

use crate::bootstrap::bootstrap;
use crate::map_cache::MapCache;
use crate::stateless_nodes::StatelessNodes;

/// Returns the node's current status.
pub(crate) type StatusGetter = Arc<dyn Fn(GetStatusRequest) -> GetStatusResponse + Send + Sync>;

pub(crate) fn router(
    ctx: &NodeContext,
    cache: &Arc<MapCache>,
    cluster_name: &str,
    storage: Option<&Arc<RocksStorage>>,
    status: StatusGetter,
    is_ready: Arc<dyn Fn() -> bool + Send + Sync>,
) -> Router {
    let cluster_name = cluster_name.to_owned();
    let (ctx, cache, stateless) = (ctx.clone(), cache.clone(), StatelessNodes::default());
    let storage = storage.cloned();
    Arc::new(NodeServer { ctx, cache, cluster_name, storage, status, is_ready, stateless }).into_router()
}

struct NodeServer {
    ctx: NodeContext,
    cache: Arc<MapCache>,
    cluster_name: String,
    storage: Option<Arc<RocksStorage>>,
    status: StatusGetter,
    is_ready: Arc<dyn Fn() -> bool + Send + Sync>,
    stateless: StatelessNodes,
}

impl NodeService for NodeServer {
    type Error = Status;

    const BOOTSTRAP: Declaration<BootstrapRequest> =
        Declaration::new(Limits::SHORT, Needs::Listener, Audit::Target(|_| "cluster map".to_owned()));

    async fn identify(&self, _: CallContext, _: IdentifyRequest) -> Result<IdentifyResponse, Status> {
        let identity = &self.ctx.identity;
        let disk = self.storage.as_ref().and_then(|storage| storage.disk_fill()).unwrap_or_default();
        Ok(IdentifyResponse {
            node: identity.node.0,
            role: identity.role.as_str().to_owned(),
            datacenter: identity.datacenter.0.clone(),
            cluster: self.ctx.map().cluster.0,
            cluster_name: self.cluster_name.clone(),
            name: identity.name.clone(),
            capacity_bytes: disk.capacity_bytes,
            used_bytes: disk.used_bytes,
            feature_versions: Some(self.ctx.feature_versions()),
        })
    }

    async fn get_map(&self, context: CallContext, request: GetMapRequest) -> Result<GetMapResponse, Status> {
        if let Some(caller) = &request.caller {
            self.stateless.record(caller, &self.ctx.map());
        }
        Ok(serve_poll(self.cache.watch(), &*self.is_ready, request, context.deadline).await)
    }

    async fn await_policy(
        &self,
        _: CallContext,
        request: AwaitPolicyRequest,
    ) -> Result<AwaitPolicyResponse, Status> {
        let mut map = self.cache.watch();
        let has_policy = map.wait_for(|map| map.policy.version >= request.version).await.is_ok();
        has_policy
            .then_some(AwaitPolicyResponse {})
            .ok_or_else(|| Status::unavailable("the node is stopping"))
    }

    async fn bootstrap(
        &self,
        context: CallContext,
        request: BootstrapRequest,
    ) -> Result<BootstrapResponse, Status> {
        bootstrap(&self.ctx, &self.cache, context, request).await
    }

    async fn query_stateless_nodes(
        &self,
        _: CallContext,
        _: QueryStatelessNodesRequest,
    ) -> Result<QueryStatelessNodesResponse, Status> {
        let map = self.ctx.map();
        Ok(QueryStatelessNodesResponse { nodes: self.stateless.query(&self.ctx.network, &map).await })
    }

    async fn get_status(
        &self,
        _: CallContext,
        request: GetStatusRequest,
    ) -> Result<GetStatusResponse, Status> {
        Ok((self.status)(request))
    }
}
