//! The JSON form of the public API's messages.
//!
//! It is the [JSON mapping of protobuf](https://protobuf.dev/programming-guides/json/), with these differences:
//!
//! - Enum values have the short names of the command line, such as `on-next-pop`.
//! - A duration in a request can have any of the units `ms`, `s`, `m`, `h` and `d`.
//! - A request must have exactly the names and types of the OpenAPI document.
//! - A response also has the fields whose values are the defaults.
//! - A received message is one object, whose payload is text if possible.
//! - The fields for encoded batches do not exist.

use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::{
    DescriptorPool, DynamicMessage, EnumDescriptor, EnumValueDescriptor, FieldDescriptor, FileDescriptor,
    Kind, MessageDescriptor, ReflectMessage as _, Value as Field,
};
use serde_json::{Map, Value, json};
use trunkline_api::convert::duration;
use trunkline_api::status::{self, invalid};
use trunkline_api::{Message, Status};
use trunkline_rest::describe_error;

use crate::response::http_status;

pub(crate) const RECEIVED_MESSAGE: &str = "trunkline.v1.ReceivedMessage";
pub(crate) const HEADER: &str = "trunkline.v1.Header";
pub(crate) const STATUS: &str = "google.rpc.Status";
/// The fields of `ReceivedMessage.message` that the JSON form has in its place, besides the payload.
pub(crate) const CONTENT_FIELDS: [&str; 5] = ["key", "binary_key", "attributes", "headers", "timestamp"];
/// The fields that request or describe encoded batches, which JSON clients could not read.
const BATCH_FIELDS: [&str; 7] = [
    "trunkline.v1.PopRequest.accept_batches",
    "trunkline.v1.ReadRequest.accept_batches",
    "trunkline.v1.ReadRequest.accept_gaps",
    "trunkline.v1.ReceivedMessage.records",
    "trunkline.v1.ReceivedMessage.message_ids",
    "trunkline.v1.ReceivedMessage.push_times_ms",
    "trunkline.v1.PushResult.count",
];

pub(crate) static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(trunkline_api::DESCRIPTORS).expect("the build script encoded them")
});

/// Returns the descriptor of a message of the public API, by its full name.
pub(crate) fn descriptor(name: &str) -> MessageDescriptor {
    POOL.get_message_by_name(name).expect("the public API has this message")
}

/// Returns the fields of `message` that exist in this API.
pub(crate) fn fields_of(message: &MessageDescriptor) -> impl Iterator<Item = FieldDescriptor> {
    message.fields().filter(is_visible)
}

fn is_visible(field: &FieldDescriptor) -> bool {
    !BATCH_FIELDS.contains(&field.full_name())
}

/// Returns the comment of the declaration at `path` in a .proto file.
pub(crate) fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let text =
        locations.find(|location| location.path == path).map_or("", |location| location.leading_comments());
    let lines: Vec<&str> = text.lines().map(|line| line.strip_prefix(' ').unwrap_or(line)).collect();
    lines.join("\n")
}

/// The type of a value that is neither an object nor an array. Only such a value can be in a URL.
#[derive(Clone, Debug)]
pub(crate) enum Scalar {
    Text,
    Bool,
    Uint32,
    /// A string in a response, because JavaScript's numbers have only 53 bits.
    Uint64,
    /// Any other number.
    Number,
    Bytes,
    Duration,
    Timestamp,
    FieldMask,
    Enum(EnumDescriptor),
}

/// The type of a field's value, or of each element if the field is a list or a map.
pub(crate) enum Element {
    Scalar(Scalar),
    Object(MessageDescriptor),
}

impl Element {
    pub(crate) fn of(field: &FieldDescriptor) -> Self {
        Self::Scalar(match field.kind() {
            Kind::Message(entry) if entry.is_map_entry() => return Self::of(&entry.map_entry_value_field()),
            Kind::Message(message) if message.full_name() == "google.protobuf.Duration" => Scalar::Duration,
            Kind::Message(message) if message.full_name() == "google.protobuf.Timestamp" => Scalar::Timestamp,
            Kind::Message(message) if message.full_name() == "google.protobuf.FieldMask" => Scalar::FieldMask,
            Kind::Message(message) => return Self::Object(message),
            Kind::Enum(values) => Scalar::Enum(values),
            Kind::String => Scalar::Text,
            Kind::Bool => Scalar::Bool,
            Kind::Bytes => Scalar::Bytes,
            Kind::Uint32 | Kind::Fixed32 => Scalar::Uint32,
            Kind::Uint64 | Kind::Fixed64 => Scalar::Uint64,
            _ => Scalar::Number,
        })
    }

    fn normalize(&self, value: &mut Value, path: &str) -> Result<(), Status> {
        match (self, value) {
            (Self::Scalar(scalar), value) => scalar.normalize(value, path),
            (Self::Object(message), Value::Object(object)) => normalize(object, message, &format!("{path}.")),
            (Self::Object(_), _) => Err(invalid(path, "must be an object")),
        }
    }
}

