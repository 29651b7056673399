//! The connection to one store: a single Append stream that all pushes share and that is reopened when it breaks.
//!
//! Records are sent in the order in which their batches were queued. Batches that are already queued share a frame, but
//! there is no linger. Responses are matched to callers by tag. When the stream breaks, the outcome of records already put
//! into a frame is unknown, and all other records are rejected as "not stored".

mod pending;

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use trunkline_api::v1::AckLevel;
use trunkline_cluster::stream::{Dialer, StreamError, expect_node, reject_during};
use trunkline_ports::{NodeContext, Span};
use trunkline_rpc::process::TaskGuard;
use trunkline_rpc::process::next_multiple;
use trunkline_rpc::{Backoff, Peer, TrafficClass};
use trunkline_types::limits::HEARTBEAT_INTERVAL;
use trunkline_types::{Node, NodeId};
use trunkline_wire::internal::{AppendRecord, AppendRequest, AppendResponse, store_service};

use crate::append::{AppendBatch, AppendStreamId};
use crate::error::level_name;
use pending::PendingAppends;

/// Maximum number of batches queued for a link's task. Admission control bounds their bytes.
const BATCHES_QUEUED_MAX: usize = 1_024;
/// Queued batches are added to a frame until it reaches this size. The last batch may exceed it.
const FRAME_BYTES_TARGET: usize = 1 << 20;
const FRAME_RECORDS_TARGET: usize = 4_096;
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// The state of the connection to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkState {
    /// The first connection attempt has not finished.
    Connecting,
    Open(AppendStreamId),
    /// The stream is open, but the store is shutting down and rejects new records.
    Draining,
    /// The store is unreachable, and the link is reconnecting.
    Down,
}

/// A handle to the task that owns a store's Append stream. Dropping it aborts the task.
#[derive(Debug)]
pub(crate) struct Link {
    node: NodeId,
    address: String,
    batches: mpsc::Sender<AppendBatch>,
    state: watch::Receiver<LinkState>,
    _task: TaskGuard,
}

impl Link {
    pub(crate) fn start(ctx: &NodeContext, store: &Node) -> Self {
        let (batches, queue) = mpsc::channel(BATCHES_QUEUED_MAX);
        let (state_tx, state) = watch::channel(LinkState::Connecting);
        let task = LinkTask {
            ctx: ctx.clone(),
            peer: Peer::new(store.address.as_str(), TrafficClass::Records),
            node: store.id,
            queue,
            state: state_tx,
            pending: PendingAppends::default(),
            streams_opened: 0,
        };
        let task = ctx.process.spawn("append", task.run());
        Self { node: store.id, address: store.address.clone(), batches, state, _task: task.abort_on_drop() }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn state(&self) -> LinkState {
        *self.state.borrow()
    }

    /// Returns a receiver of the link's state.
    pub(crate) fn watch(&self) -> watch::Receiver<LinkState> {
        self.state.clone()
    }

    /// Returns the open stream, or `None` if the store is unreachable or draining.
    pub(crate) fn stream(&self) -> Option<AppendStreamId> {
        match self.state() {
            LinkState::Open(stream) => Some(stream),
            LinkState::Connecting | LinkState::Draining | LinkState::Down => None,
        }
    }

    /// Starts the span that lasts from sending a batch to its last response. A batch needs its own span because it shares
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

    /// Queues a batch. Every record gets an outcome through `reply`, unless the deadline passes first.
    pub(crate) async fn append(&self, batch: AppendBatch) {
        if let Err(unsent) = self.batches.send(batch).await {
            unsent.0.reject();
        }
    }
}

/// The task behind a [`Link`].
struct LinkTask {
    ctx: NodeContext,
    peer: Peer,
    node: NodeId,
    queue: mpsc::Receiver<AppendBatch>,
    state: watch::Sender<LinkState>,
    pending: PendingAppends,
    streams_opened: u64,
}

impl LinkTask {
    async fn run(mut self) {
        let mut dialer = Dialer::new(&self.ctx, RECONNECT);
        loop {
            let Err(error) = self.run_stream(&mut dialer).await;
            tracing::debug!(store = %self.node, %error, "the append stream has failed");
            self.pending.mark_all_lost();
            self.state.send_replace(LinkState::Down);
            reject_during(&mut self.queue, dialer.back_off(), AppendBatch::reject).await;
        }
    }

    /// Connects and sends batches until the stream fails. No client data is sent before the handshake.
    async fn run_stream(&mut self, dialer: &mut Dialer) -> Result<Infallible, StreamError> {
        let hello = AppendRequest { hello: Some(self.ctx.envelope()), records: Vec::new() };
        let connecting = dialer.connect(&self.peer, store_service::APPEND, &hello);
        let (mut outbound, mut inbound, response) =
            reject_during(&mut self.queue, connecting, AppendBatch::reject).await?;
        let incarnation = expect_node(response.hello.as_ref(), self.node)?;
        self.streams_opened += 1;
        let stream = AppendStreamId { node: self.node, incarnation, number: self.streams_opened };
        self.state.send_replace(LinkState::Open(stream));
        let mut sweep = std::pin::pin!(sleep_until(next_multiple(HEARTBEAT_INTERVAL)));
        loop {
            // A store applies backpressure by not reading, so batches stay in the queue until they can be sent.
            let next_batch = async {
                outbound.ready().await?;
                self.queue.recv().await.ok_or(StreamError::Closed)
            };
            tokio::select! {
                biased;
                response = inbound.next() => self.on_response(response?),
                () = &mut sweep => {
                    sweep.as_mut().reset(next_multiple(HEARTBEAT_INTERVAL));
                    self.pending.remove_expired(Instant::now());
                }
                first = next_batch => {
                    let records = self.build_frame(first?, stream);
                    if !records.is_empty() {
                        outbound.send(&AppendRequest { hello: None, records }).await?;
                    }
                }
            }
        }
    }

    fn on_response(&mut self, response: AppendResponse) {
        if self.pending.on_responses(response.results) {
            self.state.send_replace(LinkState::Draining);
        }
    }

    /// Puts `first` and further queued batches into one frame. Rejects those that were meant for an earlier stream.
    fn build_frame(&mut self, first: AppendBatch, stream: AppendStreamId) -> Vec<AppendRecord> {
        let (mut frame, mut bytes) = (Vec::new(), 0);
        let mut next = Some(first);
        while let Some(batch) = next {
            if batch.stream == stream {
                bytes += self.pending.register(batch, &mut frame);
            } else {
                batch.reject();
            }
            let has_capacity = bytes < FRAME_BYTES_TARGET && frame.len() < FRAME_RECORDS_TARGET;
            next = if has_capacity { self.queue.try_recv().ok() } else { None };
        }
        frame
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use trunkline_rpc::Router;
    use trunkline_testkit::fixture::node;
    use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedNode};
    use trunkline_types::Role;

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
                responses.send(&AppendResponse { hello, results: Vec::new() }).await.unwrap();
                Ok(())
            }
        }));
        let _link = Link::start(&pushing.ctx, &store);
        tokio::time::sleep(Duration::from_secs(10)).await;
        let dials = dials.load(Ordering::Relaxed);
        assert!((10..30).contains(&dials), "{dials}");
    }
}
