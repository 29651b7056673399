//! The configuration of a pop server.

pub(crate) mod destinations;

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use trunkline_types::ByteSize;

use crate::error::StartError;
use destinations::Destinations;

/// The settings of a pop server, from the `pop` section of the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Options {
    /// Whether a missing topic is created with default options when a subscription needs it, including a dead
    /// letter topic. Default: `true`.
    pub auto_create_topics: bool,
    /// Maximum number of subscriptions that this server dispatches at once. At the limit, a call that would
    /// make this server the dispatcher of one more subscription fails with `UNAVAILABLE`. The default,
    /// 100,000, is twice the number of subscriptions that a cluster is designed for, so that one server can
    /// take over all subscriptions. One principal may use three quarters of it.
    pub subscriptions_max: usize,
    /// Soft limit on the memory for cached messages of all dispatched subscriptions, and of streams that read all
    /// partitions. Above it, both read in small batches, and dispatchers evict messages that no Pop is waiting for.
    /// One principal may use three quarters of it. Default: 512 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub buffer_bytes_max: ByteSize,
    /// How long a dispatcher keeps a subscription that receives no calls and has no pending work. At least 1
    /// s. Default: 10 minutes.
    #[serde(with = "humantime_serde")]
    pub idle_timeout: Duration,
    /// The time between two measurements of the lag of all subscriptions, for the metrics and the console's charts. At
    /// least 1 s. A large cluster waits at least 0.6 ms per subscription, up to 30 s. A busy server waits about 3 ms
    /// and an overloaded one 30 ms, up to 50 s. Ten partitions count as one subscription. Default: 10 s.
    #[serde(with = "humantime_serde")]
    pub lag_refresh_interval: Duration,
    /// The maximum number of subscriptions for which this server exports a metric with `topic` and `consumer` labels.
    /// Those with the greatest lag, or the most dead letters and redeliveries, are exported. With 0, no metric names a
    /// subscription. The same limit applies separately to the pairs of consumer group and topic. Default: 500.
    pub metrics_subscriptions_max: usize,
    /// The addresses to which webhooks may connect, after name resolution. An entry is an IP address, a network such as
    /// `10.1.0.0/16`, `loopback`, or `public` for all addresses of the internet. It may end with a port, as in
    /// `public:443` or `[fd00::1]:8080`. If the list is empty, webhooks are off. All pop servers need the same value.
    pub webhook_allow: Vec<String>,
    /// If not empty, the host in a webhook's URL must also match one of these names. `*.example.com` matches all names
    /// below `example.com`.
    pub webhook_hosts: Vec<String>,
    /// The file with the keys for the tokens of webhooks: ECDSA P-256 private keys in PEM format. The first one signs, and
    /// all are published. It is reloaded when it changes. Required with `webhook-allow`, and all pop servers need the same
    /// keys. `trunkline certs init` writes one to `pop/webhook.key`.
    pub webhook_key: Option<PathBuf>,
    /// The CA certificates that verify the endpoints of webhooks, in place of those of the operating system.
    pub webhook_ca: Option<PathBuf>,
    /// The memory for the requests of webhooks that are in flight. Each counts as at least 64 KiB, so this also limits
    /// their connections. One principal may use three quarters of it. At least 16 MiB. Default: 256 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub webhook_bytes_max: ByteSize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            auto_create_topics: true,
            subscriptions_max: 100_000,
            buffer_bytes_max: ByteSize::mib(512),
            idle_timeout: Duration::from_secs(600),
            lag_refresh_interval: Duration::from_secs(10),
            metrics_subscriptions_max: 500,
            webhook_allow: Vec::new(),
            webhook_hosts: Vec::new(),
            webhook_key: None,
            webhook_ca: None,
            webhook_bytes_max: ByteSize::mib(256),
        }
    }
}

impl Options {
    /// Checks that the options are within their limits.
    ///
    /// # Errors
    /// Returns [`StartError::Options`], which names the invalid configuration key.
    pub fn validate(&self) -> Result<(), StartError> {
        if self.subscriptions_max == 0 {
            return Err(StartError::Options("subscriptions-max: must be at least 1"));
        }
        if self.idle_timeout < Duration::from_secs(1) {
            return Err(StartError::Options("idle-timeout: must be at least 1s"));
        }
        if self.lag_refresh_interval < Duration::from_secs(1) {
            return Err(StartError::Options("lag-refresh-interval: must be at least 1s"));
        }
        if self.webhook_bytes_max < ByteSize::mib(16) {
            return Err(StartError::Options("webhook-bytes-max: must be at least 16MiB"));
        }
        self.destinations().map(drop)
    }

    /// Returns the destinations that webhooks may call.
    pub(crate) fn destinations(&self) -> Result<Destinations, StartError> {
        Destinations::parse(&self.webhook_allow, &self.webhook_hosts)
    }
}
