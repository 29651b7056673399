//! The headers and the body of a webhook's request.

use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use trunkline_api::trace::{TRACEPARENT, TRACESTATE};
use trunkline_api::v1;
use trunkline_ports::webhooks::{Framing, Headers, HttpRequest};
use trunkline_types::TopicId;

/// The ASCII characters of a key that are percent-encoded.
const KEY_ESCAPES: &AsciiSet = &CONTROLS.add(b' ').add(b'%');
/// The longest field that is added to Google's formats. Their receivers do not expect it, and many accept only 8 KiB of headers.
const ADDED_FIELD_BYTES_MAX: usize = 2 << 10;

/// The chunks of a payload or a body.
pub(super) type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// The headers of every format, without their prefix `trunkline-`. One without a value is not sent.
type Fields = Vec<(&'static str, Option<String>)>;

/// The counts of one delivery.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Attempt {
    /// The number of the delivery, from 1.
    pub(crate) number: u32,
    pub(crate) nacks: u32,
}

/// Returns the framing of the format RAW.
pub(super) fn raw_framing(received: &v1::ReceivedMessage) -> Framing {
    let mut attributes = received.message.iter().flat_map(|message| &message.attributes);
    let found =
        attributes.find(|(name, value)| name.eq_ignore_ascii_case("content-type") && !value.is_empty());
    let headers = Headers::from_iter(found.map(|(_, value)| ("content-type".to_owned(), value.clone())));
    Framing { headers, base64_between: None }
}

/// Returns the subscription's names, and all that a consumer receives with a message apart from the payload.
pub(super) fn fields(
    topic: &str,
    topic_id: TopicId,
    consumer: &str,
    received: &v1::ReceivedMessage,
    attempt: Attempt,
) -> Fields {
    let empty = v1::Message::default();
    let message = received.message.as_ref().unwrap_or(&empty);
    let binary_key = message.binary_key.as_ref().map(|key| STANDARD.encode(key));
    let key =
        binary_key.clone().unwrap_or_else(|| utf8_percent_encode(&message.key, KEY_ESCAPES).to_string());
    vec![
        ("topic", Some(topic.to_owned())),
        ("topic-id", Some(topic_id.0.to_string())),
        ("consumer", Some(consumer.to_owned())),
        ("partition", Some(received.partition.to_string())),
        ("message-id", Some(received.partitioned_id().to_string())),
        ("attempt", Some(attempt.number.to_string())),
        ("nacks", Some(attempt.nacks.to_string())),
        ("push-time", received.push_time.map(|time| time.to_string())),
        ("due-time", received.due_time.map(|time| time.to_string())),
        ("expire-time", received.expire_time.map(|time| time.to_string())),
        ("timestamp", message.timestamp.map(|time| time.to_string())),
        ("key", Some(key).filter(|key| !key.is_empty())),
        ("binary-key", binary_key),
        ("null-payload", message.null_payload.then(|| "true".to_owned())),
        ("attributes", query(message.attributes.iter().map(|(name, value)| (name.as_str(), Some(value))))),
        (
            "headers",
            query(message.headers.iter().map(|header| (header.name.as_str(), header.value.as_ref()))),
        ),
        ("large", received.large.map(|large| format!("bytes={}&checksum={}", large.bytes, large.checksum))),
        ("provenance", received.provenance.as_deref().and_then(provenance)),
    ]
}

/// Encodes `source` like a query, with the names and values of the HTTP API.
fn provenance(source: &v1::Provenance) -> Option<String> {
    let kind = source.kind().as_str_name().trim_start_matches("PROVENANCE_KIND_");
    let replaced = source.replaced_attributes.iter().map(|(name, value)| (name.as_str(), Some(value)));
    let fields = [
        ("kind", Some(kind.to_ascii_lowercase().replace('_', "-"))),
        ("origin", Some(source.origin.to_string())),
        ("topicId", Some(source.topic_id.to_string())),
        ("partition", Some(source.partition.to_string())),
        ("consumer", Some(source.consumer.clone())),
        ("subscriptionInstance", Some(source.subscription_instance.to_string())),
        ("originalId", Some(source.original_id.to_string())),
        ("previousId", Some(source.previous_id.to_string())),
        ("previousExpireTime", source.previous_expire_time.map(|time| time.to_string())),
        ("previousPublishTime", source.previous_publish_time.map(|time| time.to_string())),
        ("replacedAttributes", query(replaced)),
    ];
    query(fields.into_iter())
}

