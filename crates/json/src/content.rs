//! Converts the content of a received message to JSON.
//!
//! The content has nearly all bytes and fields of a response. Reflection takes several allocations for each attribute, so this
//! module uses the generated type instead.

use std::ops::RangeInclusive;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::{DescriptorPool, Value as Field};
use prost_types::FileDescriptorSet;
use prost_types::field_descriptor_proto::{Label, Type};
use serde_json::{Map, Value, json};
use trunkline_api::{DESCRIPTORS, Message as _, v1};

/// The field that holds the content.
pub(crate) const CONTENT: &str = "trunkline.v1.ReceivedMessage.message";

/// The years 1 to 9999, which RFC 3339 can express, in seconds since 1970.
const RFC_3339_SECONDS: RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;

/// The descriptors of the public API, changed so that decoding leaves [`CONTENT`] encoded. Its type is `repeated bytes`, because
/// that has the same encoding, and distinguishes an empty message from a missing one.
pub(crate) static WITH_ENCODED_CONTENT: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let mut files = FileDescriptorSet::decode(DESCRIPTORS).expect("the build script encoded them");
    for file in files.file.iter_mut().filter(|file| file.package() == "trunkline.v1") {
        for message in file.message_type.iter_mut().filter(|message| message.name() == "ReceivedMessage") {
            for field in message.field.iter_mut().filter(|field| field.name() == "message") {
                field.set_label(Label::Repeated);
                field.set_type(Type::Bytes);
                field.type_name = None;
            }
        }
    }
    DescriptorPool::from_file_descriptor_set(files).expect("the changed field is valid")
});

/// Adds the fields of the content to `object`. `field` is the value of [`CONTENT`] in [`WITH_ENCODED_CONTENT`].
pub(crate) fn write_content(object: &mut Map<String, Value>, field: &Field, is_large: bool) {
    let Some(encoded) = field.as_list().and_then(|items| items.last()).and_then(Field::as_bytes) else {
        return;
    };
    let content = v1::Message::decode(encoded.clone()).expect("a generated type has encoded it");
    let mut insert = |name: &str, value: Value| {
        object.insert(name.to_owned(), value);
    };
    insert("key", content.key.into());
    insert("attributes", content.attributes.into_iter().collect());
    if let Some(key) = content.binary_key {
        insert("binaryKey", STANDARD.encode(key).into());
    }
    if !content.headers.is_empty() {
        insert("headers", content.headers.iter().map(header_to_json).collect());
    }
    if let Some(time) = content.timestamp.filter(|time| RFC_3339_SECONDS.contains(&time.seconds)) {
        insert("timestamp", time.to_string().into());
    }
    // Only an export receives the producer of a message.
    if !content.producer_id.is_empty() {
        insert("producerId", STANDARD.encode(&content.producer_id).into());
    }
    if content.producer_sequence != 0 {
        insert("producerSequence", content.producer_sequence.to_string().into());
    }
    if content.null_payload {
        insert("nullPayload", true.into());
    } else if !is_large {
        match as_text(&content.payload) {
            Some(text) => insert("payload", text.into()),
            None => insert("payloadBase64", STANDARD.encode(&content.payload).into()),
        }
    }
}

fn header_to_json(header: &v1::Header) -> Value {
    let value = header.value.as_ref().map(|value| STANDARD.encode(value));
    json!({"name": header.name, "value": value})
}

/// Returns `payload` if it is UTF-8 without control characters other than tabs and line breaks. JSON would take six bytes for
/// each of those.
fn as_text(payload: &[u8]) -> Option<&str> {
    let is_allowed = |byte: &u8| *byte >= b' ' || b"\t\n\r".contains(byte);
    // Unlike `all`, the minimum is computed with vector instructions.
    let is_text =
        |part: &[u8]| part.iter().copied().fold(u8::MAX, u8::min) >= b' ' || part.iter().all(is_allowed);
    str::from_utf8(payload).ok().filter(|_| payload.chunks(64).all(is_text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_character_is_found_at_every_position() {
        for position in 0..150 {
            let mut payload = [b'a'; 150];
            for (byte, is_text) in [(b'\n', true), (b' ', true), (0x1f, false), (0xff, false)] {
                payload[position] = byte;
                assert_eq!(as_text(&payload).is_some(), is_text, "{byte} at {position}");
            }
        }
    }
}
