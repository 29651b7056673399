//! The task behind a link: it connects, performs the handshake, exchanges frames until the connection fails,
//! backs off and repeats.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prost::Message as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_cluster::stream::{
    Dialer, Inbound, Outbound, StreamError, expect_node, reject_during, standby_timeout,
};
use trunkline_ports::{Batching, GroupSchedules, NodeContext};
use trunkline_rpc::peer_timer::peer_timeout;
use trunkline_rpc::process::{align_timer, failure_timeout};
use trunkline_rpc::{Backoff, Peer, TrafficClass};
use trunkline_types::limits::{BACKGROUND_LINGER, HEARTBEAT_INTERVAL, STANDBY_INTERVAL};
use trunkline_types::{Incarnation, MutexExt as _, NodeId};
use trunkline_wire::internal::{RaftFrame, RaftFrames, raft_service};

use super::request::{LinkError, LinkResult, NO_RESPONSE_ID, Request};
use crate::rollback::RollbackGuard;

const RECONNECT: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
/// Maximum number of frames per message. Further frames go into the next message.
const FRAMES_MAX: usize = 256;
/// A message takes no more frames once it has reached this size.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The batching interval from which a notification waits for the next entries. With a shorter one, they rarely
/// arrive before the tick, so the wait would only delay the followers.
const LINGER_INTERVAL_MIN: Duration = Duration::from_millis(4);
/// How long a background notification waits for another request. A group of nine voters makes its background assignments at
/// this interval, so the next one normally replaces the notification.
const BACKGROUND_NOTIFICATION_LINGER: Duration = BACKGROUND_LINGER.saturating_mul(2);

/// How often a link without requests checks whether it needs a keepalive.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The evidence that the peer is reachable. Its watchers are woken only when `is_probing` changes.
#[derive(Debug, Default)]
pub(super) struct Contact {
    pub(super) received_at: Option<Instant>,
    /// When the first message since `received_at` was sent that needs a response.
    pub(super) awaited_since: Option<Instant>,
    /// `true` from the start of a probe until the peer's next message.
    pub(super) is_probing: bool,
    /// The state of the peer's disk in its last message.
    pub(super) write_ms: u32,
    pub(super) is_disk_slow: bool,
}

impl Contact {
    /// Records a message from the peer. Returns whether it has ended a probe.
    fn record(&mut self) -> bool {
        (self.received_at, self.awaited_since) = (Some(Instant::now()), None);
        std::mem::take(&mut self.is_probing)
    }
}

