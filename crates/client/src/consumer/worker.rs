//! The background task of a consumer. It keeps a stream open, passes deliveries to the application, and sends
//! the application's acks and nacks to the server.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use trunkline_types::limits::ACK_DEADLINE_DEFAULT;
use trunkline_wire::status::{from_message, reason, reason_of, retry_after};
use trunkline_wire::v1::{ConsumeRequest, ConsumeResponse, ConsumeStart, Delivery as Received, Message};
use trunkline_wire::{Code, Status};

use super::ConsumeOptions;
use super::delivery::Delivery;
use super::outstanding::Outstanding;
use super::stream::Stream;
use crate::client::{Client, IDEMPOTENT};
use crate::retry::{Verdict, verdict};

/// The capacity of the command channel, which is large enough for one command per unsettled message.
pub(super) const COMMANDS_MAX: usize = 200_000;
/// The extra capacity of the event channel for expired ranges.
pub(super) const EXPIRED_QUEUE: usize = 1_024;
/// The time to wait for pending acks after the consumer is dropped. A stream that lives longer than this also
/// resets the backoff.
const FAREWELL: Duration = Duration::from_secs(10);
/// The failure count at which the reconnect backoff stops growing.
const PAUSE_MAX: u32 = 6;
/// The delay before a rejected ack is sent again, if the server suggests none.
const ACKS_PAUSE: Duration = Duration::from_millis(100);

/// An operation that the application requests from the worker.
#[derive(Debug)]
pub(super) enum Command {
    Ack {
        token: Bytes,
        told: oneshot::Sender<Result<(), Status>>,
    },
    Nack {
        token: Bytes,
        delay: Option<Duration>,
    },
    Release(Bytes),
    /// Acknowledges an expired range.
    Heard(Bytes),
}

/// An event that waits for the application to call `next`.
#[derive(Debug)]
pub(super) enum Queued {
    Message(Delivery),
    Expired { from: u64, to: u64, token: Bytes },
}

/// The state of a consumer's background task.
pub(super) struct Worker {
    client: Client,
    start: ConsumeStart,
    options: ConsumeOptions,
    events: mpsc::Sender<Result<Queued, Status>>,
    /// The sender that is cloned into each [`Delivery`].
    words: mpsc::Sender<Command>,
    commands: mpsc::Receiver<Command>,
    outstanding: Outstanding,
    /// The unused credit of the current stream, in messages and bytes. Bytes go negative if a message exceeds
    /// the credit.
    asked: (u64, i64),
    /// The number of deliveries received on all streams.
    taken: u64,
    /// The ack deadline that the server last reported.
    ack_deadline: Duration,
}

impl Worker {
    pub(super) fn new(
        client: Client,
        topic: &str,
        consumer: &str,
        options: ConsumeOptions,
        events: mpsc::Sender<Result<Queued, Status>>,
        words: mpsc::Sender<Command>,
        commands: mpsc::Receiver<Command>,
    ) -> Self {
        let random = || client.inner.process.random();
        let start = ConsumeStart {
            topic: topic.to_owned(),
            consumer: consumer.to_owned(),
            client_id: format!("{:016x}", random()),
            share: options.share,
            ..ConsumeStart::default()
        };
        Self {
            client,
            start,
            options,
            events,
            words,
            commands,
            outstanding: Outstanding::default(),
            asked: (0, 0),
            taken: 0,
            ack_deadline: ACK_DEADLINE_DEFAULT,
        }
    }

    /// Runs one stream after another, until the consumer is dropped or an error is final.
    pub(super) async fn run(mut self) {
        let mut tried = self.client.tried();
        let mut failures = 0;
        loop {
            let patience = self.client.deadline(Duration::ZERO);
            let endpoint = self.client.endpoint(&tried, patience).await;
            let began = Instant::now();
            let ended = self.stream(endpoint, patience).await;
            let Err(status) = ended else { return };
            if began.elapsed() > FAREWELL {
                // The stream worked for a while, so treat this as a new failure.
                (tried, failures) = (self.client.tried(), 0);
            }
            match verdict(IDEMPOTENT, &status) {
                Verdict::Final => return self.give_up(status).await,
                Verdict::Elsewhere { suspect } => {
                    if suspect {
                        self.client.inner.failed(endpoint);
                    }
                    tried[endpoint] += 1;
                }
                Verdict::After(delay) => sleep_until(Instant::now() + delay).await,
            }
            failures = (failures + 1).min(PAUSE_MAX);
            let pause = if failures == 1 { Duration::ZERO } else { self.client.inner.pause(failures) };
            tracing::debug!(%status, ?pause, "consume stream ended, reconnecting");
            sleep_until(Instant::now() + pause).await;
            if self.events.is_closed() && self.outstanding.is_settled() {
                return;
            }
        }
    }

    async fn give_up(mut self, status: Status) {
        self.outstanding.fail_all(&status);
        // The consumer may have been dropped.
        let _ = self.events.send(Err(status)).await;
        self.commands.close();
    }

