//! Chooses the next hop of a request to a group's leader, and the time of its next attempt.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use trunkline_ports::Leadership;
use trunkline_types::NodeId;

/// Delay before retrying an attempt that is known to have had no effect.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The next hop of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// This voter is the leader.
    Local,
    /// Forward to this node: the leader, or a voter that may be able to reach it.
    Forward(NodeId),
    /// No suitable voter is reachable now.
    Unreachable,
}

/// The remaining hops and the previous attempts of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RouteProgress {
    /// Number of times that the request may still be forwarded. The last hop must go to the leader.
    pub(crate) hops: u32,
    /// Number of earlier attempts by this voter.
    pub(crate) attempts: usize,
}

/// Returns the next hop from `me`. `others` returns the other voters, nearest first.
///
/// The first attempt goes to `leader`, and retries rotate through all reachable voters. This is because
/// `leader` may be stale, and nearby voters may be cut off from the current leader just like this one.
pub(crate) fn route(
    me: NodeId,
    leader: Option<NodeId>,
    RouteProgress { hops, attempts }: RouteProgress,
    others: impl FnOnce() -> Vec<NodeId>,
    is_up: impl Fn(NodeId) -> bool,
) -> Route {
    match leader {
        Some(leader) if leader == me => Route::Local,
        _ if hops == 0 => Route::Unreachable,
        Some(leader) if (attempts == 0 || hops == 1) && is_up(leader) => Route::Forward(leader),
        _ if hops == 1 => Route::Unreachable,
        _ => {
            let others = others().into_iter().filter(|&voter| Some(voter) != leader);
            let candidates: Vec<NodeId> =
                leader.into_iter().chain(others).filter(|&voter| is_up(voter)).collect();
            candidates
                .get(attempts % candidates.len().max(1))
                .map_or(Route::Unreachable, |&voter| Route::Forward(voter))
        }
    }
}

/// Waits for a leadership change or for [`RETRY_PAUSE`], whichever comes first. Returns `false` if `deadline` has
/// passed, or if the group has stopped.
pub(crate) async fn wait_before_retry(
    leadership: &mut watch::Receiver<Leadership>,
    deadline: Instant,
) -> bool {
    let until = deadline.min(Instant::now() + RETRY_PAUSE);
    let has_stopped = matches!(timeout_at(until, leadership.changed()).await, Ok(Err(_)));
    !has_stopped && Instant::now() < deadline
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);
    const OTHERS: [NodeId; 2] = [NodeId(2), NodeId(3)];

    #[tokio::test(start_paused = true)]
    async fn stopped_group_is_not_retried() {
        let (monitor, mut leadership) = watch::channel(Leadership::default());
        let deadline = Instant::now() + 10 * RETRY_PAUSE;
        assert!(wait_before_retry(&mut leadership, deadline).await);
        drop(monitor);
        assert!(!wait_before_retry(&mut leadership, deadline).await);
    }

    #[test]
    fn tries_leader_then_reachable_voters() {
        let to = |node| Route::Forward(NodeId(node));
        type Row = (Option<u64>, u32, usize, &'static [u64], Route);
        let table: &[Row] = &[
            (Some(1), 0, 0, &[], Route::Local),
            (Some(1), 2, 1, &[2, 3], Route::Local),
            (Some(3), 2, 0, &[2, 3], to(3)),
            (Some(3), 2, 1, &[2, 3], to(2)),
            (Some(3), 2, 2, &[2, 3], to(3)),
            (Some(3), 1, 0, &[3], to(3)),
            (Some(3), 0, 0, &[2, 3], Route::Unreachable),
            (Some(3), 2, 0, &[2], to(2)),
            (Some(3), 1, 0, &[2], Route::Unreachable),
            (Some(2), 2, 0, &[], Route::Unreachable),
            (None, 2, 0, &[2, 3], to(2)),
            (None, 2, 1, &[2, 3], to(3)),
            (None, 1, 0, &[2, 3], Route::Unreachable),
        ];
        for (leader, hops, attempts, up, expected) in table {
            let is_up = |peer: NodeId| up.contains(&peer.0);
            let next_hop = route(
                ME,
                leader.map(NodeId),
                RouteProgress { hops: *hops, attempts: *attempts },
                || OTHERS.to_vec(),
                is_up,
            );
            assert_eq!(next_hop, *expected, "leader {leader:?}, {hops} hops, {attempts} attempts, up {up:?}");
        }
    }
}
