//! Streams a topic as [server-sent events](https://html.spec.whatwg.org/multipage/server-sent-events.html).
//!
//! The ID of an event has, for each partition, the last message ID that the client no longer needs, and then the topic's ID.
//! All are the same in every datacenter, so any pop server can continue from there, and none keeps state for a client that is
//! not connected.

use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{iter, unfold};
use futures::{StreamExt as _, TryStreamExt as _};
use http::request::Parts;
use http::{HeaderValue, header};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;
use trunkline_api::cause::Cause;
use trunkline_api::status::{self, invalid, reason};
use trunkline_api::v1::{ConsumeRequest, ConsumeResponse, ConsumeStart, ExpiredRange, pop_service};
use trunkline_api::{Code, Status, check};
use trunkline_json::{http_status, parse_number, to_json};
use trunkline_rpc::http_api::{HttpResponse, Outcome, ResponseBody};
use trunkline_rpc::{RawMessage, Receiver};
use trunkline_types::FeatureVersion;
use trunkline_types::limits::PEER_NUMBER_MAX;

use crate::native::{Native, encode, expect_next};
use crate::request::Request;
use crate::response::{self, EVENT_STREAM, error_body, to_bytes};

/// The longest silence of a stream. It keeps proxies from closing the stream, and lets a page detect a dead connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which a browser waits before it reconnects.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long this datacenter may take to get a message that the client has already received from another one.
const CATCH_UP_WAIT: Duration = Duration::from_secs(3);
/// The messages and bytes that the server reads ahead of the client.
const CREDIT_MESSAGES: u32 = 1_000;
const CREDIT_BYTES: u64 = 1 << 20;
/// The most partitions of one stream. Its event IDs then have at most 4 KiB, and fit into the headers of a request.
const STREAM_PARTITIONS_MAX: u32 = 256;
/// The number of partitions whose ends a new stream looks up at once.
const CONCURRENT_LOOKUPS: usize = 16;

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
    let partition = request.partition()?;
    let (topic_id, from_ids) = find_start(&request, partition, &native).await?;
    let position = Position {
        last_ids: from_ids.iter().map(|from| from.saturating_sub(1)).collect(),
        partition,
        // A server of version 1 would reject such an event ID, and the browser would give up.
        topic_id: (native.0.feature_version() >= FeatureVersion::SECOND).then_some(topic_id),
    };
    let mut first = format!("retry: {}\n", RETRY_DELAY.as_millis());
    // With this ID, a browser misses nothing if it reconnects before the first message.
    write_event(&mut first, "start", Some(position.event_id()), &json!({"topicId": topic_id.to_string()}));

    let (from, from_ids) = if partition.is_some() { (from_ids[0], Vec::new()) } else { (0, from_ids) };
    let topic = request.text("topic").to_owned();
    let start = ConsumeStart { topic, topic_id, partition, from, from_ids, ..ConsumeStart::default() };
    let (sender, mut receiver) = native.open(pop_service::CONSUME).await?;
    let _ =
        sender.send(encode(ConsumeRequest { start: Some(start), ..ConsumeRequest::default() }).into()).await;
    let _ = sender.send(credit(0, CREDIT_BYTES)).await;
    // The third request is accepted only after the server has taken the second, and has thus admitted the stream.
    if sender.send(credit(CREDIT_MESSAGES, 0)).await.is_err() {
        expect_next(&mut receiver).await?;
    }
    let events =
        iter([to_bytes(first)]).chain(unfold(Some(Events { sender, receiver, position }), next_part));
    let mut response =
        response::with_body(EVENT_STREAM, ResponseBody::Stream(events.map(Ok::<Bytes, Status>).boxed()));
    // Makes nginx pass each event on at once.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

