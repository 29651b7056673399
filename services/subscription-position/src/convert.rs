//! Conversions between protobuf messages and the types of [`trunkline_delivery::position`].

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use trunkline_delivery::position::{
    AckMode, AttemptCounts, DeadLetter, DispatcherNode, KeyDelivery, Options, Retry, RetryDelay, Start,
    Subscription,
};
use trunkline_types::limits::{
    ACK_DEADLINE_DEFAULT, ACK_DEADLINE_MAX, ACK_DEADLINE_MIN, ACKNOWLEDGED_RANGES_MAX,
    DEAD_LETTER_ATTEMPTS_MAX, DELETE_AFTER_IDLE_MAX, DELETE_AFTER_IDLE_MIN, DELIVERY_COUNTS_MAX,
    FILTER_BYTES_MAX, LABELS_MAX, NAME_BYTES_MAX, PROCESSING_TIME_DEFAULT, PROCESSING_TIME_MAX,
    RETRY_DELAY_MAX, SUBSCRIPTION_LABELS_BYTES_MAX,
};
use trunkline_types::{ConsumerName, IntervalSet, MessageId, NodeId, TopicName};
use trunkline_wire::convert::{Malformed, duration, from_dead_letter_keys, timestamp};
use trunkline_wire::{check, internal, v1};

/// Maximum length of a `HOST:PORT` address: a DNS name and a port.
const ADDRESS_BYTES_MAX: usize = 262;

pub(crate) fn topic(name: String) -> Result<TopicName, Malformed> {
    TopicName::new(name).map_err(|_| Malformed("topic"))
}

pub(crate) fn consumer(name: String) -> Result<ConsumerName, Malformed> {
    ConsumerName::new(name).map_err(|_| Malformed("consumer"))
}

/// Decodes and validates options. Unset fields get their defaults, so that equivalent options compare equal.
/// `dead_letter_owner` is the name of a principal, or empty.
pub(crate) fn options(
    options: Option<v1::SubscriptionOptions>,
    dead_letter_owner: &str,
) -> Result<Options, Malformed> {
    let options = options.unwrap_or_default();
    let start = match options.start.and_then(|start| start.at) {
        None | Some(v1::start_position::At::Latest(_)) => Start::Latest,
        Some(v1::start_position::At::Earliest(_)) => Start::Earliest,
        Some(v1::start_position::At::MessageId(id)) => Start::Id(MessageId(id)),
        Some(v1::start_position::At::Time(at)) => {
            Start::Time(timestamp::to_ms(&at).ok_or(Malformed("options.start.time"))?)
        }
    };
    let ack_deadline = match options.ack_deadline {
        None => ACK_DEADLINE_DEFAULT,
        Some(deadline) => duration::to_std(deadline).ok_or(Malformed("options.ack_deadline"))?,
    };
    if !(ACK_DEADLINE_MIN..=ACK_DEADLINE_MAX).contains(&ack_deadline) {
        return Err(Malformed("options.ack_deadline"));
    }
    let ack_deadline_ms =
        u32::try_from(ack_deadline.as_millis()).map_err(|_| Malformed("options.ack_deadline"))?;
    let ack_mode = match options.ack_mode() {
        v1::AckMode::Unspecified | v1::AckMode::OnNextPop => AckMode::OnNextPop,
        v1::AckMode::Explicit => AckMode::Explicit,
        v1::AckMode::Immediate => AckMode::Immediate,
    };
    let key_delivery = match options.key_delivery() {
        v1::KeyDelivery::Unspecified | v1::KeyDelivery::InOrder => KeyDelivery::InOrder,
        v1::KeyDelivery::OneAtATime => KeyDelivery::OneAtATime,
        v1::KeyDelivery::Unordered => KeyDelivery::Unordered,
    };
    check::pairs(String::new, &options.labels, LABELS_MAX, SUBSCRIPTION_LABELS_BYTES_MAX)
        .map_err(|_| Malformed("options.labels"))?;
    let retry = options.retry.map(retry).transpose()?.unwrap_or_default();
    let dead_letter = options.dead_letter.map(|policy| dead_letter(policy, dead_letter_owner)).transpose()?;
    // Pop servers parse the filter. A voter stores any text, so that it need not know the same syntax.
    let filter = options.filter;
    if filter.len() > FILTER_BYTES_MAX {
        return Err(Malformed("options.filter"));
    }
    let processing_time = options.processing_time_max.map_or(Some(PROCESSING_TIME_DEFAULT), duration::to_std);
    let processing_time_max_ms =
        ms_within("options.processing_time_max", processing_time, ack_deadline..=PROCESSING_TIME_MAX)?;
    let idle_ms = |time| {
        ms_within(
            "options.delete_after_idle",
            duration::to_std(time),
            DELETE_AFTER_IDLE_MIN..=DELETE_AFTER_IDLE_MAX,
        )
    };
    let delete_after_idle_ms = options.delete_after_idle.map(idle_ms).transpose()?;
    Ok(Options {
        start,
        ack_mode,
        ack_deadline_ms,
        retry,
        dead_letter,
        processing_time_max_ms,
        delete_after_idle_ms,
        filter,
        key_delivery,
        labels: options.labels,
    })
}

