//! Converts a stored subscription to the initial state of its dispatcher.

use trunkline_delivery::dispatcher::{Ownership, Policy, SkipRules};
use trunkline_delivery::position::{AttemptCounts, History, RetryDelay};
use trunkline_delivery::token::{TokenKey, subscription_check};
use trunkline_rpc::Caller;
use trunkline_types::{FencingToken, Generation, MessageId, TopicName};
use trunkline_wire::internal::{PartitionProgress, StoredSubscription};

use crate::error::PopError;
use crate::positions::SubscriptionKey;

/// Returns the state that a dispatcher starts from after it has acquired `subscription`. `now_ms` is the time on
/// the dispatcher's clock, and `commit_time_ms` the commit time at the same moment, if it is known. Fails if this
/// server cannot parse a filter.
pub(crate) fn ownership(
    key: &SubscriptionKey,
    subscription: &StoredSubscription,
    now_ms: u64,
    commit_time_ms: Option<u64>,
) -> Result<Ownership, PopError> {
    let counts = subscription.delivery_counts.iter();
    let errors = counts.clone().map(|count| (MessageId(count.message_id), count.error.as_str())).collect();
    Ok(Ownership {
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
        errors,
        dead_lettering: subscription.dead_letter_keys.iter().map(|key| MessageId(key.message_id)).collect(),
        policy: policy(subscription),
        skip_rules: skip_rules(subscription)?,
    })
}

/// Returns the facts that decide which messages the subscription skips. Fails if this server cannot parse a filter.
pub(crate) fn skip_rules(subscription: &StoredSubscription) -> Result<SkipRules, PopError> {
    let History { replayed, finished, filters, .. } = history(subscription)?;
    let current = subscription.options.as_ref().map_or("", |options| &options.filter);
    let filters = filters.parse(current).map_err(PopError::StoredFilter)?;
    Ok(SkipRules { consumer: subscription.consumer.clone(), filters, replayed, finished })
}

/// Returns a subscription's history in one partition. An entry of a listing has none.
pub(crate) fn history(progress: &PartitionProgress) -> Result<History, PopError> {
    History::from_message(progress.history.as_ref()).ok_or(PopError::MalformedResponse("history"))
}

/// Returns the subscription's dead letter topic, if it has one.
pub(crate) fn dead_letter_topic(subscription: &StoredSubscription) -> Option<TopicName> {
    subscription.options.as_ref()?.dead_letter_topic()
}

/// Returns the name that is stored as the owner of a dead-letter policy or a webhook that `caller` sets.
pub(crate) fn owner_name(caller: &Caller) -> &str {
    caller.principal().map_or("", |principal| principal.name().as_str())
}

/// Returns the options that a dispatcher enforces.
pub(crate) fn policy(subscription: &StoredSubscription) -> Policy {
    subscription.options.as_deref().map(Policy::from).unwrap_or_default()
}
