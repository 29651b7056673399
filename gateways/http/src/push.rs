//! Pushes the body of a request as one message, or the messages in a JSON body.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};
use tokio::sync::mpsc;
use trunkline_api::Status;
use trunkline_api::cause::Cause;
use trunkline_api::status::{self, invalid};
use trunkline_api::v1::{
    LargeMessage, Message, PayloadChunk, PushRequest, PushResult, PushStreamRequest, PushStreamResponse,
    push_service,
};
use trunkline_json::{content_from_json, decode, json_name, parse_body, shorten, to_json};
use trunkline_rpc::budget::counted;
use trunkline_rpc::http_api::{HttpRequestBody, Outcome};
use trunkline_rpc::{RawMessage, Receiver};
use trunkline_types::ProducerId;
use trunkline_types::limits::{BATCH_MESSAGES_MAX, PAYLOAD_CHUNK_BYTES, PAYLOAD_INLINE_BYTES_MAX};
use trunkline_wire::reflection::descriptor;

use crate::native::{Native, encode, expect_next, malformed};
use crate::request::Request;
use crate::response;

/// Returns whether a payload of `bytes` must be pushed in chunks.
pub(crate) fn is_large(bytes: u64) -> bool {
    bytes > PAYLOAD_INLINE_BYTES_MAX as u64
}

pub(crate) async fn serve(request: Request, body: Box<dyn HttpRequestBody>, native: Native) -> Outcome {
    let result = push(request, body, &native).await.map_err(rename_field)?;
    let Some(error) = result.error.as_ref().map(status::from_message).map(rename_field) else {
        return Ok(response::json(&to_json(&result)));
    };
    Err(if result.receipt.is_empty() {
        error
    } else {
        status::with_metadata(&error, "receipt", result.receipt)
    })
}

async fn push(
    request: Request,
    mut body: Box<dyn HttpRequestBody>,
    native: &Native,
) -> Result<PushResult, Status> {
    let mut push = to_push_request(request.fields)?;
    if let Some(bytes) = request.body_bytes.filter(|bytes| is_large(*bytes)) {
        return upload(push, bytes, body, native).await;
    }
    let payload = body.read_all().await?;
    let bytes = payload.len() as u64;
    if is_large(bytes) {
        return upload(push, bytes, Box::new(payload), native).await;
    }
    push.messages[0].payload = payload;
    let mut response = native.call(push_service::PUSH, push, Duration::ZERO).await?;
    response.results.pop().ok_or_else(|| malformed("results is empty"))
}

/// Returns a request with one message, which has no payload yet.
fn to_push_request(mut message: Map<String, Value>) -> Result<PushRequest, Status> {
    convert_producer_id(&mut message)?;
    let mut request: Map<String, Value> = ["topic", "ackLevel", "requireTopic"]
        .into_iter()
        .filter_map(|name| message.remove_entry(name))
        .collect();
    request.insert("messages".to_owned(), Value::Array(vec![Value::Object(message)]));
    decode_request(request)
}

fn decode_request(fields: Map<String, Value>) -> Result<PushRequest, Status> {
    decode(descriptor("trunkline.v1.PushRequest"), Value::Object(fields))?.transcode_to().map_err(malformed)
}

/// Replaces the name or the UUID in the field `producerId` with the ID in base64.
fn convert_producer_id(message: &mut Map<String, Value>) -> Result<(), Status> {
    let Some(producer) = message.get_mut("producerId") else { return Ok(()) };
    let text = producer.as_str().ok_or_else(|| invalid("producerId", "must be a string"))?;
    let id = text.parse::<ProducerId>().map_err(|problem| invalid("producerId", problem))?;
    *producer = STANDARD.encode(id.0).into();
    Ok(())
}

/// Pushes the messages in the body with one call. As in gRPC, each message has its own result, and the request fails only if
/// the call does.
pub(crate) async fn serve_batch(
    request: Request,
    mut body: Box<dyn HttpRequestBody>,
    native: Native,
) -> Outcome {
    let messages = parse_messages(&body.read_all().await?)?;
    let push = PushRequest { messages, ..decode_request(request.fields)? };
    let mut pushed = native.call(push_service::PUSH, push, Duration::ZERO).await.map_err(with_json_name)?;
    for error in pushed.results.iter_mut().filter_map(|result| result.error.as_mut()) {
        *error = status::to_message(&with_json_name(status::from_message(error)));
    }
    Ok(response::json(&to_json(&pushed)))
}

