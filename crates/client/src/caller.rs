//! Selects an endpoint for each call, and retries or fails over when that is safe.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use trunkline_api::method::{Streaming, Unary};
use trunkline_api::retry::{ErrorClass, FailedAttempts, classify};
use trunkline_api::status::{reason, reason_of, throttle_delay, unavailable};
use trunkline_api::v1::{consumer_group_service, pop_service, topic_service, transaction_service};
use trunkline_api::{Code, Message, Status};
use trunkline_rpc::{CallOptions, Receiver, Sender, TrafficClass};
use trunkline_types::limits::{DEADLINE_MARGIN, DEADLINE_MAX};

use crate::inner::Inner;
use crate::ping;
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

/// Makes the calls of a client and of the handles that it creates. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) inner: Arc<Inner>,
    /// The trace context of calls and pushed messages.
    pub(crate) trace: ContextSource,
    /// Becomes true once the first pings have identified the nearest endpoint.
    measured: watch::Receiver<bool>,
    /// The index of the endpoint to which this caller is pinned. A pinned caller never fails over.
    pinned_endpoint: Option<usize>,
    /// Whether calls start at the endpoint that served the last one.
    is_sticky: bool,
    has_retry_budget: bool,
    retries: bool,
    /// Its reference count is the number of clones.
    clones: Arc<()>,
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

impl Caller {
    /// Creates a caller, and spawns a task that measures the latency of each endpoint.
    pub(crate) fn new(inner: Inner) -> Self {
        let inner = Arc::new(inner);
        let (measured_tx, measured) = watch::channel(inner.endpoint_count() == 1);
        inner.process.spawn("nearness", ping::run(Arc::downgrade(&inner), measured_tx));
        Self {
            inner,
            trace: ContextSource::default(),
            measured,
            pinned_endpoint: None,
            is_sticky: false,
            has_retry_budget: true,
            retries: true,
            clones: Arc::default(),
        }
    }

    /// Like [`Self::pinned_to`], but the result does not count for [`Self::has_clones`] of this caller.
    pub(crate) fn only(&self, endpoint: usize) -> Self {
        Self { clones: Arc::default(), ..self.pinned_to(endpoint) }
    }

    /// Returns whether a client or a handle, such as a consumer, has another clone of this caller.
    pub(crate) fn has_clones(&self) -> bool {
        Arc::strong_count(&self.clones) > 1
    }

    pub(crate) fn sticky(&self) -> Self {
        Self { is_sticky: true, ..self.clone() }
    }

    pub(crate) fn without_retry_budget(&self) -> Self {
        Self { has_retry_budget: false, ..self.clone() }
    }

    pub(crate) fn without_retries(&self) -> Self {
        Self { retries: false, ..self.clone() }
    }

    pub(crate) fn traced(&self, trace: ContextSource) -> Self {
        Self { trace, ..self.clone() }
    }

    pub(crate) fn pinned_to(&self, endpoint: usize) -> Self {
        Self { pinned_endpoint: Some(endpoint), ..self.clone() }
    }

    /// Returns the transport options for a call. A `deadline` of `None` is for streams, which may stay open
    /// indefinitely.
    pub(crate) fn call_options(&self, deadline: Option<Instant>) -> CallOptions {
        CallOptions { deadline, trace: self.trace.current().map(|context| context.traceparent()) }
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
    pub(crate) async fn open<Q: Message, A: Message + Default + 'static>(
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
            if reason_of(&error).is_some() && !hides_server_error(server_error.as_ref(), &error) {
                server_error = Some(error);
            }
        }
    }

    /// Makes an idempotent unary call with the default deadline and no long poll.
    pub(crate) async fn call_idempotent<Q: Message, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Result<A, Status> {
        self.call(method, request, self.idempotent(TrafficClass::Calls, Duration::ZERO)).await
    }

    /// Repeats a list call until `visit` accepts a page or the page is the last one, and returns that page. `visit` also
    /// returns the page's `next_page_token`.
    pub(crate) async fn list_until<Q: Message + Clone, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: &Q,
        page_token: fn(&mut Q) -> &mut String,
        mut visit: impl FnMut(&A) -> (bool, &String),
    ) -> Result<A, Status> {
        let mut request = request.clone();
        loop {
            let page = self.call_idempotent(method, &request).await?;
            let (is_accepted, next_page_token) = visit(&page);
            if is_accepted || next_page_token.is_empty() {
                return Ok(page);
            }
            page_token(&mut request).clone_from(next_page_token);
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

    /// Like [`Self::attempt`], for a call that the application has not made. It does not count for
    /// [`Client::failovers`](crate::Client::failovers).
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
/// If the last attempt of an idempotent call timed out or reached no server, an earlier error from a server is more informative.
/// That error is returned without its "not stored" marker, because the last attempt may have taken effect.
fn most_informative_error(server_error: Option<Status>, last: Status, kind: RetrySafety) -> Status {
    let is_vague = last.code() == Code::DeadlineExceeded || hides_server_error(server_error.as_ref(), &last);
    match server_error {
        Some(server_error) if kind == RetrySafety::Idempotent && is_vague => {
            unavailable(&reason_of(&server_error).unwrap_or_default(), server_error.message())
        }
        _ => last,
    }
}

/// Returns whether `later` only shows that a datacenter is down, after another one has returned an error of its own.
fn hides_server_error(earlier: Option<&Status>, later: &Status) -> bool {
    is_connection_error(later) && earlier.is_some_and(|earlier| !is_connection_error(earlier))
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
