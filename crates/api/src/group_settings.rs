//! The settings of a consumer group (`Membership.settings`). The names and ranges are those of Kafka 4.4's group configs.

use std::collections::BTreeMap;
use std::time::Duration;

use tonic::Status;
use trunkline_types::TopicName;

use self::Values::{Choice, OffsetReset, Range, Topic};
use crate::status::invalid;
use crate::v1::GroupType;

/// The topic to which a share group moves its failed records. They are given up if it is empty.
pub const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
/// The point at which a share group starts in a topic.
pub const OFFSET_RESET: &str = "share.auto.offset.reset";
/// The number of deliveries after which a share group's record has failed.
pub const DELIVERY_LIMIT: &str = "share.delivery.count.limit";
/// The ack deadline of a share group, in milliseconds.
pub const LOCK_DURATION: &str = "share.record.lock.duration.ms";

const COPY_RECORD: &str = "errors.deadletterqueue.copy.record.enable";
const ISOLATION_LEVEL: &str = "share.isolation.level";
const RECORD_LOCKS: &str = "share.partition.max.record.locks";

/// The name, the valid values and the default of each setting, sorted by name.
pub const ALL: [(&str, Values, &str); 14] = [
    ("consumer.assignment.interval.ms", Range(0, 15_000), "0"),
    ("consumer.heartbeat.interval.ms", Range(5_000, 15_000), "5000"),
    ("consumer.session.timeout.ms", Range(45_000, 60_000), "45000"),
    (COPY_RECORD, Choice(&["true", "false"]), "true"),
    (DEAD_LETTER_TOPIC, Topic, ""),
    ("share.assignment.interval.ms", Range(0, 15_000), "0"),
    (OFFSET_RESET, OffsetReset, "latest"),
    (DELIVERY_LIMIT, Range(2, 10), "5"),
    ("share.heartbeat.interval.ms", Range(5_000, 15_000), "5000"),
    (ISOLATION_LEVEL, Choice(&["read_committed", "read_uncommitted"]), "read_committed"),
    (RECORD_LOCKS, Range(100, 4_000), "2000"),
    (LOCK_DURATION, Range(15_000, 60_000), "30000"),
    ("share.renew.acknowledge.enable", Choice(&["true"]), "true"),
    ("share.session.timeout.ms", Range(45_000, 60_000), "45000"),
];

/// The values that a setting can have.
#[derive(Clone, Copy, Debug)]
pub enum Values {
    /// An integer from the first number to the second.
    Range(i32, i32),
    /// One of these words.
    Choice(&'static [&'static str]),
    /// The name of a topic.
    Topic,
    /// `latest`, `earliest`, or `by_duration:` with an ISO 8601 duration.
    OffsetReset,
}

/// Checks the settings of an update. An empty value restores the default.
///
/// # Errors
/// `INVALID_ARGUMENT`, with the setting and its valid values.
pub fn check(settings: &BTreeMap<String, String>) -> Result<(), Status> {
    for (name, value) in settings {
        let Some((_, values, _)) = ALL.iter().find(|(known, ..)| known == name) else {
            return Err(invalid("settings", format!("has {name:.100}, which is not a setting of a group")));
        };
        let (is_valid, expected) = match *values {
            Range(min, max) => (
                value.parse().is_ok_and(|number| (min..=max).contains(&number)),
                format!("from {min} to {max}"),
            ),
            Choice(words) => (words.contains(&value.as_str()), words.join(" or ")),
            Topic => (
                TopicName::new(value.as_str()).is_ok() && crate::check::new_topic_name(value).is_ok(),
                "the name of a topic".to_owned(),
            ),
            OffsetReset => (
                value == "latest" || value == "earliest" || reset_age(value).is_some(),
                "latest, earliest, or a duration such as by_duration:PT2H".to_owned(),
            ),
        };
        if !value.is_empty() && (!is_valid || value.len() > VALUE_BYTES_MAX) {
            return Err(invalid(
                format!("settings.{name}"),
                format!("is {value:.100}, but must be {expected}"),
            ));
        }
    }
    Ok(())
}

/// Like [`check`], and also rejects the values that Trunkline cannot honor. A group that is restored can still have them.
///
/// # Errors
/// `INVALID_ARGUMENT`, with the setting and the reason.
pub fn check_change(settings: &BTreeMap<String, String>) -> Result<(), Status> {
    check(settings)?;
    for (name, value) in settings.iter().filter(|(_, value)| !value.is_empty()) {
        if let Some(reason) = why_not_honored(name, value) {
            return Err(invalid(format!("settings.{name}"), format!("cannot be {value}, because {reason}")));
        }
    }
    Ok(())
}

