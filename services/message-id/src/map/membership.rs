//! Checks whether a Raft group has completed a change of its voters.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_placement::voters_by_distance;
use trunkline_ports::{CallOptions, NodeContext, Peer, TrafficClass};
use trunkline_types::{ClusterMap, GroupId};
use trunkline_wire::internal::RaftGetMembershipRequest;
use trunkline_wire::internal::raft_service::GET_MEMBERSHIP;

/// Timeout of a progress query to one node.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether any voter of `group` reports that the committed voters are those in `target`.
pub(super) async fn has_joined(ctx: &NodeContext, target: &ClusterMap, group: GroupId) -> bool {
    let voters = voters_by_distance(target, group, &ctx.identity.datacenter);
    let mut desired: Vec<u64> = voters.iter().map(|node| node.id.0).collect();
    desired.sort_unstable();
    let request = RaftGetMembershipRequest { envelope: Some(ctx.envelope()), group: group.to_u32() };
    for node in voters {
        let peer = Peer::new(node.address.as_str(), TrafficClass::Consensus);
        let options = CallOptions::until(Instant::now() + QUERY_TIMEOUT);
        let Ok(response) = ctx.network.call(&peer, GET_MEMBERSHIP, &request, options).await else {
            continue;
        };
        let mut committed = response.voters;
        committed.sort_unstable();
        if committed == desired {
            return true;
        }
    }
    false
}