/// Encodes `pairs` like a query, unless there are none. A name without a value has no `=`.
fn query<'a, V: AsRef<[u8]>>(pairs: impl Iterator<Item = (&'a str, Option<V>)>) -> Option<String> {
    let mut text = String::new();
    for (name, value) in pairs {
        text.extend(form_urlencoded::byte_serialize(name.as_bytes()));
        if let Some(value) = value {
            text.push('=');
            text.extend(form_urlencoded::byte_serialize(value.as_ref()));
        }
        text.push('&');
    }
    text.pop().map(|_| text)
}

/// Adds `fields` to the `headers` of a framing, and removes the attributes there that would pose as one of them.
pub(super) fn add_fields(headers: &mut Headers, mut fields: Fields, is_raw: bool) {
    let mut omitted = Vec::new();
    for (name, value) in &mut fields {
        if value.take_if(|value| !is_raw && value.len() > ADDED_FIELD_BYTES_MAX).is_some() {
            omitted.push(*name);
        }
    }
    fields.push(("omitted", (!omitted.is_empty()).then(|| omitted.join(", "))));
    headers.retain(|name, _| {
        // Many servers treat `_` in the name of a header like `-`.
        let canonical = name.replace('_', "-");
        fields.iter().all(|(field, _)| canonical.strip_prefix("trunkline-") != Some(*field))
    });
    headers
        .extend(fields.into_iter().filter_map(|(name, value)| Some((format!("trunkline-{name}"), value?))));
}

/// Returns the request for `received`, whose payload is `payload`. The headers in `own` replace those of the framing.
pub(super) fn build(
    target: String,
    own: Headers,
    Framing { mut headers, base64_between }: Framing,
    received: &v1::ReceivedMessage,
    payload: Chunks,
) -> HttpRequest {
    let message = received.message.as_ref();
    if let Some(context) = message.and_then(v1::Message::trace_context) {
        headers.insert(TRACEPARENT.to_owned(), context.traceparent());
        if !context.state.is_empty() {
            headers.insert(TRACESTATE.to_owned(), context.state);
        }
    }
    let inline_bytes = message.map_or(0, |message| message.payload.len() as u64);
    let payload_bytes = received.large.map_or(inline_bytes, |large| large.bytes);
    let (body_bytes, body) = match base64_between {
        None => (payload_bytes, payload),
        Some((before, after)) => {
            let bytes = (before.len() + after.len()) as u64 + payload_bytes.div_ceil(3) * 4;
            (
                bytes,
                once(before.into())
                    .chain(to_base64(payload, payload_bytes))
                    .chain(once(after.into()))
                    .boxed(),
            )
        }
    };
    headers.entry("content-type".to_owned()).or_insert_with(|| "application/octet-stream".to_owned());
    headers.insert("content-length".to_owned(), body_bytes.to_string());
    headers.extend(own);
    HttpRequest { target, headers, body }
}

/// Returns a stream with one chunk.
pub(super) fn once(chunk: Bytes) -> Chunks {
    stream::iter([Ok(chunk)]).boxed()
}

