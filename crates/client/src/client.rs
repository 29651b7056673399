//! The [`Client`] handle, and the endpoint selection and retry loop that its calls share.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use trunkline_api::method::{Streaming, Unary};
use trunkline_api::retry::{ErrorClass, FailedAttempts, classify};
use trunkline_api::status::{reason, reason_of, throttle_delay, unavailable};
use trunkline_api::trace::TraceContext;
use trunkline_api::v1::{
    Compression, consumer_group_service, pop_service, topic_service, transaction_service,
};
use trunkline_api::{Code, Message, Status};
use trunkline_rpc::{CallOptions, Network, Process, Receiver, Sender, TrafficClass};
use trunkline_types::limits::{DEADLINE_MARGIN, DEADLINE_MAX};
use trunkline_types::{MutexExt as _, Partition};

use crate::endpoints::Endpoints;
use crate::inner::Inner;
use crate::keeper::Keeper;
use crate::options::Options;
use crate::ping;
use crate::producer::{AssignmentRules, Producer};
use crate::retry::{RetryDecision, RetrySafety, retry_decision};
use crate::traces::ContextSource;

/// The time that an idempotent attempt may take, in addition to its long-poll wait, before the client tries
/// another endpoint. Applies only if there is another endpoint.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait before a call that a quota has rejected is repeated. The quota may have been raised by then.
const QUOTA_WAIT_MAX: Duration = Duration::from_secs(10);
/// The methods that change settings or positions, or that delete data.
const CHANGES: &[&str] = &[
    topic_service::CREATE_TOPIC.path(),
    topic_service::UPDATE_TOPIC.path(),
    topic_service::DELETE_TOPIC.path(),
    topic_service::TRIM_PARTITION.path(),
    pop_service::SUBSCRIBE.path(),
    pop_service::UPDATE_SUBSCRIPTION.path(),
    pop_service::DELETE_SUBSCRIPTION.path(),
    pop_service::SEEK.path(),
    pop_service::REDRIVE_DEAD_LETTERS.path(),
    pop_service::CANCEL_DELAYED_MESSAGES.path(),
    consumer_group_service::RESET_OFFSETS.path(),
    consumer_group_service::DELETE_OFFSETS.path(),
    consumer_group_service::UPDATE_CONSUMER_GROUP.path(),
    consumer_group_service::DELETE_CONSUMER_GROUP.path(),
    transaction_service::ABORT_TRANSACTION.path(),
];

/// A client of one Trunkline cluster. It sends each call to the nearest healthy datacenter, and retries or
/// fails over when that is safe.
///
/// Cloning is cheap. Clones share their latency measurements, their retry budget, and the messages that they
/// [keep](Options::resend_bytes_max).
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
    /// Becomes true once the first pings have identified the nearest endpoint.
    measured: watch::Receiver<bool>,
    /// The index of the endpoint to which this client is pinned. A pinned client never fails over.
    pinned_endpoint: Option<usize>,
    /// Whether calls start at the endpoint that served the last one. See [`Client::sticky`].
    is_sticky: bool,
    /// See [`Client::without_retry_budget`].
    has_retry_budget: bool,
    /// See [`Client::without_retries`].
    retries: bool,
    /// Assigns the producer ID and sequence numbers for unary pushes. Shared between clones.
    producer: Arc<Mutex<Producer>>,
    /// The acknowledged messages that have no IDs yet. Shared between clones.
    pub(crate) keeper: Arc<Keeper>,
    /// The trace context of calls and pushed messages. See [`Client::traced_by`].
    pub(crate) trace: ContextSource,
    /// Whether messages without a producer ID are assigned one.
    pub(crate) assigns_producer_ids: bool,
    /// Whether pushes fail instead of creating their topic.
    pub(crate) requires_topic: bool,
    /// See [`Client::in_partition`].
    pub(crate) partition: Option<Partition>,
    /// See [`Client::by_timestamps`].
    pub(crate) uses_timestamps: bool,
}

/// The error returned by [`Client::only`] if the client has no endpoint for the datacenter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no endpoint of datacenter {name:?}; there are {available}")]
pub struct UnknownDatacenter {
    name: String,
    available: String,
}

/// The traffic class, retry safety and time limits of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallParams {
    pub(crate) class: TrafficClass,
    pub(crate) kind: RetrySafety,
    pub(crate) deadline: Instant,
    /// The long-poll wait that the request asks of the server.
    pub(crate) wait: Duration,
}

