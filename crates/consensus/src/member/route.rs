//! Chooses the next hop of a request to a group's leader.

use trunkline_types::NodeId;

/// The next hop of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// This voter is the leader.
    Here,
    /// Forward to this node: the leader, or a voter that may be able to reach it.
    To(NodeId),
    /// No suitable voter is reachable now.
    Nowhere,
}

/// The remaining hops and the previous attempts of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Way {
    /// Number of times that the request may still be forwarded. The last hop must go to the leader.
    pub(super) hops: u32,
    /// Number of earlier attempts by this voter.
    pub(super) attempts: usize,
}

/// Returns the next hop from `me`. `others` returns the other voters, nearest first.
///
/// The first attempt goes to `leader`, and retries rotate through all reachable voters. This is because
/// `leader` may be stale, and nearby voters may be cut off from the current leader just like this one.
pub(super) fn route(
    me: NodeId,
    leader: Option<NodeId>,
    Way { hops, attempts }: Way,
    others: impl FnOnce() -> Vec<NodeId>,
    is_up: impl Fn(NodeId) -> bool,
) -> Route {
    match leader {
        Some(leader) if leader == me => Route::Here,
        _ if hops == 0 => Route::Nowhere,
        Some(leader) if (attempts == 0 || hops == 1) && is_up(leader) => Route::To(leader),
        _ if hops == 1 => Route::Nowhere,
        _ => {
            let others = others().into_iter().filter(|&voter| Some(voter) != leader);
            let ways: Vec<NodeId> = leader.into_iter().chain(others).filter(|&voter| is_up(voter)).collect();
            ways.get(attempts % ways.len().max(1)).map_or(Route::Nowhere, |&voter| Route::To(voter))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);
    const OTHERS: [NodeId; 2] = [NodeId(2), NodeId(3)];

    #[test]
    fn a_request_goes_to_the_leader_and_then_to_each_voter_that_answers() {
        let to = |node| Route::To(NodeId(node));
        type Row = (Option<u64>, u32, usize, &'static [u64], Route);
        let table: &[Row] = &[
            (Some(1), 0, 0, &[], Route::Here),
            (Some(1), 2, 1, &[2, 3], Route::Here),
            (Some(3), 2, 0, &[2, 3], to(3)),
            (Some(3), 2, 1, &[2, 3], to(2)),
            (Some(3), 2, 2, &[2, 3], to(3)),
            (Some(3), 1, 0, &[3], to(3)),
            (Some(3), 0, 0, &[2, 3], Route::Nowhere),
            (Some(3), 2, 0, &[2], to(2)),
            (Some(3), 1, 0, &[2], Route::Nowhere),
            (Some(2), 2, 0, &[], Route::Nowhere),
            (None, 2, 0, &[2, 3], to(2)),
            (None, 2, 1, &[2, 3], to(3)),
            (None, 1, 0, &[2, 3], Route::Nowhere),
        ];
        for (leader, hops, attempts, up, expected) in table {
            let is_up = |peer: NodeId| up.contains(&peer.0);
            let found = route(
                ME,
                leader.map(NodeId),
                Way { hops: *hops, attempts: *attempts },
                || OTHERS.to_vec(),
                is_up,
            );
            assert_eq!(found, *expected, "leader {leader:?}, {hops} hops, {attempts} attempts, up {up:?}");
        }
    }
}
