//! Chooses the route of a group's reports: directly to the leader, or through another voter if the leader is
//! unreachable.

use std::collections::BTreeMap;
use std::sync::Arc;

use trunkline_ports::Leadership;
use trunkline_types::NodeId;

use crate::link::LinkStates;
use crate::member::Member;
use crate::voter::{Voter, peers};

/// The next hop of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextHop {
    /// This voter is the leader.
    Local,
    /// The forwarding stream to this voter.
    Link(NodeId),
}

/// The route to the leader of one term. Any change restarts the stores' reports, because those in flight may
/// be lost, and a new leader has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Route {
    term: u64,
    leader: Option<NodeId>,
    /// `None` if the leader is unreachable.
    pub(crate) next: Option<NextHop>,
    /// The connection epoch of the next hop's stream.
    epoch: u64,
}

/// The route of each ordering group, by group number.
pub(crate) type Routes = BTreeMap<u16, Route>;

impl Route {
    /// Returns whether the route goes through a voter other than the leader.
    fn is_indirect(&self) -> bool {
        matches!(self.next, Some(NextHop::Link(peer)) if Some(peer) != self.leader)
    }

    /// Returns whether other voters may forward reports through this one, because it leads or reaches the
    /// leader directly.
    pub(crate) fn is_direct(&self) -> bool {
        match self.next {
            Some(NextHop::Local) => true,
            Some(NextHop::Link(peer)) => Some(peer) == self.leader,
            None => false,
        }
    }
}

/// Returns the packed IDs of the groups for which other voters may forward reports through this one.
pub(crate) fn reachable_groups(voter: &Voter) -> Vec<u32> {
    let routes = voter.routes.borrow();
    let reachable =
        voter.members.values().filter(|member| routes.get(&member.number).is_some_and(Route::is_direct));
    reachable.map(|member| member.id().to_u32()).collect()
}

/// Updates the route of one group whenever its leadership or a link changes. Runs until shutdown.
pub(crate) async fn maintain(voter: Arc<Voter>, member: Arc<Member>) {
    let mut leadership = member.group.leadership();
    let mut links = voter.links.subscribe();
    loop {
        let current = *leadership.borrow_and_update();
        let nearest = peers(&voter.ctx, member.group.as_ref());
        let route = choose(&member, voter.ctx.identity.node, current, &links.borrow_and_update(), &nearest);
        let changed =
            voter.routes.send_if_modified(|routes| routes.insert(member.number, route) != Some(route));
        if let (true, Some(NextHop::Link(via))) = (changed && route.is_indirect(), route.next) {
            let leader = route.leader;
            tracing::debug!(group = %member.id(), %via, ?leader, "reports go through another voter");
        }
        tokio::select! {
            biased;
            () = voter.shutdown.stopped() => return,
            changed = leadership.changed() => if changed.is_err() { return },
            changed = links.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns the best route: local, else direct, else through the first voter in `nearest` that reaches the
/// leader.
fn choose(
    member: &Member,
    node_id: NodeId,
    Leadership { term, leader, .. }: Leadership,
    links: &LinkStates,
    nearest: &[NodeId],
) -> Route {
    let no_route = Route { term, leader, next: None, epoch: 0 };
    if leader == Some(node_id) {
        return Route { next: Some(NextHop::Local), ..no_route };
    }
    let group = member.id().to_u32();
    let direct =
        leader.and_then(|leader| links.get(&leader).filter(|link| link.is_up).map(|link| (leader, link)));
    // This also applies if this voter has no leader, because another voter may have one.
    let indirect = || {
        let up = nearest.iter().filter_map(|peer| links.get(peer).map(|link| (*peer, link)));
        up.into_iter().find(|(_, link)| link.is_up && link.reachable_groups.contains(&group))
    };
    match direct.or_else(indirect) {
        Some((peer, link)) => Route { next: Some(NextHop::Link(peer)), epoch: link.epoch, ..no_route },
        None => no_route,
    }
}