/// Keeps `peer` connected and sends it the requests from `queue`, until the link is dropped.
pub(super) async fn run(
    ctx: NodeContext,
    peer: NodeId,
    guard: Arc<RollbackGuard>,
    mut queue: mpsc::Receiver<Request>,
    is_up: watch::Sender<bool>,
    contact: watch::Sender<Contact>,
) {
    let mut dialer = Dialer::new(&ctx, RECONNECT);
    while !queue.is_closed() {
        match connect(&ctx, &mut dialer, peer, &guard).await {
            Ok((outbound, inbound, incarnation)) => {
                let pending = PendingRequests::default();
                contact.send_if_modified(Contact::record);
                is_up.send_replace(true);
                let on_message = |message: &RaftFrames| {
                    contact.send_if_modified(|contact| {
                        (contact.write_ms, contact.is_disk_slow) = (message.write_ms, message.disk_slow);
                        contact.record()
                    });
                    guard.record(peer, incarnation, message.writes);
                };
                // A blocked write never delays reading.
                let Err(error) = tokio::select! {
                    biased;
                    ended = read(inbound, &pending, on_message) => ended,
                    ended = write(outbound, &mut queue, &contact, &pending, &ctx.batching, &guard, peer) => ended,
                    () = probe_timeout(contact.subscribe()) => Err(StreamError::Unresponsive),
                };
                is_up.send_replace(false);
                pending.fail_all();
                tracing::debug!(%peer, %error, "Raft connection closed");
            }
            // The lost voters can have a quorum of their own, and would then never need the map that retires them.
            Err(StreamError::Failed(error))
                if status::reason_of(&error).as_deref() == Some(reason::DATACENTER_LOST) =>
            {
                let cause = error.message();
                ctx.process.retire(&format!(
                    "{cause}. Remove this node's data directory, or empty it to start a new node"
                ));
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

/// Resolves when a probe has had no response in time.
///
/// A probe starts up to a heartbeat interval after the failure, so it waits that much less than the failure timeout.
async fn probe_timeout(mut contact: watch::Receiver<Contact>) {
    let wait = failure_timeout().saturating_sub(HEARTBEAT_INTERVAL);
    while contact.wait_for(|contact| contact.is_probing).await.is_ok() {
        if peer_timeout(wait, contact.changed()).await.is_none() {
            return;
        }
    }
}

/// Dispatches responses to their requests until the stream ends or times out. Calls `on_message` for each
/// message.
async fn read(
    mut inbound: Inbound<RaftFrames>,
    pending: &PendingRequests,
    on_message: impl Fn(&RaftFrames),
) -> Result<Infallible, StreamError> {
    let deadline = |silent_since: Instant| match pending.busy_since() {
        Some(busy_since) => silent_since.max(busy_since) + failure_timeout(),
        None => silent_since + standby_timeout(),
    };
    loop {
        let message = inbound.next_until(deadline).await?;
        on_message(&message);
        message.frames.into_iter().for_each(|frame| pending.complete(frame));
    }
}

/// Sends batches of requests until the link or the stream closes. Sends keepalives while there are no requests, or while
/// none gets a response, for example because the peer's disk is slow.
async fn write(
    mut outbound: Outbound<RaftFrames>,
    queue: &mut mpsc::Receiver<Request>,
    contact: &watch::Sender<Contact>,
    pending: &PendingRequests,
    batching: &Batching,
    guard: &RollbackGuard,
    peer: NodeId,
) -> Result<Infallible, StreamError> {
    // Notifications do not count as sent, because they bring no response that shows that the peer is alive.
    let (mut sent_at, mut writes, mut keepalives_due) = (Instant::now(), guard.writes(), 0_u8);
    let mut notifications = GroupSchedules::default();
    let (mut probes, mut keepalive_sent_at, mut checked_at) = (contact.subscribe(), sent_at, sent_at);
    loop {
        let keepalive_at = match pending.busy_since() {
            Some(since) => {
                contact.borrow().received_at.unwrap_or(since).max(since).max(keepalive_sent_at)
                    + HEARTBEAT_INTERVAL
            }
            None => align_timer(checked_at.max(sent_at) + IDLE_CHECK_INTERVAL),
        };
        let message = tokio::select! {
            biased;
            () = next_probe(&mut probes) => RaftFrames::default(),
            first = queue.recv() => {
                let first = first.ok_or(StreamError::Closed)?;
                let first = linger(first, queue, batching, &notifications).await;
                // Yield, so that requests of other groups that the same tick or fsync triggers join this
                // message.
                tokio::task::yield_now().await;
                build_message(first, queue, pending)
            }
            () = tokio::time::sleep_until(keepalive_at) => {
                checked_at = Instant::now();
                // If this voter has written to its log, so has the peer, perhaps a little later. The responses to two
                // keepalives bring the peer's new count, which the guard needs to detect a rollback.
                if std::mem::replace(&mut writes, guard.writes()) != writes {
                    keepalives_due = 2;
                }
                let needs_count = keepalives_due > 0 && guard.is_turn_to_ask(peer);
                let is_standby = !needs_count && pending.busy_since().is_none();
                if is_standby && sent_at.elapsed() + IDLE_CHECK_INTERVAL <= STANDBY_INTERVAL {
                    continue;
                }
                keepalives_due = keepalives_due.saturating_sub(1);
                RaftFrames::default()
            }
        };
        if message.frames.is_empty() {
            keepalive_sent_at = Instant::now();
        }
        if message.frames.is_empty() || message.frames.iter().any(|frame| frame.id != NO_RESPONSE_ID) {
            sent_at = Instant::now();
            contact.send_if_modified(|contact| {
                contact.awaited_since.get_or_insert_with(Instant::now);
                false
            });
        }
        outbound.ready().await?;
        for frame in message.frames.iter().filter(|frame| frame.id == NO_RESPONSE_ID) {
            notifications.record_flush(frame.group, Instant::now());
        }
        outbound.send_owned(message).await?;
    }
}

/// Resolves when a new probe starts. Cancel safe.
async fn next_probe(contact: &mut watch::Receiver<Contact>) {
    while contact.changed().await.is_ok() && !contact.borrow_and_update().is_probing {}
}

/// Collects requests until one of them is due, or until a message is full. A request is due at once if it needs a response or
/// follows a pause in its group's `notifications`. Otherwise it is due at the next tick, or later if it is background work.
///
/// An append with entries replaces the background notifications of its group, because it has the same commit index or a later one.
async fn linger(
    first: Request,
    queue: &mut mpsc::Receiver<Request>,
    batching: &Batching,
    notifications: &GroupSchedules,
) -> VecDeque<Request> {
    let due = |request: &Request| {
        let now = Instant::now();
        let is_urgent = request.reply.is_some()
            || batching.interval() < LINGER_INTERVAL_MIN
            || notifications.follows_pause(request.frame.group, batching, now);
        match (request.is_background, is_urgent) {
            (true, _) => now + BACKGROUND_NOTIFICATION_LINGER,
            (false, true) => now,
            (false, false) => batching.next_tick(now),
        }
    };
    let (mut until, mut batch) = (due(&first), VecDeque::from([first]));
    while Instant::now() < until
        && batch.len() < FRAMES_MAX
        && let Ok(Some(next)) = tokio::time::timeout_at(until, queue.recv()).await
    {
        until = until.min(due(&next));
        if next.has_entries() {
            batch.retain(|earlier| !earlier.is_background || earlier.frame.group != next.frame.group);
        }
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
    while let Some(Request { mut frame, reply, .. }) = next {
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

// Tracks the requests that are in flight on one connection.

/// In-flight requests, keyed by the frame ID that the response echoes. Cancelled requests are removed
/// periodically as new ones are registered.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The most recently assigned frame ID.
    last_id: u64,
    /// The channel for the result of each request.
    waiting: BTreeMap<u64, oneshot::Sender<LinkResult>>,
    /// The frame ID at which cancelled requests were last removed.
    swept_at: u64,
    busy_since: Option<Instant>,
}

/// Number of new requests between two sweeps for cancelled ones.
const SWEEP_EVERY: u64 = 1_024;

impl PendingRequests {
    /// Registers a request that is about to be sent, and returns its frame ID.
    pub(crate) fn register(&self, reply: oneshot::Sender<LinkResult>) -> u64 {
        let mut inner = self.0.locked();
        inner.last_id += 1;
        let id = inner.last_id;
        if id - inner.swept_at >= SWEEP_EVERY {
            inner.swept_at = id;
            inner.waiting.retain(|_, reply| !reply.is_closed());
        }
        inner.waiting.insert(id, reply);
        inner.busy_since.get_or_insert_with(Instant::now);
        id
    }

    /// Returns the time since which responses have been outstanding without interruption, or `None` if none
    /// is outstanding.
    pub(crate) fn busy_since(&self) -> Option<Instant> {
        self.0.locked().busy_since
    }

    /// Passes a response to its request. Ignores a frame with an unknown ID.
    pub(crate) fn complete(&self, frame: RaftFrame) {
        let reply = {
            let mut inner = self.0.locked();
            let reply = inner.waiting.remove(&frame.id);
            inner.busy_since = inner.busy_since.filter(|_| !inner.waiting.is_empty());
            reply
        };
        if let Some((reply, body)) = reply.zip(frame.body) {
            drop(reply.send(Ok(body)));
        }
    }

    /// Fails all in-flight requests with `Lost`. Called when the connection has ended.
    pub(crate) fn fail_all(&self) {
        let waiting = std::mem::take(&mut self.0.locked().waiting);
        for reply in waiting.into_values() {
            drop(reply.send(Err(LinkError::Lost)));
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_wire::internal::raft_frame::Body;
    use trunkline_wire::internal::{RaftAppend, RaftRefused, RaftRun};

    use super::*;

    #[test]
    fn disconnect_fails_only_outstanding_requests() {
        let pending = PendingRequests::default();
        let (first, mut first_result) = oneshot::channel();
        let (second, mut second_result) = oneshot::channel();
        pending.register(first);
        let id = pending.register(second);
        let body = Some(Body::Refused(RaftRefused {}));
        pending.complete(RaftFrame { id, group: 0, body: body.clone() });
        pending.complete(RaftFrame { id, group: 0, body });
        pending.fail_all();
        assert_eq!(first_result.try_recv(), Ok(Err(LinkError::Lost)));
        assert_eq!(second_result.try_recv(), Ok(Ok(Body::Refused(RaftRefused {}))));
    }

    #[tokio::test(start_paused = true)]
    async fn busy_since_spans_overlapping_requests() {
        let (pending, start) = (PendingRequests::default(), Instant::now());
        let first = pending.register(oneshot::channel().0);
        tokio::time::advance(Duration::from_secs(1)).await;
        let second = pending.register(oneshot::channel().0);
        pending.complete(RaftFrame { id: first, ..RaftFrame::default() });
        assert_eq!(pending.busy_since(), Some(start));
        pending.complete(RaftFrame { id: second, ..RaftFrame::default() });
        assert_eq!(pending.busy_since(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn entries_replace_only_the_background_notifications_of_their_group() {
        let append = |group, is_background, runs: Vec<RaftRun>| Request {
            reply: (!runs.is_empty()).then(|| oneshot::channel().0),
            frame: RaftFrame {
                id: NO_RESPONSE_ID,
                group,
                body: Some(Body::Append(RaftAppend { runs, ..RaftAppend::default() })),
            },
            is_background,
        };
        let (sender, mut queue) = mpsc::channel(2);
        for request in [append(2, true, Vec::new()), append(1, false, vec![RaftRun::default()])] {
            assert!(sender.try_send(request).is_ok());
        }
        let first = append(1, true, Vec::new());
        let batch = linger(first, &mut queue, &Batching::default(), &GroupSchedules::default()).await;
        let sent = batch.iter().map(|request| (request.frame.group, request.has_entries()));
        assert_eq!(Vec::from_iter(sent), [(2, false), (1, true)]);
    }

    #[test]
    fn cancelled_requests_are_swept() {
        let pending = PendingRequests::default();
        for _ in 0..10 * SWEEP_EVERY {
            pending.register(oneshot::channel().0);
        }
        assert!(pending.0.locked().waiting.len() as u64 <= SWEEP_EVERY);
    }
}
