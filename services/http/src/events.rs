//! Streams a topic as [server-sent events](https://html.spec.whatwg.org/multipage/server-sent-events.html).
//!
//! The ID of an event is the last message ID that the client no longer needs. Message IDs are the same in every
//! datacenter, so any pop server can continue from there, and none keeps state for a client that is not connected.

use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{iter, unfold};
use http::request::Parts;
use http::{HeaderValue, header};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;
use trunkline_api::status::{self, invalid};
use trunkline_api::v1::{ConsumeRequest, ConsumeResponse, ConsumeStart, pop_service};
use trunkline_api::{Code, Status, check};
use trunkline_rpc::Receiver;
use trunkline_rpc::http_api::{HttpResponse, Outcome, ResponseBody};
use trunkline_types::limits::PEER_NUMBER_MAX;

use crate::json::{RECEIVED_MESSAGE, parse_number, write_typed};
use crate::native::{Native, encode, expect_next};
use crate::request::Request;
use crate::response::{self, EVENT_STREAM, error_body, http_status, to_bytes};

/// The longest silence of a stream. It keeps proxies from closing the stream, and lets a page detect a dead connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which a browser waits before it reconnects.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long this datacenter may take to get a message that the client has already received from another one.
const CATCH_UP_WAIT: Duration = Duration::from_secs(3);
/// The messages and bytes that the server reads ahead of the client.
const CREDIT_MESSAGES: u32 = 1_000;
const CREDIT_BYTES: u64 = 1 << 20;

/// Returns whether a request may come from an `EventSource`, which never reconnects after a status other than 200.
pub(crate) fn is_from_event_source(head: &Parts) -> bool {
    head.headers
        .get(header::ACCEPT)
        .and_then(|accept| accept.to_str().ok())
        .is_some_and(|accept| accept.contains(EVENT_STREAM))
}

/// Returns whether the same request can succeed later, or in another datacenter.
pub(crate) fn is_transient(error: &Status) -> bool {
    error.code() == Code::OutOfRange || matches!(http_status(error), 429 | 500 | 503 | 504)
}

/// Returns a stream that only reports `error`, so that an `EventSource` reconnects.
pub(crate) fn retry_response(error: &Status) -> HttpResponse {
    response::whole(EVENT_STREAM, error_event(error))
}

pub(crate) async fn serve(request: Request, native: Native) -> Outcome {
    let start = find_start(&request, &native).await?;
    let mut first = format!("retry: {}\n", RETRY_DELAY.as_millis());
    // With this ID, a browser misses nothing if it reconnects before the first message.
    let data = json!({"topicId": start.topic_id.to_string()});
    write_event(&mut first, "start", Some(start.from.saturating_sub(1)), &data);

    let (sender, mut receiver) = native.open(pop_service::CONSUME).await?;
    let _ = sender.send(encode(ConsumeRequest { start: Some(start), ..ConsumeRequest::default() })).await;
    let _ = sender.send(credit(0, CREDIT_BYTES)).await;
    // The third request is accepted only after the server has taken the second, and has thus admitted the stream.
    if sender.send(credit(CREDIT_MESSAGES, 0)).await.is_err() {
        expect_next(&mut receiver).await?;
    }
    let events = iter([to_bytes(first)]).chain(unfold(Some(Events { sender, receiver }), next_part));
    let mut response =
        response::with_body(EVENT_STREAM, ResponseBody::Stream(events.map(Ok::<Bytes, Status>).boxed()));
    // Makes nginx pass each event on at once.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

async fn find_start(request: &Request, native: &Native) -> Result<ConsumeStart, Status> {
    let last = match request.text("lastEventId") {
        "" => None,
        id => Some(
            parse_number(id)
                .filter(|id| *id < PEER_NUMBER_MAX)
                .ok_or_else(|| invalid("lastEventId", "must be the ID of an event"))?,
        ),
    };
    let (topic, from) = (request.text("topic"), request.number("from"));
    if from.is_some_and(|from| from > PEER_NUMBER_MAX) {
        return Err(invalid("from", format!("must be at most {PEER_NUMBER_MAX}")));
    }
    let end = native.find_end(topic, request.topic_id()).await?;
    if let Some(last) = last.filter(|last| *last > end.watermark) {
        let read = native.look_up(topic, end.topic_id, last, CATCH_UP_WAIT).await?;
        // If the ID is from an earlier topic with this name, waiting for it would skip the messages of the new one.
        if read.messages.is_empty() && read.expired.is_empty() {
            return Err(Status::out_of_range(format!(
                "the last event ID is {last}, but topic {topic} ends at {} in this datacenter; either the datacenter is \
                 behind, or the topic was created again",
                read.watermark
            )));
        }
    }
    let from = last.map(|last| last + 1).or(from).unwrap_or(end.watermark + 1);
    Ok(ConsumeStart { topic: topic.to_owned(), topic_id: end.topic_id, from, ..ConsumeStart::default() })
}

/// A `Consume` stream without a subscription. It pauses while the client does not read, because it gets no credit.
struct Events {
    sender: mpsc::Sender<Bytes>,
    receiver: Receiver<ConsumeResponse>,
}

/// Returns the next part of the body. An error is its last event.
async fn next_part(events: Option<Events>) -> Option<(Bytes, Option<Events>)> {
    let mut events = events?;
    let next = timeout(HEARTBEAT_INTERVAL, expect_next(&mut events.receiver)).await;
    let part = match next {
        Ok(Ok(response)) => {
            let (part, credit) = to_events(response);
            let _ = events.sender.send(credit).await;
            part
        }
        Ok(Err(error)) => return Some((error_event(&error), None)),
        Err(_) => Bytes::from_static(b"event: heartbeat\ndata: {}\n\n"),
    };
    Some((part, Some(events)))
}

/// Returns the events for `response`, and the request that replaces the credit that it has used.
fn to_events(response: ConsumeResponse) -> (Bytes, Bytes) {
    let (mut text, mut messages, mut bytes) = (String::new(), 0, 0);
    // Without a subscription, an expired range precedes the messages of its response.
    for range in response.expired {
        let data = json!({"from": range.from.to_string(), "to": range.to.to_string()});
        write_event(&mut text, "expired", Some(range.to.saturating_sub(1)), &data);
    }
    for received in response.deliveries.into_iter().filter_map(|delivery| delivery.message) {
        write_event(
            &mut text,
            "message",
            Some(received.message_id),
            &write_typed(RECEIVED_MESSAGE, &received),
        );
        messages += 1;
        bytes += received.message.as_ref().map_or(0, check::size) as u64;
    }
    (to_bytes(text), credit(messages, bytes))
}

fn credit(credit_messages: u32, credit_bytes: u64) -> Bytes {
    encode(ConsumeRequest { credit_messages, credit_bytes, ..ConsumeRequest::default() })
}

fn error_event(error: &Status) -> Bytes {
    let delay = status::retry_after(error).unwrap_or_default().max(RETRY_DELAY);
    let mut text = format!("retry: {}\n", delay.as_millis());
    // The topic has been deleted. A client that reconnects needs all messages of the next topic with this name.
    let id = (error.code() == Code::NotFound).then_some(0);
    write_event(&mut text, "error", id, &error_body(error, http_status(error)));
    to_bytes(text)
}

/// Appends one event. JSON escapes every line break, so `data` is a single line.
fn write_event(text: &mut String, kind: &str, id: Option<u64>, data: &Value) {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    let _ = write!(text, "event: {kind}\n{id}data: {data}\n\n");
}
