//! Downloads the payload of one message, and issues the tickets with which browsers read.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::try_unfold;
use http::{HeaderValue, header};
use serde_json::json;
use trunkline_api::Status;
use trunkline_api::convert::duration;
use trunkline_api::status::{self, invalid};
use trunkline_api::v1::{FetchRequest, FetchResponse, Provenance, ProvenanceKind, pop_service};
use trunkline_json::parse_number;
use trunkline_rpc::Receiver;
use trunkline_rpc::http_api::{Outcome, ResponseBody};
use trunkline_types::access::TicketScope;
use trunkline_types::limits::{PEER_NUMBER_MAX, TICKET_TTL_MAX};

use crate::native::{Native, encode, expect_next, read_one};
use crate::request::Request;
use crate::response;

const TICKET_TTL_MIN: Duration = Duration::from_secs(1);
const TICKET_TTL_DEFAULT: Duration = Duration::from_secs(300);

/// The rest of a download: its stream, and the number of bytes that are still missing.
type Download = (Receiver<FetchResponse>, u64);

pub(crate) async fn download(request: Request, native: Native) -> Outcome {
    let id = parse_number(request.text("messageId")).filter(|id| (1..=PEER_NUMBER_MAX).contains(id));
    let id =
        id.ok_or_else(|| invalid("messageId", format!("must be a number from 1 to {PEER_NUMBER_MAX}")))?;
    let (topic, topic_id) = (request.text("topic").to_owned(), request.topic_id());
    let wait = request.duration("wait").unwrap_or_default();
    let partition = request.partition()?;
    drop(request);
    let mut one = read_one(&topic, topic_id, partition, id, wait);
    one.include_redriven = true;
    let mut read = native.call(pop_service::READ, one, wait).await?;
    let Some(received) = read.messages.pop().filter(|received| received.message_id == id) else {
        let problem = if !read.expired.is_empty() {
            "has expired"
        } else if id < read.compacted_below {
            "was removed by compaction"
        } else if id < read.next {
            "belongs to an aborted transaction"
        } else {
            "does not exist in this datacenter yet"
        };
        return Err(status::not_found(format!("message {id} of topic {topic} {problem}")));
    };
    // The recipient of a redriven copy has its payload already, unless that is large.
    let kind = received.provenance.as_deref().map(Provenance::kind);
    if kind == Some(ProvenanceKind::Redrive) && received.large.is_none() {
        return Err(status::not_found(format!(
            "message {id} of topic {topic} was redriven to one subscription"
        )));
    }
    if received.message.as_ref().is_some_and(|message| message.null_payload) {
        return Err(status::not_found(format!("message {id} of topic {topic} has a null payload")));
    }
    let Some(large) = received.large else {
        return Ok(response::whole(response::RAW, received.message.unwrap_or_default().payload));
    };
    let (sender, mut receiver) = native.open(pop_service::FETCH).await?;
    let partition = Some(received.partition);
    let fetch = FetchRequest { topic: topic.clone(), partition, message_id: id, ..FetchRequest::default() };
    let _ = sender.send(encode(fetch).into()).await;
    if expect_next(&mut receiver).await?.payload != Some(large) {
        return Err(status::not_found(format!("topic {topic} was deleted and created again")));
    }
    let chunks = try_unfold((receiver, large.bytes), next_chunk).boxed();
    let mut response = response::with_body(response::RAW, ResponseBody::Stream(chunks));
    response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(large.bytes));
    Ok(response)
}

async fn next_chunk((mut receiver, missing): Download) -> Result<Option<(Bytes, Download)>, Status> {
    if missing == 0 {
        return Ok(None);
    }
    loop {
        // A response without data only shows that the download waits for a rate quota.
        let data = expect_next(&mut receiver).await?.data;
        if !data.is_empty() {
            let missing = missing.saturating_sub(data.len() as u64);
            return Ok(Some((data, (receiver, missing))));
        }
    }
}

pub(crate) async fn issue_ticket(request: Request, native: Native) -> Outcome {
    let ttl = request.duration("ttl").unwrap_or(TICKET_TTL_DEFAULT);
    if !(TICKET_TTL_MIN..=TICKET_TTL_MAX).contains(&ttl) {
        let (min, max) = (duration::format(TICKET_TTL_MIN), duration::format(TICKET_TTL_MAX));
        return Err(invalid("ttl", format!("must be {min} to {max}")));
    }
    let topic = request.text("topic").to_owned();
    let topic_id = native.find_end(&topic, 0, Some(0)).await?.topic_id;
    let mut body = json!({"ticket": "", "topicId": topic_id.to_string()});
    if let Some((ticket, expires_at)) = native.0.issue_ticket(TicketScope { topic, topic_id }, ttl)? {
        body["ticket"] = ticket.into();
        body["expireTime"] = prost_types::Timestamp::from(expires_at).to_string().into();
    }
    Ok(response::json(&body))
}
