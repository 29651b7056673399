//! Limits on the calls and the memory of a listener for clients.

use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use trunkline_api::{Code, Status, status};
use trunkline_rpc::rejections::Rejections;
use trunkline_rpc::{Budget, CallClass, Reservation};
use trunkline_types::limits::{OVERLOAD_RETRY, STREAMS_PER_CONNECTION_MAX};

/// Default of the setting `clients.calls-max`: the maximum number of concurrent client calls on one listener.
///
/// Four kinds of call each get this many: Push, PushStream, health checks, and all others. Calls that wait for
/// messages are limited by `CLIENT_POLLS_MAX` instead. One principal's three quarters exceed the 16,384 pushes that
/// can wait for other datacenters, so that its LOCAL pushes still pass (I7).
const CLIENT_CALLS_MAX: usize = 24_000;
/// Default of the setting `clients.polls-max`: the maximum number of concurrent long polls, such as Pop and Read
/// calls, on one listener. It is twice the planned load of 50,000 concurrent long polls.
const CLIENT_POLLS_MAX: usize = 100_000;
/// Default of the setting `clients.request-bytes-max`: the maximum total size of the client requests that a server
/// is receiving or processing.
///
/// Four kinds of call each get this much: Push, PushStream, calls that wait for messages (such as Pop), and all
/// other calls.
const CLIENT_REQUEST_BYTES_MAX: usize = 256 << 20;
/// Default of `clients.response-bytes-max`: the maximum total size of the responses to clients that a server has
/// not yet written to a socket.
const CLIENT_RESPONSE_BYTES_MAX: usize = 256 << 20;
const _: () = assert!(CLIENT_POLLS_MAX + 5 * CLIENT_CALLS_MAX < STREAMS_PER_CONNECTION_MAX as usize);
/// Unwritten responses may reference one batch for each this many bytes of `clients.response-bytes-max`.
const BYTES_PER_SHARED_BUFFER: usize = 8 << 20;
/// Concurrent reflection streams.
const REFLECTION_CALLS_MAX: usize = 256;
/// The request budget of health checks and of reflection, whose requests are small.
const SMALL_BUDGET_BYTES: usize = 16 << 20;
/// Precedes the name of the limit in a rejection.
const SETTING_PREFIX: &str = "server setting clients.";

/// The limits on concurrent calls and memory for the listener that serves clients. `docs/operations/limits.md`
/// describes their effects.
#[derive(Clone, Copy, Debug)]
pub struct ClientOptions {
    /// Concurrent calls, counted separately for Push, PushStream, health checks and the other short calls.
    pub calls_max: usize,
    /// Concurrent calls that wait for messages: Pop, Read, Consume, Fetch and health watches.
    pub polls_max: usize,
    /// Bytes of requests that are being received or processed, counted separately for Push, PushStream, polls and the
    /// other calls. The same amount again is allowed for data that the handlers of streams have not read yet.
    pub request_bytes_max: usize,
    /// Bytes of responses that are not yet written to a socket.
    pub response_bytes_max: usize,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            calls_max: CLIENT_CALLS_MAX,
            polls_max: CLIENT_POLLS_MAX,
            request_bytes_max: CLIENT_REQUEST_BYTES_MAX,
            response_bytes_max: CLIENT_RESPONSE_BYTES_MAX,
        }
    }
}

/// The budgets of one [`CallClass`].
#[derive(Clone, Debug)]
pub(super) struct ClassBudgets {
    calls: Budget,
    /// Bytes of request messages that are being received or processed.
    pub(super) requests: Budget,
    /// Bytes that clients have sent on streams, and that the handlers have not read yet.
    pub(super) unread: Budget,
}

/// Enforces a client listener's limits on concurrent calls and memory, and tracks the current usage. Clones share
/// the state.
#[derive(Clone, Debug)]
pub struct ClientLimits {
    classes: [ClassBudgets; CallClass::Other as usize + 1],
    pub(super) responses: Budget,
    /// The number of buffers that unwritten responses refer to.
    pub(super) shared_buffers: Budget,
    rejections: Family<[(&'static str, &'static str); 1], Counter>,
    pub(super) held_rejections: Arc<Rejections>,
    pub(super) evictions: Counter,
}

