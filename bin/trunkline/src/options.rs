//! Tuning options, grouped by section of the configuration file.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use trunkline_transport::ClientOptions;
use trunkline_types::limits::{DEFAULT_FAILURE_TIMEOUT, LISTENER_KEEPALIVE_TIMEOUT};
use trunkline_types::{ByteSize, ByteSizeExt as _};

/// The tuning sections of the configuration file: one for each service, such as `[push]`, and one for each
/// component that the services share, such as `[storage]`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Options {
    /// The `[push]` section.
    pub push: trunkline_push::Options,
    /// The `[pop]` section.
    pub pop: trunkline_pop::Options,
    /// The `[message-id]` section.
    pub message_id: trunkline_message_id::Options,
    /// The `[message-store]` section.
    pub message_store: trunkline_message_store::Options,
    /// The `[probe]` section.
    pub probe: trunkline_probe::Options,
    /// The `[timeouts]` section.
    pub timeouts: Timeouts,
    /// The `[batching]` section.
    pub batching: Batching,
    /// The `[overload]` section.
    pub overload: Overload,
    /// The `[storage]` section.
    pub storage: trunkline_storage::Options,
    /// The `[consensus]` section.
    pub consensus: trunkline_consensus::Options,
    /// The `[http]` section.
    pub http: trunkline_http::Options,
    /// The `[clients]` section.
    pub clients: Clients,
    /// The `[pubsub]` section.
    pub pubsub: trunkline_google_gateway::Options,
    /// The `[kafka]` section.
    pub kafka: trunkline_kafka::Options,
}

impl Options {
    /// Validates every section.
    ///
    /// # Errors
    /// Returns a message that names the section and key of the first invalid value.
    pub fn validate(&self) -> Result<(), String> {
        fn in_section<E: std::fmt::Display>(name: &'static str) -> impl FnOnce(E) -> String {
            move |why| format!("[{name}] {why}")
        }
        self.push.validate().map_err(in_section("push"))?;
        self.pop.validate().map_err(in_section("pop"))?;
        self.message_id.validate().map_err(in_section("message-id"))?;
        self.message_store.validate().map_err(in_section("message-store"))?;
        self.probe.validate().map_err(in_section("probe"))?;
        self.timeouts.validate().map_err(in_section("timeouts"))?;
        self.batching.validate().map_err(in_section("batching"))?;
        self.overload.validate().map_err(in_section("overload"))?;
        self.storage.validate().map_err(in_section("storage"))?;
        self.http.validate().map_err(in_section("http"))?;
        self.consensus.validate().map_err(in_section("consensus"))?;
        self.pubsub.validate().map_err(in_section("pubsub"))?;
        self.kafka.validate().map_err(in_section("kafka"))?;
        self.clients.validate().map_err(in_section("clients"))
    }
}

/// The `[timeouts]` section of the configuration file: the timeouts with which nodes detect that a peer has failed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Timeouts {
    /// How long a peer may be silent before its connections and streams are closed. From 2 s to 20 s.
    /// Default: 2 s.
    #[serde(with = "humantime_serde")]
    pub failure: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { failure: DEFAULT_FAILURE_TIMEOUT }
    }
}

impl Timeouts {
    fn validate(&self) -> Result<(), String> {
        if !(DEFAULT_FAILURE_TIMEOUT..=LISTENER_KEEPALIVE_TIMEOUT).contains(&self.failure) {
            return Err(format!(
                "failure: must be from {DEFAULT_FAILURE_TIMEOUT:?} to {LISTENER_KEEPALIVE_TIMEOUT:?}"
            ));
        }
        Ok(())
    }
}

/// The `[batching]` section of the configuration file, which trades latency for CPU time.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Batching {
    /// The longest interval between the ticks at which a node with dense traffic flushes its frames and disk writes. It is
    /// shorter if the datacenters are close to each other, and there are no ticks without a WAN. A message waits for a
    /// tick at each of several steps, and at some for several, up to 128 ms. From 1 ms to 32 ms. Default: 16 ms.
    #[serde(with = "humantime_serde")]
    pub interval: Duration,
}

impl Default for Batching {
    fn default() -> Self {
        Self { interval: trunkline_ports::Batching::DEFAULT_INTERVAL_MAX }
    }
}

impl Batching {
    fn validate(&self) -> Result<(), String> {
        if !(Duration::from_millis(1)..=Duration::from_millis(32)).contains(&self.interval) {
            return Err("interval: must be from 1ms to 32ms".to_owned());
        }
        Ok(())
    }
}

/// The `[overload]` section of the configuration file, which decides when a node counts as overloaded.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Overload {
    /// How long a push may queue for the two disks before pushes are throttled. The limits for the CPU, the WAN and
    /// ordering are multiples of it. A higher value tolerates longer bursts, and makes accepted pushes slower during an
    /// overload. From 50 ms to 60 s. Default: 200 ms.
    #[serde(with = "humantime_serde")]
    pub queue_delay: Duration,
}

impl Default for Overload {
    fn default() -> Self {
        Self { queue_delay: trunkline_ports::Load::DEFAULT_QUEUE_DELAY }
    }
}

impl Overload {
    pub(crate) fn validate(&self) -> Result<(), String> {
        if !(Duration::from_millis(50)..=Duration::from_secs(60)).contains(&self.queue_delay) {
            return Err("queue-delay: must be from 50ms to 60s".to_owned());
        }
        Ok(())
    }
}

/// The `[clients]` section of the configuration file, which limits the concurrent calls and the memory of the
/// listener that serves clients.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Clients {
    /// Maximum number of concurrent calls. The limit applies separately to Push, PushStream, health checks,
    /// and all other calls that do not wait for messages.
    pub calls_max: usize,
    /// Maximum number of concurrent calls that wait for messages: Pop, Read, Consume, Fetch and health watches.
    pub polls_max: usize,
    /// Maximum total size of the requests that are being received or processed, counted separately for Push,
    /// PushStream, calls that wait for messages, and all other calls. At least 32 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub request_bytes_max: ByteSize,
    /// Maximum total size of the responses that are not yet written to a socket. At least 32 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub response_bytes_max: ByteSize,
}

impl Default for Clients {
    fn default() -> Self {
        let defaults = ClientOptions::default();
        Self {
            calls_max: defaults.calls_max,
            polls_max: defaults.polls_max,
            request_bytes_max: ByteSize(defaults.request_bytes_max as u64),
            response_bytes_max: ByteSize(defaults.response_bytes_max as u64),
        }
    }
}

impl Clients {
    fn validate(&self) -> Result<(), String> {
        for (field, value) in [("calls-max", self.calls_max), ("polls-max", self.polls_max)] {
            if value == 0 {
                return Err(format!("{field}: must be at least 1"));
            }
        }
        let budgets =
            [("request-bytes-max", self.request_bytes_max), ("response-bytes-max", self.response_bytes_max)];
        for (field, value) in budgets {
            if value < ByteSize::mib(32) {
                return Err(format!("{field}: must be at least 32MiB"));
            }
        }
        Ok(())
    }

    pub(crate) fn listener_options(&self) -> ClientOptions {
        ClientOptions {
            calls_max: self.calls_max,
            polls_max: self.polls_max,
            request_bytes_max: self.request_bytes_max.as_usize(),
            response_bytes_max: self.response_bytes_max.as_usize(),
        }
    }
}
