//! The caller's side of the simulated network: the transport of one process.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use trunkline_api::v1::pop_service;
use trunkline_api::{Status, retry};
use trunkline_rpc::{Authentication, CallOptions, Peer, RawMessage, RawStream, Transport};
use trunkline_types::limits::{DEADLINE_DEFAULT, STREAM_QUEUE_MAX, STREAM_WINDOW_BYTES};

use super::STREAM_FRAMES_MAX;
use super::exchange::{CallerChannels, Frame, Message};
use super::fabric::{Fabric, unreachable_error};
use crate::bandwidth::Bandwidth;
use crate::process::SimulatedProcess;

/// Maximum number of bytes in flight in one direction of a stream.
const WINDOW: usize = STREAM_WINDOW_BYTES as usize;
/// The bytes that a stream sends over a limited link in one turn.
const TURN_BYTES: usize = 4_096;
/// The timeout of a stream that has no deadline: one year.
const STREAM_DEADLINE_DEFAULT: Duration = Duration::from_secs(365 * 24 * 3_600);

pub(super) fn window() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(WINDOW))
}

pub(super) struct Outgoing {
    fabric: Arc<Fabric>,
    process: SimulatedProcess,
    /// The identity that callees see.
    caller: Authentication,
    /// The number of `Pop` calls that have ended without the callee's response.
    abandoned_pops: Arc<AtomicU64>,
}

impl Outgoing {
    pub(super) fn new(fabric: Arc<Fabric>, process: SimulatedProcess, caller: Authentication) -> Self {
        Self { fabric, process, caller, abandoned_pops: Arc::default() }
    }
}

