//! The server side of `RaftService`: handles RPCs from other voters.

mod exchange;
mod install;
mod request;

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_ports::NodeContext;
use trunkline_ports::services::RaftService;
use trunkline_rpc::{CallContext, Receiver, Responder, Router};
use trunkline_runtime::respond_by;
use trunkline_types::{GroupId, NodeId};
use trunkline_wire::internal::{
    Envelope, RaftFrames, RaftGetMembershipRequest, RaftGetMembershipResponse, RaftVoters, SnapshotChunk,
    SnapshotInstalled,
};

use crate::members::MemberRegistry;
use crate::membership::has_settled;
use crate::rollback::RollbackGuard;

/// Returns the router with all methods of `RaftService`.
pub(crate) fn router(ctx: &NodeContext, members: &Arc<MemberRegistry>, guard: &Arc<RollbackGuard>) -> Router {
    Arc::new(RaftServer { ctx: ctx.clone(), members: members.clone(), guard: guard.clone() }).into_router()
}

struct RaftServer {
    ctx: NodeContext,
    members: Arc<MemberRegistry>,
    guard: Arc<RollbackGuard>,
}

impl RaftService for RaftServer {
    type Error = Status;

    async fn exchange(
        &self,
        _: CallContext,
        requests: Receiver<RaftFrames>,
        responses: Responder<RaftFrames>,
    ) -> Result<(), Status> {
        exchange::serve(self.ctx.clone(), self.members.clone(), self.guard.clone(), requests, responses).await
    }

    async fn install_snapshot(
        &self,
        _: CallContext,
        chunks: Receiver<SnapshotChunk>,
        responses: Responder<SnapshotInstalled>,
    ) -> Result<(), Status> {
        install::serve(self.ctx.clone(), self.members.clone(), chunks, responses).await
    }

    async fn get_membership(
        &self,
        context: CallContext,
        request: RaftGetMembershipRequest,
    ) -> Result<RaftGetMembershipResponse, Status> {
        group_status(&self.ctx, &self.members, &request, context.deadline).await
    }
}

/// Reports whether a group is initialized, its voters, and on request whether it has settled.
///
/// Fails for a group that has not been started here, because the contents of its log are unknown.
async fn group_status(
    ctx: &NodeContext,
    members: &MemberRegistry,
    request: &RaftGetMembershipRequest,
    deadline: Instant,
) -> Result<RaftGetMembershipResponse, Status> {
    check_sender(ctx, request.envelope.as_ref())?;
    let member = GroupId::from_u32(request.group).and_then(|group| members.get(group));
    let member = member.ok_or_else(|| Status::unavailable("the group is not running on this node"))?;
    let (map, deadline) = (ctx.map(), respond_by(deadline));
    let settled = request.check_settled && has_settled(&member, &map, deadline).await;
    let voter_sets = member.voter_sets().into_iter();
    Ok(RaftGetMembershipResponse {
        initialized: member.is_initialized(),
        node: ctx.identity.node.0,
        map_version: map.version,
        settled,
        is_leader: member.is_leader(),
        latest_voters: voter_sets
            .map(|set| RaftVoters { nodes: set.iter().map(|id| id.0).collect() })
            .collect(),
        needs_restart: !member.timing().supports(map.round_trip_worst()),
    })
}

/// Checks that the sender belongs to this cluster and has not been replaced.
///
/// The map version is deliberately not checked. Raft is safe under any map, and group 0 is what replicates
/// the map, so a voter with an old map may be needed for a quorum.
fn check_sender(ctx: &NodeContext, hello: Option<&Envelope>) -> Result<(), Status> {
    let Some(hello) = hello else {
        return Err(Status::invalid_argument("malformed message: hello"));
    };
    let map = ctx.map();
    if hello.cluster != map.cluster.0 {
        return Err(Status::failed_precondition(format!("this node belongs to cluster {}", map.cluster)));
    }
    ctx.check_not_replaced(NodeId(hello.node))
}

/// Checks that the sender of `hello` may take part in Raft, and returns its ID.
///
/// A sender that is missing from the cluster map is accepted only if its map is newer, because it may be a new voter
/// that brings this node that map. It cannot propose until this node knows it.
fn check_voter(ctx: &NodeContext, hello: Option<&Envelope>) -> Result<NodeId, Status> {
    check_sender(ctx, hello)?;
    let (hello, map, role) = (hello.copied().unwrap_or_default(), ctx.map(), ctx.identity.role);
    let sender = NodeId(hello.node);
    if map.member(sender).map_or(hello.map_version > map.version, |node| node.role == role) {
        return Ok(sender);
    }
    let version = map.version;
    Err(Status::permission_denied(format!("node {sender} is not a {role} node in cluster map {version}")))
}
