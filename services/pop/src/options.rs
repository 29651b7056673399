//! The configuration of a pop server.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use trunkline_types::ByteSize;

use crate::error::StartError;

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
    /// Soft limit on the memory for cached messages of all dispatched subscriptions. Above it, dispatchers
    /// read in small batches and evict messages that no Pop is waiting for. One principal may use three quarters
    /// of it. Default: 512 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub buffer_bytes_max: ByteSize,
    /// How long a dispatcher keeps a subscription that receives no calls and has no pending work. At least 1
    /// s. Default: 10 minutes.
    #[serde(with = "humantime_serde")]
    pub idle_timeout: Duration,
    /// The time between two measurements of the lag of all subscriptions, for the metrics and the console's charts. At
    /// least 1 s. Default: 10 s.
    #[serde(with = "humantime_serde")]
    pub lag_refresh_interval: Duration,
    /// The maximum number of subscriptions for which this server exports a metric with `topic` and `consumer` labels.
    /// Those with the greatest lag, or the most dead letters and redeliveries, are exported. With 0, no metric names a
    /// subscription. Default: 500.
    pub metrics_subscriptions_max: usize,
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
        Ok(())
    }
}
