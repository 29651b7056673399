//! The background task of a consumer. It keeps a stream open, passes deliveries to the application, and sends
//! the application's acks and nacks to the server.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use trunkline_api::status::{from_message, reason, reason_of, retry_after};
use trunkline_api::v1::{ConsumeRequest, ConsumeResponse, ConsumeStart, Delivery as Received, Message};
use trunkline_api::{Code, Status};
use trunkline_types::limits::ACK_DEADLINE_DEFAULT;

use super::command::Command;
use super::delivery::Delivery;
use super::outstanding::Outstanding;
use super::stream::ConsumeStream;
use crate::client::{Client, IDEMPOTENT};
use crate::options::ConsumeOptions;
use crate::retry::{RetryDecision, retry_decision};

/// The capacity of the command channel, which is large enough for one command per unsettled message.
pub(super) const COMMANDS_MAX: usize = 200_000;
/// The extra capacity of the event channel for expired ranges.
pub(super) const EXPIRED_RANGES_MAX: usize = 1_024;
/// The time to complete pending acks, nacks and releases, once the application has dropped the consumer and
/// settled all deliveries. A stream that lives longer than this also resets the backoff.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The failure count at which the reconnect backoff stops growing.
const BACKOFF_STEPS_MAX: u32 = 6;
/// The delay before a rejected ack is sent again, if the server suggests none.
const ACK_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An event that waits for the application to call `next`.
#[derive(Debug)]
pub(super) enum QueuedEvent {
    Message(Delivery),
    Expired { from: u64, to: u64, token: Bytes },
}

/// The state of a consumer's background task.
pub(super) struct Worker {
    client: Client,
    start: ConsumeStart,
    options: ConsumeOptions,
    events: mpsc::Sender<Result<QueuedEvent, Status>>,
    /// The sender that is cloned into each [`Delivery`].
    command_tx: mpsc::Sender<Command>,
    commands: mpsc::Receiver<Command>,
    outstanding: Outstanding,
    /// The unused credit of the current stream, in messages and bytes. Bytes go negative if a message exceeds
    /// the credit.
    unused_credit: (u64, i64),
    /// The number of deliveries received on all streams.
    received_count: u64,
    /// The ack deadline that the server last reported.
    ack_deadline: Duration,
    /// The time at which pending operations are abandoned. See [`Worker::update_close_deadline`].
    close_deadline: Option<Instant>,
}

impl Worker {
    pub(super) fn new(
        client: Client,
        topic: &str,
        consumer: &str,
        options: ConsumeOptions,
        events: mpsc::Sender<Result<QueuedEvent, Status>>,
        command_tx: mpsc::Sender<Command>,
        commands: mpsc::Receiver<Command>,
    ) -> Self {
        let random = || client.inner.process.random();
        let start = ConsumeStart {
            topic: topic.to_owned(),
            consumer: consumer.to_owned(),
            client_id: format!("{:016x}", random()),
            key_shard: options.key_shard,
            ..ConsumeStart::default()
        };
        Self {
            client,
            start,
            options,
            events,
            command_tx,
            commands,
            outstanding: Outstanding::default(),
            unused_credit: (0, 0),
            received_count: 0,
            ack_deadline: ACK_DEADLINE_DEFAULT,
            close_deadline: None,
        }
    }