/// Encodes a payload of `remaining` bytes, whose chunks may have any size.
fn to_base64(payload: Chunks, mut remaining: u64) -> Chunks {
    let mut carried = Vec::<u8>::new();
    let encode = move |chunk: Bytes| {
        remaining = remaining.saturating_sub(chunk.len() as u64);
        let input = [carried.as_slice(), &chunk[..]].concat();
        // Only the last part may have padding.
        let end = if remaining == 0 { input.len() } else { input.len() - input.len() % 3 };
        carried = input[end..].to_vec();
        Bytes::from(STANDARD.encode(&input[..end]))
    };
    payload.map_ok(encode).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields_of(message: v1::Message) -> Fields {
        let received = v1::ReceivedMessage { message: Some(message), ..Default::default() };
        fields("t", TopicId(7), "c", &received, Attempt::default())
    }

    #[test]
    fn every_field_of_a_delivery_has_a_header() {
        // The body, and the fields that concern only a push, a client's buffer or an encoded batch.
        let others = "message payload producer_id producer_sequence ttl delay deliver_at token order records message_ids \
                      push_times_ms all_partitions";
        let pool = prost_reflect::DescriptorPool::decode(trunkline_api::DESCRIPTORS).unwrap();
        let declared = |name: &str| {
            Vec::from_iter(pool.get_message_by_name(&format!("trunkline.v1.{name}")).unwrap().fields())
        };
        let sent = fields_of(v1::Message::default());
        for field in ["Delivery", "ReceivedMessage", "Message"].into_iter().flat_map(declared) {
            let is_sent = sent.iter().any(|(name, _)| name.replace('-', "_") == field.name());
            assert_ne!(is_sent, others.split(' ').any(|name| name == field.name()), "{}", field.name());
        }
        let sent = provenance(&v1::Provenance::default()).unwrap();
        for field in declared("Provenance") {
            assert!(sent.split(['&', '=']).any(|name| name == field.json_name()), "{}", field.name());
        }
    }

    #[test]
    fn binary_and_null_values_are_distinct_and_cannot_be_forged() {
        let (binary, empty) = (Some(Bytes::from_static(&[0xff, 0])), Some(Bytes::new()));
        let list = [binary.clone(), empty, None].map(|value| v1::Header { name: "h".to_owned(), value });
        let attributes = [("long".to_owned(), "a".repeat(ADDED_FIELD_BYTES_MAX))].into();
        let message =
            v1::Message { binary_key: binary, headers: list.into(), attributes, ..Default::default() };
        for (null_payload, is_raw) in [(true, true), (true, false), (false, false)] {
            let mut headers = Headers::from([("trunkline-null-payload".to_owned(), "true".to_owned())]);
            add_fields(&mut headers, fields_of(v1::Message { null_payload, ..message.clone() }), is_raw);
            assert_eq!(headers.contains_key("trunkline-null-payload"), null_payload);
            assert_eq!(headers.contains_key("trunkline-attributes"), is_raw);
            assert_eq!(headers.contains_key("trunkline-omitted"), !is_raw);
            let values = ["topic-id", "binary-key", "headers"]
                .map(|name| headers[&format!("trunkline-{name}")].clone());
            assert_eq!(values, ["7", "/wA=", "h=%FF%00&h=&h"]);
        }
    }

    #[tokio::test]
    async fn wrapped_body_has_its_announced_length_for_any_chunks() {
        for (bytes, chunk_bytes) in [(0_u8, 1), (1, 1), (8, 4), (9, 2), (10, 10)] {
            let payload = Vec::from_iter(0..bytes);
            let chunks =
                Vec::from_iter(payload.chunks(chunk_bytes).map(|chunk| Ok(Bytes::copy_from_slice(chunk))));
            let large = Some(v1::LargePayload { bytes: u64::from(bytes), checksum: 0 });
            let received = v1::ReceivedMessage { large, ..Default::default() };
            let framing = Framing { base64_between: Some(("<".into(), ">".into())), ..Framing::default() };
            let request = build("/".into(), Headers::new(), framing, &received, stream::iter(chunks).boxed());
            let body = request.body.try_collect::<Vec<Bytes>>().await.unwrap().concat();
            assert_eq!(request.headers["content-length"], body.len().to_string());
            assert_eq!(body, format!("<{}>", STANDARD.encode(&payload)).as_bytes());
        }
    }
}
