//! Linearizable reads with Raft's ReadIndex: obtains an index from the leader that covers all earlier
//! commits, and waits until it is applied here.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};
use trunkline_ports::ProposeError;
use trunkline_types::NodeId;
use trunkline_wire::internal::raft_confirmed::Outcome;
use trunkline_wire::internal::raft_frame::Body;
use trunkline_wire::internal::{RaftConfirm, RaftConfirmed, RaftLeaderHint};

use crate::convert;
use crate::member::Member;
use crate::propose::{HOPS_MAX, wait_ms};
use crate::raft::{AppendResponse, ReadPolicy, Vote};
use crate::route::{Route, RouteProgress, wait_before_retry};

/// The most heartbeats that reads cause per follower and WAN round trip.
const HEARTBEATS_PER_ROUND_TRIP: u32 = 16;
/// The most such heartbeats in flight to one follower. Beyond it, reads wait for the appends and the regular heartbeats.
const HEARTBEATS_IN_FLIGHT_MAX: usize = 32;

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
            () = sleep(member.timing().short_timeout), if is_leaderless => return,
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
        let announced = member.notices().announced();
        // This only fetches the index. The confirmation below makes the read safe, and not the lease.
        let linearizer = member.raft().get_read_linearizer(ReadPolicy::LeaseRead).await.ok()?;
        // A leader that is being replaced has failed above, so its heartbeats do not delay the election.
        let round = member.read_quorum().start_round();
        let leader = *linearizer.read_log_id().committed_leader_id();
        // The voters come from openraft's state, because its metrics can lag. They apply to this read only if the leader
        // is still the same.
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

/// Sends the heartbeats that confirm reads, until `member` stops. Reads that start during a pause share the next one.
///
/// openraft keeps only one heartbeat per follower in flight, so a read would first wait up to a round trip for the previous one.
pub(crate) async fn send_heartbeats(member: Arc<Member>) {
    let (ctx, mut rounds) = (member.ctx(), member.read_quorum().rounds());
    let mut windows = BTreeMap::<NodeId, Arc<Semaphore>>::new();
    while let Some(Ok(())) = member.stopped().run_until_cancelled(rounds.changed()).await {
        let is_own = |vote: &Vote| vote.committed && vote.leader_id.node_id == member.node_id();
        let (Some(vote), voters) = (member.log().vote().filter(is_own), member.voters()) else { continue };
        windows.retain(|follower, _| voters.contains(follower));
        for follower in voters.into_iter().filter(|voter| *voter != member.node_id()) {
            let window =
                windows.entry(follower).or_insert_with(|| Semaphore::new(HEARTBEATS_IN_FLIGHT_MAX).into());
            if let Ok(permit) = window.clone().try_acquire_owned() {
                let member = member.clone();
                ctx.process.spawn("raft-read-heartbeat", async move {
                    send_heartbeat(&member, follower, vote).await;
                    drop(permit);
                });
            }
        }
        let pause = ctx.batching.interval().max(ctx.map().round_trip_worst() / HEARTBEATS_PER_ROUND_TRIP);
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }
}

async fn send_heartbeat(member: &Member, follower: NodeId, vote: Vote) {
    let round = member.read_quorum().round();
    let response = member.peers().link(follower).submit(member.id(), Body::Append(convert::heartbeat(&vote)));
    if let Ok(Ok(Ok(Body::Appended(response)))) = timeout(member.timing().append_timeout, response).await
        && let Ok(AppendResponse::Success) = convert::to_append_response(&response, &vote.leader_id)
    {
        member.read_quorum().record(follower, vote.leader_id, round);
    }
}

async fn read_index_remote(member: &Member, peer: NodeId, hops: u32, deadline: Instant) -> Option<u64> {
    let request = RaftConfirm { hops, wait_ms: wait_ms(deadline) };
    let response = member.peers().link(peer).submit(member.id(), Body::Confirm(request));
    match tokio::time::timeout_at(deadline, response).await {
        Ok(Ok(Ok(Body::Confirmed(RaftConfirmed { outcome: Some(Outcome::Index(index)) })))) => Some(index),
        _ => None,
    }
}
