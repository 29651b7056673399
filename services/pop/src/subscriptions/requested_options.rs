//! The options of a Subscribe request, and their comparison with those of an existing subscription.

use std::collections::BTreeMap;

use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage as _, Value};
use trunkline_api::convert::duration;
use trunkline_api::subscription_options::IMMUTABLE;
use trunkline_api::v1;
use trunkline_wire::internal::StoredSubscription;
use trunkline_wire::reflection::reflect;
use trunkline_wire::update_mask::{Options as _, is_policy};

use crate::error::{PopError, invalid};
use crate::shared::calls::validate;

/// An option, and one of its fields if the option is a policy such as `dead_letter`.
type Path = (FieldDescriptor, Option<FieldDescriptor>);

/// The validated options of a Subscribe request.
#[derive(Debug)]
pub(crate) struct RequestedOptions {
    /// The normalized options.
    all: v1::SubscriptionOptions,
    /// The options that the caller has stated, by name.
    stated: BTreeMap<String, Path>,
}

impl RequestedOptions {
    /// Validates the request. It states the options in `compare_mask`, or, without a mask, the options that are set.
    pub(crate) fn new(
        options: v1::SubscriptionOptions,
        compare_mask: Option<prost_types::FieldMask>,
    ) -> Result<Self, PopError> {
        let (given, all) = (reflect(&options), validate::options(Some(options))?);
        let listed: Vec<Path> = match compare_mask {
            Some(mask) => mask.paths.iter().map(|path| parse_path(path)).collect::<Result<_, _>>()?,
            None => given.fields().map(|(option, _)| (option, None)).collect(),
        };
        let mut stated = BTreeMap::new();
        for (option, field) in listed {
            let fields = field.map_or_else(|| set_fields(&given, &option), |field| vec![field]);
            if fields.is_empty() {
                stated.insert(option.name().to_owned(), (option.clone(), None));
            }
            for field in fields {
                stated.insert(format!("{}.{}", option.name(), field.name()), (option.clone(), Some(field)));
            }
        }
        Ok(Self { all, stated })
    }

    /// Returns the options of a new subscription.
    pub(crate) fn all(&self) -> &v1::SubscriptionOptions {
        &self.all
    }

    /// Returns whether the caller has stated `path`, such as `webhook.url`.
    pub(crate) fn states(&self, path: &str) -> bool {
        self.stated.contains_key(path)
    }

    /// Fails with the first stated option that has another value in `existing`.
    pub(crate) fn compare(&self, existing: &StoredSubscription) -> Result<(), PopError> {
        let mut current = existing.options.as_deref().cloned().unwrap_or_default();
        if !self.all.labels.is_empty() {
            current.labels.retain(|name, _| self.all.labels.contains_key(name));
        }
        for (name, path) in &self.stated {
            let lacks_policy = is_policy(&path.0) && !reflect(&current).has_field(&path.0);
            let name = if lacks_policy { path.0.name() } else { name.as_str() };
            let [current, requested] = [&current, &self.all].map(|options| describe_path(options, path));
            if current == requested {
                continue;
            }
            let StoredSubscription { topic, consumer, .. } = existing;
            let remedy = match name {
                "start" => format!("and move it with `trunkline seek {topic} {consumer}` if necessary"),
                name if IMMUTABLE.contains(&name) => "or use another consumer name".to_owned(),
                _ => format!("or change it with `trunkline subscriptions update {topic} {consumer}`"),
            };
            let difference = match name {
                _ if lacks_policy => "is not set, but the request sets it".to_owned(),
                // A URL can contain a secret, and errors are audited.
                "webhook" | "webhook.url" | "webhook.audience" => {
                    "differs from that of the request".to_owned()
                }
                _ => format!("is {current}, but the request has {requested}"),
            };
            return Err(PopError::OptionsDiffer(format!(
                "consumer {consumer} is already subscribed to topic {topic}, and its option {name} {difference}. Omit \
                 the option to use the subscription as it is, {remedy}"
            )));
        }
        Ok(())
    }
}

/// Returns the fields that are set in the policy `option`. Returns none for other options.
fn set_fields(options: &DynamicMessage, option: &FieldDescriptor) -> Vec<FieldDescriptor> {
    match &*options.get_field(option) {
        Value::Message(policy) if is_policy(option) => policy.fields().map(|(field, _)| field).collect(),
        _ => Vec::new(),
    }
}

/// Parses a path of the mask.
fn parse_path(path: &str) -> Result<Path, PopError> {
    let parse = || -> Option<Path> {
        let Some((option, field)) = path.split_once('.') else {
            return Some((v1::SubscriptionOptions::schema().get_field_by_name(path)?, None));
        };
        let option = v1::SubscriptionOptions::schema().get_field_by_name(option).filter(is_policy)?;
        let field = option.kind().as_message()?.get_field_by_name(field)?;
        Some((option, Some(field)))
    };
    let shown = &path[..path.floor_char_boundary(100)];
    parse().ok_or_else(|| {
        invalid("compare_mask", format!("names {shown:?}, which is not a subscription option"))
    })
}

