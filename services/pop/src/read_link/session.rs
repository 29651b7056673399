//! The task behind a read link. It connects on demand, sends reads, detects an unresponsive store, and
//! reconnects.

use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, OptionFuture};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{CallOptions, NodeContext, Peer, Receiver, Sender, StreamClosed};
use trunkline_runtime::{Backoff, Ticks};
use trunkline_types::NodeId;
use trunkline_types::limits::{CONNECT_TIMEOUT, HEARTBEAT_INTERVAL, SUSPECT_AFTER};
use trunkline_wire::Status;
use trunkline_wire::internal::{ReadsRequest, ReadsResponse, store_service};
use trunkline_wire::status::{self, reason};

use super::pending::{PendingReads, QueuedRead};

/// The batch interval for long polls and cancellations.
const BATCH_INTERVAL: Duration = Duration::from_millis(8);
/// Maximum number of reads taken from the queue at once.
const RECV_BATCH_MAX: usize = 256;
/// A stream without reads for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// A stream that breaks after at least this long is reopened immediately, without failing its reads.
const STABLE_AFTER: Duration = Duration::from_secs(1);
const RECONNECT_FIRST: Duration = Duration::from_millis(20);
const RECONNECT_MAX: Duration = Duration::from_secs(1);

type Sending = BoxFuture<'static, Result<(), StreamClosed>>;

/// The state of the task that reads from one store.
pub(super) struct ReadSession {
    ctx: NodeContext,
    node: NodeId,
    peer: Peer,
    queue: mpsc::Receiver<QueuedRead>,
    pending: PendingReads,
    ticks: Ticks,
}

/// The reason that a stream ended.
enum StreamEnd {
    /// There were no reads for [`IDLE_MAX`].
    Idle,
    /// The store ended the stream, or the connection failed.
    Broken(Status),
    /// The store has stopped responding.
    Unresponsive,
    /// All handles to the link were dropped.
    LinkDropped,
}

struct Stream {
    sender: Sender<ReadsRequest>,
    receiver: Receiver<ReadsResponse>,
}

impl ReadSession {
    pub(super) fn new(ctx: NodeContext, node: NodeId, peer: Peer, queue: mpsc::Receiver<QueuedRead>) -> Self {
        Self { ctx, node, peer, queue, pending: PendingReads::default(), ticks: Ticks::every(BATCH_INTERVAL) }
    }

    /// Serves reads until the link is dropped.
    pub(super) async fn run(mut self) {
        let mut backoff = Backoff::new(RECONNECT_FIRST, RECONNECT_MAX);
        loop {
            if self.pending.is_empty() {
                let Some(first) = self.queue.recv().await else { return };
                self.pending.add(first);
            }
            let (end, was_stable) = match connect(&self.ctx, &self.peer, self.node).await {
                Ok(stream) => {
                    let began = Instant::now();
                    (self.serve(stream).await, began.elapsed() >= STABLE_AFTER)
                }
                Err(error) => (StreamEnd::Broken(error), false),
            };
            let error = match end {
                StreamEnd::LinkDropped => return,
                StreamEnd::Idle => continue,
                StreamEnd::Broken(error) if was_stable => {
                    tracing::debug!(store = %self.node, %error, "read stream ended, reconnecting");
                    backoff.reset();
                    continue;
                }
                StreamEnd::Broken(error) => error,
                StreamEnd::Unresponsive => {
                    status::unavailable(reason::UNREACHABLE, "the store has stopped responding")
                }
            };
            tracing::debug!(store = %self.node, %error, "read stream failed, backing off");
            self.reject_reads(&error, backoff.next(&self.ctx.process)).await;
        }
    }

    /// Fails all pending reads with `error`, and also those that arrive during `pause`.
    async fn reject_reads(&mut self, error: &Status, pause: Duration) {
        let until = Instant::now() + pause;
        loop {
            while let Ok(read) = self.queue.try_recv() {
                self.pending.add(read);
            }
            self.pending.fail(error);
            tokio::select! {
                biased;
                () = sleep_until(until) => return,
                Some(read) = self.queue.recv() => self.pending.add(read),
            }
        }
    }

