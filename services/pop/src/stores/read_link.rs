//! Multiplexes all of this server's reads from one worker of a store over a single Reads stream. Tags match responses to
//! requests.
//!
//! Reads of existing messages are sent immediately, together with everything else that is queued. While the server
//! is busy, long polls and the reads of infrequent Pops wait for its next batching tick, so that they share a frame,
//! unless they follow a pause. Long polls for the same message share one request and one response.
//!
//! When a stream ends, pending reads are sent again on the next one, which is safe because reads are
//! idempotent. If the store is unresponsive, its disk has stalled or reconnecting fails, they fail, and the caller can
//! try another store. Otherwise a read waits until its deadline, however long the store's queue is.

mod pending;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::OptionFuture;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout_at};
use trunkline_api::Status;
use trunkline_cluster::peers::PeerSelector;
use trunkline_cluster::stream::{Dialer, Inbound, Outbound, StreamError, expect_node, reject_during};
use trunkline_ports::{FlushSchedule, NodeContext};
use trunkline_rpc::process::TaskGuard;
use trunkline_rpc::{Backoff, Peer};
use trunkline_types::limits::{HEARTBEAT_INTERVAL, SUSPECT_AFTER};
use trunkline_types::{Bucket, MutexExt as _, NodeId};
use trunkline_wire::internal::{ReadsRequest, ReadsResponse, store_service};

use crate::{error, linger};
use pending::{PendingReads, QueuedRead};

pub(crate) use pending::{EndsParams, ReadParams, SharedReadResult};

/// Capacity of the queue to a link's task.
const READS_QUEUED_MAX: usize = 1_024;
/// The most batching ticks for which the reads of infrequent Pops wait. Their responses then share socket writes too.
const LINGER_TICKS: u32 = 4;
/// A stream without reads for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// A handle to the task that owns the stream to one store. Dropping it aborts the task.
#[derive(Debug)]
struct ReadLink {
    reads: linger::Sender<QueuedRead>,
    peer: Peer,
    _task: TaskGuard,
}

impl ReadLink {
    fn start(peers: &PeerSelector, congestion: &Congestion, node: NodeId, worker: u8, peer: &Peer) -> Self {
        let (reads, queue) = linger::queue(READS_QUEUED_MAX);
        let session = ReadSession::new(peers.clone(), congestion.clone(), node, worker, peer.clone(), queue);
        let task = peers.ctx().process.spawn_balanced("reads", session.run());
        Self { reads, peer: peer.clone(), _task: task.abort_on_drop() }
    }
}

/// The links to the stores that this server has read from. Links to stores that leave the cluster map are
/// dropped.
pub(crate) struct ReadLinks {
    peers: PeerSelector,
    congestion: Congestion,
    links: Mutex<Links>,
}

#[derive(Default)]
struct Links {
    map_version: u64,
    by_worker: FxHashMap<(NodeId, u8), Arc<ReadLink>>,
}

impl ReadLinks {
    pub(crate) fn new(peers: PeerSelector) -> Self {
        Self { peers, congestion: Congestion::default(), links: Mutex::default() }
    }

    /// Returns whether reads are queued at a store that is alive.
    pub(crate) fn is_congested(&self) -> bool {
        self.congestion.is_recent()
    }

    /// Reads from store `node`. The read is cancelled when the future is dropped, or at its deadline.
    ///
    /// # Errors
    /// Returns the store's error, `UNAVAILABLE` if the store is unreachable, or `DEADLINE_EXCEEDED`.
    pub(crate) async fn read(&self, node: NodeId, peer: &Peer, params: ReadParams) -> SharedReadResult {
        let (link, until) = (self.link(node, params.topic.bucket(), peer), params.deadline);
        let (caller, result) = oneshot::channel();
        let may_linger = params.may_linger;
        let request = async {
            link.reads.send(QueuedRead { params, caller }, may_linger).await?;
            result.await.map_err(|_| error::PopError::NoReplicaReachable)?
        };
        let timed_out = |_| Err(Status::deadline_exceeded("the store did not respond in time"));
        timeout_at(until, request).await.unwrap_or_else(timed_out)
    }

    /// Returns the link that carries `bucket` to `node`. Starts a new one if there is none or the address has changed.
    fn link(&self, node: NodeId, bucket: Bucket, peer: &Peer) -> Arc<ReadLink> {
        let mut links = self.links.locked();
        let map = self.peers.ctx().map.borrow();
        if links.map_version != map.version {
            links.map_version = map.version;
            links.by_worker.retain(|(node, _), _| map.member(*node).is_some());
        }
        let worker = map.store_worker(bucket);
        drop(map);
        match links.by_worker.get(&(node, worker)).filter(|link| link.peer == *peer) {
            Some(link) => link.clone(),
            None => {
                let link = Arc::new(ReadLink::start(&self.peers, &self.congestion, node, worker, peer));
                links.by_worker.insert((node, worker), link.clone());
                link
            }
        }
    }
}

/// The last time at which any store sent a message while it had kept a read queued for a heartbeat interval. Clones
/// share it.
#[derive(Clone, Default)]
struct Congestion(Arc<Mutex<Option<Instant>>>);

impl Congestion {
    fn is_recent(&self) -> bool {
        self.0.locked().is_some_and(|at| at.elapsed() < 2 * SUSPECT_AFTER)
    }

    fn record(&self, at: Instant) {
        let mut last = self.0.locked();
        *last = (*last).max(Some(at));
    }
}