fn parse_messages(body: &[u8]) -> Result<Vec<Message>, Status> {
    let mut object = parse_body(body)?;
    let Some(Value::Array(items)) = object.remove("messages") else {
        return Err(invalid("messages", r#"must be an array, as in {"messages": [{"payload": "text"}]}"#));
    };
    if let Some(name) = object.keys().next() {
        return Err(invalid(shorten(name), "must not be in the body, whose only field is messages"));
    }
    // The server checks this too, but only after the messages have taken memory.
    if items.len() > BATCH_MESSAGES_MAX {
        let problem = format!("has {} messages, at most {BATCH_MESSAGES_MAX} are allowed", items.len());
        return Err(invalid("messages", problem));
    }
    items.into_iter().enumerate().map(|(index, item)| parse_message(index, item)).collect()
}

fn parse_message(index: usize, item: Value) -> Result<Message, Status> {
    let Value::Object(mut fields) = item else {
        return Err(invalid(format!("messages[{index}]"), "must be an object"));
    };
    let message = convert_producer_id(&mut fields).and_then(|()| content_from_json(fields));
    message.map_err(|error| map_field(error, |field| format!("messages[{index}].{field}")))
}

/// Pushes a payload of `bytes` in chunks, as they arrive. Nothing is stored unless the last one does.
async fn upload(
    push: PushRequest,
    bytes: u64,
    body: Box<dyn HttpRequestBody>,
    native: &Native,
) -> Result<PushResult, Status> {
    let PushRequest { topic, mut messages, ack_level, require_topic, .. } = push;
    let large = Some(LargeMessage { message: messages.pop(), payload_bytes: bytes });
    let header = PushStreamRequest { topic, ack_level, require_topic, large, ..PushStreamRequest::default() };
    let (sender, receiver) = native.open(push_service::PUSH_STREAM).await?;
    let _ = sender.send(encode(header).into()).await;
    tokio::select! {
        biased;
        // A rejection can come before the last chunk.
        result = first_result(receiver) => result,
        Err(error) = send_chunks(&sender, body, bytes) => Err(status::not_stored(&error)),
    }
}

async fn send_chunks(
    sender: &mpsc::Sender<RawMessage>,
    mut body: Box<dyn HttpRequestBody>,
    mut bytes: u64,
) -> Result<(), Status> {
    while bytes > 0 {
        let length = u32::try_from(bytes).unwrap_or(u32::MAX).min(PAYLOAD_CHUNK_BYTES);
        bytes -= u64::from(length);
        let data = body.read_part(length as usize).await?;
        let chunk = Some(PayloadChunk { data: data.clone(), ..PayloadChunk::default() });
        // The request keeps `data`, so that it counts toward the caller's share of memory.
        let request = counted(encode(PushStreamRequest { chunk, ..PushStreamRequest::default() }), data);
        if sender.send(request.into()).await.is_err() {
            break;
        }
    }
    Ok(())
}

async fn first_result(mut receiver: Receiver<PushStreamResponse>) -> Result<PushResult, Status> {
    loop {
        if let Some(first) = expect_next(&mut receiver).await?.results.pop() {
            return Ok(first.result.unwrap_or_default());
        }
    }
}

/// Names the parameter or the body in an error about a field of the message.
fn rename_field(error: Status) -> Status {
    map_field(error, |field| {
        match field.trim_start_matches("messages[0].").trim_start_matches("large.message.") {
            "payload" | "large.payload_bytes" => "body".to_owned(),
            name => json_name(name),
        }
    })
}

fn with_json_name(error: Status) -> Status {
    map_field(error, json_name)
}

/// Changes the name of the field in `error`, if it is about an invalid field.
fn map_field(error: Status, rename: impl FnOnce(&str) -> String) -> Status {
    let Cause::Invalid { field, problem } = Cause::of(&error) else { return error };
    invalid(rename(&field), problem)
}
