//! The background task of a push stream. It batches and sends messages, reports their results, and reconnects
//! when that is allowed.

mod answers;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use trunkline_ports::{Class, Receiver, Sender};
use trunkline_types::limits::{BATCH_MESSAGES_MAX, DEADLINE_DEFAULT, DEADLINE_MAX};
use trunkline_wire::Status;
use trunkline_wire::check::size;
use trunkline_wire::status::{is_not_stored, metadata_of, not_stored, reason_of};
use trunkline_wire::v1::{
    AckLevel, LargeMessage, Message, PushStreamRequest, PushStreamResponse, push_service,
};

use super::Queued;
use crate::client::Client;
use crate::options::StreamOptions;
use crate::payload::{Source, Unsent};
use crate::producer::Producer;
use crate::push::{Failure, Outcome};
use crate::retry::{Kind, Verdict, uncertain, verdict};

/// The extra time, beyond the server's deadline for a message, after which the stream is considered dead.
const GRACE: Duration = Duration::from_secs(5);
/// The time limit for sending all chunks of a large payload.
const LARGE_SENT_MAX: Duration = Duration::from_secs(3_600);
/// The maximum number of times that a rejected message is sent again.
const REFUSALS_MAX: u32 = 8;

/// A message that has no result yet.
#[derive(Debug)]
struct Waiter {
    message: Message,
    large: Option<Source>,
    told: oneshot::Sender<Outcome>,
    _place: OwnedSemaphorePermit,
    /// The time at which the worker received the message.
    since: Instant,
    /// The number of times that the message has been rejected or interrupted and queued again.
    refused: u32,
    /// Whether an attempt may have stored the message. Later attempts never clear this flag.
    uncertain: bool,
}

impl Waiter {
    fn tell(self, mut outcome: Outcome) {
        if let (true, Err(failure)) = (self.uncertain, &mut outcome) {
            failure.status = uncertain(&failure.status);
        }
        // The caller may have dropped the result handle.
        let _ = self.told.send(outcome);
    }

    /// Returns whether the message is safe to send twice.
    fn kind(&self) -> Kind {
        Kind::of_push(std::slice::from_ref(&self.message))
    }
}

/// The state of a push stream's background task.
#[derive(Debug)]
pub(super) struct Worker {
    client: Client,
    topic: String,
    options: StreamOptions,
    producer: Producer,
    queue: mpsc::Receiver<Queued>,
    /// The messages that wait to be sent, oldest first.
    batch: VecDeque<Waiter>,
    batch_bytes: usize,
    batch_since: Instant,
    /// Whether the handle has been dropped, so that no more messages arrive.
    finished: bool,
    /// Whether any sent message may have been stored. Messages sent on a new stream could overtake it.
    carried: bool,
    /// The end of the backoff after a rejection. Nothing is sent before this time.
    paused_until: Instant,
}

/// An open `PushStream` call and its in-flight messages.
struct Stream {
    sender: Sender<PushStreamRequest>,
    receiver: Receiver<PushStreamResponse>,
    sending: Option<BoxFuture<'static, Result<(), Unsent>>>,
    /// The stream index of the message whose chunks are being sent.
    large: Option<u64>,
    /// The in-flight messages by stream index, each with the deadline for its result.
    sent: BTreeMap<u64, (Waiter, Instant)>,
    next: u64,
    /// Whether any result has arrived, other than a producer limit error that led to a resend.
    answered: bool,
}

/// The status and in-flight messages of a stream that has ended.
struct End {
    status: Status,
    sent: BTreeMap<u64, (Waiter, Instant)>,
    /// The total number of messages sent on the stream.
    next: u64,
    /// The stream index of the large message that was only partly sent.
    large: Option<u64>,
}

