//! The [W3C trace context](https://www.w3.org/TR/trace-context/) of a call or a message.
//!
//! A call has its context in the headers `traceparent` and `tracestate`. A message has it in the attributes with the same
//! names, or in those that Google's libraries use. A header of the message counts like an attribute. Adding a context never
//! replaces either, and never makes a valid message or batch invalid.

use std::collections::BTreeMap;

use trunkline_types::limits::{ATTRIBUTES_BYTES_MAX, ATTRIBUTES_MAX, BATCH_BYTES_MAX};

use crate::content::{headers_bytes, pairs_bytes, size};
use crate::v1::{Header, Message};

/// Maximum length of a W3C `tracestate` that is passed on. The specification recommends this length.
const TRACESTATE_BYTES_MAX: usize = 512;
/// The name of the header and of the attribute that identify a span.
pub const TRACEPARENT: &str = "traceparent";
/// The name of the header and of the attribute with the data that tracing vendors add to a trace.
pub const TRACESTATE: &str = "tracestate";

/// The names of the attributes for a `traceparent` and a `tracestate`.
type Names = [&'static str; 2];
const STANDARD: Names = [TRACEPARENT, TRACESTATE];
const GOOGLE: Names = ["googclient_traceparent", "googclient_tracestate"];

type Attributes = BTreeMap<String, String>;

/// Identifies one span of a distributed trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The ID of the trace. All zeros is invalid.
    pub trace_id: [u8; 16],
    /// The ID of the span. All zeros is invalid.
    pub span_id: [u8; 8],
    /// Whether the span is recorded. Servers record no children of a span that is not.
    pub is_sampled: bool,
    /// The value of `tracestate`, or an empty string. A value above 512 bytes is not passed on.
    pub state: String,
}

