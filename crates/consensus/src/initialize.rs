//! Bootstraps a group by setting its first membership, exactly once.
//!
//! Only the first-ranked voter initializes a group, and only if the group cannot exist already. Otherwise a
//! voter that has lost its state would start a second history. It therefore queries the other voters first,
//! and proceeds only when every possible quorum contains a voter that has reported the group as
//! uninitialized.
//!
//! Nodes that were added later are uninitialized although the group exists. They therefore never take part in this.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_rpc::{Backoff, CallOptions, Peer, TrafficClass};
use trunkline_types::{Node, NodeId};
use trunkline_wire::internal::RaftGetMembershipRequest;
use trunkline_wire::internal::raft_service::GET_MEMBERSHIP;

use crate::member::Member;
use crate::raft::{InitializeError, RaftError};

const BACKOFF_FIRST: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a group already exists, according to the other voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GroupExistence {
    /// Some voter has the group. Its leader will contact this voter.
    Exists,
    /// Every quorum contains a voter that does not have the group, so nothing can have been committed.
    Absent,
    /// Too few voters have responded to decide.
    Undecided,
}

impl GroupExistence {
    /// Evaluates whether each other voter has initialized the group. `None` stands for a voter that did not
    /// respond.
    fn from_responses(responses: &[Option<bool>]) -> Self {
        if responses.contains(&Some(true)) {
            return Self::Exists;
        }
        let voters = responses.len() + 1;
        let needed = voters.div_ceil(2).min(responses.len());
        let uninitialized = responses.iter().filter(|response| **response == Some(false)).count();
        if uninitialized >= needed { Self::Absent } else { Self::Undecided }
    }
}

/// Retries with backoff until the group is initialized or stopped. Only the first-ranked voter acts, and
/// the others wait.
pub(crate) async fn keep_initializing(member: Arc<Member>) {
    let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
    while !member.is_initialized() {
        let map = member.ctx().map();
        let voters = trunkline_placement::voters(&map, member.id());
        let are_founders = map.change.is_none() && voters.iter().all(|voter| map.is_founder(voter.id));
        if are_founders && voters.first().is_some_and(|first| first.id == member.node_id()) {
            match query_existence(&member, &voters).await {
                GroupExistence::Exists => return,
                GroupExistence::Absent => initialize(&member, &voters).await,
                GroupExistence::Undecided => {}
            }
        }
        tokio::select! {
            biased;
            () = member.stopped().cancelled() => return,
            () = backoff.wait(&member.ctx().process) => {}
        }
    }
}

async fn query_existence(member: &Member, voters: &[&Node]) -> GroupExistence {
    let others = voters.iter().filter(|voter| voter.id != member.node_id());
    GroupExistence::from_responses(&join_all(others.map(|voter| query_initialized(member, voter))).await)
}

/// Returns whether `voter` has initialized the group, or `None` if the call fails.
async fn query_initialized(member: &Member, voter: &Node) -> Option<bool> {
    let request = RaftGetMembershipRequest {
        envelope: Some(member.ctx().envelope()),
        group: member.id().to_u32(),
        check_settled: false,
    };
    let to = Peer::new(voter.address.as_str(), TrafficClass::Consensus);
    let options = CallOptions::until(Instant::now() + QUERY_TIMEOUT);
    let response = member.ctx().network.call(&to, GET_MEMBERSHIP, &request, options).await;
    response.ok().filter(|response| response.node == voter.id.0).map(|response| response.initialized)
}

async fn initialize(member: &Member, voters: &[&Node]) {
    let ids: BTreeSet<NodeId> = voters.iter().map(|voter| voter.id).collect();
    match member.raft().initialize(ids).await {
        Ok(()) => tracing::info!(group = %member.id(), "initialized the Raft group"),
        // An existing leader reached this voter while the queries were in flight.
        Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
        Err(error) if member.stopped().is_cancelled() => {
            tracing::debug!(group = %member.id(), %error, "the group stopped during initialization")
        }
        Err(error) => {
            tracing::warn!(group = %member.id(), %error, "failed to initialize the Raft group; retrying")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YES: Option<bool> = Some(true);
    const NO: Option<bool> = Some(false);

    #[test]
    fn absence_requires_intersecting_every_quorum() {
        let table: &[(&[Option<bool>], GroupExistence)] = &[
            (&[], GroupExistence::Absent),
            (&[None], GroupExistence::Undecided),
            (&[NO], GroupExistence::Absent),
            (&[YES], GroupExistence::Exists),
            (&[NO, None], GroupExistence::Undecided),
            (&[NO, NO], GroupExistence::Absent),
            (&[None, YES], GroupExistence::Exists),
            (&[NO, None, None], GroupExistence::Undecided),
            (&[NO, NO, None], GroupExistence::Absent),
            (&[NO, NO, None, None], GroupExistence::Undecided),
            (&[NO, NO, NO, None], GroupExistence::Absent),
            (&[NO, NO, NO, YES], GroupExistence::Exists),
        ];
        for (responses, expected) in table {
            assert_eq!(GroupExistence::from_responses(responses), *expected, "{responses:?}");
        }
    }
}
