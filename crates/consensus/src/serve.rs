//! The server side of `RaftService`: handles RPCs from other voters.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_cluster::respond_by;
use trunkline_cluster::stream::{Inbound, StreamError, standby_timeout};
use trunkline_ports::services::RaftService;
use trunkline_ports::{NodeContext, StorageError};
use trunkline_rpc::process::failure_timeout;
use trunkline_rpc::{CallContext, Receiver, Responder, Router};
use trunkline_types::{GroupId, NodeId, NodeStatus};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::raft_frame::Body;
use trunkline_wire::internal::{
    Envelope, RaftAppended, RaftFrame, RaftFrames, RaftGetMembershipRequest, RaftGetMembershipResponse,
    RaftRefused, RaftTransferred, RaftVoteResponse, RaftVoters, SnapshotChunk, SnapshotHead,
    SnapshotInstalled,
};

use crate::confirm::confirm_for_peer;
use crate::link::NO_RESPONSE_ID;
use crate::member::Member;
use crate::members::MemberRegistry;
use crate::membership::has_settled;
use crate::propose::propose_for_peer;
use crate::raft::{AppendRequest, AppendResponse, EntryPayload, LogId, Snapshot};
use crate::rollback::RollbackGuard;
use crate::snapshot::{SNAPSHOT_BYTES_MAX, StoredSnapshot};
use crate::{convert, entry};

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
        serve_exchange(self.ctx.clone(), self.members.clone(), self.guard.clone(), requests, responses).await
    }

    async fn install_snapshot(
        &self,
        _: CallContext,
        chunks: Receiver<SnapshotChunk>,
        responses: Responder<SnapshotInstalled>,
    ) -> Result<(), Status> {
        install_snapshot(self.ctx.clone(), self.members.clone(), chunks, responses).await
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
pub(crate) fn check_sender(ctx: &NodeContext, hello: Option<&Envelope>) -> Result<(), Status> {
    let Some(hello) = hello else {
        return Err(Status::invalid_argument("malformed message: hello"));
    };
    let map = ctx.map();
    if hello.cluster != map.cluster.0 {
        return Err(Status::failed_precondition(format!("this node belongs to cluster {}", map.cluster)));
    }
    if let NodeStatus::Replaced(retired) = map.node_status(NodeId(hello.node))
        && retired.recovery().is_some()
    {
        let message = format!("the cluster was recovered without the datacenter {}", retired.datacenter);
        return Err(status::failed_precondition(reason::DATACENTER_LOST, message));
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

// Serves one peer's `Exchange` stream. Requests start in arrival order, and responses are batched and sent
// in completion order.

/// Maximum number of requests in flight. At this limit the stream is not read, which applies backpressure to
/// the peer.
const IN_FLIGHT_MAX: usize = 4_096;
/// Maximum number of responses per message.
const FRAMES_MAX: usize = 256;

type PendingResponses = FuturesUnordered<BoxFuture<'static, RaftFrame>>;

enum Event {
    Message(Result<RaftFrames, StreamError>),
    Completed(RaftFrame),
}

/// Performs the handshake, then handles requests until the stream ends or times out.
async fn serve_exchange(
    ctx: NodeContext,
    members: Arc<MemberRegistry>,
    guard: Arc<RollbackGuard>,
    mut requests: Receiver<RaftFrames>,
    responses: Responder<RaftFrames>,
) -> Result<(), Status> {
    let first = requests.next().await?.unwrap_or_default();
    let peer = check_voter(&ctx, first.hello.as_ref())?;
    let is_member = || ctx.map.borrow().member(peer).is_some();
    guard.check_request(&first).await?;
    let hello = guard.hello(peer);
    if responses.send(&hello).await.is_err() || hello.quarantined {
        return Ok(());
    }
    let (mut requests, mut in_flight) = (Inbound::new(requests), PendingResponses::new());
    start_requests(first, is_member(), &members, &mut in_flight);
    loop {
        let message = match next_event(&mut requests, &mut in_flight).await {
            Event::Message(Ok(message)) => start_requests(message, is_member(), &members, &mut in_flight),
            Event::Message(Err(error)) => return error.into_response(),
            Event::Completed(response) if response.id == NO_RESPONSE_ID => None,
            Event::Completed(response) => Some(batch_responses(response, &mut in_flight).await),
        };
        let Some(message) = message else { continue };
        let (write_ms, disk_slow) = (ctx.load.disk().latency_ms(), ctx.load.disk().is_slow());
        let message = RaftFrames { writes: guard.writes(), write_ms, disk_slow, ..message };
        if responses.send_owned(message).await.is_err() {
            return Ok(());
        }
    }
}

async fn next_event(requests: &mut Inbound<RaftFrames>, in_flight: &mut PendingResponses) -> Event {
    let has_capacity = in_flight.len() < IN_FLIGHT_MAX;
    tokio::select! {
        biased;
        Some(response) = in_flight.next() => Event::Completed(response),
        message = requests.next_until(|since| since + standby_timeout()), if has_capacity => Event::Message(message),
    }
}

/// Starts handling the requests in `message`. An empty message is a keepalive, for which an empty reply is
/// returned.
fn start_requests(
    message: RaftFrames,
    is_member: bool,
    members: &Arc<MemberRegistry>,
    in_flight: &mut PendingResponses,
) -> Option<RaftFrames> {
    let is_empty = message.frames.is_empty();
    message.frames.into_iter().for_each(|frame| in_flight.push(handle(members, frame, is_member)));
    is_empty.then(RaftFrames::default)
}

/// Returns a message with `first` and the other responses that are ready.
async fn batch_responses(first: RaftFrame, in_flight: &mut PendingResponses) -> RaftFrames {
    if !in_flight.is_empty() {
        // Yield, so that the responses of other groups that shared the same message or fsync join this message.
        tokio::task::yield_now().await;
    }
    let ready = std::iter::from_fn(|| in_flight.next().now_or_never().flatten());
    let frames = std::iter::once(first).chain(ready.filter(|response| response.id != NO_RESPONSE_ID));
    RaftFrames { frames: frames.take(FRAMES_MAX).collect(), ..RaftFrames::default() }
}

// Handles a single request frame and builds its response frame.

/// Returns a future of the response to `request`. A proposal is rejected unless the sender `is_member` of the
/// cluster map.
///
/// The futures must first be polled in request order, because that is the order in which the requests reach
/// the group.
fn handle(members: &MemberRegistry, request: RaftFrame, is_member: bool) -> BoxFuture<'static, RaftFrame> {
    let (id, group) = (request.id, request.group);
    let member =
        GroupId::from_u32(group).and_then(|group| members.get(group)).filter(|member| !member.has_diverged());
    let body = async move {
        match (member, request.body) {
            (_, Some(Body::Propose(_))) if !is_member => None,
            (Some(member), Some(body)) => execute(&member, body).await.unwrap_or(None),
            _ => None,
        }
    };
    body.map(move |body| {
        let body = Some(body.unwrap_or(Body::Refused(RaftRefused {})));
        RaftFrame { id, group, body }
    })
    .boxed()
}

/// Executes `request` on `member`. Returns `None` if the group has stopped or the body has no response.
///
/// The largest futures are boxed, because every append would otherwise allocate and move room for them.
async fn execute(member: &Arc<Member>, request: Body) -> Result<Option<Body>, Malformed> {
    let raft = member.raft();
    Ok(match request {
        Body::Append(request) => {
            let applied = request.applied;
            let request = convert::to_append(request)?;
            check_log_ids(member, &request)?;
            check_entries(member, &request)?;
            let leader = request.vote.leader_id;
            let committed = request.leader_commit.as_ref().map(LogId::index);
            applied.inspect(|applied| member.leave_if_diverged(leader.node_id, *applied));
            if member.has_diverged() {
                return Ok(None);
            }
            member.election().record_contact(leader, member.log().vote());
            let response = raft.append_entries(request).await.ok();
            if response.as_ref().is_some_and(|response| !matches!(response, AppendResponse::HigherVote(_))) {
                member.record_leader_contact(committed);
            }
            let on_disk = member.last_durable().map(|on_disk| convert::elide_leader(on_disk, &leader));
            response.map(|response| {
                Body::Appended(RaftAppended { on_disk, ..convert::from_append_response(&response, &leader) })
            })
        }
        Body::Vote(request) => {
            let response = raft.vote(convert::to_vote_request(&request)?).await.ok();
            let on_disk = member.last_durable();
            response.map(|response| {
                Body::Voted(RaftVoteResponse { on_disk, ..convert::from_vote_response(&response) })
            })
        }
        Body::PreVote(request) => {
            let request = convert::to_vote_request(&request)?;
            member.election().record_candidate(request.vote.leader_id.node_id);
            let response = raft.pre_vote(request).await.ok();
            response.map(|response| Body::Voted(convert::from_vote_response(&response)))
        }
        Body::Transfer(request) => {
            member.election().suspect();
            let response = raft.handle_transfer_leader(convert::to_transfer(&request)?).await.ok();
            response.map(|response| Body::Transferred(RaftTransferred { accepted: response.is_ok() }))
        }
        Body::Propose(request) => {
            let deadline = deadline(request.wait_ms);
            Some(Body::Proposed(Box::pin(propose_for_peer(member, request, deadline)).await))
        }
        Body::Confirm(request) => {
            let deadline = deadline(request.wait_ms);
            Some(Body::Confirmed(Box::pin(confirm_for_peer(member, request.hops, deadline)).await))
        }
        Body::Durable(notice) => {
            let map = member.ctx().map();
            member.notices().record_received(convert::to_notice(&notice)?, |node| map.member(node).is_some());
            None
        }
        Body::Voted(_)
        | Body::Appended(_)
        | Body::Transferred(_)
        | Body::Proposed(_)
        | Body::Confirmed(_)
        | Body::Refused(_) => None,
    })
}

/// Rejects log IDs that cannot all be in one log. openraft compares IDs by leader first, and assumes that their indexes
/// are in the same order.
fn check_log_ids(member: &Member, request: &AppendRequest) -> Result<(), Malformed> {
    let ids = || request.prev_log_id.iter().chain(request.entries.iter().map(|entry| &entry.log_id));
    if !ids().map(LogId::committed_leader_id).chain([&request.vote.leader_id]).is_sorted() {
        return Err(Malformed("append.runs.leader"));
    }
    let Some(committed) = &request.leader_commit else { return Ok(()) };
    let is_ordered = ids().all(|id| committed.cmp(id) == committed.index().cmp(&id.index()));
    let is_in_shared_prefix = request
        .prev_log_id
        .is_some_and(|previous| *committed <= previous && member.log().contains(&previous));
    if !is_ordered || (is_in_shared_prefix && member.log().contradicts(committed)) {
        return Err(Malformed("append.committed"));
    }
    Ok(())
}

/// Rejects entries that this voter could not apply. Once committed, they would stop it at every start.
fn check_entries(member: &Member, request: &AppendRequest) -> Result<(), Malformed> {
    for entry in &request.entries {
        if let EntryPayload::Normal(command) = &entry.payload
            && let Err(why) = member.validate(entry::content(command))
        {
            let (group, index) = (member.id(), entry.log_id.index());
            tracing::warn!(%group, index, why, "rejected a Raft entry; check that all nodes run the same version");
            return Err(Malformed("append.entries"));
        }
    }
    Ok(())
}

fn deadline(wait_ms: u32) -> Instant {
    Instant::now() + Duration::from_millis(wait_ms.into())
}

// Receives a snapshot from a leader, writes it to disk chunk by chunk, and installs it.

async fn install_snapshot(
    ctx: NodeContext,
    members: Arc<MemberRegistry>,
    mut chunks: Receiver<SnapshotChunk>,
    responses: Responder<SnapshotInstalled>,
) -> Result<(), Status> {
    let first = next_chunk(&mut chunks)
        .await?
        .ok_or_else(|| Status::invalid_argument("the snapshot stream has no header"))?;
    check_voter(&ctx, first.hello.as_ref())?;
    let head = first.head.ok_or_else(|| Status::invalid_argument("the snapshot stream has no header"))?;
    let member = GroupId::from_u32(head.group).and_then(|group| members.get(group));
    let member = member.ok_or_else(|| Status::unavailable("the group is not running on this node"))?;
    let stored = receive(&member, &head, &mut chunks).await?;
    let description = head
        .snapshot
        .as_ref()
        .ok_or_else(|| Status::invalid_argument("the snapshot header has no description"))?;
    let meta = convert::to_snapshot_meta(description)?;
    let vote = convert::to_vote(head.vote.as_ref())?;
    let installed = member.raft().install_full_snapshot(vote, Snapshot { meta, snapshot: stored }).await;
    let installed = installed.map_err(|_| Status::unavailable("the group has stopped"))?;
    tracing::debug!(group = %member.id(), "a snapshot was installed");
    let response = SnapshotInstalled { vote: Some(convert::from_vote(&installed.vote)) };
    let _sent = responses.send(&response).await;
    Ok(())
}

async fn next_chunk(chunks: &mut Receiver<SnapshotChunk>) -> Result<Option<SnapshotChunk>, Status> {
    let next_chunk = tokio::time::timeout(failure_timeout(), chunks.next()).await;
    next_chunk.unwrap_or_else(|_| Err(Status::unavailable("timed out waiting for a snapshot chunk")))
}

/// Writes all chunks to disk, and verifies the size and the checksum against `head`.
async fn receive(
    member: &Member,
    head: &SnapshotHead,
    chunks: &mut Receiver<SnapshotChunk>,
) -> Result<StoredSnapshot, Status> {
    let description = head
        .snapshot
        .as_ref()
        .ok_or_else(|| Status::invalid_argument("the snapshot header has no description"))?;
    if description.size > SNAPSHOT_BYTES_MAX {
        return Err(Status::invalid_argument("the snapshot exceeds the limit of 8 GiB"));
    }
    let mut writer = member.snapshots().begin();
    let mut size = 0;
    while let Some(chunk) = next_chunk(chunks).await? {
        size += chunk.data.len() as u64;
        if size > description.size {
            return Err(Status::invalid_argument("the snapshot is larger than its header declares"));
        }
        writer.push(&chunk.data).await.map_err(|error| failed(&error))?;
    }
    let stored = writer.finish().await.map_err(|error| failed(&error))?;
    if stored.size != description.size || stored.checksum != description.checksum {
        return Err(Status::unavailable("the snapshot's size or checksum does not match its header"));
    }
    Ok(stored)
}

fn failed(error: &StorageError) -> Status {
    Status::unavailable(error.to_string())
}
