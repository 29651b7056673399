//! The task behind a link: it connects, performs the handshake, exchanges frames until the connection fails,
//! backs off and repeats.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use trunkline_cluster::stream::{Dialer, Inbound, Outbound, StreamError, expect_node, reject_during};
use trunkline_ports::process::{align_timer, failure_timeout};
use trunkline_ports::{Backoff, Batching, NodeContext, Peer, TrafficClass};
use trunkline_types::limits::HEARTBEAT_INTERVAL;
use trunkline_types::{Incarnation, NodeId};
use trunkline_wire::Status;
use trunkline_wire::internal::{RaftFrames, raft_service};

use super::pending::PendingRequests;
use super::request::{IDLE_INTERVAL, Request, idle_timeout};
use crate::rollback::RollbackGuard;

const RECONNECT: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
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
    let mut dialer = Dialer::new(&ctx, RECONNECT);
    while !queue.is_closed() {
        match connect(&ctx, &mut dialer, peer, &guard).await {
            Ok((outbound, inbound, incarnation)) => {
                let pending = PendingRequests::default();
                is_up.send_replace(true);
                // A blocked write never delays reading.
                let Err(error) = tokio::select! {
                    biased;
                    ended = read(inbound, &pending, |writes| guard.record(peer, incarnation, writes)) => ended,
                    ended = write(outbound, &mut queue, &pending, &ctx.batching) => ended,
                };
                is_up.send_replace(false);
                pending.fail_all();
                tracing::debug!(%peer, %error, "Raft connection closed");
            }
            Err(error) => tracing::debug!(%peer, %error, "failed to connect to a Raft peer"),
        }
        reject_during(&mut queue, dialer.back_off(), Request::reject).await;
    }
}

/// Opens a stream to `peer` and performs the handshake. Returns the stream and the peer's incarnation.
async fn connect(
    ctx: &NodeContext,
    dialer: &mut Dialer,
    peer: NodeId,
    guard: &RollbackGuard,
) -> Result<(Outbound<RaftFrames>, Inbound<RaftFrames>, Incarnation), StreamError> {
    let address = ctx.map().member(peer).map(|node| node.address.clone());
    let address = address.ok_or_else(|| Status::unavailable("the peer is not in the cluster map"))?;
    let to = Peer::new(address, TrafficClass::Consensus);
    let (outbound, inbound, response) =
        dialer.connect(&to, raft_service::EXCHANGE, &guard.hello(peer)).await?;
    let incarnation = expect_node(response.hello.as_ref(), peer)?;
    guard.check_response(peer, incarnation, &response).await?;
    Ok((outbound, inbound, incarnation))
}

/// Dispatches responses to their requests until the stream ends or times out.
async fn read(
    mut inbound: Inbound<RaftFrames>,
    pending: &PendingRequests,
    record_writes: impl Fn(u64),
) -> Result<Infallible, StreamError> {
    let deadline = |silent_since: Instant| match pending.busy_since() {
        Some(busy_since) => silent_since.max(busy_since) + failure_timeout(),
        None => silent_since + idle_timeout(),
    };
    loop {
        let message = inbound.next_until(deadline).await?;
        record_writes(message.writes);
        message.frames.into_iter().for_each(|frame| pending.complete(frame));
    }
}

/// Sends batches of requests, or keepalives if there are none, until the link or the stream closes.
async fn write(
    mut outbound: Outbound<RaftFrames>,
    queue: &mut mpsc::Receiver<Request>,
    pending: &PendingRequests,
    batching: &Batching,
) -> Result<Infallible, StreamError> {
    loop {
        let interval = if pending.busy_since().is_none() { IDLE_INTERVAL } else { HEARTBEAT_INTERVAL };
        let keepalive_at = align_timer(Instant::now() + interval);
        let message = match tokio::time::timeout_at(keepalive_at, queue.recv()).await {
            Ok(first) => {
                let first = first.ok_or(StreamError::Closed)?;
                let first = linger(first, batching.flush_at(Instant::now()), queue).await;
                // Yield, so that requests of other groups that the same tick or fsync triggers join this
                // message.
                tokio::task::yield_now().await;
                build_message(first, queue, pending)
            }
            Err(_) => RaftFrames::default(),
        };
        outbound.ready().await?;
        outbound.send(&message).await?;
    }
}

/// Collects requests until `until`, until one arrives that needs a response, or until a message is full.
async fn linger(first: Request, until: Instant, queue: &mut mpsc::Receiver<Request>) -> VecDeque<Request> {
    let mut batch = VecDeque::from([first]);
    while Instant::now() < until
        && batch.len() < FRAMES_MAX
        && batch.back().is_some_and(|last| last.reply.is_none())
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
        if !reply.as_ref().is_some_and(|reply| reply.is_closed()) {
            if let Some(reply) = reply {
                frame.id = pending.register(reply);
            }
            bytes += frame.encoded_len();
            message.frames.push(frame);
        }
        let full = message.frames.len() >= FRAMES_MAX || bytes >= MESSAGE_BYTES_MAX;
        next = first.pop_front().or_else(|| if full { None } else { queue.try_recv().ok() });
    }
    message
}
