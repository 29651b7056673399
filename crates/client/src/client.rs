//! The [`Client`] handle, and the endpoint selection and retry loop that its calls share.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use trunkline_ports::{CallOptions, Class, Network, Peer, Process};
use trunkline_types::limits::{DEADLINE_MARGIN, DEADLINE_MAX};
use trunkline_wire::method::Unary;
use trunkline_wire::status::{reason, reason_of, unavailable};
use trunkline_wire::{Code, Message, Status};

use crate::endpoints::{Endpoint, Endpoints};
use crate::nearness::Nearness;
use crate::options::Options;
use crate::ping;
use crate::producer::Producer;
use crate::retry::{Budget, Kind, Verdict, verdict};

/// The first step of the exponential retry backoff. The delay is jittered between half of the step and the
/// full step.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The time that an idempotent attempt may take, in addition to its long-poll wait, before the client tries
/// another endpoint. Applies only if there is another endpoint.
const PATIENCE: Duration = Duration::from_secs(3);

/// A client of one Trunkline cluster. It sends each call to the nearest healthy datacenter, and retries or
/// fails over when that is safe.
///
/// Cloning is cheap. Clones share their latency measurements and their retry budget.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
    /// The index of the endpoint to which this client is pinned. A pinned client never fails over.
    only: Option<usize>,
    /// Assigns the producer ID and sequence numbers for unary pushes. Shared between clones.
    producer: Arc<Mutex<Producer>>,
    /// The traceparent sent with every call. See [`Client::traced`].
    trace: Option<Arc<str>>,
    /// Whether messages without a producer ID are assigned one.
    pub(crate) names: bool,
}

/// The state that all clones of a [`Client`] share.
#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) network: Network,
    pub(crate) process: Process,
    pub(crate) options: Options,
    endpoints: Vec<Endpoint>,
    state: Mutex<State>,
    /// Becomes true once the first pings have identified the nearest endpoint.
    measured: watch::Receiver<bool>,
}

#[derive(Debug)]
struct State {
    nearness: Nearness,
    budget: Budget,
    /// The endpoint that served the last call that could have gone to any of them.
    serving: Option<usize>,
    failovers: u64,
}

/// The error returned by [`Client::only`] if the client has no endpoint for the datacenter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no endpoint of datacenter {name:?}; there are {known}")]
pub struct UnknownDatacenter {
    name: String,
    known: String,
}

/// The traffic class, retry safety and time limits of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Needs {
    pub(crate) class: Class,
    pub(crate) kind: Kind,
    pub(crate) deadline: Instant,
    /// The long-poll wait that the request asks of the server.
    pub(crate) wait: Duration,
}

impl Client {
    /// Creates a client and spawns a background task that measures the latency of each endpoint.
    pub fn new(network: Network, process: Process, endpoints: &Endpoints, options: Options) -> Self {
        let endpoints: Vec<Endpoint> = endpoints.iter().cloned().collect();
        let (told, measured) = watch::channel(endpoints.len() == 1);
        let state = State {
            nearness: Nearness::new(endpoints.len()),
            budget: Budget::new(Instant::now()),
            serving: None,
            failovers: 0,
        };
        let state = Mutex::new(state);
        let inner =
            Arc::new(Inner { network, process: process.clone(), options, endpoints, state, measured });
        process.spawn("nearness", ping::run(Arc::downgrade(&inner), told));
        Self { inner, only: None, producer: Arc::default(), trace: None, names: options.producers }
    }

    /// Returns a client that is pinned to one datacenter. Its calls fail instead of failing over.
    ///
    /// # Errors
    /// Returns [`UnknownDatacenter`] if the client has no endpoint for `datacenter`.
    pub fn only(&self, datacenter: &str) -> Result<Self, UnknownDatacenter> {
        let place = self.inner.endpoints.iter().position(|endpoint| endpoint.datacenter == datacenter);
        let Some(place) = place else {
            let known: Vec<_> = self.datacenters();
            return Err(UnknownDatacenter { name: datacenter.to_owned(), known: known.join(", ") });
        };
        let (inner, trace) = (self.inner.clone(), self.trace.clone());
        Ok(Self { inner, only: Some(place), producer: Arc::default(), trace, names: self.names })
    }

