//! The durability notices on which early commits rest, and the decisions that follow from them. ADR 42 has the numbered
//! conditions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use tokio::sync::watch;
use trunkline_types::{MutexExt as _, NodeId};

use crate::raft::LogId;

/// For each of some voters, an entry up to which it had fsynced its log before it voted in a later term than that entry's
/// (conditions 1 to 3).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DurableEnds(pub(crate) BTreeMap<NodeId, LogId>);

impl DurableEnds {
    /// Returns the last entry that `follower` shares with its leader, as far as that has announced it (conditions 1 and 2).
    pub(crate) fn announced_to(&self, follower: NodeId) -> Option<LogId> {
        let own = *self.0.get(&follower)?;
        let leader = own.committed_leader_id().node_id;
        durable_on_both(*self.0.get(&leader).filter(|_| leader != follower)?, own)
    }

    /// Returns the last entry that `follower` may commit, if `voter_sets` is its committed membership.
    pub(crate) fn committable(&self, follower: NodeId, voter_sets: &[BTreeSet<NodeId>]) -> Option<LogId> {
        // Condition 4.
        let [voters] = voter_sets else { return None };
        let announced = self.announced_to(follower)?;
        // Condition 5.
        let are_voters =
            voters.contains(&follower) && voters.contains(&announced.committed_leader_id().node_id);
        self.shared_by(voters.len() / 2 + 1, voters, announced).filter(|_| are_voters)
    }

    /// Returns the ends of `voters` in the log of the leader of `last`, each lowered to the last entry that `count` of them
    /// have. Returns `None` if they have none of its term.
    pub(crate) fn lowered_to(&self, count: usize, voters: &BTreeSet<NodeId>, last: LogId) -> Option<Self> {
        let limit = self.shared_by(count, voters, last)?;
        let lower = |voter: &NodeId| Some((*voter, durable_on_both(*self.0.get(voter)?, limit)?));
        Some(Self(voters.iter().filter_map(lower).collect()))
    }

    /// Returns the last entry, up to `last` and of its term, that `count` of `voters` have.
    fn shared_by(&self, count: usize, voters: &BTreeSet<NodeId>, last: LogId) -> Option<LogId> {
        let mut ends =
            Vec::from_iter(voters.iter().filter_map(|voter| durable_on_both(*self.0.get(voter)?, last)));
        ends.sort_unstable();
        ends.into_iter().nth_back(count.saturating_sub(1))
    }
}

/// Returns the last entry that two logs share, given the last durable entry of each. Returns `None` unless one leader
/// appended both (condition 3).
fn durable_on_both(a: LogId, b: LogId) -> Option<LogId> {
    (a.committed_leader_id() == b.committed_leader_id()).then(|| a.min(b))
}

/// The durability notices that this voter has sent and received in one group.
#[derive(Debug, Default)]
pub(crate) struct DurabilityNotices {
    sent: Mutex<SentNotice>,
    /// The voters that do not serve their datacenter, as far as this voter knows as leader.
    unused: Mutex<Vec<NodeId>>,
    /// The appends that the followers in this datacenter have acknowledged to this voter as leader.
    acknowledged: watch::Sender<DurableEnds>,
    /// The ends that arrived last. Keeping the highest ones would let a single wrong notice hide all later ones.
    received: watch::Sender<DurableEnds>,
}

/// The latest notice that this voter has sent as leader.
#[derive(Debug, Default)]
struct SentNotice {
    /// The highest entry that any notice has announced.
    last: Option<LogId>,
    /// The recipients that are a majority together with this voter, so that they need no other notice.
    sufficient_for: Vec<NodeId>,
}

impl DurabilityNotices {
    /// Records a notice, and forgets the nodes for which `is_member` is false.
    pub(crate) fn record_received(&self, notice: DurableEnds, is_member: impl Fn(NodeId) -> bool) {
        self.received.send_modify(|DurableEnds(ends)| {
            ends.extend(notice.0);
            ends.retain(|node, _| is_member(*node));
        });
    }

    /// Records that `follower` has acknowledged an append that ends with `last`, an entry of the append's term.
    pub(crate) fn record_acknowledged(&self, follower: NodeId, last: LogId) {
        self.acknowledged.send_if_modified(|DurableEnds(ends)| {
            let is_later = ends.get(&follower).is_none_or(|end| *end < last);
            if is_later {
                ends.insert(follower, last);
            }
            is_later
        });
    }

    /// Records the notice that this voter is about to send as leader.
    pub(crate) fn record_sent(&self, last: LogId, sufficient_for: Vec<NodeId>) {
        let mut sent = self.sent.locked();
        *sent = SentNotice { last: sent.last.max(Some(last)), sufficient_for };
    }

    /// Records the voters that do not serve their datacenter.
    pub(crate) fn record_unused(&self, voters: Vec<NodeId>) {
        *self.unused.locked() = voters;
    }

    /// Returns whether `follower` does not serve its datacenter, so that no caller normally waits for its commits.
    pub(crate) fn is_unused(&self, follower: NodeId) -> bool {
        self.unused.locked().contains(&follower)
    }

    /// Watches the notices that have arrived.
    pub(crate) fn received(&self) -> watch::Receiver<DurableEnds> {
        self.received.subscribe()
    }

