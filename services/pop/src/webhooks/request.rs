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

/// The ASCII characters of a key that are percent-encoded.
const KEY_ESCAPES: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// The chunks of a payload or a body.
pub(super) type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// Returns the framing of the format RAW.
pub(super) fn raw_framing(
    topic: &str,
    consumer: &str,
    received: &v1::ReceivedMessage,
    attempt: u32,
) -> Framing {
    let mut headers = vec![
        ("trunkline-topic", topic.to_owned()),
        ("trunkline-consumer", consumer.to_owned()),
        ("trunkline-message-id", received.partitioned_id().to_string()),
        ("trunkline-attempt", attempt.to_string()),
    ];
    headers.extend(received.push_time.map(|time| ("trunkline-push-time", time.to_string())));
    if let Some(v1::Message { key, binary_key, attributes, .. }) = &received.message {
        let encoded = form_urlencoded::Serializer::new(String::new()).extend_pairs(attributes).finish();
        headers.push(("trunkline-attributes", encoded));
        let key = match binary_key {
            Some(key) => STANDARD.encode(key),
            None => utf8_percent_encode(key, KEY_ESCAPES).to_string(),
        };
        headers.push(("trunkline-key", key));
        let content_type = attributes.iter().find(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        headers.extend(content_type.map(|(_, value)| ("content-type", value.clone())));
    }
    let present = headers.into_iter().filter(|(_, value)| !value.is_empty());
    Framing { headers: present.map(|(name, value)| (name.to_owned(), value)).collect(), base64_between: None }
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

    #[test]
    fn binary_key_is_sent_in_base64() {
        let message = Some(v1::Message { binary_key: Some(vec![0xff, 0].into()), ..Default::default() });
        let framing = raw_framing("t", "c", &v1::ReceivedMessage { message, ..Default::default() }, 1);
        assert_eq!(framing.headers["trunkline-key"], "/wA=");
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