impl Worker {
    pub(super) fn new(
        client: Client,
        topic: String,
        options: StreamOptions,
        queue: mpsc::Receiver<Queued>,
    ) -> Self {
        let (batch, now) = (VecDeque::new(), Instant::now());
        Self {
            client,
            topic,
            options,
            producer: Producer::default(),
            queue,
            batch,
            batch_bytes: 0,
            batch_since: now,
            finished: false,
            carried: false,
            paused_until: now,
        }
    }

    /// Runs one stream after another, until all messages have results or an error is final.
    pub(super) async fn run(mut self) {
        let mut tried = self.client.tried();
        let mut patience = self.client.deadline(Duration::ZERO);
        loop {
            if self.batch.is_empty() {
                if !self.wait_for_first().await {
                    return;
                }
                (tried, patience) = (self.client.tried(), self.client.deadline(Duration::ZERO));
            }
            let endpoint = self.client.endpoint(&tried, patience).await;
            let end = match self.open(endpoint, patience).await {
                Ok(mut stream) => {
                    let Some(status) = self.serve(&mut stream).await else { return };
                    End { status, sent: stream.sent, next: stream.next, large: stream.large }
                }
                Err(status) => {
                    End { status: not_stored(&status), sent: BTreeMap::new(), next: 0, large: None }
                }
            };
            if (end.sent.len() as u64) < end.next || end.large.is_some() {
                // A result or a partial upload shows that this endpoint worked, so treat this as a new
                // failure.
                (tried, patience) = (self.client.tried(), self.client.deadline(Duration::ZERO));
            }
            tried[endpoint] += 1;
            let status = end.status.clone();
            self.settle(end);
            let may_go_on = self.options.reopen || !self.carried;
            let verdict = if may_go_on { reopening(&status) } else { Verdict::Final };
            if !self.client.again(verdict, endpoint, &tried, patience).await {
                return self.give_up(&status);
            }
        }
    }

    /// Handles the in-flight messages of an ended stream. A message is queued again if it was certainly not
    /// stored, or if it has a producer ID and `reopen` is set. All other messages fail.
    fn settle(&mut self, end: End) {
        let taken = metadata_of(&end.status, "taken").and_then(|taken| taken.parse::<u64>().ok());
        let refused = is_not_stored(&end.status);
        let mut certainly_not = 0;
        for (index, (mut waiter, _)) in end.sent.into_iter().rev() {
            let half = end.large == Some(index);
            let certain = half || refused || taken.is_some_and(|taken| index >= taken);
            let counts_once = waiter.kind() == Kind::Produced && self.options.reopen;
            waiter.refused += u32::from(half);
            if half && waiter.refused > REFUSALS_MAX {
                certainly_not += 1;
                self.fail(waiter, not_stored(&end.status).into());
            } else if certain || (counts_once && self.is_in_time(&waiter)) {
                certainly_not += u64::from(certain);
                waiter.uncertain |= !certain;
                self.batch_bytes += size(&waiter.message);
                self.batch.push_front(waiter);
            } else {
                self.fail(waiter, unknown(&end.status));
            }
        }
        self.carried |= end.next > certainly_not;
    }

    fn fail(&mut self, waiter: Waiter, failure: Failure) {
        if self.producer.is_own(&waiter.message) {
            self.producer.failed();
        }
        waiter.tell(Err(failure));
    }

    /// Closes the queue and fails every unsent message with `status`.
    fn give_up(mut self, status: &Status) {
        self.queue.close();
        while let Ok(queued) = self.queue.try_recv() {
            self.keep(queued);
        }
        let certain = not_stored(status);
        self.batch.into_iter().for_each(|waiter| waiter.tell(Err(certain.clone().into())));
    }

    /// Waits for a message to send. Returns false if the handle was dropped instead.
    async fn wait_for_first(&mut self) -> bool {
        match self.queue.recv().await {
            Some(queued) => self.keep(queued),
            None => self.finished = true,
        }
        !self.batch.is_empty()
    }

