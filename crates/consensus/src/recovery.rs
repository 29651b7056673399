//! Restarts a group that has lost its quorum for good (ADR 60).
//!
//! One surviving voter appends two entries to its own log, as if a leader of a much later term had sent them: a membership
//! in which it is the only voter, and an entry of the state machine. It then elects itself, and `membership` adds the other
//! survivors again.

use std::collections::BTreeSet;
use std::sync::Arc;

use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_ports::NodeContext;
use trunkline_ports::services::RecoveryService;
use trunkline_rpc::{CallContext, Router};
use trunkline_types::recovery::RecoveryNumber;
use trunkline_types::{GroupId, GroupKind, NodeId};
use trunkline_wire::internal::{
    AppliedHash, Envelope, InspectGroupRequest, InspectGroupResponse, RaftVoters, RecoverGroupRequest,
    RecoverGroupResponse,
};

use crate::entry;
use crate::hashes::next_hash;
use crate::member::Member;
use crate::members::MemberRegistry;
use crate::raft::{
    AppendRequest, AppendResponse, Entry, EntryPayload, LeaderId, LogId, Membership, RaftLogReader as _, Vote,
};
use crate::serve::check_sender;

/// The leader to which a recovery attributes its entries. No node has this ID.
const NO_NODE: NodeId = NodeId(0);

/// Returns the router with all methods of `RecoveryService`.
pub(crate) fn router(ctx: &NodeContext, members: &Arc<MemberRegistry>) -> Router {
    Arc::new(RecoveryServer { ctx: ctx.clone(), members: members.clone() }).into_router()
}

struct RecoveryServer {
    ctx: NodeContext,
    members: Arc<MemberRegistry>,
}

impl RecoveryServer {
    fn member(&self, envelope: Option<&Envelope>, group: u32) -> Result<Arc<Member>, Status> {
        check_sender(&self.ctx, envelope)?;
        let member = GroupId::from_u32(group).and_then(|group| self.members.get(group));
        let member = member.filter(|member| !member.has_diverged());
        member.ok_or_else(|| Status::unavailable("the group is not running on this node"))
    }
}

impl RecoveryService for RecoveryServer {
    type Error = Status;

    async fn inspect_group(
        &self,
        _: CallContext,
        request: InspectGroupRequest,
    ) -> Result<InspectGroupResponse, Status> {
        let member = self.member(request.envelope.as_ref(), request.group)?;
        let voters = |set: BTreeSet<NodeId>| RaftVoters { nodes: set.iter().map(|id| id.0).collect() };
        Ok(InspectGroupResponse {
            node: member.node_id().0,
            last: member.last_durable(),
            applied: member.hashes().last(),
            voters: member.voter_sets().into_iter().map(voters).collect(),
            is_leader: member.is_leader(),
        })
    }

    async fn recover_group(
        &self,
        _: CallContext,
        request: RecoverGroupRequest,
    ) -> Result<RecoverGroupResponse, Status> {
        let member = self.member(request.envelope.as_ref(), request.group)?;
        let number = RecoveryNumber(request.recovery);
        if request.node != member.node_id().0 {
            return Err(refused("another node responds at its address"));
        }
        if !(RecoveryNumber(1)..=RecoveryNumber::MAX).contains(&number) {
            return Err(status::invalid("recovery", "is out of range"));
        }
        member.validate(&request.entry).map_err(|why| status::invalid("entry", why))?;
        recover(&member, number, &request).await.map(|()| RecoverGroupResponse {})
    }
}

async fn recover(
    member: &Member,
    number: RecoveryNumber,
    request: &RecoverGroupRequest,
) -> Result<(), Status> {
    let _one_at_a_time = member.membership_lock().lock().await;
    let last = member.log().last_durable().ok_or_else(|| refused("its log is empty"))?;
    if RecoveryNumber::of(last.committed_leader_id().term) >= number {
        return Ok(());
    }
    if member.leader().is_some() {
        return Err(Status::unavailable("the group has had a leader in the last seconds"));
    }
    let applied = check_applied(member, &request.applied).await?;
    // **Invariant** (I3): the lost majority may have committed other entries in place of the rest, and assigned the same IDs.
    // The other groups assign no IDs, and keep the rest because it may have been confirmed.
    let kept_index = match member.id().kind {
        GroupKind::Ordering => applied.max(member.log().committed().map_or(0, |committed| committed.index())),
        GroupKind::Map | GroupKind::Position => last.index(),
    };
    let kept = member.log().id_at(kept_index).ok_or_else(|| lacks(kept_index))?;
    if request.dry_run {
        return Ok(());
    }
    // The map retires the lost voters, so with it this node no longer accepts their entries.
    if member.id() != GroupId::MAP && member.ctx().map().recovery() != number {
        return Err(Status::unavailable("it has not received the cluster map of the recovery"));
    }
    let own_term = member.log().vote().map_or(0, |vote| vote.leader_id.term);
    let leader = LeaderId { term: number.first_version().max(own_term + 1), node_id: NO_NODE };
    let alone = Membership::new_with_defaults(vec![BTreeSet::from([member.node_id()])], []);
    let entries = vec![
        Entry { log_id: LogId::new(leader, kept_index + 1), payload: EntryPayload::Membership(alone) },
        Entry {
            log_id: LogId::new(leader, kept_index + 2),
            payload: EntryPayload::Normal(entry::command(&request.entry, None)),
        },
    ];
    let vote = Vote { leader_id: leader, committed: true };
    let append = AppendRequest { vote, prev_log_id: Some(kept), entries, leader_commit: None };
    match member.raft().append_entries(append).await {
        Ok(AppendResponse::Success) => {
            tracing::warn!(group = %member.id(), index = kept_index, "restarted the Raft group with this voter alone");
            Ok(())
        }
        _ => Err(Status::unavailable("the group's log has changed during the recovery")),
    }
}

/// Checks that the log of `member` has the entries that the surviving nodes have `applied`, and returns the highest index of
/// those and of its own.
async fn check_applied(member: &Member, applied: &[AppliedHash]) -> Result<u64, Status> {
    let differs = |own: AppliedHash| {
        applied.iter().any(|other| other.index == own.index && other.hash != 0 && other.hash != own.hash)
    };
    let known = |other: &AppliedHash| Some(AppliedHash { hash: member.hashes().at(other.index)?, ..*other });
    if let Some(own) = applied.iter().filter_map(known).find(|own| differs(*own)) {
        return Err(lacks(own.index));
    }
    let highest = applied.iter().map(|other| other.index).max().unwrap_or(0);
    let mut own = member.hashes().last().ok_or_else(|| refused("it has applied no entry"))?;
    let mut log = member.log().clone();
    while own.index < highest {
        let read = log.limited_get_log_entries(own.index + 1, highest + 1).await;
        let entries = read.map_err(|error| Status::unavailable(error.to_string()))?;
        if entries.is_empty() {
            return Err(lacks(highest));
        }
        for entry in entries {
            let index = entry.log_id.index();
            own = AppliedHash { index, hash: next_hash(own.hash, index, &entry::encode(&entry)) };
            if differs(own) {
                return Err(lacks(index));
            }
        }
    }
    Ok(own.index)
}

fn lacks(index: u64) -> Status {
    refused(format!("its log lacks entry {index}, which another node has applied"))
}

fn refused(why: impl Into<String>) -> Status {
    status::failed_precondition(reason::REFUSED, why)
}
