//! Adds datacenters to the cluster.
//!
//! First the map lists the new datacenters, and their stores copy the data. Then their voters join the
//! groups. Finally the map counts them towards durability.

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_ports::{CallOptions, NodeContext, Peer, TrafficClass};
use trunkline_types::{ClusterMap, GroupId, Node, Role};
use trunkline_wire::internal::node_service::GET_STATUS;
use trunkline_wire::internal::{AddDatacentersRequest, AddDatacentersResponse, GetStatusRequest};

use super::group::{MapGroup, check_cluster};
use super::membership::{QUERY_TIMEOUT, has_joined};
use crate::error::{InvalidField, MapError};

/// Maximum number of records that a new store may lack and still count as caught up. Ordering waits for these
/// records once.
const LAG_RECORDS_MAX: u64 = 10_000;

/// Handles `AddDatacenters`: starts the expansion unless it has already started, and reports whether it is
/// complete.
pub(crate) async fn add(
    ctx: &NodeContext,
    group: &MapGroup,
    request: &AddDatacentersRequest,
    deadline: Instant,
) -> Result<AddDatacentersResponse, MapError> {
    let desired: ClusterMap =
        serde_json::from_slice(&request.map).map_err(|error| InvalidField::new("map", error.to_string()))?;
    let next = |map: &ClusterMap| {
        check_cluster(map, request.cluster)?;
        map.grow(&desired).map_err(|reason| MapError::NotAllowed(reason.to_string()))
    };
    let (map, started) = group.change(deadline, next).await?;
    if started {
        tracing::info!(version = map.version, "started adding datacenters");
    }
    let done = !map.is_growing() && have_copied(ctx, &map, map.grown_since().unwrap_or(0), 0).await;
    Ok(AddDatacentersResponse { map_version: map.version, done })
}

/// Returns whether the expansion can advance to its next step: the new stores have caught up, and every group
/// has the voters that `map` requires.
pub(super) async fn is_prepared(ctx: &NodeContext, map: &ClusterMap) -> bool {
    let target = map.voting_map();
    let ordering = (0..map.ordering_groups).map(GroupId::ordering);
    let positions = (0..map.position_groups).map(GroupId::position);
    let groups = [GroupId::MAP].into_iter().chain(ordering).chain(positions);
    let joined = join_all(groups.map(|group| has_joined(ctx, &target, group))).await;
    joined.into_iter().all(|joined| joined) && have_copied(ctx, map, 0, LAG_RECORDS_MAX).await
}

/// Returns whether every store of an added datacenter has caught up, as defined by [`has_copied`].
async fn have_copied(ctx: &NodeContext, map: &ClusterMap, fence_version: u64, lag_max: u64) -> bool {
    let is_added = |node: &&Node| {
        map.datacenter(&node.datacenter).is_some_and(|datacenter| datacenter.join_stage.is_some())
    };
    let stores = map.nodes_of(Role::MessageStore).filter(is_added);
    let copied = join_all(stores.map(|store| has_copied(ctx, store, fence_version, lag_max))).await;
    copied.into_iter().all(|copied| copied)
}

/// Returns whether `store` has the complete index, has seen the fence of map version `fence_version`, and
/// lacks at most `lag_max` ordered records. Returns `false` if it does not respond.
async fn has_copied(ctx: &NodeContext, store: &Node, fence_version: u64, lag_max: u64) -> bool {
    let peer = Peer::new(store.address.as_str(), TrafficClass::Calls);
    let options = CallOptions::until(Instant::now() + QUERY_TIMEOUT);
    let response = ctx.network.call(&peer, GET_STATUS, &GetStatusRequest { skip_stats: true }, options).await;
    response.ok().and_then(|status| status.store).is_some_and(|store| {
        store.indexes_missing == 0
            && store.expansion_version >= fence_version
            && store.records_missing <= lag_max
    })
}
