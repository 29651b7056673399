//! Implements `AdminService.Status` by querying all nodes concurrently.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_ports::{CallOptions, Network, Peer, TrafficClass};
use trunkline_runtime::map_sync::encode;
use trunkline_transport::WanBytes;
use trunkline_types::NodeId;
use trunkline_types::limits::DEADLINE_MARGIN;
use trunkline_wire::internal::{
    GetStatusRequest, GetStatusResponse, NodeStatus, StatusResponse, WanLinkStatus, node_service,
};

use super::pages;
use super::state::{AdminState, NodeInfo};

/// Timeout of the status request to one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the status of every node, sorted by name.
pub(super) async fn status(state: &AdminState, deadline: Instant) -> StatusResponse {
    let map = state.map.borrow().clone();
    let mut nodes: Vec<NodeInfo> = map.nodes.iter().map(NodeInfo::from).collect();
    for node in state.nodes.iter() {
        if nodes.iter().all(|listed| listed.address != node.address) {
            nodes.push(node.clone());
        }
    }
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let latest = deadline.checked_sub(DEADLINE_MARGIN).unwrap_or(deadline);
    let deadline = latest.min(Instant::now() + NODE_TIMEOUT);
    let mut nodes = join_all(nodes.into_iter().map(|node| query_node(&state.network, node, deadline))).await;
    // `trunkline dev` runs all nodes in this process, so its usage is reported once, with the first node.
    if state.wan.is_some()
        && let Some(status) = nodes.first_mut().and_then(|first| first.status.as_mut())
    {
        status.stats.extend(trunkline_runtime::metrics::values(&pages::process_metrics(None)));
    }
    let cut_off = state.wan.iter().flat_map(|wan| wan.cut_off()).map(|datacenter| datacenter.0).collect();
    let wan = state.wan.iter().flat_map(|wan| wan.bytes()).map(wan_link).collect();
    StatusResponse {
        nodes,
        map_version: map.version,
        cluster: map.cluster.to_string(),
        cut_off,
        wan,
        map: encode(&map.without_policy()).into(),
    }
}

fn wan_link(wan_link: WanBytes) -> WanLinkStatus {
    let delay_us = u64::try_from(wan_link.delay.as_micros()).unwrap_or(u64::MAX);
    WanLinkStatus { from: wan_link.from.0, to: wan_link.to.0, delay_us, bytes: wan_link.bytes }
}

/// Queries one node. An unreachable node, or a different node at its address, is reported in the `error`
/// field.
async fn query_node(network: &Network, node: NodeInfo, deadline: Instant) -> NodeStatus {
    let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
    let options = CallOptions::until(deadline);
    let response = network.call(&peer, node_service::GET_STATUS, &GetStatusRequest {}, options).await;
    let other_id = response
        .as_ref()
        .ok()
        .map(|status| status.node)
        .filter(|other_id| ![0, *other_id].contains(&node.id.0));
    let error = match (&response, other_id) {
        (Err(error), _) => error.message().to_owned(),
        (Ok(_), Some(other_id)) => {
            let name = &node.name;
            format!(
                "a new node, {}, responds at this address; run: trunkline nodes replace {name} {name}",
                NodeId(other_id)
            )
        }
        (Ok(_), None) => String::new(),
    };
    let status = response.unwrap_or_else(|_| GetStatusResponse {
        name: node.name.clone(),
        role: node.role.as_str().to_owned(),
        datacenter: node.datacenter.0,
        node: node.id.0,
        ..GetStatusResponse::default()
    });
    NodeStatus { name: node.name, address: node.address, error, status: Some(status) }
}