/// Returns the value at `path` as a text. Different values have different texts.
fn describe_path(options: &v1::SubscriptionOptions, (option, field): &Path) -> String {
    if option.name() == "labels" {
        return format!("{:?}", options.labels);
    }
    let message = reflect(options);
    match (field, &*message.get_field(option)) {
        (Some(field), Value::Message(policy)) => describe(policy, field),
        _ => describe(&message, option),
    }
}

fn describe(message: &DynamicMessage, field: &FieldDescriptor) -> String {
    match &*message.get_field(field) {
        Value::Message(_) if !message.has_field(field) => "none".to_owned(),
        Value::Message(inner) => describe_message(inner),
        Value::EnumNumber(number) => {
            let known = field.kind().as_enum().and_then(|kind| kind.get_value(*number));
            known.map_or_else(|| number.to_string(), |value| value.name().to_owned())
        }
        Value::String(text) => format!("{text:?}"),
        Value::Bool(flag) => flag.to_string(),
        Value::U32(number) => number.to_string(),
        Value::U64(number) => number.to_string(),
        other => format!("{other:?}"),
    }
}

fn describe_message(message: &DynamicMessage) -> String {
    let text = match message.descriptor().full_name() {
        "google.protobuf.Duration" => message
            .transcode_to::<prost_types::Duration>()
            .ok()
            .and_then(duration::to_std)
            .map(duration::format),
        "google.protobuf.Timestamp" => {
            message.transcode_to::<prost_types::Timestamp>().ok().map(|time| time.to_string())
        }
        _ => None,
    };
    text.unwrap_or_else(|| {
        let fields =
            message.fields().map(|(field, _)| format!("{} {}", field.name(), describe(message, &field)));
        Vec::from_iter(fields).join(", ").trim_end().to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: i64) -> Option<prost_types::Duration> {
        Some(prost_types::Duration { seconds, nanos: 0 })
    }

    fn dead_letters(attempts: u32) -> Option<v1::DeadLetterPolicy> {
        Some(v1::DeadLetterPolicy { topic: "dead".to_owned(), attempts, ttl_expired: false })
    }

    fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn only_stated_options_are_compared() {
        let options = v1::SubscriptionOptions {
            ack_deadline: seconds(120),
            dead_letter: dead_letters(9),
            labels: labels(&[("team", "mail"), ("tier", "1")]),
            ..Default::default()
        };
        let existing = StoredSubscription {
            topic: "t".to_owned(),
            consumer: "c".to_owned(),
            options: Some(options.normalize().unwrap().into()),
            ..Default::default()
        };
        type Change = fn(&mut v1::SubscriptionOptions);
        // The options, the mask, and a part of the error if there is one.
        let cases: [(Change, Option<&[&str]>, &str); 13] = [
            (|_| {}, None, ""),
            (|o| o.dead_letter = dead_letters(0), None, ""),
            (|o| o.dead_letter = dead_letters(0), Some(&["dead_letter"]), ""),
            (|o| o.labels = labels(&[("team", "mail")]), None, ""),
            (|o| o.ack_deadline = seconds(5), Some(&[]), ""),
            (|o| o.ack_deadline = seconds(5), None, "ack_deadline is 120 s, but the request has 5 s"),
            (|_| {}, Some(&["ack_deadline"]), "or change it with `trunkline subscriptions update t c`"),
            (|_| {}, Some(&["dead_letter"]), "is topic \"dead\", attempts 9, but the request has none"),
            (
                |o| o.dead_letter = dead_letters(0),
                Some(&["dead_letter.attempts"]),
                "attempts is 9, but the request has 5",
            ),
            (
                |o| {
                    o.webhook =
                        Some(v1::Webhook { concurrency_max: 3, ..v1::Webhook::new("https://a.test/") });
                },
                None,
                "its option webhook is not set, but the request sets it",
            ),
            (|o| o.labels = labels(&[("tier", "2")]), None, "labels is {\"tier\": \"1\"}, but"),
            (|o| o.key_delivery = v1::KeyDelivery::Unordered.into(), None, "or use another consumer name"),
            (|_| {}, Some(&["start.latest"]), "compare_mask names \"start.latest\", which is not"),
        ];
        for (change, paths, expected) in cases {
            let mut options = v1::SubscriptionOptions::default();
            change(&mut options);
            let mask = paths.map(|paths| prost_types::FieldMask {
                paths: paths.iter().map(|&path| path.to_owned()).collect(),
            });
            let result = RequestedOptions::new(options, mask).and_then(|options| options.compare(&existing));
            let error = result.err().map(|error| error.to_string()).unwrap_or_default();
            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{expected}: {error}"
            );
        }
    }
}
