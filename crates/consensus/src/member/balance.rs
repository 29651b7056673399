//! Leader balancing: returns leadership to the group's first-ranked voter once that voter is healthy and
//! caught up.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::NodeId;

use super::Member;
use crate::raft::{RaftInstant as _, WatchReceiver as _};

/// Number of consecutive checks at which the preferred voter must be ready before a transfer.
const LOOKS: u32 = 2;
const COOL_DOWN_FIRST: Duration = Duration::from_secs(15);
const COOL_DOWN_MAX: Duration = Duration::from_secs(600);
/// Maximum number of entries that a voter may lag and still count as caught up. It receives them before it
/// takes over.
pub(super) const BEHIND_MAX: u64 = 64;

/// Whether a group's leadership should move away from this voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Look {
    /// This voter is not the leader, or is the preferred leader.
    Fine,
    /// This voter leads, but `to` is preferred. `is_ready` is `true` if `to` could take over now.
    Elsewhere { to: NodeId, is_ready: bool },
}

/// Decides when to transfer a group's leadership. A growing cooldown keeps leadership from flapping.
#[derive(Clone, Debug, Default)]
pub(crate) struct Balance {
    ready_looks: u32,
    not_before: Option<Instant>,
    cool_down: Duration,
}

impl Balance {
    /// Records one check, and returns the voter to transfer leadership to, if a transfer is due.
    pub(crate) fn look(&mut self, placement: Look, now: Instant) -> Option<NodeId> {
        let Look::Elsewhere { to, is_ready: true } = placement else {
            self.ready_looks = 0;
            return None;
        };
        self.ready_looks += 1;
        if self.ready_looks < LOOKS || self.not_before.is_some_and(|at| now < at) {
            return None;
        }
        self.ready_looks = 0;
        // Double the cooldown if the previous transfer did not last.
        let lasted = self.not_before.is_none_or(|at| now >= at + 4 * self.cool_down);
        self.cool_down = if lasted { COOL_DOWN_FIRST } else { (2 * self.cool_down).min(COOL_DOWN_MAX) };
        self.not_before = Some(now + self.cool_down);
        Some(to)
    }
}

impl Member {
    /// Checks whether this voter leads the group although another voter is preferred.
    pub(crate) fn look(&self) -> Look {
        if !self.leadership.borrow().is_here {
            return Look::Fine;
        }
        let map = self.host.map();
        let voters = self.voters();
        let ranked = trunkline_placement::voters(&map, self.id);
        match ranked.into_iter().map(|node| node.id).find(|node| voters.contains(node)) {
            Some(first) if first != self.me => Look::Elsewhere { to: first, is_ready: self.is_ready(first) },
            _ => Look::Fine,
        }
    }

    /// Returns whether `voter` is connected, has recently acknowledged a heartbeat, and lags by at most
    /// [`LAG_ENTRIES_MAX`] entries.
    pub(super) fn is_ready(&self, voter: NodeId) -> bool {
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        let last = data.last_log.map_or(0, |last| last.index());
        let matched = data.replication.as_ref().and_then(|progress| *progress.get(&voter)?);
        let heard = data.heartbeat.as_ref().and_then(|heard| *heard.get(&voter)?);
        matched.is_some_and(|matched| matched.index() + BEHIND_MAX >= last)
            && heard.is_some_and(|at| at.elapsed() < self.timing.election_max)
            && self.peers.is_up(voter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READY: Look = Look::Elsewhere { to: NodeId(2), is_ready: true };
    const NOT_READY: Look = Look::Elsewhere { to: NodeId(2), is_ready: false };

    #[tokio::test(start_paused = true)]
    async fn leadership_is_handed_over_when_all_was_well_twice_and_ever_later_if_it_does_not_last() {
        let (mut balance, start) = (Balance::default(), Instant::now());
        let mut look = |seconds, placement| balance.look(placement, start + Duration::from_secs(seconds));
        assert_eq!(look(0, Look::Fine), None);
        assert_eq!(look(3, READY), None);
        assert_eq!(look(6, NOT_READY), None, "a failed check resets the count");
        assert_eq!(look(9, READY), None);
        assert_eq!(look(12, READY), Some(NodeId(2)));
        assert_eq!((look(15, READY), look(18, READY)), (None, None), "the first cooldown is 15 s");
        assert_eq!(look(27, READY), Some(NodeId(2)));
        assert_eq!((look(50, READY), look(53, READY)), (None, None), "the second cooldown is 30 s");
        assert_eq!(look(57, READY), Some(NodeId(2)));
        assert_eq!(look(400, Look::Fine), None);
        assert_eq!((look(403, READY), look(406, READY)), (None, Some(NodeId(2))));
        assert_eq!((look(420, READY), look(423, READY)), (None, Some(NodeId(2))), "a lasting transfer resets the cooldown");
    }
}
