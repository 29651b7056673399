//! The message browser of a topic, and the page of one message. Both use `Read`, which affects no subscription.

use std::time::Duration;

use axum::Extension;
use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_client::api::{ProvenanceKind, ReceivedMessage};
use trunkline_client::{Client, StartAt};

use super::topics;
use crate::layout::{Page, Section, Tone, empty, failure, figure, heading, is_denied, notice, table};
use crate::session::Session;
use crate::{format, payload, urls};

const ROWS_PER_PAGE: u64 = 20;
/// A page is not live if it reads more than this, because reads count toward the user's quota.
const LIVE_BYTES_MAX: usize = 1 << 20;

#[derive(Deserialize)]
pub(super) struct Browse {
    topic: String,
    /// The oldest message to show, as a [`StartAt`]. If empty, the page shows the latest messages.
    #[serde(default)]
    from: String,
    /// The ID of the message that the user has just pushed.
    pushed: Option<u64>,
}

/// The table rows of consecutive messages, oldest first.
#[derive(Default)]
struct Rows {
    cells: Vec<Markup>,
    payload_bytes: usize,
}

pub(super) async fn browse(
    Extension(session): Extension<Session>,
    Query(Browse { topic, from, pushed }): Query<Browse>,
) -> Result<Page, Page> {
    let client = session.client()?;
    let described = client.topic(&topic).await?;
    let (earliest, end) = (described.earliest, described.watermark + 1);
    let first = match from.trim() {
        "" | "latest" => end.saturating_sub(ROWS_PER_PAGE),
        from => client.message_id_at(&topic, position("From", from)?.start(session.now_ms())).await?,
    };
    let first = first.min(end).max(earliest);
    let next = end.min(first + ROWS_PER_PAGE);
    let options = described.topic.and_then(|topic| topic.options).unwrap_or_default();
    // A read would be retried until its deadline.
    let rows =
        if options.is_restoring() { Ok(Rows::default()) } else { read(&client, &topic, first, next).await };
    let is_live =
        rows.as_ref().map_or_else(|error| !is_denied(error), |rows| rows.payload_bytes <= LIVE_BYTES_MAX);
    let page_from = |id: u64| urls::with_query("/topic", &[("topic", &topic), ("from", &id.to_string())]);
    let controls = html! {
        div.row {
            a.button href=(urls::with_query("/subscriptions", &[("topic", &topic)])) { "Subscriptions" }
            a.button.primary href=(urls::with_query("/push", &[("topic", &topic)])) { "Push a message" }
        }
    };
    let labels = ["Messages/s", "Throughput", "Messages", "Size"];
    let body = html! {
        (heading(&topic, html! { a href="/topics" { "Topics" } " / " (topic) }, controls))
        @if let Some(id) = pushed {
            (notice(Tone::Good, "Done", &format!("Pushed message {id}"), "", Some((&urls::message(&topic, id), "Show"))))
        }
        @if let Some(restore) = &options.restore {
            @let (source, last_id) = (restore.source_topic_id, restore.last_id);
            @if restore.complete {
                (notice(Tone::Neutral, "Restored", &format!("Restored from topic ID {source}, up to message ID {last_id}"), "", None))
            } @else {
                @let title = format!("The restore has reached message ID {} of {last_id}", described.watermark);
                @let text = "Clients cannot use the topic yet. If the restore was interrupted, repeat its command.";
                (notice(Tone::Warning, "Restoring", &title, text, None))
            }
        }
        dl.card.figures id="stats" data-live[is_live] {
            @for (label, value) in labels.into_iter().zip(topics::values(described.stats)) {
                (figure(label, value, Tone::Neutral))
            }
            @if let Some(stats) = described.stats.filter(|stats| stats.delayed_messages > 0) {
                (figure("Delayed", html! { a href=(urls::delayed(&topic, "")) { (format::count(stats.delayed_messages)) } }, Tone::Neutral))
            }
            @if options.retention_age.is_some() { (figure("Retention", format::period(options.retention_age), Tone::Neutral)) }
            @if options.default_ttl.is_some() { (figure("Default TTL", format::period(options.default_ttl), Tone::Neutral)) }
        }
        section.card {
            header {
                h2 { "Messages" }
                form.row action="/topic" {
                    input type="hidden" name="topic" value=(topic);
                    input type="search" name="from" value=(from) placeholder="From an ID, a time, or 10m ago" aria-label="From";
                    button { "Go" }
                }
            }
            div id="messages" data-live[is_live] {
                @match rows {
                    Err(error) => { (failure("The messages cannot be shown", &error)) }
                    Ok(rows) if rows.cells.is_empty() => { (empty("No messages", "Messages appear here when they are pushed.")) }
                    Ok(rows) => { (table(&["ID", "Pushed (UTC)", "Key", ">Size", "Payload"], rows.cells.into_iter().rev())) }
                }
                footer {
                    span { "Browsing does not affect subscriptions." }
                    span.pager {
                        @if next < end { a href=(urls::topic(&topic)) { "Latest" } a href=(page_from(next)) { "← Newer" } }
                        @if first > earliest { a href=(page_from(first.saturating_sub(ROWS_PER_PAGE).max(1))) { "Older →" } }
                    }
                }
            }
        }
    };
    Ok(Page::new(Section::Topics, topic.as_str(), body))
}

