//! Leader balancing: returns leadership to the group's preferred voter once that voter is healthy and
//! caught up.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_ports::load::Load;
use trunkline_types::NodeId;

/// Number of consecutive checks at which the preferred voter must be ready before a transfer.
const READY_CHECKS_MIN: u32 = 2;
const COOL_DOWN_FIRST: Duration = Duration::from_secs(15);
const COOL_DOWN_MAX: Duration = Duration::from_secs(600);
/// The time that [`Load`] needs to measure the pressure on the CPU, which it does only on demand.
const MEASURE_FOR: Duration = Duration::from_millis(200);

/// Whether a group's leadership should move away from this voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaderPlacement {
    /// This voter is not the leader, or is the preferred leader.
    Balanced,
    /// This voter leads, but `to` is preferred. `is_ready` is `true` if `to` could take over now.
    Misplaced { to: NodeId, is_ready: bool },
}

/// Decides when to transfer a group's leadership. A growing cooldown keeps leadership from flapping.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderBalancer {
    ready_checks: u32,
    not_before: Option<Instant>,
    cool_down: Duration,
}

/// Returns whether this node is too busy for a transfer, which pauses writes and makes the stores repeat their reports.
pub(crate) async fn is_under_pressure(load: &Load) -> bool {
    if load.is_congested() {
        return true;
    }
    tokio::time::sleep(MEASURE_FOR).await;
    load.is_congested() || load.bottleneck().is_some()
}

impl LeaderBalancer {
    /// Discards the checks so far, so that no transfer follows the next one.
    pub(crate) fn postpone(&mut self) {
        self.ready_checks = 0;
    }

    /// Records one check, and returns the voter to transfer leadership to, if a transfer is due.
    pub(crate) fn check(&mut self, placement: LeaderPlacement, now: Instant) -> Option<NodeId> {
        let LeaderPlacement::Misplaced { to, is_ready: true } = placement else {
            self.ready_checks = 0;
            return None;
        };
        self.ready_checks += 1;
        if self.ready_checks < READY_CHECKS_MIN || self.not_before.is_some_and(|at| now < at) {
            return None;
        }
        self.ready_checks = 0;
        // Double the cooldown if the previous transfer did not last.
        let lasted = self.not_before.is_none_or(|at| now >= at + 4 * self.cool_down);
        self.cool_down = if lasted { COOL_DOWN_FIRST } else { (2 * self.cool_down).min(COOL_DOWN_MAX) };
        self.not_before = Some(now + self.cool_down);
        Some(to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READY: LeaderPlacement = LeaderPlacement::Misplaced { to: NodeId(2), is_ready: true };
    const NOT_READY: LeaderPlacement = LeaderPlacement::Misplaced { to: NodeId(2), is_ready: false };

    #[tokio::test(start_paused = true)]
    async fn transfer_needs_two_checks_and_cooldown() {
        let (mut balancer, start) = (LeaderBalancer::default(), Instant::now());
        let mut check = |seconds, placement| balancer.check(placement, start + Duration::from_secs(seconds));
        assert_eq!(check(0, LeaderPlacement::Balanced), None);
        assert_eq!(check(3, READY), None);
        assert_eq!(check(6, NOT_READY), None, "a failed check resets the count");
        assert_eq!(check(9, READY), None);
        assert_eq!(check(12, READY), Some(NodeId(2)));
        assert_eq!((check(15, READY), check(18, READY)), (None, None), "the first cooldown is 15 s");
        assert_eq!(check(27, READY), Some(NodeId(2)));
        assert_eq!((check(50, READY), check(53, READY)), (None, None), "the second cooldown is 30 s");
        assert_eq!(check(57, READY), Some(NodeId(2)));
        assert_eq!(check(400, LeaderPlacement::Balanced), None);
        assert_eq!((check(403, READY), check(406, READY)), (None, Some(NodeId(2))));
        assert_eq!(
            (check(420, READY), check(423, READY)),
            (None, Some(NodeId(2))),
            "a lasting transfer resets the cooldown"
        );
    }
}