    /// Adds a message to the batch, and assigns its deduplication key if that is enabled.
    fn keep(&mut self, queued: Queued) {
        if self.batch.is_empty() {
            self.batch_since = Instant::now();
        }
        let mut message = queued.message;
        if self.client.names {
            self.producer.name(&self.client.inner.process, &self.topic, std::slice::from_mut(&mut message));
        }
        self.batch_bytes += size(&message);
        self.batch.push_back(Waiter {
            message,
            large: queued.large,
            told: queued.told,
            _place: queued.place,
            since: Instant::now(),
            refused: 0,
            uncertain: false,
        });
    }

    async fn open(&self, endpoint: usize, deadline: Instant) -> Result<Stream, Status> {
        let peer = self.client.inner.peer(endpoint, Class::Records);
        let options = self.client.call_options(None);
        let opening = self.client.inner.network.open(&peer, push_service::PUSH_STREAM, options);
        let opened = tokio::time::timeout_at(deadline, opening).await;
        let (sender, receiver) = opened.unwrap_or_else(|_| Err(Status::unavailable("timed out opening the stream")))?;
        Ok(Stream {
            sender,
            receiver,
            sending: None,
            large: None,
            sent: BTreeMap::new(),
            next: 0,
            answered: false,
        })
    }

    /// Runs the stream until it fails, and returns the error. Returns `None` once the handle is dropped and
    /// every message has a result.
    async fn serve(&mut self, stream: &mut Stream) -> Option<Status> {
        loop {
            let full = self.batch.len() >= BATCH_MESSAGES_MAX || self.batch_bytes >= self.options.batch_bytes;
            let due = full || self.finished || self.options.linger.is_zero();
            let paused = Instant::now() < self.paused_until;
            if stream.sending.is_none() && !self.batch.is_empty() && !paused && (due || self.lingered()) {
                self.take_ready();
                self.send(stream);
            }
            let idle = self.batch.is_empty() && stream.sending.is_none() && stream.sent.is_empty();
            // Wait until the stream is idle, because rejected messages are sent again on the same stream.
            if self.finished && idle {
                return None;
            }
            let linger = (!self.batch.is_empty() && stream.sending.is_none())
                .then(|| (self.batch_since + self.options.linger).max(self.paused_until));
            let dead = stream.sent.values().next().map(|&(_, until)| until);
            tokio::select! {
                biased;
                answer = stream.receiver.next() => match answer {
                    Ok(Some(answer)) => {
                        if let Some(why) = self.tell(stream, answer) {
                            return Some(why);
                        }
                    }
                    Ok(None) => return Some(Status::unavailable("the server closed the stream")),
                    Err(status) => return Some(status),
                },
                sent = maybe(&mut stream.sending) => {
                    stream.sending = None;
                    match sent {
                        Ok(()) => stream.large_sent(),
                        // The remaining responses contain the reason, if the server gave one.
                        Err(Unsent::Closed) => return Some(self.last_word(stream).await),
                        Err(Unsent::Unread(error)) => stream.large_unread(&error),
                    }
                }
                queued = self.queue.recv(), if !full && !self.finished => match queued {
                    Some(queued) => self.keep(queued),
                    None => self.finished = true,
                },
                () = at(linger) => {}
                () = at(dead) => return Some(Status::unavailable("timed out waiting for a push result")),
            }
        }
    }

    /// Returns the time to wait for a result. The server enforces a deadline on each message, so a later
    /// result will not arrive.
    fn answer_max(&self) -> Duration {
        self.client.inner.options.deadline.max(DEADLINE_DEFAULT) + GRACE
    }

    fn lingered(&self) -> bool {
        Instant::now() >= self.batch_since + self.options.linger
    }

    /// Moves queued messages into the batch until it is full, without waiting.
    fn take_ready(&mut self) {
        while self.batch.len() < BATCH_MESSAGES_MAX && self.batch_bytes < self.options.batch_bytes {
            match self.queue.try_recv() {
                Ok(queued) => self.keep(queued),
                Err(_) => return,
            }
        }
    }