    /// Runs one stream after another, until the consumer is dropped or an error is final.
    pub(super) async fn run(mut self) {
        let mut attempts = self.client.new_attempt_counts();
        let mut failures = 0;
        loop {
            let open_deadline = self.client.deadline(Duration::ZERO);
            let endpoint = self.client.select_endpoint(&attempts, open_deadline).await;
            let began = Instant::now();
            let ended = self.run_stream(endpoint, open_deadline).await;
            let Err(status) = ended else { return };
            if began.elapsed() > CLOSE_TIMEOUT {
                // The stream worked for a while, so treat this as a new failure.
                (attempts, failures) = (self.client.new_attempt_counts(), 0);
            }
            match retry_decision(IDEMPOTENT, &status) {
                RetryDecision::Final => return self.fail(status).await,
                RetryDecision::FailOver { suspect: true } if self.client.inner.has_no_server() => {
                    return self.fail(status).await;
                }
                RetryDecision::FailOver { suspect } => {
                    if suspect {
                        self.client.inner.record_failure(endpoint);
                    }
                    attempts[endpoint] += 1;
                }
                RetryDecision::CutOff => {
                    self.client.inner.record_cut_off(endpoint);
                    attempts[endpoint] += 1;
                }
                RetryDecision::TlsFailed => {
                    self.client.inner.record_failure(endpoint);
                    attempts[endpoint] += 1;
                    if self.client.is_misconfigured(&attempts) {
                        return self.fail(status).await;
                    }
                }
                RetryDecision::After(delay) if self.client.is_lasting_quota(&status, delay) => {
                    return self.fail(status).await;
                }
                RetryDecision::After(delay) => sleep_until(Instant::now() + delay).await,
            }
            failures = (failures + 1).min(BACKOFF_STEPS_MAX);
            let pause = if failures == 1 { Duration::ZERO } else { self.client.inner.backoff(failures) };
            tracing::debug!(%status, ?pause, "consume stream ended, reconnecting");
            sleep_until(Instant::now() + pause).await;
            if self.events.is_closed() && self.should_stop_reconnecting() {
                return;
            }
        }
    }

