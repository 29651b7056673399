//! The delayed messages of a topic that are waiting.

use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_client::api::{DelayedMessage, ListDelayedMessagesRequest};
use trunkline_types::PartitionedId;

use crate::layout::{Page, Section, Tone, empty, heading, notice, table};
use crate::session::Session;
use crate::{format, payload, urls};

const ROWS_PER_PAGE: u32 = 50;

#[derive(Deserialize)]
pub(super) struct Listing {
    topic: String,
    /// The page token, which is empty for the first page.
    #[serde(default)]
    page: String,
}

pub(super) async fn list(
    session: Session,
    Query(Listing { topic, page }): Query<Listing>,
) -> Result<Page, Page> {
    let request =
        ListDelayedMessagesRequest { topic: topic.clone(), page_size: ROWS_PER_PAGE, page_token: page };
    let listed = session.client()?.list_delayed_messages(&request).await?;
    let rows = listed.messages.iter().map(|delayed| cells(delayed, listed.content_hidden));
    let rows = table(&["Delay ID", "Due (UTC)", "Pushed (UTC)", "Key", ">Size", "Payload"], rows);
    let title = format!("{} waiting", format::plural(listed.total_size, "message"));
    let hint = format!(
        "To cancel them, run `trunkline delayed cancel {topic}` with their delay IDs or with `--all`."
    );
    let body = html! {
        (heading("Delayed messages", html! { a href="/topics" { "Topics" } " / " a href=(urls::topic(&topic)) { (topic) } }, ""))
        @if listed.total_size > 0 {
            (notice(Tone::Neutral, "Scheduled", &title, &hint, None))
        }
        section.card {
            @if listed.messages.is_empty() {
                (empty("No delayed messages", "A message that is pushed with a delay appears here until it is due."))
            } @else {
                (rows)
            }
            @if !listed.next_page_token.is_empty() {
                footer { span.pager { a href=(urls::delayed(&topic, &listed.next_page_token)) { "Next →" } } }
            }
        }
    };
    Ok(Page::new(Section::Topics, "Delayed messages", body))
}

fn cells(delayed: &DelayedMessage, is_hidden: bool) -> Markup {
    let received = delayed.message.clone().unwrap_or_default();
    html! {
        td.nowrap { (PartitionedId::unpack(delayed.delay_id).unwrap_or_default()) }
        td.nowrap { (format::time(received.due_time)) }
        td.nowrap.muted { (format::time(received.push_time)) }
        @if is_hidden {
            td.muted colspan="3" { "The content needs the consume permission." }
        } @else {
            (payload::cells(&received))
        }
    }
}