/// The state of the task that reads from one store.
///
/// The task behind a read link. It connects on demand, sends reads, detects an unresponsive store, and
/// reconnects.
struct ReadSession {
    ctx: NodeContext,
    peers: PeerSelector,
    congestion: Congestion,
    node: NodeId,
    worker: u8,
    peer: Peer,
    queue: linger::Receiver<QueuedRead>,
    pending: PendingReads,
}

impl ReadSession {
    fn new(
        peers: PeerSelector,
        congestion: Congestion,
        node: NodeId,
        worker: u8,
        peer: Peer,
        queue: linger::Receiver<QueuedRead>,
    ) -> Self {
        Self {
            ctx: peers.ctx().clone(),
            peers,
            congestion,
            node,
            worker,
            peer,
            queue,
            pending: PendingReads::default(),
        }
    }

    /// Serves reads until the link is dropped.
    async fn run(mut self) {
        let mut dialer = Dialer::new(&self.ctx, RECONNECT);
        while !self.queue.items().is_closed() {
            if self.pending.is_empty() {
                let Some(first) = self.queue.recv(false).await else { return };
                self.pending.add(first);
            }
            let ended = self.run_stream(&mut dialer).await;
            self.peers.record_health(self.node, false);
            let was_stable = dialer.disconnected();
            match ended {
                Ok(()) => {}
                // Long polls and recent reads are sent again on the next stream.
                Err(error) if was_stable && !matches!(error, StreamError::Unresponsive) => {
                    tracing::debug!(store = %self.node, %error, "read stream ended, reconnecting");
                    self.pending.fail_older_than(SUSPECT_AFTER);
                }
                Err(error) => {
                    tracing::debug!(store = %self.node, %error, "read stream failed, backing off");
                    let error = Status::from(error);
                    self.pending.fail(&error);
                    reject_during(self.queue.items(), dialer.back_off(), |read| read.fail(&error)).await;
                }
            }
        }
    }

    /// Connects and serves reads. Returns `Ok` if the link is dropped or has had no reads for [`IDLE_MAX`].
    async fn run_stream(&mut self, dialer: &mut Dialer) -> Result<(), StreamError> {
        let hello = ReadsRequest {
            hello: Some(self.ctx.envelope().for_store_worker(self.worker)),
            ..ReadsRequest::default()
        };
        let (outbound, inbound, response) = dialer.connect(&self.peer, store_service::READS, &hello).await?;
        expect_node(response.hello.as_ref(), self.node)?;
        self.pending.reset();
        self.serve(outbound, inbound).await
    }

    /// Adds `first`, and the reads that are in the queue now.
    fn add_queued(&mut self, first: Option<QueuedRead>) {
        let queue = self.queue.items();
        let count = usize::from(first.is_some()) + queue.len();
        if count > 0 {
            self.ctx.batching.record_traffic(count);
        }
        for read in first.into_iter().chain(std::iter::from_fn(|| queue.try_recv().ok())).take(count) {
            self.pending.add(read);
        }
    }

    async fn serve(
        &mut self,
        mut outbound: Outbound<ReadsRequest>,
        mut inbound: Inbound<ReadsResponse>,
    ) -> Result<(), StreamError> {
        let (mut must_send, mut send_at, mut last_used) = (false, None::<Instant>, Instant::now());
        let (mut schedule, lingering) = (FlushSchedule::default(), self.ctx.batching.slower(LINGER_TICKS));
        let (mut received_at, mut is_disk_stalled) = (Instant::now(), false);
        let mut heartbeat = interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Sending comes first, because the other branches may always be ready and would starve it.
            tokio::select! {
                biased;
                ready = outbound.ready(), if must_send => {
                    // The transport's keepalive may have closed the stream. Reconnecting would cost a second timeout.
                    if ready.is_err() && !inbound.is_responsive() {
                        return Err(StreamError::Unresponsive);
                    }
                    ready?;
                    self.add_queued(None);
                    outbound.send_owned(self.pending.next_message()).await?;
                    must_send = false;
                    if send_at.take().is_some() {
                        schedule.record_flush(Instant::now());
                    }
                }
                now = heartbeat.tick() => {
                    self.pending.remove_cancelled();
                    if is_disk_stalled {
                        self.pending.fail_older_than(SUSPECT_AFTER);
                    } else if self.pending.oldest().is_some_and(|at| at + HEARTBEAT_INTERVAL <= received_at) {
                        self.congestion.record(received_at);
                    }
                    if !self.pending.is_empty() {
                        last_used = now;
                    } else if now.saturating_duration_since(last_used) >= IDLE_MAX {
                        return Ok(());
                    }
                    must_send = true;
                }
                response = inbound.next() => {
                    let response = response?;
                    (received_at, is_disk_stalled) = (Instant::now(), response.disk_stalled);
                    self.peers.record_health(self.node, !is_disk_stalled && !response.disk_slow);
                    if response.disk_slow {
                        self.peers.avoid(self.node);
                    }
                    for result in response.results {
                        self.pending.complete(result);
                    }
                }
                read = self.queue.recv(send_at.is_some()) => match read {
                    Some(read) => self.add_queued(Some(read)),
                    None => return Ok(()),
                },
                Some(()) = OptionFuture::from(send_at.map(sleep_until)), if !must_send => {}
            }
            let (now, (due, urgent)) = (Instant::now(), self.pending.due());
            must_send |= urgent;
            if due && !must_send {
                let batching = if self.pending.may_linger() { &lingering } else { &self.ctx.batching };
                let at = send_at.unwrap_or_else(|| schedule.flush_at(batching, now));
                must_send = *send_at.insert(at.min(batching.flush_at(now))) <= now;
            }
        }
    }
}
