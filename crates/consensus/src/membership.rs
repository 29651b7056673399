//! Keeps a group's voters in line with the cluster map.
//!
//! A new node joins as a learner, catches up, and is then promoted to voter through joint consensus. The group's
//! leader drives the change, one log entry at a time. Each step is derived only from the current membership and the map,
//! so a new leader can resume at any point.
//!
//! A leader with an old map must not undo a later change. A leader therefore reads its membership, then confirms with
//! group 0 that its map is current, and appends the entry only if the leader and the membership are still the same.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use trunkline_placement::{required_voters, voters_by_distance};
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::{ClusterMap, GroupId, NodeId, Phase};
use trunkline_wire::internal::ConfirmMapRequest;
use trunkline_wire::internal::map_service::CONFIRM_MAP;

use crate::confirm::read_index_local;
use crate::member::Member;
use crate::raft::{EntryPayload, LeaderId, LogId, Membership, Precondition};

/// Timeout of one step, after which the next step is computed again. Its entry may still commit.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The voters and learners of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
struct GroupMembers {
    /// One voter set, or two during joint consensus.
    voters: Vec<BTreeSet<NodeId>>,
    learners: BTreeSet<NodeId>,
}

impl GroupMembers {
    fn is_voter(&self, node: NodeId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&node))
    }

    /// Returns the membership with these `voters`, in which the other `required` nodes are learners.
    fn with_learners(voters: Vec<BTreeSet<NodeId>>, required: &[NodeId]) -> Self {
        let is_learner = |node: &NodeId| !voters.iter().any(|voters| voters.contains(node));
        Self { learners: required.iter().copied().filter(is_learner).collect(), voters }
    }
}

/// The next step towards the membership that the cluster map requires.
#[derive(Clone, Debug, PartialEq, Eq)]
enum MembershipStep {
    /// The membership matches the map.
    Done,
    /// Wait until enough nodes are reachable and have caught up.
    Wait,
    /// Transfer leadership to this voter, because the leader is being removed.
    TransferLeadership(NodeId),
    /// Append this membership to the log.
    Append(GroupMembers),
}

/// Returns the next step from the committed `members` towards the `required` voters, for the leader `me`.
///
/// `is_ready` returns whether another node is reachable and has caught up. A node normally becomes a voter only when it
/// is ready. `is_cancelled` lifts this rule, because a cancelled change may have removed a voter that is down. The
/// ready nodes must always be a majority of the new voters, because the group would otherwise stop.
fn next_step(
    me: NodeId,
    members: &GroupMembers,
    required: &[NodeId],
    is_cancelled: bool,
    is_ready: impl Fn(NodeId) -> bool,
) -> MembershipStep {
    let is_ready = |node: &NodeId| *node == me || is_ready(*node);
    let has_quorum =
        |voters: &BTreeSet<NodeId>| 2 * voters.iter().filter(|node| is_ready(node)).count() > voters.len();
    let append = |voters| MembershipStep::Append(GroupMembers::with_learners(voters, required));
    // The leader stays a voter until it has transferred its leadership.
    let goal: BTreeSet<NodeId> = required.iter().copied().chain([me]).collect();

    let [current] = &members.voters[..] else {
        // Leave joint consensus: to the goal if it is one of the sets, and otherwise to the newer set.
        let usable =
            || members.voters.iter().rev().filter(|voters| voters.contains(&me) && has_quorum(voters));
        let next = usable().find(|voters| **voters == goal).or_else(|| usable().next());
        return next.map_or(MembershipStep::Wait, |voters| append(vec![voters.clone()]));
    };
    let prepared = GroupMembers::with_learners(members.voters.clone(), required);
    if prepared != *members {
        return MembershipStep::Append(prepared);
    }
    if !is_cancelled && !members.learners.iter().all(is_ready) {
        return MembershipStep::Wait;
    }
    if !required.contains(&me)
        && let Some(to) = required.iter().find(|node| members.is_voter(**node) && is_ready(node))
    {
        return MembershipStep::TransferLeadership(*to);
    }
    if *current == goal {
        return if required.contains(&me) { MembershipStep::Done } else { MembershipStep::Wait };
    }
    if has_quorum(&goal) { append(vec![current.clone(), goal]) } else { MembershipStep::Wait }
}

