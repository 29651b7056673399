//! Prints messages as text or JSON.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use trunkline_client::api::{ExpiredRange, Message, Provenance, ProvenanceKind, ReceivedMessage};
use trunkline_client::{Fetch, Status};

use crate::context::Context;
use crate::output;

/// The JSON form of a message. It has `payload` if the payload is UTF-8, and `payload_base64` otherwise.
#[derive(Debug, Serialize)]
pub(crate) struct Line<'a> {
    topic: &'a str,
    message_id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
    /// Replaces the payload if it must be downloaded with `trunkline fetch`.
    #[serde(skip_serializing_if = "Option::is_none")]
    large: Option<Large>,
    key: &'a str,
    attributes: &'a BTreeMap<String, String>,
    push_time: String,
    /// The end of the message's TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    expire_time: Option<String>,
    /// For a delayed message, the time at which it was due.
    #[serde(skip_serializing_if = "Option::is_none")]
    due_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt: Option<u32>,
    /// For a redriven message, the only consumer that receives it.
    #[serde(skip_serializing_if = "Option::is_none")]
    redriven_to: Option<&'a str>,
    /// For a redriven message, the ID that it had when it was pushed.
    #[serde(skip_serializing_if = "Option::is_none")]
    original_id: Option<u64>,
}

impl<'a> Line<'a> {
    pub(crate) fn new(topic: &'a str, received: &'a ReceivedMessage) -> Self {
        let message = content(received);
        let text = std::str::from_utf8(&message.payload).ok();
        Self {
            topic,
            message_id: received.message_id,
            payload: text.filter(|_| received.large.is_none()),
            payload_base64: text.is_none().then(|| STANDARD.encode(&message.payload)),
            large: received
                .large
                .as_ref()
                .map(|large| Large { bytes: large.bytes, checksum: format!("{:016x}", large.checksum) }),
            key: &message.key,
            attributes: &message.attributes,
            push_time: time(received.push_time.as_ref()),
            expire_time: received.expire_time.map(|at| time(Some(&at))),
            due_time: received.due_time.map(|due| time(Some(&due))),
            attempt: None,
            redriven_to: redrive(received).map(|redrive| redrive.consumer.as_str()),
            original_id: redrive(received).map(|redrive| redrive.original_id),
        }
    }
}

#[derive(Debug, Serialize)]
struct Large {
    bytes: u64,
    /// XXH3-64, in hexadecimal digits.
    checksum: String,
}

#[derive(Debug, Serialize)]
struct Expired<'a> {
    topic: &'a str,
    expired_from: u64,
    expired_to: u64,
}

/// Prints a message. `attempt` is the delivery attempt, which only popped messages have.
pub(crate) fn print(
    context: &mut Context,
    json: bool,
    topic: &str,
    received: &ReceivedMessage,
    attempt: Option<u32>,
) -> io::Result<()> {
    if json {
        return output::json(context, &Line { attempt, ..Line::new(topic, received) });
    }
    let (message, payload, push_time) =
        (content(received), payload(received), time(received.push_time.as_ref()));
    write!(context.stdout, "{:>8}  {push_time}  {payload}", received.message_id)?;
    if !message.key.is_empty() {
        write!(context.stdout, "  key={}", output::escape(&message.key))?;
    }
    for (name, value) in &message.attributes {
        write!(context.stdout, "  {}={}", output::escape(name), output::escape(value))?;
    }
    if let Some(due) = &received.due_time {
        write!(context.stdout, "  (due {})", time(Some(due)))?;
    }
    if let Some(at) = &received.expire_time {
        write!(context.stdout, "  (TTL until {})", time(Some(at)))?;
    }
    if let Some(attempt) = attempt.filter(|&attempt| attempt > 1) {
        write!(context.stdout, "  (attempt {attempt})")?;
    }
    if let Some(redrive) = redrive(received) {
        write!(context.stdout, "  (message {} redriven to {})", redrive.original_id, redrive.consumer)?;
    }
    writeln!(context.stdout)
}

/// Returns the payload, key and attributes of a message.
pub(crate) fn content(received: &ReceivedMessage) -> &Message {
    static EMPTY: LazyLock<Message> = LazyLock::new(Message::default);
    received.message.as_ref().unwrap_or(&EMPTY)
}

/// Returns the payload as escaped text, or its size if it is binary or large.
pub(crate) fn payload(received: &ReceivedMessage) -> Cow<'_, str> {
    let payload = &content(received).payload;
    match (&received.large, str::from_utf8(payload)) {
        (Some(large), _) => format!("<{} bytes; use trunkline fetch>", large.bytes).into(),
        (None, Ok(text)) => output::escape(text),
        (None, Err(_)) => format!("<{} bytes>", payload.len()).into(),
    }
}

/// Returns the provenance of a redriven message, and `None` for any other message.
fn redrive(received: &ReceivedMessage) -> Option<&Provenance> {
    received.provenance.as_deref().filter(|provenance| provenance.kind() == ProvenanceKind::Redrive)
}

/// Returns the message in a form of which the whole payload is printed, because a command is about to acknowledge it.
///
/// Downloads a payload above 1 MiB with `fetch`. If the output `is_text`, encodes a binary payload as `base64:…`.
pub(crate) async fn with_whole_payload(
    fetch: Fetch,
    received: &ReceivedMessage,
    is_text: bool,
) -> Result<Cow<'_, ReceivedMessage>, Status> {
    let mut whole = Cow::Borrowed(received);
    if received.large.is_some() {
        let payload = fetch.all().await?;
        whole.to_mut().message.get_or_insert_default().payload = payload;
        whole.to_mut().large = None;
    }
    if let Some(message) = &whole.message
        && is_text
        && str::from_utf8(&message.payload).is_err()
    {
        let encoded = format!("base64:{}", STANDARD.encode(&message.payload));
        whole.to_mut().message.get_or_insert_default().payload = encoded.into();
    }
    Ok(whole)
}

