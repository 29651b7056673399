//! The task behind a read link. It connects on demand, sends reads, detects an unresponsive store, and
//! reconnects.

use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, OptionFuture};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{CallOptions, Host, Peer, Receiver, Sender, StreamClosed};
use trunkline_runtime::{Backoff, Ticks};
use trunkline_types::NodeId;
use trunkline_types::limits::{CONNECT_TIMEOUT, HEARTBEAT_INTERVAL, SUSPECT_AFTER};
use trunkline_wire::Status;
use trunkline_wire::internal::{ReadsRequest, ReadsResponse, store_service};
use trunkline_wire::status::{self, reason};

use super::asked::{Asked, Read};

/// The batch interval for long polls and cancellations.
const TICK: Duration = Duration::from_millis(8);
/// Maximum number of reads taken from the queue at once.
const READS_TOGETHER: usize = 256;
/// A stream without reads for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// A stream that breaks after at least this long is reopened immediately, without failing its reads.
const STABLE_AFTER: Duration = Duration::from_secs(1);
const RECONNECT_FIRST: Duration = Duration::from_millis(20);
const RECONNECT_MAX: Duration = Duration::from_secs(1);

type Sending = BoxFuture<'static, Result<(), StreamClosed>>;

/// The state of the task that reads from one store.
pub(super) struct Session {
    host: Host,
    node: NodeId,
    peer: Peer,
    queue: mpsc::Receiver<Read>,
    asked: Asked,
    ticks: Ticks,
}

/// The reason that a stream ended.
enum End {
    /// There were no reads for [`IDLE_MAX`].
    Idle,
    /// The store ended the stream, or the connection failed.
    Broken(Status),
    /// The store has stopped responding.
    Silent,
    /// All handles to the link were dropped.
    Gone,
}

struct Stream {
    sender: Sender<ReadsRequest>,
    receiver: Receiver<ReadsResponse>,
}

impl Session {
    pub(super) fn new(host: Host, node: NodeId, peer: Peer, queue: mpsc::Receiver<Read>) -> Self {
        Self { host, node, peer, queue, asked: Asked::default(), ticks: Ticks::every(TICK) }
    }

    /// Serves reads until the link is dropped.
    pub(super) async fn run(mut self) {
        let mut backoff = Backoff::new(RECONNECT_FIRST, RECONNECT_MAX);
        loop {
            if self.asked.is_empty() {
                let Some(first) = self.queue.recv().await else { return };
                self.asked.ask(first);
            }
            let (end, lived) = match connect(&self.host, &self.peer, self.node).await {
                Ok(stream) => {
                    let began = Instant::now();
                    (self.serve(stream).await, began.elapsed() >= STABLE_AFTER)
                }
                Err(why) => (End::Broken(why), false),
            };
            let why = match end {
                End::Gone => return,
                End::Idle => continue,
                End::Broken(why) if lived => {
                    tracing::debug!(store = %self.node, %why, "read stream ended, reconnecting");
                    backoff.reset();
                    continue;
                }
                End::Broken(why) => why,
                End::Silent => status::unavailable(reason::UNREACHABLE, "the store has stopped responding"),
            };
            tracing::debug!(store = %self.node, %why, "read stream failed, backing off");
            self.refuse(&why, backoff.next(&self.host.process)).await;
        }
    }

    /// Fails all pending reads with `error`, and also those that arrive during `pause`.
    async fn refuse(&mut self, why: &Status, pause: Duration) {
        let until = Instant::now() + pause;
        loop {
            while let Ok(read) = self.queue.try_recv() {
                self.asked.ask(read);
            }
            self.asked.fail(why);
            tokio::select! {
                biased;
                () = sleep_until(until) => return,
                Some(read) = self.queue.recv() => self.asked.ask(read),
            }
        }
    }

    /// Sends reads and receives responses on `stream` until it ends.
    async fn serve(&mut self, mut stream: Stream) -> End {
        self.asked.begin();
        let mut reads = Vec::with_capacity(READS_TOGETHER);
        let mut sending: Option<Sending> = None;
        let mut tick_at: Option<Instant> = None;
        let (mut heard, mut used) = (Instant::now(), Instant::now());
        let mut beat = interval(HEARTBEAT_INTERVAL);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let mut beats = false;
            tokio::select! {
                biased;
                // Polled first, because the other branches may always be ready and would starve it.
                now = beat.tick() => {
                    if now.saturating_duration_since(heard) >= failure_timeout() {
                        return End::Silent;
                    }
                    self.asked.sweep();
                    if !self.asked.is_empty() {
                        used = now;
                    } else if now.saturating_duration_since(used) >= IDLE_MAX {
                        return End::Idle;
                    }
                    beats = true;
                }
                answer = stream.receiver.next() => match answer {
                    Ok(Some(answer)) => {
                        heard = Instant::now();
                        answer.answers.into_iter().for_each(|answered| self.asked.answered(answered));
                    }
                    Ok(None) => return End::Broken(unavailable("the store has ended the stream")),
                    // The transport's keepalive detected the failure first. Reconnecting would cost a second
                    // timeout.
                    Err(_) if heard.elapsed() >= SUSPECT_AFTER => return End::Silent,
                    Err(why) => return End::Broken(why),
                },
                Some(sent) = OptionFuture::from(sending.as_mut()) => {
                    sending = None;
                    if sent.is_err() {
                        return End::Broken(unavailable("the stream is closed"));
                    }
                }
                count = self.queue.recv_many(&mut reads, READS_TOGETHER) => {
                    if count == 0 {
                        return End::Gone;
                    }
                    reads.drain(..).for_each(|read| self.asked.ask(read));
                }
                Some(()) = OptionFuture::from(tick_at.map(sleep_until)) => {}
            }
            let now = Instant::now();
            let (due, urgent) = self.asked.due();
            if sending.is_some() {
                tick_at = None; // Checked again when the send completes.
            } else if beats || urgent || (due && tick_at.is_some_and(|at| at <= now)) {
                tick_at = None;
                sending = Some(send(&stream, self.asked.message()));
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
async fn connect(host: &Host, peer: &Peer, node: NodeId) -> Result<Stream, Status> {
    let connecting = async {
        let opening = host.network.open(peer, store_service::READS, CallOptions::default());
        let (sender, mut receiver) = opening.await?;
        let hello = ReadsRequest { hello: Some(host.envelope()), ..ReadsRequest::default() };
        // Ignore a send error, because the store's response has the more specific status.
        let _ = sender.send(&hello).await;
        let answer = receiver.next().await?.ok_or_else(|| unavailable("the store has ended the stream"))?;
        let hello = answer.hello.ok_or_else(|| unavailable("the store did not identify itself"))?;
        if hello.node != node.0 {
            return Err(unavailable("another node responds at the store's address"));
        }
        Ok(Stream { sender, receiver })
    };
    let connected = timeout(CONNECT_TIMEOUT, connecting).await;
    connected.unwrap_or_else(|_| Err(unavailable("the store did not respond")))
}

fn unavailable(why: &str) -> Status {
    status::unavailable(reason::UNREACHABLE, why)
}
