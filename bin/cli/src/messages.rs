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
use trunkline_client::api::{ExpiredRange, Message, Provenance, ProvenanceKind, ReceivedMessage};
use trunkline_client::{Fetch, Status};

use crate::context::Context;
use crate::output;

/// The JSON form of a message. It has `payload` if the payload is UTF-8, and `payload_base64` otherwise.
#[derive(Debug, Serialize)]
pub(crate) struct Line<'a> {
    topic: &'a str,
    pub(crate) message_id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
    /// Replaces the payload if it must be downloaded with `trunkline fetch`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) large: Option<Large>,
    pub(crate) key: &'a str,
    attributes: &'a BTreeMap<String, String>,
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

    /// Returns the payload as escaped text, or its size if it is binary or large.
    pub(crate) fn payload(&self) -> Cow<'_, str> {
        match (&self.large, &self.payload_base64) {
            (Some(large), _) => format!("<{} bytes; use trunkline fetch>", large.bytes).into(),
            (None, Some(base64)) => format!("<{} bytes>", base64.trim_end_matches('=').len() * 3 / 4).into(),
            (None, None) => output::escape(self.payload.unwrap_or_default()),
        }
    }

    fn write(&self, out: &mut dyn Write, payload: &str) -> io::Result<()> {
        write!(out, "{:>8}  {}  {payload}", self.message_id, self.push_time)?;
        if !self.key.is_empty() {
            write!(out, "  key={}", output::escape(self.key))?;
        }
        for (name, value) in self.attributes {
            write!(out, "  {}={}", output::escape(name), output::escape(value))?;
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
            write!(out, "  (message {id} redriven to {consumer})")?;
        }
        writeln!(out)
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

/// Prints the payload and a newline.
pub(crate) fn print_raw(context: &mut Context, received: &ReceivedMessage) -> io::Result<()> {
    let out = context.out.raw();
    out.write_all(&content(received).payload)?;
    writeln!(out)
}

/// Describes the message IDs from `from` up to but excluding `to`.
pub(crate) fn describe_expired(from: u64, to: u64) -> String {
    format!("messages {from} to {} have expired", to.saturating_sub(1))
}

/// Prints a range of message IDs that expired before they were read.
pub(crate) fn print_expired(context: &mut Context, topic: &str, range: &ExpiredRange) -> io::Result<()> {
    let line = Expired { topic, expired_from: range.from, expired_to: range.to };
    context
        .out
        .print(&line, |line, out| writeln!(out, "{}", describe_expired(line.expired_from, line.expired_to)))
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
