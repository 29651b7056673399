//! Prints messages as text or JSON.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use trunkline_client::api::{ExpiredRange, Header, Message, Provenance, ProvenanceKind, ReceivedMessage};
use trunkline_client::{Fetch, Status};

use crate::context::Context;
use crate::output;

/// The JSON form of a message. It has exactly one of `payload` (UTF-8), `payload_base64`, `null_payload` and `large`.
#[derive(Debug, Serialize)]
pub(crate) struct Line<'a> {
    topic: &'a str,
    #[serde(skip_serializing_if = "output::is_first")]
    partition: u32,
    message_id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    null_payload: bool,
    /// Replaces the payload if it must be downloaded with `trunkline fetch`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) large: Option<Large>,
    key: &'a str,
    /// A key that is empty or not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    attributes: &'a BTreeMap<String, String>,
    /// All headers, if `attributes` cannot express them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    headers: Vec<HeaderLine<'a>>,
    /// The producer's timestamp, unless it is after the year 9999.
    #[serde(skip_serializing_if = "Option::is_none")]
    timestamp: Option<String>,
    pub(crate) push_time: String,
    /// The end of the message's TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    expire_time: Option<String>,
    /// For a delayed message, the time at which it was due.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) due_time: Option<String>,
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
            partition: received.partition,
            message_id: received.message_id,
            payload: text.filter(|_| received.large.is_none() && !message.null_payload),
            payload_base64: text.is_none().then(|| STANDARD.encode(&message.payload)),
            null_payload: message.null_payload,
            large: received
                .large
                .as_ref()
                .map(|large| Large { bytes: large.bytes, checksum: format!("{:016x}", large.checksum) }),
            key: &message.key,
            key_base64: message.binary_key.as_ref().map(|key| STANDARD.encode(key)),
            attributes: &message.attributes,
            headers: message.headers.iter().map(HeaderLine::new).collect(),
            timestamp: message.timestamp.and_then(rfc_3339),
            push_time: time(received.push_time.as_ref()),
            expire_time: received.expire_time.map(|at| time(Some(&at))),
            due_time: received.due_time.map(|due| time(Some(&due))),
            attempt: None,
            redriven_to: redrive(received).map(|redrive| redrive.consumer.as_str()),
            original_id: redrive(received).map(|redrive| redrive.original_id),
        }
    }

    /// Returns the ID in the form that commands accept.
    pub(crate) fn id(&self) -> String {
        output::message_id(self.partition, self.message_id)
    }

    /// Returns the payload as escaped text, or its size if it is binary or large.
    pub(crate) fn payload(&self) -> Cow<'_, str> {
        match (&self.large, &self.payload_base64) {
            (Some(large), _) => format!("<{} bytes; use trunkline fetch>", large.bytes).into(),
            (None, Some(base64)) => format!("<{} bytes>", base64.trim_end_matches('=').len() * 3 / 4).into(),
            (None, None) if self.null_payload => "<null>".into(),
            (None, None) => output::escape(self.payload.unwrap_or_default()),
        }
    }

    /// Returns the key as escaped text, or as `base64:…`. The result is empty if the message has no key.
    pub(crate) fn key(&self) -> Cow<'_, str> {
        match &self.key_base64 {
            Some(base64) => format!("base64:{base64}").into(),
            None => output::escape(self.key),
        }
    }

    fn write(&self, out: &mut dyn Write, payload: &str) -> io::Result<()> {
        write!(out, "{:>8}  {}  {payload}", self.id(), self.push_time)?;
        let key = self.key();
        if !key.is_empty() {
            write!(out, "  key={key}")?;
        }
        if self.headers.is_empty() {
            for (name, value) in self.attributes {
                write!(out, "  {}={}", output::escape(name), output::escape(value))?;
            }
        }
        for HeaderLine { name, value } in &self.headers {
            write!(out, "  {}", output::escape(name))?;
            match value {
                HeaderValue::Text(None) => {}
                HeaderValue::Text(Some(text)) => write!(out, "={}", output::escape(text))?,
                HeaderValue::Binary(base64) => write!(out, "=base64:{base64}")?,
            }
        }
        if let Some(at) = &self.timestamp {
            write!(out, "  (timestamp {at})")?;
        }
        if let Some(due) = &self.due_time {
            write!(out, "  (due {due})")?;
        }
        if let Some(at) = &self.expire_time {
            write!(out, "  (TTL until {at})")?;
        }
        if let Some(attempt) = self.attempt.filter(|&attempt| attempt > 1) {
            write!(out, "  (attempt {attempt})")?;
        }
        if let Some((id, consumer)) = self.original_id.zip(self.redriven_to) {
            write!(out, "  (message {} redriven to {consumer})", output::message_id(self.partition, id))?;
        }
        writeln!(out)
    }
}

