//! Finds the push, pop and probe nodes, which are not in the cluster map.
//!
//! Every node polls its nearest message-id node for the cluster map. A stateless node names itself in each poll, and
//! the message-id node remembers it for a while. This needs no extra traffic and no service discovery.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_ports::Identity;
use trunkline_rpc::Network;
use trunkline_types::{NodeId, Role};
use trunkline_wire::internal::{NodeStatus, StatelessNode};

use crate::node_query::{NodeInfo, query_node};

/// How long a node is remembered. It polls every 20 s, but less often while it also tries unreachable datacenters.
const RETENTION: Duration = Duration::from_secs(120);
/// This leaves half of the admin listener's timeout for the WAN.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
const NODES_MAX: usize = 256;
/// The limit for the name, datacenter and address of a node together.
const NODE_BYTES_MAX: usize = 1_024;

/// Returns the value with which a node names itself in its polls, or `None` if it is in the cluster map.
pub(crate) fn announcement(identity: &Identity) -> Option<StatelessNode> {
    (!identity.role.is_stateful()).then(|| StatelessNode {
        name: identity.name.clone(),
        role: identity.role.as_str().to_owned(),
        datacenter: identity.datacenter.0.clone(),
        address: identity.address.clone(),
    })
}

/// The stateless nodes that have polled this node recently, and the time of their last poll, by address.
#[derive(Debug, Default)]
pub(crate) struct StatelessNodes(Mutex<BTreeMap<String, (NodeInfo, Instant)>>);

impl StatelessNodes {
    /// Records a poll. Ignores a caller that is invalid or exceeds a limit, because it must still receive the map.
    pub(crate) fn record(&self, caller: &StatelessNode) {
        let StatelessNode { name, role, datacenter, address } = caller;
        let Some(role) = role.parse::<Role>().ok().filter(|role| !role.is_stateful()) else { return };
        let mut nodes = self.recent();
        let has_room = nodes.len() < NODES_MAX || nodes.contains_key(address);
        if has_room && name.len() + datacenter.len() + address.len() <= NODE_BYTES_MAX {
            let (name, datacenter) = (name.clone(), datacenter.as_str().into());
            let node = NodeInfo { name, address: address.clone(), role, datacenter, id: NodeId(0) };
            nodes.insert(address.clone(), (node, Instant::now()));
        }
    }

    /// Queries all nodes concurrently.
    pub(crate) async fn query(&self, network: &Network) -> Vec<NodeStatus> {
        let nodes: Vec<NodeInfo> = self.recent().values().map(|(node, _)| node.clone()).collect();
        let deadline = Instant::now() + QUERY_TIMEOUT;
        join_all(nodes.into_iter().map(|node| query_node(network, node, deadline))).await
    }

    fn recent(&self) -> MutexGuard<'_, BTreeMap<String, (NodeInfo, Instant)>> {
        let mut nodes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.retain(|_, (_, polled_at)| polled_at.elapsed() < RETENTION);
        nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(name: &str, role: &str, port: usize) -> StatelessNode {
        let (datacenter, address) = ("nyc".to_owned(), format!("host:{port}"));
        StatelessNode { name: name.to_owned(), role: role.to_owned(), datacenter, address }
    }

    fn names(nodes: &StatelessNodes) -> Vec<String> {
        nodes.recent().values().map(|(node, _)| node.name.clone()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn node_is_listed_while_it_polls() {
        let nodes = StatelessNodes::default();
        nodes.record(&caller("stopped", "push", 1));
        nodes.record(&caller("old name", "pop", 2));
        tokio::time::advance(RETENTION / 2).await;
        nodes.record(&caller("new name", "pop", 2));
        assert_eq!(names(&nodes), ["stopped", "new name"]);
        tokio::time::advance(RETENTION / 2).await;
        assert_eq!(names(&nodes), ["new name"]);
    }

    #[tokio::test(start_paused = true)]
    async fn list_is_bounded() {
        let nodes = StatelessNodes::default();
        nodes.record(&caller("stateful", "message-store", 1));
        nodes.record(&caller(&"x".repeat(NODE_BYTES_MAX), "push", 1));
        assert!(names(&nodes).is_empty());
        (0..2 * NODES_MAX).for_each(|port| nodes.record(&caller("push", "push", port)));
        assert_eq!(names(&nodes).len(), NODES_MAX);
    }
}