    /// Runs one stream until it fails. Returns `Ok` once the consumer has been dropped and its pending
    /// operations have completed or timed out.
    async fn stream(&mut self, endpoint: usize, patience: Instant) -> Result<(), Status> {
        self.asked = (0, 0);
        self.outstanding.begin_again();
        let mut first = self.credit().unwrap_or_default();
        first.start = Some(self.start.clone());
        let mut stream = Stream::open(&self.client, endpoint, first, patience).await?;
        let (events, mut gone_at) = (self.events.clone(), None);
        self.outstanding.renew_within(Instant::now(), self.ack_deadline);
        loop {
            if gone_at.is_none() && self.events.is_closed() {
                gone_at = Some(Instant::now() + FAREWELL);
                // Send `stop` first, so that released messages are not delivered to this stream again.
                stream.send(ConsumeRequest { stop: true, ..ConsumeRequest::default() });
            }
            if stream.is_free() {
                self.outstanding.say().into_iter().for_each(|request| stream.send(request));
                self.credit().into_iter().for_each(|request| stream.send(request));
            }
            if gone_at.is_some() && self.outstanding.is_settled() && stream.is_free() {
                stream.close(Instant::now() + FAREWELL).await;
                return Ok(());
            }
            tokio::select! {
                biased;
                response = stream.next() => self.take(response?),
                Some(command) = self.commands.recv() => self.hear(command),
                () = at(self.outstanding.renew_at()) => {
                    let now = Instant::now();
                    let renewals = self.outstanding.renew(now, self.ack_deadline, self.options.work_max);
                    renewals.into_iter().for_each(|request| stream.send(request));
                }
                () = at(self.outstanding.acks_from()) => self.outstanding.hold_acks(None),
                () = events.closed(), if gone_at.is_none() => {}
                () = at(gone_at.filter(|_| self.outstanding.held().0 == 0)) => return Ok(()),
            }
        }
    }

    /// Returns a request that tops up the credit to the configured limits. Returns `None` if the amount is
    /// too small to justify a request, or if the consumer has been dropped.
    fn credit(&mut self) -> Option<ConsumeRequest> {
        if self.events.is_closed() {
            return None;
        }
        let (held, held_bytes) = self.outstanding.held();
        let most = u64::from(self.options.messages_max);
        let to_come = self.options.total_max.unwrap_or(u64::MAX).saturating_sub(self.taken + self.asked.0);
        let messages = most.saturating_sub(held + self.asked.0).min(to_come);
        let bytes = self.options.bytes_max.cast_signed() - held_bytes.cast_signed() - self.asked.1;
        let is_worth = messages * 2 >= most || (messages > 0 && self.asked.0 == 0);
        let is_worth = is_worth || (bytes > 0 && self.asked.1 <= 0);
        if !is_worth || (messages == 0 && bytes <= 0) {
            return None;
        }
        let bytes = bytes.max(0);
        self.asked = (self.asked.0 + messages, self.asked.1 + bytes);
        Some(ConsumeRequest {
            credit_messages: u32::try_from(messages).unwrap_or(u32::MAX),
            credit_bytes: bytes.unsigned_abs(),
            ..ConsumeRequest::default()
        })
    }

    fn take(&mut self, response: ConsumeResponse) {
        let now = Instant::now();
        if let Some(deadline) = response.ack_deadline.and_then(|deadline| Duration::try_from(deadline).ok()) {
            self.ack_deadline = deadline;
            self.outstanding.renew_within(now, deadline);
        }
        for received in response.deliveries {
            let bytes = size(&received);
            self.asked = (self.asked.0.saturating_sub(1), self.asked.1 - bytes.cast_signed());
            self.taken += 1;
            self.outstanding.take(received.token.clone(), bytes, now);
            let delivery = Delivery::new(received, self.words.clone());
            // The channel has capacity for all granted credit. If the consumer was dropped, this drops and
            // releases the delivery.
            let _ = self.events.try_send(Ok(Queued::Message(delivery)));
        }
        for range in response.expired {
            let (from, to, token) = (range.from, range.to, range.token);
            // If the channel is full, the server reports the range again later.
            let _ = self.events.try_send(Ok(Queued::Expired { from, to, token }));
        }
        response.acked.iter().for_each(|token| self.outstanding.acked(token));
        for error in response.errors {
            let status = from_message(&error.status.unwrap_or_default());
            let is_final = !matches!(status.code(), Code::Unavailable | Code::ResourceExhausted);
            if reason_of(&status).as_deref() != Some(reason::DELIVERY_EXPIRED) {
                tracing::debug!(%status, "the server rejected an operation on a delivery");
            }
            if !is_final {
                self.outstanding.hold_acks(Some(now + retry_after(&status).unwrap_or(ACKS_PAUSE)));
            }
            self.outstanding.failed(&error.token, status, is_final);
        }
    }

    fn hear(&mut self, command: Command) {
        match command {
            Command::Ack { token, told } => self.outstanding.ack(token, Some(told)),
            Command::Nack { token, delay } => self.outstanding.nack(token, delay),
            Command::Release(token) => self.outstanding.release(token),
            Command::Heard(token) => self.outstanding.ack(token, None),
        }
    }
}

/// Returns the size of a delivery in bytes, as the server counts it against credit.
fn size(received: &Received) -> u64 {
    let size = |message: &Message| {
        let attributes: usize = message.attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
        (message.payload.len() + message.key.len() + attributes) as u64
    };
    received.message.as_ref().and_then(|received| received.message.as_ref()).map_or(0, size)
}

/// Sleeps until `when`, or forever if it is `None`.
async fn at(when: Option<Instant>) {
    match when {
        Some(when) => sleep_until(when).await,
        None => std::future::pending().await,
    }
}