/// Returns the reason why a valid `value` would have no effect, if there is one.
pub fn why_not_honored(name: &str, value: &str) -> Option<&'static str> {
    match (name, value) {
        (COPY_RECORD, "false") => Some("a dead letter always has the record's key and value"),
        (ISOLATION_LEVEL, "read_uncommitted") => Some("a share group receives only committed records"),
        (RECORD_LOCKS, _) => Some("locks are limited per topic, and not per partition"),
        _ => None,
    }
}

const VALUE_BYTES_MAX: usize = 255;

/// The valid settings of one consumer group.
#[derive(Clone, Copy, Debug)]
pub struct GroupSettings<'a>(pub &'a BTreeMap<String, String>);

impl<'a> GroupSettings<'a> {
    /// Returns the value of the setting `name`, or its default.
    pub fn value(self, name: &str) -> &'a str {
        let own = self.0.get(name).map(String::as_str).filter(|value| !value.is_empty());
        own.or_else(|| ALL.iter().find(|(known, ..)| *known == name).map(|(.., default)| *default))
            .unwrap_or_default()
    }

    /// Like [`Self::value`], for an integer.
    pub fn number(self, name: &str) -> u32 {
        self.value(name).parse().unwrap_or(0)
    }

    /// Returns the session timeout and the heartbeat interval of the members to which the server assigns, in milliseconds.
    pub fn timers_ms(self, group_type: GroupType) -> [u32; 2] {
        ["session.timeout.ms", "heartbeat.interval.ms"]
            .map(|name| self.number(&format!("{}.{name}", group_type.label())))
    }
}

/// Parses a value such as `by_duration:P1DT2H3M4.5S` (KIP-1106), in which each part is optional.
pub(crate) fn reset_age(value: &str) -> Option<Duration> {
    let text = value.strip_prefix("by_duration:")?.to_ascii_uppercase();
    let mut rest = text.strip_prefix('P').filter(|rest| rest.ends_with(['D', 'H', 'M', 'S']))?;
    let mut seconds = 0.0;
    for (unit, factor) in [('D', 86_400.0), ('T', 0.0), ('H', 3_600.0), ('M', 60.0), ('S', 1.0)] {
        match rest.split_once(unit) {
            Some(("", after)) if unit == 'T' => rest = after,
            // Before the T, an M would mean months.
            _ if unit == 'T' && !rest.is_empty() => return None,
            Some((number, after)) => {
                (seconds, rest) = (seconds + number.parse::<f64>().ok()? * factor, after)
            }
            None => {}
        }
    }
    Duration::try_from_secs_f64(seconds).ok().filter(|_| rest.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_checked() {
        let check_one = |name: &str, value: &str| check(&[(name.to_owned(), value.to_owned())].into());
        assert!(ALL.iter().all(|(name, _, default)| check_one(name, default).is_ok()));
        for (name, value, problem) in [
            (DELIVERY_LIMIT, "1", "must be from 2 to 10"),
            (DEAD_LETTER_TOPIC, "a b", "must be the name of a topic"),
            (DEAD_LETTER_TOPIC, "__consumer_offsets", "must be the name of a topic"),
            (OFFSET_RESET, "none", "must be latest, earliest"),
            ("retention.ms", "", "not a setting"),
        ] {
            assert!(check_one(name, value).unwrap_err().message().contains(problem), "{name}");
        }
    }

    #[test]
    fn value_without_effect_can_be_restored_and_deleted_but_not_set() {
        for (name, value) in
            [(COPY_RECORD, "false"), (ISOLATION_LEVEL, "read_uncommitted"), (RECORD_LOCKS, "100")]
        {
            let [set, deleted] =
                [value, ""].map(|value| BTreeMap::from([(name.to_owned(), value.to_owned())]));
            assert!(check(&set).is_ok() && check_change(&deleted).is_ok(), "{name}");
            assert!(check_change(&set).unwrap_err().message().contains("because"), "{name}");
        }
    }

    #[test]
    fn durations_have_no_months() {
        for (text, ms) in [
            ("P1DT2H3M4.5S", Some(93_784_500)),
            ("pt5m", Some(300_000)),
            ("P2D", Some(172_800_000)),
            ("P5M", None),
            ("PT-1H", None),
            ("PT", None),
            ("PT1S1H", None),
        ] {
            assert_eq!(reset_age(&format!("by_duration:{text}")).map(|age| age.as_millis()), ms, "{text}");
        }
    }
}
