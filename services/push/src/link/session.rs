//! The task behind a link. It connects to the store, sends batches, detects failures and reconnects.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval};
use trunkline_cluster::stream::{Dialer, StreamError, expect_node, reject_during};
use trunkline_ports::{Backoff, NodeContext, Peer};
use trunkline_types::NodeId;
use trunkline_types::limits::HEARTBEAT_INTERVAL;
use trunkline_wire::internal::{AppendRecord, AppendRequest, AppendResponse, store_service};

use super::pending::PendingAppends;
use super::{AppendBatch, LinkState};

/// Queued batches are added to a frame until it reaches this size. The last batch may exceed it.
const FRAME_BYTES_TARGET: usize = 1 << 20;
const FRAME_RECORDS_TARGET: usize = 4_096;
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// The state of a link's task.
#[derive(Debug)]
pub(super) struct LinkTask {
    host: NodeContext,
    peer: Peer,
    node: NodeId,
    queue: mpsc::Receiver<AppendBatch>,
    state: watch::Sender<LinkState>,
    pending: PendingAppends,
    /// The number of streams opened so far, which identifies the current one.
    streams: u64,
}

impl LinkTask {
    pub(super) fn new(
        host: NodeContext,
        peer: Peer,
        node: NodeId,
        queue: mpsc::Receiver<AppendBatch>,
        state: watch::Sender<LinkState>,
    ) -> Self {
        Self { host, peer, node, queue, state, pending: PendingAppends::default(), streams: 0 }
    }

    /// Runs until the link is dropped.
    pub(super) async fn run(mut self) {
        let mut dialer = Dialer::new(&self.host, RECONNECT);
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
        let hello = AppendRequest { hello: Some(self.host.envelope()), records: Vec::new() };
        let connecting = dialer.connect(&self.peer, store_service::APPEND, &hello);
        let (mut outbound, mut inbound, response) =
            reject_during(&mut self.queue, connecting, AppendBatch::reject).await?;
        let incarnation = expect_node(response.hello.as_ref(), self.node)?;
        self.streams += 1;
        self.state.send_replace(LinkState::Open(incarnation, self.streams));
        let mut sweep = interval(HEARTBEAT_INTERVAL);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // A store applies backpressure by not reading, so batches stay in the queue until they can be sent.
            let next_batch = async {
                outbound.ready().await?;
                self.queue.recv().await.ok_or(StreamError::Closed)
            };
            tokio::select! {
                biased;
                response = inbound.next() => self.on_response(response?),
                _ = sweep.tick() => self.pending.remove_expired(Instant::now()),
                first = next_batch => {
                    let records = self.build_frame(first?);
                    if !records.is_empty() {
                        outbound.send(&AppendRequest { hello: None, records }).await?;
                    }
                }
            }
        }
    }

    fn on_response(&mut self, response: AppendResponse) {
        for result in response.results {
            if self.pending.on_response(result) {
                self.state.send_replace(LinkState::Draining);
            }
        }
    }

    /// Puts `first` and further queued batches into one frame. Rejects those that were meant for an earlier stream.
    fn build_frame(&mut self, first: AppendBatch) -> Vec<AppendRecord> {
        let now = Instant::now();
        let mut frame: Vec<AppendRecord> = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(batch) = next {
            if batch.writer.stream == self.streams {
                bytes += batch.records.iter().map(|record| record.body.len()).sum::<usize>();
                self.pending.register(batch, now, &mut frame);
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

    use trunkline_ports::Router;
    use trunkline_testkit::fixture::node;
    use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedNode};
    use trunkline_types::Role;

    use super::*;
    use crate::link::Link;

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
