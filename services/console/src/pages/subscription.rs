//! The page of one subscription: the reason for a stall, the lag chart, the clients and the settings.

use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;
use trunkline_client::api::{ClientState, ConnectedClient, StallReason, Subscription, SubscriptionStatus};

use super::seek::Seek;
use super::subscriptions::{oldest_age, state};
use super::topic::held_notice;
use crate::chart::{self, Measure};
use crate::format::{self, NONE};
use crate::layout::{Page, Section, Tone, empty, figure, heading, notice, table};
use crate::session::Session;
use crate::{option_form, urls};

#[derive(Deserialize)]
pub(super) struct Name {
    topic: String,
    consumer: String,
    /// The message to which the user has just moved the subscription, or 0 after a seek of several partitions.
    moved: Option<u64>,
    /// The partition of that message.
    #[serde(default)]
    partition: u32,
    /// Whether the user has just saved the options.
    #[serde(default)]
    saved: bool,
}

pub(super) async fn show(
    session: Session,
    Query(Name { topic, consumer, moved, partition, saved }): Query<Name>,
) -> Result<Page, Page> {
    let client = session.client()?;
    let response = client.subscription(&topic, &consumer).await?;
    let (subscription, status) =
        (response.subscription.unwrap_or_default(), response.status.unwrap_or_default());
    let (history, held) = tokio::join!(
        client.history(&subscription.topic, &consumer),
        held_notice(&client, &subscription.topic)
    );
    // `held` names an open transaction.
    let stall = status.stall.as_ref().filter(|stall| stall.reason() != StallReason::OpenTransaction);
    let subtitle = html! { "Subscription to " a href=(urls::topic(&topic)) { (topic) } };
    let body = html! {
        (heading(&consumer, subtitle, html! { div id="state" data-live { (state(&status)) } }))
        @if let Some(id) = moved {
            @let to = if id == 0 { "in all partitions".to_owned() } else { format!("to message {}", format::id(partition, id)) };
            (notice(Tone::Good, "Done", &format!("The subscription was moved {to}"), "", None))
        }
        @if saved { (notice(Tone::Good, "Done", "The subscription is saved", "", None)) }
        div.stack id="status" data-live {
            (held)
            @if let Some(stall) = stall {
                @let oldest = urls::message(&topic, format::id(status.oldest_partition, status.oldest_unacknowledged));
                (notice(Tone::Warning, "Stalled", &stall.cause, &stall.advice, Some((&oldest, "Oldest message"))))
            }
            @if !status.dead_letters_blocked.is_empty() {
                (notice(Tone::Warning, "Warning", "Dead letters are blocked", &status.dead_letters_blocked, None))
            }
            (figures(&status))
            (chart::card("The last hour", &history, &[Measure::Lag, Measure::Messages]))
            section.card { header { h2 { "Clients" } } (clients(&status)) }
            (partitions(&status))
        }
        div.columns {
            div.stack {
                section.card id="details" data-live { header { h2 { "Details" } } (details(&subscription, &status)) }
                (Seek::new(&topic, &consumer).card(status.partition_count, None))
            }
            (options(&subscription))
        }
    };
    Ok(Page::new(Section::Subscriptions, format!("{consumer} of {topic}"), body))
}

fn options(subscription: &Subscription) -> Markup {
    let Subscription { topic, consumer, options, .. } = subscription;
    let owners = subscription.owners();
    let options = options.clone().unwrap_or_default();
    let url = |path: &str| urls::with_query(path, &[("topic", topic), ("consumer", consumer)]);
    html! {
        section.card id="options" data-live {
            header {
                h2 { "Options" }
                div.row {
                    @if options.dead_letter_topic().is_some() { a.button href=(urls::dead_letters(topic, consumer)) { "Its dead letters" } }
                    a.button href=(url("/subscription/edit")) { "Edit" }
                    a.button href=(url("/subscription/delete")) { "Delete" }
                }
            }
            (option_form::SUBSCRIPTION.facts(&options))
            @if !owners.is_empty() {
                dl.facts { @for (label, name) in &owners { dt { (format::capitalized(label)) } dd { (name) } } }
            }
        }
    }
}