impl TraceContext {
    /// Parses a `traceparent` such as `00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01`. Returns `None` if it is
    /// invalid.
    pub fn parse(traceparent: &str) -> Option<Self> {
        let mut parts = traceparent.trim().split('-');
        let mut next = |digits: usize| {
            let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            let part = parts.next().filter(|part| part.len() == digits && part.bytes().all(is_digit))?;
            u128::from_str_radix(part, 16).ok()
        };
        let (version, trace_id, span_id, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
        // Later versions may have more parts.
        if version == 0xff || (version == 0 && parts.next().is_some()) {
            return None;
        }
        let context = Self {
            trace_id: trace_id.to_be_bytes(),
            span_id: u64::try_from(span_id).ok()?.to_be_bytes(),
            is_sampled: flags & 1 == 1,
            state: String::new(),
        };
        context.is_valid().then_some(context)
    }

    /// Returns the context with the given `tracestate`. Ignores one above 512 bytes.
    #[must_use]
    pub fn with_state(self, tracestate: Option<&str>) -> Self {
        let state = tracestate.filter(|state| state.len() <= TRACESTATE_BYTES_MAX).unwrap_or_default();
        Self { state: state.to_owned(), ..self }
    }

    /// Returns whether neither ID is all zeros.
    pub fn is_valid(&self) -> bool {
        self.trace_id != [0; 16] && self.span_id != [0; 8]
    }

    /// Returns the context as a `traceparent` of 55 bytes.
    pub fn traceparent(&self) -> String {
        let (trace_id, span_id) = (u128::from_be_bytes(self.trace_id), u64::from_be_bytes(self.span_id));
        format!("00-{trace_id:032x}-{span_id:016x}-{:02x}", u8::from(self.is_sampled))
    }
}

impl Message {
    /// Returns the context in which the message was pushed, if it has a valid one. A span that processes the message
    /// should link to it.
    pub fn trace_context(&self) -> Option<TraceContext> {
        [STANDARD, GOOGLE].into_iter().find_map(|names| read(&self.attributes, &self.headers, names))
    }
}

/// Gives each message of a batch the context that `context_of` returns for its index and content.
///
/// A message stays unchanged if it has a `traceparent` or a `googclient_traceparent`, even an invalid one, or if the
/// context would exceed the limits of its attributes or of the batch. If only the `tracestate` does not fit, it is left out.
pub fn add_contexts(
    messages: &mut [Message],
    mut context_of: impl FnMut(usize, &Message) -> Option<TraceContext>,
) {
    let mut batch_bytes: Option<usize> = None;
    for index in 0..messages.len() {
        let Some(context) = context_of(index, &messages[index]) else { continue };
        let bytes = batch_bytes.unwrap_or_else(|| messages.iter().map(size).sum());
        let Message { attributes, headers, .. } = &mut messages[index];
        let has_context = [STANDARD, GOOGLE].iter().any(|names| has(attributes, headers, names[0]));
        let room = if has_context { 0 } else { BATCH_BYTES_MAX.saturating_sub(bytes) };
        batch_bytes = Some(bytes + write(attributes, headers, STANDARD, &context, room));
    }
}

/// Copies the context in a message's `attributes` to the ones that Google's libraries read, unless those are set or
/// would exceed the limits on attributes.
pub fn copy_context_for_google(attributes: &mut BTreeMap<String, String>) {
    if let Some(context) = read(attributes, &[], STANDARD) {
        write(attributes, &[], GOOGLE, &context, usize::MAX);
    }
}

fn read(attributes: &Attributes, headers: &[Header], [parent, state]: Names) -> Option<TraceContext> {
    let context = TraceContext::parse(text(attributes, headers, parent)?)?;
    Some(context.with_state(text(attributes, headers, state)))
}

/// Returns the value of the attribute that consumers receive under `name`.
fn text<'a>(attributes: &'a Attributes, headers: &'a [Header], name: &str) -> Option<&'a str> {
    if let Some(value) = attributes.get(name) {
        return Some(value.as_str());
    }
    std::str::from_utf8(headers.iter().rfind(|header| header.name == name)?.value.as_deref()?).ok()
}

fn has(attributes: &Attributes, headers: &[Header], name: &str) -> bool {
    attributes.contains_key(name) || headers.iter().any(|header| header.name == name)
}

/// Adds as much of `context` as fits into the limits on attributes and into `room` bytes. Returns the added bytes.
fn write(
    attributes: &mut Attributes,
    headers: &[Header],
    [parent, state]: Names,
    context: &TraceContext,
    room: usize,
) -> usize {
    let room =
        room.min(ATTRIBUTES_BYTES_MAX.saturating_sub(pairs_bytes(attributes) + headers_bytes(headers)));
    let mut added = 0;
    let mut add = |name: &str, value: String| {
        let bytes = name.len() + value.len();
        let fits = attributes.len() + headers.len() < ATTRIBUTES_MAX
            && added + bytes <= room
            && !has(attributes, headers, name);
        if fits {
            attributes.insert(name.to_owned(), value);
            added += bytes;
        }
        fits
    };
    if context.is_valid()
        && add(parent, context.traceparent())
        && (1..=TRACESTATE_BYTES_MAX).contains(&context.state.len())
    {
        add(state, context.state.clone());
    }
    added
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check;

    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    const OTHER: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";
    /// The size of the attribute `traceparent`.
    const PARENT_BYTES: usize = TRACEPARENT.len() + PARENT.len();

    fn context() -> TraceContext {
        TraceContext::parse(PARENT).unwrap().with_state(Some("vendor=1"))
    }

    fn with(attributes: &[(&str, &str)]) -> Message {
        let attributes =
            attributes.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        Message { attributes, ..Message::default() }
    }

    fn with_header(name: &str, value: &'static str, message: Message) -> Message {
        Message { headers: vec![Header { name: name.to_owned(), value: Some(value.into()) }], ..message }
    }

    fn with_count(count: usize) -> Message {
        let attributes = (0..count).map(|number| (number.to_string(), String::new())).collect();
        Message { attributes, ..Message::default() }
    }

    fn with_free_bytes(free: usize) -> Message {
        with(&[("", "v".repeat(ATTRIBUTES_BYTES_MAX - free).as_str())])
    }

    #[test]
    fn traceparent_round_trips() {
        let later = "cc-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-03-more";
        for (text, expected) in [(PARENT, PARENT), (OTHER, OTHER), (later, PARENT)] {
            assert_eq!(TraceContext::parse(text).unwrap().traceparent(), expected);
        }
    }

    #[test]
    fn invalid_traceparents_are_rejected() {
        for text in [
            "",
            "00",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "00-0AF7651916CD43DD8448EB211C80319C-B7AD6B7169203331-01",
            "00-0af7651916cd43dd8448eb211c8031-9c-b7ad6b7169203331-01",
            "00-+af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        ] {
            assert_eq!(TraceContext::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn context_is_added_only_as_far_as_it_fits() {
        for (message, added) in [
            (Message::default(), 2),
            (with_count(ATTRIBUTES_MAX - 1), 1),
            (with_count(ATTRIBUTES_MAX), 0),
            (with_free_bytes(PARENT_BYTES), 1),
            (with_free_bytes(PARENT_BYTES - 1), 0),
            (with(&[(TRACESTATE, "own=1")]), 1),
            (with(&[(TRACEPARENT, OTHER)]), 0),
            (with(&[(TRACEPARENT, "malformed")]), 0),
            (with(&[(GOOGLE[0], OTHER)]), 0),
            (with_header(TRACEPARENT, OTHER, Message::default()), 0),
            (with_header("other", "", with_count(ATTRIBUTES_MAX - 2)), 1),
            (with_header("other", "", with_free_bytes(PARENT_BYTES)), 0),
        ] {
            let mut batch = [message.clone()];
            add_contexts(&mut batch, |_, _| Some(context()));
            assert!(check::messages(&batch).is_ok());
            let (before, after) = (&message.attributes, &batch[0].attributes);
            assert_eq!(after.len(), before.len() + added, "{:?}", before.keys());
            assert!(before.iter().all(|(name, value)| after[name] == *value));
        }
    }

    #[test]
    fn full_batch_stays_valid() {
        let sized = |bytes: usize| Message { payload: vec![0; bytes].into(), ..Message::default() };
        let mut batch = vec![sized(BATCH_BYTES_MAX / 4); 4];
        batch[3] = sized(BATCH_BYTES_MAX / 4 - PARENT_BYTES);
        add_contexts(&mut batch, |index, _| (index > 0).then(context));
        assert!(check::messages(&batch).is_ok());
        assert_eq!(batch.iter().map(|message| message.attributes.len()).collect::<Vec<_>>(), [0, 1, 0, 0]);
    }

    #[test]
    fn both_kinds_of_attributes_carry_a_context() {
        let standard = with(&[(TRACEPARENT, PARENT), (TRACESTATE, "vendor=1")]);
        let google = with(&[(GOOGLE[0], PARENT), (GOOGLE[1], "vendor=1")]);
        assert_eq!([standard.trace_context(), google.trace_context()], [Some(context()), Some(context())]);
        let in_header = with_header(TRACEPARENT, PARENT, with(&[(TRACESTATE, "vendor=1")]));
        assert_eq!(in_header.trace_context(), Some(context()));

        let mut copied = standard.attributes;
        copy_context_for_google(&mut copied);
        copied.retain(|name, _| name.starts_with("googclient_"));
        assert_eq!(copied, google.attributes);

        let mut both = with(&[(TRACEPARENT, PARENT), (GOOGLE[0], OTHER)]).attributes;
        copy_context_for_google(&mut both);
        assert_eq!(both[GOOGLE[0]], OTHER);
    }
}
