//! The display of payloads, keys and header values, which can be binary or large.

use std::fmt::Write as _;
use std::str;

use maud::{Markup, html};
use serde::de::IgnoredAny;
use trunkline_client::api::{Message, ReceivedMessage};

use crate::format;

/// The part of a payload that a table row shows.
const PREVIEW_BYTES: usize = 200;
/// The parts of a text payload and of a binary payload that a message's page shows.
const TEXT_BYTES: usize = 64 << 10;
const BINARY_BYTES: usize = 4 << 10;
/// The part of a binary key or header value that a message's page shows.
const BINARY_VALUE_BYTES: usize = 256;
const BYTES_PER_LINE: usize = 16;
/// JSON is shown as it is if indenting makes it longer than this, as deep nesting does.
const INDENTED_BYTES_MAX: usize = 4 * TEXT_BYTES;

/// Returns the size of a message's payload in bytes.
pub(crate) fn size(received: &ReceivedMessage) -> u64 {
    let inline = received.message.as_ref().map_or(0, |message| message.payload.len() as u64);
    received.large.as_ref().map_or(inline, |large| large.bytes)
}

/// Returns the table cells for the key, the size and the start of the payload.
pub(crate) fn cells(received: &ReceivedMessage) -> Markup {
    let missing = Message::default();
    let message = received.message.as_ref().unwrap_or(&missing);
    let shortened: String = message.key.chars().take(40).collect();
    let payload = (!message.null_payload).then_some(&message.payload[..]);
    html! {
        td.name {
            @if message.binary_key.is_some() {
                (preview(message.key_bytes(), BYTES_PER_LINE, BYTES_PER_LINE / 2))
            } @else {
                (format::or_none(&shortened)) @if shortened.len() < message.key.len() { "…" }
            }
        }
        td.number { (format::bytes(size(received))) }
        td.preview {
            @if received.large.is_some() {
                span.muted { "Large payload" }
            } @else {
                (preview(payload, PREVIEW_BYTES, BYTES_PER_LINE))
            }
        }
    }
}

/// Returns a key or the value of a header as a message's page shows it. `None` is null.
pub(crate) fn value(bytes: Option<&[u8]>) -> Markup {
    preview(bytes, TEXT_BYTES, BINARY_VALUE_BYTES)
}

/// Returns the start of `bytes` as text or in hexadecimal, each with its own limit. `None` is null.
fn preview(bytes: Option<&[u8]>, text_bytes_max: usize, binary_bytes_max: usize) -> Markup {
    let Some(bytes) = bytes else { return html! { span.muted { "Null" } } };
    let start = &bytes[..bytes.len().min(binary_bytes_max)];
    html! {
        @match text(bytes, text_bytes_max) {
            Some("") => { span.muted { "Empty" } }
            Some(text) => { span.mono { (text) @if text.len() < bytes.len() { "…" } } }
            None => { span.muted { "Binary " } span.mono { (hex(start)) @if start.len() < bytes.len() { "…" } } }
        }
    }
}

/// Returns the start of `payload` as text or as a hex dump, and the number of bytes that it covers.
pub(crate) fn display(payload: &[u8]) -> (String, usize) {
    if let Some(text) = text(payload, TEXT_BYTES) {
        return (text.to_owned(), text.len());
    }
    let shown = &payload[..payload.len().min(BINARY_BYTES)];
    let mut dump = String::new();
    for (index, line) in shown.chunks(BYTES_PER_LINE).enumerate() {
        let printable = |byte: &u8| if byte.is_ascii_graphic() { char::from(*byte) } else { '.' };
        let characters: String = line.iter().map(printable).collect();
        let _ = writeln!(dump, "{:08x}  {:48} {characters}", index * BYTES_PER_LINE, hex(line));
    }
    (dump, shown.len())
}

/// Returns the text of [`display`] with one value per line, if `payload` is a JSON object or array (RFC 8259).
///
/// Only white space between tokens changes. Numbers, escapes, repeated keys and the order of keys stay as they are.
pub(crate) fn indented_json(payload: &[u8]) -> Option<String> {
    let source = text(payload, TEXT_BYTES).filter(|text| text.trim_start().starts_with(['{', '[']))?;
    serde_json::from_slice::<IgnoredAny>(payload).ok()?;
    let (mut indented, mut depth) = (String::new(), 0_usize);
    let (mut is_in_string, mut is_escaped) = (false, false);
    // The last character outside of a string.
    let mut previous = ' ';
    for character in source.chars() {
        if is_in_string {
            is_in_string = is_escaped || character != '"';
            is_escaped = !is_escaped && character == '\\';
        } else if character.is_ascii_whitespace() {
            continue;
        } else {
            let (follows_opening, is_closing) =
                (matches!(previous, '{' | '['), matches!(character, '}' | ']'));
            depth = (depth + usize::from(follows_opening)).checked_sub(usize::from(is_closing))?;
            // An empty object or array stays on one line.
            if previous == ',' || follows_opening != is_closing {
                indented.push('\n');
                indented.push_str(&"  ".repeat(depth));
            } else if previous == ':' {
                indented.push(' ');
            }
            (is_in_string, previous) = (character == '"', character);
        }
        indented.push(character);
        if indented.len() > INDENTED_BYTES_MAX {
            return None;
        }
    }
    Some(indented)
}

/// Returns up to `bytes_max` bytes of `payload` if they are UTF-8 without control characters other than white space.
fn text(payload: &[u8], bytes_max: usize) -> Option<&str> {
    let start = &payload[..payload.len().min(bytes_max)];
    let text = match str::from_utf8(start) {
        Ok(text) => text,
        // The limit has cut a character in two.
        Err(error) if error.error_len().is_none() && start.len() < payload.len() => {
            str::from_utf8(&start[..error.valid_up_to()]).ok()?
        }
        Err(_) => return None,
    };
    text.chars().all(|character| !character.is_control() || character.is_ascii_whitespace()).then_some(text)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_cut_between_characters() {
        assert_eq!(text("aäb".as_bytes(), 2), Some("a"));
        assert_eq!(text(b"a\tb\n", 10), Some("a\tb\n"));
        for binary in [&b"a\xc3"[..], b"a\0b", b"\xff", b"\x1b[2J"] {
            assert_eq!(text(binary, 10), None, "{binary:?}");
        }
    }

    #[test]
    fn json_changes_only_in_white_space() {
        let payload = br#" {"z":12345678901234567890123, "a" : [1.10,1e999,{ }],"a":"{,\"\\","\u0041":[]}"#;
        let expected = r#"{
  "z": 12345678901234567890123,
  "a": [
    1.10,
    1e999,
    {}
  ],
  "a": "{,\"\\",
  "\u0041": []
}"#;
        assert_eq!(indented_json(payload).as_deref(), Some(expected));
        let nested = "[".repeat(30_000) + &"]".repeat(30_000);
        for other in ["{\"a\": 1", "[1 2]", "{} {}", "\"text\"", "7", nested.as_str()] {
            assert_eq!(indented_json(other.as_bytes()), None, "{other:.20}");
        }
    }

    #[test]
    fn binary_payload_becomes_a_bounded_hex_dump() {
        assert_eq!(display(b"\0hi"), (format!("00000000  {:48} .hi\n", "00 68 69"), 3));
        assert_eq!(display(&[0; 10_000]).1, BINARY_BYTES);
    }
}