/// The JSON form of a header.
#[derive(Debug, Serialize)]
struct HeaderLine<'a> {
    name: &'a str,
    #[serde(flatten)]
    value: HeaderValue<'a>,
}

#[derive(Debug, Serialize)]
enum HeaderValue<'a> {
    /// UTF-8, or null.
    #[serde(rename = "value")]
    Text(Option<&'a str>),
    #[serde(rename = "value_base64")]
    Binary(String),
}

impl<'a> HeaderLine<'a> {
    fn new(header: &'a Header) -> Self {
        let value = match header.value.as_deref().map(|bytes| (str::from_utf8(bytes), bytes)) {
            None => HeaderValue::Text(None),
            Some((Ok(text), _)) => HeaderValue::Text(Some(text)),
            Some((Err(_), bytes)) => HeaderValue::Binary(STANDARD.encode(bytes)),
        };
        Self { name: &header.name, value }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Large {
    pub(crate) bytes: u64,
    /// XXH3-64, in hexadecimal digits.
    checksum: String,
}

#[derive(Debug, Serialize)]
struct Expired<'a> {
    topic: &'a str,
    #[serde(skip_serializing_if = "output::is_first")]
    partition: u32,
    expired_from: u64,
    expired_to: u64,
}

/// Prints a message. `attempt` is the delivery attempt, which only popped messages have.
pub(crate) fn print(
    context: &mut Context,
    topic: &str,
    received: &ReceivedMessage,
    attempt: Option<u32>,
) -> io::Result<()> {
    let line = Line { attempt, ..Line::new(topic, received) };
    context.out.print(&line, |line, out| line.write(out, &line.payload()))
}

/// Like [`print()`], for a message that is about to be acknowledged. The text has a binary payload too, as `base64:…`.
pub(crate) fn print_whole(
    context: &mut Context,
    topic: &str,
    received: &ReceivedMessage,
    attempt: u32,
) -> io::Result<()> {
    let line = Line { attempt: Some(attempt), ..Line::new(topic, received) };
    context.out.print(&line, |line, out| match &line.payload_base64 {
        Some(base64) => line.write(out, &format!("base64:{base64}")),
        None => line.write(out, &line.payload()),
    })
}

/// Returns the payload, key and attributes of a message.
pub(crate) fn content(received: &ReceivedMessage) -> &Message {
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
    let line = Expired { topic, partition: range.partition, expired_from: range.from, expired_to: range.to };
    context.out.print(&line, |line, out| {
        writeln!(out, "{}", describe_expired(line.partition, line.expired_from, line.expired_to))
    })
}

/// Formats a timestamp as RFC 3339 in UTC, with millisecond precision.
pub(crate) fn time(at: Option<&prost_types::Timestamp>) -> String {
    rfc_3339(at.copied().unwrap_or_default()).unwrap_or_default()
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

    /// Returns the printed message as JSON and as text.
    fn printed(received: &ReceivedMessage, attempt: Option<u32>) -> [String; 2] {
        [true, false].map(|json| {
            let (mut context, out) = buffered(json);
            print(&mut context, "orders", received, attempt).expect("printed");
            text(&out)
        })
    }

    #[tokio::test]
    async fn message_is_one_line() {
        assert_eq!(
            printed(&received(b"hello"), None),
            [
                "{\"topic\":\"orders\",\"message_id\":7,\"payload\":\"hello\",\"key\":\"order-1\",\
                 \"attributes\":{\"k\":\"v\"},\"push_time\":\"2027-01-15T08:00:00.25Z\"}\n",
                "       7  2027-01-15T08:00:00.25Z  hello  key=order-1  k=v\n"
            ]
        );
        assert_eq!(
            printed(&received(&[0xff, 0]), Some(2)),
            [
                "{\"topic\":\"orders\",\"message_id\":7,\"payload_base64\":\"/wA=\",\"key\":\"order-1\",\
                 \"attributes\":{\"k\":\"v\"},\"push_time\":\"2027-01-15T08:00:00.25Z\",\"attempt\":2}\n",
                "       7  2027-01-15T08:00:00.25Z  <2 bytes>  key=order-1  k=v  (attempt 2)\n"
            ]
        );
    }

    #[tokio::test]
    async fn record_fields_are_printed() {
        let header =
            |value: Option<&'static [u8]>| Header { name: "h".to_owned(), value: value.map(Into::into) };
        let mut message = Message {
            null_payload: true,
            binary_key: Some(vec![0xff_u8].into()),
            attributes: [("h".to_owned(), "a\n".to_owned())].into(),
            headers: vec![header(None), header(Some(b"\xfe")), header(Some(b"a\n"))],
            timestamp: Some(prost_types::Timestamp { seconds: 60, nanos: 0 }),
            ..Message::default()
        };
        let print = |message: &Message| {
            printed(&ReceivedMessage { message: Some(message.clone()), ..received(b"") }, None)
        };
        let [json, text] = print(&message);
        let expected = serde_json::json!({
            "topic": "orders", "message_id": 7, "null_payload": true, "key": "", "key_base64": "/w==",
            "attributes": {"h": "a\n"},
            "headers": [{"name": "h", "value": null}, {"name": "h", "value_base64": "/g=="}, {"name": "h", "value": "a\n"}],
            "timestamp": "1970-01-01T00:01:00Z", "push_time": "2027-01-15T08:00:00.25Z",
        });
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).expect("one object"), expected);
        let end = "Z  <null>  key=base64:/w==  h  h=base64:/g==  h=a\\n  (timestamp 1970-01-01T00:01:00Z)\n";
        assert!(text.ends_with(end), "{text}");

