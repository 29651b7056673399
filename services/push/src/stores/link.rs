//! The connection to one worker of a store: a single Append stream that all pushes share and that is reopened when it breaks.
//!
//! Each caller's batches are sent in the order in which they were queued. Appends that are already queued share a frame,
//! and small ones a batch. On a busy server, single pushes of independent callers wait for a tick. Results are matched to callers by tag.
//! When the stream breaks, the outcome of records already put into a frame is unknown, and all other records are rejected
//! as "not stored".

mod frame;
mod handover;
mod linger;
mod pending;

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use trunkline_api::v1::AckLevel;
use trunkline_cluster::stream::{Dialer, StreamError, expect_node, reject_during};
use trunkline_placement::replicas_in;
use trunkline_ports::{Batching, NodeContext, Pressure, Resource, Span};
use trunkline_rpc::process::{TaskGuard, next_multiple};
use trunkline_rpc::{Backoff, Peer, TrafficClass};
use trunkline_types::limits::HEARTBEAT_INTERVAL;
use trunkline_types::{Bucket, ClusterMap, MutexExt as _, Node, NodeId};
use trunkline_wire::internal::{AppendRequest, AppendResponse, TaggedBatch, store_service};

use crate::error::{PushError, level_name};
use crate::overload::throttle::Throttle;
use crate::request::batch::Batch;
use crate::stores::append::{Append, AppendContent, AppendStreamId};
use frame::Frame;
pub(crate) use handover::Handover;
use linger::Linger;
use pending::PendingAppends;

/// Maximum number of appends queued for a link's task. Admission control bounds their bytes.
const APPENDS_QUEUED_MAX: usize = 1_024;
/// Single pushes stop waiting for a tick when there are this many, because they then share the cost of a frame well enough.
const LINGERING_MAX: usize = 8;
/// See [`Batching::slower`].
const LINGER_TICKS: u32 = 2;
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// The time for which a store's report of missing datacenters holds.
const MISSING_KEPT: Duration = Duration::from_secs(3);

/// The last `AppendResponse.missing_datacenters` that was not empty, and when it arrived.
type Missing = Arc<Mutex<Option<(Instant, Vec<String>)>>>;

/// The state of the connection to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkState {
    /// The first connection attempt has not finished.
    Connecting,
    Open(AppendStreamId),
    /// The stream is open, but the store is shutting down and rejects new records.
    Draining,
    /// The stream is open, but the store has a slow disk and no sibling. It gets no new records, so that clients use another
    /// datacenter.
    Slow,
    /// The store is unreachable, and the link is reconnecting.
    Down,
}

/// An append that waits for the link's task.
#[derive(Debug)]
struct Queued {
    append: Append,
    /// The store's count when the append was queued. A higher one could cover a write that began later (I13).
    foreign_writes: u64,
}

impl Queued {
    fn reject(self) {
        self.append.reject();
    }
}

/// A handle to the task that owns a store's Append stream. Dropping it aborts the task.
#[derive(Debug)]
pub(crate) struct Link {
    node: NodeId,
    address: String,
    appends: mpsc::Sender<Queued>,
    /// The highest `AppendResponse.foreign_writes` of the current stream.
    foreign_writes: Arc<AtomicU64>,
    is_slow: Arc<AtomicBool>,
    missing: Missing,
    state: watch::Receiver<LinkState>,
    throttle: Throttle,
    _task: TaskGuard,
}

impl Link {
    pub(crate) fn start(ctx: &NodeContext, store: &Node, worker: u8, handover: Handover) -> Self {
        let (appends, queue) = mpsc::channel(APPENDS_QUEUED_MAX);
        let (state_tx, state) = watch::channel(LinkState::Connecting);
        let foreign_writes = Arc::new(AtomicU64::new(0));
        let (throttle, is_slow) = (Throttle::new(ctx), Arc::new(AtomicBool::new(false)));
        let missing = Missing::default();
        let task = LinkTask {
            throttle: throttle.clone(),
            ctx: ctx.clone(),
            peer: Peer::new(store.address.as_str(), TrafficClass::Records),
            node: store.id,
            worker,
            queue,
            foreign_writes: foreign_writes.clone(),
            is_slow: is_slow.clone(),
            missing: missing.clone(),
            state: state_tx,
            lingering: Vec::new(),
            linger: Linger::new(Instant::now()),
            pending: PendingAppends::default(),
            handover,
            streams_opened: 0,
        };
        let task = ctx.process.spawn_balanced("append", task.run());
        Self {
            node: store.id,
            address: store.address.clone(),
            appends,
            foreign_writes,
            is_slow,
            missing,
            state,
            throttle,
            _task: task.abort_on_drop(),
        }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn throttle(&self) -> &Throttle {
        &self.throttle
    }

    /// Returns whether the store has last reported that its disk is much slower than those of its peers.
    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
    }