/// Prints the payload and a newline.
pub(crate) fn print_raw(context: &mut Context, received: &ReceivedMessage) -> io::Result<()> {
    if let Some(message) = &received.message {
        context.stdout.write_all(&message.payload)?;
    }
    writeln!(context.stdout)
}

pub(crate) fn describe_expired(range: &ExpiredRange) -> String {
    format!("messages {} to {} have expired", range.from, range.to.saturating_sub(1))
}

/// Prints a range of message IDs that expired before they were read.
pub(crate) fn print_expired(
    context: &mut Context,
    json: bool,
    topic: &str,
    range: &ExpiredRange,
) -> io::Result<()> {
    if json {
        let line = Expired { topic, expired_from: range.from, expired_to: range.to };
        return output::json(context, &line);
    }
    writeln!(context.stdout, "{}", describe_expired(range))
}

/// Formats a timestamp as RFC 3339 in UTC, with millisecond precision.
pub(crate) fn time(at: Option<&prost_types::Timestamp>) -> String {
    let at = at.copied().unwrap_or_default();
    let millis = i128::from(at.seconds) * 1_000 + i128::from(at.nanos) / 1_000_000;
    let time =
        OffsetDateTime::from_unix_timestamp_nanos(millis * 1_000_000).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    time.format(&Rfc3339).unwrap_or_default()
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

    #[tokio::test]
    async fn json_has_documented_fields() {
        let (mut context, out) = buffered();
        print(&mut context, true, "orders", &received(b"hello"), None).expect("printed");
        print(&mut context, true, "orders", &received(&[0xff, 0]), Some(2)).expect("printed");
        assert_eq!(
            text(&out),
            "{\"topic\":\"orders\",\"message_id\":7,\"payload\":\"hello\",\"key\":\"order-1\",\
             \"attributes\":{\"k\":\"v\"},\"push_time\":\"2027-01-15T08:00:00.25Z\"}\n\
             {\"topic\":\"orders\",\"message_id\":7,\"payload_base64\":\"/wA=\",\"key\":\"order-1\",\
             \"attributes\":{\"k\":\"v\"},\"push_time\":\"2027-01-15T08:00:00.25Z\",\"attempt\":2}\n"
        );
    }

    #[tokio::test]
    async fn text_is_one_line_per_message() {
        let (mut context, out) = buffered();
        print(&mut context, false, "orders", &received(b"hello"), Some(1)).expect("printed");
        assert_eq!(text(&out), "       7  2027-01-15T08:00:00.25Z  hello  key=order-1  k=v\n");
    }

    #[tokio::test]
    async fn end_of_ttl_is_printed() {
        let (mut context, out) = buffered();
        let expire_time = Some(prost_types::Timestamp { seconds: 1_800_000_030, nanos: 0 });
        let received = ReceivedMessage { expire_time, ..received(b"hello") };
        print(&mut context, true, "orders", &received, None).expect("printed");
        print(&mut context, false, "orders", &received, None).expect("printed");
        let text = text(&out);
        assert!(text.contains(",\"expire_time\":\"2027-01-15T08:00:30Z\"}\n"), "{text}");
        assert!(text.ends_with("  (TTL until 2027-01-15T08:00:30Z)\n"), "{text}");
    }

    #[tokio::test]
    async fn large_payload_prints_placeholder() {
        let (mut context, out) = buffered();
        let large = Some(trunkline_client::api::LargePayload { bytes: 5_000_000, checksum: 255 });
        let received = ReceivedMessage { large, ..received(b"") };
        print(&mut context, true, "orders", &received, None).expect("printed");
        print(&mut context, false, "orders", &received, None).expect("printed");
        assert_eq!(
            text(&out),
            "{\"topic\":\"orders\",\"message_id\":7,\"large\":{\"bytes\":5000000,\"checksum\":\"00000000000000ff\"},\
             \"key\":\"order-1\",\"attributes\":{\"k\":\"v\"},\"push_time\":\"2027-01-15T08:00:00.25Z\"}\n       7  \
             2027-01-15T08:00:00.25Z  <5000000 bytes; use trunkline fetch>  key=order-1  k=v\n"
        );
    }

    #[tokio::test]
    async fn only_text_output_escapes_controls() {
        let (mut context, out) = buffered();
        let mut hostile = received(b"a\x1b[2Jb\n       8  2027-01-15T08:00:00Z  forged");
        let message = hostile.message.as_mut().expect("it has one");
        message.key = "k\r".to_owned();
        message.attributes = [("n\n".to_owned(), "v\x07".to_owned())].into();
        print(&mut context, false, "orders", &hostile, None).expect("printed");
        assert_eq!(
            text(&out),
            "       7  2027-01-15T08:00:00.25Z  a\\x1b[2Jb\\n       8  2027-01-15T08:00:00Z  forged  key=k\\r  \
             n\\n=v\\x07\n"
        );
        let (mut context, out) = buffered();
        print(&mut context, true, "orders", &hostile, None).expect("printed");
        let line: serde_json::Value = serde_json::from_str(&text(&out)).expect("one object");
        assert_eq!(line["payload"], "a\x1b[2Jb\n       8  2027-01-15T08:00:00Z  forged");
        assert_eq!(line["key"], "k\r");
    }
}