        message.timestamp = Some(prost_types::Timestamp { seconds: 1 << 38, nanos: 0 });
        assert!(!print(&message).concat().contains("timestamp"), "the year is above 9999");
    }

    #[tokio::test]
    async fn end_of_ttl_is_printed() {
        let expire_time = Some(prost_types::Timestamp { seconds: 1_800_000_030, nanos: 0 });
        let [json, text] = printed(&ReceivedMessage { expire_time, ..received(b"hello") }, None);
        assert!(json.ends_with(",\"expire_time\":\"2027-01-15T08:00:30Z\"}\n"), "{json}");
        assert!(text.ends_with("  (TTL until 2027-01-15T08:00:30Z)\n"), "{text}");
    }

    #[tokio::test]
    async fn large_payload_prints_placeholder() {
        let large = Some(trunkline_client::api::LargePayload { bytes: 5_000_000, checksum: 255 });
        assert_eq!(
            printed(&ReceivedMessage { large, ..received(b"") }, None),
            [
                "{\"topic\":\"orders\",\"message_id\":7,\"large\":{\"bytes\":5000000,\"checksum\":\"00000000000000ff\"},\
                 \"key\":\"order-1\",\"attributes\":{\"k\":\"v\"},\"push_time\":\"2027-01-15T08:00:00.25Z\"}\n",
                "       7  2027-01-15T08:00:00.25Z  <5000000 bytes; use trunkline fetch>  key=order-1  k=v\n"
            ]
        );
    }

    #[tokio::test]
    async fn only_text_output_escapes_controls() {
        let mut hostile = received(b"a\x1b[2Jb\n       8  2027-01-15T08:00:00Z  forged");
        let message = hostile.message.as_mut().expect("it has one");
        message.key = "k\r".to_owned();
        message.attributes = [("n\n".to_owned(), "v\x07".to_owned())].into();
        let [json, text] = printed(&hostile, None);
        assert_eq!(
            text,
            "       7  2027-01-15T08:00:00.25Z  a\\x1b[2Jb\\n       8  2027-01-15T08:00:00Z  forged  key=k\\r  \
             n\\n=v\\x07\n"
        );
        let line: serde_json::Value = serde_json::from_str(&json).expect("one object");
        assert_eq!(line["payload"], "a\x1b[2Jb\n       8  2027-01-15T08:00:00Z  forged");
        assert_eq!(line["key"], "k\r");
    }
}
