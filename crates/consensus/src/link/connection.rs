//! The task behind a link: it connects, performs the handshake, exchanges frames until the connection fails,
//! backs off and repeats.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{CallOptions, NodeContext, Peer, Receiver, Sender, TrafficClass};
use trunkline_types::limits::{CONNECT_TIMEOUT, HEARTBEAT_INTERVAL};
use trunkline_types::{Incarnation, NodeId};
use trunkline_wire::Status;
use trunkline_wire::internal::{RaftFrames, raft_service};

use super::pending::PendingRequests;
use super::{IDLE_INTERVAL, LINGER, LinkError, Request, can_linger, idle_timeout};
use crate::backoff::backoff;
use crate::rollback::RollbackGuard;

const BACKOFF_FIRST: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Maximum number of frames per message. Further frames go into the next message.
const FRAMES_MAX: usize = 256;
/// A message takes no more frames once it has reached this size.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Keeps `peer` connected and sends it the requests from `queue`, until the link is dropped.
pub(super) async fn run(
    ctx: NodeContext,
    peer: NodeId,
    guard: Arc<RollbackGuard>,
    mut queue: mpsc::Receiver<Request>,
    is_up: watch::Sender<bool>,
) {
    let mut attempts = 0_u32;
    while !queue.is_closed() {
        let pending = PendingRequests::default();
        match tokio::time::timeout(CONNECT_TIMEOUT, dial(&ctx, peer, &guard)).await {
            Ok(Ok((sender, receiver, incarnation))) => {
                is_up.send_replace(true);
                let connected_at = Instant::now();
                let record = |writes| guard.record(peer, incarnation, writes);
                let ended = exchange(&sender, receiver, &mut queue, &pending, record).await;
                is_up.send_replace(false);
                // A peer that fails right after each handshake does not reset the backoff.
                if connected_at.elapsed() >= BACKOFF_MAX {
                    attempts = 0;
                }
                tracing::debug!(%peer, ended, "Raft connection closed");
            }
            Ok(Err(status)) => tracing::debug!(%peer, %status, "failed to connect to a Raft peer"),
            Err(_) => tracing::debug!(%peer, "timed out connecting to a Raft peer"),
        }
        pending.fail_all();
        reject_until(
            Instant::now() + backoff(&ctx.process, BACKOFF_FIRST, BACKOFF_MAX, attempts),
            &mut queue,
        )
        .await;
        attempts = attempts.saturating_add(1);
    }
}

/// Opens a stream to `peer` and performs the handshake. Returns the stream and the peer's incarnation.
///
/// **Invariant** (I2): the responding node must be `peer`. A replacement node may have the same address and
/// an empty disk, and its responses must not be attributed to the node that it replaced.
async fn dial(
    ctx: &NodeContext,
    peer: NodeId,
    guard: &RollbackGuard,
) -> Result<(Sender<RaftFrames>, Receiver<RaftFrames>, Incarnation), Status> {
    let address = ctx.map().member(peer).map(|node| node.address.clone());
    let address = address.ok_or_else(|| Status::unavailable("the peer is not in the cluster map"))?;
    let to = Peer::new(address, TrafficClass::Consensus);
    let (sender, mut receiver) =
        ctx.network.open(&to, raft_service::EXCHANGE, CallOptions::default()).await?;
    let hello = guard.hello(peer);
    sender.send(&hello).await.map_err(|_| Status::unavailable("the stream is closed"))?;
    let response = receiver.next().await?.unwrap_or_default();
    let Some(envelope) = response.hello.filter(|hello| hello.node == peer.0) else {
        return Err(Status::unavailable("a different node responded at the peer's address"));
    };
    guard.check_response(peer, envelope.incarnation(), &response).await?;
    Ok((sender, receiver, envelope.incarnation()))
}

/// Waits until `end`, and fails every request that arrives meanwhile with `NotSent`.
async fn reject_until(end: Instant, queue: &mut mpsc::Receiver<Request>) {
    while let Ok(Some(request)) = tokio::time::timeout_at(end, queue.recv()).await {
        drop(request.reply.send(Err(LinkError::NotSent)));
    }
}

