//! The sender of a subscription's webhook.
//!
//! It is a task that pops from its own worker like a client, and acks or nacks each message by its HTTP status. Retries,
//! dead letters, filters and seeks therefore need no code of their own. It ends with the worker, so the fencing token that
//! allows one dispatcher also allows one sender.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until};
use trunkline_api::convert::duration::to_std;
use trunkline_api::tombstones::missed_notice;
use trunkline_api::v1::{self, StallReason};
use trunkline_delivery::dispatcher::{ClientOrigin, ClientReport, Nack, NackKind};
use trunkline_delivery::token::Token;
use trunkline_rpc::data_access::Amount;
use trunkline_rpc::process::TaskGuard;
use trunkline_rpc::spans::{DELIVERY_ATTEMPT, ERROR_TYPE, Operation, PendingSpan};
use trunkline_rpc::{Caller, Reservation};
use trunkline_types::limits::{ACK_DEADLINE_DEFAULT, WEBHOOK_CONCURRENCY_MAX};
use trunkline_types::{MutexExt as _, PartitionedId, TopicName};
use trunkline_wire::internal::StoredSubscription;

use super::commands::WorkerHandle;
use super::context::{Dispatched, WorkerContext};
use crate::calls::amounts::{copied_amount, copied_bytes};
use crate::calls::egress::{Cleared, Egress, EgressStream, Grant, Payloads};
use crate::calls::owners::holder_names;
use crate::calls::{AckCall, AckOp, PopCall, reject_compacted, validate};
use crate::error::PopError;
use crate::ownership::{Reply, Unanswered};
use crate::positions::SubscriptionKey;
use crate::subscriptions::webhooks::WebhookSettings;
use crate::subscriptions::webhooks::endpoint::{Endpoint, Failure};
use crate::subscriptions::webhooks::planner::{Pick, Plan, RequestPlanner};
use crate::subscriptions::webhooks::request::Attempt;

/// The name of the sender in the subscription's list of clients.
const CLIENT_ID: &str = "webhook";
/// How long one pop waits for a message.
const WAIT: Duration = Duration::from_secs(20);
/// Deadline of a call to the worker, including the wait.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after the stores or the position group have failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long before its ack deadline a request times out, so that the delivery ends with a nack that has the cause.
const NACK_MARGIN: Duration = Duration::from_millis(100);
/// The number of times per attempt that a [`Failure::Delayed`] does not count. A payload may be too large for any request
/// to end in time, and must then become a dead letter.
const UNCOUNTED_TIMEOUTS_MAX: u32 = 5;
/// The maximum number of entries in [`Progress::uncounted`]. Released messages are sent first, so few are in use.
const UNCOUNTED_MESSAGES_MAX: usize = 2 * WEBHOOK_CONCURRENCY_MAX as usize;

/// The worker's end of its subscription's webhook, if there is one.
pub(super) struct WebhookTask {
    running: Option<Box<Running>>,
    /// Whether the subscription has a webhook, in the latest options that the worker has seen.
    is_set: bool,
}

struct Running {
    settings: WebhookSettings,
    progress: Arc<Mutex<Progress>>,
    _task: TaskGuard,
}

impl WebhookTask {
    /// Starts the sender if the subscription has a webhook. `worker` is the handle of the calling worker.
    pub(super) fn start(of: &Dispatched, acquired: &StoredSubscription, worker: WorkerHandle) -> Self {
        let Some(settings) = WebhookSettings::of(acquired) else {
            return Self { running: None, is_set: false };
        };
        let Dispatched { context, topic, key, .. } = of;
        let (owner, progress) =
            (context.webhooks.access.owner(&settings.owner), Arc::<Mutex<Progress>>::default());
        let endpoint =
            Endpoint::new(context.webhooks.clone(), settings.clone(), &owner, topic.clone(), key.clone());
        // If the destination is not allowed, the worker only rejects the pops of clients until it is idle.
        let Ok(endpoint) = endpoint else { return Self { running: None, is_set: true } };
        let origin = ClientOrigin {
            principal: holder_names(&settings.owner).0,
            address: String::new(),
            datacenter: context.ctx.identity.datacenter.0.clone(),
        };
        let sender = Sender {
            context: context.clone(),
            topic: topic.clone(),
            key: key.clone(),
            worker,
            owner,
            authority: settings.owner.clone(),
            origin: Arc::new(origin),
            endpoint,
            concurrency_max: settings.webhook.concurrency_max as usize,
            planner: Mutex::new(RequestPlanner::new(settings.webhook.concurrency_max, Instant::now())),
            progress: progress.clone(),
        };
        let task = context.ctx.process.spawn("webhook", sender.run()).abort_on_drop();
        Self { running: Some(Box::new(Running { settings, progress, _task: task })), is_set: true }
    }