fn ms_within<T: TryFrom<u128>>(
    field: &'static str,
    value: Option<Duration>,
    allowed: RangeInclusive<Duration>,
) -> Result<T, Malformed> {
    let value = value.filter(|value| allowed.contains(value));
    value.and_then(|value| value.as_millis().try_into().ok()).ok_or(Malformed(field))
}

fn retry(value: v1::RetryPolicy) -> Result<Retry, Malformed> {
    let ms = |value: Option<prost_types::Duration>| {
        let value = duration::to_std(value.unwrap_or_default()).filter(|delay| *delay <= RETRY_DELAY_MAX);
        value.and_then(|delay| u32::try_from(delay.as_millis()).ok()).ok_or(Malformed("options.retry"))
    };
    let retry = Retry { min_ms: ms(value.min)?, max_ms: ms(value.max)? };
    if retry.min_ms <= retry.max_ms { Ok(retry) } else { Err(Malformed("options.retry")) }
}

fn dead_letter(value: v1::DeadLetterPolicy, owner: &str) -> Result<DeadLetter, Malformed> {
    if !(1..=DEAD_LETTER_ATTEMPTS_MAX).contains(&value.attempts) {
        return Err(Malformed("options.dead_letter"));
    }
    let owner =
        (!owner.is_empty()).then(|| owner.parse()).transpose().map_err(|_| Malformed("dead_letter_owner"))?;
    Ok(DeadLetter {
        topic: topic(value.topic)?,
        attempts_max: value.attempts,
        owner,
        ttl_expired: value.ttl_expired,
    })
}