/// Returns the topic's ID, and the first message ID of `partition`, or of each partition if that is `None`.
async fn find_start(
    request: &Request,
    partition: Option<u32>,
    native: &Native,
) -> Result<(u64, Vec<u64>), Status> {
    let last = match request.text("lastEventId") {
        "" => None,
        id => Some(
            EventId::parse(id, if partition.is_some() { 1 } else { STREAM_PARTITIONS_MAX })
                .ok_or_else(|| invalid("lastEventId", "must be the ID of an event of this stream"))?,
        ),
    };
    let mut last_ids = None;
    if let Some(EventId { message_ids, topic_id }) = last {
        // The message IDs of a topic that was created again restart, and the client needs all of them.
        let is_replaced = match topic_id {
            Some(id) => is_deleted(native, request.text("topic"), id).await?,
            None => false,
        };
        last_ids = Some(if is_replaced { Vec::new() } else { message_ids });
    }
    let (topic, from) = (request.text("topic"), request.number("from"));
    if from.is_some_and(|from| from > PEER_NUMBER_MAX) {
        return Err(invalid("from", format!("must be at most {PEER_NUMBER_MAX}")));
    }
    let needs_partition = last_ids.is_none() && from.is_some_and(|from| from > 0);
    let found = native.find_end(topic, request.topic_id(), partition).await;
    let cause = found.as_ref().err().map(Cause::of);
    let (end, count) = match cause {
        Some(Cause::WrongPartition(count))
            if partition.is_none() && !needs_partition && count.get() <= STREAM_PARTITIONS_MAX =>
        {
            (native.find_end(topic, request.topic_id(), Some(0)).await?, count.get() as usize)
        }
        _ => (found?, 1),
    };
    // The client may know of partitions that this server has not seen yet.
    let count = count.max(last_ids.as_ref().map_or(0, Vec::len));
    let mut lookups = Vec::new();
    for (index, number) in (0..count).zip(partition.unwrap_or(0)..) {
        let watermark = (index == 0).then_some(end.watermark);
        let source = Source { native, topic, topic_id: end.topic_id, partition: number, watermark };
        lookups
            .push(source.first_id(last_ids.as_ref().map(|ids| ids.get(index).copied().unwrap_or(0)), from));
    }
    let from_ids: Vec<u64> = iter(lookups).buffered(CONCURRENT_LOOKUPS).try_collect().await?;
    Ok((end.topic_id, from_ids))
}

/// Returns whether `topic` no longer has the ID `topic_id`. The read also waits for a creation in another datacenter.
async fn is_deleted(native: &Native, topic: &str, topic_id: u64) -> Result<bool, Status> {
    match native.find_end(topic, topic_id, Some(0)).await {
        Err(error) if error.code() == Code::NotFound => Ok(true),
        found => found.map(|_| false),
    }
}

/// The parts of an event ID, such as `17.0.42-9`.
struct EventId {
    /// By partition, without the zeros at the end.
    message_ids: Vec<u64>,
    topic_id: Option<u64>,
}

impl EventId {
    fn parse(text: &str, partitions_max: u32) -> Option<Self> {
        let (text, topic_id) = match text.split_once('-') {
            Some((text, topic_id)) => (text, Some(parse_number(topic_id)?)),
            None => (text, None),
        };
        let parse = |id: &str| parse_number(id).filter(|id| *id < PEER_NUMBER_MAX);
        let mut ids = text.splitn(partitions_max as usize, '.').map(parse).collect::<Option<Vec<u64>>>()?;
        ids.truncate(ids.iter().rposition(|id| *id > 0).map_or(0, |last| last + 1));
        Some(Self { message_ids: ids, topic_id })
    }
}

/// One partition of a new stream.
struct Source<'a> {
    native: &'a Native,
    topic: &'a str,
    topic_id: u64,
    partition: u32,
    /// `None` if it must be looked up.
    watermark: Option<u64>,
}

impl Source<'_> {
    /// Returns the ID after `last`, or else `from`, or else that of the next new message.
    async fn first_id(self, last: Option<u64>, from: Option<u64>) -> Result<u64, Status> {
        match (last, from) {
            (Some(0), _) => Ok(1),
            (Some(last), _) => self.wait_for(last).await.map(|()| last + 1),
            (None, Some(from)) => Ok(from),
            (None, None) => Ok(self.watermark().await? + 1),
        }
    }

    async fn watermark(&self) -> Result<u64, Status> {
        match self.watermark {
            Some(watermark) => Ok(watermark),
            None => {
                Ok(self.native.find_end(self.topic, self.topic_id, Some(self.partition)).await?.watermark)
            }
        }
    }

    /// Fails unless the partition reaches the ID `last` soon. If that ID is from an earlier topic with this name, a stream
    /// that waited for it would skip the messages of the new one.
    async fn wait_for(&self, last: u64) -> Result<(), Status> {
        let Self { native, topic, topic_id, partition, .. } = *self;
        let problem = match self.watermark().await {
            Ok(watermark) if last <= watermark => return Ok(()),
            Ok(_) => {
                let read = native.look_up(topic, topic_id, Some(partition), last, CATCH_UP_WAIT).await?;
                if !read.messages.is_empty() || !read.expired.is_empty() || read.next > last {
                    return Ok(());
                }
                format!("ends at {}", read.watermark)
            }
            Err(error) if matches!(Cause::of(&error), Cause::WrongPartition(_)) => {
                "does not exist".to_owned()
            }
            Err(error) => return Err(error),
        };
        Err(Status::out_of_range(format!(
            "the last event ID has message {last} of partition {partition}, but that partition of topic {topic} {problem} \
             in this datacenter; either the datacenter is behind, or the topic was created again"
        )))
    }
}