    /// Returns the datacenters that `EVERYWHERE` pushes at this store are waiting for.
    pub(crate) fn missing_datacenters(&self) -> Vec<String> {
        let recent = self.missing.locked().clone().filter(|(at, _)| at.elapsed() < MISSING_KEPT);
        recent.map(|(_, names)| names).unwrap_or_default()
    }

    pub(crate) fn state(&self) -> LinkState {
        *self.state.borrow()
    }

    /// Returns a receiver of the link's state.
    pub(crate) fn watch(&self) -> watch::Receiver<LinkState> {
        self.state.clone()
    }

    /// Returns the open stream, or `None` if the store is unreachable, draining or [slow](LinkState::Slow).
    pub(crate) fn stream(&self) -> Option<AppendStreamId> {
        match self.state() {
            LinkState::Open(stream) => Some(stream),
            LinkState::Connecting | LinkState::Draining | LinkState::Slow | LinkState::Down => None,
        }
    }

    /// Starts the span that lasts from sending an append to its last result. It needs its own span because it shares
    /// the stream. Returns `None` unless `parent` is a sampled `traceparent`.
    pub(crate) fn append_span(
        &self,
        ctx: &NodeContext,
        parent: Option<String>,
        level: AckLevel,
        records: usize,
    ) -> Option<Span> {
        let span = ctx.traces.child_span(parent.as_deref(), "append")?;
        span.attribute("store", self.address.clone());
        span.attribute("level", level_name(level).to_owned());
        span.attribute("records", records.to_string());
        Some(span)
    }

    /// Queues an append. Every record gets an outcome through `reply`, unless the deadline passes after this call.
    pub(crate) async fn append(&self, append: Append) {
        let foreign_writes = self.foreign_writes.load(Ordering::Relaxed);
        match timeout_at(append.deadline, self.appends.reserve()).await {
            Ok(Ok(slot)) => slot.send(Queued { append, foreign_writes }),
            Ok(Err(_)) => append.reject(),
            Err(_) => append.reject_with(&PushError::TimedOutBeforeSend("sending to the primary")),
        }
    }
}

/// The task behind a [`Link`].
struct LinkTask {
    ctx: NodeContext,
    peer: Peer,
    node: NodeId,
    worker: u8,
    queue: mpsc::Receiver<Queued>,
    foreign_writes: Arc<AtomicU64>,
    is_slow: Arc<AtomicBool>,
    missing: Missing,
    state: watch::Sender<LinkState>,
    throttle: Throttle,
    /// The appends that wait for the next tick.
    lingering: Vec<Queued>,
    linger: Linger,
    pending: PendingAppends,
    handover: Handover,
    streams_opened: u64,
}

impl LinkTask {
    async fn run(mut self) {
        let mut dialer = Dialer::new(&self.ctx, RECONNECT);
        loop {
            let Err(error) = self.run_stream(&mut dialer).await;
            tracing::debug!(store = %self.node, %error, "the append stream has failed");
            self.pending.mark_all_lost();
            self.lingering.drain(..).for_each(Queued::reject);
            self.throttle.set_store_pressure(Pressure::default());
            self.state.send_replace(LinkState::Down);
            reject_during(&mut self.queue, dialer.back_off(), Queued::reject).await;
        }
    }

