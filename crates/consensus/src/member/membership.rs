//! Keeps a group's voters in line with the cluster map.
//!
//! A new or replacement node joins as a learner, catches up, and is then promoted to voter. The group's
//! leader drives the change. Each step is derived only from the current membership and the map, so a new
//! leader can resume at any point.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use trunkline_types::{ClusterMap, GroupId, NodeId, Standing};

use super::Member;
use super::balance::BEHIND_MAX;
use crate::raft::{ChangeMembers, WatchReceiver as _};

/// Timeout of one membership change, after which the next step is computed again. The change may still
/// commit.
const CHANGE_MAX: Duration = Duration::from_secs(10);

/// A group's membership according to the leader's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Members {
    /// One voter set, or two during joint consensus.
    voters: Vec<BTreeSet<NodeId>>,
    learners: BTreeSet<NodeId>,
}

impl Members {
    fn all(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.voters.iter().flatten().chain(&self.learners).copied()
    }
}

/// The next step towards the membership that the cluster map requires.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Change {
    /// The membership matches the map, or this leader's map is older than the one that an earlier leader
    /// acted on.
    Nothing,
    /// Add this node as a learner.
    Learn(NodeId),
    /// Wait for a learner to catch up.
    Wait,
    /// Transfer leadership first, because this leader is being removed.
    HandOver,
    /// Make these nodes the voters.
    Vote(BTreeSet<NodeId>),
    /// Remove these learners, which are no longer needed.
    Forget(BTreeSet<NodeId>),
}

/// Returns the next step from `members` towards the `desired` voters, for the leader `me`.
///
/// `is_known` returns whether the cluster map mentions a node, in any status.
fn next(
    me: NodeId,
    members: &Members,
    wanted: &BTreeSet<NodeId>,
    is_known: impl Fn(NodeId) -> bool,
    has_caught_up: impl Fn(NodeId) -> bool,
) -> Change {
    if wanted.is_empty() || members.voters.is_empty() || !members.all().all(is_known) {
        return Change::Nothing;
    }
    if members.voters == [wanted.clone()] {
        let unwanted = &members.learners - wanted;
        return if unwanted.is_empty() { Change::Nothing } else { Change::Forget(unwanted) };
    }
    let votes = |node: &NodeId| members.voters.iter().any(|voters| voters.contains(node));
    let new = || wanted.iter().filter(|node| !votes(node)).copied();
    if let Some(unknown) = new().find(|node| !members.learners.contains(node)) {
        Change::Learn(unknown)
    } else if !new().all(has_caught_up) {
        Change::Wait
    } else if !wanted.contains(&me) {
        Change::HandOver
    } else {
        Change::Vote(wanted.clone())
    }
}

/// Returns the voters that `group` should have according to `map`.
pub(crate) fn wanted(map: &ClusterMap, group: GroupId) -> BTreeSet<NodeId> {
    trunkline_placement::voters(&map.electing(), group).into_iter().map(|node| node.id).collect()
}

