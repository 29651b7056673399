//! Early commits: a follower that forms a quorum with its leader commits the entries that both have fsynced, without
//! waiting for the leader's commit index.
//!
//! After each fsync, the leader sends a *durability notice* with its last durable entry to such followers in other
//! datacenters. ADR 42 has the safety argument, and the numbered conditions to which this module refers.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::Fuse;
use tokio::sync::oneshot;
use trunkline_types::NodeId;
use trunkline_wire::internal::RaftDurable;
use trunkline_wire::internal::raft_frame::Body;

use crate::convert;
use crate::member::Member;
use crate::notices::durable_on_both;
use crate::raft::{AppendRequest, LogId};

/// Sends notices while `member` leads, and commits early while it follows, until it stops.
pub(crate) async fn run(member: Arc<Member>) {
    tokio::select! {
        biased;
        () = member.stopped().cancelled() => {}
        () = send_notices(&member) => {}
        () = commit_early(&member) => {}
    }
}

async fn send_notices(member: &Member) {
    let (me, mut durable) = (member.node_id(), member.log().durable_changes());
    while durable.changed().await.is_ok() {
        let own = member.log().durable_in_term().filter(|last| last.committed_leader_id().node_id == me);
        let Some(last) = own else { continue };
        let recipients = recipients(member);
        if recipients.is_empty() {
            continue;
        }
        // Reads must cover the entry before any follower can apply it.
        member.notices().record_sent(last, recipients.clone());
        for follower in recipients {
            let notice = RaftDurable { last: Some(convert::from_log_id(&last)) };
            member.peers().link(follower).notify(member.id(), Body::Durable(notice));
        }
    }
}

/// Returns the voters in other datacenters that form a quorum with this one. The membership may be out of date, because
/// each follower checks its own.
fn recipients(member: &Member) -> Vec<NodeId> {
    let (ctx, map, voter_sets) = (member.ctx(), member.ctx().map(), member.voter_sets());
    let is_recipient = |voter: &NodeId| {
        is_quorum(member.node_id(), *voter, &voter_sets)
            && map.member(*voter).is_some_and(|node| node.datacenter != ctx.identity.datacenter)
    };
    voter_sets.iter().flatten().copied().filter(is_recipient).collect()
}

async fn commit_early(member: &Member) {
    let (mut notices, mut durable) = (member.notices().received(), member.log().durable_changes());
    let mut applied = member.applied();
    // openraft commits at once, but responds only after all pending fsyncs. A later append therefore replaces this one
    // without waiting for the response.
    let mut append = pin!(Fuse::terminated());
    let mut committed = None;
    loop {
        let notice = *notices.borrow_and_update();
        let target = notice.and_then(|notice| durable_on_both(notice, member.log().durable_in_term()?));
        let mut is_blocked = false;
        // The last notice stays after the group has outgrown early commits, but its entry is then applied.
        let applied_index = *applied.borrow_and_update();
        if let Some(target) =
            target.filter(|target| Some(*target) > committed && target.index() > applied_index)
        {
            match commit_request(member, target).await {
                Some(request) => {
                    committed = Some(target);
                    append.set(member.raft().append_entries(request).fuse());
                }
                None => is_blocked = true,
            }
        }
        tokio::select! {
            biased;
            _response = &mut append => {}
            _ = notices.changed() => {}
            _ = durable.changed() => {}
            // The applied entry may be the membership whose commit was missing.
            Ok(()) = applied.changed(), if is_blocked => {}
        }
    }
}

/// Returns an append that commits `target`, which this follower and its leader have fsynced. Returns `None` if the leader
/// has changed, or if the membership allows no early commit.
///
/// Reads openraft's state, because its metrics can lag. The append stays correct if the state changes before it arrives,
/// because `target` is then committed already.
async fn commit_request(member: &Member, target: LogId) -> Option<AppendRequest> {
    let (me, counters, (sender, vote)) = (member.node_id(), member.counters().clone(), oneshot::channel());
    let requested = member.raft().external_request(move |state| {
        let (vote, latest) = (*state.vote_ref(), state.membership_state.effective());
        let is_following = vote.committed && vote.leader_id == *target.committed_leader_id();
        // Condition 4.
        let is_committed = latest.log_id() == state.membership_state.committed().log_id();
        if is_following && is_committed && is_quorum(vote.leader_id.node_id, me, latest.get_joint_config()) {
            if state.local_committed() < Some(&target) {
                counters.record_early_commit();
            }
            let _cancelled = sender.send(vote);
        }
    });
    requested.await.ok()?;
    let vote = vote.await.ok()?;
    Some(AppendRequest { vote, prev_log_id: Some(target), entries: Vec::new(), leader_commit: Some(target) })
}

/// Returns whether `leader` and `follower` are two voters that are a majority (condition 5) of a membership that is not
/// joint (condition 4).
fn is_quorum(leader: NodeId, follower: NodeId, voter_sets: &[BTreeSet<NodeId>]) -> bool {
    let [voters] = voter_sets else { return false };
    leader != follower && voters.contains(&leader) && voters.contains(&follower) && voters.len() <= 3
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notices::DurabilityNotices;
    use crate::raft::LeaderId;

    fn id(term: u64, node: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: NodeId(node) }, index)
    }

    #[test]
    fn leader_and_follower_must_be_a_majority() {
        // The follower of leader 1, the voter sets, and the result.
        type Row = (&'static str, u64, &'static [&'static [u64]], bool);
        let table: &[Row] = &[
            ("two voters", 2, &[&[1, 2]], true),
            ("three voters", 2, &[&[1, 2, 3]], true),
            ("four voters", 2, &[&[1, 2, 3, 4]], false),
            ("five voters", 2, &[&[1, 2, 3, 4, 5]], false),
            ("nine voters", 2, &[&[1, 2, 3, 4, 5, 6, 7, 8, 9]], false),
            ("the leader itself", 1, &[&[1, 2, 3]], false),
            ("learner", 4, &[&[1, 2, 3]], false),
            ("removed leader", 2, &[&[2, 3, 4]], false),
            ("joint", 2, &[&[1, 2, 3], &[1, 2, 4]], false),
            ("not initialized", 2, &[], false),
        ];
        for (name, follower, sets, expected) in table {
            let sets: Vec<BTreeSet<_>> =
                sets.iter().map(|set| set.iter().copied().map(NodeId).collect()).collect();
            assert_eq!(is_quorum(NodeId(1), NodeId(*follower), &sets), *expected, "{name}");
        }
    }

    #[test]
    fn both_entries_must_have_one_leader() {
        for (name, own, expected) in [
            ("follower is behind", id(2, 1, 4), Some(id(2, 1, 4))),
            ("follower is ahead", id(2, 1, 6), Some(id(2, 1, 5))),
            ("earlier term", id(1, 1, 4), None),
            ("later term", id(3, 1, 6), None),
            ("same term, another node", id(2, 2, 5), None),
        ] {
            assert_eq!(durable_on_both(id(2, 1, 5), own), expected, "{name}");
        }
    }

    #[test]
    fn notice_covers_only_its_recipients_and_its_term() {
        let notices = DurabilityNotices::default();
        notices.record_sent(id(2, 1, 5), vec![NodeId(2)]);
        for (follower, entry, expected) in [
            (2, id(2, 1, 4), true),
            (2, id(2, 1, 5), true),
            (2, id(2, 1, 6), false),
            (2, id(1, 1, 3), false),
            (3, id(2, 1, 5), false),
        ] {
            assert_eq!(notices.has_announced(NodeId(follower), entry), expected, "{follower}, {entry}");
        }
    }
}
