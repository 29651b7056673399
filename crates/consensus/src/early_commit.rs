//! Early commits: a follower commits the entries that it knows to be durable on a majority, without waiting for the
//! leader's commit index.
//!
//! *Durability notices* bring that knowledge to the voter that serves a datacenter. The leader announces what it and the
//! voters in its own datacenter have fsynced, and each other follower reports its own fsyncs. ADR 42 has the safety
//! argument, and the numbered conditions to which this module refers.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::Fuse;
use tokio::sync::oneshot;
use trunkline_placement::voters_by_distance;
use trunkline_types::{DatacenterName, NodeId};
use trunkline_wire::internal::raft_frame::Body;

use crate::convert;
use crate::member::Member;
use crate::notices::DurableEnds;
use crate::raft::{AppendRequest, LogId};

/// Sends notices, and commits early while `member` follows, until it stops.
pub(crate) async fn run(member: Arc<Member>) {
    tokio::select! {
        biased;
        () = member.stopped().cancelled() => {}
        () = send_notices(&member) => {}
        () = commit_early(&member) => {}
    }
}

async fn send_notices(member: &Member) {
    let (mut durable, mut acknowledged) = (member.log().durable_changes(), member.notices().acknowledged());
    let (me, mut layout, mut sent) = (member.node_id(), Layout::default(), DurableEnds::default());
    loop {
        tokio::select! {
            biased;
            _ = durable.changed() => {}
            _ = acknowledged.changed() => {}
        }
        let mut ends = acknowledged.borrow_and_update().clone();
        let Some(last) = member.log().durable_in_term() else { continue };
        ends.0.insert(me, last);
        layout.update(member);
        let leader = last.committed_leader_id().node_id;
        if leader == me {
            member.notices().record_unused(layout.unused(member));
        }
        let Some(needed) = layout.needed_from_leader() else { continue };
        let (notice, recipients) = if leader == me {
            let Some(notice) = ends.lowered_to(needed, &BTreeSet::from_iter(layout.local.clone()), last)
            else {
                continue;
            };
            let recipients =
                Vec::from_iter(layout.remote.values().filter_map(|voters| serving(member, voters)));
            let sufficient_for = if layout.majority() <= 2 { recipients.clone() } else { Vec::new() };
            // Reads must cover the entry before any follower can apply it.
            member.notices().record_sent(notice.0[&me], sufficient_for);
            (notice, recipients)
        } else {
            let recipient = serving(member, &layout.local)
                .filter(|voter| *voter != me && !layout.local.contains(&leader));
            (DurableEnds([(me, last)].into()), Vec::from_iter(recipient))
        };
        if notice != sent {
            for voter in recipients {
                member.peers().link(voter).notify(member.id(), Body::Durable(convert::from_notice(&notice)));
            }
            sent = notice;
        }
    }
}

/// Returns the one of a datacenter's `voters` that its stores and servers use: the first that is reachable and healthy.
///
/// If they use another one, that commits with the leader's commit index.
fn serving(member: &Member, voters: &[NodeId]) -> Option<NodeId> {
    let is_silent = |voter: NodeId| voter != member.node_id() && member.peers().link(voter).is_silent();
    voters.iter().copied().min_by_key(|voter| (is_silent(*voter), member.has_slow_disk(*voter)))
}

/// A group's voters by datacenter, in the order in which callers try them. It is empty unless the membership has one
/// set of voters that includes this one. It may be out of date, because each recipient checks its own membership.
#[derive(Debug, Default)]
struct Layout {
    /// The map version and the membership from which the other fields are derived.
    source: (u64, Vec<BTreeSet<NodeId>>),
    local: Vec<NodeId>,
    remote: BTreeMap<DatacenterName, Vec<NodeId>>,
}

impl Layout {
    fn update(&mut self, member: &Member) {
        let (map, home) = (member.ctx().map(), &member.ctx().identity.datacenter);
        let source = (map.version, member.voter_sets());
        if source == self.source {
            return;
        }
        let mut remote = BTreeMap::<_, Vec<_>>::new();
        if let [voters] = &source.1[..] {
            let ranked = voters_by_distance(&map, member.id(), home).into_iter();
            for node in ranked.filter(|node| voters.contains(&node.id)) {
                remote.entry(node.datacenter.clone()).or_default().push(node.id);
            }
        }
        let local = remote.remove(home).filter(|local| local.contains(&member.node_id()));
        *self = local.map_or_else(Self::default, |local| Self { local, remote, ..Self::default() });
        self.source = source;
    }

    /// Returns how many voters of the leader's datacenter complete a majority with all voters of another one. Returns
    /// `None` if two datacenters are no majority, or if there is only one.
    fn needed_from_leader(&self) -> Option<usize> {
        let size = self.remote.values().map(Vec::len).max()?;
        Some(self.majority().saturating_sub(size)).filter(|needed| *needed <= self.local.len())
    }

    /// Returns the voters that are not [`serving`] their datacenter.
    fn unused(&self, member: &Member) -> Vec<NodeId> {
        let by_datacenter = self.remote.values().chain([&self.local]).flat_map(|voters| {
            let serving = serving(member, voters);
            voters.iter().copied().filter(move |voter| Some(*voter) != serving)
        });
        by_datacenter.collect()
    }

    fn majority(&self) -> usize {
        self.source.1.first().map_or(0, BTreeSet::len) / 2 + 1
    }
}

async fn commit_early(member: &Member) {
    let (mut notices, mut durable) = (member.notices().received(), member.log().durable_changes());
    let (me, mut applied) = (member.node_id(), member.applied());
    // openraft commits at once, but responds only after all pending fsyncs. A later append therefore replaces this one
    // without waiting for the response.
    let mut append = pin!(Fuse::terminated());
    let mut committed = None;
    loop {
        let mut ends = notices.borrow_and_update().clone();
        ends.0.remove(&me);
        ends.0.extend(member.log().durable_in_term().map(|own| (me, own)));
        // The last notice stays after the group has outgrown early commits, but its entry is then applied.
        let applied_index = *applied.borrow_and_update();
        let is_new = move |entry: &LogId| Some(*entry) > committed && entry.index() > applied_index;
        let announced = ends.announced_to(me).filter(is_new);
        if announced.is_some()
            && let Some(target) = ends.committable(me, &member.voter_sets()).filter(is_new)
            && let Some(request) = commit_request(member, ends, target).await
        {
            committed = Some(target);
            append.set(member.raft().append_entries(request).fuse());
        }
        tokio::select! {
            biased;
            _response = &mut append => {}
            _ = notices.changed() => {}
            _ = durable.changed() => {}
            // The applied entry may be the membership whose commit was missing.
            Ok(()) = applied.changed(), if announced > committed => {}
        }
    }
}

/// Returns an append that commits `target`, if this follower may do so given `ends`. Returns `None` if the leader has
/// changed, or if the membership allows no early commit.
///
/// Reads openraft's state, because its metrics can lag. The append stays correct if the state changes before it arrives,
/// because `target` is then committed already.
async fn commit_request(member: &Member, ends: DurableEnds, target: LogId) -> Option<AppendRequest> {
    let (me, counters, (sender, vote)) = (member.node_id(), member.counters().clone(), oneshot::channel());
    let requested = member.raft().external_request(move |state| {
        let (vote, latest) = (*state.vote_ref(), state.membership_state.effective());
        let is_following = vote.committed && vote.leader_id == *target.committed_leader_id();
        // Condition 4.
        let is_committed = latest.log_id() == state.membership_state.committed().log_id();
        if is_following && is_committed && ends.committable(me, latest.get_joint_config()) >= Some(target) {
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
