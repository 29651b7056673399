//! Decides from a server's polls whether its datacenter is cut off from a Raft group.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::NodeId;

/// The result of one poll of a voter, for one of its groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PollResult {
    /// The voter leads the group, or follows its leader.
    Current,
    /// The voter has responded, but has not reported that.
    Responded,
    Failed,
}

/// A server's contact with the voters of one group.
#[derive(Debug, Default)]
pub(super) struct Contact {
    /// When a voter last reported being current. Until one has, the time of the first result.
    current_at: Option<Instant>,
    /// The voters whose latest poll has failed since then. Remote voters are not polled while a nearer one is current,
    /// so older failures say nothing about them.
    unreachable: BTreeSet<NodeId>,
}

impl Contact {
    pub(super) fn record(&mut self, voter: NodeId, result: PollResult, now: Instant) {
        self.current_at.get_or_insert(now);
        match result {
            PollResult::Current => *self = Self { current_at: Some(now), unreachable: BTreeSet::new() },
            PollResult::Responded => self.unreachable.retain(|other| *other != voter),
            PollResult::Failed => self.unreachable.extend([voter]),
        }
    }

    /// Returns whether no voter has been current for `timeout`, and too few of `voters` are reachable to elect a leader.
    pub(super) fn is_lost(&self, voters: &[NodeId], timeout: Duration, now: Instant) -> bool {
        let reachable = voters.iter().filter(|voter| !self.unreachable.contains(voter)).count();
        2 * reachable <= voters.len() && self.current_at.is_some_and(|at| now >= at + timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::PollResult::{Current, Failed, Responded};
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    #[test]
    fn contact_is_lost_only_without_a_reachable_majority() {
        type Row = (&'static str, &'static [(u64, PollResult)], bool);
        let table: [Row; 7] = [
            ("an election", &[(1, Responded), (2, Responded), (3, Responded)], false),
            ("another datacenter is lost", &[(1, Responded), (2, Failed), (3, Responded)], false),
            ("the local voter is down", &[(1, Failed)], false),
            ("a partition", &[(1, Responded), (2, Failed), (3, Failed)], true),
            ("two voters are down", &[(1, Failed), (2, Failed), (3, Responded)], true),
            ("a partition has healed", &[(2, Failed), (3, Failed), (2, Responded)], false),
            ("failures in different outages", &[(2, Failed), (1, Current), (3, Failed)], false),
        ];
        let (voters, now) = ([1, 2, 3].map(NodeId), Instant::now());
        for (name, polls, is_lost) in table {
            let mut contact = Contact::default();
            polls.iter().for_each(|&(voter, result)| contact.record(NodeId(voter), result, now));
            assert!(!contact.is_lost(&voters, TIMEOUT, now + TIMEOUT / 2), "{name}");
            assert_eq!(contact.is_lost(&voters, TIMEOUT, now + TIMEOUT), is_lost, "{name}");
        }
    }
}
