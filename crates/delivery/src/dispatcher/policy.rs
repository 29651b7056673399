//! The subscription options that affect delivery.

use super::client::{Client, Key};
use super::prefetch::Payload;
use crate::position::{AckMode, AttemptCounts, DeadLetter, KeyDelivery, Options, Retry};

/// The maximum number of times that the retry delay doubles.
const DOUBLINGS_MAX: u32 = 31;

/// The subscription options that a dispatcher enforces, taken from [`Options`]: for example the ack mode, the ack
/// deadline, the retry delays and the limit on delivery attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Determines how deliveries are acknowledged.
    pub ack_mode: AckMode,
    /// The time that a client has to acknowledge a delivery before the message is redelivered.
    pub ack_deadline_ms: u64,
    /// The longest time for which a client can keep one delivery by extending its ack deadline.
    pub processing_time_max_ms: u64,
    /// The delay before a redelivery.
    pub retry: Retry,
    /// The number of failed attempts after which a message is dead-lettered. `None` if there is no
    /// dead-letter topic.
    pub attempts_max: Option<u32>,
    /// Whether a message whose TTL has passed is dead-lettered, instead of being skipped.
    pub dead_letters_ttl_expired: bool,
    /// Determines how messages with the same key are delivered. It never changes.
    pub key_delivery: KeyDelivery,
}

impl From<&Options> for Policy {
    fn from(options: &Options) -> Self {
        Self {
            ack_mode: options.ack_mode,
            ack_deadline_ms: options.ack_deadline_ms.into(),
            processing_time_max_ms: options.processing_time_max_ms.into(),
            retry: options.retry,
            attempts_max: options.dead_letter.as_ref().map(|DeadLetter { attempts_max, .. }| *attempts_max),
            dead_letters_ttl_expired: options.dead_letter.as_ref().is_some_and(|policy| policy.ttl_expired),
            key_delivery: options.key_delivery,
        }
    }
}

impl Policy {
    /// Returns the key by which `message` is ordered, if it has one.
    pub(super) fn key_of(&self, message: &impl Payload) -> Option<Key> {
        message.key().filter(|_| self.key_delivery != KeyDelivery::Unordered)
    }

    /// Returns whether a message with these counts must be dead-lettered.
    pub(super) fn is_out_of_attempts(&self, counts: AttemptCounts) -> bool {
        self.attempts_max.is_some_and(|max| counts.deliveries >= max)
    }

    /// Whether a message that failed as part of a batch is delivered alone from now on: half of its attempts are used.
    pub(super) fn isolates(&self, counts: AttemptCounts) -> bool {
        self.attempts_max.is_some_and(|max| counts.deliveries >= max / 2)
    }

    /// Whether the client's batch is everything that it holds, and not one Pop response.
    pub(super) fn batches_by_client(&self, client: &Client) -> bool {
        match client {
            Client::Stream(_) => true,
            Client::Named(..) => self.ack_mode == AckMode::Explicit,
            Client::Anonymous(_) | Client::TokensOnly => false,
        }
    }

    /// Returns the delay before the next attempt, or 0 if the message is out of attempts.
    pub(super) fn retry_delay_ms(&self, counts: AttemptCounts) -> u64 {
        if self.is_out_of_attempts(counts) {
            return 0;
        }
        let doublings = counts.deliveries.saturating_sub(1).min(DOUBLINGS_MAX);
        (u64::from(self.retry.min_ms) << doublings).min(self.retry.max_ms.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_doubles_up_to_max() {
        let retry = Retry { min_ms: 100, max_ms: 1_000 };
        let policy = Policy {
            ack_mode: AckMode::Explicit,
            ack_deadline_ms: 1_000,
            processing_time_max_ms: 1_000,
            retry,
            attempts_max: Some(9),
            dead_letters_ttl_expired: false,
            key_delivery: KeyDelivery::InOrder,
        };
        let delay = |deliveries| policy.retry_delay_ms(AttemptCounts { deliveries, nacks: 0, delay: None });
        assert_eq!([1, 2, 3, 4, 5, 8, 9].map(delay), [100, 200, 400, 800, 1_000, 1_000, 0]);
        let forever = Policy { attempts_max: None, ..policy };
        assert_eq!(
            forever.retry_delay_ms(AttemptCounts { deliveries: u32::MAX, nacks: 0, delay: None }),
            1_000
        );
    }
}
