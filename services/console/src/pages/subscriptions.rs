//! The list of subscriptions, sorted by severity or by lag.

use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_api::condition::Condition;
use trunkline_client::api::{
    ListSubscriptionsRequest, ListSubscriptionsResponse, Subscription, SubscriptionStatus,
};
use trunkline_types::access::PROBE_TOPIC_PREFIX;

use crate::format::{self, NONE};
use crate::layout::{Page, Section, Tone, badge, empty, heading, notice, table, with_code};
use crate::session::Session;
use crate::urls;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    /// Parts of the names, unless `exact` is set. An empty one matches all.
    topic: String,
    consumer: String,
    exact: bool,
    /// `lag`. Any other value sorts by severity.
    sort: String,
    /// Whether the user has just deleted a subscription.
    deleted: bool,
}

/// Returns the first 100 subscriptions that match, and their statuses.
pub(super) async fn ranked(session: &Session, filter: &Filter) -> Result<ListSubscriptionsResponse, Status> {
    let request = ListSubscriptionsRequest {
        topic: filter.topic.trim().to_owned(),
        consumer: filter.consumer.trim().to_owned(),
        order_by_lag: filter.sort == "lag",
        order_by_severity: filter.sort != "lag",
        partial_names: !filter.exact,
        ..ListSubscriptionsRequest::default()
    };
    session.client()?.list_subscriptions(&request).await
}

pub(super) async fn list(session: Session, Query(filter): Query<Filter>) -> Result<Page, Page> {
    let listing = ranked(&session, &filter).await?;
    let Filter { topic, consumer, sort, .. } = &filter;
    let omitted = listing.total_size.saturating_sub(listing.subscriptions.len() as u64);
    let mut shown: Vec<_> = listing.subscriptions.iter().zip(&listing.statuses).collect();
    shown.retain(|(subscription, _)| {
        topic.contains("probe") || !subscription.topic.starts_with(PROBE_TOPIC_PREFIX)
    });
    let exact = if filter.exact { "true" } else { "" };
    let url = |sort: &str| {
        urls::with_query(
            "/subscriptions",
            &[("topic", topic), ("consumer", consumer), ("exact", exact), ("sort", sort)],
        )
    };
    let new_url =
        urls::with_query("/subscription/new", &[("topic", if filter.exact { topic.as_str() } else { "" })]);
    let controls = html! {
        form.row action="/subscriptions" {
            input name="topic" value=(topic) placeholder="Part of a topic" aria-label="Topic";
            input name="consumer" value=(consumer) placeholder="Part of a consumer" aria-label="Consumer";
            input type="hidden" name="sort" value=(sort);
            button { "Filter" }
            a.button.primary href=(new_url) { "Create a subscription" }
        }
    };
    let subtitle = match sort.as_str() {
        "lag" => {
            html! { "Sorted by the age of the oldest message · " a href=(url("")) { "Sort by severity" } }
        }
        _ => html! { "Sorted by severity · " a href=(url("lag")) { "Sort by lag" } },
    };
    let body = html! {
        (heading("Subscriptions", subtitle, controls))
        @if filter.deleted { (notice(Tone::Good, "Done", "The subscription is deleted", "", None)) }
        section.card id="subscriptions" data-live {
            @if !shown.is_empty() {
                (rows(&shown))
            } @else if session.principal().is_some() {
                @let text = "You may not see those of a topic unless you have the consume or manage permission on it, or monitor.";
                (empty(if topic.is_empty() && consumer.is_empty() { "No subscriptions that you may see" } else { "No subscription matches" }, text))
            } @else if topic.is_empty() && consumer.is_empty() {
                (empty("No subscriptions yet", "Create one here, or with `trunkline subscribe orders billing`."))
            } @else {
                (empty("No subscription matches", "Search for a shorter part of a name."))
            }
            @if omitted > 0 {
                footer { "Not shown: " (format::plural(omitted, "further subscription")) ". Filter by name to find one." }
            }
        }
    };
    Ok(Page::new(Section::Subscriptions, "Subscriptions", body))
}

pub(super) fn rows(rows: &[(&Subscription, &SubscriptionStatus)]) -> Markup {
    let cells = |&(subscription, status): &(&Subscription, &SubscriptionStatus)| {
        html! {
            td.name { a href=(urls::subscription(&subscription.topic, &subscription.consumer)) { (subscription.consumer) } }
            td.name { a href=(urls::topic(&subscription.topic)) { (subscription.topic) } }
            td { (state(status)) }
            @if let Some(error) = &status.error {
                td.muted colspan="4" { (with_code(&error.message)) }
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
    let stall = format!("Stalled: {}", status.stall.as_ref().map_or("", |stall| stall.reason().label()));
    match status.condition() {
        Condition::Failing => badge(Tone::Bad, &stall),
        Condition::Stalled | Condition::Unreachable => badge(Tone::Warning, &stall),
        Condition::NoConsumer => {
            badge(if status.lag_growing { Tone::Warning } else { Tone::Neutral }, &stall)
        }
        Condition::DeadLettersBlocked => badge(Tone::Warning, "Dead letters blocked"),
        Condition::FallingBehind => badge(Tone::Warning, "Falling behind"),
        Condition::Unknown => badge(Tone::Bad, "Unknown"),
        Condition::Behind => badge(Tone::Neutral, "Behind"),
        Condition::NoClients => badge(Tone::Neutral, "No clients"),
        Condition::Consuming => badge(Tone::Good, "Consuming"),
        Condition::CaughtUp => badge(Tone::Good, "Caught up"),
    }
}

/// Formats the age of the oldest unacknowledged message.
pub(super) fn oldest_age(status: &SubscriptionStatus) -> String {
    if status.lag_messages == 0 { NONE.to_owned() } else { format::period(status.lag_time) }
}
