//! A subscription with its options, as every command prints it.

use std::fmt;
use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, ReflectMessage as _};
use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};
use trunkline_api::DESCRIPTORS;
use trunkline_client::Client;
use trunkline_client::api::{Subscription, SubscriptionOptions};

use crate::{messages, output};

static OPTIONS: LazyLock<MessageDescriptor> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("the build script encoded them");
    pool.get_message_by_name("trunkline.v1.SubscriptionOptions").expect("the public API has this message")
});

/// The JSON form of a subscription.
#[derive(Debug, Serialize)]
pub(crate) struct Line {
    pub(crate) topic: String,
    pub(crate) consumer: String,
    pub(crate) position: u64,
    #[serde(flatten)]
    pub(super) options: Options,
    #[serde(flatten, serialize_with = "serialize_owners")]
    pub(super) owners: Vec<(&'static str, String)>,
    /// The first ID to which the filter applies, if earlier messages have another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) filter_from: Option<u64>,
    /// Set if the topic is known to have several partitions. `position` and `filter_from` are those of partition 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) partition_count: Option<u32>,
}

fn serialize_owners<S: Serializer>(owners: &[(&str, String)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(owners.iter().map(|(label, name)| (label.replace([' ', '-'], "_"), name)))
}

impl Line {
    pub(crate) fn new(subscription: Subscription) -> Self {
        Self {
            owners: subscription.owners(),
            topic: subscription.topic,
            consumer: subscription.consumer,
            position: subscription.position,
            options: Options(subscription.options.unwrap_or_default()),
            filter_from: Some(subscription.filter_from).filter(|&id| id > 0),
            partition_count: None,
        }
    }

    /// Like [`Self::new`], and looks up the number of partitions. A failed lookup must not fail a change that has succeeded.
    pub(crate) async fn with_partitions(client: &Client, subscription: Subscription) -> Self {
        let count = client.partition_count(&subscription.topic).await.unwrap_or_default();
        Self { partition_count: Some(count.get()).filter(|count| *count > 1), ..Self::new(subscription) }
    }

    /// Returns an empty text if the subscription has neither a webhook nor a dead-letter policy.
    pub(super) fn destinations_and_owners(&self) -> String {
        let SubscriptionOptions { webhook, dead_letter, .. } = &self.options.0;
        let mut parts = Vec::from_iter(webhook.iter().map(|webhook| format!("webhook {}", webhook.url)));
        parts.extend(dead_letter.iter().map(|policy| format!("dead letters to {}", policy.topic)));
        parts.extend(self.owners.iter().map(|(label, name)| format!("{label} {name}")));
        parts.join(", ")
    }

    pub(crate) fn has_webhook(&self) -> bool {
        self.options.0.webhook.is_some()
    }
}

/// The options of a subscription. Their JSON form is derived from the protobuf descriptor, so it has every option.
#[derive(Debug)]
pub(super) struct Options(SubscriptionOptions);

impl Options {
    pub(super) fn filter(&self) -> Option<&str> {
        Some(self.0.filter.as_str()).filter(|filter| !filter.is_empty())
    }
}

/// Formats the options as one line. It omits the filter, which `describe` prints on its own line.
impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options = SubscriptionOptions { filter: String::new(), ..self.0.clone() };
        let mut text = options.summary(|time| humantime::format_duration(time).to_string());
        if let Some(webhook) = &options.webhook {
            text += &format!(", webhook URL {}", webhook.url);
        }
        for (name, value) in &options.labels {
            text += &format!(", label {name}={value}");
        }
        f.write_str(&output::escape(&text))
    }
}

impl Serialize for Options {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut message = DynamicMessage::new(OPTIONS.clone());
        message.transcode_from(&self.0).map_err(S::Error::custom)?;
        to_object(&message).serialize(serializer)
    }
}

/// Converts a message by the conventions of the command line: a duration is a number in the field `NAME_seconds`, and an
/// enum value is spelled as in a flag. Omits the messages, strings and enums that are not set.
fn to_object(message: &DynamicMessage) -> Map<String, Value> {
    let mut object = Map::new();
    for field in message.descriptor().fields() {
        let (kind, value) = (field.kind(), message.get_field(&field));
        let is_optional = field.supports_presence() || matches!(kind, Kind::String | Kind::Enum(_));
        if is_optional && !message.has_field(&field) {
            continue;
        }
        let is_duration =
            kind.as_message().is_some_and(|kind| kind.full_name() == "google.protobuf.Duration");
        let unit = if is_duration { "_seconds" } else { "" };
        object.insert(format!("{}{unit}", field.name()), to_value(&value, &kind));
    }
    object
}

fn to_value(value: &prost_reflect::Value, kind: &Kind) -> Value {
    use prost_reflect::Value as Proto;
    match value {
        Proto::Bool(value) => Value::from(*value),
        Proto::I32(value) => Value::from(*value),
        Proto::I64(value) => Value::from(*value),
        Proto::U32(value) => Value::from(*value),
        Proto::U64(value) => Value::from(*value),
        Proto::F32(value) => Value::from(*value),
        Proto::F64(value) => Value::from(*value),
        Proto::String(value) => Value::from(value.as_str()),
        Proto::Bytes(value) => Value::from(value.to_vec()),
        Proto::EnumNumber(number) => {
            enum_name(kind, *number).map_or_else(|| Value::from(*number), Value::from)
        }
        Proto::List(values) => values.iter().map(|value| to_value(value, kind)).collect(),
        Proto::Map(entries) => {
            let entries = entries.iter().map(|(key, value)| (key.as_str().unwrap_or_default(), value));
            entries.map(|(key, value)| (key.to_owned(), to_value(value, kind))).collect()
        }
        Proto::Message(message) => match message.descriptor().full_name() {
            "google.protobuf.Duration" => Value::from(output::seconds(message.transcode_to().ok())),
            "google.protobuf.Timestamp" => Value::from(messages::time(message.transcode_to().ok().as_ref())),
            _ => Value::Object(to_object(message)),
        },
    }
}

/// Returns `on-next-pop` for `ACK_MODE_ON_NEXT_POP`.
fn enum_name(kind: &Kind, number: i32) -> Option<String> {
    let values = kind.as_enum()?;
    let (zero, value) = (values.get_value(0)?, values.get_value(number)?);
    let name = value.name().strip_prefix(zero.name().strip_suffix("UNSPECIFIED")?)?;
    Some(name.to_lowercase().replace('_', "-"))
}
