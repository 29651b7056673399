//! Keeps one peer connected: dial, say hello, exchange until it breaks, wait, again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{CallOptions, Class, Host, Peer, Receiver, Sender};
use trunkline_types::limits::{CONNECT_TIMEOUT, HEARTBEAT_INTERVAL};
use trunkline_types::{Boot, NodeId};
use trunkline_wire::Status;
use trunkline_wire::internal::{RaftFrames, raft_service};

use super::pending::Pending;
use super::{APART, IDLE_INTERVAL, NoAnswer, Request, can_wait, idle_timeout};
use crate::backoff::backoff;
use crate::rollback::RollbackGuard;

const BACKOFF_FIRST: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// A message is closed when it has so much; the rest goes in the next.
const FRAMES_MAX: usize = 256;
const MESSAGE_BYTES_MAX: usize = 1 << 20;

pub(super) async fn run(
    host: Host,
    peer: NodeId,
    guard: Arc<RollbackGuard>,
    mut queue: mpsc::Receiver<Request>,
    is_up: watch::Sender<bool>,
) {
    let mut attempts = 0_u32;
    while !queue.is_closed() {
        let pending = Pending::default();
        match tokio::time::timeout(CONNECT_TIMEOUT, dial(&host, peer, &guard)).await {
            Ok(Ok((sender, receiver, boot))) => {
                is_up.send_replace(true);
                let opened = Instant::now();
                let record = |writes| guard.record(peer, boot, writes);
                let ended = exchange(&sender, receiver, &mut queue, &pending, record).await;
                is_up.send_replace(false);
                // A peer that fails right after each handshake does not reset the backoff.
                if opened.elapsed() >= BACKOFF_MAX {
                    attempts = 0;
                }
                tracing::debug!(%peer, ended, "a Raft connection has ended");
            }
            Ok(Err(status)) => tracing::debug!(%peer, %status, "a Raft connection could not be made"),
            Err(_) => tracing::debug!(%peer, "a Raft connection could not be made in time"),
        }
        pending.lose_all();
        refuse_until(
            Instant::now() + backoff(&host.process, BACKOFF_FIRST, BACKOFF_MAX, attempts),
            &mut queue,
        )
        .await;
        attempts = attempts.saturating_add(1);
    }
}

/// **Invariant** (I2): whoever answers is the peer. A node that has replaced it may have its address and an empty disk; what
/// it says would count as the word of the one that is gone.
async fn dial(
    host: &Host,
    peer: NodeId,
    guard: &RollbackGuard,
) -> Result<(Sender<RaftFrames>, Receiver<RaftFrames>, Boot), Status> {
    let address = host.map().member(peer).map(|node| node.address.clone());
    let address = address.ok_or_else(|| Status::unavailable("the map does not know the peer"))?;
    let to = Peer::new(address, Class::Consensus);
    let (sender, mut receiver) =
        host.network.open(&to, raft_service::EXCHANGE, CallOptions::default()).await?;
    let hello = guard.hello(peer);
    sender.send(&hello).await.map_err(|_| Status::unavailable("the stream is closed"))?;
    let answer = receiver.next().await?.unwrap_or_default();
    let Some(envelope) = answer.hello.filter(|hello| hello.node == peer.0) else {
        return Err(Status::unavailable("another node answers at its address"));
    };
    guard.check_response(peer, envelope.boot(), &answer).await?;
    Ok((sender, receiver, envelope.boot()))
}

/// Waits, and answers at once what cannot be sent meanwhile.
async fn refuse_until(end: Instant, queue: &mut mpsc::Receiver<Request>) {
    while let Ok(Some(request)) = tokio::time::timeout_at(end, queue.recv()).await {
        drop(request.answer.send(Err(NoAnswer::NotSent)));
    }
}

/// Runs both directions until one ends. The reading one never waits for the writing one.
async fn exchange(
    sender: &Sender<RaftFrames>,
    receiver: Receiver<RaftFrames>,
    queue: &mut mpsc::Receiver<Request>,
    pending: &Pending,
    record_writes: impl Fn(u64),
) -> &'static str {
    tokio::select! {
        biased;
        ended = read(receiver, pending, record_writes) => ended,
        ended = write(sender, queue, pending) => ended,
    }
}

async fn read(
    mut receiver: Receiver<RaftFrames>,
    pending: &Pending,
    record_writes: impl Fn(u64),
) -> &'static str {
    let (mut heard_at, mut look_after) = (Instant::now(), failure_timeout());
    loop {
        match tokio::time::timeout(look_after, receiver.next()).await {
            Ok(Ok(Some(message))) => {
                (heard_at, look_after) = (Instant::now(), failure_timeout());
                record_writes(message.writes);
                message.frames.into_iter().for_each(|frame| pending.answer(frame));
            }
            Ok(Ok(None)) => return "the peer has ended it",
            Ok(Err(_)) => return "it broke",
            Err(_) => {
                let silent_at = match pending.since() {
                    Some(since) => heard_at.max(since) + failure_timeout(),
                    None => heard_at + idle_timeout(),
                };
                if silent_at <= Instant::now() {
                    return "the peer is silent";
                }
                look_after = silent_at.duration_since(Instant::now()).min(HEARTBEAT_INTERVAL);
            }
        }
    }
}

async fn write(
    sender: &Sender<RaftFrames>,
    queue: &mut mpsc::Receiver<Request>,
    pending: &Pending,
) -> &'static str {
    let mut next_at = Instant::now();
    loop {
        let interval = if pending.since().is_none() { IDLE_INTERVAL } else { HEARTBEAT_INTERVAL };
        let message = match tokio::time::timeout(interval, queue.recv()).await {
            Ok(Some(first)) => {
                let first = with_company(first, next_at, queue).await;
                // Other groups have something to send by the same tick, or the same fsync: it goes along.
                tokio::task::yield_now().await;
                gather(first, queue, pending)
            }
            Ok(None) => return "nobody uses it any more",
            Err(_) => RaftFrames::default(),
        };
        next_at = Instant::now() + APART;
        if sender.send(&message).await.is_err() {
            return "it is closed";
        }
    }
}

/// What can wait does so until `until`, or until something comes that cannot.
async fn with_company(
    first: Request,
    until: Instant,
    queue: &mut mpsc::Receiver<Request>,
) -> VecDeque<Request> {
    let mut all = VecDeque::from([first]);
    while Instant::now() < until
        && all.len() < FRAMES_MAX
        && all.back().is_some_and(|last| can_wait(last.frame.body.as_ref()))
        && let Ok(Some(next)) = tokio::time::timeout_at(until, queue.recv()).await
    {
        all.push_back(next);
    }
    all
}

/// Everything that waits, up to a message's size, in order. All of `first` fits: at most its last one is large.
fn gather(
    mut first: VecDeque<Request>,
    queue: &mut mpsc::Receiver<Request>,
    pending: &Pending,
) -> RaftFrames {
    let mut message = RaftFrames::default();
    let mut bytes = 0;
    let mut next = first.pop_front();
    while let Some(Request { mut frame, answer }) = next {
        if !answer.is_closed() {
            frame.id = pending.register(answer);
            bytes += frame.encoded_len();
            message.frames.push(frame);
        }
        let full = message.frames.len() >= FRAMES_MAX || bytes >= MESSAGE_BYTES_MAX;
        next = first.pop_front().or_else(|| if full { None } else { queue.try_recv().ok() });
    }
    message
}
