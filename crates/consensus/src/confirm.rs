//! Linearizable reads with Raft's ReadIndex: obtains an index from the leader that covers all earlier
//! commits, and waits until it is applied here.

use tokio::sync::oneshot;
use tokio::time::Instant;
use trunkline_ports::ProposeError;
use trunkline_types::NodeId;
use trunkline_wire::internal::raft_confirmed::Outcome;
use trunkline_wire::internal::raft_frame::Body;
use trunkline_wire::internal::{RaftConfirm, RaftConfirmed, RaftLeaderHint};

use crate::member::Member;
use crate::propose::{HOPS_MAX, wait_ms};
use crate::raft::ReadPolicy;
use crate::route::{Route, RouteProgress, wait_before_retry};

/// Waits until every entry that was committed before this call is applied here, and returns the applied
/// index.
pub(crate) async fn confirm(member: &Member, deadline: Instant) -> Result<u64, ProposeError> {
    let index = read_index(member, deadline).await?;
    let mut applied = member.applied();
    tokio::select! {
        biased;
        applied = applied.wait_for(|&applied| applied >= index) => match applied {
            Ok(applied) => Ok(*applied),
            Err(_) => Err(ProposeError::ShuttingDown),
        },
        () = wait_leaderless(member) => Err(ProposeError::NoQuorum(member.id())),
        () = tokio::time::sleep_until(deadline) => Err(ProposeError::NoQuorum(member.id())),
    }
}

/// Resolves when this voter has had no leader for the short timeout, even if other voters have one.
///
/// Commits do not reach this voter then, so the caller should try another voter.
async fn wait_leaderless(member: &Member) {
    let mut leadership = member.leadership();
    loop {
        let is_leaderless = leadership.borrow_and_update().leader.is_none();
        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() {
                return std::future::pending().await;
            },
            () = tokio::time::sleep(member.timing().short_timeout), if is_leaderless => return,
        }
    }
}

/// Obtains a read index. The request has no side effects, so it is retried until `deadline`.
async fn read_index(member: &Member, deadline: Instant) -> Result<u64, ProposeError> {
    let mut leadership = member.leadership();
    for attempts in 0.. {
        if member.stopped().is_cancelled() {
            return Err(ProposeError::ShuttingDown);
        }
        leadership.mark_unchanged();
        if let Some(index) =
            try_read_index(member, RouteProgress { hops: HOPS_MAX, attempts }, deadline).await
        {
            return Ok(index);
        }
        if !wait_before_retry(&mut leadership, deadline).await {
            break;
        }
    }
    Err(ProposeError::NoQuorum(member.id()))
}

/// Handles a read index request that a peer has forwarded. Makes a single attempt.
pub(crate) async fn confirm_for_peer(member: &Member, hops: u32, deadline: Instant) -> RaftConfirmed {
    let outcome =
        match try_read_index(member, RouteProgress { hops: hops.min(HOPS_MAX), attempts: 0 }, deadline).await
        {
            Some(index) => Outcome::Index(index),
            None => {
                Outcome::NotLeader(RaftLeaderHint { leader: member.leader().map_or(0, |leader| leader.0) })
            }
        };
    RaftConfirmed { outcome: Some(outcome) }
}

async fn try_read_index(member: &Member, progress: RouteProgress, deadline: Instant) -> Option<u64> {
    match member.route(progress) {
        Route::Local => read_index_local(member, deadline).await,
        Route::Forward(voter) => read_index_remote(member, voter, progress.hops - 1, deadline).await,
        Route::Unreachable => None,
    }
}

/// Obtains a read index as leader. It confirms leadership with a quorum instead of relying on the lease.
pub(crate) async fn read_index_local(member: &Member, deadline: Instant) -> Option<u64> {
    // The heartbeats of a read would keep the followers of a leader without a quorum from electing another one.
    if !member.is_leader() {
        return None;
    }
    let until = deadline.min(Instant::now() + member.timing().lease);
    let confirmed = async {
        let round = member.read_quorum().start_round();
        let announced = member.notices().announced();
        let linearizer = member.raft().get_read_linearizer(ReadPolicy::ReadIndex).await.ok()?;
        let leader = *linearizer.read_log_id().committed_leader_id();
        // openraft's confirmation is not sufficient; see `read_quorum`. The voters come from its state, because its
        // metrics can lag, and they apply to this read only if the leader is still the same.
        // `with_raft_state` would log an error if this read were cancelled meanwhile (openraft 0.10.0-alpha.37).
        let (sender, membership) = oneshot::channel();
        let requested = member.raft().external_request(move |state| {
            if state.vote_ref().leader_id == leader {
                let _cancelled = sender.send(state.membership_state.effective().clone());
            }
        });
        requested.await.ok()?;
        let membership = membership.await.ok()?;
        member.read_quorum().wait(leader, round, membership.get_joint_config()).await;
        // A follower may have committed an announced entry early. Those of earlier terms precede the linearizer's entry.
        let Some(announced) = announced.filter(|announced| announced > linearizer.read_log_id().log_id())
        else {
            return Some(linearizer.read_log_id().index());
        };
        // Wait here, because the entry may never commit. The caller would then wait for an index that no log reaches.
        member.applied().wait_for(|applied| *applied >= announced.index()).await.ok()?;
        Some(announced.index())
    };
    tokio::time::timeout_at(until, confirmed).await.ok()?
}

async fn read_index_remote(member: &Member, peer: NodeId, hops: u32, deadline: Instant) -> Option<u64> {
    let request = RaftConfirm { hops, wait_ms: wait_ms(deadline) };
    let response = member.peers().link(peer).submit(member.id(), Body::Confirm(request));
    match tokio::time::timeout_at(deadline, response).await {
        Ok(Ok(Ok(Body::Confirmed(RaftConfirmed { outcome: Some(Outcome::Index(index)) })))) => Some(index),
        _ => None,
    }
}