/// Reads and writes concurrently until either direction ends, and returns the reason. A blocked write never
/// delays reading.
async fn exchange(
    sender: &Sender<RaftFrames>,
    receiver: Receiver<RaftFrames>,
    queue: &mut mpsc::Receiver<Request>,
    pending: &PendingRequests,
    record_writes: impl Fn(u64),
) -> &'static str {
    tokio::select! {
        biased;
        ended = read(receiver, pending, record_writes) => ended,
        ended = write(sender, queue, pending) => ended,
    }
}

/// Dispatches responses to their requests until the stream ends or times out, and returns the reason.
async fn read(
    mut receiver: Receiver<RaftFrames>,
    pending: &PendingRequests,
    record_writes: impl Fn(u64),
) -> &'static str {
    let (mut received_at, mut check_after) = (Instant::now(), failure_timeout());
    loop {
        match tokio::time::timeout(check_after, receiver.next()).await {
            Ok(Ok(Some(message))) => {
                (received_at, check_after) = (Instant::now(), failure_timeout());
                record_writes(message.writes);
                message.frames.into_iter().for_each(|frame| pending.complete(frame));
            }
            Ok(Ok(None)) => return "closed by the peer",
            Ok(Err(_)) => return "transport error",
            Err(_) => {
                let timeout_at = match pending.busy_since() {
                    Some(since) => received_at.max(since) + failure_timeout(),
                    None => received_at + idle_timeout(),
                };
                if timeout_at <= Instant::now() {
                    return "the peer timed out";
                }
                check_after = timeout_at.duration_since(Instant::now()).min(HEARTBEAT_INTERVAL);
            }
        }
    }
}

/// Sends batches of requests, or keepalives if there are none, until the link or the stream closes. Returns
/// the reason.
async fn write(
    sender: &Sender<RaftFrames>,
    queue: &mut mpsc::Receiver<Request>,
    pending: &PendingRequests,
) -> &'static str {
    let mut next_at = Instant::now();
    loop {
        let interval = if pending.busy_since().is_none() { IDLE_INTERVAL } else { HEARTBEAT_INTERVAL };
        let message = match tokio::time::timeout(interval, queue.recv()).await {
            Ok(Some(first)) => {
                let first = linger(first, next_at, queue).await;
                // Yield, so that requests of other groups that the same tick or fsync triggers join this
                // message.
                tokio::task::yield_now().await;
                build_message(first, queue, pending)
            }
            Ok(None) => return "the link was dropped",
            Err(_) => RaftFrames::default(),
        };
        next_at = Instant::now() + LINGER;
        if sender.send(&message).await.is_err() {
            return "the stream is closed";
        }
    }
}

/// Collects requests until `until`, until one arrives that must not linger, or until a message is full.
async fn linger(first: Request, until: Instant, queue: &mut mpsc::Receiver<Request>) -> VecDeque<Request> {
    let mut batch = VecDeque::from([first]);
    while Instant::now() < until
        && batch.len() < FRAMES_MAX
        && batch.back().is_some_and(|last| can_linger(last.frame.body.as_ref()))
        && let Ok(Some(next)) = tokio::time::timeout_at(until, queue.recv()).await
    {
        batch.push_back(next);
    }
    batch
}

/// Builds a message from `first` and the queued requests, in order, up to the size limits. Skips cancelled
/// requests.
///
/// All of `first` is included, because at most its last request is large.
fn build_message(
    mut first: VecDeque<Request>,
    queue: &mut mpsc::Receiver<Request>,
    pending: &PendingRequests,
) -> RaftFrames {
    let mut message = RaftFrames::default();
    let mut bytes = 0;
    let mut next = first.pop_front();
    while let Some(Request { mut frame, reply }) = next {
        if !reply.is_closed() {
            frame.id = pending.register(reply);
            bytes += frame.encoded_len();
            message.frames.push(frame);
        }
        let full = message.frames.len() >= FRAMES_MAX || bytes >= MESSAGE_BYTES_MAX;
        next = first.pop_front().or_else(|| if full { None } else { queue.try_recv().ok() });
    }
    message
}
