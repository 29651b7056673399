//! The voters of each Raft group.

use trunkline_types::{ClusterMap, DatacenterName, GroupId, GroupKind, Node, Phase, PlacementRef, Role};

use crate::rendezvous::Subject;

/// Returns the voters of `group` in all datacenters of the map's own placement.
///
/// The first voter in the result initializes the group and is its preferred leader. It is in a datacenter with the
/// shortest round trip to a quorum. If several datacenters qualify, the groups' preferred leaders are spread over
/// them. An ordering group can prefer another datacenter (see [`LeaderChooser`](crate::LeaderChooser)).
pub fn voters(map: &ClusterMap, group: GroupId) -> Vec<&Node> {
    voters_of(map.placement(), group)
}

/// Returns the voters to which the leader of `group` must move it: the target's in [`Phase::Vote`], and otherwise
/// [`voters`]. The first is the preferred leader.
pub fn required_voters(map: &ClusterMap, group: GroupId) -> Vec<&Node> {
    voters_of(map.voter_placement(), group)
}

/// Returns [`voters`], followed by the voters of `group` that only the other placement has.
pub fn all_voters(map: &ClusterMap, group: GroupId) -> Vec<&Node> {
    let mut all = voters(map, group);
    for voter in map.other().map(|other| voters_of(other, group)).unwrap_or_default() {
        if all.iter().all(|known| known.id != voter.id) {
            all.push(voter);
        }
    }
    all
}

/// Returns the voters of `group` in the order in which a node in `datacenter` should try them: local voters
/// first, then by round-trip time.
///
/// In [`Phase::Vote`] and [`Phase::Cancel`], the result has the voters of both placements, because either may be in the
/// group. In [`Phase::Copy`], the target's voters come last. They serve a caller whose map is out of date.
pub fn voters_by_distance<'a>(
    map: &'a ClusterMap,
    group: GroupId,
    datacenter: &DatacenterName,
) -> Vec<&'a Node> {
    let phase = map.phase();
    let mut voters =
        if phase.is_some_and(Phase::is_switched) { voters(map, group) } else { all_voters(map, group) };
    voters.sort_by_key(|node| {
        let is_waiting = phase == Some(Phase::Copy) && map.node(node.id).is_none();
        (is_waiting, map.round_trip(datacenter, &node.datacenter), node.datacenter != *datacenter)
    });
    voters
}

/// Returns the voters of `group` in `placement`, the preferred leader first.
pub fn voters_of(placement: PlacementRef<'_>, group: GroupId) -> Vec<&Node> {
    let mut datacenters: Vec<_> = placement.datacenters.iter().map(|datacenter| &datacenter.name).collect();
    let near = nearest_to_quorum(placement);
    datacenters.sort_by_key(|name| !near.contains(name));
    if !near.is_empty() {
        let offset = usize::from(group.number) % near.len();
        datacenters[..near.len()].rotate_left(offset);
    }
    datacenters.into_iter().flat_map(|datacenter| local_voters(placement, group, datacenter)).collect()
}

fn local_voters<'a>(
    placement: PlacementRef<'a>,
    group: GroupId,
    datacenter: &DatacenterName,
) -> Vec<&'a Node> {
    let role = match group.kind {
        GroupKind::Map | GroupKind::Ordering => Role::MessageId,
        GroupKind::Position => Role::SubscriptionPosition,
    };
    Subject::Group(group).ranked(placement.nodes_in(role, datacenter), placement.voters_per_datacenter)
}

/// Returns the datacenters with the shortest round trip to a majority of datacenters, in the placement's order.
fn nearest_to_quorum(placement: PlacementRef<'_>) -> Vec<&DatacenterName> {
    let names = || placement.datacenters.iter().map(|datacenter| &datacenter.name);
    let quorum_round_trip = |from: &DatacenterName| {
        let trip =
            |to: &DatacenterName| placement.round_trip(from, to).filter(|_| from != to).unwrap_or_default();
        let mut trips: Vec<_> = names().map(trip).collect();
        trips.sort();
        trips.get(trips.len() / 2).copied().unwrap_or_default()
    };
    let best = names().map(quorum_round_trip).min();
    names().filter(|name| Some(quorum_round_trip(name)) == best).collect()
}
