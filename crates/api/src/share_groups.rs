//! The subscriptions of a share group (KIP-932). It has one for each topic, and they hold all its delivery state.

use std::time::Duration;

use tonic::Status;
use trunkline_types::ConsumerName;

use crate::convert::timestamp;
use crate::group_settings::{
    DEAD_LETTER_TOPIC, DELIVERY_LIMIT, GroupSettings, LOCK_DURATION, OFFSET_RESET, reset_age,
};
use crate::status::invalid;
use crate::v1::start_position::At;
use crate::v1::{
    AckMode, DeadLetterPolicy, Earliest, KeyDelivery, ListSubscriptionsRequest, ListSubscriptionsResponse,
    StartPosition, Subscription, SubscriptionOptions,
};

/// The error text of the nack for a record that a member has rejected.
pub const REJECTED: &str = "a member of the share group has rejected the record";

const PREFIX: &str = "share.";
/// Precedes a name in hexadecimal, if that has characters which a consumer name cannot have.
const HEX_PREFIX: &str = "share-hex.";

/// Returns the consumer name of the subscriptions of the share group `group`.
///
/// # Errors
/// `INVALID_ARGUMENT` if `group` is empty or too long.
pub fn consumer_name(group: &str) -> Result<String, Status> {
    let hex = || String::from_iter(group.bytes().map(|byte| format!("{byte:02x}")));
    let name = ConsumerName::new(format!("{PREFIX}{group}"))
        .or_else(|_| ConsumerName::new(format!("{HEX_PREFIX}{}", hex())));
    name.ok().filter(|_| !group.is_empty()).map(String::from).ok_or_else(|| {
        invalid("consumer_group", "must have 1 to 122 bytes, or up to 249 letters, digits, '.', '_' and '-'")
    })
}

/// The reverse of [`consumer_name`].
pub fn group_name(consumer: &str) -> Option<String> {
    let Some(hex) = consumer.strip_prefix(HEX_PREFIX) else {
        return consumer.strip_prefix(PREFIX).map(str::to_owned);
    };
    let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
    String::from_utf8(bytes.collect::<Option<_>>()?).ok()
}

/// Returns the subscriptions that have the name `consumer`. `list` makes one `ListSubscriptions` call.
///
/// # Errors
/// The first error of `list`.
pub async fn subscriptions<F: Future<Output = Result<ListSubscriptionsResponse, Status>>>(
    consumer: String,
    list: impl Fn(ListSubscriptionsRequest) -> F,
) -> Result<Vec<Subscription>, Status> {
    let (mut all, mut request) = (Vec::new(), ListSubscriptionsRequest { consumer, ..Default::default() });
    loop {
        let page = list(request.clone()).await?;
        all.extend(page.subscriptions);
        if page.next_page_token.is_empty() {
            return Ok(all);
        }
        request.page_token = page.next_page_token;
    }
}

/// Returns the options of the subscription to `source` that a share group creates at `now_ms`, in milliseconds since the
/// Unix epoch.
pub fn options(settings: GroupSettings<'_>, source: &str, now_ms: u64) -> SubscriptionOptions {
    let reset = settings.value(OFFSET_RESET);
    // A record that fails in the dead-letter topic itself is already there.
    let topic = Some(settings.value(DEAD_LETTER_TOPIC)).filter(|topic| *topic != source).unwrap_or_default();
    let since = |age: Duration| now_ms.saturating_sub(age.as_millis().try_into().unwrap_or(u64::MAX));
    let at = match reset {
        "earliest" => Some(At::Earliest(Earliest {})),
        _ => reset_age(reset).map(|age| At::Time(timestamp::from_ms(since(age)))),
    };
    SubscriptionOptions {
        start: Some(StartPosition { at }),
        ack_mode: AckMode::Explicit.into(),
        ack_deadline: Duration::from_millis(settings.number(LOCK_DURATION).into()).try_into().ok(),
        key_delivery: KeyDelivery::Unordered.into(),
        dead_letter: Some(DeadLetterPolicy {
            topic: topic.to_owned(),
            attempts: settings.number(DELIVERY_LIMIT),
            ttl_expired: false,
            discard: topic.is_empty(),
        }),
        ..SubscriptionOptions::default()
    }
}

/// Returns the paths of the [`options`] that a change of the setting `name` updates in existing subscriptions.
pub fn updated_paths(name: &str) -> &'static [&'static str] {
    match name {
        LOCK_DURATION => &["ack_deadline"],
        DELIVERY_LIMIT => &["dead_letter.attempts"],
        DEAD_LETTER_TOPIC => &["dead_letter.topic", "dead_letter.discard"],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_letter_topic_has_no_dead_letters_of_its_own() {
        let settings = std::collections::BTreeMap::from([(DEAD_LETTER_TOPIC.to_owned(), "dead".to_owned())]);
        let policy = |source| options(GroupSettings(&settings), source, 0).dead_letter.unwrap();
        assert_eq!((policy("jobs").topic.as_str(), policy("jobs").discard), ("dead", false));
        assert_eq!((policy("dead").topic.as_str(), policy("dead").discard), ("", true));
    }

    #[test]
    fn consumer_name_identifies_the_group() {
        let (plain, other) = ("a".repeat(249), " ".repeat(122));
        for group in ["billing.v2", "a b/é", &plain, &other] {
            assert_eq!(group_name(&consumer_name(group).unwrap()).as_deref(), Some(group));
        }
        assert!([String::new(), plain + "a", other + " "].iter().all(|group| consumer_name(group).is_err()));
        assert_eq!(group_name("billing"), None);
    }
}
