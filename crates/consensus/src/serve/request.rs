//! Handles a single request frame and builds its response frame.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;
use trunkline_types::GroupId;
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::raft_frame::Body;
use trunkline_wire::internal::{RaftAppended, RaftFrame, RaftRefused, RaftTransferred, RaftVoteResponse};

use crate::confirm::confirm_for_peer;
use crate::convert;
use crate::entry;
use crate::member::Member;
use crate::members::MemberRegistry;
use crate::propose::propose_for_peer;
use crate::raft::{AppendRequest, AppendResponse, EntryPayload, LogId};

/// Returns a future of the response to `request`. A proposal is rejected unless the sender `is_member` of the
/// cluster map.
///
/// The futures must first be polled in request order, because that is the order in which the requests reach
/// the group.
pub(super) fn handle(
    members: &MemberRegistry,
    request: RaftFrame,
    is_member: bool,
) -> BoxFuture<'static, RaftFrame> {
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
            Some(Body::Proposed(propose_for_peer(member, request, deadline).await))
        }
        Body::Confirm(request) => {
            Some(Body::Confirmed(confirm_for_peer(member, request.hops, deadline(request.wait_ms)).await))
        }
        Body::Durable(notice) => {
            let last = notice.last.ok_or(Malformed("durable.last"))?;
            member.notices().record_received(convert::to_log_id(&last)?);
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
