//! Converts an acquired subscription to the initial state of its dispatcher.

use std::sync::Arc;

use trunkline_delivery::dispatcher::{Ownership, PartitionState, SkipRules, unpack};
use trunkline_delivery::position::{AttemptCounts, FilterHistory, Filters, History, RetryDelay};
use trunkline_delivery::token::{TokenKey, subscription_check};
use trunkline_types::{FencingToken, Generation, MessageId, PartitionCount};
use trunkline_wire::internal::{DeliveryCount, PartitionProgress, StoredSubscription};

use super::context::Dispatched;
use crate::error::PopError;
use crate::shared::positions::ownership::{history, policy};

/// Returns the state that a dispatcher starts from, and the rules for the partitions that are added later. The topic has at
/// least `count` partitions. Fails if this server cannot parse a filter.
pub(super) fn ownership(
    of: &Dispatched,
    subscription: &StoredSubscription,
    count: PartitionCount,
) -> Result<(Ownership, SkipRules), PopError> {
    let (now_ms, commit_time_ms) = (of.now_ms(), of.commit_time_ms());
    let attempts = |count: &DeliveryCount| {
        let delay = RetryDelay { ends_at_ms: count.delay_ends_at_ms, length_ms: count.delay_ms };
        let delay = (delay.length_ms > 0).then(|| delay.to_dispatcher_time(now_ms, commit_time_ms));
        (
            MessageId(count.message_id),
            AttemptCounts { deliveries: count.deliveries, nacks: count.nacks, delay },
        )
    };
    let counts = &subscription.delivery_counts;
    let added = default_rules(subscription)?;
    let state = |progress: &PartitionProgress| partition_state(subscription, progress, &added);
    let mut partitions = subscription.partitions.iter().map(state).collect::<Result<Vec<_>, _>>()?;
    // An earlier dispatcher may have known more partitions than this server does.
    let counted = counts.iter().map(|count| unpack(MessageId(count.message_id)).partition.index() + 1);
    let length = counted.fold(partitions.len().max(count.get() as usize), usize::max);
    partitions.resize(length, PartitionState { skip_rules: added.clone(), ..PartitionState::default() });
    let PartitionState { start_id, acknowledged, skip_rules } = partitions.remove(0);
    let ownership = Ownership {
        check: subscription_check(of.key.topic, &of.key.consumer),
        token_key: TokenKey(subscription.token_key_0, subscription.token_key_1),
        instance: subscription.instance,
        generation: Generation(subscription.generation),
        fencing_token: FencingToken(subscription.fencing_token),
        start_id,
        acknowledged,
        counts: counts.iter().map(attempts).collect(),
        errors: counts.iter().map(|count| (MessageId(count.message_id), count.error.as_str())).collect(),
        dead_lettering: subscription.dead_letter_keys.iter().map(|key| MessageId(key.message_id)).collect(),
        policy: policy(subscription),
        skip_rules,
        further_partitions: partitions,
    };
    Ok((ownership, added))
}

/// Returns the rules of a partition without a history, in which the current filter applies to all messages.
pub(crate) fn default_rules(subscription: &StoredSubscription) -> Result<SkipRules, PopError> {
    let filters = parse(subscription, &FilterHistory::default())?;
    Ok(SkipRules { consumer: subscription.consumer.clone(), filters, ..SkipRules::default() })
}

/// The partitions without earlier filters share the parsed filter of `default`.
fn partition_state(
    subscription: &StoredSubscription,
    progress: &PartitionProgress,
    default: &SkipRules,
) -> Result<PartitionState, PopError> {
    let History { replayed, finished, filters, .. } = history(progress)?;
    let filters = if filters == FilterHistory::default() {
        default.filters.clone()
    } else {
        parse(subscription, &filters)?
    };
    Ok(PartitionState {
        start_id: MessageId(progress.start_id),
        acknowledged: progress.acknowledged.iter().map(|range| range.from..range.to).collect(),
        skip_rules: SkipRules { consumer: default.consumer.clone(), filters, replayed, finished },
    })
}

fn parse(subscription: &StoredSubscription, earlier: &FilterHistory) -> Result<Arc<Filters>, PopError> {
    let current = subscription.options.as_ref().map_or("", |options| &options.filter);
    earlier.parse(current).map(Arc::new).map_err(PopError::StoredFilter)
}