impl Client {
    /// Creates a client that performs all I/O through `network` and `process`, and spawns a task that measures
    /// the latency of each endpoint. This is for tools and for the simulator; applications use
    /// [`Client::connect`].
    pub fn with_network(network: Network, process: Process, endpoints: &Endpoints, options: Options) -> Self {
        let inner = Arc::new(Inner::new(network, process, endpoints, options));
        let (measured_tx, measured) = watch::channel(inner.endpoint_count() == 1);
        inner.process.spawn("nearness", ping::run(Arc::downgrade(&inner), measured_tx));
        Self {
            inner,
            measured,
            pinned_endpoint: None,
            is_sticky: false,
            has_retry_budget: true,
            retries: true,
            producer: Arc::default(),
            keeper: Arc::new(Keeper::new(options.resend_bytes_max)),
            trace: ContextSource::default(),
            assigns_producer_ids: options.producers,
            requires_topic: false,
            partition: None,
            uses_timestamps: false,
        }
    }

    /// Returns a client that is pinned to one datacenter. Its calls fail instead of failing over.
    ///
    /// # Errors
    /// Returns [`UnknownDatacenter`] if the client has no endpoint for `datacenter`.
    pub fn only(&self, datacenter: &str) -> Result<Self, UnknownDatacenter> {
        let datacenters = self.datacenters();
        let Some(index) = datacenters.iter().position(|name| name == datacenter) else {
            return Err(UnknownDatacenter { name: datacenter.to_owned(), available: datacenters.join(", ") });
        };
        let keeper = Arc::new(Keeper::new(self.inner.options.resend_bytes_max));
        Ok(Self { producer: Arc::default(), keeper, ..self.pinned_to(index) })
    }

    pub(crate) fn pinned_to(&self, endpoint: usize) -> Self {
        Self { pinned_endpoint: Some(endpoint), ..self.clone() }
    }

    /// Returns a client that stays in the datacenter that served its last call, until a call fails there. This suits a
    /// long series of calls that need a quorum, each of which would otherwise first fail in a nearer datacenter that is
    /// cut off.
    #[must_use]
    pub fn sticky(&self) -> Self {
        Self { is_sticky: true, ..self.clone() }
    }

    /// Returns a client that retries each call until its deadline, however many other calls fail.
    ///
    /// Use it for a job with a fixed number of concurrent calls, such as a restore. Its retries add no load, but a short
    /// outage would use up the budget and end the job.
    #[must_use]
    pub fn without_retry_budget(&self) -> Self {
        Self { has_retry_budget: false, ..self.clone() }
    }

    /// Returns a client whose calls return their first error, such as `OVERLOADED`, instead of retrying or failing
    /// over. [`Options::wait_for_quota`] still applies.
    #[must_use]
    pub fn without_retries(&self) -> Self {
        Self { retries: false, ..self.clone() }
    }

    /// Returns a client whose calls and pushed messages belong to the span that `current` returns at that time.
    ///
    /// Each call has the context in its `traceparent` header, so the servers' spans become children of that span. Each
    /// pushed message gets the attributes `traceparent` and `tracestate`, unless it already has a context or they would
    /// exceed a limit. A [`PushStream`](crate::PushStream) takes the context for each message when it is sent.
    ///
    /// This crate depends on no tracing library. With the crate `opentelemetry`:
    ///
    /// ```
    /// use opentelemetry::trace::TraceContextExt as _;
    /// use trunkline_client::{Client, TraceContext};
    ///
    /// fn with_opentelemetry(client: &Client) -> Client {
    ///     client.traced_by(|| {
    ///         let current = opentelemetry::Context::current().span().span_context().clone();
    ///         Some(TraceContext {
    ///             trace_id: current.trace_id().to_bytes(),
    ///             span_id: current.span_id().to_bytes(),
    ///             is_sampled: current.is_sampled(),
    ///             state: current.trace_state().header(),
    ///         })
    ///     })
    /// }
    /// ```
    ///
    /// An invalid context, such as the one outside of any span, counts as none.
    #[must_use]
    pub fn traced_by(&self, current: impl Fn() -> Option<TraceContext> + Send + Sync + 'static) -> Self {
        Self { trace: ContextSource::new(current), ..self.clone() }
    }

    /// Like [`Self::traced_by`], but always uses this [W3C traceparent](https://www.w3.org/TR/trace-context/).
    #[must_use]
    pub fn traced(&self, traceparent: &str) -> Self {
        let context = TraceContext::parse(traceparent);
        self.traced_by(move || context.clone())
    }

    /// Returns a client that does not assign producer IDs to messages. The cluster cannot deduplicate such
    /// messages, so this client does not retry a push whose outcome is unknown. See [`Options::producers`].
    #[must_use]
    pub fn without_producer_ids(&self) -> Self {
        Self { assigns_producer_ids: false, ..self.clone() }
    }

