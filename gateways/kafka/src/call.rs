//! The context of one request.
//!
//! A handler is an `async fn(&Call, Request) -> Response`. Kafka's responses carry their errors, so no handler fails,
//! except that of Metadata.

pub(crate) mod forwarding;
pub(crate) mod listings;
pub(crate) mod read_ahead;
pub(crate) mod resources;

use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep};
use trunkline_api::method::Unary;
use trunkline_api::{Code, Status, status};
use trunkline_kafka_wire::messages::Broker;
use trunkline_ports::TopicNames;
use trunkline_rpc::{Budget, CallContext, PauseDetector, Process, Router};
use trunkline_types::MutexExt as _;
use trunkline_types::access::Permission;

use crate::call::forwarding::{AdminEndpoint, Token};
use crate::call::listings::Listings;
use crate::call::read_ahead::ReadAhead;
use crate::error::{Failure, Operation};

/// Maximum number of concurrent native calls of one request.
const CONCURRENT_CALLS_MAX: usize = 16;

/// The nodes in whose process the gateway runs.
#[derive(Debug)]
pub(crate) struct Backend {
    /// The public methods of the push node and of the pop node.
    pub(crate) router: Router,
    pub(crate) topic_names: Option<Arc<dyn TopicNames>>,
    pub(crate) process: Process,
    pub(crate) pauses: Arc<PauseDetector>,
    pub(crate) read_ahead: ReadAhead,
    pub(crate) listings: Listings,
    /// The memory of the fetch sessions.
    pub(crate) fetch_memory: Budget,
    /// The memory of the share sessions.
    pub(crate) share_memory: Budget,
    /// Unset if the gateway refuses the requests for ACLs.
    pub(crate) admin: OnceLock<AdminEndpoint>,
}

/// The cluster as the clients of one home should see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterView {
    pub(crate) cluster_id: String,
    /// One per datacenter, without those that are known not to serve.
    pub(crate) brokers: Vec<Broker>,
    /// The brokers of the cluster that are not in `brokers`.
    pub(crate) omitted: Vec<Broker>,
    /// The broker IDs of all datacenters in the cluster, the nearest to the home first.
    pub(crate) replicas: Vec<i32>,
    /// The broker IDs of the datacenters that are known not to serve.
    pub(crate) out_of_sync: Vec<i32>,
    /// The replication factor of a topic whose creator has chosen none.
    pub(crate) default_replication_factor: usize,
    /// The one of `brokers` that leads every partition, coordinates every group, and is the controller.
    pub(crate) leader: Broker,
    /// Whether that is this gateway's datacenter. If not, requests for a leader or a coordinator must fail, so that the
    /// client moves.
    pub(crate) is_leader: bool,
    /// Whether this gateway's datacenter serves, even if another one is the leader for these clients.
    pub(crate) is_serving: bool,
    /// The ID of this broker, if it is not the leader and has been cut off for a while. It then accepts writes at LOCAL from
    /// the clients that reach no other broker.
    pub(crate) fallback_id: Option<i32>,
}

impl ClusterView {
    /// Returns whether these clients should write to this broker.
    pub(crate) fn accepts_writes(&self) -> bool {
        self.is_leader || self.fallback_id.is_some()
    }
}

/// One admitted request.
#[derive(Debug)]
pub(crate) struct Call {
    /// The version of the request and of its response.
    pub(crate) version: i16,
    pub(crate) client_id: String,
    /// Whether the client needs the workarounds for librdkafka.
    pub(crate) is_librdkafka: bool,
    /// The client's latest token, if it has used SASL.
    pub(crate) token: Option<Token>,
    /// The caller, with its address, and the deadline for calls that do not wait.
    pub(crate) context: CallContext,
    /// The view when the request arrived.
    pub(crate) view: Arc<ClusterView>,
    pub(crate) backend: Arc<Backend>,
    read_ahead: Mutex<Option<OwnedSemaphorePermit>>,
    outcome: Mutex<Outcome>,
}

/// The facts about a request that its connection needs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    /// The error for the audit log: the first denial, or else the first error.
    pub(crate) error: Option<Status>,
    /// The time for which the connection reads no further request (KIP-219).
    pub(crate) throttle: Duration,
    /// Whether [`Listings`] counts the memory of the response, in place of the connection.
    pub(crate) is_response_counted: bool,
}

impl Call {
    pub(crate) fn new(
        backend: Arc<Backend>,
        view: Arc<ClusterView>,
        context: CallContext,
        version: i16,
        client_id: String,
    ) -> Self {
        Self {
            version,
            client_id,
            is_librdkafka: false,
            token: None,
            context,
            view,
            backend,
            read_ahead: Mutex::default(),
            outcome: Mutex::default(),
        }
    }

    /// Adds the request's reservation in [`ReadAhead`]. A `Produce` has one if its principal has a rate quota.
    pub(crate) fn with_read_ahead(self, reserved: Option<OwnedSemaphorePermit>) -> Self {
        Self { read_ahead: Mutex::new(reserved), ..self }
    }