    /// Returns whether a dropped consumer has nothing left to send, or has run out of time to send it.
    fn should_stop_reconnecting(&mut self) -> bool {
        while let Ok(command) = self.commands.try_recv() {
            self.handle_command(command);
        }
        let close_deadline = self.update_close_deadline();
        self.outstanding.is_settled() || close_deadline.is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Returns the time at which the worker gives up, or `None` while the application can still request
    /// operations. The timeout starts when the consumer is dropped and no delivery is unsettled, and it spans all
    /// later streams.
    fn update_close_deadline(&mut self) -> Option<Instant> {
        let is_abandoned = self.events.is_closed() && self.outstanding.unsettled_totals().0 == 0;
        is_abandoned.then(|| *self.close_deadline.get_or_insert_with(|| Instant::now() + CLOSE_TIMEOUT))
    }

    async fn fail(mut self, status: Status) {
        self.outstanding.fail_all(&status);
        // The consumer may have been dropped.
        let _ = self.events.send(Err(status)).await;
        self.commands.close();
    }

    /// Runs one stream until it fails. Returns `Ok` once the consumer has been dropped and its pending
    /// operations have completed or timed out.
    async fn run_stream(&mut self, endpoint: usize, open_deadline: Instant) -> Result<(), Status> {
        self.unused_credit = (0, 0);
        self.outstanding.reset_for_new_stream();
        let mut first = self.credit_request().unwrap_or_default();
        first.start = Some(self.start.clone());
        let mut stream = ConsumeStream::open(&self.client, endpoint, first, open_deadline).await?;
        let (events, mut is_stopping) = (self.events.clone(), false);
        self.outstanding.renew_within(Instant::now(), self.ack_deadline);
        loop {
            if !is_stopping && self.events.is_closed() {
                is_stopping = true;
                // Send `stop` first, so that released messages are not delivered to this stream again.
                stream.send(ConsumeRequest { stop: true, ..ConsumeRequest::default() });
            }
            if stream.is_send_idle() {
                self.outstanding.next_request().into_iter().for_each(|request| stream.send(request));
                self.credit_request().into_iter().for_each(|request| stream.send(request));
            }
            if is_stopping && self.outstanding.is_settled() && stream.is_send_idle() {
                stream.close(Instant::now() + CLOSE_TIMEOUT).await;
                return Ok(());
            }
            let close_deadline = self.update_close_deadline();
            tokio::select! {
                biased;
                response = stream.next() => self.handle_response(response?),
                Some(command) = self.commands.recv() => self.handle_command(command),
                () = sleep_until_or_forever(self.outstanding.renew_at()) => {
                    let now = Instant::now();
                    let renewals = self.outstanding.renew(now, self.ack_deadline, self.options.processing_time_max);
                    renewals.into_iter().for_each(|request| stream.send(request));
                }
                () = sleep_until_or_forever(self.outstanding.acks_paused_until()) => self.outstanding.pause_acks(None),
                () = events.closed(), if !is_stopping => {}
                () = sleep_until_or_forever(close_deadline) => return Ok(()),
            }
        }
    }

    /// Returns a request that tops up the credit to the configured limits. Returns `None` if the amount is
    /// too small to justify a request, or if the consumer has been dropped.
    fn credit_request(&mut self) -> Option<ConsumeRequest> {
        if self.events.is_closed() {
            return None;
        }
        let (unsettled, unsettled_bytes) = self.outstanding.unsettled_totals();
        let limit = u64::from(self.options.messages_max);
        let remaining = self
            .options
            .total_max
            .unwrap_or(u64::MAX)
            .saturating_sub(self.received_count + self.unused_credit.0);
        let messages = limit.saturating_sub(unsettled + self.unused_credit.0).min(remaining);
        let bytes =
            self.options.bytes_max.cast_signed() - unsettled_bytes.cast_signed() - self.unused_credit.1;
        let should_send = messages * 2 >= limit || (messages > 0 && self.unused_credit.0 == 0);
        let should_send = should_send || (bytes > 0 && self.unused_credit.1 <= 0);
        if !should_send || (messages == 0 && bytes <= 0) {
            return None;
        }
        let bytes = bytes.max(0);
        self.unused_credit = (self.unused_credit.0 + messages, self.unused_credit.1 + bytes);
        Some(ConsumeRequest {
            credit_messages: u32::try_from(messages).unwrap_or(u32::MAX),
            credit_bytes: bytes.unsigned_abs(),
            ..ConsumeRequest::default()
        })
    }

    fn handle_response(&mut self, response: ConsumeResponse) {
        let now = Instant::now();
        if let Some(deadline) = response.ack_deadline.and_then(|deadline| Duration::try_from(deadline).ok()) {
            self.ack_deadline = deadline;
            self.outstanding.renew_within(now, deadline);
        }
        for received in response.deliveries {
            let bytes = size(&received);
            self.unused_credit =
                (self.unused_credit.0.saturating_sub(1), self.unused_credit.1 - bytes.cast_signed());
            self.received_count += 1;
            self.outstanding.track(received.token.clone(), bytes, now);
            let delivery = Delivery::new(received, self.command_tx.clone());
            // The channel has capacity for all granted credit. If the consumer was dropped, this drops and
            // releases the delivery.
            let _ = self.events.try_send(Ok(QueuedEvent::Message(delivery)));
        }
        for range in response.expired {
            let (from, to, token) = (range.from, range.to, range.token);
            // If the channel is full, the server reports the range again later.
            let _ = self.events.try_send(Ok(QueuedEvent::Expired { from, to, token }));
        }
        response.acked.iter().for_each(|token| self.outstanding.on_acked(token));
        for error in response.errors {
            let status = from_message(&error.status.unwrap_or_default());
            // The token is still valid, so this error must not fail an ack that is in flight.
            if reason_of(&status).as_deref() == Some(reason::PROCESSING_TIME_EXCEEDED) {
                tracing::warn!(
                    topic = %self.start.topic, consumer = %self.start.consumer,
                    "a message is about to reach the subscription's processing_time_max, and is then redelivered"
                );
                self.outstanding.stop_renewing(&error.token);
                continue;
            }
            let is_final = !matches!(status.code(), Code::Unavailable | Code::ResourceExhausted);
            if reason_of(&status).as_deref() != Some(reason::DELIVERY_EXPIRED) {
                tracing::debug!(%status, "the server rejected an operation on a delivery");
            }
            if !is_final {
                self.outstanding.pause_acks(Some(now + retry_after(&status).unwrap_or(ACK_RETRY_DELAY)));
            }
            self.outstanding.on_error(&error.token, status, is_final);
        }
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Ack { token, reply } => self.outstanding.ack(token, Some(reply)),
            Command::Nack { token, delay } => self.outstanding.nack(token, delay),
            Command::Release(token) => self.outstanding.release(token),
            Command::AckExpiredRange(token) => self.outstanding.ack(token, None),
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
async fn sleep_until_or_forever(when: Option<Instant>) {
    match when {
        Some(when) => sleep_until(when).await,
        None => std::future::pending().await,
    }
}
