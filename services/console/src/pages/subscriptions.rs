//! The list of subscriptions, sorted by lag.

use axum::Extension;
use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_client::api::{ListSubscriptionsRequest, Subscription, SubscriptionStatus};
use trunkline_types::access::PROBE_TOPIC_PREFIX;

use crate::format::{self, NONE};
use crate::layout::{Page, Section, Tone, badge, empty, heading, table};
use crate::session::Session;
use crate::urls;

/// The most that the API returns in order of lag.
const ROWS_MAX: u32 = 100;

/// Exact names. An empty name matches all.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    topic: String,
    consumer: String,
}

pub(super) struct Lagging {
    /// The greatest lag comes first.
    pub(super) rows: Vec<(Subscription, SubscriptionStatus)>,
    /// The number of matching subscriptions that have less lag, and are not in `rows`.
    omitted: u64,
}

/// Returns the subscriptions with the most lag. Those of the probes are left out unless the filter names their topic.
pub(super) async fn most_lagging(session: &Session, filter: &Filter) -> Result<Lagging, Status> {
    let request = ListSubscriptionsRequest {
        topic: filter.topic.trim().to_owned(),
        consumer: filter.consumer.trim().to_owned(),
        page_size: ROWS_MAX,
        with_status: true,
        order_by_lag: true,
        ..ListSubscriptionsRequest::default()
    };
    let page = session.client()?.list_subscriptions(&request).await?;
    let omitted = page.total_size.saturating_sub(page.subscriptions.len() as u64);
    let mut rows: Vec<_> = page.subscriptions.into_iter().zip(page.statuses).collect();
    rows.retain(|(subscription, _)| {
        !request.topic.is_empty() || !subscription.topic.starts_with(PROBE_TOPIC_PREFIX)
    });
    for (subscription, status) in rows.iter().filter(|(_, status)| status.error.is_none()) {
        session.lag_history().record(&subscription.topic, &subscription.consumer, status.lag_messages);
    }
    Ok(Lagging { rows, omitted })
}

pub(super) async fn list(
    Extension(session): Extension<Session>,
    Query(filter): Query<Filter>,
) -> Result<Page, Page> {
    let lagging = most_lagging(&session, &filter).await?;
    let controls = html! {
        form.row action="/subscriptions" {
            input name="topic" value=(filter.topic) placeholder="Topic name" aria-label="Topic";
            input name="consumer" value=(filter.consumer) placeholder="Consumer name" aria-label="Consumer";
            button { "Filter" }
        }
    };
    let body = html! {
        (heading("Subscriptions", "Sorted by the age of the oldest unacknowledged message", controls))
        section.card id="subscriptions" data-live {
            (rows(&lagging.rows))
            @if lagging.omitted > 0 {
                footer { "Not shown: " (format::plural(lagging.omitted, "subscription")) " with less lag. Filter by name to find one." }
            }
        }
    };
    Ok(Page::new(Section::Subscriptions, "Subscriptions", body))
}

pub(super) fn rows(rows: &[(Subscription, SubscriptionStatus)]) -> Markup {
    if rows.is_empty() {
        return empty("No subscriptions found", "Create one with `trunkline subscribe orders billing`.");
    }
    let cells = |(subscription, status): &(Subscription, SubscriptionStatus)| {
        html! {
            td.name { a href=(urls::subscription(&subscription.topic, &subscription.consumer)) { (subscription.consumer) } }
            td.name { a href=(urls::topic(&subscription.topic)) { (subscription.topic) } }
            td { (state(status)) }
            @if let Some(error) = &status.error {
                td.muted colspan="4" { (error.message) }
            } @else {
                td.number { (format::count(status.lag_messages)) }
                td.number { (oldest_age(status)) }
                td.number { (format::count(status.outstanding)) }
                td.number { (status.client_count) }
            }
        }
    };
    let headings =
        ["Consumer", "Topic", "State", ">Lag (messages)", ">Oldest message", ">Outstanding", ">Clients"];
    table(&headings, rows.iter().map(cells))
}

pub(super) fn state(status: &SubscriptionStatus) -> Markup {
    match &status.stall {
        _ if status.error.is_some() => badge(Tone::Bad, "Unknown"),
        Some(stall) => badge(Tone::Warning, &format!("Stalled: {}", stall.reason().label())),
        None if !status.dead_letters_blocked.is_empty() => badge(Tone::Warning, "Dead letters blocked"),
        None if status.lag_messages == 0 => badge(Tone::Good, "Caught up"),
        None if status.client_count == 0 => badge(Tone::Neutral, "No clients"),
        None => badge(Tone::Good, "Consuming"),
    }
}

/// Formats the age of the oldest unacknowledged message.
pub(super) fn oldest_age(status: &SubscriptionStatus) -> String {
    if status.lag_messages == 0 { NONE.to_owned() } else { format::period(status.lag_time) }
}