    /// Returns that reservation, once.
    pub(crate) fn take_read_ahead(&self) -> Option<OwnedSemaphorePermit> {
        self.read_ahead.locked().take()
    }

    /// Calls a public method as the client. Waits for a rate quota while the deadline allows.
    pub(crate) async fn native<Q: Clone + 'static, A: 'static>(
        &self,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        self.native_until(self.context.deadline, method, request).await
    }

    /// Like [`Self::native`], with another deadline.
    pub(crate) async fn native_until<Q: Clone + 'static, A: 'static>(
        &self,
        deadline: Instant,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        let context = CallContext { deadline, ..self.context.clone() };
        loop {
            let result = self.backend.router.call(method, &context, request.clone()).await;
            let Some(delay) = result.as_ref().err().and_then(status::throttle_delay) else { return result };
            if delay >= deadline.saturating_duration_since(Instant::now()) {
                self.throttle(delay);
                return result;
            }
            sleep(delay).await;
        }
    }

    /// Calls a public method that waits, with its own `timeout`. The delay of a rate quota becomes the throttle time.
    pub(crate) async fn native_within<Q: 'static, A: 'static>(
        &self,
        timeout: Duration,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        let context = CallContext { deadline: Instant::now() + timeout, ..self.context.clone() };
        let result = self.backend.router.call(method, &context, request).await;
        if let Some(delay) = result.as_ref().err().and_then(status::throttle_delay) {
            self.throttle(delay);
        }
        result
    }

    /// Returns whether the client has `permission` on the topic or consumer group `name`.
    pub(crate) fn allows(&self, permission: Permission, name: &str) -> bool {
        self.backend.router.allows(&self.context.caller, permission, name)
    }

    /// Returns the client's principal as the owner in a [`Budget`].
    pub(crate) fn budget_owner(&self) -> u64 {
        self.context.caller.principal_tag().map_or(0, u64::from)
    }

    /// Converts an error that the response will report, and keeps it for the audit log.
    pub(crate) fn fail(&self, error: &Status, operation: Operation) -> Failure {
        let is_denial = |error: &Status| error.code() == Code::PermissionDenied;
        let kept = &mut self.outcome.locked().error;
        if kept.as_ref().is_none_or(|kept| is_denial(error) && !is_denial(kept)) {
            *kept = Some(error.clone());
        }
        Failure::of(error, operation)
    }

    /// Raises the throttle time to `delay`.
    pub(crate) fn throttle(&self, delay: Duration) {
        let mut outcome = self.outcome.locked();
        outcome.throttle = outcome.throttle.max(delay);
    }

    /// Returns the response's `throttle_time_ms`.
    pub(crate) fn throttle_time_ms(&self) -> i32 {
        self.outcome.locked().throttle.as_millis().try_into().unwrap_or(i32::MAX)
    }

    /// Ends the request.
    pub(crate) fn finish(self) -> Outcome {
        self.outcome.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Calls `work` for each of `items`, a few at a time. Returns the results in order.
pub(crate) async fn run_all<T, F: Future>(items: Vec<T>, work: impl FnMut(T) -> F) -> Vec<F::Output> {
    stream::iter(items).map(work).buffered(CONCURRENT_CALLS_MAX).collect().await
}

/// Converts a field in milliseconds. A negative value is 0.
pub(crate) fn millis(ms: i32) -> Duration {
    Duration::from_millis(ms.try_into().unwrap_or(0))
}

#[cfg(test)]
impl Call {
    /// Returns a request of an unrestricted client, to a leader whose public API is `router`. Needs a Tokio runtime.
    pub(crate) fn for_test(router: Router, version: i16) -> Self {
        let process = trunkline_testkit::SimulatedProcess::standalone(1).process();
        let leader = Broker { node_id: 0, host: "nyc".to_owned(), port: 9092, rack: None };
        let view = ClusterView {
            cluster_id: "test".to_owned(),
            brokers: vec![leader.clone()],
            omitted: Vec::new(),
            replicas: vec![0],
            out_of_sync: Vec::new(),
            default_replication_factor: 1,
            leader,
            is_leader: true,
            is_serving: true,
            fallback_id: None,
        };
        let context = CallContext {
            deadline: Instant::now() + Duration::from_secs(20),
            trace: None,
            meter: None,
            caller: trunkline_rpc::Caller::UNRESTRICTED,
        };
        let pauses = PauseDetector::new(trunkline_types::limits::GATEWAY_STATE_LIFETIME);
        let (read_ahead, admin) = (ReadAhead::default(), OnceLock::new());
        let backend = Backend {
            router,
            topic_names: None,
            process,
            pauses,
            read_ahead,
            admin,
            listings: Listings::default(),
            fetch_memory: Budget::new(1 << 20),
            share_memory: Budget::new(1 << 20),
        };
        Self::new(Arc::new(backend), Arc::new(view), context, version, "test".to_owned())
    }
}