fn figures(status: &SubscriptionStatus) -> Markup {
    let lag_tone = if status.stall.is_some() || status.lag_growing { Tone::Warning } else { Tone::Neutral };
    html! {
        dl.card.figures {
            (figure("Lag (messages)", format::count(status.lag_messages), lag_tone))
            (figure("Oldest message", oldest_age(status), lag_tone))
            (figure("Outstanding", format::count(status.outstanding), Tone::Neutral))
            @if status.dispatcher_age.is_some() {
                @let age = format::period(status.dispatcher_age);
                (figure(&format!("Redeliveries in {age}"), format::count(status.redeliveries), Tone::Neutral))
                (figure(&format!("Dead letters in {age}"), format::count(status.dead_letters), Tone::Neutral))
                @if status.filtered > 0 { (figure(&format!("Filtered out in {age}"), format::count(status.filtered), Tone::Neutral)) }
                @if status.ttl_expired > 0 { (figure(&format!("Past their TTL in {age}"), format::count(status.ttl_expired), Tone::Neutral)) }
            }
        }
    }
}

fn clients(status: &SubscriptionStatus) -> Markup {
    if status.clients.is_empty() {
        return empty("No client is connected", "Messages wait until a client pops or consumes them.");
    }
    let ago = |since| match since {
        Some(since) => format!("{} ago", format::period(Some(since))),
        None => "never".to_owned(),
    };
    let cells = |client: &ConnectedClient| {
        let is_working = matches!(client.state(), ClientState::Waiting | ClientState::Busy);
        html! {
            td.name {
                @if client.client_id.is_empty() { span.muted { "no ID" } } @else { (client.client_id) }
                small { (client.principal) }
            }
            td { (format::or_none(&client.address)) small { "through " (client.datacenter) } }
            td.nowrap {
                @match &client.credit {
                    Some(credit) => { "stream" small { "credit: " (format::count(credit.messages)) ", " (format::bytes(credit.bytes)) } }
                    None => { "polling" }
                }
                @if let Some(shard) = &client.key_shard { small { "key shard " (shard.index) " of " (shard.count) } }
            }
            td.nowrap.warning[!is_working] { (client.state().label()) }
            td.number { (format::count(client.outstanding)) }
            td.number { (ago(client.since_last_activity)) }
            td.number { (ago(client.since_last_ack)) }
        }
    };
    let headings =
        ["Client", "Address", "Method", "State", ">Outstanding", ">Last activity", ">Last ack or nack"];
    html! {
        (table(&headings, status.clients.iter().map(cells)))
        @if status.client_count as usize > status.clients.len() {
            footer { (status.clients.len()) " of " (status.client_count) " clients" }
        }
    }
}

/// Returns the progress in each partition, if there are several.
fn partitions(status: &SubscriptionStatus) -> Markup {
    let rows = status.partitions.iter().enumerate().map(|(number, one)| {
        html! {
            td { (number) }
            td.number { (one.position) }
            td.number { (format::count(one.lag_messages)) }
            td.number { (format::period(one.lag_time.filter(|_| one.lag_messages > 0))) }
        }
    });
    let headings = ["Partition", ">Acknowledged up to", ">Lag (messages)", ">Oldest message"];
    html! { @if status.partitions.len() > 1 { section.card { header { h2 { "Partitions" } } (table(&headings, rows)) } } }
}

fn details(subscription: &Subscription, status: &SubscriptionStatus) -> Markup {
    let Subscription { topic, position, .. } = subscription;
    html! {
        dl.facts {
            @if status.partition_count <= 1 { dt { "Acknowledged up to" } dd { "message " (position) } }
            dt { "Oldest unacknowledged" }
            dd {
                @let oldest = format::id(status.oldest_partition, status.oldest_unacknowledged);
                @if status.oldest_unacknowledged == 0 {
                    (NONE)
                } @else {
                    a href=(urls::message(topic, oldest)) { "message " (oldest) }
                }
                @if let Some(attempts) = &status.oldest_attempts {
                    ", " (format::plural(attempts.attempts.into(), "attempt")) ", " (format::plural(attempts.nacks.into(), "nack"))
                    @if !attempts.error.is_empty() { div.muted.lines { "Last error: " (attempts.error) } }
                }
            }
            dt { "Dispatcher" } dd { (format::or_none(&status.dispatching_datacenter)) }
            @if subscription.filter_from > 0 {
                dt { "Filter changed" } dd { "from message " (subscription.filter_from) @if status.partition_count > 1 { " of partition 0" } }
            }
        }
    }
}
