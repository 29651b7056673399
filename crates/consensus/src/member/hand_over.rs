//! Transfers leadership to the best-ranked ready voter when this node drains.

use std::sync::Arc;

use tokio::time::timeout;
use trunkline_types::NodeId;

use super::Member;

impl Member {
    /// Transfers leadership away, and resolves once this voter no longer leads. Returns early if no other
    /// voter is reachable.
    pub(crate) async fn hand_over(self: Arc<Self>) {
        let mut leadership = self.leadership.clone();
        while leadership.borrow().is_leader {
            let ranked = self.other_voters_ranked();
            if !ranked.iter().any(|voter| self.peers.is_up(*voter)) {
                return;
            }
            let mut wait_max = self.timing.heartbeat;
            if let Some(to) = ranked.into_iter().find(|voter| self.is_ready(*voter)) {
                tracing::debug!(group = %self.id, %to, "transferring leadership before shutdown");
                self.transfer(to);
                wait_max = 2 * self.timing.election_max;
            }
            let transferred =
                leadership.wait_for(|current| current.leader.is_some_and(|leader| leader != self.node_id));
            if matches!(timeout(wait_max, transferred).await, Ok(Ok(_) | Err(_))) {
                return;
            }
        }
    }

    /// Returns the other voters, ordered by their rank in the group.
    fn other_voters_ranked(&self) -> Vec<NodeId> {
        let map = self.ctx.map();
        let voters = self.voters();
        let ranked = trunkline_placement::voters(&map, self.id).into_iter().map(|node| node.id);
        ranked.filter(|node| *node != self.node_id && voters.contains(node)).collect()
    }
}
