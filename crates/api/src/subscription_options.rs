//! The defaults, limits and descriptions of the subscription options.
//!
//! [`SubscriptionOptions`] is the only type that lists the options. Position groups and backups store its encoding, and
//! update masks are applied by reflection. CONTRIBUTING.md has the steps that add an option.

mod stored;

use std::ops::RangeInclusive;
use std::time::Duration;

use prost::Message as _;
use tonic::Status;
use trunkline_types::TopicName;
use trunkline_types::access::Grantee;
use trunkline_types::limits::{
    ACK_DEADLINE_DEFAULT, ACK_DEADLINE_MAX, ACK_DEADLINE_MIN, FILTER_BYTES_MAX, PROCESSING_TIME_DEFAULT,
    RETRY_DELAY_MAX, SUBSCRIPTION_OPTIONS_BYTES_MAX,
};

pub use stored::StoredOptions;

use crate::check;
use crate::check::LABELS_MAX;
use crate::convert::{duration, timestamp};
use crate::status::invalid;
use crate::v1::start_position::At;
use crate::v1::{
    AckMode, DeadLetterPolicy, KeyDelivery, Latest, RetryPolicy, StartPosition, SubscriptionOptions, Webhook,
};

/// Maximum total size of the labels of a subscription.
const SUBSCRIPTION_LABELS_BYTES_MAX: usize = 2 << 10;
/// The highest configurable time for which a client can keep one delivery by extending its ack deadline.
const PROCESSING_TIME_MAX: Duration = Duration::from_secs(7 * 86_400);
/// The shortest configurable time after which an idle subscription is deleted.
const DELETE_AFTER_IDLE_MIN: Duration = Duration::from_secs(1);
/// The longest configurable time after which an idle subscription is deleted.
const DELETE_AFTER_IDLE_MAX: Duration = Duration::from_secs(365 * 86_400);
/// The default number of attempts before a message is moved to a dead letter topic.
const DEAD_LETTER_ATTEMPTS_DEFAULT: u32 = 5;
/// The highest configurable number of attempts before a message is moved to a dead letter topic.
const DEAD_LETTER_ATTEMPTS_MAX: u32 = 1_000;
/// Maximum number of principals and identity groups of a subscription.
const PRINCIPALS_MAX: usize = 32;
/// The options that an update may state only with their current values.
pub const IMMUTABLE: &[&str] = &["start", "key_delivery"];

/// The start of the year 10000, in milliseconds since the Unix epoch. Later timestamps have no JSON form, and the
/// protobuf libraries of clients cannot convert them.
const TIMESTAMP_END_MS: u64 = 253_402_300_800_000;

impl SubscriptionOptions {
    /// Validates the options, and returns them in the form in which equivalent options are equal: with their defaults,
    /// and with times in whole milliseconds. Does not check the syntax of the filter.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` with the field and the limit.
    pub fn normalize(self) -> Result<Self, Status> {
        let start = self.start.unwrap_or_default().normalize("options.start")?;
        let ack_deadline = self.ack_deadline.map_or(Ok(ACK_DEADLINE_DEFAULT), |time| {
            within("options.ack_deadline", time, ACK_DEADLINE_MIN..=ACK_DEADLINE_MAX)
        })?;
        let ack_mode = match AckMode::try_from(self.ack_mode) {
            Ok(AckMode::Unspecified) => AckMode::OnNextPop,
            Ok(mode) => mode,
            Err(_) => return Err(invalid("options.ack_mode", "is not a known ack mode")),
        };
        if ack_mode == AckMode::Immediate && self.dead_letter.is_some() {
            return Err(invalid("options.dead_letter", "has no meaning in IMMEDIATE, which delivers once"));
        }
        if ack_mode == AckMode::Immediate && self.webhook.is_some() {
            return Err(invalid("options.webhook", "needs acknowledgements, which IMMEDIATE does not have"));
        }
        let key_delivery = match KeyDelivery::try_from(self.key_delivery) {
            Ok(KeyDelivery::Unspecified) => KeyDelivery::InOrder,
            Ok(key_delivery) => key_delivery,
            Err(_) => return Err(invalid("options.key_delivery", "is not a known value")),
        };
        check::pairs(
            || "options.labels".to_owned(),
            &self.labels,
            LABELS_MAX,
            SUBSCRIPTION_LABELS_BYTES_MAX,
        )?;
        if self.filter.len() > FILTER_BYTES_MAX {
            let problem =
                format!("is {} bytes long, at most {FILTER_BYTES_MAX} are allowed", self.filter.len());
            return Err(invalid("options.filter", problem));
        }
        let idle =
            |time| within("options.delete_after_idle", time, DELETE_AFTER_IDLE_MIN..=DELETE_AFTER_IDLE_MAX);
        let options = Self {
            start: Some(StartPosition { at: start.or(Some(At::Latest(Latest {}))) }),
            ack_deadline: whole_ms(ack_deadline),
            ack_mode: ack_mode.into(),
            retry: self.retry.map(retry).transpose()?.flatten(),
            dead_letter: self.dead_letter.map(dead_letter).transpose()?,
            processing_time_max: whole_ms(processing_time_max(self.processing_time_max, ack_deadline)?),
            delete_after_idle: self.delete_after_idle.map(idle).transpose()?.and_then(whole_ms),
            filter: self.filter,
            key_delivery: key_delivery.into(),
            labels: self.labels,
            webhook: self.webhook.map(Webhook::normalize).transpose()?,
            principals: principals(self.principals)?,
        };
        if options.encoded_len() > SUBSCRIPTION_OPTIONS_BYTES_MAX {
            let problem = format!(
                "take {} bytes together, at most {SUBSCRIPTION_OPTIONS_BYTES_MAX} are allowed; shorten the labels, the \
                 principals or the webhook's URL",
                options.encoded_len()
            );
            return Err(invalid("options", problem));
        }
        Ok(options)
    }

