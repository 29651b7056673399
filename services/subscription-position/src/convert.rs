//! Conversions between protobuf messages and the types of [`trunkline_delivery::position`].

use std::collections::BTreeMap;
use std::ops::Range;

use trunkline_api::subscription_options::StoredOptions;
use trunkline_delivery::position::{
    AttemptCounts, DispatcherNode, Options, RetryDelay, StoredErrors, Subscription,
};
use trunkline_types::access::PrincipalName;
use trunkline_types::limits::{
    ACKNOWLEDGED_RANGES_MAX, DELIVERY_COUNTS_MAX, NAME_BYTES_MAX, SUBSCRIPTION_OPTIONS_BYTES_MAX,
};
use trunkline_types::{ConsumerName, IntervalSet, MessageId, NodeId, TopicName};
use trunkline_wire::convert::{Malformed, from_dead_letter_keys};
use trunkline_wire::internal;

/// Maximum length of a `HOST:PORT` address: a DNS name and a port.
const ADDRESS_BYTES_MAX: usize = 262;

pub(crate) fn topic(name: String) -> Result<TopicName, Malformed> {
    TopicName::new(name).map_err(|_| Malformed("topic"))
}

pub(crate) fn consumer(name: String) -> Result<ConsumerName, Malformed> {
    ConsumerName::new(name).map_err(|_| Malformed("consumer"))
}

/// Checks that the options which this version knows are valid and normalized, and keeps all options as they are encoded.
/// Each owner is the name of a principal, or empty.
pub(crate) fn options(
    values: Option<StoredOptions>,
    dead_letter_owner: &str,
    webhook_owner: &str,
) -> Result<Options, Malformed> {
    let values = values.unwrap_or_default();
    let is_normalized = (*values).clone().normalize().is_ok_and(|normalized| normalized == *values);
    if !is_normalized || values.as_bytes().len() > SUBSCRIPTION_OPTIONS_BYTES_MAX {
        return Err(Malformed("options"));
    }
    let owner = |field: &'static str, name: &str, is_needed: bool| {
        (is_needed && !name.is_empty())
            .then(|| PrincipalName::new(name))
            .transpose()
            .map_err(|_| Malformed(field))
    };
    Ok(Options {
        dead_letter_owner: owner("dead_letter_owner", dead_letter_owner, values.dead_letter.is_some())?,
        webhook_owner: owner("webhook_owner", webhook_owner, values.webhook.is_some())?,
        values,
    })
}

pub(crate) fn dispatcher(dispatcher: Option<internal::Dispatcher>) -> Result<DispatcherNode, Malformed> {
    let dispatcher = dispatcher.ok_or(Malformed("dispatcher"))?;
    let fits = dispatcher.datacenter.len() <= NAME_BYTES_MAX && dispatcher.address.len() <= ADDRESS_BYTES_MAX;
    if dispatcher.node == 0 || dispatcher.address.is_empty() || !fits {
        return Err(Malformed("dispatcher"));
    }
    let internal::Dispatcher { node, datacenter, address } = dispatcher;
    Ok(DispatcherNode { node: NodeId(node), datacenter, address })
}

pub(crate) fn ranges(ranges: &[internal::Range]) -> Result<IntervalSet, Malformed> {
    if ranges.len() > ACKNOWLEDGED_RANGES_MAX || ranges.iter().any(|range| range.from >= range.to) {
        return Err(Malformed("acknowledged"));
    }
    Ok(ranges.iter().map(|range| range.from..range.to).collect())
}

pub(crate) fn counts(
    counts: &[internal::DeliveryCount],
) -> Result<BTreeMap<MessageId, AttemptCounts>, Malformed> {
    if counts.len() > DELIVERY_COUNTS_MAX {
        return Err(Malformed("delivery_counts"));
    }
    let count = |one: &internal::DeliveryCount| {
        let delay = (one.delay_ms > 0)
            .then_some(RetryDelay { ends_at_ms: one.delay_ends_at_ms, length_ms: one.delay_ms });
        (MessageId(one.message_id), AttemptCounts { deliveries: one.deliveries, nacks: one.nacks, delay })
    };
    Ok(counts.iter().map(count).collect())
}

pub(crate) fn errors(counts: &[internal::DeliveryCount]) -> StoredErrors {
    counts.iter().map(|one| (MessageId(one.message_id), one.error.as_str())).collect()
}