/// The progress of a stream.
struct Position {
    /// For each partition of the stream, the last message ID that the client no longer needs.
    last_ids: Vec<u64>,
    /// The only partition of the stream, if the request names one.
    partition: Option<u32>,
    /// `None` if event IDs must not have it.
    topic_id: Option<u64>,
}

impl Position {
    fn event_id(&self) -> String {
        let mut text = String::new();
        for id in &self.last_ids {
            let separator = if text.is_empty() { "" } else { "." };
            let _ = write!(text, "{separator}{id}");
        }
        if let Some(topic_id) = self.topic_id {
            let _ = write!(text, "-{topic_id}");
        }
        text
    }

    /// Records that the client no longer needs `partition` up to `id`, and returns the new event ID.
    fn advance(&mut self, partition: u32, id: u64) -> Result<String, Status> {
        let index = if self.partition.is_some() { 0 } else { partition as usize };
        if index >= STREAM_PARTITIONS_MAX as usize {
            return Err(status::failed_precondition(
                reason::WRONG_PARTITION,
                format!(
                    "partition must be set, because the topic now has more than {STREAM_PARTITIONS_MAX} partitions"
                ),
            ));
        }
        self.last_ids.resize(self.last_ids.len().max(index + 1), 0);
        self.last_ids[index] = id;
        Ok(self.event_id())
    }
}

/// A `Consume` stream without a subscription. It pauses while the client does not read, because it gets no credit.
struct Events {
    sender: mpsc::Sender<RawMessage>,
    receiver: Receiver<ConsumeResponse>,
    position: Position,
}

/// Returns the next part of the body. An error is its last event.
async fn next_part(events: Option<Events>) -> Option<(Bytes, Option<Events>)> {
    let mut events = events?;
    let next = timeout(HEARTBEAT_INTERVAL, expect_next(&mut events.receiver)).await;
    let part = match next.map(|response| to_events(response?, &mut events.position)) {
        Ok(Ok((part, credit))) => {
            let _ = events.sender.send(credit).await;
            part
        }
        Ok(Err(error)) => return Some((error_event(&error), None)),
        Err(_) => Bytes::from_static(b"event: heartbeat\ndata: {}\n\n"),
    };
    Some((part, Some(events)))
}

/// Returns the events for `response`, and the request that replaces the credit that it has used.
fn to_events(response: ConsumeResponse, position: &mut Position) -> Result<(Bytes, RawMessage), Status> {
    let (mut text, mut messages, mut bytes) = (String::new(), 0, 0);
    // The events of a partition must be in the order of their IDs, or a client that reconnects would miss some.
    let mut expired = response.expired;
    for received in response.deliveries.into_iter().filter_map(|delivery| delivery.message) {
        let is_earlier = |range: &mut ExpiredRange| {
            range.partition == received.partition && range.from < received.message_id
        };
        for range in expired.extract_if(.., is_earlier) {
            write_expired(&mut text, &range, position)?;
        }
        let id = position.advance(received.partition, received.message_id)?;
        write_event(&mut text, "message", Some(id), &to_json(&received));
        messages += 1;
        bytes += received.message.as_ref().map_or(0, check::size) as u64;
    }
    for range in &expired {
        write_expired(&mut text, range, position)?;
    }
    Ok((to_bytes(text), credit(messages, bytes)))
}

fn write_expired(text: &mut String, range: &ExpiredRange, position: &mut Position) -> Result<(), Status> {
    let id = position.advance(range.partition, range.to.saturating_sub(1))?;
    write_event(text, "expired", Some(id), &to_json(range));
    Ok(())
}

fn credit(credit_messages: u32, credit_bytes: u64) -> RawMessage {
    RawMessage::encode(&ConsumeRequest { credit_messages, credit_bytes, ..ConsumeRequest::default() })
}

fn error_event(error: &Status) -> Bytes {
    let delay = status::retry_after(error).unwrap_or_default().max(RETRY_DELAY);
    let mut text = format!("retry: {}\n", delay.as_millis());
    // The topic has been deleted. A client that reconnects needs all messages of the next topic with this name.
    let id = (error.code() == Code::NotFound).then(|| "0".to_owned());
    write_event(&mut text, "error", id, &error_body(error, http_status(error)));
    to_bytes(text)
}

/// Appends one event. JSON escapes every line break, so `data` is a single line.
fn write_event(text: &mut String, kind: &str, id: Option<String>, data: &Value) {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    let _ = write!(text, "event: {kind}\n{id}data: {data}\n\n");
}
