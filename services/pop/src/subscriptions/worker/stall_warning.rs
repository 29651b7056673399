//! Logs a warning while a subscription is stalled although it has a consumer.
//!
//! There is no timer for this. Such a subscription receives a call at least every 20 s, and the worker checks then.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;
use trunkline_api::v1::{self, StallReason};
use trunkline_delivery::dispatcher::STALL_AFTER_MS;
use trunkline_types::{ConsumerName, TopicName};

/// The minimum interval between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(STALL_AFTER_MS / 2);
/// The minimum interval between two warnings about one subscription.
const WARNING_INTERVAL: Duration = Duration::from_secs(300);

/// Limits the rate of the checks and warnings of one subscription.
pub(super) struct StallWarning {
    next_check: Instant,
}

impl StallWarning {
    pub(super) fn new() -> Self {
        Self { next_check: Instant::now() + CHECK_INTERVAL }
    }

    /// Returns whether the call that arrived at `last_call` should be followed by a check.
    pub(super) fn is_due(&self, last_call: Instant) -> bool {
        self.next_check <= last_call
    }

    /// Records the result of a check, and logs `stall`. A subscription without a consumer is not a fault.
    pub(super) fn report(&mut self, topic: &TopicName, consumer: &ConsumerName, stall: Option<v1::Stall>) {
        let stall = stall.filter(|stall| stall.reason() != StallReason::NoConsumer);
        self.next_check = Instant::now() + if stall.is_some() { WARNING_INTERVAL } else { CHECK_INTERVAL };
        if let Some(stall) = stall {
            warn!(
                %topic, %consumer, reason = stall.reason().label(),
                "a subscription is stalled. {} {}", stall.cause, stall.advice
            );
        }
    }
}
