//! NodeService, which every node serves from the moment it listens, regardless of its role.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout_at;
use trunkline_ports::{CallContext, NodeContext, Router};
use trunkline_types::limits::DEADLINE_MARGIN;
use trunkline_wire::Status;
use trunkline_wire::internal::{
    GetMapRequest, GetMapResponse, GetStatusRequest, GetStatusResponse, IdentifyRequest, IdentifyResponse,
    node_service,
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
    let (identify_ctx, map, bootstrap_state) = (ctx.clone(), cache.clone(), (ctx.clone(), cache.clone()));
    let cluster_name: Arc<str> = cluster_name.into();
    Router::new()
        .unary(node_service::IDENTIFY, move |_, _: IdentifyRequest| {
            let response = identify(&identify_ctx, &cluster_name);
            async move { Ok(response) }
        })
        .unary(node_service::GET_MAP, move |context, request| get_map(map.clone(), context, request))
        .unary(node_service::GET_STATUS, move |_, _: GetStatusRequest| {
            let response = status();
            async move { Ok(response) }
        })
        .unary(node_service::BOOTSTRAP, move |context, request| {
            let (ctx, cache) = bootstrap_state.clone();
            async move { bootstrap(&ctx, &cache, context, request).await }
        })
}

fn identify(ctx: &NodeContext, cluster_name: &str) -> IdentifyResponse {
    IdentifyResponse {
        node: ctx.identity.node.0,
        role: ctx.identity.role.as_str().to_owned(),
        datacenter: ctx.identity.datacenter.0.clone(),
        cluster: ctx.map().cluster.0,
        cluster_name: cluster_name.to_owned(),
        name: ctx.identity.name.clone(),
    }
}

/// Returns the cached map, after waiting up to `wait_ms` for one that is newer than the caller's.
async fn get_map(
    cache: Arc<MapCache>,
    context: CallContext,
    request: GetMapRequest,
) -> Result<GetMapResponse, Status> {
    let mut watch = cache.watch();
    let wait = Duration::from_millis(request.wait_ms.into());
    let latest = context.deadline.checked_sub(DEADLINE_MARGIN).unwrap_or(context.deadline);
    let until = latest.min(tokio::time::Instant::now() + wait);
    let newer = watch.wait_for(|map| map.version > request.known_version);
    let _ = timeout_at(until, newer).await;
    Ok(GetMapResponse { map: encode(&cache.get()).into() })
}
