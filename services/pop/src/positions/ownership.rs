//! Converts a stored subscription to the initial state of its dispatcher.

use std::sync::Arc;
use std::time::Duration;

use trunkline_delivery::dispatcher::{Ownership, Policy};
use trunkline_delivery::filter::Filter;
use trunkline_delivery::position::{AckMode, AttemptCounts, KeyDelivery, Retry, RetryDelay};
use trunkline_delivery::token::{TokenKey, subscription_check};
use trunkline_ports::{Authentication, Caller};
use trunkline_types::access::Principal;
use trunkline_types::limits::{ACK_DEADLINE_DEFAULT, PROCESSING_TIME_DEFAULT};
use trunkline_types::{FencingToken, Generation, MessageId, TopicName};
use trunkline_wire::internal::StoredSubscription;
use trunkline_wire::v1;

use crate::error::PopError;
use crate::positions::SubscriptionKey;

/// Returns the state that a dispatcher starts from after it has acquired `subscription`. `now_ms` is the time on
/// the dispatcher's clock, and `commit_time_ms` the commit time at the same moment, if it is known.
pub(crate) fn ownership(
    key: &SubscriptionKey,
    subscription: &StoredSubscription,
    now_ms: u64,
    commit_time_ms: Option<u64>,
) -> Ownership {
    let options = subscription.options.clone().unwrap_or_default();
    let counts = subscription.delivery_counts.iter();
    Ownership {
        check: subscription_check(key.topic, &key.consumer),
        token_key: TokenKey(subscription.token_key_0, subscription.token_key_1),
        instance: subscription.instance,
        generation: Generation(subscription.generation),
        fencing_token: FencingToken(subscription.fencing_token),
        start_id: MessageId(subscription.start_id),
        acknowledged: subscription.acknowledged.iter().map(|range| range.from..range.to).collect(),
        counts: counts
            .map(|count| {
                let delay = RetryDelay { ends_at_ms: count.delay_ends_at_ms, length_ms: count.delay_ms };
                let delay = (delay.length_ms > 0).then(|| delay.to_dispatcher_time(now_ms, commit_time_ms));
                (
                    MessageId(count.message_id),
                    AttemptCounts { deliveries: count.deliveries, nacks: count.nacks, delay },
                )
            })
            .collect(),
        dead_lettering: subscription.dead_letter_keys.iter().map(|key| MessageId(key.message_id)).collect(),
        policy: policy(&options),
    }
}

/// Returns the subscription's filter, if it has one. Fails if this server cannot parse it.
pub(crate) fn filter(subscription: &StoredSubscription) -> Result<Option<Filter>, PopError> {
    let text = subscription.options.as_ref().map_or("", |options| &options.filter);
    (!text.is_empty()).then(|| text.parse()).transpose().map_err(PopError::StoredFilter)
}

/// Returns the subscription's dead letter topic, if it has one.
pub(crate) fn dead_letter_topic(options: &v1::SubscriptionOptions) -> Option<TopicName> {
    TopicName::new(options.dead_letter.as_ref()?.topic.clone()).ok()
}

/// Returns the value of `StoredSubscription::dead_letter_owner` for a dead-letter policy that `caller` sets.
pub(crate) fn dead_letter_owner_name(caller: &Caller) -> &str {
    let owner = caller.principal().filter(|principal| !principal.is_superuser());
    owner.map_or("", |principal| principal.name().as_str())
}

/// Returns the caller with whose permissions the dead letters of `subscription` are pushed.
pub(crate) fn dead_letter_owner(subscription: &StoredSubscription) -> Caller {
    if subscription.dead_letter_owner.is_empty() {
        return Caller::UNRESTRICTED;
    }
    let principal = |name| Authentication::Principal(Arc::new(Principal::new(name, false)));
    Caller::new(subscription.dead_letter_owner.parse().map_or(Authentication::Anonymous, principal))
}

/// Returns the options that a dispatcher enforces.
pub(crate) fn policy(options: &v1::SubscriptionOptions) -> Policy {
    let ms = |duration: Option<prost_types::Duration>| {
        let duration = duration.and_then(|duration| Duration::try_from(duration).ok());
        duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    };
    let ms_u32 = |duration| u32::try_from(ms(duration).unwrap_or(0)).unwrap_or(u32::MAX);
    let retry = options.retry.as_ref();
    Policy {
        ack_mode: match options.ack_mode() {
            v1::AckMode::Unspecified | v1::AckMode::OnNextPop => AckMode::OnNextPop,
            v1::AckMode::Explicit => AckMode::Explicit,
            v1::AckMode::Immediate => AckMode::Immediate,
        },
        ack_deadline_ms: ms(options.ack_deadline).unwrap_or(ACK_DEADLINE_DEFAULT.as_secs() * 1_000),
        processing_time_max_ms: ms(options.processing_time_max)
            .unwrap_or(PROCESSING_TIME_DEFAULT.as_secs() * 1_000),
        retry: retry.map_or_else(Retry::default, |retry| Retry {
            min_ms: ms_u32(retry.min),
            max_ms: ms_u32(retry.max),
        }),
        attempts_max: options.dead_letter.as_ref().map(|to| to.attempts),
        dead_letters_ttl_expired: options.dead_letter.as_ref().is_some_and(|to| to.ttl_expired),
        key_delivery: match options.key_delivery() {
            v1::KeyDelivery::Unspecified | v1::KeyDelivery::InOrder => KeyDelivery::InOrder,
            v1::KeyDelivery::OneAtATime => KeyDelivery::OneAtATime,
            v1::KeyDelivery::Unordered => KeyDelivery::Unordered,
        },
    }
}