    /// Connects and sends batches until the stream fails. No client data is sent before the handshake.
    async fn run_stream(&mut self, dialer: &mut Dialer) -> Result<Infallible, StreamError> {
        let hello = AppendRequest {
            hello: Some(self.ctx.envelope().for_store_worker(self.worker)),
            batches: Vec::new(),
        };
        let connecting = dialer.connect(&self.peer, store_service::APPEND, &hello);
        let (mut outbound, mut inbound, response) =
            reject_during(&mut self.queue, connecting, Queued::reject).await?;
        let incarnation = expect_node(response.hello.as_ref(), self.node)?;
        self.streams_opened += 1;
        let stream = AppendStreamId { node: self.node, incarnation, number: self.streams_opened };
        // A store that has restarted counts from 0. Appends with the old count name the old stream.
        self.foreign_writes.store(0, Ordering::Relaxed);
        self.state.send_replace(LinkState::Open(stream));
        let mut sweep = std::pin::pin!(sleep_until(next_multiple(HEARTBEAT_INTERVAL)));
        // The first heartbeat shows the store that it can expect more while pushes are waiting.
        let mut is_first_sweep = true;
        let has_wan = Batching::has_wan(&self.ctx.map());
        let mut tick = std::pin::pin!(sleep_until(Instant::now()));
        loop {
            let is_lingering = !self.lingering.is_empty();
            // A store applies backpressure by not reading, so appends stay in the queue until they can be sent.
            let next_append = async {
                outbound.ready().await?;
                tokio::select! {
                    biased;
                    () = &mut tick, if is_lingering => Ok(None),
                    queued = self.queue.recv() => queued.map(Some).ok_or(StreamError::Closed),
                }
            };
            tokio::select! {
                biased;
                response = inbound.next() => self.on_response(stream, response?),
                () = &mut sweep => {
                    sweep.as_mut().reset(next_multiple(HEARTBEAT_INTERVAL));
                    self.pending.remove_expired(Instant::now());
                    let is_due = std::mem::take(&mut is_first_sweep) || !self.pending.is_empty();
                    if is_due && outbound.ready().now_or_never().is_some() {
                        outbound.send(&AppendRequest::default()).await?;
                    }
                }
                next = next_append => {
                    let next = next?;
                    let (is_tick, now) = (next.is_none(), Instant::now());
                    let mut may_linger = false;
                    if let Some(next) = next {
                        self.ctx.batching.record_traffic(1);
                        let overlaps = is_lingering || !self.queue.is_empty() || !self.pending.is_empty();
                        may_linger = self.linger.on_append(overlaps, now) && has_wan && self.may_linger(&next.append);
                        self.lingering.push(next);
                    }
                    if !may_linger {
                        if is_tick && self.pending.has_local_push() {
                            self.linger.on_slow_results();
                        }
                        self.linger.on_frame(is_tick, now);
                        let batches = self.build_frame(stream);
                        if !batches.is_empty() {
                            outbound.send_owned(AppendRequest { hello: None, batches }).await?;
                        }
                    } else if !is_lingering {
                        tick.as_mut().reset(self.ctx.batching.slower(LINGER_TICKS).next_tick(now));
                    }
                }
            }
        }
    }

    /// Returns whether `append` waits for the next tick. The stores then write and replicate it together with its
    /// neighbors. Batches and streams are efficient as they are, and the other levels wait for ticks later.
    fn may_linger(&self, append: &Append) -> bool {
        let is_single = matches!(&append.content, AppendContent::Batches { batches, .. } if matches!(batches[..], [Batch::Small(_)]));
        is_single
            && append.push_stream == 0
            && append.level < AckLevel::Ordered
            && self.lingering.len() + 1 < LINGERING_MAX
            && self.ctx.batching.is_busy()
    }

    fn on_response(&mut self, stream: AppendStreamId, response: AppendResponse) {
        let resource = Resource::ALL.get(response.pressure_resource as usize).copied().unwrap_or_default();
        self.throttle.set_store_pressure(Pressure { resource, percent: response.pressure_percent });
        self.is_slow.store(response.disk_slow, Ordering::Relaxed);
        self.foreign_writes.fetch_max(response.foreign_writes, Ordering::Relaxed);
        if !response.missing_datacenters.is_empty() {
            *self.missing.locked() = Some((Instant::now(), response.missing_datacenters));
        }
        if !response.results.is_empty() {
            self.linger.on_results(Instant::now());
        }
        self.handover.record(stream, &response.results);
        if self.pending.on_results(response.results) {
            self.state.send_replace(LinkState::Draining);
        }
        let is_left = response.disk_slow && has_only_remote_peers(&self.ctx.map(), self.node);
        let state = *self.state.borrow();
        match state {
            LinkState::Open(_) if is_left => _ = self.state.send_replace(LinkState::Slow),
            LinkState::Slow if !is_left => _ = self.state.send_replace(LinkState::Open(stream)),
            _ => {}
        }
    }

    /// Puts the lingering appends and further queued ones into one frame. Rejects those that were meant for an earlier
    /// stream.
    fn build_frame(&mut self, stream: AppendStreamId) -> Vec<TaggedBatch> {
        let (mut frame, mut lingering) = (Frame::default(), self.lingering.drain(..));
        // Appends can share a batch, so the lowest count applies to all.
        let (mut lowest, now) = (u64::MAX, Instant::now());
        while let Some(Queued { append, foreign_writes }) =
            lingering.next().or_else(|| if frame.is_full() { None } else { self.queue.try_recv().ok() })
        {
            // A stream's batch is sent even after its deadline, because the next one must not overtake it.
            if append.push_stream == 0 && append.deadline <= now {
                append.reject_with(&PushError::TimedOutBeforeSend("sending to the primary"));
            } else if append.stream == stream {
                lowest = lowest.min(foreign_writes);
                frame.add(append);
            } else {
                append.reject();
            }
        }
        let mut batches = frame.finish(&mut self.pending);
        batches.iter_mut().filter(|batch| batch.conditional).for_each(|batch| batch.foreign_writes = lowest);
        self.handover.attach(stream, &mut batches);
        batches
    }
}