impl Member {
    /// Returns the committed voters, or an empty list while a membership change is in progress.
    pub(crate) fn voters_agreed(&self) -> Vec<NodeId> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let agreed = &metrics.committed_membership_config;
        let is_last = agreed.log_id() == metrics.membership_config.log_id();
        match &agreed.membership().get_joint_config()[..] {
            [voters] if is_last => voters.iter().copied().collect(),
            _ => Vec::new(),
        }
    }

    fn members(&self) -> Members {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        Members {
            voters: membership.get_joint_config().clone(),
            learners: membership.learner_ids().collect(),
        }
    }

    fn has_caught_up(&self, learner: NodeId) -> bool {
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        let last = data.last_log.map_or(0, |last| last.index());
        let matched = data.replication.as_ref().and_then(|progress| *progress.get(&learner)?);
        matched.is_some_and(|matched| matched.index() + BEHIND_MAX >= last)
    }

    /// Performs one step towards the voters that the cluster map requires. Does nothing unless this voter
    /// leads.
    pub(crate) async fn follow_map(self: Arc<Self>) {
        if !self.leadership.borrow().is_here {
            return;
        }
        let map = self.host.map();
        let wanted = wanted(&map, self.id);
        let is_known = |node| map.standing(node) != Standing::Unknown;
        let change = next(self.me, &self.members(), &wanted, is_known, |node| self.has_caught_up(node));
        let changing = async {
            match change {
                Change::Nothing | Change::Wait => Ok(()),
                Change::HandOver => {
                    self.hand_over_to(&wanted);
                    Ok(())
                }
                Change::Learn(node) => {
                    tracing::debug!(group = %self.id, %node, "adding a learner");
                    self.raft.add_learner(node, (), false).await.map(drop)
                }
                Change::Vote(voters) => {
                    tracing::debug!(group = %self.id, ?voters, "changing the voters");
                    self.raft.change_membership(voters, false).await.map(drop)
                }
                Change::Forget(learners) => {
                    self.raft.change_membership(ChangeMembers::RemoveNodes(learners), false).await.map(drop)
                }
            }
        };
        match timeout(CHANGE_MAX, changing).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(group = %self.id, %error, "membership change failed"),
            Err(_) => tracing::debug!(group = %self.id, "membership change timed out"),
        }
    }

    /// Transfers leadership to the nearest ready voter in `staying`, if there is one.
    fn hand_over_to(&self, staying: &BTreeSet<NodeId>) {
        let to =
            self.other_voters().into_iter().find(|voter| staying.contains(voter) && self.is_ready(*voter));
        if let Some(to) = to {
            tracing::debug!(group = %self.id, %to, "transferring leadership because this voter is being removed");
            self.transfer(to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn members(voters: &[&[u64]], learners: &[u64]) -> Members {
        Members { voters: voters.iter().map(|ids| set(ids)).collect(), learners: set(learners) }
    }

    /// Node 4 replaces node 1, and node 2 leads. Node 9 is not in the map.
    #[test]
    fn a_new_voter_learns_catches_up_and_votes() {
        const CAUGHT_UP: bool = true;
        let (before, after) = (&[1, 2, 3][..], &[2, 3, 4][..]);
        let table: &[(&str, Members, &[u64], bool, Change)] = &[
            ("no change", members(&[before], &[]), before, CAUGHT_UP, Change::Nothing),
            ("new node", members(&[before], &[]), after, CAUGHT_UP, Change::Learn(NodeId(4))),
            ("learner lags", members(&[before], &[4]), after, !CAUGHT_UP, Change::Wait),
            ("learner has caught up", members(&[before], &[4]), after, CAUGHT_UP, Change::Vote(set(after))),
            ("joint consensus", members(&[before, after], &[]), after, CAUGHT_UP, Change::Vote(set(after))),
            ("done", members(&[after], &[]), after, CAUGHT_UP, Change::Nothing),
            ("a learner is left over", members(&[after], &[5]), after, CAUGHT_UP, Change::Forget(set(&[5]))),
            ("replacement has changed", members(&[before], &[5]), after, CAUGHT_UP, Change::Learn(NodeId(4))),
            ("no members yet", members(&[], &[]), after, CAUGHT_UP, Change::Nothing),
            ("no map yet", members(&[before], &[]), &[], CAUGHT_UP, Change::Nothing),
            ("a newer map's voter", members(&[&[2, 3, 9]], &[]), before, CAUGHT_UP, Change::Nothing),
            ("a newer map's learner", members(&[before], &[9]), after, CAUGHT_UP, Change::Nothing),
        ];
        for (name, members, wanted, caught_up, expected) in table {
            let found = next(NodeId(2), members, &set(wanted), |node| node != NodeId(9), |_| *caught_up);
            assert_eq!(found, *expected, "{name}");
        }
    }

    #[test]
    fn a_leader_that_is_replaced_lets_another_lead_first() {
        let found = next(NodeId(1), &members(&[&[1, 2, 3]], &[4]), &set(&[2, 3, 4]), |_| true, |_| true);
        assert_eq!(found, Change::HandOver);
    }
}