fn encode_counts(Subscription { counts, errors, .. }: &Subscription) -> Vec<internal::DeliveryCount> {
    let encode = |(&MessageId(message_id), counts): (&MessageId, &AttemptCounts)| internal::DeliveryCount {
        message_id,
        deliveries: counts.deliveries,
        nacks: counts.nacks,
        delay_ms: counts.delay.map_or(0, |delay| delay.length_ms),
        delay_ends_at_ms: counts.delay.map_or(0, |delay| delay.ends_at_ms),
        error: errors.get(MessageId(message_id)).to_owned(),
    };
    counts.iter().map(encode).collect()
}

/// Encodes the complete state of a subscription.
pub(crate) fn encode_full(subscription: &Subscription) -> internal::StoredSubscription {
    let range = |range: Range<u64>| internal::Range { from: range.start, to: range.end };
    let acknowledged = subscription.acknowledged.iter().map(range).collect();
    let delivery_counts = encode_counts(subscription);
    let dead_letter_keys = from_dead_letter_keys(&subscription.dead_letter_keys);
    internal::StoredSubscription {
        delivery_counts,
        dead_letter_keys,
        history: Some(subscription.history.to_message()),
        ..with_acknowledged(subscription, acknowledged)
    }
}

/// Encodes a subscription for a listing: acknowledged IDs only up to the position, and no delivery counts,
/// deduplication keys or history.
pub(crate) fn encode_summary(subscription: &Subscription) -> internal::StoredSubscription {
    let (from, to) = (subscription.start_id.0, subscription.position().0 + 1);
    let acknowledged = if from < to { vec![internal::Range { from, to }] } else { Vec::new() };
    with_acknowledged(subscription, acknowledged)
}

fn with_acknowledged(
    subscription: &Subscription,
    acknowledged: Vec<internal::Range>,
) -> internal::StoredSubscription {
    let dispatcher = subscription.dispatcher.as_ref().map(to_dispatcher);
    let Options { values, dead_letter_owner, webhook_owner } = subscription.options.clone();
    let summary = subscription.ack_summary();
    internal::StoredSubscription {
        topic_id: subscription.topic_id.0,
        topic: subscription.topic.as_str().to_owned(),
        consumer: subscription.consumer.as_str().to_owned(),
        instance: subscription.instance,
        options: Some(values),
        generation: subscription.generation.0,
        start_id: subscription.start_id.0,
        acknowledged,
        dispatcher,
        fencing_token: subscription.fencing_token.0,
        delivery_counts: Vec::new(),
        dead_letter_keys: Vec::new(),
        revision: subscription.revision,
        last_seek: subscription.last_seek,
        token_key_0: subscription.token_key.0,
        token_key_1: subscription.token_key.1,
        dead_letter_owner: dead_letter_owner.map(String::from).unwrap_or_default(),
        webhook_owner: webhook_owner.map(String::from).unwrap_or_default(),
        ack_summary: Some(internal::AckSummary {
            end: summary.end.0,
            unacknowledged: summary.unacknowledged,
        }),
        history: None,
        filter_from: subscription.history.filters.current_from().0,
        filter_changed: subscription.filter_change.is_some(),
        holds_messages: subscription.holds_messages,
    }
}

pub(crate) fn to_dispatcher(dispatcher: &DispatcherNode) -> internal::Dispatcher {
    internal::Dispatcher {
        node: dispatcher.node.0,
        datacenter: dispatcher.datacenter.clone(),
        address: dispatcher.address.clone(),
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::Message as _;
    use trunkline_api::v1::SubscriptionOptions;

    use super::*;

    #[test]
    fn out_of_range_values_are_malformed() {
        let valid = SubscriptionOptions::default().normalize().unwrap();
        let invalid = SubscriptionOptions { ack_deadline: Some(Default::default()), ..valid.clone() };
        let too_large =
            [valid.encode_to_vec(), [0xa0, 6, 7].repeat(SUBSCRIPTION_OPTIONS_BYTES_MAX / 3)].concat();
        for values in
            [invalid.into(), StoredOptions::default(), StoredOptions::decode(&too_large[..]).unwrap()]
        {
            assert_eq!(options(Some(values), "", ""), Err(Malformed("options")));
        }
        assert!(ranges(&[internal::Range { from: 3, to: 3 }]).is_err());
        assert!(dispatcher(None).is_err());
    }
}
