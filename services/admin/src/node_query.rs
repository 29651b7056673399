//! Queries the status of one node.

use tokio::time::Instant;
use trunkline_api::admin_v1::{NodeReport, NodeStatus};
use trunkline_ports::Identity;
use trunkline_rpc::{CallOptions, Network, Peer, TrafficClass};
use trunkline_types::{ClusterMap, DatacenterName, Node, NodeId, Role};
use trunkline_wire::internal::{GetStatusRequest, node_service};

/// The name, address and role of a node, which are available without contacting it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// The human-readable name, such as `nyc-store-1`.
    pub name: String,
    /// The address of the internal listener.
    pub address: String,
    /// The service that the node runs.
    pub role: Role,
    /// The node's datacenter.
    pub datacenter: DatacenterName,
    /// 0 if unknown. Push and pop nodes generate a new ID on every start.
    pub id: NodeId,
}

impl From<&Identity> for NodeInfo {
    fn from(identity: &Identity) -> Self {
        Self {
            name: identity.name.clone(),
            address: identity.address.clone(),
            role: identity.role,
            datacenter: identity.datacenter.clone(),
            id: identity.node,
        }
    }
}

impl From<&Node> for NodeInfo {
    fn from(node: &Node) -> Self {
        Self {
            name: node.name.clone(),
            address: node.address.clone(),
            role: node.role,
            datacenter: node.datacenter.clone(),
            id: node.id,
        }
    }
}

/// Queries `node`. An unreachable node, or a different node at its address, is reported in the `error` field.
pub async fn query_node(network: &Network, node: NodeInfo, deadline: Instant) -> NodeStatus {
    let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
    let options = CallOptions::until(deadline);
    let response = network.call(&peer, node_service::GET_STATUS, &GetStatusRequest::default(), options).await;
    let error = match &response {
        Err(error) if error.message().is_empty() => error.code().description().to_owned(),
        Err(error) => error.message().to_owned(),
        Ok(status) => check_identity(status, node.id, &node.name).err().unwrap_or_default(),
    };
    let status = response.unwrap_or_else(|_| NodeReport {
        name: node.name.clone(),
        role: node.role.as_str().to_owned(),
        datacenter: node.datacenter.0,
        node: node.id.0,
        ..NodeReport::default()
    });
    NodeStatus {
        name: node.name,
        address: node.address,
        error,
        status: Some(status),
        ..NodeStatus::default()
    }
}

/// Fails with the next step if `status` is not from the node `id`, whose name is `name`. The ID 0 matches every node.
pub fn check_identity(status: &NodeReport, id: NodeId, name: &str) -> Result<(), String> {
    if [0, status.node].contains(&id.0) {
        return Ok(());
    }
    let other = NodeId(status.node);
    Err(format!(
        "a new node, {other}, responds at the address of {name}; `trunkline status` shows the next step"
    ))
}

/// Returns whether `map` lists the node `id` as a member or as retired.
pub fn is_in_map(map: &ClusterMap, id: NodeId) -> bool {
    map.member(id).is_some() || map.replaced.iter().any(|retired| retired.node == id)
}
