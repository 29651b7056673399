//! Replaces a node, in three steps: the map announces the replacement, the groups prepare for it, and a
//! second map version gives the new node the old one's slot.
//!
//! Each ordering group's leader fences a replaced store, and each group's leader adds a new voter, without
//! further coordination. The leader of group 0 only polls whether all have done so, and then commits the next
//! map. It keeps no state of its own, so a new leader resumes from the committed map.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use trunkline_placement::{voters, voters_by_distance};
use trunkline_ports::{CallOptions, Peer, TrafficClass};
use trunkline_types::{ClusterMap, GroupId, Node, NodeId, NodeStatus, Replacement, Role};
use trunkline_wire::Status;
use trunkline_wire::internal::map_service::GET_FENCES;
use trunkline_wire::internal::raft_service::GET_MEMBERSHIP;
use trunkline_wire::internal::{
    GetFencesRequest, RaftGetMembershipRequest, ReplaceNodeRequest, ReplaceNodeResponse,
};
use trunkline_wire::status;

use crate::growth;
use crate::map_group::{CommittedMap, MapGroup, check_cluster};
use crate::voter::Voter;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout of a progress query to one node.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
const PROPOSAL_DEADLINE: Duration = Duration::from_secs(5);

/// Handles `ReplaceNode`: starts the replacement unless it has already started, and reports whether it is
/// complete.
pub(crate) async fn replace(
    group: &MapGroup,
    request: &ReplaceNodeRequest,
    deadline: Instant,
) -> Result<ReplaceNodeResponse, Status> {
    let new = new_node(request)?;
    let next = |map: &ClusterMap| {
        check_cluster(map, request.cluster)?;
        let next = map.replace(NodeId(request.old), new.clone());
        next.map_err(|reason| status::failed_precondition("REFUSED", reason.to_string()))
    };
    let (map, started) = group.change(deadline, next).await?;
    if started {
        tracing::info!(old = %NodeId(request.old), new = %new.id, "started replacing a node");
    }
    let done = map.node_status(new.id) == NodeStatus::Member;
    Ok(ReplaceNodeResponse { map_version: map.version, done })
}

fn new_node(request: &ReplaceNodeRequest) -> Result<Node, Status> {
    let role: Role = request.role.parse().map_err(|reason: String| status::invalid("role", reason))?;
    for (field, text) in [("name", &request.name), ("address", &request.address)] {
        if text.is_empty() {
            return Err(status::invalid(field, "must not be empty"));
        }
    }
    if request.new == 0 {
        return Err(status::invalid("new", "must not be 0"));
    }
    Ok(Node {
        id: NodeId(request.new),
        role,
        datacenter: request.datacenter.as_str().into(),
        address: request.address.clone(),
        name: request.name.clone(),
        inherited_slot: None,
    })
}

/// Advances node replacements and datacenter additions whenever this node leads group 0. Runs until shutdown.
pub(crate) async fn drive(voter: Arc<Voter>, group: MapGroup) {
    let shutdown = voter.shutdown.clone();
    let driving = async {
        let (mut committed_map, mut leadership) = (group.committed_map.clone(), group.group.leadership());
        loop {
            let is_changing = |map: &CommittedMap| {
                map.as_ref().is_some_and(|map| map.replacing.is_some() || map.is_growing())
            };
            if committed_map.wait_for(is_changing).await.is_err() {
                return;
            }
            if leadership.wait_for(|leadership| leadership.is_leader).await.is_err() {
                return;
            }
            step(&voter, &group).await;
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = shutdown.stopped() => {}
        () = driving => {}
    }
}

/// Commits the next version of the map if the cluster is ready for it.
async fn step(voter: &Voter, group: &MapGroup) {
    let Some(map) = group.map() else { return };
    let next = match &map.replacing {
        Some(replacement) if is_prepared(voter, &map, replacement).await => map.finish_replacement(),
        None if map.is_growing() && growth::is_prepared(voter, &map).await => map.advance_growth(),
        Some(_) | None => None,
    };
    let Some(next) = next else { return };
    match group.commit(&next, Instant::now() + PROPOSAL_DEADLINE).await {
        Ok(true) => match &map.replacing {
            Some(Replacement { old, new, .. }) => {
                tracing::info!(%old, new = %new.id, version = next.version, "a node was replaced");
            }
            None if next.is_growing() => {
                tracing::info!("the new datacenters have copied all data")
            }
            None => {
                tracing::info!(version = next.version, "the new datacenters now count towards durability")
            }
        },
        Ok(false) => {}
        Err(status) => tracing::debug!(%status, "the map proposal failed or its outcome is unknown"),
    }
}

/// Returns whether all affected groups are ready for the new node to take over the slot.
async fn is_prepared(voter: &Voter, map: &ClusterMap, replacement: &Replacement) -> bool {
    let target = map.voting_map();
    let ordering = (0..map.ordering_groups).map(GroupId::ordering);
    let groups: Vec<GroupId> = match replacement.new.role {
        Role::MessageStore => {
            let fenced = ordering.map(|group| is_fenced(voter, map, group, replacement));
            return join_all(fenced).await.into_iter().all(|fenced| fenced);
        }
        Role::MessageId => ordering.chain([GroupId::MAP]).collect(),
        Role::SubscriptionPosition => (0..map.position_groups).map(GroupId::position).collect(),
        Role::Push | Role::Pop | Role::Probe => return false, // These roles are not in the map.
    };
    let new = replacement.new.id;
    let is_voter = |group: &GroupId| voters(&target, *group).iter().any(|node| node.id == new);
    let joined = groups.into_iter().filter(is_voter).map(|group| has_joined(voter, &target, group));
    join_all(joined).await.into_iter().all(|joined| joined)
}

/// Returns whether any voter of `group` has applied the fence against the replaced store.
async fn is_fenced(voter: &Voter, map: &ClusterMap, group: GroupId, replacement: &Replacement) -> bool {
    let request = GetFencesRequest { envelope: Some(voter.ctx.envelope()), group: group.to_u32() };
    for node in voters_by_distance(map, group, &voter.ctx.identity.datacenter) {
        let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
        let options = CallOptions::until(Instant::now() + QUERY_TIMEOUT);
        let Ok(response) = voter.ctx.network.call(&peer, GET_FENCES, &request, options).await else {
            continue;
        };
        let is_match = |store: u64, version| store == replacement.old.0 && version >= replacement.since;
        if response.fences.iter().any(|fence| is_match(fence.store, fence.map_version)) {
            return true;
        }
    }
    false
}

/// Returns whether any voter of `group` reports that the committed voters are those in `target`.
pub(crate) async fn has_joined(voter: &Voter, target: &ClusterMap, group: GroupId) -> bool {
    let voters = voters_by_distance(target, group, &voter.ctx.identity.datacenter);
    let mut desired: Vec<u64> = voters.iter().map(|node| node.id.0).collect();
    desired.sort_unstable();
    let request = RaftGetMembershipRequest { envelope: Some(voter.ctx.envelope()), group: group.to_u32() };
    for node in voters {
        let peer = Peer::new(node.address.as_str(), TrafficClass::Consensus);
        let options = CallOptions::until(Instant::now() + QUERY_TIMEOUT);
        let Ok(response) = voter.ctx.network.call(&peer, GET_MEMBERSHIP, &request, options).await else {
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
