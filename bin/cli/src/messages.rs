//! Prints messages as text or JSON.

use std::borrow::Cow;
use std::io::{self, Write};
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use trunkline_client::api::{ExpiredRange, Header, Message, Provenance, ProvenanceKind, ReceivedMessage};
use trunkline_client::{Fetch, Status};
use trunkline_json::{to_json, with_fields};

use crate::context::Context;
use crate::output;

/// Returns the payload as escaped text, or its size if it is binary or large.
pub(crate) fn payload(received: &ReceivedMessage) -> Cow<'_, str> {
    let message = content(received);
    match (received.large, str::from_utf8(&message.payload)) {
        (Some(large), _) => format!("<{} bytes; use trunkline fetch>", large.bytes).into(),
        (None, Err(_)) => format!("<{} bytes>", message.payload.len()).into(),
        (None, Ok(_)) if message.null_payload => "<null>".into(),
        (None, Ok(text)) => output::escape(text),
    }
}

/// Returns the key as escaped text, or as `base64:…`. The result is empty if the message has no key.
pub(crate) fn key(received: &ReceivedMessage) -> Cow<'_, str> {
    let message = content(received);
    message.binary_key.as_deref().map_or_else(|| output::escape(&message.key), in_base64)
}

fn in_base64(bytes: &[u8]) -> Cow<'_, str> {
    format!("base64:{}", STANDARD.encode(bytes)).into()
}

fn text_or_base64(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes).map_or_else(|_| in_base64(bytes), output::escape)
}

fn write_text(
    out: &mut dyn Write,
    received: &ReceivedMessage,
    payload: &str,
    attempt: Option<u32>,
) -> io::Result<()> {
    let (id, key, message) = (received.partitioned_id().to_string(), key(received), content(received));
    write!(out, "{id:>8}  {}  {payload}", time(received.push_time))?;
    if !key.is_empty() {
        write!(out, "  key={key}")?;
    }
    if message.headers.is_empty() {
        for (name, value) in &message.attributes {
            write!(out, "  {}={}", output::escape(name), output::escape(value))?;
        }
    }
    for Header { name, value } in &message.headers {
        write!(out, "  {}", output::escape(name))?;
        value.iter().try_for_each(|value| write!(out, "={}", text_or_base64(value)))?;
    }
    for (label, at) in
        [("timestamp", message.timestamp), ("due", received.due_time), ("TTL until", received.expire_time)]
    {
        at.and_then(rfc_3339).iter().try_for_each(|at| write!(out, "  ({label} {at})"))?;
    }
    if let Some(attempt) = attempt.filter(|&attempt| attempt > 1) {
        write!(out, "  (attempt {attempt})")?;
    }
    if let Some(Provenance { original_id, consumer, .. }) = redrive(received) {
        let id = output::message_id(received.partition, *original_id);
        write!(out, "  (message {id} redriven to {consumer})")?;
    }
    writeln!(out)
}

fn line(topic: &str, received: &ReceivedMessage, attempt: Option<u32>) -> Value {
    with_fields(to_json(received), json!({"topic": topic, "attempt": attempt}))
}

/// Prints a message. `attempt` is the delivery attempt, which only popped messages have.
pub(crate) fn print(
    context: &mut Context,
    topic: &str,
    received: &ReceivedMessage,
    attempt: Option<u32>,
) -> io::Result<()> {
    let text = |out: &mut dyn Write| write_text(out, received, &payload(received), attempt);
    context.out.print_with(|| [line(topic, received, attempt)], text)
}

/// Like [`print()`], for a message that is about to be acknowledged. The text has a binary payload too, as `base64:…`.
pub(crate) fn print_whole(
    context: &mut Context,
    topic: &str,
    received: &ReceivedMessage,
    attempt: u32,
) -> io::Result<()> {
    let message = content(received);
    let whole = || if message.null_payload { payload(received) } else { text_or_base64(&message.payload) };
    let text = |out: &mut dyn Write| write_text(out, received, &whole(), Some(attempt));
    context.out.print_with(|| [line(topic, received, Some(attempt))], text)
}

/// Returns the payload, key and attributes of a message.
fn content(received: &ReceivedMessage) -> &Message {
    static EMPTY: LazyLock<Message> = LazyLock::new(Message::default);
    received.message.as_ref().unwrap_or(&EMPTY)
}

/// Returns the provenance of a redriven message, and `None` for any other message.
fn redrive(received: &ReceivedMessage) -> Option<&Provenance> {
    received.provenance.as_deref().filter(|provenance| provenance.kind() == ProvenanceKind::Redrive)
}

/// Returns the message with its payload. Downloads a payload above 1 MiB with `fetch`.
pub(crate) async fn with_whole_payload(
    fetch: Fetch,
    received: &ReceivedMessage,
) -> Result<Cow<'_, ReceivedMessage>, Status> {
    let mut whole = Cow::Borrowed(received);
    if received.large.is_some() {
        let payload = fetch.all().await?;
        whole.to_mut().message.get_or_insert_default().payload = payload;
        whole.to_mut().large = None;
    }
    Ok(whole)
}