    /// Returns a client whose pushes to a missing topic fail with `NOT_FOUND` instead of creating it.
    #[must_use]
    pub fn without_topic_creation(&self) -> Self {
        Self { requires_topic: true, ..self.clone() }
    }

    /// Returns a client whose pushes, reads, downloads, searches and seeks refer to one partition of their topic. A message
    /// that names a partition keeps that one. Subscriptions always receive all partitions.
    ///
    /// With `None`, as by default, a message's key chooses its partition, and a seek moves all partitions. The other calls
    /// then fail with the reason `WRONG_PARTITION` if the topic has several.
    #[must_use]
    pub fn in_partition(&self, partition: impl Into<Option<Partition>>) -> Self {
        Self { partition: partition.into(), ..self.clone() }
    }

    /// Returns a client for whose reads, seeks and new subscriptions a message counts as old as its timestamp, if that is
    /// earlier than the time at which it got its ID. A time then also finds messages that were copied from another system.
    #[must_use]
    pub fn by_timestamps(&self) -> Self {
        Self { uses_timestamps: true, ..self.clone() }
    }

    /// Returns the value for the field `partition` of a request.
    pub(crate) fn partition_number(&self) -> Option<u32> {
        self.partition.map(Partition::get)
    }

    /// Returns the transport options for a call. A `deadline` of `None` is for streams, which may stay open
    /// indefinitely.
    pub(crate) fn call_options(&self, deadline: Option<Instant>) -> CallOptions {
        CallOptions { deadline, trace: self.trace.current().map(|context| context.traceparent()) }
    }

    /// Returns the names of all configured datacenters, in configuration order.
    pub fn datacenters(&self) -> Vec<String> {
        (0..self.inner.endpoint_count()).map(|endpoint| self.inner.datacenter(endpoint).to_owned()).collect()
    }

    /// Returns the number of failovers so far: how often a unary call was served by a different datacenter than the
    /// call before it. Always 0 for a client that is pinned to one datacenter.
    pub fn failovers(&self) -> u64 {
        if self.can_fail_over() { self.inner.failovers() } else { 0 }
    }

    /// Waits until this client or one of its clones next learns that a datacenter is cut off from the others, and returns
    /// the name of that datacenter.
    ///
    /// The client then prefers the other datacenters. Without one that it can reach, a [`Consumer`](crate::Consumer)
    /// keeps reconnecting, and receives no new messages until the datacenter is connected again.
    pub async fn next_cut_off(&self) -> String {
        let mut datacenter = self.inner.cut_off.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _ = datacenter.changed().await;
        datacenter.borrow().clone()
    }

    /// Returns the deadline for a call that starts now and long-polls for `wait`.
    pub(crate) fn deadline(&self, wait: Duration) -> Instant {
        Instant::now() + (self.inner.options.deadline + wait).min(DEADLINE_MAX)
    }

    /// Returns the index of the best endpoint among those with the fewest attempts in `tried`. Waits for the
    /// first latency measurement, at most until `deadline`.
    pub(crate) async fn select_endpoint(&self, attempts: &[u32], deadline: Instant) -> usize {
        if let Some(pinned) = self.pinned_endpoint {
            return pinned;
        }
        let mut measured = self.measured.clone();
        tokio::select! {
            biased;
            _ = measured.wait_for(|&measured| measured) => {}
            () = sleep_until(deadline) => {}
        }
        let order = self.inner.ranked_endpoints();
        let last = if self.is_sticky { self.inner.serving() } else { None };
        let best = last.into_iter().chain(order).min_by_key(|&endpoint| attempts[endpoint]);
        best.expect("there is an endpoint")
    }

    /// Returns the endpoints that this client may use, best first.
    pub(crate) fn usable_endpoints(&self) -> Vec<usize> {
        self.pinned_endpoint.map_or_else(|| self.inner.ranked_endpoints(), |pinned| vec![pinned])
    }

    /// Returns the parameters of an idempotent call for which the server may wait up to `wait`.
    pub(crate) fn idempotent(&self, class: TrafficClass, wait: Duration) -> CallParams {
        CallParams { class, kind: RetrySafety::Idempotent, deadline: self.deadline(wait), wait }
    }

    /// Opens a stream to `endpoint`. `deadline` limits only the opening.
    pub(crate) async fn open<Q: Message, A: Message + Default>(
        &self,
        endpoint: usize,
        class: TrafficClass,
        method: Streaming<Q, A>,
        deadline: Instant,
    ) -> Result<(Sender<Q>, Receiver<A>), Status> {
        let peer = self.inner.peer(endpoint, class);
        let opened =
            timeout_at(deadline, self.inner.network.open(&peer, method, self.call_options(None))).await;
        opened.unwrap_or_else(|_| Err(Status::unavailable("timed out opening the stream")))
    }