    /// Watches the acknowledgements of the followers in this datacenter.
    pub(crate) fn acknowledged(&self) -> watch::Receiver<DurableEnds> {
        self.acknowledged.subscribe()
    }

    /// Returns the highest entry that this voter has announced as leader. A follower may have applied it.
    pub(crate) fn announced(&self) -> Option<LogId> {
        self.sent.locked().last
    }

    /// Returns whether the latest notice and the follower's own fsync are enough for `follower` to commit `entry`.
    pub(crate) fn is_sufficient(&self, follower: NodeId, entry: LogId) -> bool {
        let sent = self.sent.locked();
        sent.sufficient_for.contains(&follower)
            && sent.last.and_then(|last| durable_on_both(last, entry)) == Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::LeaderId;

    const NINE: &[u64] = &[1, 2, 3, 4, 5, 6, 7, 8, 9];

    /// Returns an entry of leader 1.
    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: NodeId(1) }, index)
    }

    /// Converts rows of a node, a term and an index.
    fn ends(rows: &[(u64, u64, u64)]) -> DurableEnds {
        DurableEnds(rows.iter().map(|&(node, term, index)| (NodeId(node), id(term, index))).collect())
    }

    fn set(nodes: &[u64]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn follower_commits_what_it_shares_with_the_leader_and_a_majority() {
        // The voter sets, the ends that follower 2 knows, and the index that it commits.
        type Row = (&'static str, &'static [&'static [u64]], &'static [(u64, u64, u64)], Option<u64>);
        let table: &[Row] = &[
            ("two voters", &[&[1, 2]], &[(1, 2, 5), (2, 2, 5)], Some(5)),
            ("follower is behind", &[&[1, 2, 3]], &[(1, 2, 5), (2, 2, 4), (3, 2, 5)], Some(4)),
            ("leader is behind", &[&[1, 2, 3]], &[(1, 2, 5), (2, 2, 6), (3, 2, 6)], Some(5)),
            ("majority without the leader", &[&[1, 2, 3]], &[(2, 2, 6), (3, 2, 6)], None),
            ("earlier term", &[&[1, 2, 3]], &[(1, 2, 5), (2, 1, 4)], None),
            ("later term", &[&[1, 2, 3]], &[(1, 2, 5), (2, 3, 6)], None),
            ("half", &[&[1, 2, 3, 4]], &[(1, 2, 5), (2, 2, 5)], None),
            (
                "five of nine",
                &[NINE],
                &[(1, 2, 9), (2, 2, 9), (3, 2, 7), (4, 2, 8), (5, 2, 9), (6, 2, 3)],
                Some(7),
            ),
            (
                "fifth in a later term",
                &[NINE],
                &[(1, 2, 5), (2, 2, 5), (3, 2, 5), (4, 2, 5), (5, 3, 6)],
                None,
            ),
            ("fifth is a learner", &[NINE], &[(1, 2, 5), (2, 2, 5), (3, 2, 5), (4, 2, 5), (10, 2, 5)], None),
            ("follower is a learner", &[&[1, 3, 4]], &[(1, 2, 5), (2, 2, 5), (3, 2, 5)], None),
            ("removed leader", &[&[2, 3, 4]], &[(1, 2, 5), (2, 2, 5), (3, 2, 5)], None),
            ("joint", &[&[1, 2, 3], &[1, 2, 4]], &[(1, 2, 5), (2, 2, 5)], None),
            ("not initialized", &[], &[(1, 2, 5), (2, 2, 5)], None),
        ];
        for (name, sets, known, expected) in table {
            let sets = Vec::from_iter(sets.iter().map(|nodes| set(nodes)));
            assert_eq!(ends(known).committable(NodeId(2), &sets).map(|id| id.index()), *expected, "{name}");
        }
        assert_eq!(ends(&[(1, 2, 5)]).committable(NodeId(1), &[set(&[1])]), None, "the leader itself");
    }

    #[test]
    fn leader_announces_only_what_enough_local_voters_have() {
        let notice = |rows| ends(rows).lowered_to(2, &set(&[1, 2, 3]), id(2, 9));
        assert_eq!(notice(&[(1, 2, 9), (2, 1, 4), (4, 2, 9)]), None);
        assert_eq!(
            notice(&[(1, 2, 9), (2, 2, 7), (3, 2, 6)]),
            Some(ends(&[(1, 2, 7), (2, 2, 7), (3, 2, 6)]))
        );
        assert_eq!(notice(&[(1, 2, 9), (2, 2, 11), (3, 1, 4)]), Some(ends(&[(1, 2, 9), (2, 2, 9)])));
    }

    #[test]
    fn notice_covers_only_its_recipients_and_its_term() {
        let notices = DurabilityNotices::default();
        notices.record_sent(id(2, 5), vec![NodeId(2)]);
        for (follower, entry, expected) in [
            (2, id(2, 4), true),
            (2, id(2, 5), true),
            (2, id(2, 6), false),
            (2, id(1, 3), false),
            (3, id(2, 5), false),
        ] {
            assert_eq!(notices.is_sufficient(NodeId(follower), entry), expected, "{follower}, {entry}");
        }
    }
}
