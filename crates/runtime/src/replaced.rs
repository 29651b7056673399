//! Stops a node that has been replaced. Other nodes reject its requests, so it has no reason to keep running.

use trunkline_ports::NodeContext;
use trunkline_types::NodeStatus;

/// Waits until the cluster map lists this node as replaced, and then stops the process. Every node in the map
/// runs this task.
pub async fn stop_when_replaced(ctx: NodeContext) {
    let mut map = ctx.map.clone();
    let me = ctx.identity.node;
    let is_replaced = |status: NodeStatus<'_>| matches!(status, NodeStatus::Replaced(_));
    let Ok(map) = map.wait_for(|map| is_replaced(map.node_status(me))).await.map(|map| map.clone()) else {
        return;
    };
    if let NodeStatus::Replaced(replacement) = map.node_status(me) {
        let by = replacement.by;
        ctx.process.refuse(&format!(
            "node {me} was replaced by {by}, according to cluster map version {}. Its data directory is no longer \
             needed: empty or remove it",
            map.version
        ));
    }
}
