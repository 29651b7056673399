//! Shortens a new leader's search for the end of each follower's matching log.
//!
//! openraft finds the last entry that a follower shares with a new leader by binary search. Each probe is an
//! append, so about a dozen WAN round trips pass before anything commits. However, every response, starting
//! with the granted vote, reports the follower's last durable entry. If the leader has the same entry, the
//! two logs agree up to it (Raft's Log Matching property), and probes of earlier indexes can be resolved
//! locally.
//!
//! This is safe because the local response claims only that the follower matches at the probed index. That
//! stays true for as long as this leader leads: the follower has accepted its vote, so only a later leader
//! can truncate those entries, and the follower then rejects this leader's appends. The local response does
//! not acknowledge a message either. openraft treats a match *at* the probed index only as a log position,
//! and uses it neither to extend the lease nor to confirm a read.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use trunkline_types::NodeId;
use trunkline_wire::internal::RaftLogId;

use crate::convert;
use crate::log::RaftLog;
use crate::raft::{AppendRequest, LeaderId, LogId};

/// The last durable entry that each follower first reported to this node as leader or candidate.
#[derive(Debug, Default)]
pub(crate) struct FollowerPositions(Mutex<BTreeMap<NodeId, ReportedPosition>>);

/// A follower's first report to one leader.
#[derive(Clone, Copy, Debug)]
struct ReportedPosition {
    leader: LeaderId,
    last_durable: LogId,
    /// The highest probed index that was resolved locally. Each index is resolved at most once.
    resolved_index: u64,
}

impl FollowerPositions {
    /// Records the last durable entry that `follower` reported after accepting the vote of `leader`. Only the
    /// first report per leader is kept.
    pub(super) fn record(&self, follower: NodeId, leader: LeaderId, last_durable: Option<&RaftLogId>) {
        let Some(Ok(last_durable)) =
            last_durable.map(|last_durable| convert::restore_leader(last_durable, &leader))
        else {
            return;
        };
        let mut positions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if positions.get(&follower).is_none_or(|position| position.leader != leader) {
            positions.insert(follower, ReportedPosition { leader, last_durable, resolved_index: 0 });
        }
    }

    /// Returns `true` if `request` is a probe that need not be sent, because the follower is known to match
    /// `log` beyond the request's `prev_log_id`. Marks that index as resolved.
    pub(super) fn resolve_probe(&self, follower: NodeId, request: &AppendRequest, log: &RaftLog) -> bool {
        let Some(previous) = &request.prev_log_id else { return false };
        let mut positions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(position) = positions.get_mut(&follower) else { return false };
        let is_before =
            previous.index() > position.resolved_index && previous.index() < position.last_durable.index();
        let is_resolved = !request.entries.is_empty()
            && position.leader == request.vote.leader_id
            && is_before
            && log.contains(&position.last_durable);
        if is_resolved {
            position.resolved_index = previous.index();
        }
        is_resolved
    }
}