    /// Sends reads and receives responses on `stream` until it ends.
    async fn serve(&mut self, mut stream: Stream) -> StreamEnd {
        self.pending.reset();
        let mut reads = Vec::with_capacity(RECV_BATCH_MAX);
        let mut sending: Option<Sending> = None;
        let mut tick_at: Option<Instant> = None;
        let (mut last_response, mut last_used) = (Instant::now(), Instant::now());
        let mut heartbeat = interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let mut is_heartbeat_due = false;
            tokio::select! {
                biased;
                // Polled first, because the other branches may always be ready and would starve it.
                now = heartbeat.tick() => {
                    if now.saturating_duration_since(last_response) >= failure_timeout() {
                        return StreamEnd::Unresponsive;
                    }
                    self.pending.remove_cancelled();
                    if !self.pending.is_empty() {
                        last_used = now;
                    } else if now.saturating_duration_since(last_used) >= IDLE_MAX {
                        return StreamEnd::Idle;
                    }
                    is_heartbeat_due = true;
                }
                response = stream.receiver.next() => match response {
                    Ok(Some(response)) => {
                        last_response = Instant::now();
                        response.results.into_iter().for_each(|result| self.pending.complete(result));
                    }
                    Ok(None) => return StreamEnd::Broken(unavailable("the store has ended the stream")),
                    // The transport's keepalive detected the failure first. Reconnecting would cost a second
                    // timeout.
                    Err(_) if last_response.elapsed() >= SUSPECT_AFTER => return StreamEnd::Unresponsive,
                    Err(error) => return StreamEnd::Broken(error),
                },
                Some(sent) = OptionFuture::from(sending.as_mut()) => {
                    sending = None;
                    if sent.is_err() {
                        return StreamEnd::Broken(unavailable("the stream is closed"));
                    }
                }
                count = self.queue.recv_many(&mut reads, RECV_BATCH_MAX) => {
                    if count == 0 {
                        return StreamEnd::LinkDropped;
                    }
                    reads.drain(..).for_each(|read| self.pending.add(read));
                }
                Some(()) = OptionFuture::from(tick_at.map(sleep_until)) => {}
            }
            let now = Instant::now();
            let (due, urgent) = self.pending.due();
            if sending.is_some() {
                tick_at = None; // Checked again when the send completes.
            } else if is_heartbeat_due || urgent || (due && tick_at.is_some_and(|at| at <= now)) {
                tick_at = None;
                sending = Some(send(&stream, self.pending.next_message()));
            } else if due {
                tick_at.get_or_insert_with(|| self.ticks.after(now));
            }
        }
    }
}

fn send(stream: &Stream, message: ReadsRequest) -> Sending {
    let sender = stream.sender.clone();
    async move { sender.send(&message).await }.boxed()
}

/// Opens the stream and waits for the store's hello. No read is sent before that.
async fn connect(ctx: &NodeContext, peer: &Peer, node: NodeId) -> Result<Stream, Status> {
    let connecting = async {
        let opening = ctx.network.open(peer, store_service::READS, CallOptions::default());
        let (sender, mut receiver) = opening.await?;
        let hello = ReadsRequest { hello: Some(ctx.envelope()), ..ReadsRequest::default() };
        // Ignore a send error, because the store's response has the more specific status.
        let _ = sender.send(&hello).await;
        let response = receiver.next().await?.ok_or_else(|| unavailable("the store has ended the stream"))?;
        let hello = response.hello.ok_or_else(|| unavailable("the store did not identify itself"))?;
        if hello.node != node.0 {
            return Err(unavailable("another node responds at the store's address"));
        }
        Ok(Stream { sender, receiver })
    };
    let connected = timeout(CONNECT_TIMEOUT, connecting).await;
    connected.unwrap_or_else(|_| Err(unavailable("the store did not respond")))
}

fn unavailable(message: &str) -> Status {
    status::unavailable(reason::UNREACHABLE, message)
}