/// A leader's latest membership, which is committed.
#[derive(Debug, PartialEq, Eq)]
struct LeaderView {
    leader: LeaderId,
    /// The entry that holds `members`.
    log_id: Option<LogId>,
    members: GroupMembers,
}

impl LeaderView {
    /// Returns `None` if this voter does not lead, or if its latest membership is not committed.
    ///
    /// Reads openraft's state, because its metrics can lag.
    async fn read(member: &Member) -> Option<Self> {
        let (me, (sender, view)) = (member.node_id(), oneshot::channel());
        let requested = member.raft().external_request(move |state| {
            let (vote, latest) = (state.vote_ref(), state.membership_state.effective());
            let is_committed = latest.log_id() == state.membership_state.committed().log_id();
            if vote.committed && vote.leader_id.node_id == me && is_committed {
                let members = GroupMembers {
                    voters: latest.get_joint_config().clone(),
                    learners: latest.membership().learner_ids().collect(),
                };
                let _cancelled =
                    sender.send(Self { leader: vote.leader_id, log_id: *latest.log_id(), members });
            }
        });
        requested.await.ok()?;
        view.await.ok()
    }

    fn next_step(&self, member: &Member, map: &ClusterMap) -> MembershipStep {
        let required: Vec<NodeId> = required_voters(map, member.id()).iter().map(|node| node.id).collect();
        let is_cancelled = map.phase() == Some(Phase::Cancel);
        next_step(member.node_id(), &self.members, &required, is_cancelled, |node| member.is_ready(node))
    }
}

/// Moves the group towards the voters that the cluster map requires, until it has to wait. Does nothing unless this
/// voter leads.
pub(crate) async fn reconcile_membership(member: Arc<Member>) {
    while member.is_leader() && matches!(timeout(STEP_TIMEOUT, take_step(&member)).await, Ok(Some(()))) {}
}

/// Performs one step. Returns `Some` if it has committed a membership, so that another step may follow at once.
async fn take_step(member: &Member) -> Option<()> {
    let _in_flight = member.membership_lock().lock().await;
    let view = LeaderView::read(member).await?;
    let (group, map) = (member.id(), member.ctx().map());
    match view.next_step(member, &map) {
        MembershipStep::Done | MembershipStep::Wait => None,
        MembershipStep::TransferLeadership(to) => {
            if is_current(member, &map).await {
                tracing::debug!(%group, %to, "transferring leadership because this voter is being removed");
                member.transfer(to);
            }
            None
        }
        MembershipStep::Append(GroupMembers { voters, learners }) => {
            if !is_current(member, &map).await {
                return None;
            }
            tracing::debug!(%group, ?voters, ?learners, "changing the membership");
            let unchanged = [
                Precondition::CommittedLeaderId { committed_leader_id: view.leader },
                Precondition::LastMembershipLogId { last_membership_log_id: view.log_id },
            ];
            let membership = Membership::new_with_defaults(voters, learners);
            let appended = member.raft().append_membership(membership, EntryPayload::Blank, unchanged).await;
            appended
                .inspect_err(|error| tracing::debug!(%group, %error, "membership change failed"))
                .ok()
                .map(drop)
        }
    }
}

/// Returns whether group 0 confirms that no map after `map` was committed before this call.
async fn is_current(member: &Member, map: &ClusterMap) -> bool {
    let (ctx, request) = (member.ctx(), ConfirmMapRequest { cluster: map.cluster.0 });
    let mut voters = voters_by_distance(map, GroupId::MAP, &ctx.identity.datacenter);
    // A voter that is being removed may be down, and its address may already belong to its replacement.
    voters.sort_by_key(|node| (node.id != member.node_id(), map.target().node(node.id).is_none()));
    for node in voters {
        let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
        let options = CallOptions::until(Instant::now() + ctx.process.failure_timeout());
        if let Ok(response) = ctx.network.call(&peer, CONFIRM_MAP, &request, options).await {
            return response.map_version == map.version;
        }
    }
    false
}

