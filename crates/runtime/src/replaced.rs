//! Stops a node that has been replaced. Other nodes reject its requests, so it has no reason to keep running.

use trunkline_ports::Host;
use trunkline_types::Standing;

/// Waits until the cluster map lists this node as replaced, and then stops the process. Every node in the map
/// runs this task.
pub async fn refuse(host: Host) {
    let mut map = host.map.clone();
    let me = host.identity.node;
    let is_replaced = |standing: Standing<'_>| matches!(standing, Standing::Replaced(_));
    let Ok(map) = map.wait_for(|map| is_replaced(map.standing(me))).await.map(|map| map.clone()) else {
        return;
    };
    if let Standing::Replaced(known) = map.standing(me) {
        let by = known.by;
        host.process.refuse(&format!(
            "node {me} was replaced by {by}, according to cluster map version {}. Its data directory is no longer \
             needed: empty or remove it",
            map.version
        ));
    }
}