    pub(crate) fn producer(&self) -> MutexGuard<'_, Producer> {
        self.producer.locked()
    }

    /// Returns the rules for the next messages to `topic`.
    pub(crate) fn assignment_rules(&self, topic: &str) -> AssignmentRules {
        AssignmentRules {
            numbers: self.assigns_producer_ids,
            compresses: self.inner.options.compression != Compression::Unspecified,
            count: self.inner.partition_counts.get(topic),
            names_only_partition: false,
        }
    }

    /// Returns a zeroed attempt counter for each endpoint.
    pub(crate) fn new_attempt_counts(&self) -> Vec<u32> {
        vec![0; self.inner.endpoint_count()]
    }

    /// Returns whether this client can fail over to another endpoint.
    pub(crate) fn can_fail_over(&self) -> bool {
        self.pinned_endpoint.is_none() && self.inner.endpoint_count() > 1
    }

    /// Makes a unary call, retrying and failing over until it succeeds, the error is final, or the deadline
    /// or retry budget runs out.
    pub(crate) async fn call<Q: Message, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: &Q,
        params: CallParams,
    ) -> Result<A, Status> {
        self.call_and_convert(method, request, params, Ok).await
    }

    /// Like [`Self::call`], for a response that can contain errors. An error of `convert` counts as a failed attempt.
    pub(crate) async fn call_and_convert<Q: Message, A: Message + Default, T>(
        &self,
        method: Unary<Q, A>,
        request: &Q,
        mut params: CallParams,
        convert: fn(A) -> Result<T, Status>,
    ) -> Result<T, Status> {
        self.inner.deposit();
        let time_limit = params.deadline.saturating_duration_since(Instant::now());
        let mut attempts = self.new_attempt_counts();
        let (mut server_error, mut failed) = (None, FailedAttempts::default());
        loop {
            let endpoint = self.select_endpoint(&attempts, params.deadline).await;
            let error = match self.attempt(endpoint, method, request, params).await.and_then(convert) {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if self.wait_for_quota(&error).await {
                params.deadline = Instant::now() + time_limit;
                continue;
            }
            failed.record(&error);
            attempts[endpoint] += 1;
            let decision = retry_decision(params.kind, &error);
            if decision == RetryDecision::Final && is_connection_error(&error) {
                // The outcome is unknown, so the caller must handle the error. The next call avoids this
                // endpoint.
                self.inner.record_failure(endpoint);
            }
            if !self.wait_for_retry(decision, endpoint, &attempts, params.deadline).await {
                let error = most_informative_error(server_error, error, params.kind);
                return Err(failed.into_error(CHANGES.contains(&method.path()), error));
            }
            if reason_of(&error).is_some() {
                server_error = Some(error);
            }
        }
    }

    /// Makes one attempt of a unary call at `endpoint`.
    pub(crate) async fn attempt<Q: Message, A: Message + Default>(
        &self,
        endpoint: usize,
        method: Unary<Q, A>,
        request: &Q,
        params: CallParams,
    ) -> Result<A, Status> {
        let response = self.attempt_at(endpoint, method, request, params).await;
        if response.is_ok() {
            self.inner.record_success(endpoint, self.can_fail_over());
        }
        response
    }

    /// Like [`Self::attempt`], for a call that the application has not made. It does not count for [`Client::failovers`].
    pub(crate) async fn attempt_at<Q: Message, A: Message + Default>(
        &self,
        endpoint: usize,
        method: Unary<Q, A>,
        request: &Q,
        params: CallParams,
    ) -> Result<A, Status> {
        let attempt_deadline = Instant::now() + params.wait + ATTEMPT_TIMEOUT;
        // Abandoning a push would leave its outcome unknown, so a push gets the whole deadline.
        let uses_attempt_timeout = params.kind == RetrySafety::Idempotent && self.can_fail_over();
        let until =
            if uses_attempt_timeout { attempt_deadline.min(params.deadline) } else { params.deadline };
        let peer = self.inner.peer(endpoint, params.class);
        self.inner.network.call(&peer, method, request, self.call_options(Some(until))).await
    }

    /// Returns whether a TLS failure is final: every endpoint that the client may use has been tried, and none has ever
    /// responded. Otherwise one server has a bad certificate, or a rotation is in progress, and a retry can succeed.
    pub(crate) fn is_misconfigured(&self, attempts: &[u32]) -> bool {
        let has_only_failed = |endpoint: usize| attempts[endpoint] > 0 && !self.inner.has_responded(endpoint);
        self.pinned_endpoint.map_or_else(|| (0..attempts.len()).all(has_only_failed), has_only_failed)
    }

    /// If `error` is a quota that passes with time, sleeps and returns true. See [`Options::wait_for_quota`].
    ///
    /// The caller must then repeat its attempt with a new deadline, and without counting a failure. The attempt thus goes
    /// to the same endpoint, where it cannot overtake earlier pushes.
    pub(crate) async fn wait_for_quota(&self, error: &Status) -> bool {
        let Some(delay) = throttle_delay(error).filter(|_| self.inner.options.wait_for_quota) else {
            return false;
        };
        sleep(delay.min(QUOTA_WAIT_MAX) + self.inner.backoff(1) / 2).await;
        true
    }

    /// Returns whether `error` reports a quota that does not pass with time, and whose retry `delay` exceeds the deadline
    /// of a call. Streams, which have no deadline, then return the error instead of waiting.
    pub(crate) fn is_lasting_quota(&self, error: &Status, delay: Duration) -> bool {
        delay >= self.inner.options.deadline
            && reason_of(error).as_deref() == Some(reason::QUOTA_EXCEEDED)
            && throttle_delay(error).is_none()
    }

    /// Sleeps for the backoff and returns true if the call should be retried. Returns false if the error is
    /// final or the deadline or retry budget does not allow a retry.
    pub(crate) async fn wait_for_retry(
        &self,
        decision: RetryDecision,
        endpoint: usize,
        attempts: &[u32],
        deadline: Instant,
    ) -> bool {
        let now = Instant::now();
        let rounds = if self.can_fail_over() { attempts.iter().min() } else { attempts.get(endpoint) };
        let pause = match decision {
            RetryDecision::Final => return false,
            RetryDecision::FailOver { suspect: true } if self.inner.has_no_server() => return false,
            RetryDecision::TlsFailed if self.is_misconfigured(attempts) => return false,
            RetryDecision::FailOver { .. } | RetryDecision::TlsFailed => {
                if decision != (RetryDecision::FailOver { suspect: false }) {
                    self.inner.record_failure(endpoint);
                }
                rounds.map_or(Duration::ZERO, |&failures| self.inner.backoff(failures))
            }
            RetryDecision::CutOff if !self.can_fail_over() => return false,
            RetryDecision::CutOff => {
                self.inner.record_cut_off(endpoint);
                rounds.map_or(Duration::ZERO, |&failures| self.inner.backoff(failures))
            }
            RetryDecision::After(delay) => delay + self.inner.backoff(1) / 2,
        };
        // When a datacenter fails, all calls in flight fail together. Moving each to an untried one adds no load.
        let is_first_failover =
            matches!(decision, RetryDecision::FailOver { suspect: true } | RetryDecision::CutOff)
                && rounds == Some(&0)
                && attempts[endpoint] == 1;
        let is_free = is_first_failover || !self.has_retry_budget;
        // Do not retry if the server would not have enough time to respond.
        if !self.retries || now + pause + DEADLINE_MARGIN >= deadline || !(is_free || self.inner.withdraw()) {
            return false;
        }
        if !pause.is_zero() {
            sleep_until(now + pause).await;
        }
        true
    }
}

