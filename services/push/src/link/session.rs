//! The task behind a link. It connects to the store, sends batches, detects failures and reconnects.

use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{CallOptions, NodeContext, Peer, Receiver, Sender, StreamClosed};
use trunkline_runtime::Backoff;
use trunkline_types::limits::{CONNECT_TIMEOUT, HEARTBEAT_INTERVAL};
use trunkline_types::{Incarnation, NodeId};
use trunkline_wire::Status;
use trunkline_wire::internal::{AppendRecord, AppendRequest, AppendResponse, store_service};

use super::pending::PendingAppends;
use super::{AppendBatch, LinkState};

/// Queued batches are added to a frame until it reaches this size. The last batch may exceed it.
const FRAME_BYTES_TARGET: usize = 1 << 20;
const FRAME_RECORDS_TARGET: usize = 4_096;
const RECONNECT_FIRST: Duration = Duration::from_millis(20);
const RECONNECT_MAX: Duration = Duration::from_secs(1);

type SendFuture = BoxFuture<'static, Result<(), StreamClosed>>;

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

/// An open Append stream.
struct AppendStream {
    sender: Sender<AppendRequest>,
    receiver: Receiver<AppendResponse>,
    incarnation: Incarnation,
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
        let mut backoff = Backoff::new(RECONNECT_FIRST, RECONNECT_MAX);
        loop {
            match self.reject_batches_during(connect(self.host.clone(), self.peer.clone(), self.node)).await {
                Ok(stream) => {
                    let opened = Instant::now();
                    self.streams += 1;
                    self.state.send_replace(LinkState::Open(stream.incarnation, self.streams));
                    let status = self.append(stream).await;
                    tracing::debug!(store = %self.node, %status, "the append stream has ended");
                    self.pending.mark_all_lost();
                    backoff.reset_if_stable(opened.elapsed());
                }
                Err(status) => {
                    tracing::debug!(store = %self.node, %status, "failed to open the append stream")
                }
            }
            self.state.send_replace(LinkState::Down);
            let pause = backoff.next(&self.host.process);
            self.reject_batches_during(tokio::time::sleep(pause)).await;
        }
    }

    /// Runs `work` and rejects every batch that arrives in the meantime.
    async fn reject_batches_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                Some(batch) = self.queue.recv() => batch.reject(),
                done = &mut work => return done,
            }
        }
    }

    /// Serves the stream until it breaks, and returns the cause. The store sends heartbeats, so an idle
    /// stream means that it has failed.
    async fn append(&mut self, mut stream: AppendStream) -> Status {
        let mut last_response_at = Instant::now();
        let mut sending: Option<SendFuture> = None;
        let mut ticks = interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                response = stream.receiver.next() => match response {
                    Ok(Some(response)) => {
                        last_response_at = Instant::now();
                        self.on_response(response);
                    }
                    Ok(None) => return Status::unavailable("the store has ended the stream"),
                    Err(status) => return status,
                },
                sent = await_if_some(&mut sending) => {
                    sending = None;
                    if sent.is_err() {
                        return Status::unavailable("the stream is closed");
                    }
                }
                _ = ticks.tick() => {
                    let now = Instant::now();
                    self.pending.remove_expired(now);
                    if now.saturating_duration_since(last_response_at) >= failure_timeout() {
                        return Status::unavailable("the store has stopped sending heartbeats");
                    }
                }
                Some(batch) = self.queue.recv(), if sending.is_none() => {
                    sending = self.send(batch, &stream);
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

    /// Puts `first` and further queued batches into one frame. Returns the send operation, or `None` if the
    /// frame is empty.
    fn send(&mut self, first: AppendBatch, stream: &AppendStream) -> Option<SendFuture> {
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
        if frame.is_empty() {
            return None;
        }
        let sender = stream.sender.clone();
        let request = AppendRequest { hello: None, records: frame };
        Some(async move { sender.send(&request).await }.boxed())
    }
}

/// Awaits `work`, or never resolves if it is `None`.
async fn await_if_some<T>(work: &mut Option<BoxFuture<'static, T>>) -> T {
    match work {
        Some(work) => work.await,
        None => futures::future::pending().await,
    }
}

/// Opens the stream and waits for the store's handshake. No client data is sent before the handshake.
async fn connect(host: NodeContext, peer: Peer, node: NodeId) -> Result<AppendStream, Status> {
    let connecting = async {
        let (sender, mut receiver) =
            host.network.open(&peer, store_service::APPEND, CallOptions::default()).await?;
        let hello = AppendRequest { hello: Some(host.envelope()), records: Vec::new() };
        // Ignore a send error, because the store's response has the more precise status.
        let _ = sender.send(&hello).await;
        let response =
            receiver.next().await?.ok_or_else(|| Status::unavailable("the store has ended the stream"))?;
        let hello = response
            .hello
            .ok_or_else(|| Status::unavailable("the store's first response has no handshake"))?;
        if hello.node != node.0 {
            return Err(Status::unavailable("another node responds at the store's address"));
        }
        Ok(AppendStream { sender, receiver, incarnation: hello.incarnation() })
    };
    timeout(CONNECT_TIMEOUT, connecting)
        .await
        .unwrap_or_else(|_| Err(Status::unavailable("the store does not respond")))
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