/// Prints the payload and a newline. Warns of a null payload, which looks like an empty one.
pub(crate) fn print_raw(context: &mut Context, received: &ReceivedMessage) -> io::Result<()> {
    if content(received).null_payload {
        context.note(&format!("warning: message {} has a null payload", received.partitioned_id()));
    }
    let out = context.out.raw();
    out.write_all(&content(received).payload)?;
    writeln!(out)
}

/// Describes the message IDs of `partition` from `from` up to but excluding `to`.
pub(crate) fn describe_expired(partition: u32, from: u64, to: u64) -> String {
    let [first, last] = [from, to.saturating_sub(1)].map(|id| output::message_id(partition, id));
    format!("messages {first} to {last} have expired")
}

/// Prints a range of message IDs that expired before they were read.
pub(crate) fn print_expired(context: &mut Context, topic: &str, range: &ExpiredRange) -> io::Result<()> {
    let expired = with_fields(to_json(range), json!({"token": null}));
    let text = describe_expired(range.partition, range.from, range.to);
    context.out.print_line(json!({"topic": topic, "expired": expired}), &text)
}

/// Formats a timestamp as RFC 3339 in UTC, with millisecond precision.
pub(crate) fn time(at: Option<prost_types::Timestamp>) -> String {
    rfc_3339(at.unwrap_or_default()).unwrap_or_default()
}

/// Like [`time()`], but returns `None` after the year 9999, where RFC 3339 ends.
fn rfc_3339(at: prost_types::Timestamp) -> Option<String> {
    let millis = i128::from(at.seconds) * 1_000 + i128::from(at.nanos) / 1_000_000;
    OffsetDateTime::from_unix_timestamp_nanos(millis * 1_000_000).ok()?.format(&Rfc3339).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::testing::{buffered, text};

    fn received(payload: &'static [u8]) -> ReceivedMessage {
        let attributes = [("k".to_owned(), "v".to_owned())].into();
        let message =
            Message { payload: payload.into(), key: "order-1".to_owned(), attributes, ..Message::default() };
        let push_time = Some(prost_types::Timestamp { seconds: 1_800_000_000, nanos: 250_000_000 });
        ReceivedMessage { message_id: 7, message: Some(message), push_time, ..ReceivedMessage::default() }
    }

    fn printed(received: &ReceivedMessage, attempt: Option<u32>, json: bool) -> String {
        let (mut context, out) = buffered(json);
        print(&mut context, "orders", received, attempt).expect("printed");
        text(&out)
    }

    #[tokio::test]
    async fn message_is_one_line() {
        let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
        let with = |message| ReceivedMessage { message: Some(message), ..received(b"") };
        let header =
            |value: Option<&'static [u8]>| Header { name: "h".to_owned(), value: value.map(Into::into) };
        let record = Message {
            null_payload: true,
            binary_key: Some(vec![0xff_u8].into()),
            attributes: [("h".to_owned(), "a\n".to_owned())].into(),
            headers: vec![header(None), header(Some(b"\xfe")), header(Some(b"a\n"))],
            timestamp: at(60),
            ..Message::default()
        };
        let attributes = [("n\n".to_owned(), "v\x07".to_owned())].into();
        let hostile =
            Message { payload: "a\x1b[2J\n".into(), key: "k\r".to_owned(), attributes, ..Message::default() };
        let after_the_year_9999 = Message { timestamp: at(1 << 38), ..Message::default() };
        let expiring = ReceivedMessage { expire_time: at(1_800_000_030), ..received(b"hello") };
        let large = Some(trunkline_client::api::LargePayload { bytes: 5_000_000, checksum: 255 });
        let large = ReceivedMessage { large, ..received(b"") };
        for (message, attempt, expected) in [
            (expiring, 1, "hello  key=order-1  k=v  (TTL until 2027-01-15T08:00:30Z)"),
            (received(&[0xff, 0]), 2, "<2 bytes>  key=order-1  k=v  (attempt 2)"),
            (large, 1, "<5000000 bytes; use trunkline fetch>  key=order-1  k=v"),
            (
                with(record),
                1,
                r"<null>  key=base64:/w==  h  h=base64:/g==  h=a\n  (timestamp 1970-01-01T00:01:00Z)",
            ),
            (with(hostile), 1, r"a\x1b[2J\n  key=k\r  n\n=v\x07"),
            (with(after_the_year_9999), 1, ""),
        ] {
            let line = printed(&message, Some(attempt), false);
            assert_eq!(line, format!("       7  2027-01-15T08:00:00.25Z  {expected}\n"));
        }
    }

    #[tokio::test]
    async fn json_has_the_unescaped_message_with_its_topic_and_attempt() {
        let expected = json!({
            "topic": "orders", "partition": 0, "messageId": "7", "payload": "a\nb", "key": "order-1",
            "attributes": {"k": "v"}, "pushTime": "2027-01-15T08:00:00.250Z", "attempt": 2,
        });
        assert_eq!(printed(&received(b"a\nb"), Some(2), true), format!("{expected}\n"));
    }
}