    /// Returns a client that sends the given [W3C traceparent](https://www.w3.org/TR/trace-context/) with its
    /// calls. If the traceparent is marked as sampled, servers with tracing enabled record spans for those
    /// calls.
    #[must_use]
    pub fn traced(&self, traceparent: &str) -> Self {
        Self { trace: Some(traceparent.into()), ..self.clone() }
    }

    /// Returns a client that does not assign producer IDs to messages, and therefore does not retry a push
    /// whose outcome is unknown. See [`Options::producers`].
    #[must_use]
    pub fn unnamed(&self) -> Self {
        Self { names: false, ..self.clone() }
    }

    /// Returns the transport options for a call. A `deadline` of `None` is for streams, which may stay open
    /// indefinitely.
    pub(crate) fn call_options(&self, deadline: Option<Instant>) -> CallOptions {
        CallOptions { deadline, trace: self.trace.as_deref().map(str::to_owned) }
    }

    /// Returns the names of all configured datacenters, in configuration order.
    pub fn datacenters(&self) -> Vec<String> {
        self.inner.endpoints.iter().map(|endpoint| endpoint.datacenter.clone()).collect()
    }

    /// Returns how often a unary call was served by a different datacenter than the previous one. Always 0 for a client
    /// that is bound to one datacenter.
    pub fn failovers(&self) -> u64 {
        if self.alternatives() { self.inner.state().failovers } else { 0 }
    }

    /// Returns the deadline for a call that starts now and long-polls for `wait`.
    pub(crate) fn deadline(&self, wait: Duration) -> Instant {
        Instant::now() + (self.inner.options.deadline + wait).min(DEADLINE_MAX)
    }

    /// Returns the index of the best endpoint among those with the fewest attempts in `tried`. Waits for the
    /// first latency measurement, at most until `deadline`.
    pub(crate) async fn endpoint(&self, tried: &[u32], deadline: Instant) -> usize {
        if let Some(only) = self.only {
            return only;
        }
        let mut measured = self.inner.measured.clone();
        tokio::select! {
            biased;
            _ = measured.wait_for(|&measured| measured) => {}
            () = sleep_until(deadline) => {}
        }
        let order = self.inner.state().nearness.order(Instant::now());
        let best = order.into_iter().min_by_key(|&endpoint| tried[endpoint]);
        best.expect("there is an endpoint")
    }

    pub(crate) fn producer(&self) -> MutexGuard<'_, Producer> {
        self.producer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a zeroed attempt counter for each endpoint.
    pub(crate) fn tried(&self) -> Vec<u32> {
        vec![0; self.inner.endpoints.len()]
    }

    /// Returns whether this client can fail over to another endpoint.
    pub(crate) fn alternatives(&self) -> bool {
        self.only.is_none() && self.inner.endpoints.len() > 1
    }