    pub(super) fn is_set(&self) -> bool {
        self.is_set
    }

    /// Returns whether the worker can continue with updated options. If not, the sender has stopped.
    pub(super) fn configure(&mut self, current: &StoredSubscription) -> bool {
        let settings = WebhookSettings::of(current);
        let was_set = std::mem::replace(&mut self.is_set, settings.is_some());
        self.running = self.running.take().filter(|running| Some(&running.settings) == settings.as_ref());
        self.running.is_some() || !(was_set || self.is_set)
    }

    /// Rewords a stall that the dispatcher attributes to a client, because the client is this sender.
    pub(super) fn explain(&self, stall: Option<v1::Stall>) -> Option<v1::Stall> {
        let (Some(running), Some(reported)) = (&self.running, &stall) else { return stall };
        if matches!(
            reported.reason(),
            StallReason::DeadLetterFailing | StallReason::ReadsFailing | StallReason::CommitsFailing
        ) {
            return stall;
        }
        let (progress, to) = (running.progress.locked(), running.settings.webhook.destination());
        let (reason, cause, advice) = match (progress.waits_for, &progress.last_failure) {
            (Some(Limit::Rate), _) => (
                StallReason::Throttled,
                "Messages wait, but the webhook's owner exceeds its rate quota.".to_owned(),
                "Raise the quota with `trunkline quota set`, or wait.",
            ),
            (Some(Limit::Memory), _) => (
                StallReason::Throttled,
                "Messages wait, but the webhooks of the principal have used up their share of the server's memory.".to_owned(),
                "Lower the concurrency of its slow webhooks, or raise the setting pop.webhook-bytes-max.",
            ),
            (None, Some(failure)) => (
                StallReason::WebhookFailing,
                format!("The webhook at {to} does not accept the oldest message. Its latest failure: {failure}."),
                "Fix the endpoint, or set failing messages aside with `trunkline subscriptions update --dead-letter`.",
            ),
            (None, None) => (
                StallReason::WebhookFailing,
                format!("The webhook at {to} has not responded to the oldest message."),
                "Check the endpoint. The request fails at the subscription's ack deadline.",
            ),
        };
        Some(v1::Stall { reason: reason.into(), cause, advice: advice.to_owned() })
    }
}

/// The recent results of a sender.
#[derive(Default)]
struct Progress {
    last_failure: Option<Failure>,
    waits_for: Option<Limit>,
    /// The number of uncounted timeouts, by message ID and attempt.
    uncounted: BTreeMap<(PartitionedId, u32), u32>,
}

#[derive(Clone, Copy)]
enum Limit {
    Rate,
    Memory,
}

impl Progress {
    /// Records a [`Failure::Delayed`], and returns whether it is exempt from counting as attempt number `attempt`.
    fn excuse_timeout(&mut self, message_id: PartitionedId, attempt: u32) -> bool {
        let count = self.uncounted.remove(&(message_id, attempt)).unwrap_or(0);
        if count >= UNCOUNTED_TIMEOUTS_MAX {
            return false;
        }
        if self.uncounted.len() >= UNCOUNTED_MESSAGES_MAX {
            self.uncounted.pop_first();
        }
        self.uncounted.insert((message_id, attempt), count + 1);
        true
    }
}

/// A message that a webhook sends. It counts together with its large payload.
impl Payloads for v1::ReceivedMessage {
    fn sizes(&self) -> impl Iterator<Item = u64> {
        std::iter::once(copied_bytes(self))
    }

    fn amounts(&self) -> impl Iterator<Item = Amount> {
        std::iter::once(self).map(copied_amount)
    }
}

/// A delivery that may be sent now.
type ClearedJob = Job<Cleared<v1::ReceivedMessage>>;

/// A delivery that the sender has popped.
struct Job<M = v1::ReceivedMessage> {
    received: M,
    attempt: Attempt,
    token: Token,
    /// The subscription's ack deadline.
    timeout: Duration,
}

struct Sender {
    context: Arc<WorkerContext>,
    topic: TopicName,
    key: SubscriptionKey,
    worker: WorkerHandle,
    owner: Caller,
    /// See [`StoredSubscription::webhook_owner`].
    authority: String,
    origin: Arc<ClientOrigin>,
    endpoint: Endpoint,
    concurrency_max: usize,
    planner: Mutex<RequestPlanner>,
    progress: Arc<Mutex<Progress>>,
}