/// Parses the position in the form field that is labeled `field`.
pub(super) fn position(field: &str, text: &str) -> Result<StartAt, Status> {
    let parsed = text.trim().trim_end_matches(" ago").parse::<StartAt>();
    parsed.map_err(|error| Status::invalid_argument(format!("{field}: {error}")))
}

/// Reads the IDs from `next` to before `end`. It takes several calls if the payloads exceed the size of a response.
async fn read(client: &Client, topic: &str, mut next: u64, end: u64) -> Result<Rows, Status> {
    let mut rows = Rows::default();
    while next < end {
        let count = u32::try_from(end - next).unwrap_or(u32::MAX);
        let response = client.read(topic, next, count, Duration::ZERO).await?;
        for received in &response.messages {
            rows.payload_bytes += received.message.as_ref().map_or(0, |message| message.payload.len());
            rows.cells.push(html! {
                td.nowrap { a href=(urls::message(topic, received.message_id)) { (received.message_id) } }
                td.nowrap.muted { (format::time(received.push_time)) }
                (payload::cells(received))
            });
        }
        if response.next <= next {
            break;
        }
        next = response.next;
    }
    Ok(rows)
}

#[derive(Deserialize)]
pub(super) struct MessageName {
    topic: String,
    id: u64,
}

pub(super) async fn show(
    Extension(session): Extension<Session>,
    Query(MessageName { topic, id }): Query<MessageName>,
) -> Result<Page, Page> {
    let client = session.client()?;
    let mut messages = client.read(&topic, id, 1, Duration::ZERO).await?.messages;
    let Some(mut received) = messages.pop().filter(|received| received.message_id == id) else {
        return Err(
            Status::not_found(format!("message {id} of {topic} has expired or does not exist yet")).into()
        );
    };
    let size = payload::size(&received);
    let mut message = received.message.take().unwrap_or_default();
    if received.large.is_some() {
        message.payload = client.fetch(&topic, id).next().await?.unwrap_or_default();
    }
    let (text, shown) = payload::display(&message.payload);
    let command = match received.large {
        Some(_) => format!("trunkline fetch {topic} {id}"),
        None => format!("trunkline tail {topic} --from {id}"),
    };
    let title = format!("Message {id}");
    let body = html! {
        (heading(&title, html! { a href="/topics" { "Topics" } " / " a href=(urls::topic(&topic)) { (topic) } }, ""))
        dl.card.facts {
            dt { "Pushed" } dd { (format::time(received.push_time)) " UTC" }
            @if received.expire_time.is_some() { dt { "TTL until" } dd { (format::time(received.expire_time)) " UTC" } }
            @if received.due_time.is_some() { dt { "Delayed until" } dd { (format::time(received.due_time)) " UTC" } }
            dt { "Size" } dd { (format::bytes(size)) }
            dt { "Key" } dd { (format::or_none(&message.key)) }
            (provenance(&received))
        }
        @if !message.attributes.is_empty() {
            section.card {
                header { h2 { "Attributes" } }
                dl.facts.mono { @for (name, value) in &message.attributes { dt { (name) } dd { (value) } } }
            }
        }
        section.card {
            header { h2 { "Payload" } }
            // Browsers drop a line break that directly follows the tag.
            @if size == 0 { (empty("Empty", "The payload has no bytes.")) } @else { pre { "\n" (text) } }
            @if size > shown as u64 {
                footer { span { "This is the first " (format::bytes(shown as u64)) ". To get all of it, run " code { (command) } } }
            }
        }
    };
    Ok(Page::new(Section::Topics, format!("{title} of {topic}"), body))
}

fn provenance(received: &ReceivedMessage) -> Markup {
    let Some(provenance) = &received.provenance else { return html! {} };
    let reason = match provenance.kind() {
        ProvenanceKind::Redrive => "redriven to the subscription",
        ProvenanceKind::DeadLetter | ProvenanceKind::Unspecified => "which failed in the subscription",
    };
    html! { dt { "Origin" } dd { "A copy of message " (provenance.original_id) ", " (reason) " " (provenance.consumer) } }
}
