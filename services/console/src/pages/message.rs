//! The page of one message, and the download of its payload. Both use `Read`, which affects no subscription.

use std::time::Duration;

use axum::extract::Query;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_client::Client;
use trunkline_client::api::{Message, ProvenanceKind, ReceivedMessage};
use trunkline_rpc::budget::counted;
use trunkline_types::{MessageId, Partition, PartitionedId};

use crate::layout::{Page, Section, empty, heading};
use crate::session::Session;
use crate::{format, payload, urls};

#[derive(Deserialize)]
pub(super) struct MessageName {
    topic: String,
    #[serde(default)]
    partition: Partition,
    id: u64,
    /// Shows JSON without formatting it.
    #[serde(default)]
    raw: bool,
}

#[derive(Deserialize)]
pub(super) struct KeyName {
    topic: String,
    key: String,
}

/// Redirects to the message that has the current value of a key in a compacted topic.
pub(super) async fn find_key(
    session: Session,
    Query(KeyName { topic, key }): Query<KeyName>,
) -> Result<Redirect, Page> {
    let found = session.client()?.get_key(&topic, key).await?;
    let received = found.ok_or_else(|| Status::not_found(format!("the key has no value in {topic}")))?;
    Ok(Redirect::to(&urls::message(&topic, received.partitioned_id())))
}

async fn read(client: &Client, topic: &str, id: PartitionedId) -> Result<ReceivedMessage, Status> {
    // Only a read that waits reports that its datacenter is cut off, and may therefore lack the message.
    let mut messages =
        client.in_partition(id.partition).inspect(topic, id.id.0, Duration::from_millis(1)).await?.messages;
    let found = messages.pop().filter(|received| received.partitioned_id() == id);
    found.ok_or_else(|| {
        Status::not_found(format!(
            "message {id} of {topic} has expired or does not exist yet, or compaction has removed it, or it is not committed"
        ))
    })
}

pub(super) async fn download(
    session: Session,
    Query(MessageName { topic, partition, id, .. }): Query<MessageName>,
) -> Result<Response, Page> {
    let (client, id) = (session.client()?, PartitionedId { partition, id: MessageId(id) });
    let received = read(&client, &topic, id).await?;
    let reservation = session.reserve_download(payload::size(&received))?;
    let payload = match received.large {
        Some(_) => client.fetch(&topic, id.id.0).partition(partition).all().await?,
        None => received.message.unwrap_or_default().payload,
    };
    // The server has accepted the name of the topic, so it needs no escaping. The type keeps a browser from running HTML.
    let disposition = format!("attachment; filename=\"{topic}-{id}\"").replace(':', "-");
    let headers = [(CONTENT_TYPE, "application/octet-stream".to_owned()), (CONTENT_DISPOSITION, disposition)];
    Ok((headers, counted(payload, reservation)).into_response())
}

pub(super) async fn show(
    session: Session,
    Query(MessageName { topic, partition, id: number, raw }): Query<MessageName>,
) -> Result<Page, Page> {
    let at = move |number: u64| PartitionedId { partition, id: MessageId(number) };
    let (client, id) = (session.client()?, at(number));
    let mut received = read(&client, &topic, id).await?;
    let retained = client.topic(&topic).await?.partitions.get(partition.index()).copied().unwrap_or_default();
    let size = payload::size(&received);
    let mut message = received.message.take().unwrap_or_default();
    if received.large.is_some() {
        message.payload =
            client.fetch(&topic, id.id.0).partition(partition).next().await?.unwrap_or_default();
    }
    let (text, shown) = payload::display(&message.payload);
    let json = payload::indented_json(&message.payload);
    let text = json.as_ref().filter(|_| !raw).unwrap_or(&text);
    let command = match received.large {
        Some(_) => format!("trunkline fetch {topic} {id}"),
        None => format!("trunkline tail {topic} --from {partition}:{number} --max 1"),
    };
    // Compaction, redrives and aborted transactions leave gaps, in which only the next message can be found with one read.
    let mut next = number + 1;
    if next <= retained.watermark {
        let page = client.read_partition(&topic, partition, next, 1, Duration::ZERO).await?;
        next = page.messages.first().map_or(next, |following| following.message_id);
    }
    let neighbors = html! {
        div.row {
            @if number > retained.earliest.max(retained.compacted_below.saturating_sub(1)).max(1) { a.button href=(urls::message(&topic, at(number - 1))) { "← Previous" } }
            @if number < retained.watermark { a.button href=(urls::message(&topic, at(next))) { "Next →" } }
        }
    };
    let title = format!("Message {id}");
    let body = html! {
        (heading(&title, html! { a href="/topics" { "Topics" } " / " a href=(urls::topic(&topic)) { (topic) } }, neighbors))
        dl.card.facts {
            dt { "Pushed" } dd { (format::time(received.push_time)) " UTC" }
            @if received.expire_time.is_some() { dt { "TTL until" } dd { (format::time(received.expire_time)) " UTC" } }
            @if received.due_time.is_some() { dt { "Delayed until" } dd { (format::time(received.due_time)) " UTC" } }
            @if message.timestamp.is_some() { dt { "Producer's timestamp" } dd { (format::time(message.timestamp)) " UTC" } }
            dt { "Size" } dd { (format::bytes(size)) }
            dt { "Key" } dd { @if message.key_bytes().is_some() { (payload::value(message.key_bytes())) } @else { (format::NONE) } }
            (provenance(&received))
        }
        (headers(&message))
        section.card {
            header {
                h2 { "Payload" }
                div.row {
                    @if json.is_some() {
                        a.button href={ (urls::message(&topic, id)) "&raw=" (!raw) } { @if raw { "Format" } @else { "Original" } }
                    }
                    // The script shows this button.
                    @if size > 0 && size == shown as u64 { button id="copy" hidden { "Copy" } }
                    @if !message.null_payload { a.button href=(urls::download(&topic, id)) { "Download" } }
                }
            }
            @if message.null_payload {
                (empty("Null", "The message has no payload."))
            } @else if size == 0 {
                (empty("Empty", "The payload has no bytes."))
            } @else {
                // Browsers drop a line break that directly follows the tag.
                pre id="payload" { "\n" (text) }
            }
            @if size > shown as u64 {
                footer { span { "This is the first " (format::bytes(shown as u64)) ". To get all of it, download it or run " code { (command) } } }
            }
        }
    };
    Ok(Page::new(Section::Topics, format!("{title} of {topic}"), body))
}

/// Returns the list of headers, which are the attributes unless the message has more than those can express.
fn headers(message: &Message) -> Markup {
    html! {
        @if message.all_headers().next().is_some() {
            section.card {
                header { h2 { @if message.headers.is_empty() { "Attributes" } @else { "Headers" } } }
                dl.facts.mono { @for (name, value) in message.all_headers() { dt { (name) } dd { (payload::value(value)) } } }
            }
        }
    }
}

fn provenance(received: &ReceivedMessage) -> Markup {
    let Some(provenance) = &received.provenance else { return html! {} };
    let reason = match provenance.kind() {
        ProvenanceKind::Redrive => "redriven to the subscription",
        ProvenanceKind::DeadLetter | ProvenanceKind::Unspecified => "which failed in the subscription",
    };
    html! { dt { "Origin" } dd { "A copy of message " (format::id(provenance.partition, provenance.original_id)) ", " (reason) " " (provenance.consumer) } }
}
