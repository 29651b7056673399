//! Replaces a node, in three steps: the map announces the replacement, the groups prepare for it, and a
//! second map version gives the new node the old one's slot.
//!
//! Each ordering group's leader fences a replaced store, and each group's leader adds a new voter, without
//! further coordination.

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_placement::{voters, voters_by_distance};
use trunkline_ports::{CallOptions, NodeContext, Peer, TrafficClass};
use trunkline_types::{ClusterMap, GroupId, Node, NodeId, NodeStatus, Replacement, Role};
use trunkline_wire::internal::map_service::GET_FENCES;
use trunkline_wire::internal::{GetFencesRequest, ReplaceNodeRequest, ReplaceNodeResponse};

use super::group::{MapGroup, check_cluster};
use super::membership::{QUERY_TIMEOUT, has_joined};
use crate::error::{InvalidField, MapError};

/// Handles `ReplaceNode`: starts the replacement unless it has already started, and reports whether it is
/// complete.
pub(crate) async fn replace(
    group: &MapGroup,
    request: &ReplaceNodeRequest,
    deadline: Instant,
) -> Result<ReplaceNodeResponse, MapError> {
    let new = new_node(request)?;
    let next = |map: &ClusterMap| {
        check_cluster(map, request.cluster)?;
        let next = map.replace(NodeId(request.old), new.clone());
        next.map_err(|reason| MapError::NotAllowed(reason.to_string()))
    };
    let (map, started) = group.change(deadline, next).await?;
    if started {
        tracing::info!(old = %NodeId(request.old), new = %new.id, "started replacing a node");
    }
    let done = map.node_status(new.id) == NodeStatus::Member;
    Ok(ReplaceNodeResponse { map_version: map.version, done })
}

fn new_node(request: &ReplaceNodeRequest) -> Result<Node, InvalidField> {
    let role: Role = request.role.parse().map_err(|reason: String| InvalidField::new("role", reason))?;
    for (field, text) in [("name", &request.name), ("address", &request.address)] {
        if text.is_empty() {
            return Err(InvalidField::new(field, "must not be empty"));
        }
    }
    if request.new == 0 {
        return Err(InvalidField::new("new", "must not be 0"));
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

/// Returns whether all affected groups are ready for the new node to take over the slot.
pub(super) async fn is_prepared(ctx: &NodeContext, map: &ClusterMap, replacement: &Replacement) -> bool {
    let target = map.voting_map();
    let ordering = (0..map.ordering_groups).map(GroupId::ordering);
    let groups: Vec<GroupId> = match replacement.new.role {
        Role::MessageStore => {
            let fenced = ordering.map(|group| is_fenced(ctx, map, group, replacement));
            return join_all(fenced).await.into_iter().all(|fenced| fenced);
        }
        Role::MessageId => ordering.chain([GroupId::MAP]).collect(),
        Role::SubscriptionPosition => (0..map.position_groups).map(GroupId::position).collect(),
        Role::Push | Role::Pop | Role::Probe => return false, // These roles are not in the map.
    };
    let new = replacement.new.id;
    let is_voter = |group: &GroupId| voters(&target, *group).iter().any(|node| node.id == new);
    let joined = groups.into_iter().filter(is_voter).map(|group| has_joined(ctx, &target, group));
    join_all(joined).await.into_iter().all(|joined| joined)
}

/// Returns whether any voter of `group` has applied the fence against the replaced store.
async fn is_fenced(ctx: &NodeContext, map: &ClusterMap, group: GroupId, replacement: &Replacement) -> bool {
    let request = GetFencesRequest { envelope: Some(ctx.envelope()), group: group.to_u32() };
    for node in voters_by_distance(map, group, &ctx.identity.datacenter) {
        let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
        let options = CallOptions::until(Instant::now() + QUERY_TIMEOUT);
        let Ok(response) = ctx.network.call(&peer, GET_FENCES, &request, options).await else {
            continue;
        };
        let is_match = |store: u64, version| store == replacement.old.0 && version >= replacement.since;
        if response.fences.iter().any(|fence| is_match(fence.store, fence.map_version)) {
            return true;
        }
    }
    false
}