/// Formats options for an error message, in the terms of the public API.
pub(crate) fn describe_options(options: &Options) -> String {
    let start = match options.start {
        Start::Latest => "latest".to_owned(),
        Start::Earliest => "earliest".to_owned(),
        Start::Id(id) => format!("message {id}"),
        Start::Time(ms) => format!("the time {ms} ms after 1970"),
    };
    let ack_mode = match options.ack_mode {
        AckMode::OnNextPop => "ON_NEXT_POP",
        AckMode::Explicit => "EXPLICIT",
        AckMode::Immediate => "IMMEDIATE",
    };
    let seconds = |ms: u32| Duration::from_millis(ms.into()).as_secs_f64();
    let deadline = seconds(options.ack_deadline_ms);
    let mut text = format!("start {start}, ack mode {ack_mode}, ack deadline {deadline} s");
    if options.retry != Retry::default() {
        let Retry { min_ms, max_ms } = options.retry;
        text += &format!(", retry after {} s to {} s", seconds(min_ms), seconds(max_ms));
    }
    if let Some(DeadLetter { topic, attempts_max, ttl_expired, .. }) = &options.dead_letter {
        text += &format!(", dead letters to {topic} after {attempts_max} attempts");
        text += if *ttl_expired { " or the TTL" } else { "" };
    }
    if !options.filter.is_empty() {
        text += &format!(", filter {}", options.filter);
    }
    if u128::from(options.processing_time_max_ms) != PROCESSING_TIME_DEFAULT.as_millis() {
        text += &format!(", processing time at most {} s", seconds(options.processing_time_max_ms));
    }
    if let Some(ms) = options.delete_after_idle_ms {
        text += &format!(", deleted after {} s without use", Duration::from_millis(ms).as_secs_f64());
    }
    text += match options.key_delivery {
        KeyDelivery::InOrder => "",
        KeyDelivery::OneAtATime => ", key delivery ONE_AT_A_TIME",
        KeyDelivery::Unordered => ", key delivery UNORDERED",
    };
    if !options.labels.is_empty() {
        text += &format!(", {} labels", options.labels.len());
    }
    text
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

fn encode_counts(counts: &BTreeMap<MessageId, AttemptCounts>) -> Vec<internal::DeliveryCount> {
    let encode = |(&MessageId(message_id), counts): (&MessageId, &AttemptCounts)| internal::DeliveryCount {
        message_id,
        deliveries: counts.deliveries,
        nacks: counts.nacks,
        delay_ms: counts.delay.map_or(0, |delay| delay.length_ms),
        delay_ends_at_ms: counts.delay.map_or(0, |delay| delay.ends_at_ms),
    };
    counts.iter().map(encode).collect()
}

/// Encodes the complete state of a subscription.
pub(crate) fn encode_full(subscription: &Subscription) -> internal::StoredSubscription {
    let range = |range: Range<u64>| internal::Range { from: range.start, to: range.end };
    let acknowledged = subscription.acknowledged.iter().map(range).collect();
    let delivery_counts = encode_counts(&subscription.counts);
    let dead_letter_keys = from_dead_letter_keys(&subscription.dead_letter_keys);
    internal::StoredSubscription {
        delivery_counts,
        dead_letter_keys,
        ..with_acknowledged(subscription, acknowledged)
    }
}

/// Encodes a subscription for a listing: acknowledged IDs only up to the position, and no delivery counts or
/// deduplication keys.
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
    let owner = subscription.options.dead_letter.as_ref().and_then(|policy| policy.owner.clone());
    let summary = subscription.ack_summary();
    internal::StoredSubscription {
        topic_id: subscription.topic_id.0,
        topic: subscription.topic.as_str().to_owned(),
        consumer: subscription.consumer.as_str().to_owned(),
        instance: subscription.instance,
        options: Some(encode_options(&subscription.options)),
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
        dead_letter_owner: owner.map(String::from).unwrap_or_default(),
        ack_summary: Some(internal::AckSummary {
            end: summary.end.0,
            unacknowledged: summary.unacknowledged,
        }),
    }
}

pub(crate) fn to_dispatcher(dispatcher: &DispatcherNode) -> internal::Dispatcher {
    internal::Dispatcher {
        node: dispatcher.node.0,
        datacenter: dispatcher.datacenter.clone(),
        address: dispatcher.address.clone(),
    }
}