    /// Returns whether there is time left to send the message again. Large messages are limited by their
    /// number of attempts instead.
    fn is_in_time(&self, waiter: &Waiter) -> bool {
        waiter.large.is_some() || waiter.since.elapsed() < self.client.inner.options.deadline
    }

    /// Starts sending the front of the batch: either several small messages or one large one.
    fn send(&mut self, stream: &mut Stream) {
        let sender = stream.sender.clone();
        let first = stream.next == 0;
        let now = Instant::now();
        let (mut messages, mut bytes) = (Vec::new(), 0);
        let (mut large, until) = (None, now + self.answer_max());
        while let Some(waiter) = self.batch.front() {
            if let Some(source) = waiter.large.clone().filter(|_| messages.is_empty()) {
                let message = Some(waiter.message.clone());
                large = Some((LargeMessage { message, payload_bytes: source.bytes() }, source));
            }
            // A large message is sent in its own request.
            let next_is_large = large.is_none() && waiter.large.is_some();
            if next_is_large || messages.len() >= BATCH_MESSAGES_MAX || bytes >= self.options.batch_bytes {
                break;
            }
            bytes += size(&waiter.message);
            if large.is_none() {
                messages.push(waiter.message.clone());
            }
            let waiter = self.batch.pop_front().expect("the batch is not empty");
            let index = stream.next;
            stream.next += 1;
            let until = if large.is_some() { now + LARGE_SENT_MAX } else { until };
            stream.sent.insert(index, (waiter, until));
            if large.is_some() {
                stream.large = Some(index);
                break;
            }
        }
        self.batch_bytes = self.batch_bytes.saturating_sub(bytes);
        self.batch_since = now;
        let (large, source) = large.unzip();
        let request = PushStreamRequest {
            topic: if first { self.topic.clone() } else { String::new() },
            messages,
            ack_level: if first { self.options.level } else { AckLevel::Unspecified }.into(),
            large,
            chunk: None,
        };
        let chunk_bytes = self.client.inner.options.chunk_bytes;
        stream.sending = Some(Box::pin(async move {
            sender.send(&request).await?;
            match source {
                Some(source) => source.send(&sender, chunk_bytes).await,
                None => Ok(()),
            }
        }));
    }
}

impl Stream {
    /// Starts the result deadline of the large message, now that its last chunk has been sent.
    fn large_sent(&mut self) {
        let sent = self.large.take().and_then(|index| self.sent.get_mut(&index));
        if let Some((_, until)) = sent {
            *until = Instant::now() + DEADLINE_MAX + GRACE;
        }
    }

    /// Fails the large message because its payload could not be read. The server abandons the incomplete
    /// upload.
    fn large_unread(&mut self, error: &std::io::Error) {
        if let Some((waiter, _)) = self.large.take().and_then(|index| self.sent.remove(&index)) {
            let unread = Status::failed_precondition(format!("the payload cannot be read: {error}"));
            waiter.tell(Err(not_stored(&unread).into()));
        }
    }
}

/// Decides whether to open a new stream after `status`.
fn reopening(status: &Status) -> Verdict {
    // Only messages that are safe to resend were requeued, so the status can be treated as "not stored".
    verdict(Kind::Push, &not_stored(status))
}

/// Converts a stream's final status into the error for a message that may have been stored.
fn unknown(status: &Status) -> Failure {
    let status =
        if is_not_stored(status) { Status::new(status.code(), status.message()) } else { status.clone() };
    tracing::debug!(reason = reason_of(&status), "a push's outcome is unknown");
    status.into()
}

/// Awaits `work`, or waits forever if it is `None`.
async fn maybe<T>(work: &mut Option<BoxFuture<'static, T>>) -> T {
    match work {
        Some(work) => work.await,
        None => futures::future::pending().await,
    }
}

/// Sleeps until `when`, or forever if it is `None`.
async fn at(when: Option<Instant>) {
    match when {
        Some(when) => sleep_until(when).await,
        None => futures::future::pending().await,
    }
}
