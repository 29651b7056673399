//! The list of topics.

use std::cmp::Reverse;

use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_client::Client;
use trunkline_client::api::{ListTopicsRequest, TopicStats};
use trunkline_types::access::PROBE_TOPIC_PREFIX;

use crate::format::{self, NONE};
use crate::layout::{Page, Section, Tone, badge, empty, heading, notice, paged, table};
use crate::session::Session;
use crate::urls;

const ROWS_PER_PAGE: usize = 50;
/// The number of topics that one request examines.
const TOPICS_MAX: usize = 50_000;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Search {
    /// A part of the name.
    q: String,
    /// `rate` or `size`. Any other value sorts by name.
    sort: String,
    offset: usize,
    /// Whether the user has just deleted a topic.
    deleted: bool,
}

/// A topic's name, its statistics unless no store has reported them, and whether its restore is unfinished.
pub(super) type Row = (String, Option<TopicStats>, bool);

/// Returns the topics that the user may see, sorted by name.
pub(super) async fn all(client: &Client) -> Result<Vec<Row>, Status> {
    let mut request = ListTopicsRequest { with_stats: true, ..ListTopicsRequest::default() };
    let mut rows = Vec::new();
    loop {
        let mut page = client.list_topics(&request).await?;
        for topic in page.topics {
            let (stats, is_restoring) = (page.stats.remove(&topic.name), topic.is_restoring());
            rows.push((topic.name, stats, is_restoring));
        }
        if page.next_page_token.is_empty() || rows.len() > TOPICS_MAX {
            return Ok(rows);
        }
        request.page_token = page.next_page_token;
    }
}

pub(super) async fn list(session: Session, Query(search): Query<Search>) -> Result<Page, Page> {
    let mut rows = all(&session.client()?).await?;
    let (is_incomplete, part) = (rows.len() > TOPICS_MAX, search.q.trim().to_ascii_lowercase());
    rows.retain(|(name, ..)| {
        name.to_ascii_lowercase().contains(&part)
            && (!name.starts_with(PROBE_TOPIC_PREFIX) || part.contains("probe"))
    });
    let rate = |row: &Row| row.1.map_or(0.0, |stats| stats.messages_per_second);
    match search.sort.as_str() {
        "rate" => rows.sort_by(|a, b| rate(b).total_cmp(&rate(a))),
        "size" => rows.sort_by_key(|row| Reverse(row.1.map(|stats| stats.retained_bytes))),
        _ => {}
    }
    let url = |sort: &str, offset: usize| {
        urls::with_query("/topics", &[("q", &search.q), ("sort", sort), ("offset", &offset.to_string())])
    };
    let (shown, footer) = paged(&rows, search.offset, ROWS_PER_PAGE, |offset| url(&search.sort, offset));
    let controls = html! {
        form.row action="/topics" {
            input type="search" name="q" value=(search.q) placeholder="Part of a name" aria-label="Search topics";
            input type="hidden" name="sort" value=(search.sort);
            button { "Search" }
            a.button href="/topic/new" { "Create a topic" }
            a.button.primary href="/push" { "Push a message" }
        }
    };
    let body = html! {
        (heading("Topics", "Rates are averages over the last minute", controls))
        @if search.deleted { (notice(Tone::Good, "Done", "The topic is deleted", "", None)) }
        @if is_incomplete {
            @let title = format!("Only the first {} topics were searched", format::count(TOPICS_MAX as u64));
            (notice(Tone::Warning, "Warning", &title, "Use `trunkline topics list` to see all.", None))
        }
        section.card id="topics" data-live {
            @if !rows.is_empty() {
                header {
                    h2 { (format::plural(rows.len() as u64, "topic")) }
                    span.pager {
                        span.muted { "Sort by" }
                        @for (sort, name) in [("", "name"), ("rate", "rate"), ("size", "size")] {
                            @if sort == search.sort { span { (name) } } @else { a href=(url(sort, 0)) { (name) } }
                        }
                    }
                }
                (table(&["Topic", ">Messages/s", ">Throughput", ">Messages", ">Size"], shown.iter().map(cells)))
                (footer)
            } @else if part.is_empty() && session.principal().is_some() {
                (empty("No topics that you may see", "You may not see a topic unless you have a permission on it."))
            } @else if part.is_empty() {
                (empty("No topics yet", "The first push creates a topic, for example `trunkline push orders hello`."))
            } @else {
                (empty("No topic matches", "Search for a shorter part of the name."))
            }
        }
    };
    Ok(Page::new(Section::Topics, "Topics", body))
}

fn cells((name, stats, is_restoring): &Row) -> Markup {
    html! {
        td.name {
            a href=(urls::topic(name)) { (name) }
            @if *is_restoring { " " (badge(Tone::Warning, "Restore unfinished")) }
        }
        @for value in values(*stats) { td.number { (value) } }
    }
}

/// Formats the message rate, the byte rate, the number of messages and the size.
pub(super) fn values(stats: Option<TopicStats>) -> [String; 4] {
    let Some(stats) = stats else { return [NONE; 4].map(str::to_owned) };
    [
        format::rate(stats.messages_per_second),
        format!("{}/s", format::bytes(format::round(stats.bytes_per_second))),
        format::count(stats.retained_messages),
        format::bytes(stats.retained_bytes),
    ]
}