impl Scalar {
    /// Converts the value of the parameter `name` in a URL to protobuf's JSON mapping.
    pub(crate) fn parse(&self, text: &str, name: &str) -> Result<Value, Status> {
        let mut value = match self {
            Self::Bool => text.parse::<bool>().map_or(Value::Null, Value::from),
            Self::Uint32 | Self::Uint64 | Self::Number => parse_number(text).map_or(Value::Null, Value::from),
            _ => Value::from(text),
        };
        self.normalize(&mut value, name)?;
        Ok(value)
    }

    fn normalize(&self, value: &mut Value, path: &str) -> Result<(), Status> {
        let converted = match (self, &*value) {
            (Self::Text | Self::Bytes | Self::Timestamp | Self::FieldMask, Value::String(_))
            | (Self::Bool, Value::Bool(_))
            | (Self::Uint32 | Self::Uint64 | Self::Number, Value::Number(_)) => return Ok(()),
            (Self::Uint64, Value::String(text)) => parse_number(text).map(Value::from),
            (Self::Duration, Value::String(text)) => parse_duration(text)
                .map(|time| Value::from(format!("{}.{:09}s", time.as_secs(), time.subsec_nanos()))),
            (Self::Enum(values), Value::String(text)) => values
                .values()
                .find(|known| short_name(known) == *text)
                .map(|known| Value::from(known.name())),
            _ => None,
        };
        *value = converted.ok_or_else(|| invalid(path, format!("must be {}", self.expectation())))?;
        Ok(())
    }

    fn expectation(&self) -> String {
        let text = match self {
            Self::Text | Self::FieldMask => "a string",
            Self::Bool => "true or false",
            Self::Uint32 | Self::Uint64 => "a whole number that is not negative",
            Self::Number => "a number",
            Self::Bytes => "a string in base64",
            Self::Duration => "a duration such as 30s, with the unit ms, s, m, h or d",
            Self::Timestamp => "a time such as 2030-01-15T08:00:00Z",
            Self::Enum(values) => return format!("one of {}", short_names(values).join(", ")),
        };
        text.to_owned()
    }

    /// Returns the JSON Schema of the values that [`Self::normalize`] accepts, and that [`write()`] produces.
    pub(crate) fn schema(&self) -> Value {
        match self {
            Self::Text | Self::FieldMask => json!({"type": "string"}),
            Self::Bool => json!({"type": "boolean"}),
            Self::Uint32 => json!({"type": "integer", "minimum": 0, "maximum": u32::MAX}),
            Self::Uint64 => json!({"type": ["string", "integer"], "pattern": "^[0-9]+$", "minimum": 0}),
            Self::Number => json!({"type": "number"}),
            Self::Bytes => json!({"type": "string", "contentEncoding": "base64"}),
            Self::Duration => json!({"type": "string", "pattern": r"^[0-9]+(\.[0-9]+)?(ms|s|m|h|d)$"}),
            Self::Timestamp => json!({"type": "string", "format": "date-time"}),
            Self::Enum(values) => json!({"type": "string", "enum": short_names(values)}),
        }
    }
}

/// Parses decimal digits without a sign.
pub(crate) fn parse_number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

/// Parses a decimal number and a unit, such as `1.5h`.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.rfind(|c: char| c.is_ascii_digit())? + 1);
    let unit_ms: u32 = match unit {
        _ if number.starts_with('-') => return None,
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    let number = duration::to_std(format!("{number}s").parse::<prost_types::Duration>().ok()?)?;
    Some(number.checked_mul(unit_ms)? / 1_000)
}

/// Returns `on-next-pop` for `ACK_MODE_ON_NEXT_POP`. The prefix is that of the enum's first value, `*_UNSPECIFIED`.
pub(crate) fn short_name(value: &EnumValueDescriptor) -> String {
    let first = value.parent_enum().default_value();
    let name = value.name().strip_prefix(first.name().trim_end_matches("UNSPECIFIED"));
    name.unwrap_or(value.name()).to_ascii_lowercase().replace('_', "-")
}

fn short_names(values: &EnumDescriptor) -> Vec<String> {
    values.values().map(|value| short_name(&value)).collect()
}

/// Checks the names and types in an `object` of a request, and converts it to protobuf's JSON mapping. Errors put `prefix`
/// before the name of the field.
pub(crate) fn normalize(
    object: &mut Map<String, Value>,
    message: &MessageDescriptor,
    prefix: &str,
) -> Result<(), Status> {
    for (name, value) in object {
        let Some(field) = message.get_field_by_json_name(name).filter(is_visible) else {
            let known: Vec<String> = fields_of(message).map(|field| field.json_name().to_owned()).collect();
            return Err(invalid(
                format!("{prefix}{}", shorten(name)),
                format!("is not one of the fields {}", known.join(", ")),
            ));
        };
        let (element, path) = (Element::of(&field), format!("{prefix}{name}"));
        match value {
            Value::Array(items) if field.is_list() => {
                items.iter_mut().try_for_each(|item| element.normalize(item, &path))?
            }
            Value::Object(entries) if field.is_map() => {
                entries.values_mut().try_for_each(|entry| element.normalize(entry, &path))?;
            }
            _ if field.is_list() => return Err(invalid(path, "must be an array")),
            _ if field.is_map() => return Err(invalid(path, "must be an object")),
            value => element.normalize(value, &path)?,
        }
    }
    Ok(())
}