    /// Returns the name and the value of each option, such as `("retry", "1s..5m")`, for the CLI and
    /// errors. `format` formats the durations.
    ///
    /// Omits the start, the labels, and the defaults of all options except the ack deadline and the ack mode.
    pub fn describe(&self, format: impl Fn(Duration) -> String) -> Vec<(&'static str, String)> {
        // The pattern names every field, so that a new option does not compile without a description.
        let Self {
            start: _,
            ack_deadline,
            ack_mode: _,
            retry,
            dead_letter,
            filter,
            processing_time_max,
            delete_after_idle,
            key_delivery: _,
            labels: _,
            webhook,
            principals,
        } = self;
        let time =
            |time: Option<prost_types::Duration>| format(time.and_then(duration::to_std).unwrap_or_default());
        let ack_mode = match self.ack_mode() {
            AckMode::Unspecified | AckMode::OnNextPop => "on-next-pop",
            AckMode::Explicit => "explicit",
            AckMode::Immediate => "immediate",
        };
        let dead_letters = |DeadLetterPolicy { topic, attempts, ttl_expired, discard }: &DeadLetterPolicy| {
            let to = if *discard { "discarded".to_owned() } else { format!("to {topic}") };
            format!("{to} after {attempts} attempts{}", if *ttl_expired { " or the TTL" } else { "" })
        };
        let processing_time_max =
            processing_time_max.filter(|&max| Some(max) != whole_ms(PROCESSING_TIME_DEFAULT));
        let keys = match self.key_delivery() {
            KeyDelivery::Unspecified | KeyDelivery::InOrder => None,
            KeyDelivery::OneAtATime => Some("one-at-a-time"),
            KeyDelivery::Unordered => Some("unordered"),
        };
        let all = [
            ("ack deadline", ack_deadline.map(|deadline| time(Some(deadline)))),
            ("ack mode", Some(ack_mode.to_owned())),
            ("retry", retry.map(|retry| format!("{}..{}", time(retry.min), time(retry.max)))),
            ("dead letters", dead_letter.as_ref().map(dead_letters)),
            ("filter", (!filter.is_empty()).then(|| filter.clone())),
            ("processing time", processing_time_max.map(|max| format!("at most {}", time(Some(max))))),
            ("deleted", delete_after_idle.map(|idle| format!("after {} without use", time(Some(idle))))),
            ("keys", keys.map(str::to_owned)),
            ("webhook", webhook.as_ref().map(Webhook::describe)),
            ("only for", (!principals.is_empty()).then(|| principals.join(" and "))),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }

    /// Returns [`Self::describe`] as one line, such as "ack deadline 30s, ack mode explicit".
    pub fn summary(&self, format: impl Fn(Duration) -> String) -> String {
        Vec::from_iter(self.describe(format).iter().map(|(name, value)| format!("{name} {value}"))).join(", ")
    }

    /// Returns the time without use after which the subscription is deleted, or `None` if it is kept. A subscription with a
    /// webhook is always in use.
    pub fn idle_limit(&self) -> Option<Duration> {
        duration::to_std(self.delete_after_idle.filter(|_| self.webhook.is_none())?)
    }

    /// Returns the dead-letter topic, if the options have a dead-letter policy with a valid topic name.
    pub fn dead_letter_topic(&self) -> Option<TopicName> {
        TopicName::new(self.dead_letter.as_ref()?.topic.clone()).ok()
    }
}

impl StartPosition {
    /// Validates the position, and returns it if it is set. A time is truncated to milliseconds, the resolution of commit
    /// times. `field` names the position in errors.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` for message ID 0 or an invalid time.
    pub fn normalize(self, field: &str) -> Result<Option<At>, Status> {
        match self.at {
            Some(At::MessageId(0)) => Err(invalid(format!("{field}.message_id"), "must be at least 1")),
            Some(At::Time(time)) => match timestamp::to_ms(&time) {
                Some(ms) if ms < TIMESTAMP_END_MS => Ok(Some(At::Time(timestamp::from_ms(ms)))),
                _ => Err(invalid(format!("{field}.time"), timestamp::INVALID)),
            },
            at => Ok(at),
        }
    }
}

fn processing_time_max(
    time: Option<prost_types::Duration>,
    ack_deadline: Duration,
) -> Result<Duration, Status> {
    const FIELD: &str = "options.processing_time_max";
    let time = time.map_or(Ok(PROCESSING_TIME_DEFAULT), |time| checked(FIELD, time))?;
    if !(ack_deadline..=PROCESSING_TIME_MAX).contains(&time) {
        let [time, min, max] = [time, ack_deadline, PROCESSING_TIME_MAX].map(duration::format);
        let problem = format!("is {time}, but must be at least the ack deadline of {min} and at most {max}");
        return Err(invalid(FIELD, problem));
    }
    Ok(time)
}

/// Returns the names in order, and each once.
fn principals(mut names: Vec<String>) -> Result<Vec<String>, Status> {
    const FIELD: &str = "options.principals";
    if names.len() > PRINCIPALS_MAX {
        let problem = format!(
            "has {} entries, at most {PRINCIPALS_MAX} are allowed; use an identity group",
            names.len()
        );
        return Err(invalid(FIELD, problem));
    }
    for (index, name) in names.iter().enumerate() {
        Grantee::new(name.as_str())
            .map_err(|problem| invalid(format!("{FIELD}[{index}]"), problem.to_string()))?;
    }
    names.sort();
    names.dedup();
    Ok(names)
}

/// Normalizes a retry policy. Returns `None` if it has no delay.
fn retry(policy: RetryPolicy) -> Result<Option<RetryPolicy>, Status> {
    let min = checked("options.retry.min", policy.min.unwrap_or_default())?;
    let max = policy.max.map_or(Ok(min), |max| checked("options.retry.max", max))?;
    if max > RETRY_DELAY_MAX {
        return Err(invalid(
            "options.retry.max",
            format!("must be at most {}", duration::format(RETRY_DELAY_MAX)),
        ));
    }
    if min > max {
        return Err(invalid("options.retry.min", "must be at most options.retry.max"));
    }
    Ok((max.as_millis() > 0).then(|| RetryPolicy { min: whole_ms(min), max: whole_ms(max) }))
}

fn dead_letter(policy: DeadLetterPolicy) -> Result<DeadLetterPolicy, Status> {
    const FIELD: &str = "options.dead_letter.topic";
    if !policy.discard {
        TopicName::new(policy.topic.as_str()).map_err(|problem| invalid(FIELD, problem.to_string()))?;
        check::new_topic_name(&policy.topic)
            .map_err(|_| invalid(FIELD, "is an internal topic of Kafka; use another name"))?;
    } else if !policy.topic.is_empty() {
        return Err(invalid(FIELD, "must be empty while options.dead_letter.discard is set"));
    }
    let attempts = if policy.attempts == 0 { DEAD_LETTER_ATTEMPTS_DEFAULT } else { policy.attempts };
    if attempts > DEAD_LETTER_ATTEMPTS_MAX {
        let problem = format!("is {attempts}, at most {DEAD_LETTER_ATTEMPTS_MAX} are allowed");
        return Err(invalid("options.dead_letter.attempts", problem));
    }
    Ok(DeadLetterPolicy { attempts, ..policy })
}

fn checked(field: &str, time: prost_types::Duration) -> Result<Duration, Status> {
    duration::checked(time).map_err(|problem| invalid(field, problem))
}

fn within(
    field: &str,
    time: prost_types::Duration,
    allowed: RangeInclusive<Duration>,
) -> Result<Duration, Status> {
    duration::within(time, allowed).map_err(|problem| invalid(field, problem))
}

fn whole_ms(time: Duration) -> Option<prost_types::Duration> {
    Duration::new(time.as_secs(), time.subsec_millis() * 1_000_000).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(seconds: i64, nanos: i32) -> Option<prost_types::Duration> {
        Some(prost_types::Duration { seconds, nanos })
    }

    fn dead_letters(attempts: u32) -> Option<DeadLetterPolicy> {
        Some(DeadLetterPolicy { topic: "dead".to_owned(), attempts, ttl_expired: true, discard: false })
    }

    /// A repeated Subscribe compares encodings. It would fail for every stored subscription if a new option changed this
    /// one, so a new option must stay unset while it has its default.
    #[test]
    fn encoding_of_the_defaults_is_stable() {
        let encoded = SubscriptionOptions::default().normalize().unwrap().encode_to_vec();
        assert_eq!(encoded, [10, 2, 10, 0, 18, 2, 8, 30, 24, 1, 90, 3, 8, 144, 28, 104, 1]);
    }

    #[test]
    fn options_are_normalized_and_described() {
        let requested = SubscriptionOptions {
            ack_mode: AckMode::Explicit.into(),
            retry: Some(RetryPolicy { min: time(2, 7), max: None }),
            dead_letter: dead_letters(0),
            filter: "attributes:a".to_owned(),
            processing_time_max: time(7_200, 0),
            delete_after_idle: time(5, 500_000_001),
            key_delivery: KeyDelivery::OneAtATime.into(),
            ..Default::default()
        };
        let normalized = requested.normalize().unwrap();
        assert_eq!(
            normalized.summary(duration::format),
            "ack deadline 30 s, ack mode explicit, retry 2 s..2 s, dead letters to dead after 5 attempts or the TTL, \
             filter attributes:a, processing time at most 2 h, deleted after 5.5 s without use, keys one-at-a-time"
        );
        assert_eq!(normalized.clone().normalize().unwrap(), normalized);
    }

    #[test]
    fn start_time_must_have_a_json_form() {
        let start = |ms| StartPosition { at: Some(At::Time(timestamp::from_ms(ms))) }.normalize("start");
        assert!(start(TIMESTAMP_END_MS - 1).is_ok());
        assert!(start(TIMESTAMP_END_MS).unwrap_err().message().starts_with("start.time "));
    }

    #[test]
    fn errors_name_field_and_limit() {
        type Change = fn(&mut SubscriptionOptions);
        let cases: [(Change, &str); 12] = [
            (
                |o| o.start = Some(StartPosition { at: Some(At::MessageId(0)) }),
                "start.message_id must be at least 1",
            ),
            (|o| o.ack_deadline = time(0, 0), "ack_deadline must be 1 s to 600 s"),
            (|o| o.ack_deadline = time(601, 0), "ack_deadline must be 1 s to 600 s"),
            (
                |o| o.ack_deadline = time(1, 1_000_000_000),
                "ack_deadline must have nanos of at most 999999999",
            ),
            (|o| o.ack_mode = 9, "ack_mode is not a known ack mode"),
            (
                |o| o.retry = Some(RetryPolicy { min: time(3_601, 0), max: None }),
                "retry.max must be at most 1 h",
            ),
            (
                |o| o.retry = Some(RetryPolicy { min: time(2, 0), max: time(1, 0) }),
                "retry.min must be at most options.retry.max",
            ),
            (
                |o| {
                    o.dead_letter = dead_letters(1).map(|policy| DeadLetterPolicy { discard: true, ..policy })
                },
                "dead_letter.topic must be empty while options.dead_letter.discard is set",
            ),
            (
                |o| o.dead_letter = dead_letters(1_001),
                "dead_letter.attempts is 1001, at most 1000 are allowed",
            ),
            (
                |o| (o.ack_mode, o.dead_letter) = (AckMode::Immediate.into(), dead_letters(1)),
                "dead_letter has no meaning in IMMEDIATE, which delivers once",
            ),
            (|o| o.filter = "a".repeat(257), "filter is 257 bytes long, at most 256 are allowed"),
            (|o| o.delete_after_idle = time(0, 0), "delete_after_idle must be 1 s to 365 days"),
        ];
        for (change, expected) in cases {
            let mut options = SubscriptionOptions::default();
            change(&mut options);
            assert_eq!(options.normalize().unwrap_err().message(), format!("options.{expected}"));
        }
    }
}
