//! The subscriptions that have a dead-letter policy, and their dead letters.
//!
//! These pages are not live, because they read whole messages, and because a row must not change under its button.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::extract::Query;
use futures::StreamExt as _;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_api::Status;
use trunkline_client::Client;
use trunkline_client::api::{DeadLetter, ListDeadLettersRequest, ListSubscriptionsRequest};

use super::topics;
use crate::layout::{Page, Section, Tone, badge, empty, heading, notice, paged, table, with_code};
use crate::session::Session;
use crate::{format, payload, urls};

const SUBSCRIPTIONS_PER_PAGE: usize = 25;
/// The number of subscriptions with a dead-letter policy that one request keeps in memory.
const POLICIES_MAX: usize = 50_000;
const LETTERS_PER_PAGE: u32 = 50;
/// The number of calls with which one listing looks for dead letters that have not been redriven.
const CALLS_MAX: usize = 20;
const CONCURRENT_LISTINGS: usize = 4;

/// A subscription that has a dead-letter policy.
struct Policy {
    topic: String,
    consumer: String,
    dead_letter_topic: String,
    /// The number of messages in the dead-letter topic, from all subscriptions. `None` if it is unknown.
    retained: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Offset {
    offset: usize,
}

pub(super) async fn list(session: Session, Query(Offset { offset }): Query<Offset>) -> Result<Page, Page> {
    let client = session.client()?;
    let policies = policies(&client).await?;
    let url = |offset| format!("/dead-letters?offset={offset}");
    let (shown, footer) = paged(&policies, offset, SUBSCRIPTIONS_PER_PAGE, url);
    let rows: Vec<_> =
        shown.iter().map(|policy| policy_cells(&client, policy, session.is_cut_off())).collect();
    let rows: Vec<Markup> = futures::stream::iter(rows).buffered(CONCURRENT_LISTINGS).collect().await;
    let body = html! {
        (heading("Dead letters", "Messages that have used up their delivery attempts or their TTL, by subscription", ""))
        @if policies.len() == POLICIES_MAX {
            @let title = format!("Only {} subscriptions are listed", format::count(POLICIES_MAX as u64));
            (notice(Tone::Warning, "Incomplete", &title, "These have the largest dead-letter topics.", None))
        }
        section.card {
            @if rows.is_empty() && session.principal().is_some() {
                @let text = "You may not see the subscriptions of a topic unless you have the consume or manage permission on it, or monitor.";
                (empty("No subscription that you may see has a dead-letter topic", text))
            } @else if rows.is_empty() {
                (empty(
                    "No subscription has a dead-letter topic",
                    "Without one, a failing message is delivered again and again. See `trunkline subscribe --help`.",
                ))
            } @else {
                (table(&["Consumer", "Topic", "Dead-letter topic", "Not redriven"], rows))
                (footer)
            }
        }
    };
    Ok(Page::new(Section::DeadLetters, "Dead letters", body))
}

/// Returns the subscriptions with a policy, those with the largest dead-letter topic first.
async fn policies(client: &Client) -> Result<Vec<Policy>, Status> {
    let stats: BTreeMap<_, _> =
        topics::all(client).await?.into_iter().map(|(name, stats, _)| (name, stats)).collect();
    let (mut request, mut policies) = (ListSubscriptionsRequest::default(), Vec::new());
    loop {
        let page = client.list_subscriptions(&request).await?;
        for subscription in page.subscriptions {
            let policy = subscription.options.and_then(|options| options.dead_letter);
            let Some(policy) = policy.filter(|policy| !policy.discard) else { continue };
            policies.push(Policy {
                topic: subscription.topic,
                consumer: subscription.consumer,
                retained: stats.get(&policy.topic).and_then(|stats| Some(stats.as_ref()?.retained_messages)),
                dead_letter_topic: policy.topic,
            });
        }
        policies.sort_by_key(|policy| Reverse(policy.retained));
        policies.truncate(POLICIES_MAX);
        if page.next_page_token.is_empty() {
            return Ok(policies);
        }
        request.page_token = page.next_page_token;
    }
}

async fn policy_cells(client: &Client, policy: &Policy, is_cut_off: bool) -> Markup {
    let Policy { topic, consumer, dead_letter_topic, retained } = policy;
    let selection = Selection { topic: topic.clone(), consumer: consumer.clone(), ..Selection::default() };
    let listing = if *retained == Some(0) { Ok(Listing::default()) } else { read(client, &selection).await };
    html! {
        td.name { a href=(urls::dead_letters(topic, consumer)) { (consumer) } }
        td.name { (topic) }
        td.name { (dead_letter_topic) }
        td {
            @match listing {
                Err(error) => { span.muted { (with_code(error.message())) } }
                Ok(Listing { count: 0, next, .. }) if next.is_empty() => {
                    @if is_cut_off { (badge(Tone::Neutral, "Unknown")) } @else { (badge(Tone::Good, "None")) }
                }
                Ok(Listing { count, next, .. }) => {
                    @let count = format::plural(count, "dead letter");
                    @let text = if next.is_empty() && !is_cut_off { count } else { format!("At least {count}") };
                    a href=(urls::dead_letters(topic, consumer)) { (badge(Tone::Warning, &text)) }
                }
            }
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    topic: String,
    consumer: String,
    /// The API's page token.
    page: String,
    /// The number of dead letters that the user has just redriven.
    redriven: Option<u64>,
    /// The number of dead letters that this redrive has left out, because they are unverified.
    unverified: u64,
}

/// The table rows of dead letters that have not been redriven, oldest first.
#[derive(Default)]
struct Listing {
    /// A dead letter has a second row if it has an error text.
    rows: Vec<Markup>,
    count: u64,
    /// The token of the next page. Empty on the last page.
    next: String,
    dead_letter_topic: String,
}

async fn read(client: &Client, selection: &Selection) -> Result<Listing, Status> {
    let mut listing = Listing { next: selection.page.clone(), ..Listing::default() };
    for _ in 0..CALLS_MAX {
        let request = ListDeadLettersRequest {
            topic: selection.topic.clone(),
            consumer: selection.consumer.clone(),
            page_size: LETTERS_PER_PAGE,
            page_token: listing.next,
            ..ListDeadLettersRequest::default()
        };
        let page = client.list_dead_letters(&request).await?;
        for letter in page.dead_letters.iter().filter(|letter| !letter.redriven) {
            listing.rows.push(letter_cells(&page.dead_letter_topic, letter));
            if !letter.error.is_empty() {
                listing.rows.push(html! { td colspan="7" { pre.traceback { (letter.error) } } });
            }
            listing.count += 1;
        }
        (listing.next, listing.dead_letter_topic) = (page.next_page_token, page.dead_letter_topic);
        if listing.next.is_empty() || listing.count >= u64::from(LETTERS_PER_PAGE) {
            break;
        }
    }
    Ok(listing)
}

fn letter_cells(dead_letter_topic: &str, letter: &DeadLetter) -> Markup {
    let Some(received) = &letter.message else { return html! {} };
    let cause = match letter.reason.as_str() {
        "nack" => "nacked",
        "ttl" => "past its TTL",
        "next-pop" => "left out of the next pop's acks",
        _ => "not acknowledged in time",
    };
    let original = format::id(letter.original_partition, letter.original_id);
    html! {
        td.nowrap { a href=(urls::message(dead_letter_topic, received.partitioned_id())) { (original) } }
        td.nowrap.muted { (format::time(received.push_time)) }
        td.nowrap { (cause) ", " (format::plural(letter.attempts.into(), "attempt")) }
        (payload::cells(received))
        td.number {
            @if letter.unverified {
                span title="Its origin cannot be verified. Use trunkline dead-letters redrive --force." { (badge(Tone::Neutral, "Unverified")) }
            } @else {
                button name="id" value=(received.message_id) { "Redrive" }
            }
        }
    }
}

pub(super) async fn show(session: Session, Query(selection): Query<Selection>) -> Result<Page, Page> {
    let Listing { rows, count, next, dead_letter_topic } = read(&session.client()?, &selection).await?;
    let Selection { topic, consumer, redriven, unverified, .. } = &selection;
    let subtitle = html! {
        "Subscription " a href=(urls::subscription(topic, consumer)) { (consumer) } " of " (topic)
        ", stored in " a href=(urls::topic(&dead_letter_topic)) { (dead_letter_topic) }
    };
    let next_url = urls::with_query(
        "/subscription/dead-letters",
        &[("topic", topic), ("consumer", consumer), ("page", &next)],
    );
    let body = html! {
        (heading("Dead letters", subtitle, ""))
        @if let Some(count) = *redriven {
            @let title = format!("Redrove {}", format::plural(count, "dead letter"));
            @if *unverified == 0 {
                (notice(Tone::Good, "Done", &title, "", None))
            } @else {
                @let left = format::plural(*unverified, "unverified dead letter");
                @let text = format!("Left out {left}. Use `trunkline dead-letters redrive --force`.");
                (notice(Tone::Warning, "Incomplete", &title, &text, None))
            }
        }
        form.card method="post" action="/redrive" {
            input type="hidden" name="topic" value=(topic);
            input type="hidden" name="consumer" value=(consumer);
            input type="hidden" name="dead_letter_topic" value=(dead_letter_topic);
            @if rows.is_empty() && next.is_empty() {
                @let title = if session.is_cut_off() { "This datacenter knows of no dead letters" } else { "No dead letters are waiting" };
                (empty(title, "Those that have been redriven are not listed."))
            } @else {
                header {
                    span.muted { "A redrive delivers the message again, only to this subscription. Fix its consumer first." }
                    button.primary { "Redrive all" }
                }
                (table(&["Message", "Failed (UTC)", "Cause", "Key", ">Size", "Payload", ""], rows))
                footer {
                    span { (format::plural(count, "dead letter")) " on this page" }
                    @if !next.is_empty() { span.pager { a href=(next_url) { "Next →" } } }
                }
            }
        }
    };
    Ok(Page::new(Section::DeadLetters, format!("Dead letters of {consumer}"), body))
}
