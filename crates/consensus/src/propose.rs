//! Proposes entries: locally if this voter leads, otherwise by forwarding to the leader or to a voter that
//! can reach it.
//!
//! A proposal is retried only if the previous attempt is known not to have appended it.

use std::num::NonZeroU64;

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_ports::{Committed, ProposeError};
use trunkline_types::NodeId;
use trunkline_types::limits::{FRAME_BYTES_MAX, POLICY_BYTES_MAX};
use trunkline_wire::internal::raft_frame::Body;
use trunkline_wire::internal::raft_proposed::Outcome;
use trunkline_wire::internal::{RaftCommitted, RaftLeaderHint, RaftProposal, RaftProposed};

use crate::entry;
use crate::link::LinkError;
use crate::member::Member;
use crate::raft::{ClientWriteError, RaftError};
use crate::route::{Route, RouteProgress, wait_before_retry};

/// Maximum number of times that a request is forwarded: once to a voter in a third datacenter, and from there
/// to the leader.
pub(crate) const HOPS_MAX: u32 = 2;
/// Maximum size of a proposed entry. It leaves enough room in a transport frame for the other entries of a
/// batch.
const ENTRY_BYTES_MAX: usize = 2 << 20;

const _: () = assert!(2 * ENTRY_BYTES_MAX < FRAME_BYTES_MAX);
// An entry of group 0 can be a whole cluster map, including its access policy.
const _: () = assert!(POLICY_BYTES_MAX + (768 << 10) <= ENTRY_BYTES_MAX);

/// The outcome of one attempt to propose an entry.
enum AttemptOutcome {
    Committed(Committed),
    /// The entry was not appended, so a retry is safe and may succeed.
    NotProposed,
    /// The entry was not appended because of backpressure. It is not retried.
    Overloaded,
    /// Not proposed, because the entry is malformed.
    Invalid(String),
    /// The entry may or may not be committed.
    Unknown,
}

/// Proposes `entry` and waits until this voter or the leader has applied it, or until `deadline`.
pub(crate) async fn propose(
    member: &Member,
    entry: Bytes,
    deadline: Instant,
) -> Result<Committed, ProposeError> {
    if entry.len() > ENTRY_BYTES_MAX {
        return Err(ProposeError::Overloaded(member.id()));
    }
    let Some(_permit) = member.admit(entry.len()) else {
        return Err(ProposeError::Overloaded(member.id()));
    };
    let mut leadership = member.leadership();
    for attempts in 0.. {
        if member.stopped().is_cancelled() {
            return Err(ProposeError::ShuttingDown);
        }
        leadership.mark_unchanged();
        match attempt(member, &entry, attempts, deadline).await {
            AttemptOutcome::Committed(committed) => return Ok(committed),
            AttemptOutcome::Unknown => return Err(ProposeError::Unknown(member.id())),
            AttemptOutcome::Overloaded => return Err(ProposeError::Overloaded(member.id())),
            AttemptOutcome::Invalid(reason) => return Err(ProposeError::Invalid(member.id(), reason)),
            AttemptOutcome::NotProposed if wait_before_retry(&mut leadership, deadline).await => {}
            AttemptOutcome::NotProposed => break,
        }
    }
    Err(ProposeError::NoQuorum(member.id()))
}

/// Handles a proposal that a peer has forwarded. Makes a single attempt, because the originating voter
/// decides about retries.
pub(crate) async fn propose_for_peer(
    member: &Member,
    proposal: RaftProposal,
    deadline: Instant,
) -> RaftProposed {
    let hint = || RaftLeaderHint { leader: member.leader().map_or(0, |leader| leader.0) };
    let (entry, id, hops) = (&proposal.entry, NonZeroU64::new(proposal.id), proposal.hops.min(HOPS_MAX));
    let attempted = match member.route(RouteProgress { hops, attempts: 0 }) {
        Route::Local => propose_local(member, entry, id, deadline).await,
        Route::Forward(voter) => propose_remote(member, voter, entry, id, hops - 1, deadline).await,
        Route::Unreachable => AttemptOutcome::NotProposed,
    };
    let outcome = match attempted {
        AttemptOutcome::Committed(Committed { index, result }) => {
            Outcome::Committed(RaftCommitted { index, result })
        }
        AttemptOutcome::NotProposed => Outcome::NotLeader(hint()),
        AttemptOutcome::Overloaded => Outcome::Overloaded(true),
        AttemptOutcome::Invalid(reason) => Outcome::Invalid(reason),
        AttemptOutcome::Unknown => Outcome::Unknown(true),
    };
    RaftProposed { outcome: Some(outcome) }
}

