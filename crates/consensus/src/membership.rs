//! Keeps a group's voters in line with the cluster map.
//!
//! A new or replacement node joins as a learner, catches up, and is then promoted to voter. The group's
//! leader drives the change. Each step is derived only from the current membership and the map, so a new
//! leader can resume at any point.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use trunkline_types::{NodeId, NodeStatus};

use crate::member::{Member, desired_voters};
use crate::raft::{ChangeMembers, WatchReceiver as _};

/// Timeout of one membership change, after which the next step is computed again. The change may still
/// commit.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// A group's membership according to the leader's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct GroupMembers {
    /// One voter set, or two during joint consensus.
    voters: Vec<BTreeSet<NodeId>>,
    learners: BTreeSet<NodeId>,
}

impl GroupMembers {
    fn all(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.voters.iter().flatten().chain(&self.learners).copied()
    }
}

/// The next step towards the membership that the cluster map requires.
#[derive(Clone, Debug, PartialEq, Eq)]
enum MembershipStep {
    /// The membership matches the map, or this leader's map is older than the one that an earlier leader
    /// acted on.
    Nothing,
    /// Add this node as a learner.
    AddLearner(NodeId),
    /// Wait for a learner to catch up.
    Wait,
    /// Transfer leadership first, because this leader is being removed.
    TransferLeadership,
    /// Make these nodes the voters.
    SetVoters(BTreeSet<NodeId>),
    /// Remove these learners, which are no longer needed.
    RemoveLearners(BTreeSet<NodeId>),
}

/// Returns the next step from `members` towards the `desired` voters, for the leader `me`.
///
/// `is_known` returns whether the cluster map mentions a node, in any status.
fn next_step(
    me: NodeId,
    members: &GroupMembers,
    desired: &BTreeSet<NodeId>,
    is_known: impl Fn(NodeId) -> bool,
    has_caught_up: impl Fn(NodeId) -> bool,
) -> MembershipStep {
    if desired.is_empty() || members.voters.is_empty() || !members.all().all(is_known) {
        return MembershipStep::Nothing;
    }
    if members.voters == [desired.clone()] {
        let unwanted = &members.learners - desired;
        return if unwanted.is_empty() {
            MembershipStep::Nothing
        } else {
            MembershipStep::RemoveLearners(unwanted)
        };
    }
    let is_voter = |node: &NodeId| members.voters.iter().any(|voters| voters.contains(node));
    let new = || desired.iter().filter(|node| !is_voter(node)).copied();
    if let Some(unknown) = new().find(|node| !members.learners.contains(node)) {
        MembershipStep::AddLearner(unknown)
    } else if !new().all(has_caught_up) {
        MembershipStep::Wait
    } else if !desired.contains(&me) {
        MembershipStep::TransferLeadership
    } else {
        MembershipStep::SetVoters(desired.clone())
    }
}

fn members(member: &Member) -> GroupMembers {
    let metrics = member.raft().server_metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    GroupMembers {
        voters: membership.get_joint_config().clone(),
        learners: membership.learner_ids().collect(),
    }
}

/// Performs one step towards the voters that the cluster map requires. Does nothing unless this voter
/// leads.
pub(crate) async fn reconcile_membership(member: Arc<Member>) {
    if !member.is_leader() {
        return;
    }
    let map = member.ctx().map();
    let desired = desired_voters(&map, member.id());
    let is_known = |node| map.node_status(node) != NodeStatus::Unknown;
    let change =
        next_step(member.node_id(), &members(&member), &desired, is_known, |node| member.has_caught_up(node));
    let changing = async {
        match change {
            MembershipStep::Nothing | MembershipStep::Wait => Ok(()),
            MembershipStep::TransferLeadership => {
                hand_over_to(&member, &desired);
                Ok(())
            }
            MembershipStep::AddLearner(node) => {
                tracing::debug!(group = %member.id(), %node, "adding a learner");
                member.raft().add_learner(node, (), false).await.map(drop)
            }
            MembershipStep::SetVoters(voters) => {
                tracing::debug!(group = %member.id(), ?voters, "changing the voters");
                member.raft().change_membership(voters, false).await.map(drop)
            }
            MembershipStep::RemoveLearners(learners) => {
                member.raft().change_membership(ChangeMembers::RemoveNodes(learners), false).await.map(drop)
            }
        }
    };
    match timeout(CHANGE_TIMEOUT, changing).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(group = %member.id(), %error, "membership change failed"),
        Err(_) => tracing::debug!(group = %member.id(), "membership change timed out"),
    }
}

/// Transfers leadership to the nearest ready voter in `staying`, if there is one.
fn hand_over_to(member: &Member, staying: &BTreeSet<NodeId>) {
    let to =
        member.other_voters().into_iter().find(|voter| staying.contains(voter) && member.is_ready(*voter));
    if let Some(to) = to {
        tracing::debug!(group = %member.id(), %to, "transferring leadership because this voter is being removed");
        member.transfer(to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn members(voters: &[&[u64]], learners: &[u64]) -> GroupMembers {
        GroupMembers { voters: voters.iter().map(|ids| set(ids)).collect(), learners: set(learners) }
    }

    /// Node 4 replaces node 1, and node 2 leads. Node 9 is not in the map.
    #[test]
    fn new_voter_joins_as_learner() {
        const CAUGHT_UP: bool = true;
        let (before, after) = (&[1, 2, 3][..], &[2, 3, 4][..]);
        let table: &[(&str, GroupMembers, &[u64], bool, MembershipStep)] = &[
            ("no change", members(&[before], &[]), before, CAUGHT_UP, MembershipStep::Nothing),
            ("new node", members(&[before], &[]), after, CAUGHT_UP, MembershipStep::AddLearner(NodeId(4))),
            ("learner lags", members(&[before], &[4]), after, !CAUGHT_UP, MembershipStep::Wait),
            (
                "learner has caught up",
                members(&[before], &[4]),
                after,
                CAUGHT_UP,
                MembershipStep::SetVoters(set(after)),
            ),
            (
                "joint consensus",
                members(&[before, after], &[]),
                after,
                CAUGHT_UP,
                MembershipStep::SetVoters(set(after)),
            ),
            ("done", members(&[after], &[]), after, CAUGHT_UP, MembershipStep::Nothing),
            (
                "a learner is left over",
                members(&[after], &[5]),
                after,
                CAUGHT_UP,
                MembershipStep::RemoveLearners(set(&[5])),
            ),
            (
                "replacement has changed",
                members(&[before], &[5]),
                after,
                CAUGHT_UP,
                MembershipStep::AddLearner(NodeId(4)),
            ),
            ("no members yet", members(&[], &[]), after, CAUGHT_UP, MembershipStep::Nothing),
            ("no map yet", members(&[before], &[]), &[], CAUGHT_UP, MembershipStep::Nothing),
            ("a newer map's voter", members(&[&[2, 3, 9]], &[]), before, CAUGHT_UP, MembershipStep::Nothing),
            ("a newer map's learner", members(&[before], &[9]), after, CAUGHT_UP, MembershipStep::Nothing),
        ];
        for (name, members, desired, caught_up, expected) in table {
            let step = next_step(NodeId(2), members, &set(desired), |node| node != NodeId(9), |_| *caught_up);
            assert_eq!(step, *expected, "{name}");
        }
    }

    #[test]
    fn replaced_leader_transfers_leadership_first() {
        let step = next_step(NodeId(1), &members(&[&[1, 2, 3]], &[4]), &set(&[2, 3, 4]), |_| true, |_| true);
        assert_eq!(step, MembershipStep::TransferLeadership);
    }
}