impl Sender {
    /// Sends messages while the owner may consume them and this server can commit. Then releases the subscription, so that
    /// the cancelled requests do not count as failed attempts.
    async fn run(self) {
        let access = &self.context.webhooks.access;
        // A client's call can acquire a blocked subscription. Releasing it would make that call acquire it again.
        access.owners.until_allowed(&self.authority, &self.topic).await;
        let egress = Egress::new(
            access,
            &self.owner,
            &self.topic,
            Grant::Owner { authority: &self.authority, to: None },
        );
        tokio::select! {
            biased;
            // Another datacenter is about to take over, and this one would not learn of a revocation.
            () = self.context.positions.wait_until_cut_off(&self.key) => {}
            _ = egress.stream(|egress| Box::pin(self.send_all(egress))) => {}
        }
        self.worker.release().await;
    }

    /// Returns when the worker has ended.
    async fn send_all(&self, egress: EgressStream<'_>) -> Result<(), PopError> {
        let mut next = pin!(self.next_job(egress));
        let mut requests = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = requests.next() => {}
                () = self.endpoint.close_idle() => {}
                job = &mut next, if requests.len() < self.concurrency_max => {
                    let Some((job, pick, memory)) = job else { return Ok(()) };
                    next.set(self.next_job(egress));
                    requests.push(self.send(job, pick, memory));
                }
            }
        }
    }

    /// Waits for a message that the owner's limits admit. Returns `None` if the worker has ended.
    ///
    /// The sender holds no delivery while it waits, so a limit cannot cost a message an attempt or outlast its TTL.
    async fn next_job(&self, egress: EgressStream<'_>) -> Option<(ClearedJob, Pick, Reservation)> {
        let paused_until = self.planner.locked().paused_until();
        if let Some(until) = paused_until {
            sleep_until(until).await;
        }
        // The memory for which the previous round has waited, and its size.
        let mut reserved: Option<(usize, Reservation)> = None;
        loop {
            self.wait_for(Limit::Rate, egress.wait()).await;
            let plan = self.planner.locked().plan(Instant::now());
            let job = match self.pop(plan).await {
                Ok(response) => self.accept(response).await,
                Err(Unanswered::Failed(error)) => {
                    tracing::debug!(topic = %self.topic, %error, "a webhook cannot pop; retrying");
                    sleep(RETRY_DELAY).await;
                    None
                }
                Err(Unanswered::Retry(_)) => return None,
            };
            let Some(job) = job else {
                reserved = None;
                continue;
            };
            let bytes = Endpoint::memory_bytes(&job.received);
            let sufficient = reserved.take().filter(|(size, _)| *size >= bytes).map(|(_, memory)| memory);
            if let Some(memory) = sufficient.or_else(|| self.endpoint.try_reserve(bytes)) {
                let Job { received, attempt, token, timeout } = job;
                let job = Job { received: egress.clear(received), attempt, token, timeout };
                let pick = self.planner.locked().start(plan, job.attempt.number, Instant::now());
                return Some((job, pick, memory));
            }
            let token = job.token;
            drop(job);
            self.settle(AckOp::Release(vec![token])).await;
            reserved = Some((bytes, self.wait_for(Limit::Memory, self.endpoint.reserve(bytes)).await));
        }
    }

    async fn wait_for<T>(&self, limit: Limit, wait: impl Future<Output = T>) -> T {
        self.progress.locked().waits_for = Some(limit);
        let output = wait.await;
        self.progress.locked().waits_for = None;
        output
    }

    /// Pops one message. The dispatcher returns the next one of its key only after this one is settled.
    async fn pop(&self, plan: Plan) -> Reply<v1::PopResponse> {
        let request = v1::PopRequest {
            client_id: CLIENT_ID.to_owned(),
            max_messages: 1,
            wait: plan.skips_retries_for.unwrap_or(WAIT).try_into().ok(),
            ..Default::default()
        };
        let call = validate::pop_call(&request, None, 0, &self.key, Instant::now() + CALL_TIMEOUT);
        let report = ClientReport { origin: Some(self.origin.clone()), ..ClientReport::default() };
        let mut call = PopCall { report, is_for_webhook: true, ..call.expect("the request is valid") };
        call.options.skips_failing = plan.skips_retries_for.is_some();
        call.options.prefers_newest = plan.prefers_newest;
        self.worker.pop(call, true).await
    }

    /// Acknowledges `ranges`, which an endpoint cannot receive. In a compacted topic, the last one becomes a notice instead.
    async fn skip_expired(&self, mut ranges: Vec<v1::ExpiredRange>) -> Option<v1::Delivery> {
        let deadline = Instant::now() + RETRY_DELAY;
        let kept = match reject_compacted(&self.context.topics, &self.topic, &self.owner, deadline).await {
            Ok(()) => None,
            Err(PopError::Compacted(_)) => ranges.pop(),
            // The ranges are reported again at their ack deadline.
            Err(_) => return None,
        };
        for range in ranges {
            let messages = range.to - range.from;
            tracing::warn!(
                topic = %self.topic, consumer = %self.key.consumer, partition = range.partition,
                first = range.from, messages,
                "retention removed messages or tombstones before a webhook accepted them"
            );
            self.context.webhooks.metrics.expired_messages.inc_by(messages);
            self.settle(AckOp::AckUnconfirmed(vec![decode(&range.token)])).await;
        }
        Some(missed_notice(kept?, self.context.ctx.process.wall_clock_ms()))
    }

    /// Returns the delivery of `response`, or the notice that precedes it.
    async fn accept(&self, mut response: v1::PopResponse) -> Option<Job> {
        let mut delivery = response.deliveries.pop();
        if !response.expired.is_empty()
            && let Some(notice) = Box::pin(self.skip_expired(response.expired)).await
            && let Some(later) = delivery.replace(notice)
        {
            self.settle(AckOp::Release(vec![decode(&later.token)])).await;
        }
        let delivery = delivery?;
        let mut received = delivery.message?;
        if let Some(message) = &mut received.message {
            // These share the buffer of a whole batch, which a slow endpoint must not keep in memory.
            message.payload = Bytes::copy_from_slice(&message.payload);
            message.binary_key = message.binary_key.as_deref().map(Bytes::copy_from_slice);
            for header in &mut message.headers {
                header.value = header.value.as_deref().map(Bytes::copy_from_slice);
            }
        }
        let timeout = response.ack_deadline.and_then(to_std).unwrap_or(ACK_DEADLINE_DEFAULT);
        let attempt = Attempt { number: delivery.attempt, nacks: delivery.nacks };
        Some(Job { received, attempt, token: decode(&delivery.token), timeout })
    }

    /// Sends one message, and settles its delivery.
    async fn send(
        &self,
        Job { received, attempt, token, timeout }: ClearedJob,
        pick: Pick,
        _memory: Reservation,
    ) {
        let span = self.start_span(&received, attempt.number);
        let result = self.endpoint.post(&received, attempt, timeout.saturating_sub(NACK_MARGIN)).await;
        if let Some(span) = span {
            span.set_outcome(Ok(()));
            if let Err(failure) = &result {
                span.attribute(ERROR_TYPE, failure.kind());
                span.set_error(failure.kind());
            }
        }
        self.planner.locked().finish(pick, &result);
        if let Err(failure) = &result {
            self.progress.locked().last_failure = Some(failure.clone());
        }
        let is_excused = result == Err(Failure::Delayed)
            && self.progress.locked().excuse_timeout(received.partitioned_id(), attempt.number);
        let op = match result {
            Ok(()) => AckOp::AckUnconfirmed(vec![token]),
            // A notice has no retry delay, so it waits for its ack deadline.
            Err(_) if matches!(token, Token::ExpiredRange(_)) => return,
            Err(Failure::Unreadable(_)) => {
                sleep(RETRY_DELAY).await;
                AckOp::Release(vec![token])
            }
            // The ack deadline is about to pass, so there is no time for a pause.
            Err(_) if is_excused => AckOp::Release(vec![token]),
            Err(failure) => AckOp::Nack(vec![Nack {
                token,
                delay_ms: failure.retry_after().and_then(|delay| u64::try_from(delay.as_millis()).ok()),
                error: Some(failure.to_string().into()),
                kind: if failure.is_rate_limited() { NackKind::RateLimited } else { NackKind::Failed },
            }]),
        };
        self.settle(op).await;
    }

    /// Starts the `receive` span of a request, if it is recorded.
    fn start_span(&self, received: &v1::ReceivedMessage, attempt: u32) -> Option<PendingSpan> {
        let (owner, topic, consumer) = (&self.owner, self.topic.as_str(), self.key.consumer.as_str());
        let tracer =
            self.context.ctx.traces.messages(&owner.trace, owner.principal_tag(), topic, consumer)?;
        let span = tracer.start(Operation::Receive, Some(received.message_id), received.message.as_ref())?;
        span.number(DELIVERY_ATTEMPT, attempt.into());
        Some(span)
    }

    async fn settle(&self, op: AckOp) {
        // After a failure, the message is delivered again at its ack deadline, or by the next dispatcher.
        drop(self.worker.ack(AckCall { op, principal: None, deadline: Instant::now() + CALL_TIMEOUT }).await);
    }
}

fn decode(token: &[u8]) -> Token {
    Token::decode(token).expect("the worker has encoded it")
}