impl ClientLimits {
    /// Creates the limits for one listener from `options`, with no calls or memory in use.
    pub fn new(options: ClientOptions) -> Self {
        let empty = || Budget::new(0);
        let limits = Self {
            classes: std::array::from_fn(|_| ClassBudgets {
                calls: empty(),
                requests: empty(),
                unread: empty(),
            }),
            responses: empty(),
            shared_buffers: empty(),
            rejections: Family::default(),
            held_rejections: Arc::default(),
            evictions: Counter::default(),
        };
        limits.configure(options);
        limits
    }

    /// Replaces the limits. Calls in flight keep their slots and still count.
    pub fn configure(&self, options: ClientOptions) {
        for (class, budgets) in self.classes.iter().enumerate() {
            let (calls, bytes) = match class {
                _ if class == CallClass::Poll as usize => (options.polls_max, options.request_bytes_max),
                _ if class == CallClass::HealthCheck as usize => (options.calls_max, SMALL_BUDGET_BYTES),
                _ if class == CallClass::Reflection as usize => (REFLECTION_CALLS_MAX, SMALL_BUDGET_BYTES),
                _ => (options.calls_max, options.request_bytes_max),
            };
            budgets.calls.resize(calls);
            budgets.requests.resize(bytes);
            budgets.unread.resize(bytes);
        }
        self.responses.resize(options.response_bytes_max);
        self.shared_buffers.resize(options.response_bytes_max / BYTES_PER_SHARED_BUFFER);
    }

    /// Adds the metrics of these limits, whose names start with `client_`, to `registry`.
    pub fn register(&self, registry: &mut Registry) {
        let help = "Calls that the client listener rejected, by the `[clients]` limit that was reached";
        for limit in ["calls-max", "polls-max", "request-bytes-max", "response-bytes-max"] {
            self.rejections.get_or_create(&[("limit", limit)]).inc_by(0);
        }
        registry.register("client_rejections", help, self.rejections.clone());
        let help = "Client connections closed to free memory, because unread responses exceeded their budget";
        registry.register("client_evictions", help, self.evictions.clone());
        registry.register_collector(Box::new(self.clone()));
    }

    pub(super) fn budgets(&self, class: CallClass) -> &ClassBudgets {
        &self.classes[class as usize]
    }

    /// Takes one of the slots of `class` for the duration of a call of `owner`.
    pub(super) fn slot(&self, class: CallClass, owner: u64) -> Result<Reservation, Status> {
        self.budgets(class).calls.try_reserve(owner, 1).ok_or_else(|| match class {
            CallClass::Poll => self.reject("polls-max", "too many calls are waiting for messages"),
            _ => self.reject("calls-max", "too many calls of this kind are in flight"),
        })
    }

    pub(super) fn requests_full(&self) -> Status {
        self.reject("request-bytes-max", "too many request bytes are in flight")
    }

    pub(super) fn responses_full(&self) -> Status {
        self.reject("response-bytes-max", "too many responses of this client are unread")
    }

    /// Returns whether `error` reports one of these limits.
    pub(super) fn is_rejection(error: &Status) -> bool {
        error.code() == Code::ResourceExhausted && error.message().contains(SETTING_PREFIX)
    }

    fn reject(&self, limit: &'static str, problem: &str) -> Status {
        self.rejections.get_or_create(&[("limit", limit)]).inc();
        status::overloaded(format!("{problem} ({SETTING_PREFIX}{limit}); retry later"), OVERLOAD_RETRY)
    }
}

impl Collector for ClientLimits {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let requests = self.classes.iter().map(|class| class.requests.used()).sum();
        let unread = self.classes.iter().map(|class| class.unread.used()).sum();
        let polls = self.budgets(CallClass::Poll).calls.used();
        for (name, help, used) in [
            (
                "client_polls",
                "Client calls in progress that wait for messages, such as Pop, Read and Consume.",
                polls,
            ),
            ("client_request_bytes", "Bytes of client requests being received or processed.", requests),
            (
                "client_unread_bytes",
                "Memory reserved for data that clients send on streams that the server has paused for \
                 backpressure.",
                unread,
            ),
            (
                "client_response_bytes",
                "Bytes of responses not yet written to a client.",
                self.responses.used(),
            ),
        ] {
            let gauge = ConstGauge::new(i64::try_from(used).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}
