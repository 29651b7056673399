//! Transfers leadership to the best-ranked ready voter when this node drains.

use std::sync::Arc;

use tokio::time::timeout;
use trunkline_types::NodeId;

use crate::member::Member;

/// Transfers leadership away, and resolves once this voter no longer leads. Returns early if no other
/// voter is reachable.
pub(crate) async fn hand_over(member: Arc<Member>) {
    let mut leadership = member.leadership();
    while leadership.borrow().is_leader {
        let ranked = other_voters_ranked(&member);
        if !ranked.iter().any(|voter| member.peers().is_up(*voter)) {
            return;
        }
        let mut wait_max = member.timing().heartbeat;
        if let Some(to) = ranked.into_iter().find(|voter| member.is_ready(*voter)) {
            tracing::debug!(group = %member.id(), %to, "transferring leadership before shutdown");
            member.transfer(to);
            wait_max = 2 * member.timing().short_timeout;
        }
        let transferred =
            leadership.wait_for(|current| current.leader.is_some_and(|leader| leader != member.node_id()));
        if matches!(timeout(wait_max, transferred).await, Ok(Ok(_) | Err(_))) {
            return;
        }
    }
}

/// Returns the other voters, ordered by their rank in the group. Voters that are being removed come last.
fn other_voters_ranked(member: &Member) -> Vec<NodeId> {
    let map = member.ctx().map();
    let mut voters = member.voters();
    let required = trunkline_placement::required_voters(&map, member.id());
    voters.retain(|voter| *voter != member.node_id());
    voters.sort_by_key(|voter| required.iter().position(|node| node.id == *voter).unwrap_or(usize::MAX));
    voters
}
