//! Implements `AdminService.Replace`: identifies the new node, submits the replacement to group 0, and waits
//! until the cluster map lists the new node.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use trunkline_placement::voters;
use trunkline_ports::{CallOptions, Peer, TrafficClass};
use trunkline_types::limits::DEADLINE_MARGIN;
use trunkline_types::{ClusterMap, GroupId, NodeId, NodeStatus};
use trunkline_wire::Status;
use trunkline_wire::internal::map_service::REPLACE_NODE;
use trunkline_wire::internal::node_service::IDENTIFY;
use trunkline_wire::internal::{
    IdentifyRequest, IdentifyResponse, ReplaceNodeRequest, ReplaceNodeResponse, ReplaceRequest,
    ReplaceResponse,
};
use trunkline_wire::retry::is_retryable_elsewhere;
use trunkline_wire::status::{self, reason};

use super::state::{AdminState, rejected};
use crate::map_voters;

/// The new node often has the address of the old one, to which calls fail at once until the connection is back.
const RECONNECT_WAIT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Replaces a node. If the deadline passes first, the response has `done` unset and the replacement
/// continues.
pub(super) async fn replace(
    state: &AdminState,
    request: &ReplaceRequest,
    deadline: Instant,
) -> Result<ReplaceResponse, Status> {
    let deadline = deadline.checked_sub(DEADLINE_MARGIN).unwrap_or(deadline);
    let map = state.map.borrow().clone();
    let address = resolve_address(&map, &request.new)?;
    let new = identify(state, &map, &address, deadline).await?;
    let old = resolve_old_node(&map, &request.old, NodeId(new.node))?;
    if old == NodeId(new.node) {
        if !map.replaced.iter().any(|replaced| replaced.by == old) {
            let remedy = "start the new node with an empty data directory";
            return Err(rejected(format!("node {old} is in the map already: {remedy}")));
        }
        // The command was repeated, and the name already refers to the new node.
        return Ok(ReplaceResponse { old: 0, new: new.node, map_version: map.version, done: true });
    }
    let replace_request = ReplaceNodeRequest {
        cluster: map.cluster.0,
        old: old.0,
        new: new.node,
        role: new.role,
        datacenter: new.datacenter,
        name: new.name,
        address,
    };
    let response = submit(state, &map, &replace_request, deadline).await?;
    let mut map_rx = state.map.clone();
    let is_member =
        |map: &std::sync::Arc<ClusterMap>| map.node_status(NodeId(new.node)) == NodeStatus::Member;
    let completed = timeout_at(deadline, map_rx.wait_for(is_member)).await;
    let (map_version, done) = match completed {
        Ok(Ok(map)) => (map.version, true),
        Ok(Err(_)) | Err(_) => (response.map_version, response.done),
    };
    Ok(ReplaceResponse { old: old.0, new: new.node, map_version, done })
}

/// Resolves the old node by ID or name. After a completed replacement, the name can resolve to the new node.
fn resolve_old_node(map: &ClusterMap, named: &str, new: NodeId) -> Result<NodeId, Status> {
    let by_id =
        NodeId::try_from(named.to_owned()).ok().filter(|id| map.node_status(*id) != NodeStatus::Unknown);
    let by_name = || map.nodes.iter().find(|node| node.name == named).map(|node| node.id);
    by_id.or_else(by_name).ok_or_else(|| {
        let names: Vec<&str> = map.nodes.iter().map(|node| node.name.as_str()).collect();
        let problem = format!("{named:?} is not in the cluster map, so {new} cannot replace it");
        status::invalid("old", format!("{problem}; the nodes are {}", names.join(", ")))
    })
}

/// Resolves `named`, which is a node name or `HOST:PORT`, to an address.
fn resolve_address(map: &ClusterMap, named: &str) -> Result<String, Status> {
    if let Some(node) = map.nodes.iter().find(|node| node.name == named) {
        return Ok(node.address.clone());
    }
    let is_port =
        named.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    let problem = "is neither HOST:PORT nor the name of a node of the map";
    if is_port { Ok(named.to_owned()) } else { Err(status::invalid("new", format!("{named:?} {problem}"))) }
}

async fn identify(
    state: &AdminState,
    map: &ClusterMap,
    address: &str,
    deadline: Instant,
) -> Result<IdentifyResponse, Status> {
    let peer = Peer::new(address, TrafficClass::Calls);
    let retry_until = deadline.min(Instant::now() + RECONNECT_WAIT);
    let identity = loop {
        match state.network.call(&peer, IDENTIFY, &IdentifyRequest {}, CallOptions::until(deadline)).await {
            Ok(identity) => break identity,
            Err(_) if Instant::now() + RETRY_INTERVAL < retry_until => sleep(RETRY_INTERVAL).await,
            Err(error) => {
                let message = format!("the new node at {address}: {}", error.message());
                return Err(status::unavailable(reason::UNREACHABLE, message));
            }
        }
    };
    if identity.cluster_name != map.name {
        let (wanted, found) = (&map.name, &identity.cluster_name);
        return Err(rejected(format!(
            "the node at {address} is configured for cluster {found:?}, not {wanted:?}"
        )));
    }
    Ok(identity)
}

/// Sends the request to the voters of group 0 in turn, skipping those that are unreachable or have a stale
/// map.
async fn submit(
    state: &AdminState,
    map: &ClusterMap,
    request: &ReplaceNodeRequest,
    deadline: Instant,
) -> Result<ReplaceNodeResponse, Status> {
    let voters = voters(map, GroupId::MAP).len();
    let per_voter_timeout =
        deadline.saturating_duration_since(Instant::now()) / u32::try_from(voters + 1).unwrap_or(1);
    let options = || CallOptions::until(Instant::now() + per_voter_timeout);
    let is_final = |error: &Status| !is_retryable_elsewhere(error);
    map_voters::call_any(&state.network, map, REPLACE_NODE, request, options, is_final).await
}