impl Transport for Outgoing {
    fn call(
        &self,
        to: &Peer,
        path: &'static str,
        request: RawMessage,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawMessage, Status>> {
        let (fabric, process, to) = (self.fabric.clone(), self.process.clone(), to.clone());
        let caller = self.caller.clone();
        let abandoned_pops = (path == pop_service::POP.path()).then(|| self.abandoned_pops.clone());
        async move {
            let abandoned = abandoned_pops.as_ref().map_or(0, |count| count.load(Ordering::Relaxed));
            let mut unanswered = CountOnDrop(abandoned_pops);
            let deadline = options.deadline.unwrap_or_else(|| Instant::now() + DEADLINE_DEFAULT);
            let (response_tx, response_rx) = oneshot::channel();
            let body = request.into_bytes();
            let first = Message::Call { path, body, deadline, trace: options.trace, caller, abandoned };
            let id =
                fabric.begin(&process, &to.address, to.class, CallerChannels::Call(response_tx), first)?;
            let _cancel = CancelOnDrop { fabric, id };
            match tokio::time::timeout_at(deadline, response_rx).await {
                Ok(Ok(response)) => {
                    if !response.as_ref().is_err_and(retry::is_unreachable) {
                        unanswered.0.take();
                    }
                    response.map(RawMessage::from)
                }
                Ok(Err(_)) => Err(unreachable_error("the connection was reset")),
                Err(_) => Err(Status::deadline_exceeded("the deadline has passed")),
            }
        }
        .boxed()
    }

    fn open(
        &self,
        to: &Peer,
        path: &'static str,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawStream, Status>> {
        let (fabric, process, to) = (self.fabric.clone(), self.process.clone(), to.clone());
        let caller = self.caller.clone();
        async move {
            let deadline = options.deadline.unwrap_or_else(|| Instant::now() + STREAM_DEADLINE_DEFAULT);
            let (frames, mut frame_rx) = mpsc::channel(STREAM_FRAMES_MAX + 1);
            let (open, opened) = oneshot::channel();
            let (ended, stop) = oneshot::channel();
            let waiting = CallerChannels::Stream { opened: Some(open), frames, _ended: ended };
            let first = Message::Open { path, deadline, trace: options.trace, caller };
            let id = fabric.begin(&process, &to.address, to.class, waiting, first)?;
            let cancel = Arc::new(CancelOnDrop { fabric: fabric.clone(), id });
            match tokio::time::timeout_at(deadline, opened).await {
                Ok(Ok(())) => {}
                // The stream ended before it was accepted, so return its final status.
                Ok(Err(_)) => {
                    return Err(match frame_rx.recv().await {
                        Some(Err(status)) => status,
                        _ => unreachable_error("the connection was reset"),
                    });
                }
                Err(_) => return Err(Status::deadline_exceeded("the deadline has passed")),
            }
            let (sender, queue) = mpsc::channel(STREAM_QUEUE_MAX);
            let cancel_guard = cancel.clone();
            process.process().spawn("send-requests", async move {
                let (_never, no_stop) = oneshot::channel();
                tokio::select! {
                    biased;
                    _ = stop => {}
                    () = forward(fabric.clone(), id, true, queue, no_stop, window()) => {
                        fabric.send(id, true, Message::LastRequest);
                    }
                }
                drop(cancel_guard);
            });
            Ok(RawStream {
                sender,
                receiver: with_deadline(deadline, frames_of(frame_rx), cancel),
                is_in_process: false,
            })
        }
        .boxed()
    }
}

/// Increments the counter when dropped, if it still has one.
struct CountOnDrop(Option<Arc<AtomicU64>>);

impl Drop for CountOnDrop {
    fn drop(&mut self) {
        if let Some(count) = &self.0 {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Cancels the exchange when dropped. Has no effect if the exchange has already ended.
struct CancelOnDrop {
    fabric: Arc<Fabric>,
    id: u64,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.fabric.cancel(self.id);
    }
}

/// Wraps `frames` so that they end at `deadline`. The exchange stays open until the returned stream is
/// dropped.
fn with_deadline(
    deadline: Instant,
    frames: BoxStream<'static, Result<RawMessage, Status>>,
    cancel: Arc<CancelOnDrop>,
) -> BoxStream<'static, Result<RawMessage, Status>> {
    let state = (frames, cancel, false);
    futures::stream::unfold(state, move |(mut frames, cancel, finished)| async move {
        if finished {
            return None;
        }
        match tokio::time::timeout_at(deadline, frames.next()).await {
            Ok(item) => item.map(|item| {
                let finished = item.is_err();
                (item, (frames, cancel, finished))
            }),
            Err(_) => {
                cancel.fabric.cancel(cancel.id);
                let status = Status::deadline_exceeded("the deadline has passed");
                Some((Err(status), (frames, cancel, true)))
            }
        }
    })
    .boxed()
}

/// Converts a frame queue into a stream. Reading a frame releases its flow-control permit.
pub(super) fn frames_of(
    frame_rx: mpsc::Receiver<Result<Frame, Status>>,
) -> BoxStream<'static, Result<RawMessage, Status>> {
    futures::stream::unfold(frame_rx, |mut frame_rx| async move {
        let item = frame_rx.recv().await?;
        Some((item.map(|(bytes, _permit)| RawMessage::from(bytes)), frame_rx))
    })
    .boxed()
}

/// Sends queued frames as flow control allows, until the queue is closed. After `stop` resolves, sends only
/// the frames that are already queued.
pub(super) async fn forward(
    fabric: Arc<Fabric>,
    id: u64,
    to_callee: bool,
    mut queue: mpsc::Receiver<RawMessage>,
    stop: oneshot::Receiver<()>,
    window: Arc<Semaphore>,
) {
    let (mut stop, bandwidth) = (Some(stop), fabric.with(|state| state.bandwidth(id, to_callee)));
    loop {
        let bytes = match &mut stop {
            None => queue.recv().await,
            Some(stopping) => {
                tokio::select! {
                    biased;
                    bytes = queue.recv() => bytes,
                    _ = stopping => {
                        queue.close();
                        stop = None;
                        continue;
                    }
                }
            }
        };
        let Some(bytes) = bytes.map(RawMessage::into_bytes) else { return };
        let Some(permit) = admit(&window, bytes.len()).await else { return };
        if let Some(bandwidth) = &bandwidth {
            transmit(bandwidth, &bytes).await;
        }
        fabric.send(id, to_callee, Message::Frame((bytes, permit)));
    }
}

/// Waits until `frame` has passed a limited link. Streams take turns, so they share it as fairly as TCP connections do.
/// A small frame does not wait, because it would share its turn with the next ones.
async fn transmit(bandwidth: &Bandwidth, frame: &[u8]) {
    for part in frame.chunks(TURN_BYTES) {
        if let Some(timer) = bandwidth.timer(part.len()).filter(|_| frame.len() > TURN_BYTES) {
            timer.await;
        }
    }
}

/// Acquires a flow-control permit for a frame of `bytes` bytes. Each frame has a minimum cost, which also
/// limits the number of frames.
async fn admit(window: &Arc<Semaphore>, bytes: usize) -> Option<OwnedSemaphorePermit> {
    let cost = bytes.clamp(WINDOW / STREAM_FRAMES_MAX, WINDOW);
    window.clone().acquire_many_owned(u32::try_from(cost).unwrap_or(u32::MAX)).await.ok()
}