/// Returns whether the group has *settled* under `map`: it has committed exactly the required voters, this voter leads
/// it and has no step in flight, and a quorum has confirmed that leadership during this call.
///
/// `map` must have been this node's map before the call. The voters then stay the same until a newer map is committed.
pub(crate) async fn has_settled(member: &Member, map: &ClusterMap, deadline: Instant) -> bool {
    let is_settled = async {
        let view = {
            // Every later step uses `map` or a newer one.
            let _no_step = member.membership_lock().lock().await;
            LeaderView::read(member).await?
        };
        if view.next_step(member, map) != MembershipStep::Done {
            return None;
        }
        // The read index covers this leader's first entry. Once that is committed, an uncommitted membership in the
        // log of an earlier leader can never take effect.
        let index = read_index_local(member, deadline).await?;
        member.applied().wait_for(|applied| *applied >= index).await.ok()?;
        Some(LeaderView::read(member).await? == view)
    };
    member.is_leader() && matches!(timeout_at(deadline, is_settled).await, Ok(Some(true)))
}

#[cfg(test)]
mod tests {
    use super::MembershipStep::{Done, TransferLeadership, Wait};
    use super::*;

    fn members(voters: &[&[u64]], learners: &[u64]) -> GroupMembers {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        GroupMembers { voters: voters.iter().map(|ids| set(ids)).collect(), learners: set(learners) }
    }

    fn append(voters: &[&[u64]], learners: &[u64]) -> MembershipStep {
        MembershipStep::Append(members(voters, learners))
    }

    /// Returns the step of leader 2 while the nodes in `down` are not ready.
    fn step(members: &GroupMembers, required: &[u64], is_cancelled: bool, down: &[u64]) -> MembershipStep {
        let required: Vec<NodeId> = required.iter().copied().map(NodeId).collect();
        next_step(NodeId(2), members, &required, is_cancelled, |node| !down.contains(&node.0))
    }

    const BEFORE: &[u64] = &[1, 2, 3];
    const AFTER: &[u64] = &[2, 3, 4];

    #[test]
    fn new_voter_joins_as_learner() {
        let table: &[(&str, GroupMembers, &[u64], MembershipStep)] = &[
            ("new node", members(&[BEFORE], &[]), &[1], append(&[BEFORE], &[4])),
            ("learner lags", members(&[BEFORE], &[4]), &[4], Wait),
            ("learner has caught up", members(&[BEFORE], &[4]), &[1], append(&[BEFORE, AFTER], &[])),
            ("joint consensus", members(&[BEFORE, AFTER], &[]), &[1], append(&[AFTER], &[])),
            ("done", members(&[AFTER], &[]), &[3], Done),
            ("a learner is left over", members(&[AFTER], &[5]), &[], append(&[AFTER], &[])),
            ("another replacement", members(&[BEFORE], &[5]), &[], append(&[BEFORE], &[4])),
        ];
        for (name, members, down, expected) in table {
            assert_eq!(step(members, AFTER, false, down), *expected, "{name}");
        }
    }

    #[test]
    fn removed_leader_transfers_leadership() {
        assert_eq!(step(&members(&[BEFORE], &[4]), &[1, 3, 4], false, &[1]), TransferLeadership(NodeId(3)));
        assert_eq!(step(&members(&[&[2]], &[4]), &[4], false, &[]), append(&[&[2], &[2, 4]], &[]));
        assert_eq!(step(&members(&[&[2], &[2, 4]], &[]), &[4], false, &[]), append(&[&[2, 4]], &[]));
        assert_eq!(step(&members(&[&[2, 4]], &[]), &[4], false, &[]), TransferLeadership(NodeId(4)));
        assert_eq!(step(&members(&[&[2, 4]], &[]), &[4], false, &[4]), Wait);
    }

    #[test]
    fn new_voters_need_a_ready_majority() {
        assert_eq!(step(&members(&[BEFORE], &[]), &[1, 2], false, &[1]), Wait);
        assert_eq!(step(&members(&[BEFORE], &[]), &[1, 2], false, &[3]), append(&[BEFORE, &[1, 2]], &[]));
        assert_eq!(step(&members(&[AFTER], &[1]), BEFORE, true, &[1, 3]), Wait);
    }

    #[test]
    fn cancellation_restores_a_voter_that_is_down() {
        assert_eq!(step(&members(&[AFTER], &[1]), BEFORE, true, &[1]), append(&[AFTER, BEFORE], &[]));
        assert_eq!(step(&members(&[BEFORE, AFTER], &[]), BEFORE, true, &[1]), append(&[BEFORE], &[]));
    }
}