/// Returns whether other datacenters can take the pushes of `store`, and no sibling can.
fn has_only_remote_peers(map: &ClusterMap, store: NodeId) -> bool {
    let Some(Node { datacenter, .. }) = map.node(store) else { return false };
    // All buckets have the same number of replicas in a datacenter.
    replicas_in(map, Bucket(0), datacenter).len() == 1
        && map.datacenters.iter().any(|other| other.name != *datacenter && !other.lost)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use trunkline_rpc::Router;
    use trunkline_testkit::fixture::node;
    use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedNode};
    use trunkline_types::Role;

    use super::frame::tests::{append, small};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failures_after_the_handshake_back_off() {
        let (map, network) =
            (MapBuilder::with_datacenters(&["nyc"]).build(), SimulatedNetwork::new(&Random::new(7)));
        network.apply_map(&map);
        let [push, store] = [Role::Push, Role::MessageStore].map(|role| node(role, &"nyc".into(), 1));
        let [pushing, storing] = [&push, &store].map(|node| SimulatedNode::start(&network, &map, node, 1));
        let dials = Arc::new(AtomicUsize::new(0));
        let (counter, hello) = (dials.clone(), Some(storing.ctx.envelope()));
        storing.listen(Router::new().streaming(store_service::APPEND, move |_, _, responses| {
            counter.fetch_add(1, Ordering::Relaxed);
            async move {
                responses.send(&AppendResponse { hello, ..AppendResponse::default() }).await.unwrap();
                Ok(())
            }
        }));
        let _link = Link::start(&pushing.ctx, &store, 0, Handover::default());
        tokio::time::sleep(Duration::from_secs(10)).await;
        let dials = dials.load(Ordering::Relaxed);
        assert!((10..30).contains(&dials), "{dials}");
    }

    #[test]
    fn slow_store_is_left_only_for_another_datacenter() {
        let store = node(Role::MessageStore, &"nyc".into(), 1).id;
        let map = |names: &[&str], stores: u16| {
            MapBuilder::with_datacenters(names).nodes(Role::MessageStore, stores).build()
        };
        assert!(!has_only_remote_peers(&map(&["nyc"], 1), store));
        assert!(!has_only_remote_peers(&map(&["nyc", "sea"], 2), store));
        let mut lone = map(&["nyc", "sea"], 1);
        assert!(has_only_remote_peers(&lone, store));
        lone.datacenters[1].lost = true;
        assert!(!has_only_remote_peers(&lone, store));
    }

    #[tokio::test(start_paused = true)]
    async fn append_behind_backpressure_keeps_its_count_of_foreign_writes() {
        /// More than the network buffers, and fewer than it and the link's queue do.
        const APPENDS: u32 = 1_500;
        const STEP: Duration = Duration::from_millis(1);
        let (map, network) =
            (MapBuilder::with_datacenters(&["nyc"]).build(), SimulatedNetwork::new(&Random::new(7)));
        network.apply_map(&map);
        let [push, store] = [Role::Push, Role::MessageStore].map(|role| node(role, &"nyc".into(), 1));
        let [pushing, storing] = [&push, &store].map(|node| SimulatedNode::start(&network, &map, node, 1));
        let (accept, mut accepted) = mpsc::channel(1);
        storing.listen(Router::new().streaming(store_service::APPEND, move |_, requests, responses| {
            assert!(accept.try_send((requests, responses)).is_ok());
            std::future::pending()
        }));
        let link = Link::start(&pushing.ctx, &store, 0, Handover::default());
        let (mut requests, responses) = accepted.recv().await.unwrap();
        let hello = Some(storing.ctx.envelope());
        responses.send(&AppendResponse { hello, ..AppendResponse::default() }).await.unwrap();
        link.watch().wait_for(|state| *state != LinkState::Connecting).await.unwrap();

        let (stream, deadline) = (link.stream().unwrap(), Instant::now() + Duration::from_secs(60));
        let conditional = Append { conditional: true, stream, deadline, ..append(small(1, 0, false)) };
        for number in 1..=APPENDS {
            link.append(conditional.clone()).await;
            // The store reads nothing, and learns of another store's write after the last append.
            let foreign_writes = u64::from(number == APPENDS);
            responses.send(&AppendResponse { foreign_writes, ..AppendResponse::default() }).await.unwrap();
            tokio::time::sleep(STEP).await;
        }
        tokio::time::sleep(10 * STEP).await;
        let (mut received, mut frames) = (0, 0);
        while received < APPENDS {
            frames += 1;
            for tagged in requests.next().await.unwrap().unwrap().batches {
                assert_eq!(tagged.foreign_writes, 0);
                received += tagged.batch.unwrap().count;
            }
        }
        assert!(frames < APPENDS, "no append has waited in the queue");
        link.append(conditional).await;
        let last = loop {
            if let Some(tagged) = requests.next().await.unwrap().unwrap().batches.pop() {
                break tagged;
            }
        };
        assert_eq!(last.foreign_writes, 1);
    }
}