/// Returns whether the error means that the server is unreachable or shutting down.
pub(crate) fn is_connection_error(error: &Status) -> bool {
    matches!(classify(error), ErrorClass::Unreachable | ErrorClass::Draining)
}

/// Returns the error to report after the last attempt.
///
/// If the last attempt of an idempotent call timed out, an earlier error from a server is more informative.
/// That error is returned without its "not stored" marker, because the last attempt may have taken effect.
fn most_informative_error(server_error: Option<Status>, last: Status, kind: RetrySafety) -> Status {
    match server_error {
        Some(server_error) if kind == RetrySafety::Idempotent && last.code() == Code::DeadlineExceeded => {
            unavailable(&reason_of(&server_error).unwrap_or_default(), server_error.message())
        }
        _ => last,
    }
}

/// Awaits `work`, or waits forever if it is `None`.
pub(crate) async fn await_or_forever<T>(work: &mut Option<BoxFuture<'static, T>>) -> T {
    match work {
        Some(work) => work.await,
        None => futures::future::pending().await,
    }
}

/// Sleeps until `when`, or forever if it is `None`.
pub(crate) async fn sleep_until_or_forever(when: Option<Instant>) {
    match when {
        Some(when) => sleep_until(when).await,
        None => futures::future::pending().await,
    }
}
