//! Numbers the leader's proposals and tracks those in flight.

use std::collections::BTreeMap;

use trunkline_types::{LogId, NodeId, Sequence};

use crate::group::entry::Entry;

/// Identifies a Raft proposal among those that one leader makes during its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId(u64);

/// An entry for the caller to propose to Raft. The caller must pass the outcome to
/// [`Leader::completed`](crate::group::Leader::completed).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The ID under which the caller reports the outcome.
    pub id: ProposalId,
    /// The entry to propose.
    pub entry: Entry,
}

/// The kind of a proposal. Except for assignments, only one of each kind is in flight at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProposalKind {
    /// An assignment that orders each of these logs up to the given exclusive end.
    Assignment(Vec<(LogId, Sequence)>),
    EndIncarnations(NodeId),
    OpenEndedLogs,
    CloseLogs,
    Trim,
    ForgetProducers,
    /// The cutover for this map version.
    Cutover(u64),
    PreferLeader,
}

/// The proposals whose outcome is not known yet.
#[derive(Clone, Debug, Default)]
pub(super) struct InFlight {
    proposals: BTreeMap<ProposalId, ProposalKind>,
    last_id: u64,
}

impl InFlight {
    pub(super) fn len(&self) -> usize {
        self.proposals.len()
    }

    pub(super) fn contains(&self, kind: &ProposalKind) -> bool {
        self.proposals.values().any(|other| other == kind)
    }

    /// Gives `entry` the next ID, and tracks it until [`InFlight::complete`].
    pub(super) fn start(&mut self, entry: Entry, kind: ProposalKind) -> Proposal {
        self.last_id += 1;
        let id = ProposalId(self.last_id);
        self.proposals.insert(id, kind);
        Proposal { id, entry }
    }

    pub(super) fn complete(&mut self, id: ProposalId) -> Option<ProposalKind> {
        self.proposals.remove(&id)
    }
}