fn encode_options(options: &Options) -> v1::SubscriptionOptions {
    let at = match options.start {
        Start::Latest => v1::start_position::At::Latest(v1::Latest {}),
        Start::Earliest => v1::start_position::At::Earliest(v1::Earliest {}),
        Start::Id(id) => v1::start_position::At::MessageId(id.0),
        Start::Time(ms) => v1::start_position::At::Time(timestamp::from_ms(ms)),
    };
    let duration = |ms: u32| prost_types::Duration::try_from(Duration::from_millis(ms.into())).ok();
    let ack_mode = match options.ack_mode {
        AckMode::OnNextPop => v1::AckMode::OnNextPop,
        AckMode::Explicit => v1::AckMode::Explicit,
        AckMode::Immediate => v1::AckMode::Immediate,
    };
    let key_delivery = match options.key_delivery {
        KeyDelivery::InOrder => v1::KeyDelivery::InOrder,
        KeyDelivery::OneAtATime => v1::KeyDelivery::OneAtATime,
        KeyDelivery::Unordered => v1::KeyDelivery::Unordered,
    };
    let Retry { min_ms, max_ms } = options.retry;
    let dead_letter = options.dead_letter.as_ref();
    v1::SubscriptionOptions {
        start: Some(v1::StartPosition { at: Some(at) }),
        ack_deadline: duration(options.ack_deadline_ms),
        ack_mode: ack_mode.into(),
        retry: (options.retry != Retry::default())
            .then(|| v1::RetryPolicy { min: duration(min_ms), max: duration(max_ms) }),
        dead_letter: dead_letter.map(|to| v1::DeadLetterPolicy {
            topic: to.topic.as_str().to_owned(),
            attempts: to.attempts_max,
            ttl_expired: to.ttl_expired,
        }),
        processing_time_max: duration(options.processing_time_max_ms),
        delete_after_idle: options
            .delete_after_idle_ms
            .and_then(|ms| Duration::from_millis(ms).try_into().ok()),
        filter: options.filter.clone(),
        key_delivery: key_delivery.into(),
        labels: options.labels.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_round_trip() {
        let defaults = options(None, "").unwrap();
        assert_eq!(options(Some(encode_options(&defaults)), ""), Ok(defaults));
        let retry = Retry { min_ms: 100, max_ms: 60_000 };
        let topic = TopicName::new("dead").unwrap();
        for ack_mode in [AckMode::OnNextPop, AckMode::Explicit, AckMode::Immediate] {
            for start in [Start::Id(MessageId(7)), Start::Time(1_800_000_000_250)] {
                let dead_letter = Some(DeadLetter {
                    topic: topic.clone(),
                    attempts_max: 5,
                    owner: "alice".parse().ok(),
                    ttl_expired: true,
                });
                let filter = "attributes:a".to_owned();
                let all = Options {
                    start,
                    ack_mode,
                    ack_deadline_ms: 1_000,
                    retry,
                    dead_letter,
                    processing_time_max_ms: 5_000,
                    delete_after_idle_ms: Some(1 << 34),
                    filter,
                    key_delivery: KeyDelivery::OneAtATime,
                    labels: [("team".to_owned(), "billing".to_owned())].into(),
                };
                assert_eq!(options(Some(encode_options(&all)), "alice"), Ok(all));
            }
        }
    }

    #[test]
    fn out_of_range_values_are_malformed() {
        let deadline = |seconds| v1::SubscriptionOptions {
            start: None,
            ack_deadline: Some(prost_types::Duration { seconds, nanos: 0 }),
            ..v1::SubscriptionOptions::default()
        };
        for seconds in [-1, 0, 601] {
            assert!(options(Some(deadline(seconds)), "").is_err(), "{seconds}");
        }
        let retry = |min, max| v1::RetryPolicy {
            min: Some(prost_types::Duration { seconds: min, nanos: 0 }),
            max: Some(prost_types::Duration { seconds: max, nanos: 0 }),
        };
        for (min, max) in [(2, 1), (1, 3_601), (-1, 1)] {
            let retry = Some(retry(min, max));
            assert!(
                options(Some(v1::SubscriptionOptions { retry, ..Default::default() }), "").is_err(),
                "{min}"
            );
        }
        for attempts in [0, 1_001] {
            let dead_letter =
                Some(v1::DeadLetterPolicy { topic: "dead".to_owned(), attempts, ttl_expired: false });
            assert!(
                options(Some(v1::SubscriptionOptions { dead_letter, ..Default::default() }), "").is_err()
            );
        }
        assert!(ranges(&[internal::Range { from: 3, to: 3 }]).is_err());
        assert!(dispatcher(None).is_err());
    }
}