    /// Makes a unary call, retrying and failing over until it succeeds, the error is final, or the deadline
    /// or retry budget runs out.
    pub(crate) async fn call<Q: Message, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: &Q,
        needs: Needs,
    ) -> Result<A, Status> {
        self.inner.deposit();
        let mut tried = self.tried();
        let mut said = None;
        loop {
            let endpoint = self.endpoint(&tried, needs.deadline).await;
            let error = match self.attempt(endpoint, method, request, needs).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            tried[endpoint] += 1;
            let verdict = verdict(needs.kind, &error);
            if verdict == Verdict::Final && lost(&error) {
                // The outcome is unknown, so the caller must handle the error. The next call avoids this
                // endpoint.
                self.inner.failed(endpoint);
            }
            if !self.again(verdict, endpoint, &tried, needs.deadline).await {
                return Err(telling(said, error, needs.kind));
            }
            if reason_of(&error).is_some() {
                said = Some(error);
            }
        }
    }

    /// Makes one attempt of a unary call at `endpoint`.
    pub(crate) async fn attempt<Q: Message, A: Message + Default>(
        &self,
        endpoint: usize,
        method: Unary<Q, A>,
        request: &Q,
        needs: Needs,
    ) -> Result<A, Status> {
        let patient = Instant::now() + needs.wait + PATIENCE;
        // Abandoning a push would leave its outcome unknown, so a push gets the whole deadline.
        let impatient = needs.kind == Kind::Idempotent && self.alternatives();
        let until = if impatient { patient.min(needs.deadline) } else { needs.deadline };
        let peer = self.inner.peer(endpoint, needs.class);
        let answer = self.inner.network.call(&peer, method, request, self.call_options(Some(until))).await;
        if answer.is_ok() {
            let mut state = self.inner.state();
            state.nearness.served(endpoint);
            if self.alternatives() && state.serving.replace(endpoint).is_some_and(|last| last != endpoint) {
                state.failovers += 1;
            }
        }
        answer
    }

    /// Sleeps for the backoff and returns true if the call should be retried. Returns false if the error is
    /// final or the deadline or retry budget does not allow a retry.
    pub(crate) async fn again(
        &self,
        verdict: Verdict,
        endpoint: usize,
        tried: &[u32],
        deadline: Instant,
    ) -> bool {
        let now = Instant::now();
        let repeated = if self.alternatives() { tried.iter().min() } else { tried.get(endpoint) };
        let pause = match verdict {
            Verdict::Final => return false,
            Verdict::Elsewhere { suspect } => {
                if suspect {
                    self.inner.state().nearness.failed(endpoint, now);
                }
                repeated.map_or(Duration::ZERO, |&times| self.inner.pause(times))
            }
            Verdict::After(delay) => delay + self.inner.pause(1) / 2,
        };
        // Do not retry if the server would not have enough time to respond.
        if now + pause + DEADLINE_MARGIN >= deadline || !self.inner.state().budget.withdraw(now) {
            return false;
        }
        if !pause.is_zero() {
            sleep_until(now + pause).await;
        }
        true
    }
}

impl Inner {
    pub(crate) fn peer(&self, endpoint: usize, class: Class) -> Peer {
        Peer::new(self.endpoints[endpoint].address.as_str(), class)
    }

    pub(crate) fn endpoints(&self) -> usize {
        self.endpoints.len()
    }

    pub(crate) fn datacenter(&self, endpoint: usize) -> &str {
        &self.endpoints[endpoint].datacenter
    }

    /// Records the round-trip time of a successful ping.
    pub(crate) fn answered(&self, endpoint: usize, took: Duration) {
        let took = if self.options.as_configured { Duration::ZERO } else { took };
        self.state().nearness.answered(endpoint, took);
    }

    /// Records a failure, which moves the endpoint to the end of the ranking for a while.
    pub(crate) fn failed(&self, endpoint: usize) {
        self.state().nearness.failed(endpoint, Instant::now());
    }

    /// Credits the retry budget for a new call.
    pub(crate) fn deposit(&self) {
        self.state().budget.deposit();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the jittered backoff after `times` failed attempts, or zero if there were none.
    pub(crate) fn pause(&self, times: u32) -> Duration {
        if times == 0 {
            return Duration::ZERO;
        }
        let step = PAUSE_FIRST.saturating_mul(1 << (times - 1).min(10)).min(PAUSE_MAX);
        let half = step / 2;
        let micros = u64::try_from(half.as_micros()).unwrap_or(u64::MAX).max(1);
        half + Duration::from_micros(self.process.random() % micros)
    }
}

/// Returns whether the error means that the server is unreachable or shutting down.
pub(crate) fn lost(error: &Status) -> bool {
    error.code() == Code::Unavailable
        && matches!(reason_of(error).as_deref(), None | Some(reason::UNREACHABLE | reason::DRAINING))
}

/// Returns the error to report after the last attempt.
///
/// If the last attempt of an idempotent call timed out, an earlier error from a server is more informative.
/// That error is returned without its "not stored" marker, because the last attempt may have taken effect.
fn telling(said: Option<Status>, last: Status, kind: Kind) -> Status {
    match said {
        Some(said) if kind == Kind::Idempotent && last.code() == Code::DeadlineExceeded => {
            unavailable(&reason_of(&said).unwrap_or_default(), said.message())
        }
        _ => last,
    }
}

/// The retry safety of calls that can be repeated without further effect.
pub(crate) const IDEMPOTENT: Kind = Kind::Idempotent;