/// Shortens a name from a request for an error.
pub(crate) fn shorten(name: &str) -> &str {
    &name[..name.floor_char_boundary(64)]
}

/// Like [`write()`], for a generated type. `name` is its full name.
pub(crate) fn write_typed(name: &str, message: &impl Message) -> Value {
    let mut dynamic = DynamicMessage::new(descriptor(name));
    dynamic.transcode_from(message).expect("the type is generated from this descriptor");
    write(&dynamic)
}

/// Returns the JSON form of a message.
pub(crate) fn write(message: &DynamicMessage) -> Value {
    let descriptor = message.descriptor();
    if descriptor.full_name() == STATUS {
        let error = status::from_message(&message.transcode_to::<tonic_types::Status>().unwrap_or_default());
        return describe_error(&error, http_status(&error));
    }
    let is_received = descriptor.full_name() == RECEIVED_MESSAGE;
    let mut object = Map::new();
    for field in fields_of(&descriptor) {
        if is_received && field.name() == "message" {
            if let Some(content) = message.get_field(&field).as_message() {
                write_content(&mut object, content, message.has_field_by_name("large"));
            }
        } else if message.has_field(&field) || !field.supports_presence() {
            write_field(&mut object, message, &field);
        } else if descriptor.full_name() == HEADER {
            object.insert(field.json_name().to_owned(), Value::Null);
        }
    }
    Value::Object(object)
}

fn write_content(object: &mut Map<String, Value>, content: &DynamicMessage, is_large: bool) {
    let descriptor = content.descriptor();
    for field in descriptor.fields().filter(|field| CONTENT_FIELDS.contains(&field.name())) {
        if content.has_field(&field) || matches!(field.name(), "key" | "attributes") {
            write_field(object, content, &field);
        }
    }
    // RFC 3339 ends with the year 9999.
    if object.get("timestamp").is_some_and(Value::is_null) {
        object.remove("timestamp");
    }
    if content.has_field_by_name("null_payload") {
        object.insert("nullPayload".to_owned(), true.into());
        return;
    }
    let payload = content.get_field_by_name("payload").filter(|_| !is_large);
    let Some(payload) = payload.as_deref().and_then(Field::as_bytes) else { return };
    // JSON would take six bytes for each of the other control characters.
    let is_text = |text: &&str| text.bytes().all(|byte| byte >= b' ' || b"\t\n\r".contains(&byte));
    match str::from_utf8(payload).ok().filter(is_text) {
        Some(text) => object.insert("payload".to_owned(), text.into()),
        None => object.insert("payloadBase64".to_owned(), STANDARD.encode(payload).into()),
    };
}

fn write_field(object: &mut Map<String, Value>, message: &DynamicMessage, field: &FieldDescriptor) {
    object.insert(field.json_name().to_owned(), write_value(&message.get_field(field), &Element::of(field)));
}

fn write_value(value: &Field, element: &Element) -> Value {
    match (value, element) {
        (Field::List(items), _) => items.iter().map(|item| write_value(item, element)).collect(),
        (Field::Map(entries), _) => Value::Object(
            entries
                .iter()
                .map(|(key, entry)| {
                    let number = || key.as_u32().unwrap_or_default().to_string();
                    (key.as_str().map_or_else(number, str::to_owned), write_value(entry, element))
                })
                .collect(),
        ),
        (Field::Message(message), Element::Object(_)) => write(message),
        (Field::Message(well_known), _) => serde_json::to_value(well_known).unwrap_or_default(),
        (Field::EnumNumber(number), Element::Scalar(Scalar::Enum(values))) => {
            short_name(&values.get_value(*number).unwrap_or_else(|| values.default_value())).into()
        }
        (Field::Bool(value), _) => Value::from(*value),
        (Field::String(text), _) => Value::from(text.as_str()),
        (Field::Bytes(bytes), _) => Value::from(STANDARD.encode(bytes)),
        (Field::U64(number), _) => Value::from(number.to_string()),
        (Field::U32(number), _) => Value::from(*number),
        (Field::I32(number) | Field::EnumNumber(number), _) => Value::from(*number),
        (Field::I64(number), _) => Value::from(*number),
        (Field::F32(number), _) => Value::from(*number),
        (Field::F64(number), _) => Value::from(*number),
    }
}