/// Makes one attempt at a proposal that originates on this voter, after `attempts` earlier ones.
async fn attempt(member: &Member, entry: &Bytes, attempts: usize, deadline: Instant) -> AttemptOutcome {
    match member.route(RouteProgress { hops: HOPS_MAX, attempts }) {
        Route::Local => propose_local(member, entry, None, deadline).await,
        Route::Forward(voter) => {
            let id = NonZeroU64::new(member.ctx().process.random()).unwrap_or(NonZeroU64::MIN);
            let registration = member.proposals().register(id, entry.clone());
            // State machines are deterministic, so this voter's result equals the leader's.
            tokio::select! {
                biased;
                committed = registration.applied() => AttemptOutcome::Committed(committed),
                outcome = propose_remote(member, voter, entry, Some(id), HOPS_MAX - 1, deadline) => outcome,
            }
        }
        Route::Unreachable => AttemptOutcome::NotProposed,
    }
}

async fn propose_local(
    member: &Member,
    entry: &[u8],
    id: Option<NonZeroU64>,
    deadline: Instant,
) -> AttemptOutcome {
    if entry.len() > ENTRY_BYTES_MAX {
        return AttemptOutcome::Invalid(format!("the entry exceeds {} bytes", ENTRY_BYTES_MAX));
    }
    if let Err(reason) = member.validate(entry) {
        return AttemptOutcome::Invalid(reason);
    }
    // A proposal that has waited past its deadline would only be repeated by its caller.
    if !member.is_leader() || Instant::now() >= deadline {
        return AttemptOutcome::NotProposed;
    }
    let written = member.raft().client_write(entry::command(entry, id));
    match tokio::time::timeout_at(deadline, written).await {
        Ok(Ok(response)) => {
            AttemptOutcome::Committed(Committed { index: response.log_id.index(), result: response.data })
        }
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => AttemptOutcome::NotProposed,
        Ok(Err(RaftError::APIError(_) | RaftError::Fatal(_))) | Err(_) => AttemptOutcome::Unknown,
    }
}

async fn propose_remote(
    member: &Member,
    peer: NodeId,
    entry: &Bytes,
    id: Option<NonZeroU64>,
    hops: u32,
    deadline: Instant,
) -> AttemptOutcome {
    if Instant::now() >= deadline {
        return AttemptOutcome::NotProposed;
    }
    let id = id.map_or(0, NonZeroU64::get);
    let proposal = RaftProposal { entry: entry.clone(), hops, wait_ms: wait_ms(deadline), id };
    let response = member.peers().link(peer).submit(member.id(), Body::Propose(proposal));
    match tokio::time::timeout_at(deadline, response).await {
        Ok(Ok(Ok(Body::Proposed(RaftProposed { outcome: Some(outcome) })))) => match outcome {
            Outcome::Committed(RaftCommitted { index, result }) => {
                AttemptOutcome::Committed(Committed { index, result })
            }
            Outcome::NotLeader(_) => AttemptOutcome::NotProposed,
            Outcome::Overloaded(_) => AttemptOutcome::Overloaded,
            Outcome::Invalid(reason) => AttemptOutcome::Invalid(reason),
            Outcome::Unknown(_) => AttemptOutcome::Unknown,
        },
        Ok(Ok(Ok(Body::Refused(_)) | Err(LinkError::NotSent))) => AttemptOutcome::NotProposed,
        Ok(Ok(Ok(_) | Err(LinkError::Lost)) | Err(_)) | Err(_) => AttemptOutcome::Unknown,
    }
}

/// Returns the milliseconds that remain until `deadline`.
pub(crate) fn wait_ms(deadline: Instant) -> u32 {
    let left = deadline.saturating_duration_since(Instant::now());
    u32::try_from(left.as_millis()).unwrap_or(u32::MAX)
}
